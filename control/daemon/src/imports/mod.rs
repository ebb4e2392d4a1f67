//! Imports of content by URL. The id of such content is unknown until it has been read.
//!
//! 1. Rendezvous hashing chooses one node for each file, and for each segment of a large file (`segments.rs`). That node reads it for the whole
//!    cluster (`bring.rs`). If it fails, the next node takes over.
//! 2. The reader checks the digest, size and tag that the server gives. If there is no digest, a second node checks some of the data
//!    (`second.rs`).
//! 3. The reader signs which content the URL had ([`Mapping`](mapping::Mapping)). From then on other nodes get the content from the members that
//!    have it.
//!
//! A directory becomes the tree of its files, and every node makes the same tree.
//!
//! **Architecture invariant:** no reader sees a byte of a file before the id of the content that has it is known and matches what the server says. That
//! content is the whole file where the server gives a digest of it, and at least a segment where it gives none (`along.rs`).

mod along;
mod arrival;
mod bring;
pub(crate) mod hub;
mod import;
mod list;
mod mapping;
mod reading;
mod sealed;
mod second;
mod segments;
mod sharing;
mod tree;
mod urls;
mod version;

use std::collections::{BTreeMap, HashMap};
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, Mutex};

use futures_util::FutureExt as _;
use tokio::sync::Semaphore;
use velo_object::NodeId;
use velo_proto::hub::{HubRequest, HubResponse};
use velo_proto::questions::SourceFile;
use velo_proto::readers::{Key, READ_BYTES, SecondLook};
use velo_socket::ErrorCode;

pub(crate) use along::Part;
pub(crate) use import::Import;
pub(crate) use list::Source;
pub(crate) use mapping::Mapping;
pub(crate) use tree::{MakeError, TreeMaker};
pub(crate) use urls::Urls;

use self::hub::{HubClient, HubTurns, Known};
use crate::cluster::Cluster;
use crate::directory::Holders;
use crate::metrics::Metrics;
use crate::peers::Peers;
use crate::remote::{
    Counting, DAMAGED, Location, NO_CONNECTION, Places, Remote, RemoteError, Turns, redact_url,
};
use crate::transfers::Jobs;
use crate::velod::{Velod, VelodError};

/// Why content of somebody else is not here.
#[derive(Debug, Clone, thiserror::Error)]
pub(crate) enum ImportError {
    /// It cannot be read there.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The node that was to read it could not.
    #[error("{why} (reported by node {node})")]
    Elsewhere {
        /// Who.
        node: String,
        /// What it said.
        why: String,
    },
    /// It is not the same for all who read it.
    #[error(
        "{} sent different bytes to node {node} and to this node: the file is changing, or is altered in transit; try again",
        redact_url(url)
    )]
    Differs {
        /// What.
        url: String,
        /// Who has looked, too.
        node: String,
    },
    /// It was read, and those who had it are gone.
    #[error("{} was downloaded, but no reachable node has it any more: try again", redact_url(.0))]
    Lost(String),
    /// No member reads it.
    #[error("no reachable node can download {}", redact_url(.0))]
    Nobody(String),
    /// velod failed.
    #[error(transparent)]
    Velod(#[from] VelodError),
    /// The files make no tree.
    #[error("the files of {} do not form a valid directory: {why}", redact_url(url))]
    Tree {
        /// Where they are.
        url: String,
        /// Why.
        why: String,
    },
    /// It was stopped.
    #[error("stopped: no client is waiting for {} any more", redact_url(.0))]
    Unwanted(String),
}

impl ImportError {
    /// Whether it says nothing about the other files of its origin.
    fn is_about_one_file(&self) -> bool {
        use RemoteError::{Absent, Archived, Changed, Damaged, Url};
        let Self::Remote(error) = self else { return matches!(self, Self::Differs { .. }) };
        matches!(error, Absent(_) | Archived { .. } | Changed(_) | Damaged(_) | Url(_))
    }

    /// Whether its origin gives a damaged file, to this node or to another.
    fn is_damage(&self) -> bool {
        match self {
            Self::Remote(error) => matches!(error, RemoteError::Damaged(_)),
            Self::Elsewhere { why: reason, .. } => reason.contains(DAMAGED),
            _ => false,
        }
    }

    /// For programs.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::Remote(error) => error.code(),
            Self::Velod(VelodError::Refused(error)) => error.code,
            error if error.is_refusal() => ErrorCode::Denied,
            Self::Differs { .. } => ErrorCode::Conflict,
            Self::Tree { .. } => ErrorCode::Invalid,
            Self::Unwanted(_) => ErrorCode::Cancelled,
            _ => ErrorCode::Unreachable,
        }
    }

    /// Whether its origin gave no answer, for as long as anybody waits.
    pub(crate) fn is_passing(&self) -> bool {
        use RemoteError::{Broken, Busy, Silent, Stalled};
        match self {
            Self::Remote(error) => matches!(error, Broken { .. } | Busy { .. } | Silent(_) | Stalled(_)),
            // Nobody who was asked has a way there.
            Self::Elsewhere { why: reason, .. } => reason.contains(NO_CONNECTION),
            _ => false,
        }
    }
}

/// Does something for whose end others wait: a panic is an error to them, or they would wait for ever.
async fn caught<T>(url: &str, work: impl Future<Output = Result<T, ImportError>>) -> Result<T, ImportError> {
    let fault = |_| {
        let reason = "velo-control had an internal error: see its log".to_owned();
        Err(RemoteError::Failed { url: url.to_owned(), why: reason }.into())
    };
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(fault)
}

/// Large files that are put together at once. Fewer than what can be ingested, or the segments that they wait for never could.
const ASSEMBLED: usize = 8;

/// The imports of this node, and what it reads for others.
pub(crate) struct Imports {
    node: NodeId,
    velod: Velod,
    peers: Peers,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    directory: Box<dyn Holders>,
    transfers: Box<dyn Jobs>,
    pub(crate) places: Places,
    /// The hub of Hugging Face, and what it has said lately.
    pub(crate) hub: String,
    pub(crate) hub_client: HubClient,
    /// The budget of requests to it.
    hub_turns: Arc<HubTurns>,
    counting: Counting,
    /// What this node reads for all.
    readings: Mutex<HashMap<Key, Arc<reading::Reading>>>,
    /// What this node has brought for its own users.
    arrivals: Mutex<HashMap<Key, Arc<arrival::Arrival>>>,
    imports: Mutex<BTreeMap<u64, Arc<Import>>>,
    /// A permit for each KiB.
    turns: Semaphore,
    assembling: Semaphore,
    second_look: Mutex<SecondLook>,
    refused: bring::Refused,
    checked: mapping::Checked,
    pub(crate) urls: Arc<Urls>,
}

impl Imports {
    /// With this way to S3, and this hub.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        directory: impl Holders + 'static,
        transfers: impl Jobs + 'static,
        places: Places,
        hub: String,
        hub_config: &velo_config::Hub,
    ) -> Self {
        let peers = cluster.peers();
        let turns = Arc::new(HubTurns::new(Arc::clone(&cluster)));
        let known = Known::new(Arc::clone(&cluster));
        Self {
            node: cluster.node,
            velod: peers.velod.clone(),
            metrics: Arc::clone(&peers.metrics),
            peers,
            cluster,
            directory: Box::new(directory),
            transfers: Box::new(transfers),
            places,
            hub,
            hub_client: HubClient::new(known, hub_config),
            counting: Counting::new(Arc::clone(&turns) as Arc<dyn Turns>),
            hub_turns: turns,
            readings: Mutex::default(),
            arrivals: Mutex::default(),
            imports: Mutex::default(),
            turns: Semaphore::new((READ_BYTES >> 10) as usize),
            assembling: Semaphore::new(ASSEMBLED),
            second_look: Mutex::default(),
            refused: bring::Refused::default(),
            checked: mapping::Checked::default(),
            urls: Arc::default(),
        }
    }

    /// Answers a member about the hub.
    pub(crate) async fn answer_hub(&self, question: HubRequest) -> HubResponse {
        match question {
            HubRequest::Known(_) | HubRequest::Keep(..) => self.hub_client.known.answer(question).await,
            HubRequest::Turn { .. } | HubRequest::Heard { .. } => self.hub_turns.answer(question),
        }
    }

    /// The way to a file elsewhere.
    fn remote(&self, file: &SourceFile, token: Option<String>) -> Result<Remote, RemoteError> {
        let (url, token) = sealed::open(&file.url, token);
        let place = match self.places.place(&url, token)? {
            // Only the hub gives digests.
            Location::Http(place) if file.version.tells_digest() => {
                Location::Http(place.counted(&self.counting))
            }
            place => place,
        };
        Ok(Remote { place, limit: Arc::clone(&self.places.limit) })
    }
}

#[cfg(test)]
mod tests;
