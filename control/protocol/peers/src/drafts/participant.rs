//! One node's part in a joint download: its reports to the board, and their timing.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};
use velo_object::PieceSet;

use super::detour::{Detour, first_pieces};
use super::{End, MAX_NOTES, MAX_RANGES, Note, PieceRanges, Reply, Report, Segment};
use crate::signed::Signed;

/// The time between two reports for each participant, so that a board gets at most 1,000 reports a second.
const INTERVAL_PER_PARTICIPANT: Duration = Duration::from_millis(1);
const MAX_INTERVAL: Duration = Duration::from_secs(1);
/// Minimum interval of a participant that has nothing new to report.
const IDLE_INTERVAL: Duration = Duration::from_millis(20);
/// The factor for the interval of a participant that gets segments, and reports only to ask for runs.
const ASKING_FACTOR: u32 = 16;
/// The number of segments that wait for an earlier one.
const MAX_EARLY_SEGMENTS: usize = 64;
/// Pieces are not lost within this many round trips to the board, which are long while processors are short.
const LOST_ROUND_TRIPS: u32 = 30;
/// The number of lost pieces doubles within this many round trips. The peers may only be waiting for a processor.
const DOUBLING_ROUND_TRIPS: u32 = 8;

/// Time without a piece from peers after which the missing ones count as lost: if no source has them, and otherwise.
const LOST_AFTER: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(10)];

/// The work that a participant can take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// The number of further runs.
    pub runs: u16,
    /// The number of runs that it downloads at a time.
    pub window: u16,
    /// The length of a run, unless fewer pieces are wanted in a row.
    pub min_pieces: u16,
    /// The maximum length of a run.
    pub max_pieces: u16,
}

/// The prospect of getting missing pieces from peers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Source {
    /// A peer has announced some.
    Found,
    /// No peer has announced any.
    Missing,
    /// No other node has taken part.
    None,
}

/// The state of a node towards a board. `S` is a signed statement.
#[derive(Debug)]
pub struct Participant<S = Signed> {
    epoch: u64,
    received: u64,
    has_more: bool,
    /// All notes that this node has made or received. A new board gets them again.
    notes: Vec<Note<S>>,
    /// The positions of the notes that the board may lack.
    unsent: Vec<usize>,
    /// The number of those in the last report.
    in_report: usize,
    /// The pieces whose values the board has, or will get from this node.
    known: PieceRanges,
    /// Those of them that may be missing here.
    awaited: PieceRanges,
    participants: u32,
    piece_time: Option<Duration>,
    /// The number of pieces from peers, and the time since which the next one is awaited.
    from_peers: u64,
    waiting_since: Option<Instant>,
    detour: Detour,
    is_short_of_processors: bool,
    round_trip: Duration,
    /// The segments that are not applied yet, by their position.
    segments: BTreeMap<u64, Segment<S>>,
    gets_segments: bool,
    /// Whether the last report has asked for runs.
    is_asking: bool,
}

impl<S> Default for Participant<S> {
    fn default() -> Self {
        Self {
            epoch: 0,
            received: 0,
            has_more: false,
            notes: Vec::new(),
            unsent: Vec::new(),
            in_report: 0,
            known: PieceRanges::new(),
            awaited: PieceRanges::new(),
            participants: 1,
            piece_time: None,
            from_peers: 0,
            waiting_since: None,
            detour: Detour::default(),
            is_short_of_processors: false,
            round_trip: Duration::ZERO,
            segments: BTreeMap::new(),
            gets_segments: false,
            is_asking: false,
        }
    }
}

impl<S: Clone> Participant<S> {
    /// Queues a note of this node for the board.
    pub fn publish(&mut self, note: Note<S>) {
        self.unsent.push(self.notes.len());
        self.remember(note);
    }

    fn remember(&mut self, note: Note<S>) {
        if let Note::Values(ranges, _) = &note {
            self.known.extend(ranges.iter().cloned());
            self.awaited.extend(ranges.iter().cloned());
        }
        self.notes.push(note);
    }

    /// Whether the values of all these pieces are known.
    pub fn knows(&self, pieces: &Range<u64>) -> bool {
        self.known.gaps(pieces).next().is_none()
    }

    /// Records the time that this node needed for a run.
    pub fn record_run(&mut self, pieces: u64, time: Duration) {
        let piece_time = time / pieces.clamp(1, u32::MAX.into()) as u32;
        self.piece_time = Some(self.piece_time.map_or(piece_time, |earlier| (earlier * 3 + piece_time) / 4));
    }

    /// States whether this host's processors limit the exchange. The server is then not tried, although it may be faster.
    pub fn set_short_of_processors(&mut self, is_short: bool) {
        self.is_short_of_processors = is_short;
    }

    /// Returns the wanted pieces that peers should have delivered by now, or that the server delivers much faster.
    /// `from_peers` counts those that they have.
    pub fn lost(
        &mut self,
        now: Instant,
        wanted: &PieceRanges,
        (have, from_peers): (&PieceSet, u64),
        source: Source,
    ) -> Vec<Range<u64>> {
        let has_progress = std::mem::replace(&mut self.from_peers, from_peers) != from_peers;
        let since = self.waiting_since.take().filter(|_| !has_progress);
        let arrived: Vec<u64> =
            self.awaited.intersection(wanted).flatten().filter(|index| have.contains(*index)).collect();
        arrived.into_iter().for_each(|index| self.awaited.remove(index..index + 1));
        let missing: PieceRanges = self.awaited.intersection(wanted).collect();
        if self.is_short_of_processors {
            self.detour.pause();
        }
        let mut lost = self.detour.update(now, &missing, have.count(), self.participants);
        if !has_progress && !missing.is_empty() {
            let waited = now.duration_since(*self.waiting_since.insert(since.unwrap_or(now)));
            let patience = (self.round_trip * LOST_ROUND_TRIPS)
                .clamp(LOST_AFTER[usize::from(source == Source::Found)], LOST_AFTER[1]);
            if source == Source::None {
                lost = missing.into_iter().collect();
            } else if let Some(overdue) = waited.checked_sub(patience) {
                let doublings =
                    overdue.as_micros().checked_div((self.round_trip * DOUBLING_ROUND_TRIPS).as_micros());
                lost = first_pieces(&missing, 1 << doublings.unwrap_or(u128::MAX).min(32)).collect();
            }
        }
        lost.truncate(MAX_RANGES);
        self.is_asking |= !lost.is_empty();
        lost
    }

    /// Records the time between a report and its reply.
    pub fn record_round_trip(&mut self, time: Duration) {
        self.round_trip = (self.round_trip * 3 + time) / 4;
    }

    /// Accepts a segment of the board's log. No report may be waiting for its reply.
    pub fn add_segment(&mut self, segment: Segment<S>) {
        if segment.epoch == self.epoch && self.segments.len() < MAX_EARLY_SEGMENTS {
            self.segments.insert(segment.first, segment);
        }
    }

    /// Returns the next relayed notes in the form of a reply, for [`Self::handle_reply`].
    pub fn next_relayed(&mut self) -> Option<Reply<S>> {
        let Segment { epoch, first, notes, mapping } =
            self.segments.first_entry().filter(|entry| *entry.key() <= self.received)?.remove();
        self.gets_segments = true;
        Some(Reply {
            epoch,
            notes: notes.into_iter().skip((self.received - first) as usize).collect(),
            has_more: self.has_more && mapping.is_none(),
            granted: Vec::new(),
            participants: self.participants,
            is_verifier: false,
            is_first: false,
            end: mapping.map(End::Mapped),
        })
    }

    /// Builds a report without lost pieces and without an end.
    pub fn report(
        &mut self,
        wanted: &[Range<u64>],
        reading: Vec<Range<u64>>,
        capacity: Capacity,
    ) -> Report<S> {
        self.in_report = self.unsent.len().min(MAX_NOTES);
        let is_complete = self.in_report == self.unsent.len();
        self.is_asking = capacity.runs > 0 && wanted.iter().any(|range| !self.knows(range));
        let unknown = wanted.iter().filter(|range| !self.knows(range));
        Report {
            epoch: self.epoch,
            received: self.received,
            notes: self.unsent[..self.in_report]
                .iter()
                .map(|position| self.notes[*position].clone())
                .collect(),
            reading: reading.into_iter().take(MAX_RANGES).collect(),
            wanted: unknown.take(MAX_RANGES).cloned().collect(),
            lost: Vec::new(),
            // A board that lacks some of the notes would hand out pieces that this node has.
            capacity: if is_complete { capacity } else { Capacity::default() },
            piece_us: self.piece_time.map(|time| time.as_micros() as u64),
            wants_all: false,
            end: None,
        }
    }

    /// Handles the reply to the last report.
    pub fn handle_reply(&mut self, reply: &Reply<S>) {
        if reply.epoch == self.epoch || (self.epoch == 0 && !matches!(reply.end, Some(End::Mapped(_)))) {
            self.unsent.drain(..std::mem::take(&mut self.in_report));
        } else {
            (self.unsent, self.received) = ((0..self.notes.len()).collect(), 0);
            self.in_report = 0;
            self.segments.clear();
            self.gets_segments = false;
        }
        (self.epoch, self.participants, self.has_more) = (reply.epoch, reply.participants, reply.has_more);
        self.received += reply.notes.len() as u64;
        for note in &reply.notes {
            let is_repeated =
                matches!(note, Note::Values(ranges, _) if ranges.iter().all(|range| self.knows(range)));
            if !is_repeated {
                self.remember(note.clone());
            }
        }
    }

    /// Whether notes are waiting to be sent or received.
    pub fn is_behind(&self) -> bool {
        self.has_more || !self.unsent.is_empty()
    }

    /// Returns the least time until the next report, and the time until it if nothing happens.
    pub fn intervals(&self) -> [Duration; 2] {
        let interval = (INTERVAL_PER_PARTICIPANT * self.participants).min(MAX_INTERVAL);
        let idle = match self.gets_segments {
            true if self.is_asking => (interval * ASKING_FACTOR).min(MAX_INTERVAL),
            true => MAX_INTERVAL,
            false => interval.max(IDLE_INTERVAL),
        };
        if self.is_behind() { [Duration::ZERO; 2] } else { [interval, idle] }
    }
}
