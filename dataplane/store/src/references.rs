//! References: complete blobs that are files of other owners, outside the store. They take no room here.
//!
//! The store knows such a file by its path and its [`Stamp`], and looks at both before each use. It forgets a file that has changed or gone. It
//! never writes to one, moves or removes it.
//!
//! `references/<hex>`, version 1, little-endian:
//!
//! | bytes | what |
//! |---|---|
//! | 0..4 | `VRF1` |
//! | 4..8 | length of the path |
//! | 8..16 | inode |
//! | 16..24 | size |
//! | 24..40 | time of the last modification: seconds, nanoseconds |
//! | 40..56 | time of the last change, likewise |
//! | 56..88 | zeros where the file was flushed; else the BLAKE3 hash of the kernel's boot id |
//! | 88.. | the path, and the BLAKE3 hash of all before |
//!
//! Beside it, for more than one piece, lies `<hex>.ob`: the outboard. What is being written ends with `.new`.
//!
//! A file that a transfer has just received for its owner is held by its descriptor until the owner has named it, so that peers and other
//! transfers can read it meanwhile.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::ops::Bound;
use std::os::fd::AsRawFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use rustix::fs::{Mode, OFlags};
use velo_files::stamp::Stamp;
use velo_object::{BlobId, Outboard};

use crate::StoreError;
use crate::dir::{Dir, remove_file};
use crate::error::At;
use crate::have_map::boot;
use crate::recover::names;
use crate::store::lock;

const MAGIC: [u8; 4] = *b"VRF1";
const HEADER_BYTES: usize = 88;
const HASH_BYTES: usize = 32;
/// Received files that are held for their owners at one time. velo names them after each job, which has at most 250.
const MOST_HELD: usize = 4096;

/// A blob that is somebody else's file.
#[derive(Debug)]
pub(crate) struct Reference {
    pub id: BlobId,
    pub stamp: Stamp,
    file: ReferencedFile,
}

#[derive(Debug)]
enum ReferencedFile {
    Path(PathBuf),
    /// Its owner has yet to name it.
    Held {
        file: Arc<File>,
        outboard: Option<Arc<[u8]>>,
    },
}

/// How a file is, compared with its stamp.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum State {
    Same,
    /// Its names or permissions changed, and maybe its content.
    Touched,
    /// It has other content, or is not there.
    Changed,
    /// It cannot be looked at now.
    Unknown,
}

#[derive(Debug, Default)]
struct Table {
    named: BTreeMap<BlobId, Arc<Reference>>,
    /// With the number under which each came.
    held: HashMap<BlobId, (u64, Arc<Reference>)>,
    next: u64,
    /// Forgotten references whose files could not be deleted yet.
    undeleted: Vec<BlobId>,
    /// Prepared references that were not added, and whose files could not be deleted yet.
    undiscarded: BTreeSet<BlobId>,
}

/// All references of a store.
#[derive(Debug)]
pub(crate) struct References {
    folder: PathBuf,
    table: Mutex<Table>,
}

/// Opens a file for reading if it has this stamp. What stands there instead is not opened: to open a device may do something.
pub(crate) fn open_same(path: &Path, stamp: &Stamp) -> std::io::Result<Option<File>> {
    let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let found = File::from(rustix::fs::open(path, flags, Mode::empty())?);
    if Stamp::of(&found.metadata()?) != *stamp {
        return Ok(None);
    }
    File::open(format!("/proc/self/fd/{}", found.as_raw_fd())).map(Some)
}

impl Reference {
    /// A file at a path that this process can open.
    pub fn named(id: BlobId, stamp: Stamp, path: PathBuf) -> Self {
        Self { id, stamp, file: ReferencedFile::Path(path) }
    }

    pub fn size_bytes(&self) -> u64 {
        self.stamp.size_bytes
    }

    /// For people.
    pub fn path(&self) -> &Path {
        match &self.file {
            ReferencedFile::Path(path) => path,
            ReferencedFile::Held { .. } => Path::new("a file that was received just now"),
        }
    }

    pub fn state(&self) -> State {
        let found = match &self.file {
            ReferencedFile::Path(path) => fs::symlink_metadata(path),
            ReferencedFile::Held { file, .. } => file.metadata(),
        };
        match (found.map(|found| Stamp::of(&found)), &self.file) {
            (Ok(found), _) if found == self.stamp => State::Same,
            // Its owner gives it permissions, times and a name. What is read of it is verified in any case.
            (Ok(found), ReferencedFile::Held { .. }) if found.size_bytes == self.stamp.size_bytes => {
                State::Same
            }
            (Ok(found), _) if found.has_content_of(&self.stamp) => State::Touched,
            (Ok(_), _) => State::Changed,
            (Err(error), _) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                State::Changed
            }
            (Err(_), _) => State::Unknown,
        }
    }

    /// The file, open for reading, if it is as it was. Whoever reads it looks at [`Reference::state`] afterwards, or checks the bytes.
    pub fn open(&self) -> Result<Arc<File>, StoreError> {
        let opened = match &self.file {
            ReferencedFile::Path(path) => open_same(path, &self.stamp).map(|file| file.map(Arc::new)),
            ReferencedFile::Held { file, .. } => Ok((self.state() == State::Same).then(|| file.clone())),
        };
        match opened {
            Ok(Some(file)) => Ok(file),
            Ok(None) => Err(StoreError::NotFound(self.id)),
            Err(error) if error.kind() == ErrorKind::NotFound => Err(StoreError::NotFound(self.id)),
            Err(error) => Err(error).at(self.path()),
        }
    }

    /// Its file with a position of its own, if some of it may be a hole.
    pub fn open_sparse(&self) -> Option<File> {
        let ReferencedFile::Path(path) = &self.file else { return None };
        let sparse = fs::symlink_metadata(path).ok()?.blocks() * 512 < self.size_bytes();
        if sparse { open_same(path, &self.stamp).ok()? } else { None }
    }

    fn encode(&self, path: &Path, flushed: bool) -> Vec<u8> {
        let path = path.as_os_str().as_bytes();
        let Stamp { inode, size_bytes, modified, changed } = self.stamp;
        let mut bytes = Vec::with_capacity(HEADER_BYTES + path.len() + HASH_BYTES);
        bytes.extend(MAGIC);
        bytes.extend((path.len() as u32).to_le_bytes());
        bytes.extend(inode.to_le_bytes());
        bytes.extend(size_bytes.to_le_bytes());
        for time in [modified.0, modified.1, changed.0, changed.1] {
            bytes.extend(time.to_le_bytes());
        }
        bytes.extend(if flushed { [0; 32] } else { boot() });
        bytes.extend(path);
        let hash = blake3::hash(&bytes);
        bytes.extend(hash.as_bytes());
        bytes
    }

    /// None where it is no reference, or of a file that a crash of the machine may have damaged.
    fn decode(id: BlobId, bytes: &[u8]) -> Option<Self> {
        let (content, hash) = bytes.split_at_checked(bytes.len().checked_sub(HASH_BYTES)?)?;
        let (header, path) = content.split_at_checked(HEADER_BYTES)?;
        let len = u32::from_le_bytes(header[4..8].try_into().ok()?);
        if header[..4] != MAGIC || path.len() != len as usize || blake3::hash(content).as_bytes() != hash {
            return None;
        }
        let number = |at: usize| header[at..at + 8].try_into().map(u64::from_le_bytes).ok();
        let time = |at: usize| Some((number(at)?.cast_signed(), number(at + 8)?.cast_signed()));
        let stamp =
            Stamp { inode: number(8)?, size_bytes: number(16)?, modified: time(24)?, changed: time(40)? };
        let lasts = header[56..] == [0; 32] || header[56..] == boot();
        lasts.then(|| Self::named(id, stamp, PathBuf::from(OsStr::from_bytes(path))))
    }
}

impl References {
    /// Those that an earlier process wrote down. Their files are looked at when they are used.
    pub fn load(dir: &Dir) -> Result<Self, StoreError> {
        let folder = dir.folder("references");
        match fs::create_dir(&folder) {
            Err(error) if error.kind() != ErrorKind::AlreadyExists => return Err(error).at(&folder),
            _ => {}
        }
        let mut named = BTreeMap::new();
        for name in names(&folder)? {
            let path = folder.join(&name);
            let Ok(id) = BlobId::from_hex(&name) else { continue };
            match Reference::decode(id, &fs::read(&path).at(&path)?) {
                Some(reference) => _ = named.insert(id, Arc::new(reference)),
                None => {
                    tracing::warn!(blob = %id, "what refers to its file cannot be used: put it in place again");
                    remove_file(&path)?;
                }
            }
        }
        for name in names(&folder)? {
            let id = name.split('.').next().and_then(|hex| BlobId::from_hex(hex).ok());
            if name.ends_with(".new") || id.is_some_and(|id| !named.contains_key(&id)) {
                remove_file(&folder.join(&name))?;
            }
        }
        Ok(Self { folder, table: Mutex::new(Table { named, ..Table::default() }) })
    }

    pub fn folder(&self) -> &Path {
        &self.folder
    }

    fn file(&self, id: &BlobId, extension: &str) -> PathBuf {
        self.folder.join(id.to_hex() + extension)
    }

    /// The reference to a blob whose file is as it was. One that has changed is forgotten.
    pub fn find(&self, id: &BlobId) -> Option<Arc<Reference>> {
        let reference = lock(&self.table).named.get(id).cloned()?;
        (self.look(&reference) == State::Same).then_some(reference)
    }

    /// A blob that was received for somebody who has yet to say whether this node keeps it.
    pub fn held(&self, id: &BlobId) -> Option<Arc<Reference>> {
        let reference = lock(&self.table).held.get(id).map(|(_, reference)| reference.clone())?;
        (self.look(&reference) == State::Same).then_some(reference)
    }

    /// Looks at the file of a reference, and forgets it where it has changed.
    pub fn look(&self, reference: &Arc<Reference>) -> State {
        let state = reference.state();
        if state == State::Changed && self.forget_one(reference) {
            let path = reference.path().display();
            tracing::info!(blob = %reference.id, %path, "this file was changed or deleted, so the node no longer has the blob");
        }
        state
    }

    /// Whether this very file, as it is now, is known to be the blob.
    pub fn is_at(&self, id: &BlobId, file: &File) -> bool {
        let found = file.metadata().map(|found| Stamp::of(&found));
        let named = lock(&self.table).named.get(id).cloned();
        named.is_some_and(|named| {
            found.is_ok_and(|found| found == named.stamp) && self.look(&named) == State::Same
        })
    }

    /// Forgets a blob, whatever its file is. False where there was no reference.
    pub fn forget(&self, id: &BlobId) -> bool {
        let reference = lock(&self.table).named.get(id).cloned();
        self.let_go(std::slice::from_ref(id)) | reference.is_some_and(|reference| self.forget_one(&reference))
    }

    fn forget_one(&self, reference: &Arc<Reference>) -> bool {
        let mut table = lock(&self.table);
        let id = &reference.id;
        if table.held.get(id).is_some_and(|(_, held)| Arc::ptr_eq(held, reference)) {
            table.held.remove(id);
            return true;
        }
        if !table.named.get(id).is_some_and(|named| Arc::ptr_eq(named, reference)) {
            return false;
        }
        table.named.remove(id);
        if let Err(error) = self.delete_files(id) {
            tracing::warn!(blob = %id, %error, "what is left of a reference is deleted later");
            table.undeleted.push(*id);
        }
        true
    }

    /// The caller holds the table: afterwards these names may be those of another reference.
    fn delete_files(&self, id: &BlobId) -> Result<(), StoreError> {
        ["", ".ob"].into_iter().try_for_each(|extension| remove_file(&self.file(id, extension)))
    }

    /// Deletes the files of forgotten and discarded references, until one cannot be deleted.
    pub fn delete_leftovers(&self) {
        let mut table = lock(&self.table);
        while let Some(&id) = table.undeleted.last() {
            if !table.named.contains_key(&id) && self.delete_files(&id).is_err() {
                return;
            }
            table.undeleted.pop();
        }
        while let Some(&id) = table.undiscarded.first() {
            if self.delete_prepared(&table, &id).is_err() {
                return;
            }
            table.undiscarded.remove(&id);
        }
    }

    /// Holds a file that a transfer has received and verified, until its owner has named it.
    pub fn hold(&self, id: BlobId, file: Arc<File>, outboard: Option<&Outboard>) {
        let Ok(found) = file.metadata() else { return };
        let outboard = outboard.map(|outboard| outboard.encode().into());
        let held = Reference { id, stamp: Stamp::of(&found), file: ReferencedFile::Held { file, outboard } };
        let mut table = lock(&self.table);
        table.next += 1;
        let number = table.next;
        table.held.insert(id, (number, Arc::new(held)));
        if table.held.len() > MOST_HELD
            && let Some(oldest) = table.held.iter().min_by_key(|(_, (number, _))| *number).map(|(id, _)| *id)
        {
            table.held.remove(&oldest);
        }
    }

    /// Lets received files go that their owners do not name.
    pub fn let_go(&self, ids: &[BlobId]) -> bool {
        let mut table = lock(&self.table);
        let before = table.held.len();
        ids.iter().for_each(|id| drop(table.held.remove(id)));
        table.held.len() < before
    }

    /// What a transfer has verified of a file that has this stamp now: its outboard, if it has one. `mtime_ns`: the time of modification that
    /// its owner has given it since, or 0. None where the file is not known.
    pub fn received(&self, id: &BlobId, now: &Stamp, mtime_ns: u64) -> Option<Option<Arc<[u8]>>> {
        let table = lock(&self.table);
        let (_, held) = table.held.get(id)?;
        let ReferencedFile::Held { outboard, .. } = &held.file else { return None };
        let given = ((mtime_ns / 1_000_000_000) as i64, (mtime_ns % 1_000_000_000) as i64);
        let expected =
            Stamp { modified: if mtime_ns == 0 { held.stamp.modified } else { given }, ..held.stamp };
        now.has_content_of(&expected).then(|| outboard.clone())
    }

    /// Writes a reference and its outboard beside their final names.
    pub fn prepare(
        &self,
        reference: &Reference,
        outboard: Option<&[u8]>,
        flush: bool,
    ) -> Result<(), StoreError> {
        let write = |path: &Path, bytes: &[u8]| {
            fs::write(path, bytes).at(path)?;
            if flush { File::open(path).at(path)?.sync_all().at(path) } else { Ok(()) }
        };
        // These files replace what an earlier attempt has left, and must not be deleted in its place.
        lock(&self.table).undiscarded.remove(&reference.id);
        if let Some(bytes) = outboard {
            write(&self.file(&reference.id, ".ob.new"), bytes)?;
        }
        write(&self.file(&reference.id, ".new"), &reference.encode(reference.path(), flush))
    }

    /// Has a reference found that was prepared.
    pub fn add(&self, reference: Reference, has_outboard: bool) -> Result<(), StoreError> {
        let id = reference.id;
        let mut table = lock(&self.table);
        // The outboard first: without a reference it is garbage, which the next start removes.
        let extensions: &[&str] = if has_outboard { &[".ob", ""] } else { &[""] };
        for extension in extensions {
            let path = self.file(&id, extension);
            fs::rename(self.file(&id, &format!("{extension}.new")), &path).at(&path)?;
        }
        table.named.insert(id, Arc::new(reference));
        table.held.remove(&id);
        Ok(())
    }

    /// Deletes what was prepared and not added, now or later.
    pub fn discard(&self, id: &BlobId) {
        let mut table = lock(&self.table);
        if self.delete_prepared(&table, id).is_err() {
            table.undiscarded.insert(*id);
        }
    }

    /// The outboard may have its final name already.
    fn delete_prepared(&self, table: &Table, id: &BlobId) -> Result<(), StoreError> {
        let unused = (!table.named.contains_key(id)).then_some(".ob");
        let mut extensions = [".new", ".ob.new"].into_iter().chain(unused);
        extensions.try_for_each(|extension| remove_file(&self.file(id, extension)))
    }

    /// The outboard of a blob, if there is a sound one.
    pub fn outboard(&self, reference: &Reference) -> Option<Outboard> {
        let bytes: Arc<[u8]> = match &reference.file {
            ReferencedFile::Path(_) => fs::read(self.file(&reference.id, ".ob")).ok()?.into(),
            ReferencedFile::Held { outboard, .. } => outboard.clone()?,
        };
        let mut outboard = Outboard::decode(reference.id, &bytes).ok()?;
        if outboard.size_bytes() != reference.size_bytes() {
            return None;
        }
        outboard.confirm();
        Some(outboard)
    }

    /// References after `after` in order of ids, at most `limit`. Their files were not looked at.
    pub fn list(&self, after: Option<&BlobId>, limit: usize) -> Vec<Arc<Reference>> {
        let lower = after.map_or(Bound::Unbounded, |id| Bound::Excluded(*id));
        lock(&self.table)
            .named
            .range((lower, Bound::Unbounded))
            .take(limit)
            .map(|(_, one)| one.clone())
            .collect()
    }

    /// Ids from `first` on, at most `limit`.
    pub fn from(&self, first: &BlobId, limit: usize) -> Vec<BlobId> {
        lock(&self.table).named.range(first..).take(limit).map(|(id, _)| *id).collect()
    }

    /// How many there are.
    pub fn len(&self) -> u64 {
        lock(&self.table).named.len() as u64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reference_reads_back_and_garbage_is_none() {
        let id = BlobId::of(b"content");
        let stamp = Stamp { inode: 7, size_bytes: 1 << 40, modified: (-3, 999), changed: (1 << 33, 0) };
        let path = Path::new(OsStr::from_bytes(b"/data/\xff model"));
        let reference = Reference::named(id, stamp, path.to_owned());
        for flushed in [true, false] {
            let bytes = reference.encode(path, flushed);
            let again = Reference::decode(id, &bytes).expect("it reads back");
            assert_eq!((again.stamp, again.path()), (stamp, path));
            for at in 0..bytes.len() {
                let mut changed = bytes.clone();
                changed[at] ^= 1;
                assert!(Reference::decode(id, &changed).is_none(), "byte {at}");
                assert!(Reference::decode(id, &bytes[..at]).is_none(), "cut at {at}");
            }
        }
    }

    #[test]
    fn a_file_that_was_not_flushed_is_not_believed_after_a_crash_of_the_machine() {
        let id = BlobId::of(b"content");
        let stamp = Stamp { inode: 7, size_bytes: 1, modified: (0, 0), changed: (0, 0) };
        let path = Path::new("/file");
        let mut bytes = Reference::named(id, stamp, path.to_owned()).encode(path, false);
        let end = bytes.len() - HASH_BYTES;
        bytes[56] ^= 1;
        let hash = *blake3::hash(&bytes[..end]).as_bytes();
        bytes[end..].copy_from_slice(&hash);
        assert!(Reference::decode(id, &bytes).is_none(), "it was written under another boot");
    }
}
