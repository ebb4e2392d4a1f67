//! A node on another host as the source of a get.

mod download;
mod local_pieces;
mod writer;

use std::fs::File;
use std::ops::Range;
use std::os::fd::AsFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::Context as _;
use parking_lot::Mutex;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_object::{BlobId, Entry, ObjectId, ObjectKind, PIECE_BYTES, Readers, SizedBlob, Tree};

pub use self::download::Download;
use self::download::Target;
use self::writer::Writer;
use super::compare::Comparison;
use super::driver::{Driver, FilePlan, Plan, Source, file_summary};
use super::place::Placed;
use super::selection::Selection;
use super::staging::{Replacement, Staging};
use super::{Destination, Request, SPARE_BYTES, Summary, special, temporary};

/// The number of large files that are received at once.
const OPEN_FILES: usize = 64;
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
        let driver = Driver { node: self.node, request: self.request, force: self.force };
        let mut server = Server { get: self, progress, sized: None };
        let mut summary = match id.kind {
            ObjectKind::Tree => driver.get_tree(&mut server, id, &self.download.table(id)?, dest)?,
            ObjectKind::Blob => driver.get_blob(&mut server, id, dest)?,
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
        Ok(file_summary(id, content.size_bytes, Some(Placed::Written)))
    }
}

struct Server<'a> {
    get: &'a RemoteGet<'a>,
    progress: &'a mut Progress,
    /// The last size that the server has stated.
    sized: Option<SizedBlob>,
}

impl Server<'_> {
    fn sized(&mut self, blob: BlobId) -> anyhow::Result<SizedBlob> {
        match self.sized {
            Some(known) if known.blob == blob => Ok(known),
            _ => Ok(*self.sized.insert(SizedBlob { blob, size_bytes: self.get.download.size(blob)? })),
        }
    }

    fn receive(&mut self, target: Target<'_>) -> anyhow::Result<Summary> {
        let SizedBlob { blob, size_bytes } = target.content;
        self.progress.phase("getting");
        self.progress.total(size_bytes);
        self.progress
            .run_with_progress(self.get.interrupt, |step| self.get.download.files(&[target], step))??;
        Ok(file_summary(ObjectId { kind: ObjectKind::Blob, blob }, size_bytes, Some(Placed::Written)))
    }

    /// Writes into a device or a pipe. That cannot be taken back, so the content is verified in a temporary file first.
    fn stream(&mut self, content: SizedBlob, dest: &Path) -> anyhow::Result<Summary> {
        let file = tempfile::tempfile().context("cannot create a temporary file: set TMPDIR")?;
        let summary = self
            .receive(Target::new(content, &file, None))
            .context("cannot download into a temporary file")?;
        let read = |index, piece: &mut [u8]| Ok(file.read_exact_at(piece, index * PIECE_BYTES)?);
        special::write_into(dest, content.size_bytes, self.get.interrupt, read).map(|()| summary)
    }
}

impl Source for Server<'_> {
    fn size_bytes(&mut self, blob: BlobId) -> anyhow::Result<u64> {
        Ok(self.sized(blob)?.size_bytes)
    }

    fn is_unchanged(&mut self, file: &File, blob: BlobId, readers: Readers) -> anyhow::Result<bool> {
        self.progress.phase("comparing");
        let mut comparison = Comparison::without_node(self.get.request);
        Ok(file.metadata()?.len() == self.size_bytes(blob)?
            && comparison.is_unchanged(file, blob, readers, self.get.interrupt, self.progress)?)
    }

    fn differing_entries(
        &mut self,
        selection: &Selection<'_>,
        destination: &Destination,
    ) -> anyhow::Result<Vec<usize>> {
        self.progress.phase("comparing");
        let mut comparison = Comparison::without_node(self.get.request);
        comparison.differing_entries(selection, destination.fd(), self.get.interrupt, self.progress)
    }

    fn write_entries(
        &mut self,
        Plan { selection, indexes, replacement, .. }: Plan<'_>,
        destination: &mut Destination,
        staging: Option<&mut Staging>,
        _: &mut Summary,
    ) -> anyhow::Result<()> {
        let is_large = |entry: Entry<'_>| entry.has_content() && !entry.is_packed();
        let large = Vec::from_iter(indexes.iter().copied().filter(|&index| is_large(selection.entry(index))));
        let batch_size = if replacement == Replacement::OneAtATime { 1 } else { OPEN_FILES };
        self.progress.phase("getting");
        self.progress.total(selection.bytes_of(indexes));
        let context = format!("cannot complete {}", destination.display_path(b""));
        let RemoteGet { download, interrupt, .. } = self.get;
        let writer = Writer { download, interrupt, selection, target: Mutex::new((destination, staging)) };
        let written = self.progress.run_with_progress(interrupt, |step| {
            writer.write_small(indexes, step)?;
            large.chunks(batch_size).try_for_each(|batch| writer.write_large(batch, step))
        });
        written.and_then(|written| written).context(context)
    }

    fn write_file(&mut self, plan: &FilePlan<'_>) -> anyhow::Result<Summary> {
        let content = self.sized(plan.id.blob)?;
        let received_bytes = temporary::received_bytes(plan.dir.as_fd(), plan.name, &content.blob);
        if !self.get.force && content.size_bytes > received_bytes {
            let needed_bytes = (content.size_bytes - received_bytes).saturating_add(SPARE_BYTES);
            plan.destination.ensure_free_space(needed_bytes)?;
        }
        let sink = plan.open_sink(Some(content.size_bytes))?;
        let summary = self
            .receive(Target::new(content, sink.file(), plan.old.as_ref()))
            .with_context(|| format!("cannot get {}", plan.dest.display()))?;
        sink.finish().map(|_| summary)
    }

    fn stream_blob(&mut self, id: ObjectId, dest: &Path) -> anyhow::Result<Summary> {
        let content = self.sized(id.blob)?;
        self.stream(content, dest)
    }

    fn stream_entry(&mut self, _: &Tree<Vec<u8>>, entry: &Entry<'_>, dest: &Path) -> anyhow::Result<Summary> {
        self.stream(SizedBlob { blob: entry.blob, size_bytes: entry.size_bytes }, dest)
    }
}
