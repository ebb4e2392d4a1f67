//! Dependencies of pinned versions that are stored as deltas.
//!
//! The pin of such a version protects its whole chain. The table `store.chains` maps the version's 32-byte id
//! to the ids of its chain: the complete base image, then each delta followed by the version that it
//! produces. A record is self-contained and lives as long as the pin, so releasing one version never affects
//! another.

use velo_object::{BlobId, ObjectId, ObjectKind};

use super::{FILE_LISTS, key};
use crate::StoreError;
use crate::pins::set::RootFiles;
use crate::pins::{BY_CALLER, BY_WATCH, Pins};

/// Clients read this table, too.
const CHAINS: &str = "store.chains";

/// The pin that is set together with a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChainPin {
    /// The same pin as [`crate::Store::pin`].
    Caller,
    /// A pin that [`crate::Store::unpin_watched`] releases without affecting the others.
    Watch,
    /// No new pin. The chain is recorded only if the version is pinned already.
    Existing,
}

pub(crate) fn blob_root(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

impl Pins {
    /// Implements [`crate::Store::pin_chain`].
    pub fn pin_chain(
        &self,
        base: BlobId,
        steps: &[(BlobId, BlobId)],
        pin: ChainPin,
    ) -> Result<(), StoreError> {
        let version = blob_root(steps.last().map_or(base, |(_, target)| *target));
        for id in steps.iter().map(|(delta, _)| *delta).chain([base]) {
            if self.catalog.locate(&id)?.is_none() && !self.protects(&id) {
                return Err(StoreError::NotFound(id));
            }
        }
        let owners = match pin {
            ChainPin::Caller => BY_CALLER,
            ChainPin::Watch => BY_WATCH,
            ChainPin::Existing if self.set.lock().owners.contains_key(&version) => 0,
            ChainPin::Existing => return Ok(()),
        };
        if steps.is_empty() {
            self.drop_dependencies(version)?;
        } else {
            let ids = std::iter::once(base).chain(steps.iter().flat_map(|(delta, target)| [*delta, *target]));
            let record: Vec<u8> = ids.flat_map(|id| *id.as_bytes()).collect();
            self.metadata_db.put_if(CHAINS, version.blob.as_bytes(), Some(&record), None)?;
        }
        self.pin(version, owners)
    }

    /// The files of a version with a recorded chain: its complete image if that is here, its deltas from the
    /// last to the first, and its base.
    pub(super) fn chain_files(&self, root: ObjectId) -> Result<Option<RootFiles>, StoreError> {
        if root.kind != ObjectKind::Blob {
            return Ok(None);
        }
        let record = self.metadata_db.get(CHAINS, root.blob.as_bytes())?.unwrap_or_default();
        let Some((base, steps)) = record.as_chunks::<32>().0.split_first() else { return Ok(None) };
        let mut files: Vec<BlobId> =
            self.catalog.locate(&root.blob)?.map(|located| located.file).into_iter().collect();
        let (own, mut is_complete) = (files.len() + 1, true);
        for id in steps.iter().step_by(2).rev().chain([base]).map(|id| BlobId::from_bytes(*id)) {
            let located = self.catalog.locate(&id)?;
            is_complete &= located.is_some();
            files.push(located.map_or(id, |located| located.file));
        }
        let inherited = files.len() - own;
        Ok(Some(RootFiles { files, is_complete, unreadable: false, has_table: false, inherited }))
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
