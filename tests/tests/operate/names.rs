//! Names under concurrent writers, leaving and lost nodes, partitions, and with etcd.

use std::sync::Barrier;

use serde_json::{Value, json};
use velo_tests::namespaces::Hub;
use velo_tests::services::{etcd, http};
use velo_tests::{Cluster, Node, Settings, skip, wait_until};

const UNREACHABLE: Option<i32> = Some(4);

fn id(number: usize) -> String {
    format!("blob:{}", blake3::hash(&number.to_le_bytes()))
}

fn request(node: &Node, method: &str, path: &str, body: &str) -> (u16, Value) {
    let url = format!("http://{}/v1/{path}", node.http().expect("the node runs"));
    let token = format!("Bearer {}", node.token());
    let headers = [("Authorization", &*token), ("Content-Type", "application/json")];
    let (status, _, body) = http(method, &url, &headers, body.as_bytes());
    (status, serde_json::from_slice(&body).expect("JSON"))
}

fn read(node: &Node, name: &str) -> Value {
    request(node, "GET", &format!("refs/{name}"), "").1
}

fn voters(node: &Node) -> Vec<String> {
    let (_, voters) = request(node, "GET", "voters", "");
    voters
        .as_array()
        .expect("a list")
        .iter()
        .map(|voter| voter["node"].as_str().expect("an id").to_owned())
        .collect()
}

fn wait_for_voters(cluster: &Cluster, count: usize) {
    wait_until("the voters are elected", || cluster.nodes.iter().all(|node| voters(node).len() == count));
}

/// Runs `velo ref set --expect`, and returns its exit status.
fn compare_and_set(node: &Node, name: &str, version: u64) -> Option<i32> {
    node.run(&["ref", "set", name, &id(1000), "--expect", &version.to_string()]).status.code()
}

/// Writes a name on all nodes at once, and returns the versions of the successful writes.
fn race(nodes: &[Node], name: &str, expect: Option<u64>) -> Vec<u64> {
    let barrier = Barrier::new(nodes.len());
    let write = |node| {
        let body = json!({ "id": id(0), "expect": expect }).to_string();
        barrier.wait();
        let (status, view) = request(node, "PUT", &format!("refs/{name}"), &body);
        assert!(matches!(status, 200 | 409), "{view}");
        view["version"].as_u64()
    };
    let mut versions: Vec<u64> = std::thread::scope(|scope| {
        let threads: Vec<_> = nodes.iter().map(|node| scope.spawn(move || write(node))).collect();
        threads.into_iter().filter_map(|thread| thread.join().expect("no panic")).collect()
    });
    versions.sort_unstable();
    versions
}

#[test]
fn writes_are_serialised_while_the_voters_leave() {
    let mut cluster = Cluster::start(3);
    for version in (0..20).step_by(4) {
        assert_eq!(race(&cluster.nodes, "m:prod", Some(version)), [version + 1]);
        assert_eq!(race(&cluster.nodes, "m:prod", None), [version + 2, version + 3, version + 4]);
        wait_for_voters(&cluster, 3);
    }
    for (leaver, version) in [(0, 20), (1, 21)] {
        cluster.nodes[leaver].stop();
        assert_eq!(race(&cluster.nodes[leaver + 1..], "m:prod", Some(version)), [version + 1]);
    }
    let last = &mut cluster.nodes[2];
    last.kill();
    last.up(&[]);
    assert_eq!(voters(last), [last.id()]);
    assert_eq!(last.json(&["ref", "conflicts"])["names"], json!([]));
    last.ok(&["ref", "rm", "m:prod", "--expect", "22"]);
}

#[test]
fn the_voters_survive_the_zone_that_was_installed_first() {
    let zone = |zone: &str| Settings { extra: format!("[node]\nzone = \"{zone}\"\n"), ..Settings::default() };
    let mut cluster = Cluster::start_with(2, &zone("eu"));
    cluster.join(&zone("us"));
    cluster.join(&zone("asia"));
    let spread = [0, 2, 3].map(|index| cluster.nodes[index].id());
    wait_until("each zone has a voter", || cluster.nodes[2..].iter().all(|node| voters(node) == spread));
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    assert_eq!(compare_and_set(&cluster.nodes[2], "m", 0), Some(0));
}

#[test]
fn lost_voters_block_only_compare_and_set_until_they_are_reset() {
    let mut cluster = Cluster::start(1);
    let settings = Settings { extra: "[names]\nvoter = false\n".to_owned(), ..Settings::default() };
    for number in 0..2 {
        cluster.join(&settings).ok(&["ref", "set", "m", &id(number), "--expect", &number.to_string()]);
    }
    cluster.wait_for_members();
    assert_eq!(cluster.nodes[1].run(&["ref", "voters", "--reset"]).status.code(), Some(1));
    assert_eq!(voters(&cluster.nodes[1]), [cluster.nodes[0].id()]);
    cluster.nodes[0].kill();

    let survivors = &cluster.nodes[1..];
    assert_eq!(race(survivors, "m", None), [3, 4]);
    assert_eq!(survivors[0].metric("velo_control_ref_writes_without_quorum_total"), 1);
    assert_eq!(compare_and_set(&survivors[0], "m", 4), UNREACHABLE);
    survivors[1].ok(&["ref", "voters", "--reset"]);
    assert_eq!(race(survivors, "m", Some(4)), [5]);
}

#[test]
fn the_revocation_of_most_voters_chooses_new_ones() {
    let mut cluster = Cluster::start(2);
    let [lost, survivor] = [0, 1].map(|index| cluster.nodes[index].id());
    cluster.nodes[0].ok(&["cluster", "authority", "add", &survivor]);
    cluster.nodes[1].ok(&["ref", "set", "m", &id(0), "--expect", "0"]);
    cluster.nodes[0].kill();
    cluster.nodes[1].ok(&["cluster", "revoke", &lost]);
    assert_eq!(voters(&cluster.nodes[1]), [survivor]);
    assert_eq!(compare_and_set(&cluster.nodes[1], "m", 1), Some(0));
}

#[test]
fn after_a_partition_the_later_write_wins_and_the_other_is_reported() {
    let hub = match Hub::new(3) {
        Ok(hub) => hub,
        Err(error) => {
            return skip(&format!("partitioned names: network namespaces cannot be made here: {error}"));
        }
    };
    let cluster = Cluster::within(&hub.ends, &Settings::default());
    let [minority, majority, third] = &cluster.nodes[..] else { unreachable!() };
    let voter_count = |node: &Node| node.json(&["ref", "voters"])["voters"].as_array().map(Vec::len);
    wait_until("all nodes vote", || cluster.nodes.iter().all(|node| voter_count(node) == Some(3)));
    for name in ["m", "removed"] {
        minority.ok(&["ref", "set", name, &id(1)]);
    }

    hub.set_disconnected(0, true).expect("disconnected");
    assert_eq!(compare_and_set(majority, "m", 1), Some(0));
    majority.ok(&["ref", "set", "m", &id(2)]);
    majority.ok(&["ref", "set", "removed", &id(2)]);
    assert_eq!(compare_and_set(minority, "m", 1), UNREACHABLE);
    minority.ok(&["ref", "set", "m", &id(3)]);
    minority.ok(&["ref", "rm", "removed"]);
    hub.set_disconnected(0, false).expect("connected");

    let reports_conflict =
        |node: &Node| node.json(&["status"]).to_string().contains("conflict in `m`, `removed`");
    for node in &cluster.nodes {
        let log = || node.json(&["ref", "log", "m"])["ref"].clone();
        wait_until("the winner gets a new version", || log()["version"] == 4 && reports_conflict(node));
        assert_eq!((&log()["id"], &log()["conflicts"][0]["id"]), (&json!(id(3)), &json!(id(2))));
        let removed = node.run(&["ref", "log", "removed"]);
        assert_eq!(removed.status.code(), Some(3));
        assert!(String::from_utf8_lossy(&removed.stderr).contains(&id(2)));
    }
    assert_eq!(compare_and_set(third, "m", 2), Some(1), "both sides had a version 2");
    assert_eq!(compare_and_set(third, "m", 4), Some(0));
    assert!(reports_conflict(third), "a later write does not hide the conflict");
    third.ok(&["ref", "resolve", "--all"]);
    wait_until("the warning ends", || !reports_conflict(majority));
    assert!(majority.ok(&["ref", "log", "m"]).contains(&id(2)));
}

#[test]
fn fenced_names_need_etcd_instead_of_the_voters() {
    let scratch = tempfile::tempdir().expect("a folder");
    let Some(mut etcd) = etcd(scratch.path()) else { return };
    let extra = format!("[names]\nfenced = [\"prod/\"]\n[repositories]\netcd = [\"{}\"]\n", etcd.url());
    let mut cluster = Cluster::start_with(2, &Settings { extra, ..Settings::default() });
    wait_until("etcd serves", || {
        cluster.nodes[0].run(&["ref", "set", "prod/ready", &id(0)]).status.success()
    });
    for version in [0, 3, 6] {
        assert_eq!(race(&cluster.nodes, "prod/m", Some(version)), [version + 1]);
        assert_eq!(race(&cluster.nodes, "prod/m", None), [version + 2, version + 3]);
    }
    cluster.nodes[0].kill();
    let node = &cluster.nodes[1];
    assert_eq!(compare_and_set(node, "prod/m", 9), Some(0));
    etcd.kill();
    assert_eq!(node.run(&["ref", "set", "prod/m", &id(1)]).status.code(), UNREACHABLE);
    assert_eq!(read(node, "prod/m")["version"], 10);
    node.ok(&["ref", "set", "other", &id(1)]);
}

#[test]
fn a_change_that_bypasses_the_fence_is_reported() {
    let scratch = tempfile::tempdir().expect("a folder");
    let Some(etcd) = etcd(scratch.path()) else { return };
    let extra = format!("[names]\nfenced = [\"prod/\"]\n[repositories]\netcd = [\"{}\"]\n", etcd.url());
    let mut cluster = Cluster::start_with(1, &Settings { extra, ..Settings::default() });
    cluster.join(&Settings::default());
    cluster.wait_for_members();
    let [fenced, other] = [0, 1].map(|index| &cluster.nodes[index]);
    let warns = || String::from_utf8_lossy(&fenced.run(&["status"]).stdout).contains("`prod/m` without etcd");
    wait_until("etcd serves", || fenced.run(&["ref", "set", "prod/m", &id(0)]).status.success());
    assert!(!warns());
    other.ok(&["ref", "set", "prod/m", &id(1)]);
    wait_until("the fenced node warns", warns);
    fenced.ok(&["ref", "set", "prod/m", &id(2)]);
    assert!(!warns());
}
