//! The messages about journals.

use serde::{Deserialize, Serialize};
use velo_object::tree::MAX_PATH_BYTES;
use velo_object::{BlobId, Failure, SizedBlob};

use super::record::{Record, Timestamp};
use super::reservations::Reservation;
use crate::refs::RefName;

/// Maximum number of records in one message. The largest records then take 2.7 MiB.
pub const MAX_BATCH_RECORDS: usize = 128;
/// Maximum number of blobs in one message.
pub const MAX_BATCH_BLOBS: usize = 4096;

/// A request about journals.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum UploadRequest {
    /// Delivers new records. [`UploadResponse::Done`] once they are stored.
    Push(Vec<Record>),
    /// Reports that the callee may have missed pushes of the caller. [`UploadResponse::Done`].
    CatchUp,
    /// Starts anti-entropy with the caller's digest. [`UploadResponse::Buckets`].
    Compare(u128),
    /// Requests the records of one bucket. [`UploadResponse::Records`].
    Fetch {
        /// The lowest hash.
        from: u128,
        /// The fingerprints of the caller's records.
        known: Vec<u64>,
    },
    /// Reserves a write. [`UploadResponse::Reserved`].
    Reserve(Reservation),
    /// Requests a publication. [`UploadResponse::Published`].
    Publish {
        /// The name.
        name: RefName,
        /// The digest of the caller's journal in its first request, and `None` while it polls.
        digest: Option<u128>,
        /// Time since the first response. A publication that began earlier may lack the caller's records.
        waited_ms: u64,
    },
    /// Queries which of these blobs a mount or a transfer uses. [`UploadResponse::Held`].
    Held(Vec<BlobId>),
    /// Has the callee fetch an object from the caller, and pin it. The caller repeats it until [`UploadResponse::Copied`]
    /// is true. Since 0.16.0.
    Copy(SizedBlob),
    /// Like [`Self::Copy`], but the callee becomes the writer of these objects, unless they have changed.
    Adopt(Vec<Record>),
}

/// The response to an [`UploadRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum UploadResponse {
    /// Success.
    Done,
    /// The hash of each bucket. Empty if the digests are equal.
    Buckets(Vec<u64>),
    /// A page of records, and the lowest hash of the next page.
    Records(Vec<Record>, Option<u128>),
    /// Success, or the timestamp of a conflicting write.
    Reserved(Result<(), Timestamp>),
    /// The version of the name or an error message. `None` while the publication runs.
    Published(Option<Result<u64, Failure>>),
    /// The blobs that are in use.
    Held(Vec<BlobId>),
    /// Whether the object is complete and pinned.
    Copied(bool),
}

impl UploadRequest {
    /// Returns whether the request is within the size limits.
    pub fn within_limits(&self) -> bool {
        match self {
            Self::Push(records) | Self::Adopt(records) => records.len() <= MAX_BATCH_RECORDS,
            Self::Fetch { known, .. } => known.len() <= 1 << 18,
            Self::Reserve(reservation) => reservation.key.len() <= MAX_PATH_BYTES + 2,
            Self::Held(blobs) => blobs.len() <= MAX_BATCH_BLOBS,
            Self::CatchUp | Self::Compare(_) | Self::Publish { .. } | Self::Copy(_) => true,
        }
    }
}
