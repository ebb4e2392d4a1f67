//! Finds the npm registry of a tarball, and decides which registries may see the request's credentials.
//!
//! npm requests a tarball below the path of its *default* registry, below upstream's own path, or below both. If it
//! has no token for that path, it sends the token of the package's scope. So with several registries, the path does
//! not always say for which one a token is meant. Such a token goes only to:
//!
//! 1. the registries from which the client has requested metadata with it, or else
//! 2. the scope's registry, if the operator has named it and the client has no token for the path, or else
//! 3. the registry of the path, if that admits nobody without a token. The client then has one for this path.
//!
//! The other registries are asked without credentials.

use axum::Json;
use axum::body::Body;
use axum::http::{HeaderMap, Method, StatusCode, Uri, header};
use axum::response::{IntoResponse as _, Response};
use serde_json::json;
use velo_config::Ecosystem;
use velo_http_server::ApiError;
use velo_order::Order as _;
use velo_upstream::mirror::MirrorError;

use super::npm::{FULL, Tarball};
use super::request::{Endpoint, Request, Upstream, decode};

/// The header in which npm names the kind of a request.
const REQUEST_TYPE: &str = "pacote-req-type";

pub(super) fn is_tarball(path: &str, headers: &HeaderMap) -> bool {
    Tarball::parse(path).is_some() || headers.get(REQUEST_TYPE).is_some_and(|kind| kind == "tarball")
}

fn is_npm(headers: &HeaderMap) -> bool {
    let agent = headers.get(header::USER_AGENT);
    headers.contains_key(REQUEST_TYPE) || agent.is_some_and(|agent| agent.as_bytes().starts_with(b"npm/"))
}

fn registries(endpoint: &Endpoint) -> Vec<&Upstream> {
    endpoint.upstreams.iter().filter(|upstream| upstream.ecosystem == Ecosystem::Npm).collect()
}

/// Returns the registry whose name starts a path, and the rest of the path, which starts with a slash.
fn split_name<'u, 'p>(registries: &[&'u Upstream], path: &'p str) -> (Option<&'u Upstream>, &'p str) {
    let split = registries.iter().find_map(|registry| {
        let rest =
            path.strip_prefix('/')?.strip_prefix(&registry.name).filter(|rest| rest.starts_with('/'))?;
        Some((Some(*registry), rest))
    });
    split.unwrap_or((None, path))
}

/// Returns the registries that fit the part of a path before the package, the most likely first.
fn fitting<'u>(registries: &[&'u Upstream], prefix: &str) -> Vec<&'u Upstream> {
    let (named, rest) = split_name(registries, prefix);
    let has_own_path = |registry: &&Upstream| {
        let own = decode(registry.url.path());
        if own == "/" { prefix == "/" } else { prefix.starts_with(&own) || rest.starts_with(&own) }
    };
    let mut found: Vec<_> = registries.iter().copied().filter(has_own_path).collect();
    found.extend(named.filter(|named| !has_own_path(named)));
    found
}

fn owner_subject<'a>(request: &Request<'a>) -> Option<(&'static str, &'a str, &'a str)> {
    Some(("owner", request.upstream.url.as_str(), request.authorization?))
}

/// Records that the credentials of a request for metadata are meant for its registry.
pub(super) async fn note_owner(request: &Request<'_>) {
    if let Some(subject) = owner_subject(request).filter(|_| registries(request.endpoint).len() > 1) {
        request.endpoint.mirror.note(&subject, &true).await;
    }
}

/// Selects the requests that may keep their credentials, by the rules above.
async fn owners<'a>(
    requests: &[Request<'a>],
    scope: Option<&str>,
    named: Option<&Upstream>,
) -> Vec<Request<'a>> {
    let mut owners = Vec::new();
    for request in requests {
        if let Some(subject) = owner_subject(request)
            && request.endpoint.mirror.noted(&subject).await == Some(true)
        {
            owners.push(*request);
        }
    }
    if owners.is_empty() {
        let private: Vec<_> = requests.iter().filter(|request| !request.upstream.is_public).collect();
        let assigned =
            private.iter().find(|request| private.len() == 1 || has_scope(request.upstream, scope));
        let is_only_token = |request: &Request<'_>| {
            named.is_none_or(|named| named.is_public || named.name == request.upstream.name)
        };
        owners.extend(assigned.copied().filter(|request| is_only_token(request)));
    }
    if owners.is_empty()
        && let Some(request) =
            requests.iter().find(|request| named.is_some_and(|named| named.name == request.upstream.name))
        && let Err(refusal) = request.anonymous().index("npm/latest", FULL).await
        && refusal.status() == StatusCode::UNAUTHORIZED
    {
        owners.push(*request);
    }
    owners
}

fn has_scope(registry: &Upstream, scope: Option<&str>) -> bool {
    registry.scopes.iter().any(|own| Some(own.as_str()) == scope)
}

/// Serves a tarball from one registry. One that the packument does not list passes through.
async fn serve_from(request: &Request<'_>, tarball: Option<&Tarball<'_>>, raw_path: &str) -> Response {
    let path = raw_path.strip_prefix(request.upstream.url.path()).unwrap_or(raw_path.trim_start_matches('/'));
    let Some(tarball) = tarball else { return request.pass(path, Body::empty()).await.into_response() };
    match tarball.serve(request).await {
        Err(error) if error.status() == StatusCode::NOT_FOUND => {
            let passed = request.pass(path, Body::empty()).await.ok();
            passed.filter(|response| response.status().is_success()).unwrap_or_else(|| error.into_response())
        }
        result => result.into_response(),
    }
}

/// Serves a tarball from the first registry that has it for this caller.
pub(super) async fn serve(
    endpoint: &Endpoint,
    method: &Method,
    uri: &Uri,
    headers: &HeaderMap,
) -> Result<Response, MirrorError> {
    let path = decode(uri.path());
    let mut registries = registries(endpoint);
    let tarball = Tarball::parse(&path);
    let scope = path.split('/').find(|segment| segment.starts_with('@'));
    let prefix = tarball.as_ref().map_or(path.as_str(), |tarball| tarball.prefix);
    let fitting = fitting(&registries, prefix);
    let (named, _) = split_name(&registries, prefix);
    let (_, raw_path) = split_name(named.as_slice(), uri.path());
    // Without the usual path, the scope may be hidden.
    let may_be_scoped = scope.is_some() || tarball.is_none();
    if fitting.len() == 1 && !(may_be_scoped && named.is_some() && is_npm(headers)) {
        registries.clone_from(&fitting);
    }
    registries.order_by_key(|registry| {
        let rank = fitting.iter().position(|other| other.name == registry.name);
        (!has_scope(registry, scope), rank.unwrap_or(usize::MAX))
    });
    let requests: Vec<_> =
        registries.iter().map(|registry| Request::new(endpoint, registry, method, uri, headers)).collect();
    let is_doubtful = requests.len() > 1 && headers.contains_key(header::AUTHORIZATION);
    let owners = if is_doubtful { owners(&requests, scope, named).await } else { requests.clone() };
    let others = requests
        .iter()
        .filter(|request| owners.iter().all(|owner| owner.upstream.name != request.upstream.name));
    let attempts: Vec<_> = owners.iter().copied().chain(others.map(|request| request.anonymous())).collect();
    let mut first_failure = None;
    for request in &attempts {
        let response = serve_from(request, tarball.as_ref(), raw_path).await;
        if response.status().as_u16() < 400 {
            return Ok(response);
        }
        first_failure.get_or_insert(response);
    }
    let failure = first_failure.ok_or_else(|| ApiError::not_found("`packages.npm` has no upstream"))?;
    if owners.is_empty() && matches!(failure.status().as_u16(), 401 | 403 | 404) {
        // npm shows only this key of an error.
        let error = "velo: no registry serves this tarball without a token, and the token's registry is unknown: \
                     set `packages.public` and `packages.npm_scopes` as docs/guides/packages.md describes";
        return Ok((StatusCode::BAD_REQUEST, Json(json!({ "error": error }))).into_response());
    }
    Ok(failure)
}
