//! Applies the results of reads to a transfer: outboards, verified pieces, and blame for invalid data.

use std::sync::Arc;

use velo_object::{BlobId, Expected, NodeId, Pieces};
use velo_socket::Error;
use velo_swarm::{Accusation, Blame, DropReason, Failure, Tag};

use super::Transfers;
use crate::devices::Work;
use crate::engine::inbox::DraftChange;
use crate::engine::store_tasks::{OutboardError, StoreTask, UncheckedOutboard};
use crate::engine::swarm::{Fault, OutstandingRead, ReadPurpose, Swarm};
use crate::engine::wants::{Stage, Want};
use crate::metrics::add;
use crate::target::Target;
use crate::verify::Verdict;

impl Transfers {
    /// Starts the task that checks a received outboard and stages the blob under it.
    pub(crate) fn check_outboard(&self, tag: Tag, blob: BlobId, size_bytes: u64, bytes: Vec<u8>) {
        let Some(want) = self.wants.get(&blob) else { return };
        let kind = want.kind;
        let trusted_bytes = want.trusted_bytes;
        let sink = want.clone_sink();
        let outboard = UncheckedOutboard {
            blob,
            bytes,
            size_bytes,
            trusted_bytes,
            kind,
            is_whole: !self.is_on_demand(&blob),
            sink,
            patch: want.patch.clone(),
        };
        self.tasks.push_for(want.sink.as_ref(), Work::Task, StoreTask::CheckOutboard { tag, outboard });
    }

    pub(super) fn handle_checked_outboard(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        tag: Tag,
        blob: BlobId,
        result: Result<Arc<Target>, OutboardError>,
    ) {
        let serial = match swarm.reads.remove(tag) {
            Some(OutstandingRead { purpose: ReadPurpose::Outboard { serial, .. }, .. }) => Some(serial),
            _ => None,
        };
        let is_current = |want: &&mut Want| Some(want.serial) == serial && want.stage == Stage::Active;
        let Some(want) = self.wants.get_mut(&blob).filter(is_current) else {
            // The result is stale. Free its sink for the next transfer.
            return result.into_iter().for_each(|target| target.release_sink());
        };
        match result {
            Ok(target) => {
                let size_bytes = match target.expected(0) {
                    Expected::Piece(outboard, _) => outboard.size_bytes(),
                    Expected::Blob(_) | Expected::Draft { .. } => 0,
                };
                want.target = Some(Arc::clone(&target));
                want.size_error = None;
                self.set_size(blob, Some(size_bytes));
                swarm.set_target(&target);
                swarm.planner.handle_outboard(now, tag);
                if let Some(staging) = target.staging() {
                    let have = staging.have();
                    self.add_resumed(now, blob, staging.size_bytes(), &have);
                    for index in have.iter() {
                        swarm.planner.handle_verified(now, &blob, index);
                    }
                }
                swarm.announcer.announce_wanted(blob, &self.wants);
            }
            Err(OutboardError::Invalid) => self.reject_outboard(now, swarm, tag),
            Err(OutboardError::Store(error)) => {
                swarm.planner.handle_failed(now, tag, Failure::Local);
                self.fail_blob(now, swarm, blob, &error);
            }
        }
    }

    pub(crate) fn reject_outboard(&mut self, now: u64, swarm: &mut Swarm, tag: Tag) {
        if let Some(blame) = swarm.planner.handle_bad_outboard(now, tag) {
            self.blame(now, swarm, blame);
        }
    }

    /// Handles a size above this node's limit. An untrusted size may be false, so other sources are tried
    /// first.
    pub(crate) fn reject_size(&mut self, now: u64, swarm: &mut Swarm, tag: Tag, blob: BlobId, error: Error) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        if want.trusted_bytes.is_some() {
            swarm.planner.handle_failed(now, tag, Failure::Local);
            return self.fail_blob(now, swarm, blob, &error);
        }
        want.size_error.get_or_insert((now, error));
        swarm.planner.handle_too_large(now, tag);
    }

    /// Discards a provisional outboard and everything staged under it.
    pub(crate) fn discard_outboard(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        // This runs on the engine's thread, because a task could be overtaken by the one that stages the next
        // outboard.
        let discarded = std::mem::replace(&mut want.target, want.single_piece_target.clone());
        let staging = discarded.and_then(|target| target.staging());
        if let Some(Err(error)) = staging.map(|staging| staging.abandon()) {
            let _entered = self.span_of(blob).entered();
            tracing::warn!("cannot discard the received part of {blob}: {error}");
        }
        swarm.reads.remove_pieces_of(blob);
        self.reset_progress(now, swarm, blob);
        swarm.announcer.announce_wanted(blob, &self.wants);
    }

    pub(crate) fn handle_verdict(&mut self, now: u64, swarm: &mut Swarm, verdict: Verdict) {
        self.apply_verdict(now, swarm, verdict, None);
    }

    /// `fetched_bytes` is set if only a part of the piece came from the peer.
    pub(super) fn apply_verdict(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        verdict: Verdict,
        fetched_bytes: Option<u32>,
    ) {
        match verdict {
            Verdict::Good { tag, target, index, bytes, hole, is_new } => {
                let blob = target.blob();
                let bytes = u64::from(bytes);
                let node = swarm.reads.remove(tag).and_then(|read| read.node);
                let counters = &self.shared.metrics.counters;
                if is_new {
                    add(&counters.pieces_verified_total, 1);
                    add(&counters.pieces_holes_total, u64::from(hole));
                    add(&counters.stored_bytes_total, if hole { 0 } else { bytes });
                } else {
                    add(&counters.pieces_refetched_total, u64::from(!hole));
                }
                let Some(want) = self.wants.get_mut(&blob).filter(|want| want.receives_into(&target)) else {
                    return;
                };
                if is_new {
                    swarm.announcer.add_piece(blob, (index, hole), swarm.planner.is_first_copy(tag));
                    if want.target.as_ref().is_some_and(|target| target.is_single_piece()) {
                        self.set_size(blob, Some(bytes));
                    }
                } else {
                    self.jobs.modify(&want.jobs, |job| job.duplicate_pieces += u64::from(!hole));
                }
                // A piece that arrived while the blob was opening has been counted as resumed.
                if swarm.planner.handle_verified(now, &blob, index) {
                    let fetched_bytes = fetched_bytes.map_or(bytes, u64::from).min(bytes);
                    self.add_progress(now, blob, node, fetched_bytes);
                    if fetched_bytes < bytes {
                        self.add_progress(now, blob, None, bytes - fetched_bytes);
                    }
                }
            }
            Verdict::Bad { tag } => {
                if swarm.reads.remove(tag).is_some()
                    && let Some(blame) = swarm.planner.handle_bad_piece(now, tag)
                {
                    self.blame(now, swarm, blame);
                }
            }
            Verdict::Busy { tag } => swarm.fail_read(now, tag, Failure::Local),
            Verdict::NotStored { tag, target, error } => {
                swarm.fail_read(now, tag, Failure::Local);
                if self.wants.get(&target.blob()).is_some_and(|want| want.receives_into(&target)) {
                    self.handle_write_error(now, swarm, target.blob(), error);
                }
            }
        }
    }

    /// Handles the pieces that the owner of a draft has added, and those that it expects from peers.
    pub(crate) fn handle_draft_change(&mut self, now: u64, swarm: &mut Swarm, change: DraftChange) {
        let DraftChange { key, added, expected } = change;
        let Some(want) = self.wants.get(&key) else { return swarm.announcer.announce_stored(key) };
        // A want that becomes active reads the state of its draft.
        let Some(pieces) = want.size_bytes.map(Pieces::new).filter(|_| want.is_draft()) else { return };
        for index in added {
            self.add_local_piece(now, swarm, key, index, pieces.len(index));
        }
        swarm.planner.expect(now, &key, expected);
    }

    /// Handles a piece that a local process has added to a transfer from peers.
    pub(crate) fn handle_supplied(&mut self, now: u64, swarm: &mut Swarm, target: &Arc<Target>, index: u64) {
        let want = self.wants.get(&target.blob()).filter(|want| want.receives_into(target));
        if let Some(size_bytes) = want.and_then(|want| want.size_bytes) {
            self.add_local_piece(now, swarm, target.blob(), index, Pieces::new(size_bytes).len(index));
        }
    }

    fn add_local_piece(&mut self, now: u64, swarm: &mut Swarm, blob: BlobId, index: u64, bytes: u64) {
        swarm.announcer.add_piece(blob, (index, false), true);
        if swarm.planner.handle_verified(now, &blob, index) {
            self.add_progress(now, blob, None, bytes);
        }
    }

    /// Records in the jobs' statuses that a holder did not deliver, so that velo-control can correct the
    /// directory.
    pub(crate) fn report_failed_holder(&mut self, node: NodeId, blob: BlobId) {
        self.jobs.modify(self.wants.jobs_of(&blob), |job| job.add_failed_holder(node, blob));
    }

    /// Handles the planner's decision to stop using a source for a blob.
    pub(crate) fn handle_dropped_source(
        &mut self,
        now: u64,
        swarm: &mut Swarm,
        node: NodeId,
        blob: BlobId,
        reason: DropReason,
    ) {
        self.span_of(blob).in_scope(|| {
            tracing::info!(%blob, peer = node.short(), ?reason, "stopped requesting a blob from a peer");
        });
        self.report_failed_holder(node, blob);
        self.record_drop_reason(node, blob, reason);
        // Invalid pieces and outboards are counted in `blame`.
        if reason == DropReason::WrongSize {
            add(&self.shared.metrics.counters.outboards_bad_total, 1);
            self.shared.metrics.note(format!("node {} reported a wrong size for {blob}", node.short()));
            swarm.record_fault(now, node, Fault::InvalidData, format!("it reported a wrong size for {blob}"));
        }
    }

    fn record_drop_reason(&mut self, node: NodeId, blob: BlobId, reason: DropReason) {
        let description = match reason {
            DropReason::BadPiece => "sent damaged content",
            DropReason::BadOutboard => "sent an invalid outboard",
            DropReason::WrongSize => "reported a wrong size",
            DropReason::TooLarge => "reports a size that is too large for this node",
            _ => "does not deliver the content that it announced",
        };
        self.jobs.modify(self.wants.jobs_of(&blob), |job| {
            job.drop_reasons.insert(node, description);
        });
    }

    /// Penalises, counts and reports a peer that sent invalid data.
    pub(crate) fn blame(&mut self, now: u64, swarm: &mut Swarm, Blame { node, blob, accusation }: Blame) {
        // One damaged file has many damaged pieces, so only the first counts towards a quarantine.
        let blamed = self.wants.get_mut(&blob).map(|want| &mut want.blamed_peers);
        if !blamed.as_ref().is_some_and(|blamed| blamed.contains(&node)) {
            if let Some(blamed) = blamed {
                blamed.push(node);
            }
            swarm.record_fault(now, node, Fault::InvalidData, quarantine_reason(blob, accusation));
        }
        let reason =
            if accusation == Accusation::Outboard { DropReason::BadOutboard } else { DropReason::BadPiece };
        self.record_drop_reason(node, blob, reason);
        let _entered = self.span_of(blob).entered();
        let metrics = &self.shared.metrics;
        match accusation {
            Accusation::Piece { index } => {
                add(&metrics.counters.pieces_bad_total, 1);
                add(&metrics.peer(&node).bad_pieces, 1);
                tracing::warn!(
                    %blob, piece = index, peer = %node,
                    "a piece does not match its hash: discarding it and requesting it from another source"
                );
                metrics.note(format!(
                    "node {} sent a damaged piece of {blob}: run `velo verify` there",
                    node.short()
                ));
                self.jobs.update_status(self.wants.jobs_of(&blob), |job| job.bad_pieces += 1);
            }
            Accusation::Outboard => {
                add(&metrics.counters.outboards_bad_total, 1);
                tracing::warn!(
                    %blob, peer = %node,
                    "an outboard is invalid: discarding it and requesting it from another source"
                );
                metrics.note(format!("node {} sent an invalid outboard of {blob}", node.short()));
            }
            other => {
                tracing::info!(%blob, peer = %node, ?other, "a peer sent wrong information about a blob");
            }
        }
    }
}

fn quarantine_reason(blob: BlobId, accusation: Accusation) -> String {
    match accusation {
        Accusation::Piece { index } => {
            format!("it repeatedly sent damaged data, most recently piece {index} of {blob}")
        }
        Accusation::Outboard => {
            format!("it repeatedly sent invalid data, most recently the outboard of {blob}")
        }
        _ => format!("it repeatedly sent wrong information, most recently about {blob}"),
    }
}
