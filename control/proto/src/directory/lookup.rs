//! Which index holders to ask about some ids: one after the other, or all at once.

use std::collections::{BTreeMap, VecDeque};

use velo_object::NodeId;

use crate::directory::Key;

/// A search that goes on.
#[derive(Debug, Default)]
pub struct Lookup {
    unasked: BTreeMap<Key, VecDeque<NodeId>>,
}

impl Lookup {
    /// For these ids, each with its index holders, the nearest first.
    pub fn new(ids: impl IntoIterator<Item = (Key, Vec<NodeId>)>) -> Self {
        Self { unasked: ids.into_iter().map(|(key, holders)| (key, holders.into())).collect() }
    }

    /// The next index holder of each id that is still wanted (`all` of them), and what to ask it about. Nobody is left where this is empty.
    pub fn next(&mut self, wanted: impl Fn(Key) -> bool, all: bool) -> BTreeMap<NodeId, Vec<Key>> {
        let mut questions: BTreeMap<NodeId, Vec<Key>> = BTreeMap::new();
        for (key, unasked) in &mut self.unasked {
            let most = if all { unasked.len() } else { usize::from(wanted(*key)).min(unasked.len()) };
            for node in unasked.drain(..most) {
                questions.entry(node).or_default().push(*key);
            }
        }
        questions
    }
}

#[cfg(test)]
mod tests {
    use velo_object::BlobId;

    use super::*;

    #[test]
    fn the_nearest_are_asked_first_and_each_once() {
        let node = |n| NodeId::from_bytes([n; 32]);
        let (x, y) = (Key::of(&BlobId::of(b"x")), Key::of(&BlobId::of(b"y")));
        let ids = || [(x, vec![node(1), node(2)]), (y, vec![node(1), node(3)])];
        let mut lookup = Lookup::new(ids());
        let first = lookup.next(|_| true, false);
        assert!(first.keys().eq([&node(1)]) && first[&node(1)].len() == 2);
        assert_eq!(lookup.next(|key| key == y, false), BTreeMap::from([(node(3), vec![y])]));
        assert_eq!(lookup.next(|_| true, false), BTreeMap::from([(node(2), vec![x])]));
        assert!(lookup.next(|_| true, true).is_empty());
        assert_eq!(Lookup::new(ids()).next(|_| false, true).len(), 3);
    }
}
