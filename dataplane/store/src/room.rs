//! Making room: cache is evicted for what arrives.

use std::sync::atomic::Ordering::Relaxed;

use velo_object::BlobId;

use crate::StoreError;
use crate::index::FileRecord;
use crate::space::Reservation;
use crate::store::{Inner, Store, lock};

/// The most that eviction frees beyond what is needed now.
const SLACK_BYTES: u64 = 64 << 20;
/// How often room is made for one request. More is hardly ever gained: what is evicted may have other names, and then
/// frees nothing.
const EVICTIONS: usize = 3;

impl Store {
    /// Whether so many bytes would fit after evicting what may be evicted. It waits for nothing.
    pub fn may_fit(&self, bytes: u64) -> bool {
        let space = &self.0.space;
        let free = space.disk_bytes().map_or(0, |(free, _)| free);
        let below_capacity =
            |capacity: u64| bytes <= capacity.saturating_sub(space.pinned_bytes.load(Relaxed));
        bytes <= free + space.unpinned_bytes() && space.capacity_bytes().is_none_or(below_capacity)
    }
}

impl Inner {
    /// Promises room, evicting what may be evicted.
    pub fn reserve(&self, bytes: u64) -> Result<Reservation, StoreError> {
        self.writable()?;
        let _reserving = lock(&self.reserving);
        if bytes > 0 {
            self.make_room(bytes)?;
        }
        Ok(self.space.reserve(bytes))
    }

    fn make_room(&self, bytes: u64) -> Result<(), StoreError> {
        let commit = || self.end_transaction();
        for _ in 0..EVICTIONS {
            let short = self.space.short_of(bytes, &commit)?;
            if short == 0 {
                return Ok(());
            }
            // Nothing is given up for what would not fit anyway.
            if short > self.space.unpinned_bytes() || self.evict(short)? == 0 {
                return Err(self.space.full(bytes));
            }
        }
        match self.space.short_of(bytes, &commit)? {
            0 => Ok(()),
            _ => Err(self.space.full(bytes)),
        }
    }

    /// Makes `bytes` of room, if it can, and a little more: removes what was used longest ago and is neither pinned,
    /// nor being read, nor part of a put. Gives how many bytes that were.
    fn evict(&self, bytes: u64) -> Result<u64, StoreError> {
        // To look at all files for every small blob would be dear.
        let slack = self.space.capacity_bytes().map_or(0, |capacity| (capacity / 128).min(SLACK_BYTES));
        let bytes = bytes + slack;
        let _changing = self.change()?;
        self.learn_unread();
        let used = self.files.used();
        let mut candidates: Vec<(u64, BlobId, FileRecord)> = {
            let pins = lock(&self.pins);
            let files = self.index.files(None, usize::MAX)?;
            let free = files.into_iter().filter(|(id, _)| !pins.protects(id));
            free.map(|(id, record)| (used.get(&id).copied().unwrap_or(record.used), id, record)).collect()
        };
        candidates.sort_unstable_by_key(|(used, id, _)| (*used, *id));
        let mut freed = 0;
        for (_, id, record) in candidates {
            if freed >= bytes {
                break;
            }
            // Read before: in a pack there is much to be read, and all who use a file wait for what comes then.
            let gone = [self.indexed(id, record)?];
            if !self.files.forget_if_idle(&id, || self.index.remove(&gone))? {
                continue;
            }
            freed += self.delete_files(&gone)?;
            self.shared.counts.evicted.fetch_add(1, Relaxed);
            self.shared.counts.evicted_bytes.fetch_add(record.stored_bytes, Relaxed);
        }
        Ok(freed)
    }
}

#[cfg(test)]
mod tests {
    use crate::{Store, StoreError, StoreOptions};

    #[test]
    fn nothing_is_evicted_after_the_store_was_closed() {
        let dir = tempfile::tempdir().expect("a directory");
        let (store, _) = Store::open(StoreOptions::new(dir.path())).expect("opens");
        let cached = store.ingest_sized(&mut &b"cached"[..], 6).expect("room");
        store.close().expect("flushed");
        // Whoever asked for room just before the end comes here only now.
        assert!(matches!(store.0.evict(1 << 20), Err(StoreError::Closed)));
        assert!(store.has(&cached.blob).expect("index"));
    }
}
