//! Chooses where the node keeps the content that `velo get` writes.

use velo_object::{BlobId, Entry, PIECE_BYTES};
use velo_socket::{BlobStat, Client};

/// The location of the node's copy of each large file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Keep {
    /// The node keeps no copy.
    Nothing,
    /// In its store. The destination has another copy, or shares extents with the store.
    InStore,
    /// Newly received files are kept in place. Stored copies remain.
    Received,
    /// Like `Received`, and the files that the command's import has added leave the store.
    Imported,
    /// All files are kept in place, and cached copies leave the store, except the last copy of a name.
    Moved,
}

impl Keep {
    /// Whether velod writes large files into the destination itself.
    pub fn is_direct(self) -> bool {
        self != Self::InStore
    }

    /// Whether files at the destination become the node's copies.
    pub fn is_in_place(self) -> bool {
        matches!(self, Self::Received | Self::Imported | Self::Moved)
    }

    /// Whether an entry is large enough to bypass the store.
    pub fn is_large(self, entry: &Entry<'_>) -> bool {
        entry.has_content() && !entry.is_packed() && (self == Self::Nothing || entry.size_bytes > PIECE_BYTES)
    }

    /// Returns whether a large blob goes to a sink.
    pub fn writes_directly(self, velod: &mut Client, blob: BlobId) -> anyhow::Result<bool> {
        Ok(self.is_direct()
            && match velod.stat_one(blob)? {
                None => true,
                // Resume a partial blob in the store, if it can be completed there.
                Some(stat) if !stat.complete => {
                    self == Self::Nothing
                        || stat.stored_bytes == 0
                        || stat.size_bytes > Some(velod.status()?.room_bytes())
                }
                Some(stat) if is_in_place(&stat) => true,
                Some(stat) => {
                    !stat.pinned
                        && (self == Self::Moved || self == Self::Imported && velod.has_added(blob)?)
                }
            })
    }
}

/// Returns whether the node has a blob only in a file outside its store.
pub fn is_in_place(stat: &BlobStat) -> bool {
    stat.complete && stat.stored_bytes == 0 && stat.size_bytes != Some(0)
}
