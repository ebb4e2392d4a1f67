//! A cluster that is large enough for relays, sweeps and hashed summaries.

use futures_util::future::join_all;
use velo_core::directory::Purpose;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_peers::membership::Liveness;
use velo_peers::refs::{Change, RefName};
use velo_peers::replication::CopyRequirement;

use super::{Node, cluster, until};

const NODES: u16 = 40;

fn calls(node: &Node) -> u64 {
    node.services.metrics.calls_sent.get()
}

async fn holders(node: &Node, blob: BlobId) -> Vec<NodeId> {
    let mut responses = node.services.directory.search(&[blob], Purpose::List);
    let mut holders = Vec::new();
    while let Some((member, holdings)) = responses.recv().await {
        holders.extend(holdings.iter().flatten().flatten().map(|_| member));
    }
    holders
}

/// The clock stands still while any task can run, so no timeout depends on the speed of the machine.
#[tokio::test(start_paused = true)]
async fn writes_and_searches_cost_each_node_few_requests() {
    let (mut nodes, net) = cluster(NODES, None).await;
    nodes.sort_by_key(Node::id);
    for node in &nodes {
        nodes
            .iter()
            .for_each(|other| _ = node.services.cluster.roster().set_liveness(other.id(), Liveness::Alive));
    }
    let writer = &nodes[0];
    let id = ObjectId { kind: ObjectKind::Blob, blob: nodes[7].velod.state.lock().store(b"not announced") };
    let copies = |count| Some(CopyRequirement::new(count, Default::default()).expect("valid"));
    let has_policy =
        |node: &Node, count| node.services.replication.policies.lock().get(&id) == copies(count).as_ref();

    let before = calls(writer);
    writer.services.replication.policies.set(id, copies(1)).await.expect("set");
    until("all have the policy", || nodes.iter().all(|node| has_policy(node, 1))).await;
    assert!(calls(writer) - before <= 16, "{} requests", calls(writer) - before);

    let searches = |blob| join_all(nodes.iter().map(move |node| holders(node, blob)));
    let before: u64 = nodes.iter().map(calls).sum();
    assert!(searches(BlobId::of(b"nowhere")).await.iter().all(Vec::is_empty));
    let requests = nodes.iter().map(calls).sum::<u64>() - before;
    assert!(requests < u64::from(NODES * NODES / 2), "{requests} requests");
    assert_eq!(holders(writer, id.blob).await, [nodes[7].id()]);

    // The writer's successor is its first relay, and the other is the last of a group.
    let lost = [nodes[1].id(), nodes[6].id()];
    lost.iter().for_each(|node| net.cut(*node, true));
    let name: RefName = "deltas/large".parse().expect("a name");
    writer.services.replication.policies.set(id, copies(2)).await.expect("set");
    writer
        .services
        .names
        .change_ref(Change { name: name.clone(), id: Some(id), expect: None })
        .await
        .expect("written");
    let has_both = |node: &Node| has_policy(node, 2) && node.services.names.resolve_name(&name).is_some();
    until("all others have both", || nodes.iter().all(|node| has_both(node) != lost.contains(&node.id())))
        .await;

    net.cut(lost[0], false);
    nodes[1].services.sync.sync_with(writer.id()).await.expect("synced");
    assert!(has_both(&nodes[1]));
}
