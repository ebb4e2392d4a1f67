//! Joining, names, revocation and renewal among several nodes.

use std::time::Duration;

use velo_authority::identity::Identity;
use velo_config::Paths;
use velo_core::cluster::StartError;
use velo_core::names::ChangeError;
use velo_core::peers::PeerError;
use velo_object::{BlobId, FailureCode, ObjectId, ObjectKind};
use velo_peers::messages::{PeerRequest, PeerResponse, SignedRecord, SyncSummary};
use velo_peers::refs::{Branch, Change, CheckedRef, RefError, RefRecord, RefState, Value};
use velo_socket::join::{JOIN_VERSION, JoinRequest};

use super::{Node, announcement, cluster, join, until};
use crate::services::Services;

fn id(n: u8) -> ObjectId {
    ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(&[n]) }
}

fn set(name: &str, n: u8, expect: Option<u64>) -> Change {
    Change { name: name.parse().expect("a name"), id: Some(id(n)), expect }
}

fn read(services: &Services, name: &str) -> Option<(ObjectId, u64)> {
    services.names.resolve_name(&name.parse().expect("a name"))
}

/// Returns the epoch of a node's gossip key.
fn epoch(node: &Node) -> Option<u32> {
    node.services.cluster.keyring.lock().epoch()
}

#[tokio::test]
async fn new_nodes_learn_and_persist_the_member_list() {
    let (mut nodes, _net) = cluster(3, None).await;
    let epoch = epoch(&nodes[0]);
    assert!(epoch.is_some());
    for node in &nodes {
        assert_eq!(node.services.cluster.roster().len(), 3);
        assert!(
            node.services.cluster.keyring.lock().epoch() == epoch,
            "the gossip key came with the first exchange"
        );
    }
    until("velod knows the members", || {
        nodes.iter().all(|node| {
            node.services.cluster.members_changed.notify_one();
            node.services.cluster.members().len() == 3
        })
    })
    .await;
    nodes[2].restart().await;
    let services = &nodes[2].services;
    assert_eq!((services.cluster.roster().len(), services.cluster.keyring.lock().epoch()), (3, epoch));
}

#[tokio::test]
async fn velod_keeps_members_that_are_down_or_have_left() {
    let (nodes, _net) = cluster(3, None).await;
    let services = &nodes[0].services;
    services.cluster.roster().set_liveness(nodes[1].id(), velo_peers::membership::Liveness::Down);
    nodes[2].services.cluster.publish_own_record(true, true).await;
    services.sync.sync_with(nodes[2].id()).await.expect("synced");
    assert_eq!(services.cluster.reachable_members(), []);
    assert_eq!(services.cluster.members().len(), 3);
}

#[tokio::test]
async fn joining_requires_a_valid_token() {
    let (nodes, _net) = cluster(2, None).await;
    let first = &nodes[0].services;
    let dir = || tempfile::tempdir().expect("a directory");
    assert!(join(first, &dir(), [0; 16]).await.is_err(), "unknown token secret");
    let single_use = first.admission.create_token(1, Duration::from_secs(60)).expect("a token");
    join(first, &dir(), single_use.secret).await.expect("the first use");
    assert!(join(first, &dir(), single_use.secret).await.expect_err("the second use").contains("used up"));
    assert!(join(&nodes[1].services, &dir(), single_use.secret).await.is_err(), "not the authority's node");
    assert!(nodes[1].services.admission.create_token(1, Duration::from_secs(60)).is_err());
    let address = ([127, 0, 0, 1], 9).into();
    let token = first.admission.create_token(1, Duration::from_secs(60)).expect("a token");
    let garbage = JoinRequest { version: JOIN_VERSION, secret: token.secret, request: b"nonsense".to_vec() };
    for payload in [
        b"".to_vec(),
        b"hello".to_vec(),
        vec![0xff; 70_000],
        postcard::to_vec(&garbage).expect("serialisable"),
        postcard::to_vec(&JoinRequest { version: 9, ..garbage.clone() }).expect("serialisable"),
        velo_peers::messages::encode(&PeerRequest::Have { ids: vec![], pulling: false }),
    ] {
        assert!(first.admission.handle_unauthenticated(address, &payload).await.is_err());
    }
    join(first, &dir(), token.secret).await.expect("malformed requests do not consume the token");
}

#[tokio::test]
async fn changes_of_a_repository_log_are_forwarded_to_the_writer_and_replicated() {
    let (mut nodes, net) = cluster(3, None).await;
    let state = nodes[1].services.names.change_ref(set("repositories/a", 1, Some(0))).await.expect("created");
    assert_eq!((state.current.writer(), state.current.value().version), (nodes[1].id(), 1));
    until("all nodes see the change", || {
        nodes.iter().all(|n| read(&n.services, "repositories/a") == Some((id(1), 1)))
    })
    .await;

    let state =
        nodes[2].services.names.change_ref(set("repositories/a", 2, Some(1))).await.expect("forwarded");
    assert_eq!(state.current.writer(), nodes[1].id());
    until("all nodes see the change", || {
        nodes.iter().all(|n| read(&n.services, "repositories/a") == Some((id(2), 2)))
    })
    .await;
    let stale = nodes[0].services.names.change_ref(set("repositories/a", 3, Some(1))).await;
    assert!(
        matches!(stale, Err(ChangeError::Ref(RefError::Conflict { found: 2, expected: 1, .. }))),
        "{stale:?}"
    );

    net.cut(nodes[1].id(), true);
    assert_eq!(
        read(&nodes[2].services, "repositories/a"),
        Some((id(2), 2)),
        "readable when the writer is down"
    );
    let down = nodes[2].services.names.change_ref(set("repositories/a", 3, None)).await;
    assert!(matches!(down, Err(ChangeError::Ref(RefError::Writer { .. }))), "{down:?}");
    net.cut(nodes[1].id(), false);

    nodes[2].restart().await;
    assert_eq!(read(&nodes[2].services, "repositories/a"), Some((id(2), 2)), "from the metadata database");
    let deletion = Change { id: None, ..set("repositories/a", 0, None) };
    nodes[0].services.names.change_ref(deletion).await.expect("deleted");
    until("all nodes see the change", || nodes.iter().all(|n| read(&n.services, "repositories/a").is_none()))
        .await;
}

#[tokio::test]
async fn other_internal_names_are_taken_over_without_a_vote() {
    let (nodes, net) = cluster(2, None).await;
    nodes[1].services.names.change_ref(set("deltas/a", 1, None)).await.expect("created");
    until("the name arrives", || read(&nodes[0].services, "deltas/a").is_some()).await;
    net.cut(nodes[1].id(), true);
    nodes[0].services.names.change_ref(set("deltas/a", 2, None)).await.expect("taken over");
    assert_eq!(read(&nodes[0].services, "deltas/a"), Some((id(2), 2)));
    assert_eq!(nodes[0].services.names.voters(), []);
}

#[tokio::test]
async fn the_side_without_a_quorum_serialises_its_updates() {
    let (nodes, net) = cluster(3, None).await;
    nodes[1].services.names.change_ref(set("x", 1, None)).await.expect("created");
    assert_eq!(nodes[1].services.names.voters(), [nodes[0].id()]);
    net.cut(nodes[0].id(), true);
    let strict = nodes[1].services.names.change_ref(set("x", 2, Some(1))).await;
    assert!(matches!(strict, Err(ChangeError::Unavailable(_))), "{strict:?}");
    let update =
        |node: u8| nodes[usize::from(node)].services.names.update_ref(set("x", 10 + node, Some(1)), 1);
    let ((Ok(_), Err(error)) | (Err(error), Ok(_))) = tokio::join!(update(1), update(2)) else {
        panic!("exactly one update must succeed")
    };
    assert!(matches!(error, ChangeError::Ref(RefError::Conflict { found: 2, .. })), "{error:?}");
}

#[tokio::test]
async fn a_late_update_does_not_restore_a_removed_name() {
    let (nodes, _net) = cluster(2, None).await;
    let names = &nodes[0].services.names;
    names.change_ref(set("x", 1, None)).await.expect("created");
    names.change_ref(Change { id: None, ..set("x", 1, None) }).await.expect("removed");
    let late = nodes[1].services.names.update_ref(set("x", 2, Some(0)), 0).await;
    assert!(matches!(late, Err(ChangeError::Ref(RefError::Conflict { found: 2, .. }))), "{late:?}");
    nodes[1].services.names.update_ref(set("x", 2, Some(0)), 2).await.expect("it has seen the removal");
}

#[tokio::test]
async fn names_are_exchanged_in_pages() {
    let (nodes, _net) = cluster(2, None).await;
    for (node, count) in nodes.iter().zip([1100, 1200]) {
        let identity = node.services.cluster.identity.load_full();
        let mut refs = node.services.names.refs();
        for n in 0..count {
            let name = format!("from-{count}/{n}").parse().expect("a name");
            let state = refs.successor(&name, Some(id(1)), 1, Branch::without_quorum(1), |record| {
                identity.signer.sign(record)
            });
            refs.restore(state.expect("a version"));
        }
    }
    nodes[0].services.sync.sync_with(nodes[1].id()).await.expect("synced");
    assert!(nodes.iter().all(|node| node.services.names.refs().iter_live().count() == 2300));
}

#[tokio::test]
async fn concurrent_creations_converge_after_a_partition() {
    let (nodes, net) = cluster(3, None).await;
    net.cut(nodes[2].id(), true);
    nodes[1].services.names.change_ref(set("x", 1, Some(0))).await.expect("created");
    tokio::time::sleep(Duration::from_millis(5)).await;
    nodes[2].services.names.change_ref(set("x", 2, Some(0))).await.expect("created");
    for n in 0..20 {
        nodes[2].services.names.change_ref(set(&format!("many/{n}"), n, None)).await.expect("created");
    }
    net.cut(nodes[2].id(), false);
    nodes[0].services.sync.sync_with(nodes[2].id()).await.expect("synced");
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    nodes[2].services.sync.sync_with(nodes[1].id()).await.expect("synced");
    for node in &nodes {
        assert_eq!(read(&node.services, "x"), Some((id(2), 1)), "the later creation wins");
        assert_eq!(read(&node.services, "many/19"), Some((id(19), 1)));
        let refs = node.services.names.refs();
        let state = refs.live(&"x".parse().expect("a name")).expect("the entry exists");
        let losers: Vec<_> = state.conflicts().iter().map(|conflict| conflict.loser.writer()).collect();
        assert_eq!(losers, [nodes[1].id()]);
    }
    assert_eq!(
        nodes[0].services.names.refs().digest(velo_runtime::now_ms()),
        nodes[2].services.names.refs().digest(velo_runtime::now_ms())
    );
}

#[tokio::test]
async fn names_with_implausible_numbers_are_rejected() {
    let (nodes, _net) = cluster(3, None).await;
    nodes[1].services.names.change_ref(set("x", 1, Some(0))).await.expect("created");
    until("all nodes see the change", || nodes.iter().all(|n| read(&n.services, "x").is_some())).await;
    let now = velo_runtime::now_ms();
    let record = |epoch, version| RefRecord {
        cluster: nodes[0].services.cluster.id,
        name: "x".parse().expect("a name"),
        epoch,
        created_ms: 1,
        values: vec![Value { id: Some(id(6)), version, written_ms: now }],
    };
    let insider = nodes[2].services.cluster.identity.load_full();
    let announce = async |node: &Node, record: RefRecord| {
        let signed = insider.signer.sign(&record);
        let message = announcement(CheckedRef { record, signed });
        node.services.names.handle_paxos(nodes[2].id(), message).await.expect("handled");
    };
    announce(&nodes[0], record(u64::MAX, 2)).await;
    announce(&nodes[0], record(now, u64::MAX)).await;
    assert_eq!(read(&nodes[0].services, "x"), Some((id(1), 1)));

    // Even the highest valid epoch can be superseded. The former writer notices the takeover, and can reclaim
    // the name after a revocation.
    for node in &nodes[..2] {
        announce(node, record(velo_peers::refs::highest_number(now), now)).await;
        assert_eq!(read(&node.services, "x"), Some((id(6), now)));
    }
    assert_eq!(nodes[1].services.metrics.ref_conflicts.get(), 1);
    nodes[0].services.admission.revoke(nodes[2].id()).await.expect("revoked");
    nodes[1].services.names.change_ref(set("x", 2, None)).await.expect("taken back");
    until("both nodes see the change", || {
        nodes[..2].iter().all(|n| read(&n.services, "x") == Some((id(2), now + 1)))
    })
    .await;
}

#[tokio::test]
async fn tombstones_expire_except_on_their_writer() {
    let (mut nodes, _net) = cluster(2, None).await;
    let long_ago = velo_runtime::now_ms() - velo_peers::refs::TOMBSTONE_LIFETIME_MS - 1000;
    let identity = nodes[0].services.cluster.identity.load_full();
    let tombstone = |name: &str| RefRecord {
        cluster: nodes[0].services.cluster.id,
        name: name.parse().expect("a name"),
        epoch: 1,
        created_ms: 1,
        values: vec![Value { id: None, version: 2, written_ms: long_ago }],
    };
    for node in &nodes {
        let record = tombstone("gone");
        let current = CheckedRef { signed: identity.signer.sign(&record), record };
        let state = RefState::from(current);
        node.services
            .velod
            .metadata_put(velo_core::metadata::REFS, b"gone", Some(state.encode()))
            .await
            .expect("stored");
    }
    for node in &mut nodes {
        node.restart().await;
        node.services.names.expire_tombstones().await;
        node.restart().await;
    }
    let has_tombstone =
        |node: &super::Node| node.services.names.refs().get(&"gone".parse().expect("a name")).is_some();
    assert!(has_tombstone(&nodes[0]) && !has_tombstone(&nodes[1]));
}

#[tokio::test]
async fn revocation_excludes_the_node_and_rotates_the_gossip_key() {
    let (mut nodes, _net) = cluster(3, None).await;
    let revoked = nodes[2].id();
    nodes[2].services.names.change_ref(set("theirs", 1, None)).await.expect("created");
    until("all nodes see the change", || nodes.iter().all(|n| read(&n.services, "theirs").is_some())).await;
    assert!(nodes[1].services.admission.revoke(revoked).await.is_err(), "revoking requires the authority");
    assert!(nodes[0].services.admission.revoke(nodes[0].id()).await.is_err(), "a node cannot revoke itself");
    let before = epoch(&nodes[0]);
    let revocation = nodes[0].services.admission.revoke(revoked).await.expect("revoked");
    assert_eq!((revocation.confirmed, revocation.unconfirmed), (vec![nodes[1].id()], vec![]));
    for node in &nodes[..2] {
        assert!(
            node.services.cluster.is_revoked(&revoked)
                && node.services.cluster.roster().get(&revoked).is_none()
        );
        assert!(epoch(node) > before && epoch(node) == epoch(&nodes[0]));
        assert_eq!(node.velod.state.lock().revoked, [revoked]);
        assert!(node.services.cluster.members().iter().all(|member| member.node != revoked));
        assert!(Paths::new(node.dir.path().to_owned()).revoked().exists());
    }
    assert_eq!(epoch(&nodes[2]), before, "the revoked node keeps the old key");
    let summary = SyncSummary {
        members: vec![],
        revoked_serial: 0,
        gossip_epoch: None,
        refs: [0; 32],
        policies: [0; 32],
    };
    let response = nodes[2]
        .services
        .cluster
        .peers()
        .request(nodes[1].id(), &PeerRequest::Sync(Box::new(summary)), Duration::from_secs(1))
        .await;
    assert!(
        matches!(&response, Err(PeerError::Refused(_, refusal)) if refusal.code == FailureCode::Denied),
        "{response:?}"
    );
    // Its record is rejected if a peer sends it, and its names can be taken over.
    let record = nodes[2].services.cluster.own_record().expect("the node's member record");
    assert_eq!(nodes[1].services.sync.apply_record(SignedRecord::Member(record)).await, Ok(false));
    let state = nodes[1].services.names.change_ref(set("theirs", 2, Some(1))).await.expect("taken over");
    assert_eq!(state.current.writer(), nodes[1].id());

    nodes[1].restart().await;
    assert!(nodes[1].services.cluster.is_revoked(&revoked));
    // A revoked node rarely receives the revocation list. If it does, it refuses to start.
    let list = Paths::new(nodes[1].dir.path().to_owned()).revoked();
    std::fs::copy(list, Paths::new(nodes[2].dir.path().to_owned()).revoked()).expect("copied");
    let reopened =
        velo_core::Core::open(nodes[2].setup.clone(), nodes[2].services.velod.clone(), None, None).await;
    assert!(matches!(reopened, Err(StartError::Revoked(node)) if node == revoked));
}

#[tokio::test]
async fn anti_entropy_delivers_a_missed_revocation() {
    let (nodes, net) = cluster(3, None).await;
    net.cut(nodes[1].id(), true);
    let revocation = nodes[0].services.admission.revoke(nodes[2].id()).await.expect("revoked");
    assert_eq!(revocation.unconfirmed, [nodes[1].id()]);
    net.cut(nodes[1].id(), false);
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert!(nodes[1].services.cluster.is_revoked(&nodes[2].id()));
    assert_eq!(epoch(&nodes[1]), epoch(&nodes[0]));
    // A list or key without the authority's signature is rejected.
    let forged = nodes[1].services.cluster.identity.load().signer.sign(&velo_authority::RevocationList {
        cluster: nodes[0].services.cluster.id,
        serial: 9,
        revoked: vec![],
    });
    assert!(nodes[0].services.sync.apply_record(SignedRecord::Revoked(forged.clone())).await.is_err());
    assert!(nodes[0].services.sync.apply_record(SignedRecord::GossipKey(forged)).await.is_err());
}

#[tokio::test]
async fn concurrent_revocations_are_serialised() {
    let (nodes, _net) = cluster(5, None).await;
    let authority_node = &nodes[0];
    let authority = &authority_node.services;
    // Concurrent revocations must be serialised, or their lists would get the same serial.
    let (a, b, c) = tokio::join!(
        authority.admission.revoke(nodes[1].id()),
        authority.admission.revoke(nodes[2].id()),
        authority.admission.revoke(nodes[3].id())
    );
    let mut serials = [a, b, c].map(|revocation| revocation.expect("revoked").serial);
    serials.sort_unstable();
    assert!(serials.is_sorted_by(|a, b| a < b), "{serials:?}");
    for node in [&nodes[0], &nodes[4]] {
        assert_eq!(node.services.cluster.revocations().serial(), serials[2]);
        assert!(nodes[1..4].iter().all(|revoked| node.services.cluster.is_revoked(&revoked.id())));
        assert_eq!(epoch(node), epoch(authority_node));
    }
}

#[tokio::test]
async fn a_revocation_is_confirmed_only_once_persisted() {
    let (nodes, _net) = cluster(3, None).await;
    // A non-empty directory at this path makes writing the list fail.
    let list = Paths::new(nodes[1].dir.path().to_owned()).revoked();
    std::fs::create_dir_all(list.join("in-the-way")).expect("a folder");
    let revocation = nodes[0].services.admission.revoke(nodes[2].id()).await.expect("revoked");
    assert_eq!((revocation.confirmed, revocation.unconfirmed), (vec![], vec![nodes[1].id()]));
    assert!(!nodes[1].services.cluster.is_revoked(&nodes[2].id()));
    std::fs::remove_dir_all(&list).expect("removed");
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert!(nodes[1].services.cluster.is_revoked(&nodes[2].id()), "sync redelivers the revocation");

    let duplicate_push = PeerRequest::Push(vec![SignedRecord::Revoked(
        nodes[0].services.cluster.revocations().signed().expect("a signed record").clone(),
    )]);
    let response = nodes[0]
        .services
        .cluster
        .peers()
        .request(nodes[1].id(), &duplicate_push, Duration::from_secs(1))
        .await;
    assert!(matches!(response, Ok(PeerResponse::Done)), "a duplicate push should be confirmed: {response:?}");
    let forged = nodes[0].services.cluster.identity.load().signer.sign(&velo_authority::RevocationList {
        cluster: nodes[0].services.cluster.id,
        serial: 9,
        revoked: vec![],
    });
    let forged_push = PeerRequest::Push(vec![
        SignedRecord::Member(nodes[0].services.cluster.own_record().expect("a signed record")),
        SignedRecord::Revoked(forged),
    ]);
    let response =
        nodes[0].services.cluster.peers().request(nodes[1].id(), &forged_push, Duration::from_secs(1)).await;
    assert!(
        matches!(&response, Ok(PeerResponse::Refused(refused)) if refused.len() == 1 && refused[0].0 == 1),
        "{response:?}"
    );
}

#[tokio::test]
async fn certificates_renew_themselves() {
    let (mut nodes, _net) = cluster(2, None).await;
    for node in &nodes {
        let files = Paths::new(node.dir.path().to_owned());
        let before = std::fs::read(files.node_certificate()).expect("a certificate");
        node.services.admission.renew().await.expect("renewed");
        assert_ne!(std::fs::read(files.node_certificate()).expect("a certificate"), before);
        assert_eq!(Identity::load(node.dir.path()).expect("a valid identity").node, node.id());
        assert_eq!(node.velod.state.lock().reloads, 1);
    }
    let identity = Identity::load(nodes[1].dir.path()).expect("a valid identity");
    let lifetime = identity.expires_ms - identity.not_before_ms;
    assert!(identity.renew_at_ms().abs_diff(identity.not_before_ms + lifetime * 2 / 3) < 3);

    // With ten minutes of backdating and four of validity, two thirds of the lifetime are over, so the loop
    // renews at once.
    let before = Identity::load(nodes[1].dir.path()).expect("a valid identity");
    let key = velo_authority::read(&Paths::new(nodes[1].dir.path().to_owned()).node_key()).expect("a key");
    let csr = velo_authority::create_csr(&String::from_utf8(key).expect("PEM")).expect("a request");
    let ca = nodes[0].services.admission.authority().expect("the authority");
    let (_, short_lived) = ca.0.issue(&csr, Duration::from_secs(240)).expect("a certificate");
    let path = Paths::new(nodes[1].dir.path().to_owned()).node_certificate();
    std::fs::write(&path, velo_authority::pem(&short_lived)).expect("written");
    nodes[1].restart().await;
    assert!(nodes[1].services.cluster.identity.load().expires_ms < before.expires_ms);
    let reloads = nodes[1].velod.state.lock().reloads;
    nodes[1].start_loops(&["certificate_renewal"]).await;
    until("the certificate is renewed", || nodes[1].velod.state.lock().reloads == reloads + 1).await;
    let renewed = Identity::load(nodes[1].dir.path()).expect("a valid identity");
    assert!(renewed.expires_ms >= before.expires_ms && renewed.node == nodes[1].id());
    assert_eq!(nodes[1].services.cluster.identity.load().expires_ms, renewed.expires_ms);
    tokio::time::sleep(Duration::from_millis(100)).await;
    assert_eq!(nodes[1].velod.state.lock().reloads, reloads + 1, "only one renewal");

    let other = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).expect("a key").serialize_pem();
    let csr = velo_authority::create_csr(&other).expect("a request");
    let response = nodes[1]
        .services
        .cluster
        .peers()
        .request(nodes[0].id(), &PeerRequest::Renew { request: csr }, Duration::from_secs(1))
        .await;
    assert!(response.is_err(), "a certificate for another key: {response:?}");
}

#[tokio::test]
async fn rejects_oversized_and_malformed_requests() {
    let (nodes, _net) = cluster(2, None).await;
    let ids = vec![BlobId::of(b"x"); velo_peers::messages::MAX_IDS + 1];
    let request = |request: PeerRequest| {
        let services = nodes[1].services.clone();
        let node = nodes[0].id();
        async move { services.cluster.peers().request(node, &request, Duration::from_secs(1)).await }
    };
    assert!(request(PeerRequest::Have { ids, pulling: false }).await.is_err());
    assert!(request(PeerRequest::Renew { request: vec![0; 20_000] }).await.is_err());
    let call = nodes[1].services.velod.call(nodes[0].id(), b"\x01\xff".to_vec(), Duration::from_secs(1));
    assert!(call.await.is_err());
    assert!(
        matches!(request(PeerRequest::Have { ids: vec![], pulling: false }).await, Ok(PeerResponse::Have(list)) if list.is_empty())
    );
    assert!(nodes[0].services.metrics.calls_refused.get() >= 3);
}

#[tokio::test]
async fn policies_reach_members_after_a_partition() {
    use velo_peers::replication::CopyRequirement;
    let (mut nodes, net) = cluster(3, None).await;
    net.cut(nodes[2].id(), true);
    let requirement =
        |copies| Some(CopyRequirement::new(copies, Default::default()).expect("a valid requirement"));
    for n in 0..20 {
        nodes[1].services.replication.set_policy(id(n), requirement(2)).await.expect("set");
    }
    let count = |node: &super::Node| node.services.replication.policies.lock().iter().count();
    until("node 0 has all policies", || count(&nodes[0]) == 20).await;
    nodes[0].services.replication.set_policy(id(3), None).await.expect("any member can remove a policy");
    assert!(nodes[0].services.replication.set_policy(id(99), None).await.is_err(), "no such policy");
    net.cut(nodes[2].id(), false);
    nodes[2].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(count(&nodes[2]), 19);
    nodes[2].restart().await;
    assert_eq!(count(&nodes[2]), 19, "from the metadata database");
    let outsider = crate::tests::signer();
    let policy = nodes[0].services.replication.policies.lock().sign(
        nodes[0].services.cluster.id,
        id(5),
        requirement(9),
        &outsider,
        0,
    );
    let forged = SignedRecord::Policy(policy.expect("enough space").signed().clone());
    assert!(nodes[0].services.sync.apply_record(forged).await.is_err());
}

#[tokio::test]
async fn an_unexpected_response_names_its_sender() {
    let (nodes, _net) = cluster(2, None).await;
    let message = nodes[0].services.cluster.peers().unexpected(nodes[1].id()).to_string();
    assert!(message.starts_with("node n1 (") && message.contains("127.0.0.1:7001"), "{message}");
}

#[tokio::test]
async fn members_learn_the_longest_zone_name() {
    let zone = "z".repeat(64);
    let (nodes, _net) =
        super::cluster_with_setup::<Services>(2, |_| None, |setup| setup.profile.zone.clone_from(&zone))
            .await;
    let zones: Vec<String> =
        nodes[0].services.cluster.members().into_iter().map(|member| member.zone).collect();
    assert_eq!(zones, [zone.as_str(); 2]);
}
