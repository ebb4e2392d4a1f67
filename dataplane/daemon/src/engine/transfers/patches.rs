//! Fetches only the gaps of a pack whose other files are in the store, as zsync does.
//!
//! The planner and the peers see an ordinary transfer. The read of a piece becomes one range read for each
//! gap, which every release serves. A task adds the local bytes and verifies the piece. A mismatch can have a
//! local cause, so no peer is blamed: the rest of the pack is read in whole pieces.

use std::sync::Arc;

use velo_object::{BlobId, NodeId, PACKED_FILE_BYTES};
use velo_store::StageKind;
use velo_swarm::{Arrival, Failure, Tag};

use super::Transfers;
use crate::engine::store_tasks::{PatchedPiece, StoreTask};
use crate::engine::swarm::Swarm;
use crate::engine::tree_packs::{PackInfo, TreePacks};
use crate::metrics::add;
use crate::verify::Verdict;

impl Transfers {
    /// Returns the packs of a tree, from a running job if one has them.
    pub(super) fn tree_packs(&self, tree: BlobId) -> Arc<TreePacks> {
        let known = self.jobs.running().flat_map(|job| &job.trees).find(|packs| packs.tree == tree);
        known.cloned().unwrap_or_else(|| TreePacks::unread(tree))
    }

    /// Returns the trees of which a wanted blob may be a pack that is large enough to patch.
    pub(super) fn trees_of(&self, blob: &BlobId) -> Vec<Arc<TreePacks>> {
        let Some(want) = self.wants.get(blob) else { return Vec::new() };
        let is_small = want.trusted_bytes.is_some_and(|bytes| bytes <= PACKED_FILE_BYTES);
        if is_small || want.sink.is_some() || !want.tree_jobs.is_empty() {
            return Vec::new();
        }
        let jobs =
            self.jobs.get_many(&want.jobs).filter(|job| job.tables_only || want.kind == StageKind::Pack);
        jobs.flat_map(|job| job.trees.iter().cloned()).collect()
    }

    pub(super) fn apply_pack_info(
        &mut self,
        serial: u64,
        blob: BlobId,
        PackInfo { size_bytes, patch }: PackInfo,
    ) {
        let Some(want) =
            self.wants.get_mut(&blob).filter(|want| want.serial == serial && size_bytes.is_some())
        else {
            return;
        };
        let trusted_bytes = want.trusted_bytes.or(size_bytes);
        (want.kind, want.trusted_bytes, want.patch) = (StageKind::Pack, trusted_bytes, patch);
        want.gaps.clear();
        self.set_size(blob, trusted_bytes);
    }

    /// Starts to read the gaps of a piece, and returns the reads to queue. `None` means to read the whole
    /// piece.
    pub(crate) fn read_gaps(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        (tag, node): (Tag, NodeId),
        (blob, index): (BlobId, u64),
    ) -> Option<std::ops::Range<Tag>> {
        let want = self.wants.get(&blob)?;
        let mut gaps = want.patch.as_ref()?.gaps(index)?;
        gaps.retain(|gap| !want.gaps.contains_key(&gap.start));
        let tags = swarm.reads.insert_gaps(tag, node, blob, index, &gaps);
        if tags.is_empty() {
            self.assemble(now, swarm, tag, blob, index);
        }
        Some(tags)
    }

    /// Keeps the bytes of a gap. Does nothing if `tag` belongs to another kind of read.
    pub(crate) fn handle_gap(&mut self, now: u64, swarm: &mut Swarm, tag: Tag, bytes: &[u8]) {
        let Some(gap) = swarm.reads.finish_gap(tag) else { return };
        if let Some(want) = self.wants.get_mut(&gap.blob).filter(|want| want.patch.is_some()) {
            want.gaps.insert(gap.offset_bytes, bytes.to_vec());
        }
        if let Some((piece_tag, index)) = gap.completes {
            self.assemble(now, swarm, piece_tag, gap.blob, index);
        }
    }

    fn assemble(&mut self, now: u64, swarm: &mut Swarm, tag: Tag, blob: BlobId, index: u64) {
        let piece = self.wants.get_mut(&blob).and_then(|want| {
            let patch = want.patch.clone()?;
            let target = want.target.clone()?;
            let gaps =
                patch.gaps(index)?.iter().map(|gap| want.gaps.remove(&gap.start)).collect::<Option<_>>()?;
            Some(PatchedPiece { tag, target, index, patch, gaps })
        });
        let Some(piece) = piece else { return swarm.fail_read(now, tag, Failure::Local) };
        add(&self.shared.metrics.counters.pieces_received_total, 1);
        let (Arrival::Check | Arrival::Discard) =
            swarm.planner.handle_piece_read(now, tag, piece.fetched_bytes());
        self.tasks.push(StoreTask::Assemble(piece));
    }

    pub(super) fn handle_assembled(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        blob: BlobId,
        verdict: Verdict,
        fetched_bytes: u32,
    ) {
        let Verdict::Bad { tag } = verdict else {
            return self.apply_verdict(now, swarm, verdict, Some(fetched_bytes));
        };
        if let Some(want) = self.wants.get_mut(&blob)
            && want.patch.take().is_some()
        {
            let _entered = self.jobs.span_of(&want.jobs).entered();
            tracing::info!(%blob, "cannot build a pack from local files; fetching the rest of it");
            want.gaps.clear();
        }
        swarm.fail_read(now, tag, Failure::Local);
    }
}
