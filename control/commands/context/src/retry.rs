//! Repeats the requests to a node on another host while it is unreachable or overloaded.

use std::time::{Duration, Instant};

use velo_api::client::ClientError;
use velo_pacing::Backoff;

use crate::interrupt::Interrupt;

/// The least time for which an overloaded server is asked again.
const BUSY_TIMEOUT: Duration = Duration::from_mins(10);

/// The failures in a row of one transfer.
pub struct Retry<'a> {
    interrupt: &'a Interrupt,
    timeout: Duration,
    backoff: Backoff,
    first_failure: Option<Instant>,
}

impl<'a> Retry<'a> {
    /// Allows failures for `timeout`.
    pub fn new(interrupt: &'a Interrupt, timeout: Duration) -> Self {
        let backoff = Backoff::new(Duration::from_millis(100), Duration::from_secs(3));
        Self { interrupt, timeout, backoff, first_failure: None }
    }

    /// Records that the transfer has advanced.
    pub fn reset(&mut self) {
        self.first_failure = None;
        self.backoff.reset();
    }

    /// Waits before the next attempt. Returns the error if another attempt is pointless.
    pub fn after(&mut self, error: anyhow::Error) -> anyhow::Result<()> {
        self.interrupt.check()?;
        let (timeout, pause) = match error.downcast_ref::<ClientError>().map(|error| (error, error.code())) {
            Some((ClientError::Busy(_, pause), _)) => (self.timeout.max(BUSY_TIMEOUT), *pause),
            Some((ClientError::NodeLost(_), _)) => return Err(error),
            // The node reports `not_found` while no member has the content, and `conflict` after a lost response.
            Some((
                _,
                Some("unreachable" | "unavailable" | "timed_out" | "limit" | "not_found" | "conflict"),
            )) => (self.timeout, Duration::ZERO),
            _ => return Err(error),
        };
        if self.first_failure.get_or_insert_with(Instant::now).elapsed().saturating_add(pause) >= timeout {
            return Err(error);
        }
        self.interrupt.sleep(pause + self.backoff.next_delay());
        self.interrupt.check()
    }

    /// Repeats an attempt until it succeeds.
    pub fn run<T>(mut self, mut attempt: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<T> {
        loop {
            match attempt() {
                Err(error) => self.after(error)?,
                result => return result,
            }
        }
    }
}
