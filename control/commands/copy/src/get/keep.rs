//! Chooses where the node keeps the content that `velo get` writes.

use velo_object::{Entry, PIECE_BYTES};
use velo_socket::BlobStat;

/// The location of the node's copy of each large file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// The node keeps no copy.
    Nothing,
    /// In its store. The destination has another copy, or shares extents with the store.
    InStore,
    /// Newly received files are kept in place. Stored copies remain.
    Received,
    /// All files are kept in place, and cached copies leave the store.
    Moved,
}

impl Keep {
    /// Whether velod writes large files into the destination itself.
    pub fn is_direct(self) -> bool {
        self != Self::InStore
    }

    /// Whether files at the destination become the node's copies.
    pub fn is_in_place(self) -> bool {
        matches!(self, Self::Received | Self::Moved)
    }

    /// Whether an entry is large enough to bypass the store.
    pub fn is_large(self, entry: &Entry<'_>) -> bool {
        entry.has_content() && !entry.is_packed() && (self == Self::Nothing || entry.size_bytes > PIECE_BYTES)
    }

    /// Returns whether a large blob with this local state goes to a sink.
    pub fn writes_directly(self, stat: Option<&BlobStat>) -> bool {
        self.is_direct()
            && stat.is_none_or(|stat| match stat.complete {
                true => is_in_place(stat) || (self == Self::Moved && !stat.pinned),
                // Resume a partial blob in the store.
                false => self == Self::Nothing || stat.stored_bytes == 0,
            })
    }
}

/// Returns whether the node has a blob only in a file outside its store.
pub fn is_in_place(stat: &BlobStat) -> bool {
    stat.complete && stat.stored_bytes == 0 && stat.size_bytes != Some(0)
}
