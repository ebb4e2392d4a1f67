//! A token bucket that limits the grants of all paths of an endpoint to the line rate.

use crate::packet::limits::{LINE_SHARE_PERCENT, PACER_BURST_NS, WIRE_OVERHEAD_BYTES};

/// Fills at the line rate and empties with every grant.
#[derive(Debug)]
pub(super) struct Pacer {
    /// Bytes per second. 0 disables pacing.
    rate: u64,
    burst: i64,
    tokens: i64,
    filled_ns: u64,
}

impl Pacer {
    /// `rate` is the line rate, and `max_packet_bytes` the wire size of the largest packet.
    pub(super) fn new(rate: Option<u64>, max_packet_bytes: usize) -> Self {
        let rate = rate.map_or(0, |rate| (rate / 100).saturating_mul(LINE_SHARE_PERCENT).max(1));
        let burst = (u128::from(rate) * u128::from(PACER_BURST_NS) / 1_000_000_000) as i64;
        let burst = burst.max(2 * max_packet_bytes as i64);
        Self { rate, burst, tokens: 0, filled_ns: 0 }
    }

    /// Returns the wire size of `segments` with a total of `payload` bytes.
    pub(super) fn cost(payload: u64, segments: u64) -> u64 {
        payload + segments * WIRE_OVERHEAD_BYTES
    }

    pub(super) fn refill(&mut self, now: u64) {
        if self.rate == 0 || now <= self.filled_ns {
            return;
        }
        let elapsed = now - self.filled_ns;
        let added = u128::from(elapsed) * u128::from(self.rate) / 1_000_000_000;
        if added == 0 {
            return;
        }
        self.tokens = self.tokens.saturating_add(i64::try_from(added).unwrap_or(i64::MAX)).min(self.burst);
        // Carry fractions of a byte over to the next refill.
        self.filled_ns += (added * 1_000_000_000 / u128::from(self.rate)) as u64;
    }

    /// Bytes that may be granted now.
    pub(super) fn available(&self) -> u64 {
        if self.rate == 0 { u64::MAX } else { self.tokens.max(0) as u64 }
    }

    /// Returns the bytes that one path may grant before the next path is served.
    pub(super) fn quantum(&self) -> u64 {
        if self.rate == 0 { u64::MAX } else { self.burst as u64 / 2 }
    }

    pub(super) fn spend(&mut self, bytes: u64) {
        if self.rate != 0 {
            self.tokens -= bytes as i64;
        }
    }

    /// Returns the time at which half a burst is available.
    pub(super) fn ready_at(&self) -> u64 {
        let missing = (self.burst / 2 - self.tokens).max(0) as u128;
        if self.rate == 0 {
            0
        } else {
            self.filled_ns + (missing * 1_000_000_000 / u128::from(self.rate)) as u64 + 1
        }
    }

    /// Whether half a burst may be granted.
    pub(super) fn is_ready(&self) -> bool {
        self.rate == 0 || self.tokens >= self.burst / 2
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grants_stay_within_the_line_rate() {
        let rate = 1_250_000_000;
        let mut pacer = Pacer::new(Some(rate), 1_500);
        let mut spent = 0;
        let mut now = pacer.ready_at();
        while now < 1_000_000_000 {
            pacer.refill(now);
            assert!(pacer.is_ready());
            let bytes = pacer.available().min(20_000);
            pacer.spend(bytes);
            spent += bytes;
            now = pacer.ready_at().max(now);
        }
        let max = rate / 100 * LINE_SHARE_PERCENT + pacer.burst as u64 + 20_000;
        assert!(spent <= max, "{spent} of {max}");
        assert!(spent >= rate / 100 * (LINE_SHARE_PERCENT - 1), "{spent}");
    }

    #[test]
    fn pacing_is_disabled_without_a_rate() {
        let mut pacer = Pacer::new(None, 1_500);
        pacer.spend(1 << 40);
        assert_eq!((pacer.available(), pacer.is_ready(), pacer.ready_at()), (u64::MAX, true, 0));
    }
}
