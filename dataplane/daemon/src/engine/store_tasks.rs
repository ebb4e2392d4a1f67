//! Store operations that may block. They run on a task pool, and their results return through the engine's
//! inbox.

use std::collections::VecDeque;
use std::fs::File;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use velo_object::{BlobId, NodeId, Outboard, PIECE_BYTES, PieceSet};
use velo_socket::{Error, JobId};
use velo_store::{AvailablePieces, PackPatch, StageKind, Staging, Store, StoreError};

use super::calibration::CalibrationResult;
use super::task_queue::TaskQueue;
use super::tree_packs::{PackInfo, TreePacks};
use crate::error::store_error;
use crate::target::Target;
use crate::verify::{Verdict, store_piece};

/// Maximum number of have-maps in one result.
const MAX_HAVES_PER_RESULT: usize = 256;

/// Maximum number of blobs in one group commit.
const MAX_GROUP_COMMIT_BLOBS: usize = 256;

/// Larger blobs are committed alone, so that other blobs do not wait for their long flush.
const MAX_GROUPED_BLOB_BYTES: u64 = 8 << 20;

#[derive(Debug)]
pub(super) enum StoreTask {
    /// Find out how much of a blob is stored already.
    Open {
        serial: u64,
        blob: BlobId,
        kind: StageKind,
        trusted_bytes: Option<u64>,
        /// Whether to reserve the space of all pieces.
        is_whole: bool,
        sink: Option<Sink>,
        trees: Vec<Arc<TreePacks>>,
    },
    /// Build a piece of a pack from its gaps and from local files, then verify and store it.
    Assemble(PatchedPiece),
    /// Check an outboard and stage the blob under it.
    CheckOutboard { tag: u64, outboard: UncheckedOutboard },
    /// Make blobs durable and visible.
    Commit(Vec<PendingCommit>),
    /// Index the contents of a pack that was stored as a plain blob.
    IndexPack { serial: u64, blob: BlobId },
    /// Read a tree's table.
    ReadTable { blob: BlobId, jobs: Vec<JobId> },
    /// Look up the have-maps of blobs that a peer is interested in.
    LookUpHaves { node: NodeId, blobs: Vec<BlobId> },
    /// Write the calibration to the metadata database.
    SaveCalibration(CalibrationResult),
}

/// A caller's file and the count of bytes copied into it. The copy stops when the counter is dropped.
#[derive(Debug)]
pub(super) struct Sink {
    pub(super) file: File,
    pub(super) copied: Weak<AtomicU64>,
}

/// A fully received blob that awaits its commit.
#[derive(Debug)]
pub(super) struct PendingCommit {
    pub(super) serial: u64,
    pub(super) blob: BlobId,
    pub(super) staging: Arc<Staging>,
}

/// An unchecked outboard from a peer, with the size that it must state.
#[derive(Debug)]
pub(super) struct UncheckedOutboard {
    pub(super) blob: BlobId,
    pub(super) bytes: Vec<u8>,
    pub(super) size_bytes: u64,
    pub(super) trusted_bytes: Option<u64>,
    pub(super) kind: StageKind,
    /// Whether to reserve the space of all pieces.
    pub(super) is_whole: bool,
    pub(super) sink: Option<File>,
    pub(super) patch: Option<Arc<PackPatch>>,
}

/// A piece of a pack whose gaps have all arrived.
#[derive(Debug)]
pub(super) struct PatchedPiece {
    pub(super) tag: u64,
    pub(super) target: Arc<Target>,
    pub(super) index: u64,
    pub(super) patch: Arc<PackPatch>,
    pub(super) gaps: Vec<Vec<u8>>,
}

impl PatchedPiece {
    pub(super) fn fetched_bytes(&self) -> u32 {
        self.gaps.iter().map(|gap| gap.len() as u32).sum()
    }
}

#[derive(Debug)]
pub(crate) enum StoreResult {
    Opened { serial: u64, blob: BlobId, opened: Result<OpenOutcome, Error>, pack: PackInfo },
    Assembled { blob: BlobId, verdict: Verdict, fetched_bytes: u32 },
    Outboard { tag: u64, blob: BlobId, result: Result<Arc<Target>, OutboardError> },
    Committed { serial: u64, blob: BlobId, result: Result<(), Error> },
    Table { jobs: Vec<JobId>, result: Result<(Vec<TreeChild>, Arc<TreePacks>), Error> },
    Haves { node: NodeId, haves: Vec<(BlobId, Option<HaveMap>)> },
}

/// The stored part of a blob.
#[derive(Debug)]
pub(crate) enum OpenOutcome {
    Complete {
        size_bytes: u64,
    },
    /// The blob is staged under a confirmed outboard, or is a draft.
    Partial {
        target: Arc<Target>,
        staging: Arc<Staging>,
    },
    /// Nothing is stored. There is a target if the blob may consist of a single piece.
    Absent {
        target: Option<Arc<Target>>,
    },
}

#[derive(Debug)]
pub(crate) enum OutboardError {
    /// The outboard is malformed, belongs to another blob, or states another size.
    Invalid,
    /// The store cannot stage the blob.
    Store(Error),
}

/// A blob or pack that a tree references.
#[derive(Debug)]
pub(crate) struct TreeChild {
    pub(super) blob: BlobId,
    pub(super) size_bytes: u64,
    pub(super) kind: StageKind,
}

/// The stored pieces of a blob, to be announced to a peer.
#[derive(Debug)]
pub(crate) struct HaveMap {
    pub(super) size_bytes: u64,
    pub(super) have: PieceSet,
    pub(super) holes: PieceSet,
}

/// Starts a queue with its threads. `send` delivers a result, and returns false if the engine has stopped.
pub(super) fn start(
    threads: usize,
    store: &Store,
    send: impl Fn(StoreResult) -> bool + Clone + Send + 'static,
) -> std::io::Result<Arc<TaskQueue<StoreTask>>> {
    let queue = TaskQueue::new(dequeue);
    let store = store.clone();
    queue.spawn(threads, move |task| run(&store, task, &send))?;
    Ok(queue)
}

fn dequeue(tasks: &mut VecDeque<StoreTask>) -> Option<StoreTask> {
    Some(match tasks.pop_front()? {
        StoreTask::Commit(batch) => StoreTask::Commit(group_commits(batch, tasks)),
        task => task,
    })
}

/// Merges queued commits of small blobs into one group commit, so that they share the cost of the flush.
fn group_commits(mut batch: Vec<PendingCommit>, tasks: &mut VecDeque<StoreTask>) -> Vec<PendingCommit> {
    let all_small = |commits: &[PendingCommit]| {
        commits.iter().all(|commit| commit.staging.size_bytes() <= MAX_GROUPED_BLOB_BYTES)
    };
    if !all_small(&batch) {
        return batch;
    }
    for task in std::mem::take(tasks) {
        match task {
            StoreTask::Commit(more)
                if batch.len() + more.len() <= MAX_GROUP_COMMIT_BLOBS && all_small(&more) =>
            {
                batch.extend(more);
            }
            other => tasks.push_back(other),
        }
    }
    batch
}

/// Runs a task. Returns false if the engine has stopped.
pub(super) fn run(store: &Store, task: StoreTask, send: &dyn Fn(StoreResult) -> bool) -> bool {
    match task {
        StoreTask::Open { serial, blob, kind, trusted_bytes, is_whole, sink, trees } => {
            let is_needed = !trees.is_empty() && !store.has_pack(&blob).unwrap_or(false);
            let pack = trees
                .iter()
                .filter(|_| is_needed)
                .find_map(|tree| tree.look_up(store, &blob))
                .unwrap_or_default();
            let kind = if pack.size_bytes.is_some() { StageKind::Pack } else { kind };
            let opened = open(store, blob, (kind, is_whole), trusted_bytes.or(pack.size_bytes), sink);
            if let (Some(patch), Ok(OpenOutcome::Partial { staging, .. })) = (&pack.patch, &opened) {
                patch.seed(staging);
            }
            send(StoreResult::Opened { serial, blob, opened, pack })
        }
        StoreTask::Assemble(piece) => {
            let blob = piece.target.blob();
            let fetched_bytes = piece.fetched_bytes();
            let PatchedPiece { tag, target, index, patch, gaps } = piece;
            let verdict = match patch.assemble(index, &gaps, target.expected(index)) {
                Some(verified) => store_piece(tag, target, &verified),
                None => Verdict::Bad { tag },
            };
            send(StoreResult::Assembled { blob, verdict, fetched_bytes })
        }
        StoreTask::CheckOutboard { tag, outboard } => {
            let blob = outboard.blob;
            let result = stage_with_outboard(store, outboard);
            send(StoreResult::Outboard { tag, blob, result })
        }
        StoreTask::Commit(batch) => {
            let stagings: Vec<Arc<Staging>> = batch.iter().map(|commit| commit.staging.clone()).collect();
            let results = store.commit_all(&stagings);
            batch.into_iter().zip(results).all(|(PendingCommit { serial, blob, .. }, result)| {
                let result = result.map_err(|error| store_error(&error));
                send(StoreResult::Committed { serial, blob, result })
            })
        }
        StoreTask::IndexPack { serial, blob } => {
            let indexed = store.index_pack(&blob);
            let stored =
                indexed.and_then(|stored| if stored { Ok(()) } else { Err(StoreError::NotFound(blob)) });
            send(StoreResult::Committed { serial, blob, result: stored.map_err(|error| store_error(&error)) })
        }
        StoreTask::SaveCalibration(result) => {
            result.save(store);
            true
        }
        StoreTask::ReadTable { blob, jobs } => {
            send(StoreResult::Table { jobs, result: read_table(store, blob) })
        }
        StoreTask::LookUpHaves { node, blobs } => {
            for blobs in blobs.chunks(MAX_HAVES_PER_RESULT) {
                let haves = blobs.iter().map(|blob| (*blob, look_up_have_map(store, blob))).collect();
                if !send(StoreResult::Haves { node, haves }) {
                    return false;
                }
            }
            true
        }
    }
}

fn open(
    store: &Store,
    blob: BlobId,
    (kind, is_whole): (StageKind, bool),
    trusted_bytes: Option<u64>,
    sink: Option<Sink>,
) -> Result<OpenOutcome, Error> {
    let convert = |error| store_error(&error);
    if let Some(draft) = store.draft(&blob).filter(|_| sink.is_none()) {
        return Ok(OpenOutcome::Partial {
            staging: draft.staging().clone(),
            target: Arc::new(Target::of_draft(draft)),
        });
    }
    store.recheck_if_modified(&blob).map_err(convert)?;
    let stored = match &sink {
        // A blob that is stored already is copied into the sink.
        Some(Sink { file, copied }) if store.can_copy(&blob).map_err(convert)? => {
            let report_progress =
                |bytes| copied.upgrade().map(|copied| copied.fetch_add(bytes, Relaxed)).is_some();
            let copied = if report_progress(0) {
                store.copy_to(&blob, file, &report_progress)
            } else {
                Err(StoreError::Ended(blob))
            };
            match copied {
                // The blob was removed in the meantime.
                Err(StoreError::NotFound(_)) => None,
                copied => Some(copied.map_err(convert)?),
            }
        }
        Some(_) => None,
        None => {
            let stored = if kind == StageKind::Pack { store.index_pack(&blob) } else { store.has(&blob) };
            // Another job may just have received the blob into its caller's file.
            let stored = stored.and_then(|stored| if stored { Ok(true) } else { store.keep_received(&blob) });
            let stat = if stored.map_err(convert)? { store.stat(&blob).map_err(convert)? } else { None };
            stat.map(|stat| stat.size_bytes)
        }
    };
    if let Some(size_bytes) = stored {
        return Ok(OpenOutcome::Complete { size_bytes });
    }
    let sink = sink.map(|sink| sink.file);
    let has_sink = sink.is_some();
    if let Some(staging) = store.staging(&blob).filter(|_| !has_sink) {
        let outboard = staging.outboard();
        let have = staging.have();
        if let Some(mut outboard) = outboard {
            let size_bytes = outboard.size_bytes();
            // The last piece proves the size; so does a verified tree. But readers can open a file that began without
            // proof only after that piece, which a job on demand may never fetch.
            if is_whole && trusted_bytes == Some(size_bytes) || have.contains(outboard.pieces().last()) {
                outboard.confirm();
            }
            if outboard.is_confirmed() {
                let staging = store.resume(staging, is_whole).map_err(convert)?;
                let target = Arc::new(Target::with_outboard(outboard, staging.clone()));
                return Ok(OpenOutcome::Partial { target, staging });
            }
            staging.abandon().map_err(convert)?;
        } else if staging.remaining() == 0 && staging.kind() == kind {
            // An earlier process stopped after writing the only piece, before the commit.
            staging.commit().map_err(convert)?;
            return Ok(OpenOutcome::Complete { size_bytes: staging.size_bytes() });
        }
    }
    let one_piece = trusted_bytes.is_some_and(|size_bytes| size_bytes <= PIECE_BYTES);
    let size_unknown = trusted_bytes.is_none();
    let target =
        (one_piece || size_unknown).then(|| Arc::new(Target::single_piece(store.clone(), blob, kind, sink)));
    Ok(OpenOutcome::Absent { target })
}

/// Checks an outboard that a peer sent and stages the blob under it.
fn stage_with_outboard(store: &Store, outboard: UncheckedOutboard) -> Result<Arc<Target>, OutboardError> {
    let UncheckedOutboard { blob, bytes, size_bytes, trusted_bytes, kind, is_whole, sink, patch } = outboard;
    let mut outboard = Outboard::decode(blob, &bytes).map_err(|_| OutboardError::Invalid)?;
    if outboard.size_bytes() != size_bytes {
        return Err(OutboardError::Invalid);
    }
    if trusted_bytes == Some(size_bytes) {
        outboard.confirm();
    }
    let is_confirmed = outboard.is_confirmed();
    let staging = match is_whole {
        true => store.stage(blob, size_bytes, Some(outboard.clone()), sink, kind),
        false => store.stage_pieces(outboard.clone(), kind),
    };
    let staging = staging.map_err(|error| OutboardError::Store(store_error(&error)))?;
    if let Some(patch) = patch.filter(|_| is_confirmed) {
        patch.seed(&staging);
    }
    Ok(Arc::new(Target::with_outboard(outboard, staging)))
}

fn read_table(store: &Store, blob: BlobId) -> Result<(Vec<TreeChild>, Arc<TreePacks>), Error> {
    let tree = store.tree(&blob).map_err(|error| store_error(&error))?;
    let to_child = |sized: velo_object::SizedBlob, kind| TreeChild {
        blob: sized.blob,
        size_bytes: sized.size_bytes,
        kind,
    };
    let packs = tree.packs().map(|pack| to_child(pack, StageKind::Pack));
    let children = packs.chain(tree.blobs().map(|blob| to_child(blob, StageKind::Blob))).collect();
    Ok((children, TreePacks::of(store, blob, &tree)))
}

fn look_up_have_map(store: &Store, blob: &BlobId) -> Option<HaveMap> {
    match store.available_pieces(blob) {
        Ok(have) => {
            have.map(|AvailablePieces { size_bytes, have, holes }| HaveMap { size_bytes, have, holes })
        }
        Err(error) => {
            tracing::warn!("cannot look up the have-map of {blob} for a peer: {error}");
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use velo_object::{Expected, OutboardBuilder, Pieces, Verified, chaining_value};
    use velo_store::StoreOptions;

    use super::*;

    fn store_in(dir: &tempfile::TempDir) -> Store {
        Store::open(StoreOptions::new(dir.path())).expect("open the store").0
    }

    fn opened(store: &Store, blob: BlobId, trusted_bytes: Option<u64>) -> OpenOutcome {
        open(store, blob, (StageKind::Blob, true), trusted_bytes, None).expect("the store works")
    }

    #[test]
    fn open_commits_a_staged_single_piece_blob() {
        let dir = tempfile::tempdir().expect("a directory");
        let content = vec![7; 1000];
        let blob = BlobId::of(&content);
        {
            let staging = store_in(&dir).stage(blob, 1000, None, None, StageKind::Blob).expect("free space");
            let piece = Verified::check(&content[..], 1000, Expected::Blob(blob)).expect("valid piece");
            staging.write(&piece).expect("free space");
        }
        let store = store_in(&dir);
        assert!(matches!(opened(&store, blob, None), OpenOutcome::Complete { size_bytes: 1000 }));
        assert!(store.has(&blob).expect("index"));
    }

    #[test]
    fn trusted_size_survives_a_restart() {
        for trusted in [true, false] {
            let dir = tempfile::tempdir().expect("a directory");
            let content: Vec<u8> = (0..(2 << 20) + 5).map(|at: u32| at as u8).collect();
            let blob = BlobId::of(&content);
            let size_bytes = content.len() as u64;
            let mut builder = OutboardBuilder::new(size_bytes);
            let pieces = Pieces::new(size_bytes);
            let bytes_of =
                |index| &content[pieces.range(index).start as usize..pieces.range(index).end as usize];
            (0..3).for_each(|index| builder.set(index, chaining_value(index, bytes_of(index))));
            let bytes = builder.finish().encode();
            {
                let unchecked = UncheckedOutboard {
                    patch: None,
                    blob,
                    bytes,
                    size_bytes,
                    trusted_bytes: trusted.then_some(size_bytes),
                    kind: StageKind::Blob,
                    is_whole: true,
                    sink: None,
                };
                let target = stage_with_outboard(&store_in(&dir), unchecked).expect("free space");
                let staging = target.staging().expect("the blob is staged");
                let expected = target.expected(0);
                staging
                    .write(&Verified::check(bytes_of(0), 1 << 20, expected).expect("valid piece"))
                    .expect("free space");
            }
            match opened(&store_in(&dir), blob, None) {
                OpenOutcome::Partial { staging, .. } => assert!(trusted && staging.has(0)),
                OpenOutcome::Absent { .. } => {
                    assert!(!trusted, "received pieces were discarded despite a trusted size")
                }
                OpenOutcome::Complete { .. } => panic!("two pieces are missing"),
            }
        }
    }
}
