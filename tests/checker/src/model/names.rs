//! The versions of names, and the rules and policies that apply to them.

use std::collections::BTreeSet;
use std::ops::Range;

use super::register::{Outcome, Registers};
use crate::content::Item;
use crate::operation::{Name, PREFIXES, Policy, Rule, team_of};
use crate::world::NodeIndex;

/// The time by which a check may lag behind its reading of the clock.
const AGE_MARGIN_MS: u64 = 5000;

/// An attempt to write a version.
#[derive(Clone)]
pub struct Version {
    pub name: Name,
    pub item: Item,
    pub writer: NodeIndex,
    pub outcome: Outcome,
    /// The right time of the attempt's start and end.
    pub written_ms: Range<u64>,
    /// The number of times that the cluster had settled before.
    pub period: usize,
}

#[derive(Default, Clone)]
pub struct Names {
    /// All attempts, the oldest first.
    pub versions: Vec<Version>,
    pub current: Registers<Name, Item>,
    pub rules: Registers<Name, Rule>,
    pub policies: Registers<Name, Policy>,
    /// The quota of each team.
    pub quotas: Registers<usize, u64>,
    /// The names that may have had a conflict, whose losers are not in the history but stay.
    pub contested: BTreeSet<Name>,
    /// The names that have been removed for a day under a rule.
    pub ended: BTreeSet<Name>,
    /// The earlier versions that a purge may have ended. A put without the name does not bring them back.
    pub purged: BTreeSet<(Name, Item)>,
}

impl Names {
    pub fn history(&self, name: Name) -> impl DoubleEndedIterator<Item = &Version> {
        self.versions.iter().filter(move |version| version.name == name)
    }

    /// Returns the names that may ever have had this content.
    pub fn of(&self, item: Item) -> BTreeSet<Name> {
        self.versions.iter().filter(|version| version.item == item).map(|version| version.name).collect()
    }

    pub fn possible_rules(&self, name: Name) -> Vec<Option<Rule>> {
        self.rules.possible_or(name, PREFIXES[team_of(name)])
    }

    /// Returns the possible values of a field of a name's policy, with its default for no policy. A policy that only adds nodes
    /// leaves that of the prefix in force.
    pub fn policy_values<T: Default>(&self, name: Name, field: fn(Policy) -> T) -> impl Iterator<Item = T> {
        let of_prefix = self.policies.possible(PREFIXES[team_of(name)]);
        let in_force = move |own: Option<Policy>| match own {
            Some(Policy { copies: 1.., .. }) => vec![own],
            _ => of_prefix.clone(),
        };
        self.policies
            .possible(name)
            .into_iter()
            .flat_map(in_force)
            .map(move |policy| policy.map(field).unwrap_or_default())
    }

    pub fn may_have_policy(&self, name: Name) -> bool {
        self.policies.possible_or(name, PREFIXES[team_of(name)]).iter().any(Option::is_some)
    }

    pub fn may_have_quota(&self, team: usize) -> bool {
        self.quotas.possible(team).iter().any(Option::is_some)
    }

    /// Records that a day passes in a settled cluster.
    pub fn pass_day(&mut self) {
        let has_ended =
            |name: &Name| self.current.possible(name) == [None] && !self.possible_rules(name).contains(&None);
        let ended = Vec::from_iter(self.current.keys().into_iter().filter(has_ended));
        self.ended.extend(ended);
    }

    /// Returns whether no rule can release this version, however the uncertain writes turn out.
    fn is_safe_from_rules(&self, name: Name, item: Item, now_ms: u64) -> bool {
        self.is_safe_by(name, item, now_ms, |_| true).unwrap_or(false)
    }

    /// Returns the same for the copy of `holder`, or for any copy. A write without a quorum renews an earlier
    /// version only on its own node until the cluster settles, because the others may not know it.
    pub fn is_safe_on(
        &self,
        holder: Option<NodeIndex>,
        name: Name,
        item: Item,
        period: usize,
        now_ms: u64,
    ) -> bool {
        let is_known = |version: &Version| {
            version.outcome == Outcome::Ordered || version.period < period || Some(version.writer) == holder
        };
        self.is_safe_from_rules(name, item, now_ms)
            && self.is_safe_by(name, item, now_ms, is_known).unwrap_or(true)
    }

    /// Judges a version by its last acknowledged write that `is_known` accepts, if it has one.
    fn is_safe_by(
        &self,
        name: Name,
        item: Item,
        now_ms: u64,
        is_known: impl Fn(&Version) -> bool,
    ) -> Option<bool> {
        let history = Vec::from_iter(self.history(name));
        let position = history.iter().rposition(|&version| {
            version.item == item && version.outcome != Outcome::Unknown && is_known(version)
        })?;
        let version = history[position];
        let may_be_newer = |other: &&&Version| {
            // A node that was restored from a snapshot can be unaware of any earlier write.
            version.outcome != Outcome::Ordered
                || other.period == version.period && other.outcome != Outcome::Ordered
        };
        let newer = history[..position].iter().filter(may_be_newer).chain(&history[position..]);
        let rank = BTreeSet::from_iter(newer.map(|other| other.item)).len();
        // Under a rule, the versions of a removed name give way to writes.
        let exists = !self.current.possible(name).contains(&None);
        let is_safe = self.current.certain(name) == Some(item)
            || self.possible_rules(name).into_iter().flatten().all(|rule| {
                exists
                    && (rank <= rule.versions.max(1)
                        || now_ms + AGE_MARGIN_MS < version.written_ms.start + rule.age_ms)
            });
        Some(is_safe)
    }

    /// Returns whether this is surely the current version, or a version of the history that a rule keeps.
    pub fn keeps(&self, name: Name, item: Item, now_ms: u64) -> bool {
        self.current.certain(name) == Some(item)
            || !self.contested.contains(name)
                && !self.purged.contains(&(name, item))
                && !self.current.possible(name).contains(&None)
                && !self.possible_rules(name).contains(&None)
                && self.is_safe_from_rules(name, item, now_ms)
    }

    /// Returns whether a name has no rule, and surely was not removed.
    pub fn is_unruled(&self, name: Name) -> bool {
        let is_removed = self.current.was_written(name) && self.current.possible(name).contains(&None);
        !is_removed && self.possible_rules(name) == [None]
    }

    /// Returns whether a rule surely releases this version.
    pub fn releases(&self, name: Name, item: Item, now_ms: u64) -> bool {
        let Some(version) = self.history(name).rfind(|version| version.item == item) else { return true };
        let newer = self.history(name).rev().take_while(|other| other.item != item);
        let newer = newer.filter(|other| other.outcome == Outcome::Ordered).map(|other| other.item);
        let newer = BTreeSet::from_iter(newer).len();
        let releases =
            |rule: Rule| newer >= rule.versions.max(1) && now_ms >= version.written_ms.end + rule.age_ms;
        let is_replaced = self.current.certain(name).is_some_and(|current| current != item)
            && self.possible_rules(name).into_iter().all(|rule| rule.is_some_and(releases));
        !self.contested.contains(name) && (is_replaced || self.ended.contains(name))
    }
}
