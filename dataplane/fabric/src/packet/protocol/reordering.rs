//! Estimates packet reordering, which sets the threshold of loss detection.

use crate::packet::limits::REORDERING_PACKETS;

/// The estimate decays once in this many packets.
const FORGET_PACKETS: u64 = 4_096;

/// The recent reordering distance, in packets.
#[derive(Debug)]
pub(super) struct Reordering {
    latest: u32,
    /// A margin for spurious losses that packet numbers do not explain, because the grants were reordered.
    margin: u32,
    forget_at: u64,
}

impl Default for Reordering {
    fn default() -> Self {
        Self { latest: 0, margin: 0, forget_at: FORGET_PACKETS }
    }
}

impl Reordering {
    /// Records packet `number`. `newest` is the highest number so far.
    pub(super) fn seen(&mut self, number: u64, newest: u64) {
        if number < newest {
            let late = u32::try_from(newest - number).unwrap_or(u32::MAX);
            self.latest = self.latest.max(late).min(*REORDERING_PACKETS.end());
        } else if number >= self.forget_at {
            self.forget_at = number + FORGET_PACKETS;
            self.latest -= self.latest.div_ceil(8);
            self.margin -= self.margin.div_ceil(4);
        }
    }

    /// Records a spurious loss.
    pub(super) fn too_soon(&mut self) {
        self.margin = (self.margin + 1).min(*REORDERING_PACKETS.end());
    }

    /// Returns the number of later packets after which a missing one counts as lost.
    pub(super) fn threshold(&self) -> u32 {
        let (least, most) = (*REORDERING_PACKETS.start(), *REORDERING_PACKETS.end());
        (self.latest + self.latest / 8 + self.margin).clamp(least, most)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_waits_as_long_as_packets_are_late_and_forgets() {
        let mut reordering = Reordering::default();
        assert_eq!(reordering.threshold(), 3);
        reordering.seen(100, 164);
        assert_eq!(reordering.threshold(), 72);
        for number in 165..40 * FORGET_PACKETS {
            reordering.seen(number, number);
        }
        assert_eq!(reordering.threshold(), 3);
        reordering.seen(1, u64::MAX);
        assert_eq!(reordering.threshold(), *REORDERING_PACKETS.end());
    }
}
