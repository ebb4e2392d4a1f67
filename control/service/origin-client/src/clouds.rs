//! Buckets of Google Cloud Storage (`gs://BUCKET/KEY`) and containers of Azure Blob Storage
//! (`az://CONTAINER/KEY`), read and written by `object_store`.
//!
//! Credentials come from the node's environment, or else from the instance metadata service.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use async_trait::async_trait;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::client::{CredentialProvider, HttpConnector};
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::list::PaginatedListStore;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

use super::RemoteError;
use super::causes::error_chain;

/// A store whose listings can continue at a page.
pub(super) trait PagedStore: ObjectStore + PaginatedListStore {}

impl<T: ObjectStore + PaginatedListStore> PagedStore for T {}

/// Splits a `gs://` or `az://` URL into provider, bucket and key.
pub(super) fn parse_url(url: &str) -> Option<(Cloud, &str, &str)> {
    let (scheme, rest) = url.split_once("://")?;
    let cloud = match scheme {
        "gs" => Cloud::Google,
        "az" => Cloud::Azure,
        _ => return None,
    };
    let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
    Some((cloud, name, key))
}

/// A storage provider.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Cloud {
    Google,
    Azure,
}

impl Cloud {
    /// Opens a bucket or container without sending a request. Requests for tokens do not pass `connector`.
    pub(super) fn open(
        self,
        name: &str,
        client: ClientOptions,
        retry: RetryConfig,
        connector: impl HttpConnector,
    ) -> object_store::Result<Arc<dyn PagedStore>> {
        Ok(match self {
            Self::Google => {
                let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(name);
                let builder = builder.with_client_options(client).with_retry(retry);
                let tokens = Tokens::new(self, Arc::clone(builder.clone().build()?.credentials()));
                Arc::new(builder.with_credentials(Arc::new(tokens)).with_http_connector(connector).build()?)
            }
            Self::Azure => {
                let builder = MicrosoftAzureBuilder::from_env().with_container_name(name);
                let builder = builder.with_client_options(client).with_retry(retry);
                let tokens = Tokens::new(self, Arc::clone(builder.clone().build()?.credentials()));
                Arc::new(builder.with_credentials(Arc::new(tokens)).with_http_connector(connector).build()?)
            }
        })
    }

    /// Returns advice for missing or rejected credentials.
    pub(super) const fn credentials_hint(self) -> &'static str {
        match self {
            Self::Google => {
                "start its daemon with GOOGLE_APPLICATION_CREDENTIALS, which names a file with a key"
            }
            Self::Azure => "start its daemon with AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY",
        }
    }
}

/// A provider of credentials whose failures can be told from those of the bucket.
#[derive(Debug)]
struct Tokens<T> {
    cloud: Cloud,
    provider: Arc<dyn CredentialProvider<Credential = T>>,
    has_succeeded: AtomicBool,
}

impl<T> Tokens<T> {
    fn new(cloud: Cloud, provider: Arc<dyn CredentialProvider<Credential = T>>) -> Self {
        Self { cloud, provider, has_succeeded: AtomicBool::new(false) }
    }
}

#[async_trait]
impl<T: std::fmt::Debug + Send + Sync> CredentialProvider for Tokens<T> {
    type Credential = T;

    async fn get_credential(&self) -> object_store::Result<Arc<T>> {
        let credential = self.provider.get_credential().await.map_err(|error| {
            let is_renewal = self.has_succeeded.load(Ordering::Relaxed);
            let error = TokenError { cloud: self.cloud, is_renewal, cause: error_chain(&error) };
            object_store::Error::Generic { store: "credentials", source: error.into() }
        })?;
        self.has_succeeded.store(true, Ordering::Relaxed);
        Ok(credential)
    }
}

/// A failure to get a token for a cloud.
#[derive(Debug, thiserror::Error)]
#[error("this node obtained no credentials for it ({cause}); {}", cloud.credentials_hint())]
pub(super) struct TokenError {
    cloud: Cloud,
    is_renewal: bool,
    cause: String,
}

impl TokenError {
    /// A node that never had a token passes the download on. A failed renewal is retried.
    pub(super) fn classify(&self, url: &str) -> RemoteError {
        let url = url.to_owned();
        let reason = self.to_string();
        if self.is_renewal {
            RemoteError::Connection { url, reason }
        } else {
            RemoteError::Denied { url, reason }
        }
    }
}
