//! Dependencies of pinned versions that are stored as deltas.
//!
//! The pin of such a version protects its whole chain. The table `store.chains` maps the version's 32-byte id
//! to the ids of its chain: the complete base image, then each delta followed by the version that it
//! produces. A record is self-contained and lives as long as the pin, so releasing one version never affects
//! another. The record, the file list and the pin are written in one transaction.

use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::Owner;

use super::{FILE_LISTS, TABLE, key};
use crate::StoreError;
use crate::pins::Pins;
use crate::pins::record::PinRecord;
use crate::pins::set::RootFiles;

/// Clients read this table, too.
const CHAINS: &str = "store.chains";
/// velod's table of the images that were built for readers.
const BUILT: &str = "built";

pub(crate) fn blob_root(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

impl Pins {
    /// Implements [`crate::Store::pin_chain`].
    pub fn pin_chain(
        &self,
        base: BlobId,
        steps: &[(BlobId, BlobId)],
        owner: Option<Owner>,
    ) -> Result<(), StoreError> {
        let version = blob_root(steps.last().map_or(base, |(_, target)| *target));
        for id in steps.iter().map(|(delta, _)| *delta).chain([base]) {
            if self.catalog.locate(&id)?.is_none() && !self.protects(&id) {
                return Err(StoreError::NotFound(id));
            }
        }
        let mut pin = self.record(&version)?;
        match owner {
            Some(owner) => pin.add(owner),
            None if pin.claims.is_empty() => return Ok(()),
            None => {}
        }
        let ids = std::iter::once(base).chain(steps.iter().flat_map(|(delta, target)| [*delta, *target]));
        let record: Vec<u8> = ids.flat_map(|id| *id.as_bytes()).collect();
        self.save_with_chain(version, &record, &pin)
    }

    pub(super) fn save_with_chain(
        &self,
        version: ObjectId,
        record: &[u8],
        pin: &PinRecord,
    ) -> Result<(), StoreError> {
        let mut root_files = self.files_in_record(version, record)?;
        let list: Vec<u8> = root_files.files.iter().flat_map(|id| *id.as_bytes()).collect();
        let has_deltas = record.len() > size_of::<BlobId>();
        let written = self.metadata_db.put_all(&[
            (CHAINS, version.blob.as_bytes(), has_deltas.then_some(record)),
            (FILE_LISTS, &key(&version), has_deltas.then_some(&list)),
            (TABLE, &key(&version), Some(&pin.encode())),
        ]);
        let changed = {
            let mut pins = self.set.lock();
            if written.is_ok() {
                pins.owners.insert(version, pin.classes());
            } else if pins.owners.contains_key(&version) {
                // A commit can take effect although it reports an error. Protect both chains until the next
                // eviction reads the record again.
                (root_files.is_complete, root_files.unreadable) = (false, true);
            } else {
                return written;
            }
            pins.insert(version, root_files)
        };
        written.and(self.update_pinned_bytes(&changed))
    }

    /// Whether this stored file is the image of a pinned version, and evictable only because of its chain.
    pub fn relies_on_chain(&self, file: &BlobId) -> bool {
        let pins = self.set.lock();
        pins.owners.contains_key(&blob_root(*file)) && !pins.protects(file)
    }

    /// Returns the files of a version with a recorded chain: its complete image if needed, its deltas from
    /// last to first, and its base.
    pub(super) fn chain_files(&self, root: ObjectId) -> Result<Option<RootFiles>, StoreError> {
        self.chain(root)?.map(|record| self.files_in_record(root, &record)).transpose()
    }

    pub(super) fn chain(&self, root: ObjectId) -> Result<Option<Vec<u8>>, StoreError> {
        if root.kind != ObjectKind::Blob {
            return Ok(None);
        }
        Ok(self.metadata_db.get(CHAINS, root.blob.as_bytes())?.filter(|record| record.len() >= 32))
    }

    /// Resolves a record, which contains at least the base, to the files that hold its blobs.
    pub(super) fn files_in_record(&self, root: ObjectId, record: &[u8]) -> Result<RootFiles, StoreError> {
        let (base, steps) = record.as_chunks::<32>().0.split_at(1);
        // Without steps, the image is the base.
        let image = if steps.is_empty() { None } else { self.catalog.locate(&root.blob)? };
        let mut files: Vec<BlobId> = image.map(|located| located.file).into_iter().collect();
        let version_file_count = files.len() + 1;
        let mut is_complete = true;
        for id in steps.iter().step_by(2).rev().chain(base).map(|id| BlobId::from_bytes(*id)) {
            let located = self.catalog.locate(&id)?;
            is_complete &= located.is_some();
            files.push(located.map_or(id, |located| located.file));
        }
        let inherited = files.len() - version_file_count;
        // A built image is cache, unless the chain has lost a part and the image may be the last copy.
        let has_image = version_file_count > 1;
        if has_image && is_complete && self.metadata_db.get(BUILT, &key(&root))?.is_some() {
            files.remove(0);
        }
        Ok(RootFiles { files, is_complete, unreadable: false, has_table: false, inherited })
    }

    /// Deletes the chain and the file list of a root.
    pub(super) fn drop_dependencies(&self, root: ObjectId) -> Result<(), StoreError> {
        let chain = (root.kind == ObjectKind::Blob).then(|| (CHAINS, root.blob.as_bytes().to_vec()));
        for (table, key) in [(FILE_LISTS, key(&root))].into_iter().chain(chain) {
            if self.metadata_db.get(table, &key)?.is_some() {
                self.metadata_db.put_if(table, &key, None, None)?;
            }
        }
        Ok(())
    }

    /// Deletes chains without a pin, which a crash or an earlier release can leave.
    pub(super) fn drop_unpinned_chains(&self) -> Result<(), StoreError> {
        for (key, _) in self.metadata_db.scan(CHAINS, None, usize::MAX)? {
            let Ok(version) = key.try_into().map(BlobId::from_bytes).map(blob_root) else { continue };
            if !self.set.lock().owners.contains_key(&version) {
                self.drop_dependencies(version)?;
            }
        }
        Ok(())
    }
}
