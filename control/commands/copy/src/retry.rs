//! Repeats the requests to a node on another host while it is unreachable.

use std::time::{Duration, Instant};

use velo_api::client::ClientError;
use velo_context::interrupt::Interrupt;
use velo_pacing::Backoff;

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
        // The node reports `not_found` while no member has the content, and `conflict` after a lost response.
        let is_transient = matches!(
            error.downcast_ref().and_then(ClientError::code),
            Some("unreachable" | "unavailable" | "timed_out" | "limit" | "not_found" | "conflict")
        );
        if !is_transient || self.first_failure.get_or_insert_with(Instant::now).elapsed() >= self.timeout {
            return Err(error);
        }
        self.interrupt.sleep(self.backoff.next_delay());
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
