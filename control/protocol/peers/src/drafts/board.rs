//! The board of one draft: hands out runs of pieces, and relays the values of finished ones.
//!
//! A participant takes a new run whenever it finishes one, so fast nodes do more. Runs shrink towards the end of the
//! file, so that all connections finish together. The runs of a silent participant become free. An idle participant
//! takes over a run that is far slower than its own.
//!
//! The number of runs follows the rate of the whole zone. If hundreds of connections shared a slow server, no piece
//! would be complete until most of the file had left it, and the nodes could exchange nothing meanwhile.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::ops::Range;
use std::time::{Duration, Instant};

use rangemap::RangeMap;
use velo_object::{Failure, NodeId};

use super::segments::Segments;
use super::{Capacity, End, MAX_NOTE_PIECES, MAX_NOTES, Note, PieceRanges, Reply, Report, Segment};
use crate::signed::Signed;

/// Time without a report after which a participant loses its runs.
pub const PARTICIPANT_TIMEOUT: Duration = Duration::from_secs(3);
const SEGMENT_TIME_PER_PARTICIPANT: Duration = Duration::from_millis(4);
const MAX_SEGMENT_INTERVAL: Duration = Duration::from_millis(100);
const EXPIRY_INTERVAL: Duration = Duration::from_millis(250);
/// A run is slow after this multiple of the time that another participant needs, and after [`MIN_SLOW_TIME`].
const SLOW_FACTOR: u32 = 5;
const MIN_SLOW_TIME: Duration = Duration::from_secs(3);
/// Age of a run at which a participant that has no measurement repeats one of its pieces. It doubles each time.
const FIRST_PROBE_AGE: Duration = Duration::from_secs(5);
/// Time for which a lost piece that was downloaded again is not handed out, so that it can spread.
const REPAIR_GRACE: Duration = Duration::from_secs(3);

/// A board allows one run for each piece that was completed within this time, and at least the runs of one node.
const PIECE_TIME: Duration = Duration::from_secs(1);
/// The longest time of a run at the participant's measured speed. Its first runs are short.
const RUN_TIME: Duration = Duration::from_secs(4);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Lease {
    node: NodeId,
    since: Instant,
    /// The start and the length of the run. The start keeps the map from merging adjacent runs.
    start: u64,
    pieces: u64,
}

#[derive(Debug)]
struct Member {
    reported_at: Instant,
    runs: Vec<Range<u64>>,
    /// Whether it would take another run.
    is_asking: bool,
}

/// The shared state of one draft. `S` is a signed statement.
#[derive(Debug)]
pub struct Board<S = Signed> {
    epoch: u64,
    log: Vec<Note<S>>,
    segments: Segments,
    joined: HashSet<NodeId>,
    attested: HashSet<NodeId>,
    /// The pieces whose values are in the log.
    known: PieceRanges,
    leases: RangeMap<u64, Lease>,
    /// The pieces that are known or leased.
    taken: PieceRanges,
    /// The runs of lost pieces, with the time at which each was last being downloaded, and the node that did so.
    repairs: VecDeque<(Instant, NodeId, Range<u64>)>,
    members: BTreeMap<NodeId, Member>,
    /// The pieces that were completed within [`PIECE_TIME`], by report, and their sum.
    completed: VecDeque<(Instant, usize)>,
    completed_pieces: usize,
    /// The time of the last run beyond the allowed number.
    tried_at: Option<Instant>,
    verifier: Option<NodeId>,
    mapping: Option<S>,
    /// The previous epoch, if it ended with damage.
    damaged: Option<(u64, Failure)>,
    probes: u32,
    expired_at: Option<Instant>,
}

impl<S: Clone> Board<S> {
    /// Creates an empty board. `epoch` must be random.
    pub fn new(epoch: u64) -> Self {
        Self {
            epoch: epoch.max(1),
            log: Vec::new(),
            segments: Segments::default(),
            joined: HashSet::new(),
            attested: HashSet::new(),
            known: PieceRanges::new(),
            leases: RangeMap::new(),
            taken: PieceRanges::new(),
            repairs: VecDeque::new(),
            members: BTreeMap::new(),
            completed: VecDeque::new(),
            completed_pieces: 0,
            tried_at: None,
            verifier: None,
            mapping: None,
            damaged: None,
            probes: 0,
            expired_at: None,
        }
    }

    /// Records that the participant whose report follows accepts segments.
    pub fn subscribe(&mut self, node: NodeId) {
        if self.mapping.is_none() {
            self.segments.subscribe(node, self.log.len());
        }
    }

    /// Whether [`Self::take_segment`] would return one.
    pub fn has_segment(&self) -> bool {
        self.segments.is_due(self.log.len(), self.mapping.is_some())
    }

    /// Returns the next segment and its receivers. Its delivery must end with [`Self::settle`].
    pub fn take_segment(&mut self) -> Option<(Segment<S>, Vec<NodeId>)> {
        let notes = self.has_segment().then(|| self.segments.take(self.log.len(), self.mapping.is_some()))?;
        let mapping = self.mapping.clone().filter(|_| notes.end == self.log.len());
        let segment = Segment {
            epoch: self.epoch,
            first: notes.start as u64,
            notes: self.log[notes].to_vec(),
            mapping,
        };
        Some((segment, self.segments.subscribers()))
    }

    /// Ends the delivery of a segment. A participant that has missed it gets its notes with the next reply.
    pub fn settle(&mut self, segment: &Segment<S>) {
        if segment.epoch == self.epoch {
            self.segments.settle(segment.first as usize + segment.notes.len());
        }
    }

    /// Returns the time for which notes are collected for the next segment.
    pub fn segment_interval(&self) -> Duration {
        (SEGMENT_TIME_PER_PARTICIPANT * self.members.len() as u32).min(MAX_SEGMENT_INTERVAL)
    }

    /// Handles a participant's report.
    pub fn handle(&mut self, now: Instant, node: NodeId, mut report: Report<S>) -> Reply<S> {
        self.expire(now);
        match report.end.take() {
            Some(End::Damaged(failure)) if report.epoch == self.epoch => {
                *self =
                    Self { damaged: Some((self.epoch, failure)), ..Self::new(self.epoch.wrapping_add(1)) };
            }
            Some(End::Lost) if report.epoch == self.epoch => *self = Self::new(self.epoch.wrapping_add(1)),
            Some(End::Mapped(mapping)) => self.mapping = Some(mapping),
            _ => {}
        }
        let mut reply = Reply {
            epoch: self.epoch,
            notes: Vec::new(),
            has_more: false,
            granted: Vec::new(),
            participants: 1,
            is_verifier: false,
            is_first: self.joined.is_empty(),
            end: self.mapping.clone().map(End::Mapped),
        };
        if let Some((_, failure)) = self.damaged.as_ref().filter(|(epoch, _)| *epoch == report.epoch) {
            return Reply { end: Some(End::Damaged(failure.clone())), ..reply };
        }
        // A newcomer fetches a finished file by its id.
        if report.epoch == 0 && self.mapping.is_some() {
            return reply;
        }
        std::iter::once(Note::Joined(node))
            .chain(report.notes.drain(..))
            .for_each(|note| self.append(now, note));
        self.update_runs(now, node, &report.reading);
        // A participant from another epoch first sends its notes, or it would be given pieces that it has.
        if report.epoch == self.epoch || report.epoch == 0 {
            reply.granted = self.grant(now, node, &report);
        }
        self.verifier.take_if(|verifier| *verifier == node && !report.wants_all);
        reply.is_verifier = report.wants_all && *self.verifier.get_or_insert(node) == node;
        let received = if report.epoch == self.epoch { report.received as usize } else { 0 };
        let end =
            self.segments.reply_limit(&node).filter(|_| self.mapping.is_none()).unwrap_or(self.log.len());
        let rest = self.log.get(received..end).unwrap_or_default();
        (reply.notes, reply.has_more) =
            (rest.iter().take(MAX_NOTES).cloned().collect(), rest.len() > MAX_NOTES);
        Reply { participants: self.members.len() as u32, ..reply }
    }

    /// Adds a note to the log, unless it says nothing new.
    fn append(&mut self, now: Instant, note: Note<S>) {
        let is_new = match &note {
            Note::Joined(node) => self.joined.insert(*node),
            Note::Attestation(node, _) => self.attested.insert(*node),
            Note::Values(ranges, _) => {
                let gaps = ranges.iter().flat_map(|range| self.known.gaps(range));
                let pieces = gaps.fold(0, |sum: u64, gap| sum.saturating_add(gap.end - gap.start));
                let pieces = pieces.min(MAX_NOTE_PIECES as u64) as usize;
                self.completed.extend((pieces > 0).then_some((now, pieces)));
                self.completed_pieces += pieces;
                self.known.extend(ranges.iter().cloned());
                self.taken.extend(ranges.iter().cloned());
                pieces > 0
            }
        };
        self.log.extend(is_new.then_some(note));
    }

    fn expire(&mut self, now: Instant) {
        if self.expired_at.is_some_and(|at| now.duration_since(at) < EXPIRY_INTERVAL) {
            return;
        }
        self.expired_at = Some(now);
        let is_silent = |member: &Member| now.duration_since(member.reported_at) >= PARTICIPANT_TIMEOUT;
        let silent: Vec<NodeId> =
            self.members.iter().filter(|(_, member)| is_silent(member)).map(|(node, _)| *node).collect();
        for node in silent {
            self.update_runs(now, node, &[]);
            self.members.remove(&node);
            self.segments.unsubscribe(&node);
            self.verifier.take_if(|verifier| *verifier == node);
        }
        for (at, _, run) in &mut self.repairs {
            if self.leases.overlaps(run) {
                *at = now;
            }
        }
        self.repairs.retain(|(at, ..)| now.duration_since(*at) < REPAIR_GRACE);
    }

    /// Makes a participant's leases match the runs that it reports.
    fn update_runs(&mut self, now: Instant, node: NodeId, reading: &[Range<u64>]) {
        let member = Member { reported_at: now, runs: reading.to_vec(), is_asking: false };
        let before = self.members.insert(node, member).map_or_else(Vec::new, |member| member.runs);
        for run in before.iter().filter(|run| !reading.contains(run)) {
            let own = self.leases.overlapping(run).filter(|(_, lease)| lease.node == node);
            let own: Vec<_> =
                own.map(|(range, _)| range.start.max(run.start)..range.end.min(run.end)).collect();
            for range in own {
                self.known.gaps(&range).for_each(|unknown| self.taken.remove(unknown));
                self.leases.remove(range);
            }
        }
        // These runs were granted by another host of the board, or before the participant fell silent.
        for run in reading.iter().filter(|run| !before.contains(run)) {
            for free in self.leases.gaps(run).collect::<Vec<_>>() {
                self.lease(now, node, free);
            }
        }
    }

    fn lease(&mut self, now: Instant, node: NodeId, run: Range<u64>) {
        self.taken.insert(run.clone());
        self.leases
            .insert(run.clone(), Lease { node, since: now, start: run.start, pieces: run.end - run.start });
    }

    fn grant(&mut self, now: Instant, node: NodeId, report: &Report<S>) -> Vec<Range<u64>> {
        let Capacity { window, min_pieces, max_pieces, .. } = report.capacity;
        if report.capacity.runs == 0 {
            return Vec::new();
        }
        let runs = self.allowed_runs(now, node, report);
        let free = report.wanted.iter().flat_map(|wanted| self.taken.gaps(wanted));
        let connections = self.members.len() as u64 * u64::from(window.max(1));
        let share = free
            .chain(report.lost.iter().cloned())
            .map(|gap| gap.end - gap.start)
            .sum::<u64>()
            .div_ceil(connections);
        // The first participant must not take the whole file before the others have reported.
        let timely = report.piece_us.map_or(0, |us| RUN_TIME.as_micros() as u64 / us.max(1));
        let length = share.min(timely).max(min_pieces.into()).min(max_pieces.into()).max(1);
        let head = |gap: Range<u64>| gap.start..gap.end.min(gap.start + length);
        let mut granted = Vec::new();
        for lost in &report.lost {
            // A small store drops pieces at once, and its node need not wait for its own to spread.
            let spreading = self.repairs.iter().filter(|(_, reader, _)| *reader != node);
            let mut blocked: PieceRanges = spreading.map(|(.., run)| run.clone()).collect();
            blocked.extend(self.leases.overlapping(lost).map(|(run, _)| run.clone()));
            while granted.len() < runs
                && let Some(run) = blocked.gaps(lost).next().map(head)
            {
                blocked.insert(run.clone());
                self.repairs.push_back((now, node, run.clone()));
                self.lease(now, node, run.clone());
                granted.push(run);
            }
        }
        for wanted in &report.wanted {
            while granted.len() < runs
                && let Some(run) = self.taken.gaps(wanted).next().map(head)
            {
                self.lease(now, node, run.clone());
                granted.push(run);
            }
        }
        if granted.is_empty() && report.reading.is_empty() && (runs > 0 || share == 0) {
            granted = self.slow_runs(now, node, report);
            granted.iter().for_each(|run| self.lease(now, node, run.clone()));
        }
        self.members.entry(node).and_modify(|member| member.runs.extend(granted.iter().cloned()));
        granted
    }

    /// Returns the number of further runs that a participant may get now.
    fn allowed_runs(&mut self, now: Instant, node: NodeId, report: &Report<S>) -> usize {
        while let Some((_, pieces)) =
            self.completed.front().filter(|(at, _)| now.duration_since(*at) >= PIECE_TIME)
        {
            self.completed_pieces -= pieces;
            self.completed.pop_front();
        }
        let runs = usize::from(report.capacity.runs);
        let window = usize::from(report.capacity.window);
        self.members.entry(node).and_modify(|member| member.is_asking = !report.wanted.is_empty());
        let readers = self.members.values().filter(|member| member.is_asking || !member.runs.is_empty());
        let (readers, running) =
            readers.fold((0, 0), |(count, sum), member| (count + 1, sum + member.runs.len()));
        // Each reader passes its pieces on, so equal shares use all their uplinks.
        let limit = window.max(self.completed_pieces);
        let unused = limit
            .saturating_sub(running)
            .min(limit.div_ceil(readers.max(1)).saturating_sub(report.reading.len()));
        // A participant asks for more than its window if readers are waiting for ranges.
        let urgent = (runs + report.reading.len()).saturating_sub(window);
        let allowed = unused.max(urgent).min(runs);
        // The nodes that have the runs may be the slow part. Then the run of another raises the rate.
        let is_due = self.tried_at.is_none_or(|at| now.duration_since(at) >= PIECE_TIME);
        if allowed == 0 && is_due && report.reading.is_empty() && !report.wanted.is_empty() {
            self.tried_at = Some(now);
            return 1;
        }
        allowed
    }

    /// Returns the unfinished parts of other participants' runs that an idle one should repeat.
    fn slow_runs(&mut self, now: Instant, node: NodeId, report: &Report<S>) -> Vec<Range<u64>> {
        let probe_age = FIRST_PROBE_AGE * (1 << self.probes.min(10));
        let is_slow = |lease: &Lease| {
            let typical = |piece_us: u64| Duration::from_micros(piece_us.saturating_mul(lease.pieces));
            let limit = report
                .piece_us
                .map_or(probe_age, |us| typical(us).saturating_mul(SLOW_FACTOR).max(MIN_SLOW_TIME));
            lease.node != node && now.duration_since(lease.since) >= limit
        };
        let wanted: PieceRanges = report.wanted.iter().cloned().collect();
        let mut slow = Vec::new();
        for (run, _) in self.leases.iter().filter(|(_, lease)| is_slow(lease)) {
            for gap in self.known.gaps(run) {
                slow.extend(
                    wanted.overlapping(&gap).map(|range| range.start.max(gap.start)..range.end.min(gap.end)),
                );
            }
        }
        if report.piece_us.is_some() {
            slow.truncate(report.capacity.runs.into());
            return slow;
        }
        self.probes += u32::from(!slow.is_empty());
        slow.first().map(|run| run.end - 1..run.end).into_iter().collect()
    }
}
