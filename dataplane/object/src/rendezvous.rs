//! Rendezvous hashing assigns keys to members. Nodes with the same member list compute the same assignment,
//! and a member that joins or leaves affects only its own keys. Source: Thaler and Ravishankar, "Using
//! Name-Based Mappings to Increase Hit Rates", 1998.

use xxhash_rust::xxh3::xxh3_64;

use crate::{BlobId, NodeId};

/// Returns a member's input to [`weight`].
pub fn node_key(node: &NodeId) -> u64 {
    xxh3_64(node.as_bytes())
}

/// Returns a blob's input to [`weight`]: the first 48 bits of its id, which is all that the directory stores.
pub fn blob_number(blob: &BlobId) -> u64 {
    let [a, b, c, d, e, f, ..] = *blob.as_bytes();
    u64::from_be_bytes([0, 0, a, b, c, d, e, f])
}

/// Returns a member's weight for a key. The member with the highest weight is responsible.
pub const fn weight(key: u64, node_key: u64) -> u64 {
    mix(key.wrapping_mul(0x9e37_79b9_7f4a_7c15) ^ node_key)
}

/// The finaliser of SplitMix64.
pub const fn mix(mut x: u64) -> u64 {
    x ^= x >> 30;
    x = x.wrapping_mul(0xbf58_476d_1ce4_e5b9);
    x ^= x >> 27;
    x = x.wrapping_mul(0x94d0_49bb_1331_11eb);
    x ^ x >> 31
}
