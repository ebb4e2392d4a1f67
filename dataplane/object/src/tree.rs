//! Trees: a directory as one flat, sorted, canonical table that is read straight from a mapping.
//!
//! A directory has exactly one table, so equal directories have equal ids. [`Tree::parse`] rejects
//! non-canonical tables, and entries that would be unsafe to write to disk.
//!
//! Format, version 1, little-endian; `n` entries, `p` packs:
//!
//! | bytes | content |
//! |---|---|
//! | 0..3 | `VTR` |
//! | 3 | the version: `1` (0x31) |
//! | 4..8 | u32: `n`, at most 2^24 |
//! | 8..12 | u32: `p` |
//! | 12..16 | u32: bytes of all names, at most 2^31 |
//! | 16..24 | u64: sum of the sizes of all entries |
//! | 24..32 | zero |
//! | 56 × `n` | the entries, see below |
//! | 4 × (`n` + 1) | u32: where in the names the path of each entry begins; the last is where the names end |
//! | | the names: whole relative paths, end to end, with nothing between |
//! | 0 to 7 | zero, up to a multiple of 8 from the beginning of the table |
//! | 40 × `p` | the packs in order: 32 bytes id, u64 size |
//!
//! An entry:
//!
//! | bytes | content |
//! |---|---|
//! | 0..32 | BLAKE3 hash of the content (a link's content is its target); zero for a directory |
//! | 32..40 | u64: size of the content in bytes, at most 2^46; 1 to 4095 for a link; zero for a directory |
//! | 40..48 | u64: time of the last modification in ns since 1970, zero where it is not kept |
//! | 48..52 | u32: permissions: 0644 or 0755 for a file, 0777 for a link, 0755 for a directory; fewer if bit 8 of the flags is set |
//! | 52..54 | u16: flags: 0 a regular file, 1 a symbolic link, 2 an empty directory; bit 8 (0x100): not everybody may read it |
//! | 54..56 | zero |
//!
//! **Readers.** Bit 8 is set if and only if a file or empty directory is not world-readable ([`Readers`]).
//! Its permissions are then 0640 or 0600 for a file, 0750 or 0700 for an executable or a directory. A parser
//! that predates the bit rejects the tree and reports the entry, so it never makes a private file readable.
//! Trees without such entries keep their encoding.
//!
//! **Order.** Entries are strictly ascending by [`path_order`]: bytewise, with `/` before every other byte.
//! Only *empty* directories are entries. Others are implied by their children, so no entry is below another.
//! The root has no entry.
//!
//! **Paths** are bytes, not text. They are relative, at most 4096 bytes, of components of 1 to 255 bytes,
//! none of them `.` or `..`, without zero bytes ([`check_path`]).
//!
//! **Packs.** Blobs of at most [`PACKED_FILE_BYTES`], including link targets and empty files, are packed in
//! entry order at their first occurrence. Boundaries depend only on ids and sizes (see [`crate::pack`]), so
//! the parser checks the number and sizes of the packs. Entries with equal ids must have equal sizes.

mod build;
mod check;
mod error;
mod lookup;
mod path;

use std::ops::Range;

pub use build::TreeBuilder;
pub use error::TreeError;
pub use lookup::{Lookup, PackLocation};
pub use path::{MAX_COMPONENT_BYTES, MAX_PATH_BYTES, PathError, check_path, is_under, path_order, path_text};

use serde::{Deserialize, Serialize};

use crate::BlobId;
use crate::pack::{Layout, PACKED_FILE_BYTES};

/// Maximum number of entries.
pub const MAX_ENTRIES: u64 = 1 << 24;
/// The longest target of a symbolic link, in bytes (Linux' PATH_MAX without its zero).
pub const MAX_LINK_BYTES: u64 = 4095;
const MAX_NAMES_BYTES: u64 = 1 << 31;
/// Upper bound for the size of a table.
pub const MAX_TABLE_BYTES: u64 = 4 << 30;
const _: () = assert!(
    HEADER_BYTES as u64 + MAX_ENTRIES * (ENTRY_BYTES + 4 + PACK_BYTES) as u64 + MAX_NAMES_BYTES + 16
        <= MAX_TABLE_BYTES
);

const MAGIC: [u8; 3] = *b"VTR";
const VERSION: u8 = b'1';
const HEADER_BYTES: usize = 32;
const ENTRY_BYTES: usize = 56;
const PACK_BYTES: usize = 40;
/// The flag of an entry that not everybody may read.
const RESTRICTED: u16 = 0x100;

/// Byte ranges of the header fields.
mod header {
    use std::ops::Range;
    pub const ENTRIES: Range<usize> = 4..8;
    pub const PACKS: Range<usize> = 8..12;
    pub const NAMES: Range<usize> = 12..16;
    pub const TOTAL: Range<usize> = 16..24;
    pub const ZERO: Range<usize> = 24..32;
}

/// Byte ranges of the entry fields.
mod field {
    use std::ops::Range;
    pub const HASH: Range<usize> = 0..32;
    pub const SIZE: Range<usize> = 32..40;
    pub const MTIME: Range<usize> = 40..48;
    pub const MODE: Range<usize> = 48..52;
    pub const FLAGS: Range<usize> = 52..54;
    pub const PAD: Range<usize> = 54..56;
}

/// The file type of an entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum EntryKind {
    /// A regular file.
    File,
    /// A regular file that may be run.
    Executable,
    /// A symbolic link; its content is its target.
    Symlink,
    /// An empty directory.
    Directory,
}

impl EntryKind {
    /// The permissions that such an entry has.
    pub const fn mode(self) -> u32 {
        match self {
            Self::File => 0o644,
            Self::Executable | Self::Directory => 0o755,
            Self::Symlink => 0o777,
        }
    }

    const fn flags(self) -> u16 {
        match self {
            Self::File | Self::Executable => 0,
            Self::Symlink => 1,
            Self::Directory => 2,
        }
    }

    /// Decodes the kind from a mode and flags.
    const fn of(mode: u32, flags: u16) -> Self {
        match flags & !RESTRICTED {
            0 if mode & 0o100 != 0 => Self::Executable,
            0 => Self::File,
            1 => Self::Symlink,
            _ => Self::Directory,
        }
    }
}

/// The users that may read a file or directory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Default)]
pub enum Readers {
    /// Only its owner.
    Owner,
    /// Its owner and its group.
    Group,
    /// Everybody.
    #[default]
    Everybody,
}

impl Readers {
    /// The permissions that can be given to these readers.
    pub const fn mask(self) -> u32 {
        match self {
            Self::Owner => 0o700,
            Self::Group => 0o750,
            Self::Everybody => 0o777,
        }
    }

    /// Returns the widest class to which `mode` grants all of `bits` (4: read, 1: execute).
    pub const fn of(mode: u32, bits: u32) -> Self {
        if mode & bits << 3 != bits << 3 {
            Self::Owner
        } else if mode & bits != bits {
            Self::Group
        } else {
            Self::Everybody
        }
    }
}

/// One entry of a tree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Entry<'a> {
    /// The path relative to the root. It satisfies [`check_path`].
    pub path: &'a [u8],
    /// The file type.
    pub kind: EntryKind,
    /// The id of the content, or of a link's target. All zeros for a directory.
    pub blob: BlobId,
    /// Bytes of the content.
    pub size_bytes: u64,
    /// Time of its last modification in ns since 1970; 0 where it is not kept.
    pub mtime_ns: u64,
    /// Read access. Always everybody for a link.
    pub readers: Readers,
}

impl Entry<'_> {
    /// Its permissions.
    pub const fn mode(&self) -> u32 {
        self.kind.mode() & self.readers.mask()
    }

    const fn flags(&self) -> u16 {
        let restricted = if matches!(self.readers, Readers::Everybody) { 0 } else { RESTRICTED };
        self.kind.flags() | restricted
    }

    /// Whether the entry is a file or a link.
    pub fn has_content(&self) -> bool {
        self.kind != EntryKind::Directory
    }

    /// Whether the content is in one of the tree's packs.
    pub fn is_packed(&self) -> bool {
        self.has_content() && self.size_bytes <= PACKED_FILE_BYTES
    }
}

/// The id and size of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SizedBlob {
    /// Its id.
    pub blob: BlobId,
    /// Its size.
    pub size_bytes: u64,
}

/// The location of a small blob in a tree's packs.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PackedEntry<'a> {
    /// The first entry with that content.
    pub entry: Entry<'a>,
    /// The index in [`Tree::packs`].
    pub pack: usize,
    /// The offset in that pack.
    pub offset_bytes: u64,
}

/// A validated table. `B` holds its bytes, which must not change: a slice, a vector or a mapping.
#[derive(Clone)]
pub struct Tree<B> {
    bytes: B,
    entries: usize,
    packs: usize,
    offsets_at: usize,
    names_at: usize,
    packs_at: usize,
    total_bytes: u64,
    /// One bit per entry, set for the first occurrence of each blob.
    firsts: Vec<u64>,
}

impl<B: AsRef<[u8]>> Tree<B> {
    /// Validates a table in linear time, using 17 bytes of memory per entry.
    ///
    /// # Errors
    /// [`TreeError`] for everything that [`TreeBuilder`] would not write.
    pub fn parse(bytes: B) -> Result<Self, TreeError> {
        let Tree { bytes: _, entries, packs, offsets_at, names_at, packs_at, total_bytes, firsts } =
            check::parse(bytes.as_ref())?;
        Ok(Self { bytes, entries, packs, offsets_at, names_at, packs_at, total_bytes, firsts })
    }

    /// The table.
    pub fn as_bytes(&self) -> &[u8] {
        self.bytes.as_ref()
    }

    /// Returns the underlying bytes.
    pub fn into_bytes(self) -> B {
        self.bytes
    }

    /// Hashes the table and returns its id.
    pub fn id(&self) -> BlobId {
        BlobId::of(self.as_bytes())
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries
    }

    /// Whether it is the tree of an empty directory.
    pub fn is_empty(&self) -> bool {
        self.entries == 0
    }

    /// Returns the sum of all entry sizes. Holes and duplicates count in full.
    pub fn total_bytes(&self) -> u64 {
        self.total_bytes
    }

    /// Entry `index`, in the order of the tree.
    ///
    /// # Panics
    /// If there is no such entry.
    pub fn entry(&self, index: usize) -> Entry<'_> {
        let record = self.record(index);
        let mode = u32_at(record, field::MODE);
        let flags = u16_at(record, field::FLAGS);
        let kind = EntryKind::of(mode, flags);
        let restricted = flags & RESTRICTED != 0 && kind != EntryKind::Symlink;
        Entry {
            path: self.path(index),
            kind,
            readers: if restricted { Readers::of(mode, 4) } else { Readers::Everybody },
            blob: hash_at(record, field::HASH),
            size_bytes: u64_at(record, field::SIZE),
            mtime_ns: u64_at(record, field::MTIME),
        }
    }

    /// All entries, in the order of the tree.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = Entry<'_>> + DoubleEndedIterator + '_ {
        (0..self.entries).map(|index| self.entry(index))
    }

    /// The entry at `path`. A directory that is not empty has none: see [`Tree::under`].
    pub fn find(&self, path: &[u8]) -> Option<Entry<'_>> {
        self.index_of(path).map(|index| self.entry(index))
    }

    /// Returns the indexes of all entries below the directory `path`. The empty path is the root.
    pub fn under(&self, path: &[u8]) -> Range<usize> {
        if path.is_empty() {
            return 0..self.entries;
        }
        let start = self.partition(|other| path_order(other, path).is_le());
        let end = self.partition(|other| path_order(other, path).is_le() || is_under(other, path));
        start..end
    }

    /// Returns the distinct unpacked blobs in tree order.
    pub fn blobs(&self) -> impl Iterator<Item = SizedBlob> + '_ {
        self.first_occurrences()
            .filter(|entry| !entry.is_packed())
            .map(|entry| SizedBlob { blob: entry.blob, size_bytes: entry.size_bytes })
    }

    /// The packs, in order.
    pub fn packs(&self) -> impl ExactSizeIterator<Item = SizedBlob> + '_ {
        (0..self.packs).map(|index| self.pack(index))
    }

    /// Returns the location of each distinct packed blob in tree order. This needs no pack.
    pub fn packed(&self) -> impl Iterator<Item = PackedEntry<'_>> + '_ {
        let mut layout = Layout::default();
        self.first_occurrences().filter(Entry::is_packed).map(move |entry| {
            let position = layout.append(&entry.blob, entry.size_bytes);
            PackedEntry { entry, pack: position.pack, offset_bytes: position.offset_bytes }
        })
    }

    fn first_occurrences(&self) -> impl Iterator<Item = Entry<'_>> + '_ {
        (0..self.entries)
            .filter(|index| self.firsts[index / 64] >> (index % 64) & 1 == 1)
            .map(|index| self.entry(index))
    }

    fn index_of(&self, path: &[u8]) -> Option<usize> {
        let index = self.partition(|other| path_order(other, path).is_lt());
        (index < self.entries && self.path(index) == path).then_some(index)
    }

    fn pack(&self, index: usize) -> SizedBlob {
        let record = &self.as_bytes()[self.packs_at + index * PACK_BYTES..][..PACK_BYTES];
        SizedBlob { blob: hash_at(record, field::HASH), size_bytes: u64_at(record, field::SIZE) }
    }

    fn record(&self, index: usize) -> &[u8] {
        assert!(index < self.entries, "entry beyond the end of the tree");
        let start = HEADER_BYTES + index * ENTRY_BYTES;
        &self.as_bytes()[start..start + ENTRY_BYTES]
    }

    fn path(&self, index: usize) -> &[u8] {
        let bytes = self.as_bytes();
        let at = |index| {
            let start = self.offsets_at + 4 * index;
            self.names_at + u32_at(bytes, start..start + 4) as usize
        };
        &bytes[at(index)..at(index + 1)]
    }

    /// The first index whose path does not satisfy `before`.
    fn partition(&self, before: impl Fn(&[u8]) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.entries;
        while low < high {
            let middle = low + (high - low) / 2;
            if before(self.path(middle)) { low = middle + 1 } else { high = middle }
        }
        low
    }
}

impl<B: AsRef<[u8]>> std::fmt::Debug for Tree<B> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tree")
            .field("entries", &self.entries)
            .field("packs", &self.packs)
            .field("total_bytes", &self.total_bytes)
            .finish_non_exhaustive()
    }
}

fn u16_at(bytes: &[u8], range: Range<usize>) -> u16 {
    u16::from_le_bytes(bytes[range].try_into().expect("2 bytes"))
}

fn u32_at(bytes: &[u8], range: Range<usize>) -> u32 {
    u32::from_le_bytes(bytes[range].try_into().expect("4 bytes"))
}

fn u64_at(bytes: &[u8], range: Range<usize>) -> u64 {
    u64::from_le_bytes(bytes[range].try_into().expect("8 bytes"))
}

fn hash_at(bytes: &[u8], range: Range<usize>) -> BlobId {
    BlobId::from_bytes(bytes[range].try_into().expect("32 bytes"))
}
