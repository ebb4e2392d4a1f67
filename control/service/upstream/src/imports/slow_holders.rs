//! Reads pieces from the server of a file that the cluster has already, while that is faster than its holders.
//!
//! velod fetches such a file by its id. This module asks velod what it waits for, and supplies the pieces that a
//! [`Detour`] chooses. All files share one detour, because they share the node's link and usually their holders.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use velo_core::metrics::Metrics;
use velo_core::velod::Velod;
use velo_object::{BlobId, PIECE_BYTES, Pieces};
use velo_origin_client::{Ranges, redact_url};
use velo_peers::drafts::{Detour, PieceRanges, RUN_PIECES};
use velo_socket::AwaitedBlob;

use super::download::Access;
use super::list::Sources;
use super::shortage::Shortage;
use super::{ImportError, version};

/// The time between two looks at the transfers. It also skips their slow start.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
/// The time for which a file and its caller's token are kept while no transfer waits for it.
const RETENTION: Duration = Duration::from_mins(5);
const MAX_FILES: usize = 4096;

#[derive(Clone)]
struct File {
    blob: BlobId,
    access: Access,
    pieces: Pieces,
    /// The number of its first piece in the detour.
    first: u64,
    seen_at: Instant,
}

#[derive(Default)]
struct Files {
    by_blob: HashMap<BlobId, File>,
    next_first: u64,
}

/// The files that callers have recently requested by their URLs, and that come from peers.
pub(crate) struct SlowHolders {
    velod: Velod,
    metrics: Arc<Metrics>,
    sources: Arc<Sources>,
    shortage: Arc<Shortage>,
    files: Mutex<Files>,
    added: Notify,
}

impl SlowHolders {
    pub(super) fn new(
        velod: Velod,
        metrics: Arc<Metrics>,
        sources: Arc<Sources>,
        shortage: Arc<Shortage>,
    ) -> Arc<Self> {
        Arc::new(Self { velod, metrics, sources, shortage, files: Mutex::default(), added: Notify::new() })
    }

    /// Makes a server a source of a blob. Registries are left alone, because they limit the number of requests.
    pub(super) fn add_server(&self, blob: BlobId, access: &Access) {
        let Some(size_bytes) = access.joint_size().filter(|_| !access.file.version.is_mirrored()) else {
            return;
        };
        let pieces = Pieces::new(size_bytes);
        let mut files = self.files.lock();
        let first = match files.by_blob.get(&blob) {
            Some(known) => known.first,
            None if files.by_blob.len() >= MAX_FILES => return,
            None => files.next_first,
        };
        files.next_first = files.next_first.max(first + pieces.count());
        files
            .by_blob
            .insert(blob, File { blob, access: access.clone(), pieces, first, seen_at: Instant::now() });
        self.added.notify_one();
    }

    /// Watches the transfers while any file has a server. Never returns.
    pub(crate) async fn watch_loop(self: Arc<Self>) {
        loop {
            self.added.notified().await;
            let mut detour = Detour::of_first_node();
            while !self.files.lock().by_blob.is_empty() {
                tokio::time::sleep(POLL_INTERVAL).await;
                while self.run_trial(&mut detour).await {}
            }
        }
    }

    /// Downloads the pieces of a new trial, if one is due. Returns whether it was.
    async fn run_trial(&self, detour: &mut Detour) -> bool {
        let (present, mut blobs) = self.velod.awaited().await.unwrap_or_default();
        let files = self.keep_known(&mut blobs);
        if blobs.is_empty() || self.shortage.is_present().await {
            detour.pause();
            return false;
        }
        let pullers = blobs.iter().map(|blob| blob.pullers).max().unwrap_or(0);
        let mut awaited = PieceRanges::new();
        for (file, blob) in files.iter().zip(&blobs) {
            awaited.extend(blob.pieces.iter().map(|range| file.first + range.start..file.first + range.end));
        }
        let previous = detour.deadline();
        let due =
            PieceRanges::from_iter(detour.update(Instant::now().into_std(), &awaited, present, pullers + 1));
        let Some(deadline) = detour.deadline().filter(|deadline| Some(*deadline) != previous) else {
            return false;
        };
        let downloads = files.iter().map(|file| async {
            if let Err(error) = self.supply(file, &due).await {
                tracing::debug!(%error, url = redact_url(&file.access.file.url), "leaving a file to its holders");
                self.files.lock().by_blob.remove(&file.blob);
            }
        });
        let _ = tokio::time::timeout_at(deadline.into(), join_all(downloads)).await;
        true
    }

    /// Removes the blobs without a server, and returns the files of the others. Forgets the expired files.
    fn keep_known(&self, blobs: &mut Vec<AwaitedBlob>) -> Vec<File> {
        let files = &mut self.files.lock().by_blob;
        let mut known = Vec::new();
        blobs.retain(|awaited| {
            let Some(file) = files.get_mut(&awaited.blob) else { return false };
            file.seen_at = Instant::now();
            known.push(file.clone());
            true
        });
        // The other files of a long transfer may still be queued.
        files.retain(|_, file| !known.is_empty() || file.seen_at.elapsed() < RETENTION);
        known
    }

    /// Downloads the due pieces of one file.
    async fn supply(&self, file: &File, due: &PieceRanges) -> Result<(), ImportError> {
        let own = PieceRanges::from_iter(std::iter::once(file.first..file.first + file.pieces.count()));
        let due: Vec<_> =
            due.intersection(&own).map(|range| range.start - file.first..range.end - file.first).collect();
        if due.is_empty() {
            return Ok(());
        }
        let Access { file: source, token, .. } = &file.access;
        let remote = self.sources.open_remote(source, token.clone())?;
        let ranges = Ranges::new(remote, version::consistency_check(&source.version), Arc::default());
        let window = ranges.window().max(1);
        let count: u64 = due.iter().map(|range| range.end - range.start).sum();
        let length = (count / window as u64).clamp(1, RUN_PIECES[1].into());
        let mut runs = Vec::new();
        for range in due {
            runs.extend(
                range.clone().step_by(length as usize).map(|start| start..range.end.min(start + length)),
            );
        }
        stream::iter(runs)
            .map(Ok)
            .try_for_each_concurrent(window, |run| self.supply_run(file, &ranges, run))
            .await
    }

    async fn supply_run(
        &self,
        file: &File,
        ranges: &Arc<Ranges>,
        run: Range<u64>,
    ) -> Result<(), ImportError> {
        let mut chunks =
            ranges.read(run.start * PIECE_BYTES..file.pieces.size_bytes().min(run.end * PIECE_BYTES));
        let mut bytes = Vec::new();
        for index in run {
            let len = file.pieces.len(index) as usize;
            while bytes.len() < len
                && let Some(chunk) = chunks.try_next().await?
            {
                self.metrics.origin_read_bytes.inc_by(chunk.len() as u64);
                bytes.extend_from_slice(&chunk);
            }
            let rest = bytes.split_off(len.min(bytes.len()));
            self.velod.supply_piece(file.blob, index, std::mem::replace(&mut bytes, rest)).await?;
            self.metrics.origin_needed_bytes.inc_by(len as u64);
        }
        Ok(())
    }
}
