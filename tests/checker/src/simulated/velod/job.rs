//! A simulated job, which fetches one piece after another from the first peer that has it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;
use velo_object::{BlobId, Expected, NodeId, ObjectId, ObjectKind, Outboard, Pieces};
use velo_socket::{JobId, JobState, JobStatus, SourceOutcome};
use velo_store::{Hold, StageKind, Staging, StoreError};

use super::pieces;
use super::sessions::Sessions;

/// Time without a report after which a deferred job starts, and withheld blobs are released.
const LEASE: Duration = Duration::from_secs(10);
/// Time without progress after which a job is reported as waiting.
const WAITING_AFTER: Duration = Duration::from_millis(500);
const MAX_LISTED_MISSING: usize = 64;

#[derive(Clone, Copy, PartialEq)]
enum Want {
    Blob,
    Pack,
    /// A table whose parts the job wants next.
    Tree,
}

pub struct Job {
    status: JobStatus,
    sources: BTreeSet<NodeId>,
    pub is_deferred: bool,
    pub withheld: BTreeSet<BlobId>,
    pub renewed_at: Instant,
    progress_at: Instant,
    started_at: Instant,
    wants: BTreeMap<BlobId, Want>,
    /// Unfinished transfers, which the store evicts only after they are dropped.
    stagings: BTreeMap<BlobId, Arc<Staging>>,
    received_bytes: BTreeMap<NodeId, u64>,
    hold: Hold,
}

impl Job {
    /// Creates a deferred job.
    pub fn new(id: JobId, roots: Vec<ObjectId>, tables_only: bool, hold: Hold) -> Self {
        let want = |kind| if kind == ObjectKind::Tree && !tables_only { Want::Tree } else { Want::Blob };
        let now = Instant::now();
        Self {
            wants: roots.iter().map(|root| (root.blob, want(root.kind))).collect(),
            status: JobStatus::new(id, roots, JobState::Running, Vec::new()),
            sources: BTreeSet::new(),
            is_deferred: true,
            withheld: BTreeSet::new(),
            renewed_at: now,
            progress_at: now,
            started_at: now,
            stagings: BTreeMap::new(),
            received_bytes: BTreeMap::new(),
            hold,
        }
    }

    pub fn is_active(&self) -> bool {
        self.status.state.is_active()
    }

    pub fn add_sources(&mut self, sources: Vec<NodeId>) {
        self.sources.extend(sources);
        self.progress_at = Instant::now();
    }

    pub fn start(&mut self, sources: Vec<NodeId>) {
        self.add_sources(sources);
        if std::mem::take(&mut self.is_deferred) {
            self.wants.keys().for_each(|blob| self.hold.add(*blob));
        }
    }

    pub fn end(&mut self, state: JobState) {
        self.status.state = state;
        self.stagings.clear();
        self.hold.release();
    }

    pub fn status(&self) -> JobStatus {
        let missing = self.wants.keys().filter(|blob| self.is_deferred || !self.withheld.contains(blob));
        JobStatus {
            missing: missing.take(MAX_LISTED_MISSING).copied().collect(),
            received_bytes: self.received_bytes.values().sum(),
            sources: self.received_bytes.clone().into_iter().collect(),
            ..self.status.clone()
        }
    }

    /// Fetches at most one piece, and returns its size.
    pub fn step(&mut self, sessions: &Arc<Sessions>) -> Result<Option<u64>, StoreError> {
        self.status.elapsed_ms = self.started_at.elapsed().as_millis() as u64;
        if (self.is_deferred || !self.withheld.is_empty()) && self.renewed_at.elapsed() >= LEASE {
            self.withheld.clear();
            self.start(Vec::new());
        }
        if self.is_deferred {
            return Ok(None);
        }
        while self.finish_stored(sessions)? {}
        if self.wants.is_empty() {
            self.end(JobState::Complete);
            return Ok(None);
        }
        self.status.state = JobState::Running;
        self.status.tried.clear();
        let peers = sessions.candidates(&self.sources);
        let released = self.released();
        for &(blob, want) in &released {
            for peer in &peers {
                if let Some(bytes) = self.fetch_piece(sessions, peer, blob, want)? {
                    *self.received_bytes.entry(peer.node).or_default() += bytes;
                    self.progress_at = Instant::now();
                    return Ok(Some(bytes));
                }
            }
        }
        if released.len() == self.wants.len() && self.progress_at.elapsed() >= WAITING_AFTER {
            self.status.state = JobState::Waiting;
            let outcome =
                |node: &NodeId| SourceOutcome { node: *node, outcome: "delivers nothing".to_owned() };
            self.status.tried = self.sources.iter().map(outcome).collect();
        }
        Ok(None)
    }

    fn released(&self) -> Vec<(BlobId, Want)> {
        self.wants.clone().into_iter().filter(|(blob, _)| !self.withheld.contains(blob)).collect()
    }

    /// Commits received blobs, and stops wanting the stored ones. Returns whether a table has added its parts.
    fn finish_stored(&mut self, sessions: &Sessions) -> Result<bool, StoreError> {
        let store = &sessions.store;
        let mut has_added = false;
        for (blob, want) in self.released() {
            if let Some(staging) = self.stagings.get(&blob)
                && staging.remaining() == 0
                && !store.has_file(&blob)?
            {
                staging.commit()?;
            }
            let is_stored = if want == Want::Pack { store.index_pack(&blob)? } else { store.has(&blob)? };
            if !is_stored {
                continue;
            }
            self.wants.remove(&blob);
            self.stagings.remove(&blob);
            self.status.done_bytes += store.stat(&blob)?.map_or(0, |stat| stat.size_bytes);
            self.status.total_bytes = self.status.done_bytes;
            self.progress_at = Instant::now();
            if want == Want::Tree {
                let tree = store.tree(&blob)?;
                self.wants.extend(tree.blobs().map(|part| (part.blob, Want::Blob)));
                self.wants.extend(tree.packs().map(|part| (part.blob, Want::Pack)));
                tree.blobs().chain(tree.packs()).for_each(|part| self.hold.add(part.blob));
                has_added = true;
            }
        }
        Ok(has_added)
    }

    fn fetch_piece(
        &mut self,
        local: &Sessions,
        peer: &Sessions,
        blob: BlobId,
        want: Want,
    ) -> Result<Option<u64>, StoreError> {
        let Ok(Some(available)) = peer.store.available_pieces(&blob) else { return Ok(None) };
        let layout = Pieces::new(available.size_bytes);
        let is_missing = |index: &u64| !self.stagings.get(&blob).is_some_and(|staging| staging.has(*index));
        let Some(index) =
            (0..layout.count()).filter(is_missing).find(|index| available.have.contains(*index))
        else {
            return Ok(None);
        };
        let Ok(mut outboard) = peer.store.outboard(&blob) else { return Ok(None) };
        outboard.iter_mut().for_each(Outboard::confirm);
        let expected =
            outboard.as_ref().map_or(Expected::Blob(blob), |outboard| Expected::Piece(outboard, index));
        let Some(piece) = pieces::read(&peer.store, blob, layout, index, expected) else { return Ok(None) };
        let kind = if want == Want::Pack { StageKind::Pack } else { StageKind::Blob };
        let staging = local.store.stage(blob, available.size_bytes, outboard, None, kind)?;
        staging.write(&piece)?;
        self.stagings.insert(blob, staging);
        Ok(Some(piece.len() as u64))
    }
}
