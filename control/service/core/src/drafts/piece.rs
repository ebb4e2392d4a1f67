//! The buffer in which a downloaded piece is collected. It is aligned, so that it can be written with direct I/O.

use velo_object::{PIECE_BYTES, PageBuffer};

/// The bytes of a piece so far. The default value has no memory yet.
#[derive(Default)]
pub(super) struct Piece {
    memory: PageBuffer,
    len: usize,
}

impl Piece {
    /// Appends bytes, which must fit into the piece.
    pub(super) fn extend_from_slice(&mut self, bytes: &[u8]) {
        if self.memory.is_empty() {
            self.memory = PageBuffer::new(PIECE_BYTES as usize);
        }
        self.memory[self.len..][..bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    pub(super) fn clear(&mut self) {
        self.len = 0;
    }
}

impl std::ops::Deref for Piece {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.memory[..self.len]
    }
}
