//! The spans in the log of a node, and the secrets that stay out of it.

use serde_json::Value;
use velo_tests::content::random_file;
use velo_tests::services::http;
use velo_tests::{Cluster, Node, bucket, text, wait_until};

use crate::scripted_bucket::{Response, ScriptedBucket, assert_gets_model, failure};

/// A part of each secret that the test chooses.
const SECRET: &str = "hunter2";

/// Waits for a line that has all these parts.
fn wait_for_line(node: &Node, parts: &[&str]) {
    wait_until(&format!("the log has a line with {parts:?}"), || {
        node.log().lines().any(|line| parts.iter().all(|part| line.contains(part)))
    });
}

fn call(node: &Node, token: &str, method: &str, target: &str) -> Vec<u8> {
    let url = format!("http://{}{target}", node.http().expect("an HTTP address"));
    http(method, &url, &[("Authorization", &format!("Bearer {token}"))], b"").2
}

/// Returns the id in the record of a transfer.
fn transfer_id(node: &Node, what: &str) -> u64 {
    let mut id = None;
    wait_until(&format!("{what} has a record"), || {
        let records = call(node, &node.token(), "GET", "/v1/transfers");
        let records: Vec<Value> = serde_json::from_slice(&records).expect("a list");
        id = records.iter().find(|record| record["what"] == what).and_then(|record| record["job"].as_u64());
        id.is_some()
    });
    id.expect("just found")
}

#[test]
fn lines_have_spans_and_no_secrets() {
    let server = ScriptedBucket::start(|request| match request.target.split('?').next()? {
        "/signed" => Some(Response { headers: "ETag: \"1\"\r\n".to_owned(), ..Response::ok("content") }),
        "/moved" => {
            let headers = format!("Location: /refused?X-Amz-Signature={SECRET}\r\n");
            Some(Response { status: 302, headers, body: String::new() })
        }
        "/refused" => Some(Response::error(403, "AccessDenied")),
        _ => None,
    });
    let mut settings = server.settings("reader");
    settings.extra += &format!("{}[log]\nlevel = \"trace\"\n", bucket::settings().extra);
    settings.environment.extend([
        ("AWS_SECRET_ACCESS_KEY", format!("key-{SECRET}")),
        ("AWS_SESSION_TOKEN", format!("session-{SECRET}")),
    ]);
    let cluster = Cluster::start_with(2, &settings);
    let holder = &cluster.nodes[0];
    let node = &cluster.nodes[1];

    let source = cluster.path("source");
    random_file(&source, 1, 2 << 20);
    let put = holder.json(&["put", text(&source), "--name", "models/logged"]);
    cluster.wait_for_names("");
    node.ok(&["get", "models/logged", text(&cluster.path("copy"))]);
    let root = &put["id"].as_str().expect("an id")[.."blob:".len() + 12];
    let fields = format!("{{id={} what=\"{root}\"}}: ", transfer_id(node, "models/logged"));
    wait_for_line(node, &[&format!(" transfer{fields}")]);
    wait_for_line(node, &[&format!(" job{fields}a transfer is complete job=")]);

    assert_gets_model(node, "s3://bucket/model/");
    let with_user = server.url.replace("://", &format!("://user:{SECRET}@"));
    let signed = format!("{with_user}/signed?X-Amz-Signature={SECRET}");
    node.ok(&["get", &signed, text(&cluster.path("signed"))]);
    let shown = format!("{}/signed?…", server.url);
    let import = format!(" transfer{{id={} what=\"{shown}\"}}:", transfer_id(node, &shown));
    wait_for_line(node, &[&import]);
    failure(node, &format!("{}/moved?token={SECRET}", server.url));

    let token = node.token();
    call(node, &token, "GET", &format!("/v1/refs/models/logged?key={SECRET}"));
    call(node, SECRET, "DELETE", &format!("/v1/tokens/{SECRET}"));
    bucket::request_as(node, ("reader", "its secret"), "GET", "/velo/models/absent/a", &[], b"");
    for name in ["GET /v1/refs/models/logged", "DELETE /v1/tokens/…", "GET /velo/models/absent/a"] {
        wait_for_line(node, &[" request{id=", &format!(" what=\"{name}\"}}: answering a request")]);
    }

    let log = holder.log() + &node.log();
    for secret in [SECRET, &token, "its secret", "Signature="] {
        assert_eq!(log.lines().find(|line| line.contains(secret)), None, "{secret}");
    }
}
