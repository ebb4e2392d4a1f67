//! The window of a background flow, which uses only spare capacity: the goal of LEDBAT (RFC 6817).
//!
//! A short queue already halves the window, because TCP leaves its slow start when the delay rises, and then
//! needs many seconds to claim the link. If the queue stays away, the window soon returns to just below its
//! old size. From there it grows slowly, so that a flow that is alone is rarely halved.

/// The rate in bytes per second down to which a flow yields. Pieces must arrive before their reads time out.
pub(super) const MIN_RATE: u64 = 512 << 10;
/// Rounds without growth after a reduction, in which another flow can take the capacity.
const HOLD_ROUNDS: u32 = 4;
/// Rounds without a queue after which the other flows are assumed to have ended.
const SLOW_ROUNDS: u32 = 64;

/// The state of a background flow.
#[derive(Debug, Default)]
pub(super) struct Background {
    /// The window up to which growth is fast.
    threshold: u64,
}

impl Background {
    /// Returns the window after a queue was seen.
    pub(super) fn reduce(&mut self, window: u64) -> u64 {
        self.threshold = window / 8 * 7;
        window / 2
    }

    /// Returns the growth of the window in the given round since the last reduction.
    pub(super) fn growth(&self, window: u64, round: u32) -> u64 {
        match round {
            ..=HOLD_ROUNDS => 0,
            _ if window < self.threshold => (window / 4).min(self.threshold - window),
            SLOW_ROUNDS.. => window / 16,
            _ => window / 256,
        }
    }
}
