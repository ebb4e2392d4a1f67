//! Verification of stored files for local readers.
//!
//! The index records the stamp that each file had when it was verified. A file with that stamp is handed out
//! at once. Any other file is hashed first. A large one is handed out like a running transfer instead, and
//! each range is hashed when a reader waits for it. A damaged or missing file leaves the store, so the reader
//! finds the blob absent and fetches it.

use std::collections::HashSet;
use std::fs::{self, File, Metadata};
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use velo_files::stamp::{
    Stamp, has_precise_timestamps, is_on_tmpfs, may_have_writer, wait_for_timestamp_tick,
};
use velo_object::{BlobId, PieceSet, Pieces, Tree};

use crate::catalog::index::{FileRecord, IndexEntry};
use crate::catalog::{BlobLocation, Catalog};
use crate::change_lock::ChangeLock;
use crate::dir::FileKind;
use crate::error::At as _;
use crate::hashing::{Hasher, ScanControl};
use crate::open_files::{OpenFile, VerifyProgress};
use crate::pins::Pins;
use crate::pins::chains::blob_root;
use crate::pins::incomplete::IncompletePins;
use crate::repack::Repacker;
use crate::shared::Shared;
use crate::{Damage, StoreError};

/// Pieces that are hashed before the progress is shared with other readers.
const BATCH_PIECES: u64 = 64;
/// The range that covers any file.
pub(crate) const WHOLE_FILE: Range<u64> = 0..u64::MAX;
/// Maximum size of a file that is copied or verified completely before its reader gets it.
pub(crate) const MAX_EAGER_BYTES: u64 = 16 << 20;

/// Whether any later write to a stored file will change its stamp. Users can write to it only through a hard
/// link. May sleep for one timestamp tick.
pub(crate) fn has_reliable_stamp(file: &File, metadata: &Metadata) -> bool {
    wait_for_timestamp_tick(&Stamp::of(metadata));
    metadata.nlink() <= 1 || (has_precise_timestamps(file) && !is_on_tmpfs(file) && !may_have_writer(file))
}

/// Verifies stored files and quarantines damaged ones.
#[derive(Debug)]
pub(crate) struct Verifier {
    /// Set while a thread rebuilds an outboard.
    rebuilding_outboard: AtomicBool,
    shared: Arc<Shared>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
    incomplete: Arc<IncompletePins>,
    change_lock: Arc<ChangeLock>,
    repacker: Arc<Repacker>,
}

impl Verifier {
    pub fn new(
        shared: &Arc<Shared>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
        incomplete: &Arc<IncompletePins>,
        change_lock: &Arc<ChangeLock>,
        repacker: &Arc<Repacker>,
    ) -> Arc<Self> {
        Arc::new(Self {
            rebuilding_outboard: AtomicBool::new(false),
            shared: shared.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
            incomplete: incomplete.clone(),
            change_lock: change_lock.clone(),
            repacker: repacker.clone(),
        })
    }

    /// Verifies a stored file and returns its record if it is intact. Call this before discarding new data as
    /// a duplicate.
    pub fn verified_record(&self, id: &BlobId) -> Result<Option<FileRecord>, StoreError> {
        let Some(record) = self.catalog.index.file(id)? else { return Ok(None) };
        for base in self.catalog.ancestors(id, &record)? {
            self.verify_file(&base)?;
        }
        self.verify_file(id)
    }

    /// Verifies a stored file without its bases.
    fn verify_file(&self, id: &BlobId) -> Result<Option<FileRecord>, StoreError> {
        let Some(record) = self.catalog.index.file(id)? else { return Ok(None) };
        if record.kind == FileKind::Pack && self.catalog.lacks_base(id)? {
            self.scrub(*id, record, &ScanControl::default())?;
        }
        Ok(self.verify_range(&BlobLocation::of_file(*id, record), WHOLE_FILE)?.map(|_| record))
    }

    /// Scrubs a file and its bases.
    pub fn scrub_with_bases(&self, located: &BlobLocation) -> Result<(), StoreError> {
        for id in self.catalog.ancestors(&located.file, &located.record)?.into_iter().chain([located.file]) {
            if let Some(record) = self.catalog.index.file(&id)? {
                self.scrub(id, record, &ScanControl::default())?;
            }
        }
        Ok(())
    }

    /// Hashes the chain of a pinned version, and returns whether it is intact. Skips the files in `intact`, and
    /// adds to them, because chains share files. The caller may hold the rewrite and reservation locks.
    pub fn verify_chain(
        &self,
        version: BlobId,
        intact: &mut HashSet<BlobId>,
        control: &ScanControl,
    ) -> Result<bool, StoreError> {
        let mut pending = self.pins.files_of(blob_root(version))?;
        pending.retain(|id| *id != version);
        while let Some(id) = pending.pop() {
            let Some(record) = self.catalog.index.file(&id)? else { return Ok(false) };
            pending.extend(
                self.catalog.ancestors(&id, &record)?.into_iter().filter(|base| !intact.contains(base)),
            );
            if !intact.contains(&id)
                && let Some(pieces) = self.find_damage(&id, record, control)?
            {
                if record.kind == FileKind::Loose {
                    self.quarantine(id, record, pieces.into_iter().flatten().collect())?;
                } else {
                    // Removing a pack takes both locks, so it is left to the queued checks.
                    self.catalog.files.close(&id);
                    let _guard = self.change_lock.acquire()?;
                    self.catalog.index.clear_verified(&id)?;
                    self.shared.checks.push(id);
                }
                return Ok(false);
            }
            intact.insert(id);
        }
        Ok(true)
    }

    /// Finishes an index rebuild. Quarantines the `damaged` bases that it has kept, and the thin packs whose
    /// base it did not find. Returns the latter.
    pub fn remove_baseless(&self, damaged: &[BlobId]) -> Result<Vec<BlobId>, StoreError> {
        // A full disk must not keep the store from starting.
        let or_warn = |result: Result<Option<Damage>, StoreError>| {
            result
                .inspect_err(|error| tracing::warn!(%error, "cannot remove a damaged pack yet"))
                .ok()
                .flatten()
        };
        for id in damaged {
            if let Some(record) = self.catalog.index.file(id)?.filter(|record| record.kind == FileKind::Pack)
            {
                or_warn(self.scrub(*id, record, &ScanControl::default()));
            }
        }
        let mut removed = Vec::new();
        for id in self.catalog.index.dependencies()?.thin_packs() {
            if let Some(record) = self.catalog.index.file(&id)?
                && self.catalog.lacks_base(&id)?
            {
                removed
                    .extend(or_warn(self.remove_damaged(id, record, Vec::new())).map(|damage| damage.blob));
            }
        }
        Ok(removed)
    }

    /// Reads the table of a tree. If that fails because the file is damaged, quarantines it whatever its
    /// stamp, so that the next attempt can fetch or store it again.
    pub fn tree(&self, id: &BlobId) -> Result<Tree<Vec<u8>>, StoreError> {
        let error = match self.catalog.tree(id) {
            Ok(tree) => return Ok(tree),
            Err(error) => error,
        };
        let Some(located) = self.catalog.locate(id)? else { return Err(error) };
        // A caller can request any blob as a tree, so a parse error alone must not trigger the hashing of a
        // large blob.
        if matches!(error, StoreError::Tree { .. }) && located.size_bytes > MAX_EAGER_BYTES {
            return Err(error);
        }
        let damage = self.scrub(located.file, located.record, &ScanControl::default())?;
        Err(damage.map_or(error, |_| StoreError::Damaged(*id)))
    }

    /// Opens a stored file and verifies a range of it. Also returns whether the whole file is verified. None
    /// if the file is damaged or missing.
    pub fn verify_range(
        &self,
        located: &BlobLocation,
        range: Range<u64>,
    ) -> Result<Option<(Arc<OpenFile>, bool)>, StoreError> {
        match self.check_range(located, range) {
            Err(StoreError::Damaged(_)) => self.remove_damaged(located.file, located.record, Vec::new())?,
            // The file may have been evicted or replaced rather than lost, so check again.
            Err(StoreError::NotFound(_)) => {
                self.scrub(located.file, located.record, &ScanControl::default())?
            }
            checked => return checked.map(Some),
        };
        Ok(None)
    }

    fn check_range(
        &self,
        located: &BlobLocation,
        range: Range<u64>,
    ) -> Result<(Arc<OpenFile>, bool), StoreError> {
        let id = &located.file;
        let size_bytes = located.record.size_bytes;
        let path = self.catalog.path(id, &located.record);
        let mut open = self.catalog.open_located(located)?;
        let mut metadata = open.file.metadata().at(&path)?;
        // A thin pack whose footer is unreadable has no extents, and its holes must not pass as content.
        let has_known_form = metadata.len() == size_bytes || !open.extents.as_slice().is_empty();
        if has_known_form && self.catalog.index.verified_stamp(id)? == Some(Stamp::of(&metadata)) {
            return Ok((open, true));
        }
        if !fs::metadata(&path).is_ok_and(|path_metadata| path_metadata.ino() == metadata.ino()) {
            self.catalog.files.close(id);
            open = self.catalog.open_located(located)?;
            metadata = open.file.metadata().at(&path)?;
        }
        if !open.extents.as_slice().is_empty() {
            return match self.find_damage(id, located.record, &ScanControl::default())? {
                None => Ok((open, true)),
                Some(_) => Err(StoreError::Damaged(*id)),
            };
        }
        if metadata.len() != size_bytes {
            return Err(StoreError::Damaged(*id));
        }
        let stamp = Stamp::of(&metadata);
        let pieces = Pieces::new(size_bytes);
        let is_reliable = has_reliable_stamp(&open.file, &metadata);
        let progress = self.progress(id, &open, stamp)?;
        let wanted = pieces.covering(range.start.min(size_bytes)..range.end.min(size_bytes));
        let wanted = if range == WHOLE_FILE { 0..pieces.count() } else { wanted };
        for first in wanted.clone().step_by(BATCH_PIECES as usize) {
            let mut batch: Vec<u64> = (first..wanted.end.min(first + BATCH_PIECES)).collect();
            batch.retain(|index| !is_reliable || !progress.verified.lock().contains(*index));
            if !self.hasher.pieces_match(id, &open.file, pieces, progress.outboard.as_ref(), &batch)? {
                return Err(StoreError::Damaged(*id));
            }
            if is_reliable {
                batch.into_iter().for_each(|index| _ = progress.verified.lock().insert(index));
            }
        }
        let after = Stamp::of(&open.file.metadata().at(&path)?);
        if !after.has_content_of(&stamp) {
            return Err(StoreError::SourceChanged {
                before_bytes: size_bytes,
                after_bytes: after.size_bytes,
            });
        }
        let is_verified = is_reliable && progress.verified.lock().is_full();
        if is_verified && self.record_verified(id, stamp) {
            open.progress.lock().take();
        } else if is_reliable && !is_verified {
            // Verify the rest in the background, which re-enables passthrough and long `sendfile` calls.
            self.shared.checks.push(*id);
        }
        Ok((open, is_verified || range == WHOLE_FILE))
    }

    fn progress(
        &self,
        id: &BlobId,
        open: &OpenFile,
        stamp: Stamp,
    ) -> Result<Arc<VerifyProgress>, StoreError> {
        let mut current = open.progress.lock();
        if let Some(progress) = current.as_ref().filter(|progress| progress.stamp == stamp) {
            return Ok(progress.clone());
        }
        let verified = Mutex::new(PieceSet::new(Pieces::new(stamp.size_bytes).count()));
        Ok(current
            .insert(Arc::new(VerifyProgress { stamp, outboard: self.catalog.outboard(id)?, verified }))
            .clone())
    }

    /// Records the stamp of a verified file. A failure only costs another verification.
    fn record_verified(&self, id: &BlobId, stamp: Stamp) -> bool {
        self.catalog.index.verified_stamp(id).is_ok_and(|recorded| recorded == Some(stamp))
            || self
                .change_lock
                .acquire()
                .and_then(|_guard| self.catalog.index.set_verified(id, stamp))
                .is_ok()
    }

    /// Hashes a stored file. If it is damaged, quarantines it and returns the damage.
    pub fn scrub(
        &self,
        id: BlobId,
        record: FileRecord,
        control: &ScanControl,
    ) -> Result<Option<Damage>, StoreError> {
        match self.find_damage(&id, record, control) {
            Ok(None) => Ok(None),
            Ok(Some(pieces)) => self.remove_damaged(id, record, pieces.into_iter().flatten().collect()),
            Err(_) if self.catalog.volume(&record).check_health().is_err() => {
                self.change_lock.acquire().map(|_| None)
            }
            Err(error) => Err(error),
        }
    }

    /// Returns the result of [`Hasher::damaged_pieces`] for a damaged file, an empty list for a missing one,
    /// and `None` for an intact one.
    fn find_damage(
        &self,
        id: &BlobId,
        record: FileRecord,
        control: &ScanControl,
    ) -> Result<Option<Vec<Option<u64>>>, StoreError> {
        let path = self.catalog.path(id, &record);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(Vec::new())),
            opened => opened.at(&path)?,
        };
        let metadata = file.metadata().at(&path)?;
        let is_reliable = has_reliable_stamp(&file, &metadata);
        if record.kind == FileKind::Pack && self.catalog.lacks_base(id)? {
            return Ok(Some(Vec::new()));
        }
        let pieces = self.catalog.damaged_pieces(id, &file, record, control)?;
        if pieces.is_empty() && is_reliable {
            self.record_verified(id, Stamp::of(&metadata));
        }
        Ok((!pieces.is_empty()).then_some(pieces))
    }

    /// Removes a damaged or missing file. Its dependents survive if the ranges that they need are intact.
    fn remove_damaged(
        &self,
        id: BlobId,
        record: FileRecord,
        pieces: Vec<u64>,
    ) -> Result<Option<Damage>, StoreError> {
        if record.kind == FileKind::Loose || self.catalog.index.file(&id)? != Some(record) {
            return self.quarantine(id, record, pieces);
        }
        let detached = self.repacker.detach(&[id].into())?;
        if let Some(error) = detached.temporary_error {
            // A later attempt can still save the dependents. Until then, each read verifies the file.
            self.catalog.files.close(&id);
            let _guard = self.change_lock.acquire()?;
            return self.catalog.index.clear_verified(&id).and(Err(error));
        }
        let Some(mut damage) = self.quarantine(id, record, pieces)? else { return Ok(None) };
        drop(detached);
        for dependent in self.catalog.index.dependencies()?.dependents(&id) {
            if let Some(record) = self.catalog.index.file(&dependent)?
                && let Some(lost) = self.remove_damaged(dependent, record, Vec::new())?
            {
                damage.contents += lost.contents;
                damage.pinned |= lost.pinned;
            }
        }
        Ok(Some(damage))
    }

    /// Quarantines a damaged file, and removes it or a missing one from the index.
    fn quarantine(
        &self,
        id: BlobId,
        record: FileRecord,
        pieces: Vec<u64>,
    ) -> Result<Option<Damage>, StoreError> {
        // On a failed disk, skip the quarantine. Taking the lock removes all its files from the index.
        if self.catalog.volume(&record).check_health().is_err() {
            return self.change_lock.acquire().map(|_| None);
        }
        let _guard = self.change_lock.acquire()?;
        // It may have been removed meanwhile.
        if self.catalog.index.file(&id)? != Some(record) {
            return Ok(None);
        }
        tracing::error!(blob = %id, ?pieces, "a stored file is damaged or missing; moving it to quarantine");
        let contents =
            if record.kind == FileKind::Pack { self.catalog.index.contents(&id)? } else { Vec::new() };
        let removed_files = [IndexEntry { id, record, contents }];
        // Move the file first, or an index rebuild would accept it again.
        let existed = self.catalog.quarantine(&id, &record)?;
        let removed = self.catalog.index.remove(&removed_files);
        // A command that has seen the file in the index tells damage from deletion by a rise of this count.
        self.shared.counts.quarantined.fetch_add(existed.into(), Relaxed);
        removed.inspect_err(|_| self.catalog.mark_stale())?;
        let space = &self.catalog.volume(&record).space;
        space.used_bytes.fetch_sub(record.stored_bytes, Relaxed);
        let pinned = self.pins.protects(&id);
        if pinned {
            space.pinned_bytes.fetch_sub(record.stored_bytes, Relaxed);
            self.incomplete.record_lost([id].into());
            self.pins.handle_lost(&[id].into());
        }
        // The rename must survive a power loss.
        self.shared.volumes.flush_removal(self.catalog.volume(&record), &self.catalog.path(&id, &record))?;
        let contents = removed_files[0].contents.len() as u64;
        Ok(Some(Damage { blob: id, pieces, contents, pinned }))
    }

    /// Rebuilds an outboard in the background, unless another rebuild is running. Requests for it fail
    /// meanwhile. A damaged blob is quarantined, so that it is not hashed for each request.
    pub fn start_outboard_rebuild(self: &Arc<Self>, id: &BlobId, located: &BlobLocation) {
        if self.rebuilding_outboard.swap(true, Relaxed) {
            return;
        }
        let verifier = self.clone();
        let id = *id;
        let located = *located;
        let rebuild = move || {
            let rebuilt = match verifier.catalog.outboard(&id) {
                Err(StoreError::Damaged(_)) if located.file == id => verifier.scrub_with_bases(&located),
                result => result.map(drop),
            };
            if let Err(error) = rebuilt {
                tracing::warn!(blob = %id, %error, "cannot rebuild an outboard");
            }
            verifier.rebuilding_outboard.store(false, Relaxed);
        };
        if let Err(error) = std::thread::Builder::new().name("velo-outboard".into()).spawn(rebuild) {
            tracing::warn!(blob = %id, %error, "cannot start a thread to rebuild an outboard");
            self.rebuilding_outboard.store(false, Relaxed);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use velo_object::{ObjectId, ObjectKind, TreeBuilder};

    use super::*;
    use crate::{Store, StoreOptions};

    /// Returns a store in which `content` is damaged, although its file has the verified stamp.
    fn silently_damaged(content: &[u8]) -> (tempfile::TempDir, Store) {
        let dir = tempfile::tempdir().expect("a directory");
        let (store, _) = Store::open(StoreOptions::new(dir.path())).expect("opens");
        let id = BlobId::of(content);
        store.ingest_expected(&mut &*content, id).expect("free space");
        let path = store.0.shared.volumes.home().dir.file(&id, FileKind::Loose);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).expect("permitted");
        fs::write(&path, vec![1; content.len()]).expect("writable");
        assert!(store.0.verifier.record_verified(&id, Stamp::of(&fs::metadata(path).expect("exists"))));
        (dir, store)
    }

    #[test]
    fn saving_a_file_replaces_its_silently_damaged_spare_copy() {
        let (_dir, store) = silently_damaged(b"content");
        let id = BlobId::of(b"content");
        store.0.spares.set_spare(&id, true).expect("metadata");
        assert!(!store.ingest_expected(&mut &b"content"[..], id).expect("free space").known);
    }

    #[test]
    fn a_silently_damaged_base_fails_the_verification_of_its_chain() {
        let (_dir, store) = silently_damaged(b"base");
        let base = BlobId::of(b"base");
        let delta = BlobId::of(b"delta");
        let version = BlobId::of(b"image");
        store.ingest_expected(&mut &b"delta"[..], delta).expect("free space");
        store.pin_chain(base, &[(delta, version)], Some(crate::Owner::Pin)).expect("complete");
        let result = store.0.verifier.verify_chain(version, &mut HashSet::new(), &ScanControl::default());
        assert!(!result.expect("readable"));
        assert_eq!(store.incomplete_pins(), [blob_root(version)]);
    }

    #[test]
    fn a_put_replaces_a_silently_damaged_table() {
        let tree = TreeBuilder::new().finish(&[]).expect("a tree");
        let (_dir, store) = silently_damaged(tree.as_bytes());
        let root = ObjectId { kind: ObjectKind::Tree, blob: tree.id() };
        store.begin_put().expect("open").commit(root, Some(tree.as_bytes())).expect("free space");
        assert!(store.tree(&root.blob).is_ok());
    }
}
