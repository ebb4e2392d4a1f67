//! Decides whether a suspicion may end with the member's death.
//!
//! In SWIM a suspected member must hear the rumour and spread its refutation in time. A congested network loses either,
//! and an overloaded process misses the refutation. So a suspicion is dropped if the member has answered this node
//! meanwhile, or if this node was overloaded. The next failed probe starts another.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use velo_object::NodeId;

/// The time for which a member is suspected.
pub(super) const SUSPICION_TIME: Duration = Duration::from_secs(4);
/// A later timer shows that this process is overloaded or was paused. It is half the time for a probe.
const MAX_LATENESS: Duration = Duration::from_millis(200);
/// The time for which this node's overload excuses a silent member, so that overloaded nodes still notice deaths.
const MAX_EXCUSE: Duration = Duration::from_secs(15);
/// Time after which an excuse that was not needed again is forgotten.
const EXCUSE_LIFETIME: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Evidence {
    replied_at: HashMap<NodeId, Instant>,
    /// The first suspicion of each member that overload has excused since its last reply.
    excused_at: HashMap<NodeId, Instant>,
    late_at: Option<Instant>,
}

impl Evidence {
    pub(super) fn record_reply(&mut self, now: Instant, node: NodeId) {
        self.replied_at.insert(node, now);
        self.excused_at.remove(&node);
    }

    pub(super) fn record_timer(&mut self, now: Instant, due: Instant) {
        if now.saturating_duration_since(due) > MAX_LATENESS {
            self.late_at = Some(now);
        }
    }

    /// Whether a member has replied during the suspicion that ends at `due`.
    pub(super) fn has_replied(&self, node: &NodeId, due: Instant) -> bool {
        self.replied_at.get(node).is_some_and(|at| *at + SUSPICION_TIME >= due)
    }

    /// Ends a suspicion. Returns whether the member counts as dead.
    pub(super) fn convicts(&mut self, node: NodeId, due: Instant) -> bool {
        let was_overloaded = self.late_at.is_some_and(|at| at + SUSPICION_TIME >= due);
        !self.has_replied(&node, due)
            && (!was_overloaded || *self.excused_at.entry(node).or_insert(due) + MAX_EXCUSE <= due)
    }

    /// Forgets what no suspicion needs any more.
    pub(super) fn prune(&mut self, now: Instant) {
        self.replied_at.retain(|_, at| *at + SUSPICION_TIME >= now);
        self.excused_at.retain(|_, at| *at + EXCUSE_LIFETIME >= now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reply_acquits_and_overload_excuses_for_a_limited_time() {
        let start = Instant::now();
        let node = NodeId::from_bytes([1; 32]);
        let mut evidence = Evidence::default();
        let at = |seconds| start + Duration::from_secs(seconds);
        evidence.record_reply(at(1), node);
        assert!(!evidence.convicts(node, at(4)) && evidence.convicts(node, at(6)));
        let convictions = [10, 20, 25].map(|due| {
            evidence.record_timer(at(due - 1), at(due - 2));
            evidence.convicts(node, at(due))
        });
        assert_eq!(convictions, [false, false, true]);
    }
}
