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

/// Where a transfer stands.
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

/// A blob that is being received. Shared by all who write it; it takes only [`Verified`] pieces.
#[derive(Debug)]
pub struct Staging {
    id: BlobId,
    pieces: Pieces,
    kind: StageKind,
    outboard: Option<Outboard>,
    /// None: the blob was here before.
    file: Option<File>,
    /// For readers; none where the file (a sink) cannot be read.
    reader: Option<Arc<File>>,
    /// None: a sink.
    map: Option<HaveMap>,
    /// Where its files are. None: a sink, or the blob was here before.
    volume: Option<Arc<Volume>>,
    /// The file had other bytes where pieces are missing: a hole must be punched.
    dirty: bool,
    /// It will be flushed before it is committed: what has come begins its way to the disk at once.
    flushed: bool,
    /// None: the blob was here before.
    writer: Option<PieceWriter>,
    /// Only for a sink.
    open_watch: Option<OpenWatch>,
    state: Mutex<Progress>,
    phase: Mutex<Phase>,
    reservation: Mutex<Option<Reservation>>,
    /// What is still to be reserved when the size is proven.
    unreserved_bytes: Mutex<u64>,
    inner: Weak<Inner>,
    shared: Arc<Shared>,
}

/// What a staging is made of.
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
    /// Its volume is the one with the files.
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

    /// Its size.
    pub fn size_bytes(&self) -> u64 {
        self.pieces.size_bytes()
    }

    /// What it is.
    pub fn kind(&self) -> StageKind {
        self.kind
    }

    /// The outboard it is received under; none for a blob of one piece.
    pub fn outboard(&self) -> Option<Outboard> {
        self.outboard.clone()
    }

    /// Whether it goes into a caller's file and is not kept.
    pub fn is_sink(&self) -> bool {
        self.map.is_none() && self.file.is_some()
    }

    /// After an error: whether its disk was at fault and another one may do. The transfer must then be abandoned, and the blob staged again.
    pub fn is_stranded(&self) -> bool {
        self.volume.as_ref().is_some_and(|volume| self.shared.volumes.has_better_than(volume))
    }

    pub(crate) fn has_failed_disk(&self) -> bool {
        self.volume.as_ref().is_some_and(|volume| volume.failure().is_some())
    }

    /// The pieces that are here, holes among them.
    pub fn have(&self) -> PieceSet {
        lock(&self.state).have.clone()
    }

    /// Those that are holes.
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

    /// Whether its size is known for certain: it was when it began, or the last piece has proven it.
    pub(crate) fn size_is_proven(&self) -> bool {
        self.outboard.as_ref().is_some_and(Outboard::is_confirmed) || self.has(self.pieces.last())
    }

    /// Its pieces are read as soon as they are written, so direct I/O would only delay them.
    pub(crate) fn use_page_cache(&self) {
        self.writer.iter().for_each(PieceWriter::use_page_cache);
    }

    /// Somebody reads it while it arrives.
    pub(crate) fn note_reader(&self) {
        self.writer.iter().for_each(PieceWriter::note_reader);
    }

    pub(crate) fn reader(&self) -> Option<Arc<File>> {
        self.reader.clone()
    }

    /// Writes a piece; of a hole only the state is written. Any thread may call it, for any piece, at any time.
    /// False where the piece was here already.
    ///
    /// # Errors
    /// [`StoreError::Stranger`] for a piece of something else, [`StoreError::Ended`], [`StoreError::Full`] (for the last
    /// piece also where a size that nothing else had proven turns out not to fit), [`StoreError::Io`]. After an error the piece is missing, as before.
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
            // It came by another way.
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

    /// The size is proven: room is set aside, and made, for all of it.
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

    /// Makes the whole blob durable, then visible. A pack's contents are hashed and indexed. A sink is only let go:
    /// whoever owns the file flushes it. Calling it again does nothing.
    ///
    /// # Errors
    /// [`StoreError::Incomplete`] while pieces are missing, [`StoreError::Ended`] where it was abandoned,
    /// [`StoreError::Pack`] where the bytes are no pack, [`StoreError::Full`], [`StoreError::Io`]. The transfer is
    /// then as it was. After [`StoreError::Lost`] it is abandoned, and all pieces must be fetched again.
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

    /// What is to be published; none for a sink, and for what was committed before.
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
            // While the transfer is still known: from then on these names may be those of another one.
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
            // Until its owner has named it, peers and other transfers find it here.
            inner.references.hold(self.id, file.clone(), self.outboard.as_ref());
        }
        *phase = Phase::Committed;
        lock(&self.reservation).take();
        drop(inner.reclaim(self));
    }

    /// Gives up and deletes what has arrived (of a sink: nothing, the file is the caller's). Nothing happens where it
    /// was committed.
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
