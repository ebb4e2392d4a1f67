//! The destination of a blob being received: the expected hashes of its pieces, and its staging area.

use std::fs::File;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::{BlobId, Expected, Outboard, Verified};
use velo_socket::Error;
use velo_store::{StageKind, Staging, Store, StoreError};

use crate::error::store_error;

/// Shared by the engine and all outstanding reads of one blob.
#[derive(Debug)]
pub(crate) struct Target {
    blob: BlobId,
    outboard: Option<Outboard>,
    state: Mutex<StagingState>,
}

#[derive(Debug)]
enum StagingState {
    /// Staging starts once the only piece is verified, because the size is unknown until then.
    Pending {
        store: Store,
        kind: StageKind,
        sink: Option<File>,
    },
    Staged(Arc<Staging>),
    /// The sink has been released to its owner.
    Released,
}

impl Target {
    /// A blob of at most one piece.
    pub(crate) fn single_piece(store: Store, blob: BlobId, kind: StageKind, sink: Option<File>) -> Self {
        Self { blob, outboard: None, state: Mutex::new(StagingState::Pending { store, kind, sink }) }
    }

    /// A blob of more than one piece, staged under this outboard.
    pub(crate) fn with_outboard(outboard: Outboard, staging: Arc<Staging>) -> Self {
        Self {
            blob: outboard.id(),
            outboard: Some(outboard),
            state: Mutex::new(StagingState::Staged(staging)),
        }
    }

    pub(crate) fn is_single_piece(&self) -> bool {
        self.outboard.is_none()
    }

    pub(crate) fn blob(&self) -> BlobId {
        self.blob
    }

    /// Returns the expected hash of piece `index`.
    pub(crate) fn expected(&self, index: u64) -> Expected<'_> {
        match &self.outboard {
            Some(outboard) => Expected::Piece(outboard, index),
            None => Expected::Blob(self.blob),
        }
    }

    pub(crate) fn staging(&self) -> Option<Arc<Staging>> {
        match &*self.state.lock() {
            StagingState::Staged(staging) => Some(staging.clone()),
            StagingState::Pending { .. } | StagingState::Released => None,
        }
    }

    /// Stops writing to a sink, so that another transfer can use it. Data staged in the store is kept for the
    /// next job.
    pub(crate) fn release_sink(&self) {
        let mut state = self.state.lock();
        match &*state {
            StagingState::Pending { sink: Some(_), .. } => {}
            StagingState::Staged(staging) if staging.is_sink() => {
                // Abandoning a sink deletes nothing, so it cannot fail.
                let _ = staging.abandon();
            }
            _ => return,
        }
        *state = StagingState::Released;
    }

    /// Stores a piece. Returns false if it was stored already.
    pub(crate) fn write(&self, verified: &Verified<impl AsRef<[u8]>>) -> Result<bool, Error> {
        let staging = self.begin_staging(verified.len() as u64)?;
        staging.write(verified).map_err(|error| store_error(&error))
    }

    fn begin_staging(&self, size_bytes: u64) -> Result<Arc<Staging>, Error> {
        let mut state = self.state.lock();
        if let StagingState::Pending { store, kind, sink } = &mut *state {
            let staging = store
                .stage(self.blob, size_bytes, None, sink.take(), *kind)
                .map_err(|error| store_error(&error))?;
            *state = StagingState::Staged(staging);
        }
        match &*state {
            StagingState::Staged(staging) => Ok(staging.clone()),
            StagingState::Pending { .. } | StagingState::Released => {
                Err(store_error(&StoreError::Ended(self.blob)))
            }
        }
    }
}
