//! Divides the store among the readers of this node, and lets them take turns when it is full.
//!
//! velod's reservations decide what fits. This budget keeps the readers' [windows](velo_socket::window) within that
//! together, and decides how long a reader waits for room. A reader that has been silent for a moment has no share and no
//! turn, so it delays nobody.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::BlobId;
use velo_runtime::boxed;
use velo_socket::window::Room;

use crate::metrics::Metrics;
use crate::velod::{Velod, VelodError};

/// Time without a request after which a reader counts as stalled.
pub const STALL_TIME: Duration = Duration::from_secs(2);
/// Time for which the room of the store is not queried again.
const ROOM_TTL: Duration = Duration::from_secs(1);
/// Time between two attempts of a reader that lacks room.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The longest wait for room: while no byte reaches the store, and while other transfers make progress.
const WAIT_LIMITS: [Duration; 2] = [Duration::from_secs(10), Duration::from_mins(10)];

#[derive(Debug, Clone, Copy)]
struct Shortage {
    since: Instant,
    tried_at: Instant,
}

#[derive(Debug, Default)]
struct Reader {
    /// The id or the version of its present file, and whether that is larger than the store.
    file: Option<(BlobId, bool)>,
    active_at: Option<Instant>,
    /// The blobs that were fetched for it, and that it has not read yet.
    unread: Vec<BlobId>,
    shortage: Option<Shortage>,
}

impl Reader {
    fn is_active(&self) -> bool {
        self.active_at.is_some_and(|at| at.elapsed() < STALL_TIME)
    }
}

#[derive(Debug, Default)]
struct Readers {
    by_number: BTreeMap<u64, Reader>,
    next_number: u64,
    /// The files whose readers have just left while they lacked room. The hub's clients return after a redirect.
    abandoned: Vec<(BlobId, Shortage)>,
}

impl Readers {
    fn active(&self) -> impl Iterator<Item = (u64, &Reader)> {
        self.by_number
            .iter()
            .map(|(number, reader)| (*number, reader))
            .filter(|(_, reader)| reader.is_active())
    }

    fn get(&mut self, number: u64) -> &mut Reader {
        self.by_number.entry(number).or_default()
    }

    fn has_shortage(&self) -> bool {
        self.active().any(|(_, reader)| reader.shortage.is_some())
    }

    /// The readers of one file share its pieces, unless those are dropped on the way. While a reader waits for room,
    /// nothing is fetched ahead.
    fn share_bytes(&self, store_bytes: u64) -> u64 {
        let places = self.active().filter_map(|(number, reader)| {
            reader.file.map(|(file, is_oversized)| (file, is_oversized.then_some(number)))
        });
        let count = places.collect::<HashSet<_>>().len().max(1) as u64;
        if self.has_shortage() { 0 } else { store_bytes / count }
    }

    /// The reader that has waited longest tries again, and so does one whose file another reader is getting.
    fn has_turn(&self, number: u64) -> bool {
        let Some(Reader { file, shortage: Some(own), .. }) = self.by_number.get(&number) else { return true };
        let waits_longer = |(other, reader): (u64, &Reader)| {
            reader.shortage.is_some_and(|shortage| (shortage.since, other) < (own.since, number))
        };
        let gets_file = |(_, reader): (u64, &Reader)| {
            reader.shortage.is_none()
                && reader.file == *file
                && file.is_some_and(|(_, is_oversized)| !is_oversized)
        };
        own.tried_at.elapsed() >= RETRY_INTERVAL
            && (!self.active().any(waits_longer) || self.active().any(gets_file))
    }
}

/// What velod has reported about the store.
#[derive(Debug, Clone, Copy)]
struct Sample {
    at: Instant,
    room_bytes: u64,
    /// The bytes that have ever arrived, and the last time at which that number had grown.
    arrived_bytes: u64,
    arrived_at: Instant,
}

/// The space for reads on this node.
pub struct Budget {
    velod: Velod,
    metrics: Arc<Metrics>,
    readers: Mutex<Readers>,
    sample: Mutex<Option<Sample>>,
}

impl Budget {
    /// Creates the budget. A node has one.
    pub fn new(velod: Velod, metrics: Arc<Metrics>) -> Arc<Self> {
        Arc::new(Self { velod, metrics, readers: Mutex::default(), sample: Mutex::default() })
    }

    /// Adds a reader.
    pub fn lease(self: &Arc<Self>) -> Lease {
        let mut readers = self.readers.lock();
        readers.next_number += 1;
        Lease { budget: Arc::clone(self), number: readers.next_number }
    }

    /// Whether a reader waits for room.
    pub fn has_shortage(&self) -> bool {
        self.readers.lock().has_shortage()
    }

    /// Returns the size of the largest file that the store could hold.
    #[boxed]
    pub async fn room_bytes(&self) -> Result<u64, VelodError> {
        Ok(self.sample().await?.room_bytes)
    }

    async fn sample(&self) -> Result<Sample, VelodError> {
        let last = *self.sample.lock();
        if let Some(sample) = last.filter(|sample| sample.at.elapsed() < ROOM_TTL) {
            return Ok(sample);
        }
        let status = self.velod.status().await?;
        let at = Instant::now();
        let from_peers = status.counters.iter().find(|(name, _)| name == "stored_bytes_total");
        let arrived_bytes = from_peers.map_or(0, |(_, bytes)| *bytes) + self.metrics.origin_read_bytes.get();
        let arrived_at =
            last.filter(|last| last.arrived_bytes == arrived_bytes).map_or(at, |last| last.arrived_at);
        Ok(*self.sample.lock().insert(Sample {
            at,
            room_bytes: status.room_bytes(),
            arrived_bytes,
            arrived_at,
        }))
    }
}

/// One reader's part of the budget.
pub struct Lease {
    budget: Arc<Budget>,
    number: u64,
}

impl Lease {
    /// Records that the reader is in this file, and returns its room.
    #[boxed]
    pub async fn read(&self, file: BlobId, file_bytes: u64) -> Result<Room, VelodError> {
        let store_bytes = self.budget.room_bytes().await?;
        let (share_bytes, unread) = {
            let mut readers = self.budget.readers.lock();
            let reader = readers.get(self.number);
            reader.active_at = Some(Instant::now());
            let earlier = reader.file.replace((file, file_bytes > store_bytes));
            let is_new = earlier.is_none_or(|(earlier, _)| earlier != file);
            let others = readers.by_number.iter().filter(|(number, _)| is_new && **number != self.number);
            let unread = HashSet::<BlobId>::from_iter(others.flat_map(|(_, reader)| reader.unread.clone()));
            (readers.share_bytes(store_bytes), unread)
        };
        // The new file must evict what was read, and not what a slower reader is going to read.
        if !unread.is_empty() {
            self.budget.velod.touch(unread.into_iter().collect()).await?;
        }
        Ok(Room { store_bytes, share_bytes })
    }

    /// Records the blobs that the reader is about to read. One that needs no transfer leaves its share to the others.
    pub fn expect(&self, unread: Vec<BlobId>, needs_transfer: bool) {
        let mut readers = self.budget.readers.lock();
        let reader = readers.get(self.number);
        reader.unread = unread;
        reader.active_at = reader.active_at.filter(|_| needs_transfer);
    }

    /// Whether the reader may start a transfer.
    pub fn has_turn(&self) -> bool {
        self.budget.readers.lock().has_turn(self.number)
    }

    /// Records that the reader has got its bytes.
    pub fn end_shortage(&self) {
        self.budget.readers.lock().get(self.number).shortage = None;
    }

    /// Records that a transfer has lacked room for `needed_bytes`. The reader tries again when it [has its
    /// turn](Self::has_turn).
    ///
    /// # Errors
    /// The time for which the reader has waited, if more waiting is useless.
    #[boxed]
    pub async fn note_shortage(&self, needed_bytes: u64) -> Result<(), Duration> {
        let sample = self.budget.sample().await.ok();
        let now = Instant::now();
        let mut readers = self.budget.readers.lock();
        let file = readers.get(self.number).file.map(|(file, _)| file);
        readers.abandoned.retain(|(_, shortage)| now - shortage.tried_at < STALL_TIME);
        let earlier =
            readers.abandoned.iter().find(|(other, _)| Some(*other) == file).map(|(_, shortage)| *shortage);
        let reader = readers.get(self.number);
        let since = reader.shortage.take().or(earlier).map_or(now, |shortage| shortage.since);
        let may_end = |sample: Sample| {
            needed_bytes <= sample.room_bytes
                && now - since.max(sample.arrived_at) < WAIT_LIMITS[0]
                && now - since < WAIT_LIMITS[1]
        };
        if !sample.is_some_and(may_end) {
            return Err(now - since);
        }
        (reader.shortage, reader.active_at) = (Some(Shortage { since, tried_at: now }), Some(now));
        Ok(())
    }

    /// Like [`Self::note_shortage`], and then waits for the reader's turn.
    #[boxed]
    pub async fn wait_for_room(&self, needed_bytes: u64) -> Result<(), Duration> {
        self.note_shortage(needed_bytes).await?;
        while !self.has_turn() {
            tokio::time::sleep(RETRY_INTERVAL / 4).await;
            self.budget.readers.lock().get(self.number).active_at = Some(Instant::now());
        }
        Ok(())
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut readers = self.budget.readers.lock();
        if let Some(Reader { file: Some((file, _)), shortage: Some(shortage), .. }) =
            readers.by_number.remove(&self.number)
        {
            readers.abandoned.push((file, Shortage { tried_at: Instant::now(), ..shortage }));
        }
    }
}

/// Returns the error for a store that is still full after a wait.
pub fn still_full(reason: impl std::fmt::Display, waited: Duration) -> VelodError {
    let message = match waited.as_secs() {
        0 => reason.to_string(),
        seconds => format!("{reason} (the read has waited {seconds} s for room)"),
    };
    VelodError::Refused(velo_socket::Error { code: velo_socket::ErrorCode::Full, message })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns readers that are in these files, of which 9 is larger than the store.
    fn readers(files: &[u8]) -> Readers {
        let mut readers = Readers::default();
        for (number, file) in (0..).zip(files) {
            let file = Some((BlobId::of(&[*file]), *file == 9));
            *readers.get(number) = Reader { file, active_at: Some(Instant::now()), ..Reader::default() };
        }
        readers
    }

    #[tokio::test(start_paused = true)]
    async fn readers_divide_the_store_unless_they_share_pieces_or_have_stalled() {
        for (files, expected) in [(&[1, 1, 1][..], 60), (&[1, 1, 2], 30), (&[9, 9, 9], 20)] {
            assert_eq!(readers(files).share_bytes(60), expected);
        }
        let mut readers = readers(&[1, 2]);
        tokio::time::advance(STALL_TIME).await;
        readers.get(0).active_at = Some(Instant::now());
        assert_eq!(readers.share_bytes(60), 60);
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_wait_ends_first_unless_that_reader_has_stalled() {
        let mut readers = readers(&[1, 2, 3, 1]);
        for number in [2, 1, 3] {
            readers.get(number).shortage = Some(Shortage { since: Instant::now(), tried_at: Instant::now() });
            tokio::time::advance(RETRY_INTERVAL).await;
        }
        assert_eq!([0, 1, 2, 3].map(|number| readers.has_turn(number)), [true, false, true, true]);
        assert_eq!(readers.share_bytes(60), 0);
        readers.get(2).active_at = None;
        assert!(readers.has_turn(1));
    }
}
