//! Checks the server's digest of a file whose pieces arrive in any order, by following its complete prefix.

use std::sync::Arc;

use velo_core::drafts::Draft;
use velo_core::velod::VelodError;
use velo_object::Pieces;
use velo_remote::{Digest, Remote, RemoteError};
use velo_socket::ErrorCode;

use super::super::download::Download;
use super::super::{ImportError, version};

/// Maximum number of pieces that one blocking task hashes. A cancelled check ends after it.
const PIECES_PER_TASK: u64 = 64;

/// Succeeds once the draft is known to match every digest that the server has. `remote` asks S3 for its checksum.
pub(super) async fn verify(
    download: Arc<Download>,
    draft: Arc<Draft>,
    size_bytes: u64,
    remote: Option<Remote>,
) -> Result<(), ImportError> {
    let file = &download.access.file;
    let mut digest = match remote {
        Some(remote) if !file.version.is_digest() => {
            remote.checksum(&version::consistency_check(&file.version)).await
        }
        _ => version::digest(&file.version, size_bytes),
    };
    let (count, mut next, mut buffer) = (Pieces::new(size_bytes).count(), 0, Vec::new());
    let mut changed = download.arrivals.subscribe();
    while next < count && !digest.is_none() {
        let available =
            (next..count.min(next + PIECES_PER_TASK)).take_while(|index| draft.has(*index)).count() as u64;
        if available == 0 {
            let _ = changed.changed().await;
            continue;
        }
        let (draft, pieces) = (Arc::clone(&draft), next..next + available);
        let hashed = tokio::task::spawn_blocking(move || {
            let result =
                pieces.into_iter().try_for_each(|index| hash_piece(&draft, index, &mut digest, &mut buffer));
            result.map(|()| (digest, buffer))
        });
        (digest, buffer) = hashed.await.map_err(|error| VelodError::Down(error.to_string()))??;
        next += available;
    }
    if digest.matches() { Ok(()) } else { Err(RemoteError::Damaged(file.url.clone()).into()) }
}

fn hash_piece(
    draft: &Draft,
    index: u64,
    digest: &mut Digest,
    buffer: &mut Vec<u8>,
) -> Result<(), VelodError> {
    if draft.read_into(index, buffer)?.is_none() {
        let message = "another program changed the file while it arrived: repeat the command".to_owned();
        return Err(velo_socket::Error { code: ErrorCode::Io, message }.into());
    }
    digest.update(buffer);
    Ok(())
}
