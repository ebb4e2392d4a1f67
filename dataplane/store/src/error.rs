//! Errors of the store. Messages name the id or path and, where possible, a remedy.

use std::io;
use std::path::{Path, PathBuf};

use velo_files::disk::remedy;
use velo_object::pack::PackError;
use velo_object::{BlobId, ObjectId, OutboardError, TreeError};
use velo_object::{plural, size};

/// The failure of a store operation.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum StoreError {
    /// Another process has locked the directory.
    #[error("{} is in use by process {pid}: stop that one, or choose another data directory", dir.display())]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// The pid from the lock file, or `?` if it is unreadable.
        pid: String,
    },
    /// The store was closed.
    #[error("the store is closed")]
    Closed,
    /// The store does not have the blob.
    #[error("{0} is not here")]
    NotFound(BlobId),
    /// The range has not been received and verified, or is out of bounds.
    #[error("bytes {start}..{end} of {blob} are not here")]
    RangeUnavailable {
        /// The blob.
        blob: BlobId,
        /// Start of the range.
        start: u64,
        /// End of the range, exclusive.
        end: u64,
    },
    /// A wait reached its deadline.
    #[error("bytes {start}..{end} of {blob} did not arrive in time")]
    TimedOut {
        /// The blob.
        blob: BlobId,
        /// Start of the range.
        start: u64,
        /// End of the range, exclusive.
        end: u64,
    },
    /// The disk or the configured capacity is full, and eviction cannot free enough.
    #[error(
        "no room for {} in the node's store: {} are used, with {} pinned and {} arriving; the capacity is {}, the disk has {} free{}: \
         remove or unpin something that `velo du` lists, or raise `store.capacity` if the disk has room",
        size::bytes(*needed_bytes), size::bytes(*used_bytes), size::bytes(*pinned_bytes), size::bytes(*staged_bytes),
        size::bytes(*capacity_bytes), size::bytes(*disk_free_bytes),
        if *lacks_inodes { " but no inodes" } else { " and needs 4 MiB for metadata" }
    )]
    Full {
        /// Bytes requested.
        needed_bytes: u64,
        /// Bytes in the store.
        used_bytes: u64,
        /// Bytes that pins keep.
        pinned_bytes: u64,
        /// Bytes that running transfers and puts have reserved.
        staged_bytes: u64,
        /// The capacity in bytes; the size of the disk where none is set.
        capacity_bytes: u64,
        /// Bytes that the disk has free.
        disk_free_bytes: u64,
        /// Whether a disk has no free inode.
        lacks_inodes: bool,
    },
    /// A file changed while it was read.
    #[error(
        "the file changed while it was read ({before_bytes} bytes before, {after_bytes} after): put it again"
    )]
    SourceChanged {
        /// Its size when reading began.
        before_bytes: u64,
        /// Its size afterwards.
        after_bytes: u64,
    },
    /// Only regular files can be ingested this way.
    #[error("only a regular file can be put")]
    NotAFile,
    /// The content does not match its id.
    #[error("the content is {found}, not {expected}")]
    Mismatch {
        /// The expected id.
        expected: BlobId,
        /// The hash of the content.
        found: BlobId,
    },
    /// A root cannot be committed because some of its blobs are missing.
    #[error("{root} names {} that {} not here, the first is {first}: put them first", plural::count(*count, "blob"), plural::agree(*count, "is", "are"))]
    Missing {
        /// The root.
        root: ObjectId,
        /// The first missing blob.
        first: BlobId,
        /// Number of missing blobs.
        count: u64,
    },
    /// A blob of more than one piece cannot be staged without its outboard.
    #[error("{0} has more than one piece: its outboard is needed first")]
    NoOutboard(BlobId),
    /// A transfer of this blob with a different, proven size is in progress.
    #[error("{blob} is being received with {present_bytes} bytes, not {requested_bytes}")]
    SizeConflict {
        /// The blob.
        blob: BlobId,
        /// The size of the existing transfer.
        present_bytes: u64,
        /// The requested size.
        requested_bytes: u64,
    },
    /// The piece belongs to another blob, or has the wrong index or length.
    #[error("piece {index} does not belong to the transfer of {blob}")]
    ForeignPiece {
        /// The blob of the transfer.
        blob: BlobId,
        /// The index of the piece.
        index: u64,
    },
    /// The transfer still has missing pieces.
    #[error("{blob} is still missing {}", plural::count(*missing, "piece"))]
    Incomplete {
        /// The blob.
        blob: BlobId,
        /// Number of missing pieces.
        missing: u64,
    },
    /// A read that has claimed the place of a piece has not ended yet.
    #[error("piece {index} of {blob} is still being received")]
    PieceBusy {
        /// The blob.
        blob: BlobId,
        /// The piece.
        index: u64,
    },
    /// The transfer was abandoned or committed.
    #[error("the transfer of {0} has ended")]
    Ended(BlobId),
    /// A transfer of this blob to another destination is in progress.
    #[error("{0} is in use: try again when its transfer has ended")]
    InUse(BlobId),
    /// A policy needs a copy here.
    #[error("{0} stays here because a policy needs this copy: `velo replicate rm {0}` removes the policy")]
    PinnedByPolicy(ObjectId),
    /// The blob is too large for a pack.
    #[error("a blob of {0} bytes is too large for a pack")]
    NotSmall(u64),
    /// A compare-and-swap in the metadata database found another value.
    #[error("the entry in `{table}` was changed concurrently: read it again")]
    Conflict {
        /// The table.
        table: String,
    },
    /// A table name or key has an invalid length.
    #[error("a metadata table name must have 1 to 64 bytes, and at most {max_bytes} together with its key")]
    InvalidKey {
        /// Maximum combined length in bytes.
        max_bytes: usize,
    },
    /// The blob is not a valid pack.
    #[error("{pack} is not a pack: {error}")]
    Pack {
        /// The blob.
        pack: BlobId,
        /// The cause.
        error: PackError,
    },
    /// The blob is not the table of a tree.
    #[error("{tree} is not a tree: {error}")]
    Tree {
        /// The blob.
        tree: BlobId,
        /// The cause.
        error: TreeError,
    },
    /// The outboard does not fit the blob.
    #[error("outboard of {blob}: {error}")]
    Outboard {
        /// The blob.
        blob: BlobId,
        /// The cause.
        error: OutboardError,
    },
    /// A stored file does not match its id. [`crate::Store::verify`] quarantines it.
    #[error("{0} is damaged on this disk: run `velo verify`")]
    Damaged(BlobId),
    /// The file system failed.
    #[error("{}: {error}{}", path.display(), remedy(error))]
    Io {
        /// The path, or a description of the file.
        path: PathBuf,
        /// The cause.
        error: io::Error,
    },
    /// The disk lost written data. The store discarded it, because a second flush would falsely succeed.
    #[error(
        "{}: the disk lost what was written ({error}); nothing of it was kept: try again, and check the disk if the error recurs", path.display()
    )]
    LostWrite {
        /// The file or folder that was flushed.
        path: PathBuf,
        /// The error of the flush.
        error: io::Error,
    },
    /// A content disk has failed. The store continues with the remaining disks.
    #[error("the disk of {} has failed ({reason}): try again, and the node uses its other disks", dir.display())]
    DiskFailed {
        /// The directory on it.
        dir: PathBuf,
        /// The cause.
        reason: String,
    },
    /// A directory for content was on a file system that is missing now.
    #[error("nothing is mounted at {} any more; mount the disk, or make {} an empty directory to use the file system that is there", mount_point.display(), dir.display())]
    NotMounted {
        /// The former mount point.
        mount_point: PathBuf,
        /// The directory.
        dir: PathBuf,
    },
    /// A content directory belongs to another store. The path is that of its `owner` file.
    #[error("another node keeps its content there; give each node its own directories, or delete {} to take this one over as cache", .0.display())]
    ForeignDisk(PathBuf),
    /// All disks for content have failed.
    #[error(
        "all disks of `store.dirs` have failed: `velo status` says why; repair or replace one, and restart the node"
    )]
    NoDisk,
    /// There are too many directories for content.
    #[error("a store has at most {} directories for content", crate::MAX_DIRS)]
    TooManyDirs,
    /// A pack of a put could not be written, so small blobs of this put are missing.
    #[error("a pack of this put could not be written: begin the put again")]
    PutBroken,
    /// LMDB failed.
    #[error("database {name}: {error}{}", if let heed::Error::Io(error) = error { remedy(error) } else { "" })]
    Database {
        /// `index` or `book`.
        name: &'static str,
        /// The cause.
        error: heed::Error,
    },
}

impl StoreError {
    /// Whether the store ran out of space.
    pub fn is_full(&self) -> bool {
        matches!(self, Self::Full { .. })
    }

    /// Whether written data was lost, so that a retry must write it again.
    pub(crate) fn is_lost_write(&self) -> bool {
        matches!(self, Self::LostWrite { .. })
    }
}

/// Adds a path to an I/O error.
pub(crate) trait At<T> {
    fn at(self, path: impl AsRef<Path>) -> Result<T, StoreError>;
}

impl<T, E: Into<io::Error>> At<T> for Result<T, E> {
    fn at(self, path: impl AsRef<Path>) -> Result<T, StoreError> {
        self.map_err(|error| StoreError::Io { path: path.as_ref().to_owned(), error: error.into() })
    }
}
