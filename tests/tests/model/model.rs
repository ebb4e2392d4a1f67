//! The model: the pins that commands have set, and the intact blobs on the disk of each node.
//!
//! The model hashes the files itself and does not trust the node's records. A node *holds* a blob if it has
//! an intact file in its store, an intact file that was put in place, or for an image a chain of intact
//! deltas from such a file. Only a fault may take a blob of a pinned item from its node, and `velo get` must
//! succeed on both nodes while all blobs of an item are pinned and held.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use velo_object::{BlobId, Delta, ObjectId, ObjectKind, Tree};

use crate::catalog::Item;
use crate::thin;

/// Inode, size and change time of a file.
pub type Stamp = (u64, u64, i64, i64);

pub fn stamp(path: &Path) -> Option<Stamp> {
    let metadata = fs::symlink_metadata(path).ok().filter(fs::Metadata::is_file)?;
    Some((metadata.ino(), metadata.len(), metadata.ctime(), metadata.ctime_nsec()))
}

/// The origin of a pin. Each kind is released separately.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pin {
    User,
    Watch,
    Policy,
    Upload,
}

impl Pin {
    /// Whether `rm`, `unpin`, `prune` and rules can release it.
    pub fn is_of_user(self) -> bool {
        matches!(self, Self::User | Self::Watch)
    }
}

/// A path at which a node may have a blob.
struct Location {
    blob: BlobId,
    path: PathBuf,
    in_place: bool,
    /// The stamp of the file when it was hashed.
    stamp: Option<Stamp>,
    intact: bool,
    /// The files that a thin pack reads from.
    bases: Vec<BlobId>,
}

impl Location {
    fn new(blob: BlobId, path: PathBuf, in_place: bool) -> Self {
        Self { blob, path, in_place, stamp: None, intact: false, bases: Vec::new() }
    }

    fn refresh(&mut self) {
        let current = stamp(&self.path);
        if current != self.stamp || current.is_none() || !self.bases.is_empty() {
            self.stamp = current;
            (self.intact, self.bases) =
                current.map(|_| thin::check(self.blob, &self.path)).unwrap_or_default();
            // The node has rewritten the pack meanwhile, and may have removed its former bases.
            if !self.bases.is_empty() && stamp(&self.path) != current {
                self.refresh();
            }
        }
    }
}

#[derive(Default)]
pub struct NodeModel {
    store: PathBuf,
    locations: Vec<Location>,
    /// Blobs with an intact file.
    intact: BTreeSet<BlobId>,
    /// For each pin of an item, the blobs that the node must continue to hold.
    pins: BTreeMap<(usize, Pin), Vec<BlobId>>,
    /// Blobs that faults have destroyed since the last scrub.
    damaged: BTreeSet<BlobId>,
    /// Those of them whose metadata did not change.
    silently_damaged: BTreeSet<BlobId>,
    /// The names that this node has set, with their items.
    pub names: BTreeMap<String, usize>,
    /// The item of each key that this node has uploaded.
    pub uploads: BTreeMap<String, usize>,
    /// The items that were versions of its name with a rule, the newest last.
    /// `None` is a put that failed or was killed, possibly after it had set the name.
    pub ruled_versions: Vec<Option<usize>>,
}

impl NodeModel {
    fn refresh(&mut self) {
        self.locations.iter_mut().for_each(Location::refresh);
        self.locations.retain(|location| location.intact || !location.in_place);
        self.intact = self.locations.iter().filter(|file| file.intact).map(|file| file.blob).collect();
    }

    /// Returns the existing blob and pack files of the store.
    pub fn stored_files(&self) -> Vec<PathBuf> {
        let stored = self.locations.iter().filter(|file| !file.in_place && file.stamp.is_some());
        stored.map(|file| file.path.clone()).collect()
    }

    pub fn has_pin(&self, item: usize, pin: Pin) -> bool {
        self.pins.contains_key(&(item, pin))
    }

    pub fn record_scrub(&mut self) {
        self.damaged.clear();
        self.silently_damaged.clear();
    }
}

struct DeltaEdge {
    delta: BlobId,
    base: BlobId,
    target: BlobId,
}

pub struct Model {
    pub nodes: [NodeModel; 2],
    /// For each item that has been put: its id, and the blobs that it consists of.
    items: BTreeMap<usize, (ObjectId, Vec<BlobId>)>,
    deltas: Vec<DeltaEdge>,
    /// Paths of the tracked files, relative to a store.
    tracked: BTreeSet<String>,
    /// The items that ever had a replication policy, and whether they still have it.
    pub policies: BTreeMap<usize, bool>,
    /// The packs of all trees.
    packs: BTreeSet<BlobId>,
}

fn blob_path(blob: BlobId) -> String {
    let hex = blob.to_hex();
    format!("blobs/{}/{hex}", &hex[..2])
}

fn entries(dir: PathBuf) -> impl Iterator<Item = PathBuf> {
    fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Parses a delta that is a file of its own, or the only entry of a pack, where the pack's index follows it.
fn parse_delta(file: &[u8]) -> Option<(BlobId, Delta)> {
    let index_bytes = file.windows(4).rev().take(64).position(|magic| magic == b"VDL1")?;
    let bytes = &file[..file.len() - index_bytes];
    let footer = bytes.last_chunk::<{ Delta::FOOTER_BYTES }>()?;
    let tail_bytes = Delta::tail_bytes(footer, bytes.len() as u64).ok()?;
    let delta = Delta::parse(&bytes[bytes.len() - tail_bytes as usize..], bytes.len() as u64).ok()?;
    Some((BlobId::of(bytes), delta))
}

impl Model {
    pub fn new(stores: [PathBuf; 2]) -> Self {
        Self {
            nodes: stores.map(|store| NodeModel { store, ..NodeModel::default() }),
            items: BTreeMap::new(),
            deltas: Vec::new(),
            tracked: BTreeSet::new(),
            policies: BTreeMap::new(),
            packs: BTreeSet::new(),
        }
    }

    /// Returns the id of an item, once it has been put.
    pub fn id(&self, item: usize) -> Option<ObjectId> {
        self.items.get(&item).map(|(id, _)| *id)
    }

    fn blobs(&self, item: usize) -> &[BlobId] {
        &self.items[&item].1
    }

    fn track(&mut self, blob: BlobId, path: String) {
        if self.tracked.insert(path.clone()) {
            for node in &mut self.nodes {
                node.locations.push(Location::new(blob, node.store.join(&path), false));
            }
        }
    }

    /// Records the id that a put returned.
    pub fn record_put(&mut self, node: usize, item: &Item, id: ObjectId) {
        assert!(!item.is_image() || id.blob == item.files[0].1.id, "WRONG BYTES: the image was put as {id}");
        if let Some(known) = self.id(item.index) {
            return assert_eq!(id, known, "WRONG BYTES: equal content got another id");
        }
        let mut blobs = vec![id.blob];
        if id.kind == ObjectKind::Tree {
            let table = fs::read(self.nodes[node].store.join(blob_path(id.blob))).expect("the stored table");
            let tree = Tree::parse(table).expect("a valid table");
            blobs.extend(tree.packs().chain(tree.blobs()).map(|named| named.blob));
            self.packs.extend(tree.packs().map(|pack| pack.blob));
            tree.packs().for_each(|pack| self.track(pack.blob, format!("packs/{}", pack.blob.to_hex())));
        }
        blobs.iter().for_each(|blob| self.track(*blob, blob_path(*blob)));
        self.items.insert(item.index, (id, blobs));
    }

    /// Records the files of a `put --in-place` that the store has no copy of.
    pub fn record_in_place(&mut self, node: usize, item: &Item, root: &Path) {
        let node = &mut self.nodes[node];
        for (path, blob) in item.files_at(root) {
            if blob.bytes.len() > 1 << 20 && !node.store.join(blob_path(blob.id)).exists() {
                node.locations.push(Location::new(blob.id, path, true));
            }
        }
    }

    /// Searches a store for new deltas.
    pub fn discover_deltas(&mut self, node: usize) {
        let store = self.nodes[node].store.clone();
        let dirs = entries(store.join("blobs")).chain([store.join("packs")]);
        for path in dirs.flat_map(entries).collect::<BTreeSet<_>>() {
            let relative = path.strip_prefix(&store).expect("a file of the store").to_string_lossy();
            if !self.tracked.contains(&*relative)
                && let Ok(bytes) = fs::read(&path)
                && let Some((delta, parsed)) = parse_delta(&bytes)
            {
                let base = parsed.base().blob;
                let target = parsed.target().blob;
                [delta, base, target].into_iter().for_each(|blob| self.track(blob, blob_path(blob)));
                self.deltas.push(DeltaEdge { delta, base, target });
                // A pack is an alternative to the delta's own file, in which other nodes store it.
                let file = BlobId::of(&bytes);
                if file != delta {
                    self.track(file, relative.into_owned());
                    self.deltas.push(DeltaEdge { delta: file, base, target });
                }
            }
        }
    }

    /// Returns `blobs` and all versions that the deltas among them produce.
    fn derivable(&self, mut blobs: BTreeSet<BlobId>) -> BTreeSet<BlobId> {
        while let Some(edge) = self.deltas.iter().find(|edge| {
            blobs.contains(&edge.delta) && blobs.contains(&edge.base) && !blobs.contains(&edge.target)
        }) {
            blobs.insert(edge.target);
        }
        blobs
    }

    /// Returns the blobs of an item, and for an image its sources.
    fn dependencies(&self, item: usize) -> BTreeSet<BlobId> {
        let (id, blobs) = &self.items[&item];
        if id.kind == ObjectKind::Blob { self.sources(id.blob) } else { blobs.iter().copied().collect() }
    }

    /// Returns a blob, and all deltas and bases that it could be built from.
    pub fn sources(&self, blob: BlobId) -> BTreeSet<BlobId> {
        let mut found = BTreeSet::new();
        let mut pending = vec![blob];
        while let Some(blob) = pending.pop() {
            if found.insert(blob) {
                let edges = self.deltas.iter().filter(|edge| edge.target == blob);
                pending.extend(edges.flat_map(|edge| [edge.delta, edge.base]));
            }
        }
        found
    }

    fn holds(&self, node: usize, item: usize, blob: &BlobId) -> bool {
        let intact = &self.nodes[node].intact;
        intact.contains(blob)
            || self.items[&item].0.kind == ObjectKind::Blob && self.derivable(intact.clone()).contains(blob)
    }

    /// Reads the disk, and returns whether a node holds all blobs of an item.
    pub fn holds_item(&mut self, node: usize, item: usize) -> bool {
        self.nodes[node].refresh();
        self.blobs(item).iter().all(|blob| self.holds(node, item, blob))
    }

    /// Returns whether the intact files of both nodes, pinned or cached, suffice to produce an item.
    pub fn is_available(&self, item: usize) -> bool {
        let blobs = self.derivable(&self.nodes[0].intact | &self.nodes[1].intact);
        self.blobs(item).iter().all(|blob| blobs.contains(blob))
    }

    /// Returns whether each blob of an item is held by a node that has pinned the item.
    pub fn is_guaranteed(&self, item: usize) -> bool {
        let pins = || self.nodes.iter().flat_map(|node| &node.pins).filter(|(key, _)| key.0 == item);
        self.blobs(item).iter().all(|blob| pins().any(|(_, held)| held.contains(blob)))
    }

    pub fn has_deltas(&self, item: usize) -> bool {
        self.deltas.iter().any(|edge| edge.target == self.items[&item].0.blob)
    }

    /// Returns whether a fault has hit an item or its chains on a node since the last scrub.
    pub fn is_damaged(&self, node: usize, item: usize) -> bool {
        !self.nodes[node].damaged.is_disjoint(&self.dependencies(item))
    }

    pub fn is_silently_damaged(&self, node: usize, item: usize) -> bool {
        // A small file may be read from the pack of any tree.
        let packs = self.packs.iter().filter(|_| self.items[&item].0.kind == ObjectKind::Tree);
        self.blobs(item).iter().chain(packs).any(|blob| self.nodes[node].silently_damaged.contains(blob))
    }

    /// Records a pin. The node must hold the item from now on, except for parts that a fault has destroyed
    /// and no scrub has found yet.
    pub fn pin(&mut self, node: usize, item: usize, pin: Pin) {
        self.nodes[node].refresh();
        let mut blobs = self.blobs(item).to_vec();
        let is_damaged = self.is_damaged(node, item);
        let state = &mut self.nodes[node];
        let earlier = state.pins.remove(&(item, pin)).unwrap_or_default();
        blobs.retain(|blob| !is_damaged || state.intact.contains(blob) || earlier.contains(blob));
        state.pins.insert((item, pin), blobs);
    }

    /// Removes the selected pins. The node may then drop the in-place locations that no other pin needs.
    pub fn unpin(&mut self, node: usize, selected: impl Fn(usize, Pin) -> bool) {
        let NodeModel { pins, locations, .. } = &mut self.nodes[node];
        pins.retain(|(item, pin), _| !selected(*item, *pin));
        locations.retain(|file| !file.in_place || pins.values().any(|held| held.contains(&file.blob)));
    }

    /// Lets `change` modify, replace or delete the file at `path`, and releases the node from holding the
    /// blobs that this destroys.
    pub fn apply_fault(&mut self, node: usize, path: &Path, change: impl FnOnce()) {
        self.nodes[node].refresh();
        let before = stamp(path);
        change();
        let Some((inode, ..)) = before else { return };
        let is_silent = stamp(path) == before;
        let state = &mut self.nodes[node];
        let mut destroyed = BTreeSet::new();
        for location in state.locations.iter_mut().filter(|file| file.stamp.is_some_and(|s| s.0 == inode)) {
            location.stamp = None;
            location.refresh();
            if !location.intact {
                destroyed.insert(location.blob);
            }
        }
        if destroyed.is_empty() {
            return;
        }
        // Damage to a base counts as damage to its thin packs.
        let mut dependents = BTreeSet::new();
        while let Some(pack) = state.locations.iter().find(|file| {
            !destroyed.contains(&file.blob) && file.bases.iter().any(|base| destroyed.contains(base))
        }) {
            destroyed.insert(pack.blob);
            dependents.insert(pack.blob);
        }
        state.refresh();
        state.damaged.extend(&destroyed);
        if is_silent {
            state.silently_damaged.extend(&destroyed);
        }
        // The model does not know which of several chains a pin protects, so damage to any of them counts.
        let mut pins = std::mem::take(&mut state.pins);
        for ((item, _), held) in &mut pins {
            if !self.dependencies(*item).is_disjoint(&destroyed) {
                held.retain(|blob| self.nodes[node].intact.contains(blob) && !dependents.contains(blob));
            }
        }
        self.nodes[node].pins = pins;
    }

    /// Returns a pinned blob that a node no longer holds, and a description of the loss.
    pub fn find_loss(&mut self, node: usize) -> Option<(BlobId, String)> {
        self.nodes[node].refresh();
        self.nodes[node].pins.iter().find_map(|((item, pin), held)| {
            let blob = held.iter().find(|blob| !self.holds(node, *item, blob))?;
            let elsewhere = if self.holds(1 - node, *item, blob) { "has" } else { "lacks" };
            let id = self.items[item].0;
            Some((
                *blob,
                format!("node {node} lacks {blob} of {id} ({pin:?} pin); the other node {elsewhere} it"),
            ))
        })
    }

    /// Adds a file outside the store that the node reports as its copy. It counts only while it is intact.
    pub fn add_location(&mut self, node: usize, blob: BlobId, path: PathBuf) {
        self.nodes[node].locations.push(Location::new(blob, path, true));
    }
}
