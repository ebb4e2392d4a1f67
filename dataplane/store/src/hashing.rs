//! Parallel hashing of open files. This module knows nothing of the index or of pins.

pub(crate) mod pacer;
pub(crate) mod pass;

use std::fs::File;
use std::io;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::io::Errno;
use velo_files::cores::{Buffers, parallel_map};
use velo_object::pack::{PACK_TRAILER_BYTES, PackError};
use velo_object::{
    BlobId, Expected, Outboard, PIECE_BYTES, PackEntry, PackIndex, PieceSet, Pieces, Verified,
    chaining_value, hole_chaining_value,
};

use crate::StoreError;
use crate::error::At as _;
use crate::hashing::pacer::Pacer;
use crate::hashing::pass::Pass;
use crate::shared::Shared;

/// Interval at which free memory is returned to the system.
const TRIM_INTERVAL: Duration = Duration::from_secs(20);

/// Progress, cancellation and rate limit for the hashing of one file.
#[derive(Debug, Default)]
pub(crate) struct ScanControl {
    pub bytes: AtomicU64,
    pub stopped: AtomicBool,
    /// Set for the background scrub, which uses one thread.
    pacer: Option<Pacer>,
}

impl ScanControl {
    pub fn paced(pacer: Pacer) -> Self {
        Self { pacer: Some(pacer), ..Self::default() }
    }
}

/// The thread limit and the buffer pool for passes over files.
#[derive(Debug)]
pub(crate) struct Hasher {
    pub threads: usize,
    pub buffers: Buffers,
    /// The last time that free memory was returned to the system.
    last_trim: Mutex<Instant>,
    shared: Arc<Shared>,
}

impl Hasher {
    pub fn new(threads: usize, shared: &Arc<Shared>) -> Arc<Self> {
        Arc::new(Self {
            threads,
            buffers: Buffers::default(),
            last_trim: Mutex::new(Instant::now()),
            shared: shared.clone(),
        })
    }

    /// Creates a hashing pass that counts its bytes as ingested.
    pub fn pass(&self, threads: usize) -> Pass<'_> {
        Pass { threads, buffers: &self.buffers, bytes_read: &self.shared.counts.ingested_bytes }
    }

    /// Whether these pieces of a file belong to the blob. Stops at the first that does not.
    pub fn pieces_match(
        &self,
        id: &BlobId,
        file: &File,
        pieces: Pieces,
        outboard: Option<&Outboard>,
        indexes: &[u64],
    ) -> Result<bool, StoreError> {
        let check = |buffer: &mut [u8], at: u64| {
            if self.shared.checks.is_closed() {
                return Err(StoreError::Closed);
            }
            let index = indexes[at as usize];
            let bytes = &mut buffer[..pieces.len(index) as usize];
            match read_with_retry(file, bytes, pieces.range(index).start) {
                Err(error) if is_damage(&error) => return Err(StoreError::Damaged(*id)),
                read => read.at(id.to_string())?,
            }
            self.shared.counts.rechecked_bytes.fetch_add(bytes.len() as u64, Relaxed);
            let expected = outboard.map_or(Expected::Blob(*id), |outboard| Expected::Piece(outboard, index));
            Verified::check(&*bytes, bytes.len(), expected).map(drop).map_err(|_| StoreError::Damaged(*id))
        };
        match parallel_map(indexes.len() as u64, self.threads, &self.buffers, &check) {
            Err(StoreError::Damaged(_)) => Ok(false),
            checked => checked.map(|_| true),
        }
    }

    /// Returns those of the `claimed` pieces that are valid in `file`.
    pub fn valid_pieces(
        &self,
        id: BlobId,
        file: &File,
        size_bytes: u64,
        outboard: Option<&Outboard>,
        claimed: &PieceSet,
        holes: &PieceSet,
    ) -> Result<PieceSet, StoreError> {
        let pieces = Pieces::new(size_bytes);
        let indexes: Vec<u64> = claimed.iter().collect();
        let check = |buffer: &mut [u8], at: u64| -> Result<bool, StoreError> {
            let index = indexes[at as usize];
            let range = pieces.range(index);
            let len = (range.end - range.start) as usize;
            let bytes = &mut buffer[..len];
            if file.read_exact_at(bytes, range.start).is_err() {
                return Ok(false);
            }
            let expected = outboard.map_or(Expected::Blob(id), |outboard| Expected::Piece(outboard, index));
            let verified = Verified::check(&*bytes, len, expected).is_ok();
            Ok(verified && (!holes.contains(index) || velo_simd::is_zero(bytes)))
        };
        let results = parallel_map(indexes.len() as u64, self.threads, &self.buffers, &check)?;
        let mut valid = PieceSet::new(claimed.len());
        for (at, is_valid) in results {
            if is_valid {
                valid.insert(indexes[at as usize]);
            }
        }
        Ok(valid)
    }

    /// Returns the indexes of the damaged pieces, or a single `None` if the damage cannot be located. Moves
    /// the file position.
    pub fn damaged_pieces(
        &self,
        id: &BlobId,
        file: &File,
        size_bytes: u64,
        outboard: Option<Outboard>,
        control: &ScanControl,
    ) -> Result<Vec<Option<u64>>, StoreError> {
        if file.metadata().at(id.to_string())?.len() != size_bytes {
            return Ok(vec![None]);
        }
        let pieces = Pieces::new(size_bytes);
        let holes = holes(file, size_bytes).at(id.to_string())?;
        let hash = |buffer: &mut [u8], index: u64| -> Result<Option<[u8; 32]>, StoreError> {
            if control.stopped.load(Relaxed) {
                return Err(StoreError::Ended(*id));
            }
            if let Some(pacer) = &control.pacer {
                // An evicted file takes disk space for as long as it is open.
                let is_deleted = file.metadata().is_ok_and(|metadata| metadata.nlink() == 0);
                if is_deleted || !pacer.admit(if holes.contains(index) { 0 } else { pieces.len(index) }) {
                    return Err(StoreError::Ended(*id));
                }
                self.shared.counts.scrub_bytes.fetch_add(pieces.len(index), Relaxed);
            }
            control.bytes.fetch_add(pieces.len(index), Relaxed);
            if pieces.count() > 1 && holes.contains(index) {
                return Ok(Some(hole_chaining_value(index, pieces.len(index))));
            }
            let range = pieces.range(index);
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            match read_with_retry(file, bytes, range.start) {
                Err(error) if is_damage(&error) => return Ok(None),
                result => result.at(id.to_string())?,
            }
            Ok(Some(if pieces.count() == 1 {
                *BlobId::of(bytes).as_bytes()
            } else {
                chaining_value(index, bytes)
            }))
        };
        let threads = if control.pacer.is_some() { 1 } else { self.threads };
        let mut values = parallel_map(pieces.count(), threads, &self.buffers, &hash)?;
        values.sort_by_key(|(index, _)| *index);
        if pieces.count() == 1 {
            let good = values.first().is_some_and(|(_, value)| value.as_ref() == Some(id.as_bytes()));
            return Ok(if good { Vec::new() } else { vec![Some(0)] });
        }
        let unreadable: Vec<Option<u64>> =
            values.iter().filter(|(_, value)| value.is_none()).map(|(index, _)| Some(*index)).collect();
        match outboard {
            Some(outboard) => Ok(values
                .iter()
                .filter(|(index, value)| value.as_ref() != Some(&outboard.values()[*index as usize]))
                .map(|(index, _)| Some(*index))
                .collect()),
            _ if !unreadable.is_empty() => Ok(unreadable),
            // Without an outboard, only the root hash can be checked.
            _ => {
                let hashes = values.into_iter().filter_map(|(_, value)| value).collect();
                let is_valid = Outboard::from_values(*id, size_bytes, hashes).is_ok();
                Ok(if is_valid { Vec::new() } else { vec![None] })
            }
        }
    }

    /// Verifies every blob in a received pack, and returns the entries.
    pub fn check_pack(
        &self,
        id: &BlobId,
        file: &File,
        size_bytes: u64,
    ) -> Result<Vec<PackEntry>, StoreError> {
        let entries = read_pack_index(id, file, size_bytes)?;
        self.check_entries(id, file, &entries).map(|()| entries)
    }

    /// Applies the rate limit of a scrub to `bytes` that are about to be hashed.
    pub fn pace(&self, id: &BlobId, bytes: u64, control: &ScanControl) -> Result<(), StoreError> {
        if let Some(pacer) = &control.pacer {
            if !pacer.admit(bytes) {
                return Err(StoreError::Ended(*id));
            }
            self.shared.counts.scrub_bytes.fetch_add(bytes, Relaxed);
        }
        Ok(())
    }

    /// Verifies these ascending entries of a pack.
    pub fn check_entries(&self, id: &BlobId, file: &File, entries: &[PackEntry]) -> Result<(), StoreError> {
        // As many entries as fit in a buffer are read and hashed together.
        let mut groups = Vec::new();
        let mut rest = entries;
        while let Some(first) = rest.first() {
            let fits = |entry: &&PackEntry| u64::from(entry.end_bytes() - first.offset_bytes) <= PIECE_BYTES;
            let (group, others) = rest.split_at(rest.iter().take_while(fits).count());
            groups.push(group);
            rest = others;
        }
        let check = |buffer: &mut [u8], index: u64| {
            let group = groups[index as usize];
            let start = group[0].offset_bytes;
            let bytes = &mut buffer[..(group[group.len() - 1].end_bytes() - start) as usize];
            file.read_exact_at(bytes, start.into()).at(id.to_string())?;
            let content = |entry: &PackEntry| {
                &bytes[(entry.offset_bytes - start) as usize..(entry.end_bytes() - start) as usize]
            };
            let actual = BlobId::of_many(&group.iter().map(content).collect::<Vec<_>>());
            match group.iter().zip(actual).find(|(entry, actual)| entry.blob != *actual) {
                Some((entry, _)) => {
                    Err(StoreError::Pack { pack: *id, error: PackError::Mismatch(entry.blob) })
                }
                None => Ok(()),
            }
        };
        parallel_map(groups.len() as u64, self.threads, &self.buffers, &check).map(drop)
    }

    /// Returns idle buffers and free heap memory to the system.
    pub fn trim_memory(&self) {
        let mut last_trim = self.last_trim.lock();
        if self.buffers.release_if_idle() || last_trim.elapsed() >= TRIM_INTERVAL {
            *last_trim = Instant::now();
            velo_files::memory::trim_heap();
        }
    }
}

/// The checked index of a pack file.
pub(crate) fn read_pack_index(
    id: &BlobId,
    file: &File,
    size_bytes: u64,
) -> Result<Vec<PackEntry>, StoreError> {
    let not_a_pack = |error| StoreError::Pack { pack: *id, error };
    let mut trailer = [0; PACK_TRAILER_BYTES as usize];
    let at =
        size_bytes.checked_sub(PACK_TRAILER_BYTES).ok_or_else(|| not_a_pack(PackError::Size(size_bytes)))?;
    file.read_exact_at(&mut trailer, at).at(id.to_string())?;
    let range = PackIndex::range(size_bytes, &trailer).map_err(not_a_pack)?;
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start).at(id.to_string())?;
    Ok(PackIndex::parse(size_bytes, range, &bytes).map_err(not_a_pack)?.into_entries())
}

/// Returns the pieces of a file that are holes. Moves the file position.
pub(crate) fn holes(file: &File, size_bytes: u64) -> std::io::Result<PieceSet> {
    let pieces = Pieces::new(size_bytes);
    let mut holes = PieceSet::full(pieces.count());
    for range in velo_files::extents::data_ranges(file, size_bytes)? {
        pieces.covering(range).for_each(|index| _ = holes.remove(index));
    }
    Ok(holes)
}

/// Reads with one retry, so that a transient error does not count as damage.
pub(crate) fn read_with_retry(file: &File, bytes: &mut [u8], offset_bytes: u64) -> io::Result<()> {
    file.read_exact_at(bytes, offset_bytes).or_else(|_| file.read_exact_at(bytes, offset_bytes))
}

/// Whether an error means that the file is damaged, rather than inaccessible.
pub(crate) fn is_corruption(error: &StoreError) -> bool {
    match error {
        StoreError::Damaged(_) | StoreError::Pack { .. } => true,
        StoreError::Io { error, .. } => is_damage(error),
        _ => false,
    }
}

/// Whether a read error means that the file is damaged.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof || error.raw_os_error() == Some(Errno::IO.raw_os_error())
}
