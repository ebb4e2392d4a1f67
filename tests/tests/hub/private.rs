//! Access to private repositories, online and offline.

use std::sync::atomic::Ordering;

use velo_tests::services::http;

use super::upstream::{Files, Hub};
use super::{cluster, hub, text};

/// Sends a GET. Returns the body, or the status and `X-Error-Code` of an error.
pub fn get_url(url: &str, token: &str) -> String {
    let bearer = format!("Bearer {token}");
    let headers = [("Authorization", bearer.as_str())];
    let headers = if token.is_empty() { &[][..] } else { &headers };
    let (status, head, body) = http("GET", url, headers, b"");
    if status == 200 {
        return String::from_utf8_lossy(&body).into_owned();
    }
    let code = head
        .lines()
        .find_map(|line| line.to_ascii_lowercase().strip_prefix("x-error-code: ").map(str::to_owned));
    format!("{status} {}", code.unwrap_or_default())
}

#[test]
fn only_authorised_callers_read_a_private_file_online_and_offline() {
    let upstream = Hub::with_model(Files::new());
    upstream.put("public.txt", b"public".to_vec());
    upstream.set("models/org/private", [("secret.txt".to_owned(), b"secret".to_vec().into())].into());
    upstream.private.lock().insert("models/org/private".to_owned(), "good".to_owned());
    let mut cluster = cluster(&upstream, 2);
    let file = |node: usize, path: &str| format!("http://{}/{path}", hub(&cluster.nodes[node]));
    let secret = "org/private/resolve/main/secret.txt";
    for node in [0, 1] {
        assert_eq!(get_url(&file(node, secret), "good"), "secret");
        assert_eq!(get_url(&file(node, secret), ""), "401 reponotfound", "though it is in the store");
        assert_eq!(get_url(&file(node, secret), "bad"), "401 reponotfound");
        // Knowing the commit gives no access.
        let by_commit = secret.replace("main", &"0".repeat(40));
        assert_eq!(get_url(&file(node, &by_commit), "bad"), "401 reponotfound");
    }
    assert_eq!(get_url(&file(0, "org/model/resolve/main/public.txt"), ""), "public");
    // The old name of a renamed repository has the same permissions.
    upstream.renamed.lock().insert("org/old".to_owned(), "org/private".to_owned());
    let old = secret.replace("private", "old");
    assert_eq!(get_url(&file(0, &old), "good"), "secret");
    assert_eq!(get_url(&file(0, &old), "bad"), "401 reponotfound");

    // The hub goes down, and the node restarts.
    upstream.down.store(true, Ordering::Relaxed);
    cluster.nodes[0].stop();
    cluster.nodes[0].up(&[]);
    cluster.wait_for_members();
    let file = |node: usize, path: &str| format!("http://{}/{path}", hub(&cluster.nodes[node]));
    assert_eq!(get_url(&file(0, "org/model/resolve/main/public.txt"), ""), "public");
    assert_eq!(get_url(&file(0, secret), "good"), "secret");
    for token in ["", "bad"] {
        let response = get_url(&file(0, secret), token);
        assert!(response.starts_with("50"), "{response}");
    }
    let to = cluster.path("to");
    let again = cluster.path("again");
    cluster.nodes[0].ok(&["get", "hf://org/model", text(&to)]);
    // The second node never requested this repository, and uses the records of the first.
    cluster.nodes[1].ok(&["get", "hf://org/model", text(&again)]);
    assert_eq!(std::fs::read(again.join("public.txt")).expect("it is there"), b"public");
}

#[test]
fn other_requests_are_forwarded_with_the_callers_token() {
    let upstream = Hub::with_model(Files::new());
    upstream.set("datasets/org/set", [("data/a.csv".to_owned(), b"a".to_vec().into())].into());
    upstream.private.lock().insert("datasets/org/set".to_owned(), "good".to_owned());
    let cluster = cluster(&upstream, 1);
    let api = format!("http://{}/api/datasets/org/set", hub(&cluster.nodes[0]));
    assert!(get_url(&format!("{api}/refs"), "good").contains("refs/heads/main"));
    assert_eq!(get_url(&format!("{api}/refs"), ""), "401 reponotfound");
    // The node needs the commit even if the client selects other fields.
    assert!(get_url(&format!("{api}/revision/main?expand=downloads"), "good").contains("downloads"));
    // HEAD redirects to the commit, so that all ranges come from one version.
    let file = format!("http://{}/datasets/org/set/resolve/main/data/a.csv", hub(&cluster.nodes[0]));
    let (_, head, _) = http("HEAD", &file, &[("Authorization", "Bearer good")], b"");
    let location = format!("location: /datasets/org/set/resolve/{}/data/a.csv", "0".repeat(40));
    assert!(head.to_ascii_lowercase().contains(&location), "{head}");
    let headers = [("Authorization", "Bearer good"), ("Content-Type", "application/x-www-form-urlencoded")];
    let (status, _, body) = http(
        "POST",
        &format!("{api}/paths-info/main"),
        &headers,
        b"paths=data&paths=data%2Fa.csv&paths=none",
    );
    let found: serde_json::Value = serde_json::from_slice(&body).expect("a list");
    let kinds: Vec<_> =
        found.as_array().expect("a list").iter().map(|entry| entry["type"].as_str()).collect();
    assert_eq!((status, kinds), (200, vec![Some("directory"), Some("file")]));
    let tree = |path: &str| -> Vec<String> {
        let listed: serde_json::Value =
            serde_json::from_str(&get_url(&format!("{api}/tree/{path}"), "good")).expect("a list");
        let paths = listed.as_array().expect("a list").iter();
        paths.map(|entry| entry["path"].as_str().expect("a path").to_owned()).collect()
    };
    assert_eq!(tree("main"), ["data"]);
    assert_eq!(tree("main/data"), ["data/a.csv"]);
    assert_eq!(tree("refs%2Fpr%2F1?recursive=True"), ["data", "data/a.csv"]);
}
