//! What of a tree is in the destination already: compared by size, permission and content, on all cores.

use std::collections::HashSet;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, PoisonError};

use anyhow::Context;
use rustix::fs::{Mode, OFlags};
use velo_files::{FileError, Version};
use velo_object::{BlobId, Entry, EntryKind, Named, Readers, Tree};
use velo_socket::{Client, Referred};

use super::content::find;
use super::destination::regular;
use super::in_place::is_elsewhere;
use super::permissions::narrow;
use super::temporary;
use crate::beneath;
use crate::interrupt::Interrupt;
use crate::progress::Progress;

/// All cores compare one file of more bytes than this, and one core each a smaller one.
const LARGE_BYTES: u64 = 8 << 20;

/// Told of bytes done; says whether to go on.
type Step<'a> = &'a (dyn Fn(u64) -> bool + Sync);

/// Whether a directory has no entries.
pub fn is_empty(dir: BorrowedFd<'_>) -> anyhow::Result<bool> {
    let mut entries = rustix::fs::Dir::read_from(dir)?.filter_map(Result::ok);
    Ok(entries.all(|entry| matches!(entry.file_name().to_bytes(), b"." | b"..")))
}

/// The indexes of the entries that have to be written.
pub fn differing<B: AsRef<[u8]> + Sync>(
    tree: &Tree<B>,
    root: BorrowedFd<'_>,
    velod: &mut Client,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<Vec<usize>> {
    progress.total(tree.total_bytes());
    let mut differing = progress.during(interrupt, |step| {
        let (mut differing, large) = compare_small(tree, root, step);
        for (index, file) in large {
            let Entry { blob, readers, .. } = tree.entry(index);
            if !holds(velod, &file, blob, step) || !narrowed(&file, readers) {
                differing.push(index);
            }
        }
        differing
    })?;
    differing.sort();
    Ok(differing)
}

/// Those that differ, and large files of which only the content is left to compare.
fn compare_small<B: AsRef<[u8]> + Sync>(
    tree: &Tree<B>,
    root: BorrowedFd<'_>,
    step: Step<'_>,
) -> (Vec<usize>, Vec<(usize, File)>) {
    let next = AtomicUsize::new(0);
    let found = Mutex::new((Vec::new(), Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..threads() {
            scope.spawn(|| {
                let (mut differing, mut large) = (Vec::new(), Vec::new());
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= tree.len() {
                        break;
                    }
                    let entry = tree.entry(index);
                    match look(&entry, root) {
                        Look::Differs => differing.push(index),
                        Look::Same => {}
                        Look::Content(file) if entry.size_bytes > LARGE_BYTES => {
                            large.push((index, file));
                            continue;
                        }
                        Look::Content(file) => {
                            let same = hash(&file).is_ok_and(|id| id == entry.blob);
                            if !same || !narrowed(&file, entry.readers) {
                                differing.push(index);
                            }
                        }
                    }
                    if !step(entry.size_bytes) {
                        break;
                    }
                }
                let mut found = found.lock().unwrap_or_else(PoisonError::into_inner);
                found.0.extend(differing);
                found.1.extend(large);
            });
        }
    });
    found.into_inner().unwrap_or_else(PoisonError::into_inner)
}

/// Threads for what keeps disks and cores busy.
pub fn threads() -> usize {
    std::thread::available_parallelism().map_or(2, |n| n.get().clamp(2, 16))
}

/// What can be said of an entry without reading a file.
enum Look {
    Same,
    Differs,
    /// It depends on the content of this file.
    Content(File),
}

fn look(entry: &Entry<'_>, root: BorrowedFd<'_>) -> Look {
    let same = match entry.kind {
        EntryKind::Directory => {
            let flags = OFlags::PATH | OFlags::DIRECTORY;
            beneath::open(root, entry.path, flags, Mode::empty()).is_ok()
        }
        EntryKind::Symlink => {
            let target = beneath::read_link(root, entry.path);
            target.is_ok_and(|target| BlobId::of(&target) == entry.blob)
        }
        EntryKind::File | EntryKind::Executable => {
            let Some((fd, stat)) = regular(root, entry.path) else { return Look::Differs };
            let executable = stat.st_mode & 0o100 != 0;
            if stat.st_size as u64 == entry.size_bytes
                && executable == (entry.kind == EntryKind::Executable)
                && [0, crate::put::mtime_ns(&stat)].contains(&entry.mtime_ns)
            {
                return Look::Content(File::from(fd));
            }
            false
        }
    };
    if same { Look::Same } else { Look::Differs }
}

/// Takes the right to read a file that stays from all who may not read its source. False where that cannot be done.
fn narrowed(file: &File, readers: Readers) -> bool {
    rustix::fs::fstat(file).is_ok_and(|stat| narrow(file.as_fd(), stat.st_mode, readers).is_ok())
}

/// Whether a single file holds this content, which these may read.
pub fn is_there(
    velod: &mut Client,
    file: &File,
    blob: BlobId,
    readers: Readers,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<bool> {
    progress.total(file.metadata()?.len());
    progress.during(interrupt, |step| holds(velod, file, blob, step) && narrowed(file, readers))
}

/// Whether a file has this content. What the store has of it says where nothing need be read.
fn holds(velod: &mut Client, file: &File, blob: BlobId, step: Step<'_>) -> bool {
    let stat = velod.stat_one(blob).ok().flatten();
    if let Some(stat) = stat.filter(is_elsewhere) {
        // It may be this very file. Otherwise the file is hashed: to open the other one would have the store copy it.
        let referred = [(Referred { blob, mtime_ns: 0 }, file.as_fd())];
        if velod.refer(&referred, true).is_ok_and(|kept| !kept.is_empty()) {
            return step(stat.size_bytes.unwrap_or(0));
        }
    } else if let Ok(Some(version)) = stored(velod, blob) {
        match version.is_in(file, threads(), step) {
            Ok(same) => return same,
            Err(FileError::Ended) => return false,
            Err(_) => {}
        }
    }
    let Ok(file) = file.try_clone() else { return false };
    Version::hashed(file, threads(), step).is_ok_and(|version| version.named().blob == blob)
}

fn stored(velod: &mut Client, blob: BlobId) -> anyhow::Result<Option<Version>> {
    let Some(content) = find(velod, blob)? else { return Ok(None) };
    let named = Named { blob, size_bytes: content.size_bytes };
    let outboard = velod.outboard(blob)?;
    let file = content.file.try_clone().context("no descriptor is left")?;
    Ok(Some(Version::stored(file, content.offset_bytes, named, outboard)?))
}

/// The id of a file's content.
fn hash(file: &File) -> std::io::Result<BlobId> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file)?;
    Ok(BlobId::from_bytes(*hasher.finalize().as_bytes()))
}

/// Removes what killed runs left for the files of this tree. `resumes`: this run goes on with what they had received.
pub fn remove_leftovers<B: AsRef<[u8]>>(
    tree: &Tree<B>,
    root: BorrowedFd<'_>,
    resumes: bool,
    interrupt: &Interrupt,
) -> anyhow::Result<()> {
    let mut seen = HashSet::new();
    for entry in tree.iter() {
        let parent = beneath::split(entry.path).0;
        if !seen.insert(parent) {
            continue;
        }
        interrupt.check()?;
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let Ok(dir) = beneath::open(root, parent, flags, Mode::empty()) else { continue };
        let beside = || {
            let entries = tree.under(parent).map(|index| tree.entry(index));
            entries.filter(|entry| beneath::split(entry.path).0 == parent)
        };
        temporary::sweep(dir.as_fd(), |leftover| {
            beside().any(|entry| {
                leftover.is_for(beneath::split(entry.path).1)
                    && !(resumes && leftover.shared && leftover.holds(&entry.blob))
            })
        })?;
    }
    Ok(())
}
