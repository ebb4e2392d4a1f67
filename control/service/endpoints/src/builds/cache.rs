//! The entries of this node. Their blobs are ordinary cache, and an entry ends with its blob.
//!
//! A node keeps each entry that its clients write or read. A write also removes other versions from the members that the
//! directory lists, so a node serves its own entries without asking.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Bytes;
use tokio::sync::{Notify, Semaphore};
use velo_core::Core;
use velo_core::directory::DirectoryService;
use velo_core::loops::Loops;
use velo_core::metrics::Metrics;
use velo_core::retention::Retention;
use velo_core::velod::{Velod, VelodError};
use velo_http_server::content::{Content, read_start};
use velo_http_server::incoming::Incoming;
use velo_http_server::{ApiError, ContentReader};
use velo_object::BlobId;
use velo_peers::builds::{Alias, BuildEntry, BuildRequest, MAX_INLINE_BYTES};
use velo_runtime::boxed;
use velo_runtime::task::joined;

use super::members::Members;

/// The table of the metadata database: the blob of each alias.
const TABLE: &str = "build-cache";
/// The time for which changes are collected before they are announced and stored.
const BATCH_DELAY: Duration = Duration::from_millis(50);
/// The interval at which the aliases of evicted blobs are removed from the table.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
const MAX_BATCH_ADDITIONS: usize = 8192;
/// Removals share fewer flushes.
const MAX_BATCH_REMOVALS: usize = 256;
/// Maximum number of small entries of other members that wait to be stored. Further ones are only served.
const MAX_PENDING_COPIES: usize = 256;

/// The build cache of this node.
pub struct BuildCache {
    pub(super) settings: velo_config::Builds,
    pub(super) metrics: Arc<Metrics>,
    pub(super) velod: Velod,
    retention: Arc<Retention>,
    pub(super) incoming: Arc<Incoming>,
    directory: Arc<DirectoryService>,
    content: ContentReader,
    members: Members,
    copies: Arc<Semaphore>,
    changed: Notify,
    /// Keeps the changes of the table in order.
    storing: tokio::sync::Mutex<()>,
}

impl BuildCache {
    /// Loads the entries. This must precede the directory's first listing.
    #[boxed]
    pub async fn open(
        core: &Core,
        incoming: Arc<Incoming>,
        settings: velo_config::Builds,
    ) -> Result<Arc<Self>, VelodError> {
        let restore = |page: Vec<(Vec<u8>, Vec<u8>)>| {
            let mut aliases = core.directory.aliases.lock();
            for (alias, blob) in page {
                if let (Ok(alias), Ok(blob)) = (alias.try_into(), blob.try_into()) {
                    aliases.restore(Alias(alias), BlobId::from_bytes(blob));
                }
            }
        };
        core.velod.metadata_visit(TABLE, restore).await?;
        Ok(Arc::new(Self {
            settings,
            metrics: Arc::clone(&core.metrics),
            velod: core.velod.clone(),
            retention: Arc::clone(&core.retention),
            incoming,
            directory: Arc::clone(&core.directory),
            content: ContentReader::new(core.velod.clone(), Arc::clone(&core.transfers)),
            members: Members::new(core),
            copies: Arc::new(Semaphore::new(
                velo_runtime::host::Budget::Cache.count(MAX_PENDING_COPIES, MAX_INLINE_BYTES),
            )),
            changed: Notify::new(),
            storing: Default::default(),
        }))
    }

    /// Starts the maintenance of the cache.
    pub fn start_loops(self: &Arc<Self>, loops: &Loops) {
        loops.start("build_cache", self, Self::maintenance_loop);
    }

    /// Announces and stores the changes, and enforces `builds.entries`. Never returns.
    async fn maintenance_loop(self: Arc<Self>) {
        loop {
            let _ = tokio::time::timeout(IDLE_INTERVAL, self.changed.notified()).await;
            tokio::time::sleep(BATCH_DELAY).await;
            self.store_changes().await;
            let limit = self.settings.entries as usize;
            let this = Arc::clone(&self);
            if self.directory.aliases.lock().count() > limit {
                let trim = move || this.directory.aliases.lock().keep_newest(limit - limit / 20);
                let blobs = joined(velo_runtime::spawn_blocking(trim)).await;
                let retention = Arc::clone(&self.retention);
                // After a failure, these blobs are evicted like other cache.
                velo_runtime::spawn(async move { drop(retention.collector.discard(blobs).await) });
                self.changed.notify_one();
            }
        }
    }

    /// Announces and stores one batch of changes. After a failure, its entries last until the next restart.
    #[boxed]
    pub async fn store_changes(&self) {
        let _order = self.storing.lock().await;
        let (added, removed) = {
            let mut aliases = self.directory.aliases.lock();
            (aliases.take_added(MAX_BATCH_ADDITIONS), aliases.take_removed(MAX_BATCH_REMOVALS))
        };
        if added.len() == MAX_BATCH_ADDITIONS || removed.len() == MAX_BATCH_REMOVALS {
            self.changed.notify_one();
        }
        if !added.is_empty() {
            self.directory.announce(added.iter().map(|(alias, _)| alias.key()).collect());
            let records = added.iter().map(|(alias, blob)| (alias.0.to_vec(), blob.as_bytes().to_vec()));
            let _ = self.velod.metadata_put_many(TABLE, records.collect()).await;
        }
        self.velod
            .metadata_put_all(TABLE, removed.iter().map(|alias| (alias.0.to_vec(), None)).collect())
            .await;
    }

    fn insert(&self, alias: Alias, blob: BlobId) {
        self.directory.aliases.lock().insert(alias, blob);
        self.changed.notify_one();
    }

    /// Removes this node's entry unless it has the content `blob`. A restart does not bring it back.
    async fn remove_other_version(&self, alias: Alias, blob: Option<BlobId>) -> Result<(), VelodError> {
        if self.directory.aliases.lock().get(alias).is_none_or(|old| Some(old) == blob) {
            return Ok(());
        }
        let _order = self.storing.lock().await;
        self.directory.aliases.lock().remove(alias);
        self.velod.metadata_put(TABLE, &alias.0, None).await
    }

    async fn open_local(&self, alias: Alias) -> Option<velo_http_server::reader::OpenBlob> {
        let blob = self.directory.aliases.lock().get(alias)?;
        self.content.open_local(blob).await
    }

    async fn local_entry(&self, alias: Alias, with_content: bool) -> Option<BuildEntry> {
        let opened = self.open_local(alias).await?;
        let mut entry = BuildEntry { blob: opened.blob, size_bytes: opened.size, content: None };
        if with_content && opened.size <= MAX_INLINE_BYTES {
            let (file, offset) = opened.position();
            entry.content = Some(read_start(file, offset..offset + opened.size, u64::MAX).await.ok()?);
        }
        Some(entry)
    }

    /// Serves the request of another member.
    #[boxed]
    pub async fn handle(&self, request: BuildRequest) -> Result<Option<BuildEntry>, VelodError> {
        match request {
            BuildRequest::Describe(alias) => Ok(self.local_entry(alias, false).await),
            BuildRequest::Read(alias) => Ok(self.local_entry(alias, true).await),
            BuildRequest::Replace(alias, blob) => self.remove_other_version(alias, blob).await.map(|()| None),
        }
    }

    /// Finds an entry without fetching it.
    pub(super) async fn describe(&self, alias: Alias) -> Option<BuildEntry> {
        match self.local_entry(alias, false).await {
            Some(entry) => Some(entry),
            None => self.members.find(alias, BuildRequest::Describe(alias)).await,
        }
    }

    /// Returns the content of an entry. All of it is on this node, so the loss of a member cannot break the response.
    pub(super) async fn get(self: &Arc<Self>, alias: Alias) -> Option<Content> {
        if let Some(opened) = self.open_local(alias).await {
            return Some(Content::Stored(opened));
        }
        let before = self.directory.aliases.lock().get(alias);
        let BuildEntry { blob, content, .. } = self.members.find(alias, BuildRequest::Read(alias)).await?;
        // A client may have written the entry in the meantime.
        let keep = move |this: &Self| {
            if this.directory.aliases.lock().get(alias).is_none_or(|now| Some(now) == before) {
                this.insert(alias, blob);
            }
        };
        let Some(content) = content.map(Bytes::from) else {
            keep(self);
            return self.content.open_local(blob).await.map(Content::Stored);
        };
        if let Ok(permit) = Arc::clone(&self.copies).try_acquire_owned() {
            let this = Arc::clone(self);
            let copy = content.to_vec();
            // The alias comes first, so that a replacement finds it. Without its blob, it counts as absent.
            self.directory.aliases.lock().begin_write(alias);
            keep(self);
            velo_runtime::spawn(async move {
                let _ = this.velod.ingest_bytes(blob, copy).await;
                this.directory.aliases.lock().end_write(alias);
                drop(permit);
            });
        }
        Some(Content::Packed(blob, content))
    }

    /// Sets an entry to a stored blob, or removes it.
    pub(super) async fn set(&self, alias: Alias, blob: Option<BlobId>) -> Result<(), ApiError> {
        self.remove_other_version(alias, blob).await?;
        blob.into_iter().for_each(|blob| self.insert(alias, blob));
        self.members.replace(alias, blob).await;
        Ok(())
    }
}
