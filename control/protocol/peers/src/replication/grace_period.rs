//! The grace period in which missing copies are not replaced, because starting or restarting members may have
//! them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use velo_object::NodeId;

/// The grace period after this node's start if no member is known to be absent. By then, each member's
/// liveness must be known.
pub const STARTUP_GRACE: Duration = Duration::from_secs(90);
/// Time until the content of a new member is known everywhere.
const JOIN_GRACE: Duration = Duration::from_secs(30);

/// The deadlines that follow from recent membership changes.
#[derive(Debug)]
pub(super) struct GracePeriod {
    /// The grace period for a dead member, and the upper limit of all other grace periods.
    repair_delay: Duration,
    /// Deadline for new members to announce their copies.
    join_deadline: Instant,
    /// The deadline of each departed member.
    departed: BTreeMap<NodeId, Instant>,
    /// The latest of these times.
    deadline: Instant,
    started: Instant,
    /// Deadline for members that may have departed before this node started.
    absent_deadline: Instant,
}

impl GracePeriod {
    pub(super) fn new(now: Instant, repair_delay: Duration) -> Self {
        let at = now + STARTUP_GRACE.min(repair_delay);
        Self {
            repair_delay,
            join_deadline: at,
            departed: BTreeMap::new(),
            deadline: at,
            started: now,
            absent_deadline: now,
        }
    }

    /// Handles a change of the live members.
    pub(super) fn handle_change(&mut self, now: Instant, before: &BTreeSet<NodeId>, live: &BTreeSet<NodeId>) {
        if !live.is_subset(before) {
            self.join_deadline = self.join_deadline.max(now + JOIN_GRACE.min(self.repair_delay));
        }
        self.departed.extend(before.difference(live).map(|node| (*node, now + self.repair_delay)));
        self.departed.retain(|node, until| now < *until && !live.contains(node));
        self.deadline = self.departed.values().copied().fold(self.join_deadline, Instant::max);
    }

    /// Sets the minimum downtime of the absent members, or `None` if no member is absent.
    pub(super) fn handle_absent(&mut self, now: Instant, downtime: Option<Duration>) {
        let remaining =
            downtime.map_or(Duration::ZERO, |downtime| self.repair_delay.saturating_sub(downtime));
        // Departures after this node's start are handled by `handle_change`.
        self.absent_deadline = (now + remaining).min(self.started + self.repair_delay);
    }

    /// Returns whether all deadlines have passed.
    pub(super) fn has_elapsed(&self, now: Instant) -> bool {
        now >= self.deadline.max(self.absent_deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grace_period_tracks_each_departed_member() {
        let members = |numbers: &[u8]| numbers.iter().map(|n| NodeId::from_bytes([*n; 32])).collect();
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut grace = GracePeriod::new(start, Duration::from_secs(300));
        let mut before = BTreeSet::new();
        for (now, live, ends) in [
            (0, &[1, 2, 3][..], 90),
            (100, &[1, 2], 400),
            (110, &[1], 410),
            (120, &[1, 2], 400),
            (130, &[1, 2, 3], 160),
            // One member leaves while another joins.
            (200, &[1, 2, 4], 500),
        ] {
            let live = members(live);
            grace.handle_change(at(now), &before, &live);
            assert!(!grace.has_elapsed(at(ends - 1)) && grace.has_elapsed(at(ends)), "after {now} s");
            before = live;
        }
    }

    #[test]
    fn grace_period_covers_departures_before_startup() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut grace = GracePeriod::new(start, Duration::from_secs(3600));
        for (downtime, ends) in [(Some(610), 3000), (Some(0), 3600), (Some(4000), 90), (None, 90)] {
            grace.handle_absent(at(10), downtime.map(Duration::from_secs));
            assert!(!grace.has_elapsed(at(ends - 1)) && grace.has_elapsed(at(ends)), "{downtime:?}");
        }
    }
}
