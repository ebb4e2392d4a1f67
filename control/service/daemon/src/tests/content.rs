//! Directory, pulls and the origin among several nodes.

use std::time::Duration;

use velo_core::directory::Purpose;
use velo_core::transfers::origin::OriginError;
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, EntryKind, ObjectId, ObjectKind, SizedBlob, TreeBuilder};
use velo_peers::membership::Liveness;
use velo_socket::{ErrorCode, JobState, Priority};

use super::{Node, Services, cluster, cluster_with_setup, until};

fn blob(content: &[u8]) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(content) }
}

fn sources(node: &Node, job: u64) -> Vec<velo_object::NodeId> {
    node.velod.state.lock().sources.get(&job).into_iter().flatten().copied().collect()
}

#[tokio::test]
async fn holders_and_other_pullers_become_sources() {
    let (nodes, _net) = cluster(4, None).await;
    let root = blob(b"weights");
    nodes[0].velod.state.lock().store(b"weights");
    let first = nodes[1].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    until("the holder is found", || sources(&nodes[1], first) == [nodes[0].id()]).await;
    let second = nodes[2].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    let has_both_sources = |node: &Node, job, others: [usize; 2]| {
        let actual = sources(node, job);
        actual.len() == 2 && others.iter().all(|&other| actual.contains(&nodes[other].id()))
    };
    until("the second job has both sources", || has_both_sources(&nodes[2], second, [0, 1])).await;
    until("the first job has both sources", || has_both_sources(&nodes[1], first, [0, 2])).await;

    let mut responses = nodes[3].services.directory.search(&[root.blob], Purpose::List);
    let mut actual = Vec::new();
    while let Some((node, holdings)) = responses.recv().await {
        actual.extend(
            holdings.expect("a response")[0].clone().map(|holding| (node, holding.complete, holding.pulling)),
        );
    }
    actual.sort();
    let mut expected =
        vec![(nodes[0].id(), true, false), (nodes[1].id(), false, true), (nodes[2].id(), false, true)];
    expected.sort();
    assert_eq!(actual, expected);
}

#[tokio::test]
async fn a_fetching_member_does_not_hide_a_holder_that_is_not_announced_yet() {
    let (nodes, _net) = cluster(3, None).await;
    let id = nodes[0].velod.state.lock().store(b"weights");
    nodes[1].velod.state.lock().partial.insert(id);
    for node in &nodes {
        node.services.directory.lookup_local(nodes[1].id(), &[velo_peers::directory::Key::of(&id)], true, 1);
    }
    for purpose in [Purpose::List, Purpose::Probe] {
        let mut responses = nodes[2].services.directory.search(&[id], purpose);
        let mut holders = Vec::new();
        while let Some((node, holdings)) = responses.recv().await {
            holders.extend(holdings.into_iter().flatten().flatten().map(|holding| (node, holding.complete)));
        }
        assert_eq!(holders, [(nodes[1].id(), false), (nodes[0].id(), true)], "{purpose:?}");
    }
}

#[tokio::test]
async fn a_listing_waits_for_a_slow_holder_unless_it_is_down() {
    let (mut nodes, _net) = cluster(2, None).await;
    let holder = nodes[0].services.clone();
    let asker = nodes[1].id();
    let id = nodes[0].velod.state.lock().store(b"weights");
    nodes[0].crash();
    let mut calls = Velod::new(nodes[0].velod.clone()).serve().await.expect("the server starts");
    tokio::spawn(async move {
        while let Some(call) = calls.recv().await {
            let holder = holder.clone();
            tokio::spawn(async move {
                let reply =
                    velo_core::peer_requests::handle_member_request(&*holder, asker, &call.payload).await;
                tokio::time::sleep(Duration::from_secs(3)).await;
                call.respond(reply.map(|reply| velo_peers::messages::encode(&reply))).await;
            });
        }
    });
    tokio::time::pause();
    let services = &nodes[1].services;
    services.cluster.roster().set_liveness(nodes[0].id(), Liveness::Alive);
    let mut responses = services.directory.search(&[id], Purpose::List);
    let (_, holdings) = responses.recv().await.expect("the holder is asked");
    assert!(holdings.expect("a response")[0].is_some());
    services.cluster.roster().set_liveness(nodes[0].id(), Liveness::Down);
    assert_eq!(services.cluster.query_timeout(&nodes[0].id()), velo_core::peers::QUERY_TIMEOUT);
}

#[tokio::test]
async fn false_index_entries_are_invalidated() {
    let (nodes, _net) = cluster(6, None).await;
    // Synchronise all pairs, so that all nodes agree on the index holders.
    for (one, other) in (0..6).flat_map(|one| (0..6).map(move |other| (one, other))).filter(|(a, b)| a != b) {
        nodes[one].services.sync.sync_with(nodes[other].id()).await.expect("synced");
    }
    for node in &nodes {
        node.start_loops(&["directory", "holdings"]).await;
    }
    let root = blob(b"weights");
    let key = velo_peers::directory::Key::of(&root.blob);
    nodes[0].velod.state.lock().store(b"weights");
    let indexers = nodes[5].services.directory.index().indexers(key);
    assert_eq!(indexers.len(), 2, "one zone");
    let index_nodes = || nodes.iter().filter(|node| indexers.contains(&node.id()));
    let listed_holders = |node: &Node, key| {
        node.services.directory.lookup_local(nodes[5].id(), &[key], false, 32).nodes().to_vec()
    };
    until("both indexes list the holder", || {
        index_nodes().all(|node| listed_holders(node, key) == [nodes[0].id()])
    })
    .await;

    let false_holder = &nodes[1].services;
    let false_key = velo_peers::directory::Key::of(&BlobId::of(b"nothing"));
    let announcement = velo_peers::directory::Announcement {
        cluster: false_holder.cluster.id[..8].try_into().expect("8 bytes"),
        sent_ms: velo_runtime::now_ms() + 1000,
        holds: vec![key, false_key],
        dropped: vec![],
    };
    let signed = false_holder.cluster.identity.load().signer.sign(&announcement);
    for node in index_nodes().filter(|node| node.id() != false_holder.node) {
        assert!(
            node.services.directory.accept_announcement(nodes[2].id(), signed.clone()).await.is_err(),
            "the sender is not the signer"
        );
        node.services
            .directory
            .accept_announcement(false_holder.node, signed.clone())
            .await
            .expect("accepted");
        assert!(listed_holders(node, key).contains(&false_holder.node));
    }
    let job = nodes[5].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    until("the holder is found", || sources(&nodes[5], job).contains(&nodes[0].id())).await;
    let others = || index_nodes().filter(|node| node.id() != false_holder.node);
    until("the false entry is removed", || {
        others().all(|node| !listed_holders(node, key).contains(&false_holder.node))
    })
    .await;

    // A failed read also invalidates the entry of a member that claims to have the content.
    nodes[0].velod.state.lock().jobs.clear();
    let job = nodes[5]
        .services
        .transfers
        .pull(vec![blob(b"nothing")], false, Priority::Normal)
        .await
        .expect("a job");
    if let Some(status) = nodes[5].velod.state.lock().jobs.get_mut(&job) {
        status.lacking.push((nodes[0].id(), root.blob));
    }
    until("the failed read has invalidated the entry", || {
        index_nodes()
            .filter(|node| node.id() != nodes[0].id())
            .all(|node| !listed_holders(node, key).contains(&nodes[0].id()))
    })
    .await;
}

#[tokio::test]
async fn finds_a_late_holder_despite_unreachable_members() {
    let (nodes, net) = cluster(3, None).await;
    net.cut(nodes[2].id(), true);
    let root = blob(b"late");
    let job = nodes[1].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    assert!(sources(&nodes[1], job).is_empty());
    nodes[0].velod.state.lock().store(b"late");
    until("the holder is found", || sources(&nodes[1], job) == [nodes[0].id()]).await;
    // A job that was started directly on velod gets sources too.
    let direct = nodes[1]
        .services
        .velod
        .pull(vec![root], vec![None], false, vec![], Priority::Normal)
        .await
        .expect("a job");
    assert_eq!(nodes[1].services.transfers.adopt_job(direct).await.expect("job adopted"), [nodes[0].id()]);
    let unknown_job = nodes[1].services.transfers.adopt_job(9999).await;
    assert!(matches!(unknown_job, Err(VelodError::Refused(error)) if error.code == ErrorCode::NotFound));
}

#[tokio::test]
async fn prefixes_are_resolved_over_all_members() {
    let (nodes, _net) = cluster(3, None).await;
    nodes[2].velod.state.lock().store(b"far away");
    let tree = ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(b"far away") };
    let digits = &tree.blob.to_hex()[..8];
    let resolve = |text: &str| {
        let services = nodes[0].services.clone();
        let prefix = text.parse().expect("a prefix");
        async move { services.resolver.resolve_prefix(&prefix).await.map_err(|error| error.to_string()) }
    };
    assert_eq!(resolve(digits).await, Ok(blob(b"far away")));
    nodes[2].velod.state.lock().pins.insert(tree);
    assert_eq!(resolve(digits).await, Ok(tree), "the pin provides the kind");
    assert_eq!(resolve(&tree.blob.to_hex()).await, Ok(tree));
    assert!(resolve("0123456789").await.is_err());
    let full_id = BlobId::of(b"nowhere").to_hex();
    assert_eq!(resolve(&full_id).await, Ok(blob(b"nowhere")), "a full id needs no holder");
    // Two ids with the same prefix.
    let mut same_prefix = *tree.blob.as_bytes();
    same_prefix[31] ^= 1;
    nodes[1].velod.state.lock().blobs.insert(BlobId::from_bytes(same_prefix), vec![]);
    assert!(resolve(digits).await.expect_err("ambiguous").contains("ambiguous"));
}

/// Stores a tree with one large file on a node.
fn store_tree(node: &Node) -> (ObjectId, BlobId) {
    let large = vec![5u8; 200_000];
    let mut state = node.velod.state.lock();
    let file = state.store(&large);
    let mut builder = TreeBuilder::new();
    let sized_blob = SizedBlob { blob: file, size_bytes: large.len() as u64 };
    builder.content(b"large", EntryKind::File, sized_blob, 0).expect("an entry");
    let table = builder.finish(&[]).expect("a tree").into_bytes();
    (ObjectId { kind: ObjectKind::Tree, blob: state.store(&table) }, file)
}

#[tokio::test]
async fn content_without_holders_comes_from_the_origin() {
    let folder = tempfile::tempdir().expect("a folder");
    let (nodes, _net) = cluster(2, Some(folder.path())).await;
    let (root, file) = store_tree(&nodes[0]);
    let origin = nodes[0].services.transfers.origin.as_ref().expect("an origin");
    let put = origin.put(&nodes[0].services.velod, root).await.expect("stored");
    assert_eq!((put.blobs, put.present), (2, 0));
    let second_put = origin.put(&nodes[0].services.velod, root).await.expect("stored");
    assert_eq!((second_put.blobs, second_put.bytes, second_put.present), (0, 0, 2));
    assert!(
        origin.has(&root.blob).await.expect("the request succeeds")
            && !origin.has(&BlobId::of(b"x")).await.expect("the request succeeds")
    );
    nodes[0].velod.state.lock().blobs.clear();

    let job = nodes[1].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    until("the table and the file are stored", || {
        let state = nodes[1].velod.state.lock();
        state.blobs.contains_key(&root.blob) && state.blobs.contains_key(&file)
    })
    .await;
    until("the job is done", || nodes[1].velod.state.lock().jobs[&job].state == JobState::Complete).await;
    until("the bytes are counted", || nodes[1].services.metrics.origin_read_bytes.get() == put.bytes).await;

    // Damage in the origin is found when it is read.
    let digits = file.to_hex();
    let path = folder.path().join("velo-1").join(&digits[..2]).join(&digits);
    std::fs::write(&path, vec![6u8; 200_000]).expect("written");
    nodes[1].velod.state.lock().blobs.clear();
    let origin = nodes[1].services.transfers.origin.as_ref().expect("an origin");
    let velod = &nodes[1].services.velod;
    let absent = BlobId::of(b"absent");
    let fetched = origin.fetch(velod, &[file, root.blob, absent]).await;
    assert_eq!(fetched.totals.blobs, 1, "only the table: {fetched:?}");
    let mut failed = fetched.failed;
    failed.sort_by_key(|(blob, _)| *blob != file);
    let [(damaged, mismatch), (_, OriginError::Absent(reported))] = &failed[..] else { panic!("{failed:?}") };
    assert!(
        matches!(mismatch, OriginError::Velod(VelodError::Refused(error)) if error.code == ErrorCode::Mismatch)
    );
    assert_eq!((*damaged, *reported), (file, absent));
    // Failed blobs are not retried at once, and not offered to peers.
    assert!(origin.progress_if_readable(&file).is_none() && origin.progress_if_readable(&absent).is_none());
    assert_eq!(origin.progress_if_readable(&root.blob), Some(0));
    assert!(origin.fetch(velod, &[file, absent]).await.failed.is_empty());
    assert!(!origin.is_reading());
}

/// Uploads a tree to the origin, and removes it from the node.
async fn move_tree_to_origin(node: &Node) -> (ObjectId, BlobId) {
    let (root, file) = store_tree(node);
    let origin = node.services.transfers.origin.as_ref().expect("an origin");
    origin.put(&node.services.velod, root).await.expect("stored");
    node.velod.state.lock().blobs.clear();
    (root, file)
}

fn is_complete(node: &Node, job: u64) -> bool {
    node.velod.state.lock().jobs[&job].state == JobState::Complete
}

#[tokio::test]
async fn the_origin_supplies_files_although_a_member_has_the_table() {
    let folder = tempfile::tempdir().expect("a folder");
    let (nodes, _net) = cluster(2, Some(folder.path())).await;
    let (root, file) = store_tree(&nodes[0]);
    let origin = nodes[0].services.transfers.origin.as_ref().expect("an origin");
    origin.put(&nodes[0].services.velod, root).await.expect("stored");
    // Only the table is left, and the fake velod does not transfer it either.
    nodes[0].velod.state.lock().blobs.remove(&file);
    let job = nodes[1].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    until("the job is done", || is_complete(&nodes[1], job)).await;
    assert!(nodes[1].velod.state.lock().blobs.contains_key(&file));
}

#[tokio::test]
async fn pullers_that_cannot_read_the_origin_are_not_waited_for() {
    let folder = tempfile::tempdir().expect("a folder");
    let origin_of = |node| [0, 5].contains(&node).then_some(folder.path());
    let (nodes, _net) = cluster_with_setup::<Services>(6, origin_of, |_| ()).await;
    let (root, _) = move_tree_to_origin(&nodes[0]).await;
    let mut jobs = Vec::new();
    for node in &nodes[1..] {
        jobs.push(node.services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job"));
    }
    until("the node with an origin completes", || is_complete(&nodes[5], jobs[4])).await;
    assert!(!is_complete(&nodes[1], jobs[0]));
}

#[tokio::test]
async fn fails_over_to_a_node_whose_origin_has_the_content() {
    let full = tempfile::tempdir().expect("a folder");
    let empty = tempfile::tempdir().expect("a folder");
    let origin_of = |node| Some(if [0, 5].contains(&node) { full.path() } else { empty.path() });
    let (nodes, _net) = cluster_with_setup::<Services>(6, origin_of, |_| ()).await;
    let (root, _) = move_tree_to_origin(&nodes[0]).await;
    let mut jobs = Vec::new();
    for node in &nodes[1..] {
        jobs.push(node.services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job"));
    }
    until("the node with the populated origin completes", || is_complete(&nodes[5], jobs[4])).await;
}

#[tokio::test]
async fn reports_no_progress_for_a_blob_missing_from_the_origin() {
    let folder = tempfile::tempdir().expect("a folder");
    let (nodes, _net) = cluster(1, Some(folder.path())).await;
    let (root, file) = move_tree_to_origin(&nodes[0]).await;
    let digits = file.to_hex();
    std::fs::remove_file(folder.path().join("velo-1").join(&digits[..2]).join(&digits)).expect("removed");
    let job = nodes[0].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    until("the table is stored", || nodes[0].velod.state.lock().blobs.contains_key(&root.blob)).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    let wakes = || nodes[0].velod.state.lock().add_sources_calls.get(&job).copied();
    let before = wakes();
    tokio::time::sleep(Duration::from_millis(2000)).await;
    assert_eq!(wakes(), before, "no progress is reported without data");
    assert_eq!(nodes[0].velod.state.lock().jobs[&job].missing, [file]);
}

#[tokio::test]
async fn a_restarted_control_service_finds_sources_for_existing_jobs() {
    let (mut nodes, _net) = cluster(2, None).await;
    let root = blob(b"left behind");
    let velod = nodes[1].services.velod.clone();
    let job = velod.pull(vec![root], vec![None], false, vec![], Priority::Normal).await.expect("a job");
    nodes[0].velod.state.lock().store(b"left behind");
    nodes[1].restart().await;
    until("the job gets a source", || sources(&nodes[1], job) == [nodes[0].id()]).await;
}

#[tokio::test(start_paused = true)]
async fn abandoned_jobs_are_cancelled() {
    let (nodes, _net) = cluster(1, None).await;
    let root = blob(b"nowhere");
    let state = |job| nodes[0].velod.state.lock().jobs[&job].state.clone();
    let abandoned =
        nodes[0].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    let polled = nodes[0].services.transfers.pull(vec![root], false, Priority::Normal).await.expect("a job");
    for _ in 0..59 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        nodes[0].services.transfers.adopt_job(polled).await.expect("the request succeeds");
    }
    assert_eq!(state(abandoned), JobState::Waiting);
    for _ in 0..2 {
        tokio::time::sleep(Duration::from_secs(60)).await;
        nodes[0].services.transfers.adopt_job(polled).await.expect("the request succeeds");
    }
    assert_eq!(state(abandoned), JobState::Cancelled);
    assert_eq!(state(polled), JobState::Waiting, "a polled job stays alive");
}

#[tokio::test]
async fn uploads_with_a_hash_mismatch_are_rejected() {
    let folder = tempfile::tempdir().expect("a folder");
    let (nodes, _net) = cluster(1, Some(folder.path())).await;
    let wrong = BlobId::of(b"right");
    nodes[0].velod.state.lock().blobs.insert(wrong, b"wrong".to_vec());
    let origin = nodes[0].services.transfers.origin.as_ref().expect("an origin");
    let root = ObjectId { kind: ObjectKind::Blob, blob: wrong };
    assert!(matches!(origin.put(&nodes[0].services.velod, root).await, Err(OriginError::Mismatch(_))));
    assert!(!origin.has(&wrong).await.expect("the request succeeds"));
    let no_tree = ObjectId { kind: ObjectKind::Tree, blob: nodes[0].velod.state.lock().store(b"no tree") };
    assert!(matches!(origin.put(&nodes[0].services.velod, no_tree).await, Err(OriginError::Tree { .. })));
    for bad in ["", "/tmp", "s3://", "file://relative", "file:///no/such/folder/here"] {
        assert!(
            velo_core::transfers::origin::Origin::open(bad, &velo_origin_client::ObjectStores::default())
                .is_err(),
            "{bad}"
        );
    }
}

#[tokio::test]
async fn concurrent_origin_fetches_share_one_read() {
    let folder = tempfile::tempdir().expect("a folder");
    let (nodes, _net) = cluster(1, Some(folder.path())).await;
    let services = &nodes[0].services;
    let content = vec![9u8; 3_000_000];
    let root = blob(&content);
    nodes[0].velod.state.lock().store(&content);
    let origin = services.transfers.origin.as_ref().expect("an origin");
    origin.put(&services.velod, root).await.expect("stored");
    nodes[0].velod.state.lock().blobs.clear();
    let ids = [root.blob];
    let fetches = (0..8).map(|_| origin.fetch(&services.velod, &ids));
    let fetched = futures_util::future::join_all(fetches).await;
    assert!(fetched.iter().all(|fetched| fetched.failed.is_empty()), "{fetched:?}");
    assert_eq!(fetched.iter().map(|fetched| fetched.totals.blobs).sum::<u64>(), 1);
    assert!(!origin.is_reading());
    tokio::time::sleep(Duration::from_millis(1)).await;
}

#[tokio::test]
async fn a_fetch_starts_with_the_holder_that_reported_the_size() {
    let (nodes, net) = cluster(2, None).await;
    let blob = nodes[0].velod.state.lock().store(b"content");
    let transfers = &nodes[1].services.transfers;
    assert_eq!(transfers.find_size(blob, true).await.expect("velod runs"), Some(7));
    // A second search would find nothing.
    net.cut(nodes[0].id(), true);
    let roots = [(ObjectId { kind: ObjectKind::Blob, blob }, None)];
    for expected in [vec![nodes[0].id()], Vec::new()] {
        let round = transfers.look_up(&roots, velo_core::transfers::Parts::All).await.expect("velod runs");
        assert_eq!(round.sources(), expected);
    }
}
