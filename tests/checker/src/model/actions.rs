//! The effect of each action on the model.

use std::collections::BTreeSet;
use std::ops::Range;

use super::names::Version;
use super::register::Outcome;
use super::{Claim, Model, Owner, Place};
use crate::content::{Item, Shape};
use crate::operation::{Action, CALLERS, Call, Caller, KEYS, Key, Name, UPLOAD_NAME, team_of};
use crate::world::NodeIndex;

impl Model {
    /// Records an attempt. `disks` must still have the state from before it.
    pub fn apply(&mut self, call: Call, has_succeeded: bool, time_ms: Range<u64>) {
        let node = call.node;
        let now_ms = time_ms.end;
        let outcome = match (has_succeeded, self.fleet.is_informed(node)) {
            (true, true) => Outcome::Ordered,
            (true, false) => Outcome::Concurrent,
            (false, _) => Outcome::Unknown,
        };
        self.keepers.extend(call.keepers());
        // A call that fails after it has stored its content leaves a pin without a name.
        self.keepers.extend(call.action.input().filter(|_| !has_succeeded).map(|item| (item, None)));
        if let Some(item) = call.action.input() {
            self.written.insert(item);
            self.erased.remove(&item);
            self.fleet.members.values_mut().for_each(|member| _ = member.restored.remove(&item));
            self.racing.retain(|(_, racing)| *racing != item);
            if outcome == Outcome::Ordered && self.purging.is_empty() {
                self.doomed.remove(&item);
            }
        }
        if let Some((name, item)) = call.action.version() {
            self.add_version(
                call,
                Version { name, item, writer: node, outcome, written_ms: time_ms, period: self.period },
            );
        }
        if let Action::Keep { .. } | Action::Follow { .. } = call.action {
            self.last_setting_ms = now_ms;
        }
        self.has_purged |= matches!(call.action, Action::PurgeName { .. } | Action::PurgeVersion { .. });
        match call.action {
            Action::Put { item, name, copies, while_kept, to_origin, base } => {
                self.fetched.extend(base);
                self.store(node, item, name.map_or(Owner::UnnamedPut(call.caller), Owner::Version), outcome);
                // The copy in the origin may take the place of the node's own.
                for claim in &mut self.claims {
                    if to_origin
                        && claim.item == item
                        && claim.place == Place::Node(node)
                        && claim.owner != Owner::Pin
                    {
                        claim.place = Place::Anywhere;
                    }
                }
                if let Some(copies) = copies {
                    self.request_copies(call.caller, item, copies, name.filter(|_| while_kept), outcome);
                }
            }
            Action::PutImage { item, name, .. } => self.store(node, item, Owner::Version(name), outcome),
            Action::Pin { item } => self.store(node, item, Owner::Pin, outcome),
            Action::Unpin { item } => {
                let has_pin =
                    self.claims.contains(&Claim { item, owner: Owner::Pin, place: Place::Node(node) });
                let stays = |owner| has_pin && matches!(owner, Owner::UnnamedPut(_) | Owner::Version(_));
                self.release(node, |_, claim| claim.item == item && !stays(claim.owner));
            }
            Action::Remove { item } => {
                self.release(node, |_, claim| claim.item == item);
                if has_succeeded {
                    self.possible_pins.remove(&(item, Some(node)));
                }
            }
            Action::Prune { old_versions: true, .. } => {
                self.release(node, |model, claim| match claim.owner {
                    Owner::Version(name) | Owner::Alias(name) | Owner::NamePolicy(name) => {
                        !model.fleet.is_informed(node) || !model.names.keeps(name, claim.item, now_ms)
                    }
                    _ => !model.names.of(claim.item).is_empty(),
                })
            }
            Action::Upload { item, key, .. } => self.write_object(key, Some(item), outcome),
            Action::BeginUpload { item, .. } => {
                self.possible_pins.insert((item, None));
                self.uploaded.extend(has_succeeded.then_some(item));
            }
            Action::DeleteObject { key } => self.write_object(key, None, outcome),
            Action::RemoveName { name } => self.remove_name(name, outcome),
            Action::Keep { names, rule } => self.names.rules.write(names, rule, outcome),
            Action::Follow { names, policy } => self.names.policies.write(names, policy, outcome),
            Action::Quota { team, bytes } => self.names.quotas.write(team, bytes, outcome),
            Action::Replicate { item, copies, .. } => self.replicate(call, item, copies, outcome),
            Action::PurgeName { name, waits_for_absent, .. } => {
                self.purge_name(call.caller, name, waits_for_absent, outcome, now_ms)
            }
            Action::PurgeVersion { item, name } => self.purge_version(call.caller, name, item, outcome),
            Action::Leave { .. } => self.hand_over(node),
            _ => {}
        }
        for (item, owner, copies) in self.confirmations(call).into_iter().filter(|_| has_succeeded) {
            self.claim(item, owner, Place::Copies(copies));
        }

        self.expire_claims(now_ms);
    }

    /// Lists the numbers of copies that the success of a call confirms.
    pub fn confirmations(&self, call: Call) -> Vec<(Item, Owner, usize)> {
        let ack = |name| {
            let least = self.names.policy_values(name, |policy| policy.ack).min();
            least.filter(|&ack| ack > 0 && self.fleet.is_informed(call.node))
        };
        let of_action = match call.action {
            Action::Put { item, copies, .. } | Action::Replicate { item, copies, waits: true } => {
                copies.map(|copies| (item, Owner::IdPolicy, copies))
            }
            Action::Upload { item, key, .. } => {
                ack(UPLOAD_NAME).map(|ack| (item, Owner::UploadPolicy(key), ack))
            }
            _ => None,
        };
        let of_name =
            call.action.version().and_then(|(name, item)| Some((item, Owner::NamePolicy(name), ack(name)?)));
        of_action.into_iter().chain(of_name).collect()
    }

    fn replicate(&mut self, call: Call, item: Item, copies: Option<usize>, outcome: Outcome) {
        self.version_policies.retain(|(kept, ..)| *kept != item || copies.is_some());
        for caller in CALLERS {
            if caller == call.caller || call.caller == Caller::Local && copies.is_none() {
                self.id_policies.write((item, caller), copies, outcome);
            } else if (caller == Caller::Local || copies.is_none()) && self.may_write_all_names(call, item) {
                self.id_policies.write((item, caller), None, Outcome::Unknown);
            }
        }
    }

    /// Returns whether a team may have all names of some content. It can then replace the operator's policy.
    fn may_write_all_names(&self, call: Call, item: Item) -> bool {
        let is_foreign = |name| {
            call.caller != Caller::Team(team_of(name)) && self.names.current.certain(name) == Some(item)
        };
        !self.fleet.is_informed(call.node) || !self.names.of(item).into_iter().any(is_foreign)
    }

    fn request_copies(
        &mut self,
        caller: Caller,
        item: Item,
        copies: usize,
        ends_with: Option<Name>,
        outcome: Outcome,
    ) {
        let Some(name) = ends_with else {
            // A put never lowers a policy that its node knows.
            let earlier = self.id_policies.certain((item, caller)).filter(|_| outcome == Outcome::Ordered);
            return self.id_policies.write((item, caller), earlier.max(Some(copies)), outcome);
        };
        self.version_policies.retain(|&(other, of, _)| other != item || of != name);
        if outcome == Outcome::Ordered && !self.names.contested.contains(name) {
            self.version_policies.push((item, name, copies));
        } else {
            self.possible_pins.insert((item, None));
        }
    }

    fn store(&mut self, node: NodeIndex, item: Item, owner: Owner, outcome: Outcome) {
        if outcome != Outcome::Unknown {
            self.claim(item, owner, Place::Node(node));
        }
        if outcome == Outcome::Unknown || !matches!(owner, Owner::Version(_)) {
            self.possible_pins.insert((item, Some(node)));
        }
    }

    /// Records a user's removal of pins. A confirmed copy may have depended on one of them.
    fn release(&mut self, node: NodeIndex, affected: impl Fn(&Self, &Claim) -> bool) {
        self.excuse(node, |model, claim| {
            (claim.owner.is_removable() || matches!(claim.place, Place::Copies(_))) && affected(model, claim)
        });
    }

    fn add_version(&mut self, call: Call, version: Version) {
        let Version { name, item, outcome, .. } = version;
        self.names.versions.push(version);
        self.names.ended.remove(name);
        self.names.purged.retain(|purged| outcome != Outcome::Ordered || *purged != (name, item));
        self.racing.retain(|(_, racing)| *racing != item);
        let has_changed =
            outcome == Outcome::Ordered && !self.names.current.possible(name).contains(&Some(item));
        self.moved.retain(|(moved, _)| *moved != name || !has_changed);
        self.names.current.write(name, Some(item), outcome);
        if !self.fleet.is_informed(call.node) {
            self.names.contested.insert(name);
            // The write may be ordered before the purge.
            self.doomed.extend(self.purging.contains(name).then_some(item));
        }
        let mut inherited = Vec::new();
        self.claims.retain(|claim| {
            let is_converted = claim.item == item
                && claim.owner == Owner::UnnamedPut(call.caller)
                && [Place::Node(call.node), Place::Anywhere].contains(&claim.place);
            let is_shared = claim.item == item && matches!(claim.owner, Owner::Version(_) | Owner::Alias(_));
            if is_converted && outcome != Outcome::Unknown {
                inherited.push((Owner::Version(name), claim.place));
            } else if is_shared && outcome == Outcome::Ordered {
                inherited.push((Owner::Alias(name), Place::Anywhere));
            }
            !is_converted
        });
        inherited.into_iter().for_each(|(owner, place)| self.claim(item, owner, place));
    }

    fn write_object(&mut self, key: Key, item: Option<Item>, outcome: Outcome) {
        let is_first = !self.objects.was_written(key);
        self.objects.write(key, item, outcome);
        self.claims.retain(|claim| claim.owner != Owner::Upload(key));
        if !self.fleet.is_calm() {
            self.names.contested.insert(UPLOAD_NAME);
        }
        if let Some(item) = item.filter(|_| outcome != Outcome::Unknown) {
            self.uploaded.insert(item);
            if is_first || self.objects.certain(key) == Some(item) {
                self.claim(item, Owner::Upload(key), Place::Anywhere);
            }
        }
    }

    fn remove_name(&mut self, name: Name, outcome: Outcome) {
        if name == UPLOAD_NAME {
            return KEYS.into_iter().for_each(|key| self.write_object(key, None, outcome));
        }
        self.names.current.write(name, None, outcome);
        self.racing.retain(|(racing, _)| *racing != name);
        self.claims.retain(|claim| claim.owner != Owner::Alias(name));
        if outcome != Outcome::Ordered {
            self.names.contested.insert(name);
        }
    }

    /// Returns whether a purge must leave some content, because a name keeps it.
    pub(super) fn is_spared(&self, item: Item, waits_for_absent: bool, now_ms: u64) -> bool {
        // A write without a quorum wins if it is the only one since the cluster has settled.
        let wins_later = |name| {
            let mut recent = self.names.history(name).filter(|version| version.period == self.period);
            recent
                .next()
                .is_some_and(|version| version.item == item && version.outcome == Outcome::Concurrent)
                && recent.next().is_none()
                && !self.names.current.possible(name).contains(&None)
        };
        self.names
            .of(item)
            .into_iter()
            .any(|name| self.names.keeps(name, item, now_ms) || waits_for_absent && wins_later(name))
    }

    /// Returns whether a name may have got some content by a write that the voters have not seen yet.
    fn may_be_unseen(&self, name: Name, item: Item) -> bool {
        self.names.history(name).any(|version| {
            version.item == item && version.period == self.period && version.outcome != Outcome::Ordered
        })
    }

    fn purge_name(
        &mut self,
        caller: Caller,
        name: Name,
        waits_for_absent: bool,
        outcome: Outcome,
        now_ms: u64,
    ) {
        let mut possible = BTreeSet::from_iter(self.names.history(name).map(|version| version.item));
        let acknowledged = self.names.history(name).filter(|version| version.outcome != Outcome::Unknown);
        let mut certain = BTreeSet::from_iter(acknowledged.map(|version| version.item));
        // The backup also lists versions that the cluster has lost. Their content may have been put again.
        let saved = self.own_saved().filter(|saved| saved.name == name);
        let listed = saved.filter_map(|saved| self.catalog.find(&saved.id));
        possible.extend(listed.filter(|item| self.written.contains(item)));
        if name == UPLOAD_NAME {
            possible.extend(self.written.iter().filter(|&&item| self.catalog[item].shape == Shape::Object));
            certain.clone_from(&self.uploaded);
        }
        self.remove_name(name, outcome);
        self.restored_bases.retain(|(other, _)| *other != name || outcome == Outcome::Unknown);
        for item in possible {
            if self.is_spared(item, waits_for_absent, now_ms) {
                self.claims.retain(|claim| {
                    caller == Caller::Local || claim.item != item || claim.owner != Owner::UnnamedPut(caller)
                });
                self.spared.extend((outcome == Outcome::Unknown).then_some((item, waits_for_absent)));
            } else {
                let is_exclusive = self.names.of(item).len() <= 1 && caller == Caller::Local;
                let is_covered = outcome != Outcome::Unknown && is_exclusive && certain.contains(&item);
                let may_win = self.may_be_unseen(name, item);
                self.racing.extend((is_covered && may_win).then_some((name, item)));
                self.purge_item(caller, item, is_covered && !may_win);
            }
        }
        self.claims.retain(|claim| claim.owner != Owner::Version(name));
        self.names.policies.write(name, None, Outcome::Unknown);
        self.purging.extend((outcome == Outcome::Unknown).then_some(name));
        self.has_waiting_purge |= waits_for_absent && outcome == Outcome::Unknown;
        // The versions may have left the history, so the name neither surely keeps nor surely purges them.
        for version in self.names.versions.iter_mut().filter(|version| version.name == name) {
            version.outcome = Outcome::Unknown;
            self.possible_pins.insert((version.item, None));
        }
    }

    fn purge_version(&mut self, caller: Caller, name: Name, item: Item, outcome: Outcome) {
        let names = self.names.of(item);
        let current = names.iter().copied().filter(|&other| self.names.current.certain(other) == Some(item));
        let teams = BTreeSet::from_iter(current.map(team_of));
        if teams.is_empty() {
            // The version leaves the backup even if other owners keep its content.
            self.backup.saved.remove(&(name, item));
            self.names.purged.insert((name, item));
            // An unseen version with the same content is not the purged one, and keeps that content.
            let is_exclusive = names.len() == 1 && !self.may_be_unseen(name, item);
            self.purge_item(caller, item, outcome != Outcome::Unknown && is_exclusive);
            self.purging.extend((outcome == Outcome::Unknown).then_some(name));
        } else if caller == Caller::Team(team_of(name)) && !teams.contains(&team_of(name)) {
            // A refusal would reveal the other team's name, so the purge releases the lead's own pins.
            let released = [Owner::Version(name), Owner::Alias(name), Owner::UnnamedPut(caller)];
            self.claims.retain(|claim| claim.item != item || !released.contains(&claim.owner));
        }
    }

    pub(super) fn doom(&mut self, item: Item, is_erased: bool) {
        self.doomed.insert(item);
        for caller in CALLERS {
            self.id_policies.write((item, caller), None, Outcome::Unknown);
        }
        if is_erased {
            self.written.remove(&item);
            self.erased.insert(item);
        }
    }

    /// Applies a purge to one version. That of a team ends no pin of another caller, so it promises no erasure.
    fn purge_item(&mut self, caller: Caller, item: Item, is_erased: bool) {
        let is_foreign = |owner: Owner| match owner {
            Owner::Version(name) | Owner::Alias(name) => Caller::Team(team_of(name)) != caller,
            Owner::UnnamedPut(other) => other != caller,
            owner => owner == Owner::Pin,
        };
        if caller == Caller::Local
            || !self.claims.iter().any(|claim| claim.item == item && is_foreign(claim.owner))
        {
            return self.doom(item, is_erased && caller == Caller::Local);
        }
        self.claims.retain(|claim| claim.item != item || is_foreign(claim.owner));
        self.version_policies.retain(|&(kept, name, _)| kept != item || is_foreign(Owner::Version(name)));
        for requester in [caller, Caller::Local] {
            self.id_policies.write((item, requester), None, Outcome::Unknown);
        }
    }
}
