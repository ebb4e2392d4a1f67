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

/// How often free memory goes back to the system.
const TIDY_EVERY: Duration = Duration::from_secs(20);

type Step<'a> = dyn Fn(u64) -> bool + Sync + 'a;

/// A file of a caller's that may become the only copy of a blob here.
#[derive(Debug)]
pub struct Offered {
    /// The file, under its final name.
    pub file: File,
    /// What it holds.
    pub blob: BlobId,
    /// The time of modification that the caller has given it since a transfer wrote it, in ns since 1970; 0: none.
    pub mtime_ns: u64,
}

/// A reference that can be written down.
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
    /// Keeps blobs that lie in files of a caller's: where the file system tells of every change and this process can open the file by its
    /// path, the file itself is the copy. Otherwise, where the blob is pinned, and where it has only one piece, the store gets a copy of its own.
    /// Gives the blobs that stay in these files.
    ///
    /// # Errors
    /// [`StoreError::Mismatch`] where a file holds something else, [`StoreError::SourceChanged`], [`StoreError::Full`], [`StoreError::Lost`],
    /// [`StoreError::Io`]. Some of the others may be kept then.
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

    /// Of these, the blobs that this node keeps in these very files. A file is read only if its timestamps
    /// do not prove that it is unchanged.
    pub fn referred(&self, files: &[Offered]) -> Vec<BlobId> {
        files.iter().filter(|one| self.0.is_location(&one.blob, &one.file)).map(|one| one.blob).collect()
    }

    /// Whether a blob was just received into a caller's file, and is nowhere else yet.
    pub fn is_received(&self, id: &BlobId) -> bool {
        self.0.references.held(id).is_some()
    }

    /// Copies a blob into the store that was just received into a caller's file. False where there is none.
    ///
    /// # Errors
    /// [`StoreError::Full`], [`StoreError::Io`].
    pub fn keep_received(&self, id: &BlobId) -> Result<bool, StoreError> {
        self.0.references.held(id).map_or(Ok(false), |held| self.0.copy_referred(&held))
    }

    /// Lets files go that were received for callers who do not name them any more.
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

    /// Writes a complete blob into a file of a caller's, which loses what it had. Each piece is verified on the way.
    /// `step` is told the bytes of each piece, and says whether to go on.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], also if all copies turn out to be damaged; [`StoreError::Ended`] where `step` ends it;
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
        // Its owner may say that this node keeps the blob there.
        if size_bytes > PIECE_BYTES
            && let Ok(sink) = sink.try_clone()
        {
            self.references.hold(*id, Arc::new(sink), outboard.as_ref());
        }
        Ok(size_bytes)
    }

    /// What a reference to this file needs. None where it cannot be one. What no transfer has verified is hashed.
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

    /// The same for a file of which nobody knows what it holds.
    pub fn referring_unknown(&self, file: &File) -> Result<Option<New>, StoreError> {
        let Some((path, file)) = self.place_of(file) else { return Ok(None) };
        let stamp = Stamp::of(&file.metadata().at(&path)?);
        if !settle(&stamp) {
            return Ok(None);
        }
        let Some((id, outboard)) = self.hash_in_place(&file, &stamp)? else { return Ok(None) };
        Ok(Some(New { reference: Arc::new(Reference::named(id, stamp, path)), outboard, replaces: None }))
    }

    /// The id and the outboard of a file that has this stamp and keeps it. None where somebody may be writing to it.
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

    /// The path of an open file and the file opened by it. None where it has none here, or changes to it may go unnoticed.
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
        // In another container the same path may lead elsewhere.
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

    /// Copies a file of a caller's into the store, as cache, if it holds this blob.
    fn copy_in(&self, file: &File, id: BlobId) -> Result<(), StoreError> {
        let spooled = read_whole_file(self, file)?;
        if spooled.hashed.id != id {
            return Err(StoreError::Mismatch { expected: id, found: spooled.hashed.id });
        }
        self.keep_spooled(spooled).map(drop)
    }

    /// Has the store itself hold a blob that it has by reference. False where it has neither.
    pub fn bring_in(&self, id: &BlobId) -> Result<bool, StoreError> {
        if self.index.file(id)?.is_some() {
            return Ok(true);
        }
        self.references.find(id).map_or(Ok(false), |reference| self.copy_referred(&reference))
    }

    /// Has the store hold the blob of this reference. False if no location turns out to have it.
    pub fn copy_referred(&self, reference: &Reference) -> Result<bool, StoreError> {
        // One at a time: several may want the same.
        let (id, alone) = (&reference.id, lock(&self.bringing));
        // A copy that readers use is completed and not replaced.
        self.copy_range(id, 0..u64::MAX, None)?;
        if self.index.file(id)?.is_some() {
            return Ok(true);
        }
        tracing::info!(blob = %id, path = %reference.path().display(), "the store gets a copy of this file");
        match reference.open().and_then(|file| self.copy_in(&file, *id)) {
            Ok(()) => {
                // Somebody wants this copy: a file that was just received does not replace it.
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

    /// Has the store itself hold all that a root names. What it gets stays as long as `hold` lives.
    pub fn bring_in_all(&self, root: ObjectId, hold: &mut Hold) -> Result<(), StoreError> {
        for id in self.files_of(root)? {
            hold.add(id);
            if self.index.file(&id)?.is_none() {
                self.bring_in(&id)?;
            }
            // After the copy, during which a reader may have listed it.
            self.set_spare(&id, false)?;
        }
        Ok(())
    }

    /// Gives back the memory that puts and other passes over files have used, some time after the last of them.
    pub fn tidy(&self) {
        let mut tidied = lock(&self.tidied);
        if self.buffers.tidy() || tidied.elapsed() >= TIDY_EVERY {
            *tidied = Instant::now();
            velo_files::memory::give_back();
        }
    }
}
