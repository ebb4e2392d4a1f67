//! The consequences of the promises, given the operations of a run and their results.
//!
//! The model has two bounds. A [`Claim`] is content that must stay: only a success makes one, and any attempt
//! that may release it ends it. Content must go only if every attempt that may have given it an owner was
//! surely undone. Between the bounds the cluster is free, so the model knows nothing about placement.

mod actions;
pub mod backup;
pub mod fleet;
pub mod names;
pub mod register;

use std::collections::BTreeSet;

use self::backup::Backup;
use self::fleet::Fleet;
use self::names::Names;
use self::register::{Outcome, Registers};
use crate::content::{Catalog, Item, Mark};
use crate::disks::{Disks, Presence};
use crate::operation::{CALLERS, Caller, Key, Name, Policy, UPLOAD_NAME};
use crate::world::NodeIndex;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Owner {
    UnnamedPut(Caller),
    Pin,
    Version(Name),
    /// A version whose content was put for another name. It has no pin of its own, so it ends with `ref rm`.
    Alias(Name),
    Upload(Key),
    IdPolicy,
    NamePolicy(Name),
    UploadPolicy(Key),
}

impl Owner {
    /// Returns whether `velo rm` and `velo unpin` release it.
    fn is_removable(self) -> bool {
        matches!(self, Self::UnnamedPut(_) | Self::Pin | Self::Version(_) | Self::Alias(_))
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Place {
    Node(NodeIndex),
    /// Any one node.
    Anywhere,
    /// This many copies that count: those that were confirmed, less the losses since.
    Copies(usize),
}

/// Content that must be complete and pinned.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Claim {
    pub item: Item,
    pub owner: Owner,
    pub place: Place,
}

#[derive(Default, Clone)]
pub struct Model {
    pub backup: Backup,
    pub catalog: Catalog,
    pub fleet: Fleet,
    pub disks: Disks,
    pub names: Names,
    pub objects: Registers<Key, Item>,
    /// The copies of an id that each caller has asked for.
    pub id_policies: Registers<(Item, Caller), usize>,
    /// The copies of `--while-kept` that have surely not ended.
    pub version_policies: Vec<(Item, Name, usize)>,
    /// The content that an unconfirmed purge spares only while a name keeps it, and whether it waits for absent nodes.
    pub spared: Vec<(Item, bool)>,
    pub claims: Vec<Claim>,
    /// The pins that may exist and that no rule releases. Their node is unknown after they may have moved.
    pub possible_pins: BTreeSet<(Item, Option<NodeIndex>)>,
    /// Everybody who has ever tried to keep each content: a team, or the operator without a name.
    pub keepers: BTreeSet<(Item, Option<usize>)>,
    /// The versions that a leaving node may have moved. They stay for an hour, or until their name changes.
    pub moved: BTreeSet<(Name, Item)>,
    /// The time of the last join, or attempt to change a rule or the policy of a name. Each can move copies.
    pub last_setting_ms: u64,
    /// Whether any purge was attempted.
    pub has_purged: bool,
    /// The content that may be in the cluster: all that was written, and not surely purged since.
    pub written: BTreeSet<Item>,
    /// The content that may be cached without a write, because the origin has it from a lost cluster: the
    /// bases of puts, and the versions that were read after a restore.
    pub fetched: BTreeSet<Item>,
    /// The images on which the restored versions of a name build. They need not be versions, and end with a purge of the name.
    pub restored_bases: BTreeSet<(Name, Item)>,
    /// The objects and parts that were acknowledged.
    pub uploaded: BTreeSet<Item>,
    /// The content that a purge may erase.
    pub doomed: BTreeSet<Item>,
    /// The content that a confirmed purge has erased.
    pub erased: BTreeSet<Item>,
    /// The versions without a quorum that a confirmed purge of their name must erase, unless they win against it.
    pub racing: Vec<(Name, Item)>,
    /// The names with an unconfirmed purge since the cluster last settled.
    pub purging: BTreeSet<Name>,
    /// Whether one of those purges has `--wait-for-absent`. It waits for a lost node until that is revoked.
    pub has_waiting_purge: bool,
    /// The number of times that the cluster has settled.
    pub period: usize,
}

impl Model {
    pub fn claim(&mut self, item: Item, owner: Owner, place: Place) {
        let claim = Claim { item, owner, place };
        if !self.claims.contains(&claim) {
            self.claims.push(claim);
        }
    }

    /// Returns the number of copies that a policy surely requires of some content.
    pub fn required_copies(&self, item: Item, owner: Owner, now_ms: u64) -> usize {
        let placeable =
            |policy: Option<Policy>| policy.map_or(0, |policy| self.fleet.placeable_copies(policy));
        let of_name = |name| self.names.policy_values(name, Some).map(placeable).min();
        let copies = match owner {
            Owner::IdPolicy => {
                let of_callers =
                    CALLERS.map(|caller| self.id_policies.possible((item, caller)).into_iter().min()?);
                let of_versions = self.version_policies.iter().filter(|(kept, ..)| *kept == item);
                of_versions.map(|(.., copies)| *copies).chain(of_callers.into_iter().flatten()).max()
            }
            Owner::NamePolicy(name) if self.names.current.certain(name) == Some(item) => of_name(name),
            Owner::NamePolicy(name)
                if self.fleet.has_ample_space() && self.names.keeps(name, item, now_ms) =>
            {
                of_name(name)
            }
            Owner::UploadPolicy(key) if self.objects.certain(key) == Some(item) => of_name(UPLOAD_NAME),
            _ => None,
        };
        copies.unwrap_or(0).min(self.fleet.counting().len())
    }

    pub fn may_have_id_policy(&self, item: Item) -> bool {
        CALLERS
            .iter()
            .flat_map(|&caller| self.id_policies.possible((item, caller)))
            .any(|copies| copies.is_some())
    }

    /// Ends or lowers the claims that the present rules and policies may no longer support.
    pub fn expire_claims(&mut self, now_ms: u64) {
        for (item, waits_for_absent) in self.spared.clone() {
            if !self.is_spared(item, waits_for_absent, now_ms) && !self.doomed.contains(&item) {
                self.doom(item, false);
            }
        }
        self.claims.retain(|claim| !self.doomed.contains(&claim.item));
        self.backup.saved.retain(|&(name, item)| {
            let is_untouched = !self.has_purged && self.names.is_unruled(name);
            !self.doomed.contains(&item) && (is_untouched || self.names.keeps(name, item, now_ms))
        });
        self.version_policies.retain(|&(item, name, _)| {
            !self.doomed.contains(&item) && self.names.is_safe_on(None, name, item, self.period, now_ms)
        });
        let mut claims = std::mem::take(&mut self.claims);
        claims.retain_mut(|claim| match (claim.owner, &mut claim.place) {
            (Owner::Version(name) | Owner::Alias(name), place) => {
                let holder = if let Place::Node(node) = *place { Some(node) } else { None };
                self.names.is_safe_on(holder, name, claim.item, self.period, now_ms)
            }
            (owner, Place::Copies(copies)) => {
                *copies = self.required_copies(claim.item, owner, now_ms).min(*copies);
                *copies > 0
            }
            _ => true,
        });
        self.claims = claims;
    }

    /// Records that all nodes agree again.
    pub fn end_period(&mut self) {
        for (name, item) in std::mem::take(&mut self.racing) {
            self.doom(item, self.names.current.possible(name) == [None]);
        }
        for member in self.fleet.members.values_mut() {
            member.is_informed = true;
            member.restored.clear();
        }
        self.fleet.recent_losses = 0;
        self.purging.clear();
        self.has_waiting_purge = false;
        self.spared.clear();
        self.period += 1;
    }

    /// Records that a node loses its disk, or returns to a snapshot.
    pub fn lose_disk(&mut self, node: NodeIndex) {
        self.excuse(node, |_, _| true);
        // It may have been the only node that knew of these writes.
        for version in &mut self.names.versions {
            if version.outcome == Outcome::Concurrent
                && version.period == self.period
                && version.writer == node
            {
                version.outcome = Outcome::Unknown;
                self.backup.has_gone_back = true;
            }
        }
    }

    /// Records that a node loses its copies for the `affected` claims, through no fault of Velo.
    fn excuse(&mut self, node: NodeIndex, affected: impl Fn(&Self, &Claim) -> bool) {
        let counts = self.fleet.counting().contains(&node);
        let mut claims = std::mem::take(&mut self.claims);
        claims.retain_mut(|claim| {
            if !affected(self, claim) {
                return true;
            }
            let is_holder = self.disks.presence(node, &self.catalog[claim.item]) == Presence::Pinned;
            match &mut claim.place {
                Place::Node(holder) => *holder != node,
                Place::Anywhere => !is_holder,
                Place::Copies(copies) => {
                    *copies = copies.saturating_sub(usize::from(is_holder && counts));
                    *copies > 0
                }
            }
        });
        self.claims = claims;
    }

    /// Records what the origin has lost since it had the content of `before`.
    pub fn excuse_origin_losses(&mut self, before: &Disks) {
        for item in self.catalog.items() {
            let content = &self.catalog[item];
            if before.is_in_origin(content) && !self.disks.is_in_origin(content) {
                self.excuse_origin(item);
            }
        }
    }

    /// Records that the origin loses its copy of some content.
    fn excuse_origin(&mut self, item: Item) {
        self.claims.retain_mut(|claim| match &mut claim.place {
            Place::Copies(copies) if claim.item == item => {
                *copies = copies.saturating_sub(1);
                *copies > 0
            }
            place => claim.item != item || *place != Place::Anywhere,
        });
    }

    /// Records that the pins of a node may appear on other nodes, or again after their removal.
    pub fn duplicate_pins(&mut self, node: NodeIndex) {
        let pins = self.possible_pins.iter().filter(|(_, holder)| *holder == Some(node));
        self.possible_pins.extend(Vec::from_iter(pins.map(|(item, _)| (*item, None))));
    }

    /// Records that a node may give its pins to other nodes.
    pub fn hand_over(&mut self, node: NodeIndex) {
        self.duplicate_pins(node);
        self.moved.extend(self.versions_on(node, Presence::Pinned));
    }

    fn versions_on(&self, node: NodeIndex, least: Presence) -> Vec<(Name, Item)> {
        let versions = self.names.versions.iter().map(|version| (version.name, version.item));
        versions.filter(|(_, item)| self.disks.presence(node, &self.catalog[*item]) >= least).collect()
    }

    /// Records that the clock of a node goes back. Its pins then seem later than the next versions of their names, which
    /// delays their release for longer than a run lasts. A released version gets its old time back with its pin.
    pub fn delay_releases(&mut self, node: NodeIndex) {
        let versions = self.versions_on(node, Presence::Cached);
        self.possible_pins.extend(versions.into_iter().map(|(_, item)| (item, Some(node))));
    }

    /// Removes a node. The claims that were not excused must hold without it.
    pub fn remove_node(&mut self, node: NodeIndex) {
        for claim in self.claims.iter_mut().filter(|claim| claim.place == Place::Node(node)) {
            claim.place = Place::Anywhere;
        }
        self.fleet.members.remove(&node);
        self.disks.forget(node);
    }

    /// Lists the nodes with a copy that counts.
    pub fn counted_holders(&self, item: Item) -> Vec<NodeIndex> {
        let mut nodes = self.fleet.counting();
        nodes.retain(|&node| self.disks.presence(node, &self.catalog[item]) == Presence::Pinned);
        nodes
    }

    pub fn counted_copies(&self, item: Item) -> usize {
        self.counted_holders(item).len() + usize::from(self.disks.is_in_origin(&self.catalog[item]))
    }

    /// Returns the marks that only erased content had, and that no snapshot may have brought back to a node.
    pub fn erased_marks(&self, node: NodeIndex) -> BTreeSet<Mark> {
        let marks = |items: &BTreeSet<Item>| {
            BTreeSet::from_iter(items.iter().flat_map(|&item| &self.catalog[item].marks).copied())
        };
        let mut read = self.fetched.clone();
        read.extend(self.restored_bases.iter().map(|(_, base)| base));
        let others = &self.written | &(&read - &self.erased);
        &marks(&self.erased) - &marks(&(&others | &self.fleet.members[&node].restored))
    }

    pub fn describe(&self, item: Item) -> String {
        format!("{item:?} = {}", self.disks.describe(&self.catalog[item]))
    }
}
