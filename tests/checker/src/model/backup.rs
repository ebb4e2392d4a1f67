//! The backup, and the events that it outlasts: the loss of the cluster, and its return to archives.

use std::collections::{BTreeMap, BTreeSet};

use velo_object::BlobId;

use super::Model;
use super::fleet::Fleet;
use super::names::Version;
use super::register::Outcome;
use crate::content::Item;
use crate::manifest::Saved;
use crate::operation::{Name, PREFIXES, Rule, team_of};
use crate::world::NodeIndex;

/// The backup in the origin.
#[derive(Default, Clone)]
pub struct Backup {
    /// Whether any policy was attempted.
    pub is_used: bool,
    /// Whether any policy with `--ack` was attempted.
    pub may_acknowledge: bool,
    /// The names and prefixes that have had a policy since the cluster last settled, each with its `--ack`.
    pub policies: BTreeMap<String, bool>,
    /// The versions that the origin has had as saved, and that no rule, removal or purge may have released since.
    pub saved: BTreeSet<(Name, Item)>,
    /// The blobs that a lifecycle rule has deleted.
    pub expired: BTreeSet<BlobId>,
    /// Whether the cluster has returned to archives or lost a write, so that the backup may have versions which it does not know.
    pub has_gone_back: bool,
    /// The earlier clusters, the last one last.
    pub lost: Vec<LostCluster>,
}

/// The backup of a cluster that no longer exists.
#[derive(Clone)]
pub struct LostCluster {
    pub id: String,
    /// Its versions, until `velo backup forget` is attempted.
    pub saved: Vec<Saved>,
    /// The rules that its backup surely has, by the names that they cover.
    pub rules: BTreeMap<Name, Rule>,
    /// The same for quotas.
    pub quotas: BTreeMap<Name, u64>,
}

impl Backup {
    /// Returns whether the closest policy of a name has `--ack`, or `None` if it has none.
    pub fn policy(&self, name: Name) -> Option<bool> {
        self.policies.get(name).or(self.policies.get(PREFIXES[team_of(name)])).copied()
    }
}

impl Model {
    /// Returns the saved versions of the present cluster.
    pub fn own_saved(&self) -> impl Iterator<Item = &Saved> {
        self.disks.saved.iter().filter(|saved| self.backup.lost.iter().all(|lost| lost.id != saved.cluster))
    }

    /// Records the loss of all nodes. `disks` must have the present state of the origin.
    pub fn lose_cluster(&mut self, is_settled: bool) {
        let saved = Vec::from_iter(self.own_saved().cloned());
        let mut names = self.names.current.keys();
        names.retain(|&name| {
            let has_backup = self.backup.policy(name).is_some() && self.names.current.certain(name).is_some();
            is_settled && has_backup && !self.backup.has_gone_back
        });
        let rules =
            names.iter().filter_map(|&name| Some((name, self.names.possible_rules(name).pop()??))).collect();
        let quotas = names
            .iter()
            .filter_map(|&name| Some((name, self.names.quotas.certain(team_of(name))?)))
            .collect();
        let old = std::mem::take(self);
        self.catalog = old.catalog;
        self.disks = old.disks;
        // A restore brings the names back, and with them their payers.
        self.keepers = old.keepers;
        old.fleet.members.keys().for_each(|node| self.disks.forget(*node));
        self.fleet = Fleet { joined: old.fleet.joined, authority: old.fleet.joined, ..Fleet::default() };
        self.backup =
            Backup { policies: BTreeMap::new(), saved: BTreeSet::new(), has_gone_back: false, ..old.backup };
        if let Some(id) = saved.first().map(|first| first.cluster.clone()) {
            self.backup.lost.push(LostCluster { id, saved, rules, quotas });
        }
    }

    /// Records that all nodes return to the state of `archive`. They are down.
    pub fn return_to(&mut self, archive: Self) {
        let later = std::mem::replace(self, archive);
        self.catalog = later.catalog;
        self.keepers = later.keepers;
        let archived = std::mem::replace(&mut self.disks, later.disks);
        // The origin does not return with the nodes.
        self.excuse_origin_losses(&archived);
        self.has_purged |= later.has_purged;
        self.fleet.is_origin_down = later.fleet.is_origin_down;
        let policies = std::mem::take(&mut self.backup.policies);
        self.backup = Backup { policies, has_gone_back: true, ..later.backup };
    }

    /// Records that a restore has created a name with these versions, the newest first.
    pub fn restore_name(&mut self, name: Name, versions: &[Saved], writer: NodeIndex, now_ms: u64) {
        for saved in versions.iter().rev() {
            let Some(item) = self.catalog.find(&saved.id) else { continue };
            // The writer's clock may have been fast.
            let written_ms = saved.written_ms.min(now_ms)..saved.written_ms;
            self.names.versions.push(Version {
                name,
                item,
                writer,
                outcome: Outcome::Ordered,
                written_ms,
                period: self.period,
            });
            self.names.current.write(name, Some(item), Outcome::Ordered);
            self.written.insert(item);
            self.erased.remove(&item);
            let bases = self.disks.bases_of(self.catalog[item].id.blob);
            let bases = self.catalog.items().filter(|&base| bases.contains(&self.catalog[base].id.blob));
            self.restored_bases.extend(bases.map(|base| (name, base)));
        }
    }
}
