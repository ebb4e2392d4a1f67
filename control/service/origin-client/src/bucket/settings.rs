//! The parts of the set-up that the services share.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use object_store::{BackoffConfig, ClientOptions, RetryConfig};
use reqwest::header::{HeaderMap, HeaderValue};

use crate::causes::error_chain;
use crate::checksum::Algorithm;
use crate::service::Service;
use crate::{CONNECT_TIMEOUT, RemoteError};

/// Returns whether the value of a variable switches something on.
pub(super) fn is_on(value: Option<String>) -> bool {
    ["1", "true", "on", "yes", "y", "requester"]
        .contains(&value.unwrap_or_default().to_ascii_lowercase().as_str())
}

/// Reads a file with a key for the bucket `url`.
pub(super) fn read_secret(url: &str, path: &Path) -> Result<String, RemoteError> {
    let text = std::fs::read_to_string(path).map_err(|error| {
        let reason =
            format!("cannot read {} ({error}): make that file readable for the node's user", path.display());
        RemoteError::unconfigured(url, &reason)
    })?;
    Ok(velo_config::text::trim(&text).trim().to_owned())
}

/// Converts a setting or a token of the bucket `url` into a header's value that logs do not show.
pub(super) fn secret_value(url: &str, text: &str) -> Result<HeaderValue, RemoteError> {
    let mut value = HeaderValue::from_str(text).map_err(|_| {
        RemoteError::unconfigured(url, "one of its keys or settings contains a control character")
    })?;
    value.set_sensitive(true);
    Ok(value)
}

/// Returns the headers for an encryption key of the customer. `names` are those of the cipher, the key and its digest.
pub(super) fn key_headers(
    url: &str,
    key: Option<String>,
    names: [&'static str; 3],
    digest: Algorithm,
) -> Result<HeaderMap, RemoteError> {
    let mut headers = HeaderMap::new();
    let Some(key) = key else { return Ok(headers) };
    let bytes = BASE64_STANDARD
        .decode(&key)
        .map_err(|_| RemoteError::unconfigured(url, "its encryption key is not in Base64"))?;
    for (name, value) in names.into_iter().zip(["AES256", &key, &BASE64_STANDARD.encode(digest.of(&bytes))]) {
        headers.insert(name, secret_value(url, value)?);
    }
    Ok(headers)
}

/// Returns the options of the requests with which `object_store` obtains tokens.
pub(super) fn token_options() -> ClientOptions {
    ClientOptions::new()
        .with_connect_timeout(CONNECT_TIMEOUT)
        .with_allow_http(true)
        .with_no_system_certificates(crate::trust_store::is_empty())
}

/// Returns the limits for repeating those requests.
pub(super) fn token_retries() -> RetryConfig {
    RetryConfig {
        backoff: BackoffConfig { max_backoff: Duration::from_secs(2), ..BackoffConfig::default() },
        max_retries: 4,
        retry_timeout: Duration::from_secs(20),
    }
}

/// Describes a failure to find or obtain credentials, with its remedy.
pub(super) fn explain(url: &str, error: &(dyn std::error::Error + 'static)) -> String {
    let remedy = Service::of(url).map_or("", Service::credentials_hint);
    format!("this node obtained no credentials for it ({}); {remedy}", error_chain(error))
}

/// Remembers whether a node has ever obtained a token.
#[derive(Default)]
pub(super) struct TokenHistory(AtomicBool);

impl TokenHistory {
    /// Classifies a failure. A node that never had a token passes the work on, and a failed renewal is retried.
    pub(super) fn record<T>(
        &self,
        url: &str,
        result: Result<T, impl std::error::Error + 'static>,
    ) -> Result<T, RemoteError> {
        let is_renewal = self.0.fetch_or(result.is_ok(), Relaxed);
        result.map_err(|error| {
            let reason = explain(url, &error);
            let url = url.to_owned();
            if is_renewal {
                RemoteError::Connection { url, reason }
            } else {
                RemoteError::NoCredentials { url, reason }
            }
        })
    }
}
