//! Tests against a real etcd, if one is installed.

use std::path::Path;
use std::process::Command;

use rcgen::{CertificateParams, CertifiedIssuer, KeyPair};
use velo_tests::has_program;
use velo_tests::services::Service;

use super::*;

/// A single-member etcd that is killed on drop.
pub(crate) struct Server {
    pub(crate) url: String,
    _service: Service,
    _dir: tempfile::TempDir,
}

impl Server {
    /// Starts etcd without users or TLS. Returns `None` if it is not installed.
    pub(crate) fn start() -> Option<Self> {
        Self::start_with("http", &[])
    }

    fn start_with(scheme: &str, extra_arguments: &[&str]) -> Option<Self> {
        if !has_program("etcd") {
            return None;
        }
        let dir = tempfile::tempdir().expect("a folder");
        let service = Service::start(|port| {
            let url = format!("{scheme}://127.0.0.1:{port}");
            let mut command = Command::new("etcd");
            command
                .arg("--data-dir")
                .arg(dir.path())
                .args(["--listen-client-urls", &url])
                .args(extra_arguments);
            command.args(["--advertise-client-urls", &url, "--listen-peer-urls", "http://127.0.0.1:0"]);
            command
        });
        Some(Self { url: format!("{scheme}://{}", service.address), _service: service, _dir: dir })
    }
}

/// Writes PEM files for an authority, a server and a client.
fn write_certificates(dir: &Path) -> velo_config::Repositories {
    let key = || KeyPair::generate().expect("a key");
    let mut authority = CertificateParams::new(Vec::new()).expect("no names");
    authority.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let authority = CertifiedIssuer::self_signed(authority, key()).expect("an authority");
    let write = |name: &str, text: String| std::fs::write(dir.join(name), text).expect("a file");
    for (name, host) in [("server", "127.0.0.1"), ("client", "node")] {
        let key = key();
        let mut params = CertificateParams::new(vec![host.to_owned()]).expect("a name");
        // The gateway of an etcd with users refuses certificates that have a common name.
        params.distinguished_name = rcgen::DistinguishedName::new();
        let certificate = params.signed_by(&key, &authority).expect("a certificate").pem();
        write(&format!("{name}.key"), key.serialize_pem());
        write(&format!("{name}.pem"), format!("{certificate}{}", key.serialize_pem()));
    }
    write("authority.pem", authority.pem());
    velo_config::Repositories {
        etcd_identity: dir.join("client.pem"),
        etcd_authorities: dir.join("authority.pem"),
        ..velo_config::Repositories::default()
    }
}

fn open(config: &velo_config::Repositories) -> Etcd {
    Etcd::new(config, &[7; 32]).expect("etcd is configured")
}

fn entry() -> Entry {
    let digits = "01".repeat(32);
    let primary = NodeId::from_hex(&digits).expect("an id");
    Entry { primary, head: BlobId::from_hex(&digits).expect("an id") }
}

#[tokio::test]
async fn authenticates_with_password_and_client_certificate() {
    let dir = tempfile::tempdir().expect("a folder");
    let mut config = write_certificates(dir.path());
    let file = |name: &str| dir.path().join(name).to_string_lossy().into_owned();
    let tls = [
        "--client-cert-auth",
        &format!("--trusted-ca-file={}", file("authority.pem")),
        &format!("--cert-file={}", file("server.pem")),
        &format!("--key-file={}", file("server.key")),
    ];
    let Some(server) = Server::start_with("https", &tls) else {
        return velo_skip::skip("etcd is missing (the Debian package etcd-server)");
    };
    config.etcd = vec![server.url.clone()];
    let name: RepositoryName = "project".parse().expect("a name");
    let outsider = velo_config::Repositories { etcd_identity: Default::default(), ..config.clone() };
    assert!(open(&outsider).read(&name).await.is_err(), "a client certificate is required");
    let missing = velo_config::Repositories { etcd_identity: "/none".into(), ..config.clone() };
    let error = open(&missing).read(&name).await.expect_err("there is no such file").to_string();
    assert!(error.contains("repositories.etcd_identity") && error.contains("/none"), "{error}");

    let anonymous = open(&config);
    anonymous
        .compare_and_swap(&name, None, entry(), None)
        .await
        .expect("a response")
        .expect("the key was absent");
    for (path, body) in [
        ("auth/user/add", json!({ "name": "root", "password": "first" })),
        ("auth/role/add", json!({ "name": "root" })),
        ("auth/user/grant", json!({ "user": "root", "role": "root" })),
        ("auth/enable", json!({})),
    ] {
        anonymous.call(path, &body).await.expect("authentication setup succeeds");
    }
    assert!(anonymous.read(&name).await.is_err(), "authentication is required");

    (config.etcd_user, config.etcd_password) = ("root".to_owned(), "wrong".to_owned());
    let error = open(&config).read(&name).await.expect_err("a wrong password").to_string();
    assert!(error.contains("etcd_password") && !error.contains("wrong"), "{error}");
    config.etcd_password = "first".to_owned();
    let node = open(&config);
    assert_eq!(node.read(&name).await.expect("a response"), Some(entry()));
    // An expired token is replaced.
    node.client.set_token("ended.1");
    assert_eq!(node.read(&name).await.expect("a response"), Some(entry()));
}
