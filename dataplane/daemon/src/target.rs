//! The destination of a blob being received: the expected hashes of its pieces, and its staging area.

use std::fs::File;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::{BlobId, Expected, Outboard, Verified};
use velo_store::{Draft, StageKind, Staging, Store, StoreError};

/// Shared by the engine and all outstanding reads of one blob.
#[derive(Debug)]
pub(crate) struct Target {
    blob: BlobId,
    hashes: Hashes,
    state: Mutex<StagingState>,
}

/// The source of the hashes of the pieces.
#[derive(Debug)]
enum Hashes {
    /// The id of a blob of one piece.
    Id,
    Outboard(Outboard),
    Draft(Arc<Draft>),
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
        Self { blob, hashes: Hashes::Id, state: Mutex::new(StagingState::Pending { store, kind, sink }) }
    }

    /// A blob of more than one piece, staged under this outboard.
    pub(crate) fn with_outboard(outboard: Outboard, staging: Arc<Staging>) -> Self {
        Self {
            blob: outboard.id(),
            hashes: Hashes::Outboard(outboard),
            state: Mutex::new(StagingState::Staged(staging)),
        }
    }

    /// A draft. Its owner commits it and releases its sink.
    pub(crate) fn of_draft(draft: Arc<Draft>) -> Self {
        let state = Mutex::new(StagingState::Staged(draft.staging().clone()));
        Self { blob: draft.staging().id(), hashes: Hashes::Draft(draft), state }
    }

    pub(crate) fn draft(&self) -> Option<&Draft> {
        if let Hashes::Draft(draft) = &self.hashes { Some(draft) } else { None }
    }

    pub(crate) fn is_single_piece(&self) -> bool {
        matches!(self.hashes, Hashes::Id)
    }

    pub(crate) fn blob(&self) -> BlobId {
        self.blob
    }

    /// Returns the expected hash of piece `index`.
    pub(crate) fn expected(&self, index: u64) -> Expected<'_> {
        match &self.hashes {
            Hashes::Id => Expected::Blob(self.blob),
            Hashes::Outboard(outboard) => Expected::Piece(outboard, index),
            Hashes::Draft(draft) => draft.expected(index),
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
            StagingState::Staged(staging) if staging.is_sink() && self.draft().is_none() => {
                // Abandoning a sink deletes nothing, so it cannot fail.
                let _ = staging.abandon();
            }
            _ => return,
        }
        *state = StagingState::Released;
    }

    /// Stores a piece. Returns false if it was stored already.
    pub(crate) fn write(&self, verified: &Verified<impl AsRef<[u8]>>) -> Result<bool, StoreError> {
        self.begin_staging(verified.len() as u64)?.write(verified)
    }

    fn begin_staging(&self, size_bytes: u64) -> Result<Arc<Staging>, StoreError> {
        let mut state = self.state.lock();
        if let StagingState::Pending { store, kind, sink } = &mut *state {
            let staging = store.stage(self.blob, size_bytes, None, sink.take(), *kind)?;
            *state = StagingState::Staged(staging);
        }
        match &*state {
            StagingState::Staged(staging) => Ok(staging.clone()),
            StagingState::Pending { .. } | StagingState::Released => Err(StoreError::Ended(self.blob)),
        }
    }
}
