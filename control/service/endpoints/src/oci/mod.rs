//! The pull side of the OCI Distribution Specification.

mod naming;
mod token;

use axum::body::Body;
use axum::extract::{DefaultBodyLimit, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use axum::routing::get;
use axum::{Json, Router};
use percent_encoding::percent_decode_str;
use serde_json::json;
use velo_http_server::{ApiError, Caller};
use velo_peers::oci::{Repository, Resource, Route};
use velo_upstream::mirror::{Document, MirrorError};
use velo_upstream::oci::Registries;

/// Maximum size of a login form.
const MAX_FORM_BYTES: usize = 64 << 10;

/// Returns the routes of `oci.listen`.
pub fn router(registries: Registries) -> Router {
    Router::new()
        .route(token::PATH, get(token::issue).post(token::issue).layer(DefaultBodyLimit::max(MAX_FORM_BYTES)))
        .fallback(handle)
        .with_state(registries)
}

/// Formats an error as the specification requires.
pub fn error_response(error: ApiError) -> Response {
    let code = match error.status {
        StatusCode::BAD_REQUEST => "NAME_INVALID",
        StatusCode::UNAUTHORIZED => "UNAUTHORIZED",
        StatusCode::FORBIDDEN => "DENIED",
        StatusCode::NOT_FOUND => "NAME_UNKNOWN",
        StatusCode::METHOD_NOT_ALLOWED => "UNSUPPORTED",
        _ => "UNAVAILABLE",
    };
    let errors = [json!({ "code": code, "message": format!("velo: {}", error.message) })];
    (error.status, Json(json!({ "errors": errors }))).into_response()
}

fn set_header(response: &mut Response, name: &'static str, value: &str) {
    if let Ok(value) = value.parse() {
        response.headers_mut().insert(name, value);
    }
}

async fn handle(
    State(registries): State<Registries>,
    caller: Caller,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let mut response = match Box::pin(respond(&registries, &method, &uri, &headers)).await {
        Ok(response) => response,
        Err(MirrorError::Failed(error)) => {
            if error.status.is_server_error() {
                tracing::warn!(error = error.message, "cannot serve a pull");
            }
            error_response(error)
        }
        Err(refusal) => refusal.into_response(),
    };
    response.headers_mut().remove(header::WWW_AUTHENTICATE);
    // After a second challenge, containerd would repeat a wrong password, which can lock the account.
    if response.status() == StatusCode::UNAUTHORIZED && !headers.contains_key(header::AUTHORIZATION) {
        if uri.path().trim_end_matches('/') == "/v2" {
            caller.expect_challenge();
        }
        response
            .headers_mut()
            .extend(token::challenge(&headers).map(|value| (header::WWW_AUTHENTICATE, value)));
    }
    set_header(&mut response, "docker-distribution-api-version", "registry/2.0");
    response
}

async fn respond(
    registries: &Registries,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Response, MirrorError> {
    if !matches!(*method, Method::GET | Method::HEAD) {
        let reason = "this mirror is read-only: push to the registry";
        return Err(ApiError::new(StatusCode::METHOD_NOT_ALLOWED, "invalid", reason).into());
    }
    let path = percent_decode_str(uri.path()).decode_utf8_lossy();
    let query = uri.query().unwrap_or_default();
    if matches!(&*path, "/v2" | "/v2/") {
        // Docker and podman send credentials only if this request is challenged.
        if !headers.contains_key(header::AUTHORIZATION) {
            return Err(ApiError::new(StatusCode::UNAUTHORIZED, "denied", "request a token first").into());
        }
        return Ok(Json(json!({})).into_response());
    }
    let Route { name, resource } = Route::parse(&path).ok_or_else(|| {
        ApiError::not_found("the path is not that of a manifest, a blob, tags or referrers")
    })?;
    let repository = naming::repository(&registries.config, &name, query, headers)?;
    let session = registries.session(&repository, token::credentials(headers));
    let (mut response, digest) = match resource {
        Resource::Manifest(reference) => {
            // containerd sends its login only after a challenge. The login may have a quota or grants of its own.
            let may_have_login =
                !headers.contains_key(header::AUTHORIZATION) && token::parameter(query, "ns").is_some();
            let (digest, document) = match may_have_login {
                true => session.newest_manifest(&reference).await.map_err(ask_for_login)?,
                false => session.manifest(&reference).await?,
            };
            (document_response(&document), digest)
        }
        Resource::Blob(digest) => {
            let file = session.blob(&digest).await?;
            // RFC 9110 also allows ignoring such a range, but the OCI conformance suite expects a refusal.
            if range_bounds(headers).is_some_and(|(first, last)| first > last) {
                return Ok(StatusCode::RANGE_NOT_SATISFIABLE.into_response());
            }
            let mut response = registries.mirror.serve_file(&file, method, headers).await?;
            // ollama reads a blob only from the URL in this header, even after a 200. It sends neither its
            // name nor credentials there. The URL grants nothing: each request to it is checked like this one.
            if response.status() == StatusCode::OK {
                let Repository { registry, name } = &repository;
                set_header(&mut response, "location", &format!("/v2/{name}/blobs/{digest}?ns={registry}"));
            }
            (response, digest)
        }
        Resource::Tags | Resource::Referrers(_) => {
            let (own, forwarded): (Vec<_>, Vec<_>) =
                query.split('&').partition(|pair| pair.starts_with("ns="));
            let page = session.list(&resource, &forwarded.join("&")).await?;
            let mut response = document_response(&page);
            if let Some(next) = page.links().find_map(next_query) {
                let query = [vec![next], own].concat().join("&");
                set_header(&mut response, "link", &format!("<{}?{query}>; rel=\"next\"", uri.path()));
            }
            return Ok(response);
        }
    };
    set_header(&mut response, "docker-content-digest", &digest.to_string());
    Ok(response)
}

/// Some token servers refuse anonymous callers with 403, which is no challenge either.
fn ask_for_login(error: MirrorError) -> MirrorError {
    if error.is_outage() || error.status() == StatusCode::FORBIDDEN {
        ApiError::new(StatusCode::UNAUTHORIZED, "denied", format!("request a token first: {error}")).into()
    } else {
        error
    }
}

/// Returns the numbers of `Range: bytes=FIRST-LAST`.
fn range_bounds(headers: &HeaderMap) -> Option<(u64, u64)> {
    let (first, last) = headers.get(header::RANGE)?.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    Some((first.parse().ok()?, last.parse().ok()?))
}

/// Returns the query of the next page in a `Link` header.
fn next_query(header: &str) -> Option<&str> {
    let mut links = header.split('<').filter_map(|link| link.split_once('>'));
    Some(links.find(|(_, parameters)| parameters.contains("next"))?.0.split_once('?')?.1)
}

fn document_response(document: &Document) -> Response {
    let mut response = Response::new(Body::from(document.body.clone()));
    set_header(&mut response, "content-length", &document.body.len().to_string());
    for name in ["content-type", "oci-filters-applied"] {
        if let Some(value) = document.header(name) {
            set_header(&mut response, name, value);
        }
    }
    response
}
