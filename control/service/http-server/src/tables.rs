//! A cache of verified and indexed tree tables. A request for one file or one page must not scan its tree.
//!
//! Checking a table takes time in proportion to its size. Without this cache, the time to read all files of a
//! tree would grow with the square of their number.

use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::http::StatusCode;
use lru::LruCache;
use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::{BlobId, Lookup, ObjectId};
use velo_runtime::keyed_lock::KeyedLock;

use super::ApiError;

/// Memory budget of the cache. The newest table stays even if it is larger.
const MAX_BYTES: usize = 256 << 20;
/// Estimated memory of an entry, besides the table and its indexes.
const OVERHEAD_BYTES: usize = 512;
/// Time after which an unused table is dropped.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// An LRU cache of tables.
#[derive(Debug)]
pub(crate) struct TableCache {
    state: Arc<Mutex<CacheState>>,
    loading: KeyedLock,
}

#[derive(Debug)]
struct CacheState {
    /// Each table with the time of its last use.
    tables: LruCache<BlobId, (Arc<Lookup>, Instant)>,
    bytes: usize,
    max_bytes: usize,
}

impl CacheState {
    fn drop_oldest(&mut self) {
        if let Some((_, (table, _))) = self.tables.pop_lru() {
            self.bytes -= entry_bytes(&table);
        }
    }

    /// Drops idle tables, and returns the time at which the next one expires.
    fn drop_idle(&mut self) -> Option<Instant> {
        loop {
            let expires_at = self.tables.peek_lru()?.1.1 + IDLE_TIMEOUT;
            if expires_at > Instant::now() {
                return Some(expires_at);
            }
            self.drop_oldest();
        }
    }
}

fn entry_bytes(table: &Lookup) -> usize {
    table.memory_bytes() + OVERHEAD_BYTES
}

impl Default for TableCache {
    fn default() -> Self {
        Self::new(velo_runtime::host::Budget::Cache.bytes(MAX_BYTES))
    }
}

impl TableCache {
    fn new(max_bytes: usize) -> Self {
        let state = CacheState { tables: LruCache::unbounded(), bytes: 0, max_bytes };
        Self { state: Arc::new(Mutex::new(state)), loading: KeyedLock::default() }
    }

    /// Reads, verifies and caches a table. Concurrent requests for the same table read it once.
    pub(super) async fn load(
        &self,
        id: ObjectId,
        read: impl Future<Output = Result<Vec<u8>, ApiError>>,
    ) -> Result<Arc<Lookup>, ApiError> {
        let _guard = self.loading.lock(&id.blob.to_hex()).await;
        if let Some(table) = self.get(&id.blob) {
            return Ok(table);
        }
        let bytes = read.await?;
        let checked = velo_runtime::spawn_blocking(move || verify_and_parse(id, bytes)).await;
        let table =
            checked.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error))??;
        self.insert(id.blob, Arc::clone(&table));
        Ok(table)
    }

    pub(super) fn get(&self, id: &BlobId) -> Option<Arc<Lookup>> {
        let mut state = self.state.lock();
        let (table, last_used) = state.tables.get_mut(id)?;
        *last_used = Instant::now();
        Some(Arc::clone(table))
    }

    fn insert(&self, id: BlobId, table: Arc<Lookup>) {
        let mut state = self.state.lock();
        // The expiry task ends when the cache is empty.
        if state.tables.is_empty() {
            velo_runtime::spawn_shared(expire(Arc::downgrade(&self.state)));
        }
        state.bytes += entry_bytes(&table);
        if let Some((replaced, _)) = state.tables.put(id, (table, Instant::now())) {
            state.bytes -= entry_bytes(&replaced);
        }
        while state.bytes > state.max_bytes && state.tables.len() > 1 {
            state.drop_oldest();
        }
    }
}

async fn expire(state: Weak<Mutex<CacheState>>) {
    while let Some(next) = state.upgrade().and_then(|state| state.lock().drop_idle()) {
        tokio::time::sleep_until(next).await;
    }
}

fn verify_and_parse(id: ObjectId, bytes: Vec<u8>) -> Result<Arc<Lookup>, ApiError> {
    // Verify the hash: a damaged table could refer to the wrong blobs, and would stay cached even after the
    // store has repaired it.
    if BlobId::of(&bytes) != id.blob {
        let reason = format!("the stored table of {id} is damaged: run `velo verify`, then try again");
        return Err(ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "mismatch", reason));
    }
    Lookup::parse(bytes)
        .map(Arc::new)
        .map_err(|error| ApiError::invalid(format!("{id} is not a tree: {error}")))
}

#[cfg(test)]
mod tests {
    use velo_object::{EntryKind, ObjectKind, SizedBlob, TreeBuilder};

    use super::*;

    fn tree(path: &str) -> (ObjectId, Vec<u8>) {
        let mut builder = TreeBuilder::new();
        let content = SizedBlob { blob: BlobId::of(b"large"), size_bytes: 1 << 20 };
        builder.content(path.as_bytes(), EntryKind::File, content, 0).expect("an entry");
        let tree = builder.finish(&[]).expect("a tree");
        (ObjectId { kind: ObjectKind::Tree, blob: tree.id() }, tree.into_bytes())
    }

    fn add(tables: &TableCache, path: &str) -> BlobId {
        let (id, bytes) = tree(path);
        tables.insert(id.blob, verify_and_parse(id, bytes).expect("a table"));
        id.blob
    }

    #[tokio::test]
    async fn the_least_recently_used_table_is_evicted() {
        let tables = TableCache::new(2 * entry_bytes(&Lookup::parse(tree("a").1).expect("a table")));
        let [a, _, b] = ["a", "a", "b"].map(|path| add(&tables, path));
        assert!(tables.get(&a).is_some());
        let c = add(&tables, "c");
        assert_eq!([a, b, c].map(|id| tables.get(&id).is_some()), [true, false, true]);
        let large = add(&tables, &["long"; 400].join("/"));
        assert_eq!([a, c, large].map(|id| tables.get(&id).is_some()), [false, false, true]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_tables_free_their_memory() {
        let tables = TableCache::default();
        for _ in 0..2 {
            let [used, idle] = ["a", "b"].map(|path| add(&tables, path));
            for _ in 0..3 {
                tokio::time::sleep(IDLE_TIMEOUT / 2).await;
                assert!(tables.get(&used).is_some());
            }
            assert!(tables.get(&idle).is_none());
            tokio::time::sleep(IDLE_TIMEOUT * 2).await;
            assert_eq!(tables.state.lock().bytes, 0);
        }
    }

    #[test]
    fn a_valid_table_with_another_hash_is_refused() {
        let error = verify_and_parse(tree("a").0, tree("b").1).expect_err("damaged");
        assert_eq!(error.status, StatusCode::UNPROCESSABLE_ENTITY);
    }
}
