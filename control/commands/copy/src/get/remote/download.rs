//! Downloads blobs from the API of a node over several connections, and verifies them.
//!
//! The pieces of a file are hashed as they arrive, and their values must merge into its id. Its outboard tells which of
//! them this host has already (`local_pieces.rs`), so a resumed file needs no record of its state.

use std::fs::File;
use std::io::Read as _;
use std::ops::Range;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use anyhow::Context as _;

use velo_api::client::Client;
use velo_api::{MAX_CONNECTIONS, MAX_PUT_TABLE_BYTES, routes};
use velo_context::exit::Failure;
use velo_context::job::Limits;
use velo_context::retry::Retry;
use velo_files::cores::{Buffers, parallel_map};

use velo_object::{
    BlobId, ChainingValue, ObjectId, Outboard, OutboardBuilder, PIECE_BYTES, PieceHasher, Pieces, SizedBlob,
    Tree,
};

use super::local_pieces::LocalPieces;

/// The number of pieces in one request.
const PIECES_PER_REQUEST: u64 = 32;
/// The unit of receiving, hashing and writing. It fits the processor's second-level cache.
const PART_BYTES: usize = 256 << 10;
/// Maximum size of a table. That of the largest tree has 4 GiB.
const MAX_TABLE_BYTES: u64 = 16 * MAX_PUT_TABLE_BYTES;

/// Progress callback. It receives a byte count, and returns false to cancel.
pub(super) type Step<'a> = &'a (dyn Fn(u64) -> bool + Sync);

/// A file to complete.
#[derive(Clone, Copy)]
pub(super) struct Target<'a> {
    pub(super) content: SizedBlob,
    pub(super) file: &'a File,
    /// The file that it replaces.
    pub(super) old: Option<&'a File>,
    /// The only bytes that are needed.
    pub(super) ranges: Option<&'a [Range<u64>]>,
}

impl<'a> Target<'a> {
    pub(super) fn new(content: SizedBlob, file: &'a File, old: Option<&'a File>) -> Self {
        Self { content, file, old, ranges: None }
    }
}

/// The downloads of one command.
pub struct Download<'a> {
    client: &'a Client,
    limits: Limits<'a>,
    received_bytes: AtomicU64,
}

pub(super) fn mismatch(blob: BlobId) -> anyhow::Error {
    Failure::integrity(format!(
        "the server sent bytes that do not match {blob}: run `velo verify` on that node"
    ))
}

/// Divides the needed pieces of a file into requests.
fn runs(pieces: Pieces, ranges: Option<&[Range<u64>]>) -> Vec<Range<u64>> {
    let size_bytes = pieces.size_bytes();
    let is_needed = |piece: Range<u64>| {
        let overlaps = |range: &Range<u64>| range.start < piece.end && piece.start < range.end;
        ranges.is_none_or(|ranges| ranges.iter().any(overlaps))
    };
    let mut runs = Vec::<Range<u64>>::new();
    for index in (0..size_bytes.div_ceil(PIECE_BYTES)).filter(|index| is_needed(pieces.range(*index))) {
        match runs.last_mut() {
            Some(run) if run.end == index && index - run.start < PIECES_PER_REQUEST => run.end += 1,
            _ => runs.push(index..index + 1),
        }
    }
    runs
}

/// Returns the id of a file whose pieces have these values.
fn merge(size_bytes: u64, values: &[(u64, [u8; 32])]) -> BlobId {
    match values {
        [] => BlobId::of(b""),
        [(_, root)] => BlobId::from_bytes(*root),
        _ => {
            let mut builder = OutboardBuilder::new(size_bytes);
            values.iter().for_each(|(index, value)| builder.set(*index, *value));
            builder.finish().id()
        }
    }
}

impl<'a> Download<'a> {
    /// Prepares downloads that wait for an unreachable node or missing content as long as `limits` allow.
    pub fn new(client: &'a Client, limits: Limits<'a>) -> Self {
        Self { client, limits, received_bytes: AtomicU64::new(0) }
    }

    pub(super) fn received_bytes(&self) -> u64 {
        self.received_bytes.load(Relaxed)
    }

    fn retry(&self) -> Retry<'a> {
        Retry::new(self.limits.interrupt, self.limits.timeout)
    }

    /// Returns the size that the node states for a blob.
    pub fn size(&self, blob: BlobId) -> anyhow::Result<u64> {
        self.retry().run(|| Ok(self.client.size(routes::ReadBlob::request(blob))?))
    }

    /// Returns a range of a blob, which is not verified.
    pub(super) fn range(&self, blob: BlobId, range: Range<u64>) -> anyhow::Result<Vec<u8>> {
        let mut bytes = vec![0; (range.end - range.start) as usize];
        if !bytes.is_empty() {
            self.retry().run(|| {
                let mut body = self.client.download(routes::ReadBlob::request(blob), range.clone())?;
                body.read_exact(&mut bytes).map_err(|error| self.client.disconnected(error))?;
                // The connection is reused only after the end of its body.
                let _ = body.read(&mut [0]);
                Ok(())
            })?;
        }
        self.received_bytes.fetch_add(bytes.len() as u64, Relaxed);
        Ok(bytes)
    }

    /// Returns the verified table of a tree.
    pub fn table(&self, id: ObjectId) -> anyhow::Result<Tree<Vec<u8>>> {
        let bytes = self.range(id.blob, 0..self.size(id.blob)?.min(MAX_TABLE_BYTES))?;
        if BlobId::of(&bytes) != id.blob {
            return Err(mismatch(id.blob));
        }
        Tree::parse(bytes).with_context(|| format!("{id} cannot be used"))
    }

    /// Returns the verified outboard of a blob, unless the node cannot send one.
    pub(crate) fn outboard(&self, content: SizedBlob) -> anyhow::Result<Option<Outboard>> {
        if content.size_bytes <= PIECE_BYTES {
            return Ok(None);
        }
        let request = routes::ReadOutboard::request(content.blob);
        let size_bytes = Outboard::encoded_bytes(content.size_bytes);
        // The requests for the pieces wait for the node and report its errors.
        let Ok(bytes) = self.client.range(request, 0..size_bytes) else { return Ok(None) };
        let outboard = Outboard::decode(content.blob, &bytes).ok();
        Ok(Some(
            outboard
                .filter(|outboard| outboard.size_bytes() == content.size_bytes)
                .ok_or_else(|| mismatch(content.blob))?,
        ))
    }

    /// Completes and verifies files. One that does not match its id is emptied.
    pub(super) fn files(&self, targets: &[Target<'_>], step: Step<'_>) -> anyhow::Result<()> {
        let buffers = Buffers::default();
        // The request for an outboard can start the node's fetch, so it waits for the file's turn. A small store
        // would otherwise evict the file before it is read.
        let locals = Vec::from_iter(targets.iter().map(|_| parking_lot::Mutex::new(None)));
        let local = |index: usize| {
            let Target { content, file, old, .. } = targets[index];
            let mut slot = locals[index].lock();
            let local = match slot.take() {
                Some(local) => local,
                None => Arc::new(LocalPieces::new(content.size_bytes, (file, old), self.outboard(content)?)?),
            };
            anyhow::Ok(Arc::clone(slot.insert(local)))
        };
        let mut requests = Vec::new();
        for (file, target) in targets.iter().enumerate() {
            // Without an outboard, only the whole file can be verified.
            let is_partial = target.ranges.is_some() && local(file)?.outboard.is_some();
            let runs = runs(Pieces::new(target.content.size_bytes), target.ranges.filter(|_| is_partial));
            requests.extend(runs.into_iter().map(|run| (file, run)));
        }
        let job = |buffer: &mut [u8], index: u64| {
            let (file, run) = &requests[index as usize];
            self.complete_run((targets[*file].content.blob, &*local(*file)?), run.clone(), buffer, step)
        };
        let mut values = vec![Vec::new(); targets.len()];
        for (index, run_values) in parallel_map(requests.len() as u64, MAX_CONNECTIONS, &buffers, &job)? {
            let (file, run) = &requests[index as usize];
            values[*file].extend(run.clone().zip(run_values));
        }
        for (file, (target, values)) in targets.iter().zip(values).enumerate() {
            let local = local(file)?;
            if local.outboard.is_none() && merge(target.content.size_bytes, &values) != target.content.blob {
                target.file.set_len(0)?;
                if !local.is_resumed {
                    return Err(mismatch(target.content.blob));
                }
                self.files(&[*target], &|_| step(0))?;
            }
        }
        Ok(())
    }

    /// Completes the pieces of a run, and returns their values.
    fn complete_run(
        &self,
        (blob, local): (BlobId, &LocalPieces<'_>),
        run: Range<u64>,
        buffer: &mut [u8],
        step: Step<'_>,
    ) -> anyhow::Result<Vec<ChainingValue>> {
        self.limits.interrupt.check()?;
        let mut values = local.complete(run.clone(), buffer)?;
        let mut retry = self.retry();
        step(
            run.clone()
                .zip(&values)
                .filter(|(_, value)| value.is_some())
                .map(|(index, _)| local.pieces.len(index))
                .sum(),
        );
        while let Some(first) = values.iter().position(Option::is_none) {
            let count = values[first..].iter().take_while(|value| value.is_none()).count();
            let missing = (run.start + first as u64, &mut values[first..first + count]);
            if let Err(error) = self.receive((blob, local), missing, buffer, step) {
                if values[first].is_some() {
                    retry.reset();
                }
                retry.after(error)?;
            }
        }
        Ok(values.into_iter().flatten().collect())
    }

    /// Downloads neighbouring pieces from `first` on, and sets their values.
    fn receive(
        &self,
        (blob, local): (BlobId, &LocalPieces<'_>),
        (first, values): (u64, &mut [Option<ChainingValue>]),
        buffer: &mut [u8],
        step: Step<'_>,
    ) -> anyhow::Result<()> {
        let pieces = local.pieces;
        let range = pieces.range(first).start..pieces.range(first + values.len() as u64 - 1).end;
        let mut body = self.client.download(routes::ReadBlob::request(blob), range)?;
        for (index, value) in (first..).zip(values) {
            let range = pieces.range(index);
            let mut hasher = PieceHasher::new(pieces, index);
            for offset in range.clone().step_by(PART_BYTES) {
                let part = &mut buffer[..PART_BYTES.min((range.end - offset) as usize)];
                body.read_exact(part).map_err(|error| self.client.disconnected(error))?;
                self.received_bytes.fetch_add(part.len() as u64, Relaxed);
                local.write(part, offset)?;
                hasher.update(part);
                self.limits.interrupt.check()?;
            }
            if local.expected(index).is_some_and(|expected| expected != hasher.value()) {
                return Err(mismatch(blob));
            }
            *value = Some(hasher.value());
            step(pieces.len(index));
        }
        // The connection is reused only after the end of its body.
        let _ = body.read(&mut [0]);
        Ok(())
    }
}
