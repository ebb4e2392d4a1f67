//! Combines the requests of this node for the same file. A download runs for as long as somebody wants its pieces.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_core::velod::VelodError;
use velo_object::Failure;
use velo_origin_client::{current_delay, redact_url, server};
use velo_peers::payloads::FetchStatus;
use velo_peers::readers::Key;
use velo_socket::ErrorCode;

use super::context::Context;
use super::download::{Access, Download};
use super::mapping::Mapped;
use super::wants::ALL_PIECES;
use super::{ImportError, catch_panic, strategy};

/// Interval at which a caller reads the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a download without a caller checks whether it should end, and the longest wait of a peer.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for which a digest mismatch is cached. It is never cached for longer than the download took.
const MAX_MISMATCH_TTL: Duration = Duration::from_secs(300);
/// Time for which the failure of a delegated download is kept, so that all polling nodes receive it.
const FAILURE_TTL: Duration = Duration::from_secs(3);
/// Maximum number of new downloads for a caller whose draft was ended by velod.
const MAX_REOPENINGS: u32 = 3;

/// The kind of a caller.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Caller {
    /// An import. The download stops with it.
    Import,
    /// An import that has offered a file for the download. The download ends with that offer.
    Sink,
    /// The client of an endpoint, or another node. It may return after a timeout.
    Client,
    /// A reader with a plan, which states its own read-ahead.
    Plan,
}

/// The running downloads.
pub(super) struct Downloads {
    pub(super) context: Arc<Context>,
    files: Mutex<HashMap<Key, Arc<Download>>>,
    /// The files that have not matched their digests, and when.
    mismatches: Mutex<HashMap<Key, Instant>>,
}

impl Downloads {
    pub(super) fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self { context, files: Mutex::default(), mismatches: Mutex::default() })
    }

    pub(super) fn record_mismatch(&self, access: &Access) {
        let mut mismatches = self.mismatches.lock();
        mismatches.retain(|_, at| at.elapsed() < MAX_MISMATCH_TTL);
        mismatches.insert(access.source_key(), Instant::now());
    }

    /// Whether a download of this file has recently failed its digest.
    pub(super) fn is_suspect(&self, access: &Access) -> bool {
        self.mismatches.lock().get(&access.source_key()).is_some_and(|at| at.elapsed() < MAX_MISMATCH_TTL)
    }

    pub(super) fn find(&self, source_key: &Key) -> Option<Arc<Download>> {
        self.files.lock().get(source_key).cloned()
    }

    /// Requests pieces of a file, and starts its download if necessary.
    pub(super) fn want(self: &Arc<Self>, access: Access, pieces: Range<u64>, caller: Caller) -> Want {
        let mut files = self.files.lock();
        let download = files.entry(access.source_key()).or_insert_with(|| {
            let download = Arc::new(Download::new(access.clone()));
            velo_runtime::spawn(Arc::clone(self).run(Arc::clone(&download)));
            download
        });
        let number = match caller {
            Caller::Plan => download.wants.lock().add_exactly(pieces.clone()),
            _ => download.wants.lock().add(pieces.clone()),
        };
        download.is_satisfied.store(false, Ordering::Relaxed);
        download.wants_changed.notify_one();
        Want {
            downloads: Arc::clone(self),
            download: Arc::clone(download),
            access,
            pieces,
            caller,
            number,
            reopenings: 0,
        }
    }

    /// Forgets a download if `condition` holds. No caller can join it meanwhile.
    fn remove_if(&self, download: &Arc<Download>, condition: impl FnOnce() -> bool) -> bool {
        let (mut files, key) = (self.files.lock(), download.access.source_key());
        let is_removed = condition();
        if is_removed && files.get(&key).is_some_and(|current| Arc::ptr_eq(current, download)) {
            files.remove(&key);
        }
        is_removed
    }

    async fn run(self: Arc<Self>, download: Arc<Download>) {
        let (started, url) = (Instant::now(), &download.access.file.url);
        // The first caller holds the lock until it has added its pieces.
        drop(self.files.lock());
        let abandoned = async {
            let is_abandoned = || {
                let (wants, is_satisfied) =
                    (download.wants.lock(), download.is_satisfied.load(Ordering::Relaxed));
                // An idle draft must not keep the reader of another file waiting.
                let is_in_the_way = is_satisfied && self.context.draft_permits.available_permits() == 0;
                wants.is_abandoned(is_satisfied) || is_in_the_way && wants.is_unused()
            };
            while !self.remove_if(&download, is_abandoned) {
                let is_unused = download.wants.lock().is_unused();
                tokio::select! {
                    () = velo_runtime::tick(if is_unused { POLL_INTERVAL } else { PROGRESS_INTERVAL }) => {}
                    () = download.caller_left.notified() => tokio::time::sleep(POLL_INTERVAL).await,
                }
                download.count_read_bytes(&self.context.metrics);
            }
        };
        let result = tokio::select! {
            result = catch_panic(url, Box::pin(strategy::get(&self.context, &download))) => result,
            () = abandoned => Err(ImportError::Cancelled(url.clone())),
        };
        download.arrivals.set_draft(None);
        download.count_read_bytes(&self.context.metrics);
        let ttl = match &result {
            Ok(_) | Err(ImportError::Cancelled(_)) => Duration::ZERO,
            Err(error) if has_lost_draft(error) && !download.access.is_for_peer => Duration::ZERO,
            Err(error) => {
                tracing::warn!(%error, url = redact_url(url), "cannot download a file");
                // Without the first, every retry of a client would download a large file again.
                let for_clients = if error.is_digest_mismatch() {
                    // An object of a bucket gets a second read, because the damage may have happened on the way.
                    let is_final =
                        self.is_suspect(&download.access) || velo_origin_client::split_bucket(url).is_none();
                    self.record_mismatch(&download.access);
                    if is_final { started.elapsed().min(MAX_MISMATCH_TTL) } else { Duration::ZERO }
                } else {
                    Duration::ZERO
                };
                for_clients.max(if download.access.is_for_peer { FAILURE_TTL } else { Duration::ZERO })
            }
        };
        // The entry goes first, so that a later caller checks again whether the content is available.
        self.remove_if(&download, || ttl.is_zero());
        download.result.send_replace(Some(result));
        tokio::time::sleep(ttl).await;
        self.remove_if(&download, || true);
    }

    /// Returns the state of a download for another node, and starts it if necessary.
    pub(super) async fn poll_for_peer(self: &Arc<Self>, access: Access) -> FetchStatus {
        if self.find(&access.source_key()).is_none()
            && let Some((_, signed)) = self.context.local_mapping(&access.file.key()).await
        {
            return FetchStatus::Done(signed);
        }
        let mut want = self.want(Access { is_for_peer: true, ..access }, ALL_PIECES, Caller::Client);
        let before = want.download.progress_bytes();
        let result = tokio::time::timeout(POLL_INTERVAL, want.result()).await.ok();
        // Two nodes without access must not wait for each other.
        match result.or_else(|| want.download.refusal.lock().clone().map(Err)) {
            Some(Ok((_, signed))) => FetchStatus::Done(signed),
            Some(Err(error)) => FetchStatus::Failed(Failure::new(error.failure_code(), error)),
            None => {
                let read_bytes = want.download.progress_bytes();
                match current_delay(&server(&want.access.file.url)).filter(|_| read_bytes == before) {
                    Some((reason, remaining)) => {
                        FetchStatus::Waiting { read_bytes, reason, seconds: remaining.as_secs() as u32 + 1 }
                    }
                    None => FetchStatus::Reading(read_bytes),
                }
            }
        }
    }
}

/// Whether velod has ended the draft, as it does when the command that offered its file ends.
fn has_lost_draft(error: &ImportError) -> bool {
    matches!(error, ImportError::Velod(VelodError::Refused(error)) if error.code == ErrorCode::Cancelled)
}

/// One caller's interest in pieces of a file.
pub(super) struct Want {
    downloads: Arc<Downloads>,
    pub(super) download: Arc<Download>,
    access: Access,
    pieces: Range<u64>,
    caller: Caller,
    number: u64,
    reopenings: u32,
}

impl Want {
    /// Waits until a member has the complete file. It is safe to cancel.
    pub(super) async fn result(&mut self) -> Result<Mapped, ImportError> {
        loop {
            let mut receiver = self.download.result.subscribe();
            let result = receiver.wait_for(Option::is_some).await.ok().and_then(|result| result.clone());
            let result = result.unwrap_or_else(|| Err(ImportError::Cancelled(self.access.file.url.clone())));
            match &result {
                // The failure of another caller's link or token says nothing about this one's.
                Err(_) if self.download.access != self.access => {}
                Err(error)
                    if has_lost_draft(error)
                        && self.caller != Caller::Sink
                        && self.reopenings < MAX_REOPENINGS =>
                {
                    self.reopenings += 1;
                }
                _ => return result,
            }
            self.restart();
        }
    }

    /// Leaves a download that has ended, and starts or joins another.
    pub(super) fn restart(&mut self) {
        self.downloads.remove_if(&self.download, || true);
        let reopenings = self.reopenings;
        *self = self.downloads.want(self.access.clone(), self.pieces.clone(), self.caller);
        self.reopenings = reopenings;
    }

    /// Leaves the pieces wanted for a while, for a reader that will return.
    pub(super) fn linger(mut self) {
        self.caller = Caller::Client;
    }

    /// Like [`Self::result`]. `done_bytes` receives the progress.
    pub(super) async fn follow(mut self, done_bytes: &AtomicU64) -> Result<Mapped, ImportError> {
        loop {
            tokio::select! {
                result = self.result() => return result,
                () = velo_runtime::tick(PROGRESS_INTERVAL) => {}
            }
            done_bytes.fetch_max(self.download.progress_bytes(), Ordering::Relaxed);
        }
    }
}

impl Drop for Want {
    fn drop(&mut self) {
        self.download.wants.lock().remove(self.number, self.caller == Caller::Client);
        self.download.caller_left.notify_one();
    }
}
