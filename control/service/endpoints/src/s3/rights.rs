//! The rights of access tokens. A key of the bucket `velo` counts as a name, and any other key as its `s3://` URL.

use velo_http_server::Caller;
use velo_peers::access::Right;

use super::error::S3Error;
use super::{NAMES_BUCKET, Request};

/// Returns the name or URL of a key.
fn subject(bucket: &str, key: &str) -> String {
    match bucket {
        // A key must not pass for a URL. No name has a tag that begins with a slash.
        NAMES_BUCKET => key.replace("://", ":/"),
        _ => format!("s3://{bucket}/{key}"),
    }
}

/// Fails unless the caller has a right on a key.
pub(super) fn check_key(caller: &Caller, right: Right, bucket: &str, key: &str) -> Result<(), S3Error> {
    Ok(caller.require(right, &subject(bucket, key))?)
}

/// Fails unless the caller has a right on all keys that a listing can contain.
pub(super) fn check_listing(caller: &Caller, right: Right, request: &Request) -> Result<(), S3Error> {
    // The bucket's service may choose any of several prefixes.
    let prefixes =
        request.parameters.iter().filter(|(name, _)| name == "prefix").map(|(_, prefix)| prefix.as_str());
    let mut prefixes = prefixes.chain(request.parameter("prefix").is_none().then_some(""));
    prefixes.try_for_each(|prefix| check_key(caller, right, &request.bucket, &format!("{prefix}*")))
}

/// Returns whether the caller may read any key of a bucket.
pub(super) fn may_see_bucket(request: &Request, bucket: &str) -> bool {
    let url = subject(bucket, "");
    request.token.as_ref().is_none_or(|token| {
        token.allows(Right::Read, &url)
            || token.scopes(Right::Read).any(|scope| scope.prefix().starts_with(&url))
    })
}

/// Fails unless the caller may learn that the bucket of a request exists.
pub(super) fn check_bucket(caller: &Caller, request: &Request) -> Result<(), S3Error> {
    if request.bucket == NAMES_BUCKET || may_see_bucket(request, &request.bucket) {
        return Ok(());
    }
    check_key(caller, Right::Read, &request.bucket, "")
}

/// Checks a GET or HEAD. The listings of buckets and of names leave out what the caller may not read.
pub(super) fn check_read(caller: &Caller, request: &Request) -> Result<(), S3Error> {
    let is_about_bucket = match &request.parameters[..] {
        [] => request.method == axum::http::Method::HEAD,
        [(name, _)] => name == "location",
        _ => false,
    };
    match (request.bucket.as_str(), request.key.as_str()) {
        ("", _) | (NAMES_BUCKET, "") => Ok(()),
        (_, "") if is_about_bucket => check_bucket(caller, request),
        (_, "") => check_listing(caller, Right::Read, request),
        (bucket, key) => check_key(caller, Right::Read, bucket, key),
    }
}
