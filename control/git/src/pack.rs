//! Exports the objects of a repository, as a thin pack or as all its pack files.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use crate::error::io_error;
use crate::git::Input;
use crate::refs::is_empty_tree;
use crate::{COMMIT_GRAPH, Git, GitError, Oid, PACK_FILES, is_object_file};

/// Maximum number of attempts to list the packs during a concurrent repack.
const MAX_ATTEMPTS: u32 = 5;

/// An open file of Git's object store. It may have been unlinked since.
#[derive(Debug)]
pub struct ObjectFile {
    /// Its path below `objects/`.
    pub path: String,
    /// Its content.
    pub file: File,
    /// Its size.
    pub size_bytes: u64,
}

pub(crate) fn revision_input(wanted: &[Oid], excluded: &[Oid]) -> Vec<u8> {
    let wanted = wanted.iter().map(|oid| format!("{oid}\n"));
    wanted.chain(excluded.iter().map(|oid| format!("^{oid}\n"))).collect::<String>().into_bytes()
}

/// The packs and loose objects of a repository.
#[derive(Debug)]
pub struct ObjectStore<'a> {
    git: &'a Git,
    dir: PathBuf,
}

impl<'a> ObjectStore<'a> {
    /// Creates a handle without accessing the repository.
    pub fn new(git: &'a Git) -> Self {
        Self { git, dir: git.dir().join("objects") }
    }

    /// Writes a thin pack of the objects reachable from `wanted` but not from `excluded` to an empty file.
    /// Returns whether it has any objects.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn write_thin_pack(&self, wanted: &[Oid], excluded: &[Oid], to: &File) -> Result<bool, GitError> {
        const COMMAND: [&str; 6] =
            ["pack-objects", "--revs", "--thin", "--stdout", "--delta-base-offset", "-q"];
        let first_attempt =
            self.git.run_into(&COMMAND, Input::Bytes(&revision_input(wanted, excluded)), Some(to));
        if let Err(error) = first_attempt {
            // After a forced push, an excluded object may have been pruned here.
            let excluded = self.filter_existing(excluded)?;
            let to_error = |source| GitError::Io { path: self.git.dir().to_owned(), source };
            to.set_len(0).and_then(|()| std::io::Seek::rewind(&mut &*to)).map_err(to_error)?;
            if self
                .git
                .run_into(&COMMAND, Input::Bytes(&revision_input(wanted, &excluded)), Some(to))
                .is_err()
            {
                return Err(error);
            }
        }
        // The pack header ends with the number of objects.
        let mut count = [0; 4];
        to.read_exact_at(&mut count, 8).map_err(io_error(self.git.dir()))?;
        Ok(count != [0; 4])
    }

    /// Returns those of the objects that exist.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn filter_existing(&self, oids: &[Oid]) -> Result<Vec<Oid>, GitError> {
        let input: String = oids.iter().map(|oid| format!("{oid}\n")).collect();
        let output =
            self.git.run(&["cat-file", "--batch-check=%(objectname)"], Input::Bytes(input.as_bytes()))?;
        Ok(String::from_utf8_lossy(&output).lines().filter_map(|line| line.parse().ok()).collect())
    }

    /// Returns whether all objects exist that `tips` reach. It trusts no ref, and so walks the whole history.
    pub fn has_history(&self, tips: &[Oid]) -> bool {
        let command = ["-c", "core.commitGraph=false", "rev-list", "--objects", "--stdin", "--quiet"];
        tips.is_empty() || self.git.run(&command, Input::Bytes(&revision_input(tips, &[]))).is_ok()
    }

    /// Writes the commit graph and the reachability bitmap, with which Git builds packs without walking the history.
    /// Does nothing if no pack is newer than the bitmap.
    ///
    /// # Errors
    /// [`GitError`], also with a Git before 2.34.
    pub fn write_bitmap(&self) -> Result<(), GitError> {
        let dir = self.dir.join("pack");
        let files: Vec<_> = fs::read_dir(&dir).map_err(io_error(&dir))?.flatten().collect();
        let newest = |start: &str, end: &str| {
            let has_name = |name: &str| name.starts_with(start) && name.ends_with(end);
            let files = files.iter().filter(|file| has_name(&file.file_name().to_string_lossy()));
            files.filter_map(|file| file.metadata().ok()?.modified().ok()).max()
        };
        if newest("pack-", ".pack") > newest("multi-pack-index-", ".bitmap") {
            self.git.run(&["commit-graph", "write", "--reachable", "--no-progress"], Input::Nothing)?;
            self.git.run(&["multi-pack-index", "write", "--bitmap", "--no-progress"], Input::Nothing)?;
        }
        Ok(())
    }

    /// Returns the ids of all loose objects, one on each line.
    fn loose_objects(&self) -> Result<Vec<u8>, GitError> {
        let objects = &self.dir;
        let names = |dir: &Path| -> Result<Vec<String>, GitError> {
            let entries = fs::read_dir(dir).map_err(io_error(dir))?.flatten();
            let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
            Ok(names.filter(|name| name.bytes().all(|byte| byte.is_ascii_hexdigit())).collect())
        };
        let mut oids = Vec::new();
        for prefix in names(objects)?.into_iter().filter(|name| name.len() == 2) {
            let suffix = match names(&objects.join(&prefix)) {
                // Git removes a folder that is empty.
                Err(GitError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => Vec::new(),
                suffix => suffix?,
            };
            let suffix = suffix.iter().filter(|suffix| matches!(suffix.len(), 38 | 62));
            suffix.for_each(|suffix| oids.extend(format!("{prefix}{suffix}\n").into_bytes()));
        }
        Ok(oids)
    }

    /// Opens files that contain all objects reachable from `tips`: the existing packs with their auxiliary
    /// files, and a new pack of the loose objects.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn export_object_files(&self, tips: &[Oid]) -> Result<Vec<ObjectFile>, GitError> {
        if tips.iter().any(is_empty_tree) {
            // Git knows the empty tree implicitly, but older nodes need it stored.
            self.git.run(&["hash-object", "-w", "-t", "tree", "--stdin"], Input::Nothing)?;
        }
        let objects = &self.dir;
        let has_alternates = objects.join("info/alternates").exists();
        let scratch = tempfile::tempdir().map_err(io_error(&std::env::temp_dir()))?;
        let base = scratch.path().join("pack");
        let base = base
            .to_str()
            .ok_or_else(|| self.git.unusable("the path of the temporary directory is not UTF-8"))?;
        // Git writes a pack in its object directory and renames it, which works only within one file system.
        // The repository may be on another one, or read-only.
        let scratch_objects = scratch.path().join("objects");
        fs::create_dir(&scratch_objects).map_err(io_error(&scratch_objects))?;
        let scratch_git = Git { quarantine: Some(scratch_objects), ..self.git.clone() };
        // Not `--unpacked`: it skips loose trees of a packed commit, which `git maintenance` can leave.
        let pack_loose = ["pack-objects", "--incremental", "--non-empty", "--delta-base-offset", "-q", base];
        let pack_reachable = ["pack-objects", "--revs", "--non-empty", "--delta-base-offset", "-q", base];
        let packed = if has_alternates {
            None
        } else {
            scratch_git.run(&pack_loose, Input::Bytes(&self.loose_objects()?)).ok()
        };
        // Slower, but unaffected by unreachable objects that are damaged or were just pruned.
        if packed.is_none() {
            scratch_git.run(&pack_reachable, Input::Bytes(&revision_input(tips, &[])))?;
        }
        let (mut files, _) = open_packs(scratch.path())?;
        if has_alternates {
            return Ok(files);
        }
        // List the packs after the loose objects, so that an object that is packed meanwhile is not missed.
        let dir = objects.join("pack");
        let mut opened_paths: BTreeSet<String> = files.iter().map(|file| file.path.clone()).collect();
        let mut previously_missing = BTreeSet::new();
        let mut is_stable = false;
        for _ in 0..MAX_ATTEMPTS {
            let (packs, missing) = open_packs(&dir)?;
            files.extend(packs.into_iter().filter(|file| opened_paths.insert(file.path.clone())));
            // A newly missing pack indicates a repack. An index whose pack stays missing is ignored, as Git
            // does.
            is_stable = missing.is_subset(&previously_missing);
            if is_stable {
                break;
            }
            previously_missing = missing;
        }
        if !is_stable {
            return Err(self
                .git
                .unusable("its packs keep changing: Velo reads it when repacking has finished"));
        }
        let graph = objects.join(COMMIT_GRAPH);
        if let Ok(file) = File::open(&graph) {
            let size_bytes = file.metadata().map_err(io_error(&graph))?.len();
            files.push(ObjectFile { path: COMMIT_GRAPH.to_owned(), file, size_bytes });
        }
        Ok(files)
    }
}

/// Opens all packs in a directory that have an index, whatever their names. Also returns the indexes without
/// a pack.
fn open_packs(dir: &Path) -> Result<(Vec<ObjectFile>, BTreeSet<PathBuf>), GitError> {
    let mut packs = BTreeMap::new();
    let mut orphan_indexes = BTreeSet::new();
    let entries = fs::read_dir(dir).map_err(io_error(dir))?;
    let indexes = entries.flatten().map(|entry| entry.path());
    for index in indexes.filter(|path| path.extension().is_some_and(|kind| kind == "idx")) {
        let pack = match File::open(index.with_extension("pack")) {
            Ok(pack) => pack,
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                orphan_indexes.insert(index);
                continue;
            }
            Err(error) => return Err(io_error(&index)(error)),
        };
        let stem = snapshot_name(&index, &pack).map_err(io_error(&index))?;
        let mut files = Vec::with_capacity(PACK_FILES.len());
        // Cruft packs are included as ordinary packs, because a ref may point into them again.
        for kind in PACK_FILES {
            let path = index.with_extension(kind);
            match File::open(&path) {
                Ok(file) => {
                    let size_bytes = file.metadata().map_err(io_error(&path))?.len();
                    files.push(ObjectFile { path: format!("{stem}.{kind}"), file, size_bytes });
                }
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(io_error(&path)(error)),
            }
        }
        let complete = ["pack", "idx"].iter().all(|kind| files.iter().any(|file| file.path.ends_with(kind)));
        if complete {
            // The same pack may exist under two names.
            packs.insert(stem, files);
        } else {
            orphan_indexes.insert(index);
        }
    }
    Ok((packs.into_values().flatten().collect(), orphan_indexes))
}

/// Returns the name of a pack in a snapshot, `pack/pack-HASH`. `git maintenance` and other tools use other
/// prefixes.
fn snapshot_name(index: &Path, pack: &File) -> io::Result<String> {
    let name = index.file_stem().and_then(|stem| stem.to_str()).map(|stem| format!("pack/{stem}"));
    if let Some(name) = name.filter(|name| is_object_file(&format!("{name}.pack"))) {
        return Ok(name);
    }
    // The index ends with two checksums, of the pack and of the index. Comparing the first with the pack's
    // trailer gives the hash length.
    let mut end = [0; 64];
    let file = File::open(index)?;
    let size_bytes = file.metadata()?.len();
    file.read_exact_at(&mut end, size_bytes.saturating_sub(64))?;
    let pack_bytes = pack.metadata()?.len();
    let mut hash = [0; 32];
    pack.read_exact_at(&mut hash, pack_bytes.saturating_sub(32))?;
    let hash = if end[..32] == hash { &hash[..] } else { &hash[12..] };
    Ok(format!("pack/pack-{}", hex::encode(hash)))
}
