//! Errors of parsing and building trees.

use super::path::{PathError, path_text};
use super::{MAX_ENTRIES, MAX_LINK_BYTES, MAX_TABLE_BYTES};
use crate::BlobId;

/// An invalid table or entry. Paths are escaped by [`path_text`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TreeError {
    /// The magic is wrong, or the header is truncated.
    #[error("not a tree table")]
    Magic,
    /// More bytes than the table of a tree may have.
    #[error("it has {0} bytes, more than the table of a tree may have ({MAX_TABLE_BYTES})")]
    TooLarge(u64),
    /// A tree of a version that this program does not know.
    #[error("a tree of version {:?}; this program reads version '1': upgrade it", char::from(*.0))]
    Version(u8),
    /// Bytes that must be zero are not.
    #[error("the table has reserved bytes that are not zero, at offset {0}")]
    Padding(u64),
    /// More entries than a tree may have.
    #[error("the tree has {0} entries; {MAX_ENTRIES} is the limit: split the directory")]
    TooManyEntries(u64),
    /// The paths exceed 2 GiB in total.
    #[error("the names of the tree take {0} bytes; 2 GiB is the limit: split the directory")]
    TooManyNames(u64),
    /// The length does not match the header.
    #[error("the tree table has {found} bytes, but its header declares {expected}")]
    Length {
        /// The length according to the header.
        expected: u64,
        /// Bytes given.
        found: u64,
    },
    /// The name offsets do not ascend from 0 to the end of the names.
    #[error("the name of entry {0} has a wrong offset")]
    NameOffset(usize),
    /// An invalid path.
    #[error("the path `{path}` is not allowed in a tree: {reason}")]
    Path {
        /// The path (its beginning, if it is long).
        path: String,
        /// The violated rule.
        reason: PathError,
    },
    /// The entries are not in order.
    #[error("`{path}` is out of order in the tree: it follows `{before}`")]
    Order {
        /// The path.
        path: String,
        /// The one before it.
        before: String,
    },
    /// The same path twice.
    #[error("`{0}` appears in the tree twice")]
    Duplicate(String),
    /// An entry is below a file, a link or an empty directory.
    #[error("`{path}` is under `{parent}`, which is not a directory with entries")]
    Parent {
        /// The path.
        path: String,
        /// The entry above it.
        parent: String,
    },
    /// Flags that this version does not know.
    #[error("`{path}` has the flags {flags:#06x}, which this program does not know: upgrade it")]
    Flags {
        /// The path.
        path: String,
        /// The flags.
        flags: u16,
    },
    /// A mode that is not one of the normalised ones.
    #[error(
        "`{path}` has the mode {mode:#o}; files have 0644 or 0755 (or fewer, with a flag), links 0777, directories 0755"
    )]
    Mode {
        /// The path.
        path: String,
        /// The mode.
        mode: u32,
    },
    /// The padding of an entry is not zero.
    #[error("the entry of `{0}` has padding that is not zero")]
    EntryPadding(String),
    /// More bytes than a blob may have.
    #[error("`{path}` has {size_bytes} bytes, which is more than a blob may have")]
    Size {
        /// The path.
        path: String,
        /// The stated size.
        size_bytes: u64,
    },
    /// A link whose target is empty or too long.
    #[error("the link `{path}` has a target of {size_bytes} bytes; 1 to {MAX_LINK_BYTES} are possible")]
    LinkTarget {
        /// The path.
        path: String,
        /// Bytes of the target.
        size_bytes: u64,
    },
    /// A directory with a content.
    #[error("the directory `{0}` has a size or a hash, which must be zero")]
    DirectoryContent(String),
    /// The same content with two sizes.
    #[error("`{path}` states {size_bytes} bytes for {blob}, which has another size elsewhere in the tree")]
    SizeConflict {
        /// The path.
        path: String,
        /// The content.
        blob: BlobId,
        /// The size stated here.
        size_bytes: u64,
    },
    /// The total in the header is not the sum of the sizes, or the sum is too large.
    #[error("the tree states {stated} bytes in total, which is not the sum of its sizes")]
    Total {
        /// The total in the header.
        stated: u64,
    },
    /// The number of packs does not match the entries.
    #[error("the small blobs of the tree need {expected} packs, but it lists {found}")]
    PackCount {
        /// The number computed from the entries.
        expected: u64,
        /// The number in the table.
        found: u64,
    },
    /// The size of a pack does not match the entries.
    #[error("pack {index} of the tree should have {expected} bytes, but the table declares {found}")]
    PackSize {
        /// The index of the pack.
        index: usize,
        /// The size computed from the entries.
        expected: u64,
        /// The size in the table.
        found: u64,
    },
    /// The same pack twice.
    #[error("{0} appears in the tree's list of packs twice")]
    PackTwice(BlobId),
}

impl TreeError {
    pub(super) fn path(path: &[u8], reason: PathError) -> Self {
        Self::Path { path: path_text(&path[..path.len().min(super::MAX_PATH_BYTES)]), reason }
    }
}
