//! Xet, the protocol with which hub clients download large files in parallel. These clients refuse plain HTTP
//! above 50 GB.
//!
//! | path | response |
//! |---|---|
//! | `/api/KIND/REPO/xet-read-token/REVISION` | the URL of the Xet service, and a token |
//! | `/v2/reconstructions/HASH`, and older forms | the parts of objects ("xorbs") that form a file range |
//! | `/xet/ADDRESS` | a xorb, generated from the stored or arriving file |
//! | `POST /v1/telemetry` | empty; the report is discarded |
//!
//! Clients check no hash, but velod provides only verified pieces. Clients never fall back to plain HTTP, and
//! retry only a few times. So while a file is being imported, the response keeps them waiting with spaces
//! before its JSON.

mod body;
mod layout;
mod sealed;

use std::io;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use velo_http_server::content::as_blob;
use velo_http_server::range::{RequestedRange, parse_range};
use velo_http_server::{ApiError, Caller, ImportFailure, Node};
use velo_object::{BlobId, ObjectId, SizedBlob};
use velo_peers::access::TokenId;
use velo_peers::payloads::SourceFile;
use velo_runtime::now_ms;
use velo_upstream::hub::{HubError, Repo, Upstream, View};

pub(super) use velo_http_server::base_url;

use self::body::body;
use self::layout::Layout;
use self::sealed::AeadKey;
use super::Endpoint;

/// Lifetime of tokens and xorb addresses. Clients renew tokens themselves.
const LIFETIME_MS: u64 = 3600 * 1000;
/// Size above which a file is offered by Xet even before its import. With plain HTTP, clients refuse more
/// than 50 GB, and wait only twelve minutes for the first byte.
const MAX_HTTP_BYTES: u64 = 10_000_000_000;
/// Maximum wait for an import before the response starts. Clients time out after 120 s without data.
const MAX_WAIT: Duration = Duration::from_secs(60);
/// Interval between keep-alive spaces.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum time that an import continues after its client disconnects. A client may wait four minutes to
/// retry.
const LINGER: Duration = Duration::from_mins(5);

/// The content of a Xet token.
#[derive(Debug, Serialize, Deserialize)]
struct TokenClaims {
    /// `KIND/NAME`.
    repo: String,
    /// The commit, or the id of the tree for a name of the cluster.
    commit: String,
    /// The client's token for the hub.
    token: Option<String>,
    /// The client's access token, with which this one ends.
    access_token: Option<TokenId>,
    expires_ms: u64,
}

/// The content of a xorb's URL.
#[derive(Debug, Serialize, Deserialize)]
struct XorbAddress {
    blob: BlobId,
    size_bytes: u64,
    xorb: u64,
    access_token: Option<TokenId>,
    expires_ms: u64,
}

/// The client that gets the addresses of xorbs.
#[derive(Clone)]
struct Recipient {
    /// The URL under which it reaches this node.
    base: String,
    access_token: Option<TokenId>,
}

fn derive_key(endpoint: &Endpoint, purpose: &str) -> AeadKey {
    AeadKey::new(&endpoint.node.secret(purpose))
}

fn token_key(endpoint: &Endpoint) -> AeadKey {
    derive_key(endpoint, "token of a Xet client")
}

fn address_key(endpoint: &Endpoint) -> AeadKey {
    derive_key(endpoint, "address of a xorb")
}

fn encrypt(seal: &AeadKey, value: &impl Serialize) -> Result<String, ApiError> {
    let failed = |error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error);
    seal.encrypt(value).map_err(failed)
}

/// Whether to offer a file by Xet: it has been imported, or is too large for plain HTTP. Other files use
/// plain HTTP, because their import may fail, and Xet errors do not show the file name to the user.
pub(super) async fn is_offered(endpoint: &Endpoint, source: &SourceFile, hash: Option<&str>) -> bool {
    hash.is_some()
        && (source.size_bytes.is_some_and(|size| size > MAX_HTTP_BYTES)
            || endpoint.node.imported(source).await.is_some())
}

/// Returns the response headers that offer a file by Xet.
pub(super) fn offer_headers(
    headers: &HeaderMap,
    repo: &Repo,
    commit: &str,
    hash: &str,
) -> [(HeaderName, String); 2] {
    let token = format!("{}/api/{}/{}/xet-read-token/{commit}", base_url(headers), repo.kind, repo.name);
    [
        (HeaderName::from_static("x-xet-hash"), hash.to_owned()),
        (header::LINK, format!("<{token}>; rel=\"xet-auth\"")),
    ]
}

/// Issues a token for the files of a commit. Clients read it from the headers at first, and from the body on
/// renewal.
pub(super) fn issue_token(
    endpoint: &Endpoint,
    caller: &Caller,
    hub_token: Option<String>,
    repo: &Repo,
    commit: String,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let expires_ms = now_ms() + LIFETIME_MS;
    let claims = TokenClaims {
        repo: format!("{}/{}", repo.kind, repo.name),
        commit,
        token: hub_token,
        access_token: caller.token_id(),
        expires_ms,
    };
    let token = encrypt(&token_key(endpoint), &claims)?;
    let url = base_url(headers);
    let expires_s = expires_ms / 1000;
    let token_headers = [
        (HeaderName::from_static("x-xet-cas-url"), url.clone()),
        (HeaderName::from_static("x-xet-access-token"), token.clone()),
        (HeaderName::from_static("x-xet-token-expiration"), expires_s.to_string()),
    ];
    Ok((token_headers, Json(json!({"casUrl": url, "accessToken": token, "exp": expires_s}))).into_response())
}

/// Handles a Xet request. Returns `None` for all other routes.
pub(super) async fn handle(
    endpoint: &Endpoint,
    caller: &Caller,
    method: &Method,
    path: &str,
    headers: &HeaderMap,
) -> Option<Result<Response, HubError>> {
    if method == Method::POST && path == "/v1/telemetry" {
        return Some(Ok(StatusCode::OK.into_response()));
    }
    if method != Method::GET {
        return None;
    }
    if let Some(address) = path.strip_prefix("/xet/") {
        caller.log_request("GET /xet/…".to_owned());
        return Some(Ok(serve_xorb(endpoint, caller, address, headers)
            .await
            .unwrap_or_else(IntoResponse::into_response)));
    }
    let route = path.trim_start_matches('/');
    let (is_v2, route) = match route.split_once('/') {
        Some(("v2", rest)) => (true, rest),
        Some(("v1", rest)) => (false, rest),
        _ => (false, route),
    };
    let hash = route.strip_prefix("reconstructions/").or_else(|| route.strip_prefix("reconstruction/"))?;
    Some(serve_reconstruction(endpoint, caller, hash, is_v2, headers).await)
}

/// Handles a request for the xorbs that form a range of a file.
async fn serve_reconstruction(
    endpoint: &Endpoint,
    caller: &Caller,
    hash: &str,
    is_v2: bool,
    headers: &HeaderMap,
) -> Result<Response, HubError> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let token = text(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
    let claims = token.and_then(|token| token_key(endpoint).decrypt::<TokenClaims>(token));
    let refused = |status, code, reason: &str| Ok(ApiError::new(status, code, reason).into_response());
    let Some(claims) = claims.filter(|claims| claims.expires_ms > now_ms()) else {
        return refused(
            StatusCode::UNAUTHORIZED,
            "denied",
            "this token has expired or was not issued by this node",
        );
    };
    if let Some(id) = claims.access_token
        && let Err(error) = caller.assume(id).await
    {
        return Ok(error.into_response());
    }
    let recipient = Recipient { base: base_url(headers), access_token: claims.access_token };
    let Some(repo) = Repo::parse(&claims.repo).map(|(repo, _)| repo) else {
        return refused(StatusCode::BAD_REQUEST, "invalid", "this token contains an invalid repository");
    };
    let missing = || {
        let reason = format!("{} has no file with the hash {hash} at {}", repo.name, claims.commit);
        Ok(ApiError::not_found(reason).into_response())
    };
    let range = |size_bytes| match parse_range(text(header::RANGE), size_bytes) {
        RequestedRange::Full => Some(0..size_bytes),
        RequestedRange::Partial(range) => Some(range),
        RequestedRange::Unsatisfiable => None,
    };
    // Clients detect the end of the file by this status.
    let past_end = || Ok(StatusCode::RANGE_NOT_SATISFIABLE.into_response());
    let client = &endpoint.client;
    if client.namespace.name(&repo).is_some() {
        let file = match file_of_tree(endpoint, &claims.commit, hash).await {
            Ok(Some(file)) => file,
            Ok(None) => return missing(),
            Err(error) => return Ok(retryable(error).into_response()),
        };
        let Some(range) = range(file.size_bytes) else { return past_end() };
        return Ok(reconstruction_body(endpoint, &recipient, file, range, is_v2).map(Json).into_response());
    }
    let upstream = Upstream { endpoint: endpoint.upstream_url.clone(), token: claims.token };
    let view = View { hub: &upstream, repo: &repo, commit: &claims.commit };
    let Some(hub_file) = client.xet_file(view, hash).await? else { return missing() };
    let Some(range) = range(hub_file.size_bytes) else { return past_end() };
    let source = upstream.source(&repo, &claims.commit, &hub_file);
    let mut import = Box::pin(import_with_linger(Arc::clone(&endpoint.node), source, upstream.token));
    let build_body = {
        let endpoint = endpoint.clone();
        move |file| reconstruction_body(&endpoint, &recipient, file, range.clone(), is_v2)
    };
    Ok(match tokio::time::timeout(MAX_WAIT, &mut import).await {
        Ok(Ok(file)) => {
            build_body(file).map_or_else(IntoResponse::into_response, |json| Json(json).into_response())
        }
        Ok(Err(ImportFailure { error, is_transient, .. })) => {
            // Clients retry a 5xx for minutes, and fail at once on a 404.
            let status = if is_transient { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::NOT_FOUND };
            ApiError { status, ..error }.into_response()
        }
        Err(_) => {
            // If the import fails now, the connection is closed. The client's retry gets the error.
            let body = futures_util::stream::try_unfold(Some(import), move |import| {
                let build_body = build_body.clone();
                async move {
                    let Some(mut import) = import else { return Ok(None) };
                    let Ok(read) = tokio::time::timeout(KEEP_ALIVE_INTERVAL, &mut import).await else {
                        return Ok(Some((Bytes::from_static(b" "), Some(import))));
                    };
                    let file = read.map_err(|failure| io::Error::other(failure.error.message))?;
                    let json = build_body(file).map_err(|error| io::Error::other(error.message))?;
                    Ok::<_, io::Error>(Some((Bytes::from(json.to_string()), None)))
                }
            });
            ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(body)).into_response()
        }
    })
}

/// Finds an unpacked file in a tree by its blob id.
async fn file_of_tree(endpoint: &Endpoint, tree: &str, hash: &str) -> Result<Option<SizedBlob>, ApiError> {
    let (Ok(tree), Ok(id)) = (tree.parse(), format!("blob:{hash}").parse::<ObjectId>()) else {
        return Ok(None);
    };
    let table = endpoint.node.content().load_table(tree).await?;
    let file = table
        .files_from(&|_| false)
        .find(|file| file.blob == id.blob && file.size_bytes > 0 && !file.is_packed());
    Ok(file.map(|file| SizedBlob { blob: file.blob, size_bytes: file.size_bytes }))
}

/// Converts 404 to 503. The content may still arrive, and clients do not retry a 404.
pub(super) fn retryable(error: ApiError) -> ApiError {
    let is_not_found = error.status == StatusCode::NOT_FOUND;
    ApiError { status: if is_not_found { StatusCode::SERVICE_UNAVAILABLE } else { error.status }, ..error }
}

/// Imports a file. If this future is dropped, the import continues for up to [`LINGER`].
async fn import_with_linger(
    node: Arc<dyn Node>,
    source: SourceFile,
    token: Option<String>,
) -> Result<SizedBlob, ImportFailure> {
    loop {
        let node = Arc::clone(&node);
        let source = source.clone();
        let token = token.clone();
        let import = velo_runtime::spawn(async move {
            tokio::time::timeout(LINGER, node.import(&source, token.as_deref())).await
        });
        match import.await {
            Ok(Ok(read)) => return read,
            // The next iteration joins the running import.
            Ok(Err(_)) => {}
            Err(failure) => {
                if let Ok(panic) = failure.try_into_panic() {
                    std::panic::resume_unwind(panic);
                }
            }
        }
    }
}

/// Builds the body of a reconstruction response.
fn reconstruction_body(
    endpoint: &Endpoint,
    recipient: &Recipient,
    file: SizedBlob,
    range: std::ops::Range<u64>,
    is_v2: bool,
) -> Result<Value, ApiError> {
    let skipped = Layout::offset_in_chunk(range.start);
    let (terms, xorbs) = terms(endpoint, recipient, file.blob, file.size_bytes, range, is_v2)?;
    let xorbs_key = if is_v2 { "xorbs" } else { "fetch_info" };
    Ok(json!({"offset_into_first_range": skipped, "terms": terms, xorbs_key: xorbs}))
}

/// Returns the terms of a range, and the URLs of their xorbs.
fn terms(
    endpoint: &Endpoint,
    recipient: &Recipient,
    blob: BlobId,
    size_bytes: u64,
    range: std::ops::Range<u64>,
    is_v2: bool,
) -> Result<(Vec<Value>, serde_json::Map<String, Value>), ApiError> {
    let seal = address_key(endpoint);
    let expires_ms = now_ms() + LIFETIME_MS;
    let mut terms = Vec::new();
    let mut xorbs = serde_json::Map::new();
    for term in Layout(size_bytes).terms(range) {
        // Clients cache chunks by this hash, so it must identify the blob and the position in it.
        let hash = blake3::hash(format!("{blob} {}", term.xorb).as_bytes()).to_hex().to_string();
        let address = XorbAddress {
            blob,
            size_bytes,
            xorb: term.xorb,
            access_token: recipient.access_token,
            expires_ms,
        };
        let url = format!("{}/xet/{}", recipient.base, encrypt(&seal, &address)?);
        let chunks = json!({"start": term.chunks.start, "end": term.chunks.end});
        // Chunk ranges exclude their end, but byte ranges include it.
        let bytes = json!({"start": term.bytes.start, "end": term.bytes.end - 1});
        terms.push(json!({"hash": hash, "unpacked_length": term.data_bytes, "range": chunks}));
        let fetch_info = if is_v2 {
            json!([{"url": url, "ranges": [{"chunks": chunks, "bytes": bytes}]}])
        } else {
            json!([{"url": url, "range": chunks, "url_range": bytes}])
        };
        xorbs.insert(hash, fetch_info);
    }
    Ok((terms, xorbs))
}

/// Handles a request for a xorb.
async fn serve_xorb(
    endpoint: &Endpoint,
    caller: &Caller,
    address: &str,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let address = address_key(endpoint).decrypt::<XorbAddress>(address);
    // After a 403, the client requests a new reconstruction.
    let failure = || {
        ApiError::new(
            StatusCode::FORBIDDEN,
            "denied",
            "this address has expired or was not issued by this node",
        )
    };
    let XorbAddress { blob, size_bytes, xorb, access_token, .. } =
        address.filter(|address| address.expires_ms > now_ms()).ok_or_else(failure)?;
    if let Some(id) = access_token {
        caller.assume(id).await?;
    }
    let layout = Layout(size_bytes);
    let xorb_bytes = layout.xorb_bytes(xorb).ok_or_else(failure)?;
    let range_header = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
    let (status, range) = match parse_range(range_header, xorb_bytes) {
        RequestedRange::Full => (StatusCode::OK, 0..xorb_bytes),
        RequestedRange::Partial(range) => (StatusCode::PARTIAL_CONTENT, range),
        RequestedRange::Unsatisfiable => return Ok(StatusCode::RANGE_NOT_SATISFIABLE.into_response()),
    };
    let at = layout.file_offset(xorb, range.start);
    let opened = endpoint
        .node
        .content()
        .open_range(as_blob(blob), Some(size_bytes), at..size_bytes)
        .await
        .map_err(retryable)?;
    let response_headers = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, (range.end - range.start).to_string()),
        (header::CONTENT_RANGE, format!("bytes {}-{}/{xorb_bytes}", range.start, range.end - 1)),
    ];
    Ok((status, response_headers, body(opened, layout, xorb, range)).into_response())
}
