//! Names in a cluster with nodes of the last release.

use velo_tests::{Node, Settings, wait_until};

use crate::released::{in_both_directions, while_second_is_down};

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
fn both_releases_vote_on_each_others_writes() {
    in_both_directions([&Settings::default(); 2], |cluster| {
        cluster.join(&Settings { executable: cluster.nodes[1].executable.clone(), ..Settings::default() });
        cluster.wait_for_members();
        let nodes = &mut cluster.nodes;
        let voters = |node: &Node| node.json(&["ref", "voters"]).to_string();
        wait_until("all nodes vote", || {
            nodes.iter().map(voters).all(|voters| nodes.iter().all(|node| voters.contains(&node.id())))
        });
        for (version, node) in (1..).zip(nodes.iter()) {
            assert_eq!(write(node, "name", version), node.id());
            wait_for(nodes, "name", version);
        }
        for node in nodes.iter() {
            assert_eq!(node.run(&["ref", "set", "name", &id(9), "--expect", "2"]).status.code(), Some(1));
        }
        // The remaining majority has one node of each release.
        nodes[2].kill();
        write(&nodes[0], "name", 4);
        write(&nodes[1], "name", 5);
        nodes[2].executable = None;
        nodes[2].up(&[]);
        wait_for(nodes, "name", 5);
        assert!(nodes.iter().all(|node| node.json(&["ref", "conflicts"])["names"][0].is_null()));
    });
}

#[test]
fn names_are_repaired_after_a_node_was_down() {
    in_both_directions([&Settings::default(); 2], |cluster| {
        for name in ["changed", "removed"] {
            write(&cluster.nodes[1], name, 1);
            wait_for(&cluster.nodes, name, 1);
        }
        while_second_is_down(cluster, |first| {
            write(first, "changed", 2);
            write(first, "changed", 3);
            write(first, "created", 1);
            first.ok(&["ref", "rm", "removed"]);
        });
        wait_for(&cluster.nodes, "changed", 3);
        wait_for(&cluster.nodes, "created", 1);
        for node in &cluster.nodes {
            wait_until("the name is removed", || node.json(&["ref", "ls", "removed"])["refs"][0].is_null());
            let log = node.json(&["ref", "log", "changed"]);
            assert_eq!(log["ref"]["history"].as_array().map(Vec::len), Some(3), "{log}");
        }
    });
}
