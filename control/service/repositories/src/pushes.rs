//! Pushes that complete only when other nodes have them (`--ack`).
//!
//! Such a push is logged before Git changes a ref. If too few replicas acknowledge it in time, it is refused and the
//! next update reverts it. With etcd, all pushes are logged ahead in this way.

use std::sync::Arc;

use velo_git::{Acknowledgement, Oid, RefChange, RepositoryName};
use velo_object::{BlobId, Failure, NodeId};
use velo_order::Order as _;
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};

use super::acknowledgement::Acknowledgements;
use super::client::{Client, LOG_WRITE_TIMEOUT};
use super::error::RepositoryError;
use super::heads::Heads;
use super::primary::{Primary, UpdateDraft};
use super::quorum::Quorums;
use super::registry::{LocalRepository, Registry};
use super::replica::Follower;

/// Admits pushes on the primary, and logs them ahead of Git.
pub(super) struct Pushes {
    pub(super) node: NodeId,
    pub(super) heads: Arc<Heads>,
    pub(super) registry: Arc<Registry>,
    pub(super) client: Arc<Client>,
    pub(super) follower: Arc<Follower>,
    pub(super) primary: Arc<Primary>,
    pub(super) acknowledgements: Arc<Acknowledgements>,
    pub(super) quorums: Arc<Quorums>,
}

impl Pushes {
    /// Fails if the repository cannot take a push now. Returns whether the push is logged before Git applies it.
    pub(super) async fn admit(&self, repository: &LocalRepository) -> Result<bool, RepositoryError> {
        let is_loaded = repository.state.lock().acknowledgement.is_some();
        // Without a stamp, only a comparison shows a restore.
        if repository.needs_quorum() {
            let mut state = repository.state.lock();
            state.is_compared &= state.stamp.is_some();
        }
        if !is_loaded || !repository.is_untouched() {
            let mut log = repository.log.lock().await;
            self.follower
                .ensure_loaded(repository, &mut log, self.heads.head_as_primary(&repository.name)?)
                .await?;
            self.follower.repairs.check(repository, &log).await?;
        }
        if repository.needs_quorum() {
            self.quorums.confirm(repository).await?;
            self.quorums.recorded(repository).await?;
        }
        Ok(self.heads.etcd().is_some()
            || repository.state.lock().acknowledgement != Some(Acknowledgement::Local))
    }

    /// Logs changes that Git is about to make, and waits for the required acknowledgements. `from` is a
    /// node that has their objects already.
    pub(super) async fn log_ahead(
        &self,
        repository: &Arc<LocalRepository>,
        changes: &[(String, Option<Oid>, Option<Oid>)],
        from: Option<NodeId>,
    ) -> Result<(), RepositoryError> {
        let mut log = repository.log.lock().await;
        let head = self.heads.head_as_primary(&repository.name)?;
        self.follower.ensure_loaded(repository, &mut log, head).await?;
        self.primary.log_rules(repository, &mut log, false).await?;
        let change = |(name, _, new): &(String, Option<Oid>, Option<Oid>)| RefChange {
            name: name.clone(),
            old: log.refs.get(name).copied(),
            new: *new,
        };
        let mut changes: Vec<RefChange> =
            changes.iter().map(change).filter(|change| change.old != change.new).collect();
        changes.order_by(|one, other| one.name.cmp(&other.name));
        if !changes.is_empty() {
            let head_target = log.last.as_ref().expect("the log is loaded").update.head.clone();
            self.primary.append_changes(repository, &mut log, changes, head_target).await?;
        }
        let last = self.primary.own_update(repository, &mut log).await?;
        drop(log);
        match last.update.acknowledgement {
            Acknowledgement::Local => Ok(()),
            Acknowledgement::Zone => self.acknowledgements.wait_for_zone(&last, from).await,
            // The replicas are read after the append, so a change of them that this misses covers the update.
            Acknowledgement::Quorum => {
                let result = self
                    .acknowledgements
                    .wait_for_quorum(&last, &self.quorums.recorded(repository).await?)
                    .await;
                let refusal = result
                    .as_ref()
                    .err()
                    .filter(|error| matches!(error, RepositoryError::Unacknowledged { .. }));
                repository.state.lock().refusal =
                    refusal.map(|error| (std::time::Instant::now(), error.to_string()));
                result
            }
        }
    }

    /// Returns the head after logging the pushes that have succeeded. Without `--ack`, Git does not wait for the log.
    pub(super) async fn log_here(&self, name: &RepositoryName) -> Result<BlobId, RepositoryError> {
        let has_pushes =
            |repository: &Arc<LocalRepository>| !repository.intents.lock().committed().is_empty();
        if let Some(repository) = self.registry.find(name).filter(has_pushes) {
            self.primary.log_changes(&repository, false).await?;
        }
        Ok(self.heads.get(name)?.id)
    }

    /// Like [`Self::log_here`], on the primary. Does nothing if that is down, or runs release 0.17.0.
    pub(super) async fn log_on_primary(&self, name: &RepositoryName) -> Result<(), RepositoryError> {
        let primary = self.heads.get(name)?.primary;
        if primary == self.node {
            return self.log_here(name).await.map(drop);
        }
        if !self.heads.is_up(primary) || !self.heads.shares_rules(primary) {
            return Ok(());
        }
        match self.ask_primary(name, primary, RepositoryRequest::LogPushes(name.clone())).await? {
            RepositoryResponse::Head(last) => self.heads.wait_for(name, last, primary).await,
            _ => Err(RepositoryError::Refused("the primary has sent an unexpected response".to_owned())),
        }
    }

    async fn ask_primary(
        &self,
        name: &RepositoryName,
        primary: NodeId,
        request: RepositoryRequest,
    ) -> Result<RepositoryResponse, RepositoryError> {
        let missing = |failure: Failure| RepositoryError::Missing {
            name: name.clone(),
            what: "the confirmation of the primary".to_owned(),
            reason: failure.message,
        };
        self.client.request(primary, request, LOG_WRITE_TIMEOUT).await.map_err(missing)
    }

    /// Sets the acknowledgement level. A replica forwards the request to the primary, which logs it.
    pub(super) async fn set_acknowledgement(
        &self,
        name: &RepositoryName,
        level: Acknowledgement,
    ) -> Result<(), RepositoryError> {
        let head = self.heads.get(name)?;
        if head.primary != self.node {
            let request = RepositoryRequest::SetAcknowledgement(name.clone(), level);
            return self.ask_primary(name, head.primary, request).await.map(drop);
        }
        let repository = self.registry.get_or_insert(name);
        let _term =
            if level == Acknowledgement::Quorum { Some(repository.term_lock.lock().await) } else { None };
        let mut log = repository.log.lock().await;
        self.follower.ensure_loaded(&repository, &mut log, head).await?;
        let last = &log.last.as_ref().expect("the log is loaded").update;
        if last.acknowledgement == level {
            return Ok(());
        }
        let draft = UpdateDraft { acknowledgement: level, ..UpdateDraft::after(last) };
        self.primary.append(&repository, &mut log, Some(self.heads.head_as_primary(name)?), draft).await
    }
}
