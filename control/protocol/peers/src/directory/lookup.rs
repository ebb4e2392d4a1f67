//! Chooses the index holders to query for some ids: one after the other, or all at once.

use std::collections::{BTreeMap, VecDeque};

use velo_object::NodeId;

use crate::directory::Key;

/// The index holders that a search has not queried yet.
#[derive(Debug, Default)]
pub struct Lookup {
    remaining: BTreeMap<Key, VecDeque<NodeId>>,
}

impl Lookup {
    /// Creates a lookup from ids and their index holders, nearest first.
    pub fn new(ids: impl IntoIterator<Item = (Key, Vec<NodeId>)>) -> Self {
        Self { remaining: ids.into_iter().map(|(key, holders)| (key, holders.into())).collect() }
    }

    /// Returns the next index holder of each `wanted` id, or `all` remaining ones, with the keys to query.
    /// Empty if none is left.
    pub fn next_requests(&mut self, wanted: impl Fn(Key) -> bool, all: bool) -> BTreeMap<NodeId, Vec<Key>> {
        let mut requests: BTreeMap<NodeId, Vec<Key>> = BTreeMap::new();
        for (key, remaining) in &mut self.remaining {
            let max = if all { remaining.len() } else { usize::from(wanted(*key)).min(remaining.len()) };
            for node in remaining.drain(..max) {
                requests.entry(node).or_default().push(*key);
            }
        }
        requests
    }
}

#[cfg(test)]
mod tests {
    use velo_object::BlobId;

    use super::*;

    #[test]
    fn queries_each_index_holder_once_nearest_first() {
        let node = |n| NodeId::from_bytes([n; 32]);
        let x = Key::of(&BlobId::of(b"x"));
        let y = Key::of(&BlobId::of(b"y"));
        let ids = || [(x, vec![node(1), node(2)]), (y, vec![node(1), node(3)])];
        let mut lookup = Lookup::new(ids());
        let first = lookup.next_requests(|_| true, false);
        assert!(first.keys().eq([&node(1)]) && first[&node(1)].len() == 2);
        assert_eq!(lookup.next_requests(|key| key == y, false), BTreeMap::from([(node(3), vec![y])]));
        assert_eq!(lookup.next_requests(|_| true, false), BTreeMap::from([(node(2), vec![x])]));
        assert!(lookup.next_requests(|_| true, true).is_empty());
        assert_eq!(Lookup::new(ids()).next_requests(|_| false, true).len(), 3);
    }
}
