//! velod receives large blobs straight into temporary files of the destination. The node keeps them there, or not at all (`--no-keep`).

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use anyhow::{Context, bail};
use velo_control::client::{Holders, SourcesReply, SourcesRequest, StatusView};
use velo_object::{BlobId, Entry, EntryKind, NodeId, ObjectId, ObjectKind, PIECE_BYTES, Readers, Tree};
use velo_socket::{Client, Pull};

use super::destination::{Destination, rename_over};
use super::fetch::{self, Traffic};
use super::in_place::{self, Whole, is_elsewhere};
use super::permissions::Permissions;
use super::place::{Content, set_mtime};
use super::temporary::{Receiving, receive as receive_into};
use crate::beneath;
use crate::exit::Failure;
use crate::job::Limits;
use crate::node::Node;
use crate::progress::Progress;

/// The most descriptors in one job, below the socket's limit.
const SINKS: usize = 200;
/// The most ids in one question to control.
const IDS: usize = 40;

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

/// Whether velod is to write a blob into its file itself: the store has nothing of it, or with `keep` has it as cache, which then goes. With `keep`,
/// what another transfer has begun to bring into the store is used.
pub fn is_for(velod: &mut Client, blob: BlobId, keep: bool) -> anyhow::Result<bool> {
    Ok(match velod.stat_one(blob)? {
        None => true,
        Some(stat) if stat.complete => is_elsewhere(&stat) || (keep && !stat.pinned),
        Some(stat) => !keep || stat.have.count() == 0,
    })
}

/// Receives the large blobs of the entries `indexes` that are not in the store. `keep`: the node has them there from now on. Gives their
/// contents by id, and the indexes of the entries that are still to be written.
#[expect(clippy::too_many_arguments, reason = "all that one `velo get` has")]
pub fn receive(
    node: &Node,
    velod: &mut Client,
    tree: &Tree<Vec<u8>>,
    indexes: &[usize],
    destination: &mut Destination,
    keep: bool,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<(HashMap<BlobId, Content>, Vec<usize>, Traffic)> {
    let (mut seen, mut left, mut first) = (HashSet::new(), Vec::new(), Vec::new());
    for &index in indexes {
        let entry = tree.entry(index);
        let large = entry.has_content() && !entry.is_packed() && (!keep || entry.size_bytes > PIECE_BYTES);
        let direct = large && seen.insert(entry.blob) && is_for(velod, entry.blob, keep)?;
        if direct { first.push(index) } else { left.push(index) }
    }
    let mut contents = HashMap::new();
    let mut traffic = Traffic::default();
    for some in first.chunks(SINKS) {
        let mut sinks = Vec::with_capacity(some.len());
        for &index in some {
            let entry: Entry<'_> = tree.entry(index);
            let (parent, name) = beneath::split(entry.path);
            let dir = destination.directory(parent)?;
            let name = OsStr::from_bytes(name);
            let size = Some(entry.size_bytes);
            let Entry { readers, kind, blob, mtime_ns, .. } = entry;
            sinks.push(Sink::open(readers, dir, name, kind, blob, size, mtime_ns)?);
        }
        traffic.join(&pull(node, velod, &sinks, limits, progress)?);
        for sink in &sinks {
            // Held open only while another entry may need it.
            contents.insert(sink.blob, sink.finish()?);
        }
        if keep {
            let whole: Vec<_> = sinks.iter().map(Sink::whole).collect();
            in_place::keep(node, velod, &whole)?;
        }
        let needed: HashSet<BlobId> = left.iter().map(|&index| tree.entry(index).blob).collect();
        contents.retain(|blob, _| needed.contains(blob));
    }
    Ok((contents, left, traffic))
}

/// Has velod receive into these files.
pub fn pull(
    node: &Node,
    velod: &mut Client,
    sinks: &[Sink],
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<Traffic> {
    let control = node.control()?;
    // The control service refuses other transfers itself, but this one begins at velod.
    if control.get::<StatusView>("/v1/status", &[])?.drained
        && !fetch::all_here(velod, sinks.iter().map(|sink| sink.blob))?
    {
        return Err(Failure::unreachable(
            "this node is drained and starts no transfers: run `velo drain --undo`",
        ));
    }
    let mut sources: Vec<NodeId> = Vec::new();
    for some in sinks.chunks(IDS) {
        let ids: Vec<String> = some.iter().map(|sink| sink.blob.to_string()).collect();
        let query: Vec<(&str, &str)> = ids.iter().map(|id| ("id", id.as_str())).collect();
        let holders: Vec<Holders> = control.get("/v1/where", &query)?;
        for holder in holders.iter().flat_map(|holders| &holders.holders) {
            let id: NodeId = holder.node.parse()?;
            if !sources.contains(&id) && id != velod.node() {
                sources.push(id);
            }
        }
    }
    let job = velod.pull(Pull {
        roots: sinks.iter().map(|sink| ObjectId { kind: ObjectKind::Blob, blob: sink.blob }).collect(),
        tables_only: false,
        sources,
        priority: limits.priority,
        sinks: sinks.iter().map(|sink| (sink.blob, sink.file.as_fd())).collect(),
        sizes: sinks.iter().map(|sink| sink.size_bytes).collect(),
    })?;
    // Nodes that get it later help too. Without that the job goes on with those it knows.
    if let Err(error) = control.post::<SourcesReply>("/v1/sources", &SourcesRequest { job }) {
        node.output.warn(format!("{error:#}; only the nodes that have it now are asked"));
    }
    fetch::watch(node, job, limits, progress)
}
