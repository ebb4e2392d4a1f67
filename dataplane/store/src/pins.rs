//! Pins and removal: what stays, and what goes because somebody says so.
//!
//! A pin is of a root. It protects the files of all that the root names, as one unit: a tree's table, its packs and
//! its blobs. Pins are in the book; what they protect is worked out at the start and kept in memory.
//!
//! The book also lists the files of a pinned tree whose table is on another disk. They stay protected while that disk is missing.
//!
//! A root may be pinned by whoever put it here or asked for that, and because a policy needs a copy here: each takes away its own pin only.

mod chains;

use std::collections::{HashMap, HashSet};
use std::sync::atomic::Ordering::Relaxed;

use velo_object::{BlobId, ObjectId, ObjectKind};

pub use self::chains::ChainPin;
use crate::index::{FileRecord, Indexed};
use crate::store::{Inner, Store, lock};
use crate::volume::HOME;
use crate::{Removed, StoreError};

const TABLE: &str = "store.pins";
/// For a pinned tree: the ids of the files that its table names, one after the other. Versions with a chain
/// have a list, too: release 0.14.0 knows no chains, but protects the listed files.
const LISTS: &str = "store.named";

/// Who pins: bits, as they stand in the book. Where nothing stands there, it is [`BY_CALLER`].
const BY_CALLER: u8 = 1;
const BY_POLICY: u8 = 2;
const BY_WATCH: u8 = 4;
/// The pins that users can list and remove.
const BY_USER: u8 = BY_CALLER | BY_WATCH;

/// The pinned roots and what they protect.
#[derive(Debug, Default)]
pub(crate) struct PinSet {
    by: HashMap<ObjectId, u8>,
    named: HashMap<ObjectId, Vec<BlobId>>,
    counts: HashMap<BlobId, u32>,
    /// Roots that are not here, or cannot be read: what they name is not known.
    open: HashSet<ObjectId>,
    /// Of these, roots that are to be read again before anything is evicted.
    unread: HashSet<ObjectId>,
}

impl PinSet {
    /// Whether a pin keeps this file.
    pub fn protects(&self, file: &BlobId) -> bool {
        self.counts.contains_key(file)
    }

    /// All pinned roots.
    pub fn roots(&self) -> Vec<ObjectId> {
        self.by.keys().copied().collect()
    }

    /// The files that a pinned root is known to name, and whether its table is still to be read.
    pub fn files(&self, root: &ObjectId) -> (Vec<BlobId>, bool) {
        (
            self.named.get(root).cloned().unwrap_or_default(),
            self.open.contains(root) && root.kind == ObjectKind::Tree,
        )
    }

    /// Whether one of `ids` holds a root itself, or a part of its chain.
    fn is_stored_in(&self, root: &ObjectId, ids: &HashSet<BlobId>) -> bool {
        let count = if root.kind == ObjectKind::Tree { 1 } else { usize::MAX };
        self.named.get(root).into_iter().flatten().take(count).any(|file| ids.contains(file))
    }

    fn insert(&mut self, root: ObjectId, mut named: Named) -> Changed {
        if !named.known {
            // What it named before stays protected until it can be read again.
            let mut files: HashSet<BlobId> = named.files.iter().copied().collect();
            let before = self.named.get(&root).into_iter().flatten();
            named.files.extend(before.filter(|id| files.insert(**id)));
        }
        let mut more = Vec::new();
        for id in &named.files {
            let count = self.counts.entry(*id).or_default();
            *count += 1;
            if *count == 1 {
                more.push(*id);
            }
        }
        // Added first, so that what is named before and after does not change.
        let less = self.drop_named(&root);
        self.named.insert(root, named.files);
        if !named.known {
            self.open.insert(root);
        }
        if named.unread {
            self.unread.insert(root);
        }
        Changed { more, less }
    }

    /// None where it was not pinned.
    fn remove(&mut self, root: &ObjectId) -> Option<Changed> {
        self.named.contains_key(root).then(|| Changed { more: Vec::new(), less: self.drop_named(root) })
    }

    fn drop_named(&mut self, root: &ObjectId) -> Vec<BlobId> {
        self.open.remove(root);
        self.unread.remove(root);
        let mut less = Vec::new();
        for id in self.named.remove(root).unwrap_or_default() {
            if let Some(count) = self.counts.get_mut(&id) {
                *count -= 1;
                if *count == 0 {
                    self.counts.remove(&id);
                    less.push(id);
                }
            }
        }
        less
    }
}

/// Files whose protection changed.
#[derive(Debug, Default)]
struct Changed {
    /// Protected now and not before.
    more: Vec<BlobId>,
    /// The other way round.
    less: Vec<BlobId>,
}

/// The files that a root names.
struct Named {
    /// The first one holds the root itself, or the last delta of a version.
    files: Vec<BlobId>,
    /// Whether that is all: the root is here.
    known: bool,
    /// The root is here, but the disk could not read it.
    unread: bool,
    /// The root is a tree that was read from another disk than the book's.
    elsewhere: bool,
    /// The number of files at the end of `files` that belong to earlier versions in a chain.
    inherited: usize,
}

fn key(root: &ObjectId) -> Vec<u8> {
    root.to_string().into_bytes()
}

impl Store {
    /// Pins a root, here or not: what it names is kept once it is here. Of files outside the store it gets copies first.
    ///
    /// # Errors
    /// [`StoreError::Tree`] where a tree is here and no valid table; [`StoreError::Full`], [`StoreError::Closed`], [`StoreError::Database`],
    /// [`StoreError::Io`].
    pub fn pin(&self, root: ObjectId) -> Result<(), StoreError> {
        self.pin_by(root, BY_CALLER)
    }

    /// The same, because a policy needs a copy here: [`Store::unpin`] and [`Store::remove`] leave it.
    ///
    /// # Errors
    /// As for [`Store::pin`].
    pub fn keep(&self, root: ObjectId) -> Result<(), StoreError> {
        self.pin_by(root, BY_POLICY)
    }

    fn pin_by(&self, root: ObjectId, by: u8) -> Result<(), StoreError> {
        // A file outside the store may go at any time.
        let mut hold = self.hold();
        self.0.bring_in_all(root, &mut hold)?;
        let _changing = self.0.change()?;
        if root.kind == ObjectKind::Tree && self.0.locate(&root.blob)?.is_some() {
            self.0.tree(&root.blob)?;
        }
        self.0.pin(root, by)
    }

    /// Takes a pin away: what no other pin names is cache from now on. False where there was none.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin(&self, root: ObjectId) -> Result<bool, StoreError> {
        let _changing = self.0.change()?;
        self.0.unpin(root, BY_USER)
    }

    /// No policy needs a copy here any more. False where none did.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn release(&self, root: ObjectId) -> Result<bool, StoreError> {
        let _changing = self.0.change()?;
        self.0.unpin(root, BY_POLICY)
    }

    /// The roots that callers have pinned, in order.
    ///
    /// # Errors
    /// None today.
    pub fn pins(&self) -> Result<Vec<ObjectId>, StoreError> {
        Ok(self.pinned_by(BY_USER))
    }

    /// The roots that policies keep here, in order.
    pub fn kept(&self) -> Vec<ObjectId> {
        self.pinned_by(BY_POLICY)
    }

    fn pinned_by(&self, by: u8) -> Vec<ObjectId> {
        let pins = lock(&self.0.pins);
        let mut roots: Vec<ObjectId> =
            pins.by.iter().filter(|(_, pinned)| *pinned & by != 0).map(|(root, _)| *root).collect();
        roots.sort();
        roots
    }

    /// Gives up files that are cache: what is pinned, held or part of a put stays, and so does what is not here as a file
    /// of its own.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`], [`StoreError::Io`].
    pub fn forget(&self, ids: &[BlobId]) -> Result<Removed, StoreError> {
        let inner = &self.0;
        inner.references.let_go(ids);
        let _changing = inner.change()?;
        let mut removed = Removed::default();
        let mut gone = Vec::new();
        let forgotten = ids.iter().try_for_each(|id| {
            let Some(record) = inner.index.file(id)? else { return Ok(()) };
            if inner.must_keep(id) {
                removed.kept += 1;
                return Ok(());
            }
            inner.forget(*id, record, &mut gone, &mut removed)
        });
        // What the index has forgotten goes, whatever came of the others.
        removed.blobs = gone.len() as u64;
        removed.bytes = inner.delete_files(&gone)?;
        forgotten.map(|()| removed)
    }

    /// Removes a root with its pin, and all that it names and no other pinned root does; also what has arrived of a
    /// transfer. Who has a file open may read on.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] where it is neither pinned nor here nor arriving; [`StoreError::Kept`] where a policy needs it
    /// here; [`StoreError::Database`], [`StoreError::Io`].
    pub fn remove(&self, root: ObjectId) -> Result<Removed, StoreError> {
        let inner = &self.0;
        let changing = inner.change()?;
        if lock(&inner.pins).by.get(&root).is_some_and(|by| by & BY_POLICY != 0) {
            return Err(StoreError::Kept(root));
        }
        let mut named = inner.named(root)?;
        // Earlier versions may have names. They become cache unless another pin needs them.
        named.files.truncate(named.files.len() - named.inherited);
        let was_pinned = inner.unpin(root, BY_USER)?;
        let mut removed = Removed::default();
        let mut gone: Vec<Indexed> = Vec::new();
        let mut arriving = Vec::new();
        let mut in_place = 0;
        let forgotten = named.files.into_iter().try_for_each(|id| {
            if lock(&inner.pins).protects(&id) {
                removed.kept += 1;
                return Ok(());
            }
            // The file itself is its owner's and stays.
            let referred = inner.references.forget(&id);
            if let Some(record) = inner.index.file(&id)? {
                inner.forget(id, record, &mut gone, &mut removed)?;
            } else if referred {
                in_place += 1;
            } else {
                arriving.push(id);
            }
            Ok(())
        });
        removed.blobs = gone.len() as u64 + in_place;
        removed.bytes = inner.delete_files(&gone)?;
        forgotten?;
        drop(changing);
        let mut abandoned = false;
        for id in arriving {
            if let Some(staging) = self.staging(&id).filter(|staging| !staging.is_sink()) {
                staging.abandon()?;
                abandoned = true;
            }
        }
        if !was_pinned && removed.blobs == 0 && !abandoned && removed.kept == 0 {
            return Err(StoreError::NotFound(root.blob));
        }
        Ok(removed)
    }
}

impl Inner {
    /// Has the index forget a file, unless it is held.
    fn forget(
        &self,
        id: BlobId,
        record: FileRecord,
        gone: &mut Vec<Indexed>,
        removed: &mut Removed,
    ) -> Result<(), StoreError> {
        let indexed = self.indexed(id, record)?;
        if self.files.forget_unless_held(&id, || self.index.remove(std::slice::from_ref(&indexed)))? {
            gone.push(indexed);
        } else {
            removed.kept += 1;
        }
        Ok(())
    }

    /// The files that a root names, as far as that is known.
    pub fn files_of(&self, root: ObjectId) -> Result<Vec<BlobId>, StoreError> {
        Ok(self.named(root)?.files)
    }

    fn named(&self, root: ObjectId) -> Result<Named, StoreError> {
        if let Some(named) = self.chain_files(root)? {
            return Ok(named);
        }
        let located = self.locate(&root.blob)?;
        let Some(located) = located else {
            return self.listed(root, root.blob, false);
        };
        let mut files = vec![located.file];
        if root.kind == ObjectKind::Tree {
            match self.tree(&root.blob) {
                Ok(tree) => files.extend(tree.packs().chain(tree.blobs()).map(|named| named.blob)),
                // Nor may a disk that cannot read it keep the store from starting: then nothing would find the damage.
                Err(
                    error @ (StoreError::Tree { .. }
                    | StoreError::Damaged(_)
                    | StoreError::NotFound(_)
                    | StoreError::Io { .. }),
                ) => {
                    tracing::warn!(%root, %error, "cannot read the list of blobs of this root");
                    let unread = matches!(error, StoreError::Io { .. });
                    return self.listed(root, located.file, unread);
                }
                Err(error) => return Err(error),
            }
        }
        let elsewhere = root.kind == ObjectKind::Tree && located.record.volume != HOME;
        Ok(Named { files, known: true, unread: false, elsewhere, inherited: 0 })
    }

    /// What the book says of a root that cannot be read from `file`.
    fn listed(&self, root: ObjectId, file: BlobId, unread: bool) -> Result<Named, StoreError> {
        let list = self.book.get(LISTS, &key(&root))?.unwrap_or_default();
        let listed = list.as_chunks::<32>().0.iter().map(|id| BlobId::from_bytes(*id));
        Ok(Named {
            files: std::iter::once(file).chain(listed).collect(),
            known: false,
            unread,
            elsewhere: false,
            inherited: 0,
        })
    }

    /// The same as [`Inner::named`] for a root that is pinned, or is about to be. The book gets its list if it needs one.
    fn named_for_pin(&self, root: ObjectId) -> Result<Named, StoreError> {
        let named = self.named(root)?;
        if named.elsewhere || named.inherited > 0 {
            let listed = &named.files[usize::from(named.elsewhere)..];
            let list: Vec<u8> = listed.iter().flat_map(|id| *id.as_bytes()).collect();
            if self.book.get(LISTS, &key(&root))?.as_ref() != Some(&list) {
                self.book.put_if(LISTS, &key(&root), Some(&list), None)?;
            }
        }
        Ok(named)
    }

    /// Pins for a caller; ours holds `changing`.
    pub fn pin_for_caller(&self, root: ObjectId) -> Result<(), StoreError> {
        self.pin(root, BY_CALLER)
    }

    fn pin(&self, root: ObjectId, by: u8) -> Result<(), StoreError> {
        let named = self.named_for_pin(root)?;
        let by = by | lock(&self.pins).by.get(&root).copied().unwrap_or_default();
        self.book.put_if(TABLE, &key(&root), Some(&[by]), None)?;
        let changed = {
            let mut pins = lock(&self.pins);
            pins.by.insert(root, by);
            pins.insert(root, named)
        };
        self.count_changed(&changed)
    }

    fn unpin(&self, root: ObjectId, by: u8) -> Result<bool, StoreError> {
        let before = lock(&self.pins).by.get(&root).copied().unwrap_or_default();
        let left = before & !by;
        if left == before {
            return Ok(false);
        }
        if left != 0 {
            self.book.put_if(TABLE, &key(&root), Some(&[left]), None)?;
            lock(&self.pins).by.insert(root, left);
            return Ok(true);
        }
        // First: the next start writes it again if the pin is still there.
        if self.book.get(LISTS, &key(&root))?.is_some() {
            self.book.put_if(LISTS, &key(&root), None, None)?;
        }
        self.book.put_if(TABLE, &key(&root), None, None)?;
        let changed = {
            let mut pins = lock(&self.pins);
            pins.by.remove(&root);
            pins.remove(&root)
        };
        if let Some(changed) = &changed {
            self.count_changed(changed)?;
        }
        // Last: a pin must not outlive its chain.
        self.drop_dependencies(root)?;
        Ok(true)
    }

    /// Reads the pins from the book.
    pub fn load_pins(&self) -> Result<(), StoreError> {
        let mut pins = PinSet::default();
        for (key, by) in self.book.scan(TABLE, None, usize::MAX)? {
            match std::str::from_utf8(&key).ok().and_then(|text| text.parse().ok()) {
                Some(root) => {
                    pins.by.insert(root, by.first().copied().unwrap_or(BY_CALLER));
                    // A full disk must not keep the store from starting.
                    drop(pins.insert(root, self.named_for_pin(root).or_else(|_| self.named(root))?));
                }
                None => tracing::warn!(?key, "ignoring an invalid entry in the pin table"),
            }
        }
        let protected = Changed { more: pins.counts.keys().copied().collect(), less: Vec::new() };
        *lock(&self.pins) = pins;
        if let Err(error) = self.drop_unpinned_chains() {
            tracing::warn!(%error, "cannot delete the chains of unpinned versions");
        }
        self.shared.volumes.all().iter().for_each(|volume| volume.space.pinned_bytes.store(0, Relaxed));
        self.count_changed(&protected)
    }

    /// Counts what has come now and is pinned, and works out what a pinned root names that has come.
    pub fn pinned_arrived(&self, added: &[Indexed]) {
        {
            let pins = lock(&self.pins);
            for Indexed { record, .. } in added.iter().filter(|indexed| pins.protects(&indexed.id)) {
                self.volume(record).space.pinned_bytes.fetch_add(record.stored_bytes, Relaxed);
            }
        }
        self.roots_arrived(added);
    }

    /// Works out what a pinned root names that is found now.
    pub fn roots_arrived(&self, added: &[Indexed]) {
        let roots: Vec<ObjectId> = {
            let pins = lock(&self.pins);
            if pins.open.is_empty() {
                return;
            }
            let packed = added.iter().flat_map(|indexed| &indexed.contents).map(|entry| entry.blob);
            let came: HashSet<BlobId> = added.iter().map(|indexed| indexed.id).chain(packed).collect();
            pins.open
                .iter()
                .filter(|root| came.contains(&root.blob) || pins.is_stored_in(root, &came))
                .copied()
                .collect()
        };
        self.learn(roots);
    }

    /// Files are gone. Pinned roots that lay in them are looked for again: another file may have them, now or once
    /// they are repaired. The caller holds `changing`.
    pub fn pinned_lost(&self, gone: &HashSet<BlobId>) {
        let pins = lock(&self.pins);
        let roots = pins.named.keys().filter(|root| pins.is_stored_in(root, gone)).copied().collect();
        drop(pins);
        self.learn(roots);
    }

    /// Reads again what could not be read: what a pinned root names must not be evicted for that.
    pub fn learn_unread(&self) {
        let unread = lock(&self.pins).unread.iter().copied().collect();
        self.learn(unread);
    }

    /// Works out what pinned roots name. Where that fails it is tried again before anything is evicted.
    fn learn(&self, roots: Vec<ObjectId>) {
        for root in roots {
            // The files are protected also where the book has no room for their list.
            let learnt = self.named_for_pin(root).or_else(|_| self.named(root)).and_then(|named| {
                let changed = lock(&self.pins).insert(root, named);
                self.count_changed(&changed)
            });
            if let Err(error) = learnt {
                tracing::warn!(%root, %error, "the list of blobs of this root is not known yet");
                lock(&self.pins).unread.insert(root);
            }
        }
    }

    fn count_changed(&self, changed: &Changed) -> Result<(), StoreError> {
        let records = |ids: &[BlobId]| -> Result<Vec<FileRecord>, StoreError> {
            ids.iter().filter_map(|id| self.index.file(id).transpose()).collect()
        };
        for record in records(&changed.more)? {
            self.volume(&record).space.pinned_bytes.fetch_add(record.stored_bytes, Relaxed);
        }
        for record in records(&changed.less)? {
            self.volume(&record).space.pinned_bytes.fetch_sub(record.stored_bytes, Relaxed);
        }
        Ok(())
    }
}
