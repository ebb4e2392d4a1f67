//! Checks the signature of a request (AWS Signature Version 4, in its headers or in its query).
//!
//! Source: "Signature Calculations for the Authorization Header" and "Authenticating Requests: Using Query
//! Parameters" of the S3 API reference.

use std::collections::{HashMap, HashSet};

use aws_lc_rs::{digest, hmac};
use axum::http::{HeaderMap, Method};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use time::{Date, Month, PrimitiveDateTime, Time};

use super::error::{Code, S3Error};
use super::presigned;

/// Characters that are percent-encoded in a canonical request.
const QUERY_ESCAPES: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'.').remove(b'_').remove(b'~');
const PATH_ESCAPES: &AsciiSet = &QUERY_ESCAPES.remove(b'/');
const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// The SHA-256 of the empty string.
const EMPTY_SHA256: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";
/// The parameter that names the access key in URLs of Signature Version 2.
const V2_KEY_PARAMETER: &str = "AWSAccessKeyId";
/// Query parameters that carry a signature.
const SIGNATURE_PARAMETERS: [&str; 9] = [
    V2_KEY_PARAMETER,
    "Expires",
    "Signature",
    "X-Amz-Algorithm",
    "X-Amz-Credential",
    "X-Amz-Date",
    "X-Amz-Expires",
    "X-Amz-Signature",
    "X-Amz-SignedHeaders",
];
/// `x-amz-*` headers that a write may leave out of its signed headers, because they cannot change its effect.
const OPTIONALLY_SIGNED: [&str; 4] =
    ["x-amz-content-sha256", "x-amz-date", "x-amz-security-token", "x-amz-user-agent"];
/// The payload hash of an unsigned body.
pub(super) const UNSIGNED: &str = "UNSIGNED-PAYLOAD";
/// Maximum clock skew of a client.
const MAX_SKEW_S: i64 = 900;
/// Maximum lifetime of a presigned URL.
const MAX_LIFETIME_S: i64 = 7 * 24 * 3600;

/// A configured access key and its permissions.
#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) access_key: String,
    pub(super) secret_key: String,
    pub(super) may_write: bool,
}

/// The result of authenticating a request.
pub(super) struct Authorization {
    pub(super) may_write: bool,
    /// The signed payload hash: a SHA-256 in hex, or a keyword such as `UNSIGNED-PAYLOAD`.
    pub(super) payload_hash: String,
    /// The verifier for a body with signed chunks.
    pub(super) chunk_verifier: Option<ChunkVerifier>,
}

impl Authorization {
    /// Returns the result for a request whose body has no signature.
    pub(super) fn unsigned(may_write: bool) -> Self {
        Self { may_write, payload_hash: UNSIGNED.to_owned(), chunk_verifier: None }
    }
}

/// Checks signatures of chunks, each of which covers the one before it.
pub(super) struct ChunkVerifier {
    key: hmac::Key,
    /// The date and the scope, as they are signed.
    scope: String,
    previous_signature: String,
}

impl ChunkVerifier {
    /// Verifies the signature of the next chunk.
    pub(super) fn verify_chunk(&mut self, sha256: &[u8], signature: &str) -> bool {
        self.verify_next(
            &format!(
                "PAYLOAD\n{}\n{}\n{EMPTY_SHA256}\n{}",
                self.scope,
                self.previous_signature,
                hex::encode(sha256)
            ),
            signature,
        )
    }

    /// Verifies the signature of the trailers. Each of the `lines` ends with a line feed.
    pub(super) fn verify_trailer(&mut self, lines: &str, signature: &str) -> bool {
        let hashed = hex::encode(digest::digest(&digest::SHA256, lines.as_bytes()));
        self.verify_next(
            &format!("TRAILER\n{}\n{}\n{hashed}", self.scope, self.previous_signature),
            signature,
        )
    }

    fn verify_next(&mut self, text: &str, signature: &str) -> bool {
        let provided = hex::decode(signature).unwrap_or_default();
        signature.clone_into(&mut self.previous_signature);
        hmac::verify(&self.key, format!("{ALGORITHM}-{text}").as_bytes(), &provided).is_ok()
    }
}

/// The unverified signature fields of a request.
struct SignatureFields {
    credential: String,
    date: String,
    signed_headers: String,
    signature: String,
    payload: String,
    /// The lifetime of a presigned URL. Other requests are valid within the allowed clock skew.
    expires_s: Option<i64>,
}

/// The parameters of a query, decoded.
pub(super) fn parse_query(query: &str) -> Vec<(String, String)> {
    let pairs = query.split('&').filter(|pair| !pair.is_empty());
    pairs
        .map(|pair| {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            (decode_query_text(name), decode_query_text(value))
        })
        .collect()
}

/// Decodes URL-encoded text in which `+` is a space.
pub(super) fn decode_query_text(text: &str) -> String {
    percent_decode_str(&text.replace('+', " ")).decode_utf8_lossy().into_owned()
}

/// Whether a query parameter is part of the signature.
pub(super) fn is_signature_parameter(name: &str) -> bool {
    SIGNATURE_PARAMETERS.contains(&name)
}

/// Returns the unverified access key of a request, or `None` if it is not signed.
pub(super) fn claimed_access_key(query: &str, headers: &HeaderMap) -> Option<String> {
    let parameters = parse_query(query);
    if let Some((_, key)) = parameters.iter().find(|(name, _)| name == V2_KEY_PARAMETER) {
        return Some(key.clone());
    }
    parse_signature(&parameters, headers).ok()?.credential.split('/').next().map(str::to_owned)
}

/// Verifies that one of the credentials signed the request. `bucket` is set for a virtual-hosted-style
/// request.
pub(super) fn check(
    configured: &[Credentials],
    (method, path, query): (&Method, &str, &str),
    (bucket, headers): (Option<&str>, &HeaderMap),
    now_ms: u64,
) -> Result<Authorization, S3Error> {
    let parameters = parse_query(query);
    let unknown_key =
        || S3Error::new(Code::InvalidAccessKeyId, "the configuration of this node has no such access key");
    if let Some((_, key)) = parameters.iter().find(|(name, _)| name == V2_KEY_PARAMETER) {
        let credentials = configured.iter().find(|entry| entry.access_key == *key).ok_or_else(unknown_key)?;
        let resource = bucket.map_or_else(|| path.to_owned(), |bucket| format!("/{bucket}{path}"));
        presigned::check(&credentials.secret_key, (method, &resource), &parameters, headers, now_ms)?;
        return Ok(Authorization::unsigned(credentials.may_write));
    }
    let fields = parse_signature(&parameters, headers)?;
    let scope: Vec<&str> = fields.credential.split('/').collect();
    let [key, day, region, service, terminator] = scope[..] else {
        return Err(S3Error::new(Code::AuthorizationHeaderMalformed, "the credential has no scope"));
    };
    let credentials = configured.iter().find(|entry| entry.access_key == key).ok_or_else(unknown_key)?;
    let signed_s = parse_time(&fields.date).filter(|_| fields.date.starts_with(day));
    let signed_s =
        signed_s.ok_or_else(|| S3Error::new(Code::AccessDenied, "the date of the request is invalid"))?;
    let age_s = (now_ms / 1000) as i64 - signed_s;
    match fields.expires_s {
        Some(lifetime_s) if !(0..=MAX_LIFETIME_S).contains(&lifetime_s) => {
            return Err(S3Error::new(Code::AccessDenied, "X-Amz-Expires must be between 0 and 604800"));
        }
        Some(lifetime_s) if age_s > lifetime_s => {
            return Err(S3Error::new(Code::AccessDenied, "Request has expired"));
        }
        None if age_s > MAX_SKEW_S => return Err(skew_error()),
        _ if age_s < -MAX_SKEW_S => return Err(skew_error()),
        _ => {}
    }
    let canonical = canonical_request(method, path, &parameters, headers, &fields);
    let hashed = hex::encode(digest::digest(&digest::SHA256, canonical.as_bytes()));
    let string_to_sign =
        format!("{ALGORITHM}\n{}\n{day}/{region}/{service}/{terminator}\n{hashed}", fields.date);
    let mut secret = format!("AWS4{}", credentials.secret_key).into_bytes();
    for part in [day, region, service, terminator] {
        secret = sign(&secret, part).as_ref().to_vec();
    }
    let provided = hex::decode(&fields.signature).unwrap_or_default();
    let key = hmac::Key::new(hmac::HMAC_SHA256, &secret);
    hmac::verify(&key, string_to_sign.as_bytes(), &provided).map_err(|_| {
        S3Error::new(Code::SignatureDoesNotMatch, "the signature was made with another secret key")
    })?;
    if !method.is_safe() {
        check_headers_signed(headers, &fields.signed_headers)?;
    }
    let dated_scope = format!("{}\n{day}/{region}/{service}/{terminator}", fields.date);
    let is_chained = fields.payload.starts_with("STREAMING-AWS4-HMAC-SHA256");
    let chain =
        is_chained.then_some(ChunkVerifier { key, scope: dated_scope, previous_signature: fields.signature });
    Ok(Authorization {
        may_write: credentials.may_write,
        payload_hash: fields.payload,
        chunk_verifier: chain,
    })
}

/// Refuses unsigned `x-amz-*` headers, as S3 does. With `x-amz-copy-source`, the holder of a presigned URL
/// could otherwise turn an upload into a copy of any object.
fn check_headers_signed(headers: &HeaderMap, signed_headers: &str) -> Result<(), S3Error> {
    let allowed: HashSet<&str> = signed_headers.split(';').chain(OPTIONALLY_SIGNED).collect();
    match headers.keys().find(|name| name.as_str().starts_with("x-amz-") && !allowed.contains(name.as_str()))
    {
        Some(name) => {
            Err(S3Error::new(Code::AccessDenied, format!("the signature must include the header {name}")))
        }
        None => Ok(()),
    }
}

fn skew_error() -> S3Error {
    S3Error::new(Code::RequestTimeTooSkewed, "the clocks of client and node differ by more than 15 minutes")
}

fn sign(key: &[u8], text: &str) -> hmac::Tag {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes())
}

fn parse_signature(parameters: &[(String, String)], headers: &HeaderMap) -> Result<SignatureFields, S3Error> {
    let header = |name: &str| headers.get(name).and_then(|value| value.to_str().ok()).map(str::to_owned);
    let parameter = |name: &str| {
        parameters.iter().find(|(candidate, _)| candidate == name).map(|(_, value)| value.clone())
    };
    let malformed = |part: &str| {
        S3Error::new(
            Code::AuthorizationHeaderMalformed,
            format!("the signature of the request lacks its {part}"),
        )
    };
    if parameter("X-Amz-Algorithm").is_some() {
        return Ok(SignatureFields {
            credential: parameter("X-Amz-Credential").ok_or_else(|| malformed("credential"))?,
            date: parameter("X-Amz-Date").ok_or_else(|| malformed("date"))?,
            signed_headers: parameter("X-Amz-SignedHeaders").ok_or_else(|| malformed("headers"))?,
            signature: parameter("X-Amz-Signature").ok_or_else(|| malformed("signature"))?,
            payload: UNSIGNED.to_owned(),
            expires_s: Some(
                parameter("X-Amz-Expires").and_then(|lifetime| lifetime.parse().ok()).unwrap_or(-1),
            ),
        });
    }
    let Some(authorization) = header("authorization") else {
        return Err(S3Error::new(Code::AccessDenied, "the request is not signed"));
    };
    let Some(authorization) = authorization.strip_prefix(ALGORITHM) else {
        return Err(S3Error::new(Code::InvalidRequest, "use AWS Signature Version 4 (AWS4-HMAC-SHA256)"));
    };
    let fields: HashMap<&str, &str> =
        authorization.split(',').filter_map(|field| field.trim().split_once('=')).collect();
    let field = |name: &str| fields.get(name).map(|value| (*value).to_owned()).ok_or_else(|| malformed(name));
    Ok(SignatureFields {
        credential: field("Credential")?,
        signed_headers: field("SignedHeaders")?,
        signature: field("Signature")?,
        date: header("x-amz-date").ok_or_else(|| malformed("date"))?,
        payload: header("x-amz-content-sha256").unwrap_or_else(|| UNSIGNED.to_owned()),
        expires_s: None,
    })
}

/// Builds the canonical request.
fn canonical_request(
    method: &Method,
    path: &str,
    parameters: &[(String, String)],
    headers: &HeaderMap,
    fields: &SignatureFields,
) -> String {
    let path: Vec<u8> = percent_decode_str(path).collect();
    let encoded = |text: &str| percent_encode(text.as_bytes(), QUERY_ESCAPES).to_string();
    let mut query: Vec<(String, String)> = parameters
        .iter()
        .filter(|(name, _)| name != "X-Amz-Signature")
        .map(|(name, value)| (encoded(name), encoded(value)))
        .collect();
    query.sort();
    let query: Vec<String> = query.iter().map(|(name, value)| format!("{name}={value}")).collect();
    let mut text = format!("{method}\n{}\n{}\n", percent_encode(&path, PATH_ESCAPES), query.join("&"));
    for name in fields.signed_headers.split(';') {
        let values = headers.get_all(name).iter().map(|value| {
            let value = String::from_utf8_lossy(value.as_bytes());
            value.split_whitespace().collect::<Vec<_>>().join(" ")
        });
        text.push_str(&format!("{name}:{}\n", values.collect::<Vec<_>>().join(",")));
    }
    text.push_str(&format!("\n{}\n{}", fields.signed_headers, fields.payload));
    text
}

/// Parses a time such as `20130524T000000Z` into seconds since the Unix epoch.
fn parse_time(text: &str) -> Option<i64> {
    let (day, time) = text.strip_suffix('Z')?.split_once('T')?;
    let parse_u16 = |text: &str, range: std::ops::Range<usize>| text.get(range)?.parse::<u16>().ok();
    if day.len() != 8 || time.len() != 6 {
        return None;
    }
    let parse_u8 = |text: &str, range| u8::try_from(parse_u16(text, range)?).ok();
    let month = Month::try_from(parse_u8(day, 4..6)?).ok()?;
    let date =
        Date::from_calendar_date(i32::from(parse_u16(day, 0..4)?), month, parse_u8(day, 6..8)?).ok()?;
    let time = Time::from_hms(parse_u8(time, 0..2)?, parse_u8(time, 2..4)?, parse_u8(time, 4..6)?).ok()?;
    Some(PrimitiveDateTime::new(date, time).assume_utc().unix_timestamp())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The credentials of the examples in the S3 API reference.
    fn credentials() -> Credentials {
        let secret_key = "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".to_owned();
        Credentials { access_key: "AKIAIOSFODNN7EXAMPLE".to_owned(), secret_key, may_write: false }
    }

    const EXAMPLE_TIME_MS: u64 = 1_369_353_600_000;
    fn headers(signed: &str, signature: &str, extra: &[(&str, &str)]) -> HeaderMap {
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,SignedHeaders={signed},Signature={signature}"
        );
        let base = [
            ("host", "examplebucket.s3.amazonaws.com"),
            ("x-amz-content-sha256", EMPTY_SHA256),
            ("x-amz-date", "20130524T000000Z"),
            ("authorization", &authorization),
        ];
        let all = base.iter().chain(extra);
        all.map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value"))).collect()
    }

    #[test]
    fn accepts_aws_examples_and_rejects_modified_requests() {
        let get = "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41";
        let signed = "host;range;x-amz-content-sha256;x-amz-date";
        let range = [("range", "bytes=0-9")];
        let verify = |credentials: &Credentials, path, headers: &HeaderMap, now_ms| {
            let configured = std::slice::from_ref(credentials);
            check(configured, (&Method::GET, path, ""), (None, headers), now_ms)
                .map(drop)
                .map_err(|error| error.code)
        };
        let valid = headers(signed, get, &range);
        assert_eq!(verify(&credentials(), "/test.txt", &valid, EXAMPLE_TIME_MS), Ok(()));
        let list = "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7";
        let listing = headers("host;x-amz-content-sha256;x-amz-date", list, &[]);
        let request = (&Method::GET, "/", "max-keys=2&prefix=J");
        assert!(check(&[credentials()], request, (None, &listing), EXAMPLE_TIME_MS).is_ok());

        assert_eq!(
            verify(&credentials(), "/test.tx", &valid, EXAMPLE_TIME_MS),
            Err(Code::SignatureDoesNotMatch)
        );
        let other = headers(signed, get, &[("range", "bytes=0-99")]);
        assert_eq!(
            verify(&credentials(), "/test.txt", &other, EXAMPLE_TIME_MS),
            Err(Code::SignatureDoesNotMatch)
        );
        let unknown_key = Credentials { access_key: "other".to_owned(), ..credentials() };
        assert_eq!(verify(&unknown_key, "/test.txt", &valid, EXAMPLE_TIME_MS), Err(Code::InvalidAccessKeyId));
        let wrong_secret = Credentials { secret_key: "other".to_owned(), ..credentials() };
        assert_eq!(
            verify(&wrong_secret, "/test.txt", &valid, EXAMPLE_TIME_MS),
            Err(Code::SignatureDoesNotMatch)
        );
        let late = EXAMPLE_TIME_MS + 901_000;
        assert_eq!(verify(&credentials(), "/test.txt", &valid, late), Err(Code::RequestTimeTooSkewed));
        assert_eq!(
            verify(&credentials(), "/test.txt", &HeaderMap::new(), EXAMPLE_TIME_MS),
            Err(Code::AccessDenied)
        );
    }

    #[test]
    fn a_presigned_url_is_valid_until_it_expires() {
        let query = "X-Amz-Algorithm=AWS4-HMAC-SHA256&X-Amz-Credential=AKIAIOSFODNN7EXAMPLE%2F20130524%2Fus-east-1%2Fs3%2Faws4_request&X-Amz-Date=20130524T000000Z&X-Amz-Expires=86400&X-Amz-SignedHeaders=host&X-Amz-Signature=aeeed9bbccd4d02ee5c0109b86d86835f995330da4c265957d157751f604d404";
        let host = HeaderMap::from_iter([(
            axum::http::header::HOST,
            "examplebucket.s3.amazonaws.com".parse().expect("a name"),
        )]);
        let verify =
            |now_ms| check(&[credentials()], (&Method::GET, "/test.txt", query), (None, &host), now_ms);
        assert!(verify(EXAMPLE_TIME_MS).is_ok() && verify(EXAMPLE_TIME_MS + 86_400_000).is_ok());
        assert!(verify(EXAMPLE_TIME_MS + 86_401_000).is_err_and(|error| error.code == Code::AccessDenied));
    }

    #[test]
    fn verifies_chained_chunk_signatures() {
        let authorization = "AWS4-HMAC-SHA256 Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,SignedHeaders=content-encoding;content-length;host;x-amz-content-sha256;x-amz-date;x-amz-decoded-content-length;x-amz-storage-class,Signature=4f232c4386841ef735655705268965c44a0e4690baa4adea153f7db9fa80a0a9";
        let headers = [
            ("host", "s3.amazonaws.com"),
            ("x-amz-date", "20130524T000000Z"),
            ("x-amz-storage-class", "REDUCED_REDUNDANCY"),
            ("authorization", authorization),
            ("x-amz-content-sha256", "STREAMING-AWS4-HMAC-SHA256-PAYLOAD"),
            ("content-encoding", "aws-chunked"),
            ("x-amz-decoded-content-length", "66560"),
            ("content-length", "66824"),
        ];
        let headers =
            headers.map(|(name, value)| (name.parse().expect("a name"), value.parse().expect("a value")));
        let request = (&Method::PUT, "/examplebucket/chunkObject.txt", "");
        let auth = check(&[credentials()], request, (None, &headers.into_iter().collect()), EXAMPLE_TIME_MS);
        let mut chain =
            auth.map_err(|error| error.code).expect("a valid signature").chunk_verifier.expect("a chain");
        for (bytes, signature) in [
            (65536, "ad80c730a21e5b8d04586a2213dd63b9a0e99e0e2307b0ade35a65485a288648"),
            (1024, "0055627c9e194cb4542bae2aa5492e3c1575bbb81b612b7d234b86a503ef5497"),
            (0, "b6c6ea8a5354eaf15b3cb7646744f4275b71ea724fed81ceb9323e279d449df9"),
        ] {
            let sha256 = digest::digest(&digest::SHA256, &vec![b'a'; bytes]);
            assert!(chain.verify_chunk(sha256.as_ref(), signature), "{bytes}");
        }
        assert!(!chain.verify_chunk(&[0; 32], EMPTY_SHA256));
    }
}
