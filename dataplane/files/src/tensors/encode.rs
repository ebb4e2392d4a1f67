//! Writes a tensor delta in one parallel pass over stored files.
//!
//! The pass hashes nothing. The outboards supply the chaining values, and show which pieces need not be read.
//! Undetected damage of a file gives a delta whose result the receiver rejects. So such a delta may accompany
//! a complete file, but must never replace it.

use std::io::Write;

use parking_lot::Mutex;
use velo_object::{Delta, DeltaBuilder, Pieces, SegmentEncoder};

use super::pairing::Pairing;
use crate::cores::{Buffers, parallel_map_ordered};
use crate::{FileError, Version};

/// Writes the delta that produces `new`, and returns its size. `on_progress` gets the bytes processed, and
/// returns false to cancel.
///
/// # Errors
/// [`FileError`].
///
/// # Panics
/// If `bases` are not those of the pairing.
pub fn encode_tensors(
    new: &Version,
    pairing: &Pairing,
    bases: &[Version],
    threads: usize,
    to: &mut dyn Write,
    on_progress: &(dyn Fn(u64) -> bool + Sync),
) -> Result<u64, FileError> {
    let base_blobs: Vec<_> = bases.iter().map(Version::sized_blob).collect();
    assert!(base_blobs.iter().map(|base| &base.blob).eq(&pairing.bases), "the bases differ from the pairing");
    let pieces = Pieces::new(new.sized_blob().size_bytes);
    let first_required = Delta::first_required_piece(base_blobs[0].size_bytes, pieces.size_bytes());
    let encoders: Mutex<Vec<SegmentEncoder>> = Mutex::default();
    let encode_piece = |buffer: &mut [u8], index: u64| {
        if !on_progress(pieces.len(index)) {
            return Err(FileError::Cancelled);
        }
        if index < first_required && new.expected_hash(index) == bases[0].expected_hash(index) {
            return Ok(None);
        }
        let piece = &mut buffer[..pieces.len(index) as usize];
        new.read(index, 0, piece)?;
        let mut encoder = encoders.lock().pop().unwrap_or_default();
        let read = |base: usize, offset_bytes, to: &mut [u8]| bases[base].read_at(offset_bytes, to);
        let body = encoder.encode(pieces.range(index).start, piece, &pairing.pairs, read)?;
        encoders.lock().push(encoder);
        Ok(Some((index, body)))
    };
    let mut builder = DeltaBuilder::default();
    let mut body_bytes = 0;
    let mut write_body = |encoded: Option<(u64, Vec<u8>)>| {
        let Some((index, body)) = encoded else { return Ok(()) };
        builder.push(index, body.len(), new.expected_hash(index));
        body_bytes += body.len() as u64;
        to.write_all(&body).map_err(FileError::Write)
    };
    parallel_map_ordered(pieces.count(), threads, &Buffers::default(), &encode_piece, &mut write_body)?;
    let (_, tail) = builder.finish_segments(base_blobs, new.sized_blob());
    to.write_all(&tail).map_err(FileError::Write)?;
    Ok(body_bytes + tail.len() as u64)
}
