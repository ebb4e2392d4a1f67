//! velod receives large blobs straight into temporary files of the destination. The node keeps them there, or not at all (`--no-keep`).

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use anyhow::{Context, bail};
use velo_control::client::{LookupReply, PullRequest, SourcesReply, SourcesRequest};
use velo_object::{BlobId, Entry, EntryKind, ObjectId, ObjectKind, PIECE_BYTES, Readers, Tree};
use velo_socket::{Client, Priority, Pull};

use super::destination::{Destination, rename_over};
use super::fetch::{self, Traffic};
use super::in_place::Whole;
use super::permissions::Permissions;
use super::place::{Content, set_mtime};
use super::temporary::{Receiving, receive as receive_into, remove_if_empty};
use super::{Get, Keep};
use crate::beneath;
use crate::exit;
use crate::job::Limits;
use crate::node::Node;
use crate::progress::Progress;

/// The most descriptors in one job, below the socket's limit.
const SINKS: usize = 200;

/// A file that a blob is received into, and the entry that it becomes.
#[derive(Debug)]
pub struct Sink {
    blob: BlobId,
    /// As a verified tree states it; none where only other nodes say how large it is, which velod need not believe.
    size_bytes: Option<u64>,
    file: Arc<File>,
    dir: Arc<OwnedFd>,
    temporary: OsString,
    /// Says that this run lives.
    _lock: OwnedFd,
    name: OsString,
    permissions: Permissions,
    mtime_ns: u64,
}

impl Sink {
    /// Opens the temporary file for a file that these may read. What an interrupted run left in it stays, velod knows what it is worth.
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
        let Receiving { file, name: temporary, lock } =
            receive_into(dir.as_fd(), &blob, name, permissions.at_first())
                .with_context(|| format!("cannot make a temporary file for {}", name.display()))?;
        let (file, name) = (Arc::new(file), name.to_owned());
        Ok(Self { blob, size_bytes, file, dir, temporary, _lock: lock, name, permissions, mtime_ns })
    }

    /// The file, until it has its final name.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// The file, once it has its final name.
    pub fn whole(&self) -> Whole<'_> {
        Whole { blob: self.blob, file: &self.file, mtime_ns: self.mtime_ns }
    }

    /// Gives the received file its final name, and its content.
    pub fn finish(&self) -> anyhow::Result<Content> {
        let context = || format!("cannot write {}", self.name.display());
        let size_bytes = self.file.metadata().with_context(context)?.len();
        if let Some(stated) = self.size_bytes.filter(|stated| *stated != size_bytes) {
            bail!("velod wrote {size_bytes} bytes of {stated} into {}", self.temporary.display());
        }
        self.permissions.apply_to_found(self.dir.as_fd(), self.file.as_fd()).with_context(context)?;
        set_mtime(self.file.as_fd(), self.mtime_ns).with_context(context)?;
        rename_over(self.dir.as_fd(), &self.temporary, &self.name).with_context(context)?;
        Ok(Content { file: Arc::clone(&self.file), offset_bytes: 0, size_bytes })
    }
}

impl Drop for Sink {
    fn drop(&mut self) {
        remove_if_empty(self.dir.as_fd(), &self.temporary, self.file.as_fd());
    }
}

/// What [`Get::receive`] has done.
#[derive(Debug, Default)]
pub struct Received {
    /// Files that further entries are copied from.
    pub contents: HashMap<BlobId, Content>,
    /// The indexes of the entries that are still to be written.
    pub left: Vec<usize>,
    /// What came over the network.
    pub traffic: Traffic,
}

impl Get<'_> {
    /// Has velod write the large files among the entries `indexes`. If the node keeps them in place, it gets the rest of the tree in the same job.
    pub(super) fn receive(
        &mut self,
        velod: &mut Client,
        (id, tree): (ObjectId, &Tree<Vec<u8>>),
        indexes: &[usize],
        destination: &mut Destination,
        keep: Keep,
    ) -> anyhow::Result<Received> {
        let (mut seen, mut direct, mut received) = (HashSet::new(), Vec::new(), Received::default());
        for &index in indexes {
            let entry = tree.entry(index);
            let large = entry.has_content() && !entry.is_packed();
            let large = large && (keep == Keep::Nothing || entry.size_bytes > PIECE_BYTES);
            if large && seen.insert(entry.blob) && keep.writes_directly(velod.stat_one(entry.blob)?.as_ref())
            {
                direct.push(entry);
            } else {
                received.left.push(index);
            }
        }
        let needed: HashSet<BlobId> = received.left.iter().map(|&index| tree.entry(index).blob).collect();
        let mut jobs = direct.chunks(SINKS).peekable();
        while let Some(some) = jobs.next() {
            let mut sinks = Vec::with_capacity(some.len());
            for &Entry { path, readers, kind, blob, size_bytes, mtime_ns, .. } in some {
                let (parent, name) = beneath::split(path);
                let (dir, name) = (destination.directory(parent)?, OsStr::from_bytes(name));
                sinks.push(Sink::open(readers, dir, name, kind, blob, Some(size_bytes), mtime_ns)?);
            }
            let mut job = Job::of(&sinks);
            // Nodes that get the same tree find each other by its id.
            if keep.is_in_place() && jobs.peek().is_none() {
                job.roots = vec![(id, None)];
                job.is_local = fetch::tree_is_here(velod, tree)?;
            } else {
                job.roots.insert(0, (id, None));
                (job.tables_only, job.is_local) = (true, are_here(velod, &sinks)?);
            }
            let found = job.look_up(self.node)?;
            received.traffic.join(&job.run(self.node, velod, &found, self.limits, self.progress)?);
            for sink in &sinks {
                let content = sink.finish()?;
                received.contents.extend(needed.contains(&sink.blob).then_some((sink.blob, content)));
            }
            if keep.is_in_place() {
                self.keep(velod, &sinks.iter().map(Sink::whole).collect::<Vec<_>>());
            }
        }
        Ok(received)
    }
}

/// A job that this command begins on velod itself, because only it can pass the files.
#[derive(Debug)]
pub(super) struct Job<'a> {
    /// What it gets, with sizes that a verified tree states.
    pub roots: Vec<(ObjectId, Option<u64>)>,
    pub tables_only: bool,
    pub sinks: &'a [Sink],
    /// Whether this node has everything.
    pub is_local: bool,
}

impl<'a> Job<'a> {
    /// Of the blobs of these files.
    pub fn of(sinks: &'a [Sink]) -> Self {
        let root = |sink: &Sink| (ObjectId { kind: ObjectKind::Blob, blob: sink.blob }, sink.size_bytes);
        Self { roots: sinks.iter().map(root).collect(), tables_only: false, sinks, is_local: false }
    }

    /// Has the control service ask the tiers. It refuses that on a drained node.
    pub fn look_up(&self, node: &Node) -> anyhow::Result<LookupReply> {
        if self.is_local {
            return Ok(LookupReply::default());
        }
        let what = self.roots.iter().map(|(root, _)| root.to_string()).collect();
        let request = PullRequest { what, tables_only: self.tables_only, priority: Priority::Normal };
        match node.control()?.post("/v1/lookup", &request) {
            // A daemon of an earlier release lacks the route. It finds the sources when the job has begun.
            Err(error) if exit::status(&error) == exit::NOT_FOUND => Ok(LookupReply::default()),
            found => found,
        }
    }

    /// Begins it and waits for its end.
    pub fn run(
        &self,
        node: &Node,
        velod: &mut Client,
        found: &LookupReply,
        limits: Limits<'_>,
        progress: &mut Progress,
    ) -> anyhow::Result<Traffic> {
        let (roots, sizes) = self.roots.iter().copied().unzip();
        let job = velod.pull(Pull {
            roots,
            tables_only: self.tables_only,
            sources: found.sources.iter().map(|source| source.parse()).collect::<Result<_, _>>()?,
            priority: limits.priority,
            sinks: self.sinks.iter().map(|sink| (sink.blob, sink.file.as_fd())).collect(),
            sizes,
        })?;
        // Nodes that get it later help too. Without that the job goes on with those it knows.
        let fed = node.control()?.post::<SourcesReply>("/v1/sources?new=true", &SourcesRequest { job });
        if let Err(error) = fed {
            node.output.warn(format!("{error:#}; only the nodes that have it now are asked"));
        }
        fetch::watch(node, job, limits, progress)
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
    let job = Job { is_local: are_here(velod, sinks)?, ..Job::of(sinks) };
    job.run(node, velod, &job.look_up(node)?, limits, progress)
}

fn are_here(velod: &mut Client, sinks: &[Sink]) -> anyhow::Result<bool> {
    fetch::all_here(velod, sinks.iter().map(|sink| sink.blob))
}
