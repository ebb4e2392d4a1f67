//! Reads and listings of the bucket `velo`: `models/llama-3:prod/model-00001.safetensors`.
//!
//! The name of a blob is one object. The name of a tree is a folder with the tree's files. Symbolic links are
//! omitted.

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use velo_http_server::content::{content_response, needed_range, response_head};
use velo_http_server::range::{RequestedRange, parse_range};

use super::Request;
use super::conditions::{Outcome, evaluate};
use super::error::{Code, S3Error};
use super::listing::{self, Page, Query};
use super::node::S3Node;
use crate::uploads::{ListedName, Object, UploadError, Uploads};

impl From<UploadError> for S3Error {
    fn from(error: UploadError) -> Self {
        let code = match error {
            UploadError::Other(error) => return error.into(),
            UploadError::Invalid(_) => Code::InvalidArgument,
            UploadError::Reserved(_) => Code::AccessDenied,
            UploadError::SingleFile(_) | UploadError::Full => Code::InvalidRequest,
            UploadError::ConditionFailed => Code::PreconditionFailed,
            UploadError::NoSuchKey => Code::NoSuchKey,
            UploadError::Unavailable(_) => Code::SlowDown,
        };
        Self::new(code, error)
    }
}

/// Formats milliseconds since the Unix epoch as an ISO 8601 time.
pub(super) fn format_time(ms: u64) -> String {
    let time = time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000);
    let time = time.unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let date = time.date();
    let clock = time.time();
    format!(
        "{:04}-{:02}-{:02}T{:02}:{:02}:{:02}.{:03}Z",
        date.year(),
        u8::from(date.month()),
        date.day(),
        clock.hour(),
        clock.minute(),
        clock.second(),
        clock.millisecond()
    )
}

/// Builds a page of objects. Opens only the trees that contribute to it.
pub(super) async fn list(node: &dyn S3Node, request: &Request, query: Query) -> Result<Page, S3Error> {
    let uploads = node.uploads();
    let names = uploads
        .list_names(|name, is_tree| query.may_include(name, is_tree) && request.may_read(name))
        .await?;
    let with_prefix =
        |listed: ListedName| (format!("{}{}", listed.name, if listed.is_tree { "/" } else { "" }), listed);
    let mut names: Vec<(String, ListedName)> = names.into_iter().map(with_prefix).collect();
    names.sort_by(|(a, _), (b, _)| a.cmp(b));
    let mut rest = names.as_slice();
    let mut page = Page::new(query.clone());
    while let [(first, _), ..] = rest {
        // One name can be a prefix of another. Their keys interleave, so they are sorted together.
        let (group, others) =
            rest.split_at(rest.iter().take_while(|(prefix, _)| prefix.starts_with(first)).count());
        rest = others;
        if page.is_full() {
            break;
        }
        if let Some(folder) = query.common_prefix(first)
            && group.iter().any(|(_, listed)| listed.is_certain)
        {
            page.add_folder(folder);
            continue;
        }
        let mut objects = Vec::new();
        for (key_prefix, listed) in group {
            objects.extend(objects_of(uploads, key_prefix, listed, &query).await?);
        }
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        objects.dedup_by(|a, b| a.key == b.key);
        objects.into_iter().for_each(|object| page.add(object));
    }
    Ok(page)
}

/// Returns the objects of a name that a page may need.
async fn objects_of(
    uploads: &Uploads,
    key_prefix: &str,
    listed: &ListedName,
    query: &Query,
) -> Result<Vec<listing::Object>, S3Error> {
    let view = uploads.view(&listed.name).await?;
    let entry = |object: Object| listing::Object {
        key: object.full_key(),
        size_bytes: object.content.size_bytes,
        etag: object.attributes.etag,
        modified: format_time(object.modified_ms),
    };
    Ok(match listed.is_tree {
        true => query.candidates(key_prefix, |path| view.first_from(path).map(entry)),
        false => view.get("").map(entry).into_iter().collect(),
    })
}

/// Returns the ETag, the modification time and the stored headers of an object.
pub(super) fn object_headers(object: &Object) -> HeaderMap {
    let modified = std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(object.modified_ms);
    let validators = [
        (header::ETAG.to_string(), format!("\"{}\"", object.attributes.etag)),
        (header::LAST_MODIFIED.to_string(), httpdate::fmt_http_date(modified)),
    ];
    let parse = |(name, value): &(String, String)| {
        Some((name.parse::<HeaderName>().ok()?, HeaderValue::from_bytes(value.as_bytes()).ok()?))
    };
    validators.iter().chain(&object.attributes.headers).filter_map(parse).collect()
}

/// Handles GET and HEAD for an object.
pub(super) async fn get(node: &dyn S3Node, request: &Request) -> Result<Response, S3Error> {
    let key = request.key.as_str();
    let object = node.uploads().head_among(key, |name| request.may_read(name)).await?;
    let object = object.ok_or_else(|| {
        S3Error::new(Code::NoSuchKey, format!("`{key}` matches no name or file in the cluster"))
    })?;
    let mut head = object_headers(&object);
    let size = object.content.size_bytes;
    let range = match evaluate(&request.headers, &head, Some(object.content.blob)) {
        Outcome::Failed => return Err(UploadError::ConditionFailed.into()),
        Outcome::NotModified => return Ok((StatusCode::NOT_MODIFIED, head).into_response()),
        Outcome::Send { with_range } => request.headers.get(header::RANGE).filter(|_| with_range),
    };
    let text = range.and_then(|range| range.to_str().ok());
    if parse_range(text, size) == RequestedRange::Unsatisfiable {
        return Err(S3Error::new(Code::InvalidRange, format!("the object has {size} bytes")));
    }
    // Clients would compare the checksum of the whole object with that of the range.
    if range.is_some() || request.headers.get("x-amz-checksum-mode").is_none_or(|mode| mode != "ENABLED") {
        let checksums =
            object.attributes.headers.iter().filter(|(name, _)| name.starts_with("x-amz-checksum-"));
        checksums.for_each(|(name, _)| _ = head.remove(name));
    }
    let range = range.map(|range| (header::RANGE, range.clone())).into_iter().collect();
    let mut response = match request.method {
        Method::HEAD => response_head(&range, object.content.blob, size).0,
        _ => {
            let needed = needed_range(&request.method, &range, Some(size));
            content_response(&request.method, &range, node.uploads().open(&object, needed).await?)
        }
    };
    // Unlike an id, a name can change.
    response.headers_mut().remove(header::CACHE_CONTROL);
    response.headers_mut().extend(head);
    request.override_headers(response.headers_mut());
    Ok(response)
}
