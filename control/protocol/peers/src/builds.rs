//! The messages of the build cache.
//!
//! An entry is a blob with an *alias*: the hash of the key that a build tool has chosen. The directory lists the members
//! that have an alias, as it does for ids.

use serde::{Deserialize, Serialize};
use velo_object::BlobId;

/// Maximum size of an entry that travels in a response. A job fetches larger ones.
pub const MAX_INLINE_BYTES: u64 = 256 << 10;

/// The hash of an entry's key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Alias(pub [u8; 16]);

impl Alias {
    /// Returns the alias of a key.
    pub fn of(key: &str) -> Self {
        let mut alias = [0; 16];
        blake3::Hasher::new_derive_key("velo build cache key 1")
            .update(key.as_bytes())
            .finalize_xof()
            .fill(&mut alias);
        Self(alias)
    }

    /// Returns its key in the directory.
    pub fn key(self) -> crate::directory::Key {
        let mut id = [0; 32];
        id[..16].copy_from_slice(&self.0);
        crate::directory::Key::of(&BlobId::from_bytes(id))
    }
}

/// A request about one entry.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub enum BuildRequest {
    /// Queries the entry.
    Describe(Alias),
    /// Queries the entry, with its content if that is small.
    Read(Alias),
    /// Removes the entry, unless it has this content.
    Replace(Alias, Option<BlobId>),
}

/// An entry that a member has.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct BuildEntry {
    /// The id of its content.
    pub blob: BlobId,
    /// Its size.
    pub size_bytes: u64,
    /// The content, if it was requested and is small.
    #[serde(with = "serde_bytes")]
    pub content: Option<Vec<u8>>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_alias_of_a_key_never_changes() {
        let expected = blake3::derive_key("velo build cache key 1", b"team/a");
        assert_eq!(Alias::of("team/a").0, expected[..16]);
    }
}
