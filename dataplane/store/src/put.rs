//! Puts: transactions that store local content, then make it visible and pin it in one step.

use std::collections::HashSet;
use std::fs::File;
use std::sync::Arc;

use velo_files::cores::parallel_map;
use velo_object::pack::MAX_PACK_BYTES;
use velo_object::{
    BlobId, ObjectId, ObjectKind, Outboard, PACKED_FILE_BYTES, PIECE_BYTES, PackBuilder, PackEntry, PackStep,
    Tree,
};
use velo_socket::Owner;

use crate::catalog::Catalog;
use crate::copier::Copier;
use crate::dir::FileKind;
use crate::hashing::Hasher;
use crate::in_place::{InPlace, NewReference};
use crate::ingest::source::{
    MAX_BATCH_SIZE, MAX_CONCURRENT_FILE_BYTES, SourceContent, read_source, read_sources, regular_file_size,
};
use crate::ingest::spool::{Spool, SpooledBlob, Spooler};
use crate::memory::write_behind::WriteBehind;
use crate::pins::spare::Spares;
use crate::publish::{Publisher, RootPin};
use crate::references::References;
use crate::shared::Shared;
use crate::staged_file::{InMemory, StagedFile};
use crate::verifier::Verifier;
use crate::volumes::reservation::Reservation;
use crate::{Ingested, StoreError};

/// Maximum number of files that a put keeps open until their flush. For further files, a lost write is
/// reported only while the kernel caches their inodes.
const MAX_OPEN_FILES: usize = 64;

/// The parts of the store that a put uses.
#[derive(Debug)]
pub(crate) struct PutContext {
    shared: Arc<Shared>,
    references: Arc<References>,
    hasher: Arc<Hasher>,
    catalog: Arc<Catalog>,
    spares: Arc<Spares>,
    publisher: Arc<Publisher>,
    verifier: Arc<Verifier>,
    spooler: Arc<Spooler>,
    in_place: Arc<InPlace>,
    copier: Arc<Copier>,
    write_behind: Arc<WriteBehind>,
}

impl PutContext {
    #[expect(clippy::too_many_arguments, reason = "one for each dependency")]
    pub fn new(
        shared: &Arc<Shared>,
        references: &Arc<References>,
        hasher: &Arc<Hasher>,
        catalog: &Arc<Catalog>,
        spares: &Arc<Spares>,
        publisher: &Arc<Publisher>,
        verifier: &Arc<Verifier>,
        spooler: &Arc<Spooler>,
        in_place: &Arc<InPlace>,
        copier: &Arc<Copier>,
        write_behind: &Arc<WriteBehind>,
    ) -> Arc<Self> {
        Arc::new(Self {
            shared: shared.clone(),
            references: references.clone(),
            hasher: hasher.clone(),
            catalog: catalog.clone(),
            spares: spares.clone(),
            publisher: publisher.clone(),
            verifier: verifier.clone(),
            spooler: spooler.clone(),
            in_place: in_place.clone(),
            copier: copier.clone(),
            write_behind: write_behind.clone(),
        })
    }
}

/// A put in progress. Its content is neither visible nor evictable before the commit. Dropping it without a
/// commit deletes its files.
#[derive(Debug)]
pub struct Put {
    context: Arc<PutContext>,
    staged_files: Vec<StagedFile>,
    /// One for each volume with staged files.
    reservations: Vec<Reservation>,
    /// New and existing files that this put protects from eviction.
    held: HashSet<BlobId>,
    /// Blobs that the store already had.
    existing: HashSet<BlobId>,
    packs: Option<PackBuilder>,
    /// Set if a pack could not be written. Small blobs are then missing, so the put cannot be committed.
    broken: bool,
    spool: Option<Spool>,
    finished_packs: Vec<Ingested>,
    /// References to register at the commit.
    in_place: Vec<NewReference>,
    /// The loose blobs, packs and references of this put.
    file_ids: HashSet<BlobId>,
}

impl Put {
    pub(crate) fn new(context: &Arc<PutContext>) -> Self {
        Self {
            context: context.clone(),
            staged_files: Vec::new(),
            reservations: Vec::new(),
            held: HashSet::new(),
            existing: HashSet::new(),
            packs: Some(PackBuilder::new()),
            broken: false,
            spool: None,
            finished_packs: Vec::new(),
            in_place: Vec::new(),
            file_ids: HashSet::new(),
        }
    }

    /// Ingests an entire regular file, regardless of its position. Call this in tree order, because files up
    /// to [`PACKED_FILE_BYTES`] are appended to the packs.
    ///
    /// # Errors
    /// [`StoreError::NotAFile`], [`StoreError::SourceChanged`], [`StoreError::Full`], [`StoreError::Io`]. The
    /// put can continue without that file. If a pack could not be written, it fails with
    /// [`StoreError::PutBroken`] from then on.
    pub fn ingest_file(&mut self, file: &File) -> Result<Ingested, StoreError> {
        let size_bytes = regular_file_size(file)?;
        let read = read_source(&self.context.spooler, file, size_bytes, self.context.hasher.threads)?;
        self.add_content(read)
    }

    /// Ingests several files, in the order of the tree: as [`Put::ingest_file`] for each, but on all cores.
    ///
    /// # Errors
    /// Those of [`Put::ingest_file`]. Some of the other files may have been ingested.
    pub fn ingest_files(&mut self, files: &[File]) -> Result<Vec<Ingested>, StoreError> {
        let sizes = files.iter().map(regular_file_size).collect::<Result<Vec<u64>, _>>()?;
        let mut ingested = Vec::with_capacity(files.len());
        let mut at = 0;
        while at < files.len() {
            // A large file uses all cores. Smaller files are read concurrently.
            let run = sizes[at..].iter().take_while(|size| **size <= MAX_CONCURRENT_FILE_BYTES).count();
            if run == 0 {
                ingested.push(self.ingest_file(&files[at])?);
                at += 1;
                continue;
            }
            let batch_size = run.div_ceil(self.context.hasher.threads).min(MAX_BATCH_SIZE);
            let groups: Vec<_> =
                files[at..at + run].chunks(batch_size).zip(sizes[at..at + run].chunks(batch_size)).collect();
            let read = |_: &mut [u8], index: u64| {
                let (files, sizes) = groups[index as usize];
                read_sources(&self.context.spooler, files, sizes)
            };
            let mut results = parallel_map(
                groups.len() as u64,
                self.context.hasher.threads,
                &self.context.hasher.buffers,
                &read,
            )?;
            results.sort_by_key(|(index, _)| *index);
            for read in results.into_iter().flat_map(|(_, group)| group) {
                ingested.push(self.add_content(read)?);
            }
            at += run;
        }
        Ok(ingested)
    }

    /// Like [`Put::ingest_files`], but files of more than one piece are only hashed and become references. A file is
    /// still copied if it is open for writing, or if its changes could go unnoticed.
    ///
    /// # Errors
    /// As [`Put::ingest_files`].
    pub fn ingest_files_in_place(&mut self, files: &[File]) -> Result<Vec<Ingested>, StoreError> {
        let sizes = files.iter().map(regular_file_size).collect::<Result<Vec<u64>, _>>()?;
        let mut ingested = Vec::with_capacity(files.len());
        while let Some(size_bytes) = sizes.get(ingested.len()) {
            let at = ingested.len();
            if *size_bytes <= PIECE_BYTES {
                let small = sizes[at..].iter().take_while(|size| **size <= PIECE_BYTES).count();
                ingested.extend(self.ingest_files(&files[at..at + small])?);
            } else {
                ingested.push(self.ingest_file_in_place(&files[at])?);
            }
        }
        Ok(ingested)
    }

    fn ingest_file_in_place(&mut self, file: &File) -> Result<Ingested, StoreError> {
        let Some(new) = self.context.in_place.prepare_unknown(file)? else { return self.ingest_file(file) };
        let blob = new.id();
        let size_bytes = new.size_bytes();
        self.hold(blob);
        let stored = self.context.verifier.verified_record(&blob)?.is_some();
        if stored {
            self.existing.insert(blob);
        }
        let known = !self.file_ids.insert(blob) || stored;
        if !stored || !self.context.references.locations(&blob).is_empty() {
            self.in_place.push(new);
        }
        Ok(Ingested { blob, size_bytes, known })
    }

    fn add_content(&mut self, read: SourceContent) -> Result<Ingested, StoreError> {
        match read {
            SourceContent::Small(blob, content) => self.add_to_pack(blob, &content),
            SourceContent::Large(spooled) => self.add_file(spooled, FileKind::Loose, Vec::new()),
        }
    }

    /// Ingests a small blob from memory, such as the target of a symbolic link. Call this in tree order.
    ///
    /// # Errors
    /// [`StoreError::NotSmall`]; [`StoreError::Full`], [`StoreError::Io`], and [`StoreError::PutBroken`] from
    /// then on.
    pub fn ingest_small(&mut self, content: &[u8]) -> Result<Ingested, StoreError> {
        self.ingest_small_batch(&[content]).map(|ingested| ingested[0])
    }

    /// Like [`Put::ingest_small`] for several blobs, which are hashed as a batch.
    ///
    /// # Errors
    /// As [`Put::ingest_small`].
    pub fn ingest_small_batch(&mut self, contents: &[&[u8]]) -> Result<Vec<Ingested>, StoreError> {
        if let Some(large) = contents.iter().find(|content| content.len() as u64 > PACKED_FILE_BYTES) {
            return Err(StoreError::NotSmall(large.len() as u64));
        }
        BlobId::of_many(contents)
            .into_iter()
            .zip(contents)
            .map(|(id, content)| self.add_to_pack(id, content))
            .collect()
    }

    /// Appends a small blob to the current pack.
    fn add_to_pack(&mut self, blob: BlobId, content: &[u8]) -> Result<Ingested, StoreError> {
        self.check_not_broken()?;
        let size_bytes = content.len() as u64;
        let Self { context, packs, broken, spool, .. } = self;
        let Some(builder) = packs.as_mut() else { return Err(StoreError::Ended(blob)) };
        let mut closed = Vec::new();
        let pushed =
            builder.push(blob, content, |step| pack_step(&context.spooler, spool, &mut closed, step));
        let is_new = pushed.inspect_err(|_| *broken = true)?;
        for (spooled, entries) in closed {
            self.add_pack(spooled, entries)?;
        }
        self.context.shared.count_ingested(size_bytes);
        Ok(Ingested { blob, size_bytes, known: !is_new })
    }

    fn check_not_broken(&self) -> Result<(), StoreError> {
        if self.broken { Err(StoreError::PutBroken) } else { Ok(()) }
    }

    /// Closes the last pack and returns all packs in order. Idempotent. No small blob may be added
    /// afterwards.
    ///
    /// # Errors
    /// [`StoreError::Full`], [`StoreError::Io`], and [`StoreError::PutBroken`] from then on.
    pub fn finish_packs(&mut self) -> Result<Vec<Ingested>, StoreError> {
        self.check_not_broken()?;
        if let Some(builder) = self.packs.take() {
            let mut closed = Vec::new();
            let Self { context, broken, spool, .. } = self;
            let finished = builder.finish(|step| pack_step(&context.spooler, spool, &mut closed, step));
            finished.inspect_err(|_| *broken = true)?;
            for (spooled, entries) in closed {
                self.add_pack(spooled, entries)?;
            }
        }
        Ok(self.finished_packs.clone())
    }

    /// Makes the content durable and visible, and pins `root`. For a tree, pass its `table` unless that is
    /// already stored. All blobs of the root must be in this put or in the store.
    ///
    /// # Errors
    /// [`StoreError::Missing`], [`StoreError::Mismatch`] if `table` does not hash to `root`,
    /// [`StoreError::Tree`], [`StoreError::Full`], [`StoreError::Io`]. Nothing becomes visible then.
    pub fn commit(self, root: ObjectId, table: Option<&[u8]>) -> Result<(), StoreError> {
        self.commit_as(Owner::Put(None), root, table)
    }

    /// Like [`Put::commit`], for another owner than a put without a name.
    ///
    /// # Errors
    /// As for [`Put::commit`].
    pub fn commit_as(mut self, owner: Owner, root: ObjectId, table: Option<&[u8]>) -> Result<(), StoreError> {
        self.finish_packs()?;
        if root.kind == ObjectKind::Tree {
            self.check_tree(root, table)?;
        } else if !self.has_packed(&root.blob) && !self.hold_if_present(&root.blob)? {
            return Err(StoreError::Missing { root, first: root.blob, count: 1 });
        }
        let known: Vec<BlobId> = self.existing.iter().copied().collect();
        known.iter().try_for_each(|id| self.context.write_behind.write(id))?;
        let in_place = self.context.in_place.commit(std::mem::take(&mut self.in_place))?;
        self.context
            .publisher
            .publish(&self.staged_files, Some(RootPin { root, owner, existing: &known }))
            .inspect_err(|_| {
            in_place.iter().for_each(|reference| self.context.references.remove(reference));
        })?;
        self.staged_files.clear();
        Ok(())
    }

    fn check_tree(&mut self, root: ObjectId, table: Option<&[u8]>) -> Result<(), StoreError> {
        let missing = {
            let stored_table;
            let bytes = match table {
                Some(bytes) => {
                    let found = BlobId::of(bytes);
                    if found != root.blob {
                        return Err(StoreError::Mismatch { expected: root.blob, found });
                    }
                    bytes
                }
                None => {
                    if !self.hold_if_present(&root.blob)? {
                        return Err(StoreError::NotFound(root.blob));
                    }
                    stored_table = self.context.verifier.tree(&root.blob)?.into_bytes();
                    &stored_table[..]
                }
            };
            let tree = Tree::parse(bytes).map_err(|error| StoreError::Tree { tree: root.blob, error })?;
            let mut missing = Vec::new();
            for sized_blob in tree.packs().chain(tree.blobs()) {
                if !self.hold_if_present(&sized_blob.blob)? {
                    missing.push(sized_blob.blob);
                }
            }
            missing
        };
        if let Some(first) = missing.first() {
            return Err(StoreError::Missing { root, first: *first, count: missing.len() as u64 });
        }
        let Some(bytes) = table else { return Ok(()) };
        self.hold(root.blob);
        // Hash the stored table even if its stamp matches, because the pin's file list is read from it.
        match self.context.verifier.tree(&root.blob) {
            Ok(_) | Err(StoreError::NotFound(_) | StoreError::Damaged(_)) => {}
            Err(error) => return Err(error),
        }
        if self.context.verifier.verified_record(&root.blob)?.is_some() {
            self.existing.insert(root.blob);
        } else if !self.file_ids.contains(&root.blob) {
            let mut spool = Spool::new(&self.context.spooler, bytes.len() as u64)?;
            spool.append(&self.context.spooler, bytes)?;
            let spooled = spool.finish(&self.context.spooler)?;
            self.add_file(spooled, FileKind::Loose, Vec::new())?;
        }
        Ok(())
    }

    /// Whether a new pack of this put contains the blob.
    fn has_packed(&self, id: &BlobId) -> bool {
        self.staged_files.iter().flat_map(|staged| &staged.contents).any(|entry| entry.blob == *id)
    }

    /// Whether the blob is a file of this put or is stored. If so, it is held until the put ends.
    fn hold_if_present(&mut self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.file_ids.contains(id) || self.hold_if_stored(id)?)
    }

    /// Whether the blob is stored, loose or packed. The lookup is repeated after taking the hold, because the
    /// file could be evicted in between. A referenced blob is copied into the store.
    fn hold_if_stored(&mut self, id: &BlobId) -> Result<bool, StoreError> {
        self.context.spares.set_spare(id, false)?;
        loop {
            match self.context.catalog.locate(id)? {
                Some(located) if !self.hold(located.file) => {
                    self.existing.insert(*id);
                    return Ok(true);
                }
                Some(_) => {}
                None if self.context.copier.copy_to_store(id)? => {}
                None => return Ok(false),
            }
        }
    }

    /// Returns false if the file was already held.
    fn hold(&mut self, file: BlobId) -> bool {
        let is_new = self.held.insert(file);
        if is_new {
            self.context.catalog.files.hold(file);
        }
        is_new
    }

    fn add_pack(&mut self, spooled: SpooledBlob, entries: Vec<PackEntry>) -> Result<(), StoreError> {
        let pack = self.add_file(spooled, FileKind::Pack, entries);
        self.broken |= pack.is_err();
        self.finished_packs.push(pack?);
        Ok(())
    }

    /// Keeps a temporary file for the commit, or deletes it if the blob is already stored.
    fn add_file(
        &mut self,
        spooled: SpooledBlob,
        kind: FileKind,
        contents: Vec<PackEntry>,
    ) -> Result<Ingested, StoreError> {
        let SpooledBlob { temp_file, file, hashed, size_bytes, reservation } = spooled;
        let blob = hashed.id;
        // Hold before the lookup, so that the file cannot be evicted in between.
        self.hold(blob);
        // A loose copy does not replace a pack, because its entries are not indexed.
        let stored_record = self.context.verifier.verified_record(&blob)?;
        self.context.spares.set_spare(&blob, false)?;
        let stored =
            stored_record.is_some_and(|record| kind == FileKind::Loose || record.kind == FileKind::Pack);
        if kind == FileKind::Pack
            && let Some(pending) = self.staged_files.iter_mut().find(|staged| staged.id == blob)
        {
            // This put already has the same bytes as a loose blob.
            (pending.kind, pending.contents) = (kind, contents.clone());
        }
        let known = stored || self.file_ids.contains(&blob);
        if stored {
            self.existing.insert(blob);
        }
        if !known {
            self.staged_files.push(StagedFile {
                id: blob,
                kind,
                volume: temp_file.volume().clone(),
                path: temp_file.keep(),
                file: file.filter(|_| self.staged_files.len() < MAX_OPEN_FILES),
                size_bytes,
                outboard: hashed.outboard.as_ref().map(Outboard::encode),
                contents,
                resumed: false,
                memory: InMemory::No,
            });
            match self
                .reservations
                .iter()
                .find(|existing| existing.volume.number == reservation.volume.number)
            {
                Some(existing) => existing.merge(reservation),
                None => self.reservations.push(reservation),
            }
        }
        self.file_ids.insert(blob);
        Ok(Ingested { blob, size_bytes, known })
    }
}

fn pack_step(
    spooler: &Spooler,
    spool: &mut Option<Spool>,
    closed: &mut Vec<(SpooledBlob, Vec<PackEntry>)>,
    step: PackStep<'_>,
) -> Result<(), StoreError> {
    match step {
        PackStep::Append(bytes) => {
            let open = match spool {
                Some(open) => open,
                None => spool.insert(Spool::new(spooler, MAX_PACK_BYTES)?),
            };
            open.append(spooler, bytes)
        }
        PackStep::Close(entries) => {
            if let Some(open) = spool.take() {
                closed.push((open.finish(spooler)?, entries));
            }
            Ok(())
        }
    }
}

impl Drop for Put {
    fn drop(&mut self) {
        for staged in &self.staged_files {
            staged.volume.discard(&staged.path);
        }
        for id in &self.held {
            self.context.catalog.files.release(id);
        }
    }
}
