//! Tests of the service on an in-memory network. They run anti-entropy and the collector by hand.

use std::time::Duration;

use futures_util::future::join_all;
use velo_object::{BlobId, ObjectId, ObjectKind, PACKED_FILE_BYTES, SizedBlob, Tree};
use velo_peers::membership::Liveness;
use velo_peers::refs::{Change, RefName};

use super::*;
use crate::tests::{Node, cluster};

fn name(text: &str) -> RefName {
    text.parse().expect("a name")
}

/// Writes an object with the ETag `value`. It is too large for a pack, so no publisher needs its content.
async fn put_if(node: &Node, key: &str, value: u8, condition: Condition) -> Result<BlobId, UploadError> {
    let size_bytes = if key.ends_with('/') { 0 } else { PACKED_FILE_BYTES + 1 };
    let blob = node.velod.state.lock().store(&vec![value; size_bytes as usize]);
    let attributes = Attributes { etag: value.to_string(), headers: Vec::new() };
    node.services.uploads.put(key, SizedBlob { blob, size_bytes }, attributes, condition).await.map(|_| blob)
}

async fn put(node: &Node, key: &str, value: u8) -> BlobId {
    put_if(node, key, value, Condition::None).await.expect("the write succeeds")
}

async fn delete(node: &Node, key: &str) {
    node.services.uploads.delete(key, Condition::None).await.expect("the deletion succeeds");
}

/// Lists `a:1` as S3 does.
async fn keys(node: &Node) -> Vec<String> {
    let view = node.services.uploads.view(&name("a:1")).await.expect("a view");
    let objects =
        std::iter::successors(view.first_from(""), |last| view.first_from(&format!("{}\0", &last.key[1..])));
    objects.map(|object| object.key[1..].to_owned()).collect()
}

async fn publish(node: &Node, text: &str) -> Option<ObjectId> {
    node.services.uploads.publish(&name(text)).await.expect("the publication succeeds");
    node.services.names.resolve_name(&name(text)).map(|(id, _)| id)
}

/// Lists the published tree of `a:1`.
async fn paths(nodes: &[Node]) -> Vec<String> {
    let id = publish(&nodes[0], "a:1").await.expect("the name exists");
    let table = nodes.iter().find_map(|node| node.velod.state.lock().blobs.get(&id.blob).cloned());
    let tree = Tree::parse(table.expect("a node has the table")).expect("a tree");
    tree.iter().map(|entry| String::from_utf8_lossy(entry.path).into_owned()).collect()
}

async fn change(node: &Node, text: &str, id: Option<ObjectId>, expect: Option<u64>) -> bool {
    node.services.uploads.change_name(Change { name: name(text), id, expect }).await.is_ok()
}

/// Runs the collector, and returns whether the node still has each blob.
async fn collect<const N: usize>(node: &Node, blobs: [BlobId; N]) -> [bool; N] {
    let collector = &node.services.uploads.collector;
    for _ in 0..2 {
        collector.sweep(&collector.mark().await.expect("marked"), Duration::ZERO).await.expect("swept");
    }
    blobs.map(|blob| node.velod.state.lock().blobs.contains_key(&blob))
}

#[tokio::test]
async fn one_of_concurrent_conditional_writes_succeeds() {
    let (nodes, _) = cluster(3, None).await;
    let mut condition = Condition::Absent;
    for round in 0..10 {
        let writes = (0..6).map(|index| {
            put_if(&nodes[usize::from(index % 3)], "a:1/lock", round * 6 + index, condition.clone())
        });
        let results = join_all(writes).await;
        assert_eq!(
            results.iter().filter(|result| matches!(result, Err(UploadError::ConditionFailed))).count(),
            5
        );
        let winner = results.iter().position(Result::is_ok).expect("one succeeds");
        condition = Condition::Matches((usize::from(round) * 6 + winner).to_string());
    }
    assert!(matches!(put_if(&nodes[0], "a:1/absent", 0, condition).await, Err(UploadError::NoSuchKey)));
}

#[tokio::test]
async fn both_sides_of_a_partition_are_merged() {
    let (mut nodes, net) = cluster(2, None).await;
    put(&nodes[0], "a:1/deleted", 1).await;
    net.cut(nodes[1].id(), true);
    put(&nodes[0], "a:1/left", 2).await;
    put(&nodes[0], "a:1/path", 3).await;
    put(&nodes[1], "a:1/path/right", 4).await;
    delete(&nodes[1], "a:1/deleted").await;
    assert_ne!(publish(&nodes[0], "a:1").await, publish(&nodes[1], "a:1").await);
    nodes[1].restart().await;
    net.cut(nodes[1].id(), false);
    nodes[0].services.sync.sync_with(nodes[1].id()).await.expect("synced");
    for node in &nodes {
        node.services.uploads.bases.replica.catch_up().await;
        assert_eq!(keys(node).await, ["left", "path", "path/right"]);
    }
    assert_eq!(paths(&nodes).await, ["left", "path/right"]);
}

#[tokio::test]
async fn an_overwrite_by_an_earlier_release_survives_a_full_history() {
    let (nodes, _) = cluster(1, None).await;
    let node = &nodes[0];
    put(node, "a:1/file", 0).await;
    publish(node, "a:1").await;
    put(node, "a:1/unpublished", 0).await;
    let mut last = None;
    for value in 1..=11 {
        last = Some(put(node, "other:1/file", value).await);
        let change = Change { name: name("a:1"), id: publish(node, "other:1").await, expect: None };
        node.services.names.change_ref(change).await.expect("changed");
    }
    assert_eq!(keys(node).await, ["file", "unpublished"]);
    let object = node.services.uploads.head("a:1/file").await.expect("readable");
    assert_eq!(object.map(|object| object.content.blob), last);
}

#[tokio::test]
async fn a_publication_that_wins_against_a_removal_does_not_become_the_base() {
    let (nodes, net) = cluster(2, None).await;
    put(&nodes[1], "a:1/removed", 1).await;
    publish(&nodes[1], "a:1").await;
    net.cut(nodes[1].id(), true);
    nodes[0].set_liveness(&nodes[1], Liveness::Down);
    assert!(change(&nodes[0], "a:1", None, None).await);
    // The later write wins, and times are in milliseconds.
    tokio::time::sleep(Duration::from_millis(20)).await;
    put(&nodes[1], "a:1/new", 2).await;
    let published = publish(&nodes[1], "a:1").await;
    net.cut(nodes[1].id(), false);

    // The name arrives before the journal, and before gossip reports its writer as up.
    nodes[0].services.names.synchronise(nodes[1].id()).await.expect("synchronised");
    assert_eq!(nodes[0].services.names.resolve_name(&name("a:1")).map(|(id, _)| id), published);
    nodes[0].services.uploads.bases.rebase(&name("a:1")).await.expect("rebased");
    assert_eq!(keys(&nodes[0]).await, ["new"]);
}

#[tokio::test]
async fn changes_of_the_name_are_ordered_with_uploads() {
    let (nodes, _) = cluster(1, None).await;
    let node = &nodes[0];
    put(node, "base:1/b", 1).await;
    put(node, "base:1/d/e", 1).await;
    let base = publish(node, "base:1").await;
    put(node, "a:1/replaced", 2).await;
    assert!(change(node, "a:1", base, None).await);
    let (_, version) = node.services.names.resolve_name(&name("a:1")).expect("a name");
    put(node, "a:1/c/", 0).await;
    for conflicting in ["a:1/b/x", "a:1/b/", "a:1/c", "a:1/d"] {
        assert!(matches!(put_if(node, conflicting, 3, Condition::None).await, Err(UploadError::Invalid(_))));
    }
    delete(node, "a:1/b").await;
    assert_eq!(keys(node).await, ["c/", "d/e"]);
    assert!(!change(node, "a:1", base, Some(version)).await, "the uploads made another version");
    assert_eq!(paths(&nodes).await, ["c", "d/e"]);

    // An earlier release changes the name without the journal.
    put(node, "a:1/unpublished", 4).await;
    node.services
        .names
        .change_ref(Change { name: name("a:1"), id: base, expect: None })
        .await
        .expect("changed");
    assert_eq!(keys(node).await, ["b", "d/e", "unpublished"]);
    assert_eq!(paths(&nodes).await, ["b", "d/e", "unpublished"]);

    let single = put(node, "a:1", 5).await;
    assert_eq!(publish(node, "a:1").await.map(|id| id.blob), Some(single));
    delete(node, "a:1").await;
    assert_eq!(publish(node, "a:1").await, None);
    put(node, "a:1/new", 6).await;
    assert!(change(node, "a:1", None, None).await, "an unpublished name can be deleted");
    assert_eq!((keys(node).await.len(), publish(node, "a:1").await), (0, None));
}

#[tokio::test]
async fn a_name_that_cannot_be_published_is_removed_without_an_error() {
    let (nodes, _) = cluster(1, None).await;
    let node = &nodes[0];
    let uploads = &nodes[0].services.uploads;
    // In the second round, the name has a history.
    for _ in 0..2 {
        let content = SizedBlob { blob: BlobId::of(b"right"), size_bytes: 5 };
        node.velod.state.lock().blobs.insert(content.blob, b"wrong".to_vec());
        uploads.put("a:1/damaged", content, Attributes::default(), Condition::None).await.expect("written");
        assert!(uploads.publish(&name("a:1")).await.is_err());
        assert!(change(node, "a:1", None, None).await);
        assert_eq!((keys(node).await.len(), publish(node, "a:1").await), (0, None));
        assert!(!change(node, "a:1", None, None).await, "nothing is left to remove");
        put(node, "a:1/file", 1).await;
        assert!(change(node, "a:1", None, None).await);
    }
}

#[tokio::test]
async fn content_is_released_once_nothing_refers_to_it() {
    let (mut nodes, _) = cluster(2, None).await;
    let named = put(&nodes[0], "a:1/file", 1).await;
    assert!(change(&nodes[0], "best:1", publish(&nodes[0], "a:1").await, None).await);
    let mounted = put(&nodes[0], "a:1/file", 2).await;
    nodes[1].velod.state.lock().held.insert(mounted);
    let unused = put(&nodes[0], "a:1/file", 3).await;
    let table = publish(&nodes[0], "a:1").await.expect("a version").blob;
    let renamed = put(&nodes[0], "a:1/file", 4).await;
    let uploads = &nodes[0].services.uploads;
    let source = uploads.head("a:1/file").await.expect("a response").expect("an object");
    uploads.copy(&source, "b:1/file", Attributes::default(), Condition::None).await.expect("copied");
    let current = put(&nodes[0], "a:1/file", 5).await;
    let blobs = [named, mounted, unused, table, renamed, current];
    assert_eq!(collect(&nodes[0], blobs).await, [true; 6]);

    publish(&nodes[0], "a:1").await;
    nodes[0].restart().await;
    assert_eq!(collect(&nodes[0], blobs).await, [true, true, false, false, true, true]);

    nodes[1].velod.state.lock().held.clear();
    for name in ["a:1", "b:1", "best:1"] {
        assert!(change(&nodes[1], name, None, None).await);
    }
    assert_eq!(collect(&nodes[0], blobs).await, [false; 6]);
    assert!(nodes[0].velod.state.lock().upload_pins.is_empty());
}

#[tokio::test]
async fn an_empty_mount_point_confirms_no_loss() {
    let origin = tempfile::tempdir().expect("a folder");
    let content = origin.path().join("velo-1");
    std::fs::create_dir(&content).expect("a directory");
    let (nodes, _) = cluster(1, Some(origin.path())).await;
    let collector = &nodes[0].services.uploads.collector;
    let root = ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(b"a table that no node has") };
    assert!(collector.confirm_loss(root).await);
    std::fs::remove_dir(&content).expect("removed");
    assert!(!collector.confirm_loss(root).await);
    std::fs::create_dir(&content).expect("a directory");
    assert!(collector.confirm_loss(root).await);
}
