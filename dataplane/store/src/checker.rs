//! Hashes whole files again, whatever their stamps say, and quarantines the damaged ones.

use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::ops::ControlFlow;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use rustix::io::Errno;
use velo_object::{BlobId, Outboard, Pieces, chaining_value, hole_chaining_value};

use crate::dir::FileKind;
use crate::error::At;
use crate::index::{FileRecord, Indexed};
use crate::integrity::has_reliable_stamp;
use crate::query::holes;
use crate::reference::{Reference, State};
use crate::scrub::Pacer;
use crate::store::{Inner, Store, lock};
use crate::volume::HOME;
use crate::{Damage, StoreError, Verification};
use velo_files::cores::on_all_cores;
use velo_files::stamp::Stamp;

/// Minimum size of a file for which progress is reported during hashing.
const WATCHED_BYTES: u64 = 64 << 20;
const TELL_EVERY: Duration = Duration::from_millis(100);

/// Progress, cancellation and rate limit for the hashing of one file.
#[derive(Debug, Default)]
pub(crate) struct Watch {
    bytes: AtomicU64,
    stopped: AtomicBool,
    /// Set for the background scrub, which uses one thread.
    pacer: Option<Pacer>,
}

impl Watch {
    pub fn paced(pacer: Pacer) -> Self {
        Self { pacer: Some(pacer), ..Self::default() }
    }
}

impl Store {
    /// Hashes all complete blobs and packs. A damaged file moves to `quarantine/`, so that its blobs can be
    /// fetched again. Files outside the store are checked too, but never moved. Files that are added or
    /// removed meanwhile are skipped.
    ///
    /// `progress` is called after each file and periodically during a large one. It can cancel the run.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`], [`StoreError::Io`].
    pub fn verify(
        &self,
        progress: impl FnMut(&Verification) -> ControlFlow<()>,
    ) -> Result<Verification, StoreError> {
        self.verify_only(None, progress)
    }

    /// Like [`Store::verify`], but if `blobs` are given, only the files that hold them are hashed.
    ///
    /// # Errors
    /// Those of [`Store::verify`].
    pub fn verify_only(
        &self,
        blobs: Option<&[BlobId]>,
        mut progress: impl FnMut(&Verification) -> ControlFlow<()>,
    ) -> Result<Verification, StoreError> {
        let inner = &self.0;
        inner.writable()?;
        let files =
            inner.index.files(None, usize::MAX)?.into_iter().map(|(id, record)| Scrubbed::Stored(id, record));
        let referred = inner
            .references
            .all()
            .into_iter()
            .filter(|one| !matches!(inner.references.probe(one), State::Absent | State::Changed))
            .map(Scrubbed::Referred);
        let files: Vec<Scrubbed> = files.chain(referred).collect();
        let holder = |id: &BlobId| inner.locate(id).map(|found| found.map_or(*id, |found| found.file));
        let wanted: HashSet<BlobId> = blobs.into_iter().flatten().map(holder).collect::<Result<_, _>>()?;
        let files: Vec<_> =
            files.into_iter().filter(|file| blobs.is_none() || wanted.contains(&file.id())).collect();
        let total_bytes = files.iter().map(Scrubbed::size_bytes).sum();
        let mut state = Verification { total_bytes, ..Verification::default() };
        for file in files {
            let watch = Watch::default();
            let before = state.bytes;
            let scrub = || match &file {
                Scrubbed::Stored(id, record) => inner.scrub(*id, *record, &watch),
                Scrubbed::Referred(reference) => inner.scrub_reference(reference, &watch),
            };
            let scrubbed = if file.size_bytes() < WATCHED_BYTES {
                scrub()
            } else {
                watched(scrub, || {
                    state.bytes = before + watch.bytes.load(Relaxed);
                    if !watch.stopped.load(Relaxed) && progress(&state).is_break() {
                        watch.stopped.store(true, Relaxed);
                    }
                })
            };
            let stopped = watch.stopped.load(Relaxed);
            match scrubbed {
                Ok(Some(damage)) => state.damaged.push(damage),
                Err(error) if !stopped => return Err(error),
                _ => {}
            }
            if stopped {
                break;
            }
            state.blobs += 1;
            state.bytes = before + file.size_bytes();
            if progress(&state).is_break() {
                break;
            }
        }
        Ok(state)
    }
}

/// A complete blob or pack whose bytes are checked.
enum Scrubbed {
    Stored(BlobId, FileRecord),
    /// A file outside the store.
    Referred(Arc<Reference>),
}

impl Scrubbed {
    fn id(&self) -> BlobId {
        match self {
            Self::Stored(id, _) => *id,
            Self::Referred(reference) => reference.id,
        }
    }

    fn size_bytes(&self) -> u64 {
        match self {
            Self::Stored(_, record) => record.size_bytes,
            Self::Referred(reference) => reference.size_bytes(),
        }
    }
}

/// Runs `job` on another thread. Calls `meanwhile` before it starts, and periodically until it ends.
fn watched<T: Send>(job: impl FnOnce() -> T + Send, mut meanwhile: impl FnMut()) -> T {
    meanwhile();
    std::thread::scope(|scope| {
        let watcher = std::thread::current();
        let working = scope.spawn(move || {
            let result = job();
            watcher.unpark();
            result
        });
        while !working.is_finished() {
            std::thread::park_timeout(TELL_EVERY);
            meanwhile();
        }
        working.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}

impl Inner {
    /// Hashes a stored file. If it is damaged, quarantines it and returns the damage.
    pub fn scrub(&self, id: BlobId, record: FileRecord, watch: &Watch) -> Result<Option<Damage>, StoreError> {
        match self.find_damage(&id, record, watch) {
            Ok(None) => Ok(None),
            Ok(Some(pieces)) => self.remove_damaged(id, record, pieces.into_iter().flatten().collect()),
            Err(_) if self.volume(&record).check().is_err() => self.change().map(|_| None),
            Err(error) => Err(error),
        }
    }

    /// Hashes a file outside the store again. A damaged one is no longer used, and stays where it is.
    pub fn scrub_reference(
        &self,
        reference: &Arc<Reference>,
        watch: &Watch,
    ) -> Result<Option<Damage>, StoreError> {
        if self.references.probe(reference) != State::Same {
            self.recheck(reference);
            return Ok(None);
        }
        let file = match reference.open() {
            Err(StoreError::NotFound(_)) => return Ok(None),
            opened => opened?,
        };
        let (id, size_bytes) = (reference.id, reference.size_bytes());
        let record = FileRecord { kind: FileKind::Loose, volume: HOME, size_bytes, stored_bytes: 0, used: 0 };
        let pieces = self.damaged_pieces(&id, &file, record, self.references.outboard(reference), watch)?;
        // A file that its owner changed meanwhile does not count as damaged.
        if pieces.is_empty() || reference.state() != State::Same {
            return Ok(None);
        }
        tracing::error!(blob = %id, path = %reference.path().display(), "a file outside the store is damaged");
        self.references.remove(reference);
        let pinned = lock(&self.pins).protects(&id);
        Ok(Some(Damage { blob: id, pieces: pieces.into_iter().flatten().collect(), contents: 0, pinned }))
    }

    /// Quarantines a damaged file, and removes it or a missing one from the index.
    pub fn remove_damaged(
        &self,
        id: BlobId,
        record: FileRecord,
        pieces: Vec<u64>,
    ) -> Result<Option<Damage>, StoreError> {
        // The files of a failed disk leave the store together, and stay where they are.
        if self.volume(&record).check().is_err() {
            return self.change().map(|_| None);
        }
        let _changing = self.change()?;
        // It may have been removed meanwhile.
        if self.index.file(&id)? != Some(record) {
            return Ok(None);
        }
        tracing::error!(blob = %id, ?pieces, "a stored file is damaged or missing; moving it to quarantine");
        let contents = if record.kind == FileKind::Pack { self.index.contents(&id)? } else { Vec::new() };
        let gone = [Indexed { id, record, contents }];
        // Move the file first, or an index rebuild would accept it again.
        self.quarantine(&id, &record)?;
        self.index.remove(&gone).inspect_err(|_| self.differs())?;
        let space = &self.volume(&record).space;
        space.used_bytes.fetch_sub(record.stored_bytes, Relaxed);
        let pinned = lock(&self.pins).protects(&id);
        if pinned {
            space.pinned_bytes.fetch_sub(record.stored_bytes, Relaxed);
            self.note_lost([id].into());
            self.pinned_lost(&[id].into());
        }
        // The rename must survive a power loss.
        let folder = self.path(&id, &record).parent().map(Into::into);
        self.flush_folders(self.volume(&record), folder.into_iter().collect())?;
        let contents = gone[0].contents.len() as u64;
        Ok(Some(Damage { blob: id, pieces, contents, pinned }))
    }

    /// Returns the result of [`Hasher::damaged_pieces`] for a damaged file, an empty list for a missing one,
    /// and `None` for an intact one.
    fn find_damage(
        &self,
        id: &BlobId,
        record: FileRecord,
        watch: &Watch,
    ) -> Result<Option<Vec<Option<u64>>>, StoreError> {
        let path = self.path(id, &record);
        let file = match File::open(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Some(Vec::new())),
            opened => opened.at(&path)?,
        };
        let metadata = file.metadata().at(&path)?;
        let is_reliable = has_reliable_stamp(&file, &metadata);
        let pieces = self.damaged_pieces(id, &file, record, self.outboard_beside(id, record), watch)?;
        if pieces.is_empty() && is_reliable {
            self.record_verified(id, Stamp::of(&metadata));
        }
        Ok((!pieces.is_empty()).then_some(pieces))
    }

    /// Reads the outboard of a stored file. Returns `None` if it is missing or invalid.
    pub fn outboard_beside(&self, id: &BlobId, record: FileRecord) -> Option<Outboard> {
        let stored = std::fs::read(self.outboard_path(id, &record)).ok()?;
        Outboard::decode(*id, &stored).ok().filter(|outboard| outboard.size_bytes() == record.size_bytes)
    }

    /// Returns the indexes of the damaged pieces, or a single `None` if the damage cannot be located. Moves
    /// the file position.
    pub fn damaged_pieces(
        &self,
        id: &BlobId,
        file: &File,
        record: FileRecord,
        outboard: Option<Outboard>,
        watch: &Watch,
    ) -> Result<Vec<Option<u64>>, StoreError> {
        let size_bytes = record.size_bytes;
        if file.metadata().at(id.to_string())?.len() != size_bytes {
            return Ok(vec![None]);
        }
        let pieces = Pieces::new(size_bytes);
        let holes = holes(file, size_bytes).at(id.to_string())?;
        let hash = |buffer: &mut [u8], index: u64| -> Result<Option<[u8; 32]>, StoreError> {
            if watch.stopped.load(Relaxed) {
                return Err(StoreError::Ended(*id));
            }
            if let Some(pacer) = &watch.pacer {
                // An evicted file takes disk space for as long as it is open.
                let is_deleted = file.metadata().is_ok_and(|found| found.nlink() == 0);
                if is_deleted || !pacer.admit(if holes.contains(index) { 0 } else { pieces.len(index) }) {
                    return Err(StoreError::Ended(*id));
                }
                self.shared.counts.scrub_bytes.fetch_add(pieces.len(index), Relaxed);
            }
            watch.bytes.fetch_add(pieces.len(index), Relaxed);
            if pieces.count() > 1 && holes.contains(index) {
                return Ok(Some(hole_chaining_value(index, pieces.len(index))));
            }
            let range = pieces.range(index);
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            match read_twice(file, bytes, range.start) {
                Err(error) if is_damage(&error) => return Ok(None),
                result => result.at(id.to_string())?,
            }
            Ok(Some(if pieces.count() == 1 {
                *BlobId::of(bytes).as_bytes()
            } else {
                chaining_value(index, bytes)
            }))
        };
        let threads = if watch.pacer.is_some() { 1 } else { self.threads };
        let mut values = on_all_cores(pieces.count(), threads, &self.buffers, &hash)?;
        values.sort_by_key(|(index, _)| *index);
        if pieces.count() == 1 {
            let good = values.first().is_some_and(|(_, value)| value.as_ref() == Some(id.as_bytes()));
            return Ok(if good { Vec::new() } else { vec![Some(0)] });
        }
        let unreadable: Vec<Option<u64>> =
            values.iter().filter(|(_, value)| value.is_none()).map(|(index, _)| Some(*index)).collect();
        match outboard {
            Some(outboard) => Ok(values
                .iter()
                .filter(|(index, value)| value.as_ref() != Some(&outboard.values()[*index as usize]))
                .map(|(index, _)| Some(*index))
                .collect()),
            _ if !unreadable.is_empty() => Ok(unreadable),
            // Without an outboard, only the root hash can be checked.
            _ => {
                let found = values.into_iter().filter_map(|(_, value)| value).collect();
                let sound = Outboard::from_values(*id, size_bytes, found).is_ok();
                Ok(if sound { Vec::new() } else { vec![None] })
            }
        }
    }
}

/// Reads with one retry, so that a transient error does not count as damage.
pub(crate) fn read_twice(file: &File, bytes: &mut [u8], offset_bytes: u64) -> io::Result<()> {
    file.read_exact_at(bytes, offset_bytes).or_else(|_| file.read_exact_at(bytes, offset_bytes))
}

/// Whether a read error means that the file is damaged.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::UnexpectedEof || error.raw_os_error() == Some(Errno::IO.raw_os_error())
}
