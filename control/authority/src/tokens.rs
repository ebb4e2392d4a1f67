//! Stores join tokens and counts their uses.
//!
//! Only a hash of the secret is stored. The secret has at least 16 random bytes, so the hash needs no salt.
//! Each use is written to disk before the certificate is sent. If the response is lost, the same node can
//! retry without consuming another use.
//!
//! The maker of a large token gives other holders of the authority a share of its uses. It writes the division to disk
//! before it sends a share, and a recipient accepts one share of a token only. So a lost message never adds a use.

use std::collections::HashSet;
use std::path::PathBuf;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use velo_config::Paths;
use velo_object::NodeId;
use velo_peers::authority::TokenShare;

use super::{AuthorityError, files};

/// Maximum number of valid tokens.
const MAX_TOKENS: usize = 10_000;
/// A token with at most this many uses left is not divided, because a holder that is down takes its share with it.
const MAX_UNDIVIDED_USES: u32 = 20;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredToken {
    hash: String,
    uses_left: u32,
    expires_ms: u64,
    joined: Vec<String>,
    /// Whether another holder has made the token.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    is_share: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    given: Vec<GivenShare>,
}

impl StoredToken {
    fn new(hash: String, uses_left: u32, expires_ms: u64, is_share: bool) -> Self {
        Self { hash, uses_left, expires_ms, joined: Vec::new(), is_share, given: Vec::new() }
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct GivenShare {
    holder: String,
    uses: u32,
    is_confirmed: bool,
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
        updated.push(StoredToken::new(hash(secret), uses, expires_ms, false));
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
        let hash = hash(secret);
        let node = node.to_hex();
        let mut stored = self.tokens.lock();
        let mut updated = stored.clone();
        // Comparing hashes keeps the timing from revealing a secret.
        let Some(token) = updated.iter_mut().find(|token| token.hash == hash) else {
            return refused("has expired, or is unknown to the holders of the authority that run");
        };
        if token.expires_ms <= now_ms {
            return refused("has expired");
        }
        if token.joined.contains(&node) {
            return Ok(());
        }
        if token.uses_left == 0 {
            let is_divided = token.is_share || !token.given.is_empty();
            return refused(if is_divided {
                "has been used up at the holders that run"
            } else {
                "has been used up"
            });
        }
        token.uses_left -= 1;
        token.joined.push(node);
        self.write(&updated)?;
        *stored = updated;
        Ok(())
    }

    /// Returns the uses of a token that this holder has, or `None` if it does not know the token.
    pub fn uses_left(&self, secret: &[u8]) -> Option<u32> {
        let hash = hash(secret);
        self.tokens.lock().iter().find(|token| token.hash == hash).map(|token| token.uses_left)
    }

    /// Applies a change, and writes the tokens if they differ.
    fn update(&self, change: impl FnOnce(&mut Vec<StoredToken>)) -> Result<(), AuthorityError> {
        let mut stored = self.tokens.lock();
        let mut updated = stored.clone();
        change(&mut updated);
        if updated != *stored {
            self.write(&updated)?;
            *stored = updated;
        }
        Ok(())
    }

    /// Sets equal shares of this holder's large tokens aside for those of `holders` that have none.
    ///
    /// # Errors
    /// [`AuthorityError::Io`].
    pub fn divide(&self, holders: &[NodeId], now_ms: u64) -> Result<(), AuthorityError> {
        self.update(|tokens| {
            for token in tokens.iter_mut().filter(|token| !token.is_share && token.expires_ms > now_ms) {
                let is_new = |holder: &String| token.given.iter().all(|share| share.holder != *holder);
                let new: Vec<String> = holders.iter().map(NodeId::to_hex).filter(is_new).collect();
                let uses = token.uses_left / (new.len() as u32 + 1);
                if token.uses_left > MAX_UNDIVIDED_USES {
                    token.uses_left -= uses * new.len() as u32;
                    token.given.extend(new.into_iter().map(|holder| GivenShare {
                        holder,
                        uses,
                        is_confirmed: false,
                    }));
                }
            }
        })
    }

    /// Returns the shares that a holder may not have received.
    pub fn unconfirmed(&self, holder: NodeId, now_ms: u64) -> Vec<TokenShare> {
        let holder = holder.to_hex();
        let tokens = self.tokens.lock();
        let share = |token: &StoredToken| {
            let given = token.given.iter().find(|share| share.holder == holder && !share.is_confirmed)?;
            Some(TokenShare { hash: token.hash.clone(), uses: given.uses, expires_ms: token.expires_ms })
        };
        tokens.iter().filter(|token| token.expires_ms > now_ms).filter_map(share).collect()
    }

    /// Records that a holder has stored these shares.
    ///
    /// # Errors
    /// [`AuthorityError::Io`].
    pub fn confirm(&self, holder: NodeId, shares: &[TokenShare]) -> Result<(), AuthorityError> {
        let holder = holder.to_hex();
        let hashes = shares.iter().map(|share| &share.hash).collect::<HashSet<_>>();
        self.update(|tokens| {
            let given = tokens
                .iter_mut()
                .filter(|token| hashes.contains(&token.hash))
                .flat_map(|token| &mut token.given);
            given.filter(|share| share.holder == holder).for_each(|share| share.is_confirmed = true);
        })
    }

    /// Stores the shares of the tokens that this holder does not know.
    ///
    /// # Errors
    /// [`AuthorityError::Refused`] if the file would be too large; [`AuthorityError::Io`].
    pub fn accept(&self, shares: &[TokenShare], now_ms: u64) -> Result<(), AuthorityError> {
        self.update(|tokens| {
            let mut known: HashSet<String> = tokens.iter().map(|token| token.hash.clone()).collect();
            let new = shares.iter().filter(|share| known.insert(share.hash.clone()));
            tokens.extend(
                new.map(|share| StoredToken::new(share.hash.clone(), share.uses, share.expires_ms, true)),
            );
            tokens.retain(|token| token.expires_ms > now_ms);
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shares_add_up_to_the_uses_although_they_are_sent_twice() {
        let dirs = [(); 3].map(|()| tempfile::tempdir().expect("a directory"));
        let holders = dirs.each_ref().map(|dir| {
            let files = Paths::new(dir.path().to_owned());
            std::fs::create_dir(files.authority_dir()).expect("a folder");
            Tokens::open(&files).expect("no tokens")
        });
        let ids = [0, 1, 2].map(|n| NodeId::from_bytes([n; 32]));
        holders[0].add(b"large", 50, 1000, 0).expect("a token");
        holders[0].add(b"small", MAX_UNDIVIDED_USES, 1000, 0).expect("a token");
        let mut admitted = 0;
        for round in 0..3 {
            holders[0].divide(&ids[1..=(round + 1).min(2)], 0).expect("divided");
            for number in [1, 2] {
                holders[number].accept(&holders[0].unconfirmed(ids[number], 0), 0).expect("stored");
                holders[number].divide(&ids, 0).expect("a share is not divided");
                while holders[number].redeem(b"large", NodeId::from_bytes([admitted; 32]), 0).is_ok() {
                    admitted += 1;
                }
            }
        }
        assert_eq!((admitted, holders[0].uses_left(b"large")), (25 + 12, Some(13)));
        assert_eq!(holders[1].uses_left(b"small"), None);
        holders[0].confirm(ids[1], &holders[0].unconfirmed(ids[1], 0)).expect("stored");
        assert_eq!([1, 2].map(|number| holders[0].unconfirmed(ids[number], 0).len()), [0, 1]);
    }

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
