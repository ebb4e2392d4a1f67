//! An LRU cache with a fixed capacity.

use std::borrow::Borrow;
use std::hash::Hash;

use lru::LruCache;

/// Holds at most `CAPACITY` entries, and allocates on demand.
#[derive(Debug)]
pub struct BoundedCache<K: Hash + Eq, V, const CAPACITY: usize>(LruCache<K, V>);

impl<K: Hash + Eq, V, const CAPACITY: usize> Default for BoundedCache<K, V, CAPACITY> {
    fn default() -> Self {
        Self(LruCache::unbounded())
    }
}

impl<K: Hash + Eq, V, const CAPACITY: usize> BoundedCache<K, V, CAPACITY> {
    /// Returns an entry, and marks it as recently used.
    pub fn get<Q: Hash + Eq + ?Sized>(&mut self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.0.get(key)
    }

    /// Adds an entry, and evicts another if the cache is full.
    pub fn insert(&mut self, key: K, value: V) {
        self.0.put(key, value);
        if self.0.len() > CAPACITY {
            self.0.pop_lru();
        }
    }

    /// Removes an entry.
    pub fn remove<Q: Hash + Eq + ?Sized>(&mut self, key: &Q)
    where
        K: Borrow<Q>,
    {
        self.0.pop(key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn evicts_the_least_recently_used_entry() {
        let mut table = BoundedCache::<u8, (), 3>::default();
        for key in [7, 8, 9, 1, 2] {
            table.insert(key, ());
            assert!(table.get(&7).is_some());
        }
        table.insert(2, ());
        assert_eq!([8, 9, 1, 2].map(|key| table.get(&key).is_some()), [false, false, true, true]);
        table.remove(&1);
        assert!(table.get(&1).is_none());
    }
}
