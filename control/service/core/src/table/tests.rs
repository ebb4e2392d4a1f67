//! Tests of storage and exchange, with the table of rollouts in in-memory clusters.

use velo_authority::testing::signer;
use velo_peers::refs::RefName;
use velo_peers::replication::rollout::Targets;
use velo_peers::table::Record;

use super::*;
use crate::Core;
use crate::testing::{Node, cluster};

fn name(number: usize) -> RefName {
    format!("models/{number}").parse().expect("a name")
}

fn table(node: &Node<Core>) -> &ReplicatedTable<Targets> {
    &node.services.rollouts.policies.rollouts
}

fn sign(node: &Node<Core>, number: usize, version: u64, value: Option<Targets>) -> Signed {
    let cluster = &node.services.cluster;
    cluster.identity.load().signer.sign(&Record { cluster: cluster.id, key: name(number), version, value })
}

async fn stored(node: &Node<Core>) -> Vec<(Vec<u8>, Vec<u8>)> {
    node.services.velod.metadata_scan("rollouts").await.expect("scanned")
}

#[tokio::test]
async fn one_synchronisation_pulls_and_stores_several_pages() {
    let (mut nodes, _net) = cluster::<Core>(2, None).await;
    table(&nodes[0])
        .merge((0..250).map(|number| sign(&nodes[0], number, 1, Some(Targets::All))).collect())
        .await;
    nodes[1].services.sync.sync_with(nodes[0].id()).await.expect("synced");
    nodes[1].restart().await;
    assert_eq!(table(&nodes[1]).lock().iter().count(), 250);
}

#[tokio::test]
async fn each_record_of_a_batch_has_its_own_result() {
    let (nodes, _net) = cluster::<Core>(1, None).await;
    let [old, new] = [1, 2].map(|version| sign(&nodes[0], 0, version, Some(Targets::All)));
    let foreign = signer().sign(&new.decode_unverified::<Record<Targets>>().expect("a record"));
    let results = table(&nodes[0]).merge(vec![foreign, old, new.clone(), new]).await;
    assert!(matches!(results[0], Err(TableError::Rejected(RecordError::UnknownSigner(_)))), "{results:?}");
    assert!(matches!(results[1..], [Ok(false), Ok(true), Ok(false)]), "{results:?}");
}

#[tokio::test]
async fn concurrent_writes_of_one_key_all_take_effect() {
    let (nodes, _net) = cluster::<Core>(1, None).await;
    let writes = (0..20).map(|_| table(&nodes[0]).set(name(0), Some(Targets::All)));
    futures_util::future::try_join_all(writes).await.expect("set");
    assert_eq!(table(&nodes[0]).lock().change_count(), 20);
}

#[tokio::test]
async fn records_of_release_0_15_0_load_and_expire() {
    let (mut nodes, _net) = cluster::<Core>(1, None).await;
    let encode = |number, value| postcard::to_vec(&sign(&nodes[0], number, 1, value)).expect("plain data");
    let mut damaged = encode(2, Some(Targets::All));
    *damaged.last_mut().expect("a signature") ^= 1;
    for (key, value) in
        [(b"models/0", encode(0, Some(Targets::All))), (b"models/1", encode(1, None)), (b"models/2", damaged)]
    {
        nodes[0].services.velod.metadata_put("rollouts", key, Some(value)).await.expect("stored");
    }
    nodes[0].restart().await;
    assert!(table(&nodes[0]).lock().iter().eq([(&name(0), &Targets::All, 1)]));
    nodes[0].services.sync.expire_tables().await;
    let keys: Vec<_> = stored(&nodes[0]).await.into_iter().map(|(key, _)| key).collect();
    assert_eq!(keys, [b"models/0", b"models/2"]);
}

#[tokio::test]
async fn the_decoder_of_release_0_15_0_reads_a_stored_record() {
    let (nodes, _net) = cluster::<Core>(1, None).await;
    let signed = sign(&nodes[0], 0, 1, Some(Targets::All));
    table(&nodes[0]).merge(vec![signed.clone()]).await;
    let (key, value) = stored(&nodes[0]).await.remove(0);
    assert_eq!(key, b"models/0");
    assert_eq!(postcard::from_bytes(&value), Ok(signed));
}
