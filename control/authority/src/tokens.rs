//! Stores join tokens and counts their uses.
//!
//! Only a hash of the secret is stored. The secret has at least 16 random bytes, so the hash needs no salt.
//! Each use is written to disk before the certificate is sent. If the response is lost, the same node can
//! retry without consuming another use.

use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_config::Paths;
use velo_object::NodeId;

use super::{AuthorityError, files};

/// Maximum number of valid tokens.
const MAX_TOKENS: usize = 10_000;

#[derive(Debug, Clone, Serialize, Deserialize)]
struct StoredToken {
    hash: String,
    uses_left: u32,
    expires_ms: u64,
    joined: Vec<String>,
}

/// The tokens of an authority, in `authority/tokens.json`.
#[derive(Debug)]
pub struct Tokens {
    path: PathBuf,
    tokens: Mutex<Vec<StoredToken>>,
}

fn hash(secret: &[u8]) -> String {
    hex::encode(blake3::derive_key("velo 2026-11 join token", secret))
}

impl Tokens {
    /// Loads the tokens of a data directory.
    ///
    /// # Errors
    /// [`AuthorityError::Io`], [`AuthorityError::Malformed`].
    pub fn open(files: &Paths) -> Result<Self, AuthorityError> {
        let path = files.authority_tokens();
        let stored = if path.exists() {
            serde_json::from_slice(&files::read(&path)?).map_err(|error| AuthorityError::Malformed {
                what: path.display().to_string(),
                reason: error.to_string(),
            })?
        } else {
            Vec::new()
        };
        Ok(Self { path, tokens: Mutex::new(stored) })
    }

    fn write(&self, stored: &[StoredToken]) -> Result<(), AuthorityError> {
        let text = serde_json::to_vec(stored).expect("plain data");
        if text.len() as u64 > files::MAX_BYTES {
            return Err(AuthorityError::Refused(
                "too many nodes have joined with tokens that are still valid: wait until some expire"
                    .to_owned(),
            ));
        }
        files::replace(&self.path, &text, 0o600)
    }

    /// Stores a new token.
    ///
    /// # Errors
    /// [`AuthorityError::Refused`] if there are too many, or the token would be unusable;
    /// [`AuthorityError::Io`].
    pub fn add(&self, secret: &[u8], uses: u32, expires_ms: u64, now_ms: u64) -> Result<(), AuthorityError> {
        if uses == 0 || expires_ms <= now_ms {
            return Err(AuthorityError::Refused(
                "a token needs at least one use and an expiry time in the future".to_owned(),
            ));
        }
        let mut stored = self.tokens.lock();
        let mut updated: Vec<StoredToken> =
            stored.iter().filter(|token| token.expires_ms > now_ms).cloned().collect();
        if updated.len() >= MAX_TOKENS {
            return Err(AuthorityError::Refused(format!(
                "the limit of {MAX_TOKENS} valid tokens is reached: wait until some expire"
            )));
        }
        updated.push(StoredToken { hash: hash(secret), uses_left: uses, expires_ms, joined: Vec::new() });
        self.write(&updated)?;
        *stored = updated;
        Ok(())
    }

    /// Durably consumes one use for a node.
    ///
    /// # Errors
    /// [`AuthorityError::Refused`] with the reason; [`AuthorityError::Io`].
    pub fn redeem(&self, secret: &[u8], node: NodeId, now_ms: u64) -> Result<(), AuthorityError> {
        let refused = |reason: &str| {
            Err(AuthorityError::Refused(format!(
                "the token {reason}: make another with `velo cluster token`"
            )))
        };
        let (hash, node) = (hash(secret), node.to_hex());
        let mut stored = self.tokens.lock();
        let mut updated = stored.clone();
        // Comparing hashes keeps the timing from revealing a secret.
        let Some(token) = updated.iter_mut().find(|token| token.hash == hash) else {
            return refused("does not belong to this cluster, or it has expired");
        };
        if token.expires_ms <= now_ms {
            return refused("has expired");
        }
        if token.joined.contains(&node) {
            return Ok(());
        }
        if token.uses_left == 0 {
            return refused("has been used up");
        }
        token.uses_left -= 1;
        token.joined.push(node);
        self.write(&updated)?;
        *stored = updated;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses_and_expiry_outlive_a_restart() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = Paths::new(dir.path().to_owned());
        std::fs::create_dir(files.authority_dir()).expect("a folder");
        let [a, b, c] = [1, 2, 3].map(|n| NodeId::from_bytes([n; 32]));
        let tokens = Tokens::open(&files).expect("a missing file loads as empty");
        tokens.add(b"secret of sixteen", 2, 1000, 0).expect("a token");
        assert!(tokens.add(b"other", 0, 1000, 0).is_err() && tokens.add(b"other", 1, 5, 5).is_err());
        tokens.redeem(b"secret of sixteen", a, 10).expect("first use");
        tokens.redeem(b"secret of sixteen", a, 10).expect("the same node again costs nothing");
        let tokens = Tokens::open(&files).expect("from the disk");
        tokens.redeem(b"secret of sixteen", b, 10).expect("second use");
        let tokens = Tokens::open(&files).expect("from the disk");
        assert!(tokens.redeem(b"secret of sixteen", c, 10).is_err(), "used up");
        assert!(tokens.redeem(b"another secret", a, 10).is_err(), "unknown");
        assert!(tokens.redeem(b"secret of sixteen", a, 1000).is_err(), "expired");
        let text = std::fs::read_to_string(files.authority_tokens()).expect("a file");
        assert!(!text.contains("sixteen") && !text.contains(&hex::encode("secret of sixteen")));
    }

    #[test]
    fn concurrent_joins_redeem_a_single_use_once() {
        let dir = tempfile::tempdir().expect("a directory");
        let files = Paths::new(dir.path().to_owned());
        std::fs::create_dir(files.authority_dir()).expect("a folder");
        let tokens = Tokens::open(&files).expect("a missing file loads as empty");
        tokens.add(b"secret", 1, 1000, 0).expect("a token");
        let redeemed = std::thread::scope(|scope| {
            let threads: Vec<_> = (0..8u8)
                .map(|n| {
                    scope.spawn({
                        let tokens = &tokens;
                        move || tokens.redeem(b"secret", NodeId::from_bytes([n; 32]), 10).is_ok()
                    })
                })
                .collect();
            threads.into_iter().map(|thread| thread.join().expect("no panic")).filter(|&ok| ok).count()
        });
        assert_eq!(redeemed, 1);
    }
}
