//! Reads verified pieces from the store of a peer.

use std::os::unix::fs::FileExt as _;

use velo_object::{BlobId, Expected, Pieces, Verified};
use velo_store::{BlobPart, ServedContent, Store};

/// Reads a piece as a peer would. Returns `None` if the store does not serve it, or if it is damaged.
pub fn read(
    store: &Store,
    blob: BlobId,
    pieces: Pieces,
    index: u64,
    expected: Expected<'_>,
) -> Option<Verified<Vec<u8>>> {
    let served = store.serve(&blob, BlobPart::Blob, pieces.range(index)).ok()?;
    let mut bytes = vec![0; served.len_bytes as usize];
    match served.content {
        ServedContent::File { file, offset_bytes } => file.read_exact_at(&mut bytes, offset_bytes).ok()?,
        ServedContent::Bytes(content) => bytes.copy_from_slice(&content),
        ServedContent::Mapped(_) => unreachable!("simulated stores have no memory tier"),
    }
    let len = bytes.len();
    Verified::check(bytes, len, expected).ok()
}
