//! The source's side of a swarm: tells readers to wait for a piece that is on its way to another node.
//!
//! Readers divide a blob among themselves, but their views of each other differ, most of all at the start. Only the
//! source sees all requests. It defers two kinds:
//!
//! - A piece that it is sending to another node. Both copies would arrive late, and that node could pass on neither.
//! - A piece of a complete blob that it has sent before, while it sends others for the first time.
//!
//! A deferred reader asks for another piece, or gets this one from its first receiver. No reader is deferred if its
//! pieces take less time than a retry, or for longer than [`MAX_WAIT_US`] in a row.

use std::collections::{HashMap, HashSet};

use velo_object::{BlobId, NodeId};

/// A reader whose pieces take less time is always served.
const QUICK_PIECE_US: u64 = 50_000;
/// The longest time for which a reader gets nothing, and for which one copy of a piece holds up the next.
const MAX_WAIT_US: u64 = 2_000_000;
/// The number of other readers with first copies from which the uplink counts as used.
const BUSY_READERS: usize = 3;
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
    is_first: bool,
}

#[derive(Debug, Default)]
struct BlobSends {
    sent: HashSet<u64>,
    /// The reader and the start of the newest running copy of each piece.
    running: HashMap<u64, (NodeId, u64)>,
    /// The number of running first copies of each reader.
    first_copies: HashMap<NodeId, u32>,
    used_us: u64,
}

#[derive(Debug, Default)]
struct Reader {
    /// The smoothed time of a piece, without its wait behind this reader's other pieces.
    piece_us: Option<u64>,
    ended_us: u64,
    deferred_since_us: Option<u64>,
    used_us: u64,
}

/// The pieces that a source is sending, and has sent recently.
#[derive(Debug, Default)]
pub struct Sends {
    blobs: HashMap<BlobId, BlobSends>,
    readers: HashMap<NodeId, Reader>,
    /// The time of the last piece. It is assumed for a new reader.
    last_piece_us: Option<u64>,
    /// The number of entries at which idle ones are removed next.
    prune_at: usize,
}

impl Sends {
    /// Admits a request. Returns `None` if the reader should ask again later.
    pub fn begin(&mut self, now: u64, request: PieceRequest) -> Option<Sending> {
        self.prune(now);
        let PieceRequest { peer, index, is_complete, .. } = request;
        let (blob, reader) =
            (self.blobs.entry(request.blob).or_default(), self.readers.entry(peer).or_default());
        if now.saturating_sub(std::mem::replace(&mut reader.used_us, now)) >= MAX_WAIT_US {
            reader.deferred_since_us = None;
        }
        if now.saturating_sub(std::mem::replace(&mut blob.used_us, now)) >= IDLE_US && blob.running.is_empty()
        {
            blob.sent.clear();
        }
        let is_recent = |since: u64| now.saturating_sub(since) < MAX_WAIT_US;
        let is_running = blob.running.get(&index).is_some_and(|(to, since)| *to != peer && is_recent(*since));
        let is_first = !blob.sent.contains(&index);
        let others = blob.first_copies.len() - usize::from(blob.first_copies.contains_key(&peer));
        let is_premature = is_complete && !is_first && others >= BUSY_READERS;
        let is_slow = reader.piece_us.or(self.last_piece_us).is_none_or(|time| time >= QUICK_PIECE_US);
        if (is_running || is_premature) && is_slow && is_recent(*reader.deferred_since_us.get_or_insert(now))
        {
            return None;
        }
        reader.deferred_since_us = None;
        blob.sent.insert(index);
        blob.running.insert(index, (peer, now));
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
            if blob.running.get(&index) == Some(&(peer, send.started_us)) {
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
        let first = sends.begin(0, request(1, 7)).unwrap();
        assert!(sends.begin(1, request(2, 7)).is_none());
        sends.end(200_000, first);
        assert!(sends.begin(200_000, request(2, 7)).is_some());
        assert!(sends.begin(200_000, request(3, 7)).is_none());
        assert!(sends.begin(200_000, request(3, 8)).is_some());
    }

    #[test]
    fn a_quick_reader_is_never_deferred() {
        let mut sends = Sends::default();
        let _frozen = sends.begin(0, request(1, 7)).unwrap();
        let other = sends.begin(0, request(2, 8)).unwrap();
        sends.end(100, other);
        assert!(sends.begin(100, request(2, 7)).is_some());
    }

    #[test]
    fn first_copies_precede_repeats_but_do_not_starve_them() {
        let mut sends = Sends::default();
        let sent = sends.begin(0, request(1, 0)).unwrap();
        sends.end(200_000, sent);
        let running = [2, 3, 4].map(|peer| sends.begin(200_000, request(peer, peer.into())).unwrap());
        assert!(sends.begin(200_000, PieceRequest { is_complete: false, ..request(5, 0) }).is_some());
        let served_at =
            (1..).map(|step| 200_000 * step).find(|now| sends.begin(*now, request(6, 0)).is_some());
        assert_eq!(served_at, Some(200_000 + MAX_WAIT_US));
        assert!(sends.begin(9_000_000, request(7, 0)).is_none());
        sends.end(9_000_000, running[0]);
        assert!(sends.begin(9_000_000, request(7, 0)).is_some());
    }

    #[test]
    fn memory_does_not_grow_with_the_number_of_blobs() {
        let mut sends = Sends::default();
        for number in 0..20_000u64 {
            let (now, blob) = (number * 100_000, BlobId::of(&number.to_le_bytes()));
            let send = sends.begin(now, PieceRequest { blob, ..request(1, 0) }).unwrap();
            sends.end(now, send);
        }
        assert!(sends.blobs.len() <= MIN_ENTRIES);
    }
}
