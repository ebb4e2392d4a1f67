//! Files from Windows editors, proxies and private certificate authorities.

use std::fs;
use std::net::{TcpListener, TcpStream};

use velo_tests::{Cluster, Node, Settings, text};

fn as_on_windows(text: &str) -> String {
    format!("\u{feff}{}\r\n", text.replace('\n', "\r\n"))
}

#[test]
fn passphrase_files_open_new_and_old_backups() {
    let scratch = tempfile::tempdir().expect("a directory");
    let path = |name: &str| scratch.path().join(name);
    let node = Node::new(&path("node"), &Settings::default());
    let config = node.dir.join("velo.toml");
    fs::write(&config, as_on_windows(&fs::read_to_string(&config).expect("readable"))).expect("written");
    node.ok(&["cluster", "init"]);
    fs::write(path("windows"), as_on_windows("secret")).expect("written");
    fs::write(path("unix"), "secret").expect("written");
    node.ok(&["cluster", "export", text(&path("new")), "--passphrase-file", text(&path("windows"))]);
    // Release 0.14.0 removed only the line feed.
    let old = velo_authority::export(&node.dir.join("data"), "\u{feff}secret\r", Vec::new());
    fs::write(path("old"), old.expect("a backup")).expect("written");
    for (backup, passphrase) in [("new", "unix"), ("old", "windows")] {
        fs::remove_dir_all(node.dir.join("data/authority")).expect("removed");
        node.ok(&["cluster", "import", text(&path(backup)), "--passphrase-file", text(&path(passphrase))]);
    }
}

#[test]
fn errors_name_the_proxy_and_the_certificate_authority() {
    let scratch = tempfile::tempdir().expect("a directory");
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    let pem = scratch.path().join("tls.pem");
    let copy = scratch.path().join("copy");
    let parts = [identity.cert.pem(), identity.signing_key.serialize_pem()];
    fs::write(&pem, parts.map(|part| as_on_windows(&part)).concat()).expect("written");
    // The port of a client refuses connections, and no server can take it.
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let client = TcpStream::connect(listener.local_addr().expect("an address")).expect("connected");
    let proxy = client.local_addr().expect("an address");
    let environment = vec![
        ("VELO_HTTP_CERTIFICATE", text(&pem).to_owned()),
        ("HTTP_PROXY", format!("http://user:hunter2@{proxy}")),
        ("NO_PROXY", "127.0.0.1".to_owned()),
    ];
    let cluster = Cluster::start_with(1, &Settings { environment, ..Settings::default() });
    let node = &cluster.nodes[0];
    let port = node.http().expect("an address").port();
    for (server, variable) in
        [("https://127.0.0.1", "SSL_CERT_FILE"), ("http://localhost", "node's HTTP_PROXY")]
    {
        let output = node.run(&["get", &format!("{server}:{port}/file"), text(&copy)]);
        let message = String::from_utf8_lossy(&output.stderr);
        assert!(message.contains(variable) && !message.contains("hunter2"), "{message}");
    }
}

#[test]
fn the_ca_bundle_of_aws_is_trusted_only_for_s3() {
    let scratch = tempfile::tempdir().expect("a directory");
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    let [pem, bundle, model, copy] =
        ["tls.pem", "bundle.pem", "model", "copy"].map(|name| scratch.path().join(name));
    fs::write(&pem, identity.cert.pem() + &identity.signing_key.serialize_pem()).expect("written");
    fs::write(&bundle, as_on_windows(&identity.cert.pem())).expect("written");
    fs::create_dir(&model).expect("a directory");
    velo_tests::content::random_file(&model.join("weights"), 1, 5 << 20);
    let extra = "[s3]\nlisten = \"127.0.0.1:0\"\nany_signature = true\n".to_owned();
    let environment = vec![("VELO_HTTP_CERTIFICATE", text(&pem).to_owned())];
    let server = Cluster::start_with(1, &Settings { extra, environment, ..Settings::default() });
    server.nodes[0].ok(&["put", text(&model), "--name", "model"]);

    let endpoint = format!("https://{}", server.nodes[0].s3().expect("an address"));
    let environment = vec![
        ("VELO_ORIGIN_ENDPOINT", endpoint.clone()),
        ("AWS_CA_BUNDLE", text(&bundle).to_owned()),
        ("AWS_ACCESS_KEY_ID", "any".to_owned()),
        ("AWS_SECRET_ACCESS_KEY", "any".to_owned()),
    ];
    let client = Cluster::start_with(1, &Settings { environment, ..Settings::default() });
    client.nodes[0].ok(&["get", "s3://velo/model", text(&copy)]);
    assert!(velo_tests::content::same_file(&model.join("weights"), &copy.join("weights")));
    let output = client.nodes[0].run(&["get", &format!("{endpoint}/velo/model/weights"), text(&copy)]);
    assert!(String::from_utf8_lossy(&output.stderr).contains("SSL_CERT_FILE"), "{output:?}");
}

#[test]
fn a_node_without_a_trust_store_refuses_only_unknown_certificates() {
    let scratch = tempfile::tempdir().expect("a directory");
    let identity = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).expect("a certificate");
    let [pem, bundle, model, missing] =
        ["tls.pem", "bundle.pem", "model", "missing"].map(|name| scratch.path().join(name));
    fs::write(&pem, identity.cert.pem() + &identity.signing_key.serialize_pem()).expect("written");
    fs::write(&bundle, identity.cert.pem()).expect("written");
    fs::create_dir(&model).expect("a directory");
    velo_tests::content::random_file(&model.join("weights"), 1, 1 << 20);

    for (scheme, has_bundle) in [("http", false), ("https", true), ("https", false)] {
        let extra = "[s3]\nlisten = \"127.0.0.1:0\"\nany_signature = true\n".to_owned();
        let certificate = (scheme == "https").then(|| ("VELO_HTTP_CERTIFICATE", text(&pem).to_owned()));
        let environment = certificate.into_iter().collect();
        let server = Cluster::start_with(1, &Settings { extra, environment, ..Settings::default() });
        server.nodes[0].ok(&["put", text(&model), "--name", "model"]);

        let environment = vec![
            ("SSL_CERT_FILE", text(&missing).to_owned()),
            ("SSL_CERT_DIR", text(&missing).to_owned()),
            ("AWS_CA_BUNDLE", text(if has_bundle { &bundle } else { &missing }).to_owned()),
            ("VELO_ORIGIN_ENDPOINT", format!("{scheme}://{}", server.nodes[0].s3().expect("an address"))),
            ("AWS_ACCESS_KEY_ID", "any".to_owned()),
            ("AWS_SECRET_ACCESS_KEY", "any".to_owned()),
        ];
        let client = Cluster::start_with(1, &Settings { environment, ..Settings::default() });
        let copy = client.path("copy");
        let output = client.nodes[0].run(&["get", "s3://velo/model", text(&copy)]);
        if scheme == "http" || has_bundle {
            assert!(output.status.success(), "{output:?}");
            assert!(velo_tests::content::same_file(&model.join("weights"), &copy.join("weights")));
        } else {
            assert!(!output.status.success() && !copy.exists(), "{output:?}");
            assert!(String::from_utf8_lossy(&output.stderr).contains("ca-certificates"), "{output:?}");
        }
    }
}
