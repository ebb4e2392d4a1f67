//! Blobs and trees as HTTP bodies, with ranges, also while they are still arriving.
//!
//! Missing content is fetched. A request waits only for its own range, which is sent as soon as it is
//! verified.

use std::fs::File;
use std::io::{self, IoSliceMut};
use std::num::NonZeroU64;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use futures_util::Stream;
use rustix::fs::{Advice, fadvise};
use rustix::io::{ReadWriteFlags, preadv2};
use velo_object::{BlobId, Entry, EntryKind, MAX_BLOB_BYTES, ObjectId, ObjectKind, PIECE_BYTES, SizedBlob};
use velo_runtime::boxed;

use super::ApiError;
use super::range::{RequestedRange, parse_range};
use super::reader::{ContentReader, OpenBlob};
use super::sendfile::{self, SendfileQueue};

/// The most that a response reads into memory at once. A slow client holds a few such chunks.
pub const COPY_BYTES: u64 = 256 << 10;

/// The source of a response body.
pub enum Content {
    /// A blob in the store.
    Stored(OpenBlob),
    /// A small file, read from its pack and verified.
    Packed(BlobId, Bytes),
}

/// Returns the object id of a blob.
pub fn as_blob(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

/// Returns the bytes to fetch for a request. One byte is enough to learn the size.
pub fn needed_range(method: &Method, headers: &HeaderMap, size: Option<u64>) -> Range<u64> {
    let header = headers.get(header::RANGE).and_then(|value| value.to_str().ok());
    match parse_range(header, size.unwrap_or(u64::MAX)) {
        _ if method == Method::HEAD => 0..1,
        RequestedRange::Full => 0..u64::MAX,
        // The position of a suffix depends on the size.
        RequestedRange::Partial(range) if size.is_none() && range.start > MAX_BLOB_BYTES => 0..1,
        RequestedRange::Partial(range) => range,
        RequestedRange::Unsatisfiable => 0..1,
    }
}

/// Builds the response for a blob, honouring `Range` and conditional headers.
pub fn content_response(method: &Method, headers: &HeaderMap, content: Content) -> Response {
    let (blob, size) = match &content {
        Content::Stored(open_blob) => (open_blob.blob, open_blob.size),
        Content::Packed(blob, bytes) => (*blob, bytes.len() as u64),
    };
    let (mut response, byte_range) = response_head(headers, blob, size);
    let Some(byte_range) = byte_range.filter(|_| method != Method::HEAD) else { return response };
    *response.body_mut() = match content {
        Content::Stored(open_blob) => streaming_body(open_blob, byte_range),
        // The casts are lossless, because the content is in memory.
        Content::Packed(_, content) => {
            Body::from(content.slice(byte_range.start as usize..byte_range.end as usize))
        }
    };
    response
}

/// Builds the status and headers for a blob. Also returns the range of the body, if there is one.
pub fn response_head(headers: &HeaderMap, blob: BlobId, size: u64) -> (Response, Option<Range<u64>>) {
    let header_value =
        |name| headers.get(name).and_then(|value: &axum::http::HeaderValue| value.to_str().ok());
    let etag = format!("\"{}\"", blob.to_hex());
    let matches_etag = |list: &str| {
        list.split(',').any(|tag| [etag.as_str(), "*"].contains(&tag.trim().trim_start_matches("W/")))
    };
    let common_headers = [
        (header::ETAG, etag.clone()),
        (header::ACCEPT_RANGES, "bytes".to_owned()),
        // The URL may contain a name, which can get other content.
        (header::CACHE_CONTROL, "private, no-cache".to_owned()),
        (header::CONTENT_TYPE, "application/octet-stream".to_owned()),
    ];
    if header_value(header::IF_NONE_MATCH).is_some_and(matches_etag) {
        return ((StatusCode::NOT_MODIFIED, common_headers).into_response(), None);
    }
    // `If-Range` with another ETag requests the complete content.
    let range = header_value(header::RANGE)
        .filter(|_| header_value(header::IF_RANGE).is_none_or(|tag| tag.trim() == etag));
    let (status, byte_range) = match parse_range(range, size) {
        RequestedRange::Full => (StatusCode::OK, 0..size),
        RequestedRange::Partial(byte_range) => (StatusCode::PARTIAL_CONTENT, byte_range),
        RequestedRange::Unsatisfiable => {
            let content_range = [(header::CONTENT_RANGE, format!("bytes */{size}"))];
            return ((StatusCode::RANGE_NOT_SATISFIABLE, content_range).into_response(), None);
        }
    };
    let mut response = (status, common_headers).into_response();
    let mut set_header = |name, value: String| {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    };
    set_header(header::CONTENT_LENGTH, (byte_range.end - byte_range.start).to_string());
    if status == StatusCode::PARTIAL_CONTENT {
        set_header(
            header::CONTENT_RANGE,
            format!("bytes {}-{}/{size}", byte_range.start, byte_range.end - 1),
        );
    }
    (response, Some(byte_range))
}

/// Streams a range of a blob as its pieces arrive.
fn streaming_body(open_blob: OpenBlob, byte_range: Range<u64>) -> Body {
    Body::from_stream(chunks(open_blob, byte_range, SendfileQueue::current()))
}

/// Streams a range of a blob in chunks. With the connection's queue, cached chunks are sent by `sendfile`.
pub fn chunks(
    open_blob: impl Into<Arc<OpenBlob>>,
    byte_range: Range<u64>,
    queue: Option<SendfileQueue>,
) -> impl Stream<Item = io::Result<Bytes>> + Send + 'static {
    let open_blob: Arc<OpenBlob> = open_blob.into();
    // For an incomplete blob, chunks end at piece boundaries, so that each read waits for only one piece.
    let chunk_bytes = if open_blob.complete { sendfile::MAX_RANGE_BYTES } else { PIECE_BYTES };
    futures_util::stream::try_unfold((byte_range.start, 0), move |(position, ready_end)| {
        // Holding the open blob keeps its transfer running.
        let open_blob = Arc::clone(&open_blob);
        let end = byte_range.end;
        let queue = queue.clone();
        async move {
            if position >= end {
                return Ok(None);
            }
            let chunk_end = end.min((position / chunk_bytes + 1) * chunk_bytes);
            if open_blob.complete || position >= ready_end {
                open_blob.wait_with_read_ahead(position..chunk_end, end).await.map_err(io::Error::other)?;
            }
            let (file, offset) = open_blob.position();
            if let Some(placeholder) =
                queue.and_then(|queue| queue.placeholder(&file, offset + position, chunk_end - position))
            {
                return Ok(Some((placeholder, (chunk_end, chunk_end))));
            }
            let chunk = read_start(file, offset + position..offset + chunk_end, COPY_BYTES).await?;
            let next = position + chunk.len() as u64;
            Ok::<_, io::Error>(Some((chunk.into(), (next, chunk_end))))
        }
    })
}

/// Reads up to `max_bytes` at the start of a range. If they are not cached, the kernel also reads the rest ahead.
pub async fn read_start(file: Arc<File>, range: Range<u64>, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; max_bytes.min(range.end - range.start) as usize];
    tokio::task::coop::consume_budget().await;
    let cached = preadv2(&file, &mut [IoSliceMut::new(&mut bytes)], range.start, ReadWriteFlags::NOWAIT);
    if cached == Ok(bytes.len()) {
        return Ok(bytes);
    }
    let read = move || {
        let _ = fadvise(&file, range.start, NonZeroU64::new(range.end - range.start), Advice::WillNeed);
        file.read_exact_at(&mut bytes, range.start).map(|()| bytes)
    };
    velo_runtime::spawn_blocking(read).await?
}

impl ContentReader {
    /// Opens the file at a path in a tree, for the request with this method and these headers.
    #[boxed]
    pub async fn open_path(
        &self,
        id: ObjectId,
        path: &[u8],
        (method, headers): (&Method, &HeaderMap),
    ) -> Result<Content, ApiError> {
        let table = self.load_table(id).await?;
        let not_found = || ApiError::not_found(format!("{id} has no file at `{}`", escape_path(path)));
        let (entry, packed) = table.find(path).ok_or_else(not_found)?;
        if !matches!(entry.kind, EntryKind::File | EntryKind::Executable) {
            return Err(ApiError::invalid(format!("`{}` in {id} is not a file", escape_path(path))));
        }
        Ok(match packed {
            Some((pack, offset_bytes)) => self.read_packed(id, pack, offset_bytes, entry).await?,
            None => {
                let size = Some(entry.size_bytes);
                let range = needed_range(method, headers, Some(entry.size_bytes));
                Content::Stored(self.open_range(as_blob(entry.blob), size, range).await?)
            }
        })
    }

    /// Reads a small file from any local copy, or from its pack, which may be incomplete. The file's own hash
    /// is verified, because a tree can refer to any pack.
    pub async fn read_packed(
        &self,
        tree: ObjectId,
        pack: SizedBlob,
        position: u64,
        entry: Entry<'_>,
    ) -> Result<Content, ApiError> {
        let (open_blob, position) = match self.open_local(entry.blob).await {
            Some(local) => (local, 0),
            None => (
                self.open_in(Some(tree), as_blob(pack.blob), Some(pack.size_bytes), position, None).await?,
                position,
            ),
        };
        let range = position..position.saturating_add(entry.size_bytes);
        let mismatch_error = || {
            ApiError::new(
                StatusCode::UNPROCESSABLE_ENTITY,
                "mismatch",
                format!("{tree} refers to a pack that does not match it"),
            )
        };
        if range.end > open_blob.size {
            return Err(mismatch_error());
        }
        open_blob.wait_for_range(range).await?;
        let (file, offset) = open_blob.position();
        let content =
            read_start(file, offset + position..offset + position + entry.size_bytes, u64::MAX).await;
        let content =
            content.map_err(|error| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", error))?;
        if BlobId::of(&content) != entry.blob {
            return Err(mismatch_error());
        }
        Ok(Content::Packed(entry.blob, content.into()))
    }
}

/// Escapes a path: a byte that is not UTF-8 becomes `\xHH`, and a backslash `\\`.
pub fn escape_path(bytes: &[u8]) -> String {
    use std::fmt::Write as _;
    let mut text = String::with_capacity(bytes.len());
    for chunk in bytes.utf8_chunks() {
        text.push_str(&chunk.valid().replace('\\', "\\\\"));
        chunk.invalid().iter().for_each(|byte| _ = write!(text, "\\x{byte:02x}"));
    }
    text
}

/// Reverses [`escape_path`].
pub fn unescape_path(text: &str) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(text.len());
    let mut rest = text;
    while let Some(position) = rest.find('\\') {
        bytes.extend_from_slice(&rest.as_bytes()[..position]);
        rest = &rest[position + 1..];
        let hex = rest.strip_prefix('x').and_then(|hex| hex.get(..2));
        if let Some(byte) = hex.and_then(|hex| u8::from_str_radix(hex, 16).ok()) {
            bytes.push(byte);
            rest = &rest[3..];
        } else {
            bytes.push(b'\\');
            rest = rest.strip_prefix('\\').unwrap_or(rest);
        }
    }
    bytes.extend_from_slice(rest.as_bytes());
    bytes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn path_escaping_round_trips() {
        for path in [&b"a/b"[..], b"\xff\xfe/x", b"a\\b", b"a\\x41", b"caf\xc3\xa9", b"\\", b"\\x", b"\n"] {
            assert_eq!(unescape_path(&escape_path(path)), path, "{:?}", escape_path(path));
        }
    }
}
