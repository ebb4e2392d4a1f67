//! Private images, in registries with Basic authentication and with a token server.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;

use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair};
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use serde_json::{Value, json};
use velo_tests::registry::{Registry, random_layer, run_all, skopeo};
use velo_tests::{Cluster, text};

use super::clients::{Containerd, blob_path, fails_with, get};

const LOGIN: &str = "alice:secret";

/// Starts a token server that gives `public` to everybody and `private` to Alice. Returns the section `auth`.
fn token_server(registry: &Registry) -> Value {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let certificate = rcgen::CertificateParams::new(["tokens".to_owned()]).expect("a name");
    let certificate = certificate.self_signed(&key).expect("a certificate");
    let bundle = registry.dir.path().join("tokens.pem");
    fs::write(&bundle, certificate.pem()).expect("written");
    let key = key.serialize_der();
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &key).expect("a key");
    let [anonymous, alice] = [&["public"][..], &["public", "private"]].map(|names| {
        let access: Vec<_> = names
            .iter()
            .map(|name| json!({ "type": "repository", "name": name, "actions": ["pull"] }))
            .collect();
        let header = json!({ "typ": "JWT", "alg": "ES256", "x5c": [STANDARD.encode(certificate.der())] });
        let claims = json!({ "iss": "tests", "aud": "registry", "exp": u32::MAX, "access": access });
        let signed = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
        let signature = key.sign(&SystemRandom::new(), signed.as_bytes()).expect("signed");
        json!({ "access_token": format!("{signed}.{}", URL_SAFE_NO_PAD.encode(signature)) })
    });
    let refusal = json!({ "errors": [{ "code": "UNAUTHORIZED", "message": "that password is wrong" }] });
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let realm = format!("http://{}/token", listener.local_addr().expect("an address"));
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let mut reader = BufReader::new(&stream);
            let mut request = String::new();
            while reader.read_line(&mut request).is_ok_and(|length| length > 2) {}
            let length = request.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            let _ = reader.take(length.unwrap_or(0)).read_to_string(&mut request);
            let (status, body) =
                if request.contains(&STANDARD.encode(LOGIN)) || request.ends_with("&refresh_token=a%26b") {
                    (200, &alice)
                } else if request.contains(": Basic ")
                    || !request.contains("service=registry&scope=repository%3A")
                {
                    (401, &refusal)
                } else {
                    (200, &anonymous)
                };
            let _ = write!(stream, "HTTP/1.0 {status} -\r\nContent-Type: application/json\r\n\r\n{body}");
        }
    });
    json!({ "token": { "realm": realm, "service": "registry", "issuer": "tests", "rootcertbundle": bundle } })
}

#[test]
fn a_private_image_is_served_only_to_callers_whom_the_registry_admits() {
    let Some(mut registry) = Registry::start() else { return };
    let layer = random_layer("file", 200_000);
    let manifest = registry.push_image("private", "v1", "amd64", &[&layer]);
    registry.push_image("public", "v1", "amd64", &[&random_layer("open", 10)]);
    registry.restart(&token_server(&registry));
    let cluster = Cluster::start_with(2, &registry.settings());
    let node = &cluster.nodes[0];
    let image = format!("{}/private:v1", registry.address);
    let Some(containerd) = Containerd::start(node) else { return };
    run_all([containerd.pull(&image, &["--user", LOGIN])]);
    assert!(node.metric("velo_control_mirror_served_bytes_total") >= layer.len() as u64);
    run_all([skopeo(&node.dir, &registry.at_node(node, "public:v1"))]);
    let mut wrong = skopeo(&node.dir, &registry.at_node(node, "private:v1"));
    fails_with(wrong.arg("--src-creds=alice:wrong"), "that password is wrong");
    assert_eq!(get(&registry, node, &blob_path("public", &layer), &[]).0, 404, "a digest is not enough");

    // The command line uses the user's stored login.
    let helper = cluster.path("docker-credential-tests");
    fs::write(&helper, "#!/bin/sh\necho '{\"Username\": \"<token>\", \"Secret\": \"a&b\"}'\n")
        .expect("written");
    fs::set_permissions(&helper, fs::Permissions::from_mode(0o755)).expect("executable");
    let velo_get = |logins: Value| {
        fs::write(registry.dir.path().join("auth.json"), logins.to_string()).expect("written");
        let mut command = node.command(&["get", &format!("oci://{image}"), text(&cluster.path("files"))]);
        command.env("PATH", cluster.scratch.path());
        command
    };
    let stored = |key: String, login: &str| json!({ "auths": { key: { "auth": STANDARD.encode(login) } } });
    run_all([velo_get(json!({ "credsStore": "tests" }))]);
    run_all([velo_get(stored(format!("https://{}/v1/", registry.address), LOGIN))]);
    fails_with(&mut velo_get(stored(registry.address.to_string(), "alice:wrong")), "that password is wrong");
    fails_with(&mut velo_get(stored(format!("{}/priv", registry.address), LOGIN)), "may not be read");

    let by_digest = format!("private/manifests/{}", manifest["digest"].as_str().expect("a digest"));
    let [right, wrong] = [LOGIN, "alice:wrong"].map(|login| format!("Basic {}", STANDARD.encode(login)));
    // The second round repeats the refusals of the first.
    for _ in 0..2 {
        for node in &cluster.nodes {
            for path in ["private/manifests/v1", &by_digest, &blob_path("private", &layer)] {
                let callers = [&[("Authorization", &*right)][..], &[("Authorization", &wrong)], &[]];
                assert_eq!(
                    callers.map(|headers| get(&registry, node, path, headers).0),
                    [200, 401, 401],
                    "{path}"
                );
            }
            assert!(!node.log().contains(&STANDARD.encode(LOGIN)));
        }
        registry.stop();
    }

    // podman keeps a separate login for each mirror.
    let passwords = registry.dir.path().join("htpasswd");
    fs::write(&passwords, "bob:$2b$04$oH1xIF1fPRFUKr8gat2Yy.MkRR8Q72supCYb.0H7cXhsj1ecXRdu2\n")
        .expect("written");
    registry.restart(&json!({ "htpasswd": { "realm": "tests", "path": passwords } }));
    let mut copy = skopeo(&node.dir, &image);
    node.ok(&["oci", "setup", "podman", "--write", "--path", text(&node.dir.join(".config/containers"))]);
    let mut login = std::process::Command::new("skopeo");
    login.args([
        "login",
        "--tls-verify=false",
        "-u",
        "bob",
        "-p",
        "secret",
        registry.at_node(node, "").trim_end_matches('/'),
    ]);
    for command in [&mut login, &mut copy] {
        command.env("HOME", &node.dir).env("REGISTRY_AUTH_FILE", node.dir.join("auth.json"));
    }
    run_all([login]);
    run_all([copy]);
    let (status, _, body) = get(&registry, node, "private/manifests/v1", &[("Authorization", &right)]);
    assert!(status == 401 && String::from_utf8_lossy(&body).contains("authentication required"), "{status}");
}
