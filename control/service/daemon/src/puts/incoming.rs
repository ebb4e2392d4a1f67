//! The files that remote clients have uploaded, in the directories `incoming/` of the node.
//!
//! | file | content |
//! |---|---|
//! | `OWNER-blob-ID` | the start of a blob. Its length is the offset at which the upload resumes |
//! | `OWNER-tree-ID/PACK` | a verified pack with small files of a tree |
//!
//! The owner is the caller's token, so that no other token can complete or claim an upload. Nothing is flushed, because
//! all bytes are hashed again before they become content.

use std::fs::{DirBuilder, File, Permissions};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{DirBuilderExt as _, PermissionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use futures_util::StreamExt as _;
use velo_core::velod::Velod;
use velo_files::extents::write_sparse;
use velo_http_server::ApiError;
use velo_http_server::incoming::write_error;
use velo_object::{BlobId, PackEntry, PackReader, SizedBlob};
use velo_runtime::spawn_blocking;
use velo_runtime::task::joined;

/// The time after which a silent client loses its file, so that its next connection can resume.
const IDLE_TIMEOUT: Duration = Duration::from_secs(45);
const BUFFER_BYTES: usize = 1 << 20;

fn create_parent(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))
}

/// Returns the bytes that have arrived of a blob, if its upload has begun.
pub(super) fn received_bytes(path: &Path) -> Option<u64> {
    path.metadata().ok().map(|metadata| metadata.len())
}

fn open_at(path: &Path, offset: u64) -> Result<File, ApiError> {
    if offset > 0 && received_bytes(path) != Some(offset) {
        let reason = "the upload of this file is at another offset: ask for the state of the put again";
        return Err(ApiError::new(StatusCode::CONFLICT, "conflict", reason));
    }
    if offset == 0 {
        // An earlier file may already be linked into the store.
        let _ = std::fs::remove_file(path);
    }
    File::options().write(true).create(true).truncate(false).open(path).map_err(write_error)
}

/// Appends zeros and a body to the file of a blob. The bytes before an error stay.
pub(super) async fn append(
    path: &Path,
    zeros: Range<u64>,
    size_bytes: u64,
    body: Body,
) -> Result<(), ApiError> {
    let file = Arc::new(open_at(path, zeros.start)?);
    let mut offset = zeros.end;
    let mut chunks = body.into_data_stream();
    let mut buffer = Vec::new();
    let mut writing = None;
    loop {
        let end = match tokio::time::timeout(IDLE_TIMEOUT, chunks.next()).await {
            Ok(Some(Ok(chunk))) if (buffer.len() + chunk.len()) as u64 > size_bytes - offset => {
                Some(Err(ApiError::invalid("the body is longer than the file")))
            }
            Ok(Some(Ok(chunk))) => {
                // Doubling would exceed the memory that the request has reserved.
                if buffer.len() + chunk.len() > buffer.capacity() {
                    buffer.reserve_exact(chunk.len() + BUFFER_BYTES - buffer.len());
                }
                buffer.extend_from_slice(&chunk);
                None
            }
            Ok(None) => Some(Ok(())),
            Ok(Some(Err(_))) | Err(_) => Some(Err(ApiError::invalid("the upload was interrupted"))),
        };
        if buffer.len() < BUFFER_BYTES && end.is_none() {
            continue;
        }
        if let Some(previous) = writing.take() {
            joined(previous).await?;
        }
        let file = Arc::clone(&file);
        let start = offset;
        let bytes = std::mem::take(&mut buffer);
        offset += bytes.len() as u64;
        let write = spawn_blocking(move || {
            write_sparse(&file, &bytes, start)
                .and_then(|()| file.set_len(start + bytes.len() as u64))
                .map_err(write_error)
        });
        match end {
            Some(result) => return joined(write).await.and(result),
            None => writing = Some(write),
        }
    }
}

/// Moves a complete file into the store. Returns whether it has the expected id.
pub(super) async fn store(velod: &Velod, path: &Path, expected: SizedBlob) -> Result<bool, ApiError> {
    // The store links a read-only file instead of copying it.
    std::fs::set_permissions(path, Permissions::from_mode(0o444)).map_err(write_error)?;
    let ingested = velod.adopt(expected.size_bytes, File::open(path).map_err(write_error)?.into()).await?;
    let path = path.to_owned();
    joined(spawn_blocking(move || std::fs::remove_file(path))).await.map_err(write_error)?;
    Ok(ingested.blob == expected.blob)
}

fn verified_entries(pack: &[u8]) -> Result<Vec<PackEntry>, ApiError> {
    let reader = PackReader::parse(pack).map_err(ApiError::invalid)?;
    reader.verify().map_err(|error| ApiError::new(StatusCode::UNPROCESSABLE_ENTITY, "mismatch", error))?;
    Ok(reader.index().entries().to_vec())
}

/// Verifies a pack, and saves it in a folder.
pub(super) fn save_pack(dir: &Path, pack: &Bytes) -> Result<(), ApiError> {
    verified_entries(pack)?;
    let path = dir.join(BlobId::of(pack).to_hex());
    create_parent(&path).and_then(|()| std::fs::write(&path, pack)).map_err(write_error)
}

/// Returns the files of the intact packs in a folder, except for the packs that are known.
pub(super) fn read_packs(dir: &Path, is_known: impl Fn(&Path) -> bool) -> Vec<(PathBuf, Vec<PackEntry>)> {
    let paths = std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let read = |path: PathBuf| Some((verified_entries(&std::fs::read(&path).ok()?).ok()?, path));
    paths.filter(|path| !is_known(path)).filter_map(read).map(|(entries, path)| (path, entries)).collect()
}
