//! Rendezvous hashing: decides which of several nodes fetches a piece first. All of them compute the same
//! answer. Source: Thaler and Ravishankar, "Using Name-Based Mappings to Increase Hit Rates", 1998.

use velo_object::BlobId;
pub(crate) use velo_object::rendezvous::{mix, node_key};
use xxhash_rust::xxh3::xxh3_64;

pub(crate) fn blob_key(blob: &BlobId) -> u64 {
    xxh3_64(blob.as_bytes())
}

/// Returns the per-piece input of [`score`].
pub(crate) const fn piece_key(blob_key: u64, index: u64) -> u64 {
    mix(blob_key.wrapping_add(index.wrapping_mul(0x9e37_79b9_7f4a_7c15)))
}

/// The puller with the highest score gets the piece first.
pub(crate) const fn score(piece_key: u64, node_key: u64) -> u64 {
    mix(piece_key ^ node_key)
}
