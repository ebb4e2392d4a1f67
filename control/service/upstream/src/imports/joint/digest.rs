//! Checks the server's digest of a file whose pieces arrive in any order, by following its complete prefix.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use velo_core::drafts::Draft;
use velo_core::velod::VelodError;
use velo_object::Pieces;
use velo_origin_client::{Remote, RemoteError};
use velo_socket::ErrorCode;

use super::super::ImportError;
use super::super::download::Download;

/// Maximum number of pieces that one blocking task reads or hashes.
const BATCH_PIECES: usize = 4;

/// A low estimate of the speed of a digest.
const BYTES_PER_S: u64 = 500_000_000;

/// Returns the time for which a complete node with this rank leaves the digest to others. One stands by at once, in case
/// the appointed node is slow. Their number doubles whenever a digest should have ended.
pub(super) fn standby_delay(rank: usize, size_bytes: u64) -> Duration {
    Duration::from_secs(1 + size_bytes / BYTES_PER_S) * (rank + 1).ilog2()
}

/// Consecutive pieces in the first `len` buffers.
#[derive(Default)]
struct Batch {
    buffers: [Vec<u8>; BATCH_PIECES],
    len: usize,
}

/// Succeeds once the draft is known to match every digest that the server has. `remote` asks a bucket for its checksum.
/// The hashing starts after `turn`.
pub(super) async fn verify(
    download: Arc<Download>,
    draft: Arc<Draft>,
    size_bytes: u64,
    remote: Option<Remote>,
    turn: impl Future<Output = ()>,
) -> Result<(), ImportError> {
    let file = &download.access.file;
    let mut digest = download.access.expected_digest(remote).await?;
    if !digest.is_none() {
        turn.await;
    }
    let count = Pieces::new(size_bytes).count();
    let mut next = 0;
    let mut ready = Batch::default();
    let mut spare = Batch::default();
    // A digest is serial and limits a fast download. So another thread reads the next pieces meanwhile.
    while !digest.is_none() && (next < count || ready.len > 0) {
        let hashing = blocking(move || {
            ready.buffers[..ready.len].iter().for_each(|piece| digest.update(piece));
            (digest, ready)
        });
        let (read, hashed) = tokio::join!(read_batch(&download, &draft, next..count, spare), hashing);
        (ready, (digest, spare)) = (read?, hashed?);
        next += ready.len as u64;
    }
    if digest.matches() { Ok(()) } else { Err(RemoteError::Damaged(file.url.clone()).into()) }
}

/// Waits for the first of these pieces, and reads it with those that follow it without a gap.
async fn read_batch(
    download: &Download,
    draft: &Arc<Draft>,
    pieces: Range<u64>,
    mut batch: Batch,
) -> Result<Batch, VelodError> {
    let mut changed = download.arrivals.subscribe();
    while !pieces.is_empty() && !draft.has(pieces.start) {
        let _ = changed.changed().await;
    }
    batch.len = pieces.clone().take(BATCH_PIECES).take_while(|index| draft.has(*index)).count();
    let draft = Arc::clone(draft);
    blocking(move || {
        for (index, buffer) in pieces.zip(&mut batch.buffers[..batch.len]) {
            if draft.read_into(index, buffer)?.is_none() {
                let message =
                    "another program changed the file while it arrived: repeat the command".to_owned();
                return Err(velo_socket::Error { code: ErrorCode::Io, message }.into());
            }
        }
        Ok(batch)
    })
    .await?
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, VelodError> {
    velo_runtime::spawn_blocking(work).await.map_err(|error| VelodError::Down(error.to_string()))
}
