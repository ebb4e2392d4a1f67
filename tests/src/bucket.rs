//! A minimal S3 client for the bucket `velo`. It never retries, and adds little to the time of a request.

use std::time::SystemTime;

use aws_lc_rs::{digest, hmac};

use crate::services::http;
use crate::{Node, Settings};

/// The access key and the secret key that may write.
pub const WRITE_KEYS: (&str, &str) = ("writer", "another secret");

/// Returns the settings of a node with a writable S3 endpoint.
pub fn settings() -> Settings {
    let (key, secret) = WRITE_KEYS;
    let extra = format!(
        "[s3]\nlisten = \"127.0.0.1:0\"\naccess_key = \"reader\"\nsecret_key = \"its secret\"\n\
         write_access_key = \"{key}\"\nwrite_secret_key = \"{secret}\"\n"
    );
    Settings {
        extra,
        environment: vec![("AWS_EC2_METADATA_DISABLED", "true".to_owned())],
        ..Settings::default()
    }
}

/// Sends a signed request, and returns the status, the raw header and the body. The only character of `key`
/// that may need escaping is the colon.
pub fn request(node: &Node, method: &str, key: &str, body: &[u8]) -> (u16, String, Vec<u8>) {
    request_with(node, method, key, &[], body)
}

/// Sends a [`request`] with further headers, of which only `x-amz-copy-source` is signed.
pub fn request_with(
    node: &Node,
    method: &str,
    key: &str,
    further: &[(&str, &str)],
    body: &[u8],
) -> (u16, String, Vec<u8>) {
    request_as(node, WRITE_KEYS, method, &format!("/velo/{}", key.replace(':', "%3A")), further, body)
}

/// Sends a request with these keys to any bucket. `target` is a path and a query in their canonical form.
pub fn request_as(
    node: &Node,
    keys: (&str, &str),
    method: &str,
    target: &str,
    further: &[(&str, &str)],
    body: &[u8],
) -> (u16, String, Vec<u8>) {
    let host = node.s3().expect("the endpoint is enabled").to_string();
    let signature = sign(keys, SystemTime::now(), &host, method, target, further);
    let headers = signature.each_ref().map(|(name, value)| (*name, value.as_str()));
    http(method, &format!("http://{host}{target}"), &[&headers, further].concat(), body)
}

/// Returns the headers that sign a request at the time `now`.
pub fn sign(
    (access_key, secret_key): (&str, &str),
    now: SystemTime,
    host: &str,
    method: &str,
    target: &str,
    further: &[(&str, &str)],
) -> [(&'static str, String); 3] {
    const PAYLOAD: &str = "UNSIGNED-PAYLOAD";
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let now = time::OffsetDateTime::from(now);
    let day = format!("{}{:02}{:02}", now.year(), u8::from(now.month()), now.day());
    let date = format!("{day}T{:02}{:02}{:02}Z", now.hour(), now.minute(), now.second());
    let scope = format!("{day}/us-east-1/s3/aws4_request");
    let source = further.iter().find(|(name, _)| *name == "x-amz-copy-source");
    let (name, line) =
        source.map(|(name, value)| (format!("{name};"), format!("{name}:{value}\n"))).unwrap_or_default();
    let signed = format!("host;x-amz-content-sha256;{name}x-amz-date");
    let headers = format!("host:{host}\nx-amz-content-sha256:{PAYLOAD}\n{line}x-amz-date:{date}\n");
    let canonical = format!("{method}\n{path}\n{query}\n{headers}\n{signed}\n{PAYLOAD}");
    let hash = hex::encode(digest::digest(&digest::SHA256, canonical.as_bytes()));
    let sign = |key: Vec<u8>, text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), text.as_bytes()).as_ref().to_vec()
    };
    let signing_key = scope.split('/').fold(format!("AWS4{secret_key}").into_bytes(), sign);
    let signature = hex::encode(sign(signing_key, &format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{hash}")));
    let authorization = format!(
        "AWS4-HMAC-SHA256 Credential={access_key}/{scope}, SignedHeaders={signed}, Signature={signature}"
    );
    [("authorization", authorization), ("x-amz-content-sha256", PAYLOAD.to_owned()), ("x-amz-date", date)]
}

/// Uploads an object. Panics on failure.
pub fn put(node: &Node, key: &str, content: &[u8]) {
    let (status, _, body) = request(node, "PUT", key, content);
    assert_eq!(status, 200, "{key}: {}\n{}", String::from_utf8_lossy(&body), node.log_tail());
}

/// Downloads an object, if it exists. Panics on failure.
pub fn get(node: &Node, key: &str) -> Option<Vec<u8>> {
    let (status, _, body) = request(node, "GET", key, &[]);
    assert!(matches!(status, 200 | 404), "{key}: {}\n{}", String::from_utf8_lossy(&body), node.log_tail());
    (status == 200).then_some(body)
}
