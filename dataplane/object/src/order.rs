//! Sorting that compiles to little code.
//!
//! The standard library compiles a large sort for each type and comparison, also for each `collect` into a `BTreeMap` or `BTreeSet`. That takes
//! about a fifth of a second each time. Its sort is up to twice as fast as this one, so lists that can have millions of entries still use it.

use std::cmp::Ordering;

/// Stable sorts in O(n log n), and in O(n) for sorted input.
pub trait Order<T> {
    /// As [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// As [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|one, other| key(one).cmp(&key(other)));
    }

    /// As [`slice::sort`].
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }
}

impl<T> Order<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        sort(self, &mut compare);
    }
}

/// One function for each type of entry, whatever the comparison is.
fn sort<T>(entries: &mut [T], compare: &mut dyn FnMut(&T, &T) -> Ordering) {
    if !entries.is_sorted_by(|one, other| compare(one, other).is_le()) {
        tiny_sort::stable::sort_by(entries, compare);
    }
}

/// Collects into a `BTreeMap` or `BTreeSet` without a sort.
pub trait Gather: Iterator + Sized {
    /// As [`Iterator::collect`].
    fn gather<C: Default + Extend<Self::Item>>(self) -> C {
        let mut all = C::default();
        all.extend(self);
        all
    }
}

impl<I: Iterator> Gather for I {}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn results_are_those_of_the_standard_library(pairs in prop::collection::vec((0..20_u8, any::<u8>()), 0..200)) {
            let (mut ours, mut theirs) = (pairs.clone(), pairs.clone());
            ours.order_by_key(|pair| pair.0);
            theirs.sort_by_key(|pair| pair.0);
            prop_assert_eq!(&ours, &theirs);
            ours.order();
            theirs.sort_unstable();
            prop_assert_eq!(ours, theirs);
            let gathered: BTreeMap<u8, u8> = pairs.iter().copied().gather();
            prop_assert_eq!(gathered, pairs.into_iter().collect::<BTreeMap<u8, u8>>());
        }
    }
}
