//! Frame protection for one path. [`Opener::open`] returns only frames from the peer, and each at most once.
//! On a trusted path, an eavesdropper who has seen the token can forge DATA frames.
//!
//! No call allocates or blocks.
//!
//! Keys change with the packet number, every 2^22 packets, so an update needs no agreement between the sides.
//!
//! On a trusted path, the reader's READ may waive the payload CRC32C if the kernel's UDP checksum covers the
//! payload or the device is shared memory (memif, vhost). Checksumming uncached memory takes 38 % of a
//! sender's time, and TCP's checksum is no stronger than UDP's. BLAKE3 verification catches any remaining
//! corruption and attributes it to the peer. Other ports keep the payload CRC, and headers always have a CRC.

mod keys;
mod opener;
mod replay;

use zerocopy::IntoBytes;
use zerocopy::little_endian::{U32, U64};

use super::frame::{
    Body, DATA_HEADER_BYTES, Data, HEADER_BYTES, HEADER_CRC_BYTES, Header, Kind, PROBE_MIN_BYTES, PlainBytes,
    TAG_BYTES,
};
use crate::packet::limits::{
    CONTROL_OVERHEAD_BYTES, DATA_OVERHEAD_BYTES, DATAGRAM_MAX_BYTES, KEY_UPDATE_PACKETS,
};
use keys::{Generation, MacKeys};

pub use keys::{Cipher, PathName, PathSecret, Protection, Role};
pub use opener::{AuthStrength, Frame, OpenError, Opened, Opener, Payload};

/// The keys for both directions of a path.
pub struct PathKeys {
    /// Protects outgoing frames.
    pub sealer: Sealer,
    /// Verifies incoming frames.
    pub opener: Opener,
}

impl PathKeys {
    /// Derives the keys for one side of a path. Both sides must use the same secret, name and protection.
    pub fn derive(secret: &PathSecret, name: &PathName<'_>, role: Role, protection: Protection) -> Self {
        let (send_keys, receive_keys) = keys::derive(secret, name, role, protection);
        let (local, remote) = match role {
            Role::Dialler => (name.dialler, name.accepter),
            Role::Accepter => (name.accepter, name.dialler),
        };
        Self { sealer: Sealer::new(remote, send_keys), opener: Opener::new(local, receive_keys) }
    }

    /// Returns the local wire number of the path.
    pub fn number(&self) -> u32 {
        self.opener.path()
    }

    /// Returns the peer's wire number of the path.
    pub fn remote_number(&self) -> u32 {
        self.sealer.path
    }
}

impl std::fmt::Debug for PathKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "PathKeys({} to {})", self.number(), self.remote_number())
    }
}

/// The keys of one direction.
enum DirectionKeys {
    Sealed(Box<Generation>),
    Trusted(MacKeys),
}

/// Builds, numbers and protects outgoing frames. A method that returns `None` uses no packet number.
pub struct Sealer {
    path: u32,
    /// The number of the last packet.
    number: u64,
    keys: DirectionKeys,
}

impl Sealer {
    fn new(path: u32, keys: DirectionKeys) -> Self {
        Self { path, number: 0, keys }
    }

    /// The number of the last packet; 0 before the first.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Whether payloads are encrypted.
    pub fn is_sealed(&self) -> bool {
        matches!(self.keys, DirectionKeys::Sealed(_))
    }

    /// Writes a DATA frame to `buffer` and returns its length, which is the payload plus
    /// [`DATA_OVERHEAD_BYTES`]. Returns `None` if the payload is empty or does not fit.
    pub fn data(&mut self, buffer: &mut [u8], data: &Data, payload: &[u8]) -> Option<usize> {
        let len = DATA_OVERHEAD_BYTES + payload.len();
        if payload.is_empty() || len > DATAGRAM_MAX_BYTES || len > buffer.len() {
            return None;
        }
        let frame = &mut buffer[..len];
        self.write_header(Kind::Data, frame)?;
        data.encode(frame);
        match &self.keys {
            DirectionKeys::Sealed(generation) => {
                generation.seal_from(self.number, frame, DATA_HEADER_BYTES, payload);
            }
            DirectionKeys::Trusted(trusted) => {
                let (head, to) = frame.split_at_mut(DATA_OVERHEAD_BYTES);
                trusted.finish_head(head, velo_simd::copy_crc32c(to, payload));
            }
        }
        Some(len)
    }

    /// Like [`data`](Self::data), but writes only the header, for gather I/O. Reads the payload only if
    /// `with_checksum` requests its checksum. The returned length includes the payload. Returns `None` on an
    /// encrypted path.
    pub fn write_data_header(
        &mut self,
        buffer: &mut [u8],
        data: &Data,
        payload: &[u8],
        with_checksum: bool,
    ) -> Option<usize> {
        let len = DATA_OVERHEAD_BYTES + payload.len();
        if self.is_sealed() || payload.is_empty() || len > DATAGRAM_MAX_BYTES {
            return None;
        }
        let head = buffer.get_mut(..DATA_OVERHEAD_BYTES)?;
        self.write_header(Kind::Data, head)?;
        data.encode(head);
        if let DirectionKeys::Trusted(trusted) = &self.keys {
            trusted.finish_head(head, if with_checksum { velo_simd::crc32c(payload) } else { 0 });
        }
        Some(len)
    }

    /// Writes a CONTROL frame with the messages that `fill` pushes, and returns its length. Returns `None` if
    /// there are no messages.
    pub fn control(&mut self, buffer: &mut [u8], fill: impl FnOnce(&mut Body<'_>)) -> Option<usize> {
        let max = buffer.len().min(DATAGRAM_MAX_BYTES);
        let mut body = Body::new(buffer.get_mut(HEADER_BYTES..max.saturating_sub(TAG_BYTES))?);
        fill(&mut body);
        if body.is_empty() {
            return None;
        }
        let len = CONTROL_OVERHEAD_BYTES + body.len();
        self.finish(Kind::Control, &mut buffer[..len])
    }

    /// Writes a PROBE of `len` bytes. Returns `None` if `len` is below [`PROBE_MIN_BYTES`] or does not fit.
    pub fn probe(&mut self, buffer: &mut [u8], nonce: u64, len: usize) -> Option<usize> {
        self.write_probe_frame(Kind::Probe, buffer, nonce, len)
    }

    /// Like [`probe`](Self::probe), but writes a PROBED.
    pub fn probed(&mut self, buffer: &mut [u8], nonce: u64, len: usize) -> Option<usize> {
        self.write_probe_frame(Kind::Probed, buffer, nonce, len)
    }

    fn write_probe_frame(&mut self, kind: Kind, buffer: &mut [u8], nonce: u64, len: usize) -> Option<usize> {
        if !(PROBE_MIN_BYTES..=DATAGRAM_MAX_BYTES).contains(&len) {
            return None;
        }
        let frame = buffer.get_mut(..len)?;
        frame[HEADER_BYTES..].fill(0);
        frame[HEADER_BYTES..][..size_of::<U64>()].copy_from_slice(&nonce.to_le_bytes());
        self.finish(kind, frame)
    }

    /// Assigns the next packet number and writes the header. Returns `None` if the numbers are exhausted.
    fn write_header(&mut self, kind: Kind, frame: &mut [u8]) -> Option<()> {
        let number = self.number.checked_add(1)?;
        let mut phase = false;
        if let DirectionKeys::Sealed(generation) = &mut self.keys {
            if generation.index() != number / KEY_UPDATE_PACKETS {
                **generation = generation.next();
            }
            phase = generation.phase();
        }
        self.number = number;
        Header { kind, phase, sealed: self.is_sealed(), path: self.path, number }.encode(frame);
        Some(())
    }

    /// Writes the header and the tag or MAC.
    fn finish(&mut self, kind: Kind, frame: &mut [u8]) -> Option<usize> {
        self.write_header(kind, frame)?;
        match &self.keys {
            DirectionKeys::Sealed(generation) => generation.seal(self.number, frame, HEADER_BYTES),
            DirectionKeys::Trusted(trusted) => {
                let (bytes, mac) = frame.split_at_mut(frame.len() - TAG_BYTES);
                mac.copy_from_slice(&trusted.mac(bytes));
            }
        }
        Some(frame.len())
    }
}

impl MacKeys {
    /// Writes the token and the checksums of a plain DATA frame.
    fn finish_head(&self, head: &mut [u8], payload_crc: u32) {
        let mut plain =
            PlainBytes { token: self.token, payload_crc: payload_crc.into(), header_crc: U32::ZERO };
        head[DATA_HEADER_BYTES..].copy_from_slice(plain.as_bytes());
        plain.header_crc = velo_simd::crc32c(&head[..HEADER_CRC_BYTES]).into();
        head[HEADER_CRC_BYTES..].copy_from_slice(plain.header_crc.as_bytes());
    }
}

#[cfg(test)]
mod tests;
