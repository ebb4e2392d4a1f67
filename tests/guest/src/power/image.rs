//! The content of a disk in memory, with a fingerprint that follows each write.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use super::record::Write;
use crate::disk::BLOCK_BYTES;

/// The size of the disk.
pub const DISK_BYTES: usize = 256 << 20;
/// The unit in which an image is copied to a file. Units that were never written stay holes.
const EXTENT_BYTES: usize = 64 << 10;

/// Equal for two images exactly if they have the same bytes, apart from hash collisions.
pub type Fingerprint = u128;

/// The bytes of a disk.
pub struct Image {
    bytes: Vec<u8>,
    extents: BTreeSet<usize>,
    /// The XOR of the hashes of all blocks, apart from the stale ones.
    fingerprint: Fingerprint,
    hashes: Vec<Fingerprint>,
    /// Blocks that were written since their hash was computed.
    stale: BTreeSet<usize>,
}

impl Default for Image {
    fn default() -> Self {
        Self {
            bytes: vec![0; DISK_BYTES],
            extents: BTreeSet::new(),
            fingerprint: 0,
            hashes: vec![0; DISK_BYTES / BLOCK_BYTES],
            stale: BTreeSet::new(),
        }
    }
}

fn units(write: &Write<'_>, unit_bytes: usize) -> std::ops::Range<usize> {
    write.offset_bytes / unit_bytes..(write.offset_bytes + write.bytes.len()).div_ceil(unit_bytes)
}

fn hash_block(index: usize, block: &[u8]) -> Fingerprint {
    if block == [0; BLOCK_BYTES] {
        return 0;
    }
    let mut key = [0; 32];
    key[..8].copy_from_slice(&(index as u64).to_le_bytes());
    Fingerprint::from_le_bytes(*blake3::keyed_hash(&key, block).as_bytes().first_chunk().expect("32 bytes"))
}

impl Image {
    /// All its bytes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Applies writes in their order.
    pub fn apply(&mut self, writes: &[Write<'_>]) {
        for write in writes {
            self.bytes[write.offset_bytes..][..write.bytes.len()].copy_from_slice(write.bytes);
            self.extents.extend(units(write, EXTENT_BYTES));
            self.stale.extend(units(write, BLOCK_BYTES));
        }
    }

    fn block(&self, index: usize) -> &[u8] {
        &self.bytes[index * BLOCK_BYTES..][..BLOCK_BYTES]
    }

    /// The fingerprint that the image would have after these writes.
    pub fn fingerprint_with(&mut self, writes: &[Write<'_>]) -> Fingerprint {
        for index in std::mem::take(&mut self.stale) {
            let hash = hash_block(index, self.block(index));
            self.fingerprint ^= std::mem::replace(&mut self.hashes[index], hash) ^ hash;
        }
        let mut changed: BTreeMap<usize, Vec<u8>> = BTreeMap::new();
        for write in writes {
            for index in units(write, BLOCK_BYTES) {
                let block = changed.entry(index).or_insert_with(|| self.block(index).to_vec());
                let start = write.offset_bytes.max(index * BLOCK_BYTES);
                let end = (write.offset_bytes + write.bytes.len()).min((index + 1) * BLOCK_BYTES);
                block[start % BLOCK_BYTES..][..end - start]
                    .copy_from_slice(&write.bytes[start - write.offset_bytes..end - write.offset_bytes]);
            }
        }
        let differences =
            changed.iter().map(|(index, block)| self.hashes[*index] ^ hash_block(*index, block));
        differences.fold(self.fingerprint, |all, one| all ^ one)
    }

    /// Creates a sparse file with the bytes that the image would have after these writes.
    pub fn save_with(&self, writes: &[Write<'_>], path: &Path) -> io::Result<()> {
        let file = File::create_new(path)?;
        file.set_len(DISK_BYTES as u64)?;
        for start in self.extents.iter().map(|extent| extent * EXTENT_BYTES) {
            file.write_all_at(&self.bytes[start..][..EXTENT_BYTES], start as u64)?;
        }
        writes.iter().try_for_each(|write| file.write_all_at(write.bytes, write.offset_bytes as u64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_fingerprint_depends_on_the_bytes_alone() {
        let write = |offset_bytes, bytes| Write { offset_bytes, bytes };
        let mut image = Image::default();
        let empty = image.fingerprint_with(&[]);
        let across = [write(3584, &[1; 1024])];
        let predicted = image.fingerprint_with(&across);
        assert_ne!(predicted, empty);
        assert_ne!(predicted, image.fingerprint_with(&[write(3584 + BLOCK_BYTES, &[1; 1024])]));
        assert_eq!(predicted, image.fingerprint_with(&[write(4096, &[1; 512]), write(3584, &[1; 512])]));
        image.apply(&across);
        assert_eq!(image.fingerprint_with(&[]), predicted);
        assert_eq!(image.fingerprint_with(&[write(3584, &[0; 1024])]), empty);
    }

    #[test]
    fn a_saved_image_has_the_applied_and_the_given_writes() {
        let dir = tempfile::tempdir().expect("a directory");
        let mut image = Image::default();
        image.apply(&[Write { offset_bytes: EXTENT_BYTES - 2, bytes: b"abcd" }]);
        let path = dir.path().join("image");
        image.save_with(&[Write { offset_bytes: EXTENT_BYTES, bytes: b"X" }], &path).expect("saved");
        let mut found = [1; 6];
        File::open(path)
            .and_then(|file| file.read_exact_at(&mut found, EXTENT_BYTES as u64 - 3))
            .expect("read");
        assert_eq!(&found, b"\0abXd\0");
    }
}
