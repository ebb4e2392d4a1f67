//! Packs: small blobs concatenated into one blob with an index. The packs are a deterministic function of the
//! tree.
//!
//! Every node makes the same packs of the same directory, so packs are shared, fetched and verified like any
//! other blob. Pack bytes are not compressed; each content is verified by its own hash before anyone indexes
//! it.
//!
//! Format, version 1, little-endian; `n` contents:
//!
//! | bytes | content |
//! |---|---|
//! | | the contents, end to end, with nothing between, from offset 0 |
//! | 36 × `n` | the index, in the same order: 32 bytes id, u32 length of the content, at most 128 KiB |
//! | 3 | `VPK` |
//! | 1 | the version: `1` (0x31) |
//! | 4 | u32: `n`, at least 1 |
//!
//! Offsets are implicit, so gaps and overlaps are impossible. No blob occurs twice in the packs of one tree.
//! Each pack contains its index, so a store can rebuild its own index from the packs.
//!
//! **Boundaries.** The weight of a blob is its length plus 36 bytes for its index entry. The weight of a pack
//! is its size on disk: 8 bytes plus the weights of its blobs. Blobs are added in tree order, at their first
//! occurrence.
//!
//! 1. A blob that would make the pack exceed 96 MiB starts a new pack.
//! 2. After a blob is added, let `w` be its weight and `h` the last 8 bytes of its id as a u64. A pack of at
//!    least 32 MiB and less than 64 MiB ends if `h < w × 2^38`. A larger one ends if `h < w × 2^41`.
//!
//! Each byte beyond 32 MiB thus ends a pack with probability 2^-26, and each byte beyond 64 MiB with 2^-23.
//! Packs average 62 MiB, and about 1 % end by the first rule. Boundaries are content-defined, so adding or
//! changing a file affects few packs.

mod build;
mod index;
mod layout;
mod thin;

pub use build::{PackBuilder, PackStep, encode_index};
pub use index::{PackError, PackIndex, PackReader};
pub(crate) use layout::Layout;
pub use thin::{Extent, Extents, MAX_EXTENTS, Run, ThinFooter};

use crate::BlobId;

/// Maximum size of a packed blob. Fixed by version 1 of the format.
pub const PACKED_FILE_BYTES: u64 = 128 << 10;
/// Maximum size of a pack. Fixed by version 1 of the format.
pub const MAX_PACK_BYTES: u64 = 96 << 20;
/// Size of the trailer, which locates the index. See [`PackIndex::range`].
pub const PACK_TRAILER_BYTES: u64 = 8;

const MIN_PACK_BYTES: u64 = 32 << 20;
const TARGET_PACK_BYTES: u64 = 64 << 20;
const INDEX_ENTRY_BYTES: u64 = 36;
const MAGIC: [u8; 3] = *b"VPK";
const VERSION: u8 = b'1';

const _: () = assert!(MIN_PACK_BYTES < TARGET_PACK_BYTES && TARGET_PACK_BYTES < MAX_PACK_BYTES);
const _: () = assert!(MAX_PACK_BYTES < u32::MAX as u64, "offsets and lengths fit into u32");

/// One blob in a pack.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PackEntry {
    /// Its id.
    pub blob: BlobId,
    /// Its offset in the pack.
    pub offset_bytes: u32,
    /// Its length, at most [`PACKED_FILE_BYTES`].
    pub len: u32,
}

impl PackEntry {
    /// Returns its range in the pack.
    pub fn range(&self) -> std::ops::Range<u64> {
        self.offset_bytes.into()..self.end_bytes().into()
    }

    /// Returns the offset of its end.
    pub fn end_bytes(&self) -> u32 {
        self.offset_bytes + self.len
    }
}

/// Returns up to 128 entries of a pack, at evenly spaced offsets. Looking them up shows cheaply whether a
/// store has a noteworthy part of the pack.
pub fn sample_entries(entries: &[PackEntry]) -> Vec<PackEntry> {
    const SAMPLES: u64 = 128;
    let total_bytes = entries.last().map_or(0, |last| last.range().end);
    let entry_at =
        |offset| entries.get(entries.partition_point(|entry| entry.range().end <= offset)).copied();
    let mut samples: Vec<PackEntry> =
        (0..SAMPLES).filter_map(|at| entry_at(total_bytes * at / SAMPLES)).collect();
    samples.dedup();
    samples
}
