//! The engine's connection to the verifier threads.

use std::sync::Arc;

use super::channel::Channel;
use crate::verify::{Check, Report, Written};

pub(super) struct Verifiers {
    channels: Vec<Channel<Check, Report>>,
    written: Arc<Written>,
    /// Number of checks without a verdict, including those submitted by workers.
    pending: usize,
}

impl Verifiers {
    pub(super) fn new(channels: Vec<Channel<Check, Report>>, written: Arc<Written>) -> Self {
        Self { channels, written, pending: 0 }
    }

    /// Sends a check to the verifier with the shortest queue.
    pub(super) fn submit(&mut self, check: Check) {
        if let Some(channel) = self.channels.iter_mut().min_by_key(|channel| channel.backlog_key()) {
            channel.send(check);
            self.pending += 1;
        }
    }

    /// Counts a piece that a worker has passed to a verifier.
    pub(super) fn check_started(&mut self) {
        self.pending += 1;
    }

    pub(super) fn check_finished(&mut self) {
        self.pending = self.pending.saturating_sub(1);
    }

    pub(super) fn pending(&self) -> usize {
        self.pending
    }

    /// Returns the mean number of unfinished checks of a verifier.
    pub(super) fn backlog(&self) -> usize {
        self.pending / self.channels.len().max(1)
    }

    pub(super) fn has_verdicts(&self) -> bool {
        self.channels.iter().any(Channel::has_events) || !self.written.reports.is_empty()
    }

    /// Takes up to `limit` verdicts from each verifier, and from the devices.
    pub(super) fn take_verdicts(&mut self, limit: usize) -> Vec<Report> {
        let mut verdicts: Vec<_> = std::iter::from_fn(|| self.written.reports.pop()).take(limit).collect();
        self.channels.iter_mut().for_each(|channel| channel.receive(&mut verdicts, limit));
        verdicts
    }

    pub(super) fn flush(&mut self) {
        self.channels.iter_mut().for_each(Channel::flush);
    }

    pub(super) fn stop(&mut self) {
        self.channels.iter_mut().for_each(|channel| channel.send(Check::Stop));
        self.flush();
    }
}
