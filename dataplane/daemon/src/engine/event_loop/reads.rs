//! Routes a read from the planner's action to a worker, and the worker's result back.

use velo_config::Fabric;
use velo_fabric::{PathId, Read, ReadError, ReadKind};
use velo_object::{BlobId, NodeId, PIECE_BYTES};
use velo_socket::{Error, ErrorCode, Priority};
use velo_swarm::{Action, Arrival, Failure, Tag};

use super::Engine;
use crate::coding::Conditions;
use crate::engine::swarm::{OutstandingRead, ReadPurpose};
use crate::engine::transport::{NextRead, Reservation};
use crate::metrics::add;
use crate::verify::{Check, OnComplete, UnpostedRead};
use crate::worker::WorkerEvent;

/// Outboards are held in memory. This is the size for a blob of 2 TiB.
const MAX_OUTBOARD_BYTES: u64 = 64 << 20;

impl Engine {
    pub(super) fn execute(&mut self, now: u64, action: Action) {
        let Self { transfers, swarm, transport, .. } = self;
        match action {
            Action::ReadOutboard { tag, blob, size_bytes, bytes, .. } if bytes > MAX_OUTBOARD_BYTES => {
                let message = format!(
                    "{blob} has a reported size of {size_bytes} bytes: the limit for transfers is 2 TiB"
                );
                transfers.reject_size(now, swarm, tag, blob, Error { code: ErrorCode::Limit, message });
            }
            Action::ReadOutboard { tag, node, blob, size_bytes, bytes } => {
                let Some(serial) = transfers.wants().get(&blob).map(|want| want.serial) else { return };
                let kind =
                    ReadPurpose::Outboard { serial, size_bytes, encoded_bytes: bytes, received: Vec::new() };
                swarm.reads.insert(tag, Some(node), blob, kind);
                transport.enqueue(node, tag);
            }
            Action::ReadPiece { tag, blob, index, len: 0, .. } => {
                // The source claims that the blob is empty. The id alone can verify that.
                swarm.planner.handle_piece_read(now, tag, 0);
                self.check_hole(now, tag, blob, index, 0);
            }
            Action::ReadPiece { tag, node, blob, index, len } => {
                if let Some(gaps) = transfers.read_gaps(now, swarm, (tag, node), (blob, index)) {
                    return gaps.for_each(|gap| transport.enqueue(node, gap));
                }
                swarm.reads.insert(tag, Some(node), blob, ReadPurpose::Piece { index, len });
                transport.enqueue(node, tag);
            }
            Action::CheckHole { tag, blob, index, len } => self.check_hole(now, tag, blob, index, len),
            Action::Cancel { tag, node } => {
                if swarm.reads.remove(tag).is_some() {
                    transport.cancel(node, tag);
                }
            }
            // The store needs no notification: it considers the size confirmed once it has the last piece.
            Action::SizeConfirmed { blob, size_bytes } => transfers.set_size(blob, Some(size_bytes)),
            Action::OutboardDropped { blob } => transfers.discard_outboard(now, swarm, blob),
            Action::BlobReady { blob } => transfers.commit(now, swarm, blob),
            Action::Drop { node, blob, reason } => {
                transfers.handle_dropped_source(now, swarm, node, blob, reason)
            }
            other => tracing::debug!(?other, "the planner requested an unknown action"),
        }
    }

    fn check_hole(&mut self, now: u64, tag: Tag, blob: BlobId, index: u64, len: u32) {
        let Some(target) = self.transfers.wants().target(&blob) else {
            return self.swarm.planner.handle_failed(now, tag, Failure::Local);
        };
        self.swarm.reads.insert(tag, None, blob, ReadPurpose::Piece { index, len });
        self.verifiers.submit(Check::Hole { tag, target, index, len });
    }

    /// Posts queued reads while paths and buffers are free.
    pub(super) fn post_queued_reads(&mut self, now: u64) {
        for node in self.transport.backlog() {
            loop {
                match self.transport.next_read(now, node, |tag| self.swarm.reads.get(tag).is_some()) {
                    NextRead::Ready(reservation) => self.post(now, node, reservation),
                    NextRead::NoneForPeer => break,
                    NextRead::NoBuffer => return,
                }
            }
        }
    }

    fn post(&mut self, now: u64, node: NodeId, Reservation { tag, path, buffer }: Reservation) {
        let conditions = Conditions {
            rate: self.swarm.rate_of(&node),
            is_in_other_zone: self.swarm.is_in_other_zone(&node),
            verifier_backlog: self.verifiers.backlog(),
        };
        let Some(outstanding) = self.swarm.reads.get(tag) else { return };
        let blob = outstanding.blob;
        let (read_kind, offset_bytes, len, on_complete) = match &outstanding.purpose {
            &ReadPurpose::Piece { index, len } => {
                let Some(target) = self.transfers.wants().target(&blob) else {
                    // The outboard was discarded while the read was queued.
                    self.transport.release_slot(path);
                    return self.swarm.fail_read(now, tag, Failure::Local);
                };
                let read_kind = self.coding.read_kind(len, conditions);
                (
                    read_kind,
                    index * PIECE_BYTES,
                    len,
                    OnComplete::Verify { target, index, piece_len: len, read_kind },
                )
            }
            &ReadPurpose::Gap { offset_bytes, len, .. } => {
                (ReadKind::Blob, offset_bytes, len, OnComplete::Collect)
            }
            ReadPurpose::Patch { .. } => return self.transport.release_slot(path),
            ReadPurpose::Outboard { encoded_bytes, received, .. } => {
                let offset = received.len() as u64;
                (
                    ReadKind::Outboard,
                    offset,
                    (encoded_bytes - offset).min(PIECE_BYTES) as u32,
                    OnComplete::Collect,
                )
            }
        };
        let read = Read { tag, blob, read_kind, offset_bytes, len, buffer };
        // Within a zone, delay comes from busy hosts rather than from queues. An outboard has a short
        // deadline, and so has the piece that proves it.
        let is_background = conditions.is_in_other_zone
            && read_kind != ReadKind::Outboard
            && self.transfers.wants().get(&blob).is_some_and(|want| want.priority == Priority::Background)
            && self.swarm.planner.progress(&blob).is_some_and(|progress| !progress.provisional);
        let place = match &on_complete {
            OnComplete::Verify { target, index, .. } => {
                target.staging().and_then(|staging| staging.claim(*index))
            }
            OnComplete::Collect => None,
        };
        let place = place.filter(|place| place.as_ref().len() == len as usize);
        let mut unposted = UnpostedRead { path, read, on_complete, is_background };
        match place.and_then(|place| self.transport.preparation(path, place)) {
            Some(preparation) if preparation.is_ready() => preparation.redirect(&mut unposted.read.buffer),
            Some(preparation) => {
                return self.verifiers.submit(Check::Prepare(Box::new(unposted), preparation));
            }
            None => {}
        }
        self.post_prepared(now, unposted);
    }

    /// Posts a read whose destination is ready. It may have lost its purpose or its path meanwhile.
    pub(super) fn post_prepared(&mut self, now: u64, unposted: UnpostedRead) {
        let UnpostedRead { path, read, on_complete, is_background } = unposted;
        let tag = read.tag;
        let Some(outstanding) = self.swarm.reads.get_mut(tag) else {
            return self.transport.release_slot(path);
        };
        outstanding.fabric = self.transport.post(path, read, on_complete, is_background);
        match (outstanding.fabric, outstanding.node) {
            (Some(_), _) => {}
            (None, Some(node)) if self.swarm.is_up(&node) => self.transport.enqueue_front(node, tag),
            (None, _) => self.swarm.fail_read(now, tag, Failure::PathClosed),
        }
    }

    pub(super) fn handle_worker_event(&mut self, now: u64, event: WorkerEvent) {
        match event {
            WorkerEvent::Arrived { path, tag, bytes } => {
                self.verifiers.check_started();
                self.transport.read_completed(now, path, u64::from(bytes));
                add(&self.shared.metrics.counters.pieces_received_total, 1);
                if let Some(ReadPurpose::Piece { len, .. }) =
                    self.swarm.reads.get(tag).map(|read| &read.purpose)
                {
                    let saved_bytes = u64::from(len.saturating_sub(bytes));
                    add(&self.shared.metrics.counters.coding_received_saved_bytes_total, saved_bytes);
                }
                // It is too late to discard the piece. A verifier has it, and will report it as a duplicate.
                let (Arrival::Check | Arrival::Discard) =
                    self.swarm.planner.handle_piece_read(now, tag, bytes);
            }
            WorkerEvent::Collected { path, tag, buffer } => {
                self.transport.read_completed(now, path, buffer.as_ref().len() as u64);
                self.transfers.handle_gap(now, &mut self.swarm, tag, buffer.as_ref());
                self.handle_outboard_part(now, tag, buffer.as_ref());
            }
            WorkerEvent::Failed { path, tag, error } => {
                self.transport.read_failed(path, error);
                self.handle_read_error(now, path, tag, error);
            }
            WorkerEvent::PathValidated { path } => self.transport.handle_path_validated(now, path),
            WorkerEvent::PathClosed { path, peer, error } => {
                self.transport.handle_path_closed(now, path, peer, &error)
            }
            WorkerEvent::PortFailed { worker, reason } => self.transport.handle_port_failed(worker, &reason),
            WorkerEvent::PortReleased { worker } => self.transport.handle_port_released(now, worker),
        }
    }

    fn handle_read_error(&mut self, now: u64, path: PathId, tag: Tag, error: ReadError) {
        let Some(&OutstandingRead { node, blob, fabric, .. }) = self.swarm.reads.get(tag) else { return };
        // The planner counts "busy" responses separately.
        add(&self.shared.metrics.counters.reads_failed_total, u64::from(error != ReadError::Busy));
        let can_fail_over = fabric.is_some_and(|fabric| fabric != Fabric::Tcp);
        match (&error, node) {
            // The fabric has failed, not the peer. Hide this from the planner, which would back off from the
            // peer.
            (ReadError::PathClosed, Some(node)) if can_fail_over && self.swarm.is_up(&node) => {
                return self.transport.reroute(now, node, path, tag);
            }
            (ReadError::NotHere, Some(node)) => self.transfers.report_failed_holder(node, blob),
            _ => {}
        }
        let failure = match error {
            ReadError::NotHere => Failure::NotHere,
            ReadError::Refused => Failure::Refused,
            ReadError::Busy => Failure::Busy,
            ReadError::Stalled => Failure::Stalled,
            ReadError::PathClosed => Failure::PathClosed,
            _ => Failure::Local,
        };
        self.swarm.fail_read(now, tag, failure);
    }

    fn handle_outboard_part(&mut self, now: u64, tag: Tag, part: &[u8]) {
        let Some(OutstandingRead { node: Some(node), blob, purpose: kind, .. }) =
            self.swarm.reads.get_mut(tag)
        else {
            return;
        };
        let ReadPurpose::Outboard { size_bytes, encoded_bytes, received, .. } = kind else { return };
        let requested_bytes = (*encoded_bytes - received.len() as u64).min(PIECE_BYTES);
        if (part.len() as u64) < requested_bytes {
            self.swarm.reads.remove(tag);
            return self.transfers.reject_outboard(now, &mut self.swarm, tag);
        }
        received.extend_from_slice(part);
        if (received.len() as u64) < *encoded_bytes {
            return self.transport.enqueue_front(*node, tag);
        }
        if !self.swarm.planner.handle_outboard_read(now, tag) {
            // The session ended just after the bytes had arrived.
            self.swarm.reads.remove(tag);
            return;
        }
        self.transfers.check_outboard(tag, *blob, *size_bytes, std::mem::take(received));
    }
}
