//! Checks all copies of blobs, inside and outside the store: on request, or from the check queue.

use std::collections::{HashMap, HashSet};
use std::fs;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use velo_files::stamp::Stamp;
use velo_object::BlobId;

use crate::catalog::index::FileRecord;
use crate::catalog::{BlobLocation, Catalog};
use crate::change_lock::ChangeLock;
use crate::hashing::ScanControl;
use crate::in_place::InPlace;
use crate::references::References;
use crate::references::reference::{Reference, State};
use crate::shared::Shared;
use crate::verifier::{MAX_EAGER_BYTES, Verifier};
use crate::{StoreError, Verification};

/// Minimum size of a file for which progress is reported during hashing.
const MIN_PROGRESS_BYTES: u64 = 64 << 20;
const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const MAX_UNRELIABLE_STAMPS: usize = 1 << 16;

/// Dispatches stored files to the [`Verifier`] and references to [`InPlace`].
#[derive(Debug)]
pub(crate) struct Checker {
    /// Stamps of verified files that are too unreliable for the index, because a write might not change them.
    /// Caching them here avoids hashing the file for every peer request.
    unreliable_stamps: Mutex<HashMap<BlobId, Stamp>>,
    shared: Arc<Shared>,
    references: Arc<References>,
    catalog: Arc<Catalog>,
    change_lock: Arc<ChangeLock>,
    verifier: Arc<Verifier>,
    in_place: Arc<InPlace>,
}

impl Checker {
    pub fn new(
        shared: &Arc<Shared>,
        references: &Arc<References>,
        catalog: &Arc<Catalog>,
        change_lock: &Arc<ChangeLock>,
        verifier: &Arc<Verifier>,
        in_place: &Arc<InPlace>,
    ) -> Arc<Self> {
        Arc::new(Self {
            unreliable_stamps: Mutex::default(),
            shared: shared.clone(),
            references: references.clone(),
            catalog: catalog.clone(),
            change_lock: change_lock.clone(),
            verifier: verifier.clone(),
            in_place: in_place.clone(),
        })
    }

    /// Implements [`crate::Store::recheck_if_modified`].
    pub fn recheck_if_modified(&self, id: &BlobId) -> Result<(), StoreError> {
        if let Some(BlobLocation { file, record, .. }) = self.catalog.locate(id)? {
            let mut is_plausible = self.is_plausible(&file)?;
            for base in self.catalog.ancestors(&file, &record)? {
                is_plausible &= self.is_plausible(&base)?;
            }
            if is_plausible || self.verifier.verified_record(&file)?.is_some() {
                return Ok(());
            }
        }
        for reference in self.references.locations(id) {
            if self.references.find_usable(id).is_some() {
                break;
            }
            self.in_place.recheck(&reference);
        }
        Ok(())
    }

    /// Whether the index has a blob whose file, or a base of that file, is missing or has another length.
    pub fn lacks_file(&self, id: &BlobId) -> Result<bool, StoreError> {
        let probe = || -> Result<bool, StoreError> {
            let Some(BlobLocation { file, record, .. }) = self.catalog.locate(id)? else { return Ok(false) };
            for file in self.catalog.ancestors(&file, &record)?.into_iter().chain([file]) {
                let Some(record) = self.catalog.index.file(&file)? else { return Ok(true) };
                let has_length =
                    |stamp: Stamp| self.catalog.has_plausible_length(&file, &record, stamp.size_bytes);
                if !self.stamp(&file, &record).is_some_and(has_length) {
                    return Ok(true);
                }
            }
            Ok(false)
        };
        // The store itself may have moved the file meanwhile.
        Ok(probe()? && self.change_lock.acquire().and_then(|_guard| probe())?)
    }

    /// Whether a stored file exists and appears unmodified.
    fn is_plausible(&self, id: &BlobId) -> Result<bool, StoreError> {
        let Some(record) = self.catalog.index.file(id)? else { return Ok(false) };
        let verified = self.catalog.index.verified_stamp(id)?;
        Ok(self.stamp(id, &record).is_some_and(|stamp| {
            self.catalog.has_plausible_length(id, &record, stamp.size_bytes)
                && verified.is_none_or(|verified| verified.has_content_of(&stamp))
        }))
    }

    /// Checks the stamp of a stored file before it is offered to a peer. Triggers verification if it changed.
    ///
    /// Peers verify each piece, so verification normally runs in the background. A small file is verified
    /// first if it was modified, or if a file outside the store could serve the blob instead. A missing or
    /// resized file needs no hashing.
    pub fn check_for_peer(&self, id: &BlobId) -> Result<(), StoreError> {
        let Some(BlobLocation { file, record, .. }) = self.catalog.locate(id)? else { return Ok(()) };
        for base in self.catalog.ancestors(&file, &record)? {
            match self.catalog.index.file(&base)? {
                Some(record) => self.check_file_for_peer(&base, base, record)?,
                None => return self.verify_stored(&file),
            }
        }
        self.check_file_for_peer(id, file, record)
    }

    fn check_file_for_peer(&self, id: &BlobId, file: BlobId, record: FileRecord) -> Result<(), StoreError> {
        let has_length = |stamp: &Stamp| self.catalog.has_plausible_length(&file, &record, stamp.size_bytes);
        let Some(stamp) = self.stamp(&file, &record).filter(has_length) else {
            return self.verify_stored(&file);
        };
        let verified = self.catalog.index.verified_stamp(&file)?;
        if verified == Some(stamp) || self.unreliable_stamps.lock().get(&file) == Some(&stamp) {
            return Ok(());
        }
        let is_urgent = verified.is_some_and(|verified| !verified.has_content_of(&stamp))
            || self.references.is_available(id);
        if is_urgent && record.size_bytes <= MAX_EAGER_BYTES {
            return self.verify_stored(&file);
        }
        // After a crash no file has a recorded stamp, and hashing them all would slow the transfers. Such a
        // file is checked only if mtime equals ctime, which indicates a write after the commit: the commit's
        // rename updates only the ctime.
        if is_urgent || verified.is_some() || stamp.modified == stamp.changed {
            self.shared.checks.push(file);
        }
        Ok(())
    }

    fn stamp(&self, id: &BlobId, record: &FileRecord) -> Option<Stamp> {
        fs::metadata(self.catalog.path(id, record)).ok().map(|metadata| Stamp::of(&metadata))
    }

    /// Hashes a stored file unless it has its verified stamp, and quarantines it if it is damaged.
    fn verify_stored(&self, id: &BlobId) -> Result<(), StoreError> {
        let stamp_before = self.catalog.index.file(id)?.and_then(|record| self.stamp(id, &record));
        if self.verifier.verified_record(id)?.is_some()
            && let Some(stamp) = stamp_before
            && self.catalog.index.verified_stamp(id)? != stamp_before
        {
            let mut stamps = self.unreliable_stamps.lock();
            if stamps.len() == MAX_UNRELIABLE_STAMPS {
                stamps.clear();
            }
            stamps.insert(*id, stamp);
        }
        Ok(())
    }

    /// Implements [`crate::Store::verify_only`].
    pub fn verify_only(
        &self,
        blobs: Option<&[BlobId]>,
        mut progress: impl FnMut(&Verification) -> ControlFlow<()>,
    ) -> Result<Verification, StoreError> {
        self.change_lock.ensure_open()?;
        let files = self
            .catalog
            .index
            .files(None, usize::MAX)?
            .into_iter()
            .map(|(id, record)| CheckTarget::Stored(id, record));
        let referenced = self
            .references
            .all()
            .into_iter()
            .filter(|location| !matches!(self.references.probe(location), State::Absent | State::Changed))
            .map(CheckTarget::Referenced);
        let files: Vec<CheckTarget> = files.chain(referenced).collect();
        let containing_file =
            |id: &BlobId| self.catalog.locate(id).map(|located| located.map_or(*id, |located| located.file));
        let mut wanted: HashSet<BlobId> =
            blobs.into_iter().flatten().map(containing_file).collect::<Result<_, _>>()?;
        wanted.extend(self.catalog.index.dependencies()?.ancestors(wanted.iter().copied()));
        let files: Vec<_> =
            files.into_iter().filter(|file| blobs.is_none() || wanted.contains(&file.id())).collect();
        let total_bytes = files.iter().map(CheckTarget::size_bytes).sum();
        let mut state = Verification { total_bytes, ..Verification::default() };
        for file in files {
            let control = ScanControl::default();
            let start_bytes = state.bytes;
            let scrub = || match &file {
                CheckTarget::Stored(id, record) => self.verifier.scrub(*id, *record, &control),
                CheckTarget::Referenced(reference) => self.in_place.scrub_reference(reference, &control),
            };
            let scrubbed = if file.size_bytes() < MIN_PROGRESS_BYTES {
                scrub()
            } else {
                run_with_progress(scrub, || {
                    state.bytes = start_bytes + control.bytes.load(Relaxed);
                    if !control.stopped.load(Relaxed) && progress(&state).is_break() {
                        control.stopped.store(true, Relaxed);
                    }
                })
            };
            let stopped = control.stopped.load(Relaxed);
            match scrubbed {
                Ok(Some(damage)) => state.damaged.push(damage),
                Err(error) if !stopped => return Err(error),
                _ => {}
            }
            if stopped {
                break;
            }
            state.blobs += 1;
            state.bytes = start_bytes + file.size_bytes();
            if progress(&state).is_break() {
                break;
            }
        }
        Ok(state)
    }

    /// Processes the check queue until the maintenance ends.
    pub fn run_checks(&self, on_available: &dyn Fn(BlobId, u64)) {
        while let Some(id) = self.shared.checks.pop() {
            match self.verify_stored(&id) {
                Ok(()) | Err(StoreError::Closed) => {}
                Err(error) => tracing::warn!(blob = %id, %error, "cannot verify a stored file"),
            }
            let locations = self.references.locations(&id);
            locations
                .iter()
                .filter(|location| location.is_check_due())
                .for_each(|location| self.in_place.recheck(location));
            self.shared.checks.finish(&id);
            if let Some(reference) = self.references.find_usable(&id) {
                self.shared.notifier.notify();
                on_available(id, reference.size_bytes());
            }
        }
    }
}

/// A complete blob or pack whose bytes are checked.
enum CheckTarget {
    Stored(BlobId, FileRecord),
    /// A file outside the store.
    Referenced(Arc<Reference>),
}

impl CheckTarget {
    fn id(&self) -> BlobId {
        match self {
            Self::Stored(id, _) => *id,
            Self::Referenced(reference) => reference.id,
        }
    }

    fn size_bytes(&self) -> u64 {
        match self {
            Self::Stored(_, record) => record.size_bytes,
            Self::Referenced(reference) => reference.size_bytes(),
        }
    }
}

/// Runs `job` on another thread. Calls `report` before it starts, and periodically until it ends.
fn run_with_progress<T: Send>(job: impl FnOnce() -> T + Send, mut report: impl FnMut()) -> T {
    report();
    std::thread::scope(|scope| {
        let caller = std::thread::current();
        let worker = scope.spawn(move || {
            let result = job();
            caller.unpark();
            result
        });
        while !worker.is_finished() {
            std::thread::park_timeout(PROGRESS_INTERVAL);
            report();
        }
        worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
