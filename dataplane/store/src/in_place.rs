//! Registers files outside the store as locations of blobs, so that the node needs no second copy.

mod recheck;

use std::fs::{self, File};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use velo_files::cores::parallel_map;
use velo_files::stamp::{Stamp, has_precise_timestamps, may_have_writer, wait_for_timestamp_tick};
use velo_object::{BlobId, PIECE_BYTES};

use crate::change_lock::ChangeLock;
use crate::error::At as _;
use crate::hashing::Hasher;
use crate::hashing::pass::hash;
use crate::ingest::Ingester;
use crate::ingest::source::{regular_file_size, source_error};
use crate::pins::Pins;
use crate::references::References;
use crate::references::reference::{Reference, open_if_unchanged};
use crate::shared::Shared;
use crate::verifier::Verifier;
use crate::volumes::volume::Volume;
use crate::{Durability, StoreError};

/// A caller's file that may become this node's only copy of a blob.
#[derive(Debug)]
pub struct OfferedFile {
    /// The file, under its final name.
    pub file: File,
    /// The blob in the file.
    pub blob: BlobId,
    /// The modification time that the caller set after the transfer, in ns since 1970, or 0 if it set none.
    pub mtime_ns: u64,
}

/// A reference that has not been committed yet.
#[derive(Debug)]
pub(crate) struct NewReference {
    pub reference: Arc<Reference>,
    pub outboard: Option<Arc<[u8]>>,
    /// The outdated reference to the same path, if this one renews it.
    pub replaces: Option<Arc<Reference>>,
}

impl NewReference {
    pub fn id(&self) -> BlobId {
        self.reference.id
    }

    pub fn size_bytes(&self) -> u64 {
        self.reference.size_bytes()
    }
}

/// Creates and renews references.
#[derive(Debug)]
pub(crate) struct InPlace {
    shared: Arc<Shared>,
    references: Arc<References>,
    hasher: Arc<Hasher>,
    pins: Arc<Pins>,
    change_lock: Arc<ChangeLock>,
    verifier: Arc<Verifier>,
    ingester: Arc<Ingester>,
}

impl InPlace {
    pub fn new(
        shared: &Arc<Shared>,
        references: &Arc<References>,
        hasher: &Arc<Hasher>,
        pins: &Arc<Pins>,
        change_lock: &Arc<ChangeLock>,
        verifier: &Arc<Verifier>,
        ingester: &Arc<Ingester>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            references: references.clone(),
            hasher: hasher.clone(),
            pins: pins.clone(),
            change_lock: change_lock.clone(),
            verifier: verifier.clone(),
            ingester: ingester.clone(),
        })
    }

    /// Implements [`crate::Store::register_in_place`].
    pub fn register(&self, files: Vec<OfferedFile>) -> Result<Vec<BlobId>, StoreError> {
        self.change_lock.ensure_open()?;
        let mut new_references = Vec::new();
        let mut in_place = Vec::new();
        for OfferedFile { file, blob, mtime_ns } in files {
            if self.is_location(&blob, &file) {
                in_place.push(blob);
                continue;
            }
            let stored = self.verifier.verified_record(&blob)?.is_some();
            let is_referenced = self.references.find_usable(&blob).is_some();
            if stored && self.references.held(&blob).is_none() {
                continue;
            }
            // A small file costs more to track than to copy.
            let must_copy =
                (!is_referenced && self.pins.protects(&blob)) || regular_file_size(&file)? <= PIECE_BYTES;
            let prepared = if must_copy { None } else { self.prepare(&file, &blob, mtime_ns)? };
            match prepared {
                Some(offered_reference) => new_references.push(offered_reference),
                None if stored || is_referenced => {}
                None => self.ingester.ingest_file(&file, blob)?,
            }
        }
        in_place.extend(new_references.iter().map(NewReference::id));
        self.commit(new_references)?;
        Ok(in_place)
    }

    /// Implements [`crate::Store::find_in_place`].
    pub fn find_registered(&self, files: &[OfferedFile]) -> Vec<BlobId> {
        files
            .iter()
            .filter(|offered| self.is_location(&offered.blob, &offered.file))
            .map(|offered| offered.blob)
            .collect()
    }

    /// Prepares a reference to a file with this blob, or returns `None` if the file is unsuitable. Hashes the
    /// file unless a transfer has verified it.
    fn prepare(&self, file: &File, id: &BlobId, mtime_ns: u64) -> Result<Option<NewReference>, StoreError> {
        let Some((path, file)) = self.reopen_by_path(file) else { return Ok(None) };
        let stamp = Stamp::of(&file.metadata().at(&path)?);
        if !wait_for_timestamp_tick(&stamp) {
            return Ok(None);
        }
        let outboard = match self.references.received_outboard(id, &stamp, mtime_ns) {
            Some(outboard) => outboard,
            None => {
                let Some((found, outboard)) = self.hash_in_place(&file, &stamp)? else { return Ok(None) };
                if found != *id {
                    return Err(StoreError::Mismatch { expected: *id, found });
                }
                outboard
            }
        };
        Ok(Some(NewReference {
            reference: Arc::new(Reference::at_path(*id, stamp, path)),
            outboard,
            replaces: None,
        }))
    }

    /// Like [`Self::prepare`], for a file with unknown content.
    pub fn prepare_unknown(&self, file: &File) -> Result<Option<NewReference>, StoreError> {
        let Some((path, file)) = self.reopen_by_path(file) else { return Ok(None) };
        let stamp = Stamp::of(&file.metadata().at(&path)?);
        if !wait_for_timestamp_tick(&stamp) {
            return Ok(None);
        }
        let Some((id, outboard)) = self.hash_in_place(&file, &stamp)? else { return Ok(None) };
        Ok(Some(NewReference {
            reference: Arc::new(Reference::at_path(id, stamp, path)),
            outboard,
            replaces: None,
        }))
    }

    /// Returns the id and outboard of a file, or `None` if it may be open for writing. Fails if the file no
    /// longer matches `stamp` afterwards.
    #[expect(clippy::type_complexity, reason = "private function with two callers")]
    fn hash_in_place(
        &self,
        file: &File,
        stamp: &Stamp,
    ) -> Result<Option<(BlobId, Option<Arc<[u8]>>)>, StoreError> {
        if may_have_writer(file) {
            return Ok(None);
        }
        let source = "the source";
        let hashed = hash(file, stamp.size_bytes, self.hasher.pass(self.hasher.threads));
        let after = Stamp::of(&file.metadata().at(source)?);
        let before_bytes = stamp.size_bytes;
        let after_bytes = after.size_bytes;
        let changed = || StoreError::SourceChanged { before_bytes, after_bytes };
        // Ignore the ctime, which a new hard link changes. The next probe sees that change and rechecks the
        // file.
        if !after.has_content_of(stamp) {
            return Err(changed());
        }
        let hashed = hashed.map_err(|error| source_error(error).unwrap_or_else(changed))?;
        Ok(Some((hashed.id, hashed.outboard.map(|outboard| outboard.encode().into()))))
    }

    /// Finds the path of an open file and reopens it by that path. Returns `None` if the path is unreachable
    /// or inside the store, or if changes could go unnoticed.
    fn reopen_by_path(&self, file: &File) -> Option<(PathBuf, File)> {
        let metadata = file.metadata().ok()?;
        if !metadata.is_file() || !has_precise_timestamps(file) {
            return None;
        }
        let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
        let contains_path = |volume: &Arc<Volume>| {
            fs::canonicalize(volume.dir.root()).is_ok_and(|root| path.starts_with(root))
        };
        if !path.is_absolute() || self.shared.volumes.working().any(contains_path) {
            return None;
        }
        // The caller may be in another mount namespace, where the path names another file.
        let opened = open_if_unchanged(&path, &Stamp::of(&metadata)).ok()??;
        (opened.metadata().ok()?.dev() == metadata.dev()).then_some((path, opened))
    }

    /// Makes references durable, then visible. Returns those with a new path.
    pub fn commit(&self, new: Vec<NewReference>) -> Result<Vec<Arc<Reference>>, StoreError> {
        let mut added = Vec::new();
        if new.is_empty() {
            return Ok(added);
        }
        self.change_lock.ensure_open()?;
        let flush = self.shared.volumes.durability == Durability::Fsync;
        let prepare = |_: &mut [u8], index: u64| {
            let NewReference { reference, outboard, .. } = &new[index as usize];
            let file = reference.open()?;
            if flush {
                file.sync_all()
                    .map_err(|error| StoreError::LostWrite { path: reference.path().to_owned(), error })?;
            }
            self.references.prepare(reference, outboard.as_deref(), flush)
        };
        let prepared = parallel_map(new.len() as u64, 8, &self.hasher.buffers, &prepare)?;
        let written = self.change_lock.acquire().and_then(|_guard| {
            for (index, mut prepared) in prepared {
                let NewReference { reference, replaces, .. } = &new[index as usize];
                if self.references.add(reference, replaces.as_deref(), &mut prepared)? {
                    added.push(reference.clone());
                }
            }
            self.shared
                .volumes
                .flush_dirs(self.shared.volumes.home(), vec![self.references.folder().to_owned()])
        });
        written.inspect_err(|_| added.iter().for_each(|reference| self.references.remove(reference)))?;
        self.shared.counts.committed.fetch_add(new.len() as u64, Relaxed);
        self.shared.notifier.notify();
        Ok(added)
    }
}
