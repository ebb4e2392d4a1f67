//! Orders changes of a whole name against its uploads.
//!
//! `velo put --name`, `velo ref set` and `velo ref rm` *replace* the journal: all earlier uploads are gone.
//!
//! Other changes *rebase* it: those with `--expect`, those of release 0.14.0, and those of a node that did
//! not know the journal or crashed midway. Their writers saw only a published version. A three-way merge with
//! that version drops the uploads that the writer removed or changed, and keeps all others.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use parking_lot::Mutex;
use velo_core::access::{Files, Objects};
use velo_core::names::Names;
use velo_core::velod::{Velod, VelodError};
use velo_http_server::ContentReader;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_peers::access::Scope;
use velo_peers::refs::{Change, HISTORY, RefName, RefState, Refs, Value};
use velo_peers::uploads::{Body, KeyState, Record, Timestamp, Version};
use velo_runtime::keyed_lock::KeyedLock;
use velo_runtime::now_ms;

use super::error::{UploadError, uninterrupted};
use super::replica::Replica;
use super::view::{Root, View};

/// Time for which writes do not wait again for a base that no node delivered.
const MISSING_BASE_BACKOFF: Duration = Duration::from_secs(60);
/// Time after the last write to a name in which its publication is expected.
const PUBLICATION_TIME_MS: u64 = 10_000;
/// Time in which the collector is expected to complete a pass.
const COLLECTION_TIME: Duration = Duration::from_secs(60);

/// Returns the values of a name, newest first.
pub(super) fn history<'a>(refs: &'a Refs, name: &RefName) -> &'a [Value] {
    refs.get(name).map_or(&[], |state| &state.current.record.values)
}

/// Keeps the base of each journal in step with its name.
pub(super) struct Bases {
    pub(super) replica: Arc<Replica>,
    pub(super) names: Arc<Names>,
    pub(super) velod: Velod,
    pub(super) content: ContentReader,
    /// The start of the collector's first pass after the last one that could release pins.
    pub(super) collecting_since: Mutex<Option<Instant>>,
    changing: KeyedLock,
    missing: Mutex<Vec<(ObjectId, Instant)>>,
}

#[async_trait]
impl Objects for Bases {
    fn below(&self, prefix: &Scope) -> Files {
        let journals = self.replica.storage.journals();
        let selected = journals.iter().filter(|(name, _)| prefix.covers(name.as_str()));
        selected
            .flat_map(|(_, journal)| journal.objects_from(""))
            .filter_map(|record| Some(record.object()?.1))
            .collect()
    }

    fn base_of(&self, name: &RefName) -> Option<Option<ObjectId>> {
        self.replica.storage.journals().get(name).map(|journal| journal.base_id())
    }

    fn is_overdue(&self, name: &RefName, current: ObjectId) -> bool {
        let now_ms = now_ms();
        self.replica.storage.read(name, |journal| {
            let mut writes = journal.objects_from("").chain(journal.tombstones());
            // A writer's clock may be ahead.
            !journal.equals_base(Some(current))
                && journal.publishers(Some(current)).next().is_none()
                && writes.all(|record| record.timestamp.time_ms().abs_diff(now_ms) > PUBLICATION_TIME_MS)
        })
    }

    fn is_stalled(&self) -> bool {
        self.collecting_since.lock().is_some_and(|since| since.elapsed() > COLLECTION_TIME)
    }

    async fn replaced(&self, prefix: &Scope) -> Result<Vec<BlobId>, VelodError> {
        let storage = &self.replica.storage;
        let mut blobs = storage.replaced.of_names(|name| prefix.covers(name)).await?;
        for (_, journal) in storage.journals().iter() {
            for (_, content, _) in journal.objects_from("").filter_map(|record| record.object()) {
                blobs.remove(&content.blob);
            }
        }
        Ok(Vec::from_iter(blobs))
    }
}

impl Bases {
    pub(super) fn new(replica: Arc<Replica>, names: Arc<Names>, content: ContentReader) -> Self {
        let velod = replica.cluster.peers().velod;
        Self {
            replica,
            names,
            velod,
            content,
            collecting_since: Mutex::default(),
            changing: KeyedLock::default(),
            missing: Mutex::default(),
        }
    }

    pub(super) fn current(&self, name: &RefName) -> Option<Value> {
        history(&self.names.refs(), name).first().cloned()
    }

    pub(super) fn has_journal(&self, name: &RefName) -> bool {
        self.replica.storage.journals().get(name).is_some()
    }

    pub(super) async fn load(&self, id: Option<ObjectId>) -> Result<Root, UploadError> {
        Root::load(&self.velod, &self.content, id).await
    }

    /// Returns the base of a name and its time. A name without a journal is its own base.
    fn base(&self, name: &RefName) -> (Option<ObjectId>, u64) {
        match self.replica.storage.journals().get(name) {
            Some(journal) => (journal.base_id(), journal.base().map_or(0, |base| base.timestamp.time_ms())),
            None => self.current(name).map_or((None, 0), |value| (value.id, value.written_ms)),
        }
    }

    /// Returns whether the kind of the base fits a key, so that it is worth loading.
    pub(super) fn may_have_file(&self, name: &RefName, key: &str) -> bool {
        self.base(name).0.is_some_and(|id| (id.kind == ObjectKind::Blob) == key.is_empty())
    }

    /// Loads the base of a name.
    pub(super) async fn view(&self, name: &RefName) -> Result<View<'_>, UploadError> {
        let (id, base_ms) = self.base(name);
        Ok(View { base: self.load(id).await?, base_ms, ..self.view_without_base(name) })
    }

    pub(super) fn view_without_base(&self, name: &RefName) -> View<'_> {
        View { storage: &self.replica.storage, name: name.clone(), base: Root::Absent, base_ms: 0 }
    }

    /// Like [`Self::view`], for writes that can proceed while the holders of the base are down.
    pub(super) async fn view_if_available(&self, name: &RefName) -> Option<View<'_>> {
        let (id, _) = self.base(name);
        {
            let mut missing = self.missing.lock();
            missing.retain(|(_, since)| since.elapsed() < MISSING_BASE_BACKOFF);
            if missing.iter().any(|(missing, _)| Some(*missing) == id) {
                return None;
            }
        }
        self.view(name)
            .await
            .inspect_err(|_| self.missing.lock().extend(id.map(|id| (id, Instant::now()))))
            .ok()
    }

    /// Changes a name, and discards its earlier uploads.
    pub(super) async fn replace(&self, change: Change) -> Result<RefState, UploadError> {
        let name = change.name.clone();
        let _guard = self.changing.lock(name.as_str()).await;
        // A later change may finish first, and the uploads that follow it must survive.
        let timestamp = self.timestamp(&name);
        let state = self.names.change_ref(change).await?;
        self.discard_uploads(name, timestamp, state.current.value().into()).await?;
        Ok(state)
    }

    pub(super) async fn discard_uploads(
        &self,
        name: RefName,
        timestamp: Timestamp,
        base: Version,
    ) -> Result<(), UploadError> {
        self.replica.commit(vec![Record { name, timestamp, body: Body::Replaced(base) }]).await
    }

    /// Returns a timestamp after all known writes of the journal and of the name.
    pub(super) fn timestamp(&self, name: &RefName) -> Timestamp {
        let now_ms = self.current(name).map_or(0, |value| value.written_ms).max(now_ms());
        self.replica.storage.journals().timestamp(name, self.replica.cluster.node, now_ms)
    }

    /// Returns the state of a name if the journal does not account for it.
    fn foreign_state(&self, name: &RefName) -> Option<RefState> {
        self.replica.storage.read(name, |journal| {
            self.names
                .refs()
                .get(name)
                .filter(|state| journal.needs_rebase(&state.current.record.values))
                .cloned()
        })
    }

    /// Fetches the record that may show a value to be a publication. Mistaking it for a base loses no object, but
    /// keeps its content for longer, and brings back the objects that a concurrent removal or purge has discarded.
    async fn pull_publications(&self, state: &RefState) {
        let writer = state.current.writer();
        let base = self
            .replica
            .storage
            .read(state.name(), |journal| Some(journal.base()?.versions().first()?.number));
        let newest_loser =
            state.losers().iter().filter_map(|loser| Some(loser.values.first()?.version)).max();
        if newest_loser.is_some() && base <= newest_loser {
            // Another node may have renumbered the winner of a conflict, so its publisher is not known.
            self.replica.pull_after_partition(writer).await;
        } else if self.replica.responsive().contains(&writer) {
            let _ = self.replica.pull(writer).await;
        }
    }

    /// Makes the value of the name the base, unless the journal accounts for it. This creates the journal.
    pub(super) async fn rebase(self: &Arc<Self>, name: &RefName) -> Result<(), UploadError> {
        if self.foreign_state(name).is_none() {
            return Ok(());
        }
        let this = Arc::clone(self);
        let name = name.clone();
        uninterrupted(async move {
            let _guard = this.changing.lock(name.as_str()).await;
            if let Some(state) = this.foreign_state(&name) {
                this.pull_publications(&state).await;
            }
            let Some(state) = this.foreign_state(&name) else { return Ok(()) };
            this.replica.commit(this.overwritten_keys(&name, &state.current.record.values).await?).await?;
            let previous = this.replica.storage.read(&name, |journal| Some(journal.base()?.timestamp));
            let value = state.current.value();
            let timestamp = Timestamp::after(previous, state.current.writer(), value.written_ms);
            this.replica.commit(vec![Record { name, timestamp, body: Body::Rebased(value.into()) }]).await
        })
        .await
    }

    /// Returns records that revert the keys which the newest value in `history` has changed. Every node
    /// derives the same records.
    async fn overwritten_keys(&self, name: &RefName, history: &[Value]) -> Result<Vec<Record>, UploadError> {
        let (ancestor, records) = self.replica.storage.read(name, |journal| {
            let ancestor = (1..history.len()).find(|index| journal.has_version(&history[*index..]));
            (ancestor, journal.objects_from("").chain(journal.tombstones()).cloned().collect::<Vec<_>>())
        });
        // An ancestor that has left a full history is older than its last value.
        let Some(reference) = history.get(ancestor.unwrap_or(HISTORY - 1)).filter(|_| !records.is_empty())
        else {
            return Ok(Vec::new());
        };
        let old = if ancestor.is_some() { self.load(reference.id).await.ok() } else { None };
        let new = self.load(history[0].id).await?;
        let reverted = records.iter().filter_map(|record| {
            let Body::Key(key, _) = &record.body else { return None };
            let content = record.object().map(|(_, content, _)| content);
            let is_in = |root: &Root| match key.ends_with('/') {
                true => root.has_folder(key) == content.is_some(),
                false => root.file(key) == content,
            };
            // Without the ancestor, the later of two files wins. A key that the new value lacks stays,
            // because it may never have been published.
            let is_older = record.timestamp.time_ms() <= reference.written_ms && new.file(key).is_some();
            let was_published = old.as_ref().map_or(is_older, is_in);
            (was_published && !is_in(&new)).then(|| Record {
                name: name.clone(),
                timestamp: record.timestamp.successor(),
                body: Body::Key(key.clone(), KeyState::Inherited),
            })
        });
        Ok(reverted.collect())
    }
}
