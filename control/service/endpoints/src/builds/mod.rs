//! The build cache (`builds.listen`): the GET, HEAD and PUT that sccache, ccache, Bazel and Gradle use.
//!
//! The path of a request is the key of an entry, and counts as a name for the rights of a token. `cache.rs` keeps the
//! entries, and `members.rs` finds them on other nodes.

mod body;
mod cache;
mod members;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use percent_encoding::percent_decode_str;
use velo_config::AnonymousRight;
use velo_core::audit::Kind;
use velo_http_server::content::{content_response, response_head};
use velo_http_server::{ApiError, Caller};
use velo_peers::access::Right;
use velo_peers::builds::Alias;

pub use self::cache::BuildCache;

const MAX_KEY_BYTES: usize = 1024;
/// WebDAV clients look for the folder of an entry before they write it. Every folder exists.
const FOLDER: &str = concat!(
    r#"<?xml version="1.0" encoding="utf-8"?><D:multistatus xmlns:D="DAV:"><D:response><D:href>/</D:href><D:propstat><D:prop>"#,
    "<D:getlastmodified>Thu, 01 Jan 1970 00:00:00 GMT</D:getlastmodified><D:resourcetype><D:collection/></D:resourcetype>",
    "</D:prop><D:status>HTTP/1.1 200 OK</D:status></D:propstat></D:response></D:multistatus>",
);

/// Returns the routes of the endpoint.
pub fn router(cache: Arc<BuildCache>) -> Router {
    Router::new().fallback(handle).with_state(cache)
}

/// Formats an error. Some clients send their credentials only after a challenge.
pub fn error_response(error: ApiError) -> Response {
    let mut response = error.into_response();
    if response.status() == StatusCode::UNAUTHORIZED {
        response
            .headers_mut()
            .insert(header::WWW_AUTHENTICATE, HeaderValue::from_static("Basic realm=\"Velo\""));
    }
    response
}

/// Returns the key for a path. It is only hashed, so `..` is a segment like any other.
fn parse_key(path: &str) -> Result<String, ApiError> {
    let invalid = || ApiError::invalid("the path of an entry is UTF-8, and has at most 1024 bytes");
    let path = percent_decode_str(path).decode_utf8().map_err(|_| invalid())?;
    let key = Vec::from_iter(path.split('/').filter(|segment| !segment.is_empty())).join("/");
    if key.len() <= MAX_KEY_BYTES { Ok(key) } else { Err(invalid()) }
}

fn authorize(cache: &BuildCache, caller: &Caller, right: Right, key: &str) -> Result<(), ApiError> {
    if caller.token().is_some() {
        return caller.require(right, key);
    }
    let granted =
        if caller.access().allows_anonymous { cache.settings.anonymous } else { AnonymousRight::None };
    if granted >= if right == Right::Read { AnonymousRight::Read } else { AnonymousRight::Write } {
        return Ok(());
    }
    let reason =
        format!("to {right} the build cache, send an access token, or set `builds.anonymous` on the node");
    Err(ApiError::new(StatusCode::UNAUTHORIZED, "denied", reason))
}

async fn handle(State(cache): State<Arc<BuildCache>>, caller: Caller, request: Request) -> Response {
    respond(&cache, &caller, request).await.unwrap_or_else(error_response)
}

async fn respond(cache: &Arc<BuildCache>, caller: &Caller, request: Request) -> Result<Response, ApiError> {
    let (parts, body) = request.into_parts();
    let method = &parts.method;
    let key = parse_key(parts.uri.path())?;
    let alias = Alias::of(&key);
    let metrics = &cache.metrics;
    match method.as_str() {
        "GET" | "HEAD" => {
            authorize(cache, caller, Right::Read, &key)?;
            let response = if method == Method::GET {
                let content = cache.get(alias).await;
                if content.is_some() { &metrics.build_cache_hits } else { &metrics.build_cache_misses }.inc();
                content.map(|content| content_response(method, &parts.headers, content))
            } else {
                cache
                    .describe(alias)
                    .await
                    .map(|entry| response_head(&parts.headers, entry.blob, entry.size_bytes).0)
            };
            let mut response = response.unwrap_or_else(|| StatusCode::NOT_FOUND.into_response());
            // A key can get other content.
            response
                .headers_mut()
                .insert(header::CACHE_CONTROL, HeaderValue::from_static("private, no-cache"));
            Ok(response)
        }
        "PUT" => {
            let admit = async {
                authorize(cache, caller, Right::Write, &key)?;
                caller.log_as(Kind::Upload);
                body::reserve(cache, caller, 0, caller.body_bytes().unwrap_or(0)).await
            };
            if let Err(error) = admit.await {
                if error.status != StatusCode::PAYLOAD_TOO_LARGE {
                    body::discard(&parts.headers, body).await;
                }
                return Err(error);
            }
            let blob = body::store(cache, caller, &key, body).await?;
            cache.set(alias, Some(blob)).await?;
            metrics.build_cache_writes.inc();
            Ok(StatusCode::OK.into_response())
        }
        "DELETE" => {
            authorize(cache, caller, Right::Write, &key)?;
            caller.log_as(Kind::Upload);
            cache.set(alias, None).await.map(|()| StatusCode::NO_CONTENT.into_response())
        }
        "PROPFIND" => {
            Ok((StatusCode::MULTI_STATUS, [(header::CONTENT_TYPE, "application/xml")], FOLDER)
                .into_response())
        }
        "MKCOL" => Ok(StatusCode::CREATED.into_response()),
        _ => Err(ApiError::new(
            StatusCode::METHOD_NOT_ALLOWED,
            "invalid",
            "the build cache has GET, HEAD, PUT and DELETE",
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spellings_of_a_path_give_one_key() {
        for path in ["/team/ac/1", "//team//ac/1/", "/team%2Fac/%31"] {
            assert_eq!(parse_key(path).ok().as_deref(), Some("team/ac/1"));
        }
        assert_eq!(parse_key("/s3://bucket").ok().as_deref(), Some("s3:/bucket"), "a key is no URL");
        assert!(parse_key("/%FF").is_err() && parse_key(&"x".repeat(1025)).is_err());
    }
}
