//! The table of references: complete blobs that are files of other owners, outside the store.
//!
//! A blob has one reference for each of its locations. The store checks a location before each use. An absent
//! file stays in the table, because its disk may return. The store never writes, moves or deletes such a
//! file.
//!
//! | file in `references/` | content |
//! |---|---|
//! | `<hex>` | the location in slot 0 (see [`mod@reference`]); releases up to 0.14.0 read only this one |
//! | `<hex>.<slot>` | a further location |
//! | `<hex>.ob` | the outboard, for more than one piece |
//! | `<number>.new` | a file that is being written |
//!
//! A file that a transfer has just received is held open until its owner registers it under its final path,
//! so that peers and other transfers can read it meanwhile.

pub(crate) mod reference;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Bound;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::Mutex;
use velo_files::stamp::Stamp;
use velo_object::{BlobId, Outboard, Pieces};

use crate::check_queue::CheckQueue;
use crate::dir::{Dir, list_dir, remove_file};
use crate::error::At as _;
use crate::references::reference::{Reference, ReferencedFile, State};
use crate::{Location, StoreError};

/// Maximum number of held files. The CLI registers them after each job, which has at most 250.
const MAX_HELD: usize = 4096;

/// The locations of one blob by slot, so at most 256. Never empty.
type Slots = BTreeMap<u8, Arc<Reference>>;

#[derive(Debug, Default)]
struct Table {
    locations: BTreeMap<BlobId, Slots>,
    /// Received files that are not registered yet, with serial numbers for dropping the oldest.
    held: HashMap<BlobId, (u64, Arc<Reference>)>,
    /// Files of the folder that could not be deleted yet.
    undeleted: BTreeSet<PathBuf>,
    /// Blobs that have lost a location since [`References::take_lost`].
    lost: HashSet<BlobId>,
}

impl Table {
    fn delete(&mut self, path: PathBuf) {
        if let Err(error) = remove_file(&path) {
            tracing::warn!(%error, "cannot delete a reference file; will retry");
            self.undeleted.insert(path);
        }
    }

    fn rename(&mut self, from: &Path, to: &Path) -> Result<(), StoreError> {
        fs::rename(from, to).at(to)?;
        self.undeleted.remove(to);
        Ok(())
    }

    fn slot_of(&self, reference: &Reference) -> Option<u8> {
        let mut slots = self.locations.get(&reference.id)?.iter();
        slots.find(|(_, other)| std::ptr::eq(Arc::as_ptr(other), reference)).map(|(slot, _)| *slot)
    }
}

/// All references of a store.
#[derive(Debug)]
pub(crate) struct References {
    folder: PathBuf,
    table: Mutex<Table>,
    checks: Arc<CheckQueue>,
    serial: AtomicU64,
    generation: AtomicU64,
}

/// The temporary files of a reference. Dropping it deletes those that [`References::add`] has not renamed.
#[derive(Debug)]
pub(crate) struct PreparedReference<'a> {
    references: &'a References,
    record: Option<PathBuf>,
    outboard: Option<PathBuf>,
}

impl Drop for PreparedReference<'_> {
    fn drop(&mut self) {
        for path in self.record.take().into_iter().chain(self.outboard.take()) {
            self.references.table.lock().delete(path);
        }
    }
}

impl References {
    /// Loads the references of an earlier process. Files that must be hashed are reported to `checks`.
    pub fn load(dir: &Dir, checks: Arc<CheckQueue>) -> Result<Self, StoreError> {
        let folder = dir.folder("references");
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error).at(&folder),
            _ => {}
        }
        let mut locations: BTreeMap<BlobId, Slots> = BTreeMap::new();
        for name in list_dir(&folder)? {
            let path = folder.join(&name);
            let (hex, slot) = name.split_once('.').unwrap_or((&name, "0"));
            let (Ok(id), Ok(slot)) = (BlobId::from_hex(hex), slot.parse()) else { continue };
            match Reference::decode(id, &fs::read(&path).at(&path)?) {
                Some(reference) => _ = locations.entry(id).or_default().insert(slot, Arc::new(reference)),
                None => {
                    tracing::warn!(blob = %id, "the reference to a file is unusable: put it in place again");
                    remove_file(&path)?;
                }
            }
        }
        for name in list_dir(&folder)? {
            let id = name.split('.').next().and_then(|hex| BlobId::from_hex(hex).ok());
            if name.ends_with(".new") || id.is_some_and(|id| !locations.contains_key(&id)) {
                remove_file(&folder.join(&name))?;
            }
        }
        let table = Mutex::new(Table { locations, ..Table::default() });
        Ok(Self { folder, table, checks, serial: AtomicU64::new(0), generation: AtomicU64::new(0) })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    fn record_path(&self, id: &BlobId, slot: u8) -> PathBuf {
        self.folder.join(if slot == 0 { id.to_hex() } else { format!("{}.{slot}", id.to_hex()) })
    }

    fn outboard_path(&self, id: &BlobId) -> PathBuf {
        self.folder.join(id.to_hex() + ".ob")
    }

    /// A number that grows when a location is added, removed, lost or found again.
    pub fn generation(&self) -> u64 {
        self.generation.load(Relaxed)
    }

    /// All locations of a blob, the available ones first. Their files are not checked.
    pub fn locations(&self, id: &BlobId) -> Vec<Arc<Reference>> {
        let mut all: Vec<_> =
            self.table.lock().locations.get(id).into_iter().flat_map(Slots::values).cloned().collect();
        all.sort_by_cached_key(|reference| !reference.is_available());
        all
    }

    /// A location that can be read now.
    pub fn find_usable(&self, id: &BlobId) -> Option<Arc<Reference>> {
        self.locations(id).into_iter().find(|reference| self.probe(reference).is_usable())
    }

    /// Whether a location was usable at its last probe. This makes no system call.
    pub fn is_available(&self, id: &BlobId) -> bool {
        self.locations(id).first().is_some_and(|reference| reference.is_available())
    }

    /// Returns a received file that its owner has not registered yet.
    pub fn held(&self, id: &BlobId) -> Option<Arc<Reference>> {
        let reference = self.table.lock().held.get(id).map(|(_, reference)| reference.clone())?;
        self.probe(&reference).is_usable().then_some(reference)
    }

    /// Compares a file with its stamp, records the result, and queues a check if one is needed.
    pub fn probe(&self, reference: &Reference) -> State {
        let state = reference.state();
        let id = reference.id;
        let path = reference.path().display();
        if state == State::Changed {
            self.remove(reference);
            return state;
        }
        if reference.set_available(state.is_usable()) {
            self.generation.fetch_add(1, Relaxed);
            tracing::info!(blob = %id, %path, ?state, "the state of a file outside the store has changed");
            if state.is_usable() {
                self.checks.push(id);
            }
        }
        // A pin that is set after the disappearance has lost nothing, so that is reported only once.
        let has_disappeared = reference.set_absent(state == State::Absent);
        match state {
            State::Absent if has_disappeared => _ = self.table.lock().lost.insert(id),
            State::Touched | State::Suspect if reference.is_check_due() => self.checks.push(id),
            // The file is still suspect after its last check.
            State::Suspect => _ = self.table.lock().lost.insert(id),
            _ => {}
        }
        state
    }

    /// The blobs that were found to lack a location since the last call.
    pub fn take_lost(&self) -> HashSet<BlobId> {
        std::mem::take(&mut self.table.lock().lost)
    }

    /// Removes all locations of a blob. False if it had none.
    pub fn remove_all(&self, id: &BlobId) -> bool {
        let was_held = self.release_held(std::slice::from_ref(id));
        let mut table = self.table.lock();
        let Some(slots) = table.locations.remove(id) else { return was_held };
        slots.keys().rev().for_each(|slot| table.delete(self.record_path(id, *slot)));
        table.delete(self.outboard_path(id));
        table.lost.insert(*id);
        self.generation.fetch_add(1, Relaxed);
        true
    }

    /// Removes one location.
    pub fn remove(&self, reference: &Reference) {
        let mut table = self.table.lock();
        let id = &reference.id;
        if table.held.get(id).is_some_and(|(_, held)| std::ptr::eq(Arc::as_ptr(held), reference)) {
            table.held.remove(id);
        }
        let Some(slot) = table.slot_of(reference) else { return };
        tracing::info!(blob = %id, path = %reference.path().display(), "the node no longer uses this file");
        let mut slots = table.locations.remove(id).unwrap_or_default();
        slots.remove(&slot);
        // The last location fills the gap, so that slot 0 stays in use.
        let gap = self.record_path(id, slot);
        match slots.last_entry().filter(|last| *last.key() > slot) {
            Some(last) if table.rename(&self.record_path(id, *last.key()), &gap).is_ok() => {
                let last_reference = last.remove();
                slots.insert(slot, last_reference);
            }
            _ => table.delete(gap),
        }
        if slots.is_empty() {
            table.delete(self.outboard_path(id));
        } else {
            table.locations.insert(*id, slots);
        }
        table.lost.extend((!reference.is_absent()).then_some(*id));
        self.generation.fetch_add(1, Relaxed);
    }

    /// Retries failed deletions, until one fails again.
    pub fn delete_leftovers(&self) {
        let mut table = self.table.lock();
        while table.undeleted.first().is_some_and(|path| remove_file(path).is_ok()) {
            table.undeleted.pop_first();
        }
    }

    /// Holds a received and verified file open until its owner registers it.
    pub fn hold(&self, id: BlobId, file: Arc<File>, outboard: Option<&Outboard>) {
        let Ok(metadata) = file.metadata() else { return };
        let outboard = outboard.map(|outboard| outboard.encode().into());
        let held = Reference::new(id, Stamp::of(&metadata), ReferencedFile::Held { file, outboard });
        let mut table = self.table.lock();
        table.held.insert(id, (self.serial.fetch_add(1, Relaxed), Arc::new(held)));
        if table.held.len() > MAX_HELD
            && let Some(oldest) = table.held.iter().min_by_key(|(_, (number, _))| *number).map(|(id, _)| *id)
        {
            table.held.remove(&oldest);
        }
    }

    /// Closes held files. Returns whether there were any.
    pub fn release_held(&self, ids: &[BlobId]) -> bool {
        let mut table = self.table.lock();
        let before = table.held.len();
        ids.iter().for_each(|id| drop(table.held.remove(id)));
        table.held.len() < before
    }

    /// Returns `Some` with the optional outboard if `stamp` matches a held file that a transfer has verified.
    /// `mtime_ns` is the modification time that the owner set after the transfer, or 0.
    pub fn received_outboard(&self, id: &BlobId, stamp: &Stamp, mtime_ns: u64) -> Option<Option<Arc<[u8]>>> {
        let table = self.table.lock();
        let (_, held) = table.held.get(id)?;
        let ReferencedFile::Held { outboard, .. } = &held.file else { return None };
        let owner_mtime = ((mtime_ns / 1_000_000_000) as i64, (mtime_ns % 1_000_000_000) as i64);
        let expected =
            Stamp { modified: if mtime_ns == 0 { held.stamp.modified } else { owner_mtime }, ..held.stamp };
        stamp.has_content_of(&expected).then(|| outboard.clone())
    }

    /// Writes a reference and its outboard under temporary names.
    pub fn prepare(
        &self,
        reference: &Reference,
        outboard: Option<&[u8]>,
        flush: bool,
    ) -> Result<PreparedReference<'_>, StoreError> {
        let write = |name: &mut Option<PathBuf>, bytes: &[u8]| {
            let path: &Path =
                name.insert(self.folder.join(format!("{}.new", self.serial.fetch_add(1, Relaxed))));
            fs::write(path, bytes).at(path)?;
            if flush { File::open(path).at(path)?.sync_all().at(path) } else { Ok(()) }
        };
        let mut prepared = PreparedReference { references: self, record: None, outboard: None };
        if let Some(bytes) = outboard {
            write(&mut prepared.outboard, bytes)?;
        }
        write(&mut prepared.record, &reference.encode(reference.path(), flush))?;
        Ok(prepared)
    }

    /// Adds a location, or updates the one with the same path. Returns whether the path is new. Does nothing
    /// if `replaces` is no longer in the table.
    pub fn add(
        &self,
        reference: &Arc<Reference>,
        replaces: Option<&Reference>,
        prepared: &mut PreparedReference<'_>,
    ) -> Result<bool, StoreError> {
        let mut table = self.table.lock();
        let id = reference.id;
        if replaces.is_some_and(|old| table.slot_of(old).is_none()) {
            return Ok(false);
        }
        let (slot, is_new) =
            table.locations.get(&id).map_or((0, true), |slots| slot_for(slots, reference.path()));
        // Rename the outboard first. If a crash orphans it, the next start deletes it.
        let renames = [
            (&mut prepared.outboard, self.outboard_path(&id)),
            (&mut prepared.record, self.record_path(&id, slot)),
        ];
        for (from, to) in renames {
            if let Some(Err(error)) = from.as_ref().map(|from| table.rename(from, &to)) {
                if !table.locations.contains_key(&id) {
                    table.delete(self.outboard_path(&id));
                }
                return Err(error);
            }
            *from = None;
        }
        table.locations.entry(id).or_default().insert(slot, reference.clone());
        if replaces.is_none() {
            table.held.remove(&id);
        }
        self.generation.fetch_add(1, Relaxed);
        Ok(is_new)
    }

    /// Reads the outboard of a blob. Returns `None` if it is missing or invalid.
    pub fn outboard(&self, reference: &Reference) -> Option<Outboard> {
        let bytes: Arc<[u8]> = match &reference.file {
            ReferencedFile::Path(_) => fs::read(self.outboard_path(&reference.id)).ok()?.into(),
            ReferencedFile::Held { outboard, .. } => outboard.clone()?,
        };
        let mut outboard = Outboard::decode(reference.id, &bytes).ok()?;
        if outboard.size_bytes() != reference.size_bytes() {
            return None;
        }
        outboard.confirm();
        Some(outboard)
    }

    /// Iterates in order over the ids greater than `after`. Locks the table separately for each step.
    pub fn ids(&self, after: Option<BlobId>) -> impl Iterator<Item = BlobId> + '_ {
        let next = move |after: Option<BlobId>| {
            let range = (after.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
            self.table.lock().locations.range(range).next().map(|(id, _)| *id)
        };
        std::iter::successors(next(after), move |id| next(Some(*id)))
    }

    /// All locations of all blobs. Their files are not checked.
    pub fn all(&self) -> Vec<Arc<Reference>> {
        self.table.lock().locations.values().flat_map(Slots::values).cloned().collect()
    }

    /// Ids from `first` on, at most `limit`.
    pub fn ids_from(&self, first: &BlobId, limit: usize) -> Vec<BlobId> {
        self.table.lock().locations.range(first..).take(limit).map(|(id, _)| *id).collect()
    }

    /// The numbers of blobs with and without an available location.
    pub fn count(&self) -> (u64, u64) {
        let table = self.table.lock();
        let available = table
            .locations
            .values()
            .filter(|slots| slots.values().any(|location| location.is_available()))
            .count();
        (available as u64, (table.locations.len() - available) as u64)
    }

    /// Returns the outboard of a referenced blob. Removes the blob's references if the outboard is damaged,
    /// because they are useless without it.
    pub fn required_outboard(&self, reference: &Reference) -> Result<Option<Outboard>, StoreError> {
        if Pieces::new(reference.size_bytes()).count() == 1 {
            return Ok(None);
        }
        let outboard = self.outboard(reference);
        if outboard.is_none() {
            tracing::warn!(blob = %reference.id, "the outboard of this file is damaged: put it in place again");
            self.remove_all(&reference.id);
        }
        outboard.map(Some).ok_or(StoreError::NotFound(reference.id))
    }

    /// Implements [`crate::Store::locations`].
    pub fn describe_locations(&self, id: &BlobId) -> Vec<Location> {
        let describe = |reference: Arc<Reference>| match self.probe(&reference) {
            State::Changed => None,
            state => Some(Location { path: reference.path().to_owned(), available: state.is_usable() }),
        };
        self.locations(id).into_iter().filter_map(describe).collect()
    }
}

/// Returns the slot for a path, and whether the path is new. If all are taken, it prefers to replace an
/// unavailable location.
fn slot_for(slots: &Slots, path: &Path) -> (u8, bool) {
    if let Some((slot, _)) = slots.iter().find(|(_, reference)| reference.path() == path) {
        return (*slot, false);
    }
    let free = (0..=u8::MAX).find(|slot| !slots.contains_key(slot));
    let unavailable =
        || slots.iter().rfind(|(_, reference)| !reference.is_available()).map(|(slot, _)| *slot);
    (free.or_else(unavailable).unwrap_or(u8::MAX), true)
}
