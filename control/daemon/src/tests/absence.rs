//! Tests of long absences, wrong clocks and duplicate identities.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use tokio::net::UdpSocket;
use velo_config::Paths;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_proto::membership::{CheckedMember, KEPT_ABSENT, MAX_MEMBERS, MemberRecord};
use velo_proto::messages::{PeerRequest, SignedRecord};
use velo_proto::refs::{CheckedRef, RefRecord, RefState, Value};
use velo_proto::replication::{CopyRequirement, CopyState, Policies};

use super::{Node, cluster, until};
use crate::cluster::authority;
use crate::cluster::finder::DuplicateProber;
use crate::cluster::identity::Identity;
use crate::now_ms;
use crate::peers::PeerError;
use crate::services::Services;

fn id(kind: ObjectKind, n: u32) -> ObjectId {
    ObjectId { kind, blob: BlobId::of(&n.to_le_bytes()) }
}

/// Signs policies with `by`, and merges them directly into `all`.
fn set_policies(by: &Services, all: &[&Node], kind: ObjectKind, count: u32, copies: Option<u16>) {
    for n in 0..count {
        let wanted = copies.map(|copies| CopyRequirement::new(copies, Default::default()).expect("good"));
        let signer = &by.cluster.identity.load().signer;
        let policy = by.replication.policies.lock().set(by.cluster.id, id(kind, n), wanted, signer, now_ms());
        let policy = policy.expect("enough space");
        all.iter().for_each(|node| node.services.replication.policies.lock().merge(policy.clone()));
    }
}

#[tokio::test]
async fn more_policies_than_fit_into_a_message_converge() {
    let (nodes, _net) = cluster(2, None).await;
    let (first, second) = (&nodes[0], &nodes[1]);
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
    assert_eq!(count(first), 800, "those that were removed are removed");
}

#[tokio::test]
async fn a_member_learns_thousands_of_names_in_one_exchange() {
    let (mut nodes, _net) = cluster(2, None).await;
    let signing = nodes[0].services.cluster.identity.load_full();
    let names = 2 * velo_proto::messages::MAX_RECORDS + 500;
    for n in 0..names {
        let record = RefRecord {
            cluster: nodes[0].services.cluster.id,
            name: format!("many/{n:05}").parse().expect("a name"),
            epoch: 1,
            created_ms: 1,
            values: vec![Value { id: Some(id(ObjectKind::Blob, 1)), version: 1, written_ms: 1 }],
        };
        let current = CheckedRef { signed: signing.signer.sign(&record), record };
        nodes[0].services.names.refs().restore(RefState { current, lost: None });
    }
    let known = |node: &Node| node.services.names.refs().iter_live().count();
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(known(&nodes[1]), names);
    nodes[1].restart().await;
    assert_eq!(known(&nodes[1]), names, "from the metadata database");
    // A stored value needs a valid seal or, failing that, a valid signature.
    let entries = nodes[1].services.velod.metadata_scan(crate::metadata::REFS).await.expect("read");
    let damaged = |at: usize, change: fn(&mut Vec<u8>)| {
        let (key, mut value) = entries[at].clone();
        change(&mut value);
        (key, Some(value))
    };
    let changes = vec![
        damaged(0, |value| value.truncate(value.len() - 16)),
        damaged(1, |value| *value.last_mut().expect("bytes") ^= 1),
        damaged(2, |value| value[100] ^= 1),
    ];
    nodes[1].services.velod.metadata_put_all(crate::metadata::REFS, changes).await;
    nodes[1].restart().await;
    assert_eq!(known(&nodes[1]), names - 1, "only the record that was changed is left out");
}

/// Gives a node an expired certificate.
async fn expire(nodes: &mut [Node], at: usize) {
    let files = Paths::new(nodes[at].dir.path().to_owned());
    let key = std::fs::read_to_string(files.node_key()).expect("a key");
    let request = authority::create_csr(&key).expect("a request");
    let held = nodes[0].services.admission.authority().expect("the authority");
    let (_, ended) = held.0.issue(&request, Duration::ZERO).expect("a certificate");
    std::fs::write(files.node_certificate(), authority::pem(&ended)).expect("written");
    nodes[at].restart().await;
    nodes[at].velod.state.lock().expired = true;
}

#[tokio::test]
async fn an_expired_certificate_is_renewed_for_the_same_key() {
    let (mut nodes, _net) = cluster(4, None).await;
    for at in 1..4 {
        expire(&mut nodes, at).await;
    }
    let (authority, away) = (nodes[0].id(), &nodes[1]);
    let response =
        away.services.cluster.peers().request(authority, &PeerRequest::Clock, Duration::from_secs(1)).await;
    assert!(matches!(response, Err(PeerError::Expired(_))), "{response:?}");
    away.services.admission.renew().await.expect("renewed");
    assert!(away.services.cluster.identity.load().expires_ms > now_ms() + 29 * 24 * 3_600_000);
    assert_eq!(Identity::load(away.dir.path()).expect("good").node, away.id());
    away.velod.state.lock().expired = false;
    away.services.sync.sync_with(authority).await.expect("it takes part again");

    nodes[0].services.admission.revoke(nodes[2].id()).await.expect("revoked");
    let refused = nodes[2].services.admission.renew().await.expect_err("a revoked one gets none");
    assert!(refused.contains("revoked"), "{refused}");

    // The certificate of one node and the key of another are no proof.
    let certificate = |at: usize| Paths::new(nodes[at].dir.path().to_owned()).node_certificate();
    std::fs::copy(certificate(1), certificate(3)).expect("copied");
    let refused = nodes[3].services.admission.renew().await.expect_err("never certified");
    assert!(refused.contains("never certified"), "{refused}");
}

#[tokio::test]
async fn start_times_increase_with_any_clock() {
    let (mut nodes, _net) = cluster(1, None).await;
    let ahead = now_ms() + 3_600_000;
    crate::cluster::stamp::save(&nodes[0].services.velod, ahead).await.expect("kept");
    let mut last = ahead;
    for _ in 0..3 {
        nodes[0].restart().await;
        let (started_ms, announced_ms) =
            (nodes[0].services.cluster.started_ms, nodes[0].services.directory.index().last_ms());
        assert!(started_ms > last && announced_ms >= started_ms, "{last}, {started_ms}, {announced_ms}");
        last = started_ms;
    }
}

#[tokio::test]
async fn a_full_roster_evicts_expired_members() {
    let (nodes, _net) = cluster(2, None).await;
    let services = &nodes[0].services;
    let newcomer = nodes[1].services.cluster.own_record().expect("its record");
    services.cluster.roster().remove(&nodes[1].id());
    let own = services.cluster.roster().get(&services.node).expect("there").member.clone();
    let gone = |n: usize| {
        let mut member = own.clone();
        member.signed.signer = NodeId::from_bytes(*BlobId::of(&n.to_le_bytes()).as_bytes());
        member.record = MemberRecord { version: 1 + n as u64, left: true, authority: false, ..member.record };
        member
    };
    for n in 0..MAX_MEMBERS {
        services.cluster.roster().merge(&gone(n));
    }
    // The oldest member has signed a name, so it must stay.
    let writer = gone(0).node();
    let mut signed = own.signed.clone();
    signed.signer = writer;
    let record = RefRecord {
        cluster: services.cluster.id,
        name: "x".parse().expect("a name"),
        epoch: 1,
        created_ms: 1,
        values: vec![Value { id: Some(id(ObjectKind::Blob, 1)), version: 1, written_ms: 1 }],
    };
    services.names.refs().restore(RefState { current: CheckedRef { record, signed }, lost: None });
    assert!(!services.cluster.roster().has_capacity_for(&nodes[1].id()));
    assert_eq!(services.sync.apply_record(nodes[1].id(), SignedRecord::Member(newcomer)).await, Ok(true));
    let roster = services.cluster.roster();
    assert!(roster.get(&nodes[1].id()).is_some() && roster.get(&services.node).is_some());
    assert!(roster.get(&writer).is_some() && roster.get(&gone(1).node()).is_none());
    assert!(CheckedMember::has_expired(&gone(1), now_ms()) && !own.has_expired(now_ms()));
}

#[tokio::test]
async fn expired_members_are_deleted_and_do_not_return_from_peers() {
    let (mut nodes, _net) = cluster(2, None).await;
    let own = nodes[1].services.cluster.local_member.lock().clone().expect("its record").record;
    let absent: Vec<_> = (0..KEPT_ABSENT + 3).map(|_| super::signer()).collect();
    let records = absent
        .iter()
        .zip(1..)
        .map(|(signer, version)| signer.sign(&MemberRecord { version, left: true, ..own.clone() }));
    nodes[0].services.cluster.apply_members(records.collect()).await;
    // The oldest has signed a policy.
    let wanted = Some(CopyRequirement::new(1, Default::default()).expect("good"));
    let policy = Policies::default().set(own.cluster, id(ObjectKind::Blob, 1), wanted, &absent[0], 1);
    nodes[0].services.replication.policies.lock().merge(policy.expect("enough space"));
    let known = |node: &Node| node.services.cluster.roster().len() - 2;
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(known(&nodes[1]), KEPT_ABSENT + 3);

    nodes[0].services.cluster.expire_absent_members().await;
    assert_eq!(known(&nodes[0]), KEPT_ABSENT + 1);
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    assert_eq!(known(&nodes[0]), KEPT_ABSENT + 1, "they are not asked for");
    // A node that still has these records includes them in its response.
    nodes[0].services.sync.sync_with(nodes[1].id()).await.expect("synced");
    for node in &nodes {
        node.services.cluster.expire_absent_members().await;
    }
    nodes[0].services.sync.sync_with(nodes[1].id()).await.expect("synced");
    nodes[0].restart().await;
    assert_eq!((known(&nodes[0]), known(&nodes[1])), (KEPT_ABSENT + 1, KEPT_ABSENT + 1));
    assert!(nodes[1].services.cluster.was_member(&absent[0].public()));
}

#[tokio::test]
async fn a_member_signs_its_record_again_after_a_week() {
    let (nodes, _net) = cluster(1, None).await;
    let cluster = &nodes[0].services.cluster;
    let first = cluster.own_record();
    for (days, again) in [(6, false), (2, true)] {
        cluster.local_member.lock().as_mut().expect("its record").record.version -= days * 24 * 3_600_000;
        cluster.publish(false, false).await;
        assert_eq!(cluster.own_record() != first, again);
    }
}

#[tokio::test]
async fn a_drained_member_reports_new_copies_as_failed() {
    let (nodes, _net) = cluster(2, None).await;
    let (drained, wanted) = (&nodes[1].services, id(ObjectKind::Blob, 1));
    let here = ObjectId { kind: ObjectKind::Blob, blob: nodes[1].velod.state.lock().store(b"here") };
    for id in [wanted, here] {
        let copies = Some(CopyRequirement::new(2, Default::default()).expect("good"));
        nodes[0].services.replication.set_policy(id, copies).await.expect("set");
    }
    until("it knows the policies", || drained.replication.policies.lock().iter().count() == 2).await;
    drained.cluster.drained.store(true, Ordering::Relaxed);
    tokio::spawn(Arc::clone(&drained.replication).replication_loop());
    drained.replication.apply_order(nodes[0].id(), &[wanted, here], &[]).await;
    until("both were looked at", || {
        let keeper = drained.replication.keeper.lock();
        keeper.is_failing(&wanted) && keeper.is_kept(&here) == Some(true)
    })
    .await;
    let copies = drained.replication.copies(&[wanted, here]).await.expect("asked");
    assert!(
        matches!(copies[0], Some(CopyState { moving: false, failed: true, complete: false, .. })),
        "{copies:?}"
    );
    assert!(matches!(copies[1], Some(CopyState { complete: true, failed: false, .. })), "{copies:?}");
}

/// Starts a duplicate of a node with this uptime.
async fn start_duplicate(of: &Node, ran: Duration) -> Arc<DuplicateProber> {
    let socket = UdpSocket::bind("127.0.0.1:0").await.expect("a socket");
    let gossip = socket.local_addr().expect("its address");
    let duplicate =
        DuplicateProber::new(of.services.cluster.identity.load_full(), gossip, Instant::now() - ran);
    let duplicate = Arc::new(duplicate.expect("randomness"));
    let answering = Arc::clone(&duplicate);
    tokio::spawn(async move {
        let mut buffer = [0; 2048];
        while let Ok((len, from)) = socket.recv_from(&mut buffer).await {
            if let Some((response, _)) = answering.respond(&buffer[..len]) {
                socket.send_to(&response, from).await.expect("sent");
            }
        }
    });
    duplicate
}

#[tokio::test]
async fn the_younger_duplicate_yields() {
    let (mut nodes, _net) = cluster(2, None).await;
    // A record of this node that another process has signed, later than its own.
    let foreign_record = |node: &Node, gossip| {
        let own = node.services.cluster.local_member.lock().clone().expect("its record").record;
        let started_ms = own.started_ms + 1;
        let record = MemberRecord { version: own.version + 1000, started_ms, gossip, ..own };
        SignedRecord::Member(node.services.cluster.identity.load().signer.sign(&record))
    };
    let finder = |node: &Node| {
        let services = &node.services;
        let started = Instant::now() - Duration::from_secs(10);
        let found = DuplicateProber::new(
            services.cluster.identity.load_full(),
            services.cluster.profile.gossip,
            started,
        );
        Arc::new(found.expect("randomness"))
    };

    let newer = start_duplicate(&nodes[1], Duration::ZERO).await;
    let original = &nodes[1];
    original.services.cluster.check_for_older_duplicate(finder(original)).await.expect("nobody is older");
    let received =
        original.services.sync.apply_record(nodes[0].id(), foreign_record(original, newer.gossip())).await;
    assert_eq!(received, Ok(true));
    assert!(original.services.cluster.duplicates.has_foreign_record());
    Arc::clone(&original.services.cluster).investigate_foreign_record().await;
    let problem = original.services.cluster.duplicates.problem().expect("people are told");
    assert!(problem.contains(&newer.gossip().to_string()), "{problem}");

    let older = start_duplicate(&nodes[1], Duration::from_secs(60)).await;
    original
        .services
        .sync
        .apply_record(nodes[0].id(), foreign_record(original, older.gossip()))
        .await
        .expect("heard");
    Arc::clone(&original.services.cluster).investigate_foreign_record().await;
    let displaced = original.services.cluster.displaced().await.to_string();
    assert!(displaced.contains(&older.gossip().to_string()), "{displaced}");
    assert_eq!(original.velod.state.lock().revoked, [nodes[0].id()], "its sessions end");
    // The node does not restart while the older duplicate runs.
    nodes[1].restart().await;
    assert!(nodes[1].services.cluster.check_for_older_duplicate(finder(&nodes[1])).await.is_err());
}
