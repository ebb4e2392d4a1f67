//! Divides the files of a purge into those that other content needs and the rest, and erases the rest.

use std::cmp::Reverse;
use std::collections::{BTreeSet, HashMap, HashSet};

use velo_object::{BlobId, Failure, ObjectId, ObjectKind};
use velo_order::Order as _;
use velo_peers::messages::MAX_IDS;
use velo_peers::retention::Reason;

use super::context::Context;
use super::progress::Progress;
use crate::retention::deleter::Deleter;
use crate::retention::inventory::{Inventory, Item, Standing};
use crate::velod::{Velod, VelodError};

/// Maximum number of names and paths in an outcome.
const MAX_LISTED: usize = 10;

/// Returns the blobs of which the store has at least a part.
pub(super) async fn present(velod: &Velod, blobs: &[BlobId]) -> Result<BTreeSet<BlobId>, VelodError> {
    let mut present = BTreeSet::new();
    for batch in blobs.chunks(MAX_IDS) {
        let stats = batch.iter().zip(velod.stat(batch.to_vec()).await?);
        present.extend(stats.filter(|(_, stat)| stat.is_some()).map(|(blob, _)| blob));
    }
    Ok(present)
}

/// A snapshot of the store.
pub(super) struct Survey {
    /// Its items are only the content that stays.
    inventory: Inventory,
    /// The files of that content, each with the index of the item that is closest to a name.
    needed: HashMap<BlobId, usize>,
}

impl Survey {
    pub(super) async fn take(context: &Context, purged: &BTreeSet<ObjectId>) -> Result<Self, VelodError> {
        let mut inventory = Inventory::take(&context.history, &HashSet::new()).await?;
        let standing = |item: &Item| item.label.as_ref().map_or(Standing::Removed, |label| label.standing);
        inventory.items.retain(|item| {
            !purged.contains(&item.id)
                && (item.reason <= Reason::Named || item.is_complete && standing(item) <= Standing::Old)
        });
        inventory.items.order_by_key(|item| Reverse(standing(item)));
        let items = inventory.items.iter().enumerate();
        let needed =
            items.flat_map(|(index, item)| item.files.iter().map(move |file| (*file, index))).collect();
        Ok(Self { inventory, needed })
    }

    /// Returns the content that stays.
    pub(super) fn others(&self) -> impl Iterator<Item = &Item> {
        self.inventory.items.iter()
    }

    pub(super) fn has_file(&self, blob: &BlobId) -> bool {
        self.inventory.has_complete(blob)
    }

    /// Returns the files of a purge that can go, with the packs that contain them. Notes the others in its outcome.
    pub(super) async fn erasable(
        &self,
        velod: &Velod,
        progress: &mut Progress,
    ) -> Result<Vec<BlobId>, VelodError> {
        let files = Vec::from_iter(progress.files.iter().copied());
        let mut erasable = BTreeSet::new();
        let mut kept_for = progress.spared_for.clone();
        let outcome = &mut progress.outcome;
        outcome.kept_files = kept_for.len() as u64;
        for (blob, stored) in files.iter().zip(velod.locate(&files).await?) {
            let file = stored.map_or(*blob, |stored| stored.file);
            if let Some(index) = self.needed.get(&file) {
                outcome.kept_files += 1;
                kept_for.insert(self.inventory.items[*index].describe());
            } else {
                erasable.extend([*blob, file]);
            }
        }
        outcome.kept_for = kept_for.into_iter().take(MAX_LISTED).collect();
        let erasable = Vec::from_iter(erasable);
        let stored = erasable.iter().filter(|blob| self.inventory.files.contains_key(blob));
        outcome.bytes = outcome.bytes.max(self.inventory.bytes_of(stored));
        for batch in erasable.chunks(MAX_IDS) {
            for location in velod.locations(batch.to_vec()).await? {
                if outcome.user_files.len() < MAX_LISTED && !outcome.user_files.contains(&location.path) {
                    outcome.user_files.push(location.path);
                }
            }
        }
        Ok(erasable)
    }

    /// Erases what it can from the store and the datacentre cache. Fails if a file stays that nothing else needs.
    pub(super) async fn erase(&self, context: &Context, progress: &mut Progress) -> Result<(), Failure> {
        let velod = &context.velod;
        let mut erased = HashSet::new();
        // A small file may be in several packs, of which only the first is found.
        loop {
            let mut erasable = self.erasable(velod, progress).await?;
            erasable.retain(|blob| erased.insert(*blob));
            if erasable.is_empty() {
                break;
            }
            for batch in erasable.chunks(MAX_IDS) {
                Deleter::new(velod).erase(batch.to_vec()).await?;
            }
        }
        progress.files = present(velod, &Vec::from_iter(progress.files.iter().copied())).await?;
        let cached =
            Vec::from_iter(progress.cached.iter().copied().filter(|blob| !self.needed.contains_key(blob)));
        if let Some(cache) = &context.transfers.cache
            && !cache.delete(&cached).await
        {
            return Err(Failure::unavailable("its datacentre cache does not accept deletions"));
        }
        progress.cached.retain(|blob| self.needed.contains_key(blob));
        self.explain_remaining(context, progress).await
    }

    async fn explain_remaining(&self, context: &Context, progress: &mut Progress) -> Result<(), Failure> {
        let blobs = Vec::from_iter(progress.files.iter().copied());
        let mut uploaded = Vec::new();
        for (blob, stored) in blobs.iter().zip(context.velod.locate(&blobs).await?) {
            let file = stored.map_or(*blob, |stored| stored.file);
            let obstacle = match self.inventory.files.get(&file).and_then(|file| file.root_reason()) {
                _ if self.needed.contains_key(&file) => continue,
                Some(Reason::Upload) => {
                    uploaded.push(file);
                    continue;
                }
                Some(Reason::Policy) => "a policy has not released it yet",
                _ => "a mount or a transfer uses it, or there is no space to rewrite a pack",
            };
            return Err(Failure::unavailable(obstacle));
        }
        if let Some(uploads) = context.uploads().filter(|_| !uploaded.is_empty()) {
            let needed = uploads.needed().await?;
            let is_purged_table =
                |blob: &BlobId| progress.roots.contains(&ObjectId { kind: ObjectKind::Tree, blob: *blob });
            if uploaded.iter().any(|file| !needed.contains(file) || is_purged_table(file)) {
                return Err(Failure::unavailable("its uploads have not been released yet"));
            }
            progress.outcome.kept_files += uploaded.len() as u64;
            progress.outcome.kept_for.push("uploads".to_owned());
        }
        Ok(())
    }
}
