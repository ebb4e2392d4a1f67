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
use velo_object::{BlobId, NodeId};
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};

use super::client::{Client, LOG_WRITE_TIMEOUT};
use super::error::RepositoryError;
use super::etcd::Entry;
use super::heads::Heads;
use super::integrity::Integrity;
use super::journal::Journal;
use super::log::LogStore;
use super::primary::Primary;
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

    /// Makes this node the primary.
    pub(super) async fn promote_repository(
        &self,
        name: &RepositoryName,
        mode: TakeoverMode,
    ) -> Result<(), RepositoryError> {
        let (initial_head, primary) = self.heads.current_primary(name).await?;
        if initial_head.primary == self.node && primary == self.node {
            return Ok(());
        }
        self.heads.check_may_be_primary()?;
        let repository = self.registry.get_or_insert(name);
        if !repository.git.dir().is_dir() {
            return Err(RepositoryError::NoLocalCopy(name.clone()));
        }
        if self.restore_primary_from_etcd(&repository).await? {
            return Ok(());
        }
        // The check can be slow, so it runs before the primary stops accepting pushes.
        self.integrity.ensure_intact(&repository).await?;
        // Probe first, so that an unreachable primary does not cost the long handover timeout.
        let probe =
            self.client.request(primary, RepositoryRequest::CopyStatus(name.clone()), CALL_TIMEOUT).await;
        let handed_over = match probe {
            Ok(_) => {
                self.client
                    .request(primary, RepositoryRequest::HandOver(name.clone()), LOG_WRITE_TIMEOUT)
                    .await
            }
            Err(reason) => Err(reason),
        };
        let start = Instant::now();
        // Let Git finish the pushes that this node has forwarded.
        while repository.intents.lock().is_forwarding() && start.elapsed() < HANDOVER_WINDOW / 4 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut handed_over_head = None;
        match handed_over.map_err(|failure| failure.message) {
            Ok(RepositoryResponse::Head(last)) => {
                handed_over_head = Some(last);
                self.heads.wait_for(name, last, primary).await?;
                _ = self.follower.follow_log(&repository, false).await?;
            }
            Err(reason) if mode == TakeoverMode::Handover => {
                let primary = self.heads.describe_node(&primary);
                return Err(RepositoryError::PrimaryUnreachable { name: name.clone(), primary, reason });
            }
            // This node still considers itself the primary, so there is no log to follow. It keeps its
            // unlogged changes.
            _ if initial_head.primary == self.node => {}
            _ => {
                // A local failure, such as a ref lock, must not drop updates that have arrived. After other
                // errors, continue with the current state.
                let followed = self.follower.follow_log(&repository, false).await;
                if let Err(error @ (RepositoryError::Git(_) | RepositoryError::Velod(_))) = followed {
                    return Err(error);
                }
            }
        }
        let mut log = repository.log.lock().await;
        self.follower.ensure_loaded(&repository, &mut log, initial_head).await?;
        let last = log.position().ok_or_else(|| RepositoryError::NoLocalCopy(name.clone()))?;
        let head = self.heads.get(name)?;
        if head.primary == self.node && initial_head.primary != self.node {
            // A concurrent promotion has succeeded.
            return Ok(());
        }
        // This node must have the complete log before the former primary accepts pushes again.
        let is_caught_up = |handed_over_head| {
            handed_over_head == last.id && head.id == last.id && start.elapsed() <= HANDOVER_WINDOW / 2
        };
        if !handed_over_head.is_none_or(is_caught_up) {
            return Err(RepositoryError::Busy(name.clone()));
        }
        if let Some(etcd) = self.heads.etcd() {
            let etcd_entry = etcd.read(name).await?;
            let next = Entry { primary: self.node, head: last.id };
            if mode == TakeoverMode::Failover
                && etcd_entry.is_some_and(|etcd_entry| etcd_entry.head != last.id)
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
        self.become_primary(&repository, last.id, head.version).await?;
        tracing::warn!(repository = %name, sequence = last.sequence, "this node is the primary now");
        // The former primary may be the only holder of the log so far.
        self.primary.renew_snapshot(&repository, &mut log).await?;
        // Force a full scan, which logs local refs that the log lacks.
        repository.state.lock().last_scan = None;
        self.wakeup.notify_one();
        Ok(())
    }

    /// Takes over the log's name. This node accepts pushes from then on, even right after a handover.
    async fn become_primary(
        &self,
        repository: &LocalRepository,
        update: BlobId,
        version: u64,
    ) -> Result<(), RepositoryError> {
        repository.intents.lock().closed_until = None;
        repository.state.lock().handed_over = None;
        self.heads.take_over(&repository.name, update, version).await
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
        self.become_primary(repository, etcd_entry.head, head.version).await?;
        tracing::warn!(repository = %name, "this node is the primary according to etcd");
        self.primary.renew_snapshot(repository, &mut log).await.map(|()| true)
    }
}
