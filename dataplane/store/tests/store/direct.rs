//! A transfer bypasses the page cache until somebody reads it.

use std::process::Command;

use velo_files::DirectIo;
use velo_object::{Expected, PIECE_BYTES, PageBuffer, Verified};
use velo_store::{BlobPart, StageKind, Store, StoreOptions};

use crate::fixtures::*;

#[test]
fn a_reader_switches_a_transfer_to_the_page_cache() {
    const PIECE: usize = PIECE_BYTES as usize;
    let content = vec![7; 256 * PIECE];
    let id = velo_object::BlobId::of(&content);
    let outboard = outboard_of(&content).expect("several pieces");
    for is_peer in [true, false] {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).expect("a directory");
        let is_ext4 = rustix::fs::statfs(dir.path()).expect("a disk").f_type as u32 == 0xEF53;
        if !is_ext4 || Command::new("fincore").arg("--version").output().is_err() {
            return eprintln!("skipped: direct I/O is tested on ext4, with fincore");
        }
        let options = StoreOptions { direct_io: DirectIo::WhileFaster, ..options(&dir) };
        let store = Store::open(options).expect("opens").0;
        let staging = store
            .stage(id, content.len() as u64, Some(outboard.clone()), None, StageKind::Blob)
            .expect("free space");
        // Writes a piece, and tells whether the file then has a piece in the page cache. The have-map is far
        // smaller.
        let is_cached_after = |index| {
            let mut buffer = PageBuffer::new(PIECE);
            buffer.fill(7);
            let piece =
                Verified::check(&buffer[..], PIECE, Expected::Piece(&outboard, index)).expect("a piece");
            staging.write(&piece).expect("free space");
            let files = std::fs::read_dir(dir.path().join("staging")).expect("exists").flatten();
            let mut fincore = Command::new("fincore");
            fincore.args(["--bytes", "--noheadings", "--output", "RES"]).args(files.map(|file| file.path()));
            let output = String::from_utf8(fincore.output().expect("fincore").stdout).expect("text");
            output.split_whitespace().any(|bytes| bytes.parse::<u64>().expect("a number") >= PIECE_BYTES)
        };
        assert!(!is_cached_after(255));
        // Neither call reads a byte.
        if is_peer {
            store
                .serve(&id, BlobPart::Blob, 255 * PIECE_BYTES..256 * PIECE_BYTES)
                .expect("that piece is here");
        } else {
            store.open_blob(&id, true).expect("its size is proven");
        }
        assert!(is_cached_after(0));
    }
}
