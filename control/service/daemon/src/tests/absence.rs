//! Tests of long absences, wrong clocks and duplicate identities.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use velo_authority::identity::Identity;
use velo_config::Paths;
use velo_core::cluster::finder::DuplicateProber;
use velo_core::peers::PeerError;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_peers::membership::{CheckedMember, KEPT_ABSENT, MAX_MEMBERS, MemberRecord};
use velo_peers::messages::{PeerRequest, SignedRecord};
use velo_peers::refs::{CheckedRef, RefRecord, RefState, Value};
use velo_peers::replication::{CopyRequirement, CopyState, Policies};
use velo_runtime::now_ms;

use super::{Node, cluster, until};
use crate::services::Services;

fn id(kind: ObjectKind, n: u32) -> ObjectId {
    ObjectId { kind, blob: BlobId::of(&n.to_le_bytes()) }
}

/// Signs policies with `writer`, and merges them directly into `nodes`.
fn set_policies(writer: &Services, nodes: &[&Node], kind: ObjectKind, count: u32, copies: Option<u16>) {
    for n in 0..count {
        let requirement = copies
            .map(|copies| CopyRequirement::new(copies, Default::default()).expect("a valid requirement"));
        let signer = &writer.cluster.identity.load().signer;
        let policy = writer.replication.policies.lock().sign(
            writer.cluster.id,
            id(kind, n),
            requirement,
            signer,
            now_ms(),
        );
        let policy = policy.expect("enough space");
        nodes.iter().for_each(|node| node.services.replication.policies.lock().insert(policy.clone()));
    }
}

#[tokio::test]
async fn a_new_node_catches_up_with_a_senior_member() {
    let (nodes, _net) = cluster(10, None).await;
    let senior = &nodes[0];
    let newest = &nodes[9];
    set_policies(&senior.services, &[senior], ObjectKind::Blob, 1, Some(2));
    let has_policy = || newest.services.replication.policies.lock().iter().count() == 1;
    newest.services.sync.catch_up(has_policy).await;
    assert!(has_policy());
}

#[tokio::test]
async fn more_policies_than_fit_into_a_message_converge() {
    let (nodes, _net) = cluster(2, None).await;
    let first = &nodes[0];
    let second = &nodes[1];
    // More policies than fit into one message.
    set_policies(&first.services, &[first, second], ObjectKind::Blob, 1500, Some(2));
    set_policies(&first.services, &[first], ObjectKind::Tree, 1200, Some(2));
    set_policies(&first.services, &[first], ObjectKind::Blob, 700, None);
    second.services.sync.sync_with(first.id()).await.expect("synced");
    let count = |node: &Node| node.services.replication.policies.lock().iter().count();
    assert_eq!((count(first), count(second)), (2000, 2000));
    set_policies(&second.services, &[second], ObjectKind::Tree, 1200, None);
    second.services.sync.sync_with(first.id()).await.expect("synced");
    let digest = |policies: &Policies| policies.digest(now_ms());
    assert_eq!(
        digest(&first.services.replication.policies.lock()),
        digest(&second.services.replication.policies.lock())
    );
    assert_eq!(count(first), 800, "removals are synced");
}

#[tokio::test]
async fn a_member_learns_thousands_of_names_in_one_exchange() {
    let (mut nodes, _net) = cluster(2, None).await;
    let identity = nodes[0].services.cluster.identity.load_full();
    let names = 2 * velo_peers::messages::MAX_RECORDS + 500;
    for n in 0..names {
        let record = RefRecord {
            cluster: nodes[0].services.cluster.id,
            name: format!("many/{n:05}").parse().expect("a name"),
            epoch: 1,
            created_ms: 1,
            values: vec![Value { id: Some(id(ObjectKind::Blob, 1)), version: 1, written_ms: 1 }],
        };
        let current = CheckedRef { signed: identity.signer.sign(&record), record };
        nodes[0].services.names.refs().restore(RefState::from(current));
    }
    let record_count = |node: &Node| node.services.names.refs().iter_live().count();
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(record_count(&nodes[1]), names);
    nodes[1].restart().await;
    assert_eq!(record_count(&nodes[1]), names, "from the metadata database");
    // A stored value needs a valid MAC or a valid signature.
    let entries = nodes[1].services.velod.metadata_scan(velo_core::metadata::REFS).await.expect("read");
    let damaged = |index: usize, change: fn(&mut Vec<u8>)| {
        let (key, mut value) = entries[index].clone();
        change(&mut value);
        (key, Some(value))
    };
    let changes = vec![
        damaged(0, |value| value.truncate(value.len() - 16)),
        damaged(1, |value| *value.last_mut().expect("bytes") ^= 1),
        damaged(2, |value| value[100] ^= 1),
    ];
    nodes[1].services.velod.metadata_put_all(velo_core::metadata::REFS, changes).await;
    nodes[1].restart().await;
    assert_eq!(record_count(&nodes[1]), names - 1, "only the corrupted record is skipped");
}

/// Gives a node an expired certificate.
async fn expire_certificate(nodes: &mut [Node], index: usize) {
    let files = Paths::new(nodes[index].dir.path().to_owned());
    let key = std::fs::read_to_string(files.node_key()).expect("a key");
    let csr = velo_authority::create_csr(&key).expect("a request");
    let ca = nodes[0].services.admission.authority().expect("the authority");
    let (_, expired_certificate) = ca.0.issue(&csr, Duration::ZERO).expect("a certificate");
    std::fs::write(files.node_certificate(), velo_authority::pem(&expired_certificate)).expect("written");
    nodes[index].restart().await;
    nodes[index].velod.state.lock().expired = true;
}

#[tokio::test]
async fn an_expired_certificate_is_renewed_for_the_same_key() {
    let (mut nodes, _net) = cluster(4, None).await;
    for index in 1..4 {
        expire_certificate(&mut nodes, index).await;
    }
    let authority = nodes[0].id();
    let expired_node = &nodes[1];
    let response = expired_node
        .services
        .cluster
        .peers()
        .request(authority, &PeerRequest::Clock, Duration::from_secs(1))
        .await;
    assert!(matches!(response, Err(PeerError::Expired(_))), "{response:?}");
    expired_node.services.admission.renew().await.expect("renewed");
    assert!(expired_node.services.cluster.identity.load().expires_ms > now_ms() + 29 * 24 * 3_600_000);
    assert_eq!(Identity::load(expired_node.dir.path()).expect("a valid identity").node, expired_node.id());
    expired_node.velod.state.lock().expired = false;
    expired_node.services.sync.sync_with(authority).await.expect("sync succeeds after renewal");

    nodes[0].services.admission.revoke(nodes[2].id()).await.expect("revoked");
    let error = nodes[2].services.admission.renew().await.expect_err("a revoked node cannot renew");
    assert!(error.contains("revoked"), "{error}");

    // A certificate does not authorise renewal for another node's key.
    let certificate = |index: usize| Paths::new(nodes[index].dir.path().to_owned()).node_certificate();
    std::fs::copy(certificate(1), certificate(3)).expect("copied");
    let error = nodes[3].services.admission.renew().await.expect_err("never certified");
    assert!(error.contains("never certified"), "{error}");
}

#[tokio::test]
async fn joins_are_forwarded_to_a_holder() {
    let (nodes, _net) = cluster(2, None).await;
    let holder = &nodes[0].services;
    let member = &nodes[1].services;
    let token = holder.admission.create_token(2, Duration::from_hours(1)).expect("a token");
    let dir = tempfile::tempdir().expect("a directory");
    super::join(member, &dir, token.secret).await.expect("forwarded");
}

#[tokio::test]
async fn an_expired_certificate_is_renewed_through_a_member_of_any_zone() {
    let (mut nodes, _net) = cluster(3, None).await;
    nodes[2].velod.state.lock().firewalled = vec![nodes[0].id()];
    for zone in ["z", "branch"] {
        nodes[2].setup.profile.zone = zone.to_owned();
        expire_certificate(&mut nodes, 2).await;
        nodes[2].services.admission.renew().await.expect("renewed");
    }
}

#[tokio::test]
async fn start_times_increase_even_if_the_clock_goes_back() {
    let (mut nodes, _net) = cluster(1, None).await;
    let future_ms = now_ms() + 3_600_000;
    velo_core::cluster::stamp::save(&nodes[0].services.velod, future_ms).await.expect("stored");
    let mut last = future_ms;
    for _ in 0..3 {
        nodes[0].restart().await;
        let started_ms = nodes[0].services.cluster.started_ms;
        let announced_ms = nodes[0].services.directory.index().last_ms();
        assert!(started_ms > last && announced_ms >= started_ms, "{last}, {started_ms}, {announced_ms}");
        last = started_ms;
    }
}

#[tokio::test]
async fn a_full_roster_evicts_expired_members() {
    let (nodes, _net) = cluster(2, None).await;
    let services = &nodes[0].services;
    let newcomer = nodes[1].services.cluster.own_record().expect("the node's member record");
    services.cluster.roster().remove(&nodes[1].id());
    let template = services.cluster.roster().get(&services.node).expect("the entry exists").member.clone();
    let departed_member = |n: usize| {
        let mut member = template.clone();
        member.signed.signer = NodeId::from_bytes(*BlobId::of(&n.to_le_bytes()).as_bytes());
        member.record = MemberRecord { version: 1 + n as u64, left: true, authority: false, ..member.record };
        member
    };
    for n in 0..MAX_MEMBERS {
        services.cluster.roster().merge(&departed_member(n));
    }
    // The oldest member has signed a name, so it must stay.
    let writer = departed_member(0).node();
    let mut signed = template.signed.clone();
    signed.signer = writer;
    let record = RefRecord {
        cluster: services.cluster.id,
        name: "x".parse().expect("a name"),
        epoch: 1,
        created_ms: 1,
        values: vec![Value { id: Some(id(ObjectKind::Blob, 1)), version: 1, written_ms: 1 }],
    };
    services.names.refs().restore(RefState::from(CheckedRef { record, signed }));
    assert!(!services.cluster.roster().has_capacity_for(&nodes[1].id()));
    assert_eq!(services.sync.apply_record(SignedRecord::Member(newcomer)).await, Ok(true));
    let roster = services.cluster.roster();
    assert!(roster.get(&nodes[1].id()).is_some() && roster.get(&services.node).is_some());
    assert!(roster.get(&writer).is_some() && roster.get(&departed_member(1).node()).is_none());
    assert!(CheckedMember::has_expired(&departed_member(1), now_ms()) && !template.has_expired(now_ms()));
}

#[tokio::test]
async fn expired_members_are_deleted_and_do_not_return_from_peers() {
    let (mut nodes, _net) = cluster(2, None).await;
    let template =
        nodes[1].services.cluster.local_member.lock().clone().expect("the node's member record").record;
    let absent: Vec<_> = (0..KEPT_ABSENT + 3).map(|_| super::signer()).collect();
    let records = absent
        .iter()
        .zip(1..)
        .map(|(signer, version)| signer.sign(&MemberRecord { version, left: true, ..template.clone() }));
    nodes[0].services.cluster.apply_members(records.collect()).await;
    // The oldest has signed a policy.
    let requirement = Some(CopyRequirement::new(1, Default::default()).expect("a valid requirement"));
    let policy =
        Policies::default().sign(template.cluster, id(ObjectKind::Blob, 1), requirement, &absent[0], 1);
    nodes[0].services.replication.policies.lock().insert(policy.expect("enough space"));
    let record_count = |node: &Node| node.services.cluster.roster().len() - 2;
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(record_count(&nodes[1]), KEPT_ABSENT + 3);

    nodes[0].services.cluster.expire_absent_members().await;
    assert_eq!(record_count(&nodes[0]), KEPT_ABSENT + 1);
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(record_count(&nodes[0]), KEPT_ABSENT + 1, "expired members are not requested");
    // A node that still has these records includes them in its response.
    nodes[0].services.sync.sync_with(nodes[1].id()).await.expect("synced");
    for node in &nodes {
        node.services.cluster.expire_absent_members().await;
    }
    nodes[0].services.sync.sync_with(nodes[1].id()).await.expect("synced");
    nodes[0].restart().await;
    assert_eq!((record_count(&nodes[0]), record_count(&nodes[1])), (KEPT_ABSENT + 1, KEPT_ABSENT + 1));
    assert!(nodes[1].services.cluster.was_member(&absent[0].public()));
}

#[tokio::test]
async fn a_member_signs_its_record_again_after_a_week() {
    let (nodes, _net) = cluster(1, None).await;
    let cluster = &nodes[0].services.cluster;
    let first = cluster.own_record();
    for (days, expect_new_record) in [(6, false), (2, true)] {
        cluster.local_member.lock().as_mut().expect("the node's member record").record.version -=
            days * 24 * 3_600_000;
        cluster.publish_own_record(false, false).await;
        assert_eq!(cluster.own_record() != first, expect_new_record);
    }
}

#[tokio::test]
async fn a_drained_member_reports_new_copies_as_failed() {
    let (nodes, _net) = cluster(2, None).await;
    let drained = &nodes[1].services;
    let missing = id(ObjectKind::Blob, 1);
    let local = ObjectId { kind: ObjectKind::Blob, blob: nodes[1].velod.state.lock().store(b"here") };
    for id in [missing, local] {
        let copies = Some(CopyRequirement::new(2, Default::default()).expect("a valid requirement"));
        nodes[0].services.replication.set_policy(id, copies).await.expect("set");
    }
    until("the policies have arrived", || drained.replication.policies.lock().iter().count() == 2).await;
    drained.cluster.drained.store(true, Ordering::Relaxed);
    nodes[1].start_loops(&["replication"]).await;
    drained.placer.handle_earlier_order(&[missing, local], &[]);
    let copies = loop {
        let copies = drained.replication.copy_states(&[missing, local]).await.expect("the request succeeds");
        if copies.iter().flatten().all(|copy| copy.failed || copy.kept) {
            break copies;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    assert!(
        matches!(copies[0], Some(CopyState { moving: false, failed: true, complete: false, .. })),
        "{copies:?}"
    );
    assert!(matches!(copies[1], Some(CopyState { complete: true, failed: false, .. })), "{copies:?}");
}

/// Starts a duplicate of a node with this uptime.
async fn start_duplicate(node: &Node, uptime: Duration) -> Arc<DuplicateProber> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let gossip = socket.local_addr().expect("a local address");
    let duplicate =
        DuplicateProber::new(node.services.cluster.identity.load_full(), gossip, Instant::now() - uptime);
    let duplicate = Arc::new(duplicate.expect("randomness"));
    let responder = Arc::clone(&duplicate);
    tokio::spawn(async move {
        let mut buffer = [0; 2048];
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            if let Some((response, _)) = responder.respond(&buffer[..len]) {
                socket.send_to(&response, from).await.expect("sent");
            }
        }
    });
    duplicate
}

#[tokio::test]
async fn the_younger_duplicate_yields() {
    let (mut nodes, _net) = cluster(2, None).await;
    // A newer member record for this node, signed by a duplicate process.
    let foreign_record = |node: &Node, gossip| {
        let template =
            node.services.cluster.local_member.lock().clone().expect("the node's member record").record;
        let started_ms = template.started_ms + 1;
        let record = MemberRecord { version: template.version + 1000, started_ms, gossip, ..template };
        SignedRecord::Member(node.services.cluster.identity.load().signer.sign(&record))
    };
    let new_prober = |node: &Node| {
        let services = &node.services;
        let started = Instant::now() - Duration::from_secs(10);
        let prober = DuplicateProber::new(
            services.cluster.identity.load_full(),
            services.cluster.profile.gossip,
            started,
        );
        Arc::new(prober.expect("randomness"))
    };

    let newer = start_duplicate(&nodes[1], Duration::ZERO).await;
    let original = &nodes[1];
    original
        .services
        .cluster
        .check_for_older_duplicate(new_prober(original))
        .await
        .expect("no older duplicate");
    let received = original.services.sync.apply_record(foreign_record(original, newer.gossip())).await;
    assert_eq!(received, Ok(true));
    assert!(original.services.cluster.duplicates.has_foreign_record());
    Arc::clone(&original.services.cluster).investigate_foreign_record().await;
    let problem = original.services.cluster.duplicates.problem().expect("the duplicate is reported");
    assert!(problem.contains(&newer.gossip().to_string()), "{problem}");

    let older = start_duplicate(&nodes[1], Duration::from_secs(60)).await;
    original
        .services
        .sync
        .apply_record(foreign_record(original, older.gossip()))
        .await
        .expect("record applied");
    Arc::clone(&original.services.cluster).investigate_foreign_record().await;
    let displaced = original.services.cluster.wait_for_older_duplicate().await.to_string();
    assert!(displaced.contains(&older.gossip().to_string()), "{displaced}");
    assert_eq!(
        original.velod.state.lock().revoked,
        [nodes[0].id()],
        "the displaced node closes its sessions"
    );
    // The node does not restart while the older duplicate runs.
    nodes[1].restart().await;
    assert!(nodes[1].services.cluster.check_for_older_duplicate(new_prober(&nodes[1])).await.is_err());
}

#[tokio::test]
async fn a_node_learns_from_a_peer_which_members_died_before_it_started() {
    let (mut nodes, net) = cluster(3, None).await;
    net.cut(nodes[2].id(), true);
    nodes[0].services.cluster.roster().set_liveness(nodes[2].id(), velo_peers::membership::Liveness::Down);
    nodes[1].restart().await;
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(nodes[1].services.cluster.reachable_members(), [nodes[0].id()]);
}
