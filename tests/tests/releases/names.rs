//! Nodes of 0.14.0 read, own and forward names in a cluster with nodes of this tree.

use velo_tests::{Cluster, Node, Settings, wait_until};

use crate::released::RELEASES;

fn id(version: u64) -> String {
    format!("blob:{}", blake3::hash(&version.to_le_bytes()))
}

/// Writes the given version with `--expect`, and returns the node that signed it.
fn write(node: &Node, name: &str, version: u64) -> String {
    let written = node.json(&["ref", "set", name, &id(version), "--expect", &(version - 1).to_string()]);
    written["ref"]["writer"].as_str().expect("a node").to_owned()
}

fn wait_for(nodes: &[Node], name: &str, version: u64) {
    let has_it = |node: &Node| node.json(&["ref", "ls", name])["refs"][0]["id"] == id(version);
    wait_until("all nodes have the version", || nodes.iter().all(has_it));
}

#[test]
fn names_are_shared_with_nodes_that_have_single_writers() {
    let release = RELEASES.iter().find(|release| release.version == "0.14.0").expect("a release");
    let Some(executable) = release.executable() else { return };
    let mut cluster =
        Cluster::start_with(1, &Settings { executable: Some(executable), ..Settings::default() });
    cluster.join(&Settings::default());
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let nodes = &mut cluster.nodes;

    // Each step is the node that makes the change, and the node that must sign it.
    for (name, steps) in [("old", [(0, 0), (1, 0), (2, 0)]), ("new", [(1, 1), (2, 2), (0, 2)])] {
        for (version, (client, signer)) in (1..).zip(steps) {
            assert_eq!(write(&nodes[client], name, version), nodes[signer].id());
            wait_for(nodes, name, version);
        }
        for node in nodes.iter() {
            assert_eq!(node.run(&["ref", "set", name, &id(9), "--expect", "2"]).status.code(), Some(1));
        }
    }

    nodes[0].kill();
    assert_eq!(nodes[1].run(&["ref", "set", "old", &id(4), "--expect", "3"]).status.code(), Some(4));
    nodes[1].ok(&["ref", "set", "old", &id(4)]);
    nodes[0].up(&[]);
    wait_for(nodes, "old", 4);
    assert_eq!(write(&nodes[0], "old", 5), nodes[1].id());
    wait_for(nodes, "old", 5);

    nodes[0].ok(&["ref", "rm", "new"]);
    nodes[0].ok(&["ref", "set", "new", &id(5)]);
    wait_for(nodes, "new", 5);
    assert!(!nodes[0].log().contains("cannot be read"), "{}", nodes[0].log_tail());

    nodes[0].stop();
    nodes[0].executable = None;
    nodes[0].up(&[]);
    write(&nodes[0], "new", 6);
    wait_for(nodes, "new", 6);
    assert!(nodes.iter().all(|node| node.json(&["ref", "conflicts"])["names"][0].is_null()));
}
