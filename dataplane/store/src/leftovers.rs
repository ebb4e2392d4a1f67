//! Temporary files that could not be deleted, because their disk refused writes for a while. A later change of the store deletes them.

use std::path::{Path, PathBuf};

use velo_object::BlobId;

use crate::StoreError;
use crate::dir::{FileKind, Part};
use crate::store::{Inner, lock};
use crate::volume::Volume;

/// Maximum number of leftovers per volume. The next start deletes any others.
const MOST: usize = 10_000;

/// A temporary file whose deletion failed. Each later change of the store retries it.
#[derive(Debug)]
pub(crate) enum Leftover {
    /// A file of a put. Its name is never used again.
    Put(PathBuf),
    /// The files of a transfer. A new transfer of this blob uses the same names.
    Staged(BlobId),
    /// A complete file that has its final name and did not enter the index. A later commit of this blob uses the same name.
    Unindexed(BlobId, FileKind),
}

impl Volume {
    /// Deletes a file of a put, now or later.
    pub fn discard(&self, path: &Path) {
        if self.space.remove(path).is_err() {
            self.delete_later(Leftover::Put(path.to_owned()));
        }
    }

    /// Deletes the files of a transfer, now or later. The map goes first: without it the next start deletes the rest.
    pub fn discard_staged(&self, id: &BlobId) -> Result<(), StoreError> {
        self.delete_staged(id).inspect_err(|_| self.delete_later(Leftover::Staged(*id)))
    }

    pub fn delete_later(&self, leftover: Leftover) {
        let mut leftovers = lock(&self.leftovers);
        if leftovers.len() < MOST {
            leftovers.push(leftover);
        }
    }

    fn delete_staged(&self, id: &BlobId) -> Result<(), StoreError> {
        let parts = [Part::Map, Part::Data, Part::Outboard];
        parts.into_iter().try_for_each(|part| self.space.remove(&self.dir.staged(id, part)))
    }
}

impl Inner {
    /// Deletes the leftovers of a volume, until one deletion fails.
    pub fn delete_leftovers(&self, volume: &Volume) {
        let (leftovers, mut refuses) = (std::mem::take(&mut *lock(&volume.leftovers)), false);
        for leftover in leftovers {
            let deleted = match &leftover {
                _ if refuses => None,
                Leftover::Put(path) => Some(volume.space.remove(path)),
                Leftover::Staged(id) => {
                    let slots = lock(&self.stagings);
                    (!slots.contains_key(id)).then(|| volume.delete_staged(id))
                }
                // A new transfer may have written its outboard already.
                Leftover::Unindexed(id, _) if lock(&self.stagings).contains_key(id) => None,
                Leftover::Unindexed(id, kind) => Some(self.delete_unindexed(volume, id, *kind)),
            };
            refuses |= matches!(deleted, Some(Err(_)));
            if !matches!(deleted, Some(Ok(()))) {
                volume.delete_later(leftover);
            }
        }
    }

    fn delete_unindexed(&self, volume: &Volume, id: &BlobId, kind: FileKind) -> Result<(), StoreError> {
        if self.index.file(id)?.is_some_and(|record| (record.volume, record.kind) == (volume.number, kind)) {
            return Ok(());
        }
        volume.space.remove(&volume.dir.file(id, kind))?;
        volume.space.remove(&volume.dir.outboard(id, kind))
    }
}
