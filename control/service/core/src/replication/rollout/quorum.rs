//! Finds the nodes that must have new content of a name before its write is acknowledged.

use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use velo_object::{BlobId, Failure, NodeId};
use velo_peers::refs::RefName;
use velo_runtime::boxed;

use super::Rollouts;

/// Number of nodes that may fail before a write gives up.
const MAX_FAILURES: usize = 8;
/// Maximum wait for a target that has the content to pin it as the new version.
const PIN_TIMEOUT: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(25);

/// The copies that a write of one name waits for.
#[derive(Debug, Clone)]
pub struct Quorum {
    name: RefName,
    /// The number of copies, including the writer's.
    ack: usize,
    /// The other targets that are up.
    pub targets: Vec<NodeId>,
    /// The other members that are up and take copies.
    pub spares: Vec<NodeId>,
}

impl Quorum {
    /// Runs `copy` for as many of the nodes as are needed, and for the next one after a failure. Returns those that
    /// have succeeded.
    ///
    /// # Errors
    /// Too few nodes have a copy.
    pub async fn reach<F: Future<Output = Result<(), Failure>>>(
        &self,
        has_local_copy: bool,
        nodes: Vec<NodeId>,
        copy: impl Fn(NodeId) -> F,
    ) -> Result<Vec<NodeId>, Failure> {
        let needed = self.ack - usize::from(has_local_copy);
        let mut cause =
            format!("only {} of the nodes that take them are up", nodes.len() + usize::from(has_local_copy));
        let usable = if nodes.len() < needed { 0 } else { needed + MAX_FAILURES };
        let start = |node| {
            let copying = copy(node);
            async move { copying.await.map(|()| node) }
        };
        let (mut nodes, mut done) = (nodes.into_iter().take(usable), Vec::new());
        let mut running: FuturesUnordered<_> = nodes.by_ref().take(needed).map(&start).collect();
        while let Some(result) = running.next().await {
            match result {
                Ok(node) => done.push(node),
                Err(error) => {
                    cause = error.message;
                    running.extend(nodes.next().map(&start));
                }
            }
        }
        if done.len() < needed {
            let (name, ack) = (&self.name, self.ack);
            return Err(Failure::unavailable(format!(
                "a write of `{name}` must wait for {ack} copies, but {cause}: check `velo peers`, and try again"
            )));
        }
        Ok(done)
    }
}

impl Rollouts {
    /// Returns the copies that a write of a name waits for, if its policy demands any.
    pub fn quorum(&self, name: &RefName) -> Option<Quorum> {
        let policy = self.policies.of(name).filter(|policy| policy.placement.ack > 1)?;
        let chosen = self.members.candidates().choose(name, &policy);
        let cluster = &self.members.cluster;
        let mut nodes: Vec<NodeId> =
            cluster.downloading_members().into_iter().map(|(node, _)| node).collect();
        nodes.retain(|node| cluster.takes_content(node));
        // Each name has its own order, so that the load is spread. A spot instance is the last resort.
        nodes.sort_by_cached_key(|node| {
            let is_ephemeral =
                cluster.roster().get(node).is_some_and(|entry| entry.member.record.is_ephemeral());
            (is_ephemeral, BlobId::of(&[name.as_str().as_bytes(), node.as_bytes()].concat()))
        });
        let (targets, spares) = nodes.into_iter().partition(|node| chosen.contains(node));
        Some(Quorum { name: name.clone(), ack: policy.placement.ack.into(), targets, spares })
    }

    /// Waits until these targets have stored and pinned a version of a name, or a later one.
    ///
    /// # Errors
    /// Too few nodes have a copy.
    #[boxed]
    pub async fn wait_until_pinned(
        &self,
        name: &RefName,
        version: u64,
        nodes: &[NodeId],
    ) -> Result<(), Failure> {
        let wait = |node: NodeId| async move {
            let poll = async {
                loop {
                    let state = self.members.query(node, name).await.filter(|state| state.is_pinned);
                    if state.and_then(|state| state.complete).is_some_and(|pinned| pinned.version >= version)
                    {
                        return;
                    }
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
            };
            tokio::time::timeout(PIN_TIMEOUT, poll).await.map_err(|_| {
                let node = self.members.cluster.describe(&node);
                Failure::unavailable(format!("`{name}` has its new version, but node {node} has not confirmed its copy: see `velo replicate status {name}`"))
            })
        };
        try_join_all(nodes.iter().copied().map(wait)).await.map(drop)
    }
}
