//! Has the voters choose this node as the primary, and finds the update from which it must continue.
//!
//! The voters give each election a higher epoch. A read quorum of the recorded replicas then learns that epoch, so the
//! old primary gets no further push acknowledged. The newest of their logs has all acknowledged pushes.

use std::sync::Arc;

use velo_core::cluster::Cluster;
use velo_git::Rank;
use velo_object::{BlobId, NodeId};

use super::error::RepositoryError;
use super::heads::{Head, Heads};
use super::registry::LocalRepository;
use super::replicas::ReplicaStore;
use super::survey::{Responses, Survey};

/// The conditions under which this node may take over.
#[derive(Default)]
pub(super) struct Mandate {
    /// The epoch, if the voters have chosen it.
    pub(super) epoch: Option<u64>,
    /// The update that the local copy must reach.
    pub(super) required: Rank,
    /// A node that is ahead of this one, and its last update.
    pub(super) newer: Option<(NodeId, BlobId)>,
}

/// Runs elections. The caller holds the lock of the term.
pub(super) struct Elections {
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    pub(super) replicas: Arc<ReplicaStore>,
    pub(super) survey: Arc<Survey>,
}

impl Elections {
    /// Returns whether the voters choose after a failure. Otherwise etcd does, or it is a mirror, whose two primaries
    /// would only fetch the same refs twice.
    pub(super) fn has_voters(&self, repository: &LocalRepository) -> bool {
        self.heads.etcd().is_none() && !repository.name.is_mirror()
    }

    /// Returns whether each change of the primary needs the voters and a read quorum.
    pub(super) fn needs_quorum(&self, repository: &LocalRepository) -> bool {
        self.has_voters(repository)
            && (repository.needs_quorum() || self.heads.term(&repository.name).0.replicas.is_some())
    }

    /// Elects this node as the successor of the primary of `head`.
    pub(super) async fn run(
        &self,
        repository: &LocalRepository,
        head: Head,
    ) -> Result<Mandate, RepositoryError> {
        let name = &repository.name;
        let (term, version) = self.heads.term(name);
        let next = term.successor(head.epoch, self.cluster.node);
        if !self.needs_quorum(repository) {
            self.heads.decide_term(name, next, version).await?;
            return Ok(Mandate { epoch: Some(next.epoch), ..Mandate::default() });
        }
        let set = &self.replicas.resolve(repository, head.primary, term.replicas).await?.current;
        let ask = |nodes, epoch| async move {
            let mut responses = self.survey.catch_up(name, nodes, epoch).await?;
            if self.heads.get(name)?.epoch != head.epoch {
                return Err(RepositoryError::HandoverInProgress(name.clone()));
            }
            responses.retain(|_, progress| progress.applied.is_some() && progress.term_epoch >= epoch);
            // Each acknowledged push has passed through the primary.
            let has_primary = !term.replaces(head.epoch, head.primary)
                && responses.get(&head.primary).is_some_and(|progress| progress.is_confirmed_primary);
            let responds = |node| responses.contains_key(&node);
            if has_primary || set.has_read_quorum(responds) {
                Ok(responses)
            } else {
                Err(self.replicas.no_quorum(name, set, responds))
            }
        };
        // An election that cannot succeed must not stop a primary on the other side of a partition.
        let responses = ask(set.nodes().chain([head.primary]).collect(), 0).await?;
        self.heads.decide_term(name, next, version).await?;
        let responses = ask(responses.into_keys().collect(), next.epoch).await?;
        Ok(Mandate { epoch: Some(next.epoch), ..self.newest(repository, &responses)? })
    }

    /// Returns the mandate of a forced takeover, and the nodes that may have later pushes.
    pub(super) async fn force(
        &self,
        repository: &LocalRepository,
        head: Head,
    ) -> Result<(Mandate, Vec<NodeId>), RepositoryError> {
        let name = &repository.name;
        let responses =
            self.survey.catch_up(name, self.cluster.reachable_members(), 0).await.unwrap_or_default();
        let mut silent = self.replicas.cached(name).unwrap_or_default().nodes();
        silent.retain(|node| responses.get(node).is_none_or(|progress| progress.applied.is_none()));
        silent.insert(head.primary);
        silent.remove(&self.cluster.node);
        Ok((self.newest(repository, &responses)?, Vec::from_iter(silent)))
    }

    fn newest(
        &self,
        repository: &LocalRepository,
        responses: &Responses,
    ) -> Result<Mandate, RepositoryError> {
        let head = self.heads.get(&repository.name)?;
        let own = repository.recent.borrow().last().map(|(rank, _)| rank);
        let newest = responses.iter().max_by_key(|(_, progress)| (progress.applied, progress.applied_id));
        Ok(Mandate {
            epoch: None,
            required: newest.and_then(|(_, progress)| progress.applied).unwrap_or_default(),
            newer: newest
                .filter(|(_, progress)| progress.applied > own)
                .map(|(node, progress)| (*node, progress.applied_id.unwrap_or(head.id))),
        })
    }
}
