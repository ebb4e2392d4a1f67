//! Content that stays where it is: how files of other owners become references, and how a reference becomes a copy in the store.

use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{FileExt as _, MetadataExt as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use velo_files::PieceWriter;
use velo_files::cores::on_all_cores;
use velo_files::stamp::{Stamp, can_tell, is_written_to, settle};
use velo_object::{BlobId, Expected, ObjectId, Outboard, PIECE_BYTES, Pieces, Verified};

use crate::copy::hash;
use crate::error::At;
use crate::ingest::{read_whole_file, size_of, source_error};
use crate::query::holes;
use crate::reference::{Reference, State, open_same};
use crate::store::{Inner, Store, lock};
use crate::verify::Watch;
use crate::volume::Volume;
use crate::{BlobFile, Durability, Hold, StoreError};

/// Interval at which free memory is returned to the system.
const TIDY_EVERY: Duration = Duration::from_secs(20);

type Step<'a> = dyn Fn(u64) -> bool + Sync + 'a;

/// A caller's file that may become this node's only copy of a blob.
#[derive(Debug)]
pub struct Offered {
    /// The file, under its final name.
    pub file: File,
    /// The blob in the file.
    pub blob: BlobId,
    /// The modification time that the caller set after the transfer, in ns since 1970, or 0 if it set none.
    pub mtime_ns: u64,
}

/// A reference that has not been committed yet.
#[derive(Debug)]
pub(crate) struct New {
    pub reference: Arc<Reference>,
    pub outboard: Option<Arc<[u8]>>,
    /// The same location with its old stamp.
    pub replaces: Option<Arc<Reference>>,
}

impl New {
    pub fn id(&self) -> BlobId {
        self.reference.id
    }

    pub fn size_bytes(&self) -> u64 {
        self.reference.size_bytes()
    }
}

impl Store {
    /// Keeps blobs in a caller's files, and returns those that are now in place. This requires that the file
    /// system records every change, and that this process can open the file by its path. Otherwise the blob
    /// is copied into the store, as are blobs of one piece and pinned blobs without another location.
    ///
    /// # Errors
    /// [`StoreError::Mismatch`] if a file has other content, [`StoreError::SourceChanged`],
    /// [`StoreError::Full`], [`StoreError::Lost`], [`StoreError::Io`]. Some of the other files may have been
    /// kept.
    pub fn refer(&self, files: Vec<Offered>) -> Result<Vec<BlobId>, StoreError> {
        let inner = &self.0;
        inner.writable()?;
        let (mut new, mut in_place) = (Vec::new(), Vec::new());
        for Offered { file, blob, mtime_ns } in files {
            if inner.is_location(&blob, &file) {
                in_place.push(blob);
                continue;
            }
            let stored = inner.sound_file(&blob)?.is_some();
            let is_referred = inner.references.find(&blob).is_some();
            if stored && inner.references.held(&blob).is_none() {
                continue;
            }
            // A small file costs more to track than to copy.
            let copied =
                (!is_referred && lock(&inner.pins).protects(&blob)) || size_of(&file)? <= PIECE_BYTES;
            let refers = if copied { None } else { inner.referring(&file, &blob, mtime_ns)? };
            match refers {
                Some(one) => new.push(one),
                None if stored || is_referred => {}
                None => inner.copy_in(&file, blob)?,
            }
        }
        in_place.extend(new.iter().map(New::id));
        inner.write_down(new)?;
        Ok(in_place)
    }

    /// Returns the blobs that this node keeps in exactly these files. A file is read only if its timestamps
    /// do not prove that it is unchanged.
    pub fn referred(&self, files: &[Offered]) -> Vec<BlobId> {
        files.iter().filter(|one| self.0.is_location(&one.blob, &one.file)).map(|one| one.blob).collect()
    }

    /// Whether a blob was just received into a caller's file that is not registered yet.
    pub fn is_received(&self, id: &BlobId) -> bool {
        self.0.references.held(id).is_some()
    }

    /// Copies a blob that was just received into a caller's file into the store. Returns false if there is no
    /// such file.
    ///
    /// # Errors
    /// [`StoreError::Full`], [`StoreError::Io`].
    pub fn keep_received(&self, id: &BlobId) -> Result<bool, StoreError> {
        self.0.references.held(id).map_or(Ok(false), |held| self.0.copy_referred(&held))
    }

    /// Closes received files that their callers will not register.
    pub fn let_go(&self, blobs: &[BlobId]) {
        self.0.references.let_go(blobs);
    }

    /// Whether [`Store::copy_to`] can write this blob.
    ///
    /// # Errors
    /// [`StoreError::Database`].
    pub fn can_copy(&self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.has(id)? || self.0.references.held(id).is_some())
    }

    /// Overwrites a caller's file with a complete blob, verifying each piece. `step` gets the length of each
    /// piece, and returns false to cancel.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], also if all copies are damaged; [`StoreError::Ended`] if `step` cancels;
    /// [`StoreError::Io`].
    pub fn copy_to(&self, id: &BlobId, sink: &File, step: &Step<'_>) -> Result<u64, StoreError> {
        let inner = &self.0;
        if let Some(located) = inner.locate(id)? {
            let copied = self.open_blob(id, false).and_then(|opened| {
                let BlobFile { file, offset_bytes, size_bytes, .. } = &opened;
                let (outboard, range) = (inner.outboard(id)?, *offset_bytes..offset_bytes + size_bytes);
                inner.copy_pieces(id, Source { file, range, outboard, trusts_holes: true }, sink, step)
            });
            match copied {
                Err(StoreError::Damaged(_)) => {
                    _ = inner.scrub(located.file, located.record, &Watch::default())?
                }
                copied => return copied,
            }
        }
        while let Some(reference) = inner.references.find(id).or_else(|| inner.references.held(id)) {
            let file = reference.open()?;
            let source = Source {
                file: &file,
                range: 0..reference.size_bytes(),
                outboard: inner.references.outboard(&reference),
                trusts_holes: reference.state() == State::Same,
            };
            match inner.copy_pieces(id, source, sink, step) {
                Err(StoreError::Damaged(_)) => inner.references.remove(&reference),
                copied => return copied,
            }
        }
        Err(StoreError::NotFound(*id))
    }
}

/// A blob in a file, to be copied.
struct Source<'a> {
    file: &'a File,
    range: std::ops::Range<u64>,
    outboard: Option<Outboard>,
    /// The stamp of the file is unchanged, so nobody has punched a hole.
    trusts_holes: bool,
}

impl Inner {
    /// Copies and verifies a blob on all cores, and returns its size. Holes stay holes.
    fn copy_pieces(
        &self,
        id: &BlobId,
        source: Source<'_>,
        sink: &File,
        step: &Step<'_>,
    ) -> Result<u64, StoreError> {
        let Source { file: from, range, outboard, trusts_holes } = source;
        let (offset_bytes, size_bytes) = (range.start, range.end - range.start);
        let (source, destination) = (id.to_string(), "the destination");
        let pieces = Pieces::new(size_bytes);
        let whole = offset_bytes == 0 && from.metadata().at(&source)?.len() == size_bytes;
        let holes =
            if whole && pieces.count() > 1 { Some(holes(from, size_bytes).at(&source)?) } else { None };
        sink.set_len(0).and_then(|()| sink.set_len(size_bytes)).at(destination)?;
        let writer = PieceWriter::new(sink, size_bytes);
        let copy = |buffer: &mut [u8], index: u64| -> Result<(), StoreError> {
            let range = pieces.range(index);
            if !step(range.end - range.start) {
                return Err(StoreError::Ended(*id));
            }
            let expected = outboard.as_ref().map_or(Expected::Whole(*id), |all| Expected::Piece(all, index));
            if holes.as_ref().is_some_and(|holes| holes.contains(index)) {
                if !trusts_holes
                    && Verified::<&[u8]>::check_hole(pieces.len(index) as usize, expected).is_err()
                {
                    return Err(StoreError::Damaged(*id));
                }
                return writer.hole(sink, range.start).at(destination);
            }
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            match from.read_exact_at(bytes, offset_bytes + range.start) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    return Err(StoreError::Damaged(*id));
                }
                read => read.at(&source)?,
            }
            if Verified::check(&*bytes, bytes.len(), expected).is_err() {
                return Err(StoreError::Damaged(*id));
            }
            writer.write(sink, bytes, range.start).at(destination)
        };
        on_all_cores(pieces.count(), self.threads, &self.buffers, &copy)?;
        // The caller may register the file as a location next.
        if size_bytes > PIECE_BYTES
            && let Ok(sink) = sink.try_clone()
        {
            self.references.hold(*id, Arc::new(sink), outboard.as_ref());
        }
        Ok(size_bytes)
    }

    /// Prepares a reference to a file with this blob, or returns `None` if the file is unsuitable. Hashes the
    /// file unless a transfer has verified it.
    pub fn referring(&self, file: &File, id: &BlobId, mtime_ns: u64) -> Result<Option<New>, StoreError> {
        let Some((path, file)) = self.place_of(file) else { return Ok(None) };
        let stamp = Stamp::of(&file.metadata().at(&path)?);
        if !settle(&stamp) {
            return Ok(None);
        }
        let outboard = match self.references.received(id, &stamp, mtime_ns) {
            Some(outboard) => outboard,
            None => {
                let Some((found, outboard)) = self.hash_in_place(&file, &stamp)? else { return Ok(None) };
                if found != *id {
                    return Err(StoreError::Mismatch { expected: *id, found });
                }
                outboard
            }
        };
        Ok(Some(New { reference: Arc::new(Reference::named(*id, stamp, path)), outboard, replaces: None }))
    }

    /// Like [`Self::prepare`], for a file with unknown content.
    pub fn referring_unknown(&self, file: &File) -> Result<Option<New>, StoreError> {
        let Some((path, file)) = self.place_of(file) else { return Ok(None) };
        let stamp = Stamp::of(&file.metadata().at(&path)?);
        if !settle(&stamp) {
            return Ok(None);
        }
        let Some((id, outboard)) = self.hash_in_place(&file, &stamp)? else { return Ok(None) };
        Ok(Some(New { reference: Arc::new(Reference::named(id, stamp, path)), outboard, replaces: None }))
    }

    /// Returns the id and outboard of a file, or `None` if it may be open for writing. Fails if the file no
    /// longer matches `stamp` afterwards.
    #[expect(clippy::type_complexity, reason = "used twice, above")]
    fn hash_in_place(
        &self,
        file: &File,
        stamp: &Stamp,
    ) -> Result<Option<(BlobId, Option<Arc<[u8]>>)>, StoreError> {
        if is_written_to(file) {
            return Ok(None);
        }
        let source = "the source";
        let hashed = hash(file, stamp.size_bytes, self.pass(self.threads));
        let after = Stamp::of(&file.metadata().at(source)?);
        let (before_bytes, after_bytes) = (stamp.size_bytes, after.size_bytes);
        let changed = || StoreError::SourceChanged { before_bytes, after_bytes };
        // After a new hard link the file differs from its stamp, and is checked again later.
        if !after.has_content_of(stamp) {
            return Err(changed());
        }
        let hashed = hashed.map_err(|error| source_error(error).unwrap_or_else(changed))?;
        Ok(Some((hashed.id, hashed.outboard.map(|outboard| outboard.encode().into()))))
    }

    /// Finds the path of an open file and reopens it by that path. Returns `None` if the path is unreachable
    /// or inside the store, or if changes could go unnoticed.
    fn place_of(&self, file: &File) -> Option<(PathBuf, File)> {
        let found = file.metadata().ok()?;
        if !found.is_file() || !can_tell(file) {
            return None;
        }
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
        let is_above =
            |volume: &Arc<Volume>| fs::canonicalize(volume.dir.root()).is_ok_and(|own| path.starts_with(own));
        if !path.is_absolute() || self.shared.volumes.working().any(is_above) {
            return None;
        }
        // The caller may be in another mount namespace, where the path names another file.
        let opened = open_same(&path, &Stamp::of(&found)).ok()??;
        (opened.metadata().ok()?.dev() == found.dev()).then_some((path, opened))
    }

    /// Makes references durable, then visible. Returns those with a new path.
    pub fn write_down(&self, new: Vec<New>) -> Result<Vec<Arc<Reference>>, StoreError> {
        let mut added = Vec::new();
        if new.is_empty() {
            return Ok(added);
        }
        self.writable()?;
        let flush = self.durability == Durability::Fsync;
        let prepare = |_: &mut [u8], index: u64| {
            let New { reference, outboard, .. } = &new[index as usize];
            let file = reference.open()?;
            if flush {
                file.sync_all()
                    .map_err(|error| StoreError::Lost { path: reference.path().to_owned(), error })?;
            }
            self.references.prepare(reference, outboard.as_deref(), flush)
        };
        let prepared = on_all_cores(new.len() as u64, 8, &self.buffers, &prepare)?;
        let written = self.change().and_then(|_changing| {
            for (index, mut prepared) in prepared {
                let New { reference, replaces, .. } = &new[index as usize];
                if self.references.add(reference, replaces.as_deref(), &mut prepared)? {
                    added.push(reference.clone());
                }
            }
            self.flush_folders(self.shared.volumes.home(), vec![self.references.folder().to_owned()])
        });
        written.inspect_err(|_| added.iter().for_each(|reference| self.references.remove(reference)))?;
        self.shared.counts.committed.fetch_add(new.len() as u64, Relaxed);
        self.shared.arrivals.announce();
        Ok(added)
    }

    /// Copies a caller's file into the store, if it hashes to `id`.
    fn copy_in(&self, file: &File, id: BlobId) -> Result<(), StoreError> {
        let spooled = read_whole_file(self, file)?;
        if spooled.hashed.id != id {
            return Err(StoreError::Mismatch { expected: id, found: spooled.hashed.id });
        }
        self.keep_spooled(spooled).map(drop)
    }

    /// Copies a referenced blob into the store. Returns false if it is neither stored nor referenced.
    pub fn bring_in(&self, id: &BlobId) -> Result<bool, StoreError> {
        if self.index.file(id)?.is_some() {
            return Ok(true);
        }
        self.references.find(id).map_or(Ok(false), |reference| self.copy_referred(&reference))
    }

    /// Copies the blob of this reference into the store. Returns false if no location has it.
    pub fn copy_referred(&self, reference: &Reference) -> Result<bool, StoreError> {
        let (id, alone) = (&reference.id, lock(&self.bringing));
        // A copy that readers use is completed and not replaced.
        self.copy_range(id, 0..u64::MAX, None)?;
        if self.index.file(id)?.is_some() {
            return Ok(true);
        }
        tracing::info!(blob = %id, path = %reference.path().display(), "the store gets a copy of this file");
        match reference.open().and_then(|file| self.copy_in(&file, *id)) {
            Ok(()) => {
                // This copy was requested, so a file that was just received must not replace it.
                self.references.let_go(&[*id]);
                Ok(true)
            }
            Err(StoreError::NotFound(_)) => Ok(false),
            Err(StoreError::Mismatch { .. } | StoreError::SourceChanged { .. }) => {
                self.references.remove(reference);
                drop(alone);
                self.bring_in(id)
            }
            Err(error) => Err(error),
        }
    }

    /// Makes permanent copies of the referenced blobs of a root, and adds all its files to `hold`.
    pub fn bring_in_all(&self, root: ObjectId, hold: &mut Hold) -> Result<(), StoreError> {
        for id in self.files_of(root)? {
            hold.add(id);
            if self.index.file(&id)?.is_none() {
                self.bring_in(&id)?;
            }
            // Do this after the copy, during which a reader may have marked the blob as spare.
            self.set_spare(&id, false)?;
        }
        Ok(())
    }

    /// Returns idle buffers and free heap memory to the system.
    pub fn tidy(&self) {
        let mut tidied = lock(&self.tidied);
        if self.buffers.tidy() || tidied.elapsed() >= TIDY_EVERY {
            *tidied = Instant::now();
            velo_files::memory::give_back();
        }
    }
}
