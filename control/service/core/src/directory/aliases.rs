//! The aliases of this node's blobs, which the directory announces like ids. The build cache makes and stores them.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use velo_object::BlobId;
use velo_peers::builds::{Alias, MAX_INLINE_BYTES};
use velo_peers::directory::Key;
use velo_socket::BlobStat;

/// A blob of a listing, and whether it is small enough to travel in the response for an alias.
pub(super) type Listed = (BlobId, bool);

pub(super) fn listed(blob: BlobId, stat: &BlobStat) -> Listed {
    (blob, stat.size_bytes.is_some_and(|size| size <= MAX_INLINE_BYTES))
}

/// The blob of each alias, with the order of their use.
#[derive(Default)]
pub struct Aliases {
    entries: BTreeMap<Alias, (BlobId, u64)>,
    /// The number of uses so far.
    clock: u64,
    /// The number of writes that are about to store the blob of an alias.
    writes: HashMap<Alias, usize>,
    /// The changes that are not stored yet.
    added: BTreeSet<Alias>,
    removed: BTreeSet<Alias>,
}

impl Aliases {
    /// Returns the number of aliases.
    pub fn count(&self) -> usize {
        self.entries.len()
    }

    /// Returns the blob of an alias, and notes the use.
    pub fn get(&mut self, alias: Alias) -> Option<BlobId> {
        let (blob, used) = self.entries.get_mut(&alias)?;
        self.clock += 1;
        *used = self.clock;
        Some(*blob)
    }

    /// Adds an alias that is already stored.
    pub fn restore(&mut self, alias: Alias, blob: BlobId) {
        self.entries.insert(alias, (blob, 0));
    }

    /// Sets an alias.
    pub fn insert(&mut self, alias: Alias, blob: BlobId) {
        self.clock += 1;
        self.entries.insert(alias, (blob, self.clock));
        self.removed.remove(&alias);
        self.added.insert(alias);
    }

    /// Lets an alias survive the listings that lack its blob, until [`Self::end_write`].
    pub fn begin_write(&mut self, alias: Alias) {
        *self.writes.entry(alias).or_default() += 1;
    }

    /// Undoes one [`Self::begin_write`]. Only listings that begin later can remove the alias.
    pub fn end_write(&mut self, alias: Alias) {
        if let Some(count @ 2..) = self.writes.remove(&alias) {
            self.writes.insert(alias, count - 1);
        }
        self.get(alias);
    }

    /// Removes an alias.
    pub fn remove(&mut self, alias: Alias) {
        if self.entries.remove(&alias).is_some() {
            self.added.remove(&alias);
            self.removed.insert(alias);
        }
    }

    /// Takes up to `max` additions that are not stored yet.
    pub fn take_added(&mut self, max: usize) -> Vec<(Alias, BlobId)> {
        let aliases = std::iter::from_fn(|| self.added.pop_first()).take(max);
        aliases.map(|alias| (alias, self.entries[&alias].0)).collect()
    }

    /// Takes up to `max` removals that are not stored yet.
    pub fn take_removed(&mut self, max: usize) -> Vec<Alias> {
        std::iter::from_fn(|| self.removed.pop_first()).take(max).collect()
    }

    /// Removes all but the `count` most recently used aliases. Returns the blobs that have no alias any more.
    pub fn keep_newest(&mut self, count: usize) -> Vec<BlobId> {
        let mut by_use = Vec::from_iter(self.entries.iter().map(|(alias, (_, used))| (*used, *alias)));
        by_use.sort_unstable();
        by_use.truncate(by_use.len().saturating_sub(count));
        let mut blobs: HashSet<BlobId> = by_use.iter().map(|(_, alias)| self.entries[alias].0).collect();
        by_use.into_iter().for_each(|(_, alias)| self.remove(alias));
        self.entries.values().for_each(|(blob, _)| _ = blobs.remove(blob));
        blobs.into_iter().collect()
    }

    pub(super) fn clock(&self) -> u64 {
        self.clock
    }

    /// Returns the keys to announce for a listing of the store, which began at the time `started` of the clock. Removes the
    /// aliases whose blobs are gone. A small blob is announced only by its aliases, so that an entry takes one key of the index.
    pub(super) fn keys(&mut self, mut blobs: Vec<Listed>, started: u64) -> Vec<Key> {
        blobs.sort_unstable();
        let mut is_hidden = vec![false; blobs.len()];
        let mut lost = Vec::new();
        for (alias, (blob, used)) in &self.entries {
            match blobs.binary_search_by_key(blob, |(blob, _)| *blob) {
                Ok(index) => is_hidden[index] = blobs[index].1,
                Err(_) if *used <= started && !self.writes.contains_key(alias) => lost.push(*alias),
                Err(_) => {}
            }
        }
        lost.into_iter().for_each(|alias| self.remove(alias));
        let shown = blobs.iter().zip(is_hidden).filter(|(_, is_hidden)| !is_hidden);
        shown
            .map(|((blob, _), _)| Key::of(blob))
            .chain(self.entries.keys().map(|alias| alias.key()))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn aliases_end_with_their_blobs_or_by_age() {
        let [small, large, lost, new] =
            ["small", "large", "lost", "new"].map(|text| (Alias::of(text), BlobId::of(text.as_bytes())));
        let mut aliases = Aliases::default();
        [small, large, lost].into_iter().for_each(|(alias, blob)| aliases.insert(alias, blob));
        let started = aliases.clock();
        aliases.insert(new.0, new.1);
        let keys = BTreeSet::from_iter(aliases.keys(vec![(small.1, true), (large.1, false)], started));
        assert_eq!(keys, [small.0.key(), large.0.key(), Key::of(&large.1), new.0.key()].into());
        assert_eq!((aliases.take_added(9).len(), aliases.take_removed(9)), (3, vec![lost.0]));

        aliases.insert(lost.0, new.1);
        aliases.get(small.0);
        assert_eq!(aliases.keep_newest(2), [large.1], "a remaining alias has the other blob");
        assert_eq!([small, new].map(|(alias, _)| aliases.get(alias)), [Some(small.1), None]);
    }

    #[test]
    fn an_alias_survives_the_listings_that_begin_before_its_blob_is_stored() {
        let mut aliases = Aliases::default();
        let alias = Alias::of("copy");
        aliases.begin_write(alias);
        aliases.insert(alias, BlobId::of(b"copy"));
        let started = aliases.clock();
        assert_eq!(aliases.keys(Vec::new(), started), [alias.key()]);
        aliases.end_write(alias);
        assert_eq!(aliases.keys(Vec::new(), started), [alias.key()]);
        assert_eq!(aliases.keys(Vec::new(), aliases.clock()), [], "the write has failed");
    }
}
