//! Finds the versions that a rule keeps, and that only the backup still lists.
//!
//! The record of a name has ten versions, and only a node with the content remembers an earlier one. So no node knows those
//! after a restore, or after the loss of their last holder.

use std::collections::HashSet;

use velo_order::Order as _;
use velo_peers::refs::{HISTORY, RefName, Value};
use velo_peers::retention::Rule;
use velo_runtime::now_ms;

use super::Retention;

/// Returns the versions among `saved` that are older than the record, are not `known`, and that the rule certainly keeps.
/// A number that neither list has counts as a version with other content. Both lists have the newest first.
fn unknown_and_kept(rule: Rule, known: &[Value], saved: &[Value], now_ms: u64) -> Vec<Value> {
    let Some((record, archived)) = known.split_at_checked(HISTORY) else { return Vec::new() };
    let mut previous = record[HISTORY - 1].version;
    let mut earlier = Vec::from_iter(archived.iter().chain(saved).filter(|value| value.version < previous));
    earlier.order_by_key(|value| std::cmp::Reverse(value.version));
    earlier.dedup_by_key(|value| value.version);
    let archived: HashSet<u64> = archived.iter().map(|value| value.version).collect();
    let mut newer: HashSet<_> = record.iter().filter_map(|value| value.id).collect();
    let mut missing = 0;
    let mut kept = Vec::new();
    for value in earlier {
        missing += std::mem::replace(&mut previous, value.version) - value.version - 1;
        let is_kept = now_ms.saturating_sub(value.written_ms) < rule.age_ms
            || newer.len() as u64 + missing < rule.versions.into();
        if value.id.is_some_and(|id| newer.insert(id)) && is_kept && !archived.contains(&value.version) {
            kept.push(value.clone());
        }
    }
    kept
}

/// Returns whether a rule may keep the newest version that is missing between or below the `known` ones.
fn may_keep_unknown(rule: Rule, known: &[Value], now_ms: u64) -> bool {
    if known.len() < HISTORY {
        return false;
    }
    let steps = known[HISTORY - 1..].windows(2);
    let gapless = &known[..HISTORY + steps.take_while(|pair| pair[0].version == pair[1].version + 1).count()];
    let newer: HashSet<_> = gapless.iter().filter_map(|value| value.id).collect();
    let oldest = &gapless[gapless.len() - 1];
    oldest.version > 1
        && (now_ms.saturating_sub(oldest.written_ms) < rule.age_ms || newer.len() < rule.versions as usize)
}

impl Retention {
    fn rule_time_ms(&self) -> u64 {
        self.history.ages.now_ms().unwrap_or_else(now_ms)
    }

    /// Returns whether the backup may have versions that the rule of a name keeps, and that this node does not know.
    pub(super) fn may_lack_saved(&self, name: &RefName) -> bool {
        let rule = self.history.rule(name).filter(|_| self.history.backup.policy(name).is_some());
        rule.is_some_and(|rule| may_keep_unknown(rule, &self.history.local(name), self.rule_time_ms()))
    }

    /// Returns the versions among `saved` that this node does not know, that the rule keeps, and that were not purged.
    pub(super) fn kept_among_saved(&self, name: &RefName, saved: &[Value]) -> Vec<Value> {
        let Some(rule) = self.history.rule(name) else { return Vec::new() };
        let mut all = self.history.local(name);
        let mut kept = unknown_and_kept(rule, &all, saved, self.rule_time_ms());
        all.extend(kept.iter().cloned());
        all.order_by_key(|value| std::cmp::Reverse(value.version));
        let purged = self.purges.purged_versions(name, &all);
        // The backup may not have answered the search of a purge.
        let is_erased = |id| self.purges.has_erased_unseen(name, id);
        kept.retain(|value| !purged.contains(&value.version) && !value.id.is_some_and(is_erased));
        kept
    }
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, ObjectId, ObjectKind};

    use super::*;

    /// Returns versions with content of their own, whose times are their numbers.
    fn versions(numbers: impl IntoIterator<Item = u64>) -> Vec<Value> {
        let value = |version: u64| Value {
            version,
            id: Some(ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&version.to_le_bytes()) }),
            written_ms: version,
        };
        let mut values = Vec::from_iter(numbers.into_iter().map(value));
        values.reverse();
        values
    }

    fn kept(rule: Rule, known: &[Value], saved: &[Value]) -> Vec<u64> {
        let kept = unknown_and_kept(rule, known, saved, 30);
        assert!(kept.is_empty() || may_keep_unknown(rule, known, 30));
        kept.iter().map(|value| value.version).collect()
    }

    #[test]
    fn a_rule_keeps_saved_versions_by_number_and_by_age() {
        let record = versions(21..=30);
        let saved = versions(1..=30);
        assert_eq!(kept(Rule { versions: 12, age_ms: 0 }, &record, &saved), [20, 19]);
        assert_eq!(kept(Rule { versions: 0, age_ms: 13 }, &record, &saved), [20, 19, 18]);
        let with_archive = versions([19].into_iter().chain(21..=30));
        assert_eq!(kept(Rule { versions: 13, age_ms: 0 }, &with_archive, &saved), [20, 18]);
    }

    #[test]
    fn versions_that_the_backup_lacks_count_too() {
        let rule = Rule { versions: 13, age_ms: 0 };
        assert_eq!(kept(rule, &versions(21..=30), &versions(1..=18)), [18]);
        assert_eq!(kept(rule, &versions(21..=30), &versions(1..=17)), [0; 0]);
    }

    #[test]
    fn the_backup_is_not_asked_if_the_kept_versions_are_known() {
        let may_keep =
            |versions, age_ms, known: &[Value]| may_keep_unknown(Rule { versions, age_ms }, known, 30);
        assert!(!may_keep(10, 9, &versions(21..=30)));
        assert!(!may_keep(12, 0, &versions(19..=30)));
        assert!(!may_keep(99, 99, &versions(1..=30)));
        assert!(!may_keep(99, 99, &versions(22..=30)), "a short record has dropped nothing");
    }
}
