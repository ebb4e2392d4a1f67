//! Decides whether a lazy mount fetches a small file by its own id, or the rest of its pack. No I/O.
//!
//! Single files cost a round trip each, so a reader that scans the tree soon gets whole packs.

use std::collections::{HashMap, HashSet};

use velo_object::{BlobId, PIECE_BYTES, SizedBlob};

/// A pack counts as scanned after this many of its files, or after half of its bytes.
const MAX_FILES_PER_PACK: usize = 2048;
/// After this many scanned packs, all others are fetched whole.
const MAX_SCANNED_PACKS: usize = 2;

#[derive(Debug, Default)]
struct PackUsage {
    files: usize,
    bytes: u64,
    is_whole: bool,
}

#[derive(Debug, Default)]
pub(crate) struct SmallFiles {
    packs: HashMap<BlobId, PackUsage>,
    scanned_packs: usize,
    /// The files that were requested singly, as a set and in order.
    requested: HashSet<BlobId>,
    order: Vec<BlobId>,
}

/// Whether a pack is so small that it costs no more than one of its files.
pub(crate) fn is_small_pack(pack: &SizedBlob) -> bool {
    pack.size_bytes <= PIECE_BYTES
}

impl SmallFiles {
    /// Records the need for a missing file, and returns whether to fetch it singly.
    pub(crate) fn request(&mut self, pack: SizedBlob, file: SizedBlob) -> bool {
        let usage = self.packs.entry(pack.blob).or_default();
        if usage.is_whole || is_small_pack(&pack) || self.scanned_packs >= MAX_SCANNED_PACKS {
            return false;
        }
        if self.requested.insert(file.blob) {
            self.order.push(file.blob);
            usage.files += 1;
            usage.bytes += file.size_bytes;
            usage.is_whole = usage.files > MAX_FILES_PER_PACK || usage.bytes > pack.size_bytes / 2;
            self.scanned_packs += usize::from(usage.is_whole);
        }
        !usage.is_whole
    }

    /// Records that no source offers the files of a pack singly. The origin has only whole packs.
    pub(crate) fn require_whole(&mut self, pack: BlobId) {
        self.packs.entry(pack).or_default().is_whole = true;
    }

    pub(crate) fn contains(&self, file: &BlobId) -> bool {
        self.requested.contains(file)
    }

    /// Returns the requested files, except the first `skip`.
    pub(crate) fn requested_after(&self, skip: usize) -> Vec<BlobId> {
        self.order[skip..].to_vec()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_scan_gets_whole_packs() {
        let blob =
            |number: u32, size_bytes| SizedBlob { blob: BlobId::of(&number.to_le_bytes()), size_bytes };
        let mut files = SmallFiles::default();
        assert!(!files.request(blob(0, PIECE_BYTES), blob(1, 10)));
        assert!(
            (0..5000).all(|_| files.request(blob(2, 32 << 20), blob(3, 100_000))),
            "retries do not count"
        );
        let singles = [(10_000, 10), (20_000, 128 << 10), (30_000, 10)].map(|(pack, bytes)| {
            (1..5000).filter(|file| files.request(blob(pack, 32 << 20), blob(pack + file, bytes))).count()
        });
        assert_eq!(singles, [MAX_FILES_PER_PACK, 128, 0]);
    }
}
