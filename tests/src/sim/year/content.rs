//! The events of content: names and their versions, policies, URLs, fetches and evictions.

use std::collections::{BTreeMap, HashMap};
use std::time::Instant;

use rand::RngExt as _;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_peers::directory::{Indexer, Key, Placement};
use velo_peers::mapping::Mapping;
use velo_peers::payloads::{SourceFile, Version};
use velo_peers::refs::{Change, RefName, Step};
use velo_peers::replication::{Candidate, CopyRequirement, Urgency, place};

use super::CLUSTER;
use super::node::{Node, State};
use super::world::World;
use crate::sim::heap::{Account, charge};

/// Number of blobs per version.
const BLOBS: usize = 4;
const VERSION_BYTES: u64 = 1 << 30;
/// Versions that each node fetches per day.
const FETCHES: usize = 3;
const COPIES: u16 = 3;
/// Names of the first day that never change. Their writers vanish, and newcomers must still accept them.
const ARCHIVED: usize = 10;

/// The names and their versions.
#[derive(Default)]
pub(super) struct Catalogue {
    /// Each name that may change, and the number of its version.
    names: Vec<(RefName, usize)>,
    created: usize,
    /// Times at which the first observer removed its own names.
    pub removed_by_observer_ms: Vec<u64>,
    /// Mappings whose signer stays all year.
    pub read_by_fixed_nodes: usize,
}

fn blob(version: usize, number: usize) -> BlobId {
    BlobId::of(&(version * BLOBS + number).to_le_bytes())
}

fn tree(version: usize) -> ObjectId {
    ObjectId { kind: ObjectKind::Tree, blob: blob(version, 0) }
}

fn keys(version: usize) -> impl Iterator<Item = Key> {
    (0..BLOBS).map(move |number| Key::of(&blob(version, number)))
}

impl World {
    pub(super) fn change_names(&mut self) {
        if self.day == 0 {
            for _ in 0..ARCHIVED {
                let writer = self.any_running(self.scenario.fixed..self.nodes.len());
                self.create_name(writer);
            }
        } else {
            for event in 0..self.scenario.versions + self.scenario.removals {
                let position = self.rng.random_range(0..self.catalogue.names.len());
                self.change_name(position, event >= self.scenario.versions);
            }
        }
        while self.catalogue.names.len() < self.scenario.names {
            let among = if self.rng.random_ratio(1, 10) { self.nodes.len() } else { self.scenario.fixed };
            let writer = self.any_running(0..among);
            let created = self.create_name(writer);
            self.catalogue.names.push(created);
        }
    }

    fn create_name(&mut self, writer: usize) -> (RefName, usize) {
        self.catalogue.created += 1;
        let name: RefName =
            format!("models/model-{:06}:prod", self.catalogue.created).parse().expect("a name");
        let version = self.add_version();
        self.write_name(writer, &name, Some(tree(version)));
        (name, version)
    }

    /// Gives a name a new version or removes it. If its writer has gone for good, the operator must revoke
    /// that node first.
    fn change_name(&mut self, position: usize, remove: bool) {
        let (name, old) = self.catalogue.names[position].clone();
        let id = self.first.refs.live(&name).expect("a name").current.writer();
        let mut writer = self.indexes[&id];
        match self.nodes[writer].state {
            State::Running => {}
            State::Failed(_) => return,
            State::Gone => {
                if !self.first.revocations.contains(&id) {
                    self.revoke(writer);
                }
                writer = self.any_running(0..self.scenario.fixed);
            }
        }
        if remove {
            self.write_name(writer, &name, None);
            self.catalogue.names.swap_remove(position);
            self.events.removals += 1;
            let now_ms = self.now_ms();
            self.catalogue.removed_by_observer_ms.extend((writer == 0).then_some(now_ms));
        } else {
            let version = self.add_version();
            self.write_name(writer, &name, Some(tree(version)));
            self.catalogue.names[position].1 = version;
        }
        if self.first.policies.get(&tree(old)).is_some() {
            self.set_policy(tree(old), None);
        }
    }

    fn write_name(&mut self, writer: usize, name: &RefName, id: Option<ObjectId>) {
        let change = Change { name: name.clone(), id, expect: None };
        let now_ms = self.now_ms();
        let revoked = |node: &NodeId| self.first.revocations.contains(node);
        match self.first.refs.prepare_change(&change, &self.nodes[writer].signer, now_ms, revoked) {
            Ok(Step::Write(record)) => self.first.merge_name(&record, now_ms),
            other => panic!("{name} is not written: {other:?}"),
        }
    }

    /// Every second version gets a policy, and every third comes from a URL.
    fn add_version(&mut self) -> usize {
        let version = self.events.versions;
        self.events.versions += 1;
        if version.is_multiple_of(2) {
            self.set_policy(
                tree(version),
                Some(CopyRequirement::new(COPIES, BTreeMap::new()).expect("a policy")),
            );
            self.events.policies += 1;
        }
        if version.is_multiple_of(3) {
            self.read_url(version);
        }
        version
    }

    fn set_policy(&mut self, id: ObjectId, wanted: Option<CopyRequirement>) {
        let writer = self.any_running(0..self.nodes.len());
        let now_ms = self.now_ms();
        let policy = self.first.policies.sign(CLUSTER, id, wanted, &self.nodes[writer].signer, now_ms);
        self.first.merge_policy(&policy.expect("room for a policy"), now_ms);
    }

    /// Records a URL mapping, signed by a random node, on the first observer.
    fn read_url(&mut self, version: usize) {
        let reader = self.any_running(0..self.nodes.len());
        let blob = blob(version, 1);
        let file = SourceFile {
            url: format!("https://hub.example.com/org/model/resolve/{version:040}/model.safetensors"),
            version: Version::Sha256(*blob.as_bytes()),
            size_bytes: Some(VERSION_BYTES),
            ranges: true,
            part: None,
        };
        let key = file.key();
        let read_ms = self.now_ms();
        let mapping = Mapping {
            cluster: CLUSTER,
            file,
            blob,
            size_bytes: VERSION_BYTES,
            read_ms,
            attestations: vec![],
        };
        self.first.store_url(&key, &self.nodes[reader].signer.sign(&mapping));
        self.events.urls += 1;
        self.catalogue.read_by_fixed_nodes += usize::from(reader < self.scenario.fixed);
    }

    pub(super) fn fetch_and_announce(&mut self) {
        let now_ms = self.now_ms();
        let me = self.nodes[0].id;
        let runs = |node: &Node| node.state == State::Running;
        for node in self.nodes.iter_mut().filter(|node| runs(node)) {
            node.evicted.clear();
            for _ in 0..FETCHES {
                let (_, version) = self.catalogue.names[self.rng.random_range(0..self.catalogue.names.len())];
                if !node.store.contains(&version) {
                    node.store.push_back(version);
                }
            }
            node.evicted.extend(node.store.drain(..node.store.len().saturating_sub(self.scenario.store)));
            self.events.evictions += node.evicted.len();
        }
        let members: Vec<Indexer> = self.nodes.iter().filter(|node| runs(node)).map(Node::indexer).collect();
        let own: Vec<Key> = self.nodes[0].store.iter().copied().flat_map(keys).collect();
        self.index.begin(&members, &own);
        let placement = Placement::new(members);
        let mut indexed_here: HashMap<usize, Vec<Key>> = HashMap::new();
        let mut for_observer = |versions: &mut dyn Iterator<Item = &usize>| {
            let mut found = Vec::new();
            for version in versions {
                let here = || {
                    keys(*version).filter(|key| placement.holders_of_key(*key, "").contains(&me)).collect()
                };
                found.extend_from_slice(indexed_here.entry(*version).or_insert_with(here));
            }
            found
        };
        for node in self.nodes[1..].iter().filter(|node| runs(node)) {
            let holds = for_observer(&mut node.store.iter());
            let dropped = for_observer(&mut node.evicted.iter());
            self.index.receive(node, holds, dropped, now_ms);
        }
        self.index.end(|node| runs(&self.nodes[self.indexes[node]]), now_ms);
    }

    /// The first observer keeps its copies of today's policies, and releases those of removed policies.
    pub(super) fn keep_copies(&mut self) {
        let now = Instant::now();
        let now_ms = self.now_ms();
        let me = self.nodes[0].id;
        let running = self.nodes.iter().filter(|node| node.state == State::Running);
        let candidates: Vec<Candidate> = running
            .map(|node| Candidate {
                node: node.id,
                zone: node.record.zone.clone(),
                free_bytes: node.record.available_bytes,
            })
            .collect();
        let policies = &self.first.policies;
        charge(Account::Policies, || {
            for (&id, wanted, _) in policies.iter().filter(|(_, _, set_ms)| *set_ms >= now_ms) {
                if place(&id.blob, wanted, &candidates, &BTreeMap::new(), VERSION_BYTES).chosen.contains(&me)
                {
                    self.keeper.keep(now, id, Urgency::Background, VERSION_BYTES);
                    self.reviews.schedule(now, id);
                }
            }
            while let Some((id, _)) = self.keeper.poll_fetch(now) {
                self.keeper.handle_done(now, &id, Ok(()));
            }
            for id in Vec::from_iter(self.keeper.ids().filter(|id| policies.get(id).is_none())) {
                self.keeper.release(&id);
                self.reviews.remove(&id);
            }
        });
    }
}
