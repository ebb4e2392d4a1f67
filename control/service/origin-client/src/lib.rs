//! Reads from outside the cluster: objects in S3, in other clouds or in a folder, files over HTTP, and shared folders.
//! [`Remote::probe`] finds the current version, and [`Remote::read`] returns its bytes with one request.
//! [`Ranges`] reads many ranges at once.
#![forbid(unsafe_code)]

mod advice;
mod answers;
mod bucket;
mod ca_bundle;
mod caller_keys;
mod causes;
pub mod checksum;
mod client;
mod concurrency;
mod credentials;
mod digest;
mod direct;
pub mod health;
mod http;
mod incoming;
mod limit;
mod link;
mod listing;
mod login;
mod metered;
#[cfg(any(test, feature = "testing"))]
pub mod mock;
mod objects;
mod pipe;
mod probe;
mod range;
mod read;
mod receive;
mod redirect;
mod resolver;
mod response;
mod retry;
mod sequential;
mod servers;
mod service;
mod shared;
mod storage;
mod target;
mod trust_store;
mod validator;
mod xml;

use std::sync::{Arc, Once};
use std::time::Duration;

use futures_util::stream::BoxStream;
use object_store::ObjectStore;
use object_store::path::Path;
use velo_object::{ErrorCode, Failure, FailureCode};
use velo_runtime::boxed;

pub use answers::Delay;
pub use bucket::{Bucket, UploadBody};
pub use caller_keys::bind_to_keys;
pub use client::{client, client_builder, failed as request_failed, no_redirect_client};
pub use digest::Digest;
pub use direct::framing;
pub use http::HttpFile;
pub use limit::Limit;
pub use listing::{Object, Pages};
pub use login::Logins;
pub use metered::{Metering, RequestBudget};
pub use objects::ObjectStores;
pub use pipe::PipeWriter;
pub use probe::ProbeResult;
pub use range::{CountedRange, Ranges};
pub use receive::Receiver;
pub use retry::with_retries;
pub use servers::{add_shared_folder, current_delay, record_delay, server, wait_for_outage};
pub use service::{is_storage, respell, split_bucket, url_of_version};
pub use shared::{ListedFile, SharedDirectory, SharedListing, SharedPath, THREAD_NAME as SHARED_THREAD_NAME};
pub use storage::{Multipart, Storage};
pub use target::Target;
pub use validator::{Validator, VersionCheck};
pub use velo_api::{redact_url, redact_urls_in};
pub use xml::Element;

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for the start of a response. Some services fetch or hash an object first.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for a metadata request, and between two chunks of a body.
pub const STALL_TIMEOUT: Duration = Duration::from_secs(10);
const USER_AGENT: &str = concat!("velo/", env!("CARGO_PKG_VERSION"));

/// The bytes of a file, in order.
pub type Chunks = BoxStream<'static, Result<bytes::Bytes, RemoteError>>;

/// Returns the remedy for a missing URL whose last segment looks like a pattern.
fn pattern_hint(url: &str) -> &'static str {
    let is_pattern = !url.contains('?') && url.rsplit('/').next().is_some_and(|name| name.contains('*'));
    if is_pattern {
        "; a URL is not a pattern: name the directory, and select files with --include"
    } else {
        ""
    }
}

/// An error when reading an external file. Messages show URLs without their secrets.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RemoteError {
    /// The file does not exist.
    #[error("there is nothing at {}{}", redact_url(.0), pattern_hint(.0))]
    NotFound(String),
    /// Access is denied.
    #[error("{} may not be read: {}", redact_url(url), redact_urls_in(reason))]
    Denied {
        /// The URL to display.
        url: String,
        /// The server's response, and a suggested fix.
        reason: String,
    },
    /// This node has no credentials, so the server was not asked.
    #[error("{} may not be read: {}", redact_url(url), redact_urls_in(reason))]
    NoCredentials {
        /// The URL to display.
        url: String,
        /// The cause, and a suggested fix.
        reason: String,
    },
    /// The object must be restored from an archive first.
    #[error("{} is archived: {}; restore it there first", redact_url(url), redact_urls_in(reason))]
    Archived {
        /// The URL to display.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The version changed during the download.
    #[error("{} was changed while it was read: try again when no program is writing to it", redact_url(.0))]
    Changed(String),
    /// The server does not serve the requested range.
    #[error("{} does not support range requests", redact_url(.0))]
    NoRange(String),
    /// The server limits the rate, or has a transient error.
    #[error("{} cannot be read now: {}{}", redact_url(url), redact_urls_in(reason), retry_hint(*retry_after))]
    Busy {
        /// The URL to display.
        url: String,
        /// 408, 429 or 5xx.
        status: u16,
        /// The cause.
        reason: String,
        /// The delay in `Retry-After`.
        retry_after: Option<Duration>,
    },
    /// This node cannot connect to the server.
    #[error("{} cannot be read: {}", redact_url(url), redact_urls_in(reason))]
    NoRoute {
        /// The file.
        url: String,
        /// The cause, and a suggested fix.
        reason: String,
    },
    /// The connection was interrupted.
    #[error("{} cannot be read: {}", redact_url(url), redact_urls_in(reason))]
    Connection {
        /// The URL to display.
        url: String,
        /// The cause.
        reason: String,
    },
    /// A permanent failure.
    #[error("{} cannot be read: {}", redact_url(url), redact_urls_in(reason))]
    Failed {
        /// The URL to display.
        url: String,
        /// The cause.
        reason: String,
    },
    /// The data does not match the digest that the server reports.
    #[error(
        "{} is damaged where it comes from: the data does not match the digest that its server reports",
        redact_url(.0)
    )]
    Damaged(String),
    /// The body stopped arriving.
    #[error("{} has stalled: no data arrived for {} s", redact_url(.0), STALL_TIMEOUT.as_secs())]
    Stalled(String),
    /// The response did not start in time.
    #[error("{} does not answer: no data arrived for {} s", redact_url(.0), .1.as_secs())]
    NoResponse(String, Duration),
    /// The URL is invalid or unsupported.
    #[error("{}", redact_urls_in(.0))]
    Url(String),
    /// No client for a bucket or folder can be created on this node.
    #[error("{}", redact_urls_in(.0))]
    Unconfigured(String),
    /// A failure that a node has classified already.
    #[error(transparent)]
    Reported(Failure),
}

impl RemoteError {
    /// Returns the code for callers of the API.
    pub fn code(&self) -> ErrorCode {
        self.failure_code().into()
    }

    /// Returns the code for other nodes.
    pub fn failure_code(&self) -> FailureCode {
        match self {
            Self::NotFound(_) => FailureCode::NotFound,
            Self::Denied { .. } | Self::NoCredentials { .. } => FailureCode::Denied,
            Self::Archived { .. } => FailureCode::Archived,
            Self::Changed(_) => FailureCode::Changed,
            Self::Damaged(_) => FailureCode::Mismatch,
            Self::Url(_) => FailureCode::Invalid,
            Self::Unconfigured(_) => FailureCode::Unconfigured,
            Self::NoRoute { .. } => FailureCode::NoRoute,
            Self::Busy { .. } | Self::Connection { .. } | Self::Stalled(_) | Self::NoResponse(..) => {
                FailureCode::Unavailable
            }
            Self::NoRange(_) | Self::Failed { .. } => FailureCode::Upstream,
            Self::Reported(failure) => failure.code,
        }
    }

    /// Whether the server is unreachable or busy.
    pub fn is_transient(&self) -> bool {
        matches!(self.failure_code(), FailureCode::NoRoute | FailureCode::Unavailable)
    }

    /// Returns the URL and the cause, if the error has both.
    fn parts(&self) -> Option<(&str, &str)> {
        match self {
            Self::Denied { url, reason }
            | Self::NoCredentials { url, reason }
            | Self::Busy { url, reason, .. }
            | Self::NoRoute { url, reason }
            | Self::Connection { url, reason }
            | Self::Failed { url, reason } => Some((url, reason)),
            _ => None,
        }
    }

    /// Words the error for a write.
    fn of_write(self) -> Self {
        let Some((url, reason)) = self.parts() else { return self };
        let message = format!("{} cannot be written: {}", redact_url(url), redact_urls_in(reason));
        Self::Reported(Failure::new(self.failure_code(), message))
    }

    /// Creates the error for a failed attempt to connect.
    fn no_route(url: String, cause: &str) -> Self {
        let reason = format!("the connection failed ({cause}); {}", advice::connection_advice(&url, cause));
        Self::NoRoute { url, reason }
    }

    /// Creates the error for a client that cannot be created.
    fn unconfigured(url: &str, reason: &str) -> Self {
        Self::Unconfigured(format!("`{url}` cannot be used: {reason}"))
    }
}

impl From<RemoteError> for Failure {
    fn from(error: RemoteError) -> Self {
        Self::new(error.failure_code(), error)
    }
}

fn retry_hint(after: Option<Duration>) -> String {
    after.map_or(String::new(), |after| format!("; the server asks for a retry in {} s", after.as_secs()))
}

/// An external file that is read within the cluster's rate limits.
#[derive(Debug, Clone)]
pub struct Remote {
    /// The place of the file.
    pub location: Location,
    /// The rate limits for reading it.
    pub limit: Arc<Limit>,
}

/// The location of an external file.
#[derive(Debug, Clone)]
pub enum Location {
    /// An object in the folder of an origin.
    Folder {
        /// The folder.
        store: Arc<dyn ObjectStore>,
        /// The object's key.
        path: Path,
        /// The URL for messages.
        url: String,
    },
    /// A file over HTTP, which may be an object in a bucket.
    Http(HttpFile),
    /// A file below a shared folder.
    Shared(SharedPath),
}

impl Remote {
    /// Returns the URL for messages.
    pub fn url(&self) -> &str {
        match &self.location {
            Location::Folder { url, .. } => url,
            Location::Http(file) => file.url(),
            Location::Shared(file) => &file.url,
        }
    }

    /// Returns the time for which a body may pause. A shared folder has a shorter limit of its own.
    fn stall_timeout(&self) -> Duration {
        if matches!(self.location, Location::Shared(_)) { FIRST_BYTE_TIMEOUT } else { STALL_TIMEOUT }
    }

    /// Finds the current version of the file.
    #[boxed]
    pub async fn probe(&self) -> Result<ProbeResult, RemoteError> {
        use object_store::ObjectStoreExt as _;
        self.limit.acquire_request(self.url()).await;
        let (store, path, url) = match &self.location {
            Location::Http(file) => return file.probe().await,
            Location::Shared(file) => {
                return Ok(ProbeResult::File { validator: file.probe().await?, ranges: true });
            }
            Location::Folder { store, path, url } => (store, path, url),
        };
        let meta = store.head(path).await.map_err(|error| causes::folder_error(url, &error))?;
        let validator = Validator { etag: meta.e_tag, modified: None, size_bytes: Some(meta.size) };
        let ranges = validator.etag.is_some();
        Ok(ProbeResult::File { validator, ranges })
    }

    /// Downloads a small HTTP file without ranges, in any version. Returns `None` for other files.
    #[boxed]
    pub async fn download_small(&self) -> Result<Option<bytes::Bytes>, RemoteError> {
        let Location::Http(file) = &self.location else { return Ok(None) };
        self.limit.acquire_request(self.url()).await;
        file.download_small().await
    }

    /// Like [`Self::size`], but also fails if an HTTP or S3 server reports the file as archived.
    #[boxed]
    pub async fn readable_size(&self) -> Result<Option<u64>, RemoteError> {
        match &self.location {
            Location::Folder { .. } | Location::Shared(_) => self.size().await,
            Location::Http(file) => file.readable_size().await,
        }
    }

    /// Returns the size, if the server reports it. Fails if the file is missing.
    #[boxed]
    pub async fn size(&self) -> Result<Option<u64>, RemoteError> {
        match &self.location {
            Location::Folder { store, path, url } => {
                use object_store::ObjectStoreExt as _;
                let meta = store.head(path).await.map_err(|error| causes::folder_error(url, &error))?;
                Ok(Some(meta.size))
            }
            Location::Http(file) => file.size().await,
            Location::Shared(file) => Ok(file.probe().await?.size_bytes),
        }
    }
}

/// Installs the cryptography provider of rustls. Call this before opening a TLS connection to another
/// service.
pub fn install_tls_provider() {
    static ONCE: Once = Once::new();
    // A provider that is already installed is fine.
    ONCE.call_once(|| _ = rustls::crypto::aws_lc_rs::default_provider().install_default());
}
