//! Opens buckets and folders as the configuration and the environment describe: by `object_store`, or as a
//! [`Bucket`] of S3 where possible.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, AwsCredential};
use object_store::client::CredentialProvider;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, Error, ObjectStore, RetryConfig};
use parking_lot::Mutex;
use velo_runtime::bounded::BoundedCache;

use super::bucket::Bucket;
use super::clouds::{self, Cloud};
use super::connector::RegionConnector;
use super::store_error::error_chain;
use super::{CONNECT_TIMEOUT, HttpFile, Limit, Location, RemoteError, install_tls_provider};

/// Timeout of one `object_store` request, including its body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum number of cached bucket clients.
const MAX_CLIENTS: usize = 64;

/// The settings for object storage, and a cache of bucket clients.
#[derive(Debug, Default)]
pub struct ObjectStores {
    config: velo_config::Origin,
    /// The rate limit for all external downloads.
    pub limit: Arc<Limit>,
    open: Mutex<BoundedCache<String, S3Clients, MAX_CLIENTS>>,
    clouds: Mutex<BoundedCache<(Cloud, String), Arc<dyn ObjectStore>, MAX_CLIENTS>>,
}

/// The clients for one S3 bucket.
#[derive(Debug, Clone)]
struct S3Clients {
    store: Arc<AmazonS3>,
    /// `None` if only `store` supports the bucket's settings.
    bucket: Option<Arc<Bucket>>,
}

impl ObjectStores {
    /// Creates the clients with the settings of `[origin]`.
    pub fn new(config: velo_config::Origin) -> Self {
        let limit =
            Arc::new(Limit::new(config.limit.0 / 8, config.requests_per_s.into(), config.connections.into()));
        Self { config, limit, open: Mutex::default(), clouds: Mutex::default() }
    }

    /// Returns the store for a URL, and the path within it.
    pub fn open(&self, url: &str) -> Result<(Arc<dyn ObjectStore>, Path), RemoteError> {
        let url_error = |reason: String| RemoteError::unconfigured(url, &reason);
        if let Some(folder) = url.strip_prefix("file://") {
            if !folder.starts_with('/') {
                return Err(url_error("expected file:/// followed by an absolute folder path".to_owned()));
            }
            let store = LocalFileSystem::new_with_prefix(PathBuf::from(folder));
            let store =
                store.map_err(|error| url_error(format!("the directory is not accessible ({error})")))?;
            return Ok((Arc::new(store.with_fsync(true)), Path::default()));
        }
        let (store, key): (Arc<dyn ObjectStore>, _) = match clouds::parse_url(url) {
            Some((cloud, name, key)) => (self.cloud_store(url, cloud, name)?, key),
            None => {
                let (clients, key) = self.s3_clients(url)?;
                (clients.store, key)
            }
        };
        let path = Path::parse(key.trim_end_matches('/')).map_err(|error| url_error(error.to_string()))?;
        Ok((store, path))
    }

    /// Returns the S3 bucket and the key of a URL. If there is no [`Bucket`] for it, use
    /// [`ObjectStores::open`].
    pub fn bucket<'a>(&self, url: &'a str) -> Result<(Option<Arc<Bucket>>, &'a str), RemoteError> {
        if let Some((_, _, key)) = clouds::parse_url(url) {
            return Ok((None, key));
        }
        let (clients, key) = self.s3_clients(url)?;
        Ok((clients.bucket, key))
    }

    fn cloud_store(&self, url: &str, cloud: Cloud, name: &str) -> Result<Arc<dyn ObjectStore>, RemoteError> {
        let url_error = |reason: String| RemoteError::unconfigured(url, &reason);
        if name.is_empty() {
            return Err(url_error("missing bucket or container name".to_owned()));
        }
        let key = (cloud, name.to_owned());
        if let Some(store) = self.clouds.lock().get(&key) {
            return Ok(Arc::clone(store));
        }
        install_tls_provider();
        let created = cloud.open(name, client_options(), retry_config());
        let created = created
            .map_err(|error| url_error(format!("{}; {}", error_chain(&error), cloud.credentials_hint())))?;
        self.clouds.lock().insert(key, Arc::clone(&created));
        Ok(created)
    }

    /// Returns the client for writing to the bucket of a URL.
    pub fn store(&self, url: &str) -> Result<Arc<AmazonS3>, RemoteError> {
        Ok(self.s3_clients(url)?.0.store)
    }

    /// Returns the location of a file with any URL scheme. The token applies only to HTTP.
    pub fn locate(&self, url: &str, token: Option<String>) -> Result<Location, RemoteError> {
        if url.starts_with("http://") || url.starts_with("https://") {
            return Ok(Location::Http(HttpFile::new(url.to_owned(), token)));
        }
        if url.starts_with("s3://")
            && let (Some(bucket), key) = self.bucket(url)?
        {
            return Ok(Location::Http(bucket.file(key)?));
        }
        let (store, path) = self.open(url)?;
        Ok(Location::Object { store, path, url: url.to_owned() })
    }

    fn s3_clients<'a>(&self, url: &'a str) -> Result<(S3Clients, &'a str), RemoteError> {
        let url_error = |reason: String| RemoteError::unconfigured(url, &reason);
        let rest = url
            .strip_prefix("s3://")
            .ok_or_else(|| url_error("expected the URL of a bucket or folder".to_owned()))?;
        let (name, key) = rest.split_once('/').unwrap_or((rest, ""));
        if name.is_empty() {
            return Err(url_error("expected s3://BUCKET/PREFIX".to_owned()));
        }
        if let Some(clients) = self.open.lock().get(name) {
            return Ok((clients.clone(), key));
        }
        let settings = self.s3_builder(name);
        let build =
            |settings: AmazonS3Builder| settings.build().map_err(|error| url_error(error.to_string()));
        let mut store = Arc::new(build(settings.clone())?);
        let bucket = Bucket::new(&settings, name, &store).map(Arc::new);
        if let Some(bucket) = &bucket {
            // Requests for credentials keep the plain client of the first store.
            let settings = settings.with_credentials(Arc::clone(store.credentials()));
            store = Arc::new(build(settings.with_http_connector(RegionConnector(Arc::clone(bucket))))?);
        }
        let created = S3Clients { store, bucket };
        self.open.lock().insert(name.to_owned(), created.clone());
        Ok((created, key))
    }

    fn s3_builder(&self, bucket: &str) -> AmazonS3Builder {
        install_tls_provider();
        let config = &self.config;
        let mut builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_virtual_hosted_style_request(!config.path_style)
            .with_client_options(client_options())
            .with_retry(retry_config());
        if !config.endpoint.is_empty() {
            builder =
                builder.with_config(AmazonS3ConfigKey::S3Endpoint, config.endpoint.trim_end_matches('/'));
        }
        let endpoint = [AmazonS3ConfigKey::S3Endpoint, AmazonS3ConfigKey::Endpoint]
            .iter()
            .find_map(|key| builder.get_config_value(key).filter(|endpoint| !endpoint.is_empty()));
        if let Some(endpoint) = endpoint.filter(|_| !config.path_style) {
            builder = match virtual_hosted_endpoint(&endpoint, bucket) {
                Some(endpoint) => builder.with_config(AmazonS3ConfigKey::S3Endpoint, endpoint),
                None => builder.with_virtual_hosted_style_request(false),
            };
        }
        if !config.region.is_empty() {
            builder = builder.with_region(&config.region);
        }
        // `object_store` does not know this variable, which every other client of S3 respects.
        let is_imds_disabled =
            std::env::var("AWS_EC2_METADATA_DISABLED").is_ok_and(|value| value.eq_ignore_ascii_case("true"));
        if is_imds_disabled && !CREDENTIALS.iter().any(|key| builder.get_config_value(key).is_some()) {
            builder = builder.with_credentials(Arc::new(NoCredentials));
        }
        builder
    }
}

fn client_options() -> ClientOptions {
    ClientOptions::new()
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_timeout(REQUEST_TIMEOUT)
        .with_allow_http(true)
}

fn retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() },
        max_retries: 4,
        retry_timeout: Duration::from_secs(20),
    }
}

/// Settings that provide credentials without the instance metadata service.
const CREDENTIALS: [AmazonS3ConfigKey; 4] = [
    AmazonS3ConfigKey::AccessKeyId,
    AmazonS3ConfigKey::WebIdentityTokenFile,
    AmazonS3ConfigKey::ContainerCredentialsRelativeUri,
    AmazonS3ConfigKey::ContainerCredentialsFullUri,
];

/// A provider that always fails. It replaces the instance metadata service if that is disabled.
#[derive(Debug)]
struct NoCredentials;

impl CredentialProvider for NoCredentials {
    type Credential = AwsCredential;

    fn get_credential<'a, 'b>(&'a self) -> BoxFuture<'b, object_store::Result<Arc<AwsCredential>>>
    where
        'a: 'b,
        Self: 'b,
    {
        let reason =
            "the environment has none, and AWS_EC2_METADATA_DISABLED disables the instance metadata service";
        Box::pin(std::future::ready(Err(Error::Generic { store: "S3", source: reason.into() })))
    }
}

/// Returns the virtual-hosted form of an endpoint, or `None` if its host is an IP address, which requires
/// path style.
fn virtual_hosted_endpoint(endpoint: &str, bucket: &str) -> Option<String> {
    let (scheme, rest) = endpoint.split_once("://")?;
    let host = rest.split('/').next().unwrap_or_default();
    let is_address =
        host.parse::<SocketAddr>().is_ok() || host.parse::<Ipv4Addr>().is_ok() || host.starts_with('[');
    let has_bucket_prefix = host.strip_prefix(bucket).is_some_and(|rest| rest.starts_with('.'));
    (!is_address)
        .then(|| if has_bucket_prefix { endpoint.to_owned() } else { format!("{scheme}://{bucket}.{rest}") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_use_virtual_hosted_or_path_style() {
        let address = |endpoint: &str, path_style| {
            let config =
                velo_config::Origin { endpoint: endpoint.to_owned(), path_style, ..Default::default() };
            let (bucket, _) = ObjectStores::new(config).bucket("s3://models/x").expect("a valid bucket URL");
            let file = bucket.expect("a bucket").file("a b").expect("a key");
            file.address.clone()
        };
        assert_eq!(address("http://s3.example:9000", true), "http://s3.example:9000/models/a%20b");
        assert_eq!(address("http://s3.example:9000", false), "http://models.s3.example:9000/a%20b");
        assert_eq!(address("https://models.s3.example/", false), "https://models.s3.example/a%20b");
        assert_eq!(address("http://127.0.0.1:9000", false), "http://127.0.0.1:9000/models/a%20b");
        assert_eq!(address("http://[::1]:9000", false), "http://[::1]:9000/models/a%20b");
    }
}
