//! The copies that count, the nodes that stand in for others, and the copies of earlier versions.

use serde_json::json;
use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, Settings, bucket, text, wait_until};

use crate::retention::{assert_content, put, stderr};
use crate::rollout::policy_pins;

const SHORT_LIVED: &str = "[node]\nephemeral = true\n";

fn settings(extra: &str) -> Settings {
    Settings { extra: extra.to_owned(), ..Settings::default() }
}

fn start(extras: &[&str]) -> Cluster {
    let mut cluster = Cluster::start_with(1, &settings(extras[0]));
    extras[1..].iter().for_each(|extra| _ = cluster.join(&settings(extra)));
    cluster.wait_for_members();
    cluster
}

fn wait_for_pins(node: &Node, ids: &[String]) {
    wait_until(&format!("policies keep exactly {ids:?}"), || {
        let pins = policy_pins(node);
        pins.len() == ids.len() && ids.iter().all(|id| pins.contains(id))
    });
}

#[test]
fn writes_skip_short_lived_full_and_stopped_nodes() {
    let mut cluster = start(&["", SHORT_LIVED, "[store]\ncapacity = \"1MiB\"\n", ""]);
    cluster.nodes[1].ok(&["replicate", "safe/", "--copies", "1", "--ack", "1"]);
    cluster.nodes[3].stop();
    let [healthy, writer, ..] = &cluster.nodes[..] else { unreachable!() };
    for seed in 0..6 {
        let id = put(&cluster, writer, &format!("safe/{seed}"), seed);
        assert!(policy_pins(healthy).contains(&id));
    }

    let file = cluster.path("output");
    random_file(&file, 9, 2 << 20);
    assert!(stderr(writer, &["put", text(&file), "--name", "output"], 0).contains("no permanent node"));
    healthy.ok(&["get", "output", text(&cluster.path("read")), "--keep-copy"]);
    assert_eq!(healthy.json(&["where", "output"])["counted"], json!([]));
    assert_eq!(healthy.json(&["prune", "--all"])["last_copies"], json!(["output"]));
    assert!(
        !stderr(writer, &["put", text(&file), "--name", "output", "--copies", "1"], 0)
            .contains("short-lived")
    );
    assert_eq!([healthy, writer].map(|node| policy_pins(node).len()), [7, 0]);
}

#[test]
fn a_cluster_of_short_lived_nodes_keeps_copies_and_warns() {
    let cluster = start(&["[replication]\ntarget = false\n", SHORT_LIVED, SHORT_LIVED]);
    let file = cluster.path("file");
    random_file(&file, 1, 1000);
    assert!(stderr(&cluster.nodes[1], &["put", text(&file), "--copies", "2"], 0).contains("short-lived"));
    assert_eq!(policy_pins(&cluster.nodes[2]).len(), 1);
    assert!(cluster.nodes[0].json(&["status"]).to_string().contains("all copies are on short-lived nodes"));
}

#[test]
fn a_new_node_gets_all_versions_that_a_rule_keeps() {
    let mut cluster = start(&["", "[replication]\nkept_versions = false\n"]);
    cluster.nodes[0].ok(&["replicate", "runs/", "--copies", "3", "--ack", "2"]);
    // That is more than the record of a name has.
    cluster.nodes[0].ok(&["ref", "keep", "runs/", "--versions", "12"]);
    let ids = Vec::from_iter((0..13).map(|seed| put(&cluster, &cluster.nodes[0], "runs/a", seed)));
    cluster.join(&Settings::default());
    wait_for_pins(&cluster.nodes[2], &ids[1..]);
    wait_for_pins(&cluster.nodes[1], &ids[12..]);
    cluster.nodes[0].stop();
    assert_content(&cluster, &cluster.nodes[2], "runs/a@2", 1);
    cluster.nodes[0].up(&[]);
    cluster.nodes[0].ok(&["ref", "keep", "runs/", "--versions", "2"]);
    wait_for_pins(&cluster.nodes[2], &ids[11..]);
}

#[test]
fn a_new_policy_copies_the_versions_that_only_their_writer_knows() {
    let cluster = start(&["", SHORT_LIVED]);
    let [target, writer] = &cluster.nodes[..] else { unreachable!() };
    let ids = Vec::from_iter((0..12).map(|seed| put(&cluster, writer, "runs/a", seed)));
    writer.ok(&["ref", "keep", "runs/", "--versions", "12"]);
    writer.ok(&["replicate", "runs/", "--copies", "1"]);
    wait_for_pins(target, &ids);
}

#[test]
fn the_oldest_versions_give_way_except_for_last_copies() {
    let cluster = start(&["[replication]\ntarget = false\n", "[store]\ncapacity = \"9MiB\"\n"]);
    let [writer, small] = &cluster.nodes[..] else { unreachable!() };
    writer.ok(&["replicate", "runs/", "--copies", "1"]);
    writer.ok(&["ref", "keep", "runs/", "--versions", "9"]);
    let write = |seed| {
        let id = put(&cluster, writer, "runs/a", seed);
        wait_until("the new version has its copy", || {
            let nodes = writer.json(&["replicate", "status", "runs/a"])["rollout"]["nodes"].clone();
            nodes.as_array().expect("a list").iter().all(|node| node["state"] == "current")
        });
        id
    };
    let last_copy = write(0);
    writer.ok(&["rm", &last_copy]);
    let ids = Vec::from_iter((1..7).map(write));
    wait_for_pins(small, &[last_copy, ids[4].clone(), ids[5].clone()]);
    assert!(small.json(&["status"]).to_string().contains("of the versions that rules keep"));
}

/// Starts a writer, and a node whose 11 MiB hold four versions of 2 MiB.
fn fill_with_kept_versions() -> (Cluster, Vec<String>) {
    let s3 = bucket::settings().extra;
    let cluster = start(&[&s3, &format!("{s3}\n[store]\ncapacity = \"11MiB\"\n")]);
    let [writer, small] = &cluster.nodes[..] else { unreachable!() };
    writer.ok(&["replicate", "runs/", "--copies", "2", "--ack", "2"]);
    writer.ok(&["ref", "keep", "runs/", "--versions", "9"]);
    let ids = Vec::from_iter((0..4).map(|seed| put(&cluster, writer, "runs/a", seed)));
    wait_for_pins(small, &ids);
    (cluster, ids)
}

#[test]
fn kept_versions_make_room_for_an_upload_and_for_its_copy() {
    for writer in 0..2 {
        let (cluster, ids) = fill_with_kept_versions();
        bucket::put(&cluster.nodes[writer], "runs/b:1/weights", &vec![7; 6 << 20]);
        assert!(!policy_pins(&cluster.nodes[1]).contains(&ids[0]));
    }
}

#[test]
fn kept_versions_make_room_for_a_pin_and_for_a_last_copy() {
    for commands in [&["pin"][..], &["get", "pin"], &["get", "replace"]] {
        let (cluster, ids) = fill_with_kept_versions();
        let [writer, small] = &cluster.nodes[..] else { unreachable!() };
        let file = cluster.path("large");
        random_file(&file, 9, 6 << 20);
        writer.ok(&["put", text(&file), "--name", "other"]);
        let dest = cluster.path("dest");
        for &command in commands {
            match command {
                "pin" => small.ok(&["pin", "other"]),
                "get" => small.ok(&["get", "other", text(&dest), "--in-place"]),
                _ => {
                    writer.ok(&["rm", "other"]);
                    small.ok(&["get", "runs/a", text(&dest), "--no-keep"])
                }
            };
        }
        assert!(!policy_pins(small).contains(&ids[0]), "{commands:?}");
    }
}

#[test]
fn kept_versions_make_room_for_a_larger_put() {
    let (cluster, ids) = fill_with_kept_versions();
    let small = &cluster.nodes[1];
    let file = cluster.path("large");
    random_file(&file, 9, 10 << 20);
    assert!(!small.run(&["put", text(&file)]).status.success());
    assert_eq!(policy_pins(small).len(), 4, "nothing gives way to a put that cannot fit");
    random_file(&file, 9, 6 << 20);
    small.ok(&["put", text(&file), "--name", "runs/a"]);
    assert!(!policy_pins(small).contains(&ids[0]));
}

#[test]
fn a_put_does_not_wait_for_the_next_pass_of_its_rule() {
    let cluster = start(&["[store]\ncapacity = \"7MiB\"\n", ""]);
    cluster.nodes[0].ok(&["ref", "keep", "run", "--versions", "2"]);
    (0..12).for_each(|seed| _ = put(&cluster, &cluster.nodes[0], "run", seed));
    assert_content(&cluster, &cluster.nodes[1], "run@11", 10);
}

#[test]
fn copies_can_end_with_their_version() {
    let cluster = Cluster::start(2);
    let [writer, holder] = &cluster.nodes[..] else { unreachable!() };
    writer.ok(&["ref", "keep", "ci/", "--versions", "2"]);
    let file = cluster.path("file");
    let publish = |seed, options: &[&str]| {
        random_file(&file, seed, 1000);
        let put =
            writer.json(&[&["put", text(&file), "--name", "ci/app", "--copies", "2"], options].concat());
        let id = put["id"].as_str().expect("an id").to_owned();
        assert!(policy_pins(holder).contains(&id));
        id
    };
    let lasting = publish(0, &[]);
    // The last one has expired before.
    let [.., previous, current] = [1, 2, 2, 3, 4, 1].map(|seed| publish(seed, &["--while-kept"]));
    wait_for_pins(holder, &[lasting, previous, current]);
    assert_eq!(holder.json(&["replicate", "status"])["policies"].as_array().map(Vec::len), Some(3));
}
