//! A node is restored from an old backup after the cluster has changed. `releases/manual.rs` tests the
//! documented commands.

use std::time::{Duration, Instant};

use velo_tests::{Cluster, Settings, TIMEOUT, wait_until};

use crate::fixtures::{Repository, Tree, resolve_name};
use crate::shell;

/// Replaces the data directory `$1` by the backup `$2`.
const REPLACE: &str = r#"rm -rf "$1"; cp -a "$2" "$1""#;

/// Runs a script on the data directory (`$1`) and the backup (`$2`) of the second node, while that is
/// stopped.
fn offline(cluster: &mut Cluster, script: &str) {
    cluster.nodes[1].stop();
    shell(script, &[&cluster.nodes[1].dir.join("data"), &cluster.path("backup")]);
    cluster.nodes[1].up(&[]);
}

fn back_up(cluster: &mut Cluster) {
    offline(cluster, r#"cp -a "$1" "$2""#);
    cluster.wait_for_members();
}

#[test]
fn later_changes_of_the_cluster_win_against_the_backup() {
    let extra = "[replication]\nrepair_after_s = 1\n".to_owned();
    let mut cluster = Cluster::start_with(3, &Settings { extra, ..Settings::default() });
    let old = Tree::put(&cluster, 1, 1, 2 << 20, &["--name", "changed"]);
    cluster.nodes[1].ok(&["ref", "set", "removed", &old.id]);
    cluster.nodes[1].ok(&["replicate", &old.id, "--copies", "2"]);
    let mut repository = Repository::add(&cluster, 0, "project");
    back_up(&mut cluster);

    let new = Tree::put(&cluster, 1, 2, 2 << 20, &["--name", "changed"]);
    cluster.nodes[1].ok(&["ref", "rm", "removed"]);
    cluster.nodes[1].ok(&["replicate", "rm", &old.id]);
    cluster.nodes[1].ok(&["replicate", &new.id, "--copies", "3"]);
    wait_until("the first node has its copy", || new.is_on(&cluster.nodes[0]));
    // An update names the eight before it, so the replica needs several steps to catch up.
    (0..10).for_each(|_| repository.push("main"));
    repository.assert_replicated(&cluster);
    let mut revoked = cluster.nodes.remove(2);
    cluster.nodes[0].ok(&["cluster", "revoke", &revoked.id()]);
    revoked.kill();

    offline(&mut cluster, REPLACE);

    for node in &cluster.nodes {
        wait_until("the node has the later names, policies and revocations", || {
            let policies = node.json(&["replicate", "status"])["policies"].to_string();
            let peers = node.json(&["peers"]);
            resolve_name(node, "changed").as_ref() == Some(&new.id)
                && resolve_name(node, "removed").is_none()
                && policies.contains(&new.id)
                && !policies.contains(&old.id)
                && peers["peers"].as_array().into_iter().flatten().any(|peer| peer["state"] == "revoked")
        });
    }
    if velo_tests::full() {
        // A policy that is met is checked once a minute.
        let started_at = Instant::now();
        while !new.is_on(&cluster.nodes[1]) {
            assert!(started_at.elapsed() < 4 * TIMEOUT, "the policy does not replace the lost copy");
            std::thread::sleep(Duration::from_millis(200));
        }
    }
    for node in &cluster.nodes {
        old.assert_readable(node);
        new.assert_readable(node);
    }
    repository.assert_replicated(&cluster);
}

#[test]
fn the_first_change_of_a_name_after_the_restore_is_not_lost() {
    let mut cluster = Cluster::start(2);
    let [first, second, third] = [1, 2, 3].map(|seed| Tree::put(&cluster, 1, seed, 1000, &[]));
    cluster.nodes[1].ok(&["ref", "set", "name", &first.id]);
    back_up(&mut cluster);
    for id in [&second.id, &first.id, &second.id] {
        cluster.nodes[1].ok(&["ref", "set", "name", id]);
    }
    wait_until("the name spreads", || cluster.nodes[0].json(&["ref", "ls"])["refs"][0]["version"] == 4);

    offline(&mut cluster, REPLACE);

    assert_eq!(cluster.nodes[1].json(&["ref", "set", "name", &third.id])["ref"]["version"], 5);
    wait_until("the name spreads", || resolve_name(&cluster.nodes[0], "name").as_ref() == Some(&third.id));
}

#[test]
fn a_restored_primary_keeps_the_later_pushes() {
    for with_repository in [false, true] {
        let mut cluster = Cluster::start(2);
        let mut repository = Repository::add(&cluster, 1, "project");
        let paths = [repository.origin.clone(), cluster.path("repository-backup")];
        back_up(&mut cluster);
        shell(r#"cp -a "$1" "$2""#, &[&paths[0], &paths[1]]);
        for branch in ["main", "later", "main"] {
            repository.push(branch);
        }
        repository.assert_replicated(&cluster);

        cluster.nodes[1].stop();
        if with_repository {
            shell(REPLACE, &[&paths[0], &paths[1]]);
        }
        offline(&mut cluster, REPLACE);

        repository.push("after");
        repository.assert_replicated(&cluster);
    }
}

#[test]
fn a_backup_is_unpacked_over_the_newer_directory() {
    let mut cluster = Cluster::start(2);
    let old = Tree::put(&cluster, 1, 1, 2 << 20, &[]);
    back_up(&mut cluster);
    cluster.nodes[1].ok(&["rm", &old.id]);
    let new = Tree::put(&cluster, 1, 2, 2 << 20, &[]);
    new.assert_readable(&cluster.nodes[0]);

    // The old index does not know the newer files.
    offline(&mut cluster, r#"cp -a --remove-destination "$2/." "$1""#);

    let node = &cluster.nodes[1];
    for tree in [&old, &new] {
        tree.assert_readable(node);
    }
    node.ok(&["verify"]);
    node.ok(&["rm", &old.id, &new.id]);
    shell(r#"! find "$1/blobs" "$1/packs" -type f | grep . >&2"#, &[&node.dir.join("data/store")]);
}

#[test]
fn files_that_the_backup_lacks_or_truncated_are_fetched_again() {
    for damage in [
        r#"find "$1/store/blobs" "$1/store/packs" -type f -delete"#,
        r#"find "$1/store/blobs" -size +1M -exec sh -c 'chmod u+w "$0" && truncate --size 1M "$0" && chmod u-w "$0"' {} \;"#,
    ] {
        let mut cluster = Cluster::start(2);
        let tree = Tree::put(&cluster, 1, 1, 2 << 20, &[]);
        tree.assert_readable(&cluster.nodes[0]);

        offline(&mut cluster, damage);

        cluster.wait_for_members();
        let node = &cluster.nodes[1];
        tree.assert_readable(node);
        node.ok(&["verify"]);
    }
}
