//! The have-map: a file that records the received pieces of a transfer, so that it resumes after a crash.
//!
//! Format, version 1, little-endian:
//!
//! | bytes | content |
//! |---|---|
//! | 0..3 | `VHM` |
//! | 3 | the version: `1` (0x31) |
//! | 4 | 0 a blob, 1 a pack, 2 a draft (since 0.16.0; earlier releases delete it) |
//! | 5 | 1 where the size was proven when the transfer began (a verified tree states it), else 0 |
//! | 6..8 | zero |
//! | 8..16 | size of the blob |
//! | 16..48 | BLAKE3 hash of the kernel's boot id under which the pieces were written |
//! | 48.. | one byte for each piece: 0 missing, 1 here, 2 here and a hole |
//!
//! A piece is marked after its data is written. Both writes are then in the page cache, which outlives the
//! process. After a reboot they may have reached the disk in any order, so every marked piece is hashed
//! again.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

use velo_object::{MAX_BLOB_BYTES, PieceSet, Pieces};

use crate::StageKind;
use crate::dir::boot_hash;

const MAGIC: [u8; 4] = *b"VHM1";
const HEADER_BYTES: usize = 48;
const PRESENT: u8 = 1;
const HOLE: u8 = 2;

/// The open map.
#[derive(Debug)]
pub(crate) struct HaveMap {
    file: File,
}

/// The contents of a have-map file.
#[derive(Debug)]
pub(crate) struct LoadedHaveMap {
    pub map: HaveMap,
    pub kind: StageKind,
    pub size_bytes: u64,
    /// The size needs no further proof.
    pub size_confirmed: bool,
    pub have: PieceSet,
    pub holes: PieceSet,
    /// Written under this boot, so it can be trusted.
    pub same_boot: bool,
}

fn header(kind: StageKind, size_bytes: u64, proven: bool) -> [u8; HEADER_BYTES] {
    let mut bytes = [0; HEADER_BYTES];
    bytes[..4].copy_from_slice(&MAGIC);
    bytes[4] = match kind {
        StageKind::Blob => 0,
        StageKind::Pack => 1,
        StageKind::Draft => 2,
    };
    bytes[5] = u8::from(proven);
    bytes[8..16].copy_from_slice(&size_bytes.to_le_bytes());
    bytes[16..].copy_from_slice(&boot_hash());
    bytes
}

impl HaveMap {
    /// An empty map.
    pub fn create(path: &Path, kind: StageKind, size_bytes: u64, proven: bool) -> io::Result<Self> {
        let file =
            OpenOptions::new().read(true).write(true).create(true).truncate(true).mode(0o600).open(path)?;
        file.set_len(HEADER_BYTES as u64 + Pieces::new(size_bytes).count())?;
        file.write_all_at(&header(kind, size_bytes, proven), 0)?;
        Ok(Self { file })
    }

    /// Loads the map of an earlier process. Returns `None` if the file is invalid.
    pub fn load(path: &Path) -> io::Result<Option<LoadedHaveMap>> {
        let file = OpenOptions::new().read(true).write(true).open(path)?;
        let len = file.metadata()?.len();
        let mut bytes = [0; HEADER_BYTES];
        if len < HEADER_BYTES as u64 {
            return Ok(None);
        }
        file.read_exact_at(&mut bytes, 0)?;
        let size_bytes = u64::from_le_bytes(bytes[8..16].try_into().expect("8 bytes"));
        let kind = match bytes[4] {
            1 => StageKind::Pack,
            2 => StageKind::Draft,
            _ => StageKind::Blob,
        };
        let count = Pieces::new(size_bytes.min(MAX_BLOB_BYTES)).count();
        let is_valid =
            bytes[..4] == MAGIC && size_bytes <= MAX_BLOB_BYTES && len == HEADER_BYTES as u64 + count;
        if !is_valid {
            return Ok(None);
        }
        let mut states = vec![0; count as usize];
        file.read_exact_at(&mut states, HEADER_BYTES as u64)?;
        let mut have = PieceSet::new(count);
        let mut holes = PieceSet::new(count);
        for (index, state) in states.into_iter().enumerate() {
            if state == PRESENT || state == HOLE {
                have.insert(index as u64);
            }
            if state == HOLE {
                holes.insert(index as u64);
            }
        }
        let same_boot = bytes[16..] == boot_hash();
        let proven = bytes[5] == 1;
        Ok(Some(LoadedHaveMap {
            map: Self { file },
            kind,
            size_bytes,
            size_confirmed: proven,
            have,
            holes,
            same_boot,
        }))
    }

    /// Marks a piece as received. Its data must have been written.
    pub fn set(&self, index: u64, hole: bool) -> io::Result<()> {
        self.file.write_all_at(&[if hole { HOLE } else { PRESENT }], HEADER_BYTES as u64 + index)
    }

    /// Marks pieces as missing.
    pub fn clear(&self, indexes: &[u64]) -> io::Result<()> {
        indexes.iter().try_for_each(|index| self.file.write_all_at(&[0], HEADER_BYTES as u64 + index))
    }

    /// Makes the map invalid, which works even if the file cannot be deleted.
    pub fn invalidate(&self) -> io::Result<()> {
        self.file.set_len(0)
    }

    /// Records that the marked pieces were verified during this boot.
    pub fn update_boot_id(&self, kind: StageKind, size_bytes: u64, proven: bool) -> io::Result<()> {
        self.file.write_all_at(&header(kind, size_bytes, proven), 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_map_round_trips_and_garbage_is_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = dir.path().join("map");
        let map = HaveMap::create(&path, StageKind::Pack, (5 << 20) + 1, true).expect("created");
        map.set(0, false).expect("set");
        map.set(5, true).expect("set");
        drop(map);
        let loaded = HaveMap::load(&path).expect("readable").expect("a map");
        assert_eq!(loaded.have.iter().collect::<Vec<_>>(), [0, 5]);
        assert_eq!(loaded.holes.iter().collect::<Vec<_>>(), [5]);
        assert!(
            loaded.size_confirmed
                && loaded.same_boot
                && loaded.kind == StageKind::Pack
                && loaded.size_bytes == (5 << 20) + 1
        );
        let bytes = std::fs::read(&path).expect("readable");
        for cut in [0, 1, 47, 48, bytes.len() - 1] {
            std::fs::write(&path, &bytes[..cut]).expect("written");
            assert!(HaveMap::load(&path).expect("readable").is_none(), "{cut} bytes");
        }
        let mut huge = bytes.clone();
        huge[8..16].fill(0xff);
        std::fs::write(&path, huge).expect("written");
        assert!(HaveMap::load(&path).expect("readable").is_none(), "an impossible size");
    }
}
