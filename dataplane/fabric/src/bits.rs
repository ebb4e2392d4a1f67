//! Bit masks, which the protocols use as sets of slots.

/// Returns the indices of the set bits of `mask`, lowest first.
pub(crate) fn set_bits(mut mask: u64) -> impl Iterator<Item = usize> {
    std::iter::from_fn(move || {
        let index = (mask != 0).then(|| mask.trailing_zeros() as usize)?;
        mask &= mask - 1;
        Some(index)
    })
}

/// A set of slots below [`Self::CAPACITY`]. Operations visit only the words that have members, so that a path
/// with few reads does not pay for the capacity.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SlotSet {
    words: [u64; u8::BITS as usize],
    /// A bit for each word that is not 0.
    occupied: u8,
}

impl SlotSet {
    pub(crate) const CAPACITY: usize = (u8::BITS * u64::BITS) as usize;

    pub(crate) fn is_empty(&self) -> bool {
        self.occupied == 0
    }

    pub(crate) fn len(&self) -> usize {
        set_bits(self.occupied.into()).map(|word| self.words[word].count_ones() as usize).sum()
    }

    pub(crate) fn contains(&self, slot: usize) -> bool {
        self.words[slot / 64] >> (slot % 64) & 1 == 1
    }

    pub(crate) fn insert(&mut self, slot: usize) {
        self.words[slot / 64] |= 1 << (slot % 64);
        self.occupied |= 1 << (slot / 64);
    }

    pub(crate) fn remove(&mut self, slot: usize) {
        self.words[slot / 64] &= !(1 << (slot % 64));
        if self.words[slot / 64] == 0 {
            self.occupied &= !(1 << (slot / 64));
        }
    }

    pub(crate) fn set(&mut self, slot: usize, is_member: bool) {
        if is_member { self.insert(slot) } else { self.remove(slot) }
    }

    pub(crate) fn pop_first(&mut self) -> Option<usize> {
        let word = self.occupied.trailing_zeros() as usize;
        let slot = word * 64 + self.words.get(word)?.trailing_zeros() as usize;
        self.remove(slot);
        Some(slot)
    }

    /// Returns the lowest slot that is not a member.
    pub(crate) fn first_absent(&self) -> Option<usize> {
        let word = self.words.iter().position(|word| *word != u64::MAX)?;
        Some(word * 64 + self.words[word].trailing_ones() as usize)
    }

    /// Iterates over a copy of the set, lowest slot first.
    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> + use<> {
        let mut rest = *self;
        std::iter::from_fn(move || rest.pop_first())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_slot_set_matches_a_reference_set(
            filled in 0..=SlotSet::CAPACITY,
            steps in prop::collection::vec((0..SlotSet::CAPACITY, any::<bool>()), 1..20),
        ) {
            let mut set = SlotSet::default();
            let mut model = BTreeSet::from_iter(0..filled);
            (0..filled).for_each(|slot| set.insert(slot));
            for (slot, is_member) in steps {
                set.set(slot, is_member);
                if is_member { model.insert(slot) } else { model.remove(&slot) };
                prop_assert!(set.iter().eq(model.iter().copied()));
                prop_assert_eq!((set.len(), set.is_empty()), (model.len(), model.is_empty()));
                prop_assert_eq!(set.contains(slot), is_member);
                prop_assert_eq!(set.first_absent(), (0..SlotSet::CAPACITY).find(|slot| !model.contains(slot)));
            }
        }
    }
}
