//! Brings the backup of one name up to date.

use std::collections::{BTreeSet, HashSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;
use velo_object::{Failure, FailureCode, ObjectId, ObjectKind, SizedBlob};
use velo_peers::refs::{RefName, Value, is_internal};
use velo_runtime::{boxed, now_ms};

use crate::context::{Context, for_all};
use crate::entry::{self, DAMAGED, Entry, RECORD, SAVED};
use crate::manifest::nonce;
use crate::packs::{self, Inherited};
use crate::record::{Hex, Record, Step};
use crate::{objects, versions};

/// The interval at which an upload checks that its version was not removed or purged.
const WITHDRAWAL_INTERVAL: Duration = Duration::from_millis(500);
/// The time for which the node's status reports that a name has got a second history.
const DIVERGENCE_WARNING_MS: u64 = 7 * 86_400_000;

/// The state that the passes for one name share.
#[derive(Default)]
pub(crate) struct Progress {
    pub(crate) done_bytes: AtomicU64,
    pub(crate) total_bytes: AtomicU64,
    /// The earlier versions that no node had. They are not tried with each new version.
    pub(crate) unavailable: Mutex<HashSet<ObjectId>>,
    /// Whether the backup has versions that the cluster has lost, and the operator may not know that yet.
    pub(crate) has_lost_versions: AtomicBool,
    /// Whether the deltas of all saved images were published since the last recheck.
    pub(crate) has_published_chains: AtomicBool,
}

/// Saves the kept versions, and releases the others. A name without a policy gets only its current version saved.
/// Returns whether nothing is left for a later pass.
#[boxed]
pub(crate) async fn name(context: &Context, name: &RefName, progress: &Progress) -> Result<bool, Failure> {
    let core = &context.core;
    let refuted = context.marks.refuted(name, &core.retention.history);
    let mut wanted = versions::kept(core, name);
    let mut entries = context.own_entries(name).await?;
    wanted.extend(versions::revived(core, name, &entries));
    wanted.truncate(if core.backup.policy(name).is_some() { usize::MAX } else { 1 });
    let mut result = Ok(());
    for (age, value) in wanted.iter().enumerate() {
        let Some(id) = value.id.filter(|id| age == 0 || !progress.unavailable.lock().contains(id)) else {
            continue;
        };
        if entries.iter().any(|entry| entry.is_in_history() && entry.value() == *value) {
            continue;
        }
        let entry = Entry {
            cluster: context.cluster.clone(),
            name: name.clone(),
            version: value.version,
            written_ms: value.written_ms,
            id,
            nonce: nonce(),
            suffixes: Vec::new(),
        };
        let saved = tokio::select! {
            biased;
            () = until_withdrawn(context, name, value) => continue,
            saved = version(context, entry, &entries, progress) => saved,
        };
        match saved {
            Ok(()) => entries = context.own_entries(name).await?,
            Err(Failure { code: FailureCode::NotFound, .. }) if age > 0 => {
                _ = progress.unavailable.lock().insert(id)
            }
            Err(failure) if failure.code == FailureCode::NotFound => result = Err(failure),
            Err(failure) => return Err(failure),
        }
    }
    if !wanted.is_empty() {
        context.try_to_save_settings().await;
    }
    if note_lost_versions(context, name, &entries, progress).await? {
        entries = context.own_entries(name).await?;
    }
    let mut is_finished = progress.unavailable.lock().is_empty();
    if !versions::obsolete(core, &entries, None, now_ms()).is_empty() {
        match versions::confirm(core).await {
            Ok(time_ms) => {
                let newest = context.newest_settings().await?;
                versions::release(context, versions::obsolete(core, &entries, Some(&newest), time_ms))
                    .await?;
            }
            Err(_) => is_finished = false,
        }
    }
    if entries
        .iter()
        .any(|entry| entry.is_saved() && entry.has(DAMAGED) && Some(&entry.value()) == wanted.first())
    {
        return Err(Failure::new(
            FailureCode::Mismatch,
            "its backup is damaged: put the content again, and run `velo backup verify`",
        ));
    }
    result?;
    context.marks.remove(name, &refuted);
    Ok(is_finished)
}

/// Makes the saved versions that the cluster does not know readable, and marks those of another history. Returns whether
/// it has marked any.
async fn note_lost_versions(
    context: &Context,
    name: &RefName,
    entries: &[Entry],
    progress: &Progress,
) -> Result<bool, Failure> {
    let known = context.core.retention.history.local(name);
    let Some(current) = known.first() else { return Ok(false) };
    let diverging = versions::diverging(&known, entries);
    let mut lost = entry::saved(entries);
    lost.retain(|entry| entry.version > current.version);
    lost.extend(&diverging);
    let is_recent =
        |entry: &&Entry| entry.diverged_ms() > Some(now_ms().saturating_sub(DIVERGENCE_WARNING_MS));
    let has_lost = !lost.is_empty() || entry::diverged(entries).iter().any(is_recent);
    progress.has_lost_versions.store(has_lost && current.id.is_some(), Relaxed);
    // `velo prune` of 0.17.0 removes the names of deltas that only the backup has.
    if !progress.has_published_chains.swap(true, Relaxed) {
        lost.extend(entry::saved(entries));
    }
    publish_chains(context, lost).await;
    // Until the cluster's own history is saved, a restore is better served by the other.
    if !entries.iter().any(|entry| entry.is_in_history() && entry.value() == *current) {
        return Ok(false);
    }
    for entry in &diverging {
        tracing::warn!(version = entry.label(), id = %entry.id, "the backup keeps a version that the cluster has lost");
        context.marks.add(name, entry.value());
        context.manifest.mark_diverged(entry, now_ms()).await?;
    }
    Ok(!diverging.is_empty())
}

/// Makes the saved versions of images readable.
pub(crate) async fn publish_chains(context: &Context, entries: Vec<&Entry>) {
    for entry in entries
        .into_iter()
        .filter(|entry| entry.id.kind == ObjectKind::Blob && !is_internal(entry.name.as_str()))
    {
        // A verification reports a damaged record.
        let chain = context.manifest.record(entry).await.map(|record| record.chain).unwrap_or_default();
        context.core.replication.publish_links(chain.into_iter().map(Step::link).collect()).await;
    }
}

async fn until_withdrawn(context: &Context, name: &RefName, value: &Value) {
    let retention = &context.core.retention;
    while context.core.names.resolve_name(name).is_some()
        && !retention.purges.purged_versions(name, &retention.history.local(name)).contains(&value.version)
    {
        tokio::time::sleep(WITHDRAWAL_INTERVAL).await;
    }
}

/// Saves a version as a new entry, or finishes an earlier attempt among the `existing` entries of its name.
#[boxed]
pub(crate) async fn version(
    context: &Context,
    entry: Entry,
    existing: &[Entry],
    progress: &Progress,
) -> Result<(), Failure> {
    let mut record = objects::describe(context, &entry.name, entry.id).await?;
    let inherited = packs::split(context, &entry, existing, &mut record).await?;
    write(context, entry, record, inherited, existing, progress).await
}

/// Saves an image again without the part of its chain that builds on `purged`, and releases its entry.
pub(crate) async fn without_bases(
    context: &Context,
    entry: Entry,
    purged: &BTreeSet<ObjectId>,
) -> Result<(), Failure> {
    let mut record = context.manifest.record(&entry).await?;
    let Some(last) = record.last_use(purged) else { return Ok(()) };
    let start = record.chain[last].link().target;
    record.chain.drain(..=last);
    record.objects.retain(|id, _| record.chain.iter().any(|step| step.link().delta == id.0));
    objects::fetch(context, start).await?;
    record.objects.insert(Hex(start), objects::sized(context, start).await?.size_bytes);
    let copy = Entry { nonce: nonce(), ..entry.clone() };
    write(context, copy, record, Inherited::default(), &[], &Progress::default()).await?;
    context.manifest.release(&entry).await
}

#[boxed]
async fn write(
    context: &Context,
    mut entry: Entry,
    record: Record,
    inherited: Inherited,
    existing: &[Entry],
    progress: &Progress,
) -> Result<(), Failure> {
    match existing.iter().find(|other| other.value() == entry.value() && other.suffixes == [RECORD]) {
        Some(earlier) if context.manifest.record(earlier).await.is_ok_and(|found| found == record) => {
            entry.nonce = earlier.nonce
        }
        _ => context.manifest.write(&entry.key(RECORD), &record).await?,
    }
    progress.done_bytes.store(0, Relaxed);
    progress.total_bytes.store(record.objects.values().sum(), Relaxed);
    context.locks.wait(&record).await?;
    // A damaged object can have the right size, and the new version may share it.
    let reads = existing.iter().any(|other| other.has(DAMAGED));
    let confirmed = &inherited.confirmed(context, entry.nonce).await?;
    for_all(Vec::from_iter(record.objects.clone()), |(id, size_bytes)| async move {
        let mut spaces = Vec::new();
        if reads || !confirmed.contains(&id) {
            spaces = objects::lacking_spaces(context, SizedBlob { blob: id.0, size_bytes }, reads).await?;
        }
        progress.done_bytes.fetch_add(if spaces.is_empty() { size_bytes } else { 0 }, Relaxed);
        objects::write(context, spaces, id.0, &progress.done_bytes).await
    })
    .await?;
    if !record.split_packs.is_empty() {
        let tree = objects::table(context, entry.id.blob).await?;
        packs::write_indexes(context, packs::lacking_indexes(context, &tree, &record).await?).await?;
    }
    context.core.transfers.folder.confirm().await?;
    // This is a new entry of a version that is saved again.
    if let Some(time_ms) = entry.diverged_ms() {
        context.manifest.mark_diverged(&entry, time_ms).await?;
    }
    context.manifest.mark(&entry, SAVED).await?;
    tracing::info!(name = %entry.name, version = entry.version, "backed up a version");
    Ok(())
}
