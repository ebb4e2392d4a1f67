//! Translates errors of `object_store` into messages that suggest a fix.

use object_store::Error;

use super::{RemoteError, clouds};

/// Formats an error with its sources. The useful part, such as a DNS error, is at the end of the chain.
pub(super) fn error_chain(error: &Error) -> String {
    let mut reason = error.to_string();
    let mut source = std::error::Error::source(error);
    while let Some(inner) = source {
        let cause = inner.to_string();
        if !reason.contains(&cause) {
            reason = format!("{reason}: {cause}");
        }
        source = inner.source();
    }
    reason.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Reports any failure to get credentials as denied access, so that another node tries the download.
pub(super) fn no_credentials(url: &str, error: &Error) -> RemoteError {
    match from_store_error(url, error) {
        denied @ RemoteError::Denied { .. } => denied,
        _ => {
            let reason = format!("this node obtained no credentials for S3: {}", error_chain(error));
            RemoteError::Denied { url: url.to_owned(), reason }
        }
    }
}

/// Converts an error of `object_store`.
pub fn from_store_error(url: &str, error: &Error) -> RemoteError {
    let (url, reason) = (url.to_owned(), error_chain(error));
    if reason.contains("NoSuchBucket") {
        return RemoteError::Failed {
            url,
            reason: "there is no such bucket; check its name, origin.endpoint and origin.region".to_owned(),
        };
    }
    // Without credentials in the environment, `object_store` tries the instance metadata service, which
    // exists only in a cloud.
    if reason.contains("/latest/api/token") || reason.contains("/latest/meta-data") {
        let reason = "this node has no credentials for S3: start its daemon with AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY";
        return RemoteError::Denied { url, reason: reason.to_owned() };
    }
    let cloud = clouds::parse_url(&url).map(|(cloud, ..)| cloud);
    if let Some(cloud) =
        cloud.filter(|_| reason.contains("computeMetadata") || reason.contains("/metadata/identity"))
    {
        let reason = format!("this node has no credentials for it: {}", cloud.credentials_hint());
        return RemoteError::Denied { url, reason };
    }
    match error {
        Error::NotFound { .. } => RemoteError::NotFound(url),
        Error::PermissionDenied { .. } | Error::Unauthenticated { .. } => {
            if let Some(cloud) = cloud {
                return RemoteError::Denied {
                    url,
                    reason: format!("access is denied; {}", cloud.credentials_hint()),
                };
            }
            let reason = if reason.contains("SignatureDoesNotMatch") {
                "the secret key is wrong"
            } else {
                "access is denied; check the credentials in the environment of velo-control"
            };
            RemoteError::Denied { url, reason: reason.to_owned() }
        }
        Error::Precondition { .. } => RemoteError::Changed(url),
        Error::NotSupported { .. } => RemoteError::NoRange(url),
        _ if reason.contains("(Connect)") => RemoteError::no_route(url, &reason),
        _ => RemoteError::Connection { url, reason },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unreachable_bucket_is_marked_for_other_members() {
        let error = Error::Generic { store: "GCS", source: "client error (Connect): dns error".into() };
        assert!(matches!(from_store_error("gs://bucket/key", &error), RemoteError::NoRoute { .. }));
    }
}
