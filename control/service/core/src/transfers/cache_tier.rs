//! Copies small content between the datacentre cache (L2) and the store.

use std::sync::Arc;
use std::time::Instant;

use futures_util::{StreamExt as _, stream};
use velo_object::{BlobId, ObjectId, ObjectKind, Outboard, SizedBlob, Tree};

use super::cache::{Cache, CacheKey, LookupResult};
use super::origin;
use crate::metrics::{Metrics, Tier};
use crate::velod::Velod;

/// Maximum numbers of packs and outboards of one tree that use the cache.
const MAX_PACKS: usize = 16;
const MAX_OUTBOARDS: usize = 64;

/// Concurrent reads or writes of outboards.
const CONCURRENT_OUTBOARDS: usize = 16;

/// Maximum size of a table that is parsed to find its packs.
const MAX_TABLE_BYTES: u64 = 64 << 20;

/// The parts of a tree that a job fetches into the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Parts {
    /// Only the tables of trees.
    Tables,
    /// Tables and packs. Large files go to the caller, and their outboards would reserve space in the store.
    Small,
    /// Tables and content.
    All,
}

/// Returns whether the cache holds the outboard of a blob of this size instead of the blob.
fn has_outboard(cache: &Cache, size_bytes: u64) -> bool {
    !cache.accepts(size_bytes) && cache.accepts(Outboard::encoded_bytes(size_bytes).max(1))
}

pub(super) struct CacheTier {
    cache: Arc<Cache>,
    velod: Velod,
    metrics: Arc<Metrics>,
    /// Serialises loads of one id, striped by its first byte.
    locks: [tokio::sync::Mutex<()>; 16],
}

impl CacheTier {
    pub(super) fn new(cache: Arc<Cache>, velod: Velod, metrics: Arc<Metrics>) -> Self {
        Self { cache, velod, metrics, locks: Default::default() }
    }

    /// Loads small blobs, tables, packs and the outboards of large files into the store. Each root comes with
    /// its size, if known.
    pub(crate) async fn load(&self, roots: &[(ObjectId, Option<u64>)], parts: Parts) {
        for (root, _) in roots.iter().filter(|(_, size)| size.is_none_or(|size| self.cache.accepts(size))) {
            // Of concurrent requests for one id, only the first reads the cache.
            let _guard = self.locks[usize::from(root.blob.as_bytes()[0]) % self.locks.len()].lock().await;
            if !self.load_blob(root.blob).await || root.kind != ObjectKind::Tree || parts == Parts::Tables {
                continue;
            }
            let (packs, large) = self.cacheable_parts(root.blob).await;
            for pack in packs {
                self.load_blob(pack).await;
            }
            let large = large.into_iter().filter(|_| parts == Parts::All);
            stream::iter(large)
                .for_each_concurrent(CONCURRENT_OUTBOARDS, |large| self.load_outboard(large))
                .await;
        }
    }

    /// Returns the cacheable packs of a local tree, and its files with cacheable outboards.
    async fn cacheable_parts(&self, tree: BlobId) -> (Vec<BlobId>, Vec<SizedBlob>) {
        let table = origin::read(&self.velod, tree, MAX_TABLE_BYTES).await;
        let Some(tree) = table.ok().and_then(|table| Tree::parse(table).ok()) else {
            return Default::default();
        };
        let small = tree.packs().filter(|pack| self.cache.accepts(pack.size_bytes)).map(|pack| pack.blob);
        let large = tree.blobs().filter(|blob| has_outboard(&self.cache, blob.size_bytes));
        (small.take(MAX_PACKS).collect(), large.take(MAX_OUTBOARDS).collect())
    }

    /// Reads an entry and records the metrics.
    async fn read(&self, wanted: CacheKey) -> Option<Vec<u8>> {
        let started = Instant::now();
        let result = self.cache.get(wanted).await;
        let hit_bytes = match &result {
            LookupResult::Found(content) => Some(content.len() as u64),
            LookupResult::Absent | LookupResult::Poisoned | LookupResult::Down => None,
        };
        self.metrics.record_lookup(Tier::L2, hit_bytes, started.elapsed());
        match result {
            LookupResult::Found(content) => return Some(content),
            LookupResult::Poisoned => {
                self.metrics.cache_poisoned.inc();
                tracing::warn!(?wanted, "a cache entry does not match its hash; deleting it");
            }
            LookupResult::Absent | LookupResult::Down => {}
        }
        None
    }

    /// Loads a blob unless it is local. Returns whether it is local afterwards.
    async fn load_blob(&self, blob: BlobId) -> bool {
        if self.velod.has(blob).await.unwrap_or(false) {
            return true;
        }
        let Some(content) = self.read(CacheKey::Content(blob)).await else { return false };
        let stored = self.velod.ingest_bytes(blob, content).await;
        if let Err(error) = &stored {
            tracing::debug!(%error, %blob, "cannot store content from the cache");
        }
        stored.is_ok()
    }

    /// Loads the outboard of a missing blob, which saves a request to a member.
    async fn load_outboard(&self, sized_blob: SizedBlob) {
        let is_local =
            self.velod.stat(vec![sized_blob.blob]).await.unwrap_or_default().iter().any(Option::is_some);
        if is_local || !has_outboard(&self.cache, sized_blob.size_bytes) {
            return;
        }
        let wanted = CacheKey::Outboard(sized_blob.blob, sized_blob.size_bytes);
        if let Some(outboard) = self.read(wanted).await
            && let Err(error) =
                self.velod.supply_outboard(sized_blob.blob, sized_blob.size_bytes, outboard).await
        {
            tracing::debug!(%error, blob = %sized_blob.blob, "rejected an outboard from the cache");
        }
    }

    /// Writes the cacheable parts of a root that the cache lacks.
    pub(crate) async fn fill(&self, root: ObjectId) {
        let mut small = vec![root.blob];
        let mut large = Vec::new();
        if root.kind == ObjectKind::Tree {
            let parts = self.cacheable_parts(root.blob).await;
            small.extend(parts.0);
            large = parts.1;
        }
        for blob in small {
            let size = self.velod.stat(vec![blob]).await.ok().and_then(|stats| stats[0].as_ref()?.size_bytes);
            if size.is_some_and(|size| self.cache.accepts(size))
                && self.cache.size(CacheKey::Content(blob)).await == Some(0)
                && let Ok(content) = origin::read(&self.velod, blob, size.unwrap_or(0)).await
            {
                self.cache.put(CacheKey::Content(blob), &content).await;
            }
        }
        let outboards = large.into_iter().map(|large| async move {
            let value = CacheKey::Outboard(large.blob, large.size_bytes);
            if self.cache.size(value).await == Some(0)
                && let Ok(Some(outboard)) = self.velod.outboard(large.blob).await
            {
                self.cache.put(value, &outboard).await;
            }
        });
        stream::iter(outboards).buffer_unordered(CONCURRENT_OUTBOARDS).collect::<()>().await;
    }
}
