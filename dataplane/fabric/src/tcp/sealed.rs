//! The TLS state of a path, and the shared memory for encrypted records that wait to be sent.

use std::io::Write as _;
use std::net::TcpStream;

use super::record::{
    self, HEADER_BYTES, MAX_BODY_BYTES, MAX_PLAINTEXT_BYTES, OVERHEAD_BYTES, Opener, Sealer,
};
use super::{TlsError, TlsKeys};

/// Space before the receive buffer for a partial record from the previous read.
pub(super) const CARRY_BYTES: usize = HEADER_BYTES + MAX_BODY_BYTES;
/// Data records in one chunk. A chunk has space for one more, which a KeyUpdate can use.
pub(super) const RECORDS_PER_CHUNK: usize = 16;
const CHUNK_BYTES: usize = (RECORDS_PER_CHUNK + 1) * (MAX_PLAINTEXT_BYTES + OVERHEAD_BYTES);

/// A bounded pool of lazily allocated chunks for sealed records.
pub(super) struct ChunkPool {
    free: Vec<Box<[u8]>>,
    unallocated: usize,
    /// Whether the current path failed to get a chunk.
    pub starved: bool,
}

impl ChunkPool {
    pub(super) fn new(bytes: usize) -> Self {
        Self { free: Vec::new(), unallocated: (bytes / CHUNK_BYTES).max(1), starved: false }
    }

    pub(super) fn take(&mut self) -> Option<Box<[u8]>> {
        if let Some(chunk) = self.free.pop() {
            return Some(chunk);
        }
        if self.unallocated == 0 {
            self.starved = true;
            return None;
        }
        self.unallocated -= 1;
        Some(vec![0; CHUNK_BYTES].into_boxed_slice())
    }

    /// Whether a chunk is available.
    pub(super) fn has_free(&self) -> bool {
        !self.free.is_empty() || self.unallocated > 0
    }

    pub(super) fn release(&mut self, chunk: Box<[u8]>) {
        self.free.push(chunk);
    }
}

pub(super) struct Tls {
    pub is_client: bool,
    pub sealer: Sealer,
    pub opener: Opener,
    /// A partially received record.
    pub partial_record: Vec<u8>,
    /// A chunk of sealed records, with the start and end of its unsent part.
    pub unsent_chunk: Option<(Box<[u8]>, usize, usize)>,
}

impl Tls {
    pub(super) fn new(keys: &TlsKeys) -> Result<Self, TlsError> {
        Ok(Self {
            is_client: keys.is_client,
            sealer: Sealer::new(&keys.send)?,
            opener: Opener::new(&keys.receive)?,
            partial_record: Vec::new(),
            unsent_chunk: None,
        })
    }

    /// Sends `close_notify` if that is possible without blocking, and releases the chunk.
    pub(super) fn shut_down(&mut self, mut stream: &TcpStream, chunks: &mut ChunkPool) {
        match self.unsent_chunk.take() {
            // Send no alert: the peer could not decrypt it without the unsent records.
            Some((chunk, _, _)) => chunks.release(chunk),
            None => {
                let mut record = [0; OVERHEAD_BYTES + 2];
                let len = self.sealer.seal_alert(&mut record, record::CLOSE_NOTIFY);
                let _ = stream.write(&record[..len]);
            }
        }
    }
}
