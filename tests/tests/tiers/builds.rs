//! The build cache, with plain requests. `tests/build-caches` has the real tools.

use aws_lc_rs::digest;
use velo_tests::services::http;
use velo_tests::{Cluster, Node, Settings, wait_until};

fn start(count: usize, keys: &str) -> Cluster {
    Cluster::start_with(
        count,
        &Settings { extra: format!("[builds]\nlisten = \"127.0.0.1:0\"\n{keys}\n"), ..Settings::default() },
    )
}

fn send_as(node: &Node, token: &str, method: &str, key: &str, body: &[u8]) -> (u16, Vec<u8>) {
    let authorization = format!("Bearer {token}");
    let headers = &[("Authorization", authorization.as_str())][..usize::from(!token.is_empty())];
    let (status, _, body) =
        http(method, &format!("http://{}/{key}", node.builds().expect("a port")), headers, body);
    (status, body)
}

fn put(node: &Node, key: &str, body: &[u8]) {
    assert_eq!(send_as(node, "", "PUT", key, body), (200, Vec::new()), "{key}");
}

fn get(node: &Node, key: &str) -> Option<Vec<u8>> {
    let (status, body) = send_as(node, "", "GET", key, b"");
    assert!(matches!(status, 200 | 404), "{key}: {status}");
    (status == 200).then_some(body)
}

#[test]
fn entries_reach_other_nodes_and_a_lost_one_is_a_miss() {
    let mut cluster = start(4, "anonymous = \"write\"");
    let content = |bytes: usize| Vec::from_iter((0..bytes).map(|index| (index % 251) as u8));
    let sizes = [0, 1000, 300_000, 3 << 20];
    for bytes in sizes {
        put(&cluster.nodes[3], &format!("team/read/{bytes}"), &content(bytes));
        put(&cluster.nodes[3], &format!("team/unread/{bytes}"), &content(bytes + 1));
    }
    for bytes in sizes {
        let key = format!("team/read/{bytes}");
        wait_until("the entry is announced", || send_as(&cluster.nodes[1], "", "HEAD", &key, b"").0 == 200);
        assert_eq!(get(&cluster.nodes[1], &key), Some(content(bytes)));
    }
    assert_eq!(cluster.nodes[0].json(&["ref", "ls"])["refs"], serde_json::json!([]));
    assert_eq!(get(&cluster.nodes[1], "team/none"), None);

    // A reader keeps its copy, and a node that joins later finds it.
    cluster.nodes[3].kill();
    cluster.join(&Settings {
        extra: "[builds]\nlisten = \"127.0.0.1:0\"\nanonymous = \"read\"".into(),
        ..Settings::default()
    });
    for bytes in sizes {
        assert_eq!(get(&cluster.nodes[0], &format!("team/unread/{bytes}")), None);
        wait_until("the copy is found", || {
            get(&cluster.nodes[4], &format!("team/read/{bytes}")) == Some(content(bytes))
        });
    }
    assert_eq!(send_as(&cluster.nodes[4], "", "PUT", "team/read/0", b"x").0, 401);
}

#[test]
fn a_write_replaces_the_copies_of_other_nodes() {
    let cluster = start(3, "anonymous = \"write\"");
    let agree = |expected: Option<&[u8]>| {
        cluster.nodes.iter().all(|node| get(node, "manifest").as_deref() == expected)
    };
    put(&cluster.nodes[0], "manifest", b"first");
    wait_until("all nodes have the entry", || agree(Some(b"first")));
    // A copy that is not announced yet survives a write.
    wait_until("all nodes have the new version", || {
        put(&cluster.nodes[1], "manifest", b"second");
        agree(Some(b"second"))
    });
    wait_until("no node has the entry", || {
        send_as(&cluster.nodes[2], "", "DELETE", "manifest", b"").0 == 204 && agree(None)
    });
}

#[test]
fn entries_survive_a_restart_and_are_evictable() {
    let mut cluster = start(1, "anonymous = \"write\"\nentries = 100");
    let node = &mut cluster.nodes[0];
    for index in 0..150 {
        put(node, &format!("key/{index}"), format!("content {index}").as_bytes());
        assert!(get(node, "key/0").is_some(), "an entry in use stays");
    }
    let count = |node: &Node| (0..150).filter(|index| get(node, &format!("key/{index}")).is_some()).count();
    wait_until("the oldest entries and their blobs are gone", || {
        node.json(&["ls", "--all"])["items"].as_array().is_some_and(|blobs| blobs.len() <= 100)
    });
    let kept = count(node);
    assert!((95..=100).contains(&kept), "{kept}");
    node.stop();
    node.up(&[]);
    assert_eq!(count(node), kept);
    node.ok(&["prune", "--all"]);
    wait_until("a prune removes the entries", || count(node) == 0);
}

#[test]
fn rights_and_digests_protect_the_entries() {
    let cluster = start(1, "");
    let node = &cluster.nodes[0];
    let token = |rights: &str| {
        node.ok(&Vec::from_iter(format!("token create {rights}").split(' '))).trim().to_owned()
    };
    let main = token("main --write ci/main");
    let request = token("request --read ci/main --write ci/pr");
    let other = token("other --write ci/mai");
    let observer = token("observer --observe *");
    let expired = token("expired --write * --expires 1s");
    let revoked = token("revoked --write *");
    node.ok(&["token", "revoke", "revoked"]);
    wait_until("the token expires", || send_as(node, &expired, "GET", "x", b"").0 == 401);
    assert_eq!(send_as(node, &main, "PUT", "ci/main/ac/1", b"good").0, 200);
    for (token, read, write) in [
        ("", 401, 401),
        (&revoked, 401, 401),
        (&expired, 401, 401),
        (&other, 403, 403),
        (&observer, 403, 403),
        (&request, 200, 403),
    ] {
        let statuses = ["GET", "HEAD", "PUT", "DELETE"]
            .map(|method| send_as(node, token, method, "ci/main/ac/1", b"").0);
        assert_eq!(statuses, [read, read, write, write]);
    }
    for key in ["ci/pr/ac/1", "ci/pr/../main/ac/1", "ci/pr/%2E%2E%2Fmain/ac/1"] {
        assert_eq!(send_as(node, &request, "PUT", key, b"poison").0, 200);
    }
    assert_eq!(send_as(node, &request, "GET", "ci/main//ac/1", b""), (200, b"good".to_vec()));

    let body = vec![7; 2 << 20];
    for digest in [hex::encode(digest::digest(&digest::SHA256, &body)), blake3::hash(&body).to_string()] {
        let key = format!("ci/main/cas/{digest}");
        assert_eq!([&body[1..], &body].map(|body| send_as(node, &main, "PUT", &key, body).0), [400, 200]);
        assert_eq!(send_as(node, &main, "PUT", &key, b"other").0, 400);
        assert_eq!(send_as(node, &main, "GET", &key, b"").1, body);
    }
}
