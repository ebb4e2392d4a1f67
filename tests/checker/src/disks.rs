//! The contents of the stores and of the origin. Looking at them fetches nothing and counts as no use, so a
//! check cannot make a copy that hides a loss.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Result, bail};
use velo_object::{BlobId, PIECE_BYTES};
use velo_peers::versions::{CHAINS, Chain};
use velo_socket::{BlobStat, Request, Response};

use crate::content::{Catalog, Content, Mark, Shape, is_packed, marks_in};
use crate::manifest::{self, Saved};
use crate::world::{Connection, NodeIndex};

/// More entries than a store of a run has.
const LIST_LIMIT: u32 = 4096;
/// The usual block size of a file system.
const BLOCK_BYTES: u64 = 4096;

/// The state of some content in one store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Presence {
    Incomplete,
    Cached,
    Pinned,
}

/// The last known state of each disk that exists, including those of nodes that are down.
#[derive(Default, Clone)]
pub struct Disks {
    stores: BTreeMap<NodeIndex, BTreeMap<BlobId, BlobStat>>,
    /// The bases and deltas that produce each image, from all chains that any node has pinned.
    recipes: BTreeMap<BlobId, BTreeSet<(BlobId, BlobId)>>,
    pub origin: BTreeSet<BlobId>,
    /// The size of each object in the origin.
    pub origin_sizes: BTreeMap<BlobId, u64>,
    /// The packs of which the origin has an index.
    pub indexed_packs: BTreeSet<BlobId>,
    pub saved: Vec<Saved>,
}

impl Disks {
    pub async fn read_store(
        &mut self,
        node: NodeIndex,
        mut velod: impl Connection,
        catalog: &Catalog,
    ) -> Result<()> {
        let Response::List(mut blobs) =
            velod.call(Request::List { after: None, limit: LIST_LIMIT }, &[]).await?
        else {
            bail!("velod does not list its blobs");
        };
        // The list has packs, but not the small blobs in them.
        let small = catalog.items().map(|item| &catalog[item]).filter(|content| is_packed(&content.root));
        let small = Vec::from_iter(small.map(|content| content.id.blob));
        if let Response::Stats(stats) = velod.call(Request::Stat(small.clone()), &[]).await? {
            blobs.extend(small.into_iter().zip(stats).filter_map(|(blob, stat)| Some((blob, stat?))));
        }
        let is_in_place = |stat: &BlobStat| stat.stored_bytes == 0 && stat.size_bytes > Some(PIECE_BYTES);
        blobs.retain(|(_, stat)| stat.complete && !is_in_place(stat));
        self.stores.insert(node, blobs.into_iter().collect());

        let scan = Request::MetadataScan { table: CHAINS.to_owned(), after: None, limit: LIST_LIMIT };
        if let Response::MetadataEntries(records) = velod.call(scan, &[]).await? {
            for link in
                records.iter().filter_map(|(_, record)| Chain::decode(record)).flat_map(|chain| chain.links)
            {
                self.recipes.entry(link.target).or_default().insert((link.base, link.delta));
            }
        }
        Ok(())
    }

    /// Finds the small objects that are in a pinned pack. The store reports only the first pack of each.
    pub fn read_packs(&mut self, node: NodeIndex, data_dir: &Path, catalog: &Catalog) {
        let mut cached = Vec::from_iter(catalog.items().map(|item| &catalog[item]));
        cached.retain(|content| {
            content.shape == Shape::Object
                && is_packed(&content.root)
                && self.stored(node, content.id.blob) == Presence::Cached
        });
        if cached.is_empty() {
            return;
        }
        let mut packs = files_below(data_dir);
        packs.retain(|path| {
            path.ancestors().take_while(|dir| *dir != data_dir).any(|dir| dir.ends_with("packs"))
        });
        packs.retain(|path| blob_of(path).is_some_and(|pack| self.stored(node, pack) == Presence::Pinned));
        let bytes = Vec::from_iter(packs.iter().filter_map(|path| fs::read(path).ok())).concat();
        let marks = BTreeSet::from_iter(marks_in(&bytes));
        for content in cached.into_iter().filter(|content| content.marks.is_subset(&marks)) {
            self.stores.entry(node).or_default().entry(content.id.blob).and_modify(|stat| stat.pinned = true);
        }
    }

    pub fn read_origin(&mut self, dir: &Path) {
        // The objects of a version are written before its mark, so they are read after it.
        self.saved = manifest::read(dir);
        let sized = |path: &PathBuf| Some((blob_of(path)?, path.metadata().ok()?.len()));
        let (indexes, objects): (Vec<_>, Vec<_>) =
            files_below(dir).into_iter().partition(|path| path.starts_with(dir.join("velo-backup-1/packs")));
        self.indexed_packs = indexes.iter().filter_map(|path| blob_of(path)).collect();
        self.origin_sizes = objects.iter().filter_map(sized).collect();
        self.origin = self.origin_sizes.keys().copied().collect();
    }

    /// Returns the images on the known chains to an image.
    pub fn bases_of(&self, image: BlobId) -> BTreeSet<BlobId> {
        let mut bases = BTreeSet::new();
        let mut next = vec![image];
        while let Some(target) = next.pop() {
            let direct = self.recipes.get(&target).into_iter().flatten().map(|&(base, _)| base);
            next.extend(direct.filter(|&base| bases.insert(base)));
        }
        bases
    }

    /// Lists the pinned blobs of a node, each with its size and the bytes that it takes.
    pub fn describe_pins(&self, node: NodeIndex) -> String {
        let pinned = self.stores.get(&node).into_iter().flatten().filter(|(_, stat)| stat.pinned);
        let describe = |(blob, stat): (&BlobId, &BlobStat)| {
            format!("{:.8} ({}, {})", blob.to_hex(), stat.size_bytes.unwrap_or(0), stat.stored_bytes)
        };
        Vec::from_iter(pinned.map(describe)).join(", ")
    }

    pub fn forget(&mut self, node: NodeIndex) {
        self.stores.remove(&node);
    }

    pub fn presence(&self, node: NodeIndex, content: &Content) -> Presence {
        let parts = content.blobs.iter().map(|&blob| self.blob_presence(node, blob, &mut Vec::new()));
        parts.min().unwrap_or(Presence::Incomplete)
    }

    /// Returns the state of a blob, or of the best chain that produces it without the images in `path`.
    fn blob_presence(&self, node: NodeIndex, blob: BlobId, path: &mut Vec<BlobId>) -> Presence {
        let mut best = self.stored(node, blob);
        path.push(blob);
        for &(base, delta) in self.recipes.get(&blob).into_iter().flatten() {
            let delta = self.stored(node, delta);
            if delta > best && !path.contains(&base) {
                best = best.max(delta.min(self.blob_presence(node, base, path)));
            }
        }
        path.pop();
        best
    }

    /// Returns the state of the blob itself.
    pub fn stored(&self, node: NodeIndex, blob: BlobId) -> Presence {
        match self.stores.get(&node).and_then(|store| store.get(&blob)) {
            Some(stat) if stat.pinned => Presence::Pinned,
            Some(_) => Presence::Cached,
            None => Presence::Incomplete,
        }
    }

    /// Lists the nodes on which the content is at least in this state.
    pub fn holders(&self, content: &Content, least: Presence) -> Vec<NodeIndex> {
        self.stores.keys().copied().filter(|&node| self.presence(node, content) >= least).collect()
    }

    pub fn is_in_origin(&self, content: &Content) -> bool {
        content.blobs.iter().all(|&blob| self.produces(&self.origin, blob))
    }

    /// Returns whether some blobs include this one, or a chain that produces it.
    pub fn produces(&self, blobs: &BTreeSet<BlobId>, blob: BlobId) -> bool {
        let mut seen = BTreeSet::from([blob]);
        let mut pending = vec![blob];
        while let Some(image) = pending.pop() {
            let recipes = self.recipes.get(&image).into_iter().flatten();
            pending.extend(
                recipes
                    .filter(|(base, delta)| blobs.contains(delta) && seen.insert(*base))
                    .map(|(base, _)| base),
            );
        }
        !seen.is_disjoint(blobs)
    }

    /// Returns whether a chain leads from one image to another.
    pub fn builds_on(&self, image: BlobId, base: BlobId) -> bool {
        let deltas = self.recipes.values().flatten().map(|(_, delta)| *delta);
        self.produces(&deltas.chain([base]).collect(), image)
    }

    /// Returns the number of pinned blobs in all stores.
    pub fn pin_count(&self) -> u64 {
        self.stores.values().flat_map(BTreeMap::values).filter(|stat| stat.pinned).count() as u64
    }

    /// Returns the bytes that each blob takes in a store, in ascending order. They exclude the blocks in which a file
    /// system lists the extents of a file, because their number depends on the host's other writers.
    pub fn stored_sizes(&self) -> Vec<u64> {
        let size = |stat: &BlobStat| {
            stat.stored_bytes.min(stat.size_bytes.unwrap_or_default().next_multiple_of(BLOCK_BYTES))
        };
        let mut sizes = Vec::from_iter(self.stores.values().flat_map(BTreeMap::values).map(size));
        sizes.sort_unstable();
        sizes
    }

    pub fn has_complete_copy(&self, content: &Content) -> bool {
        self.is_in_origin(content) || !self.holders(content, Presence::Cached).is_empty()
    }

    /// Returns the size of a node's blobs that are pinned or `protected`.
    pub fn needed_bytes(&self, node: NodeIndex, protected: &BTreeSet<BlobId>) -> u64 {
        let blobs = self.stores.get(&node).into_iter().flatten();
        blobs
            .filter(|(blob, stat)| stat.pinned || protected.contains(blob))
            .map(|(_, stat)| stat.stored_bytes)
            .sum()
    }

    /// Describes the copies of some content.
    pub fn describe(&self, content: &Content) -> String {
        let pinned = self.holders(content, Presence::Pinned);
        let mut cached = self.holders(content, Presence::Cached);
        cached.retain(|node| !pinned.contains(node));
        let origin = if self.is_in_origin(content) { ", and in the origin" } else { "" };
        format!("{:.13} is pinned on {pinned:?}, cached on {cached:?}{origin}", content.id.to_string())
    }
}

fn blob_of(path: &Path) -> Option<BlobId> {
    BlobId::from_hex(path.file_name()?.to_str()?).ok()
}

/// Lists the regular files in a directory and its subdirectories, in order.
pub fn files_below(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        match entry.file_type() {
            Ok(kind) if kind.is_dir() => files.extend(files_below(&entry.path())),
            Ok(kind) if kind.is_file() => files.push(entry.path()),
            _ => {}
        }
    }
    files.sort();
    files
}

/// Finds a file below `dir` that contains one of the marks.
pub fn search(dir: &Path, marks: &BTreeSet<Mark>) -> Option<(PathBuf, Mark)> {
    // Closing a lock file would release the locks of a simulated node, which runs in this process.
    files_below(dir).into_iter().filter(|path| !path.ends_with("lock.mdb")).find_map(|path| {
        let mark = marks_in(&fs::read(&path).ok()?).find(|mark| marks.contains(mark))?;
        Some((path.strip_prefix(dir).ok()?.to_owned(), mark))
    })
}
