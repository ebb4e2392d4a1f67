//! HTTP requests to the repositories of forges. Like Git, the client follows a redirect of the first request of a
//! command, and sends the further ones to the new address.

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::body::Bytes;
use parking_lot::Mutex;
use reqwest::header::{AUTHORIZATION, CONTENT_ENCODING, CONTENT_LENGTH, HeaderMap};
use reqwest::redirect::Policy;
use reqwest::{Body, Client, Method, Response, StatusCode};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use velo_http_server::buffer::{Buffer, BufferError};
use velo_object::{Failure, FailureCode};
use velo_origin_client::health::{Health, Signal};
use velo_origin_client::{client_builder, request_failed};
use velo_runtime::bounded::BoundedCache;
use velo_runtime::boxed;

use super::sources::resource_url;

/// The first request of a fetch.
pub(super) const ADVERTISEMENT: &str = "info/refs?service=git-upload-pack";
const FIRST_RESOURCE: &str = "/info/refs";
const MAX_REDIRECTS: usize = 5;
/// Maximum size of a response that is read into memory, enough for a million refs.
const MAX_REPLY_BYTES: u32 = 128 << 20;
/// Maximum time between two parts of such a response.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The bytes that all such responses may take.
static BUDGET: LazyLock<Arc<Semaphore>> = LazyLock::new(|| {
    Arc::new(Semaphore::new(velo_runtime::host::Budget::Service.bytes(4 * MAX_REPLY_BYTES as usize)))
});

/// A request for a resource of a repository.
pub struct ForgeRequest<'a> {
    /// The URL of the repository.
    pub repository: &'a str,
    /// The path below it, with its query.
    pub resource: &'a str,
    /// The HTTP method.
    pub method: Method,
    /// All headers, including the credentials.
    pub headers: HeaderMap,
    /// The body, unless the method has none.
    pub body: Option<Body>,
}

impl<'a> ForgeRequest<'a> {
    /// Returns the request for the advertisement, or with a body the one for a command of `git upload-pack`.
    pub(super) fn upload_pack(repository: &'a str, headers: HeaderMap, body: Option<Bytes>) -> Self {
        let (method, resource) =
            if body.is_some() { (Method::POST, "git-upload-pack") } else { (Method::GET, ADVERTISEMENT) };
        Self { repository, resource, method, headers, body: body.map(Body::from) }
    }

    fn health(&self) -> Health {
        Health::of(self.repository, self.headers.get(AUTHORIZATION))
    }
}

/// A complete response, without content encoding.
#[derive(Debug, Clone)]
pub struct Reply {
    /// Its status.
    pub status: StatusCode,
    /// Its headers.
    pub headers: HeaderMap,
    /// Its body.
    pub body: Bytes,
}

impl Reply {
    pub(super) fn signal(&self) -> Signal {
        Signal::of(self.status, &self.headers)
    }
}

fn no_response(url: &str, time: Duration) -> Failure {
    Failure::new(FailureCode::NoRoute, format!("{url} has sent nothing for {} s", time.as_secs()))
}

async fn read(url: &str, mut response: Response) -> Result<Reply, Failure> {
    let unreadable =
        |error: BufferError| Failure::new(FailureCode::Busy, format!("cannot read {url}: {error}"));
    let mut buffer = Buffer::new(&BUDGET, MAX_REPLY_BYTES);
    let mut headers = std::mem::take(response.headers_mut());
    while let Some(chunk) = timeout(STALL_TIMEOUT, response.chunk())
        .await
        .map_err(|_| no_response(url, STALL_TIMEOUT))?
        .map_err(|error| Failure::unavailable(request_failed(url, &error)))?
    {
        buffer.append(&chunk).map_err(unreadable)?;
    }
    headers.remove(CONTENT_LENGTH);
    if headers.remove(CONTENT_ENCODING).is_some_and(|coding| coding == "gzip") {
        let decoded = Buffer::new(&BUDGET, MAX_REPLY_BYTES);
        let decode = move || decoded.decompress(flate2::read::GzDecoder::<&[u8]>::new(buffer.as_ref()));
        buffer =
            velo_runtime::spawn_blocking(decode).await.map_err(Failure::unavailable)?.map_err(unreadable)?;
    }
    Ok(Reply { status: response.status(), headers, body: Bytes::from_owner(buffer) })
}

/// The client for all forges. It has no credentials of its own.
pub struct Forges {
    /// It has no read timeout, because the response to a large push starts late. Creating it reads the whole
    /// trust store, which most nodes never need.
    client: LazyLock<Client>,
    /// The present URLs of renamed repositories.
    moved: Mutex<BoundedCache<String, String, 4096>>,
}

impl Forges {
    pub(super) fn new() -> Self {
        Self { client: LazyLock::new(Self::new_client), moved: Mutex::default() }
    }

    fn new_client() -> Client {
        // Other redirects reach the caller, who knows which credentials another server may see.
        let policy = Policy::custom(|attempt| {
            let first = &attempt.previous()[0];
            let next = attempt.url();
            let is_rename = first.origin() == next.origin()
                && [first, next].iter().all(|url| url.path().ends_with(FIRST_RESOURCE));
            if is_rename && attempt.previous().len() <= MAX_REDIRECTS {
                attempt.follow()
            } else {
                attempt.stop()
            }
        });
        // HTTP/2 would carry all packs on one connection.
        client_builder()
            .http1_only()
            .redirect(policy)
            .build()
            .expect("the default TLS configuration is valid")
    }

    /// Sends a request, and returns any response. The failure has the code [`FailureCode::NoRoute`].
    #[boxed]
    pub async fn send(&self, request: ForgeRequest<'_>) -> Result<Response, Failure> {
        let health = request.health();
        let started = Instant::now();
        let ForgeRequest { repository, resource, method, headers, body } = request;
        let is_first = resource.starts_with(&FIRST_RESOURCE[1..]);
        let moved = self.moved.lock().get(repository).filter(|_| !is_first).cloned();
        let mut builder =
            self.client.request(method, resource_url(moved.as_deref().unwrap_or(repository), resource));
        if let Some(body) = body {
            builder = builder.body(body);
        }
        let response = builder.headers(headers).send().await.map_err(|error| {
            // Another error may come from the caller's body.
            if error.is_connect() {
                health.record(Signal::NoResponse, started);
            }
            Failure::new(FailureCode::NoRoute, request_failed(repository, &error))
        })?;
        health.record(Signal::of(response.status(), response.headers()), started);
        if is_first && response.status().is_success() {
            let url =
                response.url().as_str().split('?').next().and_then(|url| url.strip_suffix(FIRST_RESOURCE));
            match url.filter(|url| *url != repository) {
                Some(url) => self.moved.lock().insert(repository.to_owned(), url.to_owned()),
                None => self.moved.lock().remove(repository),
            }
        }
        Ok(response)
    }

    /// Sends a request, and reads its response, which must start within `patience`. A response that does not fit into
    /// memory fails with [`FailureCode::Busy`].
    pub(super) async fn fetch(
        &self,
        mut request: ForgeRequest<'_>,
        patience: Duration,
    ) -> Result<Reply, Failure> {
        let url = request.repository;
        let health = request.health();
        let started = Instant::now();
        request.headers.insert("accept-encoding", "gzip".parse().expect("ASCII"));
        let Ok(response) = timeout(patience, self.send(request)).await else {
            health.record(Signal::NoResponse, started);
            return Err(no_response(url, patience));
        };
        read(url, response?).await
    }
}
