//! Deletes the objects that only released or purged versions need.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use parking_lot::Mutex;
use velo_api::OriginRemoval;
use velo_core::transfers::origin::{Space, SplitPack, may_be_table};
use velo_object::{BlobId, Failure, FailureCode, ObjectId, ObjectKind};
use velo_origin_client::{RemoteError, with_retries};
use velo_peers::refs::{RefName, is_internal};
use velo_peers::retention::MAX_LISTED_FILES;

use crate::context::{Context, for_all};
use crate::entry::{self, Entry, RECORD};
use crate::record::Hex;
use crate::{objects, packs, save, versions};

/// Maximum number of objects under one lock, so that their deletion ends well within its lease.
const OBJECTS_PER_LOCK: usize = 10_000;
/// Maximum number of absent nodes that a refusal names.
const MAX_NAMED_NODES: usize = 10;

pub(crate) async fn released(
    context: &Context,
    min_age_ms: u64,
    dry_run: bool,
) -> Result<OriginRemoval, Failure> {
    let entries = context.manifest.all().await?;
    let time_ms = versions::confirm(&context.core).await?;
    let newest = context.newest_settings().await?;
    // Nothing else looks after the names without a policy.
    let obsolete = Vec::from_iter(
        entry::by_name(&entries)
            .filter(|group| group[0].cluster == context.cluster)
            .flat_map(|group| versions::obsolete(&context.core, group, Some(&newest), time_ms)),
    );
    if !dry_run {
        versions::release(context, obsolete.clone()).await?;
    }
    let is_old = |entry: &Entry| {
        entry.released_ms().map_or(0, |released_ms| time_ms.saturating_sub(released_ms)) >= min_age_ms
    };
    let (old, recent): (Vec<_>, Vec<_>) =
        entries.into_iter().filter(Entry::is_released).chain(obsolete).partition(is_old);
    let mut removal = Removal::new(context, &old, dry_run);
    removal.report.recent_versions = recent.len() as u64;
    removal.run(&[Space::Backup], named_content(context, None)).await
}

/// Returns the entries of other images whose chains build on this content.
async fn dependants(
    context: &Context,
    mut entries: Vec<Entry>,
    ids: &BTreeSet<ObjectId>,
) -> Result<Vec<Entry>, Failure> {
    let has_blobs = ids.iter().any(|id| id.kind == ObjectKind::Blob);
    entries.retain(|entry| has_blobs && entry.id.kind == ObjectKind::Blob && !ids.contains(&entry.id));
    let check = |entry: Entry| async move {
        // An unreadable record spares its objects, or stops the deletion.
        let record = context.manifest.record(&entry).await.unwrap_or_default();
        Ok(record.last_use(ids).map(|_| entry))
    };
    Ok(for_all(entries, check).await?.into_iter().flatten().collect())
}

pub(crate) async fn detach(context: &Context, ids: &BTreeSet<ObjectId>) -> Result<(), Failure> {
    let mut entries = context.manifest.entries(&context.cluster, None).await?;
    entries.retain(Entry::is_saved);
    for entry in dependants(context, entries, ids).await? {
        // The purge then reports that the base stays for this version.
        if let Err(error) = save::without_bases(context, entry, ids).await {
            tracing::warn!(%error, "cannot back an image up without its purged base");
        }
    }
    Ok(())
}

pub(crate) async fn purged(
    context: &Context,
    name: Option<&RefName>,
    ids: &BTreeSet<ObjectId>,
    dry_run: bool,
) -> Result<OriginRemoval, Failure> {
    let mut entries = context.manifest.all().await?;
    let released = entries.iter().filter(|entry| entry.is_released()).cloned().collect();
    // A restore has brought the name from these forgotten clusters, whose earlier versions of it this one may never have had.
    let in_use: BTreeSet<&String> =
        entries.iter().filter(|entry| !entry.is_released()).map(|entry| &entry.cluster).collect();
    let is_source = |entry: &&Entry| {
        Some(&entry.name) == name && ids.contains(&entry.id) && !in_use.contains(&entry.cluster)
    };
    let sources: BTreeSet<String> =
        entries.iter().filter(is_source).map(|entry| entry.cluster.clone()).collect();
    entries.retain(|entry| {
        let is_own = entry.cluster == context.cluster;
        let is_put_again =
            !dry_run && is_own && versions::current(&context.core, &entry.name) == Some(entry.value());
        !is_put_again
            && ((is_own || entry.is_released() && sources.contains(&entry.cluster))
                && Some(&entry.name) == name
                || (is_own || entry.is_released()) && ids.contains(&entry.id))
    });
    if !dry_run {
        versions::release(context, entries.iter().filter(|entry| !entry.is_released()).cloned().collect())
            .await?;
    }
    entries.extend(dependants(context, released, ids).await?);
    let mut removal = Removal::new(context, &entries, dry_run);
    let mut named = named_content(context, name);
    for id in ids {
        named.retain(|other, _| other.blob != id.blob);
        removal.roots.insert(id.blob);
        removal.candidates.insert(id.blob);
        if id.kind == ObjectKind::Tree {
            removal.candidates.extend(
                objects::stored_tree(context, Space::Permanent, id.blob).await?.iter().map(|part| part.blob),
            );
        }
    }
    removal.run(&Space::ALL, named).await
}

/// Returns the content that the names of this cluster keep. Nodes may rely on the origin as its only copy.
fn named_content(context: &Context, except: Option<&RefName>) -> HashMap<ObjectId, RefName> {
    let core = &context.core;
    let names = Vec::from_iter(core.names.refs().iter_live().map(|state| state.name().clone()));
    let mut named = HashMap::new();
    for name in names.iter().filter(|name| !is_internal(name.as_str()) && Some(*name) != except) {
        let mut kept = versions::kept(core, name);
        kept.truncate(if core.retention.history.rule(name).is_some() { usize::MAX } else { 1 });
        for id in kept.iter().filter_map(|value| value.id) {
            let links = core.replication.links_to(id.blob);
            let bases = links.iter().map(|link| ObjectId { kind: ObjectKind::Blob, blob: link.base });
            named.extend(bases.chain([id]).map(|id| (id, name.clone())));
        }
    }
    named
}

/// Returns the packs and files of a named tree, unless neither a reachable node nor the origin has its table.
async fn parts_of(context: &Context, table: BlobId) -> Result<Option<Vec<BlobId>>, Failure> {
    let tree = match context.core.retention.locator.blobs_of(table).await {
        Some(parts) if parts.len() < MAX_LISTED_FILES => return Ok(Some(parts)),
        // The list may be cut. A member has the table, so a failure to fetch it does not mean that it is lost.
        Some(_) => objects::table(context, table).await?,
        None => match objects::saved_table(context, table).await {
            Err(Failure { code: FailureCode::NotFound, .. }) => return Ok(None),
            tree => tree?,
        },
    };
    let files = tree.iter().filter(|entry| entry.has_content()).map(|entry| entry.blob);
    Ok(Some(tree.packs().map(|pack| pack.blob).chain(files).collect()))
}

/// Returns the blobs for which a named tree may rely on the origin. An upload builds on the name's previous version without
/// fetching its files. So if the table is out of reach, the earlier versions that the origin has stand in for it.
async fn needs_of(
    context: &Context,
    table: BlobId,
    name: &RefName,
    is_purge: bool,
) -> Result<Vec<BlobId>, Failure> {
    if let Some(parts) = parts_of(context, table).await? {
        return Ok(parts);
    }
    let history = &context.core.retention.history;
    let known = history.local(name);
    // A purge must not wait for a node that is down, and nothing waits for a table that is lost.
    if !is_purge
        && history.may_lack_versions(name)
        && !context.core.retention.locator.all_lack_table(table).await
    {
        return Err(unknown_files(context, name));
    }
    let mut needs = Vec::new();
    for id in
        known.iter().filter_map(|value| value.id).filter(|id| id.kind == ObjectKind::Tree && id.blob != table)
    {
        needs.extend(parts_of(context, id.blob).await?.into_iter().flatten().chain([id.blob]));
    }
    Ok(needs)
}

fn unknown_files(context: &Context, name: &RefName) -> Failure {
    let absent = context.core.retention.locator.absent_members();
    let listed = absent.iter().take(MAX_NAMED_NODES).map(|node| context.core.cluster.describe(node));
    let listed = Vec::from_iter(listed).join(", ");
    let remedy = match absent.len() {
        0 => {
            "repair the failed disks that `velo status` shows, or upgrade the nodes of 0.17.0, and try again"
                .to_owned()
        }
        1 => format!("start node {listed}, or run `velo cluster revoke NODE` if it is lost"),
        count => format!(
            "{count} nodes are away, among them {listed}. Start them, or run `velo cluster revoke NODE` for the lost ones"
        ),
    };
    Failure::unavailable(format!(
        "nothing is deleted, because no reachable node knows the files of `{name}`: {remedy}"
    ))
}

struct Removal<'a> {
    context: &'a Context,
    dry_run: bool,
    /// The entries to remove, by the keys of their records.
    doomed: BTreeMap<String, Entry>,
    /// The blobs to delete unless something needs them, and the ids among them.
    candidates: BTreeSet<BlobId>,
    roots: BTreeSet<BlobId>,
    /// The keys of the records whose objects were spared.
    seen: BTreeSet<String>,
    /// The content of those records.
    recorded: BTreeSet<ObjectId>,
    kept_for: BTreeSet<String>,
    report: OriginRemoval,
}

impl<'a> Removal<'a> {
    fn new(context: &'a Context, doomed: &[Entry], dry_run: bool) -> Self {
        Self {
            context,
            dry_run,
            doomed: doomed.iter().map(|entry| (entry.key(RECORD), entry.clone())).collect(),
            candidates: BTreeSet::new(),
            roots: doomed.iter().map(|entry| entry.id.blob).collect(),
            seen: BTreeSet::new(),
            recorded: BTreeSet::new(),
            kept_for: BTreeSet::new(),
            report: OriginRemoval::default(),
        }
    }

    async fn run(
        mut self,
        spaces: &[Space],
        named: HashMap<ObjectId, RefName>,
    ) -> Result<OriginRemoval, Failure> {
        let context = self.context;
        let contents =
            for_all(Vec::from_iter(self.doomed.values()), |entry| contents(context, entry)).await?;
        self.candidates.extend(contents.iter().flatten());
        self.spare_recorded().await?;
        self.spare_named(named, contents, spaces.contains(&Space::Permanent)).await?;
        if spaces.contains(&Space::Permanent) {
            self.spare_permanent_trees().await?;
        }
        // Tables go last, so that an interrupted purge can find the other blobs again.
        let (roots, parts): (Vec<BlobId>, Vec<BlobId>) =
            self.candidates.iter().partition(|blob| self.roots.contains(blob));
        for batch in parts.chunks(OBJECTS_PER_LOCK).chain(roots.chunks(OBJECTS_PER_LOCK)) {
            if self.dry_run {
                self.delete(spaces, batch).await?;
            } else {
                let deleted = context
                    .locks
                    .hold(&batch.iter().copied().map(Hex).collect(), self.delete(spaces, batch))
                    .await?;
                deleted.ok_or_else(|| {
                    Failure::unavailable(
                        "the origin was too slow, so only some objects are deleted: repeat the command",
                    )
                })?;
            }
        }
        if !self.dry_run && !self.doomed.is_empty() {
            let mut entries = context.manifest.all().await?;
            entries.retain(|entry| self.doomed.contains_key(&entry.key(RECORD)));
            for_all(entries, |entry| async move { context.manifest.remove(&entry).await }).await?;
        }
        let mut versions = Vec::from_iter(self.doomed.values().map(|entry| label(context, entry)));
        versions.dedup();
        // Another entry of the same version has replaced these.
        versions.retain(|version| !self.kept_for.contains(version));
        Ok(OriginRemoval { versions, kept_for: self.kept_for.into_iter().collect(), ..self.report })
    }

    fn spare(&mut self, user: &impl ToString, blobs: impl IntoIterator<Item = BlobId>) {
        if blobs.into_iter().filter(|blob| self.candidates.remove(blob)).count() > 0 {
            self.kept_for.insert(user.to_string());
        }
    }

    /// Spares what names need. `contents` are those of the doomed entries, of which one stays for each spared object, so that
    /// a later run still finds it.
    async fn spare_named(
        &mut self,
        named: HashMap<ObjectId, RefName>,
        contents: Vec<Vec<BlobId>>,
        is_purge: bool,
    ) -> Result<(), Failure> {
        let context = self.context;
        let mut needed: HashMap<BlobId, &RefName> = named.iter().map(|(id, name)| (id.blob, name)).collect();
        let entries = Vec::from_iter(self.doomed.keys().cloned().zip(contents));
        for (key, blobs) in &entries {
            let id = self.doomed[key].id.blob;
            if let Some(name) = needed.get(&id).filter(|_| self.candidates.contains(&id)) {
                self.spare(name, blobs.iter().copied());
                self.doomed.remove(key);
            }
        }
        let is_unrecorded = |id: &ObjectId| id.kind == ObjectKind::Tree && !self.recorded.contains(id);
        let trees =
            Vec::from_iter(named.iter().filter(|(id, _)| !self.candidates.is_empty() && is_unrecorded(id)));
        let candidates = &self.candidates;
        let shared = for_all(trees, |(id, name)| async move {
            let parts = needs_of(context, id.blob, name, is_purge).await?.into_iter();
            Ok(Vec::from_iter(parts.filter(|blob| candidates.contains(blob)).map(|blob| (blob, name))))
        });
        needed.extend(shared.await?.into_iter().flatten());
        for (key, blobs) in entries {
            for (blob, name) in blobs.iter().filter_map(|blob| needed.get_key_value(blob)) {
                if self.candidates.contains(blob) && self.doomed.remove(&key).is_some() {
                    self.seen.insert(key.clone());
                }
                self.spare(name, [*blob]);
            }
        }
        needed.iter().for_each(|(blob, name)| self.spare(name, [*blob]));
        Ok(())
    }

    /// Spares the objects of all other entries of all clusters, also of those that are still being written.
    async fn spare_recorded(&mut self) -> Result<(), Failure> {
        let context = self.context;
        let mut entries =
            if self.candidates.is_empty() { Vec::new() } else { context.manifest.all().await? };
        entries.retain(|entry| {
            !self.doomed.contains_key(&entry.key(RECORD)) && self.seen.insert(entry.key(RECORD))
        });
        self.recorded.extend(entries.iter().filter(|entry| entry.is_saved()).map(|entry| entry.id));
        let this = &Mutex::new(self);
        let spare = |entry: Entry| async move {
            let blobs = contents(context, &entry).await?;
            this.lock().spare(&label(context, &entry), blobs);
            Ok(())
        };
        for_all(entries, spare).await.map(drop)
    }

    /// Spares the files of the other directories of `velo put --origin`. Only their first bytes reveal their tables.
    async fn spare_permanent_trees(&mut self) -> Result<(), Failure> {
        let context = self.context;
        let listed = context.origin.storage.list(Space::Permanent.prefix()).await?;
        let mut stored = Vec::from_iter(listed.iter().filter_map(|object| {
            Some((BlobId::from_hex(object.key.rsplit('/').next()?).ok()?, object.size_bytes))
        }));
        let is_affected = stored.iter().any(|(blob, _)| self.candidates.contains(blob));
        stored.retain(|(blob, _)| is_affected && !self.candidates.contains(blob));
        let this = &Mutex::new(self);
        let spare = |(blob, size_bytes): (BlobId, u64)| async move {
            if may_be_table(context.origin.storage.remote(&Space::Permanent.key(&blob)), size_bytes).await? {
                let parts = objects::stored_tree(context, Space::Permanent, blob).await?;
                this.lock()
                    .spare(&ObjectId { kind: ObjectKind::Tree, blob }, parts.iter().map(|part| part.blob));
            }
            Ok(())
        };
        for_all(stored, spare).await.map(drop)
    }

    /// Deletes the blobs of a batch that no record has come to need.
    async fn delete(&mut self, spaces: &[Space], batch: &[BlobId]) -> Result<(), Failure> {
        self.spare_recorded().await?;
        let keys = Vec::from_iter(
            batch
                .iter()
                .filter(|blob| self.candidates.contains(blob))
                .flat_map(|blob| spaces.iter().map(|space| space.key(blob)).chain([SplitPack::key(blob)])),
        );
        let storage = &self.context.origin.storage;
        let dry_run = self.dry_run;
        let sizes = for_all(keys, |key| async move {
            let remote = storage.remote(&key);
            let size_bytes = match with_retries(|| remote.size()).await {
                Err(RemoteError::NotFound(_)) => return Ok(None),
                size_bytes => size_bytes?.unwrap_or(0),
            };
            if !dry_run {
                storage.delete(&key).await?;
            }
            Ok(Some(size_bytes))
        });
        for size_bytes in sizes.await?.into_iter().flatten() {
            self.report.objects += 1;
            self.report.bytes += size_bytes;
        }
        Ok(())
    }
}

/// Returns the id and the objects of an entry. A damaged record stops all deletions, unless it is released.
async fn contents(context: &Context, entry: &Entry) -> Result<Vec<BlobId>, Failure> {
    match packs::record(context, entry).await {
        Err(Failure { code: FailureCode::Mismatch, .. })
            if entry.is_released() || context.manifest.has_ended(entry).await? =>
        {
            Ok(Vec::new())
        }
        record => Ok(record?.blobs().chain([entry.id.blob]).collect()),
    }
}

fn label(context: &Context, entry: &Entry) -> String {
    if entry.cluster == context.cluster {
        entry.label()
    } else {
        format!("{} of cluster {:.12}", entry.label(), entry.cluster)
    }
}
