//! The background loop: watches the heads of all logs, and schedules the work on each repository.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Notify;
use velo_core::cluster::Cluster;
use velo_git::{Fingerprint, Git, ObjectIndex, RefLocks};
use velo_object::NodeId;
use velo_pacing::Backoff;
use velo_runtime::spawn_loop;
use velo_runtime::task::catch_panic;

use super::error::{RepositoryError, blocking};
use super::failover::Failover;
use super::heads::{Head, Heads};
use super::hooks::Hooks;
use super::integrity::Integrity;
use super::journal::Journal;
use super::log::LogStore;
use super::offer::Offers;
use super::primary::Primary;
use super::purge::Purges;
use super::registry::{LocalRepository, Registry, RepositoryState};
use super::removal::Cleanup;
use super::replica::Follower;
use super::status::StatusReporter;
use super::takeover::Takeovers;

/// Interval of the loop in the absence of notifications.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Interval of the full scan, which finds changes that bypassed the hooks, and repairs the hooks.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);
/// Interval of the full scan for a repository whose timestamps show no change.
const IDLE_SCAN_INTERVAL: Duration = Duration::from_hours(24);
/// Initial and maximum delay after a failure.
const RETRY_DELAYS: [Duration; 2] = [Duration::from_millis(250), Duration::from_secs(8)];

fn is_scan_due(state: &RepositoryState, head: Head) -> bool {
    let is_idle = state.idle.as_ref().is_some_and(|(scanned, _)| *scanned == head);
    state.last_scan.is_none_or(|at| at.elapsed() >= if is_idle { IDLE_SCAN_INTERVAL } else { SCAN_INTERVAL })
}

/// Resumes the scans of idle repositories whose files have changed. Never returns.
async fn watch_idle(registry: Arc<Registry>) {
    loop {
        tokio::time::sleep(SCAN_INTERVAL).await;
        let repositories = registry.all();
        let check = move || {
            for repository in repositories {
                let idle = repository.state.lock().idle.clone();
                if idle.is_some_and(|(_, fingerprint)| !fingerprint.is_current()) {
                    repository.state.lock().idle = None;
                }
            }
        };
        let _ = velo_runtime::spawn_blocking(check).await;
    }
}

/// Runs at most one synchronisation task for each repository.
pub(super) struct Scheduler {
    pub(super) node: NodeId,
    pub(super) cluster: Arc<Cluster>,
    /// Wakes the scheduler when a log or a repository has changed.
    pub(super) wakeup: Arc<Notify>,
    pub(super) heads: Arc<Heads>,
    pub(super) store: Arc<LogStore>,
    pub(super) registry: Arc<Registry>,
    pub(super) journal: Arc<Journal>,
    pub(super) integrity: Arc<Integrity>,
    pub(super) hooks: Arc<Hooks>,
    pub(super) cleanup: Arc<Cleanup>,
    pub(super) follower: Arc<Follower>,
    pub(super) primary: Arc<Primary>,
    pub(super) offers: Arc<Offers>,
    pub(super) takeovers: Arc<Takeovers>,
    pub(super) failover: Arc<Failover>,
    pub(super) purges: Arc<Purges>,
    pub(super) status: Arc<StatusReporter>,
}

impl Scheduler {
    /// Loads the stored state of all local repositories, including those that were removed since.
    pub(super) async fn load(&self) -> Result<(), RepositoryError> {
        for name in self.registry.stored_names().await? {
            let repository = self.registry.get_or_insert(&name);
            // The status may be requested before the log is loaded.
            let log = repository.log.lock().await;
            if log.last.is_none()
                && let Ok(Some(last)) = self.registry.checkpoint(&name).await
                && let Ok(last) = self.store.read_update(&name, last).await
            {
                repository.note_update(&last);
            }
            repository.state.lock().purged = self.store.archive(&name).purged();
        }
        self.journal.load(&self.registry).await?;
        self.integrity.load(&self.registry).await
    }

    /// Loads the repositories, and starts the loops. A second call would remove the files of running work.
    pub(super) async fn start(self: Arc<Self>) {
        while let Err(error) = self.load().await {
            tracing::debug!(%error, "cannot load the local repositories; retrying");
            velo_runtime::tick(POLL_INTERVAL).await;
        }
        velo_git::remove_unfinished(&self.cluster.paths.repositories_dir());
        if let Err(error) = std::fs::create_dir_all(self.cluster.paths.repositories_dir()) {
            tracing::warn!(%error, "cannot create the directory for repositories");
        }
        if self.heads.etcd().is_some() {
            spawn_loop("etcd_lease", &self, |this| async move {
                if let Some(etcd) = this.heads.etcd() {
                    etcd.keep_alive(this.node).await;
                }
            });
        }
        spawn_loop("repository_primaries", &self.failover, Failover::watch_loop);
        spawn_loop("idle_repositories", &self.registry, watch_idle);
        spawn_loop("repositories", &self, Self::schedule_loop);
    }

    async fn schedule_loop(self: Arc<Self>) {
        loop {
            self.status.track_absent_members();
            for (name, head) in self.heads.all() {
                let repository = self.registry.get_or_insert(&name);

                if self.claim_if_due(&repository, head) {
                    let this = Arc::clone(&self);
                    velo_runtime::spawn(async move { this.synchronise(repository, head).await });
                }
            }
            self.cleanup.clean_up_removed();
            tokio::select! {
                () = velo_runtime::tick(POLL_INTERVAL) => {}
                () = self.wakeup.notified() => {}
            }
        }
    }

    /// Returns whether work is due. If so, the repository is marked busy and the caller must do the work.
    fn claim_if_due(&self, repository: &LocalRepository, head: Head) -> bool {
        let is_primary = head.primary == self.node;
        let (reported, paused) = {
            let intents = repository.intents.lock();
            let has_unlocked_refs = !is_primary
                && !intents.deferred.is_empty()
                && intents.deferred.is_disjoint(&intents.forwarded_refs());
            let reported = !intents.committed().is_empty() || intents.has_abandoned() || has_unlocked_refs;
            // While another node takes over, nothing is added to the log.
            (reported, is_primary && intents.is_closed())
        };
        let reported = reported || self.purges.due(repository).is_some();
        // A takeover must not wait for fetches from the lost primary.
        let paused = paused || !is_primary && repository.term_lock.try_lock().is_err();
        let mut state = repository.state.lock();
        let now = Instant::now();
        let behind = !is_primary && state.synced_head != Some(head.id);
        if behind {
            state.behind_since.get_or_insert(now);
        }
        let scan = is_scan_due(&state, head);
        let blocked = paused || state.busy || state.retry_at.is_some_and(|retry_at| now < retry_at);
        let due = (behind || reported || scan) && !blocked;
        state.busy |= due;
        due
    }

    async fn sync_once(
        &self,
        repository: &Arc<LocalRepository>,
        head: Head,
        scan: bool,
    ) -> Result<(), RepositoryError> {
        if scan {
            // The fingerprint precedes the scan, so that no change falls between them.
            let has_hooks = self.hooks.refresh(repository).await;
            let git = repository.git.clone();
            let files = repository.read_own_rules().await.unwrap_or_default();
            let fingerprint =
                blocking(move || Ok(Fingerprint::capture(git.dir(), files))).await.ok().flatten();
            repository.state.lock().idle =
                fingerprint.filter(|_| has_hooks).map(|files| (head, Arc::new(files)));
        }
        if head.primary == self.node {
            self.sync_primary(repository, scan).await?;
        } else {
            self.sync_replica(repository, scan).await?;
        }
        self.purges.maintain(repository).await
    }

    async fn synchronise(self: Arc<Self>, repository: Arc<LocalRepository>, head: Head) {
        let scan = is_scan_due(&repository.state.lock(), head);
        let result = catch_panic(Box::pin(self.sync_once(&repository, head, scan))).await;
        let result = result.unwrap_or_else(|failure| Err(RepositoryError::Refused(failure.to_string())));
        self.store.end_work(&repository.name);
        // If the primary has changed meanwhile, the full scan must be repeated.
        let same_primary = self.heads.get(&repository.name).is_ok_and(|now| now.primary == head.primary);
        let mut state = repository.state.lock();
        state.busy = false;
        match result {
            Ok(()) => {
                (state.problem, state.failing_since) = (None, None);
                (state.retry_at, state.backoff) = (None, None);
                (state.synced_head, state.behind_since) = (Some(head.id), None);
                if scan && same_primary {
                    state.last_scan = Some(Instant::now());
                }
            }
            Err(error) => {
                state.idle = None;
                state.is_compared &= !matches!(error, RepositoryError::Git(_));
                state.failing_since.get_or_insert_with(Instant::now);
                let text = error.to_string();
                if state.problem.as_ref() != Some(&text) {
                    tracing::warn!(repository = %repository.name, error = text, "cannot synchronise a repository; retrying");
                }
                state.problem = Some(text);
                let backoff = state.backoff.get_or_insert(Backoff::new(RETRY_DELAYS[0], RETRY_DELAYS[1]));
                let delay = backoff.next_delay();
                state.retry_at = Some(Instant::now() + delay);
            }
        }
        drop(state);
        self.wakeup.notify_one();
    }

    async fn sync_primary(
        &self,
        repository: &Arc<LocalRepository>,
        scan: bool,
    ) -> Result<(), RepositoryError> {
        repository.check_linked()?;
        if repository.name.is_mirror() && !repository.git.dir().is_dir() {
            return Err(RepositoryError::NoLocalCopy(repository.name.clone()));
        }
        self.takeovers.quorums.confirm(repository).await?;
        let recovered = self.journal.complete_abandoned(repository).await?;
        self.primary.log_changes(repository, scan || recovered).await?;
        if scan {
            self.primary.log_lfs_files(repository).await?;
            if !self.cleanup.release_before_snapshot(repository).await? {
                repository.state.lock().idle = None;
            }
            // The replica of a mirror does not fall behind when it is cut off: it takes over.
            if !repository.name.is_mirror() {
                velo_runtime::spawn(Arc::clone(&self.status).confirm_replicas(repository.name.clone()));
            }
            self.cleanup.release_former_logs(repository).await?;
            let git = repository.git.clone();
            let removed = blocking(move || {
                ObjectIndex::new(&git).refresh().map(|_| RefLocks::new(&git).unlock_abandoned())
            })
            .await?;
            if removed > 0 {
                tracing::info!(repository = %repository.name, removed, "removed locks that killed processes had left");
            }
        }
        Ok(())
    }

    async fn sync_replica(
        &self,
        repository: &Arc<LocalRepository>,
        scan: bool,
    ) -> Result<(), RepositoryError> {
        let is_new = !repository.git.dir().exists();
        if is_new && !self.is_wanted_here(repository, scan).await? {
            return Ok(());
        }
        let is_first_copy = repository.recent.borrow().last().is_none();
        // A former primary becomes a replica only if etcd confirms the takeover.
        let was_primary = !is_new && self.was_primary(repository).await;
        if was_primary || !is_new && scan {
            match self.takeovers.restore_primary_from_etcd(repository).await {
                Ok(true) => return Ok(()),
                Err(error) if was_primary => return Err(error),
                Err(_) => repository.state.lock().idle = None,
                Ok(false) => {}
            }
        }
        if !is_new {
            self.journal.complete_abandoned(repository).await?;
        }
        let has_conflicts = self.follower.follow_log(repository, scan).await?;
        // This node may have become the primary while it waited for the log.
        if self.heads.get(&repository.name)?.primary == self.node {
            return Ok(());
        }
        if is_new {
            // It has started from a snapshot without the purged objects.
            if let Some(first) = self.purges.due(repository).filter(|_| is_first_copy) {
                self.store.archive(&repository.name).set_purged(Some(first))?;
                repository.state.lock().purged = Some(first);
            }
            velo_runtime::spawn(Arc::clone(&self.integrity).check_in_background(Arc::clone(repository)));
        }
        if (scan || has_conflicts) && !repository.name.is_mirror() {
            self.offers.offer_conflicts(repository).await?;
        }
        if scan {
            self.cleanup.release_former_logs(repository).await?;
            // Mirrors are repacked together with their bitmaps.
            let git = repository.git.clone();
            let is_mirror = repository.name.is_mirror();
            let repack = move |git: &Git| if is_mirror { Ok(()) } else { git.repack_if_needed() };
            blocking(move || repack(&git).and_then(|()| ObjectIndex::new(&git).refresh())).await?;
        }
        Ok(())
    }

    /// Returns whether this node signed the last applied update.
    async fn was_primary(&self, repository: &LocalRepository) -> bool {
        repository.log.lock().await.last.as_ref().is_some_and(|last| last.signer == self.node)
    }

    /// Returns whether this node's zone keeps replicas. That needs the newest update, so a negative result is
    /// cached until the next scan.
    async fn is_wanted_here(
        &self,
        repository: &LocalRepository,
        scan: bool,
    ) -> Result<bool, RepositoryError> {
        if repository.state.lock().other_zones_only && !scan {
            return Ok(false);
        }
        let head = self.heads.get(&repository.name)?;
        let sources = self.store.log_sources(head.primary);
        self.store.fetch_blobs(&repository.name, "the newest update", &[(head.id, None)], &sources).await?;
        let zones = self.store.read_update(&repository.name, head.id).await?.update.zones;
        let wanted = self.cluster.profile.is_target
            && (zones.is_empty() || zones.contains(&self.cluster.profile.zone));
        repository.state.lock().other_zones_only = !wanted;
        Ok(wanted)
    }
}
