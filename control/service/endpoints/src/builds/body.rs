//! Stores the body of a PUT as a blob.

use std::fs::File;
use std::io::{self, Seek as _, Write as _};

use aws_lc_rs::digest;
use axum::body::Body;
use axum::http::{HeaderMap, StatusCode, header};
use futures_util::StreamExt as _;
use velo_http_server::ApiError;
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
    let (mut chunks, mut total) = (body.into_data_stream(), 0);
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

fn write_error(error: io::Error) -> ApiError {
    let message = format!("cannot write a file in the data directory of the node: {error}");
    match error.kind() {
        io::ErrorKind::StorageFull => ApiError::new(StatusCode::INSUFFICIENT_STORAGE, "full", message),
        _ => ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "io", message),
    }
}

async fn append(file: File, bytes: Vec<u8>) -> Result<File, ApiError> {
    joined(velo_runtime::spawn_blocking(move || (&file).write_all(&bytes).map(|()| file)))
        .await
        .map_err(write_error)
}

/// Stores a body. If the key has a digest, that must be the body's SHA-256 or BLAKE3 hash.
pub(super) async fn store(
    cache: &BuildCache,
    key: &str,
    headers: &HeaderMap,
    body: Body,
) -> Result<BlobId, ApiError> {
    let check_size = |size_bytes: u64| match size_bytes <= MAX_ENTRY_BYTES {
        true => Ok(()),
        false => Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "invalid", "an entry has at most 16 GiB")),
    };
    check_size(
        headers.get(header::CONTENT_LENGTH).and_then(|value| value.to_str().ok()?.parse().ok()).unwrap_or(0),
    )?;
    let expected = digest_in(key);
    let (mut blake3, mut sha256) =
        (blake3::Hasher::new(), expected.map(|_| digest::Context::new(&digest::SHA256)));
    let (mut chunks, mut buffer, mut file) = (body.into_data_stream(), Vec::new(), None);
    while let Some(chunk) = chunks.next().await {
        let chunk = chunk.map_err(|_| ApiError::invalid("the upload was interrupted"))?;
        check_size(blake3.update(&chunk).count())?;
        sha256.iter_mut().for_each(|hasher| hasher.update(&chunk));
        buffer.extend_from_slice(&chunk);
        if buffer.len() > BUFFER_BYTES {
            let open = file.take().map_or_else(|| tempfile::tempfile_in(&cache.temporary_dir), Ok);
            file = Some(append(open.map_err(write_error)?, std::mem::take(&mut buffer)).await?);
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
    let mut file = append(file, buffer).await?;
    file.rewind().map_err(write_error)?;
    Ok(cache.velod.ingest(blob, file.into()).await?.blob)
}
