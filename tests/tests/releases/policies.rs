//! Policies and rollouts in a cluster with a node of the last release.

use serde_json::Value;
use velo_tests::content::random_file;
use velo_tests::{Node, Settings, text, wait_until};

use crate::released::{in_both_directions, while_second_is_down};

fn put(node: &Node, name: &str, seed: u64) -> String {
    let file = node.dir.join(format!("file-{seed}"));
    random_file(&file, seed, 300_000);
    node.json(&["put", text(&file), "--name", name])["id"].as_str().expect("an id").to_owned()
}

fn wait_for_pin(node: &Node, id: &str, is_pinned: bool) {
    let id: velo_object::ObjectId = id.parse().expect("an id");
    wait_until(&format!("{id} is pinned: {is_pinned}"), || {
        let stat = node.socket().stat_one(id.blob).expect("velod responds");
        stat.is_some_and(|stat| stat.complete && stat.pinned) == is_pinned
    });
}

/// Waits until `node` reports that `count` nodes follow a name and have its current version.
pub fn wait_for_rollout(node: &Node, name: &str, count: usize) {
    wait_until("the rollout is complete", || {
        let status = node.json(&["replicate", "status", name]);
        let is_current = |node: &&Value| node["target"] == true && node["state"] == "current";
        status["rollout"]["nodes"].as_array().into_iter().flatten().filter(is_current).count() == count
    });
}

#[test]
fn policies_are_shared_and_repaired() {
    // A node that has restarted otherwise postpones new copies.
    let settings =
        Settings { extra: "[replication]\nrepair_after_s = 1\n".to_owned(), ..Settings::default() };
    in_both_directions([&settings; 2], |cluster| {
        let removed = put(&cluster.nodes[0], "removed", 1);
        let created = put(&cluster.nodes[0], "created", 2);
        cluster.nodes[0].ok(&["replicate", "removed", "--copies", "2"]);
        wait_for_pin(&cluster.nodes[1], &removed, true);
        while_second_is_down(cluster, |first| {
            first.ok(&["replicate", "rm", "removed"]);
            first.ok(&["replicate", "created", "--copies", "2"]);
        });
        wait_for_pin(&cluster.nodes[1], &created, true);
        wait_for_pin(&cluster.nodes[1], &removed, false);
        let policies = |node: &Node| node.json(&["replicate", "status"])["policies"].clone();
        for node in &cluster.nodes {
            wait_until("only the new policy exists, and is met", || {
                let policies = policies(node);
                policies[0]["id"] == created && policies[0]["present"] == 2 && policies[1].is_null()
            });
        }
        cluster.nodes[1].ok(&["replicate", "rm", "created"]);
        wait_until("the removal arrives", || policies(&cluster.nodes[0])[0].is_null());
    });
}

#[test]
fn rollouts_are_shared_and_repaired() {
    in_both_directions([&Settings::default(); 2], |cluster| {
        cluster.nodes[0].ok(&["replicate", "removed", "--follow"]);
        let versions = [1, 2].map(|seed| {
            let id = put(&cluster.nodes[0], "removed", seed);
            wait_for_pin(&cluster.nodes[1], &id, true);
            id
        });
        wait_for_pin(&cluster.nodes[1], &versions[0], false);
        let created = put(&cluster.nodes[0], "created", 3);
        while_second_is_down(cluster, |first| {
            first.ok(&["replicate", "rm", "removed"]);
            first.ok(&["replicate", "created", "--follow", "--copies", "2"]);
        });
        wait_for_pin(&cluster.nodes[1], &created, true);
        wait_for_pin(&cluster.nodes[1], &versions[1], false);
        cluster.nodes.iter().for_each(|node| wait_for_rollout(node, "created", 2));
        cluster.nodes[1].ok(&["replicate", "rm", "created"]);
        wait_until("the removal arrives", || {
            !cluster.nodes[0].json(&["replicate", "status"]).to_string().contains("created")
        });
    });
}

#[test]
fn an_upgrade_keeps_the_pins_and_carries_out_the_purges_that_it_missed() {
    in_both_directions([&Settings::default(); 2], |cluster| {
        let old = cluster.nodes.iter().position(|node| node.executable.is_some()).expect("one node");
        let earlier = &cluster.nodes[old];
        let current = &cluster.nodes[1 - old];
        let kept: Vec<String> = (1..=12).map(|seed| put(earlier, "models/kept", seed)).collect();
        let leaked = put(earlier, "leaked", 20);
        cluster.wait_for_names("");
        current.ok(&["ref", "rm", "leaked"]);
        current.ok(&["replicate", "models/", "--copies", "1", "--wait"]);
        cluster.nodes[old].stop();
        assert_eq!(cluster.nodes[1 - old].run(&["purge", &leaked, "--yes"]).status.code(), Some(4));

        let node = &mut cluster.nodes[old];
        node.executable = None;
        node.up(&[]);
        wait_for_pin(node, &leaked, false);
        node.ok(&["prune", "--all"]);
        kept.iter().for_each(|id| wait_for_pin(node, id, true));
        let usage = node.json(&["du", ""]);
        let items = usage["items"].as_array().expect("a list");
        assert!(items.len() == 12 && items.iter().all(|item| item["reason"] != "cache"), "{usage}");
    });
}

#[test]
fn rules_prefix_policies_and_purges_apply_on_both_releases() {
    in_both_directions([&Settings::default(); 2], |cluster| {
        let [first, second] = &cluster.nodes[..] else { panic!("two nodes") };
        first.ok(&["ref", "keep", "runs/", "--versions", "1"]);
        let [replaced, current] = [1, 2].map(|seed| put(second, "runs/a", seed));
        wait_for_pin(second, &replaced, false);

        first.ok(&["replicate", "models/", "--copies", "2", "--ack", "2"]);
        let model = put(first, "models/a", 3);
        wait_for_pin(second, &model, true);
        wait_for_rollout(second, "models/a", 2);

        first.ok(&["purge", "models/a", "--yes"]);
        wait_for_pin(second, &model, false);
        wait_for_pin(second, &current, true);
    });
}

#[test]
fn an_upgrade_and_a_return_delete_nothing() {
    in_both_directions([&Settings::default(); 2], |cluster| {
        let old = cluster.nodes.iter().position(|node| node.executable.is_some()).expect("one node");
        let earlier = &cluster.nodes[old];
        let current = &cluster.nodes[1 - old];
        earlier.ok(&["ref", "keep", "runs/", "--versions", "2"]);
        let mut kept = vec![put(earlier, "runs/a", 1), put(earlier, "runs/a", 2), put(earlier, "removed", 3)];
        earlier.ok(&["ref", "rm", "removed"]);
        kept.extend([put(current, "copied", 4), put(current, "pinned", 5)]);
        current.ok(&["replicate", "copied", "--copies", "2", "--wait"]);
        earlier.ok(&["pin", &kept[4]]);

        // The nodes exchange their releases, so the cluster stays mixed.
        let release = cluster.nodes[old].executable.clone();
        for (index, executable) in [(old, None), (1 - old, release)] {
            cluster.nodes[index].stop();
            cluster.nodes[index].executable = executable;
            cluster.nodes[index].up(&[]);
            cluster.wait_for_members();
        }
        let upgraded = &cluster.nodes[old];
        cluster.nodes.iter().for_each(|node| _ = node.ok(&["prune", "--all"]));
        kept.iter().for_each(|id| wait_for_pin(upgraded, id, true));
        kept[3..].iter().for_each(|id| wait_for_pin(&cluster.nodes[1 - old], id, true));

        // The rule releases the versions that the last release has pinned, and nothing else.
        (6..=7).for_each(|seed| _ = put(upgraded, "runs/a", seed));
        kept.iter().enumerate().for_each(|(index, id)| wait_for_pin(upgraded, id, index >= 2));
    });
}
