//! The hub endpoint: a program that is started with `HF_ENDPOINT=http://NODE` downloads its models through
//! Velo. The real hub resolves branches, and each file is downloaded from it once for the whole cluster.
//!
//! | path | response |
//! |---|---|
//! | `/api/KIND/REPO[/revision/REVISION]` | the hub's description of the revision |
//! | `/api/KIND/REPO/tree/REVISION[/FOLDER]` | the entries of a folder, optionally `recursive=true` |
//! | `POST /api/KIND/REPO/paths-info/REVISION` | the entries at given paths |
//! | `/api/KIND/REPO/refs` | the branches and tags |
//! | `/v2/REPO/manifests/TAG` | the hub's choice of a GGUF file, for older releases of llama.cpp |
//! | `[/KIND]/REPO/resolve/REVISION/PATH` | the file, with `Range` |
//! | any other `GET /api/…` | forwarded to the hub |
//!
//! Repositories under `hub.names_prefix` are names of the cluster (`names.rs`).
//!
//! Clients with `hf_xet` fetch large files by Xet (`hub/xet/`), the others by plain HTTP.
//!
//! A revision may contain slashes, encoded or not. Errors of the hub keep their status and `X-Error-Code`.
//! While the hub is unreachable, stored responses are used (`velo_upstream::hub`).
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
use axum::body::{Body, Bytes, to_bytes};
use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use velo_http_server::content::response_head;
use velo_http_server::{ApiError, Caller};
use velo_object::BlobId;
use velo_origin_client::{RemoteError, redact_url};
use velo_peers::access::{Right, Secret};
use velo_upstream::hub::{
    ERROR_HEADERS, HubError, NO_ENTRY, NO_REVISION, PUBLIC_HUB_URL, Repo, ResolvedPath, RevisionPath,
    Upstream, View, catalog, points_to,
};

use self::route::{Route, parse_route};
use crate::hub::{Endpoint, xet};

/// Maximum wait for an import or a rate limit within one request. Clients time out after 10 s.
const MAX_WAIT: Duration = Duration::from_secs(7);
/// Maximum size of a request body.
const MAX_BODY_BYTES: usize = 4 << 20;
/// Minimum delay before a rate-limited request is retried.
const MIN_RETRY_DELAY: Duration = Duration::from_millis(500);
/// Maximum number of redirects while a file is imported. Clients follow 20.
const MAX_REDIRECTS: u32 = 16;
/// `Retry-After` for a client that has used up its redirects.
const RETRY_AFTER_S: &str = "2";

/// Returns the URL of the real hub. Fails if it points to this node's own endpoint.
pub fn upstream_url(config: &velo_config::Hub, listen: Option<SocketAddr>) -> anyhow::Result<String> {
    let from_environment = std::env::var("HF_ENDPOINT").ok().filter(|url| !url.is_empty());
    let configured = Some(config.upstream.clone()).filter(|url| !url.is_empty());
    let url = configured
        .or(from_environment)
        .unwrap_or_else(|| PUBLIC_HUB_URL.to_owned())
        .trim_end_matches('/')
        .to_owned();
    if listen.is_some_and(|listen| points_to(&url, listen)) {
        let url = redact_url(&url);
        bail!(
            "the hub behind {url} is this node itself: set hub.upstream, or start the daemon without HF_ENDPOINT"
        );
    }
    Ok(url)
}

/// Returns the routes of the endpoint.
pub fn router(endpoint: Endpoint) -> Router {
    Router::new().fallback(handle).with_state(endpoint)
}

/// Formats the refusal of an access token.
pub fn refusal_response(error: ApiError) -> Response {
    error_response(error, "")
}

/// A client's request, with its complete body.
struct Request {
    caller: Caller,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Bytes,
    started: Instant,
}

impl Request {
    /// Returns the time until a response is due.
    fn remaining_time(&self) -> Duration {
        MAX_WAIT.saturating_sub(self.started.elapsed())
    }

    fn query(&self) -> &str {
        self.uri.query().unwrap_or_default()
    }
}

async fn handle(
    State(endpoint): State<Endpoint>,
    caller: Caller,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    body: Body,
) -> Response {
    if let Some(result) = xet::handle(&endpoint, &caller, &method, uri.path(), &headers).await {
        return result.unwrap_or_else(upstream_error_response);
    }
    // `hf auth login` checks a token with this request, and the hub does not know those of the cluster.
    if let Some(token) = caller.token().filter(|_| uri.path() == "/api/whoami-v2") {
        let auth = serde_json::json!({ "type": "access_token", "accessToken": { "displayName": token.label, "role": "read" } });
        return axum::Json(
            serde_json::json!({ "type": "user", "name": token.label, "orgs": [], "auth": auth }),
        )
        .into_response();
    }
    let is_read = method == Method::GET || method == Method::HEAD;
    let route = parse_route(uri.path())
        .filter(|route| is_read != matches!(route, Route::Paths(..)) && (is_read || method == Method::POST));
    let Some(route) = route else {
        let reason = "Velo serves downloads of models, datasets, spaces and kernels only";
        return error_response(ApiError::not_found(reason), "");
    };
    let Ok(body) = to_bytes(body, MAX_BODY_BYTES).await else {
        return error_response(ApiError::invalid("the body is too long, or was not received"), "");
    };
    let mut request = Request { caller, method, uri, headers, body, started: Instant::now() };
    let namespace = &endpoint.client.namespace;
    if let Some(repo) = route.repo()
        && let Some(name) = namespace.name(repo)
    {
        return names::handle(&endpoint, repo, &name, &route, &request).await;
    }
    if namespace.is_key(bearer_token(&request.headers)) {
        request.headers.remove(header::AUTHORIZATION);
    }
    let is_usable =
        |token: &String| !token.is_empty() && !namespace.is_key(Some(token)) && Secret::find(token).is_none();
    let daemon_token =
        || std::env::var("HF_TOKEN").ok().filter(is_usable).filter(|_| may_borrow_token(&request, &route));
    let token = bearer_token(&request.headers).map(str::to_owned).or_else(daemon_token);
    let upstream = Upstream { endpoint: endpoint.upstream_url.clone(), token };
    loop {
        let result = dispatch(&endpoint, &upstream, &route, &request).await;
        // Clients fail on a 429, so retry here if the delay is short.
        let delay = match &result {
            Err(HubError { error: RemoteError::Busy { status: 429, retry_after: after, .. }, .. }) => {
                after.unwrap_or_default().max(MIN_RETRY_DELAY)
            }
            _ => Duration::MAX,
        };
        if delay >= request.remaining_time() {
            return result.unwrap_or_else(upstream_error_response);
        }
        tokio::time::sleep(delay).await;
    }
}

/// Returns whether the daemon's own token may open the repository of a request.
fn may_borrow_token(request: &Request, route: &Route) -> bool {
    let Some(token) = request.caller.token() else { return request.caller.access().allows_anonymous };
    route.repo().is_some_and(|repo| {
        let kind =
            if repo.kind == velo_api::HubKind::Models { String::new() } else { format!("{}/", repo.kind) };
        let url = format!("hf://{kind}{}", repo.name);
        // The dots of a forwarded path could lead to another repository.
        token.allows(Right::Read, &url) && token.allows(Right::Read, &format!("{url}{}", request.uri.path()))
    })
}

async fn dispatch(
    endpoint: &Endpoint,
    upstream: &Upstream,
    route: &Route,
    request: &Request,
) -> Result<Response, HubError> {
    let client = &endpoint.client;
    match route {
        Route::Revision(repo, revision) => {
            let revision = client.revision(upstream, repo, revision, request.query()).await?;
            Ok(([(header::CONTENT_TYPE, "application/json")], revision.json).into_response())
        }
        Route::Tree(repo, revision_path) => {
            listing::tree(endpoint, upstream, repo, revision_path, request).await
        }
        Route::Paths(repo, revision) => listing::paths(endpoint, upstream, repo, revision, request).await,
        Route::Token(repo, revision) => {
            let ResolvedPath { commit, .. } =
                client.resolve_path(upstream, repo, &RevisionPath::root(revision)).await?;
            // This refuses a hidden repository. Each file is checked when the token is used.
            client.is_open(View { hub: upstream, repo, commit: &commit }).await?;
            let token = xet::issue_token(
                endpoint,
                &request.caller,
                upstream.token.clone(),
                repo,
                commit,
                &request.headers,
            );
            Ok(token.unwrap_or_else(IntoResponse::into_response))
        }
        Route::File(repo, revision_path) => {
            serve_file(endpoint, upstream, repo, revision_path, request).await
        }
        Route::Refs(repo) => serve_refs(endpoint, upstream, repo, request).await,
        Route::Manifest(repo, tag) => {
            Ok(Json(catalog::gguf_manifest(client, upstream, repo, tag).await?).into_response())
        }
        Route::Detail(..) | Route::Other => {
            Ok(forward::forward(&upstream.endpoint, &request.method, &request.uri, &request.headers).await)
        }
    }
}

/// Lists the branches and tags that the caller's own token may see. The node's token serves only downloads,
/// so it reveals only `main`.
async fn serve_refs(
    endpoint: &Endpoint,
    upstream: &Upstream,
    repo: &Repo,
    request: &Request,
) -> Result<Response, HubError> {
    let token = bearer_token(&request.headers).map(str::to_owned);
    let caller = Upstream { endpoint: upstream.endpoint.clone(), token };
    let refs = match catalog::refs(&endpoint.client, &caller, repo, request.query()).await {
        Err(_) if caller.token != upstream.token => catalog::main_ref(&endpoint.client, upstream, repo).await,
        refs => refs,
    };
    Ok(Json(refs?).into_response())
}

fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    headers.get(header::AUTHORIZATION)?.to_str().ok()?.strip_prefix("Bearer ")
}

/// The response for a missing file or folder. Clients remember the absence only if it names the commit.
fn missing_entry(repo: &Repo, ResolvedPath { commit, path, .. }: &ResolvedPath) -> Response {
    let error = ApiError::not_found(format!("{} has no {path} at {commit}", repo.name));
    with_headers(
        error_response(error, NO_ENTRY),
        vec![(HeaderName::from_static("x-repo-commit"), commit.clone())],
    )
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
fn head_response(repo: &Repo, resolved: &ResolvedPath, size_bytes: u64) -> Response {
    let length = (header::CONTENT_LENGTH, size_bytes.to_string());
    if resolved.revision == resolved.commit {
        return with_headers(StatusCode::OK.into_response(), vec![length]);
    }
    let location = (header::LOCATION, repo.file_path(&resolved.commit, &resolved.path));
    with_headers(StatusCode::TEMPORARY_REDIRECT.into_response(), vec![length, location])
}

/// Formats an error like the hub. A 404 gets `not_found_code` as its `X-Error-Code`.
fn error_response(error: ApiError, not_found_code: &'static str) -> Response {
    let message: String = error.message.chars().filter(|c| c.is_ascii() && !c.is_control()).collect();
    let not_found = error.status == StatusCode::NOT_FOUND;
    let mut response = error.into_response();
    if let Ok(message) = message.parse() {
        response.headers_mut().insert("x-error-message", message);
    }
    if not_found && !not_found_code.is_empty() {
        response.headers_mut().insert("x-error-code", HeaderValue::from_static(not_found_code));
    }
    response
}

/// Passes on an error of the real hub, with its status and error headers.
fn upstream_error_response(error: HubError) -> Response {
    let HubError { response: upstream_response, error } = error;
    let mut error = ApiError::from(error);
    let Some(upstream_response) = upstream_response else { return error_response(error, NO_REVISION) };
    error.status = upstream_response.status;
    let mut response = error_response(error, NO_REVISION);
    for name in ERROR_HEADERS {
        if let Some(value) = upstream_response.headers.get(name) {
            response.headers_mut().insert(name, value.clone());
        }
    }
    response
}

async fn serve_file(
    endpoint: &Endpoint,
    upstream: &Upstream,
    repo: &Repo,
    revision_path: &RevisionPath,
    request: &Request,
) -> Result<Response, HubError> {
    let resolved = endpoint.client.resolve_path(upstream, repo, revision_path).await?;
    // The lookup needs a full listing if a mirror sends no digest headers. It runs in a task, so that it
    // continues if the client disconnects.
    let lookup = velo_runtime::spawn({
        let client = Arc::clone(&endpoint.client);
        let hub = upstream.clone();
        let repo = repo.clone();
        let resolved = resolved.clone();
        async move { client.file(View { hub: &hub, repo: &repo, commit: &resolved.commit }, &resolved.path).await }
    });
    let task_failed = |error: tokio::task::JoinError| RemoteError::Failed {
        url: upstream.endpoint.clone(),
        reason: error.to_string(),
    };
    let Some(file) = lookup.await.map_err(task_failed)?? else { return Ok(missing_entry(repo, &resolved)) };
    let commit = &resolved.commit;
    let mut extra_headers = file_headers(commit, &file.tag, file.size_bytes);
    let source = upstream.source(repo, commit, &file);
    if let Some(hash) = file.xet_hash()
        && xet::is_offered(endpoint, &source, Some(hash)).await
    {
        extra_headers.extend(xet::offer_headers(&request.headers, repo, commit, hash));
    }
    if request.method == Method::HEAD {
        return Ok(with_headers(head_response(repo, &resolved, file.size_bytes), extra_headers));
    }
    // These headers contain the hub's ETags, which differ from Velo's.
    let mut headers = request.headers.clone();
    for name in [header::IF_NONE_MATCH, header::IF_RANGE] {
        headers.remove(name);
    }
    // The ETag must not change when the blob's id becomes known.
    let (mut response, range) = response_head(&headers, BlobId::from_bytes(source.key()), file.size_bytes);
    if let Some(range) = range.filter(|range| !range.is_empty()) {
        let read = endpoint.node.read(&source, upstream.token.as_deref(), range);
        *response.body_mut() = match tokio::time::timeout(request.remaining_time(), read).await {
            Err(_) => return Ok(redirect_to_wait(&repo.file_path(commit, &file.path), request.query())),
            Ok(Err(failure)) => return Ok(error_response(failure.error, NO_ENTRY)),
            Ok(Ok(chunks)) => axum::body::Body::from_stream(chunks),
        };
    }
    Ok(with_headers(response, extra_headers))
}

fn with_headers(mut response: Response, extra_headers: Vec<(HeaderName, String)>) -> Response {
    for (name, value) in extra_headers {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

/// Redirects the client to the same file, or returns 429 after too many redirects.
fn redirect_to_wait(location: &str, query: &str) -> Response {
    let round = query.strip_prefix("round=").and_then(|round| round.parse().ok()).unwrap_or(0u32);
    if round >= MAX_REDIRECTS {
        return (StatusCode::TOO_MANY_REQUESTS, [(header::RETRY_AFTER, RETRY_AFTER_S)], "still being read")
            .into_response();
    }
    let location = format!("{location}?round={}", round + 1);
    (StatusCode::TEMPORARY_REDIRECT, [(header::LOCATION, location)]).into_response()
}
