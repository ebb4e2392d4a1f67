//! The pieces of one open draft and their chaining values.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use parking_lot::{Mutex, RwLock};
use velo_files::DirectIo;
use velo_files::cores::parallel_map;
use velo_object::{
    ChainingValue, Expected, Outboard, OutboardBuilder, PIECE_BYTES, PieceSet, Pieces, Verified,
};

use super::values::ValuesFile;
use crate::StoreError;
use crate::error::At as _;
use crate::hashing::Hasher;
use crate::staging::Staging;

/// A blob whose id is unknown until all its pieces have been read from upstream.
///
/// Its owner writes the pieces that it downloads, and reports their chaining values. It also supplies the values
/// of pieces that other nodes have downloaded. Those are verified and written like the pieces of any transfer.
#[derive(Debug)]
pub struct Draft {
    staging: Arc<Staging>,
    hasher: Arc<Hasher>,
    values: RwLock<BTreeMap<u64, ChainingValue>>,
    /// `None` if the draft cannot be resumed.
    pub(super) saved: Option<ValuesFile>,
    /// Missing pieces that have data of an earlier run. They are hashed once their values are known.
    unconfirmed: Mutex<PieceSet>,
}

impl Draft {
    pub(super) fn new(staging: Arc<Staging>, hasher: Arc<Hasher>, saved: Option<ValuesFile>) -> Self {
        let unconfirmed = Mutex::new(PieceSet::new(Pieces::new(staging.size_bytes()).count()));
        Self { staging, hasher, values: RwLock::default(), saved, unconfirmed }
    }

    /// Keeps the pieces that this node downloaded in an earlier run, if they are intact. Other pieces count only
    /// when their values are supplied again, because their readers may have been revoked since.
    pub(super) fn resume(&self) -> Result<(), StoreError> {
        let Some(saved) = &self.saved else { return Ok(()) };
        let pieces = self.pieces();
        let own = saved.read(pieces.count());
        if self.staging.is_dirty() || self.staging.remaining() < pieces.count() {
            let mut kept = PieceSet::new(pieces.count());
            own.keys().for_each(|index| _ = kept.insert(*index));
            self.staging.retain(&kept)?;
            let with_data =
                Staging::pieces_with_data(self.staging.writable_file()?, pieces).at(self.staging.path())?;
            let mut unconfirmed = self.unconfirmed.lock();
            // A piece of zeros has a value, but no data.
            let candidates = with_data.iter().chain(own.keys().copied());
            candidates
                .filter(|index| !self.staging.has(*index))
                .for_each(|index| _ = unconfirmed.insert(index));
        }
        let own: Vec<_> = own.into_iter().collect();
        self.expect(&own)?;
        for (index, _) in own.into_iter().filter(|(index, _)| !self.staging.has(*index)) {
            self.values.write().remove(&index);
            saved.set(index, None)?;
        }
        Ok(())
    }

    /// The transfer that holds the pieces.
    pub fn staging(&self) -> &Arc<Staging> {
        &self.staging
    }

    fn pieces(&self) -> Pieces {
        Pieces::new(self.staging.size_bytes())
    }

    /// Returns a descriptor for the owner's reads and writes.
    ///
    /// # Errors
    /// [`StoreError::Ended`], [`StoreError::Io`].
    pub fn file(&self) -> Result<File, StoreError> {
        self.staging.writable_file()?.try_clone().at(self.staging.path())
    }

    /// Returns a descriptor for the owner's direct writes and their mode, if the file may have any.
    pub fn direct_file(&self) -> Option<(File, DirectIo)> {
        self.staging.direct_file().and_then(|(file, mode)| Some((file.try_clone().ok()?, mode)))
    }

    /// Whether all missing pieces read as zeros, so that zeros need not be written.
    pub fn is_clean(&self) -> bool {
        !self.staging.is_dirty()
    }

    /// Returns up to `limit` known values, from piece `first` on.
    pub fn values(&self, first: u64, limit: usize) -> Vec<(u64, ChainingValue)> {
        self.values.read().range(first..).take(limit).map(|(index, value)| (*index, *value)).collect()
    }

    /// Returns the hash that a piece from a peer must have.
    pub fn expected(&self, index: u64) -> Expected<'static> {
        let value = self.values.read().get(&index).copied();
        Expected::Draft { key: self.staging.id(), pieces: self.pieces(), index, value }
    }

    /// Reserves space for the missing pieces in these ranges, which must not overlap.
    ///
    /// # Errors
    /// [`StoreError::Full`].
    pub fn reserve(&self, wanted: &[Range<u64>]) -> Result<(), StoreError> {
        let pieces = self.pieces();
        let have = self.staging.have();
        let indexes = wanted.iter().flat_map(|range| range.start..range.end.min(pieces.count()));
        if (indexes.clone().count() as u64) < pieces.count() {
            self.staging.record_use();
        } else {
            self.staging.expect_all();
        }
        let (present, missing): (Vec<u64>, Vec<u64>) = indexes.partition(|index| have.contains(*index));
        let bytes = missing.into_iter().map(|index| pieces.len(index)).sum();
        // The owner can make space by dropping the pieces of earlier reads.
        if bytes > 0 && (present.len() as u64) < have.count() {
            self.staging.check_share(bytes)?;
        }
        self.staging.reserve(bytes)
    }

    fn set_values(&self, new: &[(u64, ChainingValue)]) -> Result<(), StoreError> {
        self.staging.writable_file()?;
        let mut values = self.values.write();
        for &(index, value) in new {
            if index >= self.pieces().count() || *values.entry(index).or_insert(value) != value {
                return Err(StoreError::ForeignPiece { blob: self.staging.id(), index });
            }
        }
        Ok(())
    }

    /// Records pieces that the owner has written. Returns those that were missing.
    ///
    /// # Errors
    /// [`StoreError::ForeignPiece`] if a piece has another value or does not exist, [`StoreError::Ended`],
    /// [`StoreError::Io`].
    pub fn record_written(&self, written: &[(u64, ChainingValue)]) -> Result<Vec<u64>, StoreError> {
        self.set_values(written)?;
        let mut added = Vec::new();
        for &(index, value) in written {
            self.saved.iter().try_for_each(|saved| saved.set(index, Some(value)))?;
            if !self.staging.has(index) && self.staging.record_piece(index, false)? {
                added.push(index);
            }
        }
        Ok(added)
    }

    /// Accepts the values of pieces that peers have. Returns the pieces that the file turns out to have already.
    ///
    /// # Errors
    /// Those of [`Self::record_written`].
    pub fn expect(&self, expected: &[(u64, ChainingValue)]) -> Result<Vec<u64>, StoreError> {
        self.set_values(expected)?;
        let indexes = expected.iter().map(|(index, _)| *index);
        let candidates: Vec<u64> = indexes.filter(|index| self.unconfirmed.lock().remove(*index)).collect();
        let file = self.staging.writable_file()?;
        let check = |buffer: &mut [u8], at: u64| {
            let index = candidates[at as usize];
            let bytes = &mut buffer[..self.pieces().len(index) as usize];
            let is_valid = file.read_exact_at(bytes, index * PIECE_BYTES).is_ok()
                && Verified::check(&*bytes, bytes.len(), self.expected(index)).is_ok();
            Ok::<_, StoreError>((is_valid && self.staging.record_piece(index, false)?).then_some(index))
        };
        let checked =
            parallel_map(candidates.len() as u64, self.hasher.threads, &self.hasher.buffers, &check)?;
        Ok(checked.into_iter().filter_map(|(_, index)| index).collect())
    }

    /// Merges the values of the first `size_bytes`, all of whose pieces must be here.
    pub(super) fn outboard(&self, size_bytes: u64) -> Result<Outboard, StoreError> {
        let key = self.staging.id();
        let count = Pieces::new(size_bytes).count();
        if count < 2 || size_bytes > self.staging.size_bytes() {
            let present_bytes = self.staging.size_bytes();
            return Err(StoreError::SizeConflict { blob: key, present_bytes, requested_bytes: size_bytes });
        }
        let mut builder = OutboardBuilder::new(size_bytes);
        let mut missing = count;
        for (index, value) in self.values.read().range(..count).filter(|(index, _)| self.staging.has(**index))
        {
            builder.set(*index, *value);
            missing -= 1;
        }
        if missing > 0 { Err(StoreError::Incomplete { blob: key, missing }) } else { Ok(builder.finish()) }
    }
}
