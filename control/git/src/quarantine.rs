//! Where packs of others wait until all is known to be good: a folder of objects that no reader of the repository looks into.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use tempfile::TempDir;

use crate::git::{Input, KEEP, io_error};
use crate::snapshot::PACK_FILES;
use crate::{Git, GitError, Oid};

/// Git's own prefix for such folders: its housekeeping removes one that a crash has left.
const PREFIX: &str = "tmp_objdir-velo-";

/// Packs that are not in the repository yet; dropped, they never will be.
#[derive(Debug)]
pub struct Quarantine {
    git: Git,
    dir: TempDir,
    objects: PathBuf,
}

/// Keeps new packs from being repacked before refs point into them.
#[derive(Debug)]
pub struct Kept(Vec<PathBuf>);

impl Drop for Kept {
    fn drop(&mut self) {
        self.0.iter().for_each(|path| _ = fs::remove_file(path));
    }
}

impl Quarantine {
    /// An empty one in this repository.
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

    /// Takes a thin pack, a part of a file: every object is checked, and what its deltas build on is added from the repository.
    ///
    /// # Errors
    /// [`GitError::Refused`] with what is wrong with it.
    pub fn take(&self, pack: &File, offset_bytes: u64, size_bytes: u64) -> Result<(), GitError> {
        // Not `--strict`: it refuses what old tools wrote, and the primary has taken it already.
        let command = ["index-pack", "--stdin", "--fix-thin"];
        self.git.run(&command, Input::Part(pack, offset_bytes, size_bytes)).map(drop)
    }

    /// Makes sure that everything that these need is in here or in the repository.
    ///
    /// # Errors
    /// [`GitError::Refused`] with what is missing.
    pub fn check(&self, tips: &[Oid]) -> Result<(), GitError> {
        if tips.is_empty() {
            return Ok(());
        }
        let tips: String = tips.iter().map(|oid| format!("{oid}\n")).collect();
        let command = ["rev-list", "--objects", "--stdin", "--not", "--all", "--quiet"];
        self.git.run(&command, Input::Bytes(tips.as_bytes())).map(drop)
    }

    /// Moves all packs into the repository. They are kept there at least until what this gives is dropped: point refs to them first.
    ///
    /// # Errors
    /// [`GitError::Io`].
    pub fn admit(self) -> Result<Kept, GitError> {
        let (from, to) = (self.dir.path().join("pack"), self.objects.join("pack"));
        let mut kept = Kept(Vec::new());
        let files = fs::read_dir(&from).map_err(io_error(&from))?;
        for pack in files
            .flatten()
            .map(|file| file.path())
            .filter(|path| path.extension().is_some_and(|kind| kind == "pack"))
        {
            let Some(stem) = pack.file_stem().map(Path::new) else { continue };
            let keep = to.join(stem).with_extension("keep");
            fs::write(&keep, KEEP).map_err(io_error(&keep))?;
            kept.0.push(keep);
            for kind in PACK_FILES {
                let (from, to) = (pack.with_extension(kind), to.join(stem).with_extension(kind));
                if from.exists() {
                    fs::rename(&from, &to).map_err(io_error(&to))?;
                }
            }
        }
        File::open(&to).and_then(|dir| dir.sync_all()).map_err(io_error(&to))?;
        Ok(kept)
    }
}
