//! The messages between control services: one [`PeerRequest`] is answered by one [`PeerResponse`]. The sessions of velod carry them as calls.
//!
//! A message consists of a version byte and `postcard`. velod limits it to 4 MiB. The certificate of the session identifies the sender. Everything
//! that must be believed beyond that (records, names, keys, lists) has its own signature.

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use velo_object::{BlobId, IdPrefix, NodeId, ObjectId};

use crate::authority::AuthorityCopy;
use crate::directory::Key;
use crate::hub::{HubLocation, HubRequest, HubResponse};
use crate::questions::{Fetching, RepositoryRequest, RepositoryResponse, Second, SourceFile};
use crate::refs::{Change, RefDigest, RefError, RefName};
use crate::replication::{PARTS, Report, Seen};
use crate::signed::Signed;
use crate::warming::{WarmContent, WarmState, WarmingRequest};

/// Version of these messages.
const VERSION: u8 = 3;
/// The largest message, in bytes: what velod carries.
pub const MAX_MESSAGE_BYTES: usize = 4 << 20;
/// The most ids in one question.
pub const MAX_IDS: usize = 4096;
/// The most trees in one question.
pub const MAX_TREES: usize = 16;
/// The most ids with a policy in one question.
pub const MAX_POLICY_IDS: usize = 512;
/// The most names in one page of digests.
pub const PAGE_NAMES: usize = 1000;
/// The most records that one message pushes.
pub const MAX_RECORDS: usize = 1000;

/// The most that one speed test makes, in bytes and in contents.
pub const MAX_TEST_BYTES: u64 = 4 << 30;
/// Likewise.
pub const MAX_TEST_BLOBS: u32 = 1000;
/// The largest outboard that comes with a question: that of a segment.
const MAX_OUTBOARD_BYTES: usize = 16 << 10;
/// The longest URL, in bytes.
pub const MAX_URL_BYTES: usize = 16 << 10;

/// A question.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerRequest {
    /// Anti-entropy: what the caller knows. Answered by [`PeerResponse::Sync`].
    Sync(Box<Knowledge>),
    /// One page of the names that the caller knows, after `after` (all to the end, if `last`). [`PeerResponse::Names`].
    Names {
        /// Begin after this name.
        after: Option<RefName>,
        /// In order.
        page: Vec<RefDigest>,
        /// Whether the caller knows no names after these.
        last: bool,
    },
    /// News. [`PeerResponse::Done`], or [`PeerResponse::Refused`].
    Push(Vec<News>),
    /// A change of a name that the callee writes. [`PeerResponse::Changed`].
    ChangeRef(Change),
    /// What the callee has of these. [`PeerResponse::Have`].
    Have {
        /// Which.
        ids: Vec<BlobId>,
        /// Whether the caller is pulling them now, so that those who pull them too can take it as a source.
        pulling: bool,
    },
    /// Ids that begin so. [`PeerResponse::Ids`].
    Resolve(IdPrefix),
    /// A new certificate for the caller, from the authority. [`PeerResponse::Certificate`].
    Renew {
        /// A signing request with the caller's key, in DER.
        request: Vec<u8>,
    },
    /// How much of these trees the callee has. [`PeerResponse::Trees`].
    Trees(Vec<BlobId>),
    /// What time it is there. [`PeerResponse::Clock`].
    Clock,
    /// The callee makes contents that nobody else has, to be measured with. [`PeerResponse::TestContent`].
    TestContent {
        /// How many.
        count: u32,
        /// The size of each.
        size_bytes: u64,
    },
    /// An [`Announcement`](crate::directory::Announcement) of what the caller holds. [`PeerResponse::Done`], or [`PeerResponse::Later`].
    Announce(Signed),
    /// Whom the callee's index names for these. [`PeerResponse::Named`].
    Find {
        /// Which.
        keys: Vec<Key>,
        /// Whether the caller is getting them now, so that it is named to others.
        pulling: bool,
        /// About how many members are to be named for each.
        most: u16,
    },
    /// Whom the callee's index names for ids that begin with these 32 bits. [`PeerResponse::Named`], as for one id.
    FindPrefix(u32),
    /// A member turned out not to have these. [`PeerResponse::Done`].
    Disprove {
        /// Who.
        node: NodeId,
        /// What.
        keys: Vec<Key>,
    },
    /// Anti-entropy of policies: the caller's hashes, one for each part. [`PeerResponse::Policies`].
    Policies(Vec<[u8; 8]>),
    /// How far the callee's copies of these are. [`PeerResponse::Copies`].
    Copies(Vec<ObjectId>),
    /// From the node that reconciles their policies: what the callee is to keep, and what not any more. [`PeerResponse::Done`].
    Keep {
        /// To be fetched, if need be, and pinned.
        keep: Vec<ObjectId>,
        /// Enough others have these.
        release: Vec<ObjectId>,
    },
    /// How these policies stand, which the callee reconciles. [`PeerResponse::Reports`].
    Reports(Vec<ObjectId>),
    /// A file elsewhere that the callee is to read for all. [`PeerResponse::Fetching`].
    Fetch {
        /// Which version of which.
        file: SourceFile,
        /// With what it is read.
        token: Option<String>,
    },
    /// Which content a file elsewhere has, signed by the caller. [`PeerResponse::Done`].
    Mapped(Signed),
    /// About a Git repository. [`PeerResponse::Repository`].
    Repository(RepositoryRequest),
    /// The caller has read a file elsewhere that has no digest: the callee is to look at some of it, too. [`PeerResponse::Second`].
    Second {
        /// Which version of which.
        file: SourceFile,
        /// With what it is read.
        token: Option<String>,
        /// The content that it had.
        blob: BlobId,
        /// Its outboard; empty where it has none.
        #[serde(with = "serde_bytes")]
        outboard: Vec<u8>,
    },
    /// About requests to the Hugging Face hub, whose account the callee keeps. [`PeerResponse::Hub`].
    Hub(HubRequest),
    /// About content that the callee is to have ahead of time. [`PeerResponse::Warm`], or [`PeerResponse::Drained`].
    Warm(WarmingRequest),
    /// The callee is to hold the cluster's authority, too. [`PeerResponse::Done`].
    HoldAuthority(AuthorityCopy),
}

/// What a node knows, in few bytes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Knowledge {
    /// The members, and the versions of their records.
    pub members: Vec<(NodeId, u64)>,
    /// Number of the list of revocations.
    pub revoked_serial: u64,
    /// Epoch of the gossip key.
    pub gossip_epoch: Option<u32>,
    /// Hash of all names.
    pub refs: [u8; 32],
    /// Hash of all policies.
    pub policies: [u8; 32],
}

/// News that bears its own signature.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum News {
    /// A member's record.
    Member(Signed),
    /// The state of a name.
    Ref(Signed),
    /// A list of revocations.
    Revoked(Signed),
    /// A gossip key.
    GossipKey(Signed),
    /// A policy.
    Policy(Signed),
}

/// What the callee has of a blob.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Holding {
    /// Its size, if known.
    pub size_bytes: Option<u64>,
    /// Whether all of it is there.
    pub complete: bool,
    /// How many pieces are there.
    pub pieces: u64,
    /// Whether a job is getting it.
    pub pulling: bool,
    /// Where a job is getting it and the callee may read it from the origin: how many bytes of it have been read so far.
    pub origin_bytes: Option<u64>,
}

/// Members named for ids.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Named {
    nodes: Vec<NodeId>,
    /// For each id, places in `nodes`.
    of: Vec<Vec<u16>>,
}

impl Named {
    /// Names these for the next id.
    pub fn push(&mut self, nodes: &[NodeId]) {
        let place = |node: &NodeId| {
            let known = self.nodes.iter().position(|known| known == node);
            let place = known.unwrap_or_else(|| {
                self.nodes.push(*node);
                self.nodes.len() - 1
            });
            u16::try_from(place).ok()
        };
        let places = nodes.iter().filter_map(place).collect();
        self.of.push(places);
    }

    /// All of them.
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Each with the id that it is named for, `most` for one at most; these are the ids that were asked about.
    pub fn iter<'a>(&'a self, keys: &'a [Key], most: usize) -> impl Iterator<Item = (Key, NodeId)> + 'a {
        let named = move |places: &'a Vec<u16>| {
            places.iter().take(most).filter_map(|place| self.nodes.get(usize::from(*place)))
        };
        keys.iter().zip(&self.of).flat_map(move |(key, places)| named(places).map(|node| (*key, *node)))
    }
}

/// How much of a tree is somewhere.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TreeHolding {
    /// The packs and large files that it names and that are complete.
    pub complete: u64,
    /// All that it names.
    pub total: u64,
}

/// An answer.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum PeerResponse {
    /// What the caller lacks; whether the callee lacks something; whether names differ.
    Sync {
        /// What the caller lacks.
        news: Vec<News>,
        /// Members of which the caller knows newer records: it should push them.
        want_members: bool,
        /// The callee's number of the list of revocations.
        revoked_serial: u64,
        /// The callee's epoch.
        gossip_epoch: Option<u32>,
        /// The callee's hash of all names.
        refs: [u8; 32],
        /// The callee's hash of all policies.
        policies: [u8; 32],
    },
    /// Records that the caller lacks, and names that the callee wants.
    Names {
        /// To be merged.
        records: Vec<Signed>,
        /// To be pushed.
        want: Vec<RefName>,
    },
    /// Done: all news that was pushed is known to the callee now, and kept.
    Done,
    /// The new record, or why there is none.
    Changed(Result<Signed, RefError>),
    /// One for each id.
    Have(Vec<Option<Holding>>),
    /// The ids that begin so; a kind where it is known.
    Ids(Vec<(BlobId, Option<ObjectId>)>),
    /// A certificate in DER.
    Certificate(Vec<u8>),
    /// One for each tree; none where its table is not there.
    Trees(Vec<Option<TreeHolding>>),
    /// News that was pushed and that the callee did not believe or could not keep: which by number, and why. All other news was taken.
    Refused(Vec<(u32, String)>),
    /// Milliseconds since the Unix epoch.
    Clock(u64),
    /// The contents that were made.
    TestContent(Vec<BlobId>),
    /// Not now: again after so many milliseconds.
    Later(u64),
    /// The callee is drained: it may have it, and serves nobody.
    Drained,
    /// Members that are said to hold what was asked for, or get it.
    Named(Named),
    /// Policies that the caller may lack, and the callee's hashes.
    Policies {
        /// To be merged.
        policies: Vec<Signed>,
        /// One for each part.
        digests: Vec<[u8; 8]>,
    },
    /// One for each id; none where nothing of it is there.
    Copies(Vec<Option<Seen>>),
    /// One for each id; none where the callee has not come to it.
    Reports(Vec<Option<Report>>),
    /// Where it stands with the file.
    Fetching(Fetching),
    /// About a Git repository.
    Repository(RepositoryResponse),
    /// Whether a second node has read the same.
    Second(Second),
    /// About requests to the Hugging Face hub.
    Hub(HubResponse),
    /// How far the callee is with it; none where it does not know the number.
    Warm(Option<WarmState>),
}

/// Why a message is not understood.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MessageError {
    /// It speaks another version.
    #[error("it speaks version {0} of the control protocol, this node speaks {VERSION}")]
    Version(u8),
    /// It cannot be read, or exceeds a limit.
    #[error("a message that cannot be read or is too long")]
    Format,
}

/// Writes a message.
pub fn encode<T: Serialize>(message: &T) -> Vec<u8> {
    postcard::to_io(message, vec![VERSION]).expect("plain data")
}

/// Reads a message.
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
    /// Whether it keeps the limits.
    pub fn within_limits(&self) -> bool {
        match self {
            Self::Sync(knowledge) => knowledge.members.len() <= crate::membership::MAX_MEMBERS,
            Self::Names { page, .. } => page.len() <= PAGE_NAMES,
            Self::Push(news) => news.len() <= MAX_RECORDS,
            Self::Have { ids, .. } => ids.len() <= MAX_IDS,
            Self::Renew { request } => request.len() <= 16 << 10,
            Self::Trees(ids) => ids.len() <= MAX_TREES,
            Self::Fetch { file, .. } => file.url.len() <= MAX_URL_BYTES,
            Self::Second { file, outboard, .. } => {
                file.url.len() <= MAX_URL_BYTES && outboard.len() <= MAX_OUTBOARD_BYTES
            }
            Self::Hub(HubRequest::Heard { place: HubLocation::Elsewhere(url), .. })
            | Self::Warm(WarmingRequest::Begin(WarmContent::Url { url, .. })) => url.len() <= MAX_URL_BYTES,
            Self::TestContent { count, size_bytes } => {
                (1..=MAX_TEST_BLOBS).contains(count)
                    && size_bytes.checked_mul(u64::from(*count)).is_some_and(|all| all <= MAX_TEST_BYTES)
            }
            Self::Find { keys, .. } | Self::Disprove { keys, .. } => keys.len() <= MAX_IDS,
            Self::Policies(digests) => digests.len() <= PARTS,
            Self::Copies(ids) | Self::Reports(ids) => ids.len() <= MAX_POLICY_IDS,
            Self::Keep { keep, release } => keep.len().max(release.len()) <= MAX_POLICY_IDS,
            Self::HoldAuthority(copy) => copy.within_limits(),
            Self::ChangeRef(_)
            | Self::Resolve(_)
            | Self::Announce(_)
            | Self::FindPrefix(_)
            | Self::Clock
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
    fn messages_of_another_version_or_with_more_behind_are_refused() {
        let ask = PeerRequest::Have { ids: vec![BlobId::of(b"x")], pulling: true };
        let bytes = encode(&ask);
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
        // A length that promises more than there is allocates nothing of that size.
        assert_eq!(
            decode::<PeerRequest>(&[VERSION, 2, 0xff, 0xff, 0xff, 0xff, 0x7f]).err(),
            Some(MessageError::Format)
        );
        assert!(
            !PeerRequest::Have { ids: vec![BlobId::of(b"x"); MAX_IDS + 1], pulling: false }.within_limits()
        );
    }
}
