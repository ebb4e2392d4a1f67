//! Combines requests of this node for the same file: one request fetches it, and the others wait for the
//! result.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use velo_core::cluster::Cluster;
use velo_proto::payloads::SourceFile;
use velo_proto::readers::Key;

use super::assemble::Assembler;
use super::dispatch::Dispatcher;
use super::mapping::Mapping;
use super::{ImportError, catch_panic};

/// Interval at which a waiting caller keeps the fetch alive and reads its progress.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(200);
/// Time without a waiting caller after which a fetch is abandoned. Finished segments stay cached.
const ABANDON_TIMEOUT: Duration = Duration::from_secs(30);
/// Time that a fetch continues after a part was requested, because a reader may pause.
const LINGER: Duration = Duration::from_secs(120);

/// Maximum time for which a digest mismatch is cached. It is never cached for longer than the download took.
const MAX_MISMATCH_TTL: Duration = Duration::from_secs(300);

/// A file that is being fetched.
#[derive(Debug)]
pub(super) struct PendingFile {
    /// The URL that is being read. Files with equal digests share a fetch, but not its failure.
    url: String,
    in_segments: bool,
    done_bytes: Arc<AtomicU64>,
    wanted_until: Mutex<Instant>,
    result: watch::Sender<Option<Result<Mapping, ImportError>>>,
}

impl PendingFile {
    /// Extends the time for which the file counts as wanted.
    fn keep_alive(&self, until: Instant) {
        let mut wanted_until = self.wanted_until.lock();
        *wanted_until = until.max(*wanted_until);
    }

    /// Keeps the fetch alive until it ends, and copies its progress to `done_bytes`.
    async fn wait(&self, done_bytes: &AtomicU64) -> Result<Mapping, ImportError> {
        let mut result = self.result.subscribe();
        loop {
            self.keep_alive(Instant::now());
            done_bytes.fetch_max(self.done_bytes.load(Ordering::Relaxed), Ordering::Relaxed);
            if let Some(result) = result.borrow_and_update().clone() {
                return result;
            }
            let _ = tokio::time::timeout(KEEP_ALIVE_INTERVAL, result.changed()).await;
        }
    }
}

/// The external files that callers on this node are waiting for.
pub struct InFlight {
    cluster: Arc<Cluster>,
    dispatcher: Arc<Dispatcher>,
    pub(super) assembler: Arc<Assembler>,
    files: Mutex<HashMap<Key, Arc<PendingFile>>>,
}

impl InFlight {
    pub(super) fn new(
        cluster: Arc<Cluster>,
        dispatcher: Arc<Dispatcher>,
        assembler: Arc<Assembler>,
    ) -> Arc<Self> {
        Arc::new(Self { cluster, dispatcher, assembler, files: Mutex::default() })
    }

    /// Waits until a member has the complete file, and returns its mapping. `done_bytes` receives the
    /// progress in bytes.
    pub async fn fetch(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        done_bytes: &AtomicU64,
    ) -> Result<Mapping, ImportError> {
        loop {
            // Segments divide the work among nodes, so a single node does not need them.
            let pending = self.get_or_start(file, token, !self.cluster.reachable_members().is_empty());
            match pending.wait(done_bytes).await {
                Err(_) if pending.url != file.url => self.remove(&file.key(), &pending),
                result => return result,
            }
        }
    }

    /// Forgets a fetch, unless another has replaced it.
    fn remove(&self, key: &Key, pending: &Arc<PendingFile>) {
        let mut files = self.files.lock();
        if files.get(key).is_some_and(|current| Arc::ptr_eq(current, pending)) {
            files.remove(key);
        }
    }

    /// Whether a file is being fetched in segments. Returns `None` if it is not being fetched.
    pub(super) fn is_segmented(&self, key: &Key) -> Option<bool> {
        self.files.lock().get(key).map(|pending| pending.in_segments)
    }

    /// Fetches a file in segments in the background, for [`LINGER`] from now.
    pub(super) fn fetch_in_background(self: &Arc<Self>, file: &SourceFile) {
        let pending = self.get_or_start(file, None, true);
        pending.keep_alive(Instant::now() + (LINGER - ABANDON_TIMEOUT));
    }

    fn get_or_start(
        self: &Arc<Self>,
        file: &SourceFile,
        token: Option<&str>,
        in_segments: bool,
    ) -> Arc<PendingFile> {
        let key = file.key();
        let mut files = self.files.lock();
        if let Some(pending) = files.get(&key) {
            return Arc::clone(pending);
        }
        let segments = super::segments::segments(file).filter(|_| in_segments);
        let pending = Arc::new(PendingFile {
            url: file.url.clone(),
            in_segments: segments.is_some(),
            done_bytes: Arc::default(),
            wanted_until: Mutex::new(Instant::now()),
            result: watch::Sender::new(None),
        });
        files.insert(key, Arc::clone(&pending));
        drop(files);
        let (this, file, token) = (Arc::clone(self), file.clone(), token.map(str::to_owned));
        let (task_state, started) = (Arc::clone(&pending), Instant::now());
        tokio::spawn(async move {
            let abandoned = async {
                while task_state.wanted_until.lock().elapsed() < ABANDON_TIMEOUT {
                    tokio::time::sleep(KEEP_ALIVE_INTERVAL * 5).await;
                }
            };
            let fetch = async {
                match segments {
                    Some(segments) => {
                        this.assembler.assemble(&file, segments, token.clone(), &task_state.done_bytes).await
                    }
                    None => this.dispatcher.download(&file, token.as_deref(), &task_state.done_bytes).await,
                }
            };
            let result = tokio::select! {
                result = catch_panic(&file.url, fetch) => result,
                () = abandoned => Err(ImportError::Cancelled(file.url.clone())),
            };
            if result.as_ref().is_err_and(ImportError::is_digest_mismatch) {
                // Cache the error, or every retry of a client would download a large file again.
                task_state.result.send_replace(Some(result));
                tokio::time::sleep(started.elapsed().min(MAX_MISMATCH_TTL)).await;
                this.remove(&key, &task_state);
                return;
            }
            // Remove the entry first, so that a later caller checks again whether the content is available.
            this.remove(&key, &task_state);
            task_state.result.send_replace(Some(result));
        });
        pending
    }
}

#[cfg(test)]
mod tests {
    use aws_lc_rs::digest::{SHA256, digest};
    use velo_proto::payloads::Version;
    use velo_remote::mock;

    use super::*;

    #[tokio::test]
    async fn a_digest_mismatch_is_cached() {
        let (nodes, _net) = crate::tests::cluster(1, None).await;
        let imports = &nodes[0].services.imports;
        let server = mock::serve(|request| {
            // The error is cached for as long as the download took.
            std::thread::sleep(Duration::from_secs(1));
            mock::file(&request, b"damaged", &[])
        });
        let file = SourceFile {
            url: format!("{}/file", server.await),
            version: Version::Sha256(digest(&SHA256, b"weights").as_ref().try_into().expect("32 bytes")),
            size_bytes: Some(7),
            ranges: true,
            part: None,
        };
        let error =
            imports.in_flight.fetch(&file, None, &AtomicU64::new(0)).await.expect_err("digest mismatch");
        assert!(error.is_digest_mismatch(), "{error}");
        assert!(imports.in_flight.files.lock().contains_key(&file.key()), "the error should be cached");
    }
}
