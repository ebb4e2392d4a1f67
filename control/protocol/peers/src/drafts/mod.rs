//! Rules and messages by which the nodes that want a remote file download it together, once.
//!
//! A file that its server delivers in ranges has a [`Board`] on one node of the zone. Each [`Participant`] reports to
//! it, and gets runs of pieces to download and the chaining values that the others have signed. Any other file is
//! downloaded by the one node that has claimed it ([`Claims`]).
//!
//! Boards and claims only avoid repeated work. They are soft state that the next host rebuilds from the reports, and
//! every node verifies the signatures itself.

mod board;
mod claims;
mod detour;
mod participant;
mod peers;
mod segments;
#[cfg(test)]
mod tests;

use std::ops::Range;

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, ChainingValue, Failure, MAX_BLOB_BYTES, NodeId, PIECE_BYTES};

pub use self::board::{Board, PARTICIPANT_TIMEOUT};
pub use self::claims::{Claims, HEARTBEAT_INTERVAL};
pub use self::detour::Detour;
pub use self::participant::{Capacity, Participant, Source};
pub use self::peers::Peers;
use crate::message_limits::{MAX_IDS, MAX_URL_BYTES};
use crate::payloads::{SourceFile, SpotCheckResult};
use crate::readers::Key;
use crate::signed::{Signed, Statement};

/// Maximum number of notes in one message.
pub const MAX_NOTES: usize = 256;
/// Maximum number of pieces in one note.
pub const MAX_NOTE_PIECES: usize = 256;
/// The least and the greatest length of a run, in pieces. Long runs cost fewer requests, and short ones end together.
pub const RUN_PIECES: [u16; 2] = [2, 16];
/// Maximum length of each list of ranges in a report.
const MAX_RANGES: usize = 1024;

/// A set of pieces.
pub type PieceRanges = rangemap::RangeSet<u64>;

/// A node's statement that it has downloaded pieces of a draft.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PieceValues {
    /// The cluster id.
    pub cluster: [u8; 32],
    /// The draft.
    pub key: Key,
    /// The pieces and their hashes.
    pub values: Vec<(u64, ChainingValue)>,
}

impl Statement for PieceValues {
    const DOMAIN: &'static str = "velo pieces of a draft, version 1";
}

/// An entry in the log of a board. `S` is a signed statement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Note<S = Signed> {
    /// A node takes part, and may have pieces.
    Joined(NodeId),
    /// A node has downloaded or cross-checked pieces. The final mapping carries its attestation, so that revoking the
    /// node invalidates the file. It precedes the node's values.
    Attestation(NodeId, S),
    /// These pieces have the [`PieceValues`] in the statement.
    Values(Vec<Range<u64>>, S),
}

/// The end of a joint download.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum End<S = Signed> {
    /// A node has the complete file, and has signed this mapping.
    Mapped(S),
    /// The pieces do not match the server's digest, or each other. Every node deletes them.
    Damaged(Failure),
    /// No node has the mapped file any more, so the board starts again. Only reports contain it.
    Lost,
}

/// The state of a participant.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report<S = Signed> {
    /// The board's epoch in the last reply, or 0.
    pub epoch: u64,
    /// The number of notes of that epoch that the participant has received.
    pub received: u64,
    /// Notes that the board may lack.
    pub notes: Vec<Note<S>>,
    /// The runs that it is downloading.
    pub reading: Vec<Range<u64>>,
    /// The pieces that it wants, the most urgent first.
    pub wanted: Vec<Range<u64>>,
    /// Pieces with known values that no peer delivers.
    pub lost: Vec<Range<u64>>,
    /// The work that it can take.
    pub capacity: Capacity,
    /// Its typical time to download one piece, in microseconds.
    pub piece_us: Option<u64>,
    /// Whether it wants the complete file.
    pub wants_all: bool,
    /// The result, if it has one.
    pub end: Option<End<S>>,
}

fn are_valid(ranges: &[Range<u64>]) -> bool {
    let is_valid = |range: &Range<u64>| range.start < range.end && range.end <= MAX_BLOB_BYTES / PIECE_BYTES;
    ranges.len() <= MAX_RANGES && ranges.iter().all(is_valid)
}

fn are_valid_notes<S>(notes: &[Note<S>]) -> bool {
    notes.len() <= MAX_NOTES
        && notes.iter().all(|note| !matches!(note, Note::Values(ranges, _) if !are_valid(ranges)))
}

impl<S> Report<S> {
    fn within_limits(&self) -> bool {
        are_valid_notes(&self.notes)
            && [&self.reading, &self.wanted, &self.lost].into_iter().all(|ranges| are_valid(ranges))
    }
}

/// The response to a [`Report`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Reply<S = Signed> {
    /// Identifies the board's log. It changes when the board moves or starts again.
    pub epoch: u64,
    /// The next notes of the log.
    pub notes: Vec<Note<S>>,
    /// Whether the log has further notes.
    pub has_more: bool,
    /// The runs that the participant should download.
    pub granted: Vec<Range<u64>>,
    /// The number of participants.
    pub participants: u32,
    /// Whether this participant checks the server's digest for all.
    pub is_verifier: bool,
    /// Whether this participant has started the download.
    pub is_first: bool,
    /// The result, if there is one.
    pub end: Option<End<S>>,
}

/// Consecutive notes of a board's log, which relays pass to its participants.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment<S = Signed> {
    /// The board's epoch.
    pub epoch: u64,
    /// The position of the first note in the log.
    pub first: u64,
    /// The notes.
    pub notes: Vec<Note<S>>,
    /// The mapping of the complete file, if the log ends here.
    pub mapping: Option<S>,
}

/// The state of a claimed file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Turn<S = Signed> {
    /// The caller downloads the file.
    Granted,
    /// Another claim downloads it.
    Held {
        /// Its node.
        node: NodeId,
        /// Identifies the claim.
        ticket: u64,
        /// The bytes that it has received.
        read_bytes: u64,
    },
    /// The file has just been downloaded, and has this mapping.
    Mapped(S),
}

/// A request to download files, or the renewal of one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    /// A random number that identifies the claim.
    pub ticket: u64,
    /// The files.
    pub keys: Vec<Key>,
    /// The bytes that the claim has received.
    pub read_bytes: u64,
    /// Whether the server has asked for a delay. That counts as progress.
    pub is_delayed: bool,
    /// Whether the caller has found that no node has the content of the last mappings.
    pub ignores_mappings: bool,
}

/// A request about a download. Since 0.16.0.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DownloadRequest {
    /// Reports to the board of a draft. [`DownloadResponse::Reply`].
    Report(Key, Box<Report>),
    /// [`DownloadResponse::Turns`], one for each key.
    Claim(Claim),
    /// Ends the claim with this ticket on these files, with the mappings of those that were downloaded.
    /// [`DownloadResponse::Done`].
    Release(u64, Vec<(Key, Option<Signed>)>),
    /// Returns the stored mappings of these files. [`DownloadResponse::Mappings`].
    Find(Vec<Key>),
    /// Stores mappings at a witness. [`DownloadResponse::Done`].
    Store(Vec<Signed>),
    /// Downloads one piece, and compares its hash. [`DownloadResponse::Checked`].
    Check {
        /// The file.
        file: SourceFile,
        /// The caller's token for the server.
        token: Option<String>,
        /// The piece.
        index: u64,
        /// Its chaining value, or the id of a file of one piece.
        value: BlobId,
    },
    /// Has the callee download a file that the caller cannot, and polls it. `PeerResponse::Fetching`.
    Delegate(SourceFile, Option<String>),
    /// Delivers notes of a draft, since 0.17.0. `PeerResponse::Done`.
    Notes(Key, Box<Segment>),
}

/// The response to a [`DownloadRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum DownloadResponse {
    /// The request was handled.
    Done,
    /// The board's reply.
    Reply(Box<Reply>),
    /// The states of claimed files.
    Turns(Vec<Turn>),
    /// The mappings, in the order of the keys.
    Mappings(Vec<Option<Signed>>),
    /// The result of a cross-check.
    Checked(SpotCheckResult),
}

impl DownloadRequest {
    /// Returns whether the request is small enough to handle.
    pub fn within_limits(&self) -> bool {
        match self {
            Self::Report(_, report) => report.within_limits(),
            Self::Notes(_, segment) => are_valid_notes(&segment.notes),
            Self::Claim(Claim { keys, .. }) | Self::Find(keys) => keys.len() <= MAX_IDS,
            Self::Release(_, files) => files.len() <= MAX_IDS,
            Self::Store(mappings) => mappings.len() <= MAX_IDS,
            Self::Check { file, .. } | Self::Delegate(file, _) => file.url.len() <= MAX_URL_BYTES,
        }
    }
}
