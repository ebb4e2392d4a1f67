//! The memory into which a body is received.

use bytes::{Bytes, BytesMut};

/// Maximum length of a chunk for a caller that has no memory of its own.
pub(crate) const CHUNK_BYTES: u64 = 256 << 10;

/// Memory that is filled from its start. It is locked only while bytes are written, so others can read or move it while a
/// receiver waits.
pub trait Target: Send {
    /// Returns the part that is not filled yet, which must not be empty.
    fn spare(&mut self) -> &mut [u8];
    /// Records that the start of that part is filled.
    fn advance(&mut self, len: usize);
}

/// The memory from which chunks are cut.
#[derive(Default)]
pub(crate) struct Scratch {
    memory: BytesMut,
    len: usize,
}

impl Scratch {
    /// Makes room for the next chunk of a body that has `remaining_bytes`.
    pub(crate) fn prepare(&mut self, remaining_bytes: u64) {
        if self.memory.is_empty() {
            self.memory.resize(remaining_bytes.clamp(1, CHUNK_BYTES) as usize, 0);
        }
    }

    /// Returns the filled part.
    pub(crate) fn take(&mut self) -> Bytes {
        self.memory.split_to(std::mem::take(&mut self.len)).freeze()
    }
}

impl Target for Scratch {
    fn spare(&mut self) -> &mut [u8] {
        &mut self.memory[self.len..]
    }

    fn advance(&mut self, len: usize) {
        self.len += len;
    }
}
