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
use velo_object::{BlobId, Named, ObjectId};
use velo_proto::questions::SourceFile;

use self::body::body;
use self::layout::Layout;
use self::sealed::Seal;
use super::Endpoint;
use crate::endpoint::content::as_blob;
use crate::endpoint::range::{Wanted, wanted};
use crate::endpoint::{ApiError, ImportFailure, Node};
use crate::hub::client::{HubError, Repo, Upstream, View};
use crate::now_ms;

/// Lifetime of tokens and xorb addresses. Clients renew tokens themselves.
const VALID_MS: u64 = 3600 * 1000;
/// Size above which a file is offered by Xet even before its import. With plain HTTP, clients refuse more
/// than 50 GB, and wait only twelve minutes for the first byte.
const MOST_HTTP_BYTES: u64 = 10_000_000_000;
/// Maximum wait for an import before the response starts. Clients time out after 120 s without data.
const ROUND: Duration = Duration::from_secs(60);
/// Interval between keep-alive spaces.
const BLANK_EVERY: Duration = Duration::from_secs(20);
/// Maximum time that an import continues after its client disconnects. A client may wait four minutes to
/// retry.
const LINGER: Duration = Duration::from_secs(300);

/// The content of a Xet token.
#[derive(Debug, Serialize, Deserialize)]
struct Pass {
    /// `KIND/NAME`.
    repo: String,
    /// The commit, or the id of the tree for a name of the cluster.
    commit: String,
    /// The client's token for the hub.
    token: Option<String>,
    until_ms: u64,
}

/// The content of a xorb's URL.
#[derive(Debug, Serialize, Deserialize)]
struct Address {
    blob: BlobId,
    size_bytes: u64,
    xorb: u64,
    until_ms: u64,
}

fn seal(endpoint: &Endpoint, purpose: &str) -> Seal {
    Seal::new(&endpoint.node.secret(purpose))
}

fn passes(endpoint: &Endpoint) -> Seal {
    seal(endpoint, "token of a Xet client")
}

fn addresses(endpoint: &Endpoint) -> Seal {
    seal(endpoint, "address of a xorb")
}

fn closed(seal: &Seal, value: &impl Serialize) -> Result<String, ApiError> {
    let failed = |error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error);
    seal.close(value).map_err(failed)
}

/// Returns the base URL under which the client reached this node.
pub(super) fn base(headers: &HeaderMap) -> String {
    let host = headers.get(header::HOST).and_then(|host| host.to_str().ok()).unwrap_or_default();
    format!("http://{host}")
}

/// Whether to offer a file by Xet: it has been imported, or is too large for plain HTTP. Other files use
/// plain HTTP, because their import may fail, and Xet errors do not show the file name to the user.
pub(super) async fn is_offered(endpoint: &Endpoint, source: &SourceFile, hash: Option<&str>) -> bool {
    hash.is_some()
        && (source.size_bytes.is_some_and(|size| size > MOST_HTTP_BYTES)
            || endpoint.node.imported(source).await.is_some())
}

/// Returns the response headers that offer a file by Xet.
pub(super) fn announced(
    headers: &HeaderMap,
    repo: &Repo,
    commit: &str,
    hash: &str,
) -> [(HeaderName, String); 2] {
    let token = format!("{}/api/{}/{}/xet-read-token/{commit}", base(headers), repo.kind, repo.name);
    [
        (HeaderName::from_static("x-xet-hash"), hash.to_owned()),
        (header::LINK, format!("<{token}>; rel=\"xet-auth\"")),
    ]
}

/// Issues a token for the files of a commit. Clients read it from the headers at first, and from the body on
/// renewal.
pub(super) fn token(
    endpoint: &Endpoint,
    hub_token: Option<String>,
    repo: &Repo,
    commit: String,
    headers: &HeaderMap,
) -> Result<Response, ApiError> {
    let until_ms = now_ms() + VALID_MS;
    let pass = Pass { repo: format!("{}/{}", repo.kind, repo.name), commit, token: hub_token, until_ms };
    let (token, url, until_s) = (closed(&passes(endpoint), &pass)?, base(headers), until_ms / 1000);
    let told = [
        (HeaderName::from_static("x-xet-cas-url"), url.clone()),
        (HeaderName::from_static("x-xet-access-token"), token.clone()),
        (HeaderName::from_static("x-xet-token-expiration"), until_s.to_string()),
    ];
    Ok((told, Json(json!({"casUrl": url, "accessToken": token, "exp": until_s}))).into_response())
}

/// Handles a Xet request. Returns `None` for all other routes.
pub(super) async fn answer(
    endpoint: &Endpoint,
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
        return Some(Ok(xorb(endpoint, address, headers).await.unwrap_or_else(IntoResponse::into_response)));
    }
    let route = path.trim_start_matches('/');
    let (newest, route) = match route.split_once('/') {
        Some(("v2", rest)) => (true, rest),
        Some(("v1", rest)) => (false, rest),
        _ => (false, route),
    };
    let hash = route.strip_prefix("reconstructions/").or_else(|| route.strip_prefix("reconstruction/"))?;
    Some(reconstruction(endpoint, hash, newest, headers).await)
}

/// Handles a request for the xorbs that form a range of a file.
async fn reconstruction(
    endpoint: &Endpoint,
    hash: &str,
    newest: bool,
    headers: &HeaderMap,
) -> Result<Response, HubError> {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let token = text(header::AUTHORIZATION).and_then(|value| value.strip_prefix("Bearer "));
    let pass = token.and_then(|token| passes(endpoint).open::<Pass>(token));
    let refused = |status, code, reason: &str| Ok(ApiError::new(status, code, reason).into_response());
    let Some(pass) = pass.filter(|pass| pass.until_ms > now_ms()) else {
        return refused(
            StatusCode::UNAUTHORIZED,
            "denied",
            "this token has expired or was not issued by this node",
        );
    };
    let Some(repo) = Repo::parse(&pass.repo).map(|(repo, _)| repo) else {
        return refused(StatusCode::BAD_REQUEST, "invalid", "this token names no repository");
    };
    let missing = || {
        let reason = format!("{} has no file with the hash {hash} at {}", repo.name, pass.commit);
        Ok(ApiError::not_found(reason).into_response())
    };
    let range = |size_bytes| match wanted(text(header::RANGE), size_bytes) {
        Wanted::Whole => Some(0..size_bytes),
        Wanted::Part(range) => Some(range),
        Wanted::Unsatisfiable => None,
    };
    // Clients detect the end of the file by this status.
    let past_end = || Ok(StatusCode::RANGE_NOT_SATISFIABLE.into_response());
    let client = &endpoint.client;
    if client.namespace.name(&repo).is_some() {
        let file = match file_of_tree(endpoint, &pass.commit, hash).await {
            Ok(Some(file)) => file,
            Ok(None) => return missing(),
            Err(error) => return Ok(retryable(error).into_response()),
        };
        let Some(range) = range(file.size_bytes) else { return past_end() };
        return Ok(reconstructed(endpoint, &base(headers), file, range, newest).map(Json).into_response());
    }
    let upstream = Upstream { endpoint: endpoint.upstream_url.clone(), token: pass.token };
    let view = View { hub: &upstream, repo: &repo, commit: &pass.commit };
    let Some(found) = client.xet_file(view, hash).await? else { return missing() };
    let Some(range) = range(found.size_bytes) else { return past_end() };
    let source = upstream.source(&repo, &pass.commit, &found);
    let mut reading = Box::pin(obtain(Arc::clone(&endpoint.node), source, upstream.token));
    let answer = {
        let (endpoint, base) = (endpoint.clone(), base(headers));
        move |file| reconstructed(&endpoint, &base, file, range.clone(), newest)
    };
    Ok(match tokio::time::timeout(ROUND, &mut reading).await {
        Ok(Ok(file)) => {
            answer(file).map_or_else(IntoResponse::into_response, |said| Json(said).into_response())
        }
        Ok(Err(ImportFailure { error, is_transient })) => {
            // Clients retry a 5xx for minutes, and fail at once on a 404.
            let status = if is_transient { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::NOT_FOUND };
            ApiError { status, ..error }.into_response()
        }
        Err(_) => {
            // If the import fails now, the connection is closed. The client's retry gets the error.
            let body = futures_util::stream::try_unfold(Some(reading), move |reading| {
                let answer = answer.clone();
                async move {
                    let Some(mut reading) = reading else { return Ok(None) };
                    let Ok(read) = tokio::time::timeout(BLANK_EVERY, &mut reading).await else {
                        return Ok(Some((Bytes::from_static(b" "), Some(reading))));
                    };
                    let file = read.map_err(|failure| io::Error::other(failure.error.message))?;
                    let said = answer(file).map_err(|error| io::Error::other(error.message))?;
                    Ok::<_, io::Error>(Some((Bytes::from(said.to_string()), None)))
                }
            });
            ([(header::CONTENT_TYPE, "application/json")], Body::from_stream(body)).into_response()
        }
    })
}

/// Finds an unpacked file in a tree by its blob id.
async fn file_of_tree(endpoint: &Endpoint, tree: &str, hash: &str) -> Result<Option<Named>, ApiError> {
    let (Ok(tree), Ok(id)) = (tree.parse(), format!("blob:{hash}").parse::<ObjectId>()) else {
        return Ok(None);
    };
    let table = endpoint.node.content().table(tree).await?;
    let file = table
        .files_from(&|_| false)
        .find(|file| file.blob == id.blob && file.size_bytes > 0 && !file.is_packed());
    Ok(file.map(|file| Named { blob: file.blob, size_bytes: file.size_bytes }))
}

/// Reports content that no node delivers as 503. Clients take 404 as final, also if the content is only late.
pub(super) fn retryable(error: ApiError) -> ApiError {
    let late = error.status == StatusCode::NOT_FOUND;
    ApiError { status: if late { StatusCode::SERVICE_UNAVAILABLE } else { error.status }, ..error }
}

/// Imports a file. If this future is dropped, the import continues for up to [`LINGER`].
async fn obtain(
    node: Arc<dyn Node>,
    source: SourceFile,
    token: Option<String>,
) -> Result<Named, ImportFailure> {
    loop {
        let (node, source, token) = (Arc::clone(&node), source.clone(), token.clone());
        let reading = tokio::spawn(async move {
            tokio::time::timeout(LINGER, node.import(&source, token.as_deref())).await
        });
        match reading.await {
            Ok(Ok(read)) => return read,
            // The next iteration joins the running import.
            Ok(Err(_)) => {}
            Err(ended) => {
                if let Ok(fault) = ended.try_into_panic() {
                    std::panic::resume_unwind(fault);
                }
            }
        }
    }
}

/// Builds the body of a reconstruction response.
fn reconstructed(
    endpoint: &Endpoint,
    base: &str,
    file: Named,
    range: std::ops::Range<u64>,
    newest: bool,
) -> Result<Value, ApiError> {
    let skipped = Layout::skipped(range.start);
    let (terms, objects) = terms(endpoint, base, file.blob, file.size_bytes, range, newest)?;
    let objects_named = if newest { "xorbs" } else { "fetch_info" };
    Ok(json!({"offset_into_first_range": skipped, "terms": terms, objects_named: objects}))
}

/// Returns the terms of a range, and the URLs of their xorbs.
fn terms(
    endpoint: &Endpoint,
    base: &str,
    blob: BlobId,
    size_bytes: u64,
    range: std::ops::Range<u64>,
    newest: bool,
) -> Result<(Vec<Value>, serde_json::Map<String, Value>), ApiError> {
    let (seal, until_ms) = (addresses(endpoint), now_ms() + VALID_MS);
    let (mut terms, mut objects) = (Vec::new(), serde_json::Map::new());
    for term in Layout(size_bytes).terms(range) {
        // Clients cache chunks by this hash, so it must identify the blob and the position in it.
        let hash = blake3::hash(format!("{blob} {}", term.xorb).as_bytes()).to_hex().to_string();
        let address = Address { blob, size_bytes, xorb: term.xorb, until_ms };
        let url = format!("{base}/xet/{}", closed(&seal, &address)?);
        let chunks = json!({"start": term.chunks.start, "end": term.chunks.end});
        // Chunk ranges exclude their end, but byte ranges include it.
        let bytes = json!({"start": term.bytes.start, "end": term.bytes.end - 1});
        terms.push(json!({"hash": hash, "unpacked_length": term.data_bytes, "range": chunks}));
        let place = if newest {
            json!([{"url": url, "ranges": [{"chunks": chunks, "bytes": bytes}]}])
        } else {
            json!([{"url": url, "range": chunks, "url_range": bytes}])
        };
        objects.insert(hash, place);
    }
    Ok((terms, objects))
}

/// Handles a request for a xorb.
async fn xorb(endpoint: &Endpoint, address: &str, headers: &HeaderMap) -> Result<Response, ApiError> {
    let address = addresses(endpoint).open::<Address>(address);
    // After a 403, the client requests a new reconstruction.
    let ended = || {
        ApiError::new(
            StatusCode::FORBIDDEN,
            "denied",
            "this address has expired or was not issued by this node",
        )
    };
    let Address { blob, size_bytes, xorb, .. } =
        address.filter(|address| address.until_ms > now_ms()).ok_or_else(ended)?;
    let layout = Layout(size_bytes);
    let all = layout.xorb_bytes(xorb).ok_or_else(ended)?;
    let asked = headers.get(header::RANGE).and_then(|range| range.to_str().ok());
    let (status, range) = match wanted(asked, all) {
        Wanted::Whole => (StatusCode::OK, 0..all),
        Wanted::Part(range) => (StatusCode::PARTIAL_CONTENT, range),
        Wanted::Unsatisfiable => return Ok(StatusCode::RANGE_NOT_SATISFIABLE.into_response()),
    };
    let at = layout.position(xorb, range.start);
    let opened =
        endpoint.node.content().open_at(as_blob(blob), Some(size_bytes), at).await.map_err(retryable)?;
    let about = [
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
        (header::CONTENT_LENGTH, (range.end - range.start).to_string()),
        (header::CONTENT_RANGE, format!("bytes {}-{}/{all}", range.start, range.end - 1)),
    ];
    Ok((status, about, body(opened, layout, xorb, range)).into_response())
}
