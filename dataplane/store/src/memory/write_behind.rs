//! Writes the files of the memory tier to a disk.
//!
//! The disk copy of a pinned transfer follows its pieces, so the commit waits only for the slower of network and disk.

use std::collections::HashMap;
use std::convert::Infallible;
use std::fs::File;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_files::cores::{parallel_map, parallel_map_files};
use velo_files::mapped::MappedFile;
use velo_files::{DirectIo, PieceWriter, begin_writeback};
use velo_object::{BlobId, Outboard, PieceSet, Pieces};

use crate::allocator::Allocator;
use crate::catalog::Catalog;
use crate::catalog::memory::{MemoryFile, Outlook};
use crate::dir::FileKind;
use crate::error::At as _;
use crate::hashing::{Hasher, holes};
use crate::ingest::spool::{Spooler, TempFile};
use crate::pins::Pins;
use crate::publish::Publisher;
use crate::shared::Shared;
use crate::slots::TransferSlots;
use crate::staged_file::{InMemory, StagedFile};
use crate::verifier::Verifier;
use crate::volumes::reservation::Reservation;
use crate::volumes::volume::MEMORY;
use crate::{StoreError, StoreOptions};

/// Interval at which the background thread looks for work.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// Time before a file that the disks have refused is tried again.
const RETRY_DELAY: Duration = Duration::from_secs(60);
/// The delay of a version that may soon be replaced, as a multiple of the usual one.
const CHANGING_DELAY_FACTOR: u32 = 60;
/// Concurrent writes to one file, which keep the queue of a disk busy.
const WRITE_THREADS: usize = 4;
/// Files that are written at a time for each disk, so that the disk is not idle during a commit.
const FILES_PER_DISK: usize = 2;

/// A file on a disk that has some pieces of a blob.
#[derive(Debug)]
struct DiskCopy {
    temp_file: TempFile,
    file: Arc<File>,
    writer: PieceWriter,
    reservation: Reservation,
    pieces: Pieces,
    written: PieceSet,
}

type SharedCopy = Arc<Mutex<Option<DiskCopy>>>;

/// The unfinished disk copies.
#[derive(Debug)]
pub(crate) struct WriteBehind {
    copies: Mutex<HashMap<BlobId, SharedCopy>>,
    delay: Duration,
    direct_io: DirectIo,
    shared: Arc<Shared>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    pins: Arc<Pins>,
    slots: Arc<TransferSlots>,
    allocator: Arc<Allocator>,
    verifier: Arc<Verifier>,
    publisher: Arc<Publisher>,
    spooler: Arc<Spooler>,
}

impl WriteBehind {
    #[expect(clippy::too_many_arguments, reason = "one for each dependency")]
    pub fn new(
        options: &StoreOptions,
        shared: &Arc<Shared>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        pins: &Arc<Pins>,
        slots: &Arc<TransferSlots>,
        allocator: &Arc<Allocator>,
        verifier: &Arc<Verifier>,
        publisher: &Arc<Publisher>,
        spooler: &Arc<Spooler>,
    ) -> Arc<Self> {
        Arc::new(Self {
            copies: Mutex::default(),
            delay: options.memory.as_ref().map_or(Duration::ZERO, |memory| memory.write_delay),
            // Readers use the memory tier, so the page cache would only hold a second copy.
            direct_io: if options.direct_io == DirectIo::Never { DirectIo::Never } else { DirectIo::Always },
            shared: shared.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            pins: pins.clone(),
            slots: slots.clone(),
            allocator: allocator.clone(),
            verifier: verifier.clone(),
            publisher: publisher.clone(),
            spooler: spooler.clone(),
        })
    }

    /// Commits the file of a transfer. A pinned blob in memory becomes visible only when a disk has it.
    pub fn publish(&self, staged: StagedFile) -> Result<(), StoreError> {
        match &staged.memory {
            InMemory::Received(_, mapped) if self.pins.protects(&staged.id) => {
                // The commit may wait for another transfer of this blob, so it must not hold the lock.
                let mapped = mapped.clone();
                let mut copy = self.copy_of(&staged.id).lock().take();
                self.finish(&mut copy, &mapped, staged)
            }
            _ => self.publisher.publish(&[staged], None),
        }
    }

    /// Writes a stored blob to a disk, if it is only in memory.
    pub fn write(&self, id: &BlobId) -> Result<(), StoreError> {
        let is_unwritten = |file: &MemoryFile| !file.is_copy;
        if !self.catalog.memory.get(id).as_ref().is_some_and(is_unwritten) {
            return Ok(());
        }
        let copy = self.copy_of(id);
        let mut copy = copy.lock();
        let Some(record) = self.verifier.verified_record(id)?.filter(|record| record.volume == MEMORY) else {
            return Ok(());
        };
        let Some(MemoryFile { mapped, .. }) = self.catalog.memory.get(id) else { return Ok(()) };
        let staged = StagedFile {
            id: *id,
            kind: FileKind::Loose,
            volume: self.catalog.volume(&record).clone(),
            path: self.catalog.path(id, &record),
            file: None,
            size_bytes: record.size_bytes,
            outboard: self.catalog.outboard(id)?.as_ref().map(Outboard::encode),
            contents: Vec::new(),
            resumed: false,
            memory: InMemory::Stored,
        };
        self.finish(&mut copy, &mapped, staged)
    }

    /// Writes the blobs that became pinned while they were only in memory. The background thread retries failures.
    pub fn write_pinned(&self) {
        if self.shared.volumes.memory().is_some_and(|volume| volume.space.pinned_bytes.load(Relaxed) > 0) {
            self.write_due(|id, _| self.pins.protects(id));
        }
    }

    /// Follows pinned transfers and writes cache, until the background threads end.
    pub fn run(&self) {
        while self.shared.checks.sleep(CHECK_INTERVAL) {
            self.write_pinned();
            self.follow_transfers();
            // Only files that a disk has can make room for the next transfer.
            let unwritten = self.catalog.memory.select(MemoryFile::awaits_write);
            let is_urgent =
                unwritten.iter().map(|(_, bytes)| bytes).sum::<u64>() > self.shared.volumes.memory_bytes / 2;
            let started = Instant::now();
            self.write_due(|_, file| {
                let delay =
                    self.delay * if file.outlook == Outlook::Changing { CHANGING_DELAY_FACTOR } else { 1 };
                file.awaits_write()
                    && started.elapsed() < CHECK_INTERVAL
                    && (is_urgent || file.since.elapsed() >= delay)
            });
        }
    }

    fn write_due(&self, is_due: impl Fn(&BlobId, &MemoryFile) -> bool + Sync) {
        let may_try =
            |file: &MemoryFile| !file.is_copy && (!file.is_refused || file.since.elapsed() >= RETRY_DELAY);
        let ids = self.catalog.memory.select(may_try).into_iter().map(|(id, _)| id);
        let is_due = |id: &BlobId| self.catalog.memory.get(id).is_some_and(|file| is_due(id, &file));
        self.for_each_file(ids.filter(is_due).collect(), |id| {
            if is_due(&id)
                && let Err(error) = self.write(&id)
            {
                tracing::warn!(blob = %id, %error, "a blob stays only in memory");
                self.catalog
                    .memory
                    .update(&id, |file| (file.is_refused, file.since) = (true, Instant::now()));
            }
        });
    }

    /// Works on enough files at a time to keep all disks busy.
    fn for_each_file(&self, ids: Vec<BlobId>, work: impl Fn(BlobId) + Sync) {
        let threads = FILES_PER_DISK * self.shared.volumes.accepting().count().max(1);
        let job = |_: &mut [u8], at: u64| {
            work(ids[at as usize]);
            Ok::<_, Infallible>(())
        };
        if !ids.is_empty() {
            let Ok(_) = parallel_map_files(ids.len() as u64, threads, &self.hasher.buffers, &job);
        }
    }

    fn follow_transfers(&self) {
        let ids = self.slots.ids(|_| true).into_iter().filter(|id| self.is_pinned_transfer(id));
        self.for_each_file(ids.collect(), |id| {
            let Some(staging) = self.slots.active(&id).filter(|staging| staging.is_size_confirmed()) else {
                return;
            };
            // The commit repeats a failed attempt, and reports its error.
            if let Some(mapped) = staging.mapped().filter(|_| {
                self.allocator.may_fit(staging.size_bytes()) || self.copies.lock().contains_key(&id)
            }) && let Some(mut copy) = self.copy_of(&id).try_lock()
                && (copy.is_some() || staging.remaining() > 0)
            {
                let mut pieces = staging.have();
                let holes = staging.holes();
                holes.iter().for_each(|index| _ = pieces.remove(index));
                let _ = self.advance(&mut copy, mapped, pieces.iter());
            }
        });
        self.copies.lock().retain(|id, copy| {
            Arc::strong_count(copy) > 1 || copy.lock().is_some() && self.is_pinned_transfer(id)
        });
    }

    fn is_pinned_transfer(&self, id: &BlobId) -> bool {
        self.slots.volume_of(id) == Some(MEMORY) && self.pins.protects(id)
    }

    fn copy_of(&self, id: &BlobId) -> SharedCopy {
        self.copies.lock().entry(*id).or_default().clone()
    }

    /// Completes the copy of a file in memory, and commits it instead of that file.
    fn finish(
        &self,
        copy: &mut Option<DiskCopy>,
        mapped: &Arc<MappedFile>,
        in_memory: StagedFile,
    ) -> Result<(), StoreError> {
        let holes = holes(mapped.file(), in_memory.size_bytes).at(&in_memory.path)?;
        self.advance(copy, mapped, (0..holes.len()).filter(|index| !holes.contains(*index)))?;
        let Some(DiskCopy { temp_file, file, reservation: _reserved, .. }) = copy.take() else {
            return Ok(());
        };
        let volume = temp_file.volume().clone();
        let path = temp_file.path().to_owned();
        self.publisher.publish(&[StagedFile { volume, path, file: Some(file), ..in_memory }], None)
    }

    /// Writes those of the pieces that the copy lacks, and creates it first. A failure discards it.
    fn advance(
        &self,
        slot: &mut Option<DiskCopy>,
        mapped: &Arc<MappedFile>,
        pieces: impl Iterator<Item = u64>,
    ) -> Result<(), StoreError> {
        let existing = slot.take().filter(|copy| copy.pieces.size_bytes() == mapped.size_bytes());
        let mut copy = existing.map_or_else(|| self.create(mapped.size_bytes()), Ok)?;
        let missing: Vec<u64> = pieces.filter(|index| !copy.written.contains(*index)).collect();
        let write = |_: &mut [u8], at: u64| {
            if self.shared.checks.is_closed() {
                return Err(StoreError::Closed);
            }
            let range = copy.pieces.range(missing[at as usize]);
            let offset = range.start;
            let len = range.end - range.start;
            let bytes = mapped.range(range).ok_or(std::io::ErrorKind::OutOfMemory).at("the memory tier")?;
            let written = copy.writer.write(&copy.file, bytes.as_ref(), offset);
            written.map_err(|error| copy.temp_file.write_error(&self.spooler, error, len))?;
            begin_writeback(&copy.file, offset, len);
            copy.reservation.record_written(len);
            Ok(())
        };
        parallel_map(missing.len() as u64, WRITE_THREADS, &self.hasher.buffers, &write)?;
        missing.into_iter().for_each(|index| _ = copy.written.insert(index));
        *slot = Some(copy);
        Ok(())
    }

    fn create(&self, size_bytes: u64) -> Result<DiskCopy, StoreError> {
        self.allocator.allocate(size_bytes, size_bytes, |reservation| {
            let (temp_file, file) = TempFile::create(&self.spooler, &reservation.volume)?;
            file.set_len(size_bytes)
                .map_err(|error| temp_file.write_error(&self.spooler, error, size_bytes))?;
            let writer = PieceWriter::with_direct_io(&file, size_bytes, self.direct_io);
            let pieces = Pieces::new(size_bytes);
            Ok(DiskCopy {
                temp_file,
                file: Arc::new(file),
                writer,
                reservation,
                pieces,
                written: PieceSet::new(pieces.count()),
            })
        })
    }
}
