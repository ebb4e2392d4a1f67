//! Finds the nodes that must have new content of a name before its write is acknowledged.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use tokio::time::Instant;
use velo_object::{BlobId, Failure, FailureCode, NodeId};
use velo_order::Order as _;
use velo_peers::membership::Tenure;
use velo_peers::refs::RefName;
use velo_peers::replication::{Member, Members};

use super::policies::Policy;
use crate::cluster::Cluster;
use crate::peers::CALL_TIMEOUT;

/// The copies that a write of one name waits for.
#[derive(Clone)]
pub struct Quorum {
    cluster: Arc<Cluster>,
    pub(crate) name: RefName,
    ack: usize,
    /// The members on which a copy would count, the best first. The writer may be one of them.
    pub nodes: Vec<NodeId>,
}

impl Quorum {
    /// `local_bytes` is the size of the content, if this node has it.
    pub(super) fn new(
        cluster: &Arc<Cluster>,
        members: &Members,
        name: &RefName,
        policy: &Policy,
        local_bytes: Option<u64>,
    ) -> Self {
        let preferred = policy.preferred(name, members);
        let has_copy = |member: &Member| member.node == cluster.node && local_bytes.is_some();
        let mut able = Vec::from_iter(members.iter());
        able.retain(|member| members.counts(&member.node) && (member.takes_content || has_copy(member)));
        // Each name has its own order, so that the load is spread.
        let rank = |member: &Member| BlobId::of(&[name.as_str().as_bytes(), member.node.as_bytes()].concat());
        able.sort_by_cached_key(|member| {
            (!has_copy(member), !preferred.contains(&member.node), rank(member))
        });
        let mut in_zone = HashMap::<&str, usize>::new();
        let mut ranked = Vec::new();
        for member in able {
            let position = *in_zone.entry(&member.zone).and_modify(|count| *count += 1).or_default();
            // A member that announces too little space may still make room.
            let is_full = member.free_bytes <= local_bytes.unwrap_or_default();
            ranked.push((
                (!has_copy(member), is_full, !preferred.contains(&member.node), position),
                member.node,
            ));
        }
        ranked.order_by_key(|(key, _)| *key);
        let mut nodes = Vec::from_iter(ranked.into_iter().map(|(_, node)| node));
        if nodes.len() < policy.placement.ack.into() {
            // Each of them refuses unless it may stay.
            let leaving =
                members.iter().filter(|member| member.tenure == Tenure::Leaving && !member.is_short_lived);
            nodes.extend(leaving.map(|member| member.node));
        }
        Self { cluster: Arc::clone(cluster), name: name.clone(), ack: policy.placement.ack.into(), nodes }
    }

    /// Runs `copy` for as many of the nodes as are needed, and for the next one after a failure. Those that have
    /// succeeded become the first of [`Self::nodes`].
    ///
    /// # Errors
    /// Too few nodes have a copy.
    pub async fn reach<F: Future<Output = Result<(), Failure>>>(
        &mut self,
        copy: impl Fn(NodeId) -> F,
    ) -> Result<(), Failure> {
        let mut cause = format!("only {} of the nodes on which they count are up", self.nodes.len());
        let mut untried =
            if self.nodes.len() < self.ack { VecDeque::new() } else { self.nodes.clone().into() };
        let mut running = FuturesUnordered::new();
        // A session can break although its node is healthy, and a node can report the failed fetch of an earlier write.
        // So a node that fails at once is asked once more if no other is left.
        let mut interrupted = HashSet::new();
        let mut done = Vec::new();
        // Content that nobody has must not cost a timeout on each member.
        let mut without_source = 0;
        loop {
            while done.len() + running.len() < self.ack
                && without_source < self.ack.max(2)
                && let Some(node) = std::iter::from_fn(|| untried.pop_front())
                    .find(|node| self.cluster.tenure_of(node).is_up())
            {
                let copying = copy(node);
                let started = Instant::now();
                running.push(async move { (node, started, copying.await) });
            }
            match running.next().await {
                Some((node, _, Ok(()))) => done.push(node),
                Some((node, started, Err(failure))) => {
                    if matches!(failure.code, FailureCode::Unavailable | FailureCode::NotFound)
                        && started.elapsed() < CALL_TIMEOUT
                        && interrupted.insert(node)
                    {
                        untried.push_back(node);
                    } else {
                        without_source += usize::from(failure.code == FailureCode::NotFound);
                    }
                    cause = failure.message;
                }
                None => break,
            }
        }
        self.nodes.order_by_key(|node| !done.contains(node));
        if done.len() < self.ack {
            let copies = velo_object::plural::count(self.ack as u64, "copy");
            return Err(Failure::unavailable(format!(
                "a write of `{}` must wait for {copies}, but {cause}: check `velo peers`, and try again",
                self.name
            )));
        }
        Ok(())
    }
}
