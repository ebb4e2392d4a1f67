//! Opens the connections for ranges, and keeps them between requests.

use std::error::Error;
use std::io;
use std::sync::{Arc, LazyLock, OnceLock};
use std::time::Duration;

use axum::http::Uri;
use futures_util::FutureExt as _;
use hyper_util::client::legacy::connect::{HttpConnector, dns::Name};
use hyper_util::client::proxy::matcher::Matcher;
use parking_lot::Mutex;
use reqwest::Url;
use rustls::pki_types::ServerName;
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, BufReader};
use tokio::time::Instant;
use tokio_rustls::TlsConnector;
use tower::ServiceExt as _;

use crate::{CONNECT_TIMEOUT, ca_bundle, install_tls_provider, resolver};

/// S3 closes a connection after about this time without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The kernel probes a silent connection after this time, and gives up after twice this time, as for `reqwest`.
const KEEPALIVE: Duration = Duration::from_secs(15);
/// The size of a read from a socket with TLS. `rustls` itself would read 4 KiB at a time.
const TLS_READ_BYTES: usize = 128 << 10;

/// The idle connections with the time of their last use, in that order.
static IDLE: Mutex<Vec<(Connection, Instant)>> = Mutex::new(Vec::new());

/// The certificate authorities that a request accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Trust {
    /// Those of the host.
    Host,
    /// Also those of the bundle for buckets.
    Buckets,
}

impl Trust {
    fn connector(self) -> TlsConnector {
        static CONFIGS: [OnceLock<Arc<ClientConfig>>; 2] = [OnceLock::new(), OnceLock::new()];
        let config = CONFIGS[self as usize].get_or_init(|| {
            install_tls_provider();
            let mut roots = RootCertStore::empty();
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            if self == Self::Buckets {
                roots.add_parsable_certificates(ca_bundle::certificates());
            }
            let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
            let mut config = ClientConfig::builder_with_provider(provider)
                .with_safe_default_protocol_versions()
                .expect("the provider supports the default versions")
                .with_root_certificates(roots)
                .with_no_client_auth();
            config.alpn_protocols = vec![b"http/1.1".to_vec()];
            Arc::new(config)
        });
        Arc::clone(config).into()
    }
}

/// The destination of a connection.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Server {
    /// The scheme, host and port.
    origin: Uri,
    trust: Trust,
}

impl Server {
    /// Returns `None` if the URL needs a proxy, or is not one of HTTP.
    pub(super) fn of(url: &Url, trust: Trust) -> Option<Self> {
        // `reqwest` uses the same rules.
        static PROXIES: LazyLock<Matcher> = LazyLock::new(Matcher::from_system);
        let origin: Uri = url.origin().ascii_serialization().parse().ok()?;
        let is_direct = matches!(url.scheme(), "http" | "https") && PROXIES.intercept(&origin).is_none();
        is_direct.then_some(Self { origin, trust })
    }
}

pub(super) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

pub(super) struct Connection {
    server: Server,
    pub(super) stream: Box<dyn Stream>,
}

impl Connection {
    pub(super) async fn open(server: Server) -> Result<Self, Box<dyn Error + Send + Sync>> {
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, connect(&server));
        let stream = connecting.await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))??;
        Ok(Self { server, stream })
    }

    /// Returns the idle connection that was used last.
    pub(super) fn take_idle(server: &Server) -> Option<Self> {
        loop {
            let mut idle = IDLE.lock();
            let at = idle.iter().rposition(|(connection, _)| connection.server == *server)?;
            let (mut connection, _) = idle.remove(at);
            drop(idle);
            // Input means that the server has closed it.
            if connection.stream.read(&mut [0]).now_or_never().is_none() {
                return Some(connection);
            }
        }
    }

    pub(super) fn keep_idle(self) {
        IDLE.lock().push((self, Instant::now()));
        velo_runtime::spawn_shared(async {
            tokio::time::sleep(IDLE_TIMEOUT).await;
            IDLE.lock().retain(|(_, used_at)| used_at.elapsed() < IDLE_TIMEOUT);
        });
    }
}

async fn connect(server: &Server) -> Result<Box<dyn Stream>, Box<dyn Error + Send + Sync>> {
    let resolve = |name: Name| async move { resolver::resolve(name.as_str()).await };
    let mut connector = HttpConnector::new_with_resolver(tower::service_fn(resolve));
    connector.enforce_http(false);
    connector.set_nodelay(true);
    connector.set_keepalive(Some(KEEPALIVE));
    connector.set_keepalive_interval(Some(KEEPALIVE));
    connector.set_tcp_user_timeout(Some(2 * KEEPALIVE));
    // It divides this time among the addresses.
    connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
    let socket = connector.oneshot(server.origin.clone()).await?.into_inner();
    if server.origin.scheme_str() == Some("http") {
        return Ok(Box::new(socket));
    }
    let name = ServerName::try_from(server.origin.host().unwrap_or_default().trim_matches(['[', ']']))?;
    let socket = BufReader::with_capacity(TLS_READ_BYTES, socket);
    Ok(Box::new(server.trust.connector().connect(name.to_owned(), socket).await?))
}
