//! Tells a member that may only be restarting from one that has gone.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use velo_object::NodeId;
use velo_order::CollectMap as _;

use super::{Liveness, Roster, RosterEntry};

/// The extent to which the cluster can rely on a member to keep content.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tenure {
    /// It is up, and expected to stay.
    Permanent,
    /// It is up, but may go at any time.
    ShortLived,
    /// It is up, and hands its content and roles to other members.
    Leaving,
    /// It is down, but may only be restarting, so it keeps its place.
    Away,
    /// It is down, and not expected to return soon.
    Departed,
}

impl Tenure {
    /// Returns whether the member may respond.
    pub fn is_up(self) -> bool {
        !matches!(self, Self::Away | Self::Departed)
    }
}

/// The last observation of one member.
#[derive(Debug, Clone, Copy)]
enum Presence {
    Alive,
    Away { until: Instant },
    Departed { record_version: u64 },
}

/// Times the absence of each member separately.
#[derive(Debug)]
pub struct Absences {
    repair_after: Duration,
    members: HashMap<NodeId, Presence>,
}

impl Absences {
    /// Continues with the result of [`Self::departed`] from before a restart.
    pub fn new(repair_after: Duration, departed: &BTreeMap<NodeId, u64>) -> Self {
        let members =
            departed.iter().map(|(node, &record_version)| (*node, Presence::Departed { record_version }));
        Self { repair_after, members: members.collect() }
    }

    /// Returns the tenure of a member. Its absence starts with the first call in which it is not active.
    pub fn observe(&mut self, now: Instant, now_ms: u64, entry: &RosterEntry, is_active: bool) -> Tenure {
        let node = entry.member.node();
        let record = &entry.member.record;
        let last = self.members.get(&node).copied();
        if is_active && entry.liveness == Liveness::Alive {
            self.members.insert(node, Presence::Alive);
        } else if matches!(last, Some(Presence::Departed { record_version }) if record_version >= record.version)
        {
            return Tenure::Departed;
        }
        match is_active {
            true if record.is_leaving() => return Tenure::Leaving,
            true if record.is_ephemeral() => return Tenure::ShortLived,
            true => return Tenure::Permanent,
            false if record.is_leaving() || record.is_ephemeral() => return Tenure::Departed,
            false => {}
        }
        let until = match last {
            Some(Presence::Away { until }) => until,
            // Only the member's own clock tells the time of a stop that this node has not seen.
            None if record.left => {
                let absence = Duration::from_millis(now_ms.saturating_sub(record.version));
                now + self.repair_after.saturating_sub(absence)
            }
            _ => now + self.repair_after,
        };
        if now < until {
            self.members.insert(node, Presence::Away { until });
            return Tenure::Away;
        }
        self.members.insert(node, Presence::Departed { record_version: record.version });
        Tenure::Departed
    }

    /// Forgets the members that are no longer in the roster.
    pub fn retain(&mut self, roster: &Roster) {
        self.members.retain(|node, _| roster.get(node).is_some());
    }

    /// Returns the members that have been away for too long, with the versions of their records.
    pub fn departed(&self) -> BTreeMap<NodeId, u64> {
        let departed = self.members.iter().filter_map(|(node, presence)| match presence {
            Presence::Departed { record_version } => Some((*node, *record_version)),
            Presence::Alive | Presence::Away { .. } => None,
        });
        departed.collect_map()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{CheckedMember, Departure, MemberRecord, Role};
    use super::*;
    use crate::signed::tests::signer;

    const DELAY: Duration = Duration::from_mins(5);
    const DAY_MS: u64 = 86_400_000;

    fn entry(role: Role, is_leaving: bool, liveness: Liveness) -> RosterEntry {
        let record = MemberRecord {
            cluster: [0; 32],
            version: 1,
            name: String::new(),
            addresses: Vec::new(),
            gossip: ([127, 0, 0, 1], 1).into(),
            zone: String::new(),
            free_bytes: 0,
            fabrics: Vec::new(),
            software: MemberRecord::software_text(
                "0.17.0",
                role,
                if is_leaving { Departure::Moving } else { Departure::None },
            ),
            authority: false,
            started_ms: 0,
            available_bytes: 0,
            left: false,
        };
        RosterEntry { member: CheckedMember { signed: signer().sign(&record), record }, liveness }
    }

    #[test]
    fn a_departure_outlasts_a_restart_until_the_member_returns() {
        let start = Instant::now();
        let mut member = entry(Role::Permanent, false, Liveness::Down);
        let mut absences = Absences::new(DELAY, &BTreeMap::new());
        assert_eq!(absences.observe(start, DAY_MS, &member, false), Tenure::Away);
        assert_eq!(absences.observe(start + DELAY, DAY_MS, &member, false), Tenure::Departed);

        let mut absences = Absences::new(DELAY, &absences.departed());
        member.liveness = Liveness::Unknown;
        assert_eq!(absences.observe(start, DAY_MS, &member, true), Tenure::Departed);
        member.liveness = Liveness::Alive;
        assert_eq!(absences.observe(start, DAY_MS, &member, true), Tenure::Permanent);
        assert_eq!(absences.observe(start, DAY_MS, &member, false), Tenure::Away);
    }

    #[test]
    fn clocks_matter_only_for_a_stop_that_this_node_has_missed() {
        let now = Instant::now();
        let mut member = entry(Role::Permanent, false, Liveness::Alive);
        let mut witness = Absences::new(DELAY, &BTreeMap::new());
        witness.observe(now, DAY_MS, &member, true);
        member.member.record.left = true;
        assert_eq!(witness.observe(now, DAY_MS, &member, false), Tenure::Away);
        let mut newcomer = Absences::new(DELAY, &BTreeMap::new());
        assert_eq!(newcomer.observe(now, DAY_MS, &member, false), Tenure::Departed);
    }

    #[test]
    fn leaving_and_short_lived_members_depart_as_soon_as_they_are_down() {
        for (role, is_leaving, tenure) in [
            (Role::Permanent, true, Tenure::Leaving),
            (Role::EphemeralSigner, true, Tenure::Leaving),
            (Role::Ephemeral, false, Tenure::ShortLived),
        ] {
            let member = entry(role, is_leaving, Liveness::Alive);
            assert_eq!(member.member.record.role(), role);
            assert_eq!(member.member.record.software_version(), "0.17.0");
            let mut absences = Absences::new(DELAY, &BTreeMap::new());
            assert_eq!(absences.observe(Instant::now(), 0, &member, true), tenure);
            assert_eq!(absences.observe(Instant::now(), 0, &member, false), Tenure::Departed);
        }
    }
}
