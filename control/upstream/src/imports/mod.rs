//! Imports of content by URL. The id of such content is unknown until it has been read.
//!
//! 1. `list.rs` resolves the URL to files and versions. `in_flight.rs` combines requests for the same file.
//! 2. Rendezvous hashing chooses one node for each file, and for each segment (32 to 128 MiB) of a large
//!    file. If that node fails or stalls, the next one takes over (`dispatch.rs`).
//! 3. The node downloads the data and checks the digest, size and ETag that the server reports
//!    (`download.rs`). Without a digest, a second node checks a sample (`cross_check.rs`).
//! 4. It signs which blob the URL contained (`mapping.rs`).
//! 5. Other nodes fetch the blob from its holders (`pull.rs`), and join the segments (`assemble.rs`).
//!
//! A node that cannot connect to the server leaves steps 1 and 3 to a member that can (`egress.rs`).
//! A directory becomes the tree of its files, and every node makes the same tree.
//! A caller can instead request single files as it reads them (`on_demand.rs`).
//!
//! **Architecture invariant:** no reader sees a byte of a file before the blob with that byte has a known id
//! and matches the server's metadata. That blob is the complete file if the server reports a digest, and
//! otherwise at least a segment (`partial.rs`). Only the mirrors read earlier (`arriving.rs`), and they
//! complete no response before that.

mod arriving;
mod assemble;
mod cross_check;
mod dispatch;
mod download;
mod egress;
mod import;
mod in_flight;
mod limit_share;
mod list;
mod mapping;
mod on_demand;
mod partial;
mod pull;
mod segments;
mod spool;
mod tree;
mod url_secrets;
mod urls;
mod version;

use std::collections::BTreeMap;
use std::panic::AssertUnwindSafe;
use std::sync::{Arc, OnceLock, Weak};

use futures_util::FutureExt as _;
use parking_lot::Mutex;
use reqwest::StatusCode;
use velo_core::cluster::Cluster;
use velo_core::directory::Holders;
use velo_core::transfers::Jobs;
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, Failure, FailureCode, NodeId};
use velo_proto::hub::{HubRequest, HubResponse};
use velo_proto::mirror::Arrived;
use velo_proto::payloads::{FetchStatus, SourceFile, SpotCheckResult};
use velo_proto::readers::Key;
use velo_proto::signed::Signed;
use velo_remote::{Metering, ObjectStores, RemoteError, redact_url};
use velo_serving::ApiError;
use velo_serving::error::code;
use velo_socket::ErrorCode;

pub(crate) use arriving::ArrivingFile;
pub(crate) use import::ImageImporter;
pub use import::Import;
pub use list::{Source, s3_object};
pub use partial::Part;
pub(crate) use segments::segments;
pub use urls::Urls;

use self::assemble::Assembler;
use self::cross_check::CrossChecker;
use self::dispatch::Dispatcher;
use self::download::Downloader;
use self::egress::Egress;
use self::in_flight::InFlight;
use self::limit_share::LimitShare;
use self::list::Sources;
use self::mapping::Mappings;
use self::pull::Puller;
use crate::hub::{ClusterBudget, HubClient, RecordStore};

/// The reason why an import failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ImportError {
    /// A request to the server failed.
    #[error(transparent)]
    Remote(#[from] RemoteError),
    /// The nodes that were assigned the download reported a failure.
    #[error("{failure} (reported by node {node})")]
    Download {
        /// The name of the node.
        node: String,
        /// Its report.
        failure: Failure,
    },
    /// The cross-check found different bytes.
    #[error(
        "{} sent different bytes to node {node} and to this node: the file is changing, or is altered in transit; try again",
        redact_url(url)
    )]
    CrossCheckMismatch {
        /// The URL to display.
        url: String,
        /// The node that performed the cross-check.
        node: String,
    },
    /// All holders disappeared after the download.
    #[error("{} was downloaded, but no reachable node has it any more: try again", redact_url(.0))]
    Lost(String),
    /// No member accepted the download.
    #[error("no reachable node can download {}", redact_url(.0))]
    NoDownloader(String),
    /// velod failed.
    #[error(transparent)]
    Velod(#[from] VelodError),
    /// The files do not form a valid tree.
    #[error("the files of {} do not form a valid directory: {reason}", redact_url(url))]
    Tree {
        /// The URL to display.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The import was cancelled or abandoned.
    #[error("stopped: no client is waiting for {} any more", redact_url(.0))]
    Cancelled(String),
}

impl From<ImportError> for ApiError {
    fn from(error: ImportError) -> Self {
        match error {
            ImportError::Remote(error) => error.into(),
            ImportError::Velod(error) => error.into(),
            // The clients of the endpoints would take a 4xx for a fault of their own request.
            ImportError::Download { ref failure, .. } if failure.code != FailureCode::Denied => {
                Self::new(StatusCode::BAD_GATEWAY, error.code().name(), error)
            }
            error => {
                let (status, code) = code(error.code());
                Self::new(status, code, error)
            }
        }
    }
}

impl ImportError {
    /// Returns the cause, which does not depend on the node that has read the file.
    pub fn failure_code(&self) -> FailureCode {
        match self {
            Self::Remote(error) => error.failure_code(),
            Self::Download { failure, .. } => failure.code,
            Self::Velod(error) => error.failure_code(),
            Self::CrossCheckMismatch { .. } => FailureCode::Conflict,
            Self::Tree { .. } => FailureCode::Invalid,
            Self::Lost(_) | Self::NoDownloader(_) | Self::Cancelled(_) => FailureCode::Unavailable,
        }
    }

    /// Whether a download on any node did not match its digest.
    pub fn is_digest_mismatch(&self) -> bool {
        self.failure_code() == FailureCode::Mismatch
    }

    /// Whether the file was replaced during a download on any node.
    pub fn is_changed(&self) -> bool {
        self.failure_code() == FailureCode::Changed
    }

    /// Returns the code for callers of the API.
    pub fn code(&self) -> ErrorCode {
        match self {
            Self::Velod(VelodError::Refused(error)) => error.code,
            Self::Cancelled(_) => ErrorCode::Cancelled,
            _ => self.failure_code().into(),
        }
    }

    /// Whether the server stayed unreachable or busy through all retries.
    pub fn is_transient(&self) -> bool {
        matches!(self, Self::Remote(_) | Self::Download { .. })
            && matches!(self.failure_code(), FailureCode::NoRoute | FailureCode::Unavailable)
    }
}

/// Whether a failure concerns only one file, and not its server or its reader.
fn is_about_one_file(code: FailureCode) -> bool {
    use FailureCode::{Archived, Changed, Conflict, Invalid, Mismatch, NotFound};
    matches!(code, NotFound | Archived | Changed | Conflict | Mismatch | Invalid)
}

/// Converts a panic into an error, so that callers who wait for the result do not hang.
async fn catch_panic<T>(
    url: &str,
    work: impl Future<Output = Result<T, ImportError>>,
) -> Result<T, ImportError> {
    let panic_error = |_| {
        let message =
            format!("cannot read {}: velo-control had an internal error: see its log", redact_url(url));
        Err(RemoteError::Reported(Failure::other(message)).into())
    };
    AssertUnwindSafe(work).catch_unwind().await.unwrap_or_else(panic_error)
}

/// The import service: the imports that callers on this node have started, and the components that run them.
pub struct Imports {
    velod: Velod,
    imports: Mutex<BTreeMap<u64, Arc<Import>>>,
    /// The URL of the configured Hugging Face hub.
    pub hub_url: String,
    /// The client for the real hub.
    pub hub_client: Arc<HubClient>,
    hub_budget: Arc<ClusterBudget>,
    /// Set after construction, because that service uses this one.
    pub images: OnceLock<Weak<dyn ImageImporter>>,
    /// The URLs of imported blobs.
    pub urls: Arc<Urls>,
    /// The listing of URLs.
    pub sources: Arc<Sources>,
    pub(crate) egress: Arc<Egress>,
    /// The blob for each version of a URL.
    pub mappings: Arc<Mappings>,
    /// The running downloads.
    pub in_flight: Arc<InFlight>,
    /// This node's share of the rate limits.
    pub limit_share: Arc<LimitShare>,
    cross_checker: Arc<CrossChecker>,
    downloader: Arc<Downloader>,
    dispatcher: Arc<Dispatcher>,
    puller: Arc<Puller>,
}

impl Imports {
    /// Creates the service on top of the services that it uses.
    pub fn new(
        cluster: Arc<Cluster>,
        directory: impl Holders + 'static,
        transfers: impl Jobs + 'static,
        stores: ObjectStores,
        hub: String,
        hub_config: &velo_config::Hub,
    ) -> Self {
        let (velod, directory, urls) = (cluster.peers().velod, Arc::new(directory), Arc::<Urls>::default());
        let hub_budget = Arc::new(ClusterBudget::new(cluster.clone()));
        let hub_client = Arc::new(HubClient::new(RecordStore::new(cluster.clone()), hub_config));
        let limit_share = LimitShare::new(cluster.clone(), directory.clone(), stores.limit.clone());
        let sources = Sources::new(stores, Metering::new(hub_budget.clone()), hub_client.clone());
        let mappings = Mappings::new(cluster.clone(), directory, urls.clone());
        let cross_checker = CrossChecker::new(cluster.clone(), sources.clone(), mappings.clone());
        let downloader =
            Downloader::new(cluster.clone(), sources.clone(), mappings.clone(), cross_checker.clone());
        let egress = Egress::new(cluster.clone(), sources.clone());
        let dispatcher =
            Dispatcher::new(cluster.clone(), mappings.clone(), downloader.clone(), egress.clone());
        let puller = Puller::new(velod.clone(), Box::new(transfers), mappings.clone());
        let assembler = Assembler::new(cluster.clone(), mappings.clone(), dispatcher.clone(), puller.clone());
        let in_flight = InFlight::new(cluster, dispatcher.clone(), assembler);
        Self {
            velod,
            imports: Mutex::default(),
            hub_url: hub,
            hub_client,
            hub_budget,
            images: OnceLock::new(),
            urls,
            sources,
            egress,
            mappings,
            in_flight,
            limit_share,
            cross_checker,
            downloader,
            dispatcher,
            puller,
        }
    }

    /// Handles a request to download a file. See [`Downloader::start_or_poll`].
    pub(crate) async fn handle_download(
        &self,
        file: &SourceFile,
        token: Option<String>,
        is_local: bool,
    ) -> FetchStatus {
        self.downloader.start_or_poll(file, token, is_local).await
    }

    /// Handles a member's request for bytes of a running download.
    pub(crate) async fn handle_read(&self, key: &Key, offset: u64) -> Arrived {
        self.downloader.read_running(key, offset, arriving::REMOTE_READ_BYTES).await
    }

    /// Returns the nodes that may read a URL for a mirror.
    pub(crate) fn mirror_readers(&self, url: &str) -> Vec<NodeId> {
        self.dispatcher.candidates(url, true)
    }

    /// Handles a member's request to cross-check its download.
    pub(crate) async fn handle_cross_check(
        &self,
        file: &SourceFile,
        token: Option<String>,
        blob: BlobId,
        outboard: &[u8],
    ) -> SpotCheckResult {
        self.cross_checker.check(file, token, blob, outboard).await
    }

    /// Verifies and stores a mapping that a member has pushed.
    pub(crate) async fn accept_mapping(&self, signed: &Signed) -> Result<(), Failure> {
        self.mappings.accept(signed).await
    }

    /// Removes untrusted and surplus mappings.
    pub async fn expire_mappings(&self) {
        self.mappings.expire().await;
    }

    /// Handles a member's request about hub records or the hub's rate limit.
    pub(crate) async fn handle_hub_request(&self, request: HubRequest) -> HubResponse {
        match request {
            HubRequest::GetCached(_) | HubRequest::PutCached(..) => {
                self.hub_client.records.handle(request).await
            }
            HubRequest::Permit { .. } | HubRequest::Report { .. } => self.hub_budget.handle(request),
        }
    }
}

#[cfg(test)]
mod tests;
