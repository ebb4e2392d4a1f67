//! Events and messages that the sessions exchange with the engine.

use std::net::{SocketAddr, TcpStream};

use serde::{Deserialize, Serialize};
use velo_fabric::packet::protocol::seal::PathSecret;
use velo_fabric::tcp::TlsKeys;
use velo_object::{BlobId, NodeId, PieceSet};

use super::paths::PathMessage;

/// A session event. The order for each peer is: up, messages and streams, down. A second [`SessionEvent::Up`]
/// means that a new connection replaced the session.
#[derive(Debug)]
pub enum SessionEvent {
    /// A session is up.
    Up {
        /// The peer.
        node: NodeId,
        /// The peer's address.
        address: SocketAddr,
        /// Whether the peer dialled.
        incoming: bool,
        /// Key material for packet paths.
        keying: PathKeying,
    },
    /// A session has ended or could not be established.
    Down {
        /// The peer.
        node: NodeId,
        /// Human-readable reason.
        reason: String,
    },
    /// A message has arrived.
    Message {
        /// The sender.
        node: NodeId,
        /// The message.
        message: PeerMessage,
    },
    /// A member was rejected because of an incompatible protocol version.
    VersionMismatch {
        /// Message for the operator, with both versions.
        message: String,
    },
    /// A data stream is ready for the fabric.
    Stream {
        /// The peer.
        node: NodeId,
        /// The stream.
        stream: DataStream,
    },
    /// Requested credit is available.
    Credit {
        /// The limited zone.
        zone: String,
        /// Further bytes that may be read from it.
        bytes: u64,
    },
}

/// Key material for packet paths, known only to the two ends of a session.
#[derive(Debug, Clone)]
pub struct PathKeying {
    /// The secret from which all path keys derive.
    pub secret: PathSecret,
    /// Whether both sides declare their network trusted. Only then may frames be unencrypted.
    pub trusted: bool,
}

/// A data stream after its handshake.
#[derive(Debug)]
pub struct DataStream {
    /// The socket; nonblocking.
    pub tcp: TcpStream,
    /// TLS keys, or `None` if both sides declare their network trusted.
    pub tls: Option<TlsKeys>,
}

/// A message between engines about the availability of content, or about paths.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PeerMessage {
    /// Subscribes to the receiver's have-maps of these blobs and their updates.
    Interest {
        /// The blobs.
        blobs: Vec<BlobId>,
    },
    /// The sender's have-map of a blob.
    Have {
        /// The blob.
        blob: BlobId,
        /// Its size, if known.
        size_bytes: Option<u64>,
        /// Available pieces, including holes.
        have: PieceSet,
        /// Pieces that are holes.
        holes: PieceSet,
    },
    /// The sender has no part of a blob.
    HaveNot {
        /// The blob.
        blob: BlobId,
    },
    /// The sender has received more pieces.
    HaveMore {
        /// The blob.
        blob: BlobId,
        /// Pieces, and whether each is a hole.
        pieces: Vec<(u64, bool)>,
    },
    /// Ends the subscriptions to these blobs.
    Done {
        /// The blobs.
        blobs: Vec<BlobId>,
    },
    /// Negotiation of non-TCP paths.
    Paths(PathMessage),
}
