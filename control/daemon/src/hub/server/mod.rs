//! The hub endpoint: a program that is started with `HF_ENDPOINT=http://NODE` downloads its models through
//! Velo. The real hub resolves branches, and each file is downloaded from it once for the whole cluster.
//!
//! | path | response |
//! |---|---|
//! | `/api/KIND/REPO[/revision/REVISION]` | the hub's description of the revision |
//! | `/api/KIND/REPO/tree/REVISION[/FOLDER]` | the entries of a folder, optionally `recursive=true` |
//! | `POST /api/KIND/REPO/paths-info/REVISION` | the entries at given paths |
//! | `[/KIND]/REPO/resolve/REVISION/PATH` | the file, with `Range` |
//! | any other `GET /api/…` | forwarded to the hub |
//!
//! Repositories under `hub.names_prefix` are names of the cluster (`names.rs`).
//!
//! Clients with `hf_xet` fetch large files by Xet (`hub/xet/`), the others by plain HTTP.
//!
//! A revision may contain slashes, encoded or not. Errors of the hub keep their status and `X-Error-Code`.
//! While the hub is unreachable, stored responses are used (`hub/client/`).
//!
//! Importing a file can take longer than clients wait for the first byte. They are redirected to the same
//! file repeatedly until it is ready.

mod forward;
mod listing;
mod names;
mod route;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::bail;
use axum::Router;
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};

use self::route::{Asked, asked};
use crate::endpoint::ApiError;
use crate::endpoint::content::{Content, as_blob, send};
use crate::endpoint::range::{Wanted, wanted};
use crate::hub::client::{
    Found, HUB, HubError, NO_ENTRY, NO_REVISION, Repo, RevisionPath, SAID, Upstream, View, leads_to,
};
use crate::hub::{Endpoint, xet};
use crate::remote::{RemoteError, redact_url};

/// Maximum wait for an import or a rate limit within one request. Clients time out after 10 s.
const ROUND: Duration = Duration::from_secs(7);
/// Maximum size of a request body.
const MOST_BODY_BYTES: usize = 4 << 20;
/// Minimum delay before a rate-limited request is retried.
const PAUSE: Duration = Duration::from_millis(500);
/// Maximum number of redirects while a file is imported. Clients follow 20.
const ROUNDS: u32 = 16;
/// `Retry-After` for a client that has used up its redirects.
const AGAIN_S: &str = "2";

/// Returns the URL of the real hub. Fails if it points to this node's own endpoint.
pub(crate) fn upstream_url(config: &velo_config::Hub, own: Option<SocketAddr>) -> anyhow::Result<String> {
    let said = std::env::var("HF_ENDPOINT").ok().filter(|url| !url.is_empty());
    let configured = Some(config.upstream.clone()).filter(|url| !url.is_empty());
    let url = configured.or(said).unwrap_or_else(|| HUB.to_owned()).trim_end_matches('/').to_owned();
    if own.is_some_and(|own| leads_to(&url, own)) {
        let url = redact_url(&url);
        bail!(
            "the hub behind {url} is this node itself: set hub.upstream, or start the daemon without HF_ENDPOINT"
        );
    }
    Ok(url)
}

/// Returns the routes of the endpoint.
pub(crate) fn router(endpoint: Endpoint) -> Router {
    Router::new().fallback(answer).with_state(endpoint)
}

/// A client's request, with its complete body.
struct Question {
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
    begun: Instant,
}

impl Question {
    /// Returns the time until a response is due.
    fn left(&self) -> Duration {
        ROUND.saturating_sub(self.begun.elapsed())
    }

    fn query(&self) -> &str {
        self.uri.query().unwrap_or_default()
    }
}

async fn answer(
    State(endpoint): State<Endpoint>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    if let Some(answered) = xet::answer(&endpoint, &method, uri.path(), &headers).await {
        return answered.unwrap_or_else(refused_there);
    }
    let is_read = method == Method::GET || method == Method::HEAD;
    let asked = asked(uri.path())
        .filter(|asked| is_read != matches!(asked, Asked::Paths(..)) && (is_read || method == Method::POST));
    let Some(asked) = asked else {
        let reason = "Velo answers downloads of models, datasets, spaces and kernels only";
        return refused(ApiError::not_found(reason), "");
    };
    let Ok(body) = to_bytes(body, MOST_BODY_BYTES).await else {
        return refused(ApiError::invalid("the body is too long, or was not received"), "");
    };
    let mut question = Question { method, uri, headers, body, begun: Instant::now() };
    let namespace = &endpoint.client.namespace;
    if let Some(repo) = asked.repo()
        && let Some(name) = namespace.name(repo)
    {
        return names::answer(&endpoint, repo, &name, &asked, &question).await;
    }
    if namespace.is_key(bearer(&question.headers)) {
        question.headers.remove(header::AUTHORIZATION);
    }
    let lent =
        || std::env::var("HF_TOKEN").ok().filter(|token| !token.is_empty() && !namespace.is_key(Some(token)));
    let token = bearer(&question.headers).map(str::to_owned).or_else(lent);
    let upstream = Upstream { endpoint: endpoint.upstream_url.clone(), token };
    loop {
        let answered = ask(&endpoint, &upstream, &asked, &question).await;
        // Clients fail on a 429, so retry here if the delay is short.
        let pause = match &answered {
            Err(HubError { error: RemoteError::Busy { status: 429, after, .. }, .. }) => {
                after.unwrap_or_default().max(PAUSE)
            }
            _ => Duration::MAX,
        };
        if pause >= question.left() {
            return answered.unwrap_or_else(refused_there);
        }
        tokio::time::sleep(pause).await;
    }
}

async fn ask(
    endpoint: &Endpoint,
    upstream: &Upstream,
    asked: &Asked,
    question: &Question,
) -> Result<Response, HubError> {
    let client = &endpoint.client;
    match asked {
        Asked::Revision(repo, revision) => {
            let revision = client.revision(upstream, repo, revision, question.query()).await?;
            Ok(([(header::CONTENT_TYPE, "application/json")], revision.about).into_response())
        }
        Asked::Tree(repo, place) => listing::tree(endpoint, upstream, repo, place, question).await,
        Asked::Paths(repo, revision) => listing::paths(endpoint, upstream, repo, revision, question).await,
        Asked::Token(repo, revision) => {
            let Found { commit, .. } = client.find(upstream, repo, &RevisionPath::whole(revision)).await?;
            // This refuses a hidden repository. Each file is checked when the token is used.
            client.is_open(View { hub: upstream, repo, commit: &commit }).await?;
            let token = xet::token(endpoint, upstream.token.clone(), repo, commit, &question.headers);
            Ok(token.unwrap_or_else(IntoResponse::into_response))
        }
        Asked::File(repo, place) => file(endpoint, upstream, repo, place, question).await,
        Asked::Detail(..) | Asked::Other => {
            Ok(forward::forward(&upstream.endpoint, &question.method, &question.uri, &question.headers).await)
        }
    }
}

fn bearer(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// The response for a missing file or folder. Clients remember the absence only if it names the commit.
fn missing_entry(repo: &Repo, Found { commit, path, .. }: &Found) -> Response {
    let error = ApiError::not_found(format!("{} has no {path} at {commit}", repo.name));
    with(refused(error, NO_ENTRY), vec![(HeaderName::from_static("x-repo-commit"), commit.clone())])
}

fn file_headers(commit: &str, tag: &str, size_bytes: u64) -> Vec<(HeaderName, String)> {
    vec![
        (header::ETAG, format!("\"{tag}\"")),
        (HeaderName::from_static("x-repo-commit"), commit.to_owned()),
        (HeaderName::from_static("x-linked-etag"), format!("\"{tag}\"")),
        (HeaderName::from_static("x-linked-size"), size_bytes.to_string()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
    ]
}

/// The response to HEAD. A branch redirects to its commit, so that all ranges come from one version.
fn head_response(repo: &Repo, found: &Found, size_bytes: u64) -> Response {
    let length = (header::CONTENT_LENGTH, size_bytes.to_string());
    if found.revision == found.commit {
        return with(StatusCode::OK.into_response(), vec![length]);
    }
    let location = (header::LOCATION, repo.file_path(&found.commit, &found.path));
    with(StatusCode::TEMPORARY_REDIRECT.into_response(), vec![length, location])
}

/// Formats an error like the hub. A 404 gets `absent` as its `X-Error-Code`.
fn refused(error: ApiError, absent: &'static str) -> Response {
    let message: String = error.message.chars().filter(|c| c.is_ascii() && !c.is_control()).collect();
    let not_found = error.status == StatusCode::NOT_FOUND;
    let mut response = error.into_response();
    if let Ok(message) = message.parse() {
        response.headers_mut().insert("x-error-message", message);
    }
    if not_found && !absent.is_empty() {
        response.headers_mut().insert("x-error-code", HeaderValue::from_static(absent));
    }
    response
}

/// Passes on an error of the real hub, with its status and error headers.
fn refused_there(error: HubError) -> Response {
    let HubError { refusal, error } = error;
    let mut error = ApiError::from(error);
    let Some(refusal) = refusal else { return refused(error, NO_REVISION) };
    error.status = refusal.status;
    let mut response = refused(error, NO_REVISION);
    for name in SAID {
        if let Some(value) = refusal.headers.get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    response
}

async fn file(
    endpoint: &Endpoint,
    upstream: &Upstream,
    repo: &Repo,
    place: &RevisionPath,
    question: &Question,
) -> Result<Response, HubError> {
    let found = endpoint.client.find(upstream, repo, place).await?;
    // A mirror without digests in its headers must be listed. The task continues if the client disconnects.
    let lookup = tokio::spawn({
        let (client, hub, repo, found) =
            (Arc::clone(&endpoint.client), upstream.clone(), repo.clone(), found.clone());
        async move { client.file(View { hub: &hub, repo: &repo, commit: &found.commit }, &found.path).await }
    });
    let ended = |error: tokio::task::JoinError| RemoteError::Failed {
        url: upstream.endpoint.clone(),
        why: error.to_string(),
    };
    let Some(file) = lookup.await.map_err(ended)?? else { return Ok(missing_entry(repo, &found)) };
    let commit = &found.commit;
    let mut about = file_headers(commit, &file.tag, file.size_bytes);
    let source = upstream.source(repo, commit, &file);
    if let Some(hash) = file.xet_hash()
        && xet::is_offered(endpoint, &source, Some(hash)).await
    {
        about.extend(xet::announced(&question.headers, repo, commit, hash));
    }
    if question.method == Method::HEAD {
        return Ok(with(head_response(repo, &found, file.size_bytes), about));
    }
    let bringing = endpoint.node.import(&source, upstream.token.as_deref());
    let mapping = match tokio::time::timeout(question.left(), bringing).await {
        Err(_) => return Ok(round(&repo.file_path(commit, &file.path), question.query())),
        Ok(Err(failure)) => return Ok(refused(failure.error, NO_ENTRY)),
        Ok(Ok(mapping)) => mapping,
    };
    // These headers contain the hub's ETags, which differ from blob ids.
    let mut headers = question.headers.clone();
    for name in [header::IF_NONE_MATCH, header::IF_RANGE] {
        headers.remove(name);
    }
    let range = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
    let at = match wanted(range, mapping.size_bytes) {
        Wanted::Part(bytes) => bytes.start,
        Wanted::Whole | Wanted::Unsatisfiable => 0,
    };
    let opened =
        match endpoint.node.content().open_at(as_blob(mapping.blob), Some(mapping.size_bytes), at).await {
            Err(error) => return Ok(refused(error, "")),
            Ok(opened) => opened,
        };
    Ok(with(send(&question.method, &headers, Content::Stored(opened)), about))
}

fn with(mut response: Response, about: Vec<(HeaderName, String)>) -> Response {
    for (name, value) in about {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

/// Redirects the client to the same file, or returns 429 after too many redirects.
fn round(place: &str, query: &str) -> Response {
    let round = query.strip_prefix("round=").and_then(|round| round.parse().ok()).unwrap_or(0u32);
    if round >= ROUNDS {
        return (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, AGAIN_S)], "still being read")
            .into_response();
    }
    let place = format!("{place}?round={}", round + 1);
    (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, place)]).into_response()
}
