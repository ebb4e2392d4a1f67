//! The runs of pieces that this node is downloading from the server.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;
use velo_core::drafts::{Draft, DraftError, write_run};
use velo_object::PIECE_BYTES;
use velo_origin_client::{Ranges, Receiver, Remote};
use velo_peers::drafts::{Capacity, RUN_PIECES};
use velo_runtime::task::scoped;

use super::super::download::Download;
use super::super::version;

/// The length of a run if the server limits the number of requests.
const METERED_RUN_PIECES: [u16; 2] = [32, 32];
/// The number of runs of a mirror's file. More would slow down the first, which a client is following.
const MIRROR_WINDOW: usize = 4;
/// The number of further runs for the ranges that readers are waiting for.
const URGENT_RUNS: usize = 4;

/// A run, and the time that it took.
pub(super) type Finished = Result<(Range<u64>, Duration), DraftError>;

pub(super) struct Runs {
    download: Arc<Download>,
    draft: Arc<Draft>,
    size_bytes: u64,
    remote: Remote,
    ranges: Arc<Ranges>,
    running: Vec<(Range<u64>, AbortHandle)>,
    tasks: JoinSet<Finished>,
}

impl Runs {
    pub(super) fn new(download: &Arc<Download>, draft: &Arc<Draft>, size_bytes: u64, remote: Remote) -> Self {
        let expected = version::consistency_check(&download.access.file.version);
        let ranges = Ranges::new(remote.clone(), expected, Arc::clone(&download.read_bytes));
        let download = Arc::clone(download);
        let draft = Arc::clone(draft);
        Self { download, draft, size_bytes, remote, ranges, running: Vec::new(), tasks: JoinSet::new() }
    }

    fn is_mirrored(&self) -> bool {
        self.download.access.file.version.is_mirrored()
    }

    /// Returns the further work that this node can take. `urgent` counts the ranges that readers wait for.
    pub(super) fn capacity(&self, urgent: usize) -> Capacity {
        let window = if self.is_mirrored() { MIRROR_WINDOW } else { self.ranges.window() };
        let [min_pieces, max_pieces] =
            if self.is_mirrored() || self.ranges.is_rate_limited() { METERED_RUN_PIECES } else { RUN_PIECES };
        let min_pieces =
            (self.ranges.min_bytes() / PIECE_BYTES).clamp(min_pieces.into(), max_pieces.into()) as u16;
        let runs =
            (window + urgent.min(URGENT_RUNS)).saturating_sub(self.running.len()).min(self.room(urgent));
        let [runs, window] = [runs, window].map(|count| u16::try_from(count).unwrap_or(u16::MAX));
        Capacity { runs, window, min_pieces, max_pieces }
    }

    /// Returns the number of further runs that the other files of the server leave to this one. A file can always have
    /// one run, and any number while a reader waits for it.
    pub(super) fn room(&self, urgent: usize) -> usize {
        if urgent > 0 || self.is_mirrored() {
            return usize::MAX;
        }
        self.ranges.room().max(usize::from(self.running.is_empty()))
    }

    pub(super) fn running(&self) -> impl Iterator<Item = Range<u64>> {
        self.running.iter().map(|(run, _)| run.clone())
    }

    pub(super) fn start(&mut self, run: Range<u64>) {
        let bytes = run.start * PIECE_BYTES..self.size_bytes.min(run.end * PIECE_BYTES);
        let download = Arc::clone(&self.download);
        let draft = Arc::clone(&self.draft);
        let pieces = run.clone();
        let mirror = self.is_mirrored().then(|| self.remote.clone());
        let ranges = Arc::clone(&self.ranges);
        // The other files must see the run before its task has begun. Then its receiver counts it.
        let counted = mirror.is_none().then(|| ranges.count_range());
        let task = self.tasks.spawn(scoped(async move {
            let receive = |rest| match &mirror {
                Some(remote) => remote
                    .read_for_mirror(Some(rest), Arc::clone(&download.read_bytes), Arc::default())
                    .into(),
                None => Receiver::of_range(&ranges, rest),
            };
            let started = Instant::now();
            drop(counted);
            write_run(&draft, &download.arrivals, bytes, &receive, &|| download.writes.begin()).await?;
            Ok((pieces, started.elapsed()))
        }));
        self.running.push((run, task));
    }

    /// Stops the runs for which the condition holds.
    pub(super) fn stop(&mut self, condition: impl Fn(&Range<u64>) -> bool) {
        self.running.extract_if(.., |(run, _)| condition(run)).for_each(|(_, task)| task.abort());
    }

    /// Waits until a run has ended.
    pub(super) async fn next(&mut self) -> Finished {
        loop {
            match self.tasks.join_next_with_id().await {
                Some(Ok((id, finished))) => {
                    self.running.retain(|(_, task)| task.id() != id);
                    return finished;
                }
                Some(Err(error)) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
                Some(Err(_)) => {}
                None => return std::future::pending().await,
            }
        }
    }
}
