//! Content stays while it has an owner, and a rule acts only on a view that other members have confirmed.

use std::path::Path;

use serde_json::{Value, json};
use velo_socket::{Owner, Request};
use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, text, wait_until};

use crate::retention::{assert_content, owned_versions, put, stored_versions};

/// Leaves the pin of a `velo put --name` that has not changed the name yet.
pub fn pin_for_write(node: &Node, name: &str, id: &str) {
    let request = Request::AddOwner(id.parse().expect("an id"), Owner::Version(name.to_owned()));
    node.socket().call(&request, &[]).expect("velod responds");
}

fn put_unnamed(cluster: &Cluster, node: &Node, seed: u64) -> String {
    let file = cluster.path("file");
    random_file(&file, seed, 2 << 20);
    node.json(&["put", text(&file)])["id"].as_str().expect("an id").to_owned()
}

fn owners(node: &Node, id: &str) -> Value {
    let listing = node.json(&["ls"]);
    let item = listing["items"].as_array().into_iter().flatten().find(|item| item["id"] == id);
    item.map_or(json!([]), |item| item["owners"].clone())
}

/// Waits until a node has applied all rules.
fn wait_for_rules(cluster: &Cluster, node: &Node, seed: u64) {
    let name = format!("witness/{seed}");
    put(cluster, node, &name, seed);
    put(cluster, node, &name, seed + 1);
    node.ok(&["ref", "keep", &name, "--versions", "1"]);
    wait_until("the rules have been applied", || owned_versions(node, &name) == [2]);
}

/// Restarts a node with a wrong clock. Returns false if that is not possible here.
fn restart_with_clock(node: &mut Node, offset: &str) -> bool {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    if !Path::new(&library).exists() {
        velo_skip::skip("a wrong clock: the package faketime is missing");
        return false;
    }
    node.stop();
    node.environment.extend([
        ("LD_PRELOAD", library),
        ("FAKETIME", offset.to_owned()),
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1".to_owned()),
        ("NO_FAKE_STAT", "1".to_owned()),
    ]);
    node.up(&[]);
    true
}

#[test]
fn a_rule_releases_only_its_own_owner_and_can_be_undone() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    put_unnamed(&cluster, node, 1);
    let [unnamed, pinned, tagged, plain] = [1, 2, 3, 4].map(|seed| put(&cluster, node, "model", seed));
    node.ok(&["pin", &pinned]);
    node.ok(&["ref", "set", "best", &tagged]);
    let named_later = put_unnamed(&cluster, node, 5);
    node.ok(&["ref", "set", "model", &named_later]);
    put(&cluster, node, "model", 6);
    node.ok(&["ref", "keep", "model", "--versions", "1"]);
    wait_until("the rule has been applied", || {
        json!([&unnamed, &pinned, &tagged, &plain, &named_later].map(|id| owners(node, id)))
            == json!([["put"], ["pin"], ["version:best"], [], []])
    });
    assert_eq!(stored_versions(node, "model"), [6, 5, 4, 2, 1]);

    node.ok(&["ref", "rollback", "model@4"]);
    assert_eq!(owners(node, &plain), json!(["version:model"]));
    node.ok(&["ref", "keep", "model", "--versions", "3"]);
    wait_until("the raised rule pins again", || owned_versions(node, "model") == [7, 6, 5, 2, 1]);
    node.ok(&["prune", "--all"]);
    assert_content(&cluster, node, "model@5", 5);
}

#[test]
fn commands_release_only_their_own_owner_and_spare_the_last_copy() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    put(&cluster, node, "first", 1);
    put(&cluster, node, "second", 1);
    node.ok(&["pin", "first"]);
    assert_eq!(node.json(&["rm", "first"])["removed"][0]["kept_by"], json!(["version:second", "pin"]));
    assert_eq!(node.json(&["unpin", "second"])["kept_by"], json!(["version:second"]));
    assert_eq!(node.json(&["unpin", "second"])["kept_by"], json!([]));

    let dest = cluster.path("dest");
    node.ok(&["get", "second", text(&dest), "--in-place"]);
    std::fs::remove_file(dest).expect("removed");
    assert_content(&cluster, node, "second", 1);

    let packed = cluster.path("packed");
    std::fs::write(&packed, "small").expect("written");
    node.ok(&["put", text(&packed), "--name", "small"]);
    node.ok(&["unpin", "small"]);
    assert_eq!(node.json(&["prune", "--all"])["last_copies"], json!(["second", "small"]));
    assert_eq!(node.ok(&["get", "small", "-"]), "small");
}

#[test]
fn neither_an_old_rule_nor_a_wrong_clock_releases_a_version() {
    let mut cluster = Cluster::start(2);
    cluster.nodes[1].ok(&["ref", "keep", "counted", "--versions", "1"]);
    cluster.nodes[1].ok(&["ref", "keep", "aged", "--younger-than", "1h"]);
    for (name, seed) in [("counted", 1), ("aged", 2), ("aged", 3)] {
        put(&cluster, &cluster.nodes[1], name, seed);
    }
    wait_for_rules(&cluster, &cluster.nodes[1], 10);
    cluster.nodes[1].stop();
    cluster.nodes[0].ok(&["ref", "keep", "counted", "--versions", "5"]);
    put(&cluster, &cluster.nodes[0], "counted", 4);
    if !restart_with_clock(&mut cluster.nodes[1], "+5h") {
        return;
    }
    cluster.wait_for_members();
    let node = &cluster.nodes[1];
    wait_for_rules(&cluster, node, 20);
    assert_eq!(owned_versions(node, "aged"), [2, 1]);
    assert_eq!(node.log().matches("no rule keeps").count(), 2, "only the witnesses");

    // From here on, the faster clock is the right one, so this writer dates its versions too early.
    for seed in [5, 6] {
        put(&cluster, &cluster.nodes[0], "aged", seed);
    }
    wait_for_rules(&cluster, &cluster.nodes[0], 30);
    restart_with_clock(&mut cluster.nodes[0], "+5h");
    cluster.wait_for_members();
    wait_for_rules(&cluster, &cluster.nodes[0], 40);
    assert_eq!(owned_versions(&cluster.nodes[0], "aged"), [4, 3]);
    wait_until("the confirmed age counts", || owned_versions(&cluster.nodes[1], "aged").is_empty());
    cluster.nodes.iter_mut().for_each(Node::stop);
}

#[test]
fn a_version_whose_write_never_came_is_released_after_a_day() {
    let mut cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let id = put_unnamed(&cluster, node, 1);
    node.ok(&["unpin", &id]);
    pin_for_write(node, "model", &id);
    put(&cluster, node, "model", 2);
    node.ok(&["ref", "keep", "model", "--versions", "1"]);
    wait_for_rules(&cluster, node, 10);
    assert_eq!(owners(node, &id), json!(["version:model"]));
    let node = &mut cluster.nodes[0];
    if restart_with_clock(node, "+25h") {
        wait_until("it is released", || owners(node, &id) == json!([]));
        node.stop();
    }
}
