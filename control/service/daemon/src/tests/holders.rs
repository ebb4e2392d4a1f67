//! Several nodes hold the cluster's authority.

use std::time::Duration;

use velo_config::Paths;
use velo_peers::membership::GossipKey;
use velo_peers::messages::{PeerRequest, SignedRecord};

use super::{Node, cluster, join, until};

/// Synchronises all pairs of nodes.
async fn sync_all(nodes: &[Node]) {
    for one in nodes {
        for other in nodes.iter().filter(|other| other.id() != one.id()) {
            let _ = one.services.sync.sync_with(other.id()).await;
        }
    }
}

#[tokio::test]
async fn a_second_authority_holder_can_admit_renew_and_revoke() {
    let (mut nodes, net) = cluster(4, None).await;
    let error =
        nodes[1].services.admission.add_holder(nodes[2].id()).await.expect_err("the caller is not a holder");
    assert!(error.to_string().contains("run this on n0"), "{error}");
    let error = nodes[0].services.admission.release_authority().await.expect_err("the last holder");
    assert!(error.to_string().contains("velo cluster authority add"), "{error}");

    nodes[0].services.admission.add_holder(nodes[1].id()).await.expect("accepted");
    nodes[0].services.admission.add_holder(nodes[1].id()).await.expect("adding is idempotent");
    sync_all(&nodes).await;
    let holders = |node: &Node| {
        let roster = node.services.cluster.roster();
        roster.authority_holders().map(|entry| entry.member.record.name.clone()).collect::<Vec<_>>()
    };
    for node in &nodes {
        let mut holders = holders(node);
        holders.sort();
        assert_eq!(holders, ["n0", "n1"]);
    }

    // The first holder fails, and the second restarts.
    net.cut(nodes[0].id(), true);
    nodes[1].restart().await;
    let second = &nodes[1].services;
    let token = second.admission.create_token(1, Duration::from_secs(60)).expect("a token");
    join(second, &tempfile::tempdir().expect("a directory"), token.secret).await.expect("joined");
    nodes[3].services.admission.renew().await.expect("renewed by the second holder");
    second.admission.revoke(nodes[2].id()).await.expect("revoked");
    assert!(nodes[3].services.cluster.is_revoked(&nodes[2].id()));

    // The first holder returns, and the second releases the authority.
    net.cut(nodes[0].id(), false);
    sync_all(&nodes).await;
    let alive = velo_peers::membership::Liveness::Alive;
    nodes[1].services.cluster.roster().set_liveness(nodes[0].id(), alive);
    nodes[1].services.admission.release_authority().await.expect("released");
    assert!(!Paths::new(nodes[1].dir.path().to_owned()).authority_key().exists());
    assert!(nodes[1].services.admission.revoke(nodes[3].id()).await.is_err());
    sync_all(&nodes).await;
    assert_eq!(holders(&nodes[3]), ["n0"]);
}

#[tokio::test]
async fn revocations_on_both_sides_of_a_partition_are_merged() {
    for lead in 0..3 {
        merge_revocations_with_epochs_apart(lead).await;
    }
}

/// Revokes a node on each side of a partition. The keys of the holder that does not merge are `lead` epochs ahead, so
/// the key of the merged list has a higher, the same or a lower epoch than its own.
async fn merge_revocations_with_epochs_apart(lead: u32) {
    let (nodes, net) = cluster(6, None).await;
    nodes[0].services.admission.add_holder(nodes[1].id()).await.expect("accepted");
    sync_all(&nodes).await;
    let first = &nodes[0];
    let second = &nodes[1];
    let revoked = [nodes[2].id(), nodes[3].id()];
    // Epochs in the future do not follow the clock.
    let future = velo_authority::next_epoch(None, velo_runtime::now_ms()) + 10_000;
    for (holder, epoch) in [(first, future + lead), (second, future)] {
        let authority = velo_authority::Authority::open(holder.dir.path()).expect("the authority");
        let key = authority.signer().sign(&authority.gossip_key(epoch, &[], 0));
        let push = PeerRequest::Push(vec![SignedRecord::GossipKey(key)]);
        let peers = nodes[4].services.cluster.peers();
        peers.request(holder.id(), &push, Duration::from_secs(60)).await.expect("delivered");
    }
    // Partition the cluster so that each holder reaches a different ordinary member.
    for isolated in [first, &nodes[4]] {
        net.cut(isolated.id(), true);
    }
    second.services.admission.revoke(revoked[0]).await.expect("revoked");
    for (node, isolated) in [(first, false), (&nodes[4], false), (second, true), (&nodes[5], true)] {
        net.cut(node.id(), isolated);
    }
    first.services.admission.revoke(revoked[1]).await.expect("revoked");
    assert!(
        !first.services.cluster.is_revoked(&revoked[0]) && !second.services.cluster.is_revoked(&revoked[1])
    );

    // Two ordinary members synchronise first and detect the divergence. A holder then merges the lists.
    let one = &nodes[4];
    let other = &nodes[5];
    net.cut(other.id(), false);
    sync_all(&nodes[4..]).await;
    assert!(
        one.services.cluster.revocations().diverged().is_some()
            || other.services.cluster.revocations().diverged().is_some()
    );
    net.cut(second.id(), false);
    net.cut(first.id(), true);
    for node in [second, one, other] {
        node.start_loops(&["authority"]).await;
    }
    until("the second holder has merged the lists", || {
        let revocations = second.services.cluster.revocations();
        revocations.contains(&revoked[1]) && revocations.diverged().is_none()
    })
    .await;
    net.cut(first.id(), false);
    first.services.sync.sync_with(second.id()).await.expect("synchronised");
    first.start_loops(&["authority"]).await;
    let members = [first, second, one, other];
    let key = |node: &Node| {
        let signed = node.services.cluster.keyring.lock().signed().cloned().expect("a key");
        let key = signed.open::<GossipKey>().expect("signed");
        (key.epoch, key.key, key.revoked_serial)
    };
    let mut converged = false;
    for _ in 0..600 {
        sync_all(&nodes).await;
        let serial = first.services.cluster.revocations().serial();
        converged = members.iter().all(|node| {
            let revocations = node.services.cluster.revocations();
            revoked.iter().all(|revoked| revocations.contains(revoked))
                && revocations.diverged().is_none()
                && revocations.serial() == serial
                && key(node) == key(first)
                && key(node).2 == serial
        });
        if converged {
            break;
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    assert!(converged, "revocation lists and gossip keys should converge");
}

#[tokio::test]
async fn a_large_token_survives_its_maker_and_admits_no_more_than_its_uses() {
    let (nodes, net) = cluster(3, None).await;
    let admits = async |at: usize, secret| {
        join(&nodes[at].services, &tempfile::tempdir().unwrap(), secret).await.is_ok()
    };
    let create = || nodes[0].services.admission.create_token(22, Duration::from_mins(10)).unwrap().secret;
    let spent = create();
    let surviving = create();
    nodes[0].services.admission.add_holder(nodes[1].id()).await.expect("accepted");
    sync_all(&nodes).await;
    nodes[0].services.admission.share_tokens().await;
    for number in 0..25 {
        assert_eq!(admits(if number < 15 { 1 } else { number % 3 }, spent).await, number < 22, "{number}");
    }
    net.cut(nodes[0].id(), true);
    assert!(admits(1, surviving).await && admits(2, surviving).await);
}
