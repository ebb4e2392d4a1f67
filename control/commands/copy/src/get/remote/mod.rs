//! Writes a tree or a blob from a node on another host, by the same rules as from the local node.

mod download;
mod local_pieces;

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::{FileExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use parking_lot::Mutex;
use velo_api::MAX_CONNECTIONS;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_files::cores::{Buffers, parallel_map};
use velo_object::{BlobId, Entry, EntryKind, ObjectId, ObjectKind, PIECE_BYTES, Readers, SizedBlob, Tree};

pub use self::download::Download;
use self::download::{Step, Target, mismatch};
use super::compare::{self, Comparison};
use super::destination::{RestrictedDirs, open_regular_file};
use super::place::{Placed, Placement, set_mtime};
use super::selection::Selection;
use super::staging::{Slot, Staging};
use super::survey::Survey;
use super::{Content, Destination, Request, SPARE_BYTES, Sink, Summary, ensure_free_space};
use super::{file, folding, image_lock, naming, special, temporary, tree};
use crate::beneath;

/// The number of large files that are received at once.
const OPEN_FILES: usize = 64;
/// The limits of one request for small files: its size, and the unwanted bytes between two of them.
const MAX_SPAN_BYTES: u64 = 4 << 20;
const MAX_GAP_BYTES: u64 = 64 << 10;

/// A range of a pack, and the entries in it with their offsets.
struct Span {
    pack: BlobId,
    range: Range<u64>,
    entries: Vec<(usize, u64)>,
}

/// Groups the small files among these entries into requests.
fn spans(selection: &Selection<'_>, indexes: &[usize]) -> Vec<Span> {
    let packs = Vec::from_iter(selection.tree.packs());
    let locations: HashMap<_, _> = selection
        .tree
        .packed()
        .map(|packed| (packed.entry.blob, (packed.pack, packed.offset_bytes)))
        .collect();
    let mut wanted = BTreeMap::<(usize, u64), Vec<usize>>::new();
    for &index in indexes.iter().filter(|&&index| selection.entry(index).is_packed()) {
        wanted.entry(locations[&selection.entry(index).blob]).or_default().push(index);
    }
    let mut spans = Vec::<Span>::new();
    for ((pack, offset), indexes) in wanted {
        let pack = packs[pack].blob;
        let end = offset + indexes.iter().map(|&index| selection.entry(index).size_bytes).max().unwrap_or(0);
        let entries = indexes.into_iter().map(|index| (index, offset));
        match spans.last_mut() {
            Some(span)
                if span.pack == pack
                    && offset <= span.range.end + MAX_GAP_BYTES
                    && end - span.range.start <= MAX_SPAN_BYTES =>
            {
                span.range.end = end;
                span.entries.extend(entries);
            }
            _ => spans.push(Span { pack, range: offset..end, entries: entries.collect() }),
        }
    }
    spans
}

/// One `velo get` from a server.
pub struct RemoteGet<'a> {
    /// The command's context.
    pub node: &'a Node,
    /// The source of the bytes.
    pub download: Download<'a>,
    /// The part of the content, and the treatment of existing files.
    pub request: &'a Request,
    /// Skip the check for free space.
    pub force: bool,
    /// The flag that ends the command.
    pub interrupt: &'a Interrupt,
}

impl RemoteGet<'_> {
    /// Gets `id` into `dest`.
    pub fn run(&self, id: ObjectId, dest: &Path, progress: &mut Progress) -> anyhow::Result<Summary> {
        let mut summary = match id.kind {
            ObjectKind::Tree => self.get_tree(id, &self.download.table(id)?, dest, progress)?,
            ObjectKind::Blob if !self.request.filter.path.is_empty() => {
                return Err(Failure::usage("this is a single file: omit --path"));
            }
            ObjectKind::Blob => {
                self.request.check_for_file()?;
                let content = SizedBlob { blob: id.blob, size_bytes: self.download.size(id.blob)? };
                match special::is_special(dest) {
                    true => self.stream(id, content, dest, progress)?,
                    false => self.get_file(id, content, &special::resolve_link(dest), progress)?,
                }
            }
        };
        summary.traffic.received_bytes = self.download.received_bytes();
        summary.traffic.sources = u64::from(summary.traffic.received_bytes > 0);
        Ok(summary)
    }

    /// Writes the pieces of a blob that have these ranges into `dest`, at their offsets. Its other bytes stay.
    pub fn ranges(&self, id: ObjectId, ranges: &[Range<u64>], dest: &Path) -> anyhow::Result<Summary> {
        let content = SizedBlob { blob: id.blob, size_bytes: self.download.size(id.blob)? };
        let file = File::options().read(true).write(true).create(true).truncate(false).open(dest);
        let file = file.with_context(|| dest.display().to_string())?;
        self.download
            .files(&[Target { ranges: Some(ranges), ..Target::new(content, &file, None) }], &|_| true)?;
        Ok(file::summary(id, content.size_bytes, Some(Placed::Written)))
    }

    fn get_tree(
        &self,
        id: ObjectId,
        tree: &Tree<Vec<u8>>,
        dest: &Path,
        progress: &mut Progress,
    ) -> anyhow::Result<Summary> {
        let filter = &self.request.filter;
        let single = tree.find(filter.path.as_bytes()).filter(Entry::has_content);
        single.map(|_| self.request.check_for_file()).transpose()?;
        match single {
            Some(Entry { blob, size_bytes, kind, .. })
                if special::is_special(dest) && kind != EntryKind::Symlink =>
            {
                self.stream(id, SizedBlob { blob, size_bytes }, dest, progress)
            }
            _ if special::is_special(dest) => Err(Failure::usage(format!(
                "`{}` takes one regular file: select it with --path",
                dest.display()
            ))),
            Some(entry) => {
                let entry_name = std::ffi::OsStr::from_bytes(beneath::split(entry.path).1);
                let dest = if naming::is_folder(dest) { dest.join(entry_name) } else { dest.to_owned() };
                let dest = if entry.kind == EntryKind::Symlink { dest } else { special::resolve_link(&dest) };
                let (parent, name) = naming::split(&dest)?;
                self.update(id, &Selection::new(tree, filter, Some(name.as_bytes()))?, parent, progress)
            }
            None => {
                let selection = Selection::new(tree, filter, None)?;
                super::warn_of_mistakes(&self.node.output, tree, self.request);
                self.update(id, &selection, dest, progress)
            }
        }
    }

    fn receive(&self, target: Target<'_>, progress: &mut Progress) -> anyhow::Result<()> {
        progress.phase("getting");
        progress.total(target.content.size_bytes);
        progress.run_with_progress(self.interrupt, |step| self.download.files(&[target], step))?
    }

    /// Writes into a device or a pipe. That cannot be taken back, so the content is verified in a temporary file first.
    fn stream(
        &self,
        id: ObjectId,
        content: SizedBlob,
        dest: &Path,
        progress: &mut Progress,
    ) -> anyhow::Result<Summary> {
        let file = tempfile::tempfile().context("cannot create a temporary file: set TMPDIR")?;
        self.receive(Target::new(content, &file, None), progress)
            .context("cannot download into a temporary file")?;
        let read = |index, piece: &mut [u8]| Ok(file.read_exact_at(piece, index * PIECE_BYTES)?);
        special::write_into(dest, content.size_bytes, self.interrupt, read)?;
        Ok(file::summary(id, content.size_bytes, Some(Placed::Written)))
    }

    fn check_space(&self, needed_bytes: u64, destination: &Destination) -> anyhow::Result<()> {
        if self.force || needed_bytes == 0 {
            return Ok(());
        }
        ensure_free_space(
            needed_bytes.saturating_add(SPARE_BYTES),
            destination.free_bytes()?,
            &destination.display_path(b""),
        )
    }

    fn get_file(
        &self,
        id: ObjectId,
        content: SizedBlob,
        dest: &Path,
        progress: &mut Progress,
    ) -> anyhow::Result<Summary> {
        let ((parent, name), readers) = (naming::split(dest)?, Readers::Everybody);
        let old = dest
            .is_file()
            .then(|| File::open(dest).with_context(|| dest.display().to_string()))
            .transpose()?;
        let metadata = old.as_ref().map(File::metadata).transpose()?;
        progress.phase("comparing");
        let is_unchanged = match old.as_ref().zip(metadata.as_ref()) {
            Some((old, metadata)) if metadata.len() == content.size_bytes => Comparison::without_node(
                self.request,
            )
            .is_unchanged(old, id.blob, readers, self.interrupt, progress)?,
            _ => false,
        };
        let mut summary = file::summary(id, content.size_bytes, (!is_unchanged).then_some(Placed::Written));
        summary.would_write =
            self.request.dry_run.then(|| Vec::from_iter((!is_unchanged).then(|| name.display().to_string())));
        if is_unchanged || self.request.dry_run {
            return Ok(summary);
        }
        old.iter().try_for_each(|old| image_lock::deny_qemu(old, dest))?;
        let mut destination = Destination::open(parent)?;
        let dir = destination.directory(b"")?;
        temporary::sweep(dir.as_fd(), |leftover| {
            leftover.is_for(name.as_bytes()) && !(leftover.shared && leftover.holds(&id.blob))
        })?;
        self.check_space(
            content.size_bytes.saturating_sub(temporary::received_bytes(dir.as_fd(), name, &id.blob)),
            &destination,
        )?;
        // A blob has no mode, so it is executable if the replaced file was.
        let is_executable = metadata.is_some_and(|metadata| metadata.permissions().mode() & 0o100 != 0);
        let kind = if is_executable { EntryKind::Executable } else { EntryKind::File };
        let sink = Sink::open(readers, dir, name, kind, id.blob, Some(content.size_bytes), 0)?;
        self.receive(Target::new(content, sink.file(), old.as_ref()), progress)
            .with_context(|| format!("cannot get {}", dest.display()))?;
        sink.finish()?;
        Ok(summary)
    }

    fn update(
        &self,
        id: ObjectId,
        selection: &Selection<'_>,
        dest: &Path,
        progress: &mut Progress,
    ) -> anyhow::Result<Summary> {
        let request = self.request;
        if request.dry_run && !dest.exists() {
            return Ok(tree::summary(
                id,
                selection,
                &Vec::from_iter(0..selection.len()),
                &Survey::default(),
                request,
            ));
        }
        let mut destination = Destination::open_for(dest, Readers::Everybody, RestrictedDirs::of(selection))?;
        let ignores_case = !request.dry_run && folding::check(selection, &destination)?;
        progress.phase("comparing");
        let survey = Survey::of(self.node, selection, &destination, request, ignores_case)?;
        let indexes = Comparison::without_node(request).differing_entries(
            selection,
            destination.fd(),
            self.interrupt,
            progress,
        )?;
        let summary = tree::summary(id, selection, &indexes, &survey, request);
        if request.dry_run {
            return Ok(summary);
        }
        compare::remove_leftovers(selection, destination.fd(), true);
        let is_large = |entry: Entry<'_>| entry.has_content() && !entry.is_packed();
        let large = Vec::from_iter(indexes.iter().copied().filter(|&index| is_large(selection.entry(index))));
        let is_staged = survey.is_update && large.len() as u64 <= tree::max_staged_sinks();
        let mut needed_bytes = selection.bytes_of(&indexes);
        for entry in large.iter().map(|&index| selection.entry(index)) {
            if let Some((old, _)) = open_regular_file(destination.fd(), entry.path) {
                image_lock::deny_qemu(&old.into(), Path::new(&destination.display_path(entry.path)))?;
            }
            let Slot { dir, name, .. } = Slot::of(&mut destination, entry.path, true)?;
            needed_bytes =
                needed_bytes.saturating_sub(temporary::received_bytes(dir.as_fd(), &name, &entry.blob));
        }
        self.check_space(needed_bytes, &destination)?;
        let delete_obstacles = |destination: &Destination| {
            survey.obstacles.iter().try_for_each(|entry| entry.delete(destination))
        };
        if !is_staged {
            delete_obstacles(&destination)?;
        }
        progress.phase("getting");
        progress.total(selection.bytes_of(&indexes));
        let staging = is_staged.then(|| Staging::begin(&destination));
        let writer = Writer { get: self, selection, target: Mutex::new((destination, staging)) };
        let written = progress.run_with_progress(self.interrupt, |step| {
            writer.write_small(&indexes, step)?;
            large.chunks(OPEN_FILES).try_for_each(|batch| writer.write_large(batch, step))
        });
        let (mut destination, staging) = writer.target.into_inner();
        let result = written.and_then(|written| written).and_then(|()| {
            let Some(staging) = &staging else { return Ok(()) };
            staging.sinks.iter().try_for_each(|(_, sink)| sink.apply_metadata().map(drop))?;
            delete_obstacles(&destination)?;
            staging.commit(selection, &mut destination)
        });
        drop(staging);
        compare::remove_leftovers(selection, destination.fd(), result.is_err());
        result.with_context(|| format!("cannot complete {}", dest.display()))?;
        survey.extra.iter().filter(|_| request.delete).try_for_each(|entry| entry.delete(&destination))?;
        Ok(summary)
    }
}

/// Writes entries. With a staging, they keep their temporary names.
struct Writer<'a> {
    get: &'a RemoteGet<'a>,
    selection: &'a Selection<'a>,
    target: Mutex<(Destination, Option<Staging>)>,
}

impl Writer<'_> {
    /// Returns the slot of an entry that is not received into a sink, and whether the entry is staged.
    fn slot_for_copy(&self, index: usize) -> anyhow::Result<(Slot, bool)> {
        let (destination, staging) = &mut *self.target.lock();
        let slot = Slot::of(destination, self.selection.entry(index).path, staging.is_some())?;
        staging.iter_mut().for_each(|staging| staging.copies.push((index, slot.dir_bytes)));
        Ok((slot, staging.is_some()))
    }

    /// Writes the directories, links and small files among these entries.
    fn write_small(&self, indexes: &[usize], step: Step<'_>) -> anyhow::Result<()> {
        for (index, entry) in indexes.iter().map(|&index| (index, self.selection.entry(index))) {
            if !entry.has_content() && !self.slot_for_copy(index)?.1 {
                set_mtime(self.target.lock().0.directory(entry.path)?.as_fd(), entry.mtime_ns)?;
            }
        }
        let (spans, interrupt) = (spans(self.selection, indexes), self.get.interrupt);
        let job = |_: &mut [u8], at: u64| {
            let Span { pack, range, entries } = &spans[at as usize];
            let bytes = self.get.download.range(*pack, range.clone())?;
            let file = Arc::new(velo_socket::memory_file("velo-files", &bytes)?);
            for &(index, offset) in entries {
                interrupt.check()?;
                let Entry { path, kind, blob, size_bytes, mtime_ns, readers } = self.selection.entry(index);
                if BlobId::of(&bytes[(offset - range.start) as usize..][..size_bytes as usize]) != blob {
                    return Err(mismatch(blob));
                }
                let (Slot { dir, name, .. }, is_staged) = self.slot_for_copy(index)?;
                let content = Content::new(Arc::clone(&file), offset - range.start, size_bytes);
                let display_name = self.target.lock().0.display_path(path);
                let placement = Placement {
                    dir,
                    name,
                    display_name,
                    kind,
                    blob,
                    mtime_ns,
                    readers,
                    content,
                    link: false,
                };
                let step = |bytes| _ = step(bytes);
                if is_staged { placement.stage(interrupt, step) } else { placement.run(interrupt, step) }?;
            }
            Ok(())
        };
        parallel_map(spans.len() as u64, MAX_CONNECTIONS, &Buffers::default(), &job).map(drop)
    }

    fn write_large(&self, indexes: &[usize], step: Step<'_>) -> anyhow::Result<()> {
        let (destination, staging) = &mut *self.target.lock();
        let mut sinks = Vec::new();
        for &index in indexes {
            let Entry { path, readers, kind, blob, size_bytes, mtime_ns } = self.selection.entry(index);
            let Slot { dir, name, .. } = Slot::of(destination, path, staging.is_some())?;
            let sink = Sink::open(readers, dir, &name, kind, blob, Some(size_bytes), mtime_ns)?;
            let old = open_regular_file(destination.fd(), path).map(|(old, _)| File::from(old));
            sinks.push((SizedBlob { blob, size_bytes }, sink, old));
        }
        let targets =
            sinks.iter().map(|(content, sink, old)| Target::new(*content, sink.file(), old.as_ref()));
        self.get.download.files(&Vec::from_iter(targets), step)?;
        let mut sinks = sinks.into_iter().map(|(_, sink, _)| sink);
        match staging {
            Some(staging) => staging.sinks.extend(indexes.iter().copied().zip(sinks)),
            None => sinks.try_for_each(|sink| sink.finish().map(drop))?,
        }
        Ok(())
    }
}
