//! Authenticated encryption for Xet tokens and URLs, which only this node can create and read.
//!
//! The node keeps no state for Xet clients, so their downloads survive its restart.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use serde::Serialize;
use serde::de::DeserializeOwned;

/// The key for one kind of sealed value.
pub(super) struct AeadKey(LessSafeKey);

impl AeadKey {
    pub(super) fn new(secret: &[u8; 32]) -> Self {
        Self(LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, secret).expect("32 bytes")))
    }

    /// Encrypts a value into URL-safe text.
    ///
    /// # Errors
    /// The system has no randomness.
    pub(super) fn encrypt(&self, value: &impl Serialize) -> Result<String, getrandom::Error> {
        let mut nonce = [0; NONCE_LEN];
        getrandom::fill(&mut nonce)?;
        let mut text = postcard::to_vec(value).unwrap_or_default();
        let nonce_used = Nonce::assume_unique_for_key(nonce);
        if self.0.seal_in_place_append_tag(nonce_used, Aad::empty(), &mut text).is_err() {
            text.clear();
        }
        Ok(URL_SAFE_NO_PAD.encode([&nonce[..], &text].concat()))
    }

    /// Decrypts a value. Returns `None` unless it was sealed with this key.
    pub(super) fn decrypt<T: DeserializeOwned>(&self, text: &str) -> Option<T> {
        let mut bytes = URL_SAFE_NO_PAD.decode(text).ok()?;
        let (nonce, sealed) = bytes.split_at_mut_checked(NONCE_LEN)?;
        let nonce = Nonce::try_assume_unique_for_key(nonce).ok()?;
        postcard::from_bytes(self.0.open_in_place(nonce, Aad::empty(), sealed).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use velo_authority::testing::signer;

    use super::*;

    #[test]
    fn decryption_requires_the_same_node_and_purpose() {
        let own = signer();
        let other = signer();
        let seal = AeadKey::new(&own.derive_secret("a"));
        let text = seal.encrypt(&(7u8, "token")).expect("randomness");
        assert_eq!(seal.decrypt::<(u8, String)>(&text), Some((7, "token".to_owned())));
        assert!(!text.contains(['/', '+', '=']));
        for wrong_key in [AeadKey::new(&own.derive_secret("b")), AeadKey::new(&other.derive_secret("a"))] {
            assert_eq!(wrong_key.decrypt::<(u8, String)>(&text), None);
        }
        for wrong in ["", "x", "////", &text[1..], &text[..text.len() - 2]] {
            assert_eq!(seal.decrypt::<(u8, String)>(wrong), None, "{wrong}");
        }
    }
}
