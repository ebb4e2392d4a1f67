//! A path under TLS: decrypts records as they arrive, and encrypts them as the kernel accepts them.

use std::io::Write as _;
use std::net::TcpStream;

use super::record::{self, CONTENT_BYTES, HEADER_BYTES, MAX_BODY_BYTES, OVERHEAD_BYTES, Opener, Sealer};
use super::{TlsError, TlsKeys};

/// Room before what is received for the beginning of a record that came earlier.
pub(super) const CARRY_BYTES: usize = HEADER_BYTES + MAX_BODY_BYTES;
/// Records sealed at once.
pub(super) const RECORDS: usize = 16;
const CHUNK_BYTES: usize = (RECORDS + 1) * (CONTENT_BYTES + OVERHEAD_BYTES);

/// The memory for sealed records that the kernel has not taken: so many chunks, made when first needed.
pub(super) struct Chunks {
    free: Vec<Box<[u8]>>,
    left: usize,
    /// Whether a path has gone without since the last return.
    pub starved: bool,
}

impl Chunks {
    pub(super) fn new(bytes: usize) -> Self {
        Self { free: Vec::new(), left: (bytes / CHUNK_BYTES).max(1), starved: false }
    }

    pub(super) fn take(&mut self) -> Option<Box<[u8]>> {
        if let Some(chunk) = self.free.pop() {
            return Some(chunk);
        }
        if self.left == 0 {
            self.starved = true;
            return None;
        }
        self.left -= 1;
        Some(vec![0; CHUNK_BYTES].into_boxed_slice())
    }

    /// Whether a path that needs one gets one.
    pub(super) fn has_free(&self) -> bool {
        !self.free.is_empty() || self.left > 0
    }

    pub(super) fn give_back(&mut self, chunk: Box<[u8]>) {
        self.free.push(chunk);
    }
}

pub(super) struct Tls {
    pub client: bool,
    pub sealer: Sealer,
    pub opener: Opener,
    /// The beginning of a record whose end has not come.
    pub carry: Vec<u8>,
    /// Sealed records that the kernel has not taken: from where to where.
    pub sealed: Option<(Box<[u8]>, usize, usize)>,
}

impl Tls {
    pub(super) fn new(keys: &TlsKeys) -> Result<Self, TlsError> {
        Ok(Self {
            client: keys.client,
            sealer: Sealer::new(&keys.send)?,
            opener: Opener::new(&keys.receive)?,
            carry: Vec::new(),
            sealed: None,
        })
    }

    /// Says that this side sends no more, where that takes no waiting, and gives the chunk back.
    pub(super) fn finish(&mut self, mut stream: &TcpStream, chunks: &mut Chunks) {
        match self.sealed.take() {
            // Records are missing, or one is incomplete: nothing can be said.
            Some((chunk, _, _)) => chunks.give_back(chunk),
            None => {
                let mut record = [0; OVERHEAD_BYTES + 2];
                let len = self.sealer.seal_alert(&mut record, record::CLOSE_NOTIFY);
                let _ = stream.write(&record[..len]);
            }
        }
    }
}
