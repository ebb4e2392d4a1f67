//! Translates errors of `object_store`. Its own error types are private, so the HTTP clients in `connector.rs`
//! and the providers of credentials pass theirs through it.

use object_store::Error;

use super::RemoteError;
use super::causes::{error_chain, find_cause};
use super::clouds::TokenError;
use super::credentials::CredentialError;
use super::request_failed;
use super::response::ErrorResponse;

/// Converts an error of `object_store`.
pub fn from_store_error(url: &str, error: &Error) -> RemoteError {
    if let Some(classified) = find_cause::<RemoteError>(error) {
        return classified.clone();
    }
    if let Some(cause) = find_cause::<CredentialError>(error) {
        return cause.denial(url);
    }
    if let Some(cause) = find_cause::<TokenError>(error) {
        return cause.classify(url);
    }
    if let Some(response) = find_cause::<ErrorResponse>(error) {
        return response.classify(url);
    }
    if let Some(cause) = find_cause::<reqwest::Error>(error) {
        return request_failed(url, cause);
    }
    let url = url.to_owned();
    let reason = error_chain(error);
    match error {
        Error::NotFound { .. } => RemoteError::NotFound(url),
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => RemoteError::Denied { url, reason },
        Error::Precondition { .. } => RemoteError::Changed(url),
        Error::NotSupported { .. } => RemoteError::NoRange(url),
        _ => RemoteError::Connection { url, reason },
    }
}
