//! The primary of a mirror: fetches refs and Git LFS files from the forge, and logs them.

use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use tokio::sync::Semaphore;
use velo_git::{
    Acknowledgement, CommitFiles, Git, LfsPointer, LfsStore, Position, REPLICA_MODE, RemoteRefs,
    RepositoryName, STAGING_PREFIX,
};
use velo_runtime::keyed_lock::KeyedLock;

use super::coalesce::Coalescer;
use super::forge::{download_lfs_file, locate_lfs_files, run_git};
use super::sources::Upstream;
use crate::error::{RepositoryError, blocking};
use crate::primary::Primary;
use crate::registry::LocalRepository;

/// Maximum number of mirrors that are updated at once.
const MAX_FETCHES: usize = 32;
/// Number of Git LFS files in one request, and of concurrent downloads. These are the defaults of `git lfs`.
const LFS_BATCH: usize = 100;
const LFS_DOWNLOADS: usize = 8;

/// Updates the mirrors of which this node is the primary.
pub(super) struct Fetcher {
    primary: Arc<Primary>,
    fetches: Coalescer<RepositoryName, Result<Position, String>>,
    permits: Semaphore,
    lfs_locks: KeyedLock,
}

async fn position(repository: &LocalRepository) -> Result<Position, RepositoryError> {
    repository
        .log
        .lock()
        .await
        .position()
        .ok_or_else(|| RepositoryError::NoLocalCopy(repository.name.clone()))
}

impl Fetcher {
    pub(super) fn new(primary: Arc<Primary>) -> Self {
        Self {
            primary,
            fetches: Coalescer::new(),
            permits: Semaphore::new(MAX_FETCHES),
            lfs_locks: KeyedLock::default(),
        }
    }

    /// Fetches these Git LFS files, or else the refs. Returns the update that has them.
    pub(super) async fn run(
        self: &Arc<Self>,
        upstream: &Upstream,
        lfs_files: Option<Vec<LfsPointer>>,
    ) -> Result<Position, String> {
        let (this, upstream) = (Arc::clone(self), upstream.clone());
        let Some(files) = lfs_files else {
            return self.fetches.run(upstream.name.clone(), this.refresh(upstream)).await;
        };
        // A download continues if its client disconnects.
        let download = tokio::spawn(async move { this.fetch_lfs_files(&upstream, files).await });
        download.await.map_err(|error| error.to_string())?.map_err(|error| error.to_string())
    }

    async fn refresh(self: Arc<Self>, upstream: Upstream) -> Result<Position, String> {
        let _permit = self.permits.acquire().await;
        let changed = match self.primary.heads.get(&upstream.name) {
            Ok(_) => self.fetch_refs(&upstream).await,
            Err(_) => self.create(&upstream).await.map(|()| true),
        };
        let problem = changed.as_ref().err().map(|error| format!("possibly behind its forge: {error}"));
        let repository = self.primary.registry.get_or_insert(&upstream.name);
        let previous = std::mem::replace(&mut repository.state.lock().forge_problem, problem);
        match changed {
            Ok(false) => {}
            Ok(true) => {
                self.primary.metrics.git_forge_fetches.inc();
                tokio::spawn(Arc::clone(&self).prefetch_lfs_files(upstream, repository.git.clone()));
            }
            Err(error) => {
                self.primary.metrics.git_forge_errors.inc();
                if previous.is_none() {
                    tracing::warn!(repository = upstream.name.base(), %error, "cannot update a mirror");
                }
                return Err(error.to_string());
            }
        }
        position(&repository).await.map_err(|error| error.to_string())
    }

    async fn create(&self, upstream: &Upstream) -> Result<(), RepositoryError> {
        let Primary { registry, heads, .. } = &*self.primary;
        let path = registry.repository_path(&upstream.name);
        let parent = path.parent().unwrap_or(&path);
        std::fs::create_dir_all(parent)?;
        let mut builder = tempfile::Builder::new();
        let staging = builder
            .prefix(STAGING_PREFIX)
            .permissions(PermissionsExt::from_mode(REPLICA_MODE))
            .tempdir_in(parent)?;
        let clone = ["clone", "--quiet", "--mirror", "--template=", "--", &upstream.url, "."];
        run_git(&Git::new(staging.path()), &upstream.source, &clone).await?;
        let _adding = registry.begin_addition().await;
        // If another node was faster, the directory is its replica, and the addition below fails.
        if heads.get(&upstream.name).is_err() {
            let _ = tokio::fs::remove_dir_all(&path).await;
            std::fs::rename(staging.path(), &path)?;
        }
        self.primary
            .add_repository(&upstream.name, upstream.source.settings.zones.clone(), Acknowledgement::Local)
            .await
    }

    /// Returns whether the forge had changed.
    async fn fetch_refs(&self, upstream: &Upstream) -> Result<bool, RepositoryError> {
        let repository = self.primary.registry.get_or_insert(&upstream.name);
        let (git, url) = (repository.git.clone(), upstream.url.as_str());
        let remote =
            RemoteRefs::parse(&run_git(&git, &upstream.source, &["ls-remote", "--symref", url]).await?);
        // The lock keeps a scan from logging half of the fetch.
        let mut log = repository.log.lock().await;
        let head = self.primary.heads.head_as_primary(&upstream.name)?;
        self.primary.follower.ensure_loaded(&repository, &mut log, head).await?;
        let logged_head = log.last.as_ref().map(|last| &last.update.head);
        if log.refs == remote.refs && (remote.head.is_none() || remote.head.as_ref() == logged_head) {
            return Ok(false);
        }
        let fetch =
            ["fetch", "--quiet", "--prune", "--no-write-fetch-head", url, "+refs/*:refs/*", "^refs/velo/*"];
        run_git(&git, &upstream.source, &fetch).await?;
        blocking(move || remote.apply_head(&git)).await?;
        drop(log);
        self.primary.log_changes(&repository, true).await.map(|()| true)
    }

    /// Downloads the files of the default branch, so that it can be checked out while the forge is down.
    async fn prefetch_lfs_files(self: Arc<Self>, upstream: Upstream, git: Git) {
        let files = blocking(move || CommitFiles::missing_lfs_files(&git)).await.unwrap_or_default();
        if !files.is_empty()
            && let Err(error) = self.fetch_lfs_files(&upstream, files).await
        {
            tracing::warn!(repository = upstream.name.base(), %error, "cannot download Git LFS files");
        }
    }

    async fn fetch_lfs_files(
        &self,
        upstream: &Upstream,
        mut files: Vec<LfsPointer>,
    ) -> Result<Position, RepositoryError> {
        self.primary.heads.head_as_primary(&upstream.name)?;
        let repository = self.primary.registry.get_or_insert(&upstream.name);
        files.sort();
        files.dedup();
        for batch in files.chunks(LFS_BATCH) {
            let _guard = self.lfs_locks.lock(upstream.name.as_str()).await;
            let mut batch = batch.to_vec();
            batch.retain(|file| !LfsStore::new(&repository.git).path(file.oid).exists());
            if !batch.is_empty() {
                let downloads = stream::iter(locate_lfs_files(upstream, &batch).await?);
                let downloads =
                    downloads.map(|file| download_lfs_file(repository.git.clone(), upstream, file));
                let results: Vec<_> = downloads.buffer_unordered(LFS_DOWNLOADS).collect().await;
                results.into_iter().collect::<Result<(), _>>()?;
            }
        }
        self.primary.log_lfs_files(&repository).await?;
        position(&repository).await
    }
}
