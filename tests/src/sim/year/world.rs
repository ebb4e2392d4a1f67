//! The cluster and the course of a day. `members.rs` and `content.rs` have the events.

use std::collections::HashMap;
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::NodeId;
use velo_peers::refs::TOMBSTONE_LIFETIME_MS;
use velo_peers::replication::{Keeper, Reviews};
use velo_peers::signed::{Signed, Signer};

use super::content::Catalogue;
use super::gossip::Gossip;
use super::index::Index;
use super::node::{Node, State};
use super::tables::Tables;
use super::usage::{self, Month, Table, Usage};
use super::{BEGIN_MS, DAY_MS};
use crate::sim::heap::{self, Account};
use crate::sim::members::signer;

const DAYS: u64 = 365;
/// The days on which the second observer is offline.
pub(super) const OFFLINE_DAYS: std::ops::Range<u64> = 150..211;

/// The size of the cluster, and the events of each day.
#[derive(Debug, Clone, Copy)]
pub struct Scenario {
    /// The seed of all random choices.
    pub seed: u64,
    /// Running nodes.
    pub nodes: usize,
    /// Number of nodes that stay all year. They create nine of ten names.
    pub fixed: usize,
    /// Other nodes that go for good each day. Half of them leave, and the rest vanish.
    pub departures: usize,
    /// Nodes that fail each day. Most return within three days, and one in twenty after two months.
    pub failures: usize,
    /// Number of live names.
    pub names: usize,
    /// New versions of names each day.
    pub versions: usize,
    /// Names that are removed each day. As many are created.
    pub removals: usize,
    /// Versions that fit into the store of a node.
    pub store: usize,
}

/// Number of events of each kind.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Events {
    /// Nodes that have joined, including the first ones.
    pub arrivals: usize,
    /// Nodes that have left or vanished.
    pub departures: usize,
    /// Temporary failures.
    pub failures: usize,
    /// Those of them that last two months.
    pub long_failures: usize,
    /// Revoked nodes.
    pub revocations: usize,
    /// Versions of names.
    pub versions: usize,
    /// Removed names.
    pub removals: usize,
    /// Policies that were set.
    pub policies: usize,
    /// Files that were read from URLs.
    pub urls: usize,
    /// Evicted versions.
    pub evictions: usize,
}

/// The result of a run.
#[derive(Debug, Clone)]
pub struct Year {
    /// The event counts.
    pub events: Events,
    /// The tables of the first observer in each of the twelve months.
    pub months: Vec<Month>,
}

pub(super) struct World {
    pub scenario: Scenario,
    pub rng: StdRng,
    pub day: u64,
    pub events: Events,
    pub authority: Signer,
    /// All nodes that have ever joined. The observers are the first two.
    pub nodes: Vec<Node>,
    pub indexes: HashMap<NodeId, usize>,
    pub catalogue: Catalogue,
    pub first: Tables,
    second: Tables,
    pub gossip: Gossip,
    pub index: Index,
    pub reviews: Reviews,
    pub keeper: Keeper,
}

impl World {
    fn new(scenario: Scenario) -> Self {
        let authority = signer(scenario.seed, u64::MAX);
        let [first, second] = [0, 1].map(|node_index| Node::new(scenario.seed, node_index, BEGIN_MS));
        let reviews = Reviews::new(first.id, Duration::ZERO);
        Self {
            scenario,
            rng: StdRng::seed_from_u64(scenario.seed),
            day: 0,
            events: Events::default(),
            nodes: Vec::new(),
            indexes: HashMap::new(),
            catalogue: Catalogue::default(),
            first: Tables::new(first.id, authority.public(), true),
            second: Tables::new(second.id, authority.public(), false),
            gossip: Gossip::new(&first),
            index: Index::new(&first),
            reviews,
            keeper: Keeper::default(),
            authority,
        }
    }

    pub fn now_ms(&self) -> u64 {
        BEGIN_MS + self.day * DAY_MS
    }

    /// Returns a random running node from a range of indexes.
    pub fn any_running(&mut self, indexes: std::ops::Range<usize>) -> usize {
        loop {
            let node_index = self.rng.random_range(indexes.clone());
            if self.nodes[node_index].state == State::Running {
                return node_index;
            }
        }
    }

    fn simulate_day(&mut self) {
        let now_ms = self.now_ms();
        if self.day.is_multiple_of(30) {
            self.gossip.change_key(&self.authority, self.first.revocations.serial(), now_ms);
        }
        self.change_members();
        self.change_names();
        self.fetch_and_announce();
        self.keep_copies();
        let forgotten = self.first.expire(now_ms);
        self.gossip.forget(&forgotten);
        if !OFFLINE_DAYS.contains(&self.day) {
            // The second observer still has the members that the first has just forgotten.
            self.first.sync_from(&self.second, now_ms);
            catch_up(&mut self.second, &self.first, &self.nodes, now_ms);
            let sent = self.first.sync_from(&self.second, now_ms);
            assert_eq!(sent, 0, "day {}: forgotten records circulate", self.day);
        }
    }

    fn measure(&self) -> Month {
        let usage =
            |entries: usize, permanent: usize, account: Option<Account>, database_bytes: usize| Usage {
                entries: entries as f64,
                permanent: permanent as f64,
                heap_bytes: account.map_or(0, heap::bytes) as f64,
                database_bytes: database_bytes as f64,
            };
        let stored = |table, permanent, account| {
            let (entries, bytes) = self.first.stored(table);
            (table, usage(entries, permanent, account, bytes))
        };
        let members = self.first.roster.len();
        let revoked = self.first.revocations.nodes().len();
        let list_bytes = self.first.revocations.signed().map_or(0, Signed::encoded_bytes);
        let is_old = |at_ms: &&u64| **at_ms + TOMBSTONE_LIFETIME_MS < self.now_ms();
        let own_tombstones = self.catalogue.removed_by_observer_ms.iter().filter(is_old).count();
        let revocations = self.events.revocations;
        Month::from([
            stored(Table::Members, 0, Some(Account::Members)),
            (Table::Gossip, usage(members + revoked, revocations, Some(Account::Gossip), 0)),
            (Table::Revocations, usage(revoked, revocations, Some(Account::Revocations), list_bytes)),
            (Table::Directory, usage(self.index.entries(), 0, Some(Account::Directory), 0)),
            stored(Table::Names, own_tombstones, Some(Account::Names)),
            stored(Table::Policies, 0, Some(Account::Policies)),
            stored(Table::Urls, self.events.urls + self.catalogue.read_by_fixed_nodes, None),
        ])
    }
}

/// Synchronises `tables` with `from`, expires old records, and asserts that both agree.
fn catch_up(tables: &mut Tables, from: &Tables, nodes: &[Node], now_ms: u64) {
    tables.sync_from(from, now_ms);
    for node in nodes {
        if tables.roster.get(&node.id).is_some() {
            tables.set_liveness(node.id, node.state == State::Running);
        }
    }
    tables.expire(now_ms);
    let day = (now_ms - BEGIN_MS) / DAY_MS;
    assert!(tables.agrees_with(from, now_ms), "day {day}: names, policies or revocations differ");
    let mut running = nodes.iter().filter(|node| node.state == State::Running);
    assert!(running.all(|node| tables.roster.get(&node.id).is_some()), "day {day}: a member is unknown");
}

/// Simulates a year.
///
/// # Panics
/// If an observer lacks a running member, a name or a policy, or if forgotten records circulate.
pub fn run(scenario: Scenario) -> Year {
    let mut world = World::new(scenario);
    let mut months = Vec::new();
    for month in 1..=12 {
        let mut days = Vec::new();
        while world.day < month * DAYS / 12 {
            world.gossip.pass(Duration::from_millis(DAY_MS));
            world.simulate_day();
            days.push(world.measure());
            world.day += 1;
        }
        months.push(usage::mean(&days));
        let mut newcomer = Tables::new(NodeId::from_bytes([0; 32]), world.authority.public(), false);
        catch_up(&mut newcomer, &world.first, &world.nodes, world.now_ms());
    }
    Year { events: world.events, months }
}
