//! Event queue of a simulation, ordered by virtual time and then by insertion.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::time::Duration;

struct Due<E> {
    at: Duration,
    number: u64,
    event: E,
}

impl<E> PartialEq for Due<E> {
    fn eq(&self, other: &Self) -> bool {
        self.number == other.number
    }
}
impl<E> Eq for Due<E> {}
impl<E> PartialOrd for Due<E> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}
impl<E> Ord for Due<E> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (self.at, self.number).cmp(&(other.at, other.number))
    }
}

/// The virtual clock and the pending events.
pub struct Queue<E> {
    now: Duration,
    number: u64,
    due: BinaryHeap<Reverse<Due<E>>>,
}

impl<E> Default for Queue<E> {
    fn default() -> Self {
        Self { now: Duration::ZERO, number: 0, due: BinaryHeap::new() }
    }
}

impl<E> Queue<E> {
    /// Virtual time.
    pub fn now(&self) -> Duration {
        self.now
    }

    /// Number of scheduled events.
    pub fn pending(&self) -> usize {
        self.due.len()
    }

    /// Schedules an event after a delay.
    pub fn push(&mut self, after: Duration, event: E) {
        self.push_at(self.now + after, event);
    }

    /// Schedules an event at a time, or now if that time has passed.
    pub fn push_at(&mut self, at: Duration, event: E) {
        self.number += 1;
        self.due.push(Reverse(Due { at: at.max(self.now), number: self.number, event }));
    }

    /// Returns the next event up to `end` and advances the clock to it. Without one, advances the clock to
    /// `end`.
    pub fn pop_until(&mut self, end: Duration) -> Option<E> {
        if self.due.peek().is_none_or(|Reverse(due)| due.at > end) {
            self.now = end;
            return None;
        }
        let Reverse(due) = self.due.pop()?;
        self.now = due.at;
        Some(due.event)
    }
}
