//! The preamble of an unencrypted data stream. It identifies the node and the session, and is authenticated
//! with a key of that session.
//!
//! ```text
//!  0  4  magic, `VELO`
//!  4  1  version, 1
//!  5  3  zero
//!  8 32  the node that opens the stream
//! 40 16  session id
//! 56  8  stream number, little-endian; rises within a session
//! 64 16  nonce, random
//! 80 32  MAC: BLAKE3 of bytes 0..80 keyed with the session's stream key
//! ```

use std::ops::Range;

use velo_object::NodeId;

/// Length of the preamble.
pub const PREAMBLE_BYTES: usize = 112;

const MAGIC: Range<usize> = 0..4;
const VERSION: usize = 4;
const NODE: Range<usize> = 8..40;
const SESSION: Range<usize> = 40..56;
const STREAM: Range<usize> = 56..64;
const NONCE: Range<usize> = 64..80;
const MAC: Range<usize> = 80..PREAMBLE_BYTES;

/// The reason for rejecting a preamble. The sender gets no response.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum PreambleError {
    /// The magic is wrong.
    #[error("not the preamble of a data stream")]
    Magic,
    /// Another version.
    #[error("data stream of version {0}: run the same release of velo on both nodes")]
    Version(u8),
    /// The MAC is wrong.
    #[error("a data stream with a wrong MAC")]
    Mac,
    /// The stream number is a duplicate, or older than the replay window.
    #[error("data stream {0} is replayed or too old")]
    Replayed(u64),
}

/// The fields of a preamble. They are unauthenticated until [`check`](Self::verify).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Preamble {
    /// The node that opens the stream.
    pub node: NodeId,
    /// The session it belongs to.
    pub session: [u8; 16],
    /// Its number within the session.
    pub stream: u64,
    /// Random.
    pub nonce: [u8; 16],
}

impl Preamble {
    /// Encodes the preamble with a MAC under `key`.
    pub fn encode(&self, key: &[u8; 32]) -> [u8; PREAMBLE_BYTES] {
        let mut bytes = [0; PREAMBLE_BYTES];
        bytes[MAGIC].copy_from_slice(b"VELO");
        bytes[VERSION] = 1;
        bytes[NODE].copy_from_slice(self.node.as_bytes());
        bytes[SESSION].copy_from_slice(&self.session);
        bytes[STREAM].copy_from_slice(&self.stream.to_le_bytes());
        bytes[NONCE].copy_from_slice(&self.nonce);
        let mac = blake3::keyed_hash(key, &bytes[..MAC.start]);
        bytes[MAC].copy_from_slice(mac.as_bytes());
        bytes
    }

    /// Decodes the fields without authenticating them, so that the caller can find the session's key.
    ///
    /// # Errors
    /// [`PreambleError::Magic`] and [`PreambleError::Version`].
    pub fn decode(bytes: &[u8; PREAMBLE_BYTES]) -> Result<Self, PreambleError> {
        if &bytes[MAGIC] != b"VELO" {
            return Err(PreambleError::Magic);
        }
        if bytes[VERSION] != 1 {
            return Err(PreambleError::Version(bytes[VERSION]));
        }
        Ok(Self {
            node: NodeId::from_bytes(field(bytes, NODE)),
            session: field(bytes, SESSION),
            stream: u64::from_le_bytes(field(bytes, STREAM)),
            nonce: field(bytes, NONCE),
        })
    }

    /// Checks the MAC in constant time, then that the number was not seen in this session.
    ///
    /// # Errors
    /// All of [`PreambleError`].
    pub fn verify(
        bytes: &[u8; PREAMBLE_BYTES],
        key: &[u8; 32],
        seen: &mut StreamReplayWindow,
    ) -> Result<Self, PreambleError> {
        let preamble = Self::decode(bytes)?;
        // `blake3::Hash` compares in constant time.
        if blake3::keyed_hash(key, &bytes[..MAC.start]) != blake3::Hash::from_bytes(field(bytes, MAC)) {
            return Err(PreambleError::Mac);
        }
        if !seen.admit(preamble.stream) {
            return Err(PreambleError::Replayed(preamble.stream));
        }
        Ok(preamble)
    }
}

fn field<const N: usize>(bytes: &[u8; PREAMBLE_BYTES], range: Range<usize>) -> [u8; N] {
    let mut field = [0; N];
    field.copy_from_slice(&bytes[range]);
    field
}

/// A replay window for the last 64 stream numbers of a session.
#[derive(Debug, Clone, Default)]
pub struct StreamReplayWindow {
    /// One more than the highest; 0 before the first.
    next: u64,
    /// Bit i: number `next - 1 - i` was seen.
    window: u64,
}

impl StreamReplayWindow {
    /// Records a number. Returns false if it is a duplicate, older than the window, or `u64::MAX`.
    pub fn admit(&mut self, number: u64) -> bool {
        let Some(after) = number.checked_add(1) else { return false };
        if after > self.next {
            let shift = after - self.next;
            self.window = if shift < 64 { self.window << shift } else { 0 } | 1;
            self.next = after;
            return true;
        }
        let bit = self.next - after;
        if bit >= 64 || self.window & (1 << bit) != 0 {
            return false;
        }
        self.window |= 1 << bit;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn preamble(stream: u64) -> Preamble {
        Preamble { node: NodeId::from_bytes([7; 32]), session: [8; 16], stream, nonce: [9; 16] }
    }

    #[test]
    fn round_trip_and_replay() {
        let key = [1; 32];
        let mut seen = StreamReplayWindow::default();
        let bytes = preamble(5).encode(&key);
        assert_eq!(Preamble::decode(&bytes), Ok(preamble(5)));
        assert_eq!(Preamble::verify(&bytes, &key, &mut seen), Ok(preamble(5)));
        assert_eq!(Preamble::verify(&bytes, &key, &mut seen), Err(PreambleError::Replayed(5)));
    }

    #[test]
    fn the_preamble_matches_the_wire_format() {
        let bytes = preamble(0x0102).encode(&[1; 32]);
        assert_eq!(bytes[..8], *b"VELO\x01\0\0\0");
        assert_eq!(bytes[8..40], [7; 32]);
        assert_eq!(bytes[40..56], [8; 16]);
        assert_eq!(bytes[56..64], [2, 1, 0, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[64..80], [9; 16]);
        assert_eq!(bytes[80..], *blake3::keyed_hash(&[1; 32], &bytes[..80]).as_bytes());
    }

    #[test]
    fn bit_flips_are_rejected_without_consuming_the_stream_number() {
        let key = [1; 32];
        let mut seen = StreamReplayWindow::default();
        let good = preamble(0).encode(&key);
        for bit in 0..PREAMBLE_BYTES * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Preamble::verify(&bad, &key, &mut seen).is_err(), "bit {bit}");
        }
        assert_eq!(Preamble::verify(&good, &[2; 32], &mut seen), Err(PreambleError::Mac));
        assert!(Preamble::verify(&good, &key, &mut seen).is_ok());
    }

    #[test]
    fn accepts_reordered_numbers_within_the_window() {
        let mut seen = StreamReplayWindow::default();
        let admitted: Vec<bool> =
            [3, 1, 3, 2, 1, 100, 3, 36, 37, 99, 100, u64::MAX].map(|n| seen.admit(n)).to_vec();
        assert_eq!(admitted, [true, true, false, true, false, true, false, false, true, true, false, false]);
    }
}
