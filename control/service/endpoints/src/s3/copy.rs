//! CopyObject and UploadPartCopy.
//!
//! A copy between buckets is forwarded, and a copy of an object between names shares its content. Every other
//! copy is a GetObject whose body becomes a PutObject or an UploadPart.

use axum::http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use axum::response::Response;
use percent_encoding::percent_decode_str;
use velo_http_server::Caller;
use velo_runtime::now_ms;

use super::checksum::{self, Algorithm, Checksum};
use super::conditions::{Outcome, evaluate};
use super::error::{Code, S3Error};
use super::metadata::{self, is_metadata};
use super::names::{format_time, object_headers};
use super::payload::Payload;
use super::response::{document, element, header_map, spawn_with_keep_alive};
use super::signature::parse_query;
use super::{Endpoint, NAMES_BUCKET, Request, check_unversioned, forward, has_dot_segment, put};
use crate::uploads::Attributes;

/// The header that turns an upload into a copy. It is also the prefix of the source's conditions.
pub(super) const SOURCE_HEADER: &str = "x-amz-copy-source";
const RANGE_HEADER: &str = "x-amz-copy-source-range";
const DIRECTIVE_HEADER: &str = "x-amz-metadata-directive";

/// Handles CopyObject and UploadPartCopy.
pub(super) async fn copy(
    endpoint: &Endpoint,
    caller: &Caller,
    request: &Request,
) -> Result<Response, S3Error> {
    let source = source_request(request)?;
    let mut request = request.clone();
    if source.bucket != NAMES_BUCKET && request.bucket != NAMES_BUCKET {
        // The header is encoded again, so that the service reads the source that `s3.buckets` has allowed.
        let value =
            endpoint.open_bucket(&source.bucket)?.copy_source(&source.key, source.parameter("versionId"));
        request.headers.extend(header_map([(SOURCE_HEADER.to_owned(), value)]));
        return forward::write(endpoint, &request, None).await;
    }
    let endpoint = endpoint.clone();
    let caller = caller.clone();
    let operation = async move {
        let needs_bytes = is_part(&request) || Algorithm::requested(&request.headers).is_some();
        if source.bucket == request.bucket && !needs_bytes {
            share_content(&endpoint, &caller, &source, &request).await
        } else {
            copy_bytes(&endpoint, &caller, source, &request).await
        }
    };
    Ok(spawn_with_keep_alive(operation).await)
}

fn is_part(request: &Request) -> bool {
    request.parameter("uploadId").is_some()
}

/// Builds the GetObject request for the source of a copy.
pub(super) fn source_request(request: &Request) -> Result<Request, S3Error> {
    let invalid =
        || S3Error::new(Code::InvalidArgument, format!("{SOURCE_HEADER} must be BUCKET/KEY, URL-encoded"));
    let value = request.headers.get(SOURCE_HEADER).and_then(|value| str::from_utf8(value.as_bytes()).ok());
    let value = value.ok_or_else(invalid)?;
    let (path, query) = value.split_at(value.find("?versionId=").unwrap_or(value.len()));
    let path = percent_decode_str(path).decode_utf8().map_err(|_| invalid())?;
    let (bucket, key) = path.strip_prefix('/').unwrap_or(&path).split_once('/').ok_or_else(invalid)?;
    let parameters = parse_query(query.trim_start_matches('?'));
    if bucket.is_empty() || key.is_empty() || has_dot_segment(&path) || parameters.len() > 1 {
        return Err(invalid());
    }
    let conditions =
        [header::IF_MATCH, header::IF_NONE_MATCH, header::IF_MODIFIED_SINCE, header::IF_UNMODIFIED_SINCE];
    let headers = conditions.into_iter().filter_map(|name| {
        request.headers.get(format!("{SOURCE_HEADER}-{name}")).map(|value| (name, value.clone()))
    });
    let bucket = bucket.to_owned();
    let key = key.to_owned();
    Ok(Request {
        method: Method::GET,
        bucket,
        key,
        parameters,
        headers: headers.collect(),
        token: request.token.clone(),
    })
}

/// Whether the copy takes its metadata from the request instead of the source.
fn replaces_metadata(request: &Request) -> Result<bool, S3Error> {
    match request.headers.get(DIRECTIVE_HEADER).map(HeaderValue::as_bytes) {
        None | Some(b"COPY") => Ok(false),
        Some(b"REPLACE") => Ok(true),
        _ => Err(S3Error::new(Code::InvalidArgument, format!("{DIRECTIVE_HEADER} must be COPY or REPLACE"))),
    }
}

fn precondition_failed() -> S3Error {
    S3Error::new(Code::PreconditionFailed, "the source does not meet the conditions of the copy")
}

async fn share_content(
    endpoint: &Endpoint,
    caller: &Caller,
    source: &Request,
    request: &Request,
) -> Result<Response, S3Error> {
    check_unversioned(source.parameter("versionId"))?;
    let uploads = endpoint.node.uploads();
    let missing = || S3Error::new(Code::NoSuchKey, format!("the source `{}` does not exist", source.key));
    let object = uploads.head_among(&source.key, |name| source.may_read(name)).await?.ok_or_else(missing)?;
    if !matches!(
        evaluate(&source.headers, &object_headers(&object), Some(object.content.blob)),
        Outcome::Send { .. }
    ) {
        return Err(precondition_failed());
    }
    let Attributes { etag, mut headers } = object.attributes.clone();
    if replaces_metadata(request)? {
        headers.retain(|(name, _)| name.starts_with(checksum::HEADER_PREFIX));
        headers.extend(metadata::extract(&request.headers)?);
    } else if source.key == request.key {
        return Err(S3Error::new(
            Code::InvalidRequest,
            "a copy of an object to itself must replace its metadata",
        ));
    }
    let _charge = put::charge(caller, &request.key, object.content).await?;
    let copy = uploads
        .copy(&object, &request.key, Attributes { etag, headers }, put::write_condition(request)?)
        .await?;
    Ok(result(request, &object_headers(&copy), copy.modified_ms))
}

/// Streams the source into the destination. It must not run in the task of a connection, where the bodies of
/// reads contain placeholders for `sendfile`.
async fn copy_bytes(
    endpoint: &Endpoint,
    caller: &Caller,
    mut source: Request,
    request: &Request,
) -> Result<Response, S3Error> {
    let replaces_metadata = replaces_metadata(request)?;
    let range = request.headers.get(RANGE_HEADER).filter(|_| is_part(request));
    let range_bytes = range.map(range_length).transpose()?;
    source.headers.extend(range.map(|range| (header::RANGE, range.clone())));
    // A copy makes its source permanent, so it must not use a version that has been replaced.
    endpoint.heads.invalidate(&format!("{}/{}", source.bucket, source.key));
    let (head, body) = endpoint.read(&source).await?.into_parts();
    match head.status {
        StatusCode::NOT_MODIFIED => return Err(precondition_failed()),
        status if !status.is_success() => return Ok(Response::from_parts(head, body)),
        _ => {}
    }
    let length = head.headers.get(header::CONTENT_LENGTH);
    let length = length.ok_or_else(|| S3Error::internal("the source's bucket reports no size"))?;
    if range_bytes.is_some_and(|bytes| *length != HeaderValue::from(bytes)) {
        return Err(S3Error::new(Code::InvalidRange, "the range ends after the end of the source"));
    }
    let mut headers = request.headers_matching(|name| {
        let text = name.as_str();
        let describes_copy = text.starts_with(SOURCE_HEADER) || text.ends_with("-directive");
        let describes_body = text.contains("-checksum-") || text == "content-md5";
        !(is_metadata(name) || describes_copy || describes_body)
    });
    if !is_part(request) {
        let described = if replaces_metadata { &request.headers } else { &head.headers };
        headers.extend(header_map(metadata::extract(described)?));
    }
    headers.insert(header::CONTENT_LENGTH, length.clone());
    let payload = Payload::unsigned(body).with_checksum(Algorithm::requested(&request.headers));
    let upload = Request { headers, ..request.clone() };
    let response = if upload.bucket != NAMES_BUCKET {
        forward::write(endpoint, &upload, Some(payload)).await?
    } else if is_part(&upload) {
        endpoint.multipart.upload_part(&*endpoint.node, caller, &upload, payload).await?
    } else {
        put::put(&*endpoint.node, caller, &upload, payload).await?
    };
    Ok(if response.status().is_success() { result(request, response.headers(), now_ms()) } else { response })
}

/// Returns the length of `bytes=FIRST-LAST`, the only form of range that a copy allows.
fn range_length(range: &HeaderValue) -> Result<u64, S3Error> {
    let parse = || {
        let (first, last) = range.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
        let number = |text: &str| text.parse::<u64>().ok().filter(|_| !text.starts_with('+'));
        number(last)?.checked_sub(number(first)?)?.checked_add(1)
    };
    parse().ok_or_else(|| {
        S3Error::new(Code::InvalidArgument, format!("{RANGE_HEADER} must be bytes=FIRST-LAST"))
    })
}

/// Builds the response from the headers of the new object or part.
fn result(request: &Request, head: &HeaderMap, modified_ms: u64) -> Response {
    let etag = head.get(header::ETAG).and_then(|etag| etag.to_str().ok()).unwrap_or_default();
    let mut children = element("LastModified", format_time(modified_ms)) + &element("ETag", etag);
    children.extend(Checksum::from_headers(head).as_ref().map(Checksum::element));
    document(if is_part(request) { "CopyPartResult" } else { "CopyObjectResult" }, &children)
}

#[cfg(test)]
mod tests {
    use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
    use proptest::prelude::*;

    use super::*;

    fn parse(value: &str) -> Option<Request> {
        let headers = header_map([(SOURCE_HEADER.to_owned(), value.to_owned())]);
        source_request(&Request { headers, ..Request::default() }).ok()
    }

    #[test]
    fn invalid_sources_and_ranges_are_refused() {
        for source in ["", "b", "b/", "//k", "b/../c/k", "b/%2e%2e/c", "b/%ff", "b/k?versionId=1&tagging"] {
            assert!(parse(source).is_none(), "{source}");
        }
        assert_eq!(range_length(&HeaderValue::from_static("bytes=2-2")), Ok(1));
        for range in
            ["0-1", "bytes=1-", "bytes=-1", "bytes=2-1", "bytes=+1-2", "bytes=0-18446744073709551615"]
        {
            assert!(range_length(&HeaderValue::from_static(range)).is_err(), "{range}");
        }
    }

    proptest! {
        #[test]
        fn an_encoded_source_is_decoded(key in "[^.]{1,20}", slash in "/?") {
            let value = format!("{slash}b/{}?versionId=a%2B", utf8_percent_encode(&key, NON_ALPHANUMERIC));
            let source = parse(&value).expect("a source");
            prop_assert_eq!((&*source.bucket, &source.key, source.parameter("versionId")), ("b", &key, Some("a+")));
        }
    }
}
