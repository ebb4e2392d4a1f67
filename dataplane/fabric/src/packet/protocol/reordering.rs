//! Estimates packet reordering, which sets the threshold of loss detection.

use crate::packet::limits::REORDERING_PACKETS;

/// The estimate decays once in this many packets.
const DECAY_PACKETS: u64 = 4_096;

/// The recent reordering distance, in packets.
#[derive(Debug)]
pub(super) struct Reordering {
    distance: u32,
    /// A margin that grows with spurious losses. It covers reordered grants, which packet numbers do not
    /// reveal.
    margin: u32,
    decay_at: u64,
}

impl Default for Reordering {
    fn default() -> Self {
        Self { distance: 0, margin: 0, decay_at: DECAY_PACKETS }
    }
}

impl Reordering {
    /// Records packet `number`. `newest` is the highest number so far.
    pub(super) fn on_packet(&mut self, number: u64, newest: u64) {
        if number < newest {
            let late = u32::try_from(newest - number).unwrap_or(u32::MAX);
            self.distance = self.distance.max(late).min(*REORDERING_PACKETS.end());
        } else if number >= self.decay_at {
            self.decay_at = number + DECAY_PACKETS;
            self.distance -= self.distance.div_ceil(8);
            self.margin -= self.margin.div_ceil(4);
        }
    }

    /// Records a spurious loss.
    pub(super) fn on_spurious_loss(&mut self) {
        self.margin = (self.margin + 1).min(*REORDERING_PACKETS.end());
    }

    /// Returns the number of later packets after which a missing one counts as lost.
    pub(super) fn threshold(&self) -> u32 {
        let min = *REORDERING_PACKETS.start();
        let max = *REORDERING_PACKETS.end();
        (self.distance + self.distance / 8 + self.margin).clamp(min, max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_threshold_follows_reordering_and_decays() {
        let mut reordering = Reordering::default();
        assert_eq!(reordering.threshold(), 3);
        reordering.on_packet(100, 164);
        assert_eq!(reordering.threshold(), 72);
        for number in 165..40 * DECAY_PACKETS {
            reordering.on_packet(number, number);
        }
        assert_eq!(reordering.threshold(), 3);
        reordering.on_packet(1, u64::MAX);
        assert_eq!(reordering.threshold(), *REORDERING_PACKETS.end());
    }
}
