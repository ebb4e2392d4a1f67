//! The engine's end of the two rings to a worker or a verifier.

use std::cmp::Reverse;
use std::collections::VecDeque;

use velo_fabric::ring::{Consumer, Producer};

/// Sends commands `C` and receives events `E`. Sending never blocks, because the other thread may itself be
/// waiting for the engine to drain its events.
pub(super) struct Channel<C, E> {
    commands: Producer<C>,
    /// Commands that did not fit into the ring.
    overflow: VecDeque<C>,
    events: Consumer<E>,
    needs_wake: bool,
}

impl<C, E> Channel<C, E> {
    pub(super) fn new(commands: Producer<C>, events: Consumer<E>) -> Self {
        Self { commands, overflow: VecDeque::new(), events, needs_wake: false }
    }

    /// Queues a command. The other thread wakes at the next [`Self::flush`], or when the channel is dropped.
    pub(super) fn send(&mut self, command: C) {
        self.needs_wake = true;
        if !self.overflow.is_empty() {
            self.overflow.push_back(command);
        } else if let Err(command) = self.commands.push_without_waking(command) {
            self.overflow.push_back(command);
        }
    }

    /// Wakes the other thread, and moves overflowed commands into the ring, as far as they fit.
    pub(super) fn flush(&mut self) {
        if std::mem::take(&mut self.needs_wake) {
            self.commands.waker().wake();
        }
        while let Some(command) = self.overflow.pop_front() {
            if let Err(command) = self.commands.push(command) {
                self.overflow.push_front(command);
                return;
            }
        }
    }

    /// Returns a key that orders channels by their number of queued commands.
    pub(super) fn backlog_key(&self) -> (usize, Reverse<usize>) {
        (self.overflow.len(), Reverse(self.commands.slots()))
    }

    pub(super) fn has_events(&self) -> bool {
        !self.events.is_empty()
    }

    pub(super) fn receive(&mut self, events: &mut Vec<E>, limit: usize) {
        self.events.pop_batch(events, limit);
    }
}
