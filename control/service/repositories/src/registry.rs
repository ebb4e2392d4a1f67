//! The repositories on this node: their state in memory, and their stored checkpoints.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use velo_core::velod::Velod;
use velo_git::{
    Acknowledgement, CONFLICTS, Fingerprint, Git, HookDigests, OwnRules, Position, Rank, RepositoryName,
    Rules, Stamp, VerifiedUpdate,
};
use velo_object::{BlobId, Failure, NodeId};
use velo_pacing::Backoff;

use super::error::{RepositoryError, blocking};
use super::heads::Head;
use super::intents::Intents;
use super::log::Log;

/// Metadata table: repository name → [`Checkpoint`].
const CHECKPOINTS: &str = "repositories";

/// The stored position of a local repository in its log.
#[derive(Debug, Serialize, Deserialize)]
struct Checkpoint {
    /// The last applied update.
    last: BlobId,
}

/// A repository on this node, as primary or replica.
pub(super) struct LocalRepository {
    pub(super) name: RepositoryName,
    pub(super) git: Git,
    /// Also serialises this node's work on the log and the repository.
    pub(super) log: tokio::sync::Mutex<Log>,
    /// Ref transactions that are not logged yet.
    pub(super) intents: Mutex<Intents>,
    /// Notified after each applied update.
    pub(super) recent: watch::Sender<RecentUpdates>,
    pub(super) state: Mutex<RepositoryState>,
    /// Serialises the changes of the term on this node.
    pub(super) term_lock: tokio::sync::Mutex<()>,
}

impl LocalRepository {
    /// Updates the status from the log, and wakes the tasks that wait for an update.
    pub(super) fn update_state(&self, log: &Log) {
        let Some(last) = &log.last else { return };
        if self.name.is_mirror() {
            let mut hasher = blake3::Hasher::new();
            for (name, oid) in log.refs.range("refs/tags/".to_owned().."refs/tags0".to_owned()) {
                hasher.update(name.as_bytes()).update(&[0]).update(oid.as_bytes());
            }
            self.state.lock().tags_digest = hasher.finalize().into();
        }
        self.note_update(last);
        let mut state = self.state.lock();
        let conflicts =
            log.refs.range(CONFLICTS.to_owned()..).take_while(|(name, _)| name.starts_with(CONFLICTS));
        state.conflicts = conflicts.map(|(name, _)| name.clone()).collect();
        state.rules = Some(Arc::new(Rules::of(&log.refs)));
    }

    /// Reads the hooks of this copy. Returns the files whose change may change its rules.
    pub(super) async fn read_own_rules(&self) -> Result<Vec<PathBuf>, RepositoryError> {
        if self.name.is_mirror() || !self.git.dir().is_dir() {
            return Ok(Vec::new());
        }
        let git = self.git.clone();
        let own = blocking(move || OwnRules::read(&git)).await?;
        self.state.lock().hooks = Some(own.hooks);
        Ok(own.files)
    }

    /// Returns the hooks in which this copy differed from the log when they were last read, if that is known.
    pub(super) fn differing_hooks(&self) -> Option<Vec<String>> {
        let state = self.state.lock();
        Some(state.rules.as_ref()?.differing_hooks(state.hooks.as_ref()?))
    }

    /// Like [`Self::update_state`], for the parts that need only the last update.
    pub(super) fn note_update(&self, last: &VerifiedUpdate) {
        self.recent.send_replace(RecentUpdates::of(last));
        let mut state = self.state.lock();
        (state.sequence, state.newest_sequence) = (last.update.sequence, last.update.sequence);
        state.acknowledgement = Some(last.update.acknowledgement);
        state.zones.clone_from(&last.update.zones);
    }

    /// Fails if it is a link without a target.
    pub(super) fn check_linked(&self) -> Result<(), RepositoryError> {
        let dir = self.git.dir();
        if !dir.is_dir() && dir.is_symlink() { Err(RepositoryError::Gone(self.name.clone())) } else { Ok(()) }
    }

    /// Returns whether its pushes need a quorum.
    pub(super) fn needs_quorum(&self) -> bool {
        !self.name.is_mirror() && self.state.lock().acknowledgement == Some(Acknowledgement::Quorum)
    }

    /// Returns whether it was compared with its log since the start, and nothing hints at a restore or at damage since.
    pub(super) fn is_untouched(&self) -> bool {
        if self.name.is_mirror() {
            return true;
        }
        let state = self.state.lock();
        state.is_compared
            && state.stamp == Stamp::read(self.git.dir(), &self.name)
            && !state.stamp.is_some_and(|stamp| stamp.has_lost_packed_refs(self.git.dir()))
    }
}

/// Progress, health and schedule of a repository. Readable without waiting for the lock of the log.
#[derive(Debug, Clone, Default)]
pub(super) struct RepositoryState {
    /// Sequence number of the last applied update.
    pub(super) sequence: u64,
    /// The time at which this copy fell behind the log.
    pub(super) behind_since: Option<Instant>,
    /// The error of the last synchronisation, if it failed.
    pub(super) problem: Option<String>,
    pub(super) failing_since: Option<Instant>,
    /// Earliest time of the next attempt.
    pub(super) retry_at: Option<Instant>,
    pub(super) backoff: Option<Backoff>,
    pub(super) busy: bool,
    /// Sequence number of the newest known update.
    pub(super) newest_sequence: u64,
    /// The head at the last successful synchronisation.
    pub(super) synced_head: Option<BlobId>,
    /// Whether the repository is replicated only in other zones.
    pub(super) other_zones_only: bool,
    /// Updates before this sequence number have been unpinned.
    pub(super) unpinned_before: u64,
    /// Damage that `git fsck` has found.
    pub(super) damage: Option<String>,
    /// Whether this is an initial copy that `git fsck` has not checked yet.
    pub(super) unchecked: bool,
    /// Number of refs that disappeared from the primary without a push, and the number of all refs.
    pub(super) lost_refs: Option<(usize, usize)>,
    /// The node that is taking over, and the deadline until which this node appends nothing.
    pub(super) handed_over: Option<(NodeId, Instant)>,
    /// The acknowledgement level, once the log is loaded.
    pub(super) acknowledgement: Option<Acknowledgement>,
    /// The time since which the primary is down.
    pub(super) primary_down_since: Option<Instant>,
    /// The reason why the last failover or review of the term has failed.
    pub(super) term_problem: Option<String>,
    /// Whether this node is the primary, and knows that no replica has a later update.
    pub(super) is_confirmed: bool,
    /// Whether the repository was compared with its log since the start and since the last failure of Git.
    pub(super) is_compared: bool,
    /// The stamp that this node has last written or accepted.
    pub(super) stamp: Option<Stamp>,
    /// The time and the error of the last push, if it has found no quorum.
    pub(super) refusal: Option<(Instant, String)>,
    /// The time and the description of the last repair.
    pub(super) repair: Option<(Instant, String)>,
    /// The last purge that this copy has carried out.
    pub(super) purged: Option<Rank>,
    /// The last removal of old updates from the archive.
    pub(super) expired_at: Option<Instant>,
    /// Time of the last comparison of all refs with the log.
    pub(super) last_scan: Option<Instant>,
    /// The head and the files at that scan, if it left nothing to do. Scans pause until either changes.
    pub(super) idle: Option<(Head, Arc<Fingerprint>)>,
    /// The zones that keep replicas. Empty means all.
    pub(super) zones: Vec<String>,
    /// The sequence number that each other node reported last.
    pub(super) confirmed: BTreeMap<NodeId, u64>,
    /// The reason why the last update of a mirror from its forge failed.
    pub(super) forge_problem: Option<Failure>,
    /// Start of the last successful update of all refs of a mirror.
    pub(super) refreshed_at: Option<Instant>,
    /// Time of the last push to the mirror's forge through this node.
    pub(super) pushed_at: Option<Instant>,
    /// Hash of the tags of a mirror.
    pub(super) tags_digest: [u8; 32],
    /// The conflict refs in the log.
    pub(super) conflicts: Vec<String>,
    /// The rules in the log, once it is loaded.
    pub(super) rules: Option<Arc<Rules>>,
    /// The hooks of this copy, once they are read.
    pub(super) hooks: Option<HookDigests>,
    /// Whether a backup has replaced the configuration and the hooks since the rules were logged.
    pub(super) has_restored_rules: bool,
    /// The reason why this primary cannot log its rules.
    pub(super) rules_problem: Option<String>,
}

/// The newest updates that a repository has applied.
#[derive(Debug, Clone, Default)]
pub(super) struct RecentUpdates {
    epoch: u64,
    sequence: u64,
    /// Newest first.
    ids: Vec<BlobId>,
}

impl RecentUpdates {
    fn of(last: &VerifiedUpdate) -> Self {
        let ids = std::iter::once(last.id).chain(last.update.predecessors.iter().copied()).collect();
        Self { epoch: last.update.epoch, sequence: last.update.sequence, ids }
    }

    /// Returns the rank and the id of the newest one.
    pub(super) fn last(&self) -> Option<(Rank, BlobId)> {
        Some((Rank { epoch: self.epoch, sequence: self.sequence }, *self.ids.first()?))
    }

    /// Returns whether the update is in the list, or older than all updates in it.
    pub(super) fn contains(&self, update: Position) -> bool {
        self.ids.contains(&update.id) || self.sequence >= update.sequence + self.ids.len().max(1) as u64
    }
}

/// The set of local repositories, and their checkpoints.
pub(super) struct Registry {
    dir: PathBuf,
    velod: Velod,
    repositories: Mutex<BTreeMap<RepositoryName, Arc<LocalRepository>>>,
    /// Held for reading while a repository is added, and for writing during cleanup. Cleanup must wait
    /// because a re-added repository looks removed until its first update is written.
    additions: Arc<tokio::sync::RwLock<()>>,
}

impl Registry {
    pub(super) fn new(dir: PathBuf, velod: Velod) -> Self {
        Self { dir, velod, repositories: Mutex::default(), additions: Arc::default() }
    }

    /// Returns the path of a repository on this node: a directory, or a symbolic link to one.
    pub(super) fn repository_path(&self, name: &RepositoryName) -> PathBuf {
        self.dir.join(format!("{name}.git"))
    }

    /// Returns a repository, and registers it if it is new.
    pub(super) fn get_or_insert(&self, name: &RepositoryName) -> Arc<LocalRepository> {
        let mut repositories = self.repositories.lock();
        let new = || {
            let path = self.repository_path(name);
            Arc::new(LocalRepository {
                name: name.clone(),
                git: Git::new(path),
                log: tokio::sync::Mutex::default(),
                intents: Mutex::default(),
                recent: watch::Sender::default(),
                state: Mutex::default(),
                term_lock: tokio::sync::Mutex::default(),
            })
        };
        Arc::clone(repositories.entry(name.clone()).or_insert_with(new))
    }

    /// Returns a repository if it is registered.
    pub(super) fn find(&self, name: &RepositoryName) -> Option<Arc<LocalRepository>> {
        self.repositories.lock().get(name).cloned()
    }

    pub(super) fn all(&self) -> Vec<Arc<LocalRepository>> {
        self.repositories.lock().values().cloned().collect()
    }

    /// Delays the cleanup of removed repositories until the guard is dropped.
    pub(super) async fn begin_addition(&self) -> tokio::sync::RwLockReadGuard<'_, ()> {
        self.additions.read().await
    }

    /// Blocks additions until the guard is dropped. Returns `None` if an addition or a cleanup is running.
    pub(super) fn try_block_additions(&self) -> Option<tokio::sync::OwnedRwLockWriteGuard<()>> {
        Arc::clone(&self.additions).try_write_owned().ok()
    }

    /// Unregisters the idle repositories for which `removed_by` returns a node, and returns them with that
    /// node.
    pub(super) fn take_removed(
        &self,
        removed_by: impl Fn(&RepositoryName) -> Option<NodeId>,
    ) -> Vec<(NodeId, Arc<LocalRepository>)> {
        let mut repositories = self.repositories.lock();
        let idle = |repository: &LocalRepository| !repository.state.lock().busy;
        let removed = repositories.iter().filter(|(_, repository)| idle(repository));
        let removed: Vec<_> =
            removed.filter_map(|(name, _)| Some((removed_by(name)?, name.clone()))).collect();
        removed.into_iter().filter_map(|(writer, name)| Some((writer, repositories.remove(&name)?))).collect()
    }

    /// Returns the repositories that have a checkpoint.
    pub(super) async fn stored_names(&self) -> Result<Vec<RepositoryName>, RepositoryError> {
        let entries = self.velod.metadata_scan(CHECKPOINTS).await?;
        Ok(entries.iter().filter_map(|(name, _)| String::from_utf8_lossy(name).parse().ok()).collect())
    }

    pub(super) async fn checkpoint(&self, name: &RepositoryName) -> Result<Option<BlobId>, RepositoryError> {
        let value = self.velod.metadata_get(CHECKPOINTS, name.as_str().as_bytes()).await?;
        Ok(value
            .and_then(|value| postcard::from_bytes::<Checkpoint>(&value).ok())
            .map(|checkpoint| checkpoint.last))
    }

    /// Stores the checkpoint of a repository and updates its status.
    pub(super) async fn save_checkpoint(
        &self,
        repository: &LocalRepository,
        log: &Log,
    ) -> Result<(), RepositoryError> {
        let Some(last) = &log.last else { return Ok(()) };
        let value = postcard::to_vec(&Checkpoint { last: last.id }).expect("plain data");
        self.velod.metadata_put(CHECKPOINTS, repository.name.as_str().as_bytes(), Some(value)).await?;
        repository.update_state(log);
        Ok(())
    }

    pub(super) async fn remove_checkpoint(&self, name: &RepositoryName) -> Result<(), RepositoryError> {
        Ok(self.velod.metadata_put(CHECKPOINTS, name.as_str().as_bytes(), None).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_updates_count_as_applied() {
        let id = |number: u64| BlobId::of(&number.to_le_bytes());
        let recent = RecentUpdates { epoch: 0, sequence: 20, ids: (12..=20).rev().map(id).collect() };
        let at = |sequence| Position { sequence, id: id(sequence) };
        assert!(recent.contains(at(20)) && recent.contains(at(12)) && recent.contains(at(3)));
        assert!(!recent.contains(at(21)));
        assert!(!recent.contains(Position { id: id(99), ..at(19) }), "same sequence number, different id");
        assert!(!RecentUpdates::default().contains(at(1)));
    }
}
