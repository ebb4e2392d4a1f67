//! A user's unpacked trees, which environments link to and tenants mount.
//!
//! | path | content |
//! |---|---|
//! | `content/ID/files/` | the tree, or a file `blob` |
//! | `content/ID/table` | the tree's table, or the blob's size. Tenants hold a shared lock on it |
//! | `content/ID/linked` | exists once the files have had links outside the pool |
//! | `content/ID/unflushed` | the boot id at the last write. After another boot, the files are hashed once |
//! | `keys/KEY` | a symbolic link whose text is the package's tree id |
//! | `keys/HASH.trees` | the trees that the lock file with this hash last needed. Only a hint |
//! | `keys/HASH.npm` | the settings that npm has reported for a configuration with this hash |
//! | `scratch/`, `mount/` | builds in progress; an empty mount point |
//!
//! All files of a tree have the modification time of its table, which is in the past. A write through a link
//! therefore shows. The change time is of no use here, because each new link updates it.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use rustix::fs::{AtFlags, FileType, Mode, Timespec, Timestamps};
use serde::Serialize;
use tempfile::TempDir;
use velo_object::{BlobId, Entry, EntryKind, ObjectId, ObjectKind, Readers, Tree};

use crate::cluster::Cluster;
use crate::tool::read_optional;

const BLOB_FILE: &str = "blob";
/// Marks the directory for backup programs (<https://bford.info/cachedir/>), and as a pool.
const CACHE_TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n# The pool of velo env, format 1.\n";

/// An open pool. Nothing is pruned while it is open.
#[derive(Debug)]
pub struct Pool {
    root: PathBuf,
    lock: File,
    boot_id: String,
}

/// The result of [`Pool::prune`].
#[derive(Debug, Default, Serialize)]
pub struct Pruned {
    /// Trees and blobs that were removed.
    pub removed: u64,
    /// Trees and blobs that are in use.
    pub kept: u64,
    /// Size of the removed files that had no other link.
    pub freed_bytes: u64,
}

impl Pool {
    /// Opens or creates a pool.
    pub fn open(root: &Path) -> Result<Self> {
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(root)?;
            let root = root.canonicalize()?;
            let is_own = root.metadata()?.uid() == rustix::process::geteuid().as_raw();
            ensure!(is_own, "it belongs to another user");
            // A foreign directory must be refused, because parts of a pool get deleted.
            let is_empty = root.read_dir()?.next().is_none();
            let tag = root.join("CACHEDIR.TAG");
            if is_empty {
                fs::write(&tag, CACHE_TAG)?;
            }
            // The tag is empty while another process writes it.
            ensure!(
                read_optional(&tag)?.is_some_and(|text| text.is_empty() || text == CACHE_TAG),
                "it has other files"
            );
            let lock = File::options().read(true).append(true).open(tag)?;
            for dir in ["content", "keys", "scratch", "mount"] {
                DirBuilder::new().recursive(true).mode(0o700).create(root.join(dir))?;
            }
            if lock.try_lock().is_ok() {
                for leftover in root.join("scratch").read_dir()? {
                    let _ = fs::remove_dir_all(leftover?.path());
                }
            }
            lock.lock_shared()?;
            Ok(Self { root, lock, boot_id: fs::read_to_string("/proc/sys/kernel/random/boot_id")? })
        };
        open().with_context(|| format!("cannot use {} as the pool (--pool selects another)", root.display()))
    }

    /// Returns an empty directory, for mounts in private namespaces.
    pub fn mount_point(&self) -> PathBuf {
        self.root.join("mount")
    }

    /// Creates a temporary directory, which is safe while the pool is open.
    pub fn scratch(&self) -> Result<TempDir> {
        Ok(TempDir::with_prefix_in("build-", self.root.join("scratch"))?)
    }

    fn dir(&self, id: ObjectId) -> PathBuf {
        self.root.join("content").join(id.to_string().replace(':', "-"))
    }

    /// Returns the tree that a package had when it was last used here.
    pub(crate) fn tree_of(&self, key: BlobId) -> Option<ObjectId> {
        read_key(&self.root.join("keys").join(key.to_hex()))
    }

    /// Records a package's tree. A failure only costs a lookup in the cluster.
    pub(crate) fn record(&self, key: BlobId, tree: ObjectId) {
        let path = self.root.join("keys").join(key.to_hex());
        let _ = fs::remove_file(&path);
        let _ = symlink(tree.to_string(), path);
    }

    /// Returns the path of a file that only saves work, and that a prune removes.
    pub(crate) fn hint_path(&self, name: &str) -> PathBuf {
        self.root.join("keys").join(name)
    }

    /// Returns the trees that a lock file probably needs.
    pub(crate) fn likely_trees(&self, lock_hash: &str) -> Vec<ObjectId> {
        let text = fs::read_to_string(self.hint_path(&format!("{lock_hash}.trees"))).unwrap_or_default();
        text.lines().filter_map(|id| id.parse().ok()).collect()
    }

    /// Records the trees for [`Self::likely_trees`]. A failure only costs time.
    pub(crate) fn record_trees(&self, lock_hash: &str, trees: &[ObjectId]) {
        if self.likely_trees(lock_hash) != trees {
            let lines: Vec<_> = trees.iter().map(ObjectId::to_string).collect();
            let _ = fs::write(self.hint_path(&format!("{lock_hash}.trees")), lines.join("\n"));
        }
    }

    /// Returns content if it is present and intact. `checksum` hashes all its files.
    pub fn find(&self, id: ObjectId, checksum: bool) -> Option<Unpacked> {
        let unpacked = Unpacked::open(id, self.dir(id)).ok()?;
        let marker = unpacked.dir.join("unflushed");
        let has_rebooted = fs::read(&marker).is_ok_and(|boot_id| boot_id != self.boot_id.as_bytes());
        let checksum = checksum || has_rebooted;
        if (checksum || unpacked.dir.join("linked").exists()) && !unpacked.damaged(checksum).ok()?.is_empty()
        {
            return None;
        }
        if has_rebooted {
            let _ = fs::remove_file(marker);
        }
        Some(unpacked)
    }

    /// Unpacks fetched content, or replaces its damaged files. Also returns the number of those.
    pub fn unpack(&self, cluster: &dyn Cluster, id: ObjectId) -> Result<(Unpacked, u64)> {
        let unpack = || {
            let scratch = self.scratch()?;
            let dir = self.dir(id);
            let mut new = self.write(cluster, id, scratch.path().join("new"))?;
            if dir.exists() && Unpacked::open(id, dir.clone()).is_err() {
                let _ = fs::rename(&dir, scratch.path().join("unusable"));
            }
            if fs::rename(&new.dir, &dir).is_ok() {
                return Ok((Unpacked { dir, ..new }, 0));
            }
            // Intact files keep their inodes, which environments share.
            let old = Unpacked::open(id, dir)?;
            new.mtime_s = old.mtime_s;
            new.stamp()?;
            let damaged = old.damaged(true)?;
            for path in &damaged {
                let dest = old.files().join(path);
                dest.parent().map(fs::create_dir_all).transpose()?;
                fs::rename(new.files().join(path), dest)?;
            }
            fs::write(old.dir.join("unflushed"), &self.boot_id)?;
            if let Some(first) = damaged.first() {
                let files = velo_object::plural::count(damaged.len() as u64, "changed file");
                cluster.note(&format!("repaired {files} in the pool, such as {}", first.display()));
            }
            anyhow::Ok((old, damaged.len() as u64))
        };
        unpack().with_context(|| format!("cannot unpack {id} into {}", self.root.display()))
    }

    fn write(&self, cluster: &dyn Cluster, id: ObjectId, dir: PathBuf) -> Result<Unpacked> {
        let files = dir.join("files");
        fs::create_dir_all(&files)?;
        fs::write(dir.join("unflushed"), &self.boot_id)?;
        let table = if id.kind == ObjectKind::Tree {
            cluster.get(id, &files)?;
            cluster.table(id)?
        } else {
            cluster.get(id, &files.join(BLOB_FILE))?;
            files.join(BLOB_FILE).metadata()?.len().to_le_bytes().to_vec()
        };
        fs::write(dir.join("table"), table)?;
        File::open(dir.join("table"))?.set_modified(SystemTime::now() - Duration::from_secs(2))?;
        let unpacked = Unpacked::open(id, dir)?;
        unpacked.stamp()?;
        Ok(unpacked)
    }

    /// Removes the content that no environment links to, or with `all` also that. Content of running tenants
    /// stays. Waits for running syncs.
    pub fn prune(self, all: bool) -> Result<Pruned> {
        self.lock.lock()?;
        let mut pruned = Pruned::default();
        let trash = self.scratch()?;
        for entry in self.root.join("content").read_dir()? {
            let entry = entry?;
            let table = File::options().append(true).open(entry.path().join("table"));
            let (is_linked, unshared_bytes) = usage(&entry.path())?;
            if (is_linked && !all) || table.is_ok_and(|table| table.try_lock().is_err()) {
                pruned.kept += 1;
                continue;
            }
            // An interrupted removal must not leave a part of a tree under its id.
            fs::rename(entry.path(), trash.path().join(entry.file_name()))?;
            pruned.removed += 1;
            pruned.freed_bytes += unshared_bytes;
        }
        for entry in self.root.join("keys").read_dir()? {
            let path = entry?.path();
            if !read_key(&path).is_some_and(|id| self.dir(id).exists()) {
                fs::remove_file(path)?;
            }
        }
        trash.close()?;
        Ok(pruned)
    }
}

fn read_key(path: &Path) -> Option<ObjectId> {
    path.read_link().ok()?.to_str()?.parse().ok()
}

/// Returns whether a file below `path` has another link, and the size of those without one.
fn usage(path: &Path) -> Result<(bool, u64)> {
    let metadata = path.symlink_metadata()?;
    if !metadata.is_dir() {
        return Ok(if metadata.nlink() > 1 { (true, 0) } else { (false, metadata.len()) });
    }
    path.read_dir()?.try_fold((false, 0), |total, entry| {
        let (is_linked, bytes) = usage(&entry?.path())?;
        Ok((total.0 || is_linked, total.1 + bytes))
    })
}

/// Converts a path of a tree.
pub fn as_path(bytes: &[u8]) -> &Path {
    Path::new(OsStr::from_bytes(bytes))
}

/// A tree or blob in the pool.
pub struct Unpacked {
    pub(crate) id: ObjectId,
    dir: PathBuf,
    listing: Listing,
    mtime_s: i64,
}

enum Listing {
    Tree(Tree<Vec<u8>>),
    Blob { size_bytes: u64 },
}

impl Unpacked {
    fn open(id: ObjectId, dir: PathBuf) -> Result<Self> {
        let table = fs::read(dir.join("table"))?;
        let listing = if id.kind == ObjectKind::Tree {
            ensure!(BlobId::of(&table) == id.blob, "the table is damaged");
            Listing::Tree(Tree::parse(table)?)
        } else {
            let size_bytes = u64::from_le_bytes(table[..].try_into()?);
            ensure!(dir.join("files").join(BLOB_FILE).metadata()?.len() == size_bytes, "the size is wrong");
            Listing::Blob { size_bytes }
        };
        ensure!(dir.join("files").is_dir(), "the files are missing");
        Ok(Self { id, listing, mtime_s: dir.join("table").metadata()?.mtime(), dir })
    }

    fn files(&self) -> PathBuf {
        self.dir.join("files")
    }

    /// Returns the directory of a tree, or the file of a blob.
    pub fn path(&self) -> PathBuf {
        match self.listing {
            Listing::Tree(_) => self.files(),
            Listing::Blob { .. } => self.files().join(BLOB_FILE),
        }
    }

    /// Protects the content from pruning until the returned file is closed.
    pub fn hold(&self) -> Result<File> {
        let table = File::open(self.dir.join("table"))?;
        table.lock_shared()?;
        Ok(table)
    }

    /// Makes [`Pool::find`] check the files from now on. Must precede the first link.
    pub(crate) fn mark_linked(&self) -> Result<()> {
        File::options().append(true).create(true).open(self.dir.join("linked"))?;
        Ok(())
    }

    pub(crate) fn is_empty(&self) -> bool {
        matches!(&self.listing, Listing::Tree(tree) if tree.is_empty())
    }

    /// Returns the modification time for a private copy of a file. It depends on the content, so that a copy of another
    /// version does not pass for this one.
    pub(crate) fn copy_time(&self, entry: &Entry<'_>) -> SystemTime {
        let [a, b, c, d, ..] = *entry.blob.as_bytes();
        SystemTime::UNIX_EPOCH
            + Duration::new(self.mtime_s.cast_unsigned(), u32::from_le_bytes([a, b, c, d]) % 1_000_000_000)
    }

    pub(crate) fn entries(&self) -> Vec<Entry<'_>> {
        match self.listing {
            Listing::Tree(ref tree) => tree.iter().collect(),
            Listing::Blob { size_bytes } => vec![Entry {
                path: BLOB_FILE.as_bytes(),
                kind: EntryKind::File,
                blob: self.id.blob,
                size_bytes,
                mtime_ns: 0,
                readers: Readers::Everybody,
            }],
        }
    }

    /// Gives all files the metadata that [`Self::damaged`] expects.
    fn stamp(&self) -> Result<()> {
        let files = File::open(self.files())?;
        let time = Timespec { tv_sec: self.mtime_s, tv_nsec: 0 };
        let times = Timestamps { last_access: time, last_modification: time };
        for entry in self.entries() {
            if matches!(entry.kind, EntryKind::File | EntryKind::Executable) {
                rustix::fs::chmodat(&files, entry.path, Mode::from_raw_mode(entry.mode()), AtFlags::empty())?;
                rustix::fs::utimensat(&files, entry.path, &times, AtFlags::empty())?;
            }
        }
        Ok(())
    }

    /// Returns the paths that differ from the table.
    fn damaged(&self, checksum: bool) -> Result<Vec<PathBuf>> {
        let files = File::open(self.files())?;
        let is_intact = |entry: &Entry<'_>| {
            let stat = rustix::fs::statat(&files, entry.path, AtFlags::SYMLINK_NOFOLLOW)?;
            let hash = || {
                let file = File::open(self.files().join(as_path(entry.path)))?;
                anyhow::Ok(BlobId::from_bytes(blake3::Hasher::new().update_reader(file)?.finalize().into()))
            };
            anyhow::Ok(match entry.kind {
                EntryKind::Directory => FileType::from_raw_mode(stat.st_mode).is_dir(),
                EntryKind::Symlink => {
                    BlobId::of(rustix::fs::readlinkat(&files, entry.path, [])?.as_bytes()) == entry.blob
                }
                EntryKind::File | EntryKind::Executable => {
                    stat.st_mode == FileType::RegularFile.as_raw_mode() | entry.mode()
                        && stat.st_size as u64 == entry.size_bytes
                        && (stat.st_mtime, stat.st_mtime_nsec) == (self.mtime_s, 0)
                        && (!checksum || hash()? == entry.blob)
                }
            })
        };
        let damaged = self.entries().into_iter().filter(|entry| !is_intact(entry).unwrap_or(false));
        Ok(damaged.map(|entry| as_path(entry.path).to_owned()).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cache_of_another_program_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let foreign = dir.path().join("scratch/results");
        fs::create_dir_all(&foreign).unwrap();
        fs::write(dir.path().join("CACHEDIR.TAG"), CACHE_TAG.lines().next().unwrap()).unwrap();
        assert!(Pool::open(dir.path()).is_err());
        assert!(foreign.exists());
    }
}
