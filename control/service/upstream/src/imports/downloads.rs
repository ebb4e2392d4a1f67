//! Combines the requests of this node for the same file. A download runs for as long as somebody wants its pieces.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_config::logging::spans;
use velo_core::velod::VelodError;
use velo_http_server::caller::span_name_of_url;
use velo_object::{Failure, FailureCode, PIECE_BYTES};
use velo_origin_client::{current_delay, redact_url, server};
use velo_peers::payloads::FetchStatus;
use velo_peers::readers::Key;
use velo_socket::ErrorCode;

use super::context::Context;
use super::download::{Access, Download, Lane, Offer};
use super::mapping::Mapped;
use super::stalls::Stalls;
use super::wants::ALL_PIECES;
use super::{ImportError, catch_panic, strategy};

/// Interval at which a caller reads the progress.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(250);
/// Interval at which a download without a caller checks whether it should end, and the longest wait of a peer.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum time for which a digest mismatch is cached. It is never cached for longer than the download took.
const MAX_MISMATCH_TTL: Duration = Duration::from_mins(5);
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
    /// A reader that moves its window. The pieces that it has left are not needed any more.
    Plan,
}

/// The running downloads.
pub(super) struct Downloads {
    pub(super) context: Arc<Context>,
    pub(super) stalls: Arc<Stalls>,
    files: Mutex<HashMap<Lane, Arc<Download>>>,
    /// The files that have not matched their digests, and when.
    mismatches: Mutex<HashMap<Key, Instant>>,
}

impl Downloads {
    pub(super) fn new(context: Arc<Context>) -> Arc<Self> {
        Arc::new(Self {
            context,
            stalls: Arc::default(),
            files: Mutex::default(),
            mismatches: Mutex::default(),
        })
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
        let files = self.files.lock();
        Lane::all(*source_key).rev().find_map(|lane| files.get(&lane).cloned())
    }

    /// Returns the lane for a new caller. It avoids stalled volumes, and prefers a running download.
    pub(super) fn choose_lane(&self, access: &Access) -> Lane {
        let source = access.source_key();
        let usable = || Lane::all(source).filter(|lane| !self.stalls.blocks(*lane, None));
        usable()
            .rfind(|lane| self.files.lock().contains_key(lane))
            .or_else(|| usable().find(|lane| !self.stalls.would_block(*lane)))
            .unwrap_or(Lane { source, number: 0 })
    }

    /// Requests pieces of a file, and starts its download if necessary.
    pub(super) fn want(self: &Arc<Self>, access: Access, pieces: Range<u64>, caller: Caller) -> Want {
        self.want_in(self.choose_lane(&access), access, pieces, caller)
    }

    /// Requests a whole file for an import. If its caller has offered a file, that decides the lane.
    pub(super) fn want_all(self: &Arc<Self>, access: Access, caller: Caller, offer: &Arc<Offer>) -> Want {
        let offered = offer.get(&access.source_key()).copied();
        let lane = offered.unwrap_or_else(|| self.choose_lane(&access));
        let mut want = self.want_in(lane, access, ALL_PIECES, caller);
        want.offer = offered.map(|_| Arc::downgrade(offer));
        want
    }

    fn want_in(self: &Arc<Self>, lane: Lane, access: Access, pieces: Range<u64>, caller: Caller) -> Want {
        let mut files = self.files.lock();
        let download = files.entry(lane).or_insert_with(|| {
            let download = Arc::new(Download::new(access.clone(), lane));
            let _entered = spans::download(&span_name_of_url(&access.file.url)).entered();
            if access.file.size_bytes > Some(PIECE_BYTES) {
                velo_runtime::spawn(Arc::clone(&self.stalls).watch(Arc::clone(&download)));
            }
            velo_runtime::spawn(Arc::clone(self).run(Arc::clone(&download)));
            download
        });
        let number = download.wants.lock().add(pieces.clone());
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
            offer: None,
            passed: None,
            may_pass: true,
        }
    }

    /// Forgets a download if `condition` holds. No caller can join it meanwhile.
    fn remove_if(&self, download: &Arc<Download>, condition: impl FnOnce() -> bool) -> bool {
        let mut files = self.files.lock();
        let key = download.lane;
        let is_removed = condition();
        if is_removed && files.get(&key).is_some_and(|current| Arc::ptr_eq(current, download)) {
            files.remove(&key);
        }
        is_removed
    }

    async fn run(self: Arc<Self>, download: Arc<Download>) {
        let started = Instant::now();
        let url = &download.access.file.url;
        tracing::debug!("starting a download");
        // The first caller holds the lock until it has added its pieces.
        drop(self.files.lock());
        let abandoned = async {
            let is_abandoned = || {
                // velod keeps the lane until it has opened the draft, and only this download learns when that is.
                if download.writes.is_stalled() && download.arrivals.draft().is_none() {
                    return false;
                }
                // Its readers may have left before the commit.
                if download.arrivals.draft().is_some_and(|draft| draft.is_verified()) {
                    return false;
                }
                let wants = download.wants.lock();
                let is_satisfied = download.is_satisfied.load(Ordering::Relaxed);
                // An idle draft must not keep the reader of another file waiting.
                let is_in_the_way = is_satisfied && self.context.draft_permits.available_permits() == 0;
                // Neither must the draft of stalled readers. They start the download again when they go on.
                let gives_way = is_satisfied && wants.is_stalled() && self.context.budget.has_shortage();
                download.has_given_way.store(gives_way, Ordering::Relaxed);
                gives_way || wants.is_abandoned(is_satisfied) || is_in_the_way && wants.is_unused()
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
            // Its readers wait for room, and report the error if none comes.
            Err(error) if error.failure_code() == FailureCode::Full && !download.access.is_for_peer => {
                tracing::info!(%error, url = redact_url(url), "a download lacks room");
                Duration::ZERO
            }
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
    /// Set if the caller has offered a file.
    offer: Option<Weak<Offer>>,
    /// The stalled lane that the caller has left.
    passed: Option<Lane>,
    may_pass: bool,
}

impl Want {
    /// Waits until a member has the complete file. It is safe to cancel.
    pub(super) async fn result(&mut self) -> Result<Mapped, ImportError> {
        loop {
            let mut stalls = self.downloads.stalls.subscribe();
            self.pass_if_blocked();
            let mut receiver = self.download.result.subscribe();
            let ended =
                async { receiver.wait_for(Option::is_some).await.ok().and_then(|result| result.clone()) };
            let result = tokio::select! {
                biased;
                result = ended => result,
                _ = stalls.changed() => continue,
            };
            let result = result.unwrap_or_else(|| Err(ImportError::Cancelled(self.access.file.url.clone())));
            // A file that does not fit the store can still arrive through the stalled volume.
            if result.as_ref().is_err_and(|error| error.failure_code() == FailureCode::Full)
                && let Some(lane) = self.passed.take()
            {
                self.may_pass = false;
                self.move_to(lane);
                continue;
            }
            match &result {
                // The failure of another caller's link or token says nothing about this one's.
                Err(_) if self.download.access != self.access => {}
                Err(_) if self.download.has_given_way.load(Ordering::Relaxed) => {}
                Err(error)
                    if has_lost_draft(error)
                        && (self.caller != Caller::Sink || self.passed.is_some())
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
        self.move_to(self.download.lane);
    }

    /// Changes the lane if this one waits for the volume of another caller.
    fn pass_if_blocked(&mut self) {
        let current = self.download.lane;
        let is_running = self.download.result.borrow().is_none();
        if self.may_pass && is_running && self.downloads.stalls.blocks(current, self.offer.as_ref()) {
            let lane = self.downloads.choose_lane(&self.access);
            if !self.downloads.stalls.blocks(lane, None) {
                self.passed = Some(current);
                self.move_to(lane);
            }
        }
    }

    fn move_to(&mut self, lane: Lane) {
        let mut other = self.downloads.want_in(lane, self.access.clone(), self.pieces.clone(), self.caller);
        // Dropping `other` then leaves the previous download.
        std::mem::swap(&mut self.download, &mut other.download);
        std::mem::swap(&mut self.number, &mut other.number);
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
            let bytes = self.download.progress_bytes();
            if self.download.writes.is_stalled() && self.download.arrivals.draft().is_some() {
                // The bytes that wait in buffers are not done.
                done_bytes.store(bytes.min(self.download.written_pieces() * PIECE_BYTES), Ordering::Relaxed);
            } else {
                done_bytes.fetch_max(bytes, Ordering::Relaxed);
            }
        }
    }
}

impl Drop for Want {
    fn drop(&mut self) {
        self.download.wants.lock().remove(self.number, self.caller == Caller::Client);
        self.download.caller_left.notify_one();
    }
}
