//! The TLS 1.3 record layer (RFC 8446, section 5) of data streams. rustls does the handshake, and this module
//! seals and opens records with the resulting keys, in place or directly from and into the memory of a piece.
//!
//! A record has a header of 5 bytes (type 23, version 0x0303, length), the encrypted content and inner type,
//! and a tag of 16 bytes.
//!
//! # Cost of rustls
//!
//! rustls 0.23 cannot encrypt in place, so it needs more copies. The table has the CPU time of sender and
//! receiver together, for full AES-128-GCM records over loopback TCP on a virtual Xeon (medians of five
//! runs):
//!
//! | record layer | CPU s per GB |
//! |---|---|
//! | this module | 0.90 |
//! | rustls, unbuffered API | 1.08 |
//! | rustls, buffered API | 1.33 |
//!
//! A complete transfer costs about 2 CPU s per GB on that machine, so rustls would add about 9 %.
//! `tcp/tests.rs` tests this module against rustls as the peer.
//!
//! # Key updates
//!
//! Each side sends a KeyUpdate after [`RECORDS_PER_KEY`] records. Updates differ from RFC 8446 in two points,
//! so they only work between Velo nodes:
//!
//! - The derivation of section 7.2 starts from an exporter secret and always uses SHA-256, because the
//!   extracted keys do not include the traffic secret.
//! - `update_requested` is never sent, and causes no update in return.

use std::fs::File;
use std::io::{self, IoSliceMut};

use aws_lc_rs::hkdf;
use rustls::ConnectionTrafficSecrets;

use super::tls::{DirectionKeys, TlsError};
use crate::ProtocolError;
pub(super) use crate::cipher::TAG_BYTES;
use crate::cipher::{self, Algorithm, Key};

pub(super) const HEADER_BYTES: usize = 5;
/// Maximum plaintext of a record.
pub(super) const MAX_PLAINTEXT_BYTES: usize = 1 << 14;
/// Overhead of a record.
pub(super) const OVERHEAD_BYTES: usize = HEADER_BYTES + 1 + TAG_BYTES;
/// Maximum length of a record after its header.
pub(super) const MAX_BODY_BYTES: usize = MAX_PLAINTEXT_BYTES + 256;

/// Records before a key update: 128 GiB of full records. This is well below the limit of 2^24.5 for AES-GCM.
pub(super) const RECORDS_PER_KEY: u64 = 1 << 23;

const DECRYPTION_FAILED: ProtocolError = ProtocolError::Record("decryption failed");
const ALERT: u8 = 21;
const HANDSHAKE: u8 = 22;
const APPLICATION_DATA: u8 = 23;
const KEY_UPDATE: [u8; 5] = [24, 0, 0, 1, 0];
const KEY_UPDATE_REQUESTED: [u8; 5] = [24, 0, 0, 1, 1];
/// Sent before a stream is closed: level warning, close_notify.
pub(super) const CLOSE_NOTIFY: [u8; 2] = [1, 0];

/// The keys of one direction.
struct Generation {
    algorithm: Algorithm,
    key: Key,
    iv: [u8; 12],
    sequence: u64,
    /// The secret from which the next generation is derived.
    update_secret: [u8; 32],
}

impl Generation {
    fn new(keys: &DirectionKeys) -> Result<Self, TlsError> {
        let (algorithm, key, iv) = match &keys.secrets {
            ConnectionTrafficSecrets::Aes128Gcm { key, iv } => (Algorithm::Aes128Gcm, key, iv),
            ConnectionTrafficSecrets::Aes256Gcm { key, iv } => (Algorithm::Aes256Gcm, key, iv),
            ConnectionTrafficSecrets::Chacha20Poly1305 { key, iv } => (Algorithm::ChaCha20Poly1305, key, iv),
            _ => return Err(TlsError::Suite),
        };
        let key = Key::new(algorithm, key.as_ref()).ok_or(TlsError::Suite)?;
        let iv = iv.as_ref().try_into().map_err(|_| TlsError::Suite)?;
        let sequence = keys.sequence;
        let update_secret = keys.update_secret;
        Ok(Self { algorithm, key, iv, sequence, update_secret })
    }

    fn next_nonce(&mut self) -> [u8; 12] {
        self.sequence += 1;
        cipher::nonce(self.iv, self.sequence - 1)
    }

    fn update(&mut self) {
        let mut secret = [0; 32];
        expand_label(&self.update_secret, b"traffic upd", &mut secret);
        self.update_secret = secret;
        let mut key = [0; 32];
        let key = &mut key[..self.algorithm.key_bytes()];
        expand_label(&secret, b"key", key);
        expand_label(&secret, b"iv", &mut self.iv);
        self.key = Key::new(self.algorithm, key).expect("the key length matches the algorithm");
        self.sequence = 0;
    }
}

/// HKDF-Expand-Label of RFC 8446, section 7.1, with SHA-256 and no context.
fn expand_label(secret: &[u8; 32], label: &[u8], out: &mut [u8]) {
    struct Length(usize);
    impl hkdf::KeyType for Length {
        fn len(&self) -> usize {
            self.0
        }
    }
    let length = (out.len() as u16).to_be_bytes();
    let label_length = [6 + label.len() as u8];
    let info: [&[u8]; 5] = [&length, &label_length, b"tls13 ", label, &[0]];
    hkdf::Prk::new_less_safe(hkdf::HKDF_SHA256, secret)
        .expand(&info, Length(out.len()))
        .and_then(|okm| okm.fill(out))
        .expect("the length is within the HKDF output limit");
}

/// Encrypts outgoing records.
pub(super) struct Sealer {
    generation: Generation,
}

impl Sealer {
    pub(super) fn new(keys: &DirectionKeys) -> Result<Self, TlsError> {
        Ok(Self { generation: Generation::new(keys)? })
    }

    /// Seals the `len` bytes at offset [`HEADER_BYTES`] of `record` in place, and returns the record's
    /// length. `record` must have at least `len` + [`OVERHEAD_BYTES`] bytes.
    pub(super) fn seal(&mut self, record: &mut [u8], len: usize) -> usize {
        self.seal_as(APPLICATION_DATA, record, len)
    }

    /// Like [`Self::seal`], but reads the content from elsewhere.
    pub(super) fn seal_from(&mut self, content: &[u8], record: &mut [u8]) -> usize {
        let header = header_for(content.len());
        let (head, body) = record[..content.len() + OVERHEAD_BYTES].split_at_mut(HEADER_BYTES);
        head.copy_from_slice(&header);
        let nonce = self.generation.next_nonce();
        self.generation.key.seal_from(nonce, &header, (content, &[APPLICATION_DATA]), body);
        content.len() + OVERHEAD_BYTES
    }

    /// Seals `len` bytes of a file as consecutive records, and returns their length. One call reads them all into their
    /// records. A mapping would save that copy, but the worker would wait for the disk in each page fault.
    pub(super) fn seal_file(
        &mut self,
        file: &File,
        mut offset_bytes: u64,
        len: usize,
        records: &mut [u8],
    ) -> io::Result<usize> {
        const RECORD_BYTES: usize = MAX_PLAINTEXT_BYTES + OVERHEAD_BYTES;
        let records = &mut records[..len + len.div_ceil(MAX_PLAINTEXT_BYTES) * OVERHEAD_BYTES];
        let content = |record: &[u8]| HEADER_BYTES..HEADER_BYTES + record.len() - OVERHEAD_BYTES;
        let mut slices = Vec::from_iter(records.chunks_mut(RECORD_BYTES).map(|record| {
            let content = content(record);
            IoSliceMut::new(&mut record[content])
        }));
        let mut unread = &mut slices[..];
        while !unread.is_empty() {
            let count = rustix::io::retry_on_intr(|| rustix::io::preadv(file, unread, offset_bytes))?;
            if count == 0 {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            IoSliceMut::advance_slices(&mut unread, count);
            offset_bytes += count as u64;
        }
        Ok(records.chunks_mut(RECORD_BYTES).map(|record| self.seal(record, content(record).len())).sum())
    }

    /// Returns the number of records that may be sealed before the next call of [`Self::rekey_if_due`].
    pub(super) fn records_until_rekey(&self) -> usize {
        (RECORDS_PER_KEY - self.generation.sequence) as usize
    }

    /// Seals an alert into `record`.
    pub(super) fn seal_alert(&mut self, record: &mut [u8], alert: [u8; 2]) -> usize {
        record[HEADER_BYTES..HEADER_BYTES + 2].copy_from_slice(&alert);
        self.seal_as(ALERT, record, 2)
    }

    /// Seals a KeyUpdate if one is due, and returns its length or 0. Call this before every data record,
    /// because the peer enforces the exact limit.
    pub(super) fn rekey_if_due(&mut self, record: &mut [u8]) -> usize {
        if self.generation.sequence < RECORDS_PER_KEY {
            return 0;
        }
        self.seal_key_update(record)
    }

    /// Seals a KeyUpdate into `record` and switches to the next key. Returns the length of the record.
    pub(super) fn seal_key_update(&mut self, record: &mut [u8]) -> usize {
        record[HEADER_BYTES..HEADER_BYTES + KEY_UPDATE.len()].copy_from_slice(&KEY_UPDATE);
        let len = self.seal_as(HANDSHAKE, record, KEY_UPDATE.len());
        self.generation.update();
        len
    }

    fn seal_as(&mut self, kind: u8, record: &mut [u8], len: usize) -> usize {
        let header = header_for(len);
        let body = len + 1 + TAG_BYTES;
        record[..HEADER_BYTES].copy_from_slice(&header);
        record[HEADER_BYTES + len] = kind;
        let nonce = self.generation.next_nonce();
        self.generation.key.seal(nonce, &header, &mut record[HEADER_BYTES..HEADER_BYTES + body]);
        HEADER_BYTES + body
    }
}

/// Returns the header of a record with `len` bytes of content.
fn header_for(len: usize) -> [u8; HEADER_BYTES] {
    let [high, low] = ((len + 1 + TAG_BYTES) as u16).to_be_bytes();
    [APPLICATION_DATA, 3, 3, high, low]
}

/// The content of a decrypted record.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Opened {
    /// This many bytes of application data, at the start of the buffer.
    Data(usize),
    /// A key update, which carries no data.
    KeyUpdate,
    /// A `close_notify` alert.
    Closed,
}

/// Decrypts incoming records.
pub(super) struct Opener {
    generation: Generation,
}

/// Validates a record header and returns the length of the body.
pub(super) fn body_bytes(header: &[u8; HEADER_BYTES]) -> Result<usize, ProtocolError> {
    let [kind, _, _, high, low] = *header;
    let len = usize::from(u16::from_be_bytes([high, low]));
    if kind != APPLICATION_DATA {
        return Err(ProtocolError::Record("outer type is not application data"));
    }
    if !(1 + TAG_BYTES..=MAX_BODY_BYTES).contains(&len) {
        return Err(ProtocolError::Record("length out of range"));
    }
    Ok(len)
}

impl Opener {
    pub(super) fn new(keys: &DirectionKeys) -> Result<Self, TlsError> {
        Ok(Self { generation: Generation::new(keys)? })
    }

    /// Decrypts a record body in place.
    pub(super) fn open(
        &mut self,
        header: &[u8; HEADER_BYTES],
        body: &mut [u8],
    ) -> Result<Opened, ProtocolError> {
        let nonce = self.next_nonce()?;
        let plain = self.generation.key.open(nonce, header, body);
        self.interpret(plain.ok_or(DECRYPTION_FAILED)?)
    }

    /// Decrypts a record body into `plain`, which is as long as the body without its tag.
    pub(super) fn open_into(
        &mut self,
        header: &[u8; HEADER_BYTES],
        body: &[u8],
        plain: &mut [u8],
    ) -> Result<Opened, ProtocolError> {
        let nonce = self.next_nonce()?;
        let plain = self.generation.key.open_into(nonce, header, body, plain);
        self.interpret(plain.ok_or(DECRYPTION_FAILED)?)
    }

    fn next_nonce(&mut self) -> Result<[u8; 12], ProtocolError> {
        if self.generation.sequence > RECORDS_PER_KEY {
            return Err(ProtocolError::Record("record limit exceeded without KeyUpdate"));
        }
        Ok(self.generation.next_nonce())
    }

    /// Splits a decrypted record into its content and its type.
    fn interpret(&mut self, plain: &[u8]) -> Result<Opened, ProtocolError> {
        let Some(last) = plain.iter().rposition(|&byte| byte != 0) else {
            return Err(ProtocolError::Record("missing inner content type"));
        };
        let kind = plain[last];
        let content = &plain[..last];
        match kind {
            APPLICATION_DATA if content.len() <= MAX_PLAINTEXT_BYTES => Ok(Opened::Data(content.len())),
            APPLICATION_DATA => Err(ProtocolError::Record("plaintext too long")),
            HANDSHAKE if content == KEY_UPDATE || content == KEY_UPDATE_REQUESTED => {
                self.generation.update();
                Ok(Opened::KeyUpdate)
            }
            HANDSHAKE => Err(ProtocolError::Record("unexpected handshake message")),
            ALERT => match *content {
                [_, 0] => Ok(Opened::Closed),
                [_, alert] => Err(ProtocolError::Alert(alert)),
                _ => Err(ProtocolError::Record("invalid alert length")),
            },
            _ => Err(ProtocolError::Record("unknown inner content type")),
        }
    }
}

#[cfg(test)]
mod tests {
    use rustls::crypto::cipher::{AeadKey, Iv};

    use super::*;

    fn keys(sequence: u64) -> DirectionKeys {
        let secrets =
            ConnectionTrafficSecrets::Chacha20Poly1305 { key: AeadKey::from([3; 32]), iv: Iv::from([4; 12]) };
        DirectionKeys { sequence, secrets, update_secret: [5; 32] }
    }

    fn sealed(sealer: &mut Sealer, content: &[u8]) -> Vec<u8> {
        let mut record = vec![0; content.len() + OVERHEAD_BYTES];
        record[HEADER_BYTES..HEADER_BYTES + content.len()].copy_from_slice(content);
        assert_eq!(sealer.seal(&mut record, content.len()), record.len());
        record
    }

    fn open(opener: &mut Opener, record: &[u8]) -> Result<(Opened, Vec<u8>), ProtocolError> {
        let header = record.first_chunk().unwrap();
        assert_eq!(body_bytes(header), Ok(record.len() - HEADER_BYTES));
        let mut buffer = record[HEADER_BYTES..].to_vec();
        let opened = opener.open(header, &mut buffer)?;
        let len = if let Opened::Data(len) = opened { len } else { 0 };
        buffer.truncate(len);
        Ok((opened, buffer))
    }

    #[test]
    fn rejects_reordered_and_replayed_records() {
        let mut sealer = Sealer::new(&keys(9)).unwrap();
        let mut opener = Opener::new(&keys(9)).unwrap();
        for len in [1, 15, 16, 17, 1000, MAX_PLAINTEXT_BYTES] {
            let content: Vec<u8> = (0..len).map(|i| i as u8).collect();
            assert_eq!(open(&mut opener, &sealed(&mut sealer, &content)), Ok((Opened::Data(len), content)));
        }
        let first = sealed(&mut sealer, b"first");
        let second = sealed(&mut sealer, b"second");
        assert!(open(&mut opener, &second).is_err());
        let mut opener = Opener::new(&keys(9 + 6)).unwrap();
        assert!(open(&mut opener, &first).is_ok());
        assert!(open(&mut opener, &first).is_err(), "replayed");
    }

    #[test]
    fn both_ways_of_sealing_and_opening_agree() {
        for len in [1, 15, 16, 17, MAX_PLAINTEXT_BYTES] {
            let content: Vec<u8> = (0..len).map(|i| i as u8).collect();
            let mut record = vec![0; len + OVERHEAD_BYTES];
            assert_eq!(Sealer::new(&keys(0)).unwrap().seal_from(&content, &mut record), record.len());
            assert_eq!(record, sealed(&mut Sealer::new(&keys(0)).unwrap(), &content));
            let header = *record.first_chunk().unwrap();
            let mut plain = vec![0; len + 1];
            let opened =
                Opener::new(&keys(0)).unwrap().open_into(&header, &record[HEADER_BYTES..], &mut plain);
            assert_eq!((opened, &plain[..len]), (Ok(Opened::Data(len)), &content[..]));
            record[HEADER_BYTES] ^= 1;
            assert!(
                Opener::new(&keys(0))
                    .unwrap()
                    .open_into(&header, &record[HEADER_BYTES..], &mut plain)
                    .is_err()
            );
        }
    }

    #[test]
    fn detects_tampering_with_any_byte() {
        let record = sealed(&mut Sealer::new(&keys(0)).unwrap(), b"content");
        for at in 0..record.len() {
            let mut bad = record.clone();
            bad[at] ^= 0x40;
            let header = bad.first_chunk().unwrap();
            let opened = Opener::new(&keys(0)).unwrap().open(header, &mut bad[HEADER_BYTES..].to_vec());
            assert!(opened.is_err(), "byte {at}");
        }
    }

    #[test]
    fn rekeys_at_each_record_limit() {
        let mut sealer = Sealer::new(&keys(0)).unwrap();
        let mut opener = Opener::new(&keys(0)).unwrap();
        let mut buffer = [0; 64];
        let mut seen = Vec::new();
        for _ in 0..3 {
            assert_eq!(sealer.rekey_if_due(&mut buffer), 0, "no key update is due");
            sealer.generation.sequence = RECORDS_PER_KEY;
            opener.generation.sequence = RECORDS_PER_KEY;
            let len = sealer.rekey_if_due(&mut buffer);
            assert_eq!(open(&mut opener, &buffer[..len]), Ok((Opened::KeyUpdate, Vec::new())));
            let record = sealed(&mut sealer, b"under the new key");
            assert_eq!(open(&mut opener, &record).unwrap().1, b"under the new key");
            assert!(!seen.contains(&record), "the key did not change");
            seen.push(record);
            // Both sequence numbers restart.
            assert_eq!((sealer.generation.sequence, opener.generation.sequence), (1, 1));
        }
    }

    #[test]
    fn rejects_a_peer_that_does_not_rekey() {
        let mut sealer = Sealer::new(&keys(RECORDS_PER_KEY)).unwrap();
        let mut opener = Opener::new(&keys(RECORDS_PER_KEY)).unwrap();
        assert!(open(&mut opener, &sealed(&mut sealer, b"the last")).is_ok());
        assert_eq!(
            open(&mut opener, &sealed(&mut sealer, b"one too many")),
            Err(ProtocolError::Record("record limit exceeded without KeyUpdate"))
        );
    }

    #[test]
    fn reports_alerts_and_rejects_invalid_records() {
        let mut sealer = Sealer::new(&keys(0)).unwrap();
        let mut opener = Opener::new(&keys(0)).unwrap();
        let mut buffer = [0; 64];
        let len = sealer.seal_alert(&mut buffer, CLOSE_NOTIFY);
        assert_eq!(open(&mut opener, &buffer[..len]).unwrap().0, Opened::Closed);
        let len = sealer.seal_alert(&mut buffer, [2, 80]);
        assert_eq!(open(&mut opener, &buffer[..len]), Err(ProtocolError::Alert(80)));
        for (kind, content) in [(HANDSHAKE, [4, 0]), (0, [0, 0]), (99, [1, 1])] {
            buffer[HEADER_BYTES..HEADER_BYTES + 2].copy_from_slice(&content);
            let len = sealer.seal_as(kind, &mut buffer, 2);
            assert!(
                matches!(open(&mut opener, &buffer[..len]), Err(ProtocolError::Record(_))),
                "type {kind}"
            );
        }
        for header in [[22, 3, 3, 0, 40], [23, 3, 3, 0, 16], [23, 3, 3, 0x41, 1], [0; 5], [0xff; 5]] {
            assert!(body_bytes(&header).is_err(), "{header:?}");
        }
    }
}
