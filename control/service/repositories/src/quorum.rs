//! The primary's part of `ack quorum`: confirms its log after a start, and has the voters record its replicas.
//!
//! A set changes in two decisions. After the first, pushes need both sets. The second drops the old one, once the new
//! one has the whole log. So a primary that has missed the result of a decision still uses a safe set.

use std::sync::Arc;

use velo_git::{ReplicaSet, Replicas, Term};
use velo_object::NodeId;

use super::acknowledgement::Acknowledgements;
use super::error::RepositoryError;
use super::heads::{Head, Heads};
use super::primary::Primary;
use super::registry::LocalRepository;
use super::replicas::ReplicaStore;
use super::survey::Survey;

/// Maintains the terms of this node's repositories.
pub(super) struct Quorums {
    pub(super) node: NodeId,
    pub(super) heads: Arc<Heads>,
    pub(super) replicas: Arc<ReplicaStore>,
    pub(super) survey: Arc<Survey>,
    pub(super) primary: Arc<Primary>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
}

impl Quorums {
    /// Makes sure once after a start that no replica has a later update. The node may have been restored from a
    /// snapshot, and would then fork its log.
    pub(super) async fn confirm(&self, repository: &LocalRepository) -> Result<(), RepositoryError> {
        if repository.state.lock().is_confirmed || !repository.needs_quorum() {
            return Ok(());
        }
        let name = &repository.name;
        let mut asked = None;
        // A replica may know a later set. etcd needs no quorum, because it has the last update.
        while self.heads.etcd().is_none()
            && let (term, _) = self.heads.term(name)
            && asked.replace(term) != Some(term)
        {
            let set = self.replicas.resolve(repository, self.node, term.replicas).await?.current;
            let responses = self.survey.catch_up(name, set.nodes().collect(), 0).await?;
            self.heads.head_as_primary(name)?;
            let responds = |node| responses.contains_key(&node);
            if !set.has_read_quorum(responds) && !set.has_write_quorum(responds) {
                return Err(self.replicas.no_quorum(name, &set, responds));
            }
        }
        let mut log = repository.log.lock().await;
        self.primary.follower.ensure_loaded(repository, &mut log, self.heads.head_as_primary(name)?).await?;
        repository.state.lock().is_confirmed = true;
        Ok(())
    }

    /// Returns whether an election has ended this primary's epoch, and has not produced another primary.
    pub(super) fn is_replaced(&self, repository: &LocalRepository, head: Head) -> bool {
        self.heads.etcd().is_none() && self.heads.term(&repository.name).0.replaces(head.epoch, head.primary)
    }

    /// Returns the replicas that must acknowledge a push. A primary without a term gets one first.
    pub(super) async fn recorded(&self, repository: &LocalRepository) -> Result<Replicas, RepositoryError> {
        let name = &repository.name;
        let mut lock = None;
        loop {
            let head = self.heads.head_as_primary(name)?;
            let (term, version) = self.heads.term(name);
            if self.is_replaced(repository, head) {
                return Err(RepositoryError::HandoverInProgress(name.clone()));
            }
            let replicas = self.replicas.resolve(repository, self.node, term.replicas).await?;
            if term.replicas.is_some() && (term.epoch == head.epoch || self.heads.etcd().is_some()) {
                return Ok(replicas);
            }
            if lock.is_none() {
                lock = Some(repository.term_lock.lock().await);
                continue;
            }
            let id = match term.replicas {
                Some(id) => id,
                None => self.replicas.distribute(name, &replicas).await?,
            };
            self.heads.decide_term(name, Term::new(head.epoch, self.node, Some(id)), version).await?;
        }
    }

    /// Returns the set that should follow `current`. A node enters only if `may_enter` accepts it.
    fn wanted(
        &self,
        repository: &LocalRepository,
        current: &ReplicaSet,
        may_enter: impl Fn(NodeId) -> bool,
    ) -> ReplicaSet {
        let mut candidates = self.replicas.candidates(repository, self.node, current);
        candidates.retain(|candidate| current.contains(candidate.node) || may_enter(candidate.node));
        current.revised(candidates, self.node)
    }

    /// Returns whether [`Self::review`] may have work.
    pub(super) fn needs_review(&self, repository: &LocalRepository, head: Head) -> bool {
        let (term, _) = self.heads.term(&repository.name);
        if !repository.needs_quorum() {
            return term.replicas.is_some()
                && repository.state.lock().acknowledgement.is_some()
                && !self.is_replaced(repository, head);
        }
        let is_current = |replicas: Replicas| {
            replicas == self.wanted(repository, &replicas.current, |node| self.heads.is_up(node)).into()
        };
        let has_term = self.heads.etcd().is_some() || term.epoch == head.epoch && term.is_of(self.node);
        let is_confirmed = repository.state.lock().is_confirmed;
        !(is_confirmed && has_term && self.replicas.cached(&repository.name).is_some_and(is_current))
    }

    /// Records the members that have got a copy, and drops those that leave or were revoked.
    pub(super) async fn review(&self, repository: &LocalRepository) -> Result<(), RepositoryError> {
        let name = &repository.name;
        if repository.needs_quorum() {
            self.confirm(repository).await?;
            self.recorded(repository).await?;
        }
        let _lock = repository.term_lock.lock().await;
        let head = self.heads.head_as_primary(name)?;
        let (term, mut version) = self.heads.term(name);
        let Some(id) = term.replicas.filter(|_| !self.is_replaced(repository, head)) else { return Ok(()) };
        let term = |replicas| Term::new(head.epoch, self.node, replicas);
        if !repository.needs_quorum() {
            // The lock keeps the level from changing back meanwhile.
            return self.heads.decide_term(name, term(None), version).await;
        }
        let Replicas { current, next } = self.replicas.get(id).await?;
        let mut others = Vec::from_iter(
            self.replicas
                .candidates(repository, self.node, &current)
                .into_iter()
                .map(|candidate| candidate.node),
        );
        others.retain(|node| !current.contains(*node));
        let responses = self.survey.catch_up(name, others, 0).await?;
        let wanted = self.wanted(repository, &current, |node| {
            responses.get(&node).is_some_and(|progress| progress.applied.is_some())
        });
        let mut is_joint = next.is_some();
        let mut filled = Ok(());
        if wanted != current {
            // Pushes would wait for a new set that does not respond.
            filled = self.fill(repository, &wanted).await;
            if filled.is_ok() {
                let both = Replicas { current: current.clone(), next: Some(wanted.clone()) };
                self.heads
                    .decide_term(name, term(Some(self.replicas.distribute(name, &both).await?)), version)
                    .await?;
                version += 1;
                is_joint = true;
                filled = self.fill(repository, &wanted).await;
            }
        }
        if is_joint {
            let set = if filled.is_ok() { wanted } else { current };
            let nodes = self.heads.list_nodes(set.nodes());
            self.heads
                .decide_term(name, term(Some(self.replicas.distribute(name, &set.into()).await?)), version)
                .await?;
            tracing::info!(repository = %name, nodes, "recorded the replicas of a repository");
        }
        filled
    }

    /// Waits until a write quorum of a set has the log as it is now.
    async fn fill(&self, repository: &LocalRepository, set: &ReplicaSet) -> Result<(), RepositoryError> {
        let last = self.primary.own_update(repository, &mut *repository.log.lock().await).await?;
        self.acknowledgements.wait_for_quorum(&last, &set.clone().into()).await
    }
}
