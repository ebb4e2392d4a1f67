//! The audit log, and the authors of versions.

use serde_json::{Value, json};
use velo_tests::bucket::request_as;
use velo_tests::{Cluster, Node, Settings, wait_until};

use super::{NAME, Token, Upstream, call, put_model};

pub(super) fn read_log(node: &Node, file: &str) -> String {
    std::fs::read_to_string(node.dir.join("data/audit").join(file)).unwrap_or_default()
}

/// Waits for the last line whose request starts with this text.
fn line(node: &Node, file: &str, request: &str) -> Value {
    let find = || {
        let log = read_log(node, file);
        let mut lines = log.lines().rev().filter_map(|line| serde_json::from_str::<Value>(line).ok());
        lines.find(|line| line["request"].as_str().is_some_and(|text| text.starts_with(request)))
    };
    wait_until(&format!("{file} has `{request}`"), || find().is_some());
    find().expect("just found")
}

#[test]
fn changes_and_refusals_are_logged_without_secrets() {
    let upstream = Upstream::start();
    let mut cluster = Cluster::start_with(1, &upstream.settings(false));
    let second = cluster.join(&Settings::default()).id();
    cluster.wait_for_members();
    let id = put_model(&cluster);
    let node = &cluster.nodes[0];
    let user = line(node, "changes.jsonl", &format!("PUT /v1/refs/{NAME}"))["user"].clone();
    let user = format!("user {}", user.as_str().expect("the local user"));
    let ci = Token::create(node, &format!("ci --write team-a --read {}", upstream.url));
    ci.json(node, "PUT /v1/refs/team-a/prod:v1", &json!({ "id": id }));
    let changed = line(node, "changes.jsonl", "PUT /v1/refs/team-a/prod:v1");
    assert_eq!([&changed["token"], &changed["address"], &changed["result"]], ["ci", "127.0.0.1", "ok"]);
    assert!(changed["time"].is_string() && changed["detail"].to_string().contains(&id), "{changed}");

    assert_eq!(request_as(node, ci.keys(), "PUT", "/velo/team-a/prod%3Av1/new", &[], b"new").0, 200);
    assert_eq!(line(node, "changes.jsonl", "PUT /velo/team-a/prod:v1/new")["token"], "ci");
    node.ok(&["stat", "team-a/prod:v1"]);
    node.ok(&["ref", "set", "team-a/prod:v1", NAME]);
    cluster.wait_for_names("");
    for node in &cluster.nodes {
        let log = node.ok(&["ref", "log", "team-a/prod:v1"]);
        let authors = Vec::from_iter(
            log.lines().skip(1).take(3).map(|line| (line.contains(&user), line.contains("token ci"))),
        );
        assert_eq!(authors, [(true, false), (false, true), (false, true)], "{log}");
    }

    ci.api(node, "DELETE /v1/refs/team-b/prod", "");
    let refused = line(node, "refusals.jsonl", "DELETE /v1/refs/team-b/prod");
    assert_eq!([&refused["token"], &refused["result"]], ["ci", "denied"]);
    call(node.hub(), "", "GET /api/models/velo.team-a/prod", "");
    assert_eq!(line(node, "refusals.jsonl", "GET /api/models/velo.")["port"], "hub");
    ci.api(
        node,
        "POST /v1/imports",
        json!({ "url": "https://user:hunter2@elsewhere.invalid/x?key=hunter2" }).to_string(),
    );
    line(node, "refusals.jsonl", "POST /v1/imports");

    node.ok(&["replicate", NAME, "--copies", "1"]);
    node.ok(&["ref", "keep", "team-a/", "--versions", "3"]);
    node.ok(&["ref", "rm", "team-a/prod:v1"]);
    node.ok(&["purge", NAME, "--yes"]);
    call(node.http(), &node.token(), &format!("DELETE /v1/tokens/{}", ci.bearer), "");
    node.ok(&["cluster", "revoke", &second]);
    for request in [
        "POST /v1/tokens",
        "DELETE /v1/tokens",
        "PUT /v1/replication",
        "PUT /v1/retention",
        "DELETE /v1/refs",
        "POST /v1/purges",
        "POST /v1/cluster/token",
        "join",
        "POST /v1/cluster/revoke",
    ] {
        assert_eq!(line(node, "changes.jsonl", request)["result"], "ok", "{request}");
    }
    let all =
        ["changes", "uploads", "refusals"].map(|file| read_log(node, &format!("{file}.jsonl"))).concat()
            + &node.log();
    for secret in [&ci.bearer[30..], &ci.secret_key, &node.token(), "hunter2"] {
        assert!(!all.contains(secret), "{secret}");
    }
    assert_eq!(read_log(node, "reads.jsonl"), "");
}

#[test]
fn a_flood_of_refusals_stays_within_the_limit_and_displaces_no_change() {
    let extra = "[audit]\nsize = \"1MiB\"\nreads = true\n".to_owned();
    let cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    let id = put_model(&cluster);
    let node = &cluster.nodes[0];
    Token::create(node, "reader --read team-a").api(node, &format!("GET /v1/trees/{id}/small"), "");
    assert_eq!(line(node, "reads.jsonl", "GET /v1/trees/")["token"], "reader");
    for index in 0..3000 {
        call(node.http(), "guess", &format!("GET /v1/refs/{index}/{}", "x".repeat(400)), "");
    }
    line(node, "refusals.jsonl", "GET /v1/refs/2999/");
    let files = std::fs::read_dir(node.dir.join("data/audit")).expect("a folder").flatten();
    assert!(files.map(|file| file.metadata().expect("a file").len()).sum::<u64>() <= 1 << 20);
    line(node, "changes.jsonl", &format!("PUT /v1/refs/{NAME}"));
}
