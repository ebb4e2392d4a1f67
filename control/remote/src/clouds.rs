//! Buckets of Google Cloud Storage (`gs://BUCKET/KEY`) and containers of Azure Blob Storage
//! (`az://CONTAINER/KEY`), read and written by `object_store`.
//!
//! Credentials come from the node's environment, or else from the instance metadata service.

use std::sync::Arc;

use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::{ClientOptions, ObjectStore, RetryConfig};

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
    /// Opens a bucket or container without sending a request.
    pub(super) fn open(
        self,
        name: &str,
        client: ClientOptions,
        retry: RetryConfig,
    ) -> object_store::Result<Arc<dyn ObjectStore>> {
        Ok(match self {
            Self::Google => {
                let builder = GoogleCloudStorageBuilder::from_env().with_bucket_name(name);
                Arc::new(builder.with_client_options(client).with_retry(retry).build()?)
            }
            Self::Azure => {
                let builder = MicrosoftAzureBuilder::from_env().with_container_name(name);
                Arc::new(builder.with_client_options(client).with_retry(retry).build()?)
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
