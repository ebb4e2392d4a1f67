//! A transfer bypasses the page cache until somebody reads it, or a file that arrives beside it.

use std::process::Command;
use std::sync::Arc;

use tempfile::TempDir;
use velo_files::DirectIo;
use velo_object::{BlobId, Expected, Outboard, PIECE_BYTES, PageBuffer, Verified};
use velo_store::{BlobPart, StageKind, Staging, Store, StoreOptions};

use crate::fixtures::*;

const PIECE: usize = PIECE_BYTES as usize;

fn store_on_ext4() -> Option<(TempDir, Store)> {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
    let is_ext4 = rustix::fs::statfs(dir.path()).expect("a disk").f_type as u32 == 0xEF53;
    if !is_ext4 || Command::new("fincore").arg("--version").output().is_err() {
        eprintln!("skipped: direct I/O is tested on ext4, with fincore");
        return None;
    }
    let options = StoreOptions { direct_io: DirectIo::WhileFaster, ..options(&dir) };
    let store = Store::open(options).expect("opens").0;
    Some((dir, store))
}

/// The transfer of a blob that repeats one byte.
struct Transfer {
    id: BlobId,
    byte: u8,
    outboard: Outboard,
    staging: Arc<Staging>,
}

impl Transfer {
    fn open(store: &Store, byte: u8, pieces: usize) -> Self {
        let content = vec![byte; pieces * PIECE];
        let id = BlobId::of(&content);
        let outboard = outboard_of(&content).expect("several pieces");
        let staging = store
            .stage(id, content.len() as u64, Some(outboard.clone()), None, StageKind::Blob)
            .expect("free space");
        Self { id, byte, outboard, staging }
    }

    fn write(&self, index: u64) {
        let mut buffer = PageBuffer::new(PIECE);
        buffer.fill(self.byte);
        let piece =
            Verified::check(&buffer[..], PIECE, Expected::Piece(&self.outboard, index)).expect("a piece");
        self.staging.write(&piece).expect("free space");
    }
}

/// Counts the partial files that have a piece in the page cache. A have-map is far smaller.
fn cached_files(dir: &TempDir) -> usize {
    let files = std::fs::read_dir(dir.path().join("staging")).expect("exists").flatten();
    let mut fincore = Command::new("fincore");
    fincore.args(["--bytes", "--noheadings", "--output", "RES"]).args(files.map(|file| file.path()));
    let output = String::from_utf8(fincore.output().expect("fincore").stdout).expect("text");
    output.split_whitespace().filter(|bytes| bytes.parse::<u64>().expect("a number") >= PIECE_BYTES).count()
}

#[test]
fn a_reader_switches_a_transfer_to_the_page_cache() {
    for is_peer in [true, false] {
        let Some((dir, store)) = store_on_ext4() else { return };
        let transfer = Transfer::open(&store, 7, 256);
        transfer.write(255);
        assert_eq!(cached_files(&dir), 0);
        // Neither call reads a byte.
        if is_peer {
            let range = 255 * PIECE_BYTES..256 * PIECE_BYTES;
            store.serve(&transfer.id, BlobPart::Blob, range).expect("that piece is here");
        } else {
            store.open_blob(&transfer.id, true).expect("its size is proven");
        }
        transfer.write(0);
        assert_eq!(cached_files(&dir), 1);
    }
}

#[test]
fn the_next_file_of_a_load_arrives_in_the_page_cache() {
    let Some((dir, store)) = store_on_ext4() else { return };
    let next = Transfer::open(&store, 7, 256);
    next.write(255);
    assert_eq!(cached_files(&dir), 0);
    let current = Transfer::open(&store, 8, 16);
    current.write(15);
    store.open_blob(&current.id, true).expect("its size is proven");
    // A pause of this thread between two writes would look like the end of the load.
    for index in 0..15 {
        current.write(index);
        next.write(index);
    }
    assert_eq!(cached_files(&dir), 2);
}
