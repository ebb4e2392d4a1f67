//! The input and output types of the planner: limits, descriptions, actions and reports.

use velo_object::{BlobId, NodeId, PieceSet};

use crate::rate_limit::Rates;

/// Identifies one read or hole check. Tags are never reused.
pub type Tag = u64;

/// Bounds of a [`Planner`](crate::Planner). Times are in microseconds.
#[derive(Debug, Clone)]
pub struct Limits {
    /// Maximum number of outstanding reads per source. The actual window starts smaller and follows the
    /// source's rate.
    pub reads_per_source: u32,
    /// A higher maximum for a source in another zone. It applies as far as the round trip needs it.
    pub reads_per_remote_source: u32,
    /// Maximum bytes requested but not yet verified, over all sources. One piece is always allowed.
    pub bytes_in_flight: u64,
    /// Stall timeout. If a source completes no read for this long, its reads are reassigned and it is paused.
    /// This is a safety net: the fabric sees each byte and closes a stalled path sooner.
    pub stall_us: u64,
    /// Time to wait for pieces assigned to another puller before reading them from a seed. It grows
    /// automatically if seeds are slow.
    pub puller_timeout_us: u64,
    /// The latency of reads within the zone from which they count as queued, so that fewer are requested.
    pub queued_us: u64,
    /// Pipeline depth: a source's request window covers this much time at its current rate.
    pub pipeline_us: u64,
    /// Number of threads that write pieces. A fast transfer spreads its reads over up to as many blobs.
    pub writers: usize,
    /// Maximum number of sources.
    pub sources: usize,
    /// Maximum number of blobs.
    pub blobs: usize,
    /// Maximum 8-byte words of have-maps per source. Full and empty maps need none.
    pub map_words_per_source: usize,
    /// Download rate limits.
    pub rates: Rates,
}

impl Default for Limits {
    fn default() -> Self {
        Self {
            reads_per_source: 64,
            reads_per_remote_source: 64,
            bytes_in_flight: 256 << 20,
            stall_us: 10_000_000,
            puller_timeout_us: 500_000,
            queued_us: 500_000,
            pipeline_us: 100_000,
            writers: 1,
            sources: 4096,
            blobs: 1 << 20,
            map_words_per_source: 1 << 20,
            rates: Rates::default(),
        }
    }
}

/// Prior knowledge of a blob when it is added.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Known {
    /// Only its id.
    Nothing,
    /// Its size, from a verified tree or another proof.
    Size(u64),
    /// Its size, and its confirmed outboard is stored. A provisional outboard from an earlier run does not
    /// qualify: discard it and pass [`Known::Nothing`] or [`Known::Size`].
    Outboard(u64),
    /// Its size. The hashes of its pieces become known one by one, through
    /// [`Planner::expect`](crate::Planner::expect).
    Draft(u64),
}

/// A blob to fetch.
#[derive(Debug, Clone)]
pub struct BlobSpec {
    /// The blob's id.
    pub blob: BlobId,
    /// Prior knowledge of its size and outboard.
    pub known: Known,
    /// Verified pieces left by an earlier run. Ignored unless the length matches the known size.
    pub have: Option<PieceSet>,
    /// Higher goes first.
    pub priority: u8,
}

/// Properties of a source.
#[derive(Debug, Clone, Copy, Default)]
pub struct SourceInfo {
    /// 0: same host; 1: same zone; 2 or more: another zone. Only the nearest seeds are used while they
    /// deliver. Pullers divide pieces only with nodes at distance 0 or 1.
    pub distance: u8,
}

/// A source's announced have-map of one blob.
#[derive(Debug, Clone, Default)]
pub struct Have {
    /// The size, if the source knows it. Untrusted.
    pub size_bytes: Option<u64>,
    /// Available pieces, including holes. Has length 0 if the size is unknown.
    pub have: PieceSet,
    /// Pieces that are holes.
    pub holes: PieceSet,
}

/// An instruction to the planner's owner.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Action {
    /// Read the encoded outboard, in as many parts as needed. Verify it against the id, and check that it
    /// states `size_bytes`.
    ReadOutboard {
        /// Identifies this read.
        tag: Tag,
        /// The source.
        node: NodeId,
        /// The blob.
        blob: BlobId,
        /// The blob size that the outboard must state.
        size_bytes: u64,
        /// Encoded length of the outboard.
        bytes: u64,
    },
    /// Read and verify one piece. A blob of at most 1 MiB is a single piece.
    ReadPiece {
        /// Identifies this read.
        tag: Tag,
        /// The source.
        node: NodeId,
        /// The blob.
        blob: BlobId,
        /// Piece index. The piece starts at `index * PIECE_BYTES`.
        index: u64,
        /// Its length in bytes.
        len: u32,
    },
    /// Check by its hash whether a piece is all zeros, without reading it. Also used for the empty blob.
    CheckHole {
        /// Identifies this check.
        tag: Tag,
        /// The blob.
        blob: BlobId,
        /// Piece index.
        index: u64,
        /// Its length in bytes.
        len: u32,
    },
    /// Cancel a read. Later reports for its tag are ignored.
    Cancel {
        /// Identifies the read.
        tag: Tag,
        /// The source.
        node: NodeId,
    },
    /// The last piece has verified under a provisional outboard: confirm it.
    SizeConfirmed {
        /// The blob.
        blob: BlobId,
        /// The proven size.
        size_bytes: u64,
    },
    /// The provisional outboard is wrong, or its sender cannot prove it. Discard it and the data staged under
    /// it.
    OutboardDropped {
        /// The blob.
        blob: BlobId,
    },
    /// All pieces are verified and stored: commit. The blob stays known to the planner until `remove_blob`.
    BlobReady {
        /// The blob.
        blob: BlobId,
    },
    /// The planner has stopped using a source for a blob.
    Drop {
        /// The source.
        node: NodeId,
        /// The blob.
        blob: BlobId,
        /// The reason.
        reason: DropReason,
    },
}

/// The reason for dropping a source of a blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum DropReason {
    /// The source sent many corrupt pieces, or announced a false hole.
    BadPiece,
    /// The source sent an invalid or unprovable outboard, after many corrupt pieces.
    BadOutboard,
    /// The source announced a wrong size, or have-maps that do not match the size.
    WrongSize,
    /// The source announced an unproven size that exceeds this node's limit.
    TooLarge,
    /// The source refuses to serve the blob, or lacks pieces that it announced.
    Refused,
}

/// Instruction for the bytes of a completed read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Arrival {
    /// Verify and store them, then call `handle_verified` or `handle_bad_piece`.
    Check,
    /// The piece is no longer needed. Release the buffer and report nothing.
    Discard,
}

/// Attributes invalid data to a source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Blame {
    /// The responsible node.
    pub node: NodeId,
    /// The blob.
    pub blob: BlobId,
    /// The invalid item.
    pub accusation: Accusation,
}

/// The kind of invalid data that a source sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Accusation {
    /// A piece that does not match its confirmed hash.
    Piece {
        /// Piece index.
        index: u64,
    },
    /// An invalid outboard.
    Outboard,
    /// An announced hole that is not all zeros.
    Hole {
        /// Piece index.
        index: u64,
    },
}

/// The reason why a read returned no data.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Failure {
    /// The source does not have the content.
    NotHere,
    /// The source refuses to serve the content.
    Refused,
    /// The source has reached an upload limit. The read is retried shortly.
    Busy,
    /// The path stopped delivering.
    Stalled,
    /// The path is gone; `remove_source` follows if it was the last.
    PathClosed,
    /// A local problem with buffers, the disk or posting the read. The read is retried, and the source is not
    /// penalised.
    Local,
}

/// Progress of one blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Progress {
    /// The size, if it is proven or comes from an outboard whose root hash matches the blob's id.
    pub size_bytes: Option<u64>,
    /// Number of pieces, or 0 while the size is unknown.
    pub pieces: u64,
    /// Number of verified pieces.
    pub verified: u64,
    /// Reads outstanding for it.
    pub in_flight: u32,
    /// Number of usable sources that have missing pieces. A source does not count if it has sent corrupt
    /// copies of all of them. 0 means that the blob needs a new source.
    pub sources: u32,
    /// Whether the outboard waits for the last piece to prove the size.
    pub provisional: bool,
}

/// Statistics of one source.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SourceStatus {
    /// The node.
    pub node: NodeId,
    /// Its distance.
    pub distance: u8,
    /// Reads outstanding.
    pub in_flight: u32,
    /// Smoothed delivery rate.
    pub bytes_per_s: u64,
    /// Total bytes delivered.
    pub delivered_bytes: u64,
    /// Number of times that the source was blamed for invalid data.
    pub accusations: u32,
}

/// The planner's resource usage, for comparison with its [`Limits`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Usage {
    /// Bytes requested but not yet verified.
    pub bytes_in_flight: u64,
    /// Largest number of outstanding reads at one source.
    pub reads_per_source: u32,
    /// Number of sources.
    pub sources: usize,
    /// Largest number of 8-byte have-map words for one source.
    pub map_words_per_source: usize,
}

/// Cumulative counters of a planner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Counters {
    /// Pieces verified, holes included.
    pub verified: u64,
    /// Verified holes, which were never transferred.
    pub holes: u64,
    /// Pieces whose bytes arrived although they were verified or being verified already.
    pub duplicates: u64,
    /// Bytes of the duplicate pieces.
    pub duplicate_bytes: u64,
    /// Reads retried after a failure, a stall or a corrupt piece.
    pub retries: u64,
    /// Second reads for a piece that was late at its first source.
    pub end_game: u64,
    /// Times that a source was blamed for invalid data.
    pub accusations: u64,
    /// Times that a source was found stalled.
    pub stalls: u64,
    /// Reads that a source deferred because of an upload limit.
    pub deferred: u64,
    /// Pieces read from a seed because their assigned puller did not fetch them in time.
    pub fallback_reads: u64,
}
