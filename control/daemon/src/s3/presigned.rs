//! Verifies presigned URLs of AWS Signature Version 2 (`AWSAccessKeyId`, `Expires`, `Signature`), which boto3
//! creates by default.
//!
//! Source: "Signing and Authenticating REST Requests" of the S3 API reference.

use aws_lc_rs::hmac;
use axum::http::{HeaderMap, Method};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;

use super::OVERRIDES;
use super::error::{Code, S3Error};

/// Query parameters that are part of the signed resource, in addition to [`OVERRIDES`].
const SIGNED_PARAMETERS: [&str; 6] = ["delete", "location", "partNumber", "uploadId", "uploads", "versionId"];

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
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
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
