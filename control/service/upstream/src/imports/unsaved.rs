//! Collects the mappings of small files, and writes them in few large batches.
//!
//! Their keys are hashes, so each batch touches pages all over the table. Batches that double in size keep the written
//! bytes proportional to the number of files. A crash loses a batch, which costs only its downloads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use velo_core::velod::{Velod, VelodError};
use velo_peers::readers::Key;

/// Time without a new entry after which all are written.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// The sizes between which the batches grow.
const BATCH_ENTRIES: [usize; 2] = [1 << 13, 1 << 19];
/// Maximum size of one request to velod.
const REQUEST_BYTES: usize = 4 << 20;

#[derive(Default)]
struct State {
    entries: BTreeMap<Key, Vec<u8>>,
    /// The number of entries that were added since the last quiet time.
    added: usize,
}

/// The entries of a metadata table that are only in memory.
pub(super) struct Unsaved {
    velod: Velod,
    table: &'static str,
    state: Mutex<State>,
    saving: tokio::sync::Mutex<()>,
}

impl Unsaved {
    pub(super) fn new(velod: Velod, table: &'static str) -> Arc<Self> {
        Arc::new(Self { velod, table, state: Mutex::default(), saving: tokio::sync::Mutex::default() })
    }

    /// Returns a value from memory or from the table.
    pub(super) async fn get(&self, key: &Key) -> Option<Vec<u8>> {
        let value = self.state.lock().entries.get(key).cloned();
        if value.is_some() { value } else { self.velod.metadata_get(self.table, key).await.ok()? }
    }

    pub(super) fn forget(&self, key: &Key) {
        self.state.lock().entries.remove(key);
    }

    pub(super) fn add(self: &Arc<Self>, key: Key, value: Vec<u8>) {
        let mut state = self.state.lock();
        state.entries.insert(key, value);
        state.added += 1;
        if state.added == 1 {
            velo_runtime::spawn_shared(Arc::clone(self).save_until_quiet());
        }
    }

    async fn save_until_quiet(self: Arc<Self>) {
        let mut added = 1;
        while added > 0 {
            tokio::time::sleep(QUIET_TIME).await;
            let waiting = {
                let mut state = self.state.lock();
                added = if state.added == added { 0 } else { state.added };
                state.added = added;
                state.entries.len()
            };
            if (added == 0 || waiting >= (added / 2).clamp(BATCH_ENTRIES[0], BATCH_ENTRIES[1]))
                && let Err(error) = self.save().await
            {
                tracing::warn!(%error, "cannot record downloads of small files; they will be downloaded again");
            }
        }
    }

    /// Writes the entries in the order of their keys. Those that cannot be written are dropped.
    pub(super) async fn save(&self) -> Result<(), VelodError> {
        let _guard = self.saving.lock().await;
        let mut keys = Vec::from_iter(self.state.lock().entries.keys().copied()).into_iter();
        let mut result = Ok(());
        while keys.len() > 0 {
            let mut batch = Vec::new();
            let mut bytes = 0;
            while bytes < REQUEST_BYTES
                && let Some(key) = keys.next()
            {
                let Some(value) = self.state.lock().entries.get(&key).cloned() else { continue };
                bytes += key.len() + value.len();
                batch.push((key.to_vec(), value));
            }
            result = result.and(self.velod.metadata_put_many(self.table, batch.clone()).await);
            let entries = &mut self.state.lock().entries;
            for (key, value) in batch {
                if entries.get(&key[..]) == Some(&value) {
                    entries.remove(&key[..]);
                }
            }
        }
        result
    }
}
