//! LRU cache of pieces that peers request repeatedly. The page cache also holds them, but competes with
//! everything else on the host, and its pages are copied for each peer that does not use plain TCP.
//!
//! The cache is off unless `store.hot_memory` is set. It is ordinary memory: RDMA copies a piece into
//! registered memory for each read.

use std::fs::File;
use std::num::NonZeroUsize;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use lru::LruCache;
use parking_lot::Mutex;
use velo_fabric::Bytes;
use velo_object::BlobId;

use crate::metrics::{Metrics, add};

/// Maximum number of entries, including pieces that were requested only once.
const MAX_ENTRIES: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");

/// A blob and the offset of the piece in it.
type PiecePosition = (BlobId, u64);

/// Includes the inode, because a damaged file is replaced by a new one.
type CacheKey = (PiecePosition, u64);

#[derive(Debug)]
pub(crate) struct PieceCache {
    /// 0 disables the cache.
    capacity_bytes: u64,
    metrics: Arc<Metrics>,
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    /// `None` marks a piece that was requested only once.
    pieces: LruCache<CacheKey, Option<Bytes>>,
    bytes: u64,
}

impl PieceCache {
    pub(crate) fn new(capacity_bytes: u64, metrics: Arc<Metrics>) -> Self {
        let max_entries = if capacity_bytes == 0 { NonZeroUsize::MIN } else { MAX_ENTRIES };
        let state = State { pieces: LruCache::new(max_entries), bytes: 0 };
        Self { capacity_bytes, metrics, state: Mutex::new(state) }
    }

    /// Returns a piece from memory, loading it on its second request. `None` means that the caller reads the
    /// file.
    pub(crate) fn get(
        &self,
        key: PiecePosition,
        file: &File,
        offset_bytes: u64,
        len: usize,
    ) -> Option<Bytes> {
        if len as u64 > self.capacity_bytes {
            return None;
        }
        let key = (key, file.metadata().ok()?.ino());
        let counters = &self.metrics.counters;
        let entry = self.state.lock().pieces.get(&key).cloned();
        if let Some(piece) = entry.iter().flatten().find(|piece| piece.len() >= len) {
            add(&counters.hot_hits_total, 1);
            return Some(piece.slice(..len));
        }
        add(&counters.hot_misses_total, 1);
        let piece = match entry {
            None => None,
            Some(_) => {
                let mut piece = vec![0; len];
                // On failure the caller reads the file itself and reports the error.
                file.read_exact_at(&mut piece, offset_bytes).ok()?;
                Some(Bytes::from(piece))
            }
        };
        self.insert(key, piece.clone());
        piece
    }

    fn insert(&self, key: CacheKey, piece: Option<Bytes>) {
        let bytes = |piece: Option<Bytes>| piece.map_or(0, |piece| piece.len() as u64);
        let mut state = self.state.lock();
        state.bytes += bytes(piece.clone());
        let replaced = state.pieces.push(key, piece);
        state.bytes -= replaced.map_or(0, |(_, piece)| bytes(piece));
        while state.bytes > self.capacity_bytes
            && let Some((_, piece)) = state.pieces.pop_lru()
        {
            state.bytes -= bytes(piece);
        }
        self.metrics.gauges.hot_bytes.store(state.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_piece_is_cached_from_its_second_request_until_evicted() {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&(0..100).collect::<Vec<u8>>()).expect("written");
        let metrics = Arc::new(Metrics::default());
        let cache = PieceCache::new(25, Arc::clone(&metrics));
        let counts = || {
            let counters = &metrics.counters;
            let gauges = &metrics.gauges;
            [&counters.hot_hits_total, &counters.hot_misses_total, &gauges.hot_bytes]
                .map(|count| count.load(Ordering::Relaxed))
        };
        let blob = BlobId::of(b"x");
        let get = |start: u64, len| cache.get((blob, start), &file, start, len);
        assert_eq!(get(0, 10), None, "the first request is not cached");
        assert_eq!(get(0, 10).as_deref(), Some(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9][..]));
        assert_eq!(counts(), [0, 2, 10]);
        assert_eq!(get(0, 3).as_deref(), Some(&[0, 1, 2][..]));
        assert_eq!(get(0, 12).map(|piece| piece.len()), Some(12), "a longer read reloads the piece");
        assert_eq!(counts(), [1, 3, 12]);
        for start in [20, 20, 40, 40] {
            get(start, 10);
        }
        assert_eq!(counts(), [1, 7, 20], "the oldest piece is evicted");
        assert_eq!(get(20, 10).map(|piece| piece[0]), Some(20));
        assert_eq!(counts(), [2, 7, 20]);
        assert_eq!(get(0, 26), None, "the piece exceeds the capacity");
        assert_eq!(get(95, 10), None);
        assert_eq!(get(95, 10), None, "the range exceeds the file");
    }
}
