//! The AEADs of data streams and packets, each from the library that is fastest on this processor.
//!
//! `aws-lc-rs` uses VAES only with AVX-512. On processors that have VAES without it, such as Zen 3, the AES-GCM of `ring`
//! takes half the time. That outweighs a copy, which `ring` needs because it works only in place.

use ::ring::aead as ring_aead;
use aws_lc_rs::aead as aws;

/// The length of the tag of each algorithm.
pub const TAG_BYTES: usize = 16;

const WITHIN_LIMIT: &str = "a record or a datagram is within the AEAD input limit";

/// An AEAD.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Algorithm {
    /// AES-128-GCM.
    Aes128Gcm,
    /// AES-256-GCM.
    Aes256Gcm,
    /// ChaCha20-Poly1305 (RFC 8439).
    ChaCha20Poly1305,
}

impl Algorithm {
    /// Returns the length of a key.
    pub fn key_bytes(self) -> usize {
        if self == Self::Aes128Gcm { 16 } else { 32 }
    }
}

/// Returns the IV XORed with a big-endian sequence number, as in TLS 1.3 (RFC 8446, 5.3).
pub(crate) fn nonce(mut iv: [u8; 12], number: u64) -> [u8; 12] {
    for (byte, number) in iv[4..].iter_mut().zip(number.to_be_bytes()) {
        *byte ^= number;
    }
    iv
}

fn has_vaes_without_avx512() -> bool {
    #[cfg(target_arch = "x86_64")]
    return is_x86_feature_detected!("vaes")
        && is_x86_feature_detected!("vpclmulqdq")
        && !is_x86_feature_detected!("avx512f");
    #[cfg(not(target_arch = "x86_64"))]
    false
}

/// A key. The caller must not use a nonce twice.
#[derive(Debug)]
pub struct Key(Library);

#[derive(Debug)]
enum Library {
    AwsLc(aws::LessSafeKey),
    Ring(Box<ring_aead::LessSafeKey>),
}

impl Key {
    /// Returns `None` if the key has the wrong length.
    pub fn new(algorithm: Algorithm, key: &[u8]) -> Option<Self> {
        Self::of_library(algorithm, key, has_vaes_without_avx512())
    }

    fn of_library(algorithm: Algorithm, key: &[u8], prefers_ring: bool) -> Option<Self> {
        let (of_aws, of_ring) = match algorithm {
            Algorithm::Aes128Gcm => (&aws::AES_128_GCM, Some(&ring_aead::AES_128_GCM)),
            Algorithm::Aes256Gcm => (&aws::AES_256_GCM, Some(&ring_aead::AES_256_GCM)),
            Algorithm::ChaCha20Poly1305 => (&aws::CHACHA20_POLY1305, None),
        };
        Some(Self(match of_ring.filter(|_| prefers_ring) {
            Some(algorithm) => {
                let key = ring_aead::UnboundKey::new(algorithm, key).ok()?;
                Library::Ring(Box::new(ring_aead::LessSafeKey::new(key)))
            }
            None => Library::AwsLc(aws::LessSafeKey::new(aws::UnboundKey::new(of_aws, key).ok()?)),
        }))
    }

    /// Encrypts all but the last [`TAG_BYTES`] of `message` in place, and writes the tag there.
    pub fn seal(&self, nonce: [u8; 12], associated: &[u8], message: &mut [u8]) {
        let (text, tag) = message.split_at_mut(message.len() - TAG_BYTES);
        match &self.0 {
            Library::AwsLc(key) => {
                let nonce = aws::Nonce::assume_unique_for_key(nonce);
                let sealed = key.seal_in_place_separate_tag(nonce, aws::Aad::from(associated), text);
                tag.copy_from_slice(sealed.expect(WITHIN_LIMIT).as_ref());
            }
            Library::Ring(key) => {
                let nonce = ring_aead::Nonce::assume_unique_for_key(nonce);
                let sealed = key.seal_in_place_separate_tag(nonce, ring_aead::Aad::from(associated), text);
                tag.copy_from_slice(sealed.expect(WITHIN_LIMIT).as_ref());
            }
        }
    }

    /// Like [`Self::seal`], for a plaintext that consists of `content` and `trailer`, and lies elsewhere.
    pub(crate) fn seal_from(
        &self,
        nonce: [u8; 12],
        associated: &[u8],
        (content, trailer): (&[u8], &[u8]),
        message: &mut [u8],
    ) {
        let (text, rest) = message.split_at_mut(content.len());
        match &self.0 {
            Library::AwsLc(key) => {
                let nonce = aws::Nonce::assume_unique_for_key(nonce);
                key.seal_out_of_place_scatter(
                    nonce,
                    aws::Aad::from(associated),
                    content,
                    text,
                    trailer,
                    rest,
                )
                .expect("the message has the length of its plaintext and tag");
            }
            Library::Ring(_) => {
                text.copy_from_slice(content);
                rest[..trailer.len()].copy_from_slice(trailer);
                self.seal(nonce, associated, message);
            }
        }
    }

    /// Decrypts a message in place, and returns its plaintext. After a failure its bytes are unspecified.
    pub(crate) fn open<'a>(
        &self,
        nonce: [u8; 12],
        associated: &[u8],
        message: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let plain = match &self.0 {
            Library::AwsLc(key) => {
                let nonce = aws::Nonce::assume_unique_for_key(nonce);
                key.open_in_place(nonce, aws::Aad::from(associated), message).ok()?
            }
            Library::Ring(key) => {
                let nonce = ring_aead::Nonce::assume_unique_for_key(nonce);
                key.open_in_place(nonce, ring_aead::Aad::from(associated), message).ok()?
            }
        };
        Some(plain)
    }

    /// Like [`Self::open`], into `plain`, which is as long as the message without its tag.
    pub(crate) fn open_into<'a>(
        &self,
        nonce: [u8; 12],
        associated: &[u8],
        message: &[u8],
        plain: &'a mut [u8],
    ) -> Option<&'a [u8]> {
        let (text, tag) =
            message.split_last_chunk::<TAG_BYTES>().filter(|(text, _)| text.len() == plain.len())?;
        match &self.0 {
            Library::AwsLc(key) => {
                let nonce = aws::Nonce::assume_unique_for_key(nonce);
                key.open_separate_gather(nonce, aws::Aad::from(associated), text, tag, plain).ok()?;
            }
            Library::Ring(key) => {
                plain.copy_from_slice(text);
                let nonce = ring_aead::Nonce::assume_unique_for_key(nonce);
                key.open_in_place_separate_tag(
                    nonce,
                    ring_aead::Aad::from(associated),
                    (*tag).into(),
                    plain,
                    0..,
                )
                .ok()?;
            }
        }
        Some(plain)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_libraries_give_the_same_messages_and_reject_changed_ones() {
        for algorithm in [Algorithm::Aes128Gcm, Algorithm::Aes256Gcm, Algorithm::ChaCha20Poly1305] {
            let key =
                |is_ring| Key::of_library(algorithm, &[7; 32][..algorithm.key_bytes()], is_ring).unwrap();
            let keys = [key(false), key(true)];
            for len in [1, 15, 16, 17, 1400, 16385] {
                let plain = Vec::from_iter((0..len).map(|at| (at % 251) as u8));
                let mut expected = [&plain[..], &[0; TAG_BYTES]].concat();
                keys[0].seal([1; 12], b"head", &mut expected);
                for key in &keys {
                    let mut message = vec![0; expected.len()];
                    key.seal_from([1; 12], b"head", plain.split_at(len - 1), &mut message);
                    assert_eq!(message, expected);
                    assert_eq!(
                        key.open_into([1; 12], b"head", &message, &mut vec![0; len]),
                        Some(&plain[..])
                    );
                    assert_eq!(key.open_into([1; 12], b"head", &message, &mut vec![0; len + 1]), None);
                    assert_eq!(key.open_into([2; 12], b"head", &message, &mut vec![0; len]), None);
                    assert_eq!(key.open([1; 12], b"tail", &mut message.clone()), None);
                    assert_eq!(key.open([1; 12], b"head", &mut message), Some(&plain[..]));
                }
            }
        }
    }
}
