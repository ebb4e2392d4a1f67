//! Policies that follow a name, on real nodes.

use std::os::unix::fs::FileExt as _;

use serde_json::Value;
use velo_tests::content::{random_file, same_file};
use velo_tests::{Cluster, Node, Settings, text, wait_until};

const NAME: &str = "models/policy";
const BYTES: u64 = 4 << 20;

fn settings(zone: &str) -> Settings {
    let extra = format!("[replication]\nrepair_after_s = 1\n[node]\nzone = \"{zone}\"\n");
    Settings { extra, ..Settings::default() }
}

/// Puts a version on the first node that differs from the previous one in one byte.
fn publish(cluster: &Cluster, step: u8) -> String {
    let path = cluster.path("weights");
    random_file(&path, 1, BYTES);
    let file = std::fs::OpenOptions::new().write(true).open(&path).expect("exists");
    file.write_all_at(&[step], 100).expect("free space");
    let base: &[&str] = if step > 1 { &["--base", NAME] } else { &[] };
    let response = cluster.nodes[0].json(&[&["put", text(&path), "--name", NAME], base].concat());
    response["id"].as_str().expect("an id").to_owned()
}

/// Returns the row of a node in the status that the first node prints.
fn row(cluster: &Cluster, index: usize) -> Value {
    let status = cluster.nodes[0].json(&["replicate", "status", NAME]);
    let id = cluster.nodes[index].id();
    let rows = status["rollout"]["nodes"].as_array().expect("a list");
    rows.iter().find(|row| row["node"] == id).cloned().unwrap_or_default()
}

fn wait_for_version(cluster: &Cluster, index: usize, id: &str) {
    wait_until("the node has the version", || {
        let row = row(cluster, index);
        row["state"] == "current" && row["id"] == id && row["target"] == true
    });
}

pub fn policy_pins(node: &Node) -> Vec<String> {
    match node.socket().call(&velo_socket::Request::PolicyPins, &[]).expect("a response").0 {
        velo_socket::Response::Pins(pins) => pins.iter().map(ToString::to_string).collect(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn targets_follow_a_name_and_release_old_versions() {
    let mut cluster = Cluster::start_with(1, &settings("train"));
    cluster.join(&settings("serve"));
    cluster.wait_for_members();
    assert_eq!(
        cluster.nodes[0].run(&["replicate", NAME, "--follow", "--nodes", "typo"]).status.code(),
        Some(3)
    );
    cluster.nodes[0].ok(&["replicate", NAME, "--follow", "--nodes", "serve"]);
    wait_for_version(&cluster, 1, &publish(&cluster, 1));
    let second = publish(&cluster, 2);
    wait_for_version(&cluster, 1, &second);
    wait_until("the first version is released", || policy_pins(&cluster.nodes[1]) == [second.as_str()]);
    assert!(cluster.nodes[1].counter("fabric_received_bytes_total") < BYTES * 3 / 2, "a delta was used");
    assert!(policy_pins(&cluster.nodes[0]).is_empty());

    // A version that no node has does not displace the last one, even after a restart.
    cluster.nodes[1].ok(&["drain"]);
    let lost = publish(&cluster, 3);
    wait_until("the failure is reported", || row(&cluster, 1)["state"] == "failed");
    cluster.nodes[0].ok(&["rm", &lost]);
    cluster.nodes[1].kill();
    cluster.nodes[1].up(&[]);
    wait_until("the node tries again", || policy_pins(&cluster.nodes[1]).contains(&lost));
    assert!(policy_pins(&cluster.nodes[1]).contains(&second));

    // A new member learns the policy, and the waiting one skips to the newest version.
    cluster.join(&settings("serve"));
    let last = publish(&cluster, 0);
    for index in [1, 2] {
        wait_for_version(&cluster, index, &last);
        wait_until("one version is pinned", || policy_pins(&cluster.nodes[index]) == [last.as_str()]);
    }
    cluster.nodes[2].ok(&["get", NAME, text(&cluster.path("copy"))]);
    assert!(same_file(&cluster.path("weights"), &cluster.path("copy")));

    // With one copy, one node releases it. That node takes over when the other one is gone.
    cluster.nodes[0].ok(&["replicate", NAME, "--follow", "--zone", "serve=1"]);
    let (chosen, spare) = if row(&cluster, 1)["target"] == true { (1, 2) } else { (2, 1) };
    wait_until("the surplus copy is released", || policy_pins(&cluster.nodes[spare]).is_empty());
    cluster.nodes[chosen].stop();
    wait_for_version(&cluster, spare, &last);
    cluster.nodes[0].ok(&["replicate", "rm", NAME]);
    wait_until("the last copy is released", || policy_pins(&cluster.nodes[spare]).is_empty());
}

#[test]
fn two_names_share_the_pin_of_one_version() {
    let cluster = Cluster::start(1);
    let node = &cluster.nodes[0];
    let first = publish(&cluster, 1);
    node.ok(&["ref", "set", "stable", &first]);
    for name in ["stable", NAME] {
        node.ok(&["replicate", name, "--follow"]);
        wait_until("the version is pinned", || {
            node.json(&["replicate", "status", name])["rollout"]["nodes"][0]["state"] == "current"
        });
    }
    let second = publish(&cluster, 2);
    wait_for_version(&cluster, 0, &second);
    assert_eq!(policy_pins(node).len(), 2);
    node.ok(&["ref", "rm", "stable"]);
    wait_until("the deleted name is released", || policy_pins(node) == [second.as_str()]);
}

#[test]
fn a_rollout_adds_to_the_copies_of_its_prefix() {
    let cluster = Cluster::start_with(3, &settings("train"));
    let writer = &cluster.nodes[0];
    writer.ok(&["replicate", "models/", "--copies", "3", "--ack", "2"]);
    writer.ok(&["replicate", NAME, "--follow", "--nodes", &writer.id()]);
    for step in 1..=2 {
        let id = publish(&cluster, step);
        assert!(
            cluster.nodes[1..].iter().any(|node| policy_pins(node).contains(&id)),
            "the write has waited"
        );
        wait_until("each node has only this version", || {
            cluster.nodes.iter().all(|node| policy_pins(node) == [id.as_str()])
        });
    }
    let replaced = writer.run(&["replicate", NAME, "--follow", "--copies", "1"]);
    assert!(
        String::from_utf8_lossy(&replaced.stderr).contains("replaces the copies and the --ack of models/*")
    );
    wait_until("one copy remains", || cluster.nodes.iter().flat_map(policy_pins).count() == 1);
}
