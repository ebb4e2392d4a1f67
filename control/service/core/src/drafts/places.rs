//! The final places of the pieces of a draft in memory, into which responses are received.
//!
//! The bytes in a place have no hash yet, so they must never meet those of another writer. A piece therefore gets its
//! place only while its value is unknown. Every other writer, velod included, needs that value first. So whoever makes
//! it known evicts the piece, which then continues in a buffer.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use velo_files::mapped::MappedFile;
use velo_files::stamp::is_on_tmpfs;
use velo_object::{ChainingValue, PIECE_BYTES, PieceSet, chaining_value};

use super::piece::Piece;

pub(super) struct Places {
    file: Arc<MappedFile>,
    /// A piece is locked before this table.
    occupants: Mutex<HashMap<u64, Weak<Mutex<Piece>>>>,
}

impl Places {
    /// Maps a file of the store. Returns `None` unless it is in memory, and has its final size.
    pub(super) fn of(file: &File, size_bytes: u64) -> Option<Self> {
        let file = is_on_tmpfs(file).then(|| file.try_clone().ok()).flatten()?;
        let file = MappedFile::new(file, &PieceSet::default()).ok()?;
        (file.size_bytes() == size_bytes).then(|| Self { file, occupants: Mutex::default() })
    }

    /// Allocates the memory of pieces, which blocks. A piece that gets none uses a buffer, whose write reports the cause.
    pub(super) fn allocate(&self, pieces: Range<u64>) {
        let _ = self.file.allocate(pieces.start * PIECE_BYTES..pieces.end * PIECE_BYTES);
    }

    /// Returns the value of a piece that has arrived in its place. Only these bytes define it, so it must not be that of
    /// a hole that another program has made.
    pub(super) fn hash(&self, index: u64, bytes: &[u8]) -> io::Result<ChainingValue> {
        self.file.check_pages(index)?;
        let value = chaining_value(index, bytes);
        self.file.check_intact().map(|()| value)
    }

    /// See [`MappedFile::check_size`].
    pub(super) fn check_size(&self) -> io::Result<()> {
        self.file.check_size()
    }

    /// Takes pieces out of this process's resident set. Their content stays.
    pub(super) fn unmap(&self, pieces: Range<u64>) {
        self.file.unmap_pages(pieces.start * PIECE_BYTES..pieces.end * PIECE_BYTES);
    }

    /// Gives an empty piece its place, if that is free and the piece has no value.
    pub(super) fn offer(&self, index: u64, piece: &Arc<Mutex<Piece>>, has_value: impl FnOnce() -> bool) {
        let mut locked = piece.lock();
        let Some(place) = self.file.claim(index).filter(|place| place.is_allocated()) else { return };
        // The entry comes first: a value that is set after the check below then finds it.
        self.occupants.lock().insert(index, Arc::downgrade(piece));
        if !has_value() {
            locked.enter(place);
        }
    }

    /// Frees the place of a piece whose value was just set. Nothing writes to it afterwards.
    pub(super) fn evict(&self, index: u64) {
        let occupant = self.occupants.lock().get(&index).and_then(Weak::upgrade);
        occupant.iter().for_each(|piece| piece.lock().leave_place());
        self.forget(index);
    }

    /// Removes the entry of a piece that has a value, and has left its place.
    pub(super) fn forget(&self, index: u64) {
        self.occupants.lock().remove(&index);
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::FileExt as _;

    use velo_origin_client::Target as _;

    use super::super::piece::Spares;
    use super::*;

    fn append(piece: &Mutex<Piece>, byte: u8) {
        let mut piece = piece.lock();
        piece.spare()[0] = byte;
        piece.advance(1);
    }

    #[test]
    fn a_place_has_one_writer_and_none_once_its_value_is_known() {
        let file = tempfile::tempfile_in("/dev/shm").unwrap();
        file.set_len(6 * PIECE_BYTES).unwrap();
        let places = Places::of(&file, 6 * PIECE_BYTES).unwrap();
        places.allocate(0..2);
        let offer = |index, has_value| {
            let piece = Arc::new(Mutex::new(Piece::new(&Spares::default())));
            places.offer(index, &piece, || has_value);
            piece
        };
        let first = offer(0, false);
        for refused in [offer(0, false), offer(1, true), offer(5, false)] {
            assert!(!refused.lock().is_in_place());
        }
        append(&first, 1);
        places.evict(0);
        append(&first, 2);
        places.unmap(0..2);
        let mut stored = [9; 2];
        file.read_exact_at(&mut stored, 0).unwrap();
        assert_eq!((&**first.lock(), stored), (&[1, 2][..], [1, 0]));
    }
}
