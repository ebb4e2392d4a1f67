//! Inspects the copies on this node.

use std::collections::HashSet;

use velo_object::{BlobId, ObjectId, ObjectKind, PIECE_BYTES, Tree};
use velo_peers::messages::MAX_IDS;
use velo_peers::replication::{CopyReport, CopyState, Duty, Presence};
use velo_runtime::boxed;
use velo_socket::BlobStat;

use super::service::{Replication, now};
use crate::transfers::origin::{self, MAX_TABLE_BYTES};
use crate::velod::VelodError;

/// Hides copies from the counts of other members until it is dropped.
pub struct Withdrawal<'a> {
    replication: &'a Replication,
    ids: Vec<ObjectId>,
}

impl Drop for Withdrawal<'_> {
    fn drop(&mut self) {
        let mut withdrawn = self.replication.withdrawn.lock();
        for id in &self.ids {
            if let Some(count @ 2..) = withdrawn.remove(id) {
                withdrawn.insert(*id, count - 1);
            }
        }
    }
}

impl Replication {
    /// Announces the deletion of copies that no policy keeps.
    pub(crate) fn withdraw(&self, ids: &[ObjectId]) -> Withdrawal<'_> {
        let mut withdrawn = self.withdrawn.lock();
        ids.iter().for_each(|id| *withdrawn.entry(*id).or_default() += 1);
        Withdrawal { replication: self, ids: ids.to_vec() }
    }

    /// Reports this node's copies. A routine report relies on an earlier check until the store loses a blob.
    pub(crate) async fn reports(
        &self,
        ids: &[ObjectId],
        is_routine: bool,
    ) -> Result<Vec<Option<CopyReport>>, VelodError> {
        let losses = self.count_lost_blobs().await?;
        let mut reports = Vec::with_capacity(ids.len());
        for id in ids {
            reports.push(self.report(*id, losses, is_routine).await?);
        }
        Ok(reports)
    }

    async fn report(
        &self,
        id: ObjectId,
        losses: u64,
        is_routine: bool,
    ) -> Result<Option<CopyReport>, VelodError> {
        // A deletion that ends during the inspection is visible only before it.
        let was_withdrawn = self.is_withdrawn(&id);
        let duty_before = self.keeper.lock().duty(&id);
        let files = if is_routine && self.keeper.lock().is_verified(&id, losses) {
            let total_bytes = self.keeper.lock().size_bytes(&id);
            Some(CopyReport {
                presence: Presence::Pinned,
                done_bytes: total_bytes,
                total_bytes,
                ..Default::default()
            })
        } else {
            self.inspect(id).await?
        };
        let is_withdrawn = was_withdrawn || self.is_withdrawn(&id);
        let mut keeper = self.keeper.lock();
        let duty = keeper.duty(&id);
        let report = CopyReport {
            duty,
            is_withdrawn,
            is_drained: self.is_drained(),
            fetch_ms: keeper.running(&id).map_or(0, |(_, started)| (now() - started).as_millis() as u64),
            ..files.unwrap_or_default()
        };
        if report.presence == Presence::Pinned {
            keeper.set_verified(&id, losses, report.total_bytes);
        } else if [duty_before, duty] == [Some(Duty::Kept); 2] {
            self.damaged.lock().insert(id);
            self.changed.notify_one();
        }
        Ok((files.is_some() || duty.is_some()).then_some(report))
    }

    pub(super) fn is_withdrawn(&self, id: &ObjectId) -> bool {
        let keeper = self.keeper.lock();
        self.cluster.is_leaving()
            || keeper.is_withdrawn(id)
            || keeper.duty(id) != Some(Duty::Kept) && self.withdrawn.lock().contains_key(id)
    }

    /// Responds to `PeerRequest::Copies`. Its sender counts every copy, so it learns only of those that may.
    #[boxed]
    pub async fn copy_states(&self, ids: &[ObjectId]) -> Result<Vec<Option<CopyState>>, VelodError> {
        if !self.members().counts(&self.node) {
            return Ok(vec![None; ids.len()]);
        }
        Ok(self.reports(ids, true).await?.into_iter().map(|report| report.map(CopyState::from)).collect())
    }

    /// Returns whether this node can supply all of some content: from the store, from files in place, or from deltas.
    pub(crate) async fn can_supply(&self, id: ObjectId) -> Result<bool, VelodError> {
        Ok(self.supplied_bytes(id).await?.is_some())
    }

    /// Like [`Self::can_supply`], but returns the size of the local files.
    pub(crate) async fn supplied_bytes(&self, id: ObjectId) -> Result<Option<u64>, VelodError> {
        Ok(self.inspect(id).await?.filter(CopyReport::is_complete).map(|local| local.total_bytes))
    }

    /// Returns whether an object or its recorded chain is complete.
    pub(super) async fn is_complete(&self, id: ObjectId) -> Result<bool, VelodError> {
        Ok(self.inspect_recorded(id).await?.is_some_and(|local| local.is_complete()))
    }

    /// Returns the presence and the size of an object or of any chain that produces it, or `None` if nothing is here.
    pub(super) async fn inspect(&self, id: ObjectId) -> Result<Option<CopyReport>, VelodError> {
        let recorded = self.inspect_recorded(id).await?;
        if recorded.is_some_and(|local| local.is_complete()) {
            return Ok(recorded);
        }
        let Some(chain) = self.local_chain(id.blob, &self.links_to(id.blob), &HashSet::new()).await? else {
            return Ok(recorded);
        };
        let local = self.inspect_blobs(&Vec::from_iter(chain.blobs())).await?;
        // Nothing keeps the names of its deltas.
        Ok(local.map(|local| CopyReport { presence: local.presence.min(Presence::Cached), ..local }))
    }

    async fn inspect_recorded(&self, id: ObjectId) -> Result<Option<CopyReport>, VelodError> {
        let stored = self.inspect_object(id).await?;
        if stored.is_some_and(|stored| stored.presence == Presence::Pinned) {
            return Ok(stored);
        }
        let Some(chain) = self.recorded_chain(id).await? else { return Ok(stored) };
        let chained = self.inspect_blobs(&Vec::from_iter(chain.blobs())).await?;
        Ok(stored.into_iter().chain(chained).max_by_key(|local| local.presence))
    }

    async fn inspect_object(&self, id: ObjectId) -> Result<Option<CopyReport>, VelodError> {
        let root = self.inspect_blobs(&[id.blob]).await?;
        let Some(table) = root.filter(|root| id.kind == ObjectKind::Tree && root.is_complete()) else {
            return Ok(root);
        };
        let bytes = origin::read(&self.velod, id.blob, MAX_TABLE_BYTES).await.ok();
        let Some(tree) = bytes.and_then(|bytes| Tree::parse(bytes).ok()) else {
            return Ok(Some(CopyReport { presence: Presence::Partial, ..table }));
        };
        let parts = Vec::from_iter(tree.packs().chain(tree.blobs()));
        let total_bytes = table.total_bytes + parts.iter().map(|part| part.size_bytes).sum::<u64>();
        let blobs = Vec::from_iter(parts.iter().map(|part| part.blob).chain([id.blob]));
        Ok(self.inspect_blobs(&blobs).await?.map(|local| CopyReport { total_bytes, ..local }))
    }

    async fn inspect_blobs(&self, blobs: &[BlobId]) -> Result<Option<CopyReport>, VelodError> {
        let mut total = CopyReport { presence: Presence::Pinned, ..CopyReport::default() };
        let mut has_any = false;
        for batch in blobs.chunks(MAX_IDS) {
            let mut unstored = Vec::new();
            for (blob, stat) in batch.iter().zip(self.velod.stat_present(batch.to_vec()).await?) {
                total.presence = total.presence.min(match stat {
                    Some(BlobStat { complete: true, pinned: true, .. }) => Presence::Pinned,
                    Some(BlobStat { complete: true, .. }) => Presence::Cached,
                    _ => Presence::Partial,
                });
                let Some(stat) = stat else { continue };
                let size_bytes = stat.size_bytes.unwrap_or_default();
                has_any = true;
                total.total_bytes += size_bytes;
                total.done_bytes += (stat.have.count() * PIECE_BYTES).min(size_bytes);
                unstored.extend((stat.stored_bytes == 0).then_some(*blob));
            }
            // A stored file of holes takes no space either.
            if total.presence > Presence::InPlace
                && !unstored.is_empty()
                && total.total_bytes > 0
                && !self.velod.locations(unstored).await?.is_empty()
            {
                total.presence = Presence::InPlace;
            }
        }
        Ok(has_any.then_some(total))
    }

    /// Counts the blobs that were quarantined or lost with a disk.
    async fn count_lost_blobs(&self) -> Result<u64, VelodError> {
        let status = self.velod.status().await?;
        let is_loss = |name: &str| matches!(name, "store_quarantined_total" | "store_lost_total");
        Ok(status.counters.iter().filter(|(name, _)| is_loss(name)).map(|(_, count)| count).sum())
    }
}
