//! Puts: content from this host goes in, and becomes visible and pinned all at once.

use std::collections::HashSet;
use std::fs::File;
use std::io::Read;
use std::sync::Arc;

use velo_object::pack::MAX_PACK_BYTES;
use velo_object::{
    BlobId, ObjectId, ObjectKind, Outboard, PACKED_FILE_BYTES, PIECE_BYTES, PackBuilder, PackEntry, PackStep,
    PageBuffer, Tree,
};

use crate::dir::FileKind;
use crate::error::At;
use crate::ingest::{ReadIn, SIDE_BY_SIDE_BYTES, TOGETHER, adopt, read_all_in, read_in, size_of};
use crate::publish::{Arrival, Pinned};
use crate::refer::New;
use crate::space::Reservation;
use crate::spool::{Spool, Spooled};
use crate::store::{Inner, Store};
use crate::{Ingested, StoreError};
use velo_files::cores::on_all_cores;

/// Maximum number of files that a put keeps open until their flush. For further files, a lost write is
/// reported only while the kernel caches their inodes.
const KEPT_OPEN: usize = 64;

/// Assumed size of a stream of unknown length, for choosing its volume.
const UNKNOWN_BYTES: u64 = 1 << 30;

/// A put in progress. Its content is neither visible nor evictable before the commit. Dropping it without a
/// commit deletes its files.
#[derive(Debug)]
pub struct Put {
    inner: Arc<Inner>,
    arrivals: Vec<Arrival>,
    /// One for each volume with staged files.
    reservations: Vec<Reservation>,
    /// New and existing files that this put protects from eviction.
    held: HashSet<BlobId>,
    /// Blobs that the store already had.
    known: HashSet<BlobId>,
    packs: Option<PackBuilder>,
    /// Set if a pack could not be written. Small blobs are then missing, so the put cannot be committed.
    broken: bool,
    spool: Option<Spool>,
    made_packs: Vec<Ingested>,
    /// Files that stay where they are.
    in_place: Vec<New>,
    large: HashSet<BlobId>,
}

impl Store {
    /// Begins a put.
    ///
    /// # Errors
    /// [`StoreError::Closed`].
    pub fn begin_put(&self) -> Result<Put, StoreError> {
        self.0.writable()?;
        Ok(Put {
            inner: self.0.clone(),
            arrivals: Vec::new(),
            reservations: Vec::new(),
            held: HashSet::new(),
            known: HashSet::new(),
            packs: Some(PackBuilder::new()),
            broken: false,
            spool: None,
            made_packs: Vec::new(),
            in_place: Vec::new(),
            large: Default::default(),
        })
    }

    /// Stores a stream as a loose blob, without adding a pin. Stores nothing unless it hashes to `id`.
    ///
    /// # Errors
    /// [`StoreError::Mismatch`], [`StoreError::Full`], [`StoreError::Io`].
    pub fn ingest_expected(&self, reader: &mut dyn Read, id: BlobId) -> Result<Ingested, StoreError> {
        // An existing pin must protect this copy, even if the content is also kept in place.
        self.0.set_spare(&id, false)?;
        if let Some(record) = self.0.sound_file(&id)? {
            return Ok(Ingested { blob: id, size_bytes: record.size_bytes, known: true });
        }
        self.ingest(reader, UNKNOWN_BYTES, |spooled| match spooled.hashed.id {
            found if found != id => Err(StoreError::Mismatch { expected: id, found }),
            _ => Ok(()),
        })
    }

    /// Stores a stream of unknown id as a loose blob, without adding a pin. Stores nothing unless it has
    /// exactly `size_bytes`, so the writer can cancel by closing the stream early.
    ///
    /// # Errors
    /// [`StoreError::SourceChanged`], [`StoreError::Full`], [`StoreError::Io`].
    pub fn ingest_sized(&self, reader: &mut dyn Read, size_bytes: u64) -> Result<Ingested, StoreError> {
        self.ingest(reader, size_bytes, |spooled| match spooled.size_bytes {
            after_bytes if after_bytes != size_bytes => {
                Err(StoreError::SourceChanged { before_bytes: size_bytes, after_bytes })
            }
            _ => Ok(()),
        })
    }

    fn ingest(
        &self,
        reader: &mut dyn Read,
        expected_bytes: u64,
        check: impl FnOnce(&Spooled) -> Result<(), StoreError>,
    ) -> Result<Ingested, StoreError> {
        let inner = &self.0;
        let mut spool = Spool::new(inner, expected_bytes)?;
        let mut buffer = PageBuffer::new(256 << 10);
        loop {
            match reader.read(&mut buffer) {
                Ok(0) => break,
                Ok(read) => spool.append(inner, &buffer[..read])?,
                Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error).at("the source"),
            }
        }
        let spooled = spool.finish(inner)?;
        check(&spooled)?;
        inner.count_ingested(spooled.size_bytes);
        inner.keep_spooled(spooled)
    }

    /// Stores an immutable file as a loose blob, without adding a pin. The file is hard-linked if it has mode
    /// 0444, belongs to the store's user and is on the file system of a volume. Otherwise it is copied.
    ///
    /// # Errors
    /// [`StoreError::NotAFile`], [`StoreError::SourceChanged`], [`StoreError::Full`], [`StoreError::Io`].
    pub fn adopt(&self, file: &File, size_bytes: u64) -> Result<Ingested, StoreError> {
        self.0.keep_spooled(adopt(&self.0, file, size_bytes)?)
    }
}

impl Inner {
    /// Commits a temporary file as a loose blob, unless the store has an intact copy.
    pub fn keep_spooled(&self, spooled: Spooled) -> Result<Ingested, StoreError> {
        let (id, size_bytes) = (spooled.hashed.id, spooled.size_bytes);
        if self.sound_file(&id)?.is_some() {
            return Ok(Ingested { blob: id, size_bytes, known: true });
        }
        let Spooled { scratch, file, hashed, .. } = &spooled;
        let arrival = Arrival {
            id,
            kind: FileKind::Loose,
            volume: scratch.volume().clone(),
            path: scratch.path().to_owned(),
            file: file.clone(),
            size_bytes,
            outboard: hashed.outboard.as_ref().map(Outboard::encode),
            contents: Vec::new(),
            resumed: false,
        };
        self.publish(&[arrival], None)?;
        Ok(Ingested { blob: id, size_bytes, known: false })
    }
}

impl Put {
    /// Ingests an entire regular file, regardless of its position. Call this in tree order, because files up
    /// to [`PACKED_FILE_BYTES`] are appended to the packs.
    ///
    /// # Errors
    /// [`StoreError::NotAFile`], [`StoreError::SourceChanged`], [`StoreError::Full`], [`StoreError::Io`]. The
    /// put can continue without that file. If a pack could not be written, it fails with
    /// [`StoreError::PutBroken`] from then on.
    pub fn file(&mut self, file: &File) -> Result<Ingested, StoreError> {
        let size_bytes = size_of(file)?;
        let read = read_in(&self.inner, file, size_bytes, self.inner.threads)?;
        self.take_read(read)
    }

    /// Ingests several files, in the order of the tree: as [`Put::file`] for each, but on all cores.
    ///
    /// # Errors
    /// Those of [`Put::file`]. Some of the other files may have been ingested.
    pub fn files(&mut self, files: &[File]) -> Result<Vec<Ingested>, StoreError> {
        let inner = self.inner.clone();
        let sizes = files.iter().map(size_of).collect::<Result<Vec<u64>, _>>()?;
        let mut ingested = Vec::with_capacity(files.len());
        let mut at = 0;
        while at < files.len() {
            // A large file uses all cores. Smaller files are read concurrently.
            let run = sizes[at..].iter().take_while(|size| **size <= SIDE_BY_SIDE_BYTES).count();
            if run == 0 {
                ingested.push(self.file(&files[at])?);
                at += 1;
                continue;
            }
            let together = run.div_ceil(inner.threads).min(TOGETHER);
            let groups: Vec<_> =
                files[at..at + run].chunks(together).zip(sizes[at..at + run].chunks(together)).collect();
            let read = |_: &mut [u8], index: u64| {
                let (files, sizes) = groups[index as usize];
                read_all_in(&inner, files, sizes)
            };
            let mut all = on_all_cores(groups.len() as u64, inner.threads, &inner.buffers, &read)?;
            all.sort_by_key(|(index, _)| *index);
            for read in all.into_iter().flat_map(|(_, group)| group) {
                ingested.push(self.take_read(read)?);
            }
            at += run;
        }
        Ok(ingested)
    }

    /// Like [`Put::files`], but files of more than one piece are only hashed and become references. A file is
    /// still copied if it is open for writing, or if its changes could go unnoticed.
    ///
    /// # Errors
    /// As [`Put::files`].
    pub fn files_in_place(&mut self, files: &[File]) -> Result<Vec<Ingested>, StoreError> {
        let sizes = files.iter().map(size_of).collect::<Result<Vec<u64>, _>>()?;
        let mut ingested = Vec::with_capacity(files.len());
        while let Some(size_bytes) = sizes.get(ingested.len()) {
            let at = ingested.len();
            if *size_bytes <= PIECE_BYTES {
                let small = sizes[at..].iter().take_while(|size| **size <= PIECE_BYTES).count();
                ingested.extend(self.files(&files[at..at + small])?);
            } else {
                ingested.push(self.file_in_place(&files[at])?);
            }
        }
        Ok(ingested)
    }

    fn file_in_place(&mut self, file: &File) -> Result<Ingested, StoreError> {
        let Some(new) = self.inner.referring_unknown(file)? else { return self.file(file) };
        let (blob, size_bytes) = (new.id(), new.size_bytes());
        self.hold(blob);
        let stored = self.inner.sound_file(&blob)?.is_some();
        if stored {
            self.known.insert(blob);
        }
        let known = !self.large.insert(blob) || stored;
        if !stored || !self.inner.references.locations(&blob).is_empty() {
            self.in_place.push(new);
        }
        Ok(Ingested { blob, size_bytes, known })
    }

    fn take_read(&mut self, read: ReadIn) -> Result<Ingested, StoreError> {
        match read {
            ReadIn::Small(blob, content) => self.lay(blob, &content),
            ReadIn::Large(spooled) => self.take(spooled, FileKind::Loose, Vec::new()),
        }
    }

    /// Ingests a small blob from memory, such as the target of a symbolic link. Call this in tree order.
    ///
    /// # Errors
    /// [`StoreError::NotSmall`]; [`StoreError::Full`], [`StoreError::Io`], and [`StoreError::PutBroken`] from then on.
    pub fn small(&mut self, content: &[u8]) -> Result<Ingested, StoreError> {
        self.smalls(&[content]).map(|ingested| ingested[0])
    }

    /// Like [`Put::small`] for several blobs, which are hashed as a batch.
    ///
    /// # Errors
    /// As [`Put::small`].
    pub fn smalls(&mut self, contents: &[&[u8]]) -> Result<Vec<Ingested>, StoreError> {
        if let Some(large) = contents.iter().find(|content| content.len() as u64 > PACKED_FILE_BYTES) {
            return Err(StoreError::NotSmall(large.len() as u64));
        }
        BlobId::of_many(contents)
            .into_iter()
            .zip(contents)
            .map(|(id, content)| self.lay(id, content))
            .collect()
    }

    /// Appends a small blob to the current pack.
    fn lay(&mut self, blob: BlobId, content: &[u8]) -> Result<Ingested, StoreError> {
        self.check_whole()?;
        let size_bytes = content.len() as u64;
        let Self { inner, packs, broken, spool, .. } = self;
        let Some(builder) = packs.as_mut() else { return Err(StoreError::Ended(blob)) };
        let mut closed = Vec::new();
        let pushed = builder.push(blob, content, |step| pack_step(inner, spool, &mut closed, step));
        let fresh = pushed.inspect_err(|_| *broken = true)?;
        for (spooled, entries) in closed {
            self.take_pack(spooled, entries)?;
        }
        self.inner.count_ingested(size_bytes);
        Ok(Ingested { blob, size_bytes, known: !fresh })
    }

    fn check_whole(&self) -> Result<(), StoreError> {
        if self.broken { Err(StoreError::PutBroken) } else { Ok(()) }
    }

    /// Closes the last pack and returns all packs in order. Idempotent. No small blob may be added
    /// afterwards.
    ///
    /// # Errors
    /// [`StoreError::Full`], [`StoreError::Io`], and [`StoreError::PutBroken`] from then on.
    pub fn finish_packs(&mut self) -> Result<Vec<Ingested>, StoreError> {
        self.check_whole()?;
        if let Some(builder) = self.packs.take() {
            let mut closed = Vec::new();
            let Self { inner, broken, spool, .. } = self;
            let finished = builder.finish(|step| pack_step(inner, spool, &mut closed, step));
            finished.inspect_err(|_| *broken = true)?;
            for (spooled, entries) in closed {
                self.take_pack(spooled, entries)?;
            }
        }
        Ok(self.made_packs.clone())
    }

    /// Makes the content durable and visible, and pins `root`. For a tree, pass its `table` unless that is
    /// already stored. All blobs of the root must be in this put or in the store.
    ///
    /// # Errors
    /// [`StoreError::Missing`], [`StoreError::Mismatch`] if `table` does not hash to `root`,
    /// [`StoreError::Tree`], [`StoreError::Full`], [`StoreError::Io`]. Nothing becomes visible then.
    pub fn commit(mut self, root: ObjectId, table: Option<&[u8]>) -> Result<(), StoreError> {
        self.finish_packs()?;
        if root.kind == ObjectKind::Tree {
            self.check_tree(root, table)?;
        } else if !self.has_packed(&root.blob) && !self.has(&root.blob)? {
            return Err(StoreError::Missing { root, first: root.blob, count: 1 });
        }
        let known: Vec<BlobId> = self.known.iter().copied().collect();
        let in_place = self.inner.write_down(std::mem::take(&mut self.in_place))?;
        self.inner.publish(&self.arrivals, Some(Pinned { root, known: &known })).inspect_err(|_| {
            in_place.iter().for_each(|reference| self.inner.references.remove(reference));
        })?;
        self.arrivals.clear();
        Ok(())
    }

    fn check_tree(&mut self, root: ObjectId, table: Option<&[u8]>) -> Result<(), StoreError> {
        let inner = self.inner.clone();
        let missing = {
            let kept;
            let bytes = match table {
                Some(bytes) => {
                    let found = BlobId::of(bytes);
                    if found != root.blob {
                        return Err(StoreError::Mismatch { expected: root.blob, found });
                    }
                    bytes
                }
                None => {
                    if !self.has(&root.blob)? {
                        return Err(StoreError::NotFound(root.blob));
                    }
                    kept = inner.tree(&root.blob)?.into_bytes();
                    &kept[..]
                }
            };
            let tree = Tree::parse(bytes).map_err(|error| StoreError::Tree { tree: root.blob, error })?;
            let mut missing = Vec::new();
            for named in tree.packs().chain(tree.blobs()) {
                if !self.has(&named.blob)? {
                    missing.push(named.blob);
                }
            }
            missing
        };
        if let Some(first) = missing.first() {
            return Err(StoreError::Missing { root, first: *first, count: missing.len() as u64 });
        }
        let Some(bytes) = table else { return Ok(()) };
        self.hold(root.blob);
        if inner.sound_file(&root.blob)?.is_some() {
            self.known.insert(root.blob);
        } else if !self.large.contains(&root.blob) {
            let mut spool = Spool::new(&inner, bytes.len() as u64)?;
            spool.append(&inner, bytes)?;
            let spooled = spool.finish(&inner)?;
            self.take(spooled, FileKind::Loose, Vec::new())?;
        }
        Ok(())
    }

    /// Whether a new pack of this put contains the blob.
    fn has_packed(&self, id: &BlobId) -> bool {
        self.arrivals.iter().flat_map(|arrival| &arrival.contents).any(|entry| entry.blob == *id)
    }

    /// Whether the blob is a file of this put or is stored. If so, it is held until the put ends.
    fn has(&mut self, id: &BlobId) -> Result<bool, StoreError> {
        Ok(self.large.contains(id) || self.has_stored(id)?)
    }

    /// Whether the blob is stored, loose or packed. The lookup is repeated after taking the hold, because the
    /// file could be evicted in between. A referenced blob is copied into the store.
    fn has_stored(&mut self, id: &BlobId) -> Result<bool, StoreError> {
        self.inner.set_spare(id, false)?;
        loop {
            match self.inner.locate(id)? {
                Some(located) if !self.hold(located.file) => {
                    self.known.insert(*id);
                    return Ok(true);
                }
                Some(_) => {}
                None if self.inner.bring_in(id)? => {}
                None => return Ok(false),
            }
        }
    }

    /// Returns false if the file was already held.
    fn hold(&mut self, file: BlobId) -> bool {
        let fresh = self.held.insert(file);
        if fresh {
            self.inner.files.hold(file);
        }
        fresh
    }

    fn take_pack(&mut self, spooled: Spooled, entries: Vec<PackEntry>) -> Result<(), StoreError> {
        let pack = self.take(spooled, FileKind::Pack, entries);
        self.broken |= pack.is_err();
        self.made_packs.push(pack?);
        Ok(())
    }

    /// Keeps a temporary file for the commit, or deletes it if the blob is already stored.
    fn take(
        &mut self,
        spooled: Spooled,
        kind: FileKind,
        contents: Vec<PackEntry>,
    ) -> Result<Ingested, StoreError> {
        let Spooled { scratch, file, hashed, size_bytes, reservation } = spooled;
        let blob = hashed.id;
        // Hold before the lookup, so that the file cannot be evicted in between.
        self.hold(blob);
        // A loose copy does not replace a pack, because its entries are not indexed.
        let found = self.inner.sound_file(&blob)?;
        self.inner.set_spare(&blob, false)?;
        let stored = found.is_some_and(|record| kind == FileKind::Loose || record.kind == FileKind::Pack);
        if kind == FileKind::Pack
            && let Some(pending) = self.arrivals.iter_mut().find(|arrival| arrival.id == blob)
        {
            // This put already has the same bytes as a loose blob.
            (pending.kind, pending.contents) = (kind, contents.clone());
        }
        let known = stored || self.large.contains(&blob);
        if stored {
            self.known.insert(blob);
        }
        if !known {
            self.arrivals.push(Arrival {
                id: blob,
                kind,
                volume: scratch.volume().clone(),
                path: scratch.keep(),
                file: file.filter(|_| self.arrivals.len() < KEPT_OPEN),
                size_bytes,
                outboard: hashed.outboard.as_ref().map(Outboard::encode),
                contents,
                resumed: false,
            });
            match self.reservations.iter().find(|own| own.volume.number == reservation.volume.number) {
                Some(own) => own.join(reservation),
                None => self.reservations.push(reservation),
            }
        }
        self.large.insert(blob);
        Ok(Ingested { blob, size_bytes, known })
    }
}

fn pack_step(
    inner: &Inner,
    spool: &mut Option<Spool>,
    closed: &mut Vec<(Spooled, Vec<PackEntry>)>,
    step: PackStep<'_>,
) -> Result<(), StoreError> {
    match step {
        PackStep::Append(bytes) => {
            let open = match spool {
                Some(open) => open,
                None => spool.insert(Spool::new(inner, MAX_PACK_BYTES)?),
            };
            open.append(inner, bytes)
        }
        PackStep::Close(entries) => {
            if let Some(open) = spool.take() {
                closed.push((open.finish(inner)?, entries));
            }
            Ok(())
        }
    }
}

impl Drop for Put {
    fn drop(&mut self) {
        for arrival in &self.arrivals {
            arrival.volume.discard(&arrival.path);
        }
        for id in &self.held {
            self.inner.files.release(id);
        }
    }
}
