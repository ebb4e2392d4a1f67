//! Background work of the voters: keeps the preferred members in office, and completes the handovers and
//! proposals that other nodes have abandoned.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use velo_object::NodeId;
use velo_order::Order as _;
use velo_peers::refs::paxos::{MAX_VOTERS, Request, Response, Voters};
use velo_peers::refs::{RefName, RefState};

use crate::exchange::discover_voters;
use crate::handover::hand_over;
use crate::host::{Member, StorageError};
use crate::proposer::{WriteError, repair};
use crate::replica::{Replica, majority};
use crate::selection;

/// Interval between calls of [`Maintenance::tick`].
pub const MAINTENANCE_INTERVAL: Duration = Duration::from_millis(500);
/// Time after which a handover or a proposal counts as abandoned, and the delay after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Time for which voters must be down before the set shrinks. A smaller set survives fewer failures.
const SHRINK_DELAY: Duration = Duration::from_secs(60);
/// Time after which a leaving node starts no further handover.
const RESIGN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of names that one tick repairs.
const MAX_REPAIRS: usize = 64;

/// The state of the background work.
pub struct Maintenance {
    replica: Arc<Replica>,
    /// Members that are not eligible, with their start time. A restart or the end of leaving may make them eligible.
    ineligible: BTreeMap<NodeId, u64>,
    degraded_since: Option<Duration>,
    paused_until: Duration,
}

impl Maintenance {
    /// Creates the state.
    pub fn new(replica: Arc<Replica>) -> Self {
        Self { replica, ineligible: BTreeMap::new(), degraded_since: None, paused_until: Duration::ZERO }
    }

    /// Does the work that is due, except for names that the voters do not order. Returns the states that the
    /// caller should send to all members.
    ///
    /// # Errors
    /// Storage has failed.
    pub async fn tick(
        &mut self,
        is_excluded: impl Fn(&RefName) -> bool,
    ) -> Result<Vec<RefState>, StorageError> {
        let replica = Arc::clone(&self.replica);
        let host = &replica.host;
        let (stopped_for, mut names) = {
            let mut acceptor = replica.acceptor.lock().await;
            acceptor.collect_garbage().await?;
            (acceptor.stopped_for(), acceptor.undecided_for(RETRY_DELAY))
        };
        let mut repaired = Vec::new();
        if host.uptime() < self.paused_until {
            return Ok(repaired);
        }
        let Some(voters) = replica.voters() else {
            discover_voters(&replica).await;
            if replica.term().is_none() {
                self.pause();
            }
            return Ok(repaired);
        };
        let rank =
            voters.nodes.iter().filter(|node| host.is_active(**node)).position(|node| *node == host.node());
        let Some(rank) = rank else { return Ok(repaired) };

        if let Some(duration) = stopped_for {
            // The delays differ, so that the voters do not preempt each other.
            if duration > RETRY_DELAY + Duration::from_secs(rank as u64) {
                hand_over(&replica, &voters, &voters.nodes).await?;
            }
            return Ok(repaired);
        }
        if rank == 0 {
            self.replace_voters(&voters).await?;
            let refs = replica.refs.lock();
            let ambiguous = refs.ambiguous().filter(|state| !is_excluded(state.name()));
            names.extend(ambiguous.take(MAX_REPAIRS).map(|state| state.name().clone()));
        }
        for name in names.iter().take(MAX_REPAIRS) {
            match repair(&replica, name).await {
                Ok(state) => repaired.push(state),
                Err(WriteError::Refused(_)) => {}
                Err(_) => {
                    self.pause();
                    break;
                }
            }
        }
        Ok(repaired)
    }

    fn pause(&mut self) {
        self.paused_until = self.replica.host.uptime() + RETRY_DELAY;
    }

    /// Starts a handover if other members should be the voters.
    async fn replace_voters(&mut self, voters: &Voters) -> Result<(), StorageError> {
        let members = self.members();
        if selection::seat(&members, self.candidates(&members)) == voters.nodes {
            self.degraded_since = None;
            return Ok(());
        }
        let wanted = self.choose_voters(&members, self.candidates(&members)).await;
        let now = self.replica.host.uptime();
        let may_return =
            |node: &NodeId| members.iter().any(|member| member.node == *node && self.is_eligible(member));
        let is_degraded = wanted.len() < voters.nodes.len() && voters.nodes.iter().all(may_return);
        self.degraded_since = is_degraded.then(|| self.degraded_since.unwrap_or(now));
        let is_due = self.degraded_since.is_none_or(|since| since + SHRINK_DELAY <= now);
        if is_due && !wanted.is_empty() && wanted != voters.nodes {
            hand_over(&self.replica, voters, &wanted).await?;
        }
        if !wanted.is_empty() && self.replica.voters().is_some_and(|voters| voters.nodes != wanted) {
            self.pause();
        }
        Ok(())
    }

    /// Returns the members, and drops the entries of `ineligible` that are outdated.
    fn members(&mut self) -> Vec<Member> {
        let members = self.replica.host.members();
        let ineligible = members.iter().filter(|member| !member.is_leaving && !self.is_eligible(member));
        self.ineligible = ineligible.map(|member| (member.node, member.started_ms)).collect();
        members
    }

    fn is_eligible(&self, member: &Member) -> bool {
        if member.node == self.replica.host.node() {
            return self.replica.may_be_elected();
        }
        !member.is_leaving && self.ineligible.get(&member.node) != Some(&member.started_ms)
    }

    fn candidates(&self, members: &[Member]) -> Vec<NodeId> {
        let candidates = members.iter().filter(|member| member.is_active && self.is_eligible(member));
        selection::rank(candidates.filter(|member| !self.replica.is_suspected(member.node)))
    }

    /// Returns the first candidates that respond and are eligible.
    async fn choose_voters(&mut self, members: &[Member], candidates: Vec<NodeId>) -> Vec<NodeId> {
        let mut chosen = Vec::new();
        for nodes in candidates.chunks(MAX_VOTERS) {
            let mut responses = self.replica.gather(nodes, Request::Status.into(), nodes.len()).await;
            responses.order_by_key(|(node, _)| nodes.iter().position(|other| other == node));
            for (node, response) in &responses {
                if matches!(response.body, Response::Status { is_eligible: false, .. }) {
                    let member = members.iter().find(|member| member.node == *node);
                    self.ineligible.extend(member.map(|member| (member.node, member.started_ms)));
                } else {
                    chosen.push(*node);
                }
            }
            // Without any response, this node is probably cut off.
            if chosen.len() >= MAX_VOTERS || responses.is_empty() {
                break;
            }
        }
        selection::seat(members, chosen)
    }

    /// Hands this node's vote to other members before it stops, if there are any and a majority responds.
    ///
    /// # Errors
    /// Storage has failed.
    pub async fn resign(mut self) -> Result<(), StorageError> {
        let replica = Arc::clone(&self.replica);
        let host = &replica.host;
        replica.is_eligible.store(false, Ordering::Relaxed);
        let deadline = host.uptime() + RESIGN_TIMEOUT;
        let mut is_retry = false;
        while host.uptime() < deadline {
            let is_nominated = replica.acceptor.lock().await.is_nominated;
            let Some(voters) = replica.voters() else { break };
            let is_voter = voters.nodes.contains(&host.node());
            if !is_voter && !is_nominated {
                // Another task of this node may have elected the voters, and not have told them yet.
                let active: Vec<NodeId> =
                    voters.nodes.into_iter().filter(|node| host.is_active(*node)).collect();
                replica.gather(&active, Request::Status.into(), majority(&active)).await;
                break;
            }
            if std::mem::replace(&mut is_retry, true) {
                host.sleep(Duration::from_millis(10 + host.random() % 200)).await;
            }
            let quorum = majority(&voters.nodes);
            let responses = replica.gather(&voters.nodes, Request::Status.into(), quorum).await;
            if replica.term() != Some(voters.term) {
                continue;
            }
            // In a rolling restart, the only successor may still be reported as down.
            let mut members = self.members();
            members.order_by_key(|member| (!member.is_active).then_some(Reverse(member.started_ms)));
            let eligible = members.iter().filter(|member| self.is_eligible(member));
            let candidates = selection::rank(eligible);
            let wanted = if responses.len() < quorum {
                Vec::new()
            } else {
                self.choose_voters(&members, candidates).await
            };
            if wanted.is_empty() {
                break;
            }
            // Voters that leave together must not keep preempting each other's handovers.
            let stopped_for = replica.acceptor.lock().await.stopped_for();
            if is_voter && stopped_for.is_none_or(|duration| duration > MAINTENANCE_INTERVAL) {
                hand_over(&replica, &voters, &wanted).await?;
            }
        }
        Ok(())
    }
}
