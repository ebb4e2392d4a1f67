//! Ends the history of a repository: old updates expire, and a purge erases all earlier states.
//!
//! The primary erases its own objects, writes a snapshot without them, and then publishes the order as a name. So a copy
//! that was away erases its objects when it has caught up.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};
use velo_core::cluster::Cluster;
use velo_core::retention::erase_repository_files;
use velo_git::{LfsFile, LfsOid, LfsStore, Rank, RepositoryName, VerifiedUpdate, erase_unreachable};
use velo_object::{BlobId, NodeId};
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};
use velo_runtime::boxed;
use velo_socket::Owner;

use super::client::Client;
use super::error::{RepositoryError, blocking};
use super::heads::{Heads, blob};
use super::log::{Log, LogStore};
use super::primary::Primary;
use super::pushes::Pushes;
use super::registry::{LocalRepository, Registry};
use super::survey::Survey;

/// Time for which a copy keeps an update, and so can return to the state before it.
const HISTORY_TIME: Duration = Duration::from_hours(30 * 24);
const EXPIRY_INTERVAL: Duration = Duration::from_hours(1);
/// Timeout of the primary's part, which repacks the repository.
const REPACK_TIMEOUT: Duration = Duration::from_hours(1);
/// Maximum wait for running pushes, and for the other copies.
const MAX_WAIT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Refuses pushes until it is dropped.
struct Pause<'a>(&'a LocalRepository);

impl<'a> Pause<'a> {
    /// Waits for the running pushes, whose objects no ref needs yet.
    async fn begin(repository: &'a LocalRepository) -> Result<Self, RepositoryError> {
        {
            let mut intents = repository.intents.lock();
            intents.check_open(&repository.name, &[])?;
            intents.is_purging = true;
        }
        let pause = Self(repository);
        let deadline = Instant::now() + MAX_WAIT;
        while repository.intents.lock().has_pending() {
            if Instant::now() > deadline {
                return Err(RepositoryError::Refused(format!(
                    "a push to `{}` does not end: try again",
                    repository.name
                )));
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(pause)
    }
}

impl Drop for Pause<'_> {
    fn drop(&mut self) {
        self.0.intents.lock().is_purging = false;
    }
}

/// The entries of a log on one side of an update, and their content.
#[derive(Default)]
struct Entries {
    ids: HashSet<BlobId>,
    packs: HashSet<BlobId>,
    lfs_files: Vec<LfsFile>,
}

/// Erases the earlier states of local copies.
pub struct Purges {
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    pub(super) store: Arc<LogStore>,
    pub(super) registry: Arc<Registry>,
    pub(super) client: Arc<Client>,
    pub(super) survey: Arc<Survey>,
    pub(super) primary: Arc<Primary>,
    pub(super) pushes: Arc<Pushes>,
}

impl Purges {
    /// Purges all copies. Returns the members that may have one, and have not confirmed it.
    #[boxed]
    pub async fn run(&self, name: &RepositoryName) -> Result<Vec<NodeId>, RepositoryError> {
        let primary = self.heads.get(name)?.primary;
        let first = if primary == self.cluster.node {
            self.start(name).await?
        } else {
            match self.client.request(primary, RepositoryRequest::Purge(name.clone()), REPACK_TIMEOUT).await {
                Ok(RepositoryResponse::Purged(first)) => first,
                Ok(_) => return Err(RepositoryError::Refused("unexpected response".to_owned())),
                Err(failure) => {
                    return Err(RepositoryError::Refused(format!(
                        "the primary has not confirmed the purge: {}",
                        failure.message
                    )));
                }
            }
        };
        let mut nodes = Vec::from_iter(
            self.cluster
                .roster()
                .iter()
                .filter(|entry| !entry.member.record.is_ephemeral())
                .map(|entry| entry.member.node()),
        );
        let deadline = Instant::now() + MAX_WAIT;
        loop {
            let responses = self.survey.catch_up(name, nodes.clone(), 0).await.unwrap_or_default();
            nodes.retain(|node| {
                responses
                    .get(node)
                    .is_none_or(|progress| progress.copy.is_some() && progress.purged < Some(first))
            });
            if Instant::now() > deadline
                || !nodes.iter().any(|node| self.heads.is_up(*node) && !self.heads.is_outdated(*node))
            {
                return Ok(nodes);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// The primary's part. Returns the first update after the purge.
    pub(super) async fn start(&self, name: &RepositoryName) -> Result<Rank, RepositoryError> {
        self.heads.head_as_primary(name)?;
        if name.is_mirror() {
            return Err(RepositoryError::Refused(format!(
                "`{}` is a mirror: remove it, and add it again",
                name.base()
            )));
        }
        let repository = self.registry.get_or_insert(name);
        self.pushes.admit(&repository).await?;
        let _pause = Pause::begin(&repository).await?;
        self.primary.log_changes(&repository, true).await?;
        // A failover must not bring back refs whose objects are gone.
        self.pushes.log_ahead(&repository, &[], None).await?;
        let mut log = repository.log.lock().await;
        let git = repository.git.clone();
        let tips = log.tips();
        let logged = self.store.logged_lfs_files(&log).await?;
        let erase = move || {
            erase_unreachable(&git, &tips)?;
            let files = LfsStore::new(&git);
            let needed = files.needed_between(&tips, &[])?;
            let mut unlogged = Vec::new();
            for oid in files.list()?.into_iter().filter(|oid| needed.binary_search(oid).is_err()) {
                if logged.contains_key(&oid) {
                    files.remove(oid)?;
                } else {
                    unlogged.push(oid);
                }
            }
            Ok(unlogged)
        };
        for oid in blocking(erase).await? {
            self.erase_upload(&repository, oid).await?;
        }
        self.primary.renew_snapshot(&repository, &mut log).await?;
        let first = log.last.as_ref().expect("just written").rank();
        self.heads.order_purge(name, first).await?;
        self.erase_entries(&repository, &log, first).await.map(|()| first)
    }

    /// Erases a Git LFS file whose push was never logged. A quota may have pinned it, and only its content gives that id.
    async fn erase_upload(&self, repository: &LocalRepository, oid: LfsOid) -> Result<(), RepositoryError> {
        let files = LfsStore::new(&repository.git);
        let stored =
            self.primary.exporter.store_lfs_files(&repository.name, Vec::from_iter(files.open(oid)?)).await?;
        let velod = self.cluster.peers().velod;
        let blobs = Vec::from_iter(stored.iter().map(|file| file.content.blob));
        for id in &blobs {
            velod.release_owner(blob(*id), Owner::Repository(repository.name.to_string())).await?;
        }
        erase_repository_files(&velod, blobs).await?;
        Ok(files.remove(oid)?)
    }

    /// Returns the order that the local copy can carry out, and has not.
    pub(super) fn due(&self, repository: &LocalRepository) -> Option<Rank> {
        let applied = repository.recent.borrow().last().filter(|_| !repository.name.is_mirror())?.0;
        self.heads
            .last_purge(&repository.name)
            .filter(|first| applied >= *first && repository.state.lock().purged < Some(*first))
    }

    /// Carries out an order if one is due, and lets old updates expire.
    pub(super) async fn maintain(&self, repository: &Arc<LocalRepository>) -> Result<(), RepositoryError> {
        let Some(first) = self.due(repository) else { return self.expire(repository).await };
        let _pause = Pause::begin(repository).await?;
        let mut log = repository.log.lock().await;
        let Some(last) = &log.last else { return Ok(()) };
        if !repository.intents.lock().forwarded_refs().is_empty() {
            return Err(RepositoryError::Refused("a purge waits for a forwarded push".to_owned()));
        }
        let mut spared = log.tips();
        let visit = |verified: &VerifiedUpdate| {
            let is_later = verified.update.sequence > first.sequence;
            spared
                .extend(verified.update.changes.iter().filter(|_| is_later).filter_map(|change| change.old));
            is_later
        };
        self.store.walk_back(last, visit).await;
        let git = repository.git.clone();
        blocking(move || erase_unreachable(&git, &spared)).await?;
        // A restored or new primary may have put the objects into its snapshot.
        if self.heads.head_as_primary(&repository.name).is_ok() {
            self.primary.renew_snapshot(repository, &mut log).await?;
        }
        self.erase_entries(repository, &log, first).await
    }

    /// Divides entries into those before an update and the others. Only the newest snapshot is among the others.
    async fn divide(&self, last: &VerifiedUpdate, mut ids: HashSet<BlobId>, first: u64) -> [Entries; 2] {
        let name = &last.update.repository;
        let mut sides = <[Entries; 2]>::default();
        ids.insert(last.update.snapshot.blob);
        for id in ids {
            let (is_later, packs, lfs_files) =
                if let Ok(VerifiedUpdate { update, .. }) = self.store.read_update(name, id).await {
                    (
                        update.sequence > first
                            || id == last.id
                            || update.sequence == first && update.pack.is_none(),
                        Vec::from_iter(update.pack),
                        update.lfs_files,
                    )
                } else if let Ok(snapshot) = self.store.read_snapshot(name, id).await {
                    (
                        id == last.update.snapshot.blob,
                        snapshot.files.iter().map(|file| file.content).collect(),
                        snapshot.lfs_files,
                    )
                } else {
                    (false, Vec::new(), Vec::new())
                };
            let side = &mut sides[usize::from(is_later)];
            side.ids.insert(id);
            side.packs.extend(packs.iter().map(|pack| pack.blob));
            side.lfs_files.extend(lfs_files);
        }
        sides
    }

    /// Erases the packs and Git LFS files of the entries before `first`, and completes the purge on this node.
    async fn erase_entries(
        &self,
        repository: &LocalRepository,
        log: &Log,
        first: Rank,
    ) -> Result<(), RepositoryError> {
        let Some(last) = &log.last else { return Ok(()) };
        let name = &repository.name;
        let archive = self.store.archive(name);
        let mut ids = HashSet::from_iter(archive.list(Duration::ZERO));
        // The store may have entries from before the archive.
        let visit = |verified: &VerifiedUpdate| {
            ids.extend([verified.id, verified.update.snapshot.blob]);
            true
        };
        self.store.walk_back(last, visit).await;
        let [mut earlier, later] = self.divide(last, ids, first.sequence).await;
        let needed = BTreeSet::from_iter(later.lfs_files.iter().map(|file| file.oid));
        earlier.lfs_files.retain(|file| !needed.contains(&file.oid));
        earlier.lfs_files.iter().try_for_each(|file| LfsStore::new(&repository.git).remove(file.oid))?;
        let blobs = Vec::from_iter(
            earlier
                .packs
                .difference(&later.packs)
                .copied()
                .chain(earlier.lfs_files.iter().map(|file| file.content.blob)),
        );
        let velod = self.cluster.peers().velod;
        for id in &blobs {
            // Earlier releases recorded no owner for packs.
            let owners = std::iter::once(Owner::Repository(name.to_string()))
                .chain(earlier.packs.contains(id).then_some(Owner::Unknown));
            if self.store.is_pinned(*id).await? {
                for owner in owners {
                    velod.release_owner(blob(*id), owner).await?;
                }
            }
        }
        erase_repository_files(&velod, blobs.clone()).await?;
        for batch in blobs.chunks(velo_peers::messages::MAX_IDS) {
            if velod.stat(batch.to_vec()).await?.into_iter().flatten().any(|stat| !stat.pinned) {
                return Err(RepositoryError::Refused(
                    "a purge waits for a pack that is being read".to_owned(),
                ));
            }
        }
        earlier.ids.into_iter().try_for_each(|id| archive.remove(id))?;
        archive.set_purged(Some(first))?;
        repository.state.lock().purged = Some(first);
        tracing::info!(repository = %name, sequence = first.sequence, "purged the earlier states of a repository");
        Ok(())
    }

    /// Removes the old entries that the log does not need. Their packs leave the store, where no purge could find them.
    async fn expire(&self, repository: &LocalRepository) -> Result<(), RepositoryError> {
        if repository.state.lock().expired_at.is_some_and(|at| at.elapsed() < EXPIRY_INTERVAL) {
            return Ok(());
        }
        let archive = self.store.archive(&repository.name);
        let ids = HashSet::from_iter(archive.list(HISTORY_TIME));
        let log = repository.log.lock().await;
        if let Some(last) = log.last.as_ref().filter(|_| !ids.is_empty()) {
            let first =
                self.store.read_snapshot(&repository.name, last.update.snapshot.blob).await?.sequence + 1;
            let [earlier, later] = self.divide(last, ids, first).await;
            erase_repository_files(
                &self.cluster.peers().velod,
                earlier.packs.difference(&later.packs).copied().collect(),
            )
            .await?;
            earlier.ids.into_iter().try_for_each(|id| archive.remove(id))?;
        }
        repository.state.lock().expired_at = Some(std::time::Instant::now());
        Ok(())
    }
}
