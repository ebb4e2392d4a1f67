//! Decides which versions belong into the backup, and which are released.

use std::collections::HashSet;

use velo_core::Core;
use velo_core::sync::confirm;
use velo_object::{Failure, ObjectId};
use velo_order::Order as _;
use velo_peers::refs::{RefName, Value, is_internal};

use crate::context::{Context, for_all};
use crate::entry::{self, Entry};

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
    known.into_iter().take(count).take_while(|value| value.id.is_some()).filter(is_kept).collect()
}

/// Catches up with the cluster's names and rules. Returns a time that has certainly passed.
pub(crate) async fn confirm(core: &Core) -> Result<u64, Failure> {
    let time = confirm::confirm(&core.cluster, &core.names, &[&core.retention.history.rules]).await;
    Ok(time.map_err(Failure::unavailable)?.map_or(0, |time| time.earliest_ms))
}

/// Returns the entries of one name that are no longer needed. A rule counts only saved versions, so that a backup that
/// is behind does not shrink.
pub(crate) fn obsolete(core: &Core, entries: &[Entry], now_ms: u64) -> Vec<Entry> {
    let history = &core.retention.history;
    let Some(name) = entries.first().map(|entry| &entry.name) else { return Vec::new() };
    let mut known = history.local(name);
    let Some(current) = known.first().cloned() else { return Vec::new() };
    let saved = Vec::from_iter(entry::saved(entries).into_iter().map(Entry::value));
    let is_up_to_date = entries.iter().any(|entry| entry.is_saved() && entry.value() == current);
    known.extend(entries.iter().map(Entry::value).filter(|value| value.version < current.version));
    known.order_by_key(|value| std::cmp::Reverse(value.version));
    known.dedup();
    let purged = core.retention.purges.purged_versions(name, &known);
    let counted = Vec::from_iter(
        saved
            .iter()
            .filter(|value| value.version <= current.version && !purged.contains(&value.version))
            .cloned(),
    );
    let retained: Option<HashSet<ObjectId>> =
        history.rule(name).map(|rule| &rule.retained(&counted, now_ms) | &history.retained(name));
    let is_obsolete = |entry: &Entry| {
        if entry.version >= current.version && entry.value() != current {
            // It has lost a conflict or a failover, or the numbers have begun again. It must not pass for the newest.
            return (is_up_to_date || current.id.is_none()) && entry.written_ms < current.written_ms;
        }
        current.id.is_none()
            || purged.contains(&entry.version)
            || !entry.is_saved() && saved.contains(&entry.value())
            || is_internal(name.as_str())
                && counted.first().is_some_and(|newest| newest.version > entry.version)
            || retained.as_ref().is_some_and(|retained| !retained.contains(&entry.id))
    };
    entries.iter().filter(|entry| !entry.is_released() && is_obsolete(entry)).cloned().collect()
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
