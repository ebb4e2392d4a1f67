//! On the way to a deletion, neither an error nor an absent member counts as an answer.

use std::sync::Arc;

use futures_util::future::join;
use velo_core::retention::PurgeSubject;
use velo_core::velod::fake::Net;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_peers::membership::{Departure, Liveness, MemberRecord, Role};

use super::{Node, cluster};

fn table() -> BlobId {
    BlobId::of(b"a table that no node has")
}

fn software(role: Role, departure: Departure) -> String {
    MemberRecord::software_text(env!("CARGO_PKG_VERSION"), role, departure)
}

async fn confirms_loss(node: &Node) -> bool {
    node.services.retention.locator.all_lack_table(table()).await
}

/// Starts two nodes, of which the first confirms the loss.
async fn pair() -> (Vec<Node>, Arc<Net>) {
    let (nodes, net) = cluster(2, None).await;
    nodes[0].set_liveness(&nodes[1], Liveness::Alive);
    assert!(confirms_loss(&nodes[0]).await);
    (nodes, net)
}

#[tokio::test]
async fn a_member_that_is_cut_off_may_have_a_table_until_it_is_revoked() {
    for role in [Role::Permanent, Role::Ephemeral, Role::EphemeralSigner] {
        let (nodes, net) = pair().await;
        nodes[0].learn_record(&nodes[1], software(role, Departure::None), false).await;
        net.cut(nodes[1].id(), true);
        for liveness in [Liveness::Alive, Liveness::Down] {
            nodes[0].set_liveness(&nodes[1], liveness);
            assert!(!confirms_loss(&nodes[0]).await, "{role:?}, {liveness:?}");
        }
        nodes[0].services.admission.revoke(nodes[1].id()).await.expect("revoked");
        assert!(confirms_loss(&nodes[0]).await, "{role:?}");
    }
}

#[tokio::test]
async fn a_member_that_goes_down_during_the_check_may_have_a_table() {
    let (nodes, net) = pair().await;
    net.cut(nodes[1].id(), true);
    // The second future runs when the check first waits, which is for its own store.
    let mark_down = async { nodes[0].set_liveness(&nodes[1], Liveness::Down) };
    let (is_lost, ()) = join(confirms_loss(&nodes[0]), mark_down).await;
    assert!(!is_lost);
}

#[tokio::test]
async fn a_stopped_member_may_have_a_table_until_it_has_handed_everything_over() {
    let (nodes, net) = pair().await;
    net.cut(nodes[1].id(), true);
    nodes[0].set_liveness(&nodes[1], Liveness::Down);
    for (role, departure, is_lost) in [
        (Role::Permanent, Departure::None, false),
        (Role::Permanent, Departure::Moving, false),
        (Role::Permanent, Departure::Finished, true),
        (Role::Ephemeral, Departure::None, true),
    ] {
        nodes[0].learn_record(&nodes[1], software(role, departure), true).await;
        assert_eq!(confirms_loss(&nodes[0]).await, is_lost, "{role:?}, {departure:?}");
    }
}

#[tokio::test]
async fn a_failed_disk_of_either_node_may_have_a_table() {
    let (nodes, _net) = pair().await;
    for node in &nodes {
        for has_failed in [true, false] {
            node.velod.state.lock().set_disk_failed(has_failed);
            assert_eq!(confirms_loss(&nodes[0]).await, !has_failed);
        }
    }
}

#[tokio::test]
async fn a_failed_read_on_either_node_confirms_no_loss() {
    let (nodes, _net) = pair().await;
    for node in &nodes {
        node.velod.state.lock().fails_reads = true;
        assert!(!confirms_loss(&nodes[0]).await, "the store fails");
        node.velod.state.lock().fails_reads = false;
        node.velod.state.lock().blobs.insert(table(), b"damaged".to_vec());
        assert!(!confirms_loss(&nodes[0]).await, "the table cannot be parsed");
        node.velod.state.lock().blobs.remove(&table());
        assert!(confirms_loss(&nodes[0]).await);
    }
}

#[tokio::test]
async fn a_member_of_0_17_confirms_no_loss_until_its_upgrade() {
    let (nodes, _net) = pair().await;
    nodes[0].learn_record(&nodes[1], "0.17.0".to_owned(), false).await;
    assert!(!confirms_loss(&nodes[0]).await);
    nodes[0].learn_record(&nodes[1], software(Role::Permanent, Departure::None), false).await;
    assert!(confirms_loss(&nodes[0]).await);
}

#[tokio::test]
async fn a_purge_takes_the_listed_versions_that_no_node_finds() {
    let (nodes, _net) = cluster(1, None).await;
    let id = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"only the backup lists it") };
    let subject = PurgeSubject::Name("saved".parse().expect("a name"), vec![id]);
    let plan = nodes[0].services.retention.purges.plan("saved", subject, None, true).await.expect("a plan");
    assert_eq!(Vec::from_iter(plan.ids), [id]);
}
