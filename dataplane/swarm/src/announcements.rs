//! Decides which subscribers hear of this node's new pieces, and when.
//!
//! A node passes each piece on about once, so a message to every neighbour for every piece is mostly wasted. Instead the
//! subscribers take turns, and each message has all pieces that its receiver has not heard of. So the number of messages
//! follows the pieces, whatever the number of neighbours.
//!
//! A piece that is new to the zone goes to all at once, because they would otherwise ask its source too.

use std::collections::VecDeque;

/// The least time between two calls of [`Announcements::send`]. At a high rate it decides the length of a message.
pub const ANNOUNCE_INTERVAL_US: u64 = 20_000;

/// A piece, and whether it is a hole.
pub type NewPiece = (u64, bool);

/// The speed at which subscribers hear of new pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Pace {
    /// The number of messages for each piece.
    pub(crate) fanout: usize,
    /// The longest time between two messages to one subscriber, while there are pieces for it.
    pub(crate) max_delay_us: u64,
}

impl Pace {
    /// Every subscriber hears of every piece at once.
    pub const IMMEDIATE: Self = Self { fanout: 0, max_delay_us: 0 };
    /// The pace of a node that its neighbours keep busy.
    pub(crate) const SUPPLIED: Self = Self { fanout: 2, max_delay_us: 2_000_000 };
    /// The same while the messages compete with the content for the processor.
    pub(crate) const OVERLOADED: Self = Self { fanout: 1, max_delay_us: 4_000_000 };
}

#[derive(Debug)]
struct Subscriber<K> {
    key: K,
    /// The number of pieces of the log that it has heard of.
    told: usize,
    told_us: u64,
}

/// The subscribers of one blob, and the pieces that some of them have not heard of. `K` identifies a subscriber.
#[derive(Debug)]
pub struct Announcements<K> {
    log: Vec<NewPiece>,
    /// The one that has waited longest comes first.
    subscribers: VecDeque<Subscriber<K>>,
    /// The number of pieces since the last call of [`Self::send`].
    fresh: usize,
    has_first_copy: bool,
}

impl<K> Default for Announcements<K> {
    fn default() -> Self {
        Self { log: Vec::new(), subscribers: VecDeque::new(), fresh: 0, has_first_copy: false }
    }
}

impl<K: Copy + Eq> Announcements<K> {
    /// Adds a subscriber, which gets the present have-map from the caller.
    pub fn subscribe(&mut self, key: K) {
        self.unsubscribe(key);
        self.subscribers.push_front(Subscriber { key, told: self.log.len(), told_us: 0 });
    }

    /// Removes a subscriber.
    pub fn unsubscribe(&mut self, key: K) {
        self.subscribers.retain(|subscriber| subscriber.key != key);
    }

    /// Returns the subscribers.
    pub fn subscribers(&self) -> impl ExactSizeIterator<Item = K> {
        self.subscribers.iter().map(|subscriber| subscriber.key)
    }

    /// Adds a piece. A first copy is one that has not come from another puller of this zone.
    pub fn push(&mut self, piece: NewPiece, is_first_copy: bool) {
        self.log.push(piece);
        self.fresh += 1;
        self.has_first_copy |= is_first_copy;
    }

    /// Forgets the pieces.
    pub fn clear(&mut self) {
        self.subscribers.iter_mut().for_each(|subscriber| subscriber.told = 0);
        *self = Self { subscribers: std::mem::take(&mut self.subscribers), ..Self::default() };
    }

    /// Whether some subscriber has not heard of all pieces.
    pub fn is_pending(&self) -> bool {
        !self.log.is_empty()
    }

    /// Passes the due messages to `send`. A subscriber keeps its turn while it `has` the fresh pieces.
    pub fn send(
        &mut self,
        now: u64,
        pace: Pace,
        has: impl Fn(K, u64) -> bool,
        mut send: impl FnMut(K, &[NewPiece]),
    ) {
        let fresh = &self.log[self.log.len() - std::mem::take(&mut self.fresh)..];
        let mut turns = fresh.len() * pace.fanout;
        let is_for_all = std::mem::take(&mut self.has_first_copy) || turns >= self.subscribers.len();
        let mut position = 0;
        for _ in 0..self.subscribers.len() {
            let Subscriber { key, told, told_us } = self.subscribers[position];
            let is_due = is_for_all || now.saturating_sub(told_us) >= pace.max_delay_us;
            let takes_turn = !is_for_all && turns > 0 && fresh.iter().any(|(index, _)| !has(key, *index));
            if told == self.log.len() || !(is_due || takes_turn) {
                position += 1;
                continue;
            }
            turns -= usize::from(takes_turn);
            send(key, &self.log[told..]);
            self.subscribers.remove(position);
            self.subscribers.push_back(Subscriber { key, told: self.log.len(), told_us: now });
        }
        let known = self.subscribers.iter().map(|subscriber| subscriber.told).min().unwrap_or(self.log.len());
        self.log.drain(..known);
        self.subscribers.iter_mut().for_each(|subscriber| subscriber.told -= known);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_subscribers(count: usize) -> Announcements<usize> {
        let mut announcements = Announcements::default();
        (0..count).for_each(|key| announcements.subscribe(key));
        announcements
    }

    #[test]
    fn messages_follow_the_pieces_and_everybody_hears_of_each_once() {
        for count in [8, 32, 100] {
            let mut announcements = with_subscribers(count);
            let mut heard = vec![Vec::new(); count];
            let mut messages = 0;
            for index in 0..1000 {
                announcements.push((index, false), false);
                announcements.send(
                    index,
                    Pace::SUPPLIED,
                    |_, _| false,
                    |key, pieces| {
                        heard[key].extend_from_slice(pieces);
                        messages += 1;
                    },
                );
            }
            assert_eq!(messages, 1000 * Pace::SUPPLIED.fanout);
            let later = 1000 + Pace::SUPPLIED.max_delay_us;
            announcements.send(
                later,
                Pace::SUPPLIED,
                |_, _| true,
                |key, pieces| heard[key].extend_from_slice(pieces),
            );
            assert!(heard.iter().all(|pieces| pieces.iter().map(|piece| piece.0).eq(0..1000)));
            assert!(!announcements.is_pending());
        }
    }

    #[test]
    fn only_a_first_copy_goes_to_those_that_have_it() {
        for (is_first_copy, expected) in [(false, 1), (true, 32)] {
            let mut announcements = with_subscribers(32);
            let mut told = Vec::new();
            announcements.push((7, false), is_first_copy);
            announcements.send(1, Pace::SUPPLIED, |key, _| key != 20, |key, _| told.push(key));
            assert!(told.len() == expected && told.contains(&20), "{told:?}");
        }
    }
}
