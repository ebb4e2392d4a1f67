//! A set of piece indexes that finds its next member quickly, also in sparse sets. Up to 64 pieces fit into
//! one word; larger sets have two levels of summaries.

use crate::work;

/// A set over `0..len`.
#[derive(Debug, Clone)]
pub(crate) enum Bits {
    Small { len: u8, word: u64 },
    Big(Box<Big>),
}

#[derive(Debug, Clone)]
pub(crate) struct Big {
    len: u64,
    count: u64,
    /// Level 0 has a bit for each index. A bit of level `k + 1` is set if the corresponding word of level `k`
    /// is not zero.
    levels: [Vec<u64>; 3],
}

/// Number of words scanned per branch.
const BLOCK_WORDS: usize = 16;

const fn low_mask(bits: u64) -> u64 {
    if bits >= 64 { u64::MAX } else { (1 << bits) - 1 }
}

impl Bits {
    pub(crate) fn new(len: u64) -> Self {
        Self::from_words(len, &[])
    }

    #[cfg(test)]
    pub(crate) fn full(len: u64) -> Self {
        Self::from_words(len, &vec![u64::MAX; len.div_ceil(64) as usize])
    }

    /// Bits past `len` are cut off; missing words are zero.
    pub(crate) fn from_words(len: u64, words: &[u64]) -> Self {
        if len <= 64 {
            return Self::Small { len: len as u8, word: words.first().copied().unwrap_or(0) & low_mask(len) };
        }
        let mut level0 = vec![0; len.div_ceil(64) as usize];
        let used = words.len().min(level0.len());
        level0[..used].copy_from_slice(&words[..used]);
        if !len.is_multiple_of(64) {
            *level0.last_mut().expect("more than 64 bits") &= low_mask(len % 64);
        }
        let summary = |lower_level: &[u64]| -> Vec<u64> {
            let group = |words: &[u64]| {
                work::step();
                words
                    .iter()
                    .enumerate()
                    .fold(0, |sum, (position, &word)| sum | u64::from(word != 0) << position)
            };
            lower_level.chunks(64).map(group).collect()
        };
        let count = level0.iter().map(|word| u64::from(word.count_ones())).sum();
        let level1 = summary(&level0);
        let level2 = summary(&level1);
        Self::Big(Box::new(Big { len, count, levels: [level0, level1, level2] }))
    }

    pub(crate) fn len(&self) -> u64 {
        match self {
            Self::Small { len, .. } => u64::from(*len),
            Self::Big(big) => big.len,
        }
    }

    pub(crate) fn count(&self) -> u64 {
        match self {
            Self::Small { word, .. } => u64::from(word.count_ones()),
            Self::Big(big) => big.count,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count() == 0
    }

    pub(crate) fn is_full(&self) -> bool {
        self.count() == self.len()
    }

    pub(crate) fn words(&self) -> &[u64] {
        work::step();
        match self {
            Self::Small { word, .. } => std::slice::from_ref(word),
            Self::Big(big) => &big.levels[0],
        }
    }

    /// Words of memory beyond the struct itself.
    pub(crate) fn heap_words(&self) -> usize {
        match self {
            Self::Small { .. } => 0,
            Self::Big(big) => big.levels.iter().map(Vec::len).sum(),
        }
    }

    pub(crate) fn contains(&self, index: u64) -> bool {
        index < self.len() && self.words()[(index / 64) as usize] >> (index % 64) & 1 == 1
    }

    /// Returns false if `index` was present already or is out of range.
    pub(crate) fn insert(&mut self, index: u64) -> bool {
        if index >= self.len() || self.contains(index) {
            return false;
        }
        match self {
            Self::Small { word, .. } => *word |= 1 << index,
            Self::Big(big) => {
                big.count += 1;
                let mut position = index;
                for level in &mut big.levels {
                    level[(position / 64) as usize] |= 1 << (position % 64);
                    position /= 64;
                }
            }
        }
        true
    }

    /// Returns false if `index` was absent.
    pub(crate) fn remove(&mut self, index: u64) -> bool {
        if !self.contains(index) {
            return false;
        }
        match self {
            Self::Small { word, .. } => *word &= !(1 << index),
            Self::Big(big) => {
                big.count -= 1;
                let mut position = index;
                for level in &mut big.levels {
                    let word = &mut level[(position / 64) as usize];
                    *word &= !(1 << (position % 64));
                    if *word != 0 {
                        break;
                    }
                    position /= 64;
                }
            }
        }
        true
    }

    /// The first member at or after `from`.
    pub(crate) fn next(&self, from: u64) -> Option<u64> {
        if from >= self.len() {
            return None;
        }
        match self {
            Self::Small { word, .. } => {
                let rest = word >> from;
                (rest != 0).then(|| from + u64::from(rest.trailing_zeros()))
            }
            Self::Big(big) => big.next(from),
        }
    }

    /// Returns the first member at or after `from`, wrapping around at the end.
    pub(crate) fn next_wrapping(&self, from: u64) -> Option<u64> {
        self.next(from).or_else(|| self.next(0))
    }

    /// The first index at or after `from` that is in this set and in `other`, and not in `excluded`.
    pub(crate) fn next_common(&self, other: &Self, excluded: Option<&Self>, from: u64) -> Option<u64> {
        let excluded = excluded.map_or(&[][..], Self::words);
        let common_word = |word_index: usize| {
            self.words()[word_index]
                & other.words()[word_index]
                & !excluded.get(word_index).copied().unwrap_or(0)
        };
        let begin = (from / 64) as usize;
        let end = self.words().len().min(other.words().len());
        let first_index =
            |word_index: usize, word: u64| word_index as u64 * 64 + u64::from(word.trailing_zeros());
        if begin >= end {
            return None;
        }
        let first = common_word(begin) & u64::MAX << (from % 64);
        if first != 0 {
            return Some(first_index(begin, first));
        }
        // Most blocks have no match, so test a whole block with a single branch first.
        let own_words = &self.words()[..end];
        let other_words = &other.words()[..end];
        let mut from = begin + 1;
        while from < end {
            work::step();
            let to = (from + BLOCK_WORDS).min(end);
            let any =
                own_words[from..to].iter().zip(&other_words[from..to]).fold(0, |sum, (a, b)| sum | a & b);
            if any != 0
                && let Some(word_index) = (from..to).find(|&word_index| common_word(word_index) != 0)
            {
                return Some(first_index(word_index, common_word(word_index)));
            }
            from = to;
        }
        None
    }

    /// Returns the intersection.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let words: Vec<u64> = self.words().iter().zip(other.words()).map(|(a, b)| a & b).collect();
        Self::from_words(self.len(), &words)
    }
}

impl Big {
    fn next(&self, from: u64) -> Option<u64> {
        // Climb until a word has a bit at or after the position, then descend to the lowest bit below it.
        let mut position = from;
        let mut level = 0;
        loop {
            work::step();
            let word =
                self.levels[level].get((position / 64) as usize).copied().unwrap_or(0) >> (position % 64);
            if word != 0 {
                position += u64::from(word.trailing_zeros());
                break;
            }
            position = position / 64 + 1;
            if level == 2 {
                // Scan the top level linearly. Each of its words covers 2^18 indexes.
                let top = &self.levels[2];
                let start = position as usize;
                let offset = top.get(start..)?.iter().position(|&word| word != 0)?;
                position = (start + offset) as u64 * 64 + u64::from(top[start + offset].trailing_zeros());
                break;
            }
            level += 1;
        }
        while level > 0 {
            level -= 1;
            position = position * 64 + u64::from(self.levels[level][position as usize].trailing_zeros());
        }
        Some(position)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeSet;

    proptest! {
        #[test]
        fn behaves_as_a_set(len in prop_oneof![1u64..200, 1u64..20_000, 500_000u64..600_000],
                            ops in prop::collection::vec((any::<u64>(), any::<bool>()), 0..200)) {
            let mut bits = Bits::new(len);
            let mut model = BTreeSet::new();
            for (index, insert) in ops {
                let index = index % len;
                if insert {
                    prop_assert_eq!(bits.insert(index), model.insert(index));
                } else {
                    let index = model.range(index..).next().copied().unwrap_or(index);
                    prop_assert_eq!(bits.remove(index), model.remove(&index));
                }
                let from = index.wrapping_mul(31) % (len + 1);
                prop_assert_eq!(bits.next(from), model.range(from..).next().copied());
                prop_assert_eq!(bits.count(), model.len() as u64);
            }
            let same = Bits::from_words(len, bits.words());
            prop_assert_eq!(same.next(0), bits.next(0));
            prop_assert_eq!(same.intersection(&bits).count(), bits.count());
            prop_assert!(Bits::full(len).is_full() && !Bits::full(len).contains(len));
        }

        #[test]
        fn next_common_matches_a_linear_search(
            len in 1u64..5000,
            sets in prop::collection::vec(prop::collection::vec(0u64..5000, 0..200), 3),
            from in 0u64..5100,
        ) {
            let of = |at: usize| {
                let mut bits = Bits::new(len);
                sets[at].iter().for_each(|&index| { bits.insert(index); });
                bits
            };
            let one = of(0);
            let other = of(1);
            let without = of(2);
            let both = |index: &u64| one.contains(*index) && other.contains(*index);
            prop_assert_eq!(one.next_common(&other, None, from), (from..len).find(both));
            let rest = (from..len).find(|index| both(index) && !without.contains(*index));
            prop_assert_eq!(one.next_common(&other, Some(&without), from), rest);
        }
    }
}
