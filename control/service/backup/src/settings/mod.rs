//! Compares the settings of the cluster with the saved ones. The newer record wins, because a cluster may have gone back.

pub(crate) mod restore;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use velo_core::Core;
use velo_peers::refs::RefName;
use velo_peers::retention::{NamePattern, Rule};
use velo_peers::table::{Schema, Table};

use crate::record::{Settings, Versions};

/// The values of one kind of setting, and the versions of their records.
type Kind<'a, K, V> = (&'a BTreeMap<K, V>, &'a BTreeMap<K, u64>);

fn read<V: Schema + Copy>(table: &Table<V>) -> (BTreeMap<V::Key, V>, BTreeMap<V::Key, u64>) {
    let values = table.iter().map(|(key, value, _)| (key.clone(), *value)).collect();
    (values, table.versions().map(|(key, version)| (key.clone(), version)).collect())
}

/// Returns the keys whose saved record is newer, and has another value. Release 0.17.0 saves no versions.
fn newer<'a, K: Ord, V: PartialEq>(own: Kind<'_, K, V>, saved: Kind<'a, K, V>) -> BTreeSet<&'a K> {
    let is_newer = |key: &K| own.1.get(key).is_none_or(|version| saved.1.get(key) > Some(version));
    saved
        .0
        .keys()
        .chain(saved.1.keys())
        .filter(|key| is_newer(key) && own.0.get(key) != saved.0.get(key))
        .collect()
}

fn merge<K: Ord + Clone, V: PartialEq + Copy>(
    values: &mut BTreeMap<K, V>,
    versions: &mut BTreeMap<K, u64>,
    saved: Kind<'_, K, V>,
) {
    for key in newer((values, versions), saved) {
        values.remove(key);
        values.extend(saved.0.get(key).map(|value| (key.clone(), *value)));
        versions.extend(saved.1.get(key).map(|version| (key.clone(), *version)));
    }
}

fn describe<K: Ord + Display, V: PartialEq>(
    what: &str,
    own: Kind<'_, K, V>,
    saved: Kind<'_, K, V>,
) -> Vec<String> {
    newer(own, saved).into_iter().map(|key| format!("the {what} for `{key}`")).collect()
}

/// Returns a number that changes with each setting that is saved.
pub(crate) fn change_count(core: &Core) -> u64 {
    let limits = core.access.prefixes.limits.lock().change_count();
    let rules = core.retention.history.rules.lock().change_count();
    let policies = core.backup.policies.lock().change_count();
    limits + rules + policies + core.rollouts.policies.change_count()
}

impl Settings {
    pub(crate) fn of(core: &Core) -> Self {
        let mut settings = Self::default();
        let Self { policies, rules, prefixes, git_quotas, replicated, versions } = &mut settings;
        (*policies, versions.policies) = read(&core.backup.policies.lock());
        (*rules, versions.rules) = read(&core.retention.history.rules.lock());
        (*prefixes, versions.prefixes) = read(&core.access.prefixes.limits.lock());
        let limited =
            prefixes.iter().filter(|(_, limits)| limits.quota_bytes.is_some()).map(|(prefix, _)| prefix);
        git_quotas.extend(limited.filter(|prefix| core.access.prefixes.includes_git(prefix)).cloned());
        replicated.extend(core.rollouts.policies.list().into_iter().map(|policy| policy.names));
        settings
    }

    pub(crate) fn merged(mut self, saved: &Self) -> Self {
        let Versions { policies, rules, prefixes } = &mut self.versions;
        merge(&mut self.policies, policies, (&saved.policies, &saved.versions.policies));
        merge(&mut self.rules, rules, (&saved.rules, &saved.versions.rules));
        merge(&mut self.prefixes, prefixes, (&saved.prefixes, &saved.versions.prefixes));
        self.git_quotas.extend(saved.git_quotas.iter().cloned());
        self.git_quotas
            .retain(|prefix| self.prefixes.get(prefix).is_some_and(|limits| limits.quota_bytes.is_some()));
        self
    }

    /// Names the settings in which [`Self::merged`] differs.
    pub(crate) fn lost(&self, saved: &Self) -> Vec<String> {
        [
            describe("rule", (&self.rules, &self.versions.rules), (&saved.rules, &saved.versions.rules)),
            describe(
                "backup policy",
                (&self.policies, &self.versions.policies),
                (&saved.policies, &saved.versions.policies),
            ),
            describe(
                "limits",
                (&self.prefixes, &self.versions.prefixes),
                (&saved.prefixes, &saved.versions.prefixes),
            ),
        ]
        .concat()
    }

    /// Returns the rule of a name, with its pattern.
    pub(crate) fn rule(&self, name: &RefName) -> Option<(&NamePattern, Rule)> {
        NamePattern::matching(name)
            .find_map(|pattern| self.rules.get_key_value(&pattern))
            .map(|(pattern, rule)| (pattern, *rule))
    }
}
