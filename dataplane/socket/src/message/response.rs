//! The responses of velod's local socket. The module of the requests describes their encoding.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, NodeId, ObjectId, PieceSet};

use crate::{
    AwaitedBlob, DraftState, Error, JobId, JobStatus, Location, OwnedRoot, PieceValues, PutId, Root, Status,
    StoredFile,
};
#[cfg(doc)]
use crate::{DraftRequest, JobState, PROTOCOL_VERSION, Request};

/// A response of velod.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Response {
    /// To [`Request::Hello`].
    Hello {
        /// velod's [`PROTOCOL_VERSION`].
        version: u32,
        /// Its node.
        node: NodeId,
        /// Its process id.
        pid: u32,
    },
    /// Success without a value.
    Done,
    /// Failure.
    Error(Error),
    /// To [`Request::Stat`].
    Stats(Vec<Option<BlobStat>>),
    /// To [`Request::List`].
    List(Vec<(BlobId, BlobStat)>),
    /// To [`Request::Resolve`].
    Ids(Vec<BlobId>),
    /// To [`Request::PutBegin`].
    Put(PutId),
    /// To the requests that ingest.
    Ingested(Vec<Ingested>),
    /// To [`Request::PutPacks`].
    Packs(Vec<Ingested>),
    /// To [`Request::Open`], with the descriptor attached.
    Opened {
        /// Offset of the blob in the file.
        offset_bytes: u64,
        /// Its size.
        size_bytes: u64,
        /// Whether the blob is complete and verified.
        complete: bool,
    },
    /// To [`Request::Pull`].
    Job(JobId),
    /// To [`Request::Watch`]; the last has a state that is not [`JobState::Running`].
    Progress(JobStatus),
    /// To [`Request::Jobs`].
    Jobs(Vec<JobStatus>),
    /// To [`Request::Pins`] and [`Request::PolicyPins`].
    Pins(Vec<ObjectId>),
    /// To [`Request::Remove`] and [`Request::Evict`].
    Removed {
        /// Blobs removed.
        blobs: u64,
        /// Bytes freed.
        bytes: u64,
        /// Blobs kept because other roots reference them.
        kept: u64,
    },
    /// To [`Request::Verify`], several times.
    Verifying {
        /// Blobs hashed.
        blobs: u64,
        /// Bytes hashed.
        bytes: u64,
        /// Total bytes to hash.
        total_bytes: u64,
        /// Damaged blobs found since the previous response.
        damaged: Vec<BlobId>,
        /// Whether this is the final response.
        last: bool,
    },
    /// To [`Request::Status`].
    Status(Box<Status>),
    /// To [`Request::Call`].
    Reply(#[serde(with = "serde_bytes")] Vec<u8>),
    /// A call from another node, after [`Request::Serve`].
    Incoming {
        /// The call id to pass to [`Request::Respond`].
        call: u64,
        /// The sender.
        from: Caller,
        /// The encoded request.
        #[serde(with = "serde_bytes")]
        payload: Vec<u8>,
    },
    /// To [`Request::MetadataGet`].
    MetadataValue(#[serde(with = "serde_bytes")] Option<Vec<u8>>),
    /// To [`Request::MetadataScan`].
    MetadataEntries(#[serde(with = "crate::bulk::pairs")] Vec<(Vec<u8>, Vec<u8>)>),
    /// To [`Request::Locations`].
    Locations(Vec<Location>),
    /// To [`Request::Identify`].
    Node(NodeId),
    /// To [`DraftRequest::Open`] and [`DraftRequest::Update`].
    Draft(DraftState),
    /// To [`DraftRequest::Values`].
    Values(PieceValues),
    /// To [`Request::Roots`]. It is empty after the last page.
    Roots(Vec<Root>),
    /// To [`Request::Locate`].
    Files(Vec<Option<StoredFile>>),
    /// To the requests for owners. A listing is empty after its last page.
    Owned(Vec<OwnedRoot>),
    /// A draft's descriptor for direct I/O.
    DirectFile {
        /// Whether to use it always, and not only while the page cache is too slow.
        is_forced: bool,
    },
    /// To [`Request::Awaited`]. The number counts all pieces that velod has received since its start.
    Awaited(u64, Vec<AwaitedBlob>),
    /// To [`Request::CountContent`].
    Counts(Vec<u64>),
}

/// The sender of a call.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Caller {
    /// A member, by its certificate.
    Member(NodeId),
    /// An unauthenticated peer, which may only request to join.
    Unauthenticated(SocketAddr),
}

/// An ingested blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ingested {
    /// Its id.
    pub blob: BlobId,
    /// Its size.
    pub size_bytes: u64,
}

/// The local state of a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlobStat {
    /// Its size, if known.
    pub size_bytes: Option<u64>,
    /// Whether the blob is complete.
    pub complete: bool,
    /// Verified local pieces, including holes.
    pub have: PieceSet,
    /// Whether the blob is pinned.
    pub pinned: bool,
    /// Disk usage in bytes.
    pub stored_bytes: u64,
}
