//! Derives the keys of a path from the session's exported secret with HKDF-SHA256 (RFC 5869), and applies
//! them to frames.
//!
//! The secret of a direction is expanded from the session's secret. The info is the concatenation of these
//! parts, with little-endian numbers:
//!
//! 1. `velo packet 1`
//! 2. the lengths of the names of the protection, the direction and the fabric (8 bytes each)
//! 3. the path numbers of the dialler and the accepter (4 bytes each)
//! 4. the three names
//!
//! Key material is expanded from that secret with the labels `velo packet key`, `… iv`, `… mac` and
//! `… token`. The label `… update` gives the secret of the next generation.

use aws_lc_rs::hkdf::{HKDF_SHA256, KeyType, Prk};
use subtle::ConstantTimeEq;

use super::DirectionKeys;
use crate::cipher::{Algorithm, Key, nonce};
use crate::packet::protocol::frame::TAG_BYTES;

/// The secret of a path, known to its two ends: exported from their session.
#[derive(Clone)]
pub struct PathSecret(pub [u8; 32]);

impl std::fmt::Debug for PathSecret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PathSecret(…)")
    }
}

/// Distinguishes a path from all others with the same secret.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PathName<'a> {
    /// The name of the fabric.
    pub fabric: &'a str,
    /// The wire number that the dialling side chose.
    pub dialler: u32,
    /// The wire number that the accepting side chose.
    pub accepter: u32,
}

/// The role of a node in a session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Role {
    /// The side that opened the session.
    Dialler,
    /// The side that accepted it.
    Accepter,
}

/// The protection of a path's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Protection {
    /// Encrypted and authenticated.
    Sealed(Cipher),
    /// No encryption, for trusted networks. Control frames have a MAC, and DATA frames a token and checksums.
    Trusted,
}

/// An AEAD.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Cipher {
    /// AES-128-GCM, for processors with AES instructions.
    Aes128Gcm,
    /// ChaCha20-Poly1305 (RFC 8439), for other processors.
    ChaCha20Poly1305,
}

/// Returns the keys for sending and for receiving.
pub(super) fn derive(
    secret: &PathSecret,
    name: &PathName<'_>,
    role: Role,
    protection: Protection,
) -> (DirectionKeys, DirectionKeys) {
    let root = Prk::new_less_safe(HKDF_SHA256, &secret.0);
    let direction = |from: Role| {
        let label: &[u8] = match from {
            Role::Dialler => b"from dialler",
            Role::Accepter => b"from accepter",
        };
        let kind: &[u8] = match protection {
            Protection::Sealed(Cipher::Aes128Gcm) => b"aes-128-gcm",
            Protection::Sealed(Cipher::ChaCha20Poly1305) => b"chacha20-poly1305",
            Protection::Trusted => b"trusted",
        };
        let info = HkdfInfo {
            label: [kind, label],
            numbers: [name.dialler, name.accepter],
            fabric: name.fabric.as_bytes(),
        };
        let secret = info.expand(&root);
        match protection {
            Protection::Sealed(cipher) => DirectionKeys::Sealed(Box::new(Generation::new(cipher, 0, secret))),
            Protection::Trusted => DirectionKeys::Trusted(MacKeys::new(&secret)),
        }
    };
    match role {
        Role::Dialler => (direction(Role::Dialler), direction(Role::Accepter)),
        Role::Accepter => (direction(Role::Accepter), direction(Role::Dialler)),
    }
}

/// The HKDF info of the first expansion. It includes the length of each name, so its encoding is unambiguous.
struct HkdfInfo<'a> {
    label: [&'a [u8]; 2],
    numbers: [u32; 2],
    fabric: &'a [u8],
}

impl HkdfInfo<'_> {
    fn expand(&self, root: &Prk) -> Prk {
        let [kind, direction] = self.label;
        let lengths = [kind.len(), direction.len(), self.fabric.len()].map(|len| (len as u64).to_le_bytes());
        let numbers = self.numbers.map(u32::to_le_bytes);
        let parts =
            [b"velo packet 1", lengths.as_flattened(), numbers.as_flattened(), kind, direction, self.fabric];
        let mut secret = [0; 32];
        hkdf_expand(root, &parts, &mut secret);
        Prk::new_less_safe(HKDF_SHA256, &secret)
    }
}

/// An output length for HKDF.
struct Len(usize);

impl KeyType for Len {
    fn len(&self) -> usize {
        self.0
    }
}

fn hkdf_expand(secret: &Prk, info: &[&[u8]], out: &mut [u8]) {
    secret
        .expand(info, Len(out.len()))
        .and_then(|okm| okm.fill(out))
        .expect("HKDF-SHA256 gives up to 8160 bytes, and this is at most 32");
}

/// One key generation of a direction. A packet uses generation `number / KEY_UPDATE_PACKETS`, so key updates
/// need no negotiation.
pub(super) struct Generation {
    index: u64,
    cipher: Cipher,
    secret: Prk,
    key: Key,
    iv: [u8; 12],
}

impl Generation {
    fn new(cipher: Cipher, index: u64, secret: Prk) -> Self {
        let algorithm = match cipher {
            Cipher::Aes128Gcm => Algorithm::Aes128Gcm,
            Cipher::ChaCha20Poly1305 => Algorithm::ChaCha20Poly1305,
        };
        let mut key = [0; 32];
        let mut iv = [0; 12];
        let key = &mut key[..algorithm.key_bytes()];
        hkdf_expand(&secret, &[b"velo packet key"], key);
        hkdf_expand(&secret, &[b"velo packet iv"], &mut iv);
        let key = Key::new(algorithm, key).expect("the key has the algorithm's length");
        Self { index, cipher, secret, key, iv }
    }

    /// Derives the next generation. The derivation is one-way.
    pub(super) fn next(&self) -> Self {
        let mut secret = [0; 32];
        hkdf_expand(&self.secret, &[b"velo packet update"], &mut secret);
        Self::new(self.cipher, self.index + 1, Prk::new_less_safe(HKDF_SHA256, &secret))
    }

    pub(super) fn index(&self) -> u64 {
        self.index
    }

    pub(super) fn phase(&self) -> bool {
        self.index & 1 == 1
    }

    /// Encrypts `frame` in place after its first `clear` bytes, and writes the tag to its end.
    pub(super) fn seal(&self, number: u64, frame: &mut [u8], clear: usize) {
        let (clear, rest) = frame.split_at_mut(clear);
        self.key.seal(nonce(self.iv, number), clear, rest);
    }

    /// Like [`seal`](Self::seal), but takes the plaintext from `payload`.
    pub(super) fn seal_from(&self, number: u64, frame: &mut [u8], clear: usize, payload: &[u8]) {
        let (clear, rest) = frame.split_at_mut(clear);
        self.key.seal_from(nonce(self.iv, number), clear, (payload, &[]), rest);
    }

    /// Like [`open`](Self::open), but writes the plaintext to `to`, and returns only the clear part. If
    /// authentication fails, the bytes of `to` are unspecified.
    pub(super) fn open_into<'a>(
        &self,
        number: u64,
        frame: &'a [u8],
        clear: usize,
        to: &mut [u8],
    ) -> Option<&'a [u8]> {
        let (clear, rest) = frame.split_at(clear);
        self.key.open_into(nonce(self.iv, number), clear, rest, to)?;
        Some(clear)
    }

    /// Decrypts `frame` in place after its first `clear` bytes, and returns both parts. If authentication
    /// fails, it returns `None`, and the bytes are unspecified.
    pub(super) fn open<'a>(
        &self,
        number: u64,
        frame: &'a mut [u8],
        clear: usize,
    ) -> Option<(&'a [u8], &'a [u8])> {
        let (clear, rest) = frame.split_at_mut(clear);
        let text = self.key.open(nonce(self.iv, number), clear, rest)?;
        Some((clear, text))
    }
}

/// The MAC key and token of one direction on a trusted network.
pub(super) struct MacKeys {
    key: [u8; 32],
    pub(super) token: [u8; 8],
}

impl MacKeys {
    fn new(secret: &Prk) -> Self {
        let mut trusted = Self { key: [0; 32], token: [0; 8] };
        hkdf_expand(secret, &[b"velo packet mac"], &mut trusted.key);
        hkdf_expand(secret, &[b"velo packet token"], &mut trusted.token);
        trusted
    }

    pub(super) fn mac(&self, bytes: &[u8]) -> [u8; TAG_BYTES] {
        let mut mac = [0; TAG_BYTES];
        mac.copy_from_slice(&blake3::keyed_hash(&self.key, bytes).as_bytes()[..TAG_BYTES]);
        mac
    }

    /// Verifies the MAC at the end of `frame` in constant time.
    pub(super) fn verify(&self, frame: &[u8]) -> bool {
        let (bytes, mac) = frame.split_at(frame.len() - TAG_BYTES);
        self.mac(bytes).ct_eq(mac).into()
    }

    /// Checks the token. Comparing a single word takes constant time.
    pub(super) fn token_matches(&self, token: &[u8; 8]) -> bool {
        u64::from_ne_bytes(self.token) == u64::from_ne_bytes(*token)
    }
}
