//! A temporary object directory in which received packs are checked before readers of the repository can see
//! them.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::error::io_error;
use crate::git::{Input, KEEP_MARKER};
use crate::{Git, GitError, Oid, PACK_FILES};

/// Uses Git's prefix for such directories, so that `git gc` removes them after a crash.
const PREFIX: &str = "tmp_objdir-velo-";

/// Packs that are not in the repository yet. They are deleted on drop.
#[derive(Debug)]
pub struct Quarantine {
    git: Git,
    dir: TempDir,
    objects: PathBuf,
}

/// Keeps new packs from being repacked before refs point into them.
#[derive(Debug)]
pub struct KeepGuard(Vec<PathBuf>);

impl Drop for KeepGuard {
    fn drop(&mut self) {
        self.0.iter().for_each(|path| _ = fs::remove_file(path));
    }
}

impl Quarantine {
    /// Creates an empty quarantine in a repository.
    ///
    /// # Errors
    /// [`GitError::Io`].
    pub fn new(git: &Git) -> Result<Self, GitError> {
        let objects = git.dir().join("objects");
        let dir = tempfile::Builder::new().prefix(PREFIX).tempdir_in(&objects).map_err(io_error(&objects))?;
        let packs = dir.path().join("pack");
        fs::create_dir(&packs).map_err(io_error(&packs))?;
        let git = Git { quarantine: Some(dir.path().to_owned()), ..git.clone() };
        Ok(Self { git, dir, objects })
    }

    /// Indexes a thin pack from a range of a file. Checks every object, and adds the delta bases from the
    /// repository.
    ///
    /// # Errors
    /// [`GitError::Failed`] if the pack is invalid.
    pub fn index_pack(&self, pack: &File, offset_bytes: u64, size_bytes: u64) -> Result<(), GitError> {
        // Not `--strict`: it rejects objects from old tools that the primary has already accepted.
        let command = ["index-pack", "--stdin", "--fix-thin"];
        self.git.run(&command, Input::Range(pack, offset_bytes, size_bytes)).map(drop)
    }

    /// Checks that all objects reachable from `tips` are in the quarantine or the repository.
    ///
    /// # Errors
    /// [`GitError::Failed`] if an object is missing.
    pub fn check_connected(&self, tips: &[Oid]) -> Result<(), GitError> {
        if tips.is_empty() {
            return Ok(());
        }
        let tips: String = tips.iter().map(|oid| format!("{oid}\n")).collect();
        let command = ["rev-list", "--objects", "--stdin", "--not", "--all", "--quiet"];
        self.git.run(&command, Input::Bytes(tips.as_bytes())).map(drop)
    }

    /// Moves all packs into the repository. Update the refs before dropping the returned guard.
    ///
    /// # Errors
    /// [`GitError::Io`].
    pub fn migrate(self) -> Result<KeepGuard, GitError> {
        let from = self.dir.path().join("pack");
        let to = self.objects.join("pack");
        let mut guard = KeepGuard(Vec::new());
        let files = fs::read_dir(&from).map_err(io_error(&from))?;
        for pack in files
            .flatten()
            .map(|file| file.path())
            .filter(|path| path.extension().is_some_and(|kind| kind == "pack"))
        {
            let Some(stem) = pack.file_stem().map(Path::new) else { continue };
            let keep = to.join(stem).with_extension("keep");
            fs::write(&keep, KEEP_MARKER).map_err(io_error(&keep))?;
            guard.0.push(keep);
            for kind in PACK_FILES {
                let from = pack.with_extension(kind);
                let to = to.join(stem).with_extension(kind);
                if from.exists() {
                    fs::rename(&from, &to).map_err(io_error(&to))?;
                }
            }
        }
        File::open(&to).and_then(|dir| dir.sync_all()).map_err(io_error(&to))?;
        Ok(guard)
    }
}
