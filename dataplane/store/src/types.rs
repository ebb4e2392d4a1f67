//! The options, results and statistics of the public API.

use std::fs::File;
use std::num::NonZeroU64;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use velo_files::mapped::MappedRange;
use velo_object::{BlobId, PieceSet};

use crate::open_files::OpenFile;

/// The failures that an acknowledged blob survives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Durability {
    /// A crash of the machine: every commit is flushed before it is acknowledged.
    #[default]
    Fsync,
    /// A crash of the process only. After a crash of the machine everything is hashed again at the next
    /// start.
    Process,
}

/// Options for opening a store.
#[derive(Debug, Clone)]
pub struct StoreOptions {
    /// The store's directory. It is created if missing.
    pub dir: PathBuf,
    /// Up to [`crate::MAX_DIRS`] directories for new content, one per disk. Each is created if its parent
    /// exists. If the list is empty, `dir` is used. Content in `dir` stays available in either case.
    pub content_dirs: Vec<PathBuf>,
    /// Maximum disk usage. `None` means that only the disks limit it.
    pub capacity_bytes: Option<u64>,
    /// Percentage of each disk that cache leaves free.
    pub min_free_percent: u8,
    /// The memory tier.
    pub memory: Option<MemoryOptions>,
    /// The durability of commits.
    pub durability: Durability,
    /// When large transfers bypass the page cache.
    pub direct_io: velo_files::DirectIo,
    /// Number of threads for hashing and copying. 0 means one per core.
    pub threads: usize,
    /// Whether packs may be thin. If not, thin packs are expanded when the store opens.
    pub share_packs: bool,
    /// Called before each commit of a thin pack.
    pub format_marker: Option<Arc<dyn FormatMarker>>,
}

/// Keeps releases that would misread the store from opening it.
pub trait FormatMarker: std::fmt::Debug + Send + Sync {
    /// Records durably that the store has thin packs.
    ///
    /// # Errors
    /// Any I/O error. The pack then keeps its form.
    fn mark_thin_packs(&self) -> std::io::Result<()>;
}

impl StoreOptions {
    /// Returns the defaults: no capacity limit, flushed commits, all cores.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            content_dirs: Vec::new(),
            capacity_bytes: None,
            min_free_percent: 0,
            memory: None,
            durability: Durability::Fsync,
            direct_io: velo_files::DirectIo::Never,
            threads: 0,
            share_packs: true,
            format_marker: None,
        }
    }
}

/// Options of the memory tier.
#[derive(Debug, Clone)]
pub struct MemoryOptions {
    /// Its directory, on tmpfs. It is created if its parent exists.
    pub dir: PathBuf,
    /// Its size. With 0, the directory of an earlier run is deleted.
    pub capacity_bytes: u64,
    /// Time after which cache is written to a disk. Its first readers then do not compete with that.
    pub write_delay: Duration,
}

impl MemoryOptions {
    /// Returns the options with the default delay.
    pub fn new(dir: PathBuf, capacity_bytes: u64) -> Self {
        Self { dir, capacity_bytes, write_delay: Duration::from_secs(30) }
    }
}

/// The state of the memory tier.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct MemoryUsage {
    /// Its size, or 0 if it is off.
    pub capacity_bytes: u64,
    /// Complete files, reservations, and deleted files that are still mapped.
    pub used_bytes: u64,
    /// The complete files that no disk has yet.
    pub unwritten_bytes: u64,
    /// The reason if it cannot use its whole size, with the remedy.
    pub problem: Option<String>,
}

/// The pace of the background scrub.
#[derive(Debug, Clone, Copy)]
pub struct ScrubOptions {
    /// The highest read rate.
    pub rate_bytes_per_s: NonZeroU64,
    /// The time from the start of one pass to the start of the next.
    pub interval: Duration,
}

/// A file outside the store that holds a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Location {
    /// Its absolute path.
    pub path: PathBuf,
    /// Whether it can be read now.
    pub available: bool,
}

/// The result of recovery when a store is opened.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Recovery {
    /// Whether the previous process shut down cleanly.
    pub clean: bool,
    /// Whether the index was rebuilt from the files.
    pub rebuilt: bool,
    /// Whether everything was hashed again (the machine crashed, and commits were not flushed).
    pub rehashed: bool,
    /// Number of loose blobs and packs.
    pub files: u64,
    /// Number of resumable transfers.
    pub resumable: u64,
    /// Number of deleted files of uncommitted puts.
    pub orphans: u64,
    /// Files that were quarantined.
    pub damaged: Vec<BlobId>,
}

/// Content that is in the store now.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Ingested {
    /// Its id.
    pub blob: BlobId,
    /// Its size.
    pub size_bytes: u64,
    /// Whether the store had it already.
    pub known: bool,
}

/// The kind of a received blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum StageKind {
    /// A plain blob.
    Blob,
    /// A pack: its contents are hashed and indexed when it is committed.
    Pack,
    /// A blob under a key, because its id is not known yet. See [`Draft`](crate::Draft).
    Draft,
}

/// The part of a blob to read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum BlobPart {
    /// Its bytes.
    Blob,
    /// Its encoded outboard.
    Outboard,
}

/// The source of served bytes.
#[derive(Debug, Clone)]
pub enum ServedContent {
    /// In a file, from this offset on.
    File {
        /// The file; open for reading.
        file: Arc<File>,
        /// Start of the range in the file.
        offset_bytes: u64,
    },
    /// In memory; exactly the range.
    Bytes(Arc<[u8]>),
    /// In the memory tier; exactly the range.
    Mapped(MappedRange),
}

/// A range to send to a peer.
#[derive(Debug, Clone)]
pub struct ServedRange {
    /// The source of the bytes.
    pub content: ServedContent,
    /// The length, clamped to the end of the blob.
    pub len_bytes: u64,
    /// Protects the file from eviction.
    pub lease: Lease,
    /// Whether the file is outside the store, so that its owner may change it during the read.
    pub foreign: bool,
    /// Whether the blob is still arriving.
    pub is_partial: bool,
}

/// Protects a file from eviction until it is dropped.
#[derive(Debug, Clone, Default)]
pub struct Lease(#[expect(dead_code, reason = "held, never read")] pub(crate) Option<Arc<OpenFile>>);

/// A blob as a read-only file.
#[derive(Debug)]
pub struct BlobFile {
    /// Opened for reading only: it may be handed to another process.
    pub file: File,
    /// Start of the blob in the file, which may be a pack.
    pub offset_bytes: u64,
    /// The blob's size.
    pub size_bytes: u64,
    /// If false, only ranges that [`crate::Store::wait`] has confirmed may be read.
    pub complete: bool,
    /// Protects the blob from eviction. The open file stays readable without it.
    pub lease: Lease,
}

/// The available pieces of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AvailablePieces {
    /// The blob's size. For a partial blob, the size that its outboard claims.
    pub size_bytes: u64,
    /// Available pieces, including holes.
    pub have: PieceSet,
    /// Pieces that are known to be holes.
    pub holes: PieceSet,
}

/// The status of a blob.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BlobStat {
    /// Its size.
    pub size_bytes: u64,
    /// Whether all pieces are available.
    pub complete: bool,
    /// Available pieces, including holes.
    pub have: PieceSet,
    /// Whether a pin keeps it.
    pub pinned: bool,
    /// Disk usage in the store. 0 for a file outside it.
    pub stored_bytes: u64,
}

/// The result of a removal.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RemovalStats {
    /// Files removed: blobs, packs, tables.
    pub blobs: u64,
    /// Bytes freed on disk.
    pub bytes: u64,
    /// Files that were kept because they are pinned or held.
    pub kept: u64,
}

/// A damaged file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Damage {
    /// The blob or pack; it is in quarantine now.
    pub blob: BlobId,
    /// Indexes of the damaged pieces. Empty if they are unknown, as for a missing or truncated file.
    pub pieces: Vec<u64>,
    /// Number of blobs that were lost with a pack.
    pub contents: u64,
    /// Whether the file was pinned, and should be fetched again.
    pub pinned: bool,
}

/// The progress or result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Verification {
    /// Files hashed: blobs and packs.
    pub blobs: u64,
    /// Bytes hashed.
    pub bytes: u64,
    /// Total bytes to hash.
    pub total_bytes: u64,
    /// Damage found so far.
    pub damaged: Vec<Damage>,
}

/// The state of a directory for content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DiskUsage {
    /// The directory.
    pub dir: PathBuf,
    /// Disk usage of complete blobs and packs.
    pub used_bytes: u64,
    /// Free space of the file system.
    pub free_bytes: u64,
    /// The reason if the disk is out of use.
    pub failure: Option<String>,
    /// A recent write error. New content goes to other disks meanwhile, if it fits there.
    pub refusal: Option<String>,
}

/// Space usage and object counts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// The configured limit, if any.
    pub capacity_bytes: Option<u64>,
    /// Disk usage of complete blobs and packs.
    pub used_bytes: u64,
    /// The pinned part of `used_bytes`.
    pub pinned_bytes: u64,
    /// Space reserved by running transfers and puts.
    pub staged_bytes: u64,
    /// Free space of the disks for new content.
    pub disk_free_bytes: u64,
    /// Complete blobs in files of their own.
    pub blobs: u64,
    /// The number of `blobs` that are in files outside the store.
    pub in_place: u64,
    /// Packs.
    pub packs: u64,
    /// Blobs in packs.
    pub packed: u64,
    /// Partial blobs.
    pub partial: u64,
    /// Referenced blobs without an available location.
    pub unavailable: u64,
    /// The end of the last complete pass of the scrub in seconds since 1970, or 0.
    pub scrub_completed_s: u64,
    /// Pinned roots that have lost content.
    pub incomplete_pins: u64,
}

/// Monotonic counters since the store was opened.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Counters {
    /// Bytes ingested by puts.
    pub ingested_bytes: u64,
    /// Pieces received and written, including holes.
    pub received_pieces: u64,
    /// Pieces that were received more than once.
    pub duplicate_pieces: u64,
    /// Blobs and packs committed.
    pub committed: u64,
    /// Blobs and packs evicted.
    pub evicted: u64,
    /// Bytes evicted.
    pub evicted_bytes: u64,
    /// Files quarantined.
    pub quarantined: u64,
    /// Blobs and packs that were on a disk when it failed.
    pub lost: u64,
    /// Operations that failed for lack of space.
    pub full: u64,
    /// Bytes hashed again because timestamps did not prove that a file was unchanged.
    pub rechecked_bytes: u64,
    /// Bytes hashed by the background scrub.
    pub scrub_bytes: u64,
    /// Damaged files that the scrub found.
    pub scrub_damaged: u64,
    /// Completed scrub passes.
    pub scrub_passes: u64,
    /// Bytes of received packs that were copied from local files instead of fetched.
    pub reused_bytes: u64,
    /// Bytes of new packs that take no space, because other packs have them.
    pub shared_bytes: u64,
    /// Bytes of received pieces that were not received in their final place.
    pub copied_bytes: u64,
    /// Time in which a received piece excluded other writes to its file, summed over all files.
    pub write_lock_us: u64,
    /// Time for which commits, pins and evictions held the store's change lock.
    pub change_lock_us: u64,
}
