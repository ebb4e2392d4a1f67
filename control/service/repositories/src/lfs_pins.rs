//! The pins of Git LFS files. They end with their repository, whose directory has the files too.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use velo_core::velod::Velod;
use velo_git::{LfsFile, RepositoryName};
use velo_object::BlobId;
use velo_socket::Owner;

use super::error::RepositoryError;
use super::heads::blob;

/// Metadata table: blob → [`Record`]. Release 0.16.0 had no owners, and listed the pins of mirrors here.
const TABLE: &str = "repository-lfs-pins";

#[derive(Serialize, Deserialize)]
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
        let value = (!record.mirrors.is_empty()).then(|| postcard::to_vec(record).expect("plain data"));
        Ok(self.velod.metadata_put(TABLE, id.as_bytes(), value).await?)
    }

    /// Pins the files of a repository.
    pub(super) async fn pin(&self, name: &RepositoryName, files: &[LfsFile]) -> Result<(), RepositoryError> {
        for id in files.iter().map(|file| file.content.blob) {
            self.velod.add_owner(blob(id), Owner::Repository(name.to_string())).await?;
        }
        Ok(())
    }

    /// Releases the files that only this repository needs.
    pub(super) async fn release(&self, name: &RepositoryName) -> Result<(), RepositoryError> {
        let _guard = self.lock.lock().await;
        let owner = Owner::Repository(name.to_string());
        for root in self.velod.owned_roots().await? {
            if root.has(&owner) {
                self.velod.release_owner(root.id, owner.clone()).await?;
            }
        }
        for (key, value) in self.velod.metadata_scan(TABLE).await? {
            if let (Ok(id), Ok(mut record)) = (key.try_into(), postcard::from_bytes::<Record>(&value))
                && record.mirrors.remove(name)
            {
                let id = BlobId::from_bytes(id);
                if record.mirrors.is_empty()
                    && let Some(root) = self.velod.owners_of(&[blob(id)]).await?.pop()
                    && root.claim(&Owner::Unknown).is_some_and(|claim| claim.since_ms <= record.pinned_ms)
                {
                    self.velod.release_owner(root.id, Owner::Unknown).await?;
                }
                self.save(id, &record).await?;
            }
        }
        Ok(())
    }
}
