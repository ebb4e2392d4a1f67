//! Downloads objects from a forge by their ids, and changes no ref. An object is requested once, however many updates
//! need it, and a large download does not keep a small one waiting.

use std::collections::HashMap;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit, watch};
use velo_git::{Git, ObjectStore, Oid, RepositoryName};
use velo_runtime::keyed_lock::KeyedLock;

use super::forge::run_git;
use super::sources::Upstream;
use crate::error::{RepositoryError, blocking};

/// Maximum number of concurrent downloads of all mirrors.
const MAX_DOWNLOADS: usize = 32;
/// Time for which a download waits for an earlier one of its mirror, which may bring some of its objects. Then it
/// runs beside that.
const QUEUE_TIME: Duration = Duration::from_millis(700);

/// Returns those of the objects that a repository lacks.
pub(super) async fn missing_objects(git: &Git, mut oids: Vec<Oid>) -> Result<Vec<Oid>, RepositoryError> {
    if oids.is_empty() {
        return Ok(oids);
    }
    let git = git.clone();
    blocking(move || {
        oids.sort();
        oids.dedup();
        let existing = ObjectStore::new(&git).filter_existing(&oids)?;
        oids.retain(|oid| existing.binary_search(oid).is_err());
        Ok(oids)
    })
    .await
}

/// The running downloads of this node.
pub(super) struct Downloads {
    /// The channel of an object closes when its download ends.
    running: Mutex<HashMap<(RepositoryName, Oid), watch::Receiver<()>>>,
    /// Two for each mirror.
    lanes: KeyedLock,
    permits: Semaphore,
}

impl Downloads {
    pub(super) fn new() -> Self {
        Self {
            running: Mutex::default(),
            lanes: KeyedLock::default(),
            permits: Semaphore::new(MAX_DOWNLOADS),
        }
    }

    /// Waits until another download may start.
    pub(super) async fn permit(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("it is never closed")
    }

    /// Returns when the repository has the objects, with their history.
    pub(super) async fn ensure(
        &self,
        upstream: &Upstream,
        git: &Git,
        oids: Vec<Oid>,
    ) -> Result<(), RepositoryError> {
        let mut missing = missing_objects(git, oids).await?;
        // The download of another update may fail, so its objects are checked again.
        while !missing.is_empty() {
            let (done, is_done) = watch::channel(());
            let mut own = Vec::new();
            let mut others = Vec::new();
            {
                let mut running = self.running.lock();
                running.retain(|_, download| download.has_changed().is_ok());
                for oid in missing {
                    let download =
                        running.entry((upstream.name.clone(), oid)).or_insert_with(|| is_done.clone());
                    if download.same_channel(&is_done) {
                        own.push(oid)
                    } else {
                        others.push((oid, download.clone()))
                    }
                }
            }
            self.download(upstream, git, own).await?;
            drop(done);
            for (_, download) in &mut others {
                let _ = download.changed().await;
            }
            missing = missing_objects(git, others.into_iter().map(|(oid, _)| oid).collect()).await?;
        }
        Ok(())
    }

    async fn download(&self, upstream: &Upstream, git: &Git, oids: Vec<Oid>) -> Result<(), RepositoryError> {
        if oids.is_empty() {
            return Ok(());
        }
        let second_lane = async {
            tokio::time::sleep(QUEUE_TIME).await;
            self.lanes.lock(&format!("{} 2", upstream.name)).await
        };
        let _lane = tokio::select! {
            lane = self.lanes.lock(upstream.name.as_str()) => lane,
            lane = second_lane => lane,
        };
        let _permit = self.permit().await;
        // Git requests only those that are still missing. With `--no-tags` it lists no refs.
        let ids: String = oids.iter().map(|oid| format!("{oid}\n")).collect();
        let fetch = [
            "fetch",
            "--quiet",
            "--no-tags",
            "--no-write-fetch-head",
            "--no-recurse-submodules",
            "--stdin",
            &upstream.url,
        ];
        run_git(git, &upstream.source, &fetch, &ids).await.map(drop)
    }
}
