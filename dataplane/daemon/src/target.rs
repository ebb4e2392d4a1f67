//! The destination of a blob being received: the expected hashes of its pieces, and its staging area.

use std::fs::File;
use std::sync::Arc;

use parking_lot::{Mutex, MutexGuard};
use velo_object::{BlobId, Expected, Outboard, Verified};
use velo_store::{Draft, StageKind, Staging, Store, StoreError};
use velo_swarm::DeviceId;

use crate::devices::{STORE, device_of};

/// Shared by the engine and all outstanding reads of one blob.
#[derive(Debug)]
pub(crate) struct Target {
    blob: BlobId,
    hashes: Hashes,
    state: Mutex<StagingState>,
    /// Held while staging starts. That can wait for a device, and the engine needs `state` meanwhile.
    starting: Mutex<()>,
    /// The device that a write may wait for. `None` for a file in memory.
    pub(crate) disk: Option<DeviceId>,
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
    /// A thread is staging the sink.
    StartingSink,
    /// The sink has been released to its owner.
    Released,
}

impl Target {
    /// A blob of at most one piece.
    pub(crate) fn single_piece(store: Store, blob: BlobId, kind: StageKind, sink: Option<File>) -> Self {
        Self {
            blob,
            hashes: Hashes::Id,
            starting: Mutex::default(),
            disk: Some(sink.as_ref().map_or(STORE, device_of)),
            state: Mutex::new(StagingState::Pending { store, kind, sink }),
        }
    }

    /// A blob of more than one piece, staged under this outboard.
    pub(crate) fn with_outboard(outboard: Outboard, staging: Arc<Staging>) -> Self {
        Self {
            blob: outboard.id(),
            hashes: Hashes::Outboard(outboard),
            starting: Mutex::default(),
            disk: staging.disk(),
            state: Mutex::new(StagingState::Staged(staging)),
        }
    }

    /// A draft. Its owner commits it and releases its sink.
    pub(crate) fn of_draft(draft: Arc<Draft>) -> Self {
        let state = Mutex::new(StagingState::Staged(draft.staging().clone()));
        Self {
            blob: draft.staging().id(),
            starting: Mutex::default(),
            disk: draft.staging().disk(),
            hashes: Hashes::Draft(draft),
            state,
        }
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
            _ => None,
        }
    }

    /// Stops writing to a sink, so that another transfer can use it. Data staged in the store is kept for the
    /// next job.
    pub(crate) fn release_sink(&self) {
        let mut state = self.state.lock();
        match &*state {
            StagingState::Pending { sink: Some(_), .. } | StagingState::StartingSink => {}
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
        let _starting = self.starting.lock();
        let mut state = self.state.lock();
        let (store, kind, sink) = match &mut *state {
            StagingState::Pending { store, kind, sink } => (store.clone(), *kind, sink.take()),
            StagingState::Staged(staging) => return Ok(staging.clone()),
            StagingState::StartingSink | StagingState::Released => return Err(StoreError::Ended(self.blob)),
        };
        if sink.is_some() {
            *state = StagingState::StartingSink;
        }
        let staging =
            MutexGuard::unlocked(&mut state, || store.stage(self.blob, size_bytes, None, sink, kind))?;
        if matches!(*state, StagingState::Released) {
            return staging.abandon().and(Err(StoreError::Ended(self.blob)));
        }
        *state = StagingState::Staged(staging.clone());
        Ok(staging)
    }
}
