//! Shares one run of `git upload-pack` among equal requests.
//!
//! The output goes to an unnamed file, which each client reads at its own pace while it grows. Callers must
//! have passed the access check.

use std::fs::File;
use std::io::{self, Write as _};
use std::ops::Range;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::response::{IntoResponse as _, Response};
use lru::LruCache;
use parking_lot::Mutex;
use tokio::sync::watch;
use velo_core::metrics::Metrics;
use velo_git::{FetchRequest, Git, RepositoryName};
use velo_http_server::ApiError;
use velo_http_server::content::{COPY_BYTES, read_start};
use velo_http_server::sendfile::SendfileQueue;
use velo_runtime::spawn_blocking;

use super::process::{Invocation, Processes};
use super::request::GitRequest;

/// Time for which a response is kept after its last request.
const LIFETIME: Duration = Duration::from_mins(5);
/// Maximum number of responses. Each holds a file descriptor.
const MAX_ENTRIES: usize = 256;
const CHUNK_BYTES: u64 = 1 << 20;
/// Minimum interval between notifications. Without it, every small write would wake every reader.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// Everything on which a response depends.
#[derive(PartialEq, Eq, Hash)]
pub(super) struct Key {
    repository: RepositoryName,
    refs: [u8; 32],
    is_version_2: bool,
    notice: Option<&'static str>,
    request: [u8; 32],
}

impl Key {
    /// `refs` is a hash of the refs on which the pack depends.
    pub(super) fn new(
        repository: &RepositoryName,
        refs: [u8; 32],
        request: &GitRequest,
        fetch: &FetchRequest,
    ) -> Self {
        let repository = repository.clone();
        let is_version_2 = request.is_version_2();
        Self { repository, refs, is_version_2, notice: request.notice(), request: fetch.digest }
    }
}

#[derive(Clone, Copy, Default)]
struct Progress {
    bytes: u64,
    /// Whether Git succeeded, once it has ended.
    outcome: Option<bool>,
}

#[derive(Clone)]
struct Entry {
    file: Arc<File>,
    progress: watch::Receiver<Progress>,
    used: Instant,
}

/// Returns the size of a repository's packs, as an estimate of its largest response.
fn packed_bytes(git: &Git) -> u64 {
    let files = std::fs::read_dir(git.dir().join("objects/pack")).into_iter().flatten().flatten();
    files.filter_map(|file| file.metadata().ok()).map(|metadata| metadata.len()).sum()
}

impl Entry {
    fn has_failed(&self) -> bool {
        self.progress.borrow().outcome == Some(false)
    }

    /// A failed response ends normally too, because it contains Git's error message.
    fn into_body(self) -> Body {
        let start = (self, 0, SendfileQueue::current());
        Body::from_stream(futures_util::stream::try_unfold(start, |(mut entry, offset, queue)| async move {
            let progress =
                entry.progress.wait_for(|progress| progress.bytes > offset || progress.outcome.is_some());
            let end = progress.await.map_err(io::Error::other)?.bytes;
            let chunk = read_chunk(&entry.file, offset..end, queue.as_ref()).await?;
            io::Result::Ok(chunk.map(|(chunk, next)| (chunk, (entry, next, queue))))
        }))
    }
}

/// Returns the start of a range as a chunk of a response body, and the offset after it.
pub(super) async fn read_chunk(
    file: &Arc<File>,
    range: Range<u64>,
    queue: Option<&SendfileQueue>,
) -> io::Result<Option<(Bytes, u64)>> {
    let offset = range.start;
    let bytes = CHUNK_BYTES.min(range.end - range.start);
    if bytes == 0 {
        return Ok(None);
    }
    if let Some(placeholder) = queue.and_then(|queue| queue.placeholder(file, offset, bytes)) {
        return Ok(Some((placeholder, offset + bytes)));
    }
    let chunk = read_start(Arc::clone(file), offset..offset + bytes, COPY_BYTES).await?;
    let end = offset + chunk.len() as u64;
    Ok(Some((chunk.into(), end)))
}

/// The recent and running responses to fetches.
pub(super) struct PackCache {
    dir: PathBuf,
    capacity_bytes: u64,
    /// The estimated size of the responses that are being written.
    reserved_bytes: AtomicU64,
    metrics: Arc<Metrics>,
    entries: Mutex<LruCache<Key, Entry>>,
}

impl PackCache {
    pub(super) fn start(dir: PathBuf, capacity_bytes: u64, metrics: Arc<Metrics>) -> Arc<Self> {
        let cache = Arc::new(Self {
            dir,
            capacity_bytes,
            reserved_bytes: AtomicU64::new(0),
            metrics,
            entries: Mutex::new(LruCache::unbounded()),
        });
        let weak = Arc::downgrade(&cache);
        velo_runtime::spawn(async move {
            while weak.upgrade().inspect(|cache| cache.evict()).is_some() {
                tokio::time::sleep(LIFETIME / 10).await;
            }
        });
        cache
    }

    fn evict(&self) {
        let mut entries = self.entries.lock();
        let mut bytes: u64 = entries.iter().map(|(_, entry)| entry.progress.borrow().bytes).sum();
        while let Some((_, oldest)) = entries.peek_lru()
            && (bytes > self.capacity_bytes
                || entries.len() > MAX_ENTRIES
                || oldest.used.elapsed() > LIFETIME)
        {
            bytes = bytes.saturating_sub(oldest.progress.borrow().bytes);
            entries.pop_lru();
        }
    }

    pub(super) fn contains(&self, key: &Key) -> bool {
        self.entries.lock().peek(key).is_some_and(|entry| !entry.has_failed())
    }

    /// Returns the entry for a key, with a sender if the caller must fill it. Returns `None` if the disk lacks
    /// space or the last attempt failed, so that the cache never keeps a clone from succeeding.
    fn entry(&self, key: Key, estimate: u64) -> Option<(Entry, Option<watch::Sender<Progress>>)> {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(&key) {
            if entry.has_failed() {
                entries.pop(&key);
                return None;
            }
            entry.used = Instant::now();
            return Some((entry.clone(), None));
        }
        let disk = rustix::fs::statvfs(&self.dir).ok()?;
        let needed = self.capacity_bytes.saturating_add(self.reserved_bytes.load(Relaxed) + estimate);
        if self.capacity_bytes == 0 || needed > disk.f_bavail.saturating_mul(disk.f_frsize) {
            return None;
        }
        let (sender, progress) = watch::channel(Progress::default());
        let entry =
            Entry { file: Arc::new(tempfile::tempfile_in(&self.dir).ok()?), progress, used: Instant::now() };
        self.reserved_bytes.fetch_add(estimate, Relaxed);
        entries.put(key, entry.clone());
        Some((entry, Some(sender)))
    }

    pub(super) async fn respond(
        self: &Arc<Self>,
        key: Key,
        git: &Git,
        processes: &Processes,
        invocation: Invocation,
    ) -> Result<Response, ApiError> {
        let estimate = packed_bytes(git);
        let Some((entry, sender)) = self.entry(key, estimate) else {
            self.metrics.git_packs_built.inc();
            return processes.respond(invocation).await;
        };
        let headers = invocation.headers.clone();
        if let Some(sender) = sender {
            self.metrics.git_packs_built.inc();
            let this = Arc::clone(self);
            let processes = processes.clone();
            let file = Arc::clone(&entry.file);
            velo_runtime::spawn(async move {
                let succeeded =
                    this.fill(&processes, invocation, file, &sender).await.unwrap_or_else(|error| {
                        tracing::warn!(%error, "cannot build a shared pack");
                        false
                    });
                this.reserved_bytes.fetch_sub(estimate, Relaxed);
                sender.send_modify(|progress| progress.outcome = Some(succeeded));
                this.evict();
            });
        } else {
            self.metrics.git_packs_shared.inc();
        }
        Ok((headers, entry.into_body()).into_response())
    }

    /// Copies Git's output to the file. Returns whether it is complete.
    async fn fill(
        &self,
        processes: &Processes,
        invocation: Invocation,
        file: Arc<File>,
        progress: &watch::Sender<Progress>,
    ) -> io::Result<bool> {
        let mut output = processes.start(invocation).await?;
        let mut notified = Instant::now();
        while let Some(chunk) = output.next().await? {
            if progress.is_closed() {
                return Ok(false);
            }
            let file = Arc::clone(&file);
            let bytes = chunk.len() as u64;
            spawn_blocking(move || (&*file).write_all(&chunk)).await??;
            let is_due = notified.elapsed() >= BATCH_DELAY;
            progress.send_if_modified(|progress| {
                progress.bytes += bytes;
                is_due
            });
            if is_due {
                notified = Instant::now();
                self.evict();
            }
        }
        Ok(output.succeeded().await)
    }
}
