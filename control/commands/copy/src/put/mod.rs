//! Puts a file or a directory into the store of this node: this process opens the files with its own rights,
//! and velod hashes and keeps them.

mod batch;
mod remote;
mod segments;
mod stdin;
mod walk;

use std::fs::{File, Metadata};
use std::net::Shutdown;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{FileExt as _, PermissionsExt};
use std::path::Path;
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use anyhow::{Context, bail};
use batch::Batch;
use rustix::fs::FileType;
use velo_api::PathFilter;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::progress::Progress;
use velo_files::Version;
use velo_files::cores::{Buffers, parallel_map_ordered};
use velo_object::tree::path_text;
use velo_object::{BlobId, EntryKind, ObjectId, ObjectKind, PIECE_BYTES, Readers, SizedBlob, TreeBuilder};
use velo_socket::{Client, Ingested, PutId};
use walk::{Kind, Root, WalkEntry, points_outside};

pub use remote::{RemotePut, Sent};
pub use stdin::{open_pipe, put_input, spool};
pub use walk::Stamp;

use crate::get::{is_in_place, threads};
use crate::readers;

/// For batches of at least this size, velod is polled for progress.
const MIN_POLLED_BYTES: u64 = 64 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between checks for an interrupt.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Maximum number of ids in one stat request.
const MAX_STAT_IDS: usize = 4096;

/// The result of a put.
#[derive(Debug, Clone)]
pub struct Summary {
    /// The id of the content.
    pub id: ObjectId,
    /// Regular files.
    pub files: u64,
    /// Symbolic links.
    pub links: u64,
    /// Bytes of all contents.
    pub bytes: u64,
    /// Links whose targets are outside the directory and were not stored.
    pub links_outside: u64,
    /// The first such link, for display.
    pub first_outside: Option<String>,
    /// Bytes that were not copied.
    pub in_place_bytes: u64,
    /// Large files that were copied despite `--in-place`.
    pub copied: u64,
    /// The readers of the file or top directory, which are not part of the id.
    pub readers: Readers,
    /// Whether it has Python bytecode that is invalid without the modification times, which were dropped.
    pub needs_mtimes: bool,
    /// The warnings about patterns that matched nothing, and about dropped modes.
    pub warnings: Vec<String>,
}

impl Summary {
    fn of(id: ObjectId) -> Self {
        Self {
            id,
            files: 0,
            links: 0,
            bytes: 0,
            links_outside: 0,
            first_outside: None,
            in_place_bytes: 0,
            copied: 0,
            needs_mtimes: false,
            warnings: Vec::new(),
            readers: Readers::Everybody,
        }
    }

    /// Counts an entry if it is a link to something outside of the directory.
    fn count_link(&mut self, entry: &WalkEntry, target: &[u8]) {
        if entry.kind == Kind::Symlink && points_outside(&entry.path, target) {
            self.links_outside += 1;
            self.first_outside
                .get_or_insert_with(|| format!("{} -> {}", path_text(&entry.path), path_text(target)));
        }
    }

    /// Counts the files that were kept in place, and those that were copied.
    fn count_in_place(&mut self, velod: &mut Client, files: &[Ingested]) -> anyhow::Result<()> {
        for batch in files.chunks(MAX_STAT_IDS) {
            let stats = velod.stat(batch.iter().map(|file| file.blob).collect())?;
            for (file, stat) in batch.iter().zip(stats) {
                if stat.as_ref().is_some_and(is_in_place) {
                    self.in_place_bytes += file.size_bytes;
                } else {
                    self.copied += u64::from(file.size_bytes > PIECE_BYTES);
                }
            }
        }
        Ok(())
    }
}

/// Options of a put.
#[derive(Debug, Clone, Default)]
pub struct Options {
    /// The files to put.
    pub filter: PathFilter,
    /// Modification times are part of the tree.
    pub mtimes: bool,
    /// Store the targets of links instead of the links.
    pub follow_links: bool,
    /// Large files are not copied: they stay where they are.
    pub in_place: bool,
}

/// Stores and pins the file or directory at `path`.
pub fn put(
    velod: &mut Client,
    path: &Path,
    options: Options,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<Summary> {
    let metadata = std::fs::metadata(path).with_context(|| format!("cannot put {}", path.display()))?;
    let handle = velod.shutdown_handle().context("too many files are open")?;
    let (done_sender, done_receiver) = std::sync::mpsc::channel::<()>();
    let result = std::thread::scope(|scope| {
        // velod responds only after a whole batch. Closing the connection aborts the put at once.
        scope.spawn(move || {
            while done_receiver.recv_timeout(INTERRUPT_POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                if interrupt.is_set() {
                    let _ = handle.shutdown(Shutdown::Both);
                    return;
                }
            }
        });
        let _done_sender = done_sender;
        put_path(velod, path, &metadata, options, interrupt, progress)
    });
    if result.is_err() {
        interrupt.check()?;
    }
    let mut summary = result?;
    let bits = if metadata.is_dir() { 5 } else { 4 };
    summary.readers = Readers::of(metadata.permissions().mode(), bits);
    readers::store(velod, summary.id, summary.readers)?;
    Ok(summary)
}

fn put_path(
    velod: &mut Client,
    path: &Path,
    metadata: &Metadata,
    options: Options,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<Summary> {
    if metadata.is_dir() {
        return Directory {
            root: &Root::open(path, options.follow_links)?.with_filter(options.filter),
            put: velod.put_begin()?,
            velod,
            mtimes: options.mtimes,
            in_place: options.in_place,
            large_files: Vec::new(),
            interrupt,
            progress,
        }
        .run();
    }
    check_single_file(path, metadata, &options)?;
    put_file(velod, path, options.in_place, progress)
}

fn check_single_file(path: &Path, metadata: &Metadata, options: &Options) -> anyhow::Result<()> {
    if !metadata.is_file() {
        bail!("{} is neither a file nor a directory, so it cannot be put", path.display());
    }
    if !options.filter.is_empty() {
        return Err(Failure::usage(format!(
            "{} is a single file: omit --include and --exclude",
            path.display()
        )));
    }
    Ok(())
}

fn put_file(
    velod: &mut Client,
    path: &Path,
    in_place: bool,
    progress: &mut Progress,
) -> anyhow::Result<Summary> {
    let context = || format!("cannot read {}", path.display());
    let file = File::open(path).with_context(context)?;
    let before = rustix::fs::fstat(&file).with_context(context)?;
    if FileType::from_raw_mode(before.st_mode) != FileType::RegularFile {
        bail!("{} is not a file any more", path.display());
    }
    progress.total(before.st_size as u64);
    let put = velod.put_begin()?;
    let batch = Descriptors { put, files: &[file.as_fd()], bytes: before.st_size as u64, in_place };
    let ingested = single_result(batch.ingest(velod, 0, progress)?)?;
    if !is_unchanged(file.as_fd(), Stamp::of(&before), || ingested.blob).with_context(context)?
        || ingested.size_bytes != before.st_size as u64
    {
        bail!("{} changed while it was read: put it again when no program is writing to it", path.display());
    }
    progress.add(ingested.size_bytes);
    let id = commit_blob(velod, put, ingested)?;
    let mut summary = Summary { files: 1, bytes: ingested.size_bytes, ..Summary::of(id) };
    if in_place {
        summary.count_in_place(velod, &[ingested])?;
    }
    Ok(summary)
}

/// Returns whether a file kept its content while it was read. `read` returns the id of the bytes that were
/// read.
///
/// If only the ctime changed, the file is hashed again: the cause may be a harmless new hard link, or a
/// writer that restored the mtime.
fn is_unchanged(file: BorrowedFd<'_>, before: Stamp, read: impl FnOnce() -> BlobId) -> anyhow::Result<bool> {
    let after = Stamp::of(&rustix::fs::fstat(file)?);
    if after == before || !after.has_size_and_mtime_of(&before) {
        return Ok(after == before);
    }
    Ok(Version::open_and_hash(file.try_clone_to_owned()?.into(), threads(), &|_| true)?.sized_blob().blob
        == read())
}

/// Whether Python validates this file by the modification time of its source: its flags are 0 (PEP 552).
fn is_timestamp_bytecode(root: &Root, entry: &WalkEntry) -> bool {
    let mut header = [0; 8];
    entry.path.ends_with(b".pyc")
        && crate::beneath::split(&entry.path).0.ends_with(b"__pycache__")
        && root.open_file(entry).is_ok_and(|(fd, _)| File::from(fd).read_exact_at(&mut header, 0).is_ok())
        && header.ends_with(b"\r\n\0\0\0\0")
}

/// Files for velod to read.
struct Descriptors<'a> {
    put: PutId,
    files: &'a [BorrowedFd<'a>],
    bytes: u64,
    in_place: bool,
}

impl Descriptors<'_> {
    /// Ingests the files, and shows the progress starting at `before` bytes.
    fn ingest(
        &self,
        velod: &mut Client,
        before: u64,
        progress: &mut Progress,
    ) -> anyhow::Result<Vec<Ingested>> {
        if self.bytes < MIN_POLLED_BYTES {
            return self.send(velod);
        }
        // Progress needs a second connection. Without one, the bar moves only at the end.
        let address = velod.shutdown_handle().and_then(|handle| handle.peer_addr()).ok();
        let path = address.as_ref().and_then(|address| address.as_pathname());
        let mut watcher = path.and_then(|path| Client::connect(path).ok());
        let first = watcher.as_mut().and_then(ingested_bytes);
        let ingested = std::thread::scope(|scope| {
            let progress_thread = std::thread::current();
            let worker = scope.spawn(move || {
                let ingested = self.send(velod);
                progress_thread.unpark();
                ingested
            });
            while !worker.is_finished() {
                std::thread::park_timeout(POLL_INTERVAL);
                let now = watcher.as_mut().and_then(ingested_bytes);
                if let (Some(first), Some(now)) = (first, now) {
                    // The counter includes concurrent puts, so cap it.
                    progress.set(before + now.saturating_sub(first).min(self.bytes), "");
                }
            }
            worker.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        });
        progress.set(before, "");
        ingested
    }

    fn send(&self, velod: &mut Client) -> anyhow::Result<Vec<Ingested>> {
        let put = if self.in_place { Client::put_in_place } else { Client::put_files };
        Ok(put(velod, self.put, self.files)?)
    }
}

/// Returns the bytes that velod has ingested since its start.
fn ingested_bytes(velod: &mut Client) -> Option<u64> {
    let counters = velod.status().ok()?.counters;
    counters.iter().find(|(name, _)| name == "store_ingested_bytes_total").map(|(_, bytes)| *bytes)
}

/// Stores and pins a private temporary file.
pub fn put_open_file(velod: &mut Client, file: &File) -> anyhow::Result<Ingested> {
    let put = velod.put_begin()?;
    let ingested = single_result(velod.put_files(put, &[file.as_fd()])?)?;
    commit_blob(velod, put, ingested)?;
    Ok(ingested)
}

fn commit_blob(velod: &mut Client, put: PutId, ingested: Ingested) -> anyhow::Result<ObjectId> {
    velod.put_packs(put)?;
    let id = ObjectId { kind: ObjectKind::Blob, blob: ingested.blob };
    velod.put_commit(put, id, None)?;
    Ok(id)
}

struct Directory<'a> {
    root: &'a Root,
    put: PutId,
    velod: &'a mut Client,
    mtimes: bool,
    in_place: bool,
    /// Files that are large enough to be kept in place.
    large_files: Vec<Ingested>,
    interrupt: &'a Interrupt,
    progress: &'a mut Progress,
}

impl Directory<'_> {
    fn run(mut self) -> anyhow::Result<Summary> {
        self.progress.phase("looking");
        let entries = self.root.walk(self.interrupt)?;
        let bytes = entries.iter().map(|f| f.size_bytes).sum();
        self.progress.phase("putting");
        self.progress.total(bytes);

        let mut builder = TreeBuilder::new();
        let mut summary = Summary::of(ObjectId { kind: ObjectKind::Tree, blob: BlobId::of(b"") });
        summary.warnings = self.root.warnings(&entries);
        let root = self.root;
        let batches = batch::split_into_batches(&entries);
        let read = |_: &mut [u8], at: u64| match batches[at as usize] {
            batch @ Batch::Contents(batch_entries) => {
                batch::read(root, batch_entries).map(|contents| (batch, contents))
            }
            batch @ Batch::Descriptors(_) => Ok((batch, Vec::new())),
        };
        parallel_map_ordered(batches.len() as u64, threads(), &Buffers::default(), &read, &mut |(
            batch,
            contents,
        )| {
            self.interrupt.check()?;
            let (batch_entries, ingested) = match batch {
                Batch::Contents(batch_entries) => {
                    (batch_entries, self.put_inline(batch_entries, contents, &mut summary)?)
                }
                Batch::Descriptors(batch_entries) => {
                    (batch_entries, self.put_descriptors(batch_entries, summary.bytes)?)
                }
            };
            self.add_entries(batch_entries, &ingested, &mut builder, &mut summary)
        })?;
        summary.needs_mtimes = !self.mtimes && entries.iter().any(|entry| is_timestamp_bytecode(root, entry));
        drop(entries);
        let packs: Vec<SizedBlob> = self.velod.put_packs(self.put)?.into_iter().map(to_sized_blob).collect();
        let tree = builder.finish(&packs)?;
        summary.id.blob = tree.id();
        let table = velo_socket::memory_file("velo-tree", tree.as_bytes());
        let table = table.context("cannot hold the table of the tree in memory")?;
        self.progress.phase("committing");
        self.velod.put_commit(self.put, summary.id, Some(table.as_fd()))?;
        summary.count_in_place(self.velod, &self.large_files)?;
        Ok(summary)
    }

    /// Hands velod the bytes of small files and the targets of links.
    fn put_inline(
        &mut self,
        entries: &[WalkEntry],
        contents: Vec<Vec<u8>>,
        summary: &mut Summary,
    ) -> anyhow::Result<Vec<Ingested>> {
        for (link, target) in with_content(entries).zip(&contents) {
            summary.count_link(link, target);
        }
        Ok(self.velod.put_small(self.put, contents)?)
    }

    /// Passes files to velod. `before` is the number of bytes put so far.
    fn put_descriptors(&mut self, entries: &[WalkEntry], before: u64) -> anyhow::Result<Vec<Ingested>> {
        let opened = with_content(entries).map(|entry| self.root.open_file(entry));
        let opened: Vec<(OwnedFd, Stamp)> = opened.collect::<anyhow::Result<_>>()?;
        let descriptors: Vec<_> = opened.iter().map(|(fd, _)| fd.as_fd()).collect();
        let bytes = entries.iter().map(|entry| entry.size_bytes).sum();
        let batch = Descriptors { put: self.put, files: &descriptors, bytes, in_place: self.in_place };
        let ingested = batch.ingest(self.velod, before, self.progress)?;
        for ((entry, (fd, before)), ingested) in with_content(entries).zip(&opened).zip(&ingested) {
            let unchanged = is_unchanged(fd.as_fd(), *before, || ingested.blob);
            if !unchanged.with_context(|| self.root.display_path(&entry.path))?
                || ingested.size_bytes != entry.size_bytes
            {
                return Err(self.root.changed_error(entry));
            }
        }
        if self.in_place {
            self.large_files.extend(ingested.iter().filter(|ingested| ingested.size_bytes > PIECE_BYTES));
        }
        Ok(ingested)
    }

    /// Adds entries to the tree. `ingested` has one blob for each file and link.
    fn add_entries(
        &mut self,
        entries: &[WalkEntry],
        ingested: &[Ingested],
        builder: &mut TreeBuilder,
        summary: &mut Summary,
    ) -> anyhow::Result<()> {
        check_result_count(ingested, with_content(entries).count())?;
        let mut contents = ingested.iter().copied().map(to_sized_blob);
        for entry in entries {
            let content = (entry.kind != Kind::Directory).then(|| contents.next()).flatten();
            add_entry(builder, summary, entry, content, self.mtimes)?;
        }
        let bytes = ingested.iter().map(|ingested| ingested.size_bytes).sum();
        summary.bytes += bytes;
        self.progress.add(bytes);
        Ok(())
    }
}

/// Adds an entry to the tree, and counts it. A directory has no content.
fn add_entry(
    builder: &mut TreeBuilder,
    summary: &mut Summary,
    entry: &WalkEntry,
    content: Option<SizedBlob>,
    with_mtime: bool,
) -> anyhow::Result<()> {
    let kind = match entry.kind {
        Kind::Directory => EntryKind::Directory,
        Kind::Symlink => EntryKind::Symlink,
        Kind::File { executable: true } => EntryKind::Executable,
        Kind::File { executable: false } => EntryKind::File,
    };
    let mtime_ns = if with_mtime { entry.mtime_ns } else { 0 };
    match content {
        Some(content) => builder.content(&entry.path, kind, content, mtime_ns)?,
        None => builder.directory(&entry.path, mtime_ns)?,
    }
    if kind == EntryKind::Symlink {
        summary.links += 1;
    } else {
        builder.readable_by(entry.readers);
        summary.files += u64::from(kind != EntryKind::Directory);
    }
    Ok(())
}

fn with_content(entries: &[WalkEntry]) -> impl Iterator<Item = &WalkEntry> {
    entries.iter().filter(|entry| entry.kind != Kind::Directory)
}

/// Checks that velod returned one result for each file.
fn check_result_count(ingested: &[Ingested], expected: usize) -> anyhow::Result<()> {
    if ingested.len() != expected {
        bail!("velod stored {} of {expected} blobs: run the same release of velo and velod", ingested.len());
    }
    Ok(())
}

fn single_result(ingested: Vec<Ingested>) -> anyhow::Result<Ingested> {
    check_result_count(&ingested, 1)?;
    Ok(ingested[0])
}

fn to_sized_blob(ingested: Ingested) -> SizedBlob {
    SizedBlob { blob: ingested.blob, size_bytes: ingested.size_bytes }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_new_hard_link_is_no_change_but_a_write_with_a_restored_mtime_is() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, b"old").unwrap();
        let file = File::open(&path).unwrap();
        let before = Stamp::of(&rustix::fs::fstat(&file).unwrap());
        let metadata = file.metadata().unwrap();
        assert!(velo_files::stamp::wait_for_timestamp_tick(&velo_files::stamp::Stamp::of(&metadata)));
        std::fs::hard_link(&path, dir.path().join("link")).unwrap();
        assert!(is_unchanged(file.as_fd(), before, || BlobId::of(b"old")).unwrap());
        std::fs::write(&path, b"new").unwrap();
        file.set_modified(metadata.modified().unwrap()).unwrap();
        assert!(!is_unchanged(file.as_fd(), before, || BlobId::of(b"old")).unwrap());
    }
}
