//! Downloads Git LFS files from a forge. Each file is downloaded once, and a client waits only for its own files.

use std::collections::HashMap;
use std::time::Duration;

use futures_util::{FutureExt as _, StreamExt as _, stream};
use tokio::sync::{OwnedMutexGuard, watch};
use velo_git::{Git, LfsOid, LfsPointer, LfsStore};
use velo_runtime::keyed_lock::KeyedLock;

use super::forge::{download_lfs_file, locate_lfs_files};
use super::sources::Upstream;
use crate::error::RepositoryError;

/// Number of files in one request, and of concurrent downloads. These are the defaults of `git lfs`.
const BATCH_FILES: usize = 100;
const MAX_DOWNLOADS: usize = 8;
/// Maximum time for which the requests of clients hold back one prefetched file.
const MAX_YIELD_TIME: Duration = Duration::from_secs(10);

/// The reason for a download.
#[derive(Clone, Copy)]
pub(super) enum Urgency {
    /// A client waits.
    Requested,
    /// The default branch needs the files.
    Prefetch,
}

/// The running downloads of this node.
#[derive(Default)]
pub(super) struct LfsDownloads {
    /// One for each file, and one for the prefetching of each mirror.
    locks: KeyedLock,
    /// Has a receiver for each request of a client that is downloading.
    requests: watch::Sender<()>,
}

fn is_missing(git: &Git, oid: LfsOid) -> bool {
    !LfsStore::new(git).path(oid).exists()
}

impl LfsDownloads {
    /// Returns when the repository has those of the files that the forge has.
    pub(super) async fn ensure(
        &self,
        upstream: &Upstream,
        git: &Git,
        mut files: Vec<LfsPointer>,
        urgency: Urgency,
    ) -> Result<(), RepositoryError> {
        files.sort();
        files.dedup_by_key(|file| file.oid);
        for batch in files.chunks(BATCH_FILES) {
            match urgency {
                Urgency::Requested => self.request(upstream, git, batch.to_vec()).await?,
                Urgency::Prefetch => {
                    let _turn = self.locks.lock(upstream.name.as_str()).await;
                    self.download(upstream, git, batch.to_vec(), HashMap::new()).await?;
                }
            }
        }
        Ok(())
    }

    async fn lock(&self, upstream: &Upstream, oid: LfsOid) -> OwnedMutexGuard<()> {
        self.locks.lock(&format!("{} {oid}", upstream.name)).await
    }

    /// Downloads the files that nobody else is downloading, and then waits for the others.
    async fn request(
        &self,
        upstream: &Upstream,
        git: &Git,
        mut files: Vec<LfsPointer>,
    ) -> Result<(), RepositoryError> {
        let mut locks = HashMap::new();
        loop {
            files.retain(|file| is_missing(git, file.oid));
            locks.extend(
                files
                    .iter()
                    .filter_map(|file| Some((file.oid, self.lock(upstream, file.oid).now_or_never()?))),
            );
            let own = files.extract_if(.., |file| locks.contains_key(&file.oid)).collect();
            let running = self.requests.subscribe();
            self.download(upstream, git, own, locks).await?;
            drop(running);
            let Some(next) = files.first() else { return Ok(()) };
            locks = HashMap::from([(next.oid, self.lock(upstream, next.oid).await)]);
        }
    }

    /// A file without a lock in `locks` waits for the requests of clients, which may take it over meanwhile.
    async fn download(
        &self,
        upstream: &Upstream,
        git: &Git,
        mut files: Vec<LfsPointer>,
        mut locks: HashMap<LfsOid, OwnedMutexGuard<()>>,
    ) -> Result<(), RepositoryError> {
        files.retain(|file| is_missing(git, file.oid));
        if files.is_empty() {
            return Ok(());
        }
        let downloads = stream::iter(locate_lfs_files(upstream, &files).await?).map(|file| {
            let oid = file.0.oid;
            let lock = locks.remove(&oid);
            async move {
                let _lock = match lock {
                    Some(lock) => lock,
                    None => {
                        let _ = tokio::time::timeout(MAX_YIELD_TIME, self.requests.closed()).await;
                        self.lock(upstream, oid).await
                    }
                };
                if is_missing(git, oid) {
                    download_lfs_file(git.clone(), upstream, file).await
                } else {
                    Ok(())
                }
            }
        });
        downloads.buffer_unordered(MAX_DOWNLOADS).collect::<Vec<_>>().await.into_iter().collect()
    }
}
