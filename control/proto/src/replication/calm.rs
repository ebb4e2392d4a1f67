//! Decides how long missing copies are not replaced, because members that are starting or restarting may have them. No I/O and no clock.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use velo_object::NodeId;

/// The wait after the start of this node. By then each member must have been heard of, or have been reported as gone.
pub const STARTING: Duration = Duration::from_secs(90);
/// How long it takes until what a new member has is known everywhere.
const ARRIVING: Duration = Duration::from_secs(30);

/// The members that came and went lately.
#[derive(Debug)]
pub(super) struct Calm {
    /// How long a dead member is waited for. No other wait is longer.
    patience: Duration,
    /// Until then, members that have come may have copies that nobody knows of.
    arrived_at: Instant,
    /// Members that have gone, and until when each is waited for.
    away: BTreeMap<NodeId, Instant>,
    /// The latest of these times.
    at: Instant,
}

impl Calm {
    pub(super) fn new(now: Instant, patience: Duration) -> Self {
        let at = now + STARTING.min(patience);
        Self { patience, arrived_at: at, away: BTreeMap::new(), at }
    }

    /// The living members have changed.
    pub(super) fn handle_change(
        &mut self,
        now: Instant,
        before: &BTreeSet<NodeId>,
        lives: &BTreeSet<NodeId>,
    ) {
        if !lives.is_subset(before) {
            self.arrived_at = self.arrived_at.max(now + ARRIVING.min(self.patience));
        }
        self.away.extend(before.difference(lives).map(|node| (*node, now + self.patience)));
        self.away.retain(|node, until| now < *until && !lives.contains(node));
        self.at = self.away.values().copied().fold(self.arrived_at, Instant::max);
    }

    /// Whether no member is waited for.
    pub(super) fn has_come(&self, now: Instant) -> bool {
        now >= self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_member_is_waited_for_until_it_is_back() {
        let members = |numbers: &[u8]| numbers.iter().map(|n| NodeId::from_bytes([*n; 32])).collect();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut calm = Calm::new(start, Duration::from_secs(300));
        let mut before = BTreeSet::new();
        for (now, lives, ends) in [
            (0, &[1, 2, 3][..], 90),
            (100, &[1, 2], 400),
            (110, &[1], 410),
            (120, &[1, 2], 400),
            (130, &[1, 2, 3], 160),
            // One goes while another one comes.
            (200, &[1, 2, 4], 500),
        ] {
            let lives = members(lives);
            calm.handle_change(at(now), &before, &lives);
            assert!(!calm.has_come(at(ends - 1)) && calm.has_come(at(ends)), "after {now} s");
            before = lives;
        }
    }
}
