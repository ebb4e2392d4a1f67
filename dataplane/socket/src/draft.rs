//! The messages for drafts: blobs that velo-control downloads before their id is known.
//!
//! A connection owns at most one draft, until it closes. Only velod's own user and root may open one, because velod
//! trusts the chaining values of the owner.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ChainingValue, NodeId, PieceSet};

/// Maximum number of chaining values in one list.
pub const MAX_DRAFT_VALUES: usize = 65_536;

/// Pieces with their chaining values.
pub type PieceValues = Vec<(u64, ChainingValue)>;

/// A request about the draft of a connection.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DraftRequest {
    /// Opens or resumes a draft. `Response::Draft`, with a descriptor for reading and writing.
    Open {
        /// Stands for the id, also between nodes.
        key: BlobId,
        /// The size, if it is known. It is more than one piece.
        size_bytes: Option<u64>,
        /// Whether the pieces are kept for a later download.
        is_resumable: bool,
    },
    /// Lists the known values from this piece on. After `Open`, those are the pieces that this node downloaded
    /// earlier. `Response::Values`.
    Values(u64),
    /// `Response::Draft`.
    Update(DraftUpdate),
    /// Makes the complete draft a blob of this size. `Response::Ingested`.
    Commit(u64),
    /// Deletes the pieces. `Response::Done`.
    Discard,
    /// `Response::DirectFile`, or `Response::Done` if all writes go through the page cache.
    DirectFile,
}

/// The changes since the last update.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct DraftUpdate {
    /// The pieces that need space, if they have changed. The ranges do not overlap.
    pub reserve: Vec<Range<u64>>,
    /// The pieces that the owner has written.
    pub written: PieceValues,
    /// The pieces to fetch from peers.
    pub expected: PieceValues,
    /// Further nodes that have the draft.
    pub sources: Vec<NodeId>,
}

/// The state of a draft.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DraftState {
    /// The pieces in the file.
    pub have: PieceSet,
    /// Whether the file belongs to a caller, who could change it.
    pub is_sink: bool,
    /// Whether missing pieces read as zeros.
    pub is_clean: bool,
    /// Whether no source has an expected piece that is missing.
    pub lacks_source: bool,
}
