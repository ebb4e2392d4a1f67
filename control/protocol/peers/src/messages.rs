//! The messages between control services: one [`PeerRequest`] is answered by one [`PeerResponse`]. The
//! sessions of velod carry them as calls.
//!
//! A message is a version byte followed by `postcard`. velod limits it to 4 MiB. The session's certificate
//! identifies the sender. Data that nodes forward (records, names, keys, lists) has its own signature.
//!
//! To add a request, append variants to both enums, limit it in [`PeerRequest::within_limits`], and handle it
//! in velo-control's `peer_requests.rs`. Older releases refuse it.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, Failure, IdPrefix, NodeId, ObjectId};

use crate::access::{AccessRequest, AccessResponse, TokenId};
use crate::authority::AuthorityCopy;
use crate::backup::{BackupRequest, BackupResponse};
use crate::builds::{BuildEntry, BuildRequest};
use crate::directory::Key;
use crate::drafts::{DownloadRequest, DownloadResponse};
use crate::egress::{ListRequest, ListResponse, MAX_PAGE_BYTES};
pub use crate::holdings::{HolderLists, Holding, TreeHolding};
use crate::hub::{HubLocation, HubRequest, HubResponse};
use crate::leaving::LeavingRequest;
use crate::membership::{NetworkRequest, PathReport};
pub use crate::message_limits::{MAX_IDS, MAX_MESSAGE_BYTES, MAX_POLICY_IDS, MAX_RECORDS, MAX_URL_BYTES};
use crate::mirror::{MirrorRequest, MirrorResponse};
use crate::payloads::{FetchStatus, RepositoryRequest, RepositoryResponse};
use crate::refs::{Change, RefError, SignedState, paxos};
use crate::replication::rollout::{RolloutRequest, RolloutResponse};
use crate::replication::{CopyRequest, CopyResponse, CopyState, PARTITIONS};
use crate::retention::{RetentionRequest, RetentionResponse};
use crate::signed::Signed;
use crate::uploads::{UploadRequest, UploadResponse};
use crate::warming::{WarmContent, WarmState, WarmingRequest};

/// Version of these messages.
const VERSION: u8 = 3;
/// Maximum number of trees in one request.
pub const MAX_TREES: usize = 16;
/// Maximum number of members whose overviews one member collects.
pub const MAX_OVERVIEW_GROUP: usize = 32;

/// Maximum total size of a speed test.
pub const MAX_TEST_BYTES: u64 = 4 << 30;
/// Maximum number of blobs in a speed test.
pub const MAX_TEST_BLOBS: u32 = 1000;

/// A request to another control service. Each variant links to its response.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Starts anti-entropy with a summary of the caller's state. [`PeerResponse::Sync`].
    Sync(Box<SyncSummary>),
    /// Reserves the number of a request of releases before 0.17.0.
    Names,
    /// Delivers signed records. [`PeerResponse::Done`], or [`PeerResponse::Refused`].
    Push(Vec<SignedRecord>),
    /// Forwards a change of a name to its writer. [`PeerResponse::Changed`].
    ChangeRef(Change),
    /// Queries the callee's state of these blobs. [`PeerResponse::Have`].
    Have {
        /// The blobs.
        ids: Vec<BlobId>,
        /// Whether the caller is fetching them, and can serve as a source for others.
        pulling: bool,
    },
    /// Queries the ids with this prefix. [`PeerResponse::Ids`].
    Resolve(IdPrefix),
    /// A new certificate for the caller, from the authority. [`PeerResponse::Certificate`].
    Renew {
        /// A signing request with the caller's key, in DER.
        request: Vec<u8>,
    },
    /// Queries the completeness of these trees. [`PeerResponse::Trees`].
    Trees(Vec<BlobId>),
    /// Queries the callee's time. [`PeerResponse::Clock`].
    Clock,
    /// Requests unique blobs for a speed test. [`PeerResponse::TestContent`].
    TestContent {
        /// Number of blobs.
        count: u32,
        /// The size of each.
        size_bytes: u64,
    },
    /// An [`Announcement`](crate::directory::Announcement) of what the caller holds. [`PeerResponse::Done`],
    /// or [`PeerResponse::RetryAfter`].
    Announce(Signed),
    /// Looks up keys in the callee's index. [`PeerResponse::HolderLists`].
    Find {
        /// The keys.
        keys: Vec<Key>,
        /// Whether to list the caller as fetching them.
        pulling: bool,
        /// Approximate limit on the members returned for each key.
        limit: u16,
    },
    /// Looks up a 32-bit id prefix in the callee's index. [`PeerResponse::HolderLists`], as for one key.
    FindPrefix(u32),
    /// Reports wrong index entries. [`PeerResponse::Done`].
    Invalidate {
        /// The listed holder.
        node: NodeId,
        /// The content that it lacks.
        keys: Vec<Key>,
    },
    /// Anti-entropy of policies: the caller's hash of each partition. [`PeerResponse::Policies`].
    Policies(Vec<[u8; 8]>),
    /// Queries the state of the callee's copies. [`PeerResponse::Copies`]. Only 0.17.0 sends this request and the next,
    /// while its record of the callee is still from 0.16.0.
    Copies(Vec<ObjectId>),
    /// An order to keep or release copies. [`PeerResponse::Done`].
    Keep {
        /// The copies to fetch and pin.
        keep: Vec<ObjectId>,
        /// The surplus copies.
        release: Vec<ObjectId>,
    },
    /// Reserves the number of a request of releases before 0.17.0.
    Reports,
    /// Reserves the number of a request of releases before 0.17.0.
    Fetch,
    /// Delivers a signed mapping from a URL to content. [`PeerResponse::Done`].
    Mapped(Signed),
    /// About a Git repository. [`PeerResponse::Repository`].
    Repository(RepositoryRequest),
    /// Reserves the number of a request of releases before 0.16.0.
    SpotCheck,
    /// A request about a Hugging Face rate limit that the callee tracks. [`PeerResponse::Hub`].
    Hub(HubRequest),
    /// Controls warming on the callee. [`PeerResponse::Warm`], or [`PeerResponse::Drained`].
    Warm(WarmingRequest),
    /// Delivers a copy of the cluster's authority. [`PeerResponse::Done`].
    HoldAuthority(AuthorityCopy),
    /// About the objects of S3 uploads. [`PeerResponse::Upload`].
    Upload(UploadRequest),
    /// About policies that follow a name. [`PeerResponse::Rollout`]. Since 0.15.0.
    Rollout(RolloutRequest),
    /// Agrees on names, or replicates them with their lineage. [`PeerResponse::Paxos`].
    Paxos(Box<paxos::Message<paxos::Request, SignedState>>),
    /// About a document or file of a mirror. [`PeerResponse::Mirror`]. Since 0.15.0.
    Mirror(MirrorRequest),
    /// Carries gossip, or measures the network. Since 0.15.0.
    Network(NetworkRequest),
    /// Requests the processor and lock times of the data plane. [`PeerResponse::Usage`].
    Usage,
    /// Queries the state of the callee for the live page. [`PeerResponse::Overview`]. Since 0.15.0.
    Overview {
        /// Further members, which the callee queries and includes.
        others: Vec<NodeId>,
        /// Number of throughput samples.
        samples: u16,
    },
    /// Forwards the request of an unauthenticated peer to a holder of the authority. Since 0.15.0.
    Admit(std::net::SocketAddr, Vec<u8>),
    /// Lists a URL whose server the caller cannot reach. Since 0.15.0.
    List(ListRequest),
    /// A request about the download of a URL. Since 0.16.0.
    Download(DownloadRequest),
    /// Gives a holder of the authority [`crate::authority::TokenShares`]. [`PeerResponse::Done`]. Since 0.16.0.
    ShareTokens(Signed),
    /// Lists the members that the callee regards as down. [`PeerResponse::Down`]. Since 0.16.0.
    Down,
    /// Compares the [`SyncSummary::hash`] of both nodes. [`PeerResponse::Equal`]. Since 0.16.0.
    Summary([u8; 32]),
    /// A request for the callee, which also passes it on. [`PeerResponse::Unacknowledged`]. Since 0.16.0.
    Relay(Relayed),
    /// Has the callee ask all members for blobs that its index lacks. [`PeerResponse::Swept`]. Since 0.16.0.
    Sweep {
        /// The blobs.
        ids: Vec<BlobId>,
        /// The maximum time since the start of a sweep whose result the caller accepts.
        max_age_ms: u64,
    },
    /// About retention rules, old versions and last copies. [`PeerResponse::Retention`]. Since 0.16.0.
    Retention(RetentionRequest),
    /// About access tokens and authors. [`PeerResponse::Access`]. Since 0.16.0.
    Access(AccessRequest),
    /// About an entry of the build cache. [`PeerResponse::Build`]. Since 0.16.0.
    Build(BuildRequest),
    /// Counts and orders copies. [`PeerResponse::Copy`]. Since 0.17.0.
    Copy(CopyRequest),
    /// Hands something over to the callee. [`PeerResponse::TakenOver`]. Since 0.17.0.
    Leaving(LeavingRequest),
    /// About the backup in the origin. [`PeerResponse::Backup`]. Since 0.17.0.
    Backup(BackupRequest),
    /// A step of the forwarded HTTP request with this number.
    Tunnel(u64, crate::tunnel::Step),
    /// Queries what slows the callee's sending, since 0.17.0. The response is JSON, as for an overview.
    Strain,
    /// Succeeds if a token has uploaded some content to the callee, since 0.17.0.
    HasUploaded(TokenId, ObjectId),
    /// Compares one hash of all replicated tables, since 0.17.0. [`PeerResponse::Equal`].
    Tables([u8; 32]),
}

/// A request for several members.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Relayed {
    /// An encoded request that [may be relayed](PeerRequest::may_be_relayed).
    #[serde(with = "serde_bytes")]
    pub request: Vec<u8>,
    /// The members besides the callee.
    pub others: Vec<NodeId>,
    /// The time that these have to respond.
    pub timeout_ms: u16,
}

/// A summary of a node's replicated state.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SyncSummary {
    /// The members, and the versions of their records.
    pub members: Vec<(NodeId, u64)>,
    /// Serial number of the revocation list.
    pub revoked_serial: u64,
    /// Epoch of the gossip key.
    pub gossip_epoch: Option<u32>,
    /// Hash of all names.
    pub refs: [u8; 32],
    /// Hash of all policies.
    pub policies: [u8; 32],
}

impl SyncSummary {
    /// Returns a hash, whose size does not grow with the cluster.
    pub fn hash(&self) -> [u8; 32] {
        blake3::hash(&encode(self)).into()
    }
}

/// A signed record that is replicated to all members.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum SignedRecord {
    /// A member's record.
    Member(Signed),
    /// The record of a name, as releases before 0.17.0 sent it. It is rejected.
    Ref(Signed),
    /// A revocation list.
    Revoked(Signed),
    /// A gossip key.
    GossipKey(Signed),
    /// A policy.
    Policy(Signed),
}

/// The response to a [`PeerRequest`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerResponse {
    /// The differences from the caller's summary.
    Sync {
        /// The records that the caller lacks.
        records: Vec<SignedRecord>,
        /// Whether the caller has newer member records, which it should push.
        want_members: bool,
        /// Serial number of the callee's revocation list.
        revoked_serial: u64,
        /// The callee's epoch.
        gossip_epoch: Option<u32>,
        /// The callee's hash of all names.
        refs: [u8; 32],
        /// The callee's hash of all policies.
        policies: [u8; 32],
    },
    /// Reserves the number of a response of releases before 0.17.0.
    Names,
    /// Success. Pushed records have been stored.
    Done,
    /// The new record, or why there is none.
    Changed(Result<Signed, RefError>),
    /// The state of each requested blob.
    Have(Vec<Option<Holding>>),
    /// The ids with the prefix, each with its kind if known.
    Ids(Vec<(BlobId, Option<ObjectId>)>),
    /// A certificate in DER.
    Certificate(Vec<u8>),
    /// One entry for each tree, or `None` if its table is missing.
    Trees(Vec<Option<TreeHolding>>),
    /// Index and reason for each pushed record that was rejected or could not be stored. All others were
    /// accepted.
    Refused(Vec<(u32, Failure)>),
    /// Milliseconds since the Unix epoch.
    Clock(u64),
    /// The created blobs.
    TestContent(Vec<BlobId>),
    /// Retry after this many milliseconds.
    RetryAfter(u64),
    /// The callee is drained. It may have the content, but does not serve it.
    Drained,
    /// The members that the index lists as holding or fetching the content.
    HolderLists(HolderLists),
    /// Policies that the caller may lack, and the callee's hashes.
    Policies {
        /// The policies for the caller to merge.
        policies: Vec<Signed>,
        /// The hash of each partition.
        digests: Vec<[u8; 8]>,
    },
    /// One entry for each id, or `None` if the callee has nothing of it.
    Copies(Vec<Option<CopyState>>),
    /// Reserves the number of a response of releases before 0.17.0.
    Reports,
    /// The progress of reading a remote file.
    Fetching(FetchStatus),
    /// About a Git repository.
    Repository(RepositoryResponse),
    /// Reserves the number of a response of releases before 0.16.0.
    SpotCheck,
    /// About requests to the Hugging Face hub.
    Hub(HubResponse),
    /// The progress of warming, or `None` if the task is unknown.
    Warm(Option<WarmState>),
    /// About the objects of S3 uploads.
    Upload(UploadResponse),
    /// About policies that follow a name.
    Rollout(RolloutResponse),
    /// About names.
    Paxos(Box<paxos::Message<paxos::Response, SignedState>>),
    /// About a document or file of a mirror.
    Mirror(MirrorResponse),
    /// The path to each member of a survey.
    Paths(Vec<PathReport>),
    /// Values of metrics, by name.
    Usage(Vec<(String, u64)>),
    /// An `Overview` of the HTTP API, as JSON.
    Overview(String),
    /// The authority's response for the unauthenticated peer.
    Admitted(Result<Vec<u8>, Failure>),
    /// The state of a listing.
    List(ListResponse),
    /// To [`PeerRequest::Download`].
    Download(DownloadResponse),
    /// To [`PeerRequest::Down`].
    Down(Vec<NodeId>),
    /// Whether the summaries are equal.
    Equal(bool),
    /// The recipients of a relayed request without an [acknowledgement](Self::is_acknowledgement).
    Unacknowledged(Vec<NodeId>),
    /// The members that may have some of the blobs, or `None` if the caller must ask again.
    Swept(Option<Vec<NodeId>>),
    /// To [`PeerRequest::Retention`].
    Retention(RetentionResponse),
    /// To [`PeerRequest::Access`].
    Access(AccessResponse),
    /// To [`PeerRequest::Build`].
    Build(Option<BuildEntry>),
    /// To [`PeerRequest::Copy`].
    Copy(CopyResponse),
    /// To [`PeerRequest::Leaving`]: false while the callee is still at work.
    TakenOver(bool),
    /// To [`PeerRequest::Backup`].
    Backup(BackupResponse),
    /// The state of a forwarded HTTP request.
    Tunnel(crate::tunnel::Progress),
}

impl PeerResponse {
    /// Returns whether the response to a relayed request needs no attention: the member has stored the records, or
    /// has no part of the blobs.
    pub fn is_acknowledgement(&self) -> bool {
        match self {
            Self::Done | Self::Upload(UploadResponse::Done) | Self::Rollout(RolloutResponse::Done) => true,
            Self::Paxos(message) => message.body == paxos::Response::Done,
            Self::Have(holdings) => holdings.iter().flatten().all(|held| !held.complete && held.pieces == 0),
            _ => false,
        }
    }
}

/// A message that cannot be decoded.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// It has another protocol version.
    #[error("the peer speaks version {0} of the control protocol, this node speaks {VERSION}")]
    Version(u8),
    /// It cannot be read, or exceeds a limit.
    #[error("a message that cannot be read or is too long")]
    Format,
}

/// Encodes a message.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::serialize_with_flavor(message, vec![VERSION]).expect("plain data")
}

/// Decodes a message.
///
/// # Errors
/// [`MessageError`].
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, MessageError> {
    match bytes {
        _ if bytes.len() > MAX_MESSAGE_BYTES => Err(MessageError::Format),
        [VERSION, body @ ..] => match postcard::take_from_bytes(body) {
            Ok((message, [])) => Ok(message),
            _ => Err(MessageError::Format),
        },
        [version, ..] => Err(MessageError::Version(*version)),
        [] => Err(MessageError::Format),
    }
}

impl PeerRequest {
    /// Returns whether the request can be repeated, and has the same effect whichever member sends it.
    pub fn may_be_relayed(&self) -> bool {
        match self {
            Self::Push(_) | Self::Upload(UploadRequest::Push(_)) => true,
            Self::Access(request) => request.may_be_relayed(),
            Self::Rollout(request) => {
                matches!(request, RolloutRequest::Push(_) | RolloutRequest::PushPlacement(_))
            }
            Self::Retention(request) => request.may_be_relayed(),
            Self::Paxos(message) => matches!(message.body, paxos::Request::Learn),
            Self::Copy(request) => matches!(request, CopyRequest::PushShares(_)),
            Self::Backup(request) => matches!(request, BackupRequest::Push(_)),
            Self::Download(request) => matches!(request, DownloadRequest::Notes(..)),
            Self::Have { pulling, .. } => !pulling,
            _ => false,
        }
    }

    /// Returns whether the request is sent again if its response is lost. That holds for the questions about content and for
    /// the orders that are polled: their repetition is harmless, and the result of a command depends on each response.
    pub fn may_be_repeated(&self) -> bool {
        use RetentionRequest::{Fetch, History, Lacks, Outcomes, Parts, Preview, Supplies};
        matches!(
            self,
            Self::Have { .. }
                | Self::Find { .. }
                | Self::FindPrefix(_)
                | Self::Trees(_)
                | Self::Resolve(_)
                | Self::HasUploaded(..)
                | Self::Copy(CopyRequest::Count { .. } | CopyRequest::Secure { .. })
                | Self::Rollout(RolloutRequest::State(_))
                | Self::Upload(UploadRequest::Held(_) | UploadRequest::Copy(_))
                | Self::Retention(
                    Supplies(_)
                        | History(_)
                        | Fetch { .. }
                        | Parts(_)
                        | Preview(_)
                        | Outcomes(_)
                        | Lacks { .. }
                )
        )
    }

    /// Returns whether the request is within the size limits.
    pub fn within_limits(&self) -> bool {
        match self {
            Self::Sync(summary) => summary.members.len() <= crate::membership::MAX_MEMBERS,
            Self::Push(records) => records.len() <= MAX_RECORDS,
            Self::Have { ids, .. } | Self::Sweep { ids, .. } => ids.len() <= MAX_IDS,
            Self::Relay(relayed) => relayed.others.len() <= crate::membership::MAX_MEMBERS,
            Self::List(request) => request.source.len() <= MAX_PAGE_BYTES,
            Self::Renew { request } | Self::Admit(_, request) => request.len() <= 16 << 10,
            Self::Access(request) => request.within_limits(),
            Self::Tunnel(..) | Self::Strain | Self::HasUploaded(..) => true,
            Self::Download(request) => request.within_limits(),
            Self::Backup(request) => request.within_limits(),
            Self::Leaving(request) => request.within_limits(),
            Self::Upload(request) => request.within_limits(),
            Self::Mirror(MirrorRequest::Document { request, .. }) => request.url.len() <= MAX_URL_BYTES,
            Self::Mirror(MirrorRequest::Discard(keys)) => keys.len() <= MAX_IDS,
            Self::Mirror(MirrorRequest::Read { .. }) | Self::Build(_) => true,
            Self::Repository(RepositoryRequest::FetchSelection(_, selection)) => selection.within_limits(),
            Self::Network(request) => request.within_limits(),
            Self::Overview { others, .. } => others.len() <= MAX_OVERVIEW_GROUP,
            Self::Trees(ids) => ids.len() <= MAX_TREES,
            Self::Names | Self::Reports | Self::Fetch | Self::SpotCheck => true,
            Self::Hub(HubRequest::Report { location: HubLocation::Redirect(url), .. })
            | Self::Warm(WarmingRequest::Begin(
                WarmContent::Url { url, .. } | WarmContent::Selection { url, .. },
            )) => url.len() <= MAX_URL_BYTES,
            Self::TestContent { count, size_bytes } => {
                (1..=MAX_TEST_BLOBS).contains(count)
                    && size_bytes.checked_mul(u64::from(*count)).is_some_and(|total| total <= MAX_TEST_BYTES)
            }
            Self::Find { keys, .. } | Self::Invalidate { keys, .. } => keys.len() <= MAX_IDS,
            Self::Policies(digests) => digests.len() <= PARTITIONS,
            Self::Rollout(request) => request.within_limits(),
            Self::Retention(request) => request.within_limits(),
            Self::Copy(request) => request.within_limits(),
            Self::Copies(ids) => ids.len() <= MAX_POLICY_IDS,
            Self::Keep { keep, release } => keep.len().max(release.len()) <= MAX_POLICY_IDS,
            Self::Paxos(message) => message.within_limits(),
            Self::HoldAuthority(copy) => copy.within_limits(),
            Self::ChangeRef(_)
            | Self::Resolve(_)
            | Self::Announce(_)
            | Self::FindPrefix(_)
            | Self::Clock
            | Self::ShareTokens(_)
            | Self::Down
            | Self::Summary(_)
            | Self::Tables(_)
            | Self::Usage
            | Self::Mapped(_)
            | Self::Repository(_)
            | Self::Hub(_)
            | Self::Warm(_) => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_strings_for_earlier_releases() {
        let failure = || Failure::denied("no");
        for (response, head) in [
            (PeerResponse::Refused(vec![(7, failure())]), &[3, 8, 1, 7][..]),
            (PeerResponse::Fetching(FetchStatus::Failed(failure())), &[3, 17, 2]),
            (PeerResponse::Repository(RepositoryResponse::Refused(failure())), &[3, 18, 2]),
            (PeerResponse::Repository(RepositoryResponse::Fetched(Err(failure()))), &[3, 18, 4, 1]),
            (PeerResponse::Admitted(Err(failure())), &[3, 29, 1]),
        ] {
            assert_eq!(encode(&response), [head, b"\x0b[denied] no"].concat(), "{response:?}");
            let uncoded = [head, b"\x02no"].concat();
            assert_eq!(encode(&decode::<PeerResponse>(&uncoded).expect("a response")), uncoded);
        }
    }

    #[test]
    fn other_versions_and_trailing_bytes_are_rejected() {
        let request = PeerRequest::Have { ids: vec![BlobId::of(b"x")], pulling: true };
        let bytes = encode(&request);
        assert!(matches!(decode::<PeerRequest>(&bytes), Ok(PeerRequest::Have { pulling: true, .. })));
        let with = |at: usize, value: u8| {
            let mut bytes = bytes.clone();
            bytes[at] = value;
            bytes
        };
        assert_eq!(decode::<PeerRequest>(&with(0, 1)).err(), Some(MessageError::Version(1)));
        assert_eq!(decode::<PeerRequest>(&with(1, 99)).err(), Some(MessageError::Format));
        assert_eq!(
            decode::<PeerRequest>(&[bytes.clone(), vec![0]].concat()).err(),
            Some(MessageError::Format)
        );
        assert_eq!(decode::<PeerRequest>(&[]).err(), Some(MessageError::Format));
        for cut in 1..bytes.len() {
            assert!(decode::<PeerRequest>(&bytes[..cut]).is_err());
        }
        // An excessive length prefix must not cause a large allocation.
        assert_eq!(
            decode::<PeerRequest>(&[VERSION, 2, 0xff, 0xff, 0xff, 0xff, 0x7f]).err(),
            Some(MessageError::Format)
        );
        assert!(
            !PeerRequest::Have { ids: vec![BlobId::of(b"x"); MAX_IDS + 1], pulling: false }.within_limits()
        );
    }
}
