//! Tests with a primary and a replica: invalid updates, cleanup, and fencing by etcd.

mod lfs_files;
mod nodes;
mod takeovers;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use velo_core::testing::{cluster_with_setup, until};
use velo_git::{Acknowledgement, Oid, RefChange, Update};
use velo_object::{BlobId, SizedBlob};
use velo_peers::refs::Change;

use self::nodes::{Node, Services, cluster};
use super::etcd::Entry;
use super::etcd::tests::Server as Etcd;
use super::heads::blob;
use super::{RepositoryError, TakeoverMode};

fn git(dir: &Path, arguments: &[&str]) -> String {
    let mut command = Command::new("git");
    for role in ["AUTHOR", "COMMITTER"] {
        command.env(format!("GIT_{role}_NAME"), "A").env(format!("GIT_{role}_EMAIL"), "a@b");
    }
    let output = command.arg("-C").arg(dir).args(arguments).output().expect("git is installed");
    assert!(output.status.success(), "git {arguments:?}: {}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8").trim().to_owned()
}

fn commit(repository: &Path, message: &str) -> Oid {
    let tree = git(repository, &["write-tree"]);
    let commit = git(repository, &["commit-tree", "-m", message, &tree]);
    // Bypass the hook, which needs the `velo` executable.
    git(repository, &["-c", "core.hooksPath=/dev/null", "update-ref", "refs/heads/main", &commit]);
    commit.parse().expect("a commit")
}

/// Copies all blobs between two nodes, because the fake velod transfers nothing.
fn copy_blobs(from: &Node, to: &Node) {
    let blobs: Vec<Vec<u8>> = from.velod.state.lock().blobs.values().cloned().collect();
    blobs.iter().for_each(|content| _ = to.velod.state.lock().store(content));
}

struct Pair {
    nodes: Vec<Node>,
    origin: PathBuf,
    copy: PathBuf,
}

/// A primary with one commit, and a replica that has it.
async fn pair() -> Pair {
    pair_of(cluster(2, None).await.0).await
}

async fn pair_of(nodes: Vec<Node>) -> Pair {
    let name = "x".parse().expect("a name");
    let origin = nodes[0].services.repositories.repository_path(&name);
    let copy = nodes[1].services.repositories.repository_path(&name);
    std::fs::create_dir_all(&origin).expect("a folder");
    git(&origin, &["init", "-q", "--bare", "-b", "main", "."]);
    commit(&origin, "one");
    nodes[0]
        .services
        .repositories
        .add_repository(&name, Vec::new(), Acknowledgement::Local)
        .await
        .expect("added");
    let pair = Pair { nodes, origin, copy };
    pair.follow().await.expect("followed");
    assert_eq!(git(&pair.origin, &["for-each-ref"]), git(&pair.copy, &["for-each-ref"]));
    pair
}

impl Pair {
    async fn follow(&self) -> Result<bool, RepositoryError> {
        self.follow_from(0, 1).await
    }

    /// Waits until the replica knows the head, and lets it follow the log.
    async fn follow_from(&self, primary: usize, replica: usize) -> Result<bool, RepositoryError> {
        let name = "x".parse().expect("a name");
        let [one, other] = [primary, replica].map(|at| &self.nodes[at].services);
        until("the replica knows the new head", || {
            one.repositories.heads.get(&name).expect("exists").id
                == other.repositories.heads.get(&name).map_or(BlobId::of(b""), |head| head.id)
        })
        .await;
        copy_blobs(&self.nodes[primary], &self.nodes[replica]);
        other.repositories.follower.follow_log(&other.repositories.registry.get_or_insert(&name), false).await
    }

    /// Publishes an invalid update, and returns the replica's error.
    async fn publish_invalid(&self, corrupt: impl FnOnce(&mut Update)) -> String {
        let name = "x".parse().expect("a name");
        let before = git(&self.copy, &["for-each-ref"]);
        let primary: &Arc<Services> = &self.nodes[0].services;
        let last = primary
            .repositories
            .registry
            .get_or_insert(&name)
            .log
            .lock()
            .await
            .last
            .clone()
            .expect("the log is not empty");
        let good = primary.repositories.heads.get(&name).expect("exists").id;
        let mut update = last.update.clone();
        update.sequence += 1;
        update.predecessors.insert(0, last.id);
        update.pack = None;
        corrupt(&mut update);
        let entry = primary.repositories.scheduler.store.write_entry(&update).await.expect("written");
        self.set_head(entry.blob).await;
        let error = self.follow().await.expect_err("the update is invalid").to_string();
        assert_eq!(git(&self.copy, &["for-each-ref"]), before, "nothing changes");
        self.set_head(good).await;
        error
    }

    async fn set_head(&self, id: BlobId) {
        let change =
            Change { name: "repositories/x".parse().expect("a name"), id: Some(blob(id)), expect: None };
        self.nodes[0]
            .services
            .names
            .write_ref(&change)
            .await
            .expect("written")
            .expect("this node is the writer");
    }
}

#[tokio::test]
async fn invalid_updates_are_rejected_and_change_nothing() {
    let pair = pair().await;
    let next = commit(&pair.origin, "two");
    let main = |update: &mut Update, name: &str, oid| {
        update.changes = vec![RefChange { name: name.to_owned(), old: None, new: Some(oid) }];
    };
    for name in ["../../x", "refs/heads/a b"] {
        let message = pair.publish_invalid(|update| main(update, name, next)).await;
        assert!(message.contains(name), "{message}");
    }
    let message = pair.publish_invalid(|update| main(update, "refs/heads/next", next)).await;
    assert!(message.contains("git"), "missing objects: {message}");
    let message = pair.publish_invalid(|update| update.sequence += 5).await;
    assert!(message.contains("does not name the updates before it"), "{message}");
    let message = pair.publish_invalid(|update| update.cluster = [0; 32]).await;
    assert!(message.contains("another repository or cluster"), "{message}");
    let garbage = pair.nodes[0].velod.state.lock().store(b"PACK, or not");
    let message = pair
        .publish_invalid(|update| {
            main(update, "refs/heads/next", next);
            update.pack = Some(SizedBlob { blob: garbage, size_bytes: 12 });
        })
        .await;
    assert!(message.contains("index-pack"), "{message}");

    // A valid update, followed by a replay of its predecessor.
    let name = "x".parse().expect("a name");
    let primary = &pair.nodes[0].services;
    let old = primary.repositories.heads.get(&name).expect("exists").id;
    primary
        .repositories
        .primary
        .log_changes(&primary.repositories.registry.get_or_insert(&name), true)
        .await
        .expect("published");
    pair.follow().await.expect("followed");
    assert_eq!(git(&pair.copy, &["rev-parse", "main"]), next.to_string());
    pair.set_head(old).await;
    let message = pair.follow().await.expect_err("replayed").to_string();
    assert!(message.contains("replayed"), "{message}");
    assert_eq!(git(&pair.copy, &["rev-parse", "main"]), next.to_string());
}

#[tokio::test]
async fn a_former_primary_unpins_its_log_after_the_next_snapshot() {
    let pair = pair().await;
    let name = "x".parse().expect("a name");
    let [one, other] = [0, 1].map(|at: usize| &pair.nodes[at]);
    let pins = |node: &Node| node.velod.state.lock().pins.clone();
    assert!(!pins(one).is_empty(), "a primary keeps its log");
    other.services.repositories.promote_repository(&name, TakeoverMode::Handover).await.expect("promoted");
    let repository = one.services.repositories.registry.get_or_insert(&name);
    one.services.repositories.scheduler.cleanup.release_former_logs(&repository).await.expect("checked");
    assert!(!pins(one).is_empty(), "the new primary may still need the log");
    pair.follow_from(1, 0).await.expect("followed");
    one.services.repositories.scheduler.cleanup.release_former_logs(&repository).await.expect("released");
    assert_eq!(pins(one).len(), 0);
    let last = other
        .services
        .repositories
        .registry
        .get_or_insert(&name)
        .log
        .lock()
        .await
        .last
        .clone()
        .expect("the log is not empty");
    let snapshot = other
        .services
        .repositories
        .scheduler
        .store
        .read_snapshot(&name, last.update.snapshot.blob)
        .await
        .expect("a snapshot");
    assert!(snapshot.content().count() > 0);
    assert!(snapshot.content().all(|content| pins(other).contains(&blob(content.blob))));
}

#[tokio::test]
async fn etcd_fences_a_primary_that_was_replaced_during_a_partition() {
    let Some(etcd) = Etcd::start() else {
        return velo_skip::skip("etcd is missing (the Debian package etcd-server)");
    };
    let (nodes, net) =
        cluster_with_setup(2, |_| None, |setup| setup.repositories.etcd = vec![etcd.url.clone()]).await;
    let pair = pair_of(nodes).await;
    let name = "x".parse().expect("a name");
    let [one, other] = [0, 1].map(|at: usize| &pair.nodes[at].services);
    commit(&pair.origin, "two");
    one.repositories
        .primary
        .log_changes(&one.repositories.registry.get_or_insert(&name), true)
        .await
        .expect("the primary can append");
    pair.follow().await.expect("followed");

    // The primary is partitioned from the other node, but not from etcd.
    net.cut(pair.nodes[0].id(), true);
    other.repositories.promote_repository(&name, TakeoverMode::Forced).await.expect("promoted");
    assert_eq!(
        one.repositories.heads.get(&name).expect("exists").primary,
        one.node,
        "the old primary has missed the takeover"
    );
    commit(&pair.origin, "three");
    let refused = one
        .repositories
        .primary
        .log_changes(&one.repositories.registry.get_or_insert(&name), true)
        .await
        .expect_err("the old primary is fenced");
    assert!(
        matches!(&refused, RepositoryError::NotPrimary { primary, .. } if primary.contains(&other.node.short())),
        "{refused}"
    );
    commit(&pair.copy, "another three");
    other
        .repositories
        .primary
        .log_changes(&other.repositories.registry.get_or_insert(&name), true)
        .await
        .expect("the new primary can append");

    // The former primary trusts etcd rather than its own table of names.
    let unreachable = one
        .repositories
        .promote_repository(&name, TakeoverMode::Handover)
        .await
        .expect_err("the new primary is unreachable");
    assert!(
        matches!(&unreachable, RepositoryError::PrimaryUnreachable { primary, .. } if primary.contains(&other.node.short())),
        "{unreachable}"
    );
    net.cut(pair.nodes[0].id(), false);
    copy_blobs(&pair.nodes[1], &pair.nodes[0]);
    let three = git(&pair.origin, &["rev-parse", "main"]);
    one.repositories.promote_repository(&name, TakeoverMode::Handover).await.expect("promoted");
    assert_eq!(one.repositories.heads.get(&name).expect("exists").primary, one.node);
    assert_eq!(git(&pair.origin, &["rev-parse", "main"]), git(&pair.copy, &["rev-parse", "main"]));
    let conflict_ref = format!("refs/velo/conflict/{}/heads/main-{three}", one.node.short());
    assert_eq!(git(&pair.origin, &["rev-parse", &conflict_ref]), three, "nothing is lost");
    one.repositories
        .primary
        .log_changes(&one.repositories.registry.get_or_insert(&name), true)
        .await
        .expect("the primary can append");
    pair.follow().await.expect("followed");

    // After a crash between the writes to etcd and to the name, the node in etcd continues.
    let service = other.repositories.heads.etcd().expect("configured");
    let found = service.read(&name).await.expect("etcd responds").expect("an entry");
    let next = Entry { primary: other.node, head: found.head };
    service.compare_and_swap(&name, Some(found), next, None).await.expect("etcd responds").expect("changed");
    other.repositories.promote_repository(&name, TakeoverMode::Handover).await.expect("promoted");
    assert_eq!(other.repositories.heads.get(&name).expect("exists").primary, other.node);

    drop(etcd);
    commit(&pair.copy, "four");
    let refused = other
        .repositories
        .primary
        .log_changes(&other.repositories.registry.get_or_insert(&name), true)
        .await
        .expect_err("etcd is down");
    assert!(refused.to_string().contains("etcd"), "{refused}");
}
