//! The planner's actions, the reads that come of them, and what becomes of those.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use velo_config::Fabric;
use velo_fabric::{PathId, Read, ReadError, What};
use velo_object::{BlobId, NodeId, PIECE_BYTES};
use velo_socket::{Error, ErrorCode};
use velo_swarm::{Accusation, Action, Arrival, Blame, DropReason, Failure};

use super::core::Engine;
use super::quarantine::Fault;
use super::task::{OutboardError, PendingCommit, StoreTask, UncheckedOutboard};
use super::want::{Ask, AskTag, Asked, Stage, Want};
use crate::metrics::add;
use crate::packing;
use crate::target::Target;
use crate::verify::{Check, Verdict};
use crate::worker::{Command, OnComplete, WorkerEvent};

/// The largest outboard that is taken into memory: that of a blob of 2 TiB.
const OUTBOARD_BYTES_MAX: u64 = 64 << 20;

/// Why a source is asked for something no more, for people.
fn words(reason: DropReason) -> &'static str {
    match reason {
        DropReason::BadPiece => "sent damaged content",
        DropReason::BadOutboard => "sent an invalid outboard",
        DropReason::WrongSize => "reported a wrong size",
        DropReason::TooLarge => "reports a size that is too large for this node",
        _ => "does not deliver the content that it announced",
    }
}

impl Engine {
    /// Does what the planner says until it has nothing more to say.
    pub(super) fn plan(&mut self, now: u64) {
        while let Some(action) = self.planner.poll(now) {
            match action {
                Action::ReadOutboard { tag, node, blob, size_bytes, bytes } => {
                    if bytes > OUTBOARD_BYTES_MAX {
                        let message = format!(
                            "{blob} has a reported size of {size_bytes} bytes: the limit for transfers is 2 TiB"
                        );
                        self.too_large(now, tag, blob, Error { code: ErrorCode::Limit, message });
                        continue;
                    }
                    let Some(serial) = self.wants.get(&blob).map(|want| want.serial) else { continue };
                    let what = Asked::Outboard { serial, size_bytes, bytes, collected: Vec::new() };
                    self.ask(tag, Ask { node: Some(node), blob, what, over: None });
                }
                Action::ReadPiece { tag, blob, index, len: 0, .. } => {
                    // Said to be empty: there is nothing to read, and its id tells whether that is true.
                    self.planner.handle_piece_read(now, tag, 0);
                    self.try_hole(now, tag, blob, index, 0);
                }
                Action::ReadPiece { tag, node, blob, index, len } => {
                    let what = Asked::Piece { index, len };
                    self.ask(tag, Ask { node: Some(node), blob, what, over: None });
                }
                Action::TryHole { tag, blob, index, len } => self.try_hole(now, tag, blob, index, len),
                Action::Cancel { tag, node } => self.cancel(tag, node),
                // The store takes the presence of the last piece for the proof.
                Action::SizeConfirmed { blob, size_bytes } => self.set_size(blob, size_bytes),
                Action::OutboardDropped { blob } => self.outboard_dropped(now, blob),
                Action::BlobReady { blob } => self.commit(now, blob),
                Action::Drop { node, blob, why: reason } => {
                    tracing::info!(%blob, peer = node.short(), ?reason, "stopped requesting a blob from a peer");
                    self.source_lacks(node, blob);
                    self.tell_jobs(node, blob, reason);
                    // Who sent a false outboard is blamed for it where that is found.
                    if reason == DropReason::WrongSize {
                        add(&self.shared.metrics.counters.outboards_bad_total, 1);
                        let note = format!("node {} reported a wrong size for {blob}", node.short());
                        self.shared.metrics.note(note);
                        self.suspect(
                            now,
                            node,
                            Fault::InvalidData,
                            format!("it reported a wrong size for {blob}"),
                        );
                    }
                }
                other => tracing::debug!(?other, "the planner requested an unknown action"),
            }
        }
    }

    /// The status of the jobs that miss a blob says what is wrong with a source of it.
    fn tell_jobs(&mut self, node: NodeId, blob: BlobId, reason: DropReason) {
        for id in self.wants.get(&blob).into_iter().flat_map(|want| &want.jobs) {
            if let Some(job) = self.jobs.get_mut(id) {
                job.drop_reasons.insert(node, words(reason));
            }
        }
    }

    /// Those who look for sources are told by the jobs' status.
    fn source_lacks(&mut self, node: NodeId, blob: BlobId) {
        for id in self.wants.get(&blob).into_iter().flat_map(|want| &want.jobs) {
            if let Some(job) = self.jobs.get_mut(id) {
                job.add_failed_holder(node, blob);
            }
        }
    }

    /// A blob is too large for this node. Where only the one who was asked says so, that may be false: others come first.
    fn too_large(&mut self, now: u64, tag: AskTag, blob: BlobId, error: Error) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        if want.trusted_bytes.is_some() {
            self.planner.handle_failed(now, tag, Failure::Local);
            return self.fail_want(now, blob, error);
        }
        want.refused.get_or_insert((now, error));
        self.planner.handle_too_large(now, tag);
    }

    fn ask(&mut self, tag: AskTag, ask: Ask) {
        if let Some(node) = ask.node {
            self.asks.insert(tag, ask);
            self.peer(node).queue.push_back(tag);
            self.queued_peers.insert(node);
        }
    }

    fn try_hole(&mut self, now: u64, tag: AskTag, blob: BlobId, index: u64, len: u32) {
        let Some(target) = self.target(&blob) else {
            return self.planner.handle_failed(now, tag, Failure::Local);
        };
        self.asks.insert(tag, Ask { node: None, blob, what: Asked::Piece { index, len }, over: None });
        let verifier =
            self.verifiers.iter_mut().min_by_key(|v| (v.late.len(), std::cmp::Reverse(v.checks.slots())));
        if let Some(verifier) = verifier {
            verifier.send(Check::Hole { tag, target, index, len });
            self.waiting.checks += 1;
        }
    }

    /// What pieces of a blob are checked against. One of at most 1 MiB needs nothing but its id.
    fn target(&mut self, blob: &BlobId) -> Option<Arc<Target>> {
        self.wants.get(blob)?.target.clone()
    }

    fn cancel(&mut self, tag: AskTag, node: NodeId) {
        if self.asks.remove(&tag).is_none() {
            return;
        }
        let Some(peer) = self.peers.get_mut(&node) else { return };
        if let Some(at) = peer.queue.iter().position(|queued| *queued == tag) {
            peer.queue.remove(at);
            return;
        }
        // The paths that do not have it ignore this.
        for path in &peer.paths {
            if let Some(place) = self.paths.get(&path.id) {
                self.workers[place.worker].send(Command::Cancel(path.id, tag));
            }
        }
    }

    /// Posts reads for which there are a path and a buffer.
    pub(super) fn dispatch(&mut self, now: u64) {
        if self.queued_peers.is_empty() {
            return;
        }
        for node in self.queued_peers.clone() {
            while let Some(peer) = self.peers.get_mut(&node) {
                let Some(tag) = peer.queue.front().copied() else {
                    self.queued_peers.remove(&node);
                    break;
                };
                if !self.asks.contains_key(&tag) {
                    peer.queue.pop_front();
                    continue;
                }
                if !peer.has_path() {
                    self.open_streams(now, node);
                    break;
                }
                let Some(path) = peer.free_path() else { break };
                let Some(buffer) = self.pool.take() else { return };
                path.reads += 1;
                let path = path.id;
                peer.queue.pop_front();
                self.post(now, tag, path, buffer);
            }
        }
    }

    fn post(&mut self, now: u64, tag: AskTag, path: PathId, buffer: velo_fabric::pool::Buffer) {
        let Some(place) = self.paths.get(&path).copied() else { return };
        let rate = self.rate_of(&place.node);
        let Some(ask) = self.asks.get_mut(&tag) else { return };
        ask.over = Some(place.fabric);
        let (what, offset_bytes, len, then) = match &ask.what {
            Asked::Piece { index, len } => {
                let Some(target) = self.wants.get(&ask.blob).and_then(|want| want.target.clone()) else {
                    // The outboard under which it was asked for is gone.
                    self.path_done(path);
                    self.asks.remove(&tag);
                    return self.planner.handle_failed(now, tag, Failure::Local);
                };
                // Links between zones are narrow.
                let packs = self.settings.compress
                    && self.sessions.distance(&place.node) > 1
                    && rate < packing::MAX_LINK_RATE;
                let what = if packs { What::Packed } else { What::Blob };
                let then = OnComplete::Verify(target, *index, packs.then_some(*len));
                (what, index * PIECE_BYTES, *len, then)
            }
            Asked::Outboard { bytes, collected, .. } => {
                let at = collected.len() as u64;
                (What::Outboard, at, (bytes - at).min(PIECE_BYTES) as u32, OnComplete::Collect)
            }
        };
        let read = Read { tag, blob: ask.blob, what, offset_bytes, len, buffer };
        self.workers[place.worker].send(Command::Read(path, read, then));
        self.waiting.reads += 1;
    }

    /// What a peer delivers, or delivered when it was last read from: the planner forgets whom it does not need. 0 where that is not known.
    fn rate_of(&mut self, node: &NodeId) -> u64 {
        let now = self.planner.rate_of(node);
        let Some(peer) = self.peers.get_mut(node) else { return now };
        if now > 0 {
            peer.rate = now;
        }
        peer.rate
    }

    fn path_done(&mut self, path: PathId) -> Option<NodeId> {
        let node = self.paths.get(&path)?.node;
        let peer = self.peers.get_mut(&node)?;
        if let Some(path) = peer.paths.iter_mut().find(|known| known.id == path) {
            path.reads = path.reads.saturating_sub(1);
        }
        Some(node)
    }

    pub(super) fn worker_event(&mut self, now: u64, event: WorkerEvent) {
        match event {
            WorkerEvent::Arrived { path, tag, bytes } => {
                self.waiting.reads = self.waiting.reads.saturating_sub(1);
                self.waiting.checks += 1;
                self.received(now, path, u64::from(bytes));
                add(&self.shared.metrics.counters.pieces_received_total, 1);
                // What is no longer needed is verified all the same by now: its verdict says that it was there.
                let (Arrival::Check | Arrival::Discard) = self.planner.handle_piece_read(now, tag, bytes);
            }
            WorkerEvent::Collected { path, tag, buffer } => {
                self.waiting.reads = self.waiting.reads.saturating_sub(1);
                self.received(now, path, buffer.as_ref().len() as u64);
                self.collected(now, tag, buffer.as_ref());
            }
            WorkerEvent::Failed { path, tag, error } => {
                self.waiting.reads = self.waiting.reads.saturating_sub(1);
                self.path_done(path);
                // One that was put off is asked again, which the planner counts.
                let failed = u64::from(error != ReadError::Busy && self.asks.contains_key(&tag));
                add(&self.shared.metrics.counters.reads_failed_total, failed);
                if error == ReadError::PathClosed && self.goes_another_way(now, path, tag) {
                    return;
                }
                if let Some(ask) = self.asks.remove(&tag) {
                    if let (ReadError::NotHere, Some(node)) = (&error, ask.node) {
                        self.source_lacks(node, ask.blob);
                    }
                    let failure = match error {
                        ReadError::NotHere => Failure::NotHere,
                        ReadError::Refused => Failure::Refused,
                        ReadError::Busy => Failure::Busy,
                        ReadError::Stalled => Failure::Stalled,
                        ReadError::PathClosed => Failure::PathClosed,
                        _ => Failure::Local,
                    };
                    self.planner.handle_failed(now, tag, failure);
                }
            }
            WorkerEvent::PathProven { path } => self.path_proven(now, path),
            WorkerEvent::PortFailed { worker, reason } => self.port_failed(worker, Fabric::Rdma, &reason),
            WorkerEvent::PortReleased { worker } => self.port_released(now, worker),
            WorkerEvent::PathClosed { path, peer: node, error } => {
                let place = self.paths.remove(&path);
                tracing::debug!(peer = node.short(), path, %error, "a path has ended");
                if let Some(peer) = self.peers.get_mut(&node) {
                    peer.paths.retain(|known| known.id != path);
                }
                if let Some(place) = place.filter(|place| place.fabric != Fabric::Tcp) {
                    self.set_path_closed(now, path, place, &error);
                }
            }
        }
    }

    /// A path has ended under a read. Where that was no stream, the peer is as good as before: the read goes over whatever else there is,
    /// and the planner hears nothing that it would hold against the peer.
    fn goes_another_way(&mut self, now: u64, path: PathId, tag: AskTag) -> bool {
        let Some(Ask { node: Some(node), over: Some(over), .. }) = self.asks.get(&tag) else { return false };
        let (node, over) = (*node, *over);
        if over == Fabric::Tcp || !self.peer(node).up {
            return false;
        }
        self.peer(node).queue.push_front(tag);
        self.queued_peers.insert(node);
        self.path_refuses(now, path);
        true
    }

    fn received(&mut self, now: u64, path: PathId, bytes: u64) {
        if let Some(place) = self.paths.get(&path).copied() {
            self.measure(now, &place.node, place.fabric, bytes);
        }
        if let Some(peer) = self.path_done(path).and_then(|node| self.peers.get(&node)) {
            peer.counters.received_bytes.fetch_add(bytes, Ordering::Relaxed);
        }
    }

    /// A part of an outboard has come.
    fn collected(&mut self, now: u64, tag: AskTag, part: &[u8]) {
        let Some(Ask {
            node: Some(node),
            blob,
            what: Asked::Outboard { size_bytes, bytes, collected, .. },
            ..
        }) = self.asks.get_mut(&tag)
        else {
            return;
        };
        let wanted = (*bytes - collected.len() as u64).min(PIECE_BYTES);
        collected.extend_from_slice(part);
        let short = (part.len() as u64) < wanted;
        if !short && (collected.len() as u64) < *bytes {
            let node = *node;
            self.peer(node).queue.push_front(tag);
            self.queued_peers.insert(node);
            return;
        }
        let (blob, size_bytes, bytes) = (*blob, *size_bytes, std::mem::take(collected));
        if short {
            self.asks.remove(&tag);
            let blame = self.planner.handle_bad_outboard(now, tag);
            return self.blame(now, blame);
        }
        self.planner.handle_outboard_read(now, tag);
        let Some(want) = self.wants.get_mut(&blob) else { return };
        let (kind, trusted_bytes) = (want.kind, want.trusted_bytes);
        let sink = want.sink.as_ref().and_then(|sink| sink.try_clone().ok());
        let outboard = UncheckedOutboard { blob, bytes, size_bytes, trusted_bytes, kind, sink };
        self.tasks.push(StoreTask::CheckOutboard { tag, outboard });
    }

    pub(super) fn outboard_done(
        &mut self,
        now: u64,
        tag: AskTag,
        blob: BlobId,
        result: Result<Arc<Target>, OutboardError>,
    ) {
        let serial = match self.asks.remove(&tag) {
            Some(Ask { what: Asked::Outboard { serial, .. }, .. }) => Some(serial),
            _ => None,
        };
        let active = |want: &Want| Some(want.serial) == serial && want.stage == Stage::Active;
        if !self.wants.get(&blob).is_some_and(active) {
            // Nobody waits for it: a sink must be free for the next transfer.
            result.into_iter().for_each(|target| target.release_sink());
            return;
        }
        match result {
            Ok(target) => {
                let Some(want) = self.wants.get_mut(&blob) else { return };
                let size_bytes = match target.expected(0) {
                    velo_object::Expected::Piece(outboard, _) => outboard.size_bytes(),
                    velo_object::Expected::Whole(_) => 0,
                };
                want.target = Some(Arc::clone(&target));
                want.refused = None;
                self.set_size(blob, size_bytes);
                self.planner.handle_outboard(now, tag);
                self.resume(now, blob, &target);
                self.announce(&blob);
            }
            Err(OutboardError::Invalid) => {
                let blame = self.planner.handle_bad_outboard(now, tag);
                self.blame(now, blame);
            }
            Err(OutboardError::Store(error)) => {
                self.planner.handle_failed(now, tag, Failure::Local);
                self.fail_want(now, blob, error);
            }
        }
    }

    fn outboard_dropped(&mut self, now: u64, blob: BlobId) {
        let Some(want) = self.wants.get_mut(&blob) else { return };
        // Here and not by a task: the next outboard is staged by one, which must not come first.
        let dropped = std::mem::replace(&mut want.target, want.whole.clone());
        let staging = dropped.and_then(|target| target.staging());
        if let Some(Err(error)) = staging.map(|staging| staging.abandon()) {
            tracing::warn!("cannot discard the received part of {blob}: {error}");
        }
        self.asks.retain(|_, ask| ask.blob != blob || !matches!(ask.what, Asked::Piece { .. }));
        self.begin_again(now, blob);
        self.announce(&blob);
    }

    pub(super) fn verdict(&mut self, now: u64, verdict: Verdict) {
        self.waiting.checks = self.waiting.checks.saturating_sub(1);
        match verdict {
            Verdict::Good { tag, target, index, bytes, hole, is_new: fresh } => {
                let blob = target.blob();
                let ask = self.asks.remove(&tag);
                let node = ask.and_then(|ask| ask.node);
                let counters = &self.shared.metrics.counters;
                if fresh {
                    add(&counters.pieces_verified_total, 1);
                    add(&counters.pieces_holes_total, u64::from(hole));
                    add(&counters.stored_bytes_total, if hole { 0 } else { u64::from(bytes) });
                } else {
                    add(&counters.pieces_refetched_total, u64::from(!hole));
                }
                let Some(want) = self.wants.get_mut(&blob).filter(|want| want.receives_into(&target)) else {
                    return;
                };
                if fresh {
                    let small = want.target.as_ref().is_some_and(|target| target.is_single_piece());
                    want.news.push((index, hole));
                    self.with_news.insert(blob);
                    if small {
                        self.set_size(blob, u64::from(bytes));
                    }
                } else {
                    for id in want.jobs.clone() {
                        if let Some(job) = self.jobs.get_mut(&id) {
                            job.duplicate_pieces += u64::from(!hole);
                        }
                    }
                }
                // What came in while the target was opened was counted there.
                if self.planner.handle_verified(now, &blob, index) {
                    self.account(now, blob, node, u64::from(bytes));
                }
            }
            Verdict::Bad { tag } => {
                if self.asks.remove(&tag).is_some() {
                    let blame = self.planner.handle_bad_piece(now, tag);
                    self.blame(now, blame);
                }
            }
            Verdict::NotStored { tag, target, error } => {
                self.asks.remove(&tag);
                self.planner.handle_failed(now, tag, Failure::Local);
                if self.wants.get(&target.blob()).is_some_and(|want| want.receives_into(&target)) {
                    self.not_stored(now, target.blob(), error);
                }
            }
        }
    }

    pub(super) fn blame(&mut self, now: u64, blame: Option<Blame>) {
        let Some(Blame { node, blob, accusation }) = blame else { return };
        let reason = match accusation {
            Accusation::Piece { index } => {
                format!("it repeatedly sent damaged data, most recently piece {index} of {blob}")
            }
            Accusation::Outboard => {
                format!("it repeatedly sent invalid data, most recently the outboard of {blob}")
            }
            _ => format!("it repeatedly sent wrong information, most recently about {blob}"),
        };
        // A damaged file has many damaged pieces. They say no more of the node than the first one.
        let mut blamed = self.wants.get_mut(&blob).map(|want| &mut want.blamed);
        if !blamed.as_ref().is_some_and(|blamed| blamed.contains(&node)) {
            if let Some(blamed) = &mut blamed {
                blamed.push(node);
            }
            self.suspect(now, node, Fault::InvalidData, reason);
        }
        let why = match accusation {
            Accusation::Outboard => DropReason::BadOutboard,
            _ => DropReason::BadPiece,
        };
        self.tell_jobs(node, blob, why);
        let counters = &self.shared.metrics.counters;
        let peer = self.shared.metrics.peer(&node);
        match accusation {
            Accusation::Piece { index } => {
                add(&counters.pieces_bad_total, 1);
                add(&peer.bad_pieces, 1);
                tracing::warn!(%blob, piece = index, peer = %node, "a piece does not match its hash: discarding it and requesting it from another source");
                self.shared.metrics.note(format!(
                    "node {} sent a damaged piece of {blob}: run `velo verify` there",
                    node.short()
                ));
                for id in self.wants.get(&blob).map(|want| want.jobs.clone()).unwrap_or_default() {
                    if let Some(job) = self.jobs.get_mut(&id) {
                        job.bad_pieces += 1;
                        job.dirty = true;
                    }
                }
                self.board_behind = true;
            }
            Accusation::Outboard => {
                add(&counters.outboards_bad_total, 1);
                tracing::warn!(%blob, peer = %node, "an outboard is invalid: discarding it and requesting it from another source");
                self.shared.metrics.note(format!("node {} sent an invalid outboard of {blob}", node.short()));
            }
            other => {
                tracing::info!(%blob, peer = %node, ?other, "a peer sent wrong information about a blob")
            }
        }
    }

    fn commit(&mut self, now: u64, blob: BlobId) {
        let Some(want) = self.wants.get_mut(&blob).filter(|want| want.stage == Stage::Active) else { return };
        match want.target.as_ref().and_then(|target| target.staging()) {
            Some(staging) => {
                want.stage = Stage::Committing;
                self.tasks.push(StoreTask::Commit(vec![PendingCommit {
                    serial: want.serial,
                    blob,
                    staging,
                }]));
            }
            None => {
                let message = format!("{blob} is marked as complete but is missing: report this");
                self.fail_want(now, blob, Error { code: ErrorCode::Io, message });
            }
        }
    }
}
