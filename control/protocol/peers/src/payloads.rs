//! The parts of messages that concern files outside the cluster and Git repositories.

use serde::{Deserialize, Serialize};
use velo_object::{BlobId, Failure};

use crate::mirror::Checksum;
use crate::readers::Key;
use crate::repository::{
    Acknowledgement, LfsPointer, Position, PushOutcome, PushTerms, Rank, RefChange, Replicas, ReplicasId,
    RepositoryName, Selection,
};
use crate::signed::Signed;

/// Identifies one version of a remote file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Version {
    /// The SHA-256 of its content.
    Sha256([u8; 32]),
    /// Its Git blob id (SHA-1).
    Git([u8; 20]),
    /// Its strong ETag.
    Tag(String),
    /// Weak validators, as far as the server reports them: `modified DATE; SIZE bytes; TAG`. Otherwise the
    /// time of the probe. Release 0.1.0 wrote only the tag or the date.
    Weak(String),
    /// The digest of a file of a mirror. Its token is a complete `Authorization` header. Since 0.15.0.
    Mirrored {
        /// Files with equal digests are shared only within a scope. Otherwise any server could obtain a
        /// private file for its callers by claiming to have its digest.
        scope: String,
        /// The digest.
        checksum: Checksum,
    },
}

impl Version {
    /// Returns whether the version is a digest of the content.
    pub fn is_digest(&self) -> bool {
        matches!(self, Self::Sha256(_) | Self::Git(_) | Self::Mirrored { .. })
    }

    /// Returns whether the file belongs to a mirror.
    pub fn is_mirrored(&self) -> bool {
        matches!(self, Self::Mirrored { .. })
    }
}

/// One version of a remote file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SourceFile {
    /// Its URL.
    pub url: String,
    /// Its version.
    pub version: Version,
    /// The size of the file or of `part`, if the server reports it.
    pub size_bytes: Option<u64>,
    /// Whether the server supports range requests.
    pub ranges: bool,
    /// Start and end offset, if only a part of the file is meant.
    pub part: Option<(u64, u64)>,
}

impl SourceFile {
    /// Returns the key of this version. With a digest, the key does not depend on the URL.
    pub fn key(&self) -> Key {
        let mut hasher = blake3::Hasher::new_derive_key("velo 2026 a file elsewhere");
        let mut part = |bytes: &[u8]| _ = hasher.update(&(bytes.len() as u64).to_le_bytes()).update(bytes);
        match &self.version {
            Version::Sha256(digest) => part(digest),
            Version::Git(digest) => part(digest),
            Version::Mirrored { scope, checksum } => {
                [scope.as_bytes(), b"mirrored", checksum.parts().2].into_iter().for_each(part)
            }
            Version::Tag(tag) => [self.url.as_bytes(), b"tag", tag.as_bytes()].into_iter().for_each(part),
            Version::Weak(validator) => {
                [self.url.as_bytes(), b"seen", validator.as_bytes()].into_iter().for_each(part)
            }
        }
        if let Some((start, end)) = self.part {
            hasher.update(&start.to_le_bytes()).update(&end.to_le_bytes());
        }
        *hasher.finalize().as_bytes()
    }
}

/// The state of the node that reads a remote file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FetchStatus {
    /// It has read this many bytes.
    Reading(u64),
    /// It has finished, and returns the signed mapping.
    Done(Signed),
    /// It cannot be read.
    Failed(Failure),
    /// Reserves the number of a response to releases before 0.16.0.
    InSegments,
    /// The read is queued. The number counts the bytes of all reads on that node.
    Queued(u64),
    /// The origin delays the read.
    Waiting {
        /// Bytes read so far.
        read_bytes: u64,
        /// The origin's message.
        reason: String,
        /// Time until the next attempt.
        seconds: u32,
    },
}

/// The result of a spot check by a second node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SpotCheckResult {
    /// The content matches. Contains a signed attestation, unless no range was sampled.
    Same(Option<Signed>),
    /// The content differs.
    Differs,
    /// The node cannot read the file.
    Unable(Failure),
}

/// A request about a Git repository.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RepositoryRequest {
    /// Queries the status of the callee's copy.
    CopyStatus(RepositoryName),
    /// Requests a handover: the callee logs all its changes, and briefly refuses pushes.
    HandOver(RepositoryName),
    /// Offers an update with the caller's conflict refs.
    OfferConflicts(RepositoryName, BlobId),
    /// Offers an update with Git LFS files, or with an atomic push whose author is unknown.
    Push(RepositoryName, BlobId),
    /// Waits until the callee has this update.
    WaitForUpdate(RepositoryName, Position),
    /// Sets the acknowledgement level on the primary.
    SetAcknowledgement(RepositoryName, Acknowledgement),
    /// Requests the settings and credentials of a forge, by their hash.
    Source(BlobId),
    /// Requests that the primary of a mirror fetch from the forge. The callee creates a missing mirror.
    Refresh(RepositoryName),
    /// Requests that the primary of a mirror download and log Git LFS files.
    FetchLfs(RepositoryName, Vec<LfsPointer>),
    /// Like [`Self::Refresh`], for a part of the repository.
    FetchSelection(RepositoryName, Selection),
    /// Requests that the callee fetch the caller's new settings of forges.
    LoadSources,
    /// Reports that a client has read an on-demand mirror.
    Used(RepositoryName),
    /// Queries the callee's [`Progress`]. If it knows no term of this epoch, it first fetches the caller's names. This and
    /// the following requests exist since 0.17.0.
    Progress(RepositoryName, u64),
    /// Like [`Self::WaitForUpdate`], but fails if the caller's epoch has ended.
    Acknowledge(RepositoryName, u64, Position),
    /// Delivers replicas before a term refers to them.
    StoreReplicas(Replicas),
    /// Requests the replicas of a term.
    Replicas(ReplicasId),
    /// Requests a return to an earlier update, with the callee's history and objects.
    Revert {
        /// The repository.
        name: RepositoryName,
        /// The sequence number of the update.
        sequence: u64,
        /// Whether the changes are only listed.
        is_dry_run: bool,
    },
    /// Requests that the primary start a purge of all earlier states.
    Purge(RepositoryName),
    /// Offers an update with a forwarded push. This and the following requests exist since 0.18.0.
    Receive(RepositoryName, BlobId, PushTerms),
    /// Offers an update that returns to an earlier state. It meets no hook and no setting.
    Restore(RepositoryName, BlobId),
    /// Queries the hooks in which the callee's copy differs from the log.
    DifferingHooks(RepositoryName),
    /// Requests that the primary log the pushes that have succeeded.
    LogPushes(RepositoryName),
}

/// The response to a [`RepositoryRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum RepositoryResponse {
    /// The status, or `None` if the callee has no copy.
    CopyStatus(Option<CopyStatus>),
    /// The last update.
    Head(BlobId),
    /// The reason for a refusal.
    Refused(Failure),
    /// The encoded settings and credentials of a forge.
    Source(Vec<u8>),
    /// The update that has the forge's state, or the reason why the fetch failed.
    Fetched(Result<Position, Failure>),
    /// The callee handles too many fetches, or is making progress with an update. The caller retries.
    Busy,
    /// The request has no result.
    Done,
    /// The state of the callee.
    Progress(Box<Progress>),
    /// The replicas of a term.
    Replicas(Replicas),
    /// The number of the refs that a return changes, and the first changes.
    Reverted(u64, Vec<RefChange>),
    /// The first update after a purge.
    Purged(Rank),
    /// The last update after a forwarded push, and its result.
    Received(BlobId, PushOutcome),
    /// The names of hooks.
    Hooks(Vec<String>),
}

/// The knowledge of one node about a repository.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Progress {
    /// The status of its copy, if it has one.
    pub copy: Option<CopyStatus>,
    /// The epoch of the newest term that it knew before it read `applied`.
    pub term_epoch: u64,
    /// The last update of its copy, unless that is damaged.
    pub applied: Option<Rank>,
    /// The id of that update.
    pub applied_id: Option<BlobId>,
    /// The epoch and the version of the log's name.
    pub head: (u64, u64),
    /// Whether it takes the primary to be up.
    pub sees_primary: bool,
    /// Whether it is the primary, and a quorum has confirmed its log since its start.
    pub is_confirmed_primary: bool,
    /// Whether it is the primary, and has accepted pushes that are not in the log yet.
    pub has_unlogged_pushes: bool,
    /// The last purge that it has carried out.
    pub purged: Option<Rank>,
}

/// The status of one node's copy of a repository.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyStatus {
    /// Sequence number of the last applied update.
    pub sequence: u64,
    /// Number of known updates that it lacks.
    pub behind_updates: u64,
    /// Time for which it has been behind.
    pub behind_ms: u64,
    /// The acknowledgement level.
    pub acknowledgement: Acknowledgement,
    /// The current problem, if any.
    pub problem: Option<String>,
    /// The refs that preserve diverging changes.
    pub conflicts: Vec<String>,
}
