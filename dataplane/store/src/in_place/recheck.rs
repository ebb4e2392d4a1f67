//! Hashes files outside the store again if their timestamps no longer prove their content.

use std::fs::{self, File};
use std::sync::Arc;
use std::time::Duration;

use velo_files::stamp::{
    Stamp, has_precise_timestamps, is_on_tmpfs, may_have_writer, wait_for_timestamp_tick,
};
use velo_object::{BlobId, Pieces};

use crate::error::At as _;
use crate::hashing::ScanControl;
use crate::in_place::{InPlace, NewReference};
use crate::references::reference::{Reference, State};
use crate::{Damage, StoreError};

/// The pause before the next background check of a file that is open for writing.
const RETRY_BUSY: Duration = Duration::from_secs(2);
/// Retry delay after an error. It is long, because each attempt may read the entire file.
const RETRY_FAILED: Duration = Duration::from_mins(5);

impl InPlace {
    /// Hashes a file whose stamp has changed. It gets a new stamp if it still holds the blob.
    pub fn recheck(&self, reference: &Arc<Reference>) {
        let _checking = reference.checking.lock();
        let is_current =
            self.references.locations(&reference.id).iter().any(|location| Arc::ptr_eq(location, reference));
        if !is_current || !matches!(self.references.probe(reference), State::Touched | State::Suspect) {
            return;
        }
        match self.restamp(reference) {
            Ok(()) | Err(StoreError::NotFound(_) | StoreError::Closed) => reference.delay_check(RETRY_BUSY),
            Err(error) => {
                let path = reference.path().display();
                tracing::warn!(blob = %reference.id, %path, %error, "cannot verify a referenced file; will retry");
                reference.delay_check(RETRY_FAILED);
            }
        }
    }

    fn restamp(&self, old: &Arc<Reference>) -> Result<(), StoreError> {
        let path = old.path();
        let stamp = Stamp::of(&fs::symlink_metadata(path).at(path)?);
        if stamp.size_bytes != old.size_bytes() {
            return Ok(());
        }
        let reference = Arc::new(Reference::at_path(old.id, stamp, path.to_owned()));
        let file = reference.open()?;
        if !has_precise_timestamps(&*file) || !wait_for_timestamp_tick(&stamp) || may_have_writer(&file) {
            return Ok(());
        }
        if self.holds_blob(old, &file)? {
            // If the file changed during hashing, the next probe detects that it differs from the new stamp.
            self.commit(vec![NewReference { reference, outboard: None, replaces: Some(old.clone()) }])?;
        } else if stamp.inode == old.stamp.inode {
            self.references.remove(old);
        } else {
            old.reject(stamp);
            self.references.probe(old);
        }
        Ok(())
    }

    fn holds_blob(&self, reference: &Reference, file: &File) -> Result<bool, StoreError> {
        let pieces = Pieces::new(reference.size_bytes());
        let outboard = self.references.required_outboard(reference)?;
        let indexes: Vec<u64> = (0..pieces.count()).collect();
        self.hasher.pieces_match(&reference.id, file, pieces, outboard.as_ref(), &indexes)
    }

    /// Whether `file` is a registered location of the blob and still contains it. The file is hashed if its
    /// stamp has changed, and always on tmpfs, where mmap writes do not update timestamps.
    pub fn is_location(&self, id: &BlobId, file: &File) -> bool {
        let Ok(stamp) = file.metadata().map(|metadata| Stamp::of(&metadata)) else { return false };
        let candidates = || {
            self.references.locations(id).into_iter().filter(|location| location.stamp.inode == stamp.inode)
        };
        candidates().for_each(|reference| self.recheck(&reference));
        let unchanged = candidates()
            .find(|location| location.stamp == stamp && self.references.probe(location) == State::Same);
        let Some(reference) = unchanged else { return false };
        if !is_on_tmpfs(file) {
            return true;
        }
        let is_intact = reference.open().and_then(|file| self.holds_blob(&reference, &file));
        if matches!(is_intact, Ok(false)) {
            self.references.remove(&reference);
        }
        is_intact.unwrap_or(false)
    }

    /// Rehashes a referenced file. If it is damaged, removes the reference but leaves the file untouched.
    pub fn scrub_reference(
        &self,
        reference: &Arc<Reference>,
        control: &ScanControl,
    ) -> Result<Option<Damage>, StoreError> {
        if self.references.probe(reference) != State::Same {
            self.recheck(reference);
            return Ok(None);
        }
        let file = match reference.open() {
            Err(StoreError::NotFound(_)) => return Ok(None),
            opened => opened?,
        };
        let id = reference.id;
        let size_bytes = reference.size_bytes();

        let pieces = self.hasher.damaged_pieces(
            &id,
            &file,
            size_bytes,
            self.references.outboard(reference),
            control,
        )?;
        // A file that its owner changed meanwhile does not count as damaged.
        if pieces.is_empty() || reference.state() != State::Same {
            return Ok(None);
        }
        tracing::error!(blob = %id, path = %reference.path().display(), "a file outside the store is damaged");
        self.references.remove(reference);
        let pinned = self.pins.protects(&id);
        Ok(Some(Damage { blob: id, pieces: pieces.into_iter().flatten().collect(), contents: 0, pinned }))
    }
}
