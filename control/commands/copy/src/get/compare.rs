//! Compares a destination with a tree by size, mode and content, on all cores.

use std::collections::HashSet;
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::Context;
use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags};
use velo_context::interrupt::Interrupt;
use velo_context::progress::Progress;
use velo_files::Version;
use velo_object::{BlobId, Entry, EntryKind, PIECE_BYTES, Readers, SizedBlob};
use velo_socket::{Client, InPlaceFile};

use super::content::find;
use super::destination::open_regular_file;
use super::fetch::all_local;
use super::keep::is_in_place;
use super::permissions::restrict_readers;
use super::selection::Selection;
use super::{Request, temporary, threads};
use crate::beneath;

/// Larger files are hashed by all cores together, smaller ones by one core each.
const LARGE_BYTES: u64 = 8 << 20;

/// Progress callback. It receives a byte count, and returns false to cancel.
type ProgressFn<'a> = &'a (dyn Fn(u64) -> bool + Sync);

/// Whether a directory has no entries.
pub fn is_empty(dir: BorrowedFd<'_>) -> anyhow::Result<bool> {
    let mut entries = rustix::fs::Dir::read_from(dir)?.filter_map(Result::ok);
    Ok(entries.all(|entry| matches!(entry.file_name().to_bytes(), b"." | b"..")))
}

/// Compares files with the content that they should have.
pub struct Comparison<'a> {
    /// Without a local node, all files are hashed.
    velod: Option<&'a mut Client>,
    request: &'a Request,
    /// Blobs that the node listed as complete, and whose copy has turned out to be damaged.
    pub stale: Vec<BlobId>,
}

impl<'a> Comparison<'a> {
    pub fn new(velod: &'a mut Client, request: &'a Request) -> Self {
        Self { velod: Some(velod), request, stale: Vec::new() }
    }

    pub fn without_node(request: &'a Request) -> Self {
        Self { velod: None, request, stale: Vec::new() }
    }

    /// The indexes of the entries that have to be written.
    pub fn differing_entries(
        &mut self,
        selection: &Selection<'_>,
        root: BorrowedFd<'_>,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<Vec<usize>> {
        progress.total(selection.total_bytes());
        progress.run_with_progress(interrupt, |step| {
            let (mut differing, large) = compare_small(selection, root, self.request.dry_run, step);
            for index in large.into_iter().take_while(|_| step(0)) {
                let Entry { path, blob, readers, .. } = selection.entry(index);
                if !open_regular_file(root, path)
                    .is_some_and(|(fd, _)| self.verify_and_restrict(&fd.into(), blob, readers, step))
                {
                    differing.push(index);
                }
            }
            differing.sort_unstable();
            differing
        })
    }

    /// Returns whether `file` holds `blob`, and if so restricts it to `readers`.
    pub fn is_unchanged(
        &mut self,
        file: &File,
        blob: BlobId,
        readers: Readers,
        interrupt: &Interrupt,
        progress: &mut Progress,
    ) -> anyhow::Result<bool> {
        progress.total(file.metadata()?.len());
        progress.run_with_progress(interrupt, |step| self.verify_and_restrict(file, blob, readers, step))
    }

    fn verify_and_restrict(
        &mut self,
        file: &File,
        blob: BlobId,
        readers: Readers,
        step: ProgressFn<'_>,
    ) -> bool {
        self.matches_blob(file, blob, step) && (self.request.dry_run || try_restrict_readers(file, readers))
    }

    fn matches_blob(&mut self, file: &File, blob: BlobId, step: ProgressFn<'_>) -> bool {
        let hashed =
            || Some(Version::open_and_hash(file.try_clone().ok()?, threads(), step).ok()?.sized_blob().blob);
        let Some(velod) = self.velod.as_deref_mut() else { return hashed() == Some(blob) };
        let stat = velod.stat_one(blob).ok().flatten().filter(|stat| stat.complete);
        let stored_match = match &stat {
            _ if self.request.checksum => None,
            // Opening the blob would make the store copy it.
            Some(stat) if is_in_place(stat) => (has_reliable_times(file)
                && is_in_place_copy(velod, file, blob))
            .then(|| step(stat.size_bytes.unwrap_or(0))),
            _ => open_stored_version(velod, blob)
                .ok()
                .flatten()
                .and_then(|version| version.matches_file(file, threads(), step).ok()),
        };
        let same = stored_match.unwrap_or_else(|| hashed() == Some(blob));
        // velod may have dropped its copy during these requests.
        if !same
            && stat.is_some()
            && (is_in_place_copy(velod, file, blob) || !all_local(velod, [blob]).unwrap_or(true))
        {
            self.stale.push(blob);
        }
        same
    }
}

fn is_in_place_copy(velod: &mut Client, file: &File, blob: BlobId) -> bool {
    let files = [(InPlaceFile { blob, mtime_ns: 0 }, file.as_fd())];
    velod.register_in_place(&files, true).is_ok_and(|kept| !kept.is_empty())
}

/// On tmpfs, a write through a shared mapping can leave the timestamps unchanged.
fn has_reliable_times(file: &File) -> bool {
    const TMPFS: u32 = 0x0102_1994;
    rustix::fs::fstatfs(file).is_ok_and(|system| system.f_type as u32 != TMPFS)
}

/// Returns the differing entries, and the large files whose content is still to be compared.
fn compare_small(
    tree: &Selection<'_>,
    root: BorrowedFd<'_>,
    dry_run: bool,
    step: ProgressFn<'_>,
) -> (Vec<usize>, Vec<usize>) {
    let next = AtomicUsize::new(0);
    let results = Mutex::new((Vec::new(), Vec::new()));
    std::thread::scope(|scope| {
        for _ in 0..threads() {
            scope.spawn(|| {
                let mut differing = Vec::new();
                let mut large = Vec::new();
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    if index >= tree.len() {
                        break;
                    }
                    let entry = tree.entry(index);
                    match compare_metadata(&entry, root) {
                        MetadataMatch::Differs => differing.push(index),
                        MetadataMatch::Same => {}
                        MetadataMatch::Content(_) if entry.size_bytes > LARGE_BYTES => {
                            large.push(index);
                            continue;
                        }
                        MetadataMatch::Content(file) => {
                            let same = hash(&file).is_ok_and(|id| id == entry.blob);
                            if !same && entry.size_bytes > PIECE_BYTES {
                                // The file may be a damaged in-place copy. The pass over large files checks
                                // that with velod.
                                large.push(index);
                                continue;
                            }
                            if !(same && (dry_run || try_restrict_readers(&file, entry.readers))) {
                                differing.push(index);
                            }
                        }
                    }
                    if !step(entry.size_bytes) {
                        break;
                    }
                }
                let mut results = results.lock();
                results.0.extend(differing);
                results.1.extend(large);
            });
        }
    });
    results.into_inner()
}

/// The result of comparing an entry's metadata.
enum MetadataMatch {
    Same,
    Differs,
    /// It depends on the content of this file.
    Content(File),
}

fn compare_metadata(entry: &Entry<'_>, root: BorrowedFd<'_>) -> MetadataMatch {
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
            let Some((fd, stat)) = open_regular_file(root, entry.path) else { return MetadataMatch::Differs };
            let executable = stat.st_mode & 0o100 != 0;
            if stat.st_size as u64 == entry.size_bytes
                && executable == (entry.kind == EntryKind::Executable)
                && [0, super::place::mtime_ns(&stat)].contains(&entry.mtime_ns)
            {
                return MetadataMatch::Content(File::from(fd));
            }
            false
        }
    };
    if same { MetadataMatch::Same } else { MetadataMatch::Differs }
}

/// Restricts an unchanged file to the readers of its source. Returns whether that succeeded.
fn try_restrict_readers(file: &File, readers: Readers) -> bool {
    rustix::fs::fstat(file).is_ok_and(|stat| restrict_readers(file.as_fd(), stat.st_mode, readers).is_ok())
}

/// Returns whether `file` holds `blob`, and if so restricts it to `readers`.
pub fn is_unchanged(
    velod: &mut Client,
    file: &File,
    blob: BlobId,
    readers: Readers,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<bool> {
    Comparison::new(velod, &Request::default()).is_unchanged(file, blob, readers, interrupt, progress)
}

fn open_stored_version(velod: &mut Client, blob: BlobId) -> anyhow::Result<Option<Version>> {
    let Some(content) = find(velod, blob)? else { return Ok(None) };
    let sized_blob = SizedBlob { blob, size_bytes: content.size_bytes };
    let outboard = velod.outboard(blob)?;
    let file = content.file.try_clone().context("too many files are open")?;
    Ok(Some(Version::open_stored(file, content.offset_bytes, sized_blob, outboard)?))
}

/// The id of a file's content.
fn hash(file: &File) -> std::io::Result<BlobId> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(file)?;
    Ok(BlobId::from_bytes(*hasher.finalize().as_bytes()))
}

/// Removes abandoned temporary files from the directories of a selection. With `keep_resumable`, partial
/// downloads of the selected files are kept.
pub fn remove_leftovers(selection: &Selection<'_>, root: BorrowedFd<'_>, keep_resumable: bool) {
    let resumed = selection.iter().filter(|entry| keep_resumable && !entry.is_packed());
    let resumed: HashSet<String> = resumed.map(|entry| temporary::content_digits(&entry.blob)).collect();
    for path in selection.directories() {
        let flags = OFlags::RDONLY | OFlags::DIRECTORY;
        let Ok(dir) = beneath::open(root, path, flags, Mode::empty()) else { continue };
        // A leftover that cannot be removed is no reason to fail.
        let _ = temporary::sweep(dir.as_fd(), |leftover| {
            selection.file_name.is_none_or(|name| leftover.is_for(name))
                && !(leftover.shared && resumed.contains(leftover.content))
        });
    }
}
