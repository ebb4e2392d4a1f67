//! Downloads a file in ranges, together with the other nodes of the zone that want it.
//!
//! The node reports to the file's board ([`velo_peers::drafts`]), downloads the runs that it is given (`runs.rs`), and
//! signs their chaining values (`notes.rs`). velod fetches the other pieces from peers, and verifies them by the values
//! that their readers have signed. One node checks the server's digest (`digest.rs`) and signs the mapping. If it is
//! late, a few nodes that have all pieces do so.

mod digest;
mod notes;
mod runs;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt as _;
use tokio::sync::{Notify, mpsc};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use velo_core::drafts::{Draft, DraftError, Progress, Remains};
use velo_object::{BlobId, Failure, FailureCode, PIECE_BYTES, Pieces};
use velo_origin_client::{Remote, RemoteError, redact_url};
use velo_peers::drafts::{Capacity, End, PieceRanges, Reply, Segment, Source};
use velo_runtime::task::scoped;

use self::notes::Notes;
use self::runs::{Finished, Runs};
use super::ImportError;
use super::context::Context;
use super::download::Download;
use super::mapping::Mapped;
use super::wants::Wanted;
use super::witnesses::Reach;

/// Time for which a node with all pieces waits for the mapping before it checks the digest itself.
const VERIFIER_GRACE: Duration = Duration::from_secs(1);
/// The time between two looks at the pieces from peers: while a reader or the end is near, and at most.
const UPDATE_INTERVALS: [Duration; 2] = [Duration::from_millis(20), Duration::from_millis(500)];

/// Downloads the wanted pieces of a file, and returns once a member has all of it. Without `reads`, the node only
/// fetches the pieces that others download.
pub(super) async fn download(
    context: &Arc<Context>,
    download: &Arc<Download>,
    size_bytes: u64,
    reads: bool,
) -> Result<Mapped, ImportError> {
    let _permit = context.draft_permits.acquire().await;
    let access = &download.access;
    let remote =
        reads.then(|| context.sources.open_remote(&access.file, access.token.clone())).transpose()?;
    let mut may_repeat = true;
    let mut may_reopen = true;
    let mut carried = None;
    loop {
        let mut joint = Joint::open(context, download, size_bytes, remote.clone(), carried.take()).await?;
        let is_resumed = joint.draft.count() > 0;
        let result = joint.run().await;
        // The damage may come from another node's path, or from before the server was repaired.
        let is_foreign =
            |error: &ImportError| is_resumed || !joint.notes.peers.is_empty() || !error.is_digest_mismatch();
        let repeats = result
            .as_ref()
            .is_err_and(|error| is_damage(error) && is_foreign(error) || joint.draft.check_file().is_err());
        let is_full = matches!(&result, Err(error @ ImportError::Velod(_)) if error.failure_code() == FailureCode::Full);
        // Opening a draft again moves it from memory to a disk, or to a file that a caller has offered since. If that
        // does not help, its old pieces go.
        let retries = is_full && (may_reopen || joint.drop_unwanted(&mut carried).await);
        may_reopen = !(is_full && may_reopen);
        joint.leave(&result).await;
        if !(retries || repeats && std::mem::take(&mut may_repeat)) {
            return result;
        }
    }
}

fn is_damage(error: &ImportError) -> bool {
    !matches!(error, ImportError::Velod(_))
        && matches!(error.failure_code(), FailureCode::Mismatch | FailureCode::Conflict)
}

/// The state of the check of the server's digest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Check {
    NotStarted,
    Running,
    Passed,
}

enum Event {
    Verified(Result<(), ImportError>),
    Found(Option<Box<Mapped>>),
}

struct Joint {
    context: Arc<Context>,
    download: Arc<Download>,
    key: BlobId,
    pieces: Pieces,
    draft: Arc<Draft>,
    remote: Option<Remote>,
    runs: Option<Runs>,
    notes: Notes,
    tasks: JoinSet<Event>,
    check: Check,
    /// Signals that the board has chosen this node for the check.
    appointed: Arc<Notify>,
    segments: mpsc::Receiver<Segment>,
    reported_at: Instant,
    /// Whether something has happened since then that the board should know.
    has_news: bool,
    started: Instant,
    complete_since: Option<Instant>,
    /// The mapping that another node has signed.
    mapped: Option<Mapped>,
    /// The end for the next report.
    end: Option<End>,
}

impl Joint {
    async fn open(
        context: &Arc<Context>,
        download: &Arc<Download>,
        size_bytes: u64,
        remote: Option<Remote>,
        carried: Option<Remains>,
    ) -> Result<Self, ImportError> {
        let key = download.draft_key(&context.mappings);
        let _pending = download.writes.begin();
        let draft = Draft::open(&context.velod, key, Some(size_bytes), true).await?;
        download.writes.record_draft(&draft);
        if let Some(carried) = carried {
            // The pieces that fail are downloaded again.
            let _ = carried.copy_to(&draft).await;
        }
        context.mappings.label(key, &download.access.file);
        download.arrivals.set_draft(Some(Arc::clone(&draft)));
        let mut notes = Notes::new(context, &download.access, key);
        notes.add_downloaded(draft.take_downloaded());
        Ok(Self {
            context: Arc::clone(context),
            download: Arc::clone(download),
            key,
            pieces: Pieces::new(size_bytes),
            runs: remote.clone().map(|remote| Runs::new(download, &draft, size_bytes, remote)),
            draft,
            remote,
            notes,
            tasks: JoinSet::new(),
            check: Check::NotStarted,
            appointed: Arc::default(),
            segments: context.hosts.boards.listen(*key.as_bytes()),
            reported_at: Instant::now(),
            has_news: false,
            started: Instant::now(),
            complete_since: None,
            mapped: None,
            end: None,
        })
    }

    fn error(&self, error: DraftError) -> ImportError {
        ImportError::of_draft(error, &self.download.access.file.url)
    }

    async fn run(&mut self) -> Result<Mapped, ImportError> {
        let mut progress = None;
        loop {
            // A socket that cannot write to a cut file only looks like a failing server.
            self.draft.check_file().map_err(|error| self.error(error))?;
            let wanted = self.download.wants.lock().wanted(self.pieces.count());
            while let Some(mut reply) = self.notes.participant.next_relayed() {
                if let Some(mapped) = self.handle_reply(&mut reply).await? {
                    return Ok(mapped);
                }
            }
            let mut granted = Vec::new();
            if progress.is_none() || Instant::now() >= self.report_due() {
                self.publish_downloaded();
                let mut reply = self.report(&wanted, progress.as_ref()).await;
                if let Some(mapped) = self.handle_reply(&mut reply).await? {
                    return Ok(mapped);
                }
                granted = reply.granted;
            }
            // The update reserves the space, so it precedes the runs.
            let updated = progress.insert(self.update(&wanted).await?);
            let mut missing = granted
                .into_iter()
                .filter(|run| run.end <= updated.have.len() && !updated.have.contains_all(run.clone()));
            let urgent = self.urgent_ranges(&wanted);
            if let Some(runs) = &mut self.runs {
                // Other files may have used the room during the report. The next report returns the rest to the board.
                let room = runs.room(urgent);
                missing.by_ref().take(room).for_each(|run| runs.start(run));
                self.has_news |= missing.next().is_some();
            }
            if updated.have.is_full()
                && let Some(mapped) = self.finish().await?
            {
                return Ok(mapped);
            }
            self.wait(self.update_interval(&wanted)).await?;
        }
    }

    fn publish_downloaded(&mut self) {
        let downloaded = self.draft.take_downloaded();
        self.context
            .metrics
            .origin_needed_bytes
            .inc_by(downloaded.iter().map(|(index, _)| self.pieces.len(*index)).sum());
        self.context.metrics.origin_write_lock.inc_by(self.draft.take_exclusive_time().as_secs_f64());
        self.notes.add_downloaded(downloaded);
    }

    /// Returns the number of ranges that a reader waits for, and that no node has downloaded.
    fn urgent_ranges(&self, wanted: &Wanted) -> usize {
        wanted.ordered[..wanted.urgent].iter().filter(|range| !self.notes.participant.knows(range)).count()
    }

    async fn report(&mut self, wanted: &Wanted, progress: Option<&Progress>) -> Reply {
        let urgent = self.urgent_ranges(wanted);
        // The other nodes take over the runs and the digest of a node whose volume has stalled.
        let is_stalled = self.download.writes.is_stalled();
        let runs = self.runs.as_ref().filter(|_| !is_stalled);
        let capacity = runs.map_or_else(Capacity::default, |runs| runs.capacity(urgent));
        let reading = runs.into_iter().flat_map(Runs::running).chain(self.notes.unchecked()).collect();
        let mut report = self.notes.participant.report(&wanted.ordered, reading, capacity);
        if let Some(Progress { have, from_peers, lacks_source }) = progress {
            let source = if self.notes.peers.is_empty() {
                Source::None
            } else if *lacks_source {
                Source::Missing
            } else {
                Source::Found
            };
            let is_short = source != Source::None && self.context.shortage.is_present().await;
            self.notes.participant.set_short_of_processors(is_short);
            let have = if have.is_full() { have } else { &self.draft.have() };
            report.lost = self.notes.participant.lost(
                Instant::now().into_std(),
                &wanted.all,
                (have, *from_peers),
                source,
            );
        }
        let is_all_wanted = wanted.all.gaps(&(0..self.pieces.count())).next().is_none();
        // A node without access cannot ask S3 for the checksum.
        report.wants_all =
            !is_stalled && self.remote.is_some() && (is_all_wanted || self.complete_since.is_some());
        report.end = self.end.take();
        let reader =
            self.context.delegator.reader(&self.download.access.file.url).filter(|_| self.remote.is_none());
        self.reported_at = Instant::now();
        self.has_news = false;
        let reply = self.context.hosts.report(*self.key.as_bytes(), reader, report).await;
        self.notes.participant.record_round_trip(self.reported_at.elapsed());
        reply
    }

    /// Returns a mapping if the rest of the file should be fetched by its id.
    async fn handle_reply(&mut self, reply: &mut Reply) -> Result<Option<Mapped>, ImportError> {
        if let Some(End::Damaged(failure)) = reply.end.take_if(|end| matches!(end, End::Damaged(_))) {
            return Err(RemoteError::Reported(failure).into());
        }
        self.notes.participant.handle_reply(reply);
        self.notes
            .receive(std::mem::take(&mut reply.notes), &self.draft)
            .map_err(|error| self.error(error))?;
        let file_key = self.download.access.file.key();
        if reply.is_verifier {
            self.appointed.notify_one();
            self.start_check();
        }
        if reply.is_first && self.context.hosts.members().len() > Reach::Near as usize {
            let context = Arc::clone(&self.context);
            self.tasks.spawn(scoped(async move {
                Event::Found(
                    context.find_mapping(&file_key, Reach::Cluster).await.ok().flatten().map(Box::new),
                )
            }));
        }
        let Some(End::Mapped(signed)) = reply.end.take().filter(|_| self.mapped.is_none() && !reply.has_more)
        else {
            return Ok(None);
        };
        let mapped = self.context.mappings.open(signed, &file_key);
        match mapped {
            // The peers go on serving the pieces by the draft's key.
            Some(_) if self.notes.participant.knows(&(0..self.pieces.count())) => self.mapped = mapped,
            Some(mapped) if self.context.mappings.has_holder(&mapped.0).await => {
                if !self.draft.is_sink() {
                    self.draft.discard().await;
                }
                return Ok(Some(self.context.mappings.store(mapped).await?));
            }
            _ => self.end = Some(End::Lost),
        }
        Ok(None)
    }

    async fn update(&mut self, wanted: &Wanted) -> Result<Progress, ImportError> {
        let _pending = self.download.writes.begin();
        let progress = self.draft.update(&wanted.all, self.notes.peers.take_sources()).await?;
        let have = &progress.have;
        let done_bytes = (have.count() * PIECE_BYTES).min(self.pieces.size_bytes());
        self.download.done_bytes.fetch_max(done_bytes, Ordering::Relaxed);
        if progress.from_peers > 0 {
            self.download.arrivals.notify();
        }
        // Another node has taken these runs over, and has delivered them.
        if progress.from_peers > 0 {
            self.runs.iter_mut().for_each(|runs| runs.stop(|run| have.contains_all(run.clone())));
        }
        let is_idle = self.runs.iter().flat_map(Runs::running).chain(self.notes.unchecked()).next().is_none();
        let is_satisfied =
            is_idle && !have.is_full() && wanted.all.iter().all(|range| have.contains_all(range.clone()));
        self.download.is_satisfied.store(is_satisfied, Ordering::Relaxed);
        Ok(progress)
    }

    fn start_check(&mut self) {
        if self.check == Check::NotStarted {
            self.check = Check::Running;
            let download = Arc::clone(&self.download);
            let draft = Arc::clone(&self.draft);
            let delay =
                digest::standby_delay(self.notes.peers.rank(self.key.as_bytes()), self.pieces.size_bytes());
            let appointed = Arc::clone(&self.appointed);
            let turn = async move { _ = tokio::time::timeout(delay, appointed.notified()).await };
            self.tasks.spawn(scoped(
                digest::verify(download, draft, self.pieces.size_bytes(), self.remote.clone(), turn)
                    .map(Event::Verified),
            ));
        }
    }

    /// Commits the complete draft, once it has matched the server's digest here or on another node.
    async fn finish(&mut self) -> Result<Option<Mapped>, ImportError> {
        let context = Arc::clone(&self.context);
        let size_bytes = self.pieces.size_bytes();
        if let Some(mapped) = self.mapped.take() {
            if self.draft.id(size_bytes) == mapped.0.blob {
                self.commit().await?;
            } else {
                self.draft.discard().await;
            }
            return Ok(Some(context.mappings.store(mapped).await?));
        }
        let can_check = self.remote.is_some() || self.download.access.file.version.is_digest();
        if self.complete_since.get_or_insert_with(Instant::now).elapsed() >= VERIFIER_GRACE && can_check {
            self.start_check();
        }
        // The other nodes need the last values now, and not after the commit.
        self.publish_downloaded();
        if self.check != Check::Passed
            || self.notes.participant.is_behind()
            || self.notes.unchecked().next().is_some()
        {
            return Ok(None);
        }
        let blob = self.commit().await?;
        let file = &self.download.access.file;
        let url = redact_url(&file.url);
        let ms = self.started.elapsed().as_millis() as u64;
        tracing::info!(url, %blob, bytes = size_bytes, ms, "read for the cluster");
        let mapped = context.mappings.sign(file, blob, size_bytes, self.notes.attestations());
        context.witnesses.publish(vec![(file.key(), mapped.1.clone())]).await?;
        self.end = Some(End::Mapped(mapped.1.clone()));
        Ok(Some(mapped))
    }

    /// Releases the readers of the verified draft, and makes it a blob.
    async fn commit(&self) -> Result<BlobId, ImportError> {
        self.draft.set_verified();
        self.download.arrivals.notify();
        // No reader may be left to get the error.
        let url = redact_url(&self.download.access.file.url);
        let committed = self.draft.commit(self.pieces.size_bytes()).await;
        let blob =
            committed.inspect_err(|error| tracing::warn!(url, %error, "cannot store a download"))?.blob;
        if let Some(remains) = Remains::of(&self.draft, 0..self.pieces.count()) {
            self.download.committed.get_or_init(|| Arc::new(remains));
        }
        Ok(blob)
    }

    fn report_due(&self) -> Instant {
        let [soonest, idle] = self.notes.participant.intervals();
        // The first pieces of a slow run should not wait for its last.
        self.reported_at
            + if self.has_news || self.end.is_some() || self.draft.has_downloaded() { soonest } else { idle }
    }

    /// Returns a quarter of the time that the missing pieces should take, unless a reader waits for them.
    fn update_interval(&self, wanted: &Wanted) -> Duration {
        let [shortest, longest] = UPDATE_INTERVALS;
        let missing = self.pieces.count() - self.draft.count();
        if wanted.urgent > 0 || self.download.arrivals.has_readers() {
            return shortest;
        }
        if missing == 0 {
            return longest;
        }
        let remaining = self.started.elapsed().mul_f64(missing as f64 / self.draft.count().max(1) as f64);
        (remaining / 4).clamp(shortest, longest)
    }

    /// Waits until the next report or update is due, or a segment has arrived.
    async fn wait(&mut self, update_interval: Duration) -> Result<(), ImportError> {
        let update_due = Instant::now() + update_interval;
        loop {
            let due = self.report_due().min(update_due);
            let next_run = async {
                match &mut self.runs {
                    Some(runs) => runs.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                finished = next_run => self.handle_run(finished)?,
                checked = self.notes.next_check() => checked?,
                Some(joined) = self.tasks.join_next() => match joined.map_err(|_| ImportError::Cancelled(self.download.access.file.url.clone()))? {
                    Event::Verified(result) => self.check = result.map(|()| Check::Passed)?,
                    Event::Found(mapped) => self.end = mapped.map(|mapped| End::Mapped(mapped.1)).or(self.end.take()),
                },
                Some(segment) = self.segments.recv() => {
                    self.notes.participant.add_segment(segment);
                    return Ok(());
                }
                () = sleep_until(due) => return Ok(()),
                () = self.download.wants_changed.notified() => {}
            }
            self.has_news = true;
        }
    }

    fn handle_run(&mut self, finished: Finished) -> Result<(), ImportError> {
        let (run, time) = finished.map_err(|error| self.error(error))?;
        self.notes.participant.record_run(run.end - run.start, time);
        Ok(())
    }

    /// Deletes a draft that has the pieces of earlier reads, to make space for the present ones. Returns whether it did.
    /// `carried` gets the wanted pieces. Those from peers come from there again, because a node signs only its own.
    async fn drop_unwanted(&mut self, carried: &mut Option<Remains>) -> bool {
        self.download.wants.lock().stop_lingering();
        let wanted = self.download.wants.lock().wanted(self.pieces.count()).all;
        let has_unwanted =
            !self.draft.is_sink() && self.draft.have().iter().any(|index| !wanted.contains(&index));
        if has_unwanted {
            self.runs = None;
            *carried =
                Remains::of(&self.draft, self.draft.own().iter().filter(|index| wanted.contains(index)));
            self.draft.discard().await;
        }
        has_unwanted
    }

    /// Saves or deletes the pieces, and hands this node's runs back to the board.
    async fn leave(mut self, result: &Result<Mapped, ImportError>) {
        self.runs = None;
        self.tasks.abort_all();
        self.download.arrivals.set_draft(None);
        match result {
            Err(error) if is_damage(error) => {
                self.draft.discard().await;
                let node = self.context.cluster.describe(&self.context.cluster.node);
                self.end = Some(End::Damaged(Failure::new(
                    error.failure_code(),
                    format!("{error} (reported by node {node})"),
                )));
            }
            Err(error) if error.is_changed() || self.draft.check_file().is_err() => {
                self.draft.discard().await
            }
            // The error that ended the download matters more than one here.
            Err(_) => drop(self.draft.update(&PieceRanges::new(), Vec::new()).await),
            Ok(_) => {}
        }
        self.complete_since = None;
        self.report(&Wanted::default(), None).await;
    }
}
