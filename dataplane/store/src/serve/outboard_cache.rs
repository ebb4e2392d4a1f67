//! An LRU cache of encoded outboards. Validating one from disk costs a hash per piece, and peers request a
//! long outboard in many parts.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::BlobId;

use crate::StoreError;

/// Maximum total size. A single larger outboard is still cached.
const MAX_BYTES: usize = 16 << 20;

/// The bytes, and the time of their last use.
type Entry = (Arc<[u8]>, u64);

#[derive(Debug, Default)]
struct CacheState {
    /// Keyed by id and size, because a peer that claims a wrong size sends a different outboard.
    entries: HashMap<(BlobId, u64), Entry>,
    bytes: usize,
    clock: u64,
}

#[derive(Debug, Default)]
pub(crate) struct OutboardCache(Mutex<CacheState>);

impl OutboardCache {
    /// Returns the cached outboard, or calls `make`.
    pub fn get_or_insert_with(
        &self,
        id: &BlobId,
        size_bytes: u64,
        make: impl FnOnce() -> Result<Vec<u8>, StoreError>,
    ) -> Result<Arc<[u8]>, StoreError> {
        if let Some(bytes) = self.0.lock().get(&(*id, size_bytes)) {
            return Ok(bytes);
        }
        let bytes: Arc<[u8]> = make()?.into();
        self.0.lock().put((*id, size_bytes), bytes.clone());
        Ok(bytes)
    }
}

impl CacheState {
    fn get(&mut self, key: &(BlobId, u64)) -> Option<Arc<[u8]>> {
        self.clock += 1;
        let (bytes, last_used) = self.entries.get_mut(key)?;
        *last_used = self.clock;
        Some(bytes.clone())
    }

    fn put(&mut self, key: (BlobId, u64), bytes: Arc<[u8]>) {
        self.clock += 1;
        self.bytes += bytes.len();
        if let Some((old, _)) = self.entries.insert(key, (bytes, self.clock)) {
            self.bytes -= old.len();
        }
        while self.bytes > MAX_BYTES && self.entries.len() > 1 {
            let oldest =
                self.entries.iter().min_by_key(|(_, (_, last_used))| *last_used).map(|(key, _)| *key);
            if let Some((old, _)) = oldest.and_then(|key| self.entries.remove(&key)) {
                self.bytes -= old.len();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_outboard_is_evicted() {
        let outboards = OutboardCache::default();
        let is_miss = |n: u8| {
            let mut computed = false;
            let make = || {
                computed = true;
                Ok(vec![n; 7 << 20])
            };
            let bytes = outboards.get_or_insert_with(&BlobId::of(&[n]), 1, make).expect("infallible");
            assert_eq!(bytes[0], n);
            computed
        };
        assert!(is_miss(1) && is_miss(2) && !is_miss(1));
        assert!(is_miss(3), "the third does not fit beside two others");
        assert!(!is_miss(1) && is_miss(2));
    }
}
