//! Responses of the endpoints on which programs for release 0.14.0 rely.

use velo_tests::repository::try_git;
use velo_tests::services::http;
use velo_tests::{Cluster, Settings, bucket};

#[test]
fn the_git_port_reports_errors_as_json_except_to_git() {
    let extra = "[repositories]\nlisten = \"127.0.0.1:0\"\n".to_owned();
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let url = format!("http://{}/none.git", cluster.nodes[0].git().expect("the port is enabled"));
    let refs = format!("{url}/info/refs?service=git-upload-pack");
    let (status, _, body) = http("GET", &refs, &[("User-Agent", "curl/8.0")], b"");
    let body: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
    assert_eq!(status, 404);
    assert_eq!(body["error"]["code"], "not_found");
    let message = format!("remote: velo: {}", body["error"]["message"].as_str().expect("a message"));
    let output = try_git(cluster.scratch.path(), &["ls-remote", &url]);
    assert!(String::from_utf8_lossy(&output.stderr).contains(&message), "{output:?}");
}

#[test]
fn conditional_reads_accept_the_hash_of_an_upload() {
    let cluster = Cluster::start_with(1, &bucket::settings());
    let node = &cluster.nodes[0];
    bucket::put(node, "a:1/file", b"old");
    bucket::put(node, "a:1/file", b"abc");
    let statuses = |etag: &str| {
        ["if-match", "if-none-match", "if-range"].map(|condition| {
            let headers = [(condition, &*format!("\"{etag}\"")), ("range", "bytes=1-")];
            bucket::request_with(node, "GET", "a:1/file", &headers, b"").0
        })
    };
    assert_eq!(statuses("900150983cd24fb0d6963f7d28e17f72"), [206, 304, 206]);
    assert_eq!(statuses(&blake3::hash(b"abc").to_hex()), [206, 304, 206]);
    assert_eq!(statuses(&blake3::hash(b"old").to_hex()), [412, 206, 200]);
}
