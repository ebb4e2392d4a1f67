//! Reads the state of a data directory with the product's libraries. Opening the store runs its recovery.

use std::collections::{HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use velo_authority::Authority;
use velo_authority::identity::Identity;
use velo_config::Paths;
use velo_files::extents::data_ranges;
use velo_object::{BlobId, Expected, ObjectId, ObjectKind, Pieces, Verified};
use velo_peers::refs::RefState;
use velo_store::{BlobFile, BlobStat, Store, StoreOptions};
use velo_tests::repository::try_git;

use super::promises::{PRESENT, State, Subject};

/// The Git repository of the workload, within a data directory.
pub const REPOSITORY: &str = "repositories/pushed.git";
/// Blobs from this size on are the sparse VM images of the releases.
const SPARSE_BYTES: u64 = 16 << 20;

/// Reads data directories.
#[derive(Debug, Default)]
pub struct Inspector {
    /// The ids of large blobs by the hashes of their extents. Each image would otherwise spend most of its
    /// time on hashing holes.
    sparse: HashMap<blake3::Hash, BlobId>,
}

/// The value of [`Subject::Identity`].
pub fn identity(data_dir: &Path) -> anyhow::Result<String> {
    let identity = Identity::load(data_dir).context("the identity is unusable")?;
    Ok(format!("{} in {}", identity.node, BlobId::from_bytes(identity.cluster).to_hex()))
}

impl Inspector {
    /// The state of a data directory whose node does not run. It includes all pinned and named content, and
    /// `contents`.
    pub fn state<'a>(
        &mut self,
        data_dir: &Path,
        contents: impl Iterator<Item = &'a str>,
    ) -> anyhow::Result<State> {
        let paths = Paths::new(data_dir.to_owned());
        paths.check_format().context("the format file is unusable")?;
        let mut state = State::from([(Subject::Identity, identity(data_dir)?)]);
        let mut present = Vec::new();
        present.extend(paths.format().exists().then_some(Subject::Format));
        present.extend(Authority::open(data_dir).is_ok().then_some(Subject::Authority));

        let mut options = StoreOptions::new(paths.store_dir());
        options.threads = 1;
        let (store, _) = Store::open(options).context("the store does not open")?;
        let mut sound = HashSet::new();
        for (id, stat) in store.list(None, usize::MAX)? {
            if !stat.complete {
                check_partial(&store, id, &stat)?;
            } else if self.is_sound(&store, id) {
                sound.insert(id);
            } else {
                present.push(Subject::Damage(id.to_hex()));
            }
        }
        for root in store.pins()? {
            present.push(Subject::Pin(root.to_string()));
        }
        for (key, _) in store.metadata().scan("policies", None, usize::MAX)? {
            present.push(Subject::Policy(key.escape_ascii().to_string()));
        }
        let mut roots: HashSet<ObjectId> = store.pins()?.into_iter().chain(store.policy_pins()).collect();
        for (name, id) in names(&store, data_dir)? {
            state.insert(Subject::Name(name), id.to_string());
            roots.insert(id);
        }
        for id in contents {
            roots.insert(id.parse()?);
        }
        for root in roots {
            let mut is_sound = |id: BlobId| sound.contains(&id) || self.is_sound(&store, id);
            let files_are_sound = |is_sound: &mut dyn FnMut(BlobId) -> bool| {
                store.tree(&root.blob).is_ok_and(|tree| {
                    tree.iter().filter(|entry| entry.has_content()).all(|entry| is_sound(entry.blob))
                })
            };
            if is_sound(root.blob) && (root.kind != ObjectKind::Tree || files_are_sound(&mut is_sound)) {
                present.push(Subject::Content(root.to_string()));
            }
        }
        state.extend(present.into_iter().map(|subject| (subject, PRESENT.to_owned())));
        state.extend(git_refs(&data_dir.join(REPOSITORY))?);
        Ok(state)
    }

    /// Whether the store gives a reader the bytes that have this id.
    fn is_sound(&mut self, store: &Store, id: BlobId) -> bool {
        store.open_blob(&id, false).is_ok_and(|blob| self.id_of(&blob).is_ok_and(|found| found == id))
    }

    fn id_of(&mut self, blob: &BlobFile) -> anyhow::Result<BlobId> {
        let hash = || read(&blob.file, blob.offset_bytes, blob.size_bytes).map(|bytes| BlobId::of(&bytes));
        if blob.size_bytes < SPARSE_BYTES {
            return hash();
        }
        let key = hash_extents(&blob.file)?;
        let id = self.sparse.get(&key).map_or_else(hash, |id| Ok(*id))?;
        self.sparse.insert(key, id);
        Ok(id)
    }
}

fn read(file: &File, offset_bytes: u64, len: u64) -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    file.read_exact_at(&mut bytes, offset_bytes)?;
    Ok(bytes)
}

/// Hashes the size of a file, and the offsets and bytes of its data extents.
fn hash_extents(file: &File) -> anyhow::Result<blake3::Hash> {
    let size_bytes = file.metadata()?.len();
    let mut hasher = blake3::Hasher::new();
    hasher.update(&size_bytes.to_le_bytes());
    for range in data_ranges(file, size_bytes)? {
        hasher.update(&range.start.to_le_bytes()).update(&range.end.to_le_bytes());
        hasher.update(&read(file, range.start, range.end - range.start)?);
    }
    Ok(hasher.finalize())
}

/// A hash of the names and the bytes of all files below a directory.
pub fn hash_files(dir: &Path) -> anyhow::Result<blake3::Hash> {
    let mut entries = fs::read_dir(dir)?.collect::<Result<Vec<_>, _>>()?;
    entries.sort_by_key(fs::DirEntry::file_name);
    let mut hasher = blake3::Hasher::new();
    for entry in entries {
        hasher.update(entry.file_name().as_bytes()).update(&[0]);
        if entry.file_type()?.is_dir() {
            hasher.update(hash_files(&entry.path())?.as_bytes());
        } else if entry.file_type()?.is_file() {
            hasher.update(hash_extents(&File::open(entry.path())?)?.as_bytes());
        }
    }
    Ok(hasher.finalize())
}

/// Each piece that an interrupted transfer offers to readers must have the right bytes.
fn check_partial(store: &Store, id: BlobId, stat: &BlobStat) -> anyhow::Result<()> {
    // The store offers nothing before the size is proven.
    let Ok(blob) = store.open_blob(&id, true) else { return Ok(()) };
    let outboard = store.outboard(&id)?;
    for index in stat.have.iter() {
        let range = Pieces::new(stat.size_bytes).range(index);
        let bytes = read(&blob.file, range.start, range.end - range.start)?;
        let expected =
            outboard.as_ref().map_or(Expected::Blob(id), |outboard| Expected::Piece(outboard, index));
        let verified = Verified::check(&bytes[..], bytes.len(), expected);
        ensure!(verified.is_ok(), "piece {index} of the partial blob {id} has wrong bytes");
    }
    Ok(())
}

/// The names in the metadata database. Their signatures are verified.
fn names(store: &Store, data_dir: &Path) -> anyhow::Result<Vec<(String, ObjectId)>> {
    let entries = store.metadata().scan("refs", None, usize::MAX)?;
    let values: Vec<_> = entries.iter().map(|(_, value)| (&value[..], false)).collect();
    let mut names = Vec::new();
    for held in RefState::decode_all(&values, &Identity::load(data_dir)?.cluster) {
        let current =
            held.map_err(|reason| anyhow!("a name in the metadata database is unusable: {reason}"))?.current;
        names.extend(current.id().map(|id| (current.record.name.as_str().to_owned(), id)));
    }
    Ok(names)
}

/// Returns the refs of a repository, if it exists. Fails if an object is corrupt or missing.
fn git_refs(repository: &Path) -> anyhow::Result<State> {
    if !repository.exists() {
        return Ok(State::new());
    }
    let git = |arguments: &[&str]| {
        let output = try_git(repository, &[&["--git-dir=."], arguments].concat());
        let [printed, message] =
            [output.stdout, output.stderr].map(|text| String::from_utf8_lossy(&text).into_owned());
        let first = message.lines().chain(printed.lines()).next().unwrap_or_default();
        ensure!(output.status.success(), "git {} fails: {first}", arguments[0]);
        Ok(printed)
    };
    git(&["fsck", "--strict", "--no-dangling"])?;
    let refs = git(&["for-each-ref", "--format=%(refname) %(objectname)"])?;
    let refs = refs.lines().filter_map(|line| line.split_once(' '));
    Ok(refs.map(|(name, object)| (Subject::GitRef(name.to_owned()), object.to_owned())).collect())
}
