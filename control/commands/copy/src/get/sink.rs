//! Sinks: temporary files in the destination into which velod receives large blobs.

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use anyhow::{Context, bail};
use rustix::fs::{AtFlags, Mode};
use velo_api::{FetchRequest, SourcesQuery, SourcesRequest, routes};
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::job::Limits;
use velo_context::node::Node;
use velo_context::progress::Progress;
use velo_files::stamp::is_on_tmpfs;
use velo_object::{BlobId, EntryKind, ObjectId, ObjectKind, Readers};
use velo_socket::{Client, JobId, Pull};

use super::copy::verify;
use super::destination::move_over;
use super::fetch::{self, Traffic};
use super::in_place::CompleteFile;
use super::pages::charge_to_caller;
use super::permissions::Permissions;
use super::place::set_mtime;
use super::source::Content;
use super::source::Damaged;
use super::temporary::{ReceiveFile, receive as receive_into, remove_if_empty};

/// A resumable temporary file. It is deleted when it is dropped, unless it has data.
#[derive(Debug)]
pub(super) struct SinkFile {
    pub file: Arc<File>,
    dir: Arc<OwnedFd>,
    name: OsString,
    /// Marks the file as in use.
    _lock: OwnedFd,
}

impl SinkFile {
    /// Opens the file for the content `key` and the final name `name`.
    pub fn open(dir: Arc<OwnedFd>, key: &BlobId, name: &OsStr, mode: Mode) -> anyhow::Result<Self> {
        let ReceiveFile { file, name, lock } = receive_into(dir.as_fd(), key, name, mode)
            .with_context(|| format!("cannot create a temporary file for {}", name.display()))?;
        Ok(Self { file: Arc::new(file), dir, name, _lock: lock })
    }

    /// Deletes the file. If that fails, a later run removes it.
    pub fn remove(&self) {
        let _ = rustix::fs::unlinkat(&self.dir, &self.name, AtFlags::empty());
    }
}

impl Drop for SinkFile {
    fn drop(&mut self) {
        remove_if_empty(self.dir.as_fd(), &self.name, self.file.as_fd());
    }
}

/// A file that a blob is received into, and the entry that it becomes.
#[derive(Debug)]
pub struct Sink {
    blob: BlobId,
    /// The size from a verified tree, if any.
    size_bytes: Option<u64>,
    temporary: SinkFile,
    dir: Arc<OwnedFd>,
    name: OsString,
    permissions: Permissions,
    mtime_ns: u64,
}

impl Sink {
    /// Opens the temporary file. Data from an interrupted run is kept, and velod verifies it.
    pub fn open(
        readers: Readers,
        dir: Arc<OwnedFd>,
        name: &OsStr,
        kind: EntryKind,
        blob: BlobId,
        size_bytes: Option<u64>,
        mtime_ns: u64,
    ) -> anyhow::Result<Self> {
        let permissions = Permissions::of(dir.as_fd(), name, kind, readers);
        let temporary = SinkFile::open(Arc::clone(&dir), &blob, name, permissions.initial_mode())?;
        Ok(Self { blob, size_bytes, temporary, dir, name: name.to_owned(), permissions, mtime_ns })
    }

    /// Uses the file that the blob was downloaded into, if there is one. It is not renamed before it is finished,
    /// because velod would then hash it again.
    pub(super) fn or_download(self, downloaded: Option<SinkFile>) -> Self {
        match downloaded {
            Some(temporary) => Self { temporary, ..self },
            None => self,
        }
    }

    /// Returns the open file.
    pub fn file(&self) -> &File {
        &self.temporary.file
    }

    /// Describes the file for registration as a location. It must have its final name.
    pub fn as_complete(&self) -> CompleteFile<'_> {
        CompleteFile { blob: self.blob, file: &self.temporary.file, mtime_ns: self.mtime_ns }
    }

    /// Gives the file its final name, and returns its content.
    pub fn finish(&self) -> anyhow::Result<Content> {
        let content = self.apply_metadata()?;
        move_over(self.temporary.dir.as_fd(), &self.temporary.name, self.dir.as_fd(), &self.name)
            .with_context(|| format!("cannot write {}", self.name.display()))?;
        Ok(content)
    }

    /// The directory and the name of the temporary file.
    pub(super) fn temporary(&self) -> (&OwnedFd, &OsStr) {
        (&self.temporary.dir, &self.temporary.name)
    }

    /// Hashes the received file.
    pub(super) fn verify(&self, interrupt: &Interrupt) -> anyhow::Result<()> {
        match verify(&Content::of(self.temporary.file.try_clone()?)?, self.blob, interrupt, &mut |_| {}) {
            Err(error) if error.is::<Damaged>() => Err(Failure::integrity(format!(
                "{} was changed during the transfer: run the same command again to repair it",
                self.temporary.name.display()
            ))),
            result => result,
        }
    }

    /// Gives the received file its permissions and its time.
    pub(super) fn apply_metadata(&self) -> anyhow::Result<Content> {
        let context = || format!("cannot write {}", self.name.display());
        let size_bytes = self.temporary.file.metadata().with_context(context)?.len();
        if let Some(expected) = self.size_bytes.filter(|expected| *expected != size_bytes) {
            bail!("velod wrote {size_bytes} bytes of {expected} into {}", self.temporary.name.display());
        }
        self.permissions
            .apply_to_resumed(self.dir.as_fd(), self.temporary.file.as_fd())
            .with_context(context)?;
        set_mtime(self.temporary.file.as_fd(), self.mtime_ns).with_context(context)?;
        Ok(Content::new(Arc::clone(&self.temporary.file), 0, size_bytes))
    }
}

/// A fetch into sinks.
#[derive(Debug)]
pub(super) struct Job<'a> {
    /// The content, with the sizes that a verified tree states.
    pub roots: Vec<(ObjectId, Option<u64>)>,
    pub tables_only: bool,
    pub sinks: &'a [Sink],
    /// Whether this node has everything.
    pub is_local: bool,
}

impl<'a> Job<'a> {
    /// Fetches exactly the blobs of the sinks.
    pub fn of(sinks: &'a [Sink]) -> Self {
        let root = |sink: &Sink| (ObjectId { kind: ObjectKind::Blob, blob: sink.blob }, sink.size_bytes);
        Self { roots: sinks.iter().map(root).collect(), tables_only: false, sinks, is_local: false }
    }

    /// Passes the descriptors to velod, and hands the job over to the fetch service.
    pub fn start(&self, node: &Node, velod: &mut Client, limits: Limits<'_>) -> anyhow::Result<JobId> {
        for sink in self.sinks {
            let stat =
                if self.is_local && is_on_tmpfs(sink.file()) { velod.stat_one(sink.blob)? } else { None };
            let size_bytes = sink.size_bytes.or(stat.as_ref().and_then(|stat| stat.size_bytes)).unwrap_or(0);
            let is_sparse = stat.is_some_and(|stat| (1..size_bytes / 2).contains(&stat.stored_bytes));
            if !is_sparse {
                charge_to_caller(velod, sink.file(), size_bytes);
            }
        }
        let (roots, sizes) = self.roots.iter().copied().unzip();
        let tables_only = self.tables_only;
        let priority = limits.priority;
        let sinks = self.sinks.iter().map(|sink| (sink.blob, sink.file().as_fd())).collect();
        let pull = Pull { roots, tables_only, sources: Vec::new(), priority, sinks, sizes };
        if !self.is_local {
            let job = velod.pull_deferred(&pull)?;
            let ids = pull.roots.iter().map(ToString::to_string).collect();
            let sinks = self.sinks.iter().map(|sink| sink.blob.to_string()).collect();
            // After an error, the job ends with this command's connection.
            node.control()?.send(routes::FetchToFiles::request(&FetchRequest {
                job,
                what: ids,
                sinks,
                tables_only,
                priority,
            }))?;
            return Ok(job);
        }
        // A local copy also works on a drained node and without the control service. It needs sources only if
        // it turns out to be damaged.
        let job = velod.pull(pull)?;
        let adopted = node.control().and_then(|control| {
            control.send(routes::FindSources::request(&SourcesQuery { new: true }, &SourcesRequest { job }))
        });
        if let Err(error) = adopted {
            node.output.warn(format!("{error:#}; no further sources will be found"));
        }
        Ok(job)
    }
}

/// Has velod receive into these files.
pub fn pull(
    node: &Node,
    velod: &mut Client,
    sinks: &[Sink],
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<Traffic> {
    let job = Job { is_local: are_local(velod, sinks)?, ..Job::of(sinks) };
    fetch::watch(node, job.start(node, velod, limits)?, limits, progress)?.require_complete()
}

/// Whether this node has the blobs of all these files.
pub fn are_local(velod: &mut Client, sinks: &[Sink]) -> anyhow::Result<bool> {
    fetch::all_local(velod, sinks.iter().map(|sink| sink.blob))
}
