//! The parts of messages that concern files outside the cluster and Git repositories.

use serde::{Deserialize, Serialize};
use velo_git::{Acknowledgement, Position, RepositoryName, Snapshot, Update};
use velo_object::BlobId;

use crate::readers::Key;
use crate::signed::{Signed, Statement};

/// Names one version of a file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Version {
    /// The SHA-256 of its content.
    Sha256([u8; 32]),
    /// The SHA-1 that git gives its content.
    Git([u8; 20]),
    /// The strong entity tag that its server gives it.
    Tag(String),
    /// When it was changed last, its size and its weak entity tag, as far as its server says them: `modified DATE; SIZE bytes; TAG`. Otherwise
    /// when it was looked at. Release 0.1.0 wrote the tag or the date alone.
    Seen(String),
}

impl Version {
    /// Whether it says what its content must hash to.
    pub fn tells_digest(&self) -> bool {
        matches!(self, Self::Sha256(_) | Self::Git(_))
    }
}

/// One version of one file elsewhere.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceFile {
    /// Where it is read.
    pub url: String,
    /// Which version.
    pub version: Version,
    /// Its size, if its server says it; that of the part, where it is one.
    pub size_bytes: Option<u64>,
    /// Whether its server gives parts of it.
    pub ranges: bool,
    /// Only the bytes from here to there are meant.
    pub part: Option<(u64, u64)>,
}

impl SourceFile {
    /// Names it: where a digest is known by the content alone, wherever it lies.
    pub fn key(&self) -> Key {
        let mut hasher = blake3::Hasher::new_derive_key("velo 2026 a file elsewhere");
        let mut part = |bytes: &[u8]| _ = hasher.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        match &self.version {
            Version::Sha256(digest) => part(digest),
            Version::Git(digest) => part(digest),
            Version::Tag(tag) => [self.url.as_bytes(), b"tag", tag.as_bytes()].into_iter().for_each(part),
            Version::Seen(when) => [self.url.as_bytes(), b"seen", when.as_bytes()].into_iter().for_each(part),
        }
        if let Some((start, end)) = self.part {
            hasher.update(&start.to_le_bytes()).update(&end.to_le_bytes());
        }
        *hasher.finalize().as_bytes()
    }
}

/// Where the reader of a file stands.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Fetching {
    /// It reads; so many bytes have come.
    Reading(u64),
    /// The content is there: a signed mapping.
    Done(Signed),
    /// It cannot be read.
    Failed(String),
    /// It is not known here, and is read in segments by whoever wants it.
    InSegments,
    /// Others come first; so many bytes of all that is read here have come.
    Queued(u64),
    /// It reads, and its origin puts it off. Nodes of 0.1.0 take this for silence, and ask the next reader.
    Waiting {
        /// So many bytes have come.
        read_bytes: u64,
        /// What the origin says.
        why: String,
        /// How long until the next attempt.
        seconds: u32,
    },
}

/// What the second node says.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Second {
    /// What it has read is the same: a signed vouch. None: none of the ranges that it reads lay there.
    Same(Option<Signed>),
    /// It is not.
    Differs,
    /// It cannot read it.
    Unable(String),
}

/// What nodes ask each other about repositories.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RepositoryRequest {
    /// How far the callee is with it.
    Copy(RepositoryName),
    /// The caller takes over: the callee is to log all that it has, and to take no pushes for a moment.
    HandOver(RepositoryName),
    /// An update of the caller with refs that are to be kept as conflicts.
    Keep(RepositoryName, BlobId),
    /// An update of the caller with a push that it took for the primary.
    Push(RepositoryName, BlobId),
    /// The callee is to answer when it has this update.
    Reached(RepositoryName, Position),
    /// The primary is to say who must have a push before it is done.
    Acknowledge(RepositoryName, Acknowledgement),
}

/// The answers.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RepositoryResponse {
    /// None: it is not there.
    Copy(Option<Copy>),
    /// The last update.
    Last(BlobId),
    /// It is not done, and why.
    Refused(String),
}

/// How far a node is with a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Copy {
    /// The last update that it has.
    pub sequence: u64,
    /// How many it lacks, as far as it has heard.
    pub behind_updates: u64,
    /// For how long it has lacked one.
    pub behind_ms: u64,
    /// Who must have a push before it is done.
    pub acknowledgement: Acknowledgement,
    /// What is wrong.
    pub problem: Option<String>,
    /// Refs that were changed apart, and kept.
    pub conflicts: Vec<String>,
}

impl Statement for Update {
    const DOMAIN: &'static str = "velo/repository/update/1";
}

impl Statement for Snapshot {
    const DOMAIN: &'static str = "velo/repository/snapshot/1";
}
