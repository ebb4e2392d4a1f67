//! Reads, writes and encodes versions without trusting the stored files that they are built from.

use std::fs::File;

use anyhow::Context;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::progress::Progress;
use velo_files::cores::{Buffers, parallel_map};
use velo_files::{EncodedDelta, Encoding, FileError, NewVersion, Version};
use velo_object::{Mismatch, PieceHasher, Pieces};

use super::with_progress;
use crate::get::threads;

/// The remedy for a damaged base or delta.
pub const REPAIR_HINT: &str =
    "check the disk with `velo verify`, and put the base again if no node has a good copy";

/// Reads a piece into the start of `buffer` and verifies it.
pub fn read_piece<'a>(version: &Version, index: u64, buffer: &'a mut [u8]) -> Result<&'a [u8], FileError> {
    let sized_blob = version.sized_blob();
    let pieces = Pieces::new(sized_blob.size_bytes);
    let piece = &mut buffer[..pieces.len(index) as usize];
    version.read(index, 0, piece)?;
    let mut hasher = PieceHasher::new(pieces, index);
    hasher.update(piece);
    let expected = version.outboard().map_or(sized_blob.blob.as_bytes(), |all| &all.values()[index as usize]);
    if hasher.value() == *expected {
        Ok(piece)
    } else {
        Err(Mismatch { blob: sized_blob.blob, index }.into())
    }
}

/// Verifies the pieces whose indexes are `selected`.
pub fn check(
    version: &Version,
    selected: &(dyn Fn(u64) -> bool + Sync),
    progress: &mut Progress,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    let pieces = Pieces::new(version.sized_blob().size_bytes);
    progress.phase("verifying");
    progress.total(version.sized_blob().size_bytes);
    with_progress(progress, interrupt, |step| {
        let job = |buffer: &mut [u8], index: u64| {
            if selected(index) {
                read_piece(version, index, buffer)?;
            }
            if step(pieces.len(index)) { Ok(()) } else { Err(FileError::Cancelled) }
        };
        parallel_map(pieces.count(), threads(), &Buffers::default(), &job).map(drop)
    })
}

/// Writes a version whose base is in the store, and verifies the result, including cloned extents.
pub fn write(
    version: &Version,
    to: &File,
    progress: &mut Progress,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    progress.phase("writing");
    progress.total(version.sized_blob().size_bytes);
    with_progress(progress, interrupt, |step| version.write_unverified(to, threads(), step))?;
    progress.phase("verifying");
    progress.total(version.sized_blob().size_bytes);
    if with_progress(progress, interrupt, |step| version.matches_file(to, threads(), step))? {
        Ok(())
    } else {
        Err(integrity_error(version))
    }
}

/// Encodes a delta into a temporary file. A delta against damaged bytes would be invalid once the base is
/// repaired, so the pieces of the base that the delta changes are verified.
pub fn encode(
    encoding: &Encoding<'_>,
    progress: &mut Progress,
    interrupt: &Interrupt,
) -> anyhow::Result<(EncodedDelta, File)> {
    let mut file = tempfile::tempfile().context("cannot create a temporary file for the delta")?;
    let encoded = with_progress(progress, interrupt, |step| velo_files::encode(encoding, &mut file, step))?;
    check(encoding.base, &|index| encoded.delta.find(index).is_some(), progress, interrupt)?;
    match encoding.new {
        NewVersion::Version(new) if new.sized_blob() != encoded.delta.target() => Err(integrity_error(new)),
        _ => Ok((encoded, file)),
    }
}

fn integrity_error(version: &Version) -> anyhow::Error {
    Failure::integrity(format!("the stored data of {} is damaged: {REPAIR_HINT}", version.sized_blob().blob))
}
