//! An installation of npm outside the project, from which the trees are made.

use std::collections::HashMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use super::lock::Lock;
use super::manifests::Manifests;
use super::settings::Settings;
use super::split;
use crate::ecosystem::Unshared;
use crate::options::Options;
use crate::{build_inputs, parallel, tool};

const MODULES: &str = "node_modules";
const NPMRC: &str = ".npmrc";
/// The folders of a home directory that only npm and node-gyp use.
const TOOL_CACHES: [&str; 3] = [".npm", ".node-gyp", ".cache/node-gyp"];

/// The treatment of the packages that the lock file does not determine.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Builds {
    LeftOut,
    Shared { runs_scripts: bool },
}

/// A temporary directory, and the project whose manifests it gets.
pub struct Stage<'a> {
    pub project: &'a Path,
    pub dir: &'a Path,
    pub lock: &'a Lock,
    pub manifests: &'a Manifests,
    pub settings: &'a Settings,
    pub options: &'a Options,
}

impl Stage<'_> {
    fn root(&self) -> PathBuf {
        self.dir.join("project")
    }

    fn home(&self) -> PathBuf {
        self.dir.join("home")
    }

    /// Returns a file that the scripts have left in their home directory, relative to it. It becomes part of no tree.
    pub fn find_home_file(&self) -> Option<PathBuf> {
        let home = self.home();
        let mut folders = vec![PathBuf::new()];
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(home.join(&folder)).into_iter().flatten().flatten() {
                let path = folder.join(entry.file_name());
                if !entry.file_type().is_ok_and(|kind| kind.is_dir()) {
                    return Some(path);
                }
                if !TOOL_CACHES.iter().any(|cache| path == Path::new(cache)) {
                    folders.push(path);
                }
            }
        }
        None
    }

    /// Unpacks the packages with the user's settings. `clean_install` starts in the project, where a version manager
    /// selects Node.
    pub fn install(&self, lock_text: &str, mut clean_install: Command, is_musl: bool) -> Result<()> {
        let root = self.root();
        self.manifests.write(&root)?;
        for file in self.lock.archives().chain(self.project.join(NPMRC).exists().then_some(NPMRC)) {
            root.join(file).parent().map(fs::create_dir_all).transpose()?;
            fs::copy(self.project.join(file), root.join(file))
                .with_context(|| format!("cannot read {file}"))?;
        }
        fs::write(root.join("package-lock.json"), lock_text)?;
        // The prefix would also move the global settings.
        clean_install
            .args(["--ignore-scripts", "--prefix"])
            .arg(&root)
            .arg("--globalconfig")
            .arg(&self.settings.files[1]);
        tool::run(&mut clean_install).map_err(Unshared::after)?;
        match self.lock.find_difference(&Lock::installed(&root)?, self.settings.optional_platform(is_musl)) {
            Some(path) => {
                Err(Unshared::because(format!("npm did not install {path} as the lock file describes it")))
            }
            None => Ok(()),
        }
    }

    /// Runs the install scripts without the user's settings, caches and home directory.
    fn run_scripts(&self) -> Result<()> {
        let root = self.root();
        let home = self.home();
        let _ = fs::remove_file(root.join(NPMRC));
        // Scripts that install hooks stop at this repository.
        [home.clone()]
            .into_iter()
            .chain(["objects", "refs", "hooks"].map(|name| root.join(".git").join(name)))
            .try_for_each(fs::create_dir_all)?;
        fs::write(root.join(".git/HEAD"), "ref: refs/heads/main\n")?;
        let node =
            tool::text(Command::new("node").current_dir(self.project).args(["-p", "process.execPath"]))?;
        let path = std::env::var_os("PATH").unwrap_or_default();
        let path = std::env::join_paths(
            Path::new(&node).parent().map(Path::to_owned).into_iter().chain(std::env::split_paths(&path)),
        )?;
        let mut npm = Command::new("npm");
        npm.current_dir(&root)
            .args(["rebuild", "--no-update-notifier", "--globalconfig"])
            .arg(home.join("npmrc"));
        build_inputs::restrict(
            npm.env("PATH", path).env("HOME", &home).envs(self.settings.building()),
            self.options,
            |_| false,
        );
        tool::run(&mut npm).map(drop).map_err(Unshared::after)
    }

    /// Moves each package that its key determines into a directory of its own. Returns these by path, and the skeleton under
    /// the empty path.
    pub fn split(&self, builds: Builds, is_build: &dyn Fn(&str) -> bool) -> Result<HashMap<String, PathBuf>> {
        let root = self.root();
        let output = self.dir.join("output");
        let mut paths = Vec::from_iter(Lock::installed(&root)?.packages.into_keys());
        if builds == Builds::LeftOut {
            paths
                .iter()
                .filter(|path| is_build(path))
                .for_each(|path| _ = fs::remove_dir_all(root.join(path)));
        }
        paths.retain(|path| {
            root.join(path).exists()
                && self.lock.packages.get(path).is_some_and(|package| package.is_pinned())
        });
        if builds == (Builds::Shared { runs_scripts: true }) {
            let fingerprints = || parallel::map(&paths, |path| Ok(split::fingerprint(&root.join(path)).ok()));
            let before = fingerprints()?;
            self.run_scripts()?;
            let mut is_unchanged =
                before.into_iter().zip(fingerprints()?).map(|(before, after)| before == after);
            paths.retain(|path| is_unchanged.next() == Some(true) || is_build(path));
        }
        let skeleton = output.join("skeleton");
        fs::create_dir_all(&skeleton)?;
        let mut built = HashMap::new();
        for (index, path) in paths.into_iter().enumerate() {
            let dest = output.join(index.to_string());
            split::move_package(&root.join(&path), &dest)?;
            built.insert(path, dest);
        }
        // Nothing else is taken, because `.npmrc` may have credentials.
        for dir in self.manifests.dirs().filter(|dir| root.join(dir).join(MODULES).exists()) {
            fs::create_dir_all(skeleton.join(dir))?;
            fs::rename(root.join(dir).join(MODULES), skeleton.join(dir).join(MODULES))?;
        }
        split::normalise_modes(&output)?;
        built.insert(String::new(), skeleton);
        Ok(built)
    }
}
