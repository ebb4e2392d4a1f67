//! A mark-and-sweep collector for the pins of uploads. It derives everything from durable state.
//!
//! A pin is needed by an object that this node wrote or copies, or by a *root*: the target of a name or a policy, the
//! base of a journal, a version that a rule keeps, or a version of a name with a conflict. A small object needs no pin of its own while
//! the local packs of a root contain it.
//!
//! Other pins are released after a grace period, unless a mount or a transfer on some member uses them. Other members
//! first confirm the names and rules. The files of a version that a rule has kept stay as cache, and the service for
//! retention deletes the others.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt as _, stream};
use parking_lot::Mutex;
use velo_core::Core;
use velo_core::replication::{Role, Rollouts};
use velo_core::retention::{History, Retention};
use velo_core::table::ReplicatedTable;
use velo_object::{BlobId, Lookup, ObjectId, ObjectKind, PACKED_FILE_BYTES};
use velo_peers::refs::RefName;
use velo_peers::replication::CopyRequirement;
use velo_peers::uploads::{MAX_BATCH_BLOBS, UploadRequest, UploadResponse};
use velo_runtime::now_ms;
use velo_socket::Owner;

use super::bases::Bases;
use super::content::ObjectReader;
use super::error::UploadError;
use super::pins::Pins;
use super::replica::FAN_OUT;

const INTERVAL: Duration = Duration::from_secs(3);
/// Time that a reader has between resolving a name or a key and starting its transfer.
const GRACE: Duration = Duration::from_secs(15);
/// The pause between passes, as a multiple of the duration of marking.
const PAUSE_FACTOR: u32 = 10;
const MAX_PAUSE: Duration = Duration::from_secs(60);
/// Time for which passes fail before each warning.
const WARNING_INTERVAL: Duration = Duration::from_mins(10);
/// Tables that are fetched concurrently, and the pause after no member has delivered one.
const CONCURRENT_TABLES: usize = 8;
const MISSING_TABLE_BACKOFF: Duration = Duration::from_secs(30);

/// Releases superseded objects and intermediate versions.
pub(super) struct Collector {
    bases: Arc<Bases>,
    reader: Arc<ObjectReader>,
    pins: Arc<Pins>,
    policies: ReplicatedTable<CopyRequirement>,
    rollouts: Arc<Rollouts>,
    history: Arc<History>,
    retention: Arc<Retention>,
    /// Publications that need no check, either for good or until the given time.
    skipped: Mutex<HashMap<ObjectId, Option<Instant>>>,
    /// Publications whose table was lost at the last check.
    lost: Mutex<HashSet<ObjectId>>,
}

/// A snapshot of the references to content.
#[derive(Default)]
struct References {
    /// The content of the objects that this node wrote or copies, and its small part.
    objects: HashSet<BlobId>,
    small: HashSet<BlobId>,
    roots: BTreeSet<ObjectId>,
    /// The bases of all journals with changes, and of those in which this node has objects.
    bases: BTreeSet<ObjectId>,
    own_bases: BTreeSet<ObjectId>,
    /// The recent publications of all journals, and of those in which this node has objects.
    published: BTreeSet<ObjectId>,
    own_published: BTreeSet<ObjectId>,
}

impl Collector {
    pub(super) fn new(reader: Arc<ObjectReader>, pins: Arc<Pins>, core: &Core) -> Self {
        let policies = core.replication.policies.clone();
        let rollouts = Arc::clone(&core.rollouts);
        let history = Arc::clone(&core.retention.history);
        Self {
            bases: Arc::clone(&reader.bases),
            reader,
            pins,
            policies,
            rollouts,
            history,
            retention: Arc::clone(&core.retention),
            skipped: Mutex::default(),
            lost: Mutex::default(),
        }
    }

    /// Collects after each change, until no unused pin is left. Never returns.
    pub(super) async fn collect_loop(&self) {
        let mut collected = None;
        let mut pause = INTERVAL;
        let mut warn_at = Instant::now() + WARNING_INTERVAL;
        loop {
            tokio::time::sleep(pause).await;
            let fingerprint = Some(self.fingerprint());
            pause = INTERVAL;
            if fingerprint == collected {
                warn_at = Instant::now() + WARNING_INTERVAL;
                continue;
            }
            self.bases.collecting_since.lock().get_or_insert_with(Instant::now);
            let is_due = self.pins.has_expired(GRACE);
            let may_release = is_due && self.retention.collector.rules.confirm().await.is_ok();
            let pass = async {
                let started = Instant::now();
                let needed = self.mark().await?;
                pause = (started.elapsed() * PAUSE_FACTOR).clamp(INTERVAL, MAX_PAUSE);
                // The sweep comes first, because a full store has no room for the unpacked objects.
                let unused = self.sweep(&needed, if may_release { GRACE } else { Duration::MAX }).await?;
                self.leave_old_packs(&needed).await.map(|()| unused)
            };
            let result = pass.await;
            match &result {
                Ok(_) => warn_at = Instant::now() + WARNING_INTERVAL,
                Err(error) if Instant::now() < warn_at => {
                    tracing::debug!(%error, "cannot release old uploads yet")
                }
                Err(error) => {
                    tracing::warn!(%error, "cannot release old uploads");
                    warn_at = Instant::now() + WARNING_INTERVAL;
                }
            }
            if matches!(result, Ok(unused) if unused == 0 || may_release || !is_due) {
                *self.bases.collecting_since.lock() = None;
            }
            collected = fingerprint.filter(|_| matches!(result, Ok(0)));
        }
    }

    fn fingerprint(&self) -> impl PartialEq + use<> {
        let journals = self.bases.replica.storage.journals().digest();
        let pins = self.pins.idle_count();
        let names = self.bases.names.refs().digest(now_ms());
        let conflicts = self.bases.names.refs().conflicted().count();
        let retained = self.retained();
        // A node without pins may have to restore some.
        let names = (pins > 0 || !retained.is_empty()).then_some((names, retained));
        let kept =
            (pins > 0).then(|| (self.policies.lock().digest(now_ms()), self.rollouts.roles.generation()));
        (journals, pins, names, conflicts, kept, self.retention.purges.released_count())
    }

    /// Returns the versions of the names with uploads that retention rules keep.
    fn retained(&self) -> BTreeSet<ObjectId> {
        if self.history.rules.lock().iter().next().is_none() {
            return BTreeSet::new();
        }
        let names: Vec<_> =
            self.bases.replica.storage.journals().iter().map(|(name, _)| name.clone()).collect();
        let kept = |name| &self.history.retained(name) - &self.purged(name);
        names.iter().flat_map(kept).collect()
    }

    /// Returns the content that occurs only in purged versions of a name.
    fn purged(&self, name: &RefName) -> HashSet<ObjectId> {
        let values = self.history.local(name);
        let numbers = self.retention.purges.purged_versions(name, &values);
        let ids = |is_purged| {
            let selected = values.iter().filter(|value| numbers.contains(&value.version) == is_purged);
            selected.filter_map(|value| value.id).collect::<HashSet<_>>()
        };
        &ids(true) - &ids(false)
    }

    /// Returns the versions whose files stay pinned.
    pub(super) fn roots(&self) -> BTreeSet<ObjectId> {
        self.references().roots
    }

    fn references(&self) -> References {
        let node = self.bases.replica.cluster.node;
        let mut found = References::default();
        found.roots.extend(self.policies.lock().iter().map(|(id, ..)| *id));
        found.roots.extend(self.bases.names.refs().iter_live().filter_map(|state| state.current.id()));
        let conflicted =
            Vec::from_iter(self.bases.names.refs().conflicted().map(|state| state.name().clone()));
        for name in conflicted {
            let Some(kept) = self.history.kept_by_conflict(&name) else { continue };
            found.roots.extend(kept.losers);
            let purged = self.purged(&name);
            found.roots.extend(kept.versions.into_iter().filter(|id| !purged.contains(id)));
        }
        found.roots.extend(self.retained());
        for (name, journal) in self.bases.replica.storage.journals().iter() {
            found.roots.extend(journal.base_id());
            found.bases.extend(journal.base_id().filter(|id| !journal.equals_base(Some(*id))));
            found.published.extend(journal.published_ids());
            let role = self.rollouts.roles.of(name);
            let is_copied = role == Role::Copy;
            if matches!(role, Role::Bystander | Role::Follower) {
                // This node was a target or has stood in for one, and the present targets may lack these objects.
                let contents = journal.objects_from("").filter_map(|record| Some(record.object()?.1.blob));
                found.objects.extend(contents.filter(|blob| self.pins.contains(blob)));
            }
            if is_copied || journal.writers().any(|writer| writer == node) {
                found.own_bases.extend(journal.base_id());
                found.own_published.extend(journal.published_ids());
                let own =
                    journal.objects_from("").filter(|record| is_copied || record.timestamp.node == node);
                for (_, content, _) in own.filter_map(|record| record.object()) {
                    found.objects.insert(content.blob);
                    found.small.extend((content.size_bytes <= PACKED_FILE_BYTES).then_some(content.blob));
                }
            }
        }
        found
    }

    /// Returns the blobs whose pins must stay, and adds the pins that are missing.
    pub(super) async fn mark(&self) -> Result<HashSet<BlobId>, UploadError> {
        // The record of a failed write must not return after its content is gone.
        self.bases.replica.storage.collect_garbage().await?;
        self.pins.load().await?;
        let references = self.references();
        self.pin_bases(&references).await?;
        self.restore(&references.roots).await?;
        let References { objects: mut needed, small, roots, published, own_published, .. } = references;
        let mut packed = HashSet::new();
        let mut containers = Vec::from_iter(roots.iter().map(|root| root.blob));
        let (pinned, unpinned): (Vec<ObjectId>, Vec<ObjectId>) = roots
            .iter()
            .filter(|root| root.kind == ObjectKind::Tree)
            .partition(|root| self.pins.contains(&root.blob));
        for root in pinned {
            let table = self.bases.content.load_table(root).await?;
            needed.extend(parts(&table));
            let packs: Vec<BlobId> = table.tree().packs().map(|pack| pack.blob).collect();
            if packs.iter().all(|pack| self.pins.contains(pack)) && self.can_serve_from(&packs).await? {
                packed.extend(table.tree().packed().map(|packed| packed.entry.blob));
            }
            containers.extend(packs);
        }
        // A small object is in the packs of an old version if another node has published the current one.
        for blob in &small - &packed {
            if !self.pins.contains(&blob) && self.bases.velod.has(blob).await? {
                // A full store needs the sweep first. Until then the pin keeps the object's pack.
                if let Err(error) = self.unpack(blob).await {
                    tracing::debug!(%error, %blob, "cannot unpack a small upload yet");
                }
                self.pins.lease(vec![blob]).await?;
            }
        }
        needed.extend(&containers);
        self.skipped
            .lock()
            .retain(|root, until| roots.contains(root) && until.is_none_or(|until| Instant::now() < until));
        self.lost.lock().retain(|root| roots.contains(root));
        // A node without objects in a name fetches its table only if that can save a pin.
        let mut candidates = if self.pins.is_subset(&needed) { own_published } else { published };
        candidates
            .retain(|root| unpinned.binary_search(root).is_ok() && !self.skipped.lock().contains_key(root));
        let mut adoptions =
            stream::iter(candidates).map(|root| self.adopt(root)).buffer_unordered(CONCURRENT_TABLES);
        while let Some(blobs) = adoptions.next().await {
            needed.extend(blobs?);
        }
        // Any pin may be the only copy of a file in an unreadable table.
        if let Some((root, _)) = self.skipped.lock().iter().find(|(_, until)| until.is_some()) {
            return Err(UploadError::Unavailable(format!("no reachable node has the file table of {root}")));
        }
        needed.retain(|blob| !packed.contains(blob));
        // A root or a pack can also occur as a small object.
        needed.extend(containers);
        Ok(needed)
    }

    /// Returns whether the store finds the objects in these packs. A pack from a leaving node arrives as a plain blob, so
    /// this indexes it.
    async fn can_serve_from(&self, packs: &[BlobId]) -> Result<bool, UploadError> {
        if !self.pins.are_complete(packs).await? {
            return Ok(false);
        }
        for &pack in packs {
            if let Err(error) = self.bases.velod.index_pack(pack).await {
                tracing::debug!(%error, %pack, "cannot index a pack, so its objects keep their own files");
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives a small object a file of its own.
    async fn unpack(&self, blob: BlobId) -> Result<(), UploadError> {
        let bytes = self.reader.read_local(blob).await;
        let bytes = bytes.ok_or_else(|| UploadError::Unavailable(format!("cannot read {blob}")))?;
        self.bases.velod.ingest_bytes(blob, bytes.into()).await?;
        Ok(())
    }

    /// Unpacks the objects whose own pins keep a pack, and with it the deleted objects in it. The pack that the store reports
    /// need not be that one: a pin stays with the pack that had the object when it was set.
    async fn leave_old_packs(&self, needed: &HashSet<BlobId>) -> Result<(), UploadError> {
        let pinned = Vec::from_iter(needed.iter().copied().filter(|blob| self.pins.contains(blob)));
        for (&blob, stored) in pinned.iter().zip(self.bases.velod.locate(&pinned).await?) {
            if stored.is_some_and(|stored| stored.file != blob) {
                self.unpack(blob).await?;
            }
        }
        Ok(())
    }

    /// Pins the table of another node's publication if it contains uploads of this node. The pin identifies
    /// the root after the journal has forgotten it. Returns the pins that the root needs.
    async fn adopt(&self, root: ObjectId) -> Result<Vec<BlobId>, UploadError> {
        // A loss is confirmed in each pass, because a publication of the same objects restores the table.
        let was_lost = self.lost.lock().remove(&root);
        if was_lost && self.confirm_loss(root).await {
            return Ok(Vec::new());
        }
        let Ok(table) = self.bases.content.load_table(root).await else {
            if !self.confirm_loss(root).await {
                self.skipped.lock().insert(root, Some(Instant::now() + MISSING_TABLE_BACKOFF));
            }
            return Ok(Vec::new());
        };
        let pinned: Vec<BlobId> = parts(&table).filter(|blob| self.pins.contains(blob)).collect();
        if pinned.is_empty() {
            self.skipped.lock().insert(root, None);
        } else {
            self.pins.lease(vec![root.blob]).await?;
        }
        Ok(pinned)
    }

    /// Returns whether all members and the origin confirm that they lack a table, and records that.
    /// Such a version cannot be read, so it needs no pins.
    pub(super) async fn confirm_loss(&self, root: ObjectId) -> bool {
        let mut is_lost = self.retention.locator.all_lack_table(root.blob).await;
        if is_lost && let Some(origin) = &self.reader.transfers.origin {
            // The empty mount point of a shared folder lacks every table.
            is_lost = self.reader.transfers.folder.confirm().await.is_ok()
                && matches!(origin.has(&root.blob).await, Ok(false));
        }
        if is_lost {
            self.lost.lock().insert(root);
        }
        is_lost
    }

    /// Pins the stored files of the bases that this node has pinned or uploaded to. `velo prune` regards a
    /// base as an old version, although the name still needs its files.
    async fn pin_bases(&self, references: &References) -> Result<(), UploadError> {
        let velod = &self.bases.velod;
        let bases: Vec<ObjectId> =
            references.bases.iter().copied().filter(|base| !self.pins.contains(&base.blob)).collect();
        if bases.is_empty() {
            return Ok(());
        }
        let user_pins = BTreeSet::from_iter(velod.pins().await?);
        for base in bases {
            let is_kept = user_pins.contains(&base) || references.own_bases.contains(&base);
            if !is_kept || base.kind != ObjectKind::Tree || !velod.has(base.blob).await? {
                continue;
            }
            self.pin_stored(self.files_of(base).await?).await?;
        }
        Ok(())
    }

    async fn pin_stored(&self, files: Vec<BlobId>) -> Result<(), UploadError> {
        for batch in files.chunks(MAX_BATCH_BLOBS) {
            let mut stats = self.bases.velod.stat(batch.to_vec()).await?.into_iter();
            let mut stored = batch.to_vec();
            // A pin would copy a file that is kept in place.
            stored.retain(|_| {
                stats.next().flatten().is_some_and(|stat| stat.complete && stat.stored_bytes > 0)
            });
            self.pins.lease(stored).await?;
        }
        Ok(())
    }

    /// Returns the packs and large files of a version with a local table, followed by its own blob.
    async fn files_of(&self, id: ObjectId) -> Result<Vec<BlobId>, UploadError> {
        if id.kind == ObjectKind::Blob {
            return Ok(vec![id.blob]);
        }
        let table = self.bases.content.load_table(id).await?;
        Ok(table.tree().packs().chain(table.tree().blobs()).map(|file| file.blob).chain([id.blob]).collect())
    }

    /// Pins the versions again that a rule has released, and that are roots once more.
    async fn restore(&self, roots: &BTreeSet<ObjectId>) -> Result<(), UploadError> {
        let unpinned = roots.iter().filter(|root| !self.pins.contains(&root.blob));
        let by_file: HashMap<ObjectId, ObjectId> =
            unpinned.map(|root| (ObjectId { kind: ObjectKind::Blob, ..*root }, *root)).collect();
        for file in self.bases.velod.owners_of(&Vec::from_iter(by_file.keys().copied())).await? {
            if file.retired.contains(&Owner::Upload) {
                self.pin_stored(self.files_of(by_file[&file.id]).await?).await?;
            }
        }
        Ok(())
    }

    /// Returns the files of the pinned versions that a rule for earlier versions no longer keeps.
    async fn files_past_rules(&self, needed: &HashSet<BlobId>) -> HashSet<BlobId> {
        let mut names =
            Vec::from_iter(self.bases.replica.storage.journals().iter().map(|(name, _)| name.clone()));
        names.retain(|name| {
            self.history.rule(name).is_some_and(|rule| rule.versions > 1 || rule.age_ms > 0)
                && self.bases.names.resolve_name(name).is_some()
        });
        let mut files = HashSet::new();
        for id in Vec::from_iter(
            names.iter().flat_map(|name| self.history.local(name)).filter_map(|value| value.id),
        ) {
            if self.pins.contains(&id.blob) && !needed.contains(&id.blob) {
                files.extend(self.files_of(id).await.unwrap_or_default());
            }
        }
        files
    }

    /// Releases the pins that have been unused for `grace`. Returns the number of all unused pins.
    pub(super) async fn sweep(
        &self,
        needed: &HashSet<BlobId>,
        grace: Duration,
    ) -> Result<usize, UploadError> {
        let (unused, expired) = self.pins.mark_unused(needed, grace);
        if expired.is_empty() {
            return Ok(unused);
        }
        let retired = self.files_past_rules(needed).await;
        for batch in expired.chunks(MAX_BATCH_BLOBS) {
            let mut held: HashSet<BlobId> =
                self.bases.velod.held(batch.to_vec()).await?.into_iter().collect();
            let query = |node| self.bases.replica.request(node, UploadRequest::Held(batch.to_vec()));
            let mut responses =
                stream::iter(self.bases.replica.responsive()).map(query).buffer_unordered(FAN_OUT);
            while let Some(response) = responses.next().await {
                if let UploadResponse::Held(blobs) = response? {
                    held.extend(blobs);
                }
            }
            self.pins.restart_grace(&held);
            let released = self.pins.release(batch.to_vec(), &retired).await?;
            self.retention.collector.discard(released).await?;
        }
        Ok(unused)
    }
}

/// Returns the packs and all files of a tree.
fn parts(table: &Lookup) -> impl Iterator<Item = BlobId> {
    table.tree().packs().map(|pack| pack.blob).chain(table.tree().iter().map(|entry| entry.blob))
}
