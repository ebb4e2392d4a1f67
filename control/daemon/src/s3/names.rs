//! The names of the cluster as objects of the bucket `velo`: `models/llama-3:prod/model-00001.safetensors`.
//!
//! The name of a blob is one object. The name of a tree is a folder with the tree's files. Symbolic links are
//! omitted.

use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse as _, Response};
use velo_object::{ObjectId, ObjectKind};
use velo_proto::refs::{RefName, is_internal};

use super::Request;
use super::conditions::{Outcome, evaluate};
use super::error::{Code, S3Error};
use super::listing::{Object, Page, Query};
use super::node::S3Node;
use crate::endpoint::ApiError;
use crate::endpoint::content::{Content, as_blob, content_response};
use crate::endpoint::range::{RequestedRange, parse_range};

/// A name of the cluster in a listing.
struct ListedName {
    /// The name, followed by a slash for a tree.
    key_prefix: String,
    id: ObjectId,
    written_ms: u64,
}

/// Formats milliseconds since the Unix epoch as an ISO 8601 time.
fn format_time(ms: u64) -> String {
    let time = time::OffsetDateTime::from_unix_timestamp_nanos(i128::from(ms) * 1_000_000);
    let time = time.unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    let (date, clock) = (time.date(), time.time());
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

/// Returns the non-internal names that may appear on a page, in key order.
fn matching_names(node: &dyn S3Node, query: &Query) -> Vec<ListedName> {
    let refs = node.names();
    let entries = refs.iter_live().filter_map(|entry| {
        let name = entry.current.record.name.as_str();
        let value = entry.current.value();
        let id = value
            .id
            .filter(|id| query.may_include(name, id.kind == ObjectKind::Tree) && !is_internal(name))?;
        let key_prefix = if id.kind == ObjectKind::Tree { format!("{name}/") } else { name.to_owned() };
        Some(ListedName { key_prefix, id, written_ms: value.written_ms })
    });
    let mut names: Vec<ListedName> = entries.collect();
    names.sort_by(|a, b| a.key_prefix.cmp(&b.key_prefix));
    names
}

/// Builds a page of objects. Opens only the trees that contribute to it.
pub(super) async fn list(node: &dyn S3Node, query: Query) -> Result<Page, S3Error> {
    let (names, mut page) = (matching_names(node, &query), Page::new(query.clone()));
    let mut rest = names.as_slice();
    while let [first, ..] = rest {
        // One name can be a prefix of another. Their keys interleave, so they are sorted together.
        let group_length =
            rest.iter().take_while(|name| name.key_prefix.starts_with(&first.key_prefix)).count();
        let (group, others) = rest.split_at(group_length);
        rest = others;
        if page.is_full() {
            break;
        }
        if let Some(folder) = query.common_prefix(&first.key_prefix) {
            page.add_folder(folder);
            continue;
        }
        let mut objects = Vec::new();
        for name in group {
            objects.extend(objects_of(node, name, &query).await?);
        }
        objects.sort_by(|a, b| a.key.cmp(&b.key));
        objects.dedup_by(|a, b| a.key == b.key);
        objects.into_iter().for_each(|object| page.add(object));
    }
    Ok(page)
}

/// The objects of a name that a page may need.
async fn objects_of(node: &dyn S3Node, name: &ListedName, query: &Query) -> Result<Vec<Object>, S3Error> {
    let modified = format_time(name.written_ms);
    if name.id.kind == ObjectKind::Blob {
        let stats = node.velod().stat(vec![name.id.blob]).await.map_err(ApiError::from)?;
        let local_size = stats.into_iter().flatten().next().and_then(|stat| stat.size_bytes);
        let size_bytes = match local_size {
            Some(size) => size,
            None => node.content().open(name.id, None).await?.size,
        };
        let etag = name.id.blob.to_hex();
        return Ok(vec![Object { key: name.key_prefix.clone(), size_bytes, etag, modified }]);
    }
    let table = node.content().load_table(name.id).await?;
    Ok(query.candidates(&name.key_prefix, &table, &modified))
}

/// Handles GET and HEAD for an object.
pub(super) async fn get(node: &dyn S3Node, request: &Request) -> Result<Response, S3Error> {
    let key = request.key.as_str();
    let ends = key.match_indices('/').map(|(index, _)| index).chain([key.len()]);
    let candidates = ends.filter_map(|end| {
        let name: RefName = key[..end].parse().ok()?;
        let refs = node.names();
        let entry = refs.live(&name).filter(|_| !is_internal(name.as_str()))?;
        Some((entry.current.id()?, entry.current.value().written_ms, key.get(end + 1..)))
    });
    for (id, written_ms, path) in candidates.collect::<Vec<_>>() {
        let content = match (id.kind, path) {
            (ObjectKind::Blob, None) => Content::Stored(node.content().open(as_blob(id.blob), None).await?),
            (ObjectKind::Tree, Some(path)) => match node.content().open_path(id, path.as_bytes()).await {
                Err(error) if error.status == StatusCode::NOT_FOUND => continue,
                content => content?,
            },
            _ => continue,
        };
        return respond(request, content, written_ms);
    }
    Err(S3Error::new(Code::NoSuchKey, format!("`{key}` matches no name or file in the cluster")))
}

/// Builds the response. `written_ms` is the time of the name's last update.
fn respond(request: &Request, content: Content, written_ms: u64) -> Result<Response, S3Error> {
    let (blob, size) = match &content {
        Content::Stored(opened) => (opened.blob, opened.size),
        Content::Packed(blob, bytes) => (*blob, bytes.len() as u64),
    };
    let written = std::time::SystemTime::UNIX_EPOCH + std::time::Duration::from_millis(written_ms);
    let metadata = [
        (header::ETAG, format!("\"{}\"", blob.to_hex())),
        (header::LAST_MODIFIED, httpdate::fmt_http_date(written)),
    ];
    let metadata = metadata.into_iter().filter_map(|(name, value)| Some((name, value.parse().ok()?)));
    let head: HeaderMap = metadata.collect();
    let range = match evaluate(&request.headers, &head) {
        Outcome::Failed => {
            let reason = "the name does not refer to the requested content";
            return Err(S3Error::new(Code::PreconditionFailed, reason));
        }
        Outcome::NotModified => return Ok((StatusCode::NOT_MODIFIED, head).into_response()),
        Outcome::Send { with_range } => request.headers.get(header::RANGE).filter(|_| with_range),
    };
    let text = range.and_then(|range| range.to_str().ok());
    if parse_range(text, size) == RequestedRange::Unsatisfiable {
        return Err(S3Error::new(Code::InvalidRange, format!("the object has {size} bytes")));
    }
    let range = range.map(|range| (header::RANGE, range.clone())).into_iter().collect();
    let mut response = content_response(&request.method, &range, content);
    // Unlike an id, a name can change.
    response.headers_mut().remove(header::CACHE_CONTROL);
    response.headers_mut().extend(head);
    request.override_headers(response.headers_mut());
    Ok(response)
}
