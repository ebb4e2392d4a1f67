//! Takeovers: another node becomes the primary of a repository.
//!
//! The writer of the log's name is the primary. A takeover starts a new epoch of that name, in which the
//! former primary cannot write. Changes that the former primary accepted in the meantime are not in the log.
//! They are kept below `refs/velo/conflict/NODE/` and sent to the new primary, which distributes them to all
//! replicas.
//!
//! In a handover, the primary logs all its changes and then appends nothing until its successor continues. A
//! task that has waited for the lock of the log must check again which node is the primary.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use velo_core::peers::CALL_TIMEOUT;
use velo_git::RepositoryName;
use velo_object::{BlobId, Failure, FailureCode, NodeId};
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};

use super::client::{Client, LOG_WRITE_TIMEOUT};
use super::election::{Elections, Mandate};
use super::error::RepositoryError;
use super::etcd::Entry;
use super::heads::{Head, Heads};
use super::integrity::Integrity;
use super::journal::Journal;
use super::log::LogStore;
use super::primary::Primary;
use super::quorum::Quorums;
use super::registry::{LocalRepository, Registry};
use super::replica::Follower;

/// Time for which a primary refuses pushes after a handover.
const HANDOVER_WINDOW: Duration = Duration::from_secs(10);

/// The kind of takeover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TakeoverMode {
    /// The current primary hands over.
    Handover,
    /// The operator forces the takeover, even if the primary does not respond.
    Forced,
    /// Automatic failover.
    Failover,
}

/// Both sides of a change of primary.
pub(super) struct Takeovers {
    pub(super) node: NodeId,
    /// Wakes the scheduler when a log or a repository has changed.
    pub(super) wakeup: Arc<Notify>,
    pub(super) heads: Arc<Heads>,
    pub(super) store: Arc<LogStore>,
    pub(super) registry: Arc<Registry>,
    pub(super) journal: Arc<Journal>,
    pub(super) integrity: Arc<Integrity>,
    pub(super) client: Arc<Client>,
    pub(super) follower: Arc<Follower>,
    pub(super) primary: Arc<Primary>,
    pub(super) quorums: Arc<Quorums>,
    pub(super) elections: Elections,
}

impl Takeovers {
    /// Logs all local changes and briefly refuses new ones, so that the successor loses nothing. Returns the
    /// head.
    pub(super) async fn hand_over(
        &self,
        to: NodeId,
        name: &RepositoryName,
    ) -> Result<BlobId, RepositoryError> {
        let repository = self.registry.get_or_insert(name);
        self.restore_primary_from_etcd(&repository).await?;
        repository.check_linked()?;
        self.quorums.confirm(&repository).await?;
        let successor = repository.state.lock().handed_over;
        if successor.is_some_and(|(other, until)| other != to && std::time::Instant::now() < until) {
            return Err(RepositoryError::HandoverInProgress(name.clone()));
        }
        // The same successor may repeat its request.
        repository.state.lock().handed_over = None;
        let handed_over = self.log_and_close(&repository, to).await;
        if handed_over.is_err() {
            repository.intents.lock().closed_until = None;
        }
        handed_over
    }

    async fn log_and_close(
        &self,
        repository: &Arc<LocalRepository>,
        to: NodeId,
    ) -> Result<BlobId, RepositoryError> {
        let start = Instant::now();
        while start.elapsed() < LOG_WRITE_TIMEOUT {
            // Refuse pushes for as long as the successor waits for the response, because logging can be slow.
            repository.intents.lock().closed_until = Some(Instant::now() + LOG_WRITE_TIMEOUT);
            while repository.intents.lock().has_pending() && start.elapsed() < HANDOVER_WINDOW / 2 {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
            if repository.intents.lock().has_pending() {
                // The process of a pending transaction may be dead.
                self.journal.complete_abandoned(repository).await?;
            }
            if repository.intents.lock().has_pending() {
                break;
            }
            self.primary.log_changes(repository, true).await?;
            self.primary.log_lfs_files(repository).await?;
            // The lock keeps other writers out. A concurrent takeover by this node may have allowed changes
            // again.
            let _log = repository.log.lock().await;
            let last = self.heads.head_as_primary(&repository.name)?.id;
            let all_logged = {
                let mut intents = repository.intents.lock();
                let is_idle = intents.is_closed() && !intents.has_pending() && intents.committed().is_empty();
                intents.closed_until = Some(Instant::now() + HANDOVER_WINDOW);
                is_idle
            };
            if all_logged {
                repository.state.lock().handed_over = Some((to, std::time::Instant::now() + HANDOVER_WINDOW));
                return Ok(last);
            }
        }
        Err(RepositoryError::Busy(repository.name.clone()))
    }

    /// Makes this node the primary. Returns a warning if that may have lost pushes.
    pub(super) async fn promote_repository(
        &self,
        name: &RepositoryName,
        mode: TakeoverMode,
    ) -> Result<Option<String>, RepositoryError> {
        let expected = self.heads.get(name)?;
        let repository = self.registry.get_or_insert(name);
        let _term = repository.term_lock.lock().await;
        let (head, primary) = self.heads.current_primary(name).await?;
        if mode == TakeoverMode::Failover && head.epoch != expected.epoch {
            return Ok(None);
        }
        let is_own = head.primary == self.node && primary == self.node;
        if is_own {
            let is_in_office =
                !self.quorums.is_replaced(&repository, head) && repository.state.lock().is_confirmed;
            if is_in_office || !self.elections.needs_quorum(&repository) {
                return Ok(None);
            }
        } else {
            self.heads.check_may_be_primary()?;
        }
        if !repository.git.dir().is_dir() {
            return Err(RepositoryError::NoLocalCopy(name.clone()));
        }
        if self.restore_primary_from_etcd(&repository).await? {
            return Ok(None);
        }
        // The check can be slow, so it runs before the primary stops accepting pushes.
        self.integrity.ensure_intact(&repository).await?;
        let handed_over = match is_own || mode == TakeoverMode::Failover {
            true => None,
            false => self.request_handover(&repository, primary, mode).await?,
        };
        let start = Instant::now();
        self.follow(&repository, primary, handed_over).await?;
        let mut silent = None;
        let mandate = match self.elect(&repository, mode, handed_over.is_some(), head).await {
            Ok(Some(mandate)) => mandate,
            _ if mode == TakeoverMode::Forced && handed_over.is_none() => {
                let (mandate, nodes) = self.elections.force(&repository, head).await?;
                silent = Some(nodes);
                mandate
            }
            Err(error) if mode != TakeoverMode::Forced => return Err(error),
            _ => Mandate::default(),
        };
        let mut log = repository.log.lock().await;
        match self.follower.prepare_takeover(&repository, &mut log, mandate.newer).await {
            Err(RepositoryError::Missing { .. }) if mode == TakeoverMode::Forced => {
                silent.get_or_insert_default().extend(mandate.newer.map(|(node, _)| node));
                self.follower.prepare_takeover(&repository, &mut log, None).await?;
            }
            prepared => prepared?,
        }
        let last = log.last.clone().ok_or_else(|| RepositoryError::NoLocalCopy(name.clone()))?;
        let head = self.heads.get(name)?;
        // Unless an election has stopped it, the former primary soon accepts pushes again.
        let is_late = mandate.epoch.is_none()
            && handed_over
                .is_some_and(|id| id != last.id || head.id != id || start.elapsed() > HANDOVER_WINDOW / 2);
        if is_late || last.rank() < mandate.required && silent.is_none() {
            return Err(RepositoryError::Busy(name.clone()));
        }
        self.claim_in_etcd(name, last.id, primary, mode).await?;
        self.become_primary(&repository, last.id, head, mandate.epoch).await?;
        tracing::warn!(repository = %name, sequence = last.update.sequence, "this node is the primary now");
        // Force a full scan, which logs local refs that the log lacks.
        repository.state.lock().last_scan = None;
        self.wakeup.notify_one();
        // The former primary may be the only holder of the log so far.
        self.primary.renew_snapshot(&repository, &mut log).await?;
        Ok(silent.filter(|nodes| !nodes.is_empty() && !name.is_mirror()).map(|nodes| format!(
"`{name}` continues from update {}. Later pushes, even acknowledged ones, may exist only on {}. They are not on their branches now, and appear under refs/velo/conflict/ if those nodes return",
last.update.sequence, self.heads.list_nodes(nodes.into_iter()))))
    }

    /// Returns the last update of a primary that has stopped accepting pushes, or `None` if this node may go on without that.
    async fn request_handover(
        &self,
        repository: &LocalRepository,
        primary: NodeId,
        mode: TakeoverMode,
    ) -> Result<Option<BlobId>, RepositoryError> {
        let name = &repository.name;
        // Probe first, so that an unreachable primary does not cost the long handover timeout.
        let response = match self
            .client
            .request(primary, RepositoryRequest::CopyStatus(name.clone()), CALL_TIMEOUT)
            .await
        {
            Ok(_) => {
                self.client
                    .request(primary, RepositoryRequest::HandOver(name.clone()), LOG_WRITE_TIMEOUT)
                    .await
            }
            // A refused primary of 0.16.0 knows no terms, so an election would not stop it.
            Err(_) if self.elections.needs_quorum(repository) && !self.heads.is_outdated(primary) => {
                return Ok(None);
            }
            failed => failed,
        };
        let failure = match response {
            Ok(RepositoryResponse::Head(last)) => return Ok(Some(last)),
            _ if mode == TakeoverMode::Forced => return Ok(None),
            Err(Failure { code: FailureCode::NotFound, .. }) if self.elections.needs_quorum(repository) => {
                return Ok(None);
            }
            Ok(_) => Failure::unavailable("unexpected response"),
            Err(failure) => failure,
        };
        Err(RepositoryError::PrimaryUnreachable {
            name: name.clone(),
            primary: self.heads.describe_node(&primary),
            reason: failure.message,
        })
    }

    /// Applies as much of the old primary's log as this node can get.
    async fn follow(
        &self,
        repository: &Arc<LocalRepository>,
        primary: NodeId,
        handed_over: Option<BlobId>,
    ) -> Result<(), RepositoryError> {
        let start = Instant::now();
        // Let Git finish the pushes that this node has forwarded.
        while !repository.intents.lock().forwarded_refs().is_empty() && start.elapsed() < HANDOVER_WINDOW / 4
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        if let Some(last) = handed_over {
            self.heads.wait_for(&repository.name, last, primary).await?;
            return self.follower.follow_log(repository, false).await.map(drop);
        }
        // The election finds the updates that matter.
        if self.elections.needs_quorum(repository) {
            return Ok(());
        }
        // A local failure, such as a ref lock, must not drop updates that have arrived.
        match self.follower.follow_log(repository, false).await {
            Err(error @ (RepositoryError::Git(_) | RepositoryError::Velod(_))) => Err(error),
            _ => Ok(()),
        }
    }

    /// Runs an election if this takeover needs one. Without `ack quorum`, an operator needs no voters.
    async fn elect(
        &self,
        repository: &LocalRepository,
        mode: TakeoverMode,
        is_handed_over: bool,
        head: Head,
    ) -> Result<Option<Mandate>, RepositoryError> {
        let is_needed = self.elections.needs_quorum(repository)
            && (repository.needs_quorum() || !is_handed_over)
            || mode == TakeoverMode::Failover && self.elections.has_voters(repository);
        if is_needed { self.elections.run(repository, head).await.map(Some) } else { Ok(None) }
    }

    /// Replaces `primary` in etcd, if that is configured.
    async fn claim_in_etcd(
        &self,
        name: &RepositoryName,
        last: BlobId,
        primary: NodeId,
        mode: TakeoverMode,
    ) -> Result<(), RepositoryError> {
        if let Some(etcd) = self.heads.etcd() {
            let etcd_entry = etcd.read(name).await?;
            let next = Entry { primary: self.node, head: last };
            if mode == TakeoverMode::Failover && etcd_entry.is_some_and(|etcd_entry| etcd_entry.head != last)
            {
                return Err(RepositoryError::Refused(format!(
                    "the newest update of `{name}` has not reached this node: `velo repo promote --force {name}` continues without it"
                )));
            }
            let other =
                etcd_entry.map(|etcd_entry| etcd_entry.primary).filter(|primary| *primary != self.node);
            let absent = other.filter(|_| mode == TakeoverMode::Failover);
            if let Err(current) = etcd.compare_and_swap(name, etcd_entry, next, absent.as_ref()).await? {
                if absent.is_some() && current == etcd_entry {
                    return Err(RepositoryError::Refused(
                        "the primary still holds its etcd lease".to_owned(),
                    ));
                }
                let primary = current.map_or(primary, |current| current.primary);
                return Err(self.heads.not_primary(name, primary));
            }
        }
        Ok(())
    }

    /// Takes over the log's name. This node accepts pushes from then on, even right after a handover.
    async fn become_primary(
        &self,
        repository: &LocalRepository,
        update: BlobId,
        head: Head,
        elected_epoch: Option<u64>,
    ) -> Result<(), RepositoryError> {
        repository.intents.lock().closed_until = None;
        repository.state.lock().handed_over = None;
        self.heads.take_over(&repository.name, update, head, elected_epoch).await?;
        repository.state.lock().is_confirmed = true;
        Ok(())
    }

    /// Takes over the log's name if etcd lists this node as primary but the name does not. That happens after
    /// a crash during a takeover, or after two takeovers during a partition. Returns whether the name is now
    /// this node's again.
    pub(super) async fn restore_primary_from_etcd(
        &self,
        repository: &Arc<LocalRepository>,
    ) -> Result<bool, RepositoryError> {
        let Some(etcd) = self.heads.etcd() else { return Ok(false) };
        let name = &repository.name;
        if self.heads.get(name)?.primary == self.node {
            return Ok(false);
        }
        let mut log = repository.log.lock().await;
        let Some(etcd_entry) = etcd.read(name).await?.filter(|etcd_entry| etcd_entry.primary == self.node)
        else {
            return Ok(false);
        };
        // The head may have changed during the wait for the lock or for etcd.
        let head = self.heads.get(name)?;
        if head.primary == self.node {
            return Ok(true);
        }
        if log.position().is_none_or(|last| last.id != etcd_entry.head) {
            *log = self
                .store
                .load_log(&repository.name, etcd_entry.head, &self.store.log_sources(head.primary))
                .await?;
        }
        self.become_primary(repository, etcd_entry.head, head, None).await?;
        tracing::warn!(repository = %name, "this node is the primary according to etcd");
        self.primary.renew_snapshot(repository, &mut log).await.map(|()| true)
    }
}
