//! PutObject for the bucket `velo`, and the conditions of all writes to it.

use std::fs::File;
use std::ops::Range;

use axum::http::header;
use axum::response::{IntoResponse as _, Response};
use velo_core::access::Charge;
use velo_http_server::{ApiError, Caller};
use velo_object::{BlobId, SizedBlob};

use super::checksum::{Algorithm, Checksum};
use super::error::S3Error;
use super::node::S3Node;
use super::payload::Payload;
use super::response::{header_map, quoted};
use super::{Request, metadata, not_implemented};
use crate::uploads::{Attributes, Condition, check_key, writable_name};

/// Headers that change the meaning of a write, so that ignoring them would destroy data.
const UNSUPPORTED_HEADERS: [&str; 3] =
    ["x-amz-if-match-last-modified-time", "x-amz-if-match-size", "x-amz-write-offset-bytes"];

/// Handles PutObject.
pub(super) async fn put(
    node: &dyn S3Node,
    caller: &Caller,
    request: &Request,
    payload: Payload,
) -> Result<Response, S3Error> {
    check_key(&request.key)?;
    let condition = write_condition(request)?;
    let mut headers = metadata::extract(&request.headers)?;
    let _charge = admit(node, caller, &request.key, 0..payload.length(&request.headers)?).await?;
    let file = node.incoming().file()?;
    let received = payload.receive((&file, 0), &request.headers, Algorithm::Md5).await?;
    let content = store(node, &file, received.size_bytes).await?;
    let checksum = || received.checksum.iter().flat_map(Checksum::object_headers);
    headers.extend(checksum());
    let etag = hex::encode(&received.digests[&Algorithm::Md5]);
    node.uploads().put(&request.key, content, Attributes { etag: etag.clone(), headers }, condition).await?;
    Ok((header_map(checksum()), [(header::ETAG, quoted(&etag))]).into_response())
}

/// Counts content for the quotas of a key.
pub(super) async fn charge(caller: &Caller, key: &str, content: SizedBlob) -> Result<Charge, ApiError> {
    let Some(name) = writable_name(key) else { return Ok(Charge::default()) };
    Ok(caller.access().quotas.admit(&name, vec![content]).await?)
}

/// Reserves quota and space for a range of an object, whose id is not known yet.
pub(super) async fn admit(
    node: &dyn S3Node,
    caller: &Caller,
    key: &str,
    bytes: Range<u64>,
) -> Result<Charge, S3Error> {
    let mut id = [0; 32];
    getrandom::fill(&mut id).map_err(S3Error::internal)?;
    let size_bytes = bytes.end - bytes.start;
    let charge = charge(caller, key, SizedBlob { blob: BlobId::from_bytes(id), size_bytes }).await?;
    node.incoming().reserve(caller, bytes.start, size_bytes).await?;
    Ok(charge)
}

/// Adds a temporary file to the store.
pub(super) async fn store(node: &dyn S3Node, file: &File, size_bytes: u64) -> Result<SizedBlob, S3Error> {
    let adopt = || async {
        let file = file.try_clone().map_err(S3Error::internal)?;
        let ingested = node.velod().adopt(size_bytes, file.into()).await.map_err(ApiError::from)?;
        Ok(SizedBlob { blob: ingested.blob, size_bytes })
    };
    node.uploads().room.write(size_bytes, adopt).await
}

/// Parses `If-Match` and `If-None-Match` of a write.
pub(super) fn write_condition(request: &Request) -> Result<Condition, S3Error> {
    if let Some(name) = UNSUPPORTED_HEADERS.iter().find(|name| request.headers.contains_key(**name)) {
        return Err(not_implemented(&format!("support {name} for names")));
    }
    match (request.headers.get(header::IF_MATCH), request.headers.get(header::IF_NONE_MATCH)) {
        (None, None) => Ok(Condition::None),
        (Some(etag), None) => Ok(match_condition(&String::from_utf8_lossy(etag.as_bytes()))),
        (None, Some(etag)) if etag == "*" => Ok(Condition::Absent),
        _ => Err(not_implemented("support this condition: use either If-Match or `If-None-Match: *`")),
    }
}

/// Returns the condition for an ETag, which may be quoted, or for `*`.
pub(super) fn match_condition(etag: &str) -> Condition {
    match etag.trim().trim_matches('"') {
        "*" => Condition::Exists,
        etag => Condition::Matches(etag.to_owned()),
    }
}
