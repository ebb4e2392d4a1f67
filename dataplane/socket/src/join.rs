//! The join token, and the messages between a joining node and the cluster's authority.
//!
//! The node connects to the authority's velod with the protocol `velo-join/1`. Before it sends anything, it
//! checks the presented cluster certificate against the hash in the token. It then sends one [`JoinRequest`],
//! and receives a [`Joined`] or an error.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::Member;

/// Version of the messages.
pub const JOIN_VERSION: u32 = 1;
/// Maximum size of a request or response.
pub const MAX_JOIN_BYTES: usize = 64 << 10;
/// The file in `identity/` that holds [`Joined::members`] (postcard), the node's first contacts.
pub const SEEDS_FILE: &str = "seeds";

const PREFIX: &str = "velo1.";

/// A join token. Its text is `velo1.` followed by, in hexadecimal: the cluster (32 bytes), the secret (16),
/// the expiry (u64, little-endian), and the first 4 bytes of their BLAKE3 hash as a checksum.
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    /// The cluster: BLAKE3 of the SubjectPublicKeyInfo of its authority.
    pub cluster: [u8; 32],
    /// The secret that the authority checks.
    pub secret: [u8; 16],
    /// Expiry time, in seconds since the Unix epoch.
    pub expires_s: u64,
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Token(of cluster {}, until {})", &hex::encode(self.cluster)[..12], self.expires_s)
    }
}

impl fmt::Display for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let body = [&self.cluster[..], &self.secret, &self.expires_s.to_le_bytes()].concat();
        write!(f, "{PREFIX}{}{}", hex::encode(&body), hex::encode(checksum(&body)))
    }
}

/// A malformed token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the token is incomplete or mistyped: copy all of it from the output of `velo cluster token`, starting at `velo1.`"
)]
pub struct TokenError;

impl FromStr for Token {
    type Err = TokenError;
    fn from_str(text: &str) -> Result<Self, TokenError> {
        let digits = text.trim_start_matches('\u{feff}').trim().strip_prefix(PREFIX).ok_or(TokenError)?;
        let bytes = hex::decode(digits).map_err(|_| TokenError)?;
        let (body, expected_checksum) = bytes.split_at_checked(56).ok_or(TokenError)?;
        if expected_checksum != checksum(body) {
            return Err(TokenError);
        }
        Ok(Self {
            cluster: body[..32].try_into().map_err(|_| TokenError)?,
            secret: body[32..48].try_into().map_err(|_| TokenError)?,
            expires_s: u64::from_le_bytes(body[48..].try_into().map_err(|_| TokenError)?),
        })
    }
}

fn checksum(body: &[u8]) -> [u8; 4] {
    let hash = blake3::hash(body);
    hash.as_bytes()[..4].try_into().expect("4 of 32 bytes")
}

/// The request of a joining node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct JoinRequest {
    /// [`JOIN_VERSION`].
    pub version: u32,
    /// From the token.
    pub secret: [u8; 16],
    /// Certificate signing request (PKCS#10, DER) for the joining node's ed25519 key.
    pub request: Vec<u8>,
}

/// The response to a successful [`JoinRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Joined {
    /// The node's certificate, in DER.
    pub certificate: Vec<u8>,
    /// The authority's certificate, in DER.
    pub authority: Vec<u8>,
    /// The members to contact first.
    pub members: Vec<Member>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_round_trips_and_typos_are_detected() {
        let token = Token { cluster: [7; 32], secret: [9; 16], expires_s: 1_800_000_000 };
        let text = token.to_string();
        assert_eq!(text.parse::<Token>(), Ok(token.clone()));
        assert_eq!(format!(" {text}\n").parse::<Token>(), Ok(token.clone()));
        assert!(!format!("{token:?}").contains(&hex::encode(token.secret)));
        for index in 0..text.len() {
            let mut changed = text.clone().into_bytes();
            changed[index] = if changed[index] == b'0' { b'1' } else { b'0' };
            let changed = String::from_utf8(changed).expect("ASCII");
            assert!(changed.parse::<Token>().is_err(), "{changed}");
            assert!(text[..index].parse::<Token>().is_err());
        }
        assert!("".parse::<Token>().is_err() && "velo1.é".parse::<Token>().is_err());
    }
}
