//! Detects repeated packets by a sliding bit window as in RFC 6479, which moves by whole words without
//! shifting bits.

use crate::packet::limits::REPLAY_WINDOW_PACKETS;

const WORDS: usize = 64;

// The newest word is only partly used, so it does not count towards the window.
const _: () = assert!((WORDS as u64 - 1) * 64 == REPLAY_WINDOW_PACKETS);
const _: () = assert!(WORDS.is_power_of_two());

/// Accepts each number once, unless it is [`REPLAY_WINDOW_PACKETS`] or more behind the highest.
pub(super) struct ReplayWindow {
    newest: u64,
    seen: [u64; WORDS],
}

impl Default for ReplayWindow {
    fn default() -> Self {
        // No packet has number 0.
        let mut seen = [0; WORDS];
        seen[0] = 1;
        Self { newest: 0, seen }
    }
}

impl ReplayWindow {
    /// The highest number so far.
    pub(super) fn newest(&self) -> u64 {
        self.newest
    }

    /// Records `number` and returns whether it is new.
    pub(super) fn accept(&mut self, number: u64) -> bool {
        let word = number / 64;
        let newest_word = self.newest / 64;
        if number > self.newest {
            // Clear the words that the window advances over.
            let steps = (word - newest_word).min(WORDS as u64);
            for step in 1..=steps {
                self.seen[(newest_word + step) as usize % WORDS] = 0;
            }
            self.newest = number;
        } else if self.newest - number >= REPLAY_WINDOW_PACKETS {
            return false;
        }
        let word = &mut self.seen[word as usize % WORDS];
        let bit = 1 << (number % 64);
        let is_new = *word & bit == 0;
        *word |= bit;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn duplicate_and_old_numbers_are_rejected() {
        let mut replay = ReplayWindow::default();
        assert!(!replay.accept(0));
        assert!(replay.accept(1) && !replay.accept(1));
        assert!(replay.accept(REPLAY_WINDOW_PACKETS + 1));
        assert!(!replay.accept(1), "it is out of the window");
        assert!(replay.accept(2) && !replay.accept(2));
        assert!(replay.accept(u64::MAX) && !replay.accept(u64::MAX));
        assert!(replay.accept(u64::MAX - REPLAY_WINDOW_PACKETS + 1));
        assert!(!replay.accept(u64::MAX - REPLAY_WINDOW_PACKETS));
        assert_eq!(replay.newest(), u64::MAX);
    }

    proptest! {
        #[test]
        fn the_window_matches_a_reference_set(steps in prop::collection::vec((any::<bool>(), 0..6_000u64, 0..6_000u64), 1..400)) {
            let mut replay = ReplayWindow::default();
            let mut seen = HashSet::from([0]);
            let mut newest = 0u64;
            for (ahead, near, far) in steps {
                let number = if ahead { newest + near % 100 * (far % 100) } else { newest.saturating_sub(far) };
                newest = newest.max(number);
                let expected = newest - number < REPLAY_WINDOW_PACKETS && seen.insert(number);
                prop_assert_eq!(replay.accept(number), expected);
                prop_assert_eq!(replay.newest(), newest);
            }
        }
    }
}
