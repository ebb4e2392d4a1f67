//! Content that stays where it is: how files of other owners become references, and how a reference becomes a copy in the store.

use std::convert::Infallible;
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
use crate::dir::FileKind;
use crate::error::At;
use crate::index::FileRecord;
use crate::ingest::{read_whole_file, size_of, source_error};
use crate::query::holes;
use crate::references::{Reference, State, open_same};
use crate::store::{Inner, Store, lock};
use crate::verify::Watch;
use crate::volume::{HOME, Volume};
use crate::{BlobFile, Damage, Durability, Hold, StoreError};

/// References whose files are looked at each time that somebody asks for the figures.
const LOOKED_AT: usize = 64;
/// How often free memory goes back to the system.
const TIDY_EVERY: Duration = Duration::from_secs(20);

type Step<'a> = dyn Fn(u64) -> bool + Sync + 'a;
/// Whether these are the bytes of the piece with this index.
type Check<'a> = dyn Fn(&[u8], u64) -> bool + Sync + 'a;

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
    reference: Reference,
    outboard: Option<Arc<[u8]>>,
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
            if inner.references.is_at(&blob, &file) {
                in_place.push(blob);
                continue;
            }
            let stored = inner.index.file(&blob)?.is_some();
            if (stored && inner.references.held(&blob).is_none()) || inner.references.find(&blob).is_some() {
                continue;
            }
            // What is small costs more to look after than to copy.
            let copied = lock(&inner.pins).protects(&blob) || size_of(&file)? <= PIECE_BYTES;
            let refers = if copied { None } else { inner.referring(&file, &blob, mtime_ns)? };
            match refers {
                Some(one) => new.push(one),
                None if stored => {}
                None => inner.copy_in(&file, blob)?,
            }
        }
        in_place.extend(new.iter().map(New::id));
        inner.write_down(new)?;
        Ok(in_place)
    }

    /// Of these, the blobs that this node keeps in these very files. Nothing is read.
    pub fn referred(&self, files: &[Offered]) -> Vec<BlobId> {
        let references = &self.0.references;
        files.iter().filter(|one| references.is_at(&one.blob, &one.file)).map(|one| one.blob).collect()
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

    /// Writes a complete blob into a file of a caller's, which loses what it had. What the store has by reference is verified on the way.
    /// `step` is told the bytes of each piece, and says whether to go on.
    ///
    /// # Errors
    /// [`StoreError::NotFound`], also where the file of a reference turns out to have changed; [`StoreError::Ended`] where `step` ends it;
    /// [`StoreError::Io`].
    pub fn copy_to(&self, id: &BlobId, sink: &File, step: &Step<'_>) -> Result<u64, StoreError> {
        let inner = &self.0;
        let referred = || inner.references.find(id).or_else(|| inner.references.held(id));
        let reference = if inner.locate(id)?.is_none() { referred() } else { None };
        let Some(reference) = reference else {
            let BlobFile { file, offset_bytes, size_bytes, lease, .. } = self.open_blob(id, false)?;
            inner.copy_pieces(&file, offset_bytes, size_bytes, sink, (&|_, _| true, step), id)?;
            drop(lease);
            if size_bytes > PIECE_BYTES {
                inner.hold_copy(*id, sink, inner.outboard(id)?.as_ref());
            }
            return Ok(size_bytes);
        };
        let (file, size_bytes) = (reference.open()?, reference.size_bytes());
        let outboard = inner.references.outboard(&reference);
        let check = |bytes: &[u8], index: u64| {
            let expected =
                outboard.as_ref().map_or(Expected::Whole(*id), |outboard| Expected::Piece(outboard, index));
            Verified::check(bytes, bytes.len(), expected).is_ok()
        };
        match inner.copy_pieces(&file, 0, size_bytes, sink, (&check, step), id) {
            Err(StoreError::Damaged(_)) => {
                inner.references.forget(id);
                return Err(StoreError::NotFound(*id));
            }
            copied => copied?,
        }
        inner.hold_copy(*id, sink, outboard.as_ref());
        Ok(size_bytes)
    }
}

impl Inner {
    /// Copies what lies in a file at `offset_bytes`, piece by piece on all cores. Holes stay holes. What `check` refuses is
    /// [`StoreError::Damaged`].
    fn copy_pieces(
        &self,
        from: &File,
        offset_bytes: u64,
        size_bytes: u64,
        sink: &File,
        (check, step): (&Check<'_>, &Step<'_>),
        id: &BlobId,
    ) -> Result<(), StoreError> {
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
            if holes.as_ref().is_some_and(|holes| holes.contains(index)) {
                return writer.hole(sink, range.start).at(destination);
            }
            let bytes = &mut buffer[..(range.end - range.start) as usize];
            match from.read_exact_at(bytes, offset_bytes + range.start) {
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                    return Err(StoreError::Damaged(*id));
                }
                read => read.at(&source)?,
            }
            if !check(bytes, index) {
                return Err(StoreError::Damaged(*id));
            }
            writer.write(sink, bytes, range.start).at(destination)
        };
        on_all_cores(pieces.count(), self.threads, &self.buffers, &copy).map(drop)
    }

    /// Its owner may say that this node keeps the blob there.
    fn hold_copy(&self, id: BlobId, sink: &File, outboard: Option<&Outboard>) {
        if let Ok(sink) = sink.try_clone() {
            self.references.hold(id, Arc::new(sink), outboard);
        }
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
        Ok(Some(New { reference: Reference::named(*id, stamp, path), outboard }))
    }

    /// The same for a file of which nobody knows what it holds.
    pub fn referring_unknown(&self, file: &File) -> Result<Option<New>, StoreError> {
        let Some((path, file)) = self.place_of(file) else { return Ok(None) };
        let stamp = Stamp::of(&file.metadata().at(&path)?);
        if !settle(&stamp) {
            return Ok(None);
        }
        let Some((id, outboard)) = self.hash_in_place(&file, &stamp)? else { return Ok(None) };
        Ok(Some(New { reference: Reference::named(id, stamp, path), outboard }))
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
        if after != *stamp {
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

    /// Makes references durable, then has them found.
    pub fn write_down(&self, new: Vec<New>) -> Result<(), StoreError> {
        if new.is_empty() {
            return Ok(());
        }
        self.writable()?;
        let flush = self.durability == Durability::Fsync;
        let prepare = |_: &mut [u8], index: u64| -> Result<_, Infallible> {
            let New { reference, outboard } = &new[index as usize];
            let path = || reference.path().to_owned();
            let flushed = reference.open().and_then(|file| match flush {
                true => file.sync_all().map_err(|error| StoreError::Lost { path: path(), error }),
                false => Ok(()),
            });
            Ok(flushed.and_then(|()| self.references.prepare(reference, outboard.as_deref(), flush)).err())
        };
        let Ok(prepared) = on_all_cores(new.len() as u64, 8, &self.buffers, &prepare);
        let ids: Vec<BlobId> = new.iter().map(New::id).collect();
        let failed = prepared.into_iter().find_map(|(_, error)| error);
        let mut added = Vec::new();
        let written = failed.map_or(Ok(()), Err).and_then(|()| {
            let _changing = self.change()?;
            for New { reference, outboard } in new {
                let id = reference.id;
                self.references.add(reference, outboard.is_some())?;
                added.push(id);
            }
            self.flush_folders(self.shared.volumes.home(), vec![self.references.folder().to_owned()])
        });
        if written.is_err() {
            ids.iter().for_each(|id| self.references.discard(id));
            added.iter().for_each(|id| _ = self.references.forget(id));
        }
        written?;
        self.shared.counts.committed.fetch_add(ids.len() as u64, Relaxed);
        self.shared.arrivals.announce();
        Ok(())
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

    /// Has the store hold the blob of this reference. False where its file turns out to have changed.
    pub fn copy_referred(&self, reference: &Reference) -> Result<bool, StoreError> {
        // One at a time: several may want the same.
        let (id, _alone) = (&reference.id, lock(&self.bringing));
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
                self.references.forget(id);
                Ok(false)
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

    /// Looks at the files of some references, in turn, and checks what was touched.
    pub fn look_after(self: &Arc<Self>) {
        let mut last = lock(&self.looked_at);
        let some = self.references.list(last.as_ref(), LOOKED_AT);
        *last = if some.len() < LOOKED_AT { None } else { some.last().map(|reference| reference.id) };
        drop(last);
        let touched = some.into_iter().find(|one| self.references.look(one) == State::Touched);
        let Some(reference) = touched else { return };
        if self.mending.swap(true, Relaxed) {
            return;
        }
        let inner = self.clone();
        let check = move || {
            inner.check_touched(&reference);
            inner.mending.store(false, Relaxed);
        };
        if std::thread::Builder::new().name("velo-reference".into()).spawn(check).is_err() {
            self.mending.store(false, Relaxed);
        }
    }

    /// A file has other names or permissions than before. Where it still holds the blob it is used again.
    fn check_touched(&self, reference: &Reference) {
        let (id, path) = (reference.id, reference.path());
        let checked = File::open(path).at(path).and_then(|file| self.referring(&file, &id, 0));
        let result = match checked {
            Ok(Some(new)) => self.write_down(vec![new]),
            // Somebody writes to it: it is looked at again.
            Ok(None) => Ok(()),
            Err(StoreError::Mismatch { .. }) => {
                self.references.forget(&id);
                Ok(())
            }
            Err(error) => Err(error),
        };
        if let Err(error) = result {
            tracing::warn!(blob = %id, path = %path.display(), %error, "this file was touched and cannot be checked yet");
        }
    }

    /// Hashes the file of a reference again. What is damaged is forgotten; the file is its owner's and stays.
    pub fn scrub_reference(
        &self,
        reference: &Reference,
        watch: &Watch,
    ) -> Result<Option<Damage>, StoreError> {
        let id = reference.id;
        let file = match reference.open() {
            Ok(file) => file,
            Err(StoreError::NotFound(_)) => return Ok(None),
            Err(error) => return Err(error),
        };
        let size_bytes = reference.size_bytes();
        let record = FileRecord { kind: FileKind::Loose, volume: HOME, size_bytes, stored_bytes: 0, used: 0 };
        let outboard = self.references.outboard(reference);
        let pieces = self.damaged_pieces(&id, &file, record, outboard, watch)?;
        // One that was changed meanwhile is not damaged.
        if pieces.is_empty() || reference.state() != State::Same {
            return Ok(None);
        }
        self.references.forget(&id);
        let pinned = lock(&self.pins).protects(&id);
        Ok(Some(Damage { blob: id, pieces: pieces.into_iter().flatten().collect(), contents: 0, pinned }))
    }
}
