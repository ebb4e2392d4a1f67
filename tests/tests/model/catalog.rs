//! The content of a sequence: a few images and trees that share files, so that steps affect each other.

use std::fs;
use std::path::{Path, PathBuf};
use std::rc::Rc;

use rand::RngExt as _;
use rand::rngs::SmallRng;
use velo_object::BlobId;

const IMAGES: usize = 8;
const TREES: usize = 4;
/// Two pieces, which is enough to stay in place. Each quarter has whole pages, as `Guest` requires.
const IMAGE_BYTES: usize = (1 << 20) + IMAGE_GROWTH_BYTES;
const IMAGE_GROWTH_BYTES: usize = 16 << 10;
/// The smallest file that is not packed.
const LOOSE_BYTES: usize = (128 << 10) + 1;

/// Packed files that most trees have in common, so that their packs become thin.
const SHARED_PATHS: [&str; 4] = ["sub/0.py", "sub/1.py", "sub/2.py", "sub/3.py"];

/// The other paths that trees use. Images are written to the first two, so they replace files of trees.
pub const PATHS: [&str; 4] = ["a.bin", "b.bin", "config", "sub/vocabulary"];

pub struct Blob {
    pub id: BlobId,
    pub bytes: Vec<u8>,
}

impl Blob {
    fn new(bytes: Vec<u8>) -> Rc<Self> {
        Rc::new(Self { id: BlobId::of(&bytes), bytes })
    }

    pub fn is_at(&self, path: &Path) -> bool {
        fs::read(path).is_ok_and(|bytes| bytes == self.bytes)
    }
}

/// An image or a tree.
pub struct Item {
    /// Position in the catalog.
    pub index: usize,
    /// Relative paths and contents. An image has one entry with an empty path.
    pub files: Vec<(&'static str, Rc<Blob>)>,
}

impl Item {
    pub fn is_image(&self) -> bool {
        self.index < IMAGES
    }

    /// Returns the paths and contents of the files if the item is written to `root`.
    pub fn files_at(&self, root: &Path) -> impl Iterator<Item = (PathBuf, &Blob)> {
        let resolve = move |path| if self.is_image() { root.to_owned() } else { root.join(path) };
        self.files.iter().map(move |(path, blob)| (resolve(path), &**blob))
    }
}

/// Uses BLAKE3, which is optimised in debug builds too.
fn random_bytes(random: &mut SmallRng, len: usize) -> Vec<u8> {
    let mut bytes = vec![0; len];
    blake3::Hasher::new_keyed(&random.random()).finalize_xof().fill(&mut bytes);
    bytes
}

/// Generates images that differ in a few pages and in size, and trees that contain some of them.
pub fn generate(random: &mut SmallRng) -> Vec<Rc<Item>> {
    let mut images = vec![Blob::new(random_bytes(random, IMAGE_BYTES))];
    while images.len() < IMAGES {
        let mut bytes = images[random.random_range(0..images.len())].bytes.clone();
        bytes.resize(IMAGE_BYTES + IMAGE_GROWTH_BYTES * usize::from(random.random_bool(0.2)), 0);
        let piece_start = random.random_range(0..2) << 20;
        let offset = random.random_range(piece_start..bytes.len() - 64);
        bytes[offset..offset + 64].copy_from_slice(&random_bytes(random, 64));
        images.push(Blob::new(bytes));
    }
    let loose = [(); 2].map(|()| Blob::new(random_bytes(random, LOOSE_BYTES)));
    let packed = [(); 2].map(|()| Blob::new(random_bytes(random, 300)));
    let shared = SHARED_PATHS.map(|_| [(); 2].map(|()| Blob::new(random_bytes(random, LOOSE_BYTES - 1))));
    let mut items: Vec<_> = images.iter().map(|image| vec![("", image.clone())]).collect();
    for tree in 0..TREES {
        let mut files = vec![
            (PATHS[0], images[tree].clone()),
            (PATHS[2], packed[tree % 2].clone()),
            (PATHS[3], loose[tree / 2].clone()),
        ];
        // Each tree changes one more file than the one before it.
        files.extend(
            SHARED_PATHS
                .into_iter()
                .enumerate()
                .map(|(at, path)| (path, shared[at][usize::from(at < tree)].clone())),
        );
        if random.random_bool(0.4) {
            files.push((PATHS[1], images[random.random_range(0..=tree)].clone()));
        }
        items.push(files);
    }
    items.into_iter().enumerate().map(|(index, files)| Rc::new(Item { index, files })).collect()
}
