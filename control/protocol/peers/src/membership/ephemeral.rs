//! Forgets short-lived members soon after they have gone.
//!
//! The record of such a member is passed on only while gossip reports it as alive. So each node can remove it by its
//! own clock, and newcomers do not keep it in circulation. The record of a signer expires like that of any other
//! member (`absent.rs`), because nodes accept only signatures of known members.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use velo_object::NodeId;

use super::{PeerState, Role, RosterEntry};

/// The time for which the record of a short-lived member outlasts it.
pub const EPHEMERAL_LIFETIME: Duration = Duration::from_mins(10);

/// The short-lived members that have gone.
#[derive(Debug, Default)]
pub(super) struct Departures {
    since: HashMap<NodeId, Instant>,
    /// Those that have signed names, policies or repository logs.
    signers: HashSet<NodeId>,
}

impl Departures {
    /// Returns whether a member has gone, and nothing is known to need its record.
    pub fn is_dispensable(&self, entry: &RosterEntry) -> bool {
        let record = &entry.member.record;
        record.role() == Role::Ephemeral
            && entry.state() != PeerState::Alive
            && !record.authority
            && !self.signers.contains(&entry.member.node())
    }

    /// Returns whether the time of any member is running. It may have returned meanwhile.
    pub fn is_timing(&self) -> bool {
        !self.since.is_empty()
    }

    /// Returns the members to remove. `signers` has those of all stored records.
    pub fn expire<'a>(
        &mut self,
        now: Instant,
        entries: impl Iterator<Item = &'a RosterEntry>,
        signers: &HashSet<NodeId>,
    ) -> Vec<NodeId> {
        self.signers.clear();
        let gone = entries.filter(|entry| self.is_dispensable(entry)).map(|entry| entry.member.node());
        let (needed, unneeded): (HashSet<NodeId>, _) = gone.partition(|node| signers.contains(node));
        self.signers = needed;
        self.since =
            unneeded.into_iter().map(|node| (node, *self.since.get(&node).unwrap_or(&now))).collect();
        let expired =
            self.since.extract_if(|_, since| now.saturating_duration_since(*since) >= EPHEMERAL_LIFETIME);
        expired.map(|(node, _)| node).collect()
    }
}
