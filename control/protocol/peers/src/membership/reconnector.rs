//! Chooses the members that are not known to be alive, and that this node contacts.
//!
//! A member that gossip has not reported on is contacted at once, because a new node would otherwise hear of it only by
//! chance. Lost members are contacted in turn, so the cost does not grow with their number.

use std::collections::HashMap;
use std::net::SocketAddr;

use velo_object::NodeId;
use velo_order::Order as _;

use super::{Liveness, Roster, RosterEntry};

/// The number of members of unknown liveness that are contacted in one tick, and the attempts for each.
const UNKNOWN_PER_TICK: usize = 32;
const UNKNOWN_ATTEMPTS: u8 = 2;
/// The number of lost members that are contacted at a time: in every tick if none is alive, and otherwise rarely.
const LOST_PER_ROUND: usize = 64;
const TICKS_PER_ROUND: u32 = 30;

/// The schedule of contacts.
#[derive(Debug, Default)]
pub struct Reconnector {
    ticks: u32,
    attempts: HashMap<NodeId, u8>,
    /// The position of the next lost member.
    cursor: usize,
}

impl Reconnector {
    /// Returns the members to contact now. Call it once a second.
    pub fn tick(&mut self, roster: &Roster, me: NodeId) -> Vec<(NodeId, SocketAddr)> {
        self.ticks = self.ticks.wrapping_add(1);
        let is_unknown =
            |entry: &RosterEntry| entry.liveness == Liveness::Unknown && !entry.member.record.left;
        self.attempts.retain(|node, _| roster.get(node).is_some_and(is_unknown));
        let attempts = |entry: &RosterEntry| self.attempts.get(&entry.member.node()).copied().unwrap_or(0);
        let silent =
            roster.iter().filter(|entry| entry.member.node() != me && entry.liveness != Liveness::Alive);
        let (mut due, mut lost): (Vec<_>, Vec<_>) =
            silent.partition(|entry| is_unknown(entry) && attempts(entry) < UNKNOWN_ATTEMPTS);
        // Each node begins with its own successor, so that they do not all contact the same members.
        due.order_by_key(|entry| (attempts(entry), entry.member.node() < me));
        due.truncate(UNKNOWN_PER_TICK);
        due.iter().for_each(|entry| *self.attempts.entry(entry.member.node()).or_default() += 1);
        // A short-lived member that was only cut off contacts the others itself.
        let is_alone = roster.is_alone(me);
        lost.retain(|entry| is_alone || !entry.member.record.is_ephemeral());
        if !lost.is_empty() && (is_alone || self.ticks.is_multiple_of(TICKS_PER_ROUND)) {
            let first = self.cursor % lost.len();
            let count = lost.len().min(LOST_PER_ROUND);
            due.extend(lost.iter().cycle().skip(first).take(count));
            self.cursor = first + count;
        }
        due.into_iter().map(|entry| (entry.member.node(), entry.member.record.gossip)).collect()
    }
}
