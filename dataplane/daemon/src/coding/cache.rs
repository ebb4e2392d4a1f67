//! Recently coded pieces, so that a piece that goes to several peers is coded once. The oldest leave first.

use std::collections::{HashMap, VecDeque};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use velo_fabric::{Bytes, ReadKind};
use velo_object::BlobId;
use velo_simd::Codec;

/// Entries expire, so that an idle node returns the memory.
const MAX_AGE: Duration = Duration::from_secs(30);
/// Memory of an entry without its piece.
const ENTRY_BYTES: u64 = 512;

/// A range of a blob in one state of its file, so that damage is not served after its repair.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct PieceKey {
    blob: BlobId,
    start: u64,
    pub(super) len: u32,
    is_bare_lz4: bool,
    inode: (u64, u64),
    changed_at: Option<(i64, i64)>,
}

impl PieceKey {
    /// Returns `None` if the file's metadata is unreadable. `foreign` marks a file outside the store.
    pub(crate) fn new(
        (blob, start): (BlobId, u64),
        len: u32,
        read_kind: ReadKind,
        file: &File,
        foreign: bool,
    ) -> Option<Self> {
        let metadata = file.metadata().ok()?;
        // A file that is still being received changes with every piece, but its verified pieces do not. The
        // commit makes it read-only.
        let is_complete = foreign || metadata.permissions().readonly();
        let changed_at = is_complete.then(|| (metadata.ctime(), metadata.ctime_nsec()));
        let is_bare_lz4 = read_kind == ReadKind::Compressed;
        Some(Self { blob, start, len, is_bare_lz4, inode: (metadata.dev(), metadata.ino()), changed_at })
    }
}

/// A coded piece, or `None` for an incompressible one. It is filled outside the cache's lock.
pub(super) type Slot = Arc<OnceLock<Option<(Codec, Bytes)>>>;

#[derive(Default)]
pub(super) struct CodedCache {
    capacity_bytes: u64,
    bytes: u64,
    /// Each slot with the memory that is charged for it.
    slots: HashMap<PieceKey, (Slot, u64)>,
    oldest_first: VecDeque<(Instant, PieceKey)>,
}

impl CodedCache {
    pub(super) fn new(capacity_bytes: u64) -> Self {
        Self { capacity_bytes, ..Self::default() }
    }

    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn get(&self, key: &PieceKey) -> Option<(Codec, Bytes)> {
        self.slots.get(key)?.0.get()?.clone()
    }

    /// Returns the slot of a piece. The caller that fills it must call [`Self::charge`].
    pub(super) fn slot(&mut self, now: Instant, key: PieceKey) -> Slot {
        let entry = self.slots.entry(key).or_insert_with(|| {
            self.oldest_first.push_back((now, key));
            (Slot::default(), 0)
        });
        entry.0.clone()
    }

    pub(super) fn charge(&mut self, now: Instant, key: &PieceKey, coded_bytes: u64) {
        if let Some((_, bytes)) = self.slots.get_mut(key) {
            *bytes += ENTRY_BYTES + coded_bytes;
            self.bytes += ENTRY_BYTES + coded_bytes;
        }
        self.evict(now);
    }

    /// Removes entries that have expired or exceed the capacity.
    pub(super) fn evict(&mut self, now: Instant) {
        while let Some((added_at, key)) = self.oldest_first.front()
            && (self.bytes > self.capacity_bytes || now - *added_at >= MAX_AGE)
        {
            self.bytes -= self.slots.remove(key).map_or(0, |(_, bytes)| bytes);
            self.oldest_first.pop_front();
        }
        if self.slots.is_empty() {
            *self = Self::new(self.capacity_bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_leave_by_size_and_by_age() {
        let file = tempfile::tempfile().expect("a file");
        let key = |start| {
            PieceKey::new((BlobId::of(b""), start), 9, ReadKind::CodedFast, &file, false).expect("metadata")
        };
        let (mut cache, now) = (CodedCache::new(25_000), Instant::now());
        for start in 0..3 {
            cache.slot(now, key(start)).get_or_init(|| Some((Codec::Lz4, Bytes::new())));
            cache.charge(now, &key(start), 10_000);
        }
        assert_eq!([0, 1, 2].map(|start| cache.get(&key(start)).is_some()), [false, true, true]);
        cache.evict(now + MAX_AGE);
        assert_eq!((cache.bytes(), cache.get(&key(2))), (0, None));
    }
}
