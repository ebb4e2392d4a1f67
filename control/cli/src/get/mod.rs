//! Gets a tree or a blob: resolves it, has it brought here, and writes what differs into the destination.

mod content;
mod copy;
mod destination;
mod direct;
pub mod elsewhere;
mod explain;
mod fetch;
mod file;
mod folding;
pub mod hub_cache;
mod in_place;
mod keep;
pub mod naming;
mod permissions;
mod place;
mod plan;
pub mod special;
mod temporary;
mod write;

use std::path::Path;
use std::time::Instant;

use anyhow::bail;
use serde::Serialize;
use velo_object::{BlobId, ObjectId, ObjectKind, Tree};
use velo_socket::Client;

use crate::job::Limits;
use crate::node::Node;
use crate::output;
use crate::progress::Progress;
use crate::{readers, vm};
use content::{Brought, Contents};
use destination::Closed;
use direct::Received;

pub use content::{open, table};
pub use destination::Destination;
pub use direct::{Sink, pull as pull_into};
pub use explain::{Explain, Explanation};
pub use fetch::{Traffic, fetch};
pub use in_place::is_elsewhere;
pub use keep::Keep;
pub use plan::threads;

/// Left free whatever is written.
const SPARE_BYTES: u64 = 1 << 20;

/// How it is written.
#[derive(Debug, Clone, Copy)]
pub struct Options {
    /// Read-only hard links to the store instead of copies.
    pub link: bool,
    /// Where the node is to have large files, if the destination allows it.
    pub keep: Keep,
    /// Begin even if it does not look as if it fits.
    pub force: bool,
}

/// What was got.
#[derive(Debug, Clone, Serialize)]
pub struct Summary {
    /// Always true: a failure has another answer.
    pub ok: bool,
    /// The id.
    pub id: String,
    /// Entries of the tree; 1 for a blob.
    pub entries: u64,
    /// Bytes of all contents.
    pub bytes: u64,
    /// Entries written.
    pub written_entries: u64,
    /// Bytes of them.
    pub written_bytes: u64,
    /// Entries that are hard links to the store.
    pub linked_entries: u64,
    /// Entries that stood there already.
    pub unchanged_entries: u64,
    /// What came over the network.
    #[serde(flatten)]
    pub traffic: Traffic,
    /// Until the content was here.
    pub transfer_seconds: f64,
    /// In all.
    pub seconds: f64,
}

/// One `velo get`.
pub struct Get<'a> {
    /// The node that gets it.
    pub node: &'a Node,
    /// How it is written.
    pub options: Options,
    /// What ends it early.
    pub limits: Limits<'a>,
    /// How far it is.
    pub progress: &'a mut Progress,
}

impl Get<'_> {
    /// Gets `what` into `dest`.
    pub fn run(mut self, what: &str, dest: &Path) -> anyhow::Result<Summary> {
        let begun = Instant::now();
        let mut velod = self.node.velod()?;
        let id = self.node.resolve(what)?;
        let mut summary = match id.kind {
            ObjectKind::Tree => self.tree(&mut velod, id, dest)?,
            ObjectKind::Blob => self.blob(&mut velod, id, dest)?,
        };
        summary.seconds = begun.elapsed().as_secs_f64();
        Ok(summary)
    }

    fn tree(&mut self, velod: &mut Client, id: ObjectId, dest: &Path) -> anyhow::Result<Summary> {
        let begun = Instant::now();
        let mut traffic = Traffic::default();
        let had_table = fetch::all_here(velod, [id.blob])?;
        if !had_table {
            self.progress.phase("finding");
            traffic = fetch(self.node, &[id], true, self.limits, self.progress)?;
        }
        let mut brought = Brought::to(self.node, self.limits);
        let tree = brought.table(velod, id)?;
        let readers = readers::recall(velod, id)?;
        let mut destination = Destination::open_for(dest, readers, Closed::of(&tree))?;
        folding::check(&tree, &destination)?;
        let keep = self.keep_at(&destination);
        let is_new = plan::is_empty(destination.fd())?;
        // In a new directory nothing is worth a look.
        let indexes =
            if is_new { (0..tree.len()).collect() } else { self.compare(velod, &tree, &destination, keep)? };
        if keep.is_in_place() {
            self.keep_unchanged(velod, &tree, &indexes, &destination)?;
        }
        self.keep_copies(velod, tree.blobs().map(|named| named.blob))?;
        let here = fetch::tree_is_here(velod, &tree)?;
        self.check_space(velod, &tree, &indexes, &destination)?;

        let no_keep = keep == Keep::Nothing;
        let mut fetched = Vec::new();
        if no_keep {
            let packs = absent(velod, tree.packs().map(|pack| pack.blob))?;
            // The origin gives large files, too, by way of the store.
            fetched = absent(velod, tree.blobs().map(|blob| blob.blob))?;
            fetched.extend(&packs);
            fetched.extend((!had_table).then_some(id.blob));
            self.progress.phase("getting");
            let packs: Vec<ObjectId> =
                packs.into_iter().map(|blob| ObjectId { kind: ObjectKind::Blob, blob }).collect();
            if !packs.is_empty() {
                traffic.join(&fetch(self.node, &packs, false, self.limits, self.progress)?);
            }
        } else if !here {
            // What changed in places is made of the version before.
            traffic.join(&self.make(velod, tree.blobs().map(|blob| blob.blob), dest)?);
        }
        self.progress.phase("getting");
        let Received { contents: received, left, traffic: direct } =
            self.receive(velod, (id, &tree), &indexes, &mut destination, keep)?;
        traffic.join(&direct);
        if keep.is_direct() && !is_new {
            // Files that were begun by an earlier run may now come from the store.
            plan::remove_leftovers(&tree, destination.fd(), false, self.limits.interrupt)?;
        }
        // Files that the node could not keep at the destination are not fetched a second time.
        let is_done = no_keep || here || (keep.is_in_place() && left.len() < indexes.len());
        if !is_done && !fetch::tree_is_here(velod, &tree)? {
            traffic.join(&fetch(self.node, &[id], false, self.limits, self.progress)?);
        }
        let direct_bytes = bytes_of(&tree, &indexes) - bytes_of(&tree, &left);
        let transfer_seconds = begun.elapsed().as_secs_f64();

        self.progress.phase("writing");
        self.progress.total(bytes_of(&tree, &left));
        self.progress.set(0, "");
        let mut contents = Contents::of(velod, &mut brought, &tree, received);
        let written = write::write(
            &tree,
            &left,
            &mut contents,
            &mut destination,
            self.options.link,
            self.limits.interrupt,
            self.progress,
        )?;
        if no_keep {
            fetched.extend(brought.again());
            forget(velod, fetched);
        }
        let direct = (indexes.len() - left.len()) as u64;
        Ok(Summary {
            ok: true,
            id: id.to_string(),
            entries: tree.len() as u64,
            bytes: tree.total_bytes(),
            written_entries: written.entries + direct,
            written_bytes: written.bytes + direct_bytes,
            linked_entries: written.linked,
            unchanged_entries: (tree.len() - indexes.len()) as u64,
            traffic,
            transfer_seconds,
            seconds: 0.0,
        })
    }

    /// Where the node will have the large files of this destination.
    fn keep_at(&self, destination: &Destination) -> Keep {
        match self.options.keep {
            keep if keep.is_in_place() && !in_place::is_possible(self.node, destination) => Keep::InStore,
            keep => keep,
        }
    }

    /// The entries that have to be written. What killed runs left for them goes.
    fn compare(
        &mut self,
        velod: &mut Client,
        tree: &Tree<Vec<u8>>,
        destination: &Destination,
        keep: Keep,
    ) -> anyhow::Result<Vec<usize>> {
        self.progress.phase("comparing");
        let interrupt = self.limits.interrupt;
        plan::remove_leftovers(tree, destination.fd(), keep.is_direct(), interrupt)?;
        plan::differing(tree, destination.fd(), velod, interrupt, self.progress)
    }

    /// Makes what it can of versions that are here.
    fn make(
        &mut self,
        velod: &mut Client,
        blobs: impl IntoIterator<Item = BlobId>,
        dest: &Path,
    ) -> anyhow::Result<Traffic> {
        vm::make(self.node, velod, blobs, dest, self.limits, self.progress)
    }

    /// Whether what is to be written fits the destination.
    fn check_space(
        &self,
        velod: &mut Client,
        tree: &Tree<Vec<u8>>,
        indexes: &[usize],
        destination: &Destination,
    ) -> anyhow::Result<()> {
        if self.options.force {
            return Ok(());
        }
        let free = destination.free_bytes()?;
        let upper = bytes_of(tree, indexes);
        if upper.saturating_add(SPARE_BYTES) <= free {
            return Ok(());
        }
        // It looks as if it did not fit: now it is worth asking what the large ones really take.
        let shared = self.options.link || destination.shares_extents_with(&self.node.config.content_dirs());
        let mut needed = SPARE_BYTES;
        for &index in indexes {
            let entry = tree.entry(index);
            if entry.is_packed() {
                needed = needed.saturating_add(entry.size_bytes);
            } else if entry.has_content() && !shared {
                let stat = velod.stat_one(entry.blob)?.filter(|stat| stat.complete && !is_elsewhere(stat));
                let stored = stat.map_or(entry.size_bytes, |stat| stat.stored_bytes.min(entry.size_bytes));
                let received = temporary::received_bytes(destination.fd(), entry.path, &entry.blob);
                needed = needed.saturating_add(stored.saturating_sub(received));
            }
        }
        fits(needed, free, &destination.show(b""))
    }
}

/// Those that are not complete here.
pub fn absent(velod: &mut Client, blobs: impl IntoIterator<Item = BlobId>) -> anyhow::Result<Vec<BlobId>> {
    let mut absent: Vec<BlobId> = blobs.into_iter().collect();
    let mut complete = Vec::with_capacity(absent.len());
    for some in absent.chunks(4096) {
        let stats = velod.stat(some.to_vec())?;
        complete.extend(stats.into_iter().map(|stat| stat.is_some_and(|stat| stat.complete)));
    }
    let mut complete = complete.into_iter();
    absent.retain(|_| !complete.next().unwrap_or(false));
    Ok(absent)
}

/// Gives up what an import has brought into the store of a tree or a blob that was written with `--no-keep`.
pub fn forget_import(velod: &mut Client, id: ObjectId) {
    let mut blobs = vec![id.blob];
    if id.kind == ObjectKind::Tree
        && let Ok(tree) = table(velod, id)
    {
        blobs.extend(tree.packs().chain(tree.blobs()).map(|named| named.blob));
    }
    forget(velod, blobs);
}

/// Gives up what `--no-keep` brought into the store for a while; what is pinned or in use by then stays. What fails here is only
/// cache, and goes when room is needed.
fn forget(velod: &mut Client, blobs: Vec<BlobId>) {
    for some in blobs.chunks(4096) {
        let _ = velod.forget(some.to_vec());
    }
}

fn bytes_of(tree: &Tree<Vec<u8>>, indexes: &[usize]) -> u64 {
    indexes.iter().map(|&index| tree.entry(index).size_bytes).sum()
}

/// Whether `needed` bytes fit a place that has so many free.
pub fn fits(needed: u64, free: u64, place: &str) -> anyhow::Result<()> {
    if needed > free {
        let (needed, free) = (output::bytes(needed), output::bytes(free));
        bail!("{place} has {free} free and {needed} are needed: make room, or begin anyway with --force");
    }
    Ok(())
}
