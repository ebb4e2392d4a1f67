//! Old versions stay or leave as their rules say, and no routine command deletes the last copy of a name.

use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use velo_tests::content::{assert_same, random_file, same_file};
use velo_tests::{Cluster, Node, text, wait_until};

const MIB: u64 = 1 << 20;

/// Puts the content with this seed as the next version of a name, and returns its id.
fn put(cluster: &Cluster, node: &Node, name: &str, seed: u64) -> String {
    let file = cluster.path("file");
    random_file(&file, seed, 2 * MIB);
    node.json(&["put", text(&file), "--name", name])["id"].as_str().expect("an id").to_owned()
}

fn assert_content(cluster: &Cluster, node: &Node, what: &str, seed: u64) {
    let (expected, copy) = (cluster.path("expected"), cluster.path("copy"));
    random_file(&expected, seed, 2 * MIB);
    node.ok(&["get", what, text(&copy), "--no-keep"]);
    assert!(same_file(&expected, &copy), "{what}");
    std::fs::remove_file(copy).expect("removed");
}

fn stored_versions(node: &Node, name: &str) -> Vec<u64> {
    let usage = node.json(&["du", name]);
    let items = usage["items"].as_array().into_iter().flatten().filter(|item| item["name"] == name);
    items.filter_map(|item| item["version"].as_u64()).collect()
}

fn stderr(node: &Node, arguments: &[&str], status: i32) -> String {
    let output = node.run(arguments);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert_eq!(output.status.code(), Some(status), "{arguments:?}: {message}");
    message
}

fn disk_bytes(dir: &Path) -> f64 {
    let output = Command::new("du").arg("-sB1").arg(dir).output().expect("du starts");
    String::from_utf8_lossy(&output.stdout)
        .split('\t')
        .next()
        .and_then(|bytes| bytes.parse().ok())
        .expect("a size")
}

#[test]
fn versions_beyond_ten_can_be_read_restored_and_pruned() {
    let mut cluster = Cluster::start(2);
    let ids: Vec<String> = (1..=14).map(|seed| put(&cluster, &cluster.nodes[0], "model", seed)).collect();
    assert_eq!(stored_versions(&cluster.nodes[0], "model"), Vec::from_iter((1..=14).rev()));
    cluster.nodes[0].stop();
    cluster.nodes[0].up(&[]);
    cluster.wait_for_members();
    cluster.wait_for_names("model");
    let (a, b) = (&cluster.nodes[0], &cluster.nodes[1]);
    assert_eq!(b.json(&["ref", "log", "model"])["ref"]["history"].as_array().map(Vec::len), Some(14));
    assert_content(&cluster, b, "model@2", 2);
    assert!(stderr(b, &["stat", "model@15"], 3).contains("does not exist"));

    let usage = a.json(&["du"]);
    let content_bytes =
        usage["reasons"].as_object().expect("reasons").values().filter_map(Value::as_f64).sum::<f64>();
    let ratio = (content_bytes + usage["other_bytes"].as_f64().expect("bytes"))
        / disk_bytes(&a.dir.join("data/store"));
    assert!((0.95..1.05).contains(&ratio), "{ratio}: {usage}");
    assert_eq!(
        (&usage["names"][0]["items"], &usage["names"][0]["reason"]),
        (&json!(14), &json!("old_version"))
    );
    let nodes = b.json(&["du", "--cluster"])["nodes"].clone();
    assert!(
        nodes.as_array().expect("nodes").iter().any(|node| node["reasons"] == usage["reasons"]),
        "{nodes}"
    );

    assert_eq!(a.json(&["ref", "rollback", "model"])["ref"]["id"], ids[12]);
    assert_eq!(a.json(&["ref", "rollback", "model@1"])["ref"]["id"], ids[0]);
    a.ok(&["ref", "rm", "model"]);
    assert!(stderr(a, &["ref", "log", "model"], 3).contains(&ids[0]));
    assert_eq!(a.json(&["ref", "rollback", "model"])["ref"]["id"], ids[0]);

    assert_eq!(a.json(&["prune", "--old-versions", "--dry-run"])["items"].as_array().map(Vec::len), Some(13));
    a.ok(&["prune", "--old-versions"]);
    assert_eq!(stored_versions(a, "model"), [18]);
    assert!(stderr(a, &["ref", "rollback", "model"], 4).contains("--force"));
    assert!(stderr(a, &["ref", "set", "model", &ids[5]], 0).contains("warning"));
}

#[test]
fn a_rule_keeps_the_last_versions_and_those_with_other_names() {
    let cluster = Cluster::start(2);
    let (a, b) = (&cluster.nodes[0], &cluster.nodes[1]);
    b.ok(&["ref", "keep", "runs/", "--versions", "3"]);
    b.ok(&["ref", "keep", "runs/all", "--younger-than", "1d"]);
    wait_until("the rules have arrived", || {
        a.json(&["ref", "keep"])["rules"].as_array().map(Vec::len) == Some(2)
    });
    (100..105).for_each(|seed| _ = put(&cluster, a, "runs/all", seed));
    let first = put(&cluster, a, "runs/1", 1);
    a.ok(&["ref", "set", "best", &first]);
    let count = if velo_tests::full() { 200 } else { 14 };
    (2..=count).chain([count; 11]).for_each(|seed| _ = put(&cluster, a, "runs/1", seed));
    let expected = [count + 11, count - 1, count - 2];
    wait_until("three versions are left", || stored_versions(a, "runs/1") == expected);
    a.ok(&["prune", "--all", "--old-versions"]);
    assert_eq!(a.json(&["ls", "--all"])["items"].as_array().map(Vec::len), Some(5 + 1 + 3));
    assert_content(&cluster, b, &format!("runs/1@{}", count - 2), count - 2);
    assert_content(&cluster, b, "best", 1);

    a.ok(&["ref", "keep", "runs/all", "--off"]);
    wait_until("the rule of the prefix applies", || stored_versions(a, "runs/all") == [5, 4, 3]);
}

#[test]
fn the_last_copy_survives_concurrent_prunes_and_a_drain() {
    let mut cluster = Cluster::start(3);
    let nodes = &cluster.nodes;
    put(&cluster, &nodes[1], "model", 1);
    nodes[1].ok(&["unpin", "model"]);
    for _ in 0..4 {
        nodes[1].ok(&["warm", "model", "--nodes", "all"]);
        std::thread::scope(|scope| {
            nodes.iter().for_each(|node| _ = scope.spawn(|| node.ok(&["prune", "--all"])))
        });
        assert!(nodes.iter().any(|node| stored_versions(node, "model") == [1]));
    }
    nodes[2].ok(&["pin", "model"]);
    nodes[2].ok(&["unpin", "model"]);
    let last_copies: Vec<Value> =
        nodes.iter().map(|node| node.json(&["prune", "--all"])["last_copies"].clone()).collect();
    assert_eq!(last_copies, [json!([]), json!([]), json!(["model"])]);

    assert!(stderr(&nodes[2], &["drain"], 0).contains("only copy of model"));
    assert_eq!(nodes[2].json(&["drain", "--move"])["last_copies"], json!([]));
    cluster.nodes[2].stop();
    assert_content(&cluster, &cluster.nodes[0], "model", 1);
}

#[test]
fn removing_one_version_spares_the_files_of_a_cached_one() {
    let cluster = Cluster::start(1);
    let (node, model, copy) = (&cluster.nodes[0], cluster.path("model"), cluster.path("copy"));
    std::fs::create_dir(&model).expect("a folder");
    random_file(&model.join("base"), 0, 3 * MIB);
    for (seed, name) in [(1, "model:v1"), (2, "model:v2")] {
        random_file(&model.join("adapter"), seed, 2 * MIB);
        node.ok(&["put", text(&model), "--name", name]);
        node.ok(&["unpin", name]);
    }
    assert_eq!(node.json(&["du"])["names"][0]["shared_bytes"], 3 * MIB);
    assert_eq!(node.json(&["rm", "model:v1"])["removed"][0]["kept_blobs"], 1);
    node.ok(&["get", "model:v2", text(&copy), "--no-keep"]);
    assert_same(&model, &copy);
    node.ok(&["rm", "model:v2"]);
    assert_eq!(node.json(&["ls", "--all"])["items"], json!([]));
}
