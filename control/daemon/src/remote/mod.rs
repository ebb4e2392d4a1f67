//! Reads from outside the cluster: objects in S3, in other clouds or in a folder, and files over HTTP. [`Remote::look`] finds the current version, and
//! [`Remote::read`] returns its bytes in order while it reads many ranges at once.

mod bucket;
mod client;
mod clouds;
mod http;
mod limit;
mod metered;
#[cfg(test)]
pub(crate) mod mock;
mod objects;
mod pipe;
mod probe;
mod read;
mod retry;
mod store_error;
mod validator;
mod write;
mod xml;

use std::sync::{Arc, Once};
use std::time::Duration;

use futures_util::stream::BoxStream;
use object_store::ObjectStore;
use object_store::path::Path;
use velo_socket::ErrorCode;

pub(crate) use bucket::{Bucket, Object};
pub(crate) use client::{NO_CONNECTION, client, failed as request_failed, still_client};
pub(crate) use http::HttpFile;
pub(crate) use limit::Limit;
pub(crate) use metered::{Counting, Turns};
pub(crate) use objects::Places;
pub(crate) use pipe::{Digest, Pour};
pub(crate) use probe::Looked;
pub(crate) use read::begun;
pub(crate) use retry::{note_waiting, patiently, server, waiting_for};
pub(crate) use store_error::explained;
pub(crate) use validator::{Edition, Expected};
pub(crate) use velo_api::{redact_url, redact_urls_in};
pub(crate) use write::Content;
pub(crate) use xml::Element;

/// How long a connection may take to come about.
const CONNECT: Duration = Duration::from_secs(5);
/// How long an answer may take to begin: some services fetch, or hash, what they are asked for first.
const FIRST_BYTE: Duration = Duration::from_secs(60);
/// How long a question or a read that has begun may stand still.
pub(crate) const STALLED: Duration = Duration::from_secs(10);

/// How an error says that an origin gives a damaged file. Members tell each other errors as text.
pub(crate) const DAMAGED: &str = "is damaged where it comes from";

/// The bytes of a file, in order.
pub(crate) type Chunks = BoxStream<'static, Result<bytes::Bytes, RemoteError>>;

/// Why something outside of the cluster was not read. Messages show URLs without their secrets.
#[derive(Debug, Clone, thiserror::Error)]
pub enum RemoteError {
    /// It is not there.
    #[error("there is nothing at {}", redact_url(.0))]
    Absent(String),
    /// It is there, and not for us.
    #[error("{} may not be read: {}", redact_url(url), redact_urls_in(why))]
    Denied {
        /// What.
        url: String,
        /// The answer, and what to do about it.
        why: String,
    },
    /// It is there, and nobody can read it before somebody has restored it.
    #[error("{} is archived: {}; restore it there first", redact_url(url), redact_urls_in(why))]
    Archived {
        /// What.
        url: String,
        /// The answer.
        why: String,
    },
    /// It is another version than when the read began.
    #[error("{} was changed while it was read: try again when no program is writing to it", redact_url(.0))]
    Changed(String),
    /// It cannot be read by ranges.
    #[error("{} does not support range requests", redact_url(.0))]
    NoRange(String),
    /// Its server puts requests off, or has a fault that passes.
    #[error("{} cannot be read now: {}{}", redact_url(url), redact_urls_in(why), asked_to_wait(*after))]
    Busy {
        /// What.
        url: String,
        /// The status of the answer: 408, 429 or 5xx.
        status: u16,
        /// The answer.
        why: String,
        /// How long the server asks to wait (`Retry-After`).
        after: Option<Duration>,
    },
    /// The connection does not come about, or breaks.
    #[error("{} cannot be read: {}", redact_url(url), redact_urls_in(why))]
    Broken {
        /// What.
        url: String,
        /// What went wrong.
        why: String,
    },
    /// It cannot be read, and another attempt would not help.
    #[error("{} cannot be read: {}", redact_url(url), redact_urls_in(why))]
    Failed {
        /// What.
        url: String,
        /// What went wrong.
        why: String,
    },
    /// It does not have the digest that its origin gives.
    #[error("{} {DAMAGED}: the data does not match the digest that its server reports", redact_url(.0))]
    Damaged(String),
    /// Nothing comes.
    #[error("{} has stalled: no data arrived for {} s", redact_url(.0), STALLED.as_secs())]
    Stalled(String),
    /// It does not begin to answer.
    #[error("{} does not answer: no data arrived for {} s", redact_url(.0), FIRST_BYTE.as_secs())]
    Silent(String),
    /// The URL is none that can be read.
    #[error("{}", redact_urls_in(.0))]
    Url(String),
}

impl RemoteError {
    /// For programs.
    pub(crate) fn code(&self) -> ErrorCode {
        match self {
            Self::Absent(_) => ErrorCode::NotFound,
            Self::Denied { .. } | Self::Archived { .. } => ErrorCode::Denied,
            Self::Changed(_) => ErrorCode::Conflict,
            Self::Damaged(_) => ErrorCode::Mismatch,
            Self::Url(_) => ErrorCode::Invalid,
            _ => ErrorCode::Unreachable,
        }
    }
}

fn asked_to_wait(after: Option<Duration>) -> String {
    after.map_or(String::new(), |after| format!("; the server asks for a retry in {} s", after.as_secs()))
}

/// Something outside of the cluster that can be read, as fast as the cluster's limit allows.
#[derive(Debug, Clone)]
pub(crate) struct Remote {
    /// Where it is.
    pub(crate) place: Location,
    /// What this node may read.
    pub(crate) limit: Arc<Limit>,
}

/// Where something outside of the cluster is.
#[derive(Debug, Clone)]
pub(crate) enum Location {
    /// An object in a folder, or in a bucket that `object_store` reads for us.
    Object {
        /// The bucket or folder.
        store: Arc<dyn ObjectStore>,
        /// Where in it.
        path: Path,
        /// As people write it.
        url: String,
    },
    /// A file over HTTP, which may be an object of S3.
    Http(HttpFile),
}

impl Remote {
    /// As people write it.
    pub(crate) fn url(&self) -> &str {
        match &self.place {
            Location::Object { url, .. } => url,
            Location::Http(file) => file.url(),
        }
    }

    /// Looks what is there now.
    pub(crate) async fn look(&self) -> Result<Looked, RemoteError> {
        use object_store::ObjectStoreExt as _;
        self.limit.request(self.url()).await;
        let (store, path, url) = match &self.place {
            Location::Http(file) => return file.look().await,
            Location::Object { store, path, url } => (store, path, url),
        };
        let meta = store.head(path).await.map_err(|error| explained(url, &error))?;
        let edition = Edition { etag: meta.e_tag, modified: None, size_bytes: Some(meta.size) };
        let ranges = edition.etag.is_some();
        Ok(Looked::File { edition, ranges })
    }

    /// All of it as one answer brings it, whatever its version, if it is small.
    pub(crate) async fn content(&self) -> Result<Option<bytes::Bytes>, RemoteError> {
        let Location::Http(file) = &self.place else { return Ok(None) };
        self.limit.request(self.url()).await;
        file.content().await
    }

    /// Its size, if its server says it. An error where it is not there.
    pub(crate) async fn size(&self) -> Result<Option<u64>, RemoteError> {
        match &self.place {
            Location::Object { store, path, url } => {
                use object_store::ObjectStoreExt as _;
                let meta = store.head(path).await.map_err(|error| explained(url, &error))?;
                Ok(Some(meta.size))
            }
            Location::Http(file) => file.size().await,
        }
    }
}

/// Installs the cryptography provider of rustls. Call this before opening a TLS connection to another service.
pub(crate) fn provide_tls() {
    static ONCE: Once = Once::new();
    // Where somebody has chosen a provider already, that one will do.
    ONCE.call_once(|| _ = rustls::crypto::aws_lc_rs::default_provider().install_default());
}
