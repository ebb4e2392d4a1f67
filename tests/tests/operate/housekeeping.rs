//! Routine commands for names, policies and the store report their effects and leave nothing behind.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::SystemTime;

use serde_json::Value;
use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, skip, text, wait_until};

const MIB: u64 = 1 << 20;

fn put(node: &Node, path: &Path, name: &str) -> String {
    node.json(&["put", text(path), "--name", name])["id"].as_str().expect("an id").to_owned()
}

fn names(listed: &Value) -> Vec<&str> {
    let items = listed["items"].as_array().expect("a list").iter();
    let names = items.flat_map(|item| item["names"].as_array().expect("names"));
    let mut names: Vec<&str> = names.filter_map(Value::as_str).collect();
    names.sort_unstable();
    names
}

fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).expect("it is after 1970");
    since.as_millis() as u64
}

/// Returns for each blob in the store whether it is complete and whether it is pinned.
fn blobs(node: &Node) -> Vec<(bool, bool)> {
    let listed = node.json(&["ls", "--all"]);
    let items = listed["items"].as_array().expect("a list").iter();
    items.map(|item| (item["complete"] == true, item["pinned"] == true)).collect()
}

#[test]
fn names_policies_and_the_store_are_kept_in_order() {
    let cluster = Cluster::start(2);
    let a = &cluster.nodes[0];
    let b = &cluster.nodes[1];
    let file = cluster.path("file");

    // A policy can be removed by name even after the name has a new version.
    random_file(&file, 1, 2 * MIB);
    let first = put(a, &file, "model");
    let output = a.run(&["replicate", "model", "--copies", "9"]);
    let message = String::from_utf8_lossy(&output.stderr).into_owned();
    assert!(output.status.success() && message.contains("the cluster has only 2 nodes"), "{message}");
    wait_until("the other node has its copy", || {
        blobs(b).iter().any(|(complete, pinned)| *complete && *pinned)
    });
    random_file(&file, 2, 2 * MIB);
    let second = put(a, &file, "model");
    let removed = a.json(&["replicate", "rm", "model"]);
    assert_eq!((&removed["removed"]["id"], &removed["version"]), (&first.clone().into(), &1.into()));
    assert_eq!(a.run(&["replicate", "rm", "model"]).status.code(), Some(3));
    wait_until("the copy is cache", || blobs(b).iter().all(|(_, pinned)| !pinned));

    // `prune` removes unnamed cache, and old versions on request.
    let unnamed = cluster.path("unnamed");
    random_file(&unnamed, 3, 3 * MIB);
    let id = a.json(&["put", text(&unnamed)])["id"].as_str().expect("an id").to_owned();
    let before_ms = now_ms();
    for target in [&*id, "model"] {
        b.ok(&["pin", target]);
        b.ok(&["unpin", target]);
    }
    // A job id is its start time. The live page and `top` rely on that.
    let jobs = b.json(&["status"])["jobs"].clone();
    let last = jobs.as_array().expect("jobs").iter().filter_map(|job| job["job"].as_u64()).max();
    assert!((before_ms..=now_ms()).contains(&last.expect("a transfer")), "{jobs}");
    let preview = b.json(&["prune", "--dry-run"]);
    assert!(preview["bytes"].as_u64() >= Some(3 * MIB), "{preview}");
    assert_eq!(b.json(&["prune"])["bytes"], preview["bytes"], "the dry run was accurate");
    assert_eq!(names(&b.json(&["ls"])), ["model"]);
    assert_eq!(b.json(&["prune"])["blobs"], 0);
    b.ok(&["prune", "--all"]);
    assert_eq!(b.json(&["ls", "--all"])["items"], Value::Array(Vec::new()));
    let freed = |pruned: Value| pruned["bytes"].as_u64().expect("a number");
    wait_until("no policy keeps the old version", || {
        freed(a.json(&["prune", "--old-versions", "--dry-run"])) >= 2 * MIB
    });
    assert!(freed(a.json(&["prune", "--old-versions"])) >= 2 * MIB);
    let left = a.json(&["ls", "--all"]);
    let left: Vec<&str> =
        left["items"].as_array().expect("a list").iter().filter_map(|i| i["id"].as_str()).collect();
    assert!(left.contains(&&*second) && left.contains(&&*id) && !left.contains(&&*first), "{left:?}");

    // `vm rm` removes a version together with its name. `ls` hides the deltas.
    let image = cluster.path("image");
    random_file(&image, 4, 4 * MIB);
    a.ok(&["vm", "put", text(&image), "--name", "base"]);
    let mut content = fs::read(&image).expect("the file exists");
    content[5000] ^= 1;
    fs::write(&image, content).expect("free space");
    a.ok(&["vm", "put", text(&image), "--base", "base", "--name", "disk"]);
    let listed = a.ok(&["ls"]);
    assert!(listed.contains("disk") && listed.contains("delta") && !listed.contains("deltas/"), "{listed}");
    assert_eq!(a.json(&["vm", "rm", "disk"])["names"], serde_json::json!(["disk"]));
    assert_eq!(a.run(&["stat", "disk"]).status.code(), Some(3));
    assert_eq!(names(&a.json(&["ls"])), ["base", "model"]);
}

#[test]
fn a_node_in_a_container_answers_programs_outside_of_it() {
    // Clients outside the PID namespace have no process id inside it.
    let container = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"];
    let made = Command::new(container[0]).args(&container[1..]).arg("true").output();
    if !made.is_ok_and(|output| output.status.success()) {
        return skip("a node in a PID namespace of its own needs root");
    }
    let mut cluster = Cluster::start(1);
    let file = cluster.path("file");
    random_file(&file, 5, MIB);
    let node = &mut cluster.nodes[0];
    node.stop();
    node.wrapped(&container);
    node.up(&[]);
    let id = put(node, &file, "model");
    assert!(node.ok(&["stat", "model"]).contains(&id[..12]));
}
