//! Separates the bytes that a job has transferred from those that were already local.

use crate::JobStatus;

/// Follows one job. [`JobStatus::done_bytes`] includes content that was already here, so a rate computed from
/// it is too high for an update.
#[derive(Debug, Clone, Copy, Default)]
pub struct TransferCounter {
    total: u64,
    done: u64,
    received: u64,
    present: u64,
}

impl TransferCounter {
    /// Takes the job's next status.
    pub fn update(&mut self, status: &JobStatus) {
        self.count(status.total_bytes, status.done_bytes, status.received_bytes);
    }

    /// Bytes that are done and that no peer sent were either present or came from a cache or an origin. They
    /// count as present if peers are sending, or if they are done as soon as the job learns of them.
    fn count(&mut self, total: u64, done: u64, received: u64) {
        let sent = received.saturating_sub(self.received);
        let unsent = done.saturating_sub(self.done).saturating_sub(sent);
        let found = if sent > 0 { unsent } else { unsent.min(total.saturating_sub(self.total)) };
        let present = (self.present + found).min(done);
        *self = Self { total, done, received, present };
    }

    /// The bytes that the job has moved.
    pub fn done_bytes(&self) -> u64 {
        self.done - self.present
    }

    /// The bytes that the job has to move in all.
    pub fn total_bytes(&self) -> u64 {
        self.total.saturating_sub(self.present)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(statuses: &[(u64, u64, u64)]) -> (u64, u64) {
        let mut moved = TransferCounter::default();
        statuses.iter().for_each(|&(total, done, received)| moved.count(total, done, received));
        (moved.done_bytes(), moved.total_bytes())
    }

    #[test]
    fn an_update_counts_only_the_new_part() {
        assert_eq!(after(&[(1000, 910, 10)]), (10, 100));
        assert_eq!(after(&[(0, 0, 0), (1, 1, 1), (1001, 901, 1), (1001, 951, 51)]), (51, 101));
        assert_eq!(after(&[(1000, 0, 0), (1000, 410, 10), (1000, 920, 20)]), (20, 100), "found later");
    }

    #[test]
    fn bytes_from_an_origin_count() {
        assert_eq!(after(&[(1000, 0, 0), (1000, 400, 0)]), (400, 1000));
    }

    #[test]
    fn lost_content_is_moved_again() {
        assert_eq!(after(&[(1000, 900, 0), (1000, 0, 0), (1000, 50, 50)]), (50, 1000));
    }
}
