//! Finds the pieces of a download that need not be sent: those of an earlier attempt, zeros, and those of the old file.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};

use parking_lot::Mutex;
use velo_files::extents::{punch, write_sparse, written_ranges};
use velo_object::{ChainingValue, Outboard, PieceHasher, Pieces, hole_chaining_value};

/// Distance between the pieces that are compared with zeros. A comparison costs as much as verifying a piece, so the
/// others are compared only next to a match. A shorter run of zeros may be sent.
const ZERO_STRIDE: u64 = 8;
/// Number of differing pieces in a row after which the rest of a run is not looked up in the old file.
const MAX_OLD_MISSES: u32 = 4;

/// The destination of one download.
pub(super) struct LocalPieces<'a> {
    pub(super) pieces: Pieces,
    file: &'a File,
    /// The kernel serialises writes to one file, and threads that wait there spin.
    writer: Mutex<()>,
    old: Option<&'a File>,
    /// `None` for a file of one piece, or if the server has sent none.
    pub(super) outboard: Option<Outboard>,
    /// Whether an earlier attempt has left data, and where.
    pub(super) is_resumed: bool,
    data: Vec<Range<u64>>,
}

impl<'a> LocalPieces<'a> {
    pub(super) fn new(
        size_bytes: u64,
        (file, old): (&'a File, Option<&'a File>),
        outboard: Option<Outboard>,
    ) -> io::Result<Self> {
        let is_resumed = file.metadata()?.blocks() > 0;
        file.set_len(size_bytes)?;
        let data = if is_resumed { written_ranges(file, size_bytes).unwrap_or_default() } else { Vec::new() };
        Ok(Self {
            pieces: Pieces::new(size_bytes),
            file,
            writer: Mutex::new(()),
            old,
            outboard,
            is_resumed,
            data,
        })
    }

    /// Returns the value that a piece must have, if it is known.
    pub(super) fn expected(&self, index: u64) -> Option<ChainingValue> {
        self.outboard.as_ref().map(|outboard| outboard.values()[index as usize])
    }

    pub(super) fn write(&self, bytes: &[u8], offset: u64) -> io::Result<()> {
        let _writing = self.writer.lock();
        write_sparse(self.file, bytes, offset)
    }

    /// Completes the pieces of a run that it can, and returns their values. The others read as zeros afterwards.
    pub(super) fn complete(
        &self,
        run: Range<u64>,
        buffer: &mut [u8],
    ) -> io::Result<Vec<Option<ChainingValue>>> {
        let zeros = self.zeros(run.clone());
        let mut misses = 0;
        let complete = |index: u64| {
            let range = self.pieces.range(index);
            let expected = self.expected(index);
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            if self.may_have(&range) {
                self.file.read_exact_at(bytes, range.start)?;
                let value = self.value(index, bytes);
                if expected.is_none_or(|expected| expected == value) {
                    return Ok(Some(value));
                }
            }
            if self.is_resumed {
                punch(self.file, range.start, range.end - range.start)?;
            }
            if zeros.contains(&index) {
                return Ok(expected);
            }
            let Some(old) = self.old.filter(|_| expected.is_some() && misses < MAX_OLD_MISSES) else {
                return Ok(None);
            };
            if old.read_exact_at(bytes, range.start).is_ok() && Some(self.value(index, bytes)) == expected {
                misses = 0;
                return self.write(bytes, range.start).map(|()| expected);
            }
            misses += 1;
            Ok(None)
        };
        run.map(complete).collect()
    }

    /// Whether a piece of an earlier attempt is worth hashing. Without an outboard, only one without holes counts.
    fn may_have(&self, piece: &Range<u64>) -> bool {
        let extent = self.data.get(self.data.partition_point(|extent| extent.end <= piece.start));
        extent.is_some_and(|extent| match self.outboard {
            Some(_) => extent.start < piece.end,
            None => extent.start <= piece.start && extent.end >= piece.end,
        })
    }

    fn value(&self, index: u64, bytes: &[u8]) -> ChainingValue {
        let mut hasher = PieceHasher::new(self.pieces, index);
        hasher.update(bytes);
        hasher.value()
    }

    /// Returns pieces of a run that have only zeros.
    fn zeros(&self, run: Range<u64>) -> Vec<u64> {
        let is_zero = |index: &u64| {
            self.expected(*index)
                .is_some_and(|value| value == hole_chaining_value(*index, self.pieces.len(*index)))
        };
        let mut zeros = Vec::new();
        let mut unchecked = run.start;
        while let Some(sample) = (unchecked..run.end)
            .step_by(ZERO_STRIDE as usize)
            .chain([run.end - 1])
            .find(|index| *index >= unchecked && is_zero(index))
        {
            let after = (sample + 1..run.end).take_while(is_zero).count() as u64;
            zeros.extend((unchecked..sample).rev().take_while(is_zero).chain(sample..=sample + after));
            unchecked = sample + after + 2;
        }
        zeros
    }
}
