//! The [`Fabric`] trait, and the types that all fabrics share: reads, completions, refusals and served
//! content.

use std::any::Any;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use velo_files::mapped::MappedRange;
use velo_object::{BlobId, NodeId};

use crate::counters::counters;
use crate::loading::Readiness;
use crate::pool::Buffer;
use crate::ring::Waker;

/// Identifies a path. The caller that adds the path chooses an id that is unique within the fabric.
pub type PathId = u64;

/// The representation of a blob that a read requests.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ReadKind {
    /// The content.
    Blob,
    /// The encoded outboard.
    Outboard,
    /// The content, as one LZ4 block or plain. Only earlier releases request it, and the response is always plain.
    Compressed,
    /// The content, coded if that is worthwhile. A response that is shorter than the request is a coded piece
    /// of `velo_simd`.
    CodedFast,
    /// Like [`Self::CodedFast`], on a link that leaves time for slower codecs.
    CodedDense,
}

impl ReadKind {
    /// Returns whether the response may be coded.
    pub const fn permits_coding(self) -> bool {
        matches!(self, Self::CodedFast | Self::CodedDense)
    }

    /// Returns the wire encoding, which all fabrics share.
    pub(crate) const fn to_wire(self) -> u8 {
        match self {
            Self::Blob => 0,
            Self::Outboard => 1,
            Self::Compressed => 2,
            Self::CodedFast => 3,
            Self::CodedDense => 4,
        }
    }

    /// Decodes the wire encoding.
    pub(crate) const fn from_wire(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::Blob),
            1 => Some(Self::Outboard),
            2 => Some(Self::Compressed),
            3 => Some(Self::CodedFast),
            4 => Some(Self::CodedDense),
            _ => None,
        }
    }
}

/// A read of a remote range into a local buffer.
#[derive(Debug)]
pub struct Read {
    /// Identifies the read in its [`Completion`]. Must be unique among the outstanding reads of a path.
    pub tag: u64,
    /// The blob.
    pub blob: BlobId,
    /// The representation to read: content, outboard or compressed content.
    pub read_kind: ReadKind,
    /// Start of the range.
    pub offset_bytes: u64,
    /// Length of the range: 1 to [`crate::pool::BUFFER_BYTES`]. The result is shorter if the data ends
    /// earlier.
    pub len: u32,
    /// The destination buffer.
    pub buffer: Buffer,
}

/// An event that [`Fabric::poll`] reports.
#[derive(Debug)]
pub enum Completion {
    /// A read has completed. Reported exactly once for every read that [`Fabric::post_read`] accepted.
    Read {
        /// The path it was posted on.
        path: PathId,
        /// The tag of the read.
        tag: u64,
        /// The buffer of the read. On success it is truncated to the received bytes.
        buffer: Buffer,
        /// The number of bytes received.
        result: Result<u32, ReadError>,
    },
    /// The path was validated: it has carried traffic in both directions. Reported at most once, and never by
    /// `tcp`.
    PathValidated {
        /// The path.
        path: PathId,
    },
    /// A path was closed. Reported once, after the completions of all its reads. Its id is then invalid.
    PathClosed {
        /// The path.
        path: PathId,
        /// The remote node.
        peer: NodeId,
        /// The reason.
        error: PathError,
    },
}

/// The reason for a failed read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, thiserror::Error)]
#[non_exhaustive]
pub enum ReadError {
    /// The peer does not hold that range.
    #[error("the peer does not hold that range: try another source")]
    NotHere,
    /// The peer refuses to serve the range.
    #[error("the peer refused: it may be busy or not allowed to serve this; try another source")]
    Refused,
    /// The peer has reached its sending limit.
    #[error("the peer has reached a limit: retry shortly")]
    Busy,
    /// The peer sent nothing for the stall timeout.
    #[error("the peer stalled: try another source")]
    Stalled,
    /// The path was closed.
    #[error("the path was closed: retry on another path")]
    PathClosed,
    /// The read was cancelled by [`Fabric::cancel`].
    #[error("cancelled")]
    Cancelled,
}

/// The reason for closing a path.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PathError {
    /// [`Fabric::close`] was called.
    #[error("closed by this node")]
    ClosedLocally,
    /// The peer closed it.
    #[error("closed by the peer")]
    ClosedByPeer,
    /// Reads were outstanding and nothing arrived for the stall timeout.
    #[error("the peer sent nothing for {ms} ms with reads outstanding: it stalled or cannot be reached")]
    Stalled {
        /// The timeout.
        ms: u64,
    },
    /// The peer accepted no data for the send timeout.
    #[error("the peer accepted no data for {ms} ms")]
    NotReading {
        /// The timeout.
        ms: u64,
    },
    /// The peer broke the protocol.
    #[error("the peer broke the protocol: {0}")]
    Protocol(#[from] ProtocolError),
    /// The socket failed.
    #[error("the connection failed: {0}")]
    Io(#[from] io::Error),
    /// The port that all paths of this fabric use has failed. No more paths can be added.
    #[error("the port failed: {0}")]
    Port(io::Error),
    /// The local store could not read content after the response had begun.
    #[error("this node could not read the requested content ({0}): run `velo verify`")]
    Source(io::Error),
}

/// A protocol violation by a peer. Every variant closes the path.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ProtocolError {
    /// The first message is not a HELLO.
    #[error("the first frame is not a HELLO")]
    MissingHello,
    /// The peer sent a second HELLO.
    #[error("duplicate HELLO")]
    DuplicateHello,
    /// The peer uses another protocol version.
    #[error("unsupported version {0} of the data protocol: run the same release of velo on both nodes")]
    Version(u16),
    /// An unknown frame kind.
    #[error("unknown frame kind {0}")]
    Kind(u8),
    /// A frame has an invalid field.
    #[error("a {frame} frame with a bad {field}")]
    Field {
        /// The frame.
        frame: &'static str,
        /// The field.
        field: &'static str,
    },
    /// A response without a matching request.
    #[error("unsolicited response for read {tag}")]
    Unrequested {
        /// The tag of the response.
        tag: u64,
    },
    /// A response is longer than its request.
    #[error("received {len} bytes for read {tag}, which requested {requested}")]
    TooLong {
        /// The tag.
        tag: u64,
        /// The length of the response.
        len: u32,
        /// The requested length.
        requested: u32,
    },
    /// More concurrent requests than the protocol allows.
    #[error("more than {limit} reads outstanding")]
    TooManyReads {
        /// The limit.
        limit: usize,
    },
    /// A TLS record is malformed or fails authentication.
    #[error("a TLS record is not valid: {0}")]
    Record(&'static str),
    /// A TLS alert.
    #[error("received TLS alert {0}")]
    Alert(u8),
}

/// The reason for which [`Serve`] rejects a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Refusal {
    /// This node does not hold the range, or has not verified it.
    NotHere,
    /// This node will not serve it.
    Refused,
    /// This node has reached its sending limit, or is sending the range to another. The peer should retry shortly.
    Busy,
}

impl Refusal {
    /// Returns the wire encoding, which all fabrics share.
    pub(crate) const fn to_wire(self) -> u8 {
        match self {
            Self::NotHere => 0,
            Self::Refused => 1,
            Self::Busy => 3,
        }
    }

    /// Decodes the wire encoding. The value 2 is reserved for the response to a cancelled request.
    pub(crate) const fn from_wire(byte: u8) -> Option<Self> {
        match byte {
            0 => Some(Self::NotHere),
            1 => Some(Self::Refused),
            3 => Some(Self::Busy),
            _ => None,
        }
    }
}

impl From<Refusal> for ReadError {
    fn from(refusal: Refusal) -> Self {
        match refusal {
            Refusal::NotHere => Self::NotHere,
            Refusal::Refused => Self::Refused,
            Refusal::Busy => Self::Busy,
        }
    }
}

/// Provides the content that peers request. Called on worker threads, so it must not block for long.
pub trait Serve: Send + Sync {
    /// Starts to bring a range into memory, if it is on a device. It does not wait for that device.
    fn prepare(&self, _blob: &BlobId, _read_kind: ReadKind, _range: Range<u64>, _waker: &Waker) -> Readiness {
        Readiness::Ready
    }

    /// Returns the verified bytes of the non-empty `range`, or a prefix of it if the data ends earlier.
    ///
    /// # Errors
    /// A [`Refusal`], which is sent to the peer.
    fn serve(
        &self,
        peer: NodeId,
        blob: &BlobId,
        read_kind: ReadKind,
        range: Range<u64>,
    ) -> Result<Served, Refusal>;

    /// Records that `bytes` of content were sent to `peer`.
    fn sent(&self, peer: NodeId, bytes: u64);

    /// Records that the calling I/O thread has waited for requests, and so has time to spare.
    fn record_idle(&self, _idle: Duration) {}

    /// Records that `bytes` of content were copied into a buffer before they were sent.
    fn record_copy(&self, _bytes: u64) {}
}

/// A range about to be sent.
pub struct Served {
    /// The location of the bytes.
    pub content: ServedContent,
    /// The length: from 1 to the requested length.
    pub len: u32,
    /// Protects the content from eviction. Dropped when the response is sent or abandoned.
    pub lease: Box<dyn Any + Send>,
}

/// The location of served bytes.
pub enum ServedContent {
    /// A file, which is not truncated while the lease exists.
    File {
        /// The file, open for reading.
        file: Arc<File>,
        /// Start of the range within the file.
        offset_bytes: u64,
    },
    /// Memory that starts with the range.
    Bytes(Bytes),
    /// Exactly the range, in a file of the memory tier.
    Mapped(MappedRange),
}

impl ServedContent {
    /// Returns the memory that starts with the range, if no file must be read.
    pub fn memory(&self) -> Option<&[u8]> {
        match self {
            Self::File { .. } => None,
            Self::Bytes(bytes) => Some(bytes),
            Self::Mapped(range) => Some(range.as_ref()),
        }
    }

    /// Returns the file that has the range, and the offset in it.
    pub fn file(&self) -> Option<(&File, u64)> {
        match self {
            Self::File { file, offset_bytes } => Some((file, *offset_bytes)),
            Self::Bytes(_) => None,
            Self::Mapped(range) => Some((range.file().file(), range.range().start)),
        }
    }

    /// Fills `out` with the bytes that start at `from` in the range.
    ///
    /// # Errors
    /// The error of reading the file, or `UnexpectedEof`.
    pub fn copy_to(&self, from: usize, out: &mut [u8]) -> io::Result<()> {
        if let Self::File { file, offset_bytes } = self {
            return file.read_exact_at(out, offset_bytes + from as u64);
        }
        let source = self.memory().and_then(|memory| memory.get(from..from + out.len()));
        out.copy_from_slice(source.ok_or(io::ErrorKind::UnexpectedEof)?);
        Ok(())
    }
}

/// A transport that moves pieces between nodes. Each instance belongs to one worker.
pub trait Fabric: Send {
    /// Returns the name for logs and metrics.
    fn name(&self) -> &'static str;

    /// Posts a read on a path.
    ///
    /// # Errors
    /// Returns the read if the path is unknown or has too many outstanding reads, if the tag is in use, or if
    /// the length is 0 or exceeds a buffer.
    fn post_read(&mut self, path: PathId, read: Read) -> Result<(), Read>;

    /// Cancels a read, which completes with [`ReadError::Cancelled`] unless it has already completed. Late
    /// data is discarded.
    fn cancel(&mut self, path: PathId, tag: u64);

    /// Does a bounded amount of receiving, serving and sending, and appends events to `completions`. Returns
    /// the amount of work done. After 0, the thread may call [`arm`](Self::arm) and sleep.
    fn poll(&mut self, now: Instant, completions: &mut Vec<Completion>) -> usize;

    /// Enables wake-ups: until the next poll, [`descriptor`](Self::descriptor) becomes readable when there is
    /// work.
    ///
    /// Returns true if the thread may sleep until then or until [`next_deadline`](Self::next_deadline), and
    /// false if it must poll again. Wake-ups cost the sender time, so a busy thread should not call this.
    fn arm(&mut self, now: Instant) -> bool;

    /// Closes a path. Later polls report its reads, followed by [`Completion::PathClosed`].
    fn close(&mut self, path: PathId);

    /// Returns the descriptor to wait on after [`arm`](Self::arm), or `None` if the fabric needs busy
    /// polling.
    fn descriptor(&self) -> Option<BorrowedFd<'_>>;

    /// Returns the time of the next poll that is needed even without a wake-up.
    fn next_deadline(&self) -> Option<Instant>;

    /// Returns a snapshot of the counters.
    fn counters(&self) -> FabricCounters;
}

counters! {
    /// Monotonic counters of one fabric. Its worker updates them and publishes copies.
    FabricCounters {
        /// Reads accepted from this node.
        reads_posted,
        /// Reads that delivered their bytes.
        reads_done,
        /// Reads that failed or were cancelled.
        reads_failed,
        /// Requests of peers that were served.
        reads_served,
        /// Reads of peers that were refused.
        reads_refused,
        /// Bytes of content delivered.
        payload_bytes_in,
        /// Bytes of content handed to the kernel.
        payload_bytes_out,
        /// Bytes received, with frames and encryption.
        bytes_in,
        /// Bytes handed to the kernel, with frames and encryption.
        bytes_out,
        /// Paths closed because the peer stalled.
        stalls,
        /// Paths closed because the peer stopped reading.
        not_reading,
        /// Paths closed because the peer broke the protocol.
        protocol_errors,
        /// Paths added.
        paths_opened,
        /// Paths closed for any reason.
        paths_closed,
    }
}
