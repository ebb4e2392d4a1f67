//! Pieces that a local process adds to a running transfer. They are verified like those of a peer.

use velo_object::{BlobId, Verified};
use velo_socket::{Error, ErrorCode};
use velo_store::StoreError;

use super::error;
use crate::engine::EngineHandle;
use crate::error::store_error;

pub(super) fn supply_piece(
    engine: &EngineHandle,
    blob: BlobId,
    index: u64,
    bytes: &[u8],
) -> Result<(), Error> {
    let target = engine.target(blob)?.filter(|target| !target.is_single_piece() && target.draft().is_none());
    let target = target.ok_or_else(|| error(ErrorCode::NotFound, format!("no job receives {blob}")))?;
    let piece = Verified::check(bytes, bytes.len(), target.expected(index))
        .map_err(|(_, mismatch)| error(ErrorCode::Mismatch, mismatch.to_string()))?;
    match target.write(&piece) {
        Ok(true) => engine.notify_supplied(target, index),
        // A peer has sent the piece, or is sending it.
        Ok(false) | Err(StoreError::PieceBusy { .. }) => {}
        Err(failure) => return Err(store_error(&failure)),
    }
    Ok(())
}
