//! Decides which versions belong into the backup, and which are released.
//!
//! A cluster can go back: a node returns from an archive, or the only node with the newest versions is lost. The backup then
//! has versions that the cluster does not know, and the cluster gives their numbers to new ones. These are two *histories*
//! of the name. The cluster's ignorance releases neither.

use std::collections::HashSet;

use velo_core::Core;
use velo_core::sync::confirm;
use velo_object::{Failure, ObjectId};
use velo_order::Order as _;
use velo_peers::refs::{HISTORY, RefName, Value, is_internal};
use velo_peers::repository::{Decision, RepositoryName};
use velo_peers::retention::Rule;

use crate::context::{Context, for_all};
use crate::entry::Entry;
use crate::record::Settings;

/// Returns the last version or removal of a name.
pub(crate) fn current(core: &Core, name: &RefName) -> Option<Value> {
    core.names.refs().get(name).map(|state| state.current.value().clone())
}

/// Returns the versions that the cluster keeps of a name, the newest first. A repository has its history in its last one.
pub(crate) fn kept(core: &Core, name: &RefName) -> Vec<Value> {
    let history = &core.retention.history;
    let known = history.local(name);
    let purged = core.retention.purges.purged_versions(name, &known);
    let retained = history.rule(name).map(|_| history.retained(name));
    let count = if is_internal(name.as_str()) { 1 } else { usize::MAX };
    let is_kept = |value: &Value| {
        !purged.contains(&value.version)
            && retained.as_ref().zip(value.id).is_none_or(|(retained, id)| retained.contains(&id))
    };
    known[..end_of(&known)]
        .iter()
        .take(count)
        .filter(|value| value.id.is_some() && is_kept(value))
        .cloned()
        .collect()
}

/// Returns the position of the removal that has ended the versions before it. One is undone if the name has returned with its
/// last content, as in a rollback.
fn end_of(known: &[Value]) -> usize {
    let is_undone = |at: usize| {
        let next = at.checked_sub(1).and_then(|next| known[next].id);
        next.is_some() && known.get(at + 1).is_some_and(|last| last.id == next)
    };
    (0..known.len()).find(|at| known[*at].id.is_none() && !is_undone(*at)).unwrap_or(known.len())
}

/// Returns the kept versions that an undone removal has released, and that only the backup still lists.
pub(crate) fn revived(core: &Core, name: &RefName, entries: &[Entry]) -> Vec<Value> {
    let history = &core.retention.history;
    let mut known = history.local(name);
    let end = end_of(&known);
    let Some(removal) =
        known[..end].iter().find(|value| value.id.is_none()).filter(|_| !is_internal(name.as_str()))
    else {
        return Vec::new();
    };
    let numbers = known.get(end).map_or(0, |ended| ended.version)..removal.version;
    let is_forgotten = |value: &Value| {
        numbers.contains(&value.version) && known.iter().all(|own| own.version != value.version)
    };
    let mut revived = Vec::from_iter(
        entries.iter().filter(|entry| entry.was_in_history()).map(Entry::value).filter(is_forgotten),
    );
    revived.dedup_by_key(|value| value.version);
    known.extend(revived.iter().cloned());
    known.order_by_key(|value| std::cmp::Reverse(value.version));
    let purged = core.retention.purges.purged_versions(name, &known);
    known.retain(|value| !purged.contains(&value.version));
    let retained = history.rule(name).map(|rule| rule.retained(&known, velo_runtime::now_ms()));
    revived.retain(|value| {
        !purged.contains(&value.version)
            && retained.as_ref().zip(value.id).is_none_or(|(retained, id)| retained.contains(&id))
    });
    revived
}

/// Catches up with the cluster's names and rules. Returns a time that has certainly passed.
pub(crate) async fn confirm(core: &Core) -> Result<u64, Failure> {
    let time = confirm::confirm(&core.cluster, &core.names, &[&core.retention.history.rules]).await;
    Ok(time.map_err(Failure::unavailable)?.map_or(0, |time| time.earliest_ms))
}

/// Returns the unmarked entries of one name that the cluster's versions contradict. `known` has those, the newest first.
pub(crate) fn diverging<'a>(known: &[Value], entries: &'a [Entry]) -> Vec<&'a Entry> {
    // Only the record of a name has no gaps.
    let known = &known[..known.len().min(HISTORY)];
    // The winner of a conflict gets a higher number, which another node may have saved before this one knows it.
    let is_renumbered = |entry: &Entry| {
        known.first().is_some_and(|current| {
            entry.version > current.version
                && entry.value() == Value { version: entry.version, ..current.clone() }
        })
    };
    let is_unknown =
        |entry: &&Entry| entry.is_in_history() && !known.contains(&entry.value()) && !is_renumbered(entry);
    let mut unknown = Vec::from_iter(entries.iter().filter(is_unknown));
    // A later version with an earlier time shows that a clock was wrong.
    let has_true_time = |own: &Value| {
        known.iter().all(|later| later.version <= own.version || later.written_ms >= own.written_ms)
    };
    let contradicts = |own: &Value, entry: &Entry| {
        entry.version == own.version
            || entry.version > own.version && entry.written_ms < own.written_ms && has_true_time(own)
    };
    let fork = known.iter().rev().find(|own| unknown.iter().any(|entry| contradicts(own, entry)));
    unknown.retain(|entry| fork.is_some_and(|fork| entry.version >= fork.version));
    unknown
}

/// Returns the entries of one name that are no longer needed. A rule counts only saved versions, so that a backup that
/// is behind does not shrink. The rule in the `newest` settings must agree, if they were read.
pub(crate) fn obsolete(core: &Core, entries: &[Entry], newest: Option<&Settings>, now_ms: u64) -> Vec<Entry> {
    let history = &core.retention.history;
    let Some(name) = entries.first().map(|entry| &entry.name) else { return Vec::new() };
    let mut known = history.local(name);
    let Some(current) = known.first().cloned() else { return Vec::new() };
    let diverging = diverging(&known, entries);
    let (own, others): (Vec<&Entry>, Vec<&Entry>) = entries.iter().partition(|entry| {
        (entry.version < current.version || entry.value() == current)
            && entry.diverged_ms().is_none()
            && !diverging.contains(entry)
    });
    let mut saved = Vec::from_iter(own.iter().filter(|entry| entry.is_saved()).map(|entry| entry.value()));
    saved.dedup_by_key(|value| value.version);
    known.extend(own.iter().map(|entry| entry.value()));
    known.order_by_key(|value| std::cmp::Reverse(value.version));
    known.dedup();
    let purged = core.retention.purges.purged_versions(name, &known);
    let counted = Vec::from_iter(saved.iter().filter(|value| !purged.contains(&value.version)).cloned());
    let rule = history.rule(name);
    let rule = newest.map_or(rule, |newest| Rule::widest(rule, newest.rule(name).map(|(_, rule)| rule)));
    let retained: Option<HashSet<ObjectId>> =
        rule.map(|rule| &rule.retained(&counted, now_ms) | &history.retained(name));
    let has_expired = |entry: &Entry| retained.as_ref().is_some_and(|retained| !retained.contains(&entry.id));
    let is_obsolete = |entry: &&Entry| {
        current.id.is_none()
            || purged.contains(&entry.version)
            || !entry.is_saved() && saved.contains(&entry.value())
            || is_internal(name.as_str())
                && counted.first().is_some_and(|newest| newest.version > entry.version)
            || has_expired(entry)
    };
    // A rule judges a version of another history as if it came just before the cluster's version with its number.
    let repository_purge = RepositoryName::from_log_name(name)
        .and_then(|repository| self::current(core, &Decision::Purge.name(&repository)));
    let is_other_obsolete = |entry: &&Entry| {
        if repository_purge.as_ref().is_some_and(|purge| entry.written_ms < purge.written_ms) {
            return true;
        }
        let is_earlier = entry.written_ms < current.written_ms;
        let newer = counted.iter().filter(|value| value.version >= entry.version).cloned();
        let merged = Vec::from_iter(newer.chain([entry.value()]));
        is_earlier && (current.id.is_none() || !entry.is_saved() && saved.contains(&current))
            || saved.contains(&entry.value())
            || has_expired(entry)
                && rule.is_some_and(|rule| !rule.retained(&merged, now_ms).contains(&entry.id))
    };
    let obsolete =
        own.iter().copied().filter(is_obsolete).chain(others.into_iter().filter(is_other_obsolete));
    obsolete.filter(|entry| !entry.is_released()).cloned().collect()
}

pub(crate) async fn release(context: &Context, entries: Vec<Entry>) -> Result<(), Failure> {
    for_all(entries, |entry| async move { context.manifest.release(&entry).await }).await.map(drop)
}

pub(crate) async fn release_cluster(context: &Context, cluster: &str) -> Result<(), Failure> {
    if cluster == context.cluster {
        return Err(Failure::invalid(
            "this is the node's own cluster, whose versions `velo ref rm` and `velo ref keep` release",
        ));
    }
    let mut entries = context.manifest.entries(cluster, None).await?;
    entries.retain(|entry| !entry.is_released());
    release(context, entries).await
}

#[cfg(test)]
mod tests {
    use velo_object::{BlobId, ObjectKind};

    use super::*;
    use crate::entry::{RECORD, SAVED};

    /// Returns the entries with these numbers and times.
    fn entries(versions: &[(u64, u64)]) -> Vec<Entry> {
        let entry = |&(version, written_ms): &(u64, u64)| Entry {
            cluster: String::new(),
            name: "a".parse().unwrap(),
            version,
            written_ms,
            id: ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&written_ms.to_le_bytes()) },
            nonce: 0,
            suffixes: vec![RECORD.to_owned(), SAVED.to_owned()],
        };
        versions.iter().map(entry).collect()
    }

    #[test]
    fn only_a_contradiction_shows_another_history() {
        let diverging = |known: &[(u64, u64)], saved: &[(u64, u64)]| {
            let known = Vec::from_iter(entries(known).iter().map(Entry::value));
            Vec::from_iter(diverging(&known, &entries(saved)).iter().map(|entry| entry.written_ms))
        };
        let saved = [(3, 30), (2, 20), (1, 10)];
        assert_eq!(diverging(&[(1, 10)], &saved), [0; 0], "this node may only be slow");
        assert_eq!(diverging(&[(5, 50), (4, 40), (3, 30)], &saved), [0; 0], "the record has moved on");
        assert_eq!(diverging(&[(2, 20), (1, 90)], &[(3, 30)]), [0; 0], "the first writer's clock was fast");
        assert_eq!(diverging(&[(2, 40), (1, 10)], &saved), [30, 20]);
        assert_eq!(diverging(&[(2, 15), (1, 10)], &saved), [30, 20], "the new host's clock is slow");
        assert_eq!(diverging(&[(2, 40), (1, 10)], &[(3, 30)]), [30], "a rule has released the others");
        assert_eq!(diverging(&[(2, 40), (1, 10)], &[(3, 40), (2, 20)]), [20], "the winner has a new number");
    }
}
