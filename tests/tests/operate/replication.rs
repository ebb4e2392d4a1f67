//! Replication policies on real nodes: copies are created, protected from `rm`, and replaced after a failure.

use std::time::Duration;

use velo_tests::content::{many_files, random_file, same_file};
use velo_tests::{Cluster, Node, Settings, wait_until};

fn settings(zone: &str) -> Settings {
    Settings {
        extra: format!("[replication]\nrepair_after_s = 3\n[node]\nzone = \"{zone}\"\n"),
        ..Settings::default()
    }
}

/// Returns the status of the only policy.
fn policy(node: &Node) -> serde_json::Value {
    node.json(&["replicate", "status"])["policies"][0].clone()
}

fn is_met(node: &Node) -> bool {
    let policy = policy(node);
    policy["present"] == policy["desired"] && policy["deficit"].as_array().is_some_and(Vec::is_empty)
}

/// Returns whether the node has a complete copy.
fn holds(node: &Node, id: &str) -> bool {
    let response = node.json(&["stat", id]);
    response["here"]["complete"] == true
}

#[test]
fn a_policy_is_met_kept_and_met_again_after_a_node_is_gone() {
    let mut cluster = Cluster::start_with(1, &settings("a"));
    for zone in ["b", "b", "b"] {
        cluster.join(&settings(zone));
    }
    cluster.wait_for_members();
    let source = cluster.path("source");
    many_files(&source, 1, 50, 4096);
    random_file(&source.join("large"), 2, 5 << 20);
    let id = cluster.nodes[0].json(&["put", source.to_str().expect("UTF-8")])["id"]
        .as_str()
        .expect("an id")
        .to_owned();

    let node = &cluster.nodes[1];
    node.ok(&["replicate", &id, "--zone", "a=1", "--zone", "b=2"]);
    wait_until("three copies are there", || is_met(node));
    let holders: Vec<usize> = (1..4).filter(|n| holds(&cluster.nodes[*n], &id)).collect();
    assert_eq!(holders.len(), 2, "two in zone b, and no more than were asked for");
    assert!(holds(&cluster.nodes[0], &id));

    // A user can remove the user's pin, but not the policy's.
    cluster.nodes[0].ok(&["unpin", &id]);
    let refused = cluster.nodes[0].run(&["rm", &id]);
    let message = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(!refused.status.success() && message.contains("velo replicate rm"), "{message}");

    // A holder fails permanently, and the spare node of its zone gets a correct copy.
    let spare = (1..4).find(|n| !holders.contains(n)).expect("one of three");
    cluster.nodes[holders[0]].kill();
    wait_until("the third node of the zone has it", || holds(&cluster.nodes[spare], &id));
    wait_until("the policy is met again", || is_met(&cluster.nodes[spare]));
    let dest = cluster.path("dest");
    cluster.nodes[spare].ok(&["get", &id, dest.to_str().expect("UTF-8")]);
    assert!(same_file(&source.join("large"), &dest.join("large")));

    // The deficit names the zone without a live node.
    cluster.nodes[0].stop();
    wait_until("the deficit is reported", || {
        let policy = policy(&cluster.nodes[spare]);
        policy["present"] == 2 && policy["deficit"].to_string().contains("no member of zone a is up")
    });
    cluster.nodes[spare].ok(&["replicate", "rm", &id]);
    assert!(
        cluster.nodes[spare].json(&["replicate", "status"])["policies"].as_array().is_some_and(Vec::is_empty)
    );
    wait_until("nothing keeps it here any more", || {
        std::thread::sleep(Duration::from_millis(200));
        cluster.nodes[spare].run(&["rm", &id]).status.success()
    });
}
