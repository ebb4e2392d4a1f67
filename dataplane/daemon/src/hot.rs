//! Pieces that peers ask for again and again, in memory: the disk is read for them once. The kernel keeps files in memory, too, but it has to make
//! room for whatever else this host does, and what it keeps is copied for each peer that is not reached by plain TCP.
//!
//! The cache is off unless `store.hot_memory` is set. It is ordinary memory: RDMA copies a piece into
//! registered memory for each loan.

use std::fs::File;
use std::num::NonZeroUsize;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex, PoisonError};

use lru::LruCache;
use velo_fabric::Bytes;
use velo_object::BlobId;

use crate::metrics::{Metrics, add};

/// Pieces that are remembered because they were asked for once.
const REMEMBERED: NonZeroUsize = NonZeroUsize::new(1 << 16).expect("not zero");

/// A blob, and where in it the piece begins.
type PiecePosition = (BlobId, u64);

/// And in which file: one that was damaged is replaced by another.
type CacheKey = (PiecePosition, u64);

/// The pieces that are kept.
#[derive(Debug)]
pub(crate) struct Hot {
    /// 0: none are.
    most_bytes: u64,
    metrics: Arc<Metrics>,
    kept: Mutex<Kept>,
}

#[derive(Debug)]
struct Kept {
    /// The latest first. Without bytes: asked for once.
    pieces: LruCache<CacheKey, Option<Bytes>>,
    bytes: u64,
}

impl Hot {
    /// Keeps as much as this.
    pub(crate) fn new(most_bytes: u64, metrics: Arc<Metrics>) -> Self {
        let remembered = if most_bytes == 0 { NonZeroUsize::MIN } else { REMEMBERED };
        let kept = Kept { pieces: LruCache::new(remembered), bytes: 0 };
        Self { most_bytes, metrics, kept: Mutex::new(kept) }
    }

    /// A piece that lies there in a file: from memory, if it was asked for before. None where the file is to be read as always.
    pub(crate) fn get(
        &self,
        key: PiecePosition,
        file: &File,
        offset_bytes: u64,
        len: usize,
    ) -> Option<Bytes> {
        if len as u64 > self.most_bytes {
            return None;
        }
        let key = (key, file.metadata().ok()?.ino());
        let counters = &self.metrics.counters;
        let before = self.lock().pieces.get(&key).cloned();
        if let Some(piece) = before.iter().flatten().find(|piece| piece.len() >= len) {
            add(&counters.hot_hits_total, 1);
            return Some(piece.slice(..len));
        }
        add(&counters.hot_misses_total, 1);
        let piece = match before {
            None => None,
            Some(_) => {
                let mut piece = vec![0; len];
                // Whoever reads the file as always says what is wrong with it.
                file.read_exact_at(&mut piece, offset_bytes).ok()?;
                Some(Bytes::from(piece))
            }
        };
        self.keep(key, piece.clone());
        piece
    }

    fn keep(&self, key: CacheKey, piece: Option<Bytes>) {
        let bytes = |piece: Option<Bytes>| piece.map_or(0, |piece| piece.len() as u64);
        let mut kept = self.lock();
        kept.bytes += bytes(piece.clone());
        let replaced = kept.pieces.push(key, piece);
        kept.bytes -= replaced.map_or(0, |(_, piece)| bytes(piece));
        while kept.bytes > self.most_bytes
            && let Some((_, piece)) = kept.pieces.pop_lru()
        {
            kept.bytes -= bytes(piece);
        }
        self.metrics.gauges.hot_bytes.store(kept.bytes, Ordering::Relaxed);
    }

    fn lock(&self) -> std::sync::MutexGuard<'_, Kept> {
        self.kept.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn a_piece_that_is_asked_for_again_is_kept_until_others_need_the_room() {
        let mut file = tempfile::tempfile().expect("a file");
        file.write_all(&(0..100).collect::<Vec<u8>>()).expect("written");
        let metrics = Arc::new(Metrics::default());
        let hot = Hot::new(25, Arc::clone(&metrics));
        let counted = || {
            let (counters, gauges) = (&metrics.counters, &metrics.gauges);
            [&counters.hot_hits_total, &counters.hot_misses_total, &gauges.hot_bytes]
                .map(|count| count.load(Ordering::Relaxed))
        };
        let blob = BlobId::of(b"x");
        let get = |start: u64, len| hot.get((blob, start), &file, start, len);
        assert_eq!(get(0, 10), None, "one peer wants it");
        assert_eq!(get(0, 10).as_deref(), Some(&[0, 1, 2, 3, 4, 5, 6, 7, 8, 9][..]));
        assert_eq!(counted(), [0, 2, 10]);
        assert_eq!(get(0, 3).as_deref(), Some(&[0, 1, 2][..]));
        assert_eq!(get(0, 12).map(|piece| piece.len()), Some(12), "more of it than was kept");
        assert_eq!(counted(), [1, 3, 12]);
        for start in [20, 20, 40, 40] {
            get(start, 10);
        }
        assert_eq!(counted(), [1, 7, 20], "the oldest went");
        assert_eq!(get(20, 10).map(|piece| piece[0]), Some(20));
        assert_eq!(counted(), [2, 7, 20]);
        assert_eq!(get(0, 26), None, "larger than the room");
        assert_eq!(get(95, 10), None);
        assert_eq!(get(95, 10), None, "the file ends before");
    }
}
