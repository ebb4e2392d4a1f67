//! Brings the objects of snapshots and updates from the cluster into a local repository.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_git::{Git, Quarantine, RepositoryName, Snapshot, Source, VerifiedUpdate, install};
use velo_object::NodeId;

use super::error::{RepositoryError, blocking};
use super::hooks::Hooks;
use super::integrity::Integrity;
use super::log::LogStore;
use super::registry::LocalRepository;

/// Age at which a ref lock counts as stale. Only this process writes to a replica, one change at a time.
pub(super) const STALE_LOCK_AGE: Duration = Duration::from_secs(10);

/// Removes the content of the updates whose changes later ones undo. Returns whether there was any.
fn drop_undone_content(updates: &mut [VerifiedUpdate]) -> bool {
    let mut later = HashSet::new();
    let mut has_dropped = false;
    for VerifiedUpdate { update, .. } in updates.iter_mut().rev() {
        let is_undone = update
            .changes
            .iter()
            .all(|change| later.contains(&(change.name.clone(), change.new, change.old)));
        if is_undone && update.pack.take().is_some() {
            update.lfs_files.clear();
            has_dropped = true;
        }
        later.extend(update.changes.iter().map(|change| (change.name.clone(), change.old, change.new)));
    }
    has_dropped
}

/// Installs packs and Git LFS files.
pub(super) struct Objects {
    /// Whether `git fsck` runs before a new replica serves.
    pub(super) check_first_copy: bool,
    pub(super) store: Arc<LogStore>,
    pub(super) integrity: Arc<Integrity>,
    pub(super) hooks: Arc<Hooks>,
}

impl Objects {
    /// Fetches and installs the newest snapshot.
    pub(super) async fn install_snapshot(
        &self,
        repository: &LocalRepository,
        newest: &VerifiedUpdate,
        from: &[NodeId],
    ) -> Result<Arc<Snapshot>, RepositoryError> {
        let name = &repository.name;
        let start = Instant::now();
        let snapshot_blob = newest.update.snapshot;
        self.store
            .fetch_blobs(name, "the snapshot", &[(snapshot_blob.blob, Some(snapshot_blob.size_bytes))], from)
            .await?;
        let snapshot = self.store.read_snapshot(name, snapshot_blob.blob).await?;
        self.store.fetch_content(name, "the packs", snapshot.content(), from).await?;
        let snapshot = self.install(repository, snapshot).await?;
        let bytes: u64 = snapshot.content().map(|content| content.size_bytes).sum();
        let ms = u64::try_from(start.elapsed().as_millis()).unwrap_or(u64::MAX);
        tracing::info!(repository = %name, refs = snapshot.refs.len(), bytes, ms, "created a replica");
        Ok(snapshot)
    }

    /// Installs a snapshot whose content is in the store.
    pub(super) async fn install(
        &self,
        repository: &LocalRepository,
        snapshot: Snapshot,
    ) -> Result<Arc<Snapshot>, RepositoryError> {
        let mut sources = Vec::new();
        for content in snapshot.content() {
            let (file, offset_bytes) = self.store.open_blob(content.blob).await?;
            sources.push(Source { file, offset_bytes });
        }
        let path = repository.git.dir().to_owned();
        let hook = self.hooks.hook_node();
        let check = self.check_first_copy;
        if path.is_symlink() && !path.exists() {
            return Err(RepositoryError::Refused(format!(
                "the repository that {path} links to is gone: restore it, or delete the link so that this node fetches its own copy",
                path = path.display()
            )));
        }
        let is_new = !path.exists();
        if is_new {
            self.integrity.record(repository, Some("")).await?;
        }
        let snapshot: Arc<Snapshot> = Arc::new(snapshot);
        let installed = Arc::clone(&snapshot);
        blocking(move || install(&path, &installed, &sources, &hook, check)).await?;
        if is_new && check {
            self.integrity.record(repository, None).await?;
        }
        Ok(snapshot)
    }

    /// Fetches the content of updates into the store. If that fails, the updates that were undone lose their content: a
    /// push that was refused because it does not fit must not hold up the later ones.
    pub(super) async fn fetch(
        &self,
        name: &RepositoryName,
        updates: &mut [VerifiedUpdate],
        sources: &[NodeId],
    ) -> Result<(), RepositoryError> {
        loop {
            let content = Vec::from_iter(updates.iter().flat_map(|verified| verified.update.content()));
            match self.store.fetch_content(name, "a pack", content.into_iter(), sources).await {
                Err(_) if drop_undone_content(updates) => {}
                fetched => return fetched,
            }
        }
    }

    /// Installs the fetched Git LFS files of updates, and indexes their packs, oldest first.
    pub(super) async fn index(
        &self,
        git: &Git,
        updates: &[VerifiedUpdate],
    ) -> Result<Quarantine, RepositoryError> {
        let mut quarantine = Quarantine::new(git)?;
        for VerifiedUpdate { update, .. } in updates {
            self.store.install_lfs_files(git, &update.lfs_files).await?;
            if let Some(pack) = update.pack {
                let (file, offset_bytes) = self.store.open_blob(pack.blob).await?;
                quarantine = blocking(move || {
                    quarantine.index_pack(&file, offset_bytes, pack.size_bytes).map(|()| quarantine)
                })
                .await?;
            }
        }
        Ok(quarantine)
    }
}
