//! Where a node keeps the content that `velo get` writes.

use velo_object::{Entry, PIECE_BYTES};
use velo_socket::BlobStat;

use super::in_place::is_elsewhere;

/// Where the node has large files afterwards.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// Nowhere.
    Nothing,
    /// In its store. The destination has another copy, or shares extents with the store.
    InStore,
    /// Missing files only at the destination. What the store has stays there.
    Received,
    /// Only at the destination. What the store has as cache moves there.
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

    /// Whether velod is to write a large blob into its file, given what the node has of it.
    pub fn writes_directly(self, stat: Option<&BlobStat>) -> bool {
        self.is_direct()
            && stat.is_none_or(|stat| match stat.complete {
                true => is_elsewhere(stat) || (self == Self::Moved && !stat.pinned),
                // What another transfer has brought into the store is used.
                false => self == Self::Nothing || stat.stored_bytes == 0,
            })
    }
}
