//! References to Git LFS files in updates and snapshots.

use std::fmt;

use serde::{Deserialize, Serialize};
use velo_object::SizedBlob;

/// The id of a Git LFS file: its SHA-256.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct LfsOid(pub [u8; 32]);

impl fmt::Display for LfsOid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&hex::encode(self.0))
    }
}

impl fmt::Debug for LfsOid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl LfsOid {
    /// Parses 64 lowercase hexadecimal digits.
    pub fn parse(text: &str) -> Option<Self> {
        let mut bytes = [0; 32];
        let lower = !text.bytes().any(|byte| byte.is_ascii_uppercase());
        (lower && hex::decode_to_slice(text, &mut bytes).is_ok()).then_some(Self(bytes))
    }
}

/// A Git LFS file, and the blob with its content.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LfsFile {
    /// The LFS id.
    pub oid: LfsOid,
    /// The blob.
    pub content: SizedBlob,
}

/// The content of a pointer file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct LfsPointer {
    /// The LFS id.
    pub oid: LfsOid,
    /// The size of the file.
    pub size_bytes: u64,
}
