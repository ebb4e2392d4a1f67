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
/// Maps a pinned tree to the concatenated ids of its files. Versions with a delta chain have a list too:
/// release 0.14.0 knows no chains, but protects the listed files.
const LISTS: &str = "store.named";

/// Pin owners, as bits of the stored value. An empty value means [`BY_CALLER`].
const BY_CALLER: u8 = 1;
const BY_POLICY: u8 = 2;
const BY_WATCH: u8 = 4;
/// The pins that users can list and remove.
const BY_USER: u8 = BY_CALLER | BY_WATCH;

/// The pinned roots and the files that they protect.
#[derive(Debug, Default)]
pub(crate) struct PinSet {
    by: HashMap<ObjectId, u8>,
    named: HashMap<ObjectId, Vec<BlobId>>,
    counts: HashMap<BlobId, u32>,
    /// Roots whose file list is incomplete, because the root or a part of its chain is absent or unreadable.
    open: HashSet<ObjectId>,
    /// Roots that had a read error. They are read again before each eviction.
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

    /// Returns the known files of a pinned root, and whether it is a tree whose table has not been read.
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
            // The previous files stay protected until the root can be read again.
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
        // Decrement last, so that a file in both lists is not reported as changed.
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

    /// Returns `None` if the root was not pinned.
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
    more: Vec<BlobId>,
    less: Vec<BlobId>,
}

/// The files that a root needs.
struct Named {
    /// The first one holds the root itself, or the last delta of a version.
    files: Vec<BlobId>,
    /// Whether the list is complete.
    known: bool,
    /// The root is stored, but reading it failed with an I/O error.
    unread: bool,
    /// The root is a tree whose table is not on the home volume.
    elsewhere: bool,
    /// The number of files at the end of `files` that belong to earlier versions in a chain.
    inherited: usize,
}

fn key(root: &ObjectId) -> Vec<u8> {
    root.to_string().into_bytes()
}

impl Store {
    /// Pins a root. Content that is absent is protected once it arrives. Content in files outside the store
    /// is copied into the store first.
    ///
    /// # Errors
    /// [`StoreError::Tree`] if the root is a stored tree with an invalid table; [`StoreError::Full`],
    /// [`StoreError::Closed`], [`StoreError::Database`], [`StoreError::Io`].
    pub fn pin(&self, root: ObjectId) -> Result<(), StoreError> {
        self.pin_by(root, BY_CALLER)
    }

    /// Pins a root for a replication policy. [`Store::unpin`] and [`Store::remove`] do not remove this pin.
    ///
    /// # Errors
    /// As for [`Store::pin`].
    pub fn keep(&self, root: ObjectId) -> Result<(), StoreError> {
        self.pin_by(root, BY_POLICY)
    }

    fn pin_by(&self, root: ObjectId, by: u8) -> Result<(), StoreError> {
        // A file outside the store may disappear at any time.
        let mut hold = self.hold();
        self.0.bring_in_all(root, &mut hold)?;
        let _changing = self.0.change()?;
        if root.kind == ObjectKind::Tree && self.0.locate(&root.blob)?.is_some() {
            self.0.tree(&root.blob)?;
        }
        self.0.pin(root, by)
    }

    /// Removes a user's pin, and returns whether there was one. Files without another pin become evictable.
    ///
    /// # Errors
    /// [`StoreError::Closed`], [`StoreError::Database`].
    pub fn unpin(&self, root: ObjectId) -> Result<bool, StoreError> {
        let _changing = self.0.change()?;
        self.0.unpin(root, BY_USER)
    }

    /// Removes a policy's pin, and returns whether there was one.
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

    /// Deletes these loose blobs and packs, except those that are pinned, held or part of a put.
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
        // Files that have left the index are deleted even after an error.
        removed.blobs = gone.len() as u64;
        removed.bytes = inner.delete_files(&gone)?;
        forgotten.map(|()| removed)
    }

    /// Unpins a root and deletes its files and partial transfers, except those that another pin needs. Open
    /// files stay readable.
    ///
    /// # Errors
    /// [`StoreError::NotFound`] if the root is neither pinned, stored nor being received;
    /// [`StoreError::Kept`] if a policy pins it; [`StoreError::Database`], [`StoreError::Io`].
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
            // The referenced file belongs to its owner and is not deleted.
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
    /// Removes a file from the index, unless it is held.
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

    /// Returns the known files of a root.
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
                // An unreadable table must not prevent the start, or nothing could repair it.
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

    /// Returns the saved file list of a root that cannot be read from `file`.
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

    /// Like [`Self::root_files`], but also saves the list if the pin needs one.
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
        // Delete the list first: the next start writes it again if the pin still exists.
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

    /// Loads the pins from the metadata database.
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

    /// Accounts for new files that are pinned, and resolves the pinned roots among them.
    pub fn pinned_arrived(&self, added: &[Indexed]) {
        {
            let pins = lock(&self.pins);
            for Indexed { record, .. } in added.iter().filter(|indexed| pins.protects(&indexed.id)) {
                self.volume(record).space.pinned_bytes.fetch_add(record.stored_bytes, Relaxed);
            }
        }
        self.roots_arrived(added);
    }

    /// Updates the file lists of the unresolved roots that are in `added`.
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

    /// Updates the pinned roots that were stored in lost files. Another file may contain them, now or after a
    /// repair.
    pub fn pinned_lost(&self, gone: &HashSet<BlobId>) {
        let pins = lock(&self.pins);
        let roots = pins.named.keys().filter(|root| pins.is_stored_in(root, gone)).copied().collect();
        drop(pins);
        self.learn(roots);
    }

    /// Retries the roots that had a read error, so that their files are not evicted.
    pub fn learn_unread(&self) {
        let unread = lock(&self.pins).unread.iter().copied().collect();
        self.learn(unread);
    }

    /// Recomputes the file lists of pinned roots. A failure is retried before the next eviction.
    fn learn(&self, roots: Vec<ObjectId>) {
        for root in roots {
            // Protect the files even if there is no space to save their list.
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
