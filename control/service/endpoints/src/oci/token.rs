//! The login at the mirror. It hands the client's credentials back to it as a token.
//!
//! Clients send credentials only after a challenge, and only a Bearer challenge also suits those that have
//! none. The registry's own tokens would differ for each pull, so pulls could neither share requests nor be
//! recognised while the registry is down. A token of the mirror grants nothing: the registry checks the
//! credentials in it.

use axum::Json;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::IntoResponse;
use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};
use percent_encoding::percent_decode_str;
use serde_json::json;
use velo_http_server::base_url;
use velo_peers::access::Secret;
use velo_peers::oci::IDENTITY_SCHEME;

/// The path of the token server.
pub(super) const PATH: &str = "/token";
/// Distinguishes the mirror's tokens from those of a registry.
const PREFIX: &str = "velo.";

/// Returns the value of `WWW-Authenticate`.
pub(super) fn challenge(headers: &HeaderMap) -> Option<HeaderValue> {
    let base = base_url(headers).replace(['"', '\\'], "");
    format!("Bearer realm=\"{base}{PATH}\",service=\"velo\"").parse().ok()
}

/// Returns a value from a query or form.
pub(super) fn parameter(form: &str, name: &str) -> Option<String> {
    let value = form.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))?;
    Some(percent_decode_str(&value.replace('+', " ")).decode_utf8_lossy().into_owned())
}

/// Returns the caller's credentials for the registry.
pub(super) fn credentials(headers: &HeaderMap) -> Option<String> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?;
    let value = match value.strip_prefix("Bearer ").and_then(|token| token.strip_prefix(PREFIX)) {
        Some(encoded) => String::from_utf8(URL_SAFE_NO_PAD.decode(encoded).ok()?).ok()?,
        None => value.to_owned(),
    };
    Some(value).filter(|value| !value.is_empty() && !value.contains(char::is_control))
}

/// Handles a GET with optional Basic credentials, or a POST with an OAuth form.
pub(super) async fn issue(headers: HeaderMap, form: String) -> impl IntoResponse {
    let credentials = match ["refresh_token", "username", "password"].map(|name| parameter(&form, name)) {
        [Some(identity), ..] => format!("{IDENTITY_SCHEME}{identity}"),
        [None, Some(user), Some(password)] => {
            format!("Basic {}", STANDARD.encode(format!("{user}:{password}")))
        }
        _ => credentials(&headers).unwrap_or_default(),
    };
    // An access token of the cluster means nothing to a registry, and must not reach it.
    let credentials = if Secret::find(&form).is_some() { String::new() } else { credentials };
    let token = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(credentials));
    (
        [(header::CACHE_CONTROL, "no-store")],
        Json(json!({ "token": token, "access_token": token, "expires_in": 3600 })),
    )
}
