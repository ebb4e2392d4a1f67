//! Transfers: a blob that arrives piece by piece, from many threads, and can be read while it does.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt;
use std::path::PathBuf;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use rustix::fs::OFlags;
use velo_object::{BlobId, Outboard, PieceSet, Pieces, Verified};

use crate::dir::{FileKind, Part, remove_file};
use crate::error::At;
use crate::flush::same;
use crate::have_map::HaveMap;
use crate::leftovers::Leftover;
use crate::open_watch::OpenWatch;
use crate::publish::{Arrival, check_pack};
use crate::slots::remove_staged;
use crate::space::Reservation;
use crate::store::{Inner, Shared, Store};
use crate::volume::Volume;
use crate::{Durability, StageKind, StoreError};
use velo_files::extents::punch;
use velo_files::{DirectIo, PieceWriter, begin_writeback};

/// The lifecycle of a transfer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Open,
    Committed,
    Abandoned,
}

#[derive(Debug)]
pub(crate) struct Progress {
    pub have: PieceSet,
    pub holes: PieceSet,
}

/// A blob that is being received. It is shared between threads and accepts only [`Verified`] pieces.
#[derive(Debug)]
pub struct Staging {
    id: BlobId,
    pieces: Pieces,
    kind: StageKind,
    outboard: Option<Outboard>,
    /// `None` if the blob was already stored.
    file: Option<File>,
    /// `None` for a write-only sink.
    reader: Option<Arc<File>>,
    /// `None` for a sink.
    map: Option<HaveMap>,
    /// `None` for a sink, or if the blob was already stored.
    volume: Option<Arc<Volume>>,
    /// The file may have stale data in missing pieces, so holes must be punched.
    dirty: bool,
    /// The commit will flush the file, so writeback starts after each piece.
    flushed: bool,
    /// `None` if the blob was already stored.
    writer: Option<PieceWriter>,
    /// Only for a sink.
    open_watch: Option<OpenWatch>,
    state: Mutex<Progress>,
    phase: Mutex<Phase>,
    reservation: Mutex<Option<Reservation>>,
    /// Space to reserve once the size is proven.
    unreserved_bytes: Mutex<u64>,
    inner: Weak<Inner>,
    shared: Arc<Shared>,
}

/// The initial state of a [`Staging`].
pub(crate) struct Made {
    pub id: BlobId,
    pub size_bytes: u64,
    pub kind: StageKind,
    pub outboard: Option<Outboard>,
    pub file: Option<File>,
    pub reader: Option<Arc<File>>,
    pub map: Option<HaveMap>,
    pub dirty: bool,
    pub state: Progress,
    /// Also determines the volume of the files.
    pub reservation: Option<Reservation>,
    pub unreserved_bytes: u64,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Staging {
    pub(crate) fn new(inner: &Arc<Inner>, made: Made) -> Arc<Self> {
        let committed = made.file.is_none();
        let flushed = inner.durability == Durability::Fsync;
        // A pack is read again when it is committed.
        let direct_io = if made.kind == StageKind::Blob { inner.direct_io } else { DirectIo::Never };
        Arc::new(Self {
            id: made.id,
            pieces: Pieces::new(made.size_bytes),
            kind: made.kind,
            outboard: made.outboard,
            writer: made
                .file
                .as_ref()
                .map(|file| PieceWriter::with_direct_io(file, made.size_bytes, direct_io)),
            // After the writer, which may open the file again.
            open_watch: made
                .file
                .as_ref()
                .filter(|_| made.map.is_none())
                .and_then(|sink| OpenWatch::new(&inner.open_watches, sink)),
            file: made.file,
            reader: made.reader,
            map: made.map,
            volume: made.reservation.as_ref().map(|reservation| reservation.volume.clone()),
            dirty: made.dirty,
            flushed,
            state: Mutex::new(made.state),
            phase: Mutex::new(if committed { Phase::Committed } else { Phase::Open }),
            reservation: Mutex::new(made.reservation),
            unreserved_bytes: Mutex::new(made.unreserved_bytes),
            inner: Arc::downgrade(inner),
            shared: inner.shared.clone(),
        })
    }

    /// The blob.
    pub fn id(&self) -> BlobId {
        self.id
    }

    /// The size of the blob.
    pub fn size_bytes(&self) -> u64 {
        self.pieces.size_bytes()
    }

    /// Whether the blob is a pack.
    pub fn kind(&self) -> StageKind {
        self.kind
    }

    /// The outboard that verifies the pieces. `None` for a blob of one piece.
    pub fn outboard(&self) -> Option<Outboard> {
        self.outboard.clone()
    }

    /// Whether the destination is a caller's file instead of the store.
    pub fn is_sink(&self) -> bool {
        self.map.is_none() && self.file.is_some()
    }

    /// Whether the disk caused the last error and another volume may work. The caller must then abandon the
    /// transfer and stage the blob again.
    pub fn is_stranded(&self) -> bool {
        self.volume.as_ref().is_some_and(|volume| self.shared.volumes.has_better_than(volume))
    }

    pub(crate) fn has_failed_disk(&self) -> bool {
        self.volume.as_ref().is_some_and(|volume| volume.failure().is_some())
    }

    /// The received pieces, including holes.
    pub fn have(&self) -> PieceSet {
        lock(&self.state).have.clone()
    }

    /// The received pieces that are holes.
    pub fn holes(&self) -> PieceSet {
        lock(&self.state).holes.clone()
    }

    /// Whether piece `index` is here.
    pub fn has(&self, index: u64) -> bool {
        lock(&self.state).have.contains(index)
    }

    /// Pieces still missing.
    pub fn remaining(&self) -> u64 {
        let state = lock(&self.state);
        state.have.len() - state.have.count()
    }

    /// Whether all pieces of a byte range are here.
    pub(crate) fn covers(&self, range: std::ops::Range<u64>) -> bool {
        lock(&self.state).have.contains_all(self.pieces.covering(range))
    }

    /// Whether the outboard was confirmed from the start, or the last piece has proven the size.
    pub(crate) fn size_is_proven(&self) -> bool {
        self.outboard.as_ref().is_some_and(Outboard::is_confirmed) || self.has(self.pieces.last())
    }

    /// Turns direct I/O off, for pieces that are read as soon as they are written.
    pub(crate) fn use_page_cache(&self) {
        self.writer.iter().for_each(PieceWriter::use_page_cache);
    }

    /// Records that the partial file has a reader.
    pub(crate) fn note_reader(&self) {
        self.writer.iter().for_each(PieceWriter::note_reader);
    }

    pub(crate) fn reader(&self) -> Option<Arc<File>> {
        self.reader.clone()
    }

    /// Writes a piece, or records a hole. Pieces may be written concurrently and in any order. Returns false
    /// for a duplicate.
    ///
    /// # Errors
    /// [`StoreError::Stranger`] for a piece of another blob, [`StoreError::Ended`], [`StoreError::Full`]
    /// (also if the last piece proves a size that does not fit), [`StoreError::Io`]. The piece stays missing
    /// then.
    pub fn write<B: AsRef<[u8]>>(&self, piece: &Verified<B>) -> Result<bool, StoreError> {
        let index = piece.index();
        let len = piece.len() as u64;
        if piece.blob() != self.id || index >= self.pieces.count() || len != self.pieces.len(index) {
            return Err(StoreError::Stranger { blob: self.id, index });
        }
        self.volume.as_ref().map_or(Ok(()), |volume| volume.usable())?;
        if self.has(index) {
            self.shared.counts.duplicate_pieces.fetch_add(1, Relaxed);
            return Ok(false);
        }
        let (file, writer) = match (self.file.as_ref().zip(self.writer.as_ref()), *lock(&self.phase)) {
            (Some(open), Phase::Open) => open,
            // The blob was stored from another source.
            (_, Phase::Committed) => {
                self.shared.counts.duplicate_pieces.fetch_add(1, Relaxed);
                return Ok(false);
            }
            _ => return Err(StoreError::Ended(self.id)),
        };
        if index == self.pieces.last() {
            self.reserve_rest()?;
        }
        let offset = piece.offset_bytes();
        let hole = piece.is_hole();
        let written = match piece.bytes() {
            Some(bytes) if self.dirty => writer.overwrite(file, bytes, offset),
            Some(bytes) => writer.write(file, bytes, offset),
            None if self.dirty => punch(file, offset, len),
            None => writer.hole(file, offset),
        };
        written
            .and_then(|()| self.map.as_ref().map_or(Ok(()), |map| map.set(index, hole)))
            .map_err(|error| self.shared.volumes.io(self.volume.as_deref(), error, &self.path(), len))?;
        if self.flushed && !hole {
            begin_writeback(file, offset, len);
        }
        if let Some(reservation) = &*lock(&self.reservation) {
            if hole { reservation.not_needed(len) } else { reservation.written(len) }
        }
        let fresh = {
            let mut state = lock(&self.state);
            if hole {
                state.holes.insert(index);
            }
            state.have.insert(index)
        };
        let counter =
            if fresh { &self.shared.counts.received_pieces } else { &self.shared.counts.duplicate_pieces };
        counter.fetch_add(1, Relaxed);
        self.shared.arrivals.announce();
        Ok(fresh)
    }

    /// Reserves the remaining space once the size is proven.
    fn reserve_rest(&self) -> Result<(), StoreError> {
        let mut rest = lock(&self.unreserved_bytes);
        if let Some(volume) = self.volume.as_ref().filter(|_| *rest > 0) {
            let inner = self.inner.upgrade().ok_or(StoreError::Closed)?;
            let more = inner.reserve(volume, *rest).inspect_err(|_| _ = volume.check())?;
            if let Some(reservation) = &*lock(&self.reservation) {
                reservation.join(more);
            }
            *rest = 0;
        }
        Ok(())
    }

    /// Makes the blob durable, then visible. The entries of a pack are verified and indexed. A sink is not
    /// flushed; that is up to its owner. Idempotent.
    ///
    /// # Errors
    /// [`StoreError::Incomplete`], [`StoreError::Ended`] if it was abandoned, [`StoreError::Pack`],
    /// [`StoreError::Full`], [`StoreError::Io`]. The commit can then be retried. After [`StoreError::Lost`],
    /// or if another program changed the sink, the transfer is abandoned.
    pub fn commit(&self) -> Result<(), StoreError> {
        let inner = self.inner.upgrade().ok_or(StoreError::Closed)?;
        let mut phase = lock(&self.phase);
        if let Some(arrival) = self.arrival(&inner, *phase)? {
            inner.publish(&[arrival], None).inspect_err(|error| {
                if error.is_lost() {
                    self.lose(&inner, &mut phase);
                }
            })?;
        } else if *phase == Phase::Open && !self.sink_is_intact(&inner)? {
            self.lose(&inner, &mut phase);
            let reason = "another program changed the file while it arrived: repeat the command";
            return Err(std::io::Error::other(reason)).at(self.path());
        }
        self.committed(&inner, &mut phase);
        Ok(())
    }

    /// Hashes a complete sink again if another program may have written to it.
    fn sink_is_intact(&self, inner: &Inner) -> Result<bool, StoreError> {
        let is_quiet = self.open_watch.as_ref().is_some_and(OpenWatch::is_quiet);
        let Some(file) = self.reader.as_ref().filter(|_| !is_quiet) else { return Ok(true) };
        let all: Vec<u64> = (0..self.pieces.count()).collect();
        Ok(file.metadata().at(self.path())?.len() == self.size_bytes()
            && inner.pieces_match(&self.id, file, self.pieces, self.outboard.as_ref(), &all)?)
    }

    /// Returns the file to publish. `None` for a sink or a committed transfer.
    fn arrival(&self, inner: &Inner, phase: Phase) -> Result<Option<Arrival>, StoreError> {
        match phase {
            Phase::Committed => return Ok(None),
            Phase::Abandoned => return Err(StoreError::Ended(self.id)),
            Phase::Open => {}
        }
        let missing = self.remaining();
        if missing > 0 {
            return Err(StoreError::Incomplete { blob: self.id, missing });
        }
        let (Some(file), Some(volume)) = (&self.file, &self.volume) else { return Ok(None) };
        volume.usable()?;
        let (kind, contents) = match self.kind {
            StageKind::Blob => (FileKind::Loose, Vec::new()),
            StageKind::Pack => (
                FileKind::Pack,
                check_pack(inner, &self.id, file, self.size_bytes()).inspect_err(|_| _ = volume.check())?,
            ),
        };
        Ok(Some(Arrival {
            id: self.id,
            kind,
            volume: volume.clone(),
            path: self.path(),
            file: self.reader.clone(),
            size_bytes: self.size_bytes(),
            outboard: self.outboard.as_ref().map(Outboard::encode),
            contents,
            resumed: self.dirty,
        }))
    }

    fn committed(&self, inner: &Inner, phase: &mut Phase) {
        if *phase != Phase::Open {
            return;
        }
        if let Some(volume) = &self.volume {
            // Delete before releasing the slot. Afterwards these paths may belong to a new transfer.
            for part in [Part::Map, Part::Outboard] {
                if let Err(error) = remove_file(&volume.dir.staged(&self.id, part)) {
                    tracing::warn!(blob = %self.id, %error, "it is committed; what is left of its transfer is deleted later");
                    volume.delete_later(Leftover::Staged(self.id));
                }
            }
        }
        if self.is_sink()
            && let Some(file) = &self.reader
        {
            // Peers and other transfers can read the file until its owner registers it.
            inner.references.hold(self.id, file.clone(), self.outboard.as_ref());
        }
        *phase = Phase::Committed;
        lock(&self.reservation).take();
        drop(inner.reclaim(self));
    }

    /// Cancels the transfer and deletes its files, except a sink. Does nothing after a commit.
    ///
    /// # Errors
    /// [`StoreError::Io`].
    pub fn abandon(&self) -> Result<(), StoreError> {
        self.delete(Phase::Abandoned)
    }

    /// Another file has become the blob: this one goes, and who reads it must open the blob again. To whom it is
    /// received, it is as if it had been committed.
    pub(crate) fn supersede(&self) -> Result<(), StoreError> {
        if self.is_sink() { Ok(()) } else { self.delete(Phase::Committed) }
    }

    fn delete(&self, end: Phase) -> Result<(), StoreError> {
        let mut phase = lock(&self.phase);
        if *phase != Phase::Open {
            return Ok(());
        }
        *phase = end;
        let Some(inner) = self.inner.upgrade() else { return Ok(()) };
        self.end(&inner)
    }

    /// Gives up all that has arrived, because its file is gone or a flush failed. Another flush would succeed, though the disk does not have it.
    fn lose(&self, inner: &Inner, phase: &mut Phase) {
        *phase = Phase::Abandoned;
        {
            let mut state = lock(&self.state);
            let count = state.have.len();
            *state = Progress { have: PieceSet::new(count), holes: PieceSet::new(count) };
        }
        // Also where no file can be deleted the next start must not believe it.
        let voided = self.map.as_ref().map_or(Ok(()), HaveMap::void).at(self.path());
        for error in [voided.err(), self.end(inner).err()].into_iter().flatten() {
            tracing::error!(blob = %self.id, %error, "what was received and lost could not be deleted");
        }
    }

    /// Deletes the files of a transfer that has ended.
    fn end(&self, inner: &Inner) -> Result<(), StoreError> {
        lock(&self.reservation).take();
        // While the slot is ours: from then on these names may be those of another transfer.
        let Some(_ours) = inner.reclaim(self) else { return Ok(()) };
        self.volume.as_ref().map_or(Ok(()), |volume| remove_staged(volume, &self.id))
    }

    pub(crate) fn path(&self) -> PathBuf {
        let staged = |volume: &Arc<Volume>| volume.dir.staged(&self.id, Part::Data);
        self.volume.as_ref().map_or_else(|| PathBuf::from("the destination"), staged)
    }
}

impl Store {
    /// Commits many transfers at once, which costs little more flushing than one. Gives for each what
    /// [`Staging::commit`] would have given.
    pub fn commit_all(&self, stagings: &[Arc<Staging>]) -> Vec<Result<(), StoreError>> {
        let inner = &*self.0;
        // Locked in one order, whoever commits.
        let mut order: Vec<&Arc<Staging>> = stagings.iter().collect();
        order.sort_by_key(|staging| (staging.id, Arc::as_ptr(staging)));
        order.dedup_by_key(|staging| Arc::as_ptr(staging));
        let mut phases: Vec<MutexGuard<'_, Phase>> =
            order.iter().map(|staging| lock(&staging.phase)).collect();
        let (mut arrivals, mut ready) = (Vec::new(), Vec::new());
        for (staging, phase) in order.iter().zip(&mut phases) {
            // What cannot be published says so below, by itself.
            if let Ok(Some(arrival)) = staging.arrival(inner, **phase)
                && inner.prepare(&arrival).is_ok()
            {
                arrivals.push(arrival);
                ready.push((staging, phase));
            }
        }
        let mut lost = HashMap::new();
        let mut failed = inner.flush(&arrivals);
        // From the last to the first, so that the places of the others stay.
        failed.sort_by_key(|(at, _)| Reverse(*at));
        for (at, error) in failed {
            arrivals.swap_remove(at);
            let (staging, phase) = ready.swap_remove(at);
            if error.is_lost() {
                staging.lose(inner, phase);
                lost.insert(staging.id, error);
            }
        }
        match inner.show(&arrivals, None) {
            Ok(()) => ready.into_iter().for_each(|(staging, phase)| staging.committed(inner, phase)),
            Err(StoreError::Lost { path, error }) => {
                for (staging, phase) in ready {
                    staging.lose(inner, phase);
                    lost.insert(staging.id, StoreError::Lost { path: path.clone(), error: same(&error) });
                }
            }
            Err(_) => {}
        }
        drop(phases);
        let result = |staging: &Arc<Staging>| lost.remove(&staging.id).map_or_else(|| staging.commit(), Err);
        stagings.iter().map(result).collect()
    }
}

/// Whether a descriptor can be read.
pub(crate) fn is_readable(file: &File) -> bool {
    rustix::fs::fcntl_getfl(file).is_ok_and(|flags| flags & OFlags::RWMODE != OFlags::WRONLY)
}

/// Opens the data of a transfer.
pub(crate) fn open_data(path: &std::path::Path, create: bool) -> Result<File, StoreError> {
    OpenOptions::new().read(true).write(true).create(create).truncate(create).mode(0o600).open(path).at(path)
}
