//! Stores the body of a PUT as a blob.

use std::fs::File;
use std::io::Write as _;
use std::sync::Arc;

use aws_lc_rs::digest;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::StreamExt as _;
use velo_http_server::incoming::write_error;
use velo_http_server::{ApiError, Caller};
use velo_object::BlobId;
use velo_runtime::task::joined;

use super::cache::BuildCache;

const MAX_ENTRY_BYTES: u64 = 16 << 30;
/// A body up to this size stays in memory.
const BUFFER_BYTES: usize = 1 << 20;
/// The most that is read of a refused body.
const MAX_DISCARDED_BYTES: usize = 64 << 20;

/// Reads a refused body. Most clients see only a broken connection if the response comes before its end.
pub(super) async fn discard(headers: &HeaderMap, body: Body) {
    let mut chunks = body.into_data_stream();
    let mut total = 0;
    while !headers.contains_key(header::EXPECT)
        && total < MAX_DISCARDED_BYTES
        && let Some(Ok(chunk)) = chunks.next().await
    {
        total += chunk.len();
    }
}

/// Returns the digest in a key of Bazel's content-addressed store.
fn digest_in(key: &str) -> Option<[u8; 32]> {
    let mut segments = key.rsplit('/');
    let digest = hex::decode(segments.next()?).ok()?.try_into().ok()?;
    (segments.next()? == "cas").then_some(digest)
}

async fn append(file: Arc<File>, bytes: Vec<u8>) -> Result<Arc<File>, ApiError> {
    joined(velo_runtime::spawn_blocking(move || (&*file).write_all(&bytes).map(|()| file)))
        .await
        .map_err(write_error)
}

/// Reserves space for the next bytes of an entry.
pub(super) async fn reserve(
    cache: &BuildCache,
    caller: &Caller,
    earlier_bytes: u64,
    next_bytes: u64,
) -> Result<(), ApiError> {
    if earlier_bytes.saturating_add(next_bytes) > MAX_ENTRY_BYTES {
        return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "invalid", "an entry has at most 16 GiB"));
    }
    cache.incoming.reserve(caller, earlier_bytes, next_bytes).await
}

/// Stores a body. If the key has a digest, that must be the body's SHA-256 or BLAKE3 hash.
pub(super) async fn store(
    cache: &BuildCache,
    caller: &Caller,
    key: &str,
    body: Body,
) -> Result<BlobId, ApiError> {
    let expected = digest_in(key);
    let mut blake3 = blake3::Hasher::new();
    let mut sha256 = expected.map(|_| digest::Context::new(&digest::SHA256));
    let mut chunks = body.into_data_stream();
    let mut buffer = Vec::new();
    let mut file = None;
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| ApiError::invalid("the upload was interrupted"))?;
        blake3.update(&chunk);
        sha256.iter_mut().for_each(|hasher| hasher.update(&chunk));
        buffer.extend_from_slice(&chunk);
        if buffer.len() > BUFFER_BYTES {
            if caller.body_bytes().is_none() {
                reserve(cache, caller, blake3.count(), BUFFER_BYTES as u64).await?;
            }
            let open = file.take().map_or_else(|| cache.incoming.file(), Ok)?;
            file = Some(append(open, std::mem::take(&mut buffer)).await?);
        }
    }
    let blob = BlobId::from_bytes(blake3.finalize().into());
    if let Some((expected, sha256)) = expected.zip(sha256)
        && sha256.finish().as_ref() != expected
        && *blob.as_bytes() != expected
    {
        let reason = "the body does not match the digest in its path";
        return Err(ApiError::new(StatusCode::BAD_REQUEST, "mismatch", reason));
    }
    let Some(file) = file else { return Ok(cache.velod.ingest_bytes(blob, buffer).await?.blob) };
    let file = append(file, buffer).await?.try_clone().map_err(write_error)?;
    Ok(cache.velod.adopt(blake3.count(), file.into()).await?.blob)
}
