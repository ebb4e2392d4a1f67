//! Fills the memory tier from the disks, and verifies the files that an earlier process left in it.

use std::convert::Infallible;
use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;
use std::time::Duration;

use velo_files::cores::{parallel_map, parallel_map_files};
use velo_files::mapped::MappedFile;
use velo_object::{BlobId, Expected, PieceSet, Pieces, Verified};

use crate::StoreError;
use crate::catalog::memory::{MemoryFile, stamp_of};
use crate::catalog::{BlobLocation, Catalog};
use crate::change_lock::ChangeLock;
use crate::dir::FileKind;
use crate::error::At as _;
use crate::hashing::{Hasher, holes, read_with_retry};
use crate::ingest::spool::{Spooler, TempFile};
use crate::memory::space::MemorySpace;
use crate::shared::Shared;
use crate::verifier::{Verifier, has_reliable_stamp};

/// Interval at which the background thread looks for work.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// A load displaces only copies that were unused for this long. Otherwise the files of a model that is larger than
/// the tier would displace each other.
const MIN_IDLE: Duration = Duration::from_mins(5);

/// Makes verified copies in memory.
#[derive(Debug)]
pub(crate) struct Loader {
    shared: Arc<Shared>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    change_lock: Arc<ChangeLock>,
    verifier: Arc<Verifier>,
    spooler: Arc<Spooler>,
    space: Arc<MemorySpace>,
}

impl Loader {
    pub fn new(
        shared: &Arc<Shared>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        change_lock: &Arc<ChangeLock>,
        verifier: &Arc<Verifier>,
        spooler: &Arc<Spooler>,
        space: &Arc<MemorySpace>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            change_lock: change_lock.clone(),
            verifier: verifier.clone(),
            spooler: spooler.clone(),
            space: space.clone(),
        })
    }

    /// Works until the background threads end.
    pub fn run(&self) {
        while self.shared.checks.sleep(CHECK_INTERVAL) {
            self.space.trim();
            for (id, _) in self.catalog.memory.select(|file| file.stamp.is_none()) {
                self.verify(&id);
            }
            let wanted: Vec<BlobId> = std::iter::from_fn(|| self.catalog.memory.next_wanted()).collect();
            let load = |_: &mut [u8], at: u64| {
                let id = wanted[at as usize];
                match self.load(&id) {
                    Ok(()) | Err(StoreError::NotFound(_) | StoreError::Closed) => {}
                    Err(error) => {
                        tracing::warn!(blob = %id, %error, "cannot load a blob into the memory tier")
                    }
                }
                Ok::<_, Infallible>(())
            };
            if !wanted.is_empty() {
                // A file is on one disk, and uses all cores.
                let disks = self.shared.volumes.accepting().count().max(1);
                let Ok(_) = parallel_map_files(wanted.len() as u64, disks, &self.hasher.buffers, &load);
            }
        }
    }

    /// Hashes the copies of these blobs, or all copies, and deletes the damaged ones.
    pub fn verify_copies(&self, blobs: Option<&[BlobId]>) {
        let copies = self.catalog.memory.select(|file| file.is_copy);
        copies
            .iter()
            .filter(|(id, _)| blobs.is_none_or(|blobs| blobs.contains(id)))
            .for_each(|(id, _)| self.verify(id));
    }

    fn verify(&self, id: &BlobId) {
        let Some(MemoryFile { mapped, is_copy, .. }) = self.catalog.memory.get(id) else { return };
        let is_reliable =
            mapped.file().metadata().is_ok_and(|metadata| has_reliable_stamp(mapped.file(), &metadata));
        let stamp = stamp_of(&mapped).filter(|_| is_reliable);
        let is_intact = if is_copy {
            self.matches(id, &mapped)
        } else {
            self.verifier.verified_record(id).map(|record| record.is_some())
        };
        match is_intact {
            Ok(true) if stamp.is_some() => self.catalog.memory.update(id, |file| {
                file.stamp = if Arc::ptr_eq(&file.mapped, &mapped) { stamp } else { file.stamp };
            }),
            Err(StoreError::Closed) => {}
            _ => drop(self.space.drop_copy(id)),
        }
    }

    fn matches(&self, id: &BlobId, mapped: &MappedFile) -> Result<bool, StoreError> {
        let outboard =
            self.catalog.outboard(id)?.filter(|outboard| outboard.size_bytes() == mapped.size_bytes());
        let Some(outboard) = outboard else { return Ok(false) };
        let indexes: Vec<u64> = (0..outboard.pieces().count()).collect();
        self.hasher.pieces_match(id, mapped.file(), outboard.pieces(), Some(&outboard), &indexes)
    }

    fn load(&self, id: &BlobId) -> Result<(), StoreError> {
        let is_absent = || self.catalog.memory.get(id).is_none();
        let record =
            self.catalog.index.file(id)?.filter(|record| record.kind == FileKind::Loose && is_absent());
        // A sparse image would take much more memory than disk.
        let Some(record) = record.filter(|record| record.stored_bytes >= record.size_bytes / 2) else {
            return Ok(());
        };
        let Some(reservation) = self.space.reserve(record.size_bytes, MIN_IDLE) else { return Ok(()) };
        let (temp_file, file) = TempFile::create(&self.spooler, &reservation.volume)?;
        let pieces = Pieces::new(record.size_bytes);
        let mapped = file
            .set_len(record.size_bytes)
            .and_then(|()| MappedFile::new(file, &PieceSet::new(pieces.count())));
        let mapped = mapped.at(temp_file.path())?;
        self.read_into(&BlobLocation::of_file(*id, record), &mapped, &temp_file)?;
        let _guard = self.change_lock.acquire()?;
        if self.catalog.index.file(id)?.is_some() && is_absent() {
            let path = reservation.volume.dir.file(id, FileKind::Loose);
            fs::set_permissions(temp_file.path(), fs::Permissions::from_mode(0o444)).at(temp_file.path())?;
            fs::rename(temp_file.path(), &path).at(&path)?;
            self.catalog.memory.insert(*id, MemoryFile::new(mapped, true, true));
        }
        Ok(())
    }

    fn read_into(
        &self,
        located: &BlobLocation,
        mapped: &Arc<MappedFile>,
        temp_file: &TempFile,
    ) -> Result<(), StoreError> {
        let id = &located.file;
        let path = self.catalog.path(&located.file, &located.record);
        let outboard = self.catalog.outboard(id)?.ok_or(StoreError::NoOutboard(*id))?;
        let source = File::open(&path).map_err(|_| StoreError::NotFound(*id))?;
        let holes = holes(&source, located.size_bytes).at(&path)?;
        let write_error = |error| temp_file.write_error(&self.spooler, error, 0);
        let read = |_: &mut [u8], index: u64| {
            if self.shared.checks.is_closed() {
                return Err(StoreError::Closed);
            }
            let len = outboard.pieces().len(index) as usize;
            let expected = Expected::Piece(&outboard, index);
            if holes.contains(index) && Verified::<&[u8]>::check_hole(len, expected).is_ok() {
                return mapped.store(index, None).map(drop).map_err(write_error);
            }
            let mut place = mapped.claim(index).ok_or(StoreError::InUse(*id))?;
            place.allocate().map_err(write_error)?;
            let offset_bytes = place.range().start;
            read_with_retry(&source, place.as_mut(), offset_bytes).at(&path)?;
            let verified = Verified::check(place, len, expected).map_err(|_| StoreError::Damaged(*id))?;
            mapped.store(index, verified.bytes()).map(drop).map_err(write_error)
        };
        parallel_map(outboard.pieces().count(), self.hasher.threads, &self.hasher.buffers, &read).map(drop)
    }
}
