//! All members that this node knows: their newest records, and whether they respond.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::time::Instant;

use velo_object::NodeId;
use velo_order::Order as _;

use super::absent::Cutoff;
use super::ephemeral::Departures;
use super::{CheckedMember, Liveness, MAX_MEMBERS, RosterEntry};
use crate::signed::Signed;

/// All members.
#[derive(Debug, Default)]
pub struct Roster {
    entries: BTreeMap<NodeId, RosterEntry>,
    /// Liveness of nodes whose record has not arrived yet.
    pending_liveness: HashMap<NodeId, Liveness>,
    cutoff: Cutoff,
    departures: Departures,
    change_count: u64,
}

impl Roster {
    /// Returns a counter that increases with every change.
    pub fn change_count(&self) -> u64 {
        self.change_count
    }

    /// Stores a record if it is newer than the known one. Returns whether it was stored.
    pub fn merge(&mut self, member: &CheckedMember) -> bool {
        let node = member.node();
        let full = self.entries.len() >= MAX_MEMBERS;
        match self.entries.get_mut(&node) {
            Some(entry) if entry.member.record.version >= member.record.version => false,
            Some(entry) => {
                entry.member = member.clone();
                self.change_count += 1;
                true
            }
            None if full => false,
            None => {
                let liveness = self.pending_liveness.remove(&node).unwrap_or(Liveness::Unknown);
                self.entries.insert(node, RosterEntry { member: member.clone(), liveness });
                self.change_count += 1;
                true
            }
        }
    }

    /// Returns whether the roster can store a record of this node.
    pub fn has_capacity_for(&self, node: &NodeId) -> bool {
        self.entries.len() < MAX_MEMBERS || self.entries.contains_key(node)
    }

    /// Returns the inactive members that are short-lived or whose certificates must have expired: first those that
    /// have left, oldest first. Excludes holders of the authority, which returning nodes need.
    pub fn evictable(&self, now_ms: u64, is_active: impl Fn(&RosterEntry) -> bool) -> Vec<NodeId> {
        let expired = |entry: &&RosterEntry| {
            (entry.member.certificate_expiry_ms() < now_ms || entry.member.record.is_ephemeral())
                && !entry.member.record.authority
                && !is_active(entry)
        };
        let mut expired: Vec<&RosterEntry> = self.iter().filter(expired).collect();
        expired.order_by_key(|entry| (!entry.has_left(), entry.member.record.version));
        expired.into_iter().map(|entry| entry.member.node()).collect()
    }

    /// Removes and returns long absent members (see `absent.rs`). The `signers` of stored records stay.
    pub fn expire_absent(
        &mut self,
        now_ms: u64,
        is_active: impl Fn(&RosterEntry) -> bool,
        signers: &HashSet<NodeId>,
    ) -> Vec<NodeId> {
        self.cutoff = Cutoff::new(self.iter(), now_ms, is_active, signers);
        let expired = self.iter().filter(|entry| !self.keeps(entry));
        let expired: Vec<NodeId> = expired.map(|entry| entry.member.node()).collect();
        expired.iter().for_each(|node| _ = self.remove(node));
        // Gossip reports a revoked member as down after its record has gone.
        self.pending_liveness.retain(|_, liveness| *liveness == Liveness::Alive);
        expired
    }

    /// Returns whether [`Self::expire_ephemeral`] has work.
    pub fn has_departures(&self) -> bool {
        self.departures.is_timing() || self.iter().any(|entry| self.departures.is_dispensable(entry))
    }

    /// Removes and returns the short-lived members that have gone (see `ephemeral.rs`). Call it regularly.
    pub fn expire_ephemeral(&mut self, now: Instant, signers: &HashSet<NodeId>) -> Vec<NodeId> {
        let expired = self.departures.expire(now, self.entries.values(), signers);
        expired.iter().for_each(|node| _ = self.remove(node));
        expired
    }

    fn keeps(&self, entry: &RosterEntry) -> bool {
        self.cutoff.keeps(&entry.member.node(), entry.member.record.version)
    }

    /// Returns the members whose records are sent to peers. Records that are due to expire are omitted.
    pub fn forwarded(&self) -> impl Iterator<Item = &RosterEntry> {
        self.iter().filter(|entry| self.keeps(entry) && !self.departures.is_dispensable(entry))
    }

    /// Records a result of failure detection. Returns whether the state of a known member changed.
    pub fn set_liveness(&mut self, node: NodeId, liveness: Liveness) -> bool {
        match self.entries.get_mut(&node) {
            Some(entry) => {
                let changed = std::mem::replace(&mut entry.liveness, liveness) != liveness;
                self.change_count += u64::from(changed);
                changed
            }
            None => {
                if self.pending_liveness.len() >= MAX_MEMBERS {
                    // Drop dead nodes, whose records never arrived or have expired.
                    self.pending_liveness.retain(|_, liveness| *liveness == Liveness::Alive);
                }
                if self.pending_liveness.len() < MAX_MEMBERS {
                    self.pending_liveness.insert(node, liveness);
                }
                false
            }
        }
    }

    /// Returns whether gossip reports a node as alive whose record has not arrived.
    pub fn lacks_records(&self) -> bool {
        self.pending_liveness.values().any(|liveness| *liveness == Liveness::Alive)
    }

    /// Adopts another member's report that these nodes are down, unless gossip has reported on them.
    pub fn assume_down(&mut self, nodes: impl IntoIterator<Item = NodeId>) {
        for node in nodes {
            let liveness =
                self.get(&node).map(|entry| entry.liveness).or(self.pending_liveness.get(&node).copied());
            if liveness.is_none_or(|liveness| liveness == Liveness::Unknown) {
                self.set_liveness(node, Liveness::Down);
            }
        }
    }

    /// Removes a member. Returns whether it was known.
    pub fn remove(&mut self, node: &NodeId) -> bool {
        self.pending_liveness.remove(node);
        self.change_count += 1;
        self.entries.remove(node).is_some()
    }

    /// Returns the entry of a member.
    pub fn get(&self, node: &NodeId) -> Option<&RosterEntry> {
        self.entries.get(node)
    }

    /// Returns all entries, ordered by node id.
    pub fn iter(&self) -> impl Iterator<Item = &RosterEntry> {
        self.entries.values()
    }

    /// Members that hold a copy of the cluster's authority.
    pub fn authority_holders(&self) -> impl Iterator<Item = &RosterEntry> {
        self.iter().filter(|entry| entry.member.record.authority)
    }

    /// Returns the number of members.
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    /// Returns whether the roster is empty.
    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Returns whether a member is alive and has not left.
    pub fn is_alive(&self, node: &NodeId) -> bool {
        self.get(node).is_some_and(|entry| entry.liveness == Liveness::Alive && !entry.member.record.left)
    }

    /// Returns whether no other member is alive.
    pub fn is_alone(&self, me: NodeId) -> bool {
        !self.iter().any(|entry| entry.member.node() != me && entry.liveness == Liveness::Alive)
    }

    /// Names a node in a message. The id tells apart nodes that have the same name.
    pub fn describe(&self, node: &NodeId) -> String {
        let Some(record) = self.get(node).map(|entry| &entry.member.record) else { return node.short() };
        let address = record.addresses.first().unwrap_or(&record.gossip);
        format!("{} ({} at {address})", record.name, node.short())
    }

    /// Returns the version of each record, for anti-entropy.
    pub fn versions(&self) -> Vec<(NodeId, u64)> {
        let listed = self.iter().filter(|entry| !self.departures.is_dispensable(entry));
        listed.map(|entry| (entry.member.node(), entry.member.record.version)).collect()
    }

    /// Returns the records that a peer with the versions `theirs` lacks, and whether it has newer ones.
    pub fn compare(&self, theirs: &[(NodeId, u64)]) -> (Vec<Signed>, bool) {
        let peer_versions: HashMap<&NodeId, u64> =
            theirs.iter().map(|(node, version)| (node, *version)).collect();
        let peer_lacks = |entry: &&RosterEntry| {
            peer_versions
                .get(&entry.member.node())
                .is_none_or(|&version| version < entry.member.record.version)
        };
        let to_send = self.forwarded().filter(peer_lacks).map(|entry| entry.member.signed.clone()).collect();
        let peer_has_newer = theirs.iter().any(|(node, version)| {
            self.cutoff.keeps(node, *version)
                && self.get(node).is_none_or(|entry| entry.member.record.version < *version)
        });
        (to_send, peer_has_newer)
    }

    /// Returns the members that match a name, or an id prefix of at least 8 digits.
    pub fn find(&self, text: &str) -> Vec<NodeId> {
        let digits = text.to_ascii_lowercase();
        let prefix = digits.len() >= 8 && digits.bytes().all(|b| b.is_ascii_hexdigit());
        let first_byte = prefix.then(|| u8::from_str_radix(&digits[..2], 16).ok()).flatten();
        let has_prefix =
            |node: NodeId| first_byte == Some(node.as_bytes()[0]) && node.to_hex().starts_with(&digits);
        self.iter()
            .filter(|entry| entry.member.record.name == text || has_prefix(entry.member.node()))
            .map(|entry| entry.member.node())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::super::{KEPT_ABSENT, MemberRecord, RECORD_LIFETIME, Reconnector};
    use super::*;
    use crate::membership::PeerState;
    use crate::signed::{Signer, tests::signer};

    fn record(version: u64, left: bool) -> MemberRecord {
        MemberRecord {
            cluster: [0; 32],
            version,
            name: "n".to_owned(),
            addresses: vec!["127.0.0.1:7440".parse().expect("an address")],
            gossip: "127.0.0.1:7440".parse().expect("an address"),
            zone: "z".to_owned(),
            free_bytes: 1,
            fabrics: vec!["tcp".to_owned()],
            software: "0.1.0".to_owned(),
            authority: false,
            started_ms: 0,
            available_bytes: 0,
            left,
        }
    }

    #[test]
    fn small_gains_of_space_are_announced_in_time_slots() {
        let with_space =
            |version, space_bytes| MemberRecord { available_bytes: space_bytes, ..record(version, false) };
        // Counts the checks, out of 40, in which a member announces the change.
        let checks = |space_bytes, members| {
            let node = NodeId::from_bytes([1; 32]);
            let differs = |check: &u64| {
                with_space(0, 100_000).space_differs(&with_space(check * 15_000, space_bytes), &node, members)
            };
            (0..40).filter(differs).count()
        };
        assert_eq!([checks(107_000, 600), checks(93_000, 600)], [40, 40]);
        assert_eq!([checks(105_000, 3), checks(105_000, 600)], [10, 1]);
        assert_eq!([checks(100_050, 3), checks(95_000, 3)], [0, 0]);
    }

    fn checked(signer: &Signer, record: &MemberRecord) -> Result<CheckedMember, String> {
        CheckedMember::check(signer.sign(record), &[0; 32])
    }

    #[test]
    fn unknown_members_are_contacted_at_once_and_lost_ones_in_turn() {
        let me = signer().public();
        let mut roster = Roster::default();
        let mut reconnector = Reconnector::default();
        let mut add = |liveness| {
            let member = checked(&signer(), &record(1, false)).expect("valid");
            roster.merge(&member);
            roster.set_liveness(member.node(), liveness);
            member.node()
        };
        add(Liveness::Alive);
        let unknown = add(Liveness::Unknown);
        let down: HashSet<NodeId> = (0..100).map(|_| add(Liveness::Down)).collect();
        let ticks: Vec<Vec<NodeId>> = (0..60)
            .map(|_| reconnector.tick(&roster, me).into_iter().map(|(node, _)| node).collect())
            .collect();
        assert_eq!(ticks[..3], [vec![unknown], vec![unknown], vec![]]);
        assert!(ticks.iter().all(|contacted| contacted.len() <= 64));
        assert!(down.is_subset(&ticks.concat().into_iter().collect()));
    }

    #[test]
    fn merges_newer_records_and_keeps_early_liveness() {
        let a = signer();
        let b = signer();
        let mut roster = Roster::default();
        assert!(!roster.set_liveness(a.public(), Liveness::Alive));
        let second = checked(&a, &record(2, false)).expect("valid");
        assert!(roster.merge(&second) && !roster.merge(&second));
        assert!(!roster.merge(&checked(&a, &record(1, false)).expect("valid")));
        assert_eq!(roster.get(&a.public()).expect("exists").state(), PeerState::Alive);
        assert_eq!(roster.compare(&[(a.public(), 3)]), (vec![], true));
        assert_eq!(roster.compare(&[(a.public(), 1)]), (vec![second.signed.clone()], false));
        assert!(roster.compare(&[(a.public(), 2), (b.public(), 1)]).1, "the peer has an unknown member");

        roster.merge(&checked(&b, &record(1, false)).expect("valid"));
        roster.assume_down([a.public(), b.public()]);
        assert!(roster.is_alive(&a.public()));
        assert_eq!(roster.get(&b.public()).expect("exists").state(), PeerState::Down);
        assert_eq!(roster.iter().count(), 2, "members that are down stay in the roster");
        roster.merge(&checked(&b, &record(2, true)).expect("valid"));
        assert_eq!(
            (roster.iter().count(), roster.get(&b.public()).expect("exists").state()),
            (2, PeerState::Left)
        );
        assert_eq!(roster.find("n").len(), 2);
        assert_eq!(roster.find(&a.public().to_hex()[..8]), [a.public()]);
        assert!(roster.find("nobody").is_empty());
    }

    #[test]
    fn dead_nodes_without_a_record_do_not_fill_the_roster() {
        let mut roster = Roster::default();
        let last = signer();
        for n in 0..2 * MAX_MEMBERS as u64 {
            let mut node = [0; 32];
            node[..8].copy_from_slice(&n.to_le_bytes());
            roster.set_liveness(NodeId::from_bytes(node), Liveness::Down);
        }
        roster.set_liveness(last.public(), Liveness::Alive);
        roster.merge(&checked(&last, &record(1, false)).expect("valid"));
        assert_eq!(roster.get(&last.public()).expect("exists").state(), PeerState::Alive);
    }

    const LIFETIME_MS: u64 = RECORD_LIFETIME.as_millis() as u64;

    /// Members whose records have the versions from 1 to `count`.
    fn roster_of(count: usize) -> (Roster, Vec<CheckedMember>) {
        let signer = signer();
        let member = |version: u64| {
            let record = record(version, version.is_multiple_of(2));
            let mut signed = signer.sign(&record);
            signed.signer = NodeId::from_bytes(*blake3::hash(&version.to_le_bytes()).as_bytes());
            CheckedMember { record, signed }
        };
        let members: Vec<CheckedMember> = (1..=count as u64).map(member).collect();
        let mut roster = Roster::default();
        members.iter().for_each(|member| assert!(roster.merge(member)));
        (roster, members)
    }

    #[test]
    fn long_absent_members_expire_unless_needed_or_few() {
        let (mut roster, members) = roster_of(KEPT_ABSENT + 10);
        let mut holder = members[0].clone();
        (holder.record.version, holder.record.authority) = (2, true);
        roster.merge(&holder);
        let signers = HashSet::from([members[1].node()]);
        let running = |entry: &RosterEntry| entry.member.node() == members[2].node();
        assert_eq!(roster.expire_absent(LIFETIME_MS, running, &signers), [], "none is old");
        let expired = roster.expire_absent(2 * LIFETIME_MS, running, &signers);
        assert_eq!(
            HashSet::from_iter(expired),
            members[3..10].iter().map(CheckedMember::node).collect::<HashSet<_>>()
        );
        assert_eq!(roster.expire_absent(100 * LIFETIME_MS, running, &signers), []);
        assert_eq!(roster.compare(&[]).0.len(), KEPT_ABSENT + 3, "a newcomer gets the needed records too");
    }

    #[test]
    fn an_expired_record_does_not_circulate_but_its_member_can_return() {
        let (mut pruned, members) = roster_of(KEPT_ABSENT + 1);
        let (unpruned, _) = roster_of(KEPT_ABSENT + 1);
        let expire = |roster: &mut Roster| roster.expire_absent(2 * LIFETIME_MS, |_| false, &HashSet::new());
        let mut oldest = members[0].clone();
        let node = members[0].node();
        assert_eq!(expire(&mut pruned), [node]);
        let peer_versions = pruned.versions();
        assert_eq!(
            pruned.compare(&unpruned.versions()),
            (vec![], false),
            "an expired record is not requested"
        );
        assert!(pruned.merge(&oldest), "an expired record is still accepted");
        assert_eq!(pruned.compare(&peer_versions), (vec![], false), "an expired record is not forwarded");
        assert_eq!(expire(&mut pruned), [node]);

        oldest.record.version = 2 * LIFETIME_MS;
        assert!(pruned.compare(&[(node, oldest.record.version)]).1 && pruned.merge(&oldest));
        assert_eq!((expire(&mut pruned), pruned.compare(&peer_versions).0.len()), (vec![], 1));
    }

    #[test]
    fn short_lived_members_are_forgotten_unless_they_have_signed() {
        use crate::membership::{EPHEMERAL_LIFETIME, Role};
        let mut roster = Roster::default();
        let mut add = |role: Role, liveness| {
            let record = MemberRecord { software: format!("0.16.0{}", role.suffix()), ..record(1, false) };
            assert_eq!((record.role(), record.software_version()), (role, "0.16.0"));
            let member = checked(&signer(), &record).expect("valid");
            roster.merge(&member);
            roster.set_liveness(member.node(), liveness);
            member.node()
        };
        let [gone, writer] = [(); 2].map(|()| add(Role::Ephemeral, Liveness::Down));
        add(Role::Ephemeral, Liveness::Alive);
        add(Role::EphemeralSigner, Liveness::Down);
        add(Role::Permanent, Liveness::Down);
        let now = Instant::now();
        let signers = HashSet::from([writer]);
        assert_eq!(roster.get(&gone).expect("exists").state(), PeerState::Left);
        assert_eq!(roster.expire_ephemeral(now, &signers), []);
        let sent = roster.compare(&[]).0;
        let versions = roster.versions();
        assert!(sent.len() == 4 && sent.iter().all(|signed| signed.signer != gone), "it does not circulate");
        assert_eq!(roster.expire_ephemeral(now + EPHEMERAL_LIFETIME, &signers), [gone]);
        assert_eq!((roster.versions(), roster.has_departures()), (versions, false));
    }

    #[test]
    fn records_are_checked() {
        let a = signer();
        let bad = [
            MemberRecord { name: "x".repeat(65), ..record(1, false) },
            MemberRecord { zone: "a\nb".to_owned(), ..record(1, false) },
            MemberRecord { cluster: [1; 32], ..record(1, false) },
            MemberRecord {
                addresses: vec!["127.0.0.1:1".parse().expect("an address"); 9],
                ..record(1, false)
            },
            MemberRecord { fabrics: vec!["x".to_owned(); 9], ..record(1, false) },
        ];
        assert!(bad.iter().all(|record| checked(&a, record).is_err()));
        let mut signed = a.sign(&record(1, false));
        signed.signer = signer().public();
        assert!(CheckedMember::check(signed, &[0; 32]).is_err(), "wrong signer");
    }
}
