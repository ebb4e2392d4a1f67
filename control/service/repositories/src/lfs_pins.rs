//! The pins of Git LFS files. Users and other repositories can pin the same file, and the store has only one pin for
//! all of them. So this node records the pins that only mirrors have set, and releases one with its last mirror. All
//! others stay.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use velo_core::velod::Velod;
use velo_git::{LfsFile, RepositoryName};
use velo_object::BlobId;
use velo_runtime::now_ms;

use super::error::RepositoryError;
use super::heads::blob;

/// Metadata table: blob → [`Record`].
const TABLE: &str = "repository-lfs-pins";

#[derive(Default, Serialize, Deserialize)]
struct Record {
    mirrors: BTreeSet<RepositoryName>,
    /// The time of their pin. A later one is somebody else's.
    pinned_ms: u64,
}

/// Sets and releases the pins.
pub(super) struct LfsPins {
    velod: Velod,
    lock: tokio::sync::Mutex<()>,
}

impl LfsPins {
    pub(super) fn new(velod: Velod) -> Self {
        Self { velod, lock: Default::default() }
    }

    async fn save(&self, id: BlobId, record: &Record) -> Result<(), RepositoryError> {
        let value = (!record.mirrors.is_empty()).then(|| postcard::to_stdvec(record).expect("plain data"));
        Ok(self.velod.metadata_put(TABLE, id.as_bytes(), value).await?)
    }

    /// Pins the files of a repository.
    pub(super) async fn pin(&self, name: &RepositoryName, files: &[LfsFile]) -> Result<(), RepositoryError> {
        for id in files.iter().map(|file| file.content.blob) {
            let _guard = self.lock.lock().await;
            let stored = self.velod.metadata_get(TABLE, id.as_bytes()).await?;
            let stored: Option<Record> = stored.and_then(|value| postcard::from_bytes(&value).ok());
            let is_pinned = self.velod.stat(vec![id]).await?.into_iter().flatten().any(|stat| stat.pinned);
            if !name.is_mirror() || is_pinned && stored.is_none() {
                self.velod.pin(blob(id), true).await?;
                continue;
            }
            let mut record = stored.unwrap_or_default();
            // A second pin would hide one that a user has set meanwhile.
            if !is_pinned {
                self.velod.pin(blob(id), true).await?;
                record.pinned_ms = now_ms();
            }
            if record.mirrors.insert(name.clone()) || !is_pinned {
                self.save(id, &record).await?;
            }
        }
        Ok(())
    }

    /// Releases the files that only this mirror needs.
    pub(super) async fn release(&self, name: &RepositoryName) -> Result<(), RepositoryError> {
        let _guard = self.lock.lock().await;
        for (key, value) in self.velod.metadata_scan(TABLE).await? {
            if let (Ok(id), Ok(mut record)) = (key.try_into(), postcard::from_bytes::<Record>(&value))
                && record.mirrors.remove(name)
            {
                let id = BlobId::from_bytes(id);
                if record.mirrors.is_empty() {
                    self.velod.unpin_older(blob(id), record.pinned_ms).await?;
                }
                self.save(id, &record).await?;
            }
        }
        Ok(())
    }
}
