//! Presigned URLs: headers that clients move into the query, and AWS Signature Version 2 (`AWSAccessKeyId`,
//! `Expires`, `Signature`), which boto3 uses for them by default.
//!
//! Source: "Signing and Authenticating REST Requests" of the S3 API reference.

use aws_lc_rs::hmac;
use axum::http::{HeaderMap, HeaderName, HeaderValue, Method};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::OVERRIDES;
use super::checksum::{Algorithm, Checksum};
use super::error::{Code, S3Error};

/// Query parameters that are part of the signed resource, in addition to [`OVERRIDES`].
const SIGNED_PARAMETERS: [&str; 7] =
    ["delete", "location", "partNumber", "tagging", "uploadId", "uploads", "versionId"];

fn is_header(name: &str) -> bool {
    let name = name.to_ascii_lowercase();
    name.starts_with("x-amz-") || name == "content-type" || name == "content-md5"
}

/// Returns the query parameters that stand for headers.
fn query_headers(parameters: &[(String, String)]) -> Result<HeaderMap, S3Error> {
    let headers = parameters.iter().filter(|(name, _)| is_header(name)).map(|(name, value)| {
        let header = name.parse::<HeaderName>().ok().zip(value.parse::<HeaderValue>().ok());
        header.ok_or_else(|| S3Error::new(Code::InvalidArgument, format!("{name:?} is not a valid header")))
    });
    headers.collect()
}

/// Moves the parameters that stand for headers back into the headers.
pub(super) fn restore_headers(
    parameters: &mut Vec<(String, String)>,
    headers: &mut HeaderMap,
) -> Result<(), S3Error> {
    let mut restored = query_headers(parameters)?;
    parameters.retain(|(name, _)| !is_header(name));
    // The SDK for JavaScript adds the checksum of an empty body to a URL whose body it does not know.
    restored.remove("x-amz-sdk-checksum-algorithm");
    let of_empty_body = |algorithm: Algorithm| Checksum::new(algorithm, &algorithm.hasher().finish());
    if let Some(checksum) = Checksum::from_headers(&restored)
        && checksum == of_empty_body(checksum.algorithm)
    {
        restored.remove(checksum.algorithm.header());
    }
    headers.extend(restored);
    Ok(())
}

/// Verifies the signature and expiry of a URL. `resource` is the undecoded path, starting with the bucket.
pub(super) fn check(
    secret_key: &str,
    (method, resource): (&Method, &str),
    parameters: &[(String, String)],
    headers: &HeaderMap,
    now_ms: u64,
) -> Result<(), S3Error> {
    let parameter = |name: &str| {
        parameters.iter().find(|(candidate, _)| candidate == name).map(|(_, value)| value.as_str())
    };
    // The signature covers the headers as `restore_headers` will combine them.
    let mut headers = headers.clone();
    headers.extend(query_headers(parameters)?);
    let header = |name: &str| {
        let values = headers.get_all(name).iter().map(|value| String::from_utf8_lossy(value.as_bytes()));
        values.collect::<Vec<_>>().join(",")
    };
    let expires = parameter("Expires").unwrap_or_default();
    if expires.parse::<u64>().unwrap_or(0) < now_ms / 1000 {
        return Err(S3Error::new(Code::AccessDenied, "Request has expired"));
    }
    let mut string_to_sign =
        format!("{method}\n{}\n{}\n{expires}\n", header("content-md5"), header("content-type"));
    let mut amz_headers: Vec<&str> =
        headers.keys().map(|name| name.as_str()).filter(|name| name.starts_with("x-amz-")).collect();
    amz_headers.sort();
    amz_headers.into_iter().for_each(|name| string_to_sign += &format!("{name}:{}\n", header(name).trim()));
    let mut signed: Vec<String> = parameters
        .iter()
        .filter(|(name, _)| SIGNED_PARAMETERS.contains(&name.as_str()) || OVERRIDES.contains(&name.as_str()))
        .map(|(name, value)| if value.is_empty() { name.clone() } else { format!("{name}={value}") })
        .collect();
    signed.sort();
    let separator = if signed.is_empty() { "" } else { "?" };
    string_to_sign += &format!("{resource}{separator}{}", signed.join("&"));
    let key = hmac::Key::new(hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, secret_key.as_bytes());
    let provided = BASE64_STANDARD.decode(parameter("Signature").unwrap_or_default()).unwrap_or_default();
    hmac::verify(&key, string_to_sign.as_bytes(), &provided).map_err(|_| {
        S3Error::new(Code::SignatureDoesNotMatch, "the signature was made with another secret key")
    })
}

#[cfg(test)]
mod tests {
    use super::super::signature::parse_query;
    use super::*;

    #[test]
    fn accepts_the_aws_example_until_it_expires() {
        let secret_key = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned();

        let query = parse_query(
            "AWSAccessKeyId=AKIAIOSFODNN7EXAMPLE&Signature=NpgCjnDzrM%2BWFzoENXmpNDUsSn8%3D&Expires=1175139620",
        );
        let verify = |path, seconds: u64| {
            let request = (&Method::GET, path);
            check(&secret_key, request, &query, &HeaderMap::new(), seconds * 1000).map_err(|error| error.code)
        };
        assert_eq!(verify("/johnsmith/photos/puppy.jpg", 1_175_139_620), Ok(()));
        assert_eq!(verify("/johnsmith/photos/puppy.jpg", 1_175_139_621), Err(Code::AccessDenied));
        assert_eq!(verify("/johnsmith/photos/kitten.jpg", 0), Err(Code::SignatureDoesNotMatch));
    }
}
