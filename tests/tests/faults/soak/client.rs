//! A client that puts, reads and removes content, and compares all that it reads with the source.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom as _, SliceRandom as _};
use rand::{RngExt as _, SeedableRng as _};
use velo_tests::content::{listing, many_files, random_file};
use velo_tests::text;

use super::steps::{NOT_YET, eventually, interrupt, remove, try_velo, velo};
use super::web;
use super::world::{NODES, World};

/// The size of the largest file.
const LARGEST: u64 = 5 << 20;
/// The large file of each tree.
const LARGE_FILE: &str = "large";

#[derive(Debug, Clone, Copy)]
enum Operation {
    Put,
    InterruptedPut,
    Get,
    GetByName,
    InterruptedGet,
    Http,
    InterruptedHttp,
    Replicate,
    Pin,
    RemoveCopy,
}

/// A client runs these operations in a random order, and then begins again.
const DECK: [Operation; 12] = {
    use Operation::*;
    [
        Put,
        Put,
        InterruptedPut,
        Get,
        Get,
        GetByName,
        InterruptedGet,
        Http,
        InterruptedHttp,
        Replicate,
        Pin,
        RemoveCopy,
    ]
};

/// Content that was put on a node, its home. Each client has one item at each home.
struct Item {
    id: String,
    name: String,
    source: PathBuf,
    replicated: bool,
    /// Another node that has pinned it.
    pinned_at: Option<usize>,
}

pub struct Client<'a> {
    world: &'a World,
    number: usize,
    random: SmallRng,
    items: [Option<Item>; NODES],
    deck: Vec<Operation>,
    operations: usize,
}

fn delete(path: &Path) {
    let _ = fs::remove_dir_all(path).or_else(|_| fs::remove_file(path));
}

/// Describes how a copy differs from its source.
fn difference(source: &Path, copy: &Path) -> Option<String> {
    if source.is_dir() {
        let entries = listing(source);
        let copied = listing(copy);
        if let Some(path) =
            entries.keys().chain(copied.keys()).find(|path| entries.get(*path) != copied.get(*path))
        {
            return Some(format!(
                "{} is {:?} instead of {:?}",
                path.display(),
                copied.get(path),
                entries.get(path)
            ));
        }
        let mut files = entries.iter().filter(|(_, (kind, ..))| *kind == 'f');
        return files.find_map(|(path, _)| difference(&source.join(path), &copy.join(path)));
    }
    let bytes = fs::read(source).expect("the source is there");
    let copied = fs::read(copy).unwrap_or_default();
    (bytes != copied).then(|| {
        let offset = bytes.iter().zip(&copied).take_while(|(one, other)| one == other).count();
        let found = &copied[offset..copied.len().min(offset + 16)];
        format!(
            "{} has {} bytes of {}, and {found:02x?} at byte {offset}",
            copy.display(),
            copied.len(),
            bytes.len()
        )
    })
}

impl<'a> Client<'a> {
    /// Puts one item on each node.
    pub fn new(world: &'a World, number: usize, seed: u64) -> Self {
        let random = SmallRng::seed_from_u64(seed);
        let mut client =
            Self { world, number, random, items: Default::default(), deck: Vec::new(), operations: 0 };
        (0..NODES).for_each(|home| client.put(home, false));
        client
    }

    /// Whether each operation has run.
    pub fn has_done_everything(&self) -> bool {
        self.operations >= DECK.len()
    }

    /// Runs the next operation.
    pub fn operate(&mut self) {
        if self.deck.is_empty() {
            self.deck = DECK.into();
            self.deck.shuffle(&mut self.random);
        }
        let operation = self.deck.pop().expect("the deck is not empty");
        self.operations += 1;
        self.world.journal.count(&format!("{operation:?}"));
        let home = self.random.random_range(0..NODES);
        let other = (home + self.random.random_range(1..NODES)) % NODES;
        // An item is missing only after a failed check.
        let _ = match operation {
            Operation::Put | Operation::InterruptedPut => {
                return self.put(home, matches!(operation, Operation::InterruptedPut));
            }
            Operation::Get => self.get(home, other, false),
            Operation::GetByName => self.get_by_name(home, other),
            Operation::InterruptedGet => self.get(home, other, true),
            Operation::Http => self.read(home, other, false),
            Operation::InterruptedHttp => self.read(home, other, true),
            Operation::Replicate => self.replicate(home),
            Operation::Pin => self.pin(home, other),
            Operation::RemoveCopy => self.remove_copy(home, other),
        };
    }

    /// Reads each item on each node, and then releases all content and names.
    pub fn finish(mut self) {
        for home in 0..NODES {
            for node_index in 0..NODES {
                self.get(home, node_index, false);
            }
            self.release(home);
            remove(self.world, home, &["ref", "rm", &self.name(home)]);
        }
    }

    fn name(&self, home: usize) -> String {
        format!("soak/{}/{home}", self.number)
    }

    fn delay(&mut self) -> Duration {
        Duration::from_millis(self.random.random_range(5..60))
    }

    /// Replaces the item of a node by a new file or tree. Copies of the old one stay in the caches until they
    /// are evicted.
    fn put(&mut self, home: usize, interrupted: bool) {
        self.release(home);
        let source = self.world.path(&format!("source-{}-{home}", self.number));
        delete(&source);
        let seed = self.random.random();
        let bytes = self.random.random_range(LARGEST / 2..LARGEST);
        match self.random.random_range(0..8) {
            0 => random_file(&source, seed, bytes % 100_000 + 2),
            1..=4 => random_file(&source, seed, bytes),
            _ => {
                many_files(
                    &source,
                    seed,
                    self.random.random_range(1..60),
                    self.random.random_range(16..8000),
                );
                random_file(&source.join(LARGE_FILE), !seed, bytes);
            }
        }
        let name = self.name(home);
        let arguments = ["put", text(&source), "--name", &name];
        if interrupted {
            interrupt(&mut self.world.nodes()[home].command(&arguments), self.delay());
        }
        let Some(response) = velo(self.world, home, &arguments) else { return };
        let id = response["id"].as_str().expect("an id").to_owned();
        self.items[home] = Some(Item { id, name, source, replicated: false, pinned_at: None });
    }

    fn release(&mut self, home: usize) {
        let Some(item) = self.items[home].take() else { return };
        if item.replicated {
            remove(self.world, home, &["replicate", "rm", &item.id]);
        }
        if let Some(node_index) = item.pinned_at {
            remove(self.world, node_index, &["unpin", &item.id]);
        }
        remove(self.world, home, &["rm", &item.id]);
    }

    fn get(&mut self, home: usize, node_index: usize, interrupted: bool) -> Option<()> {
        let id = self.items[home].as_ref()?.id.clone();
        self.fetch(home, node_index, &id, interrupted)
    }

    fn get_by_name(&mut self, home: usize, node_index: usize) -> Option<()> {
        let item = self.items[home].as_ref()?;
        let name = item.name.clone();
        eventually(self.world, &format!("the update of {name} on node {node_index}"), || {
            let response = try_velo(self.world, node_index, &["ref", "ls"])?;
            let mut names = response["refs"].as_array().into_iter().flatten();
            let known = names.any(|entry| entry["name"] == name && entry["id"] == item.id);
            known.then_some(()).ok_or_else(|| NOT_YET.to_owned())
        })?;
        self.fetch(home, node_index, &name, false)
    }

    fn fetch(&mut self, home: usize, node_index: usize, description: &str, interrupted: bool) -> Option<()> {
        let dir = self.world.path(&format!("copies-{}", self.number));
        delete(&dir);
        fs::create_dir(&dir).expect("a new directory");
        let copy = dir.join("copy");
        let mode =
            *["--keep-copy", "--keep-copy", "--no-keep", "--priority=normal"].choose(&mut self.random)?;
        let arguments = ["get", mode, description, text(&copy)];
        if interrupted {
            interrupt(&mut self.world.nodes()[node_index].command(&arguments), self.delay());
        }
        velo(self.world, node_index, &arguments)?;
        if let Some(difference) = difference(&self.items[home].as_ref()?.source, &copy) {
            let command = format!(
                "`velo get {mode} {description}` on node {node_index} (interrupted before: {interrupted})"
            );
            self.world.journal.fail(&format!("{command} wrote wrong content: {difference}"));
        }
        delete(&dir);
        Some(())
    }

    /// Reads a file or its end by HTTP.
    fn read(&mut self, home: usize, node_index: usize, interrupted: bool) -> Option<()> {
        let item = self.items[home].as_ref()?;
        let (path, file) = match item.id.split_once(':')? {
            ("tree", hex) => (format!("/v1/trees/{hex}/{LARGE_FILE}"), item.source.join(LARGE_FILE)),
            (_, hex) => (format!("/v1/blobs/{hex}"), item.source.clone()),
        };
        let bytes = fs::read(file).expect("the source is there");
        let offset = if self.random.random() { self.random.random_range(0..bytes.len()) } else { 0 };
        let description = format!("GET {path} from byte {offset} on node {node_index}");
        let attempt = |limit: usize| {
            let body =
                web::read(self.world, node_index, &path, offset, limit).map_err(|error| error.to_string())?;
            if !bytes[offset..].starts_with(&body) {
                self.world.journal.fail(&format!("{description} returned wrong content"));
            }
            (offset + body.len() >= bytes.len()).then_some(()).ok_or_else(|| "the body is short".to_owned())
        };
        if interrupted {
            let _ = attempt(1000);
        }
        eventually(self.world, &description, || attempt(usize::MAX))
    }

    fn replicate(&mut self, home: usize) -> Option<()> {
        let copies = self.random.random_range(2..=NODES).to_string();
        let item = self.items[home].as_mut()?;
        item.replicated = true;
        velo(self.world, home, &["replicate", &item.id, "--copies", &copies]).map(drop)
    }

    /// Moves the item's second pin to this node.
    fn pin(&mut self, home: usize, node_index: usize) -> Option<()> {
        let item = self.items[home].as_mut()?;
        if let Some(before) = item.pinned_at.replace(node_index) {
            remove(self.world, before, &["unpin", &item.id]);
        }
        velo(self.world, node_index, &["pin", &item.id]).map(drop)
    }

    /// Removes a cached copy, and fetches it again.
    fn remove_copy(&mut self, home: usize, node_index: usize) -> Option<()> {
        let item = self.items[home].as_ref()?;
        if !item.replicated && item.pinned_at != Some(node_index) {
            remove(self.world, node_index, &["rm", &item.id]);
        }
        self.get(home, node_index, false)
    }
}
