//! The source's side of a swarm: admits the reads that the uplink can serve soon, and tells other readers to wait.
//!
//! Readers divide a blob among themselves, but their views of each other differ, most of all at the start. Only the
//! source sees all requests. It defers three kinds:
//!
//! - A piece that it is sending to another node. Both copies would arrive late, and that node could pass on neither.
//! - Any piece while other readers of the blob fill the uplink. A further flow would only delay theirs, and lose packets.
//! - A piece of a complete blob that it has sent before, while it sends others for the first time.
//!
//! The last two rules concern only the readers in this zone, because the others are limited by their own links.
//!
//! A deferred reader asks for another piece, or gets this one from its first receiver. No reader is deferred if its
//! pieces take less time than a retry. Each gets at least half of its share of the uplink.

use std::collections::{HashMap, HashSet};

use velo_object::{BlobId, NodeId};

/// A reader whose pieces take less time is always served.
const QUICK_PIECE_US: u64 = 50_000;
/// The longest time for which one copy holds up others, and for which a reader waits for other copies of its piece.
const MAX_HOLD_US: u64 = 2_000_000;
/// The longest time for which a reader waits for its turn.
const MAX_WAIT_US: u64 = 20_000_000;
/// The uplink is full with the number of pieces that it sends in this time, but not with fewer than [`MIN_COPIES`].
const FULL_UPLINK_US: u64 = 500_000;
const MIN_COPIES: usize = 3;
/// The number of other readers with first copies from which a repeat waits.
const BUSY_READERS: usize = 2;
/// Time after which an idle blob or reader is forgotten, and the number of them that is kept regardless.
const IDLE_US: u64 = 10_000_000;
const MIN_ENTRIES: usize = 1024;

/// A request for a piece.
#[derive(Debug, Clone, Copy)]
pub struct PieceRequest {
    /// The reader.
    pub peer: NodeId,
    /// The blob.
    pub blob: BlobId,
    /// The piece.
    pub index: u64,
    /// Whether the source has the whole blob.
    pub is_complete: bool,
}

/// A piece that is being sent. It must be returned to [`Sends::end`].
#[derive(Debug, Clone, Copy)]
pub struct Sending {
    request: PieceRequest,
    started_us: u64,
    /// Whether this is the first copy, and goes to this zone.
    is_first: bool,
}

#[derive(Debug)]
struct RunningCopy {
    peer: NodeId,
    started_us: u64,
    is_remote: bool,
}

#[derive(Debug, Default)]
struct BlobSends {
    /// The pieces that were sent to this zone.
    sent: HashSet<u64>,
    /// The newest running copy of each piece.
    running: HashMap<u64, RunningCopy>,
    /// The number of running first copies of each reader.
    first_copies: HashMap<NodeId, u32>,
    /// The slow readers in this zone.
    readers: HashSet<NodeId>,
    used_us: u64,
}

#[derive(Debug, Default)]
struct Reader {
    /// The smoothed time of a piece, without its wait behind this reader's other pieces.
    piece_us: Option<u64>,
    ended_us: u64,
    /// The start of its wait for the uplink, and of its wait for other copies of a piece.
    waiting_since_us: Option<u64>,
    held_since_us: Option<u64>,
    used_us: u64,
}

impl RunningCopy {
    fn holds_up(&self, now: u64, reader: &NodeId) -> bool {
        self.peer != *reader && now.saturating_sub(self.started_us) < MAX_HOLD_US
    }
}

impl BlobSends {
    /// Returns whether the copies to other readers fill an uplink that completes one in each `interval_us`.
    fn fills_uplink(&self, now: u64, reader: &NodeId, interval_us: u64) -> bool {
        let limit = MIN_COPIES.max((FULL_UPLINK_US / interval_us) as usize);
        self.running.len() >= limit
            && self.running.values().filter(|copy| !copy.is_remote && copy.holds_up(now, reader)).count()
                >= limit
    }

    /// Returns whether a request repeats a piece while others wait for their first copies.
    fn is_premature(&self, request: &PieceRequest) -> bool {
        let others = self.first_copies.len() - usize::from(self.first_copies.contains_key(&request.peer));
        request.is_complete && others >= BUSY_READERS && self.sent.contains(&request.index)
    }
}

/// The pieces that a source is sending, and has sent recently.
#[derive(Debug, Default)]
pub struct Sends {
    blobs: HashMap<BlobId, BlobSends>,
    readers: HashMap<NodeId, Reader>,
    /// The time of the last piece. It is assumed for a new reader.
    last_piece_us: Option<u64>,
    /// The smoothed interval between the ends of two copies, and the time of the last end.
    interval_us: Option<u64>,
    ended_us: u64,
    /// The number of entries at which idle ones are removed next.
    prune_at: usize,
}

impl Sends {
    /// Admits a request. Returns `None` if the reader should ask again later. `is_remote` returns whether the reader
    /// is in another zone. It is called only for a slow reader.
    pub fn begin(
        &mut self,
        now: u64,
        request: PieceRequest,
        is_remote: impl FnOnce() -> bool,
    ) -> Option<Sending> {
        self.prune(now);
        let PieceRequest { peer, index, .. } = request;
        let blob = self.blobs.entry(request.blob).or_default();
        let reader = self.readers.entry(peer).or_default();
        if now.saturating_sub(std::mem::replace(&mut reader.used_us, now)) >= MAX_HOLD_US {
            (reader.waiting_since_us, reader.held_since_us) = (None, None);
        }
        if now.saturating_sub(std::mem::replace(&mut blob.used_us, now)) >= IDLE_US && blob.running.is_empty()
        {
            blob.sent.clear();
            blob.readers.clear();
        }
        let is_slow = reader.piece_us.or(self.last_piece_us).is_none_or(|time| time >= QUICK_PIECE_US);
        let is_remote = is_slow && is_remote();
        let waited_us = |since: &mut Option<u64>| now.saturating_sub(*since.get_or_insert(now));
        if is_slow && !is_remote {
            blob.readers.insert(peer);
            let interval_us = self.interval_us.unwrap_or(FULL_UPLINK_US).max(1);
            let turn_us = (2 * interval_us * blob.readers.len() as u64).clamp(MAX_HOLD_US, MAX_WAIT_US);
            if (blob.fills_uplink(now, &peer, interval_us) || blob.is_premature(&request))
                && waited_us(&mut reader.waiting_since_us) < turn_us
            {
                return None;
            }
        }
        if is_slow
            && blob.running.get(&index).is_some_and(|copy| copy.holds_up(now, &peer))
            && waited_us(&mut reader.held_since_us) < MAX_HOLD_US
        {
            return None;
        }
        (reader.waiting_since_us, reader.held_since_us) = (None, None);
        blob.running.insert(index, RunningCopy { peer, started_us: now, is_remote });
        let is_first = !is_remote && blob.sent.insert(index);
        if is_first {
            *blob.first_copies.entry(peer).or_default() += 1;
        }
        Some(Sending { request, started_us: now, is_first })
    }

    /// Records that a piece has been sent or abandoned.
    pub fn end(&mut self, now: u64, send: Sending) {
        let PieceRequest { peer, blob, index, .. } = send.request;
        if let Some(blob) = self.blobs.get_mut(&blob) {
            blob.used_us = now;
            if blob
                .running
                .get(&index)
                .is_some_and(|copy| (copy.peer, copy.started_us) == (peer, send.started_us))
            {
                blob.running.remove(&index);
            }
            if let Some(count) = blob.first_copies.get_mut(&peer).filter(|_| send.is_first) {
                *count -= 1;
                if *count == 0 {
                    blob.first_copies.remove(&peer);
                }
            }
        }
        let reader = self.readers.entry(peer).or_default();
        let time = now.saturating_sub(send.started_us.max(reader.ended_us));
        let smooth =
            |earlier: Option<u64>| Some(earlier.map_or(time, |earlier| earlier - earlier / 4 + time / 4));
        (reader.piece_us, reader.ended_us) = (smooth(reader.piece_us), now);
        self.last_piece_us = smooth(self.last_piece_us);
        let interval_us = now.saturating_sub(send.started_us.max(std::mem::replace(&mut self.ended_us, now)));
        self.interval_us =
            Some(self.interval_us.map_or(interval_us, |earlier| earlier - earlier / 8 + interval_us / 8));
    }

    fn prune(&mut self, now: u64) {
        if self.blobs.len() + self.readers.len() < self.prune_at {
            return;
        }
        let is_used = |used_us: u64| now.saturating_sub(used_us) < IDLE_US;
        self.blobs.retain(|_, blob| is_used(blob.used_us) || !blob.first_copies.is_empty());
        self.readers.retain(|_, reader| is_used(reader.used_us));
        self.prune_at = MIN_ENTRIES.max(2 * (self.blobs.len() + self.readers.len()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn near() -> bool {
        false
    }

    fn request(peer: u8, index: u64) -> PieceRequest {
        PieceRequest {
            peer: NodeId::from_bytes([peer; 32]),
            blob: BlobId::of(b"a"),
            index,
            is_complete: true,
        }
    }

    #[test]
    fn a_piece_goes_to_one_slow_reader_at_a_time() {
        let mut sends = Sends::default();
        let first = sends.begin(0, request(1, 7), near).unwrap();
        assert!(sends.begin(1, request(2, 7), near).is_none());
        sends.end(200_000, first);
        assert!(sends.begin(200_000, request(2, 7), near).is_some());
        assert!(sends.begin(200_000, request(3, 7), near).is_none());
        assert!(sends.begin(200_000, request(3, 8), near).is_some());
    }

    #[test]
    fn a_quick_reader_is_never_deferred() {
        let mut sends = Sends::default();
        let _frozen = sends.begin(0, request(1, 7), near).unwrap();
        let other = sends.begin(0, request(2, 8), near).unwrap();
        sends.end(100, other);
        assert!(sends.begin(100, request(2, 7), near).is_some());
    }

    /// Lets readers ask for new pieces every 20 ms for a minute, with one read each. `piece_us` maps the number of
    /// running copies to the time that each needs. Returns the mean of that number, and the pieces of each reader.
    fn simulate(readers: u8, is_remote: bool, piece_us: impl Fn(u64) -> u64) -> (u64, Vec<u64>) {
        const STEP_US: u64 = 20_000;
        const STEPS: u64 = 3000;
        let mut sends = Sends::default();
        let mut pieces = vec![0; readers.into()];
        let mut total = 0;
        let mut running: Vec<(Sending, f64)> = Vec::new();
        for step in 0..STEPS {
            for peer in 0..readers {
                let request = request(peer, step * 256 + u64::from(peer));
                if running.iter().all(|(send, _)| send.request.peer != request.peer) {
                    running
                        .extend(sends.begin(step * STEP_US, request, || is_remote).map(|send| (send, 0.0)));
                }
            }
            total += running.len() as u64;
            let share = STEP_US as f64 / piece_us(running.len() as u64) as f64;
            running.iter_mut().for_each(|(_, done)| *done += share);
            for (send, _) in running.extract_if(.., |(_, done)| *done >= 0.999) {
                sends.end((step + 1) * STEP_US, send);
                pieces[usize::from(send.request.peer.as_bytes()[0])] += 1;
            }
        }
        (total / STEPS, pieces)
    }

    #[test]
    fn a_full_uplink_sends_few_pieces_at_a_time_and_starves_nobody() {
        let (running, pieces) = simulate(24, false, |running| 200_000 * running);
        assert!(running <= 8, "{running} copies at a time");
        assert!(pieces.iter().sum::<u64>() >= 280, "the uplink was idle: {pieces:?}");
        assert!(pieces.iter().all(|count| *count >= 3), "{pieces:?}");
    }

    #[test]
    fn readers_that_are_limited_by_their_own_links_are_all_served() {
        assert!(simulate(100, false, |_| 200_000).0 >= 95);
        assert_eq!(simulate(100, true, |_| 1_500_000).0, 100);
    }

    #[test]
    fn first_copies_precede_repeats_but_do_not_starve_them() {
        let mut sends = Sends::default();
        let sent = sends.begin(0, request(1, 0), near).unwrap();
        sends.end(100_000, sent);
        let running = [2, 3].map(|peer| sends.begin(200_000, request(peer, peer.into()), near).unwrap());
        let from_puller = sends.begin(200_000, PieceRequest { is_complete: false, ..request(5, 0) }, near);
        sends.end(300_000, from_puller.unwrap());
        let served_at =
            (3..).map(|step| 100_000 * step).find(|now| sends.begin(*now, request(6, 0), near).is_some());
        assert_eq!(served_at, Some(300_000 + MAX_HOLD_US));
        assert!(sends.begin(9_000_000, request(7, 0), near).is_none());
        sends.end(9_000_000, running[0]);
        assert!(sends.begin(9_000_000, request(7, 0), near).is_some());
    }

    #[test]
    fn memory_does_not_grow_with_the_number_of_blobs() {
        let mut sends = Sends::default();
        for number in 0..20_000u64 {
            let now = number * 100_000;
            let blob = BlobId::of(&number.to_le_bytes());
            let send = sends.begin(now, PieceRequest { blob, ..request(1, 0) }, near).unwrap();
            sends.end(now, send);
        }
        assert!(sends.blobs.len() <= MIN_ENTRIES);
    }
}
