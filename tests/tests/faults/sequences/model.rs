//! The model: acknowledged state, and the possible results of failed or interrupted operations.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rand::rngs::SmallRng;
use rand::{Rng as _, RngExt as _};

/// The bytes of a file.
pub type Bytes = Arc<Vec<u8>>;

/// Files by their paths. A single file has the empty path.
pub type Content = BTreeMap<PathBuf, Bytes>;

/// Boundary sizes: empty files, packed files, pieces of 1 MiB, and ranges of 4 MiB.
const SIZES: [usize; 9] = [0, 1, 3000, 70_000, 200_000, (1 << 20) - 1, (1 << 20) + 1, 3 << 20, (5 << 20) + 7];

/// Returns a random size. Large ones are rare.
pub fn size(random: &mut SmallRng) -> usize {
    let max = if random.random_bool(0.2) { SIZES.len() } else { 6 };
    SIZES[random.random_range(0..max)]
}

pub fn random_bytes(random: &mut SmallRng, size: usize) -> Bytes {
    let mut bytes = vec![0; size];
    random.fill_bytes(&mut bytes);
    Arc::new(bytes)
}

/// Generates a new file or directory, or a later version of `before`.
pub fn content(random: &mut SmallRng, before: Option<&Content>) -> Content {
    let mut content = before.cloned().unwrap_or_else(|| match random.random_range(0..2) {
        0 => Content::from([(PathBuf::new(), Bytes::default())]),
        _ => (0..random.random_range(1..8))
            .map(|file| (PathBuf::from(format!("dir{}/file{file}", file % 3)), Bytes::default()))
            .collect(),
    });
    let is_new = before.is_none();
    for bytes in content.values_mut() {
        if is_new || bytes.is_empty() {
            let size = size(random);
            *bytes = random_bytes(random, size);
        } else if random.random_bool(0.5) {
            // Of the same size, and different only in its middle.
            let middle = bytes.len() / 2;
            Arc::make_mut(bytes)[middle] ^= 1;
        }
    }
    content
}

/// Returns the path of a file within content at `root`.
pub fn path_in(root: &Path, path: &Path) -> PathBuf {
    if path.as_os_str().is_empty() { root.to_owned() } else { root.join(path) }
}

/// Writes content to a new path.
pub fn write(content: &Content, root: &Path) {
    for (path, bytes) in content {
        let path = path_in(root, path);
        fs::create_dir_all(path.parent().expect("it is in the scratch directory")).expect("a directory");
        fs::write(path, bytes.as_slice()).expect("free space");
    }
}

/// Reads all files below a path, except for the temporary files of killed runs.
pub fn read(root: &Path) -> Content {
    let mut found = Content::new();
    let mut stack = vec![PathBuf::new()];
    while let Some(path) = stack.pop() {
        let here = path_in(root, &path);
        if here.is_dir() {
            let entries = fs::read_dir(&here).expect("a directory").map(|entry| entry.expect("an entry"));
            let names = entries.map(|entry| entry.file_name());
            let names = names.filter(|name| !name.to_string_lossy().starts_with(".velo-"));
            stack.extend(names.map(|name| path.join(name)));
        } else if here.exists() {
            found.insert(path, Arc::new(fs::read(&here).expect("a readable file")));
        }
    }
    found
}

/// The values that a file, name or branch may have. `None` means that it does not exist.
#[derive(Debug, Clone)]
pub struct Possible<T>(Vec<Option<T>>);

impl<T> Default for Possible<T> {
    fn default() -> Self {
        Self(vec![None])
    }
}

impl<T: PartialEq> Possible<T> {
    pub fn allows(&self, found: Option<&T>) -> bool {
        self.0.iter().any(|value| value.as_ref() == found)
    }

    /// Returns the value if only one is possible.
    pub fn certain(&self) -> Option<&T> {
        if let [Some(value)] = self.0.as_slice() { Some(value) } else { None }
    }
}

/// An attempted write: its key, its value, and whether it was acknowledged.
pub type Attempt<K, T> = (K, T, bool);

/// Applies concurrent writes. Any of them may win. An acknowledged one rules out all earlier values.
pub fn apply_writes<K: Ord + Clone, T>(known: &mut BTreeMap<K, Possible<T>>, attempts: Vec<Attempt<K, T>>) {
    for (key, _, done) in &attempts {
        let possible = known.entry(key.clone()).or_default();
        if *done {
            possible.0.clear();
        }
    }
    for (key, value, _) in attempts {
        known.entry(key).or_default().0.push(Some(value));
    }
}

/// The expected state of one sequence.
#[derive(Default)]
pub struct Model {
    /// Content of the acknowledged ids.
    pub ids: BTreeMap<String, Content>,
    /// Names, each written by one node alone.
    pub names: BTreeMap<String, Possible<Content>>,
    /// Branches and their commits.
    pub branches: BTreeMap<String, Possible<String>>,
    /// Files in destinations.
    pub files: BTreeMap<PathBuf, Possible<Bytes>>,
}

impl Model {
    /// Asserts that every file in the destinations equals one of its possible versions.
    pub fn check_files(&self, root: &Path) {
        let found = read(root);
        for (path, possible) in &self.files {
            let bytes = found.get(path);
            let versions = || possible.0.iter().flatten().cloned().collect::<Vec<_>>();
            assert!(possible.allows(bytes), "{}: {}", path.display(), compare(bytes, &versions()));
        }
        for path in found.keys() {
            assert!(self.files.contains_key(path), "nobody wrote {}", path.display());
        }
    }
}

/// Describes which ranges of a file match which version.
pub fn compare(found: Option<&Bytes>, versions: &[Bytes]) -> String {
    let Some(found) = found else { return "it is not there".to_owned() };
    let mut text = format!("{} bytes that are none of {} versions;", found.len(), versions.len());
    let mut last = None;
    for (block, bytes) in found.chunks(4096).enumerate() {
        let at = block * 4096;
        let of = versions.iter().position(|version| version.get(at..at + bytes.len()) == Some(bytes));
        if last != Some(of) {
            let of = of.map_or("of none".to_owned(), |of| format!("of version {of}"));
            text += &format!(" from byte {at} {of};");
        }
        last = Some(of);
    }
    text
}
