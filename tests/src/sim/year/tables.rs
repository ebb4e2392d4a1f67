//! The replicated tables of an observer, and a model of its metadata database.

use std::collections::{BTreeMap, HashSet};

use velo_authority::{MergeOutcome, Revocations};
use velo_object::NodeId;
use velo_peers::mapping;
use velo_peers::membership::{CheckedMember, Liveness, PeerState, Roster, RosterEntry};
use velo_peers::refs::{CheckedRef, Refs};
use velo_peers::replication::{CopyRequirement, Policies};
use velo_peers::signed::Signed;
use velo_peers::table::{CheckedRecord, Page, Repair};

use super::CLUSTER;
use super::usage::Table;
use crate::sim::heap::{Account, charge};

/// Number of names that two nodes compare at a time.
const PAGE_NAMES: usize = 1000;

/// velo-control appends a seal to each member, name and policy in the metadata database.
const SEAL: [u8; 16] = [0; 16];

pub(super) struct Tables {
    node: NodeId,
    /// Whether the heap memory of the tables is counted.
    measured: bool,
    pub roster: Roster,
    pub revocations: Revocations,
    pub refs: Refs,
    pub policies: Policies,
    database: BTreeMap<Table, BTreeMap<Vec<u8>, Vec<u8>>>,
}

fn encode(signed: &Signed) -> Vec<u8> {
    postcard::to_vec(signed).expect("plain data")
}

fn account(measured: bool, account: Account) -> Account {
    if measured { account } else { Account::Simulator }
}

impl Tables {
    pub fn new(node: NodeId, authority: NodeId, measured: bool) -> Self {
        Self {
            node,
            measured,
            roster: Roster::default(),
            revocations: Revocations::new(CLUSTER, authority),
            refs: Refs::new(CLUSTER),
            policies: charge(account(measured, Account::Policies), Policies::default),
            database: BTreeMap::new(),
        }
    }

    fn change<R>(&mut self, of: Account, change: impl FnOnce(&mut Self) -> R) -> R {
        charge(account(self.measured, of), || change(self))
    }

    fn database(&mut self, table: Table) -> &mut BTreeMap<Vec<u8>, Vec<u8>> {
        self.database.entry(table).or_default()
    }

    fn store(&mut self, table: Table, key: &[u8], value: &[u8]) {
        self.database(table).insert(key.to_vec(), [value, &SEAL].concat());
    }

    /// The entries and the bytes of a table in the metadata database.
    pub fn stored(&self, table: Table) -> (usize, usize) {
        let entries = self.database.get(&table).into_iter().flatten();
        entries.fold((0, 0), |(count, bytes), (key, value)| (count + 1, bytes + key.len() + value.len()))
    }

    fn was_member(&self, node: &NodeId) -> bool {
        self.roster.get(node).is_some() || self.revocations.contains(node)
    }

    pub fn merge_member(&mut self, member: &CheckedMember) {
        assert!(self.roster.has_capacity_for(&member.node()), "the table of members is full");
        if !self.revocations.contains(&member.node())
            && self.change(Account::Members, |this| this.roster.merge(member))
        {
            self.store(Table::Members, member.node().as_bytes(), &encode(&member.signed));
        }
    }

    pub fn set_liveness(&mut self, node: NodeId, runs: bool) {
        let liveness = if runs { Liveness::Alive } else { Liveness::Down };
        self.change(Account::Members, |this| this.roster.set_liveness(node, liveness));
    }

    pub fn merge_revocations(&mut self, signed: &Signed) {
        let result = self.change(Account::Revocations, |this| this.revocations.merge(signed));
        assert_eq!(result, MergeOutcome::Newer);
        for node in self.revocations.nodes() {
            self.change(Account::Members, |this| this.roster.remove(&node));
            self.database(Table::Members).remove(&node.as_bytes()[..]);
        }
    }

    pub fn merge_name(&mut self, record: &CheckedRef, now_ms: u64) {
        if self.was_member(&record.writer())
            && let (_, Some(held)) = self.change(Account::Names, |this| this.refs.merge(record, now_ms))
        {
            self.store(Table::Names, record.record.name.as_str().as_bytes(), &held.encode());
        }
    }

    pub fn merge_policy(&mut self, policy: &CheckedRecord<CopyRequirement>, now_ms: u64) {
        if self.was_member(&policy.writer())
            && !self.policies.select(std::slice::from_ref(policy), now_ms).is_empty()
        {
            self.store(Table::Policies, policy.key.to_string().as_bytes(), &encode(policy.signed()));
            self.change(Account::Policies, |this| this.policies.insert(policy.clone()));
        }
    }

    /// Stores a mapping, and the tree of a listing with that one file.
    pub fn store_url(&mut self, key: &[u8; 32], mapping: &Signed) {
        self.database(Table::Urls).insert(key.to_vec(), encode(mapping));
        self.database(Table::Urls).insert(blake3::hash(key).as_bytes().to_vec(), mapping.digest().to_vec());
    }

    /// Expires old records, as velo-control does every hour. Returns the expired members.
    pub fn expire(&mut self, now_ms: u64) -> Vec<NodeId> {
        for name in self.refs.expired_tombstones(self.node, now_ms) {
            self.database(Table::Names).remove(name.as_str().as_bytes());
            self.change(Account::Names, |this| this.refs.remove_tombstone(&name));
        }
        for id in self.change(Account::Policies, |this| this.policies.expire(now_ms)) {
            self.database(Table::Policies).remove(id.to_string().as_bytes());
        }
        let signers: HashSet<NodeId> = self.refs.writers().chain(self.policies.writers()).collect();
        let takes_part = |entry: &RosterEntry| entry.state() == PeerState::Alive;
        let gone =
            self.change(Account::Members, |this| this.roster.expire_absent(now_ms, takes_part, &signers));
        for node in &gone {
            self.database(Table::Members).remove(&node.as_bytes()[..]);
        }
        let urls =
            self.database.get(&Table::Urls).into_iter().flatten().map(|(key, value)| (&key[..], &value[..]));
        let trusted = |node: &NodeId| self.was_member(node) && !self.revocations.contains(node);
        let keys = mapping::expired_keys(urls, now_ms, trusted);
        for key in keys.into_iter().map(<[u8]>::to_vec).collect::<Vec<_>>() {
            self.database(Table::Urls).remove(&key);
        }
        gone
    }

    /// Runs anti-entropy from another node. Returns the number of member records that were sent.
    pub fn sync_from(&mut self, other: &Self, now_ms: u64) -> usize {
        if other.revocations.serial() > self.revocations.serial() {
            self.merge_revocations(other.revocations.signed().expect("a list"));
        }
        let (members, _) = other.roster.compare(&self.roster.versions());
        let sent = members.len();
        for signed in members {
            // The simulator has no forged records, and signatures would take most of its time.
            let record = signed.decode_unverified().expect("a record");
            self.merge_member(
                &CheckedMember::from_verified(record, signed, &CLUSTER).expect("a valid record"),
            );
        }
        let mut after = None;
        while self.refs.digest(now_ms) != other.refs.digest(now_ms) {
            let page = self.refs.state_page(after.as_ref(), PAGE_NAMES, now_ms);
            let last = page.len() < PAGE_NAMES;
            let (states, _) = other.refs.compare_states(after.as_ref(), &page, last, now_ms);
            let names = states.map(|state| state.current.signed.clone()).collect();
            for record in CheckedRef::check_all(names, &CLUSTER) {
                self.merge_name(&record.expect("a valid name"), now_ms);
            }
            if last {
                break;
            }
            after = page.last().map(|digest| digest.name.clone());
        }
        let mut repair = Repair::default();
        while let Some(digests) = repair.poll_pull(&self.policies, now_ms) {
            let page = Page { records: other.policies.page(&digests, now_ms), digests: None };
            let unknown = repair.handle_page(page).into_iter().filter(|signed| !self.policies.has(signed));
            for policy in CheckedRecord::check_all(unknown.map(|signed| (signed, false)).collect(), &CLUSTER)
            {
                self.merge_policy(&policy.expect("a valid policy"), now_ms);
            }
        }
        sent
    }

    /// Whether both nodes have the same revocations, names and policies.
    pub fn agrees_with(&self, other: &Self, now_ms: u64) -> bool {
        let state = |of: &Self| (of.revocations.serial(), of.refs.digest(now_ms), of.policies.digest(now_ms));
        state(self) == state(other)
    }
}
