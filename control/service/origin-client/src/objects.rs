//! Opens buckets and folders as the configuration and the environment describe: by `object_store`, or as a
//! [`Bucket`] of S3 where possible.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{BackoffConfig, ClientOptions, ObjectStore, RetryConfig};
use parking_lot::Mutex;
use velo_runtime::bounded::BoundedCache;

use super::bucket::{Bucket, DEFAULT_REGION};
use super::causes::error_chain;
use super::clouds::{self, Cloud, PagedStore};
use super::connector::Connector;
use super::credentials::{Audiences, Credentials, ServiceSettings, SharedFiles};
use super::listing::{Pages, Service};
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
    /// The address of this node's own S3 endpoint.
    own_endpoint: Option<SocketAddr>,
    /// The access keys of that endpoint.
    own_keys: Vec<String>,
    account: OnceLock<S3Account>,
    open: Mutex<BoundedCache<String, S3Clients, MAX_CLIENTS>>,
    clouds: Mutex<BoundedCache<(Cloud, String), Arc<dyn PagedStore>, MAX_CLIENTS>>,
}

/// The settings and credentials that all S3 buckets share.
#[derive(Debug)]
struct S3Account {
    region: String,
    /// `None` for AWS.
    endpoint: Option<String>,
    credentials: Arc<Credentials>,
}

impl S3Account {
    /// Takes each setting from the configuration, else from the environment, else from the profile.
    fn new(config: &velo_config::Origin, own_endpoint: Option<SocketAddr>, own_keys: &[String]) -> Self {
        let environment = AmazonS3Builder::from_env();
        let variable = |key| environment.get_config_value(&key);
        let first =
            |values: &[Option<String>]| values.iter().flatten().find(|value| !value.is_empty()).cloned();
        let files = SharedFiles::of_this_process();
        if let Some(path) = files.ca_bundle() {
            crate::ca_bundle::load(&path);
        }
        let ServiceSettings { region, endpoint } = files.service_settings();
        let region = first(&[Some(config.region.clone()), variable(AmazonS3ConfigKey::Region), region]);
        let region = region.unwrap_or_else(|| DEFAULT_REGION.to_owned());
        let endpoint = first(&[
            Some(config.endpoint.clone()),
            variable(AmazonS3ConfigKey::S3Endpoint),
            variable(AmazonS3ConfigKey::Endpoint),
            // The user's programs share the profile, and may read through this node.
            endpoint.filter(|endpoint| !own_endpoint.is_some_and(|own| leads_to(endpoint, own))),
        ]);
        let audiences = Audiences { upstream: endpoint.clone(), own_keys: own_keys.to_vec() };
        Self { credentials: Arc::new(Credentials::new(files, region.clone(), audiences)), region, endpoint }
    }
}

/// Whether a URL names a listener of this host, by one of its addresses or names.
fn leads_to(url: &str, listener: SocketAddr) -> bool {
    let Ok(url) = reqwest::Url::parse(url) else { return false };
    let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']);
    // Only an address of this host can be bound.
    let is_of_host = |ip: IpAddr| ip.is_loopback() || UdpSocket::bind((ip, 0)).is_ok();
    let is_local = |ip: IpAddr| ip == listener.ip() || (listener.ip().is_unspecified() && is_of_host(ip));
    let is_own_name = host == "localhost"
        || host.as_bytes().eq_ignore_ascii_case(rustix::system::uname().nodename().to_bytes());
    url.port_or_known_default() == Some(listener.port()) && host.parse().map_or(is_own_name, is_local)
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
        let limit = Arc::new(Limit::default());
        limit.configure(&config);
        Self { config, limit, ..Self::default() }
    }

    /// Sets this node's own S3 endpoint, from which it must not read.
    pub fn with_own_endpoint(self, s3: &velo_config::S3) -> Self {
        let own_keys = vec![s3.access_key.clone(), s3.write_access_key.clone()];
        Self { own_endpoint: s3.listen, own_keys, ..self }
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
        let (store, path) = self.paged_store(url)?;
        Ok((store, path))
    }

    fn paged_store(&self, url: &str) -> Result<(Arc<dyn PagedStore>, Path), RemoteError> {
        let (store, key): (Arc<dyn PagedStore>, _) = match clouds::parse_url(url) {
            Some((cloud, name, key)) => (self.cloud_store(url, cloud, name)?, key),
            None => {
                let (clients, key) = self.s3_clients(url)?;
                (clients.store, key)
            }
        };
        let path = Path::parse(key.trim_end_matches('/'));
        Ok((store, path.map_err(|error| RemoteError::unconfigured(url, &error.to_string()))?))
    }

    /// Starts a listing of the objects under a prefix in the bucket of a URL.
    pub fn list<'a>(&self, url: &'a str, prefix: &'a str) -> Result<Pages<'a>, RemoteError> {
        let service = match self.bucket(url)?.0 {
            Some(bucket) => Service::S3(bucket),
            None => Service::Store(self.paged_store(url)?.0),
        };
        Ok(Pages::new(service, url, prefix))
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

    fn cloud_store(&self, url: &str, cloud: Cloud, name: &str) -> Result<Arc<dyn PagedStore>, RemoteError> {
        let url_error = |reason: String| RemoteError::unconfigured(url, &reason);
        if name.is_empty() {
            return Err(url_error("missing bucket or container name".to_owned()));
        }
        let key = (cloud, name.to_owned());
        if let Some(store) = self.clouds.lock().get(&key) {
            return Ok(Arc::clone(store));
        }
        install_tls_provider();
        let created = cloud.open(name, client_options(), retry_config(), Connector(None));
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
        let account =
            self.account.get_or_init(|| S3Account::new(&self.config, self.own_endpoint, &self.own_keys));
        let settings = self.s3_builder(account, name);
        let bucket = Bucket::new(&settings, name, Arc::clone(&account.credentials)).map(Arc::new);
        let store = settings.with_http_connector(Connector(bucket.clone())).build();
        let store = Arc::new(store.map_err(|error| url_error(error.to_string()))?);
        let created = S3Clients { store, bucket };
        self.open.lock().insert(name.to_owned(), created.clone());
        Ok((created, key))
    }

    fn s3_builder(&self, account: &S3Account, bucket: &str) -> AmazonS3Builder {
        install_tls_provider();
        let is_virtual_hosted = !self.config.path_style;
        let builder = AmazonS3Builder::from_env()
            .with_bucket_name(bucket)
            .with_region(&account.region)
            .with_credentials(Arc::<Credentials>::clone(&account.credentials))
            .with_client_options(crate::ca_bundle::add_to_options(client_options()))
            .with_retry(retry_config());
        let Some(endpoint) = account.endpoint.as_deref().map(|endpoint| endpoint.trim_end_matches('/'))
        else {
            return builder.with_virtual_hosted_style_request(is_virtual_hosted);
        };
        let hosted = virtual_hosted_endpoint(endpoint, bucket).filter(|_| is_virtual_hosted);
        builder
            .with_virtual_hosted_style_request(hosted.is_some())
            .with_config(AmazonS3ConfigKey::S3Endpoint, hosted.as_deref().unwrap_or(endpoint))
    }
}

fn client_options() -> ClientOptions {
    // HTTP/2 would put all ranges on one connection.
    ClientOptions::new()
        .with_http1_only()
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_timeout(REQUEST_TIMEOUT)
        .with_allow_http(true)
        .with_no_system_certificates(crate::trust_store::is_empty())
}

/// Returns the limits for writes and for requests for tokens. Reads follow `retry.rs`.
fn retry_config() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() },
        max_retries: 4,
        retry_timeout: Duration::from_secs(20),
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

    #[test]
    fn the_own_endpoint_is_recognised() {
        let by_name = format!("http://{}:7445", rustix::system::uname().nodename().to_string_lossy());
        for (url, listener, expected) in [
            (by_name.as_str(), "0.0.0.0:7445", true),
            ("http://127.0.0.1:7445/", "127.0.0.1:7445", true),
            ("http://localhost:7445", "127.0.0.1:7445", true),
            ("http://[::1]:7445", "[::]:7445", true),
            ("http://127.0.0.1:9000", "0.0.0.0:7445", false),
            ("http://127.0.0.2:7445", "127.0.0.1:7445", false),
            ("http://s3.example:7445", "0.0.0.0:7445", false),
        ] {
            assert_eq!(leads_to(url, listener.parse().expect("an address")), expected, "{url}");
        }
    }
}
