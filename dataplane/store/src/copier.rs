//! Copies of references for local readers. A reader gets the file of the copy at once, like that of a transfer. The pieces that it waits for are
//! copied first, and one thread copies the rest. Every piece is verified on the way.

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Instant;

use velo_files::cores::on_all_cores;
use velo_object::{BlobId, Expected, PieceSet, Pieces, Verified};

use crate::error::At;
use crate::query::holes;
use crate::reference::Reference;
use crate::stage::Staging;
use crate::store::{Inner, Store, lock};
use crate::{StageKind, StoreError};

/// Maximum size of a file that is copied or verified completely before its reader gets it.
pub(crate) const AT_ONCE_BYTES: u64 = 16 << 20;
/// Number of pieces copied between two checks of the deadline and of the reference.
const STEP: usize = 32;

/// The copies that the thread has yet to complete. The thread runs while there is one, and works on the first.
pub(crate) type Copies = VecDeque<BlobId>;

impl Store {
    /// Starts or joins the background copy of a large reference. Returns `None` for a small one, and while a
    /// transfer writes the blob into a sink.
    pub(crate) fn begin_copy(&self, reference: &Reference) -> Result<Option<Arc<Staging>>, StoreError> {
        let (id, size_bytes) = (reference.id, reference.size_bytes());
        if size_bytes <= AT_ONCE_BYTES {
            return Ok(None);
        }
        let outboard = self.0.referred_outboard(reference)?;
        let staging = match self.stage(id, size_bytes, outboard, None, StageKind::Blob) {
            Ok(staging) if staging.reader().is_some() && staging.size_is_proven() => staging,
            // A sparse file may fit although its size does not.
            Ok(_) | Err(StoreError::InUse(_) | StoreError::Full { .. }) => return Ok(None),
            Err(error) => return Err(error),
        };
        staging.use_page_cache();
        let mut copies = lock(&self.0.copies);
        if copies.contains(&id) {
            return Ok(Some(staging));
        }
        tracing::info!(blob = %id, path = %reference.path().display(), "the store gets a copy of this file");
        if copies.is_empty() {
            let store = self.clone();
            let thread = std::thread::Builder::new().name("velo-copy".into());
            thread.spawn(move || store.complete_copies()).at("a thread")?;
        }
        copies.push_back(id);
        Ok(Some(staging))
    }

    fn complete_copies(&self) {
        let mut next = lock(&self.0.copies).front().copied();
        while let Some(id) = next {
            if let Err(error) = self.0.copy_range(&id, 0..u64::MAX, None) {
                tracing::warn!(blob = %id, %error, "cannot complete the copy of a file outside the store");
            }
            let mut copies = lock(&self.0.copies);
            copies.pop_front();
            next = copies.front().copied();
        }
    }
}

impl Inner {
    /// Copies the missing pieces of a range, if the blob has both a reference and a partial file in the
    /// store. Returns early at the deadline, or if the referenced file has changed. A transfer can then fetch
    /// the rest.
    pub fn copy_range(
        &self,
        id: &BlobId,
        range: Range<u64>,
        deadline: Option<Instant>,
    ) -> Result<(), StoreError> {
        let Some(staging) = self.open_staging(id).filter(|staging| !staging.is_sink()) else { return Ok(()) };
        let Some(reference) = self.references.find(id).or_else(|| self.references.held(id)) else {
            return Ok(());
        };
        let pieces = Pieces::new(staging.size_bytes());
        let missing: Vec<u64> = pieces.covering(range.clone()).filter(|index| !staging.has(*index)).collect();
        let sparse = if missing.is_empty() { None } else { reference.open_sparse() };
        let holes = sparse.and_then(|file| holes(&file, reference.size_bytes()).ok());
        for step in missing.chunks(STEP) {
            self.writable()?;
            match self.copy_step(&reference, &staging, step, holes.as_ref()) {
                Err(StoreError::Damaged(_)) => {
                    self.references.remove(&reference);
                    return self.copy_range(id, range, deadline);
                }
                Err(StoreError::NotFound(_) | StoreError::Ended(_)) => return Ok(()),
                copied => copied?,
            }
            if deadline.is_some_and(|deadline| Instant::now() >= deadline) {
                return Ok(());
            }
        }
        // Readers do not wait for the flush.
        if deadline.is_none() && staging.remaining() == 0 {
            staging.commit()?;
            self.references.let_go(&[*id]);
        }
        Ok(())
    }

    fn copy_step(
        &self,
        reference: &Reference,
        staging: &Staging,
        step: &[u64],
        holes: Option<&PieceSet>,
    ) -> Result<(), StoreError> {
        let (file, pieces) = (reference.open()?, Pieces::new(staging.size_bytes()));
        let outboard = staging.outboard();
        let damaged = || StoreError::Damaged(reference.id);
        let copy = |buffer: &mut [u8], at: u64| -> Result<(), StoreError> {
            let index = step[at as usize];
            if staging.has(index) {
                return Ok(());
            }
            let expected =
                outboard.as_ref().map_or(Expected::Whole(reference.id), |all| Expected::Piece(all, index));
            let len = pieces.len(index) as usize;
            let verified = if holes.is_some_and(|holes| holes.contains(index)) {
                Verified::check_hole(len, expected).ok()
            } else {
                match file.read_exact_at(&mut buffer[..len], pieces.range(index).start) {
                    Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Err(damaged()),
                    read => read.at(reference.path())?,
                }
                Verified::check(&buffer[..len], len, expected).ok()
            };
            staging.write(&verified.ok_or_else(damaged)?).map(drop)
        };
        on_all_cores(step.len() as u64, self.threads, &self.buffers, &copy).map(drop)
    }
}
