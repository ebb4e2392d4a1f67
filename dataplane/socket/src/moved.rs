//! Separates the bytes that a job has transferred from those that were already local.

use crate::JobStatus;

/// Counts the transferred bytes of one job. [`JobStatus::done_bytes`] includes content that was already
/// local, so it would overstate the rate of an update.
#[derive(Debug, Clone, Copy, Default)]
pub struct TransferCounter {
    total: u64,
    done: u64,
    received: u64,
    already_local: u64,
}

impl TransferCounter {
    /// Updates the counts from the job's latest status.
    pub fn update(&mut self, status: &JobStatus) {
        self.record(status.total_bytes, status.done_bytes, status.received_bytes);
    }

    /// Completed bytes that no peer sent were either already local, or came from a cache or an origin. They
    /// count as already local if peers sent data in the same interval, or if the total grew by that amount.
    fn record(&mut self, total: u64, done: u64, received: u64) {
        let from_peers = received.saturating_sub(self.received);
        let not_from_peers = done.saturating_sub(self.done).saturating_sub(from_peers);
        let newly_local = if from_peers > 0 {
            not_from_peers
        } else {
            not_from_peers.min(total.saturating_sub(self.total))
        };
        let already_local = (self.already_local + newly_local).min(done);
        *self = Self { total, done, received, already_local };
    }

    /// Returns the bytes transferred so far.
    pub fn done_bytes(&self) -> u64 {
        self.done - self.already_local
    }

    /// Returns the total bytes to transfer.
    pub fn total_bytes(&self) -> u64 {
        self.total.saturating_sub(self.already_local)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counts_after(statuses: &[(u64, u64, u64)]) -> (u64, u64) {
        let mut counter = TransferCounter::default();
        statuses.iter().for_each(|&(total, done, received)| counter.record(total, done, received));
        (counter.done_bytes(), counter.total_bytes())
    }

    #[test]
    fn an_update_counts_only_the_new_part() {
        assert_eq!(counts_after(&[(1000, 910, 10)]), (10, 100));
        assert_eq!(counts_after(&[(0, 0, 0), (1, 1, 1), (1001, 901, 1), (1001, 951, 51)]), (51, 101));
        assert_eq!(
            counts_after(&[(1000, 0, 0), (1000, 410, 10), (1000, 920, 20)]),
            (20, 100),
            "local content discovered after the start"
        );
    }

    #[test]
    fn bytes_from_an_origin_count() {
        assert_eq!(counts_after(&[(1000, 0, 0), (1000, 400, 0)]), (400, 1000));
    }

    #[test]
    fn lost_content_counts_as_transferred_again() {
        assert_eq!(counts_after(&[(1000, 900, 0), (1000, 0, 0), (1000, 50, 50)]), (50, 1000));
    }
}
