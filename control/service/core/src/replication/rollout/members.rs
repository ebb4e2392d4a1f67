//! The members that take part in rollouts.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_object::NodeId;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::RefName;
use velo_peers::replication::Candidate;
use velo_peers::replication::rollout::{MemberState, RolloutRequest, RolloutResponse, Targets};

use super::policies::Policy;
use crate::cluster::Cluster;
use crate::peers::CALL_TIMEOUT;

/// Maximum number of members that one operation calls at a time.
pub(super) const CONCURRENT_REQUESTS: usize = 32;

/// A member of the cluster.
pub struct Member {
    pub node: NodeId,
    pub zone: String,
    pub(crate) is_up: bool,
    /// Whether its release is too old for a session with this node.
    pub is_outdated: bool,
    /// The time of a clean stop, in ms since the Unix epoch.
    left_ms: Option<u64>,
    is_ephemeral: bool,
}

/// A possible target.
#[derive(Debug, PartialEq, Eq)]
struct Eligibility {
    candidate: Candidate,
    /// The time from which a new number of copies cannot count on it.
    left_ms: Option<u64>,
}

/// The possible targets.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Candidates(Vec<Eligibility>);

impl Candidates {
    /// Returns the members among which a policy chooses. One that is away keeps its copies for a while, because it may
    /// only be restarting. One that had left before the policy has none to keep, and neither has a short-lived one.
    pub(super) fn eligible(&self, policy: &Policy) -> Vec<Candidate> {
        let eligible =
            self.0.iter().filter(|Eligibility { candidate, left_ms }| match &policy.placement.targets {
                Targets::All => true,
                Targets::Listed { zones, nodes } => {
                    zones.contains(&candidate.zone) || nodes.contains(&candidate.node)
                }
                Targets::Copies(_) => left_ms.is_none_or(|ms| ms > policy.set_ms),
            });
        eligible.map(|member| member.candidate.clone()).collect()
    }

    /// Returns the targets for one name of a policy.
    pub(super) fn choose(&self, name: &RefName, policy: &Policy) -> Vec<NodeId> {
        policy.placement.targets.choose(name, &self.eligible(policy))
    }
}

pub(super) struct Members {
    pub(super) cluster: Arc<Cluster>,
    repair_after: Duration,
    /// The time at which this node first saw each absent member down.
    down_since: Mutex<HashMap<NodeId, Instant>>,
}

impl Members {
    pub(super) fn new(cluster: Arc<Cluster>, repair_after: Duration) -> Self {
        Self { cluster, repair_after, down_since: Mutex::default() }
    }

    /// Returns the members that are up, or may only be restarting.
    pub(super) fn all(&self) -> Vec<Member> {
        let mut members: Vec<Member> = self
            .cluster
            .roster()
            .iter()
            .map(|entry| Member {
                node: entry.member.node(),
                zone: entry.member.record.zone.clone(),
                is_up: self.cluster.is_active(entry),
                is_outdated: entry.member.record.is_outdated(),
                left_ms: entry.member.record.left.then_some(entry.member.record.version),
                is_ephemeral: entry.member.record.is_ephemeral(),
            })
            .filter(|member| member.is_up || !member.is_ephemeral)
            .collect();
        let (mut down_since, now) = (self.down_since.lock(), Instant::now());
        *down_since = members
            .iter()
            .filter(|member| !member.is_up)
            .map(|member| (member.node, down_since.get(&member.node).copied().unwrap_or(now)))
            .collect();
        members.retain(|member| {
            down_since.get(&member.node).is_none_or(|since| now - *since < self.repair_after)
        });
        members
    }

    /// Returns the possible targets. Free space is ignored, or the targets would change with each version.
    pub(super) fn candidates(&self) -> Candidates {
        let members = self.all().into_iter().filter(|member| self.cluster.takes_content(&member.node));
        let candidate = |Member { node, zone, left_ms, is_ephemeral, .. }| Eligibility {
            candidate: Candidate { node, zone, free_bytes: 0 },
            left_ms: if is_ephemeral { Some(0) } else { left_ms },
        };
        Candidates(members.map(candidate).collect())
    }

    pub(super) async fn query(&self, node: NodeId, name: &RefName) -> Option<MemberState> {
        let request = PeerRequest::Rollout(RolloutRequest::State(name.clone()));
        match self.cluster.peers().request(node, &request, CALL_TIMEOUT).await {
            Ok(PeerResponse::Rollout(RolloutResponse::State(state))) => Some(state),
            result => {
                tracing::debug!(error = ?result.err(), node = %node.short(), "cannot query a rollout");
                None
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use velo_peers::replication::CopyRequirement;
    use velo_peers::replication::rollout::Placement;

    use super::*;

    #[test]
    fn a_member_gets_no_copy_if_it_left_before_the_policy() {
        let node = |number| NodeId::from_bytes([number; 32]);
        let candidate = |(number, left_ms)| Eligibility {
            candidate: Candidate { node: node(number), zone: String::new(), free_bytes: 0 },
            left_ms,
        };
        let candidates = Candidates([(1, None), (2, Some(99)), (3, Some(101))].map(candidate).into());
        let targets = Targets::Copies(CopyRequirement { copies: 3, zones: Default::default() });
        let (names, placement) = ("a".parse().expect("a name"), Placement { targets, ack: 0 });
        let policy = Policy { names, placement, set_ms: 100 };
        let mut chosen = candidates.choose(&"a".parse().expect("a name"), &policy);
        chosen.sort();
        assert_eq!(chosen, [node(1), node(3)]);
    }
}
