//! Recently coded pieces, so that a piece that goes to several peers is coded once. The oldest leave first.
//!
//! The cache is a ring of slots that reuse their buffers. No call waits for another thread: a slot that is
//! being replaced counts as a miss.

use std::fs::File;
use std::hash::{BuildHasher as _, RandomState};
use std::os::unix::fs::MetadataExt as _;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::BytesMut;
use parking_lot::RwLock;
use velo_fabric::Bytes;
use velo_object::{BlobId, PIECE_BYTES};
use velo_simd::Codec;

/// Entries expire, so that an idle node returns the memory.
const MAX_AGE: Duration = Duration::from_secs(30);
/// A lookup scans one word for each slot.
const MAX_SLOTS: u64 = 1024;

/// A range of a blob in one state of its file, so that damage is not served after its repair.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PieceKey {
    blob: BlobId,
    start: u64,
    pub(super) len: u32,
    inode: (u64, u64),
    changed_at: Option<(i64, i64)>,
}

impl PieceKey {
    /// Returns `None` if the file's metadata is unreadable. `foreign` marks a file outside the store.
    pub(crate) fn new((blob, start): (BlobId, u64), len: u32, file: &File, foreign: bool) -> Option<Self> {
        let metadata = file.metadata().ok()?;
        // A file that is still being received changes with every piece, but its verified pieces do not. The
        // commit makes it read-only.
        let is_complete = foreign || metadata.permissions().readonly();
        let changed_at = is_complete.then(|| (metadata.ctime(), metadata.ctime_nsec()));
        Some(Self { blob, start, len, inode: (metadata.dev(), metadata.ino()), changed_at })
    }
}

struct Entry {
    key: PieceKey,
    codec: Codec,
    coded: Bytes,
    /// The remainder of the buffer of `coded`, through which it is reclaimed.
    spare: BytesMut,
    added_at: Instant,
}

pub(super) struct CodedCache {
    hasher: RandomState,
    /// The hash of each slot's key. It is only a hint.
    hashes: Box<[AtomicU64]>,
    slots: Box<[RwLock<Option<Entry>>]>,
    next_slot: AtomicUsize,
}

impl CodedCache {
    pub(super) fn new(capacity_bytes: u64) -> Self {
        let slots = 0..(capacity_bytes / PIECE_BYTES).clamp(1, MAX_SLOTS);
        Self {
            hasher: RandomState::new(),
            hashes: slots.clone().map(|_| AtomicU64::new(0)).collect(),
            slots: slots.map(|_| RwLock::default()).collect(),
            next_slot: AtomicUsize::new(0),
        }
    }

    pub(super) fn get(&self, key: &PieceKey) -> Option<(Codec, Bytes)> {
        let hash = self.hasher.hash_one(key);
        let mut candidates =
            self.hashes.iter().zip(&self.slots).filter(|(other, _)| other.load(Relaxed) == hash);
        candidates.find_map(|(_, slot)| {
            slot.try_read()?
                .as_ref()
                .filter(|entry| entry.key == *key)
                .map(|entry| (entry.codec, entry.coded.clone()))
        })
    }

    /// Copies a piece over the oldest one. Allocates only if that slot is empty or still in use.
    pub(super) fn insert(&self, now: Instant, key: PieceKey, codec: Codec, coded: &[u8]) -> Bytes {
        let mut indexes = (0..2).map(|_| self.next_slot.fetch_add(1, Relaxed) % self.slots.len());
        let Some((index, mut slot)) = indexes.find_map(|index| Some((index, self.slots[index].try_write()?)))
        else {
            return Bytes::copy_from_slice(coded);
        };
        let mut spare = slot.take().map(|entry| entry.spare).unwrap_or_default();
        if !spare.try_reclaim(PIECE_BYTES as usize) {
            spare = BytesMut::with_capacity(PIECE_BYTES as usize);
        }
        spare.extend_from_slice(coded);
        let coded = spare.split().freeze();
        *slot = Some(Entry { key, codec, coded: coded.clone(), spare, added_at: now });
        self.hashes[index].store(self.hasher.hash_one(key), Relaxed);
        coded
    }

    /// Frees expired entries, and returns the size of the others.
    pub(super) fn expire(&self, now: Instant) -> u64 {
        let remaining_bytes = |slot: &RwLock<Option<Entry>>| {
            let is_expired = |entry: &Entry| now - entry.added_at >= MAX_AGE;
            if is_expired(slot.try_read()?.as_ref()?) {
                slot.try_write()?.take_if(|entry| is_expired(entry));
            }
            Some(slot.try_read()?.as_ref()?.coded.len() as u64)
        };
        self.slots.iter().filter_map(remaining_bytes).sum()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_leave_by_size_and_by_age() {
        let file = tempfile::tempfile().expect("a file");
        let key = |start| PieceKey::new((BlobId::of(b""), start), 9, &file, false).expect("metadata");
        let cache = CodedCache::new(2 * PIECE_BYTES);
        let now = Instant::now();
        let insert = |start| cache.insert(now, key(start), Codec::Lz4, &[start as u8; 5]);
        let first_address = insert(0).as_ptr();
        let being_sent = insert(1);
        assert_eq!(insert(2).as_ptr(), first_address, "the buffer is reused");
        assert_eq!([0, 1, 2].map(|start| cache.get(&key(start)).is_some()), [false, true, true]);
        assert!(*insert(3) == [3; 5] && *being_sent == [1; 5]);
        assert_eq!(cache.expire(now), 10);
        assert_eq!((cache.expire(now + MAX_AGE), cache.get(&key(2))), (0, None));
    }
}
