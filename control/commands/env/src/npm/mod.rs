//! `node_modules`.
//!
//! The builder runs `npm ci --ignore-scripts` on a copy of the project's manifests (`stage.rs`). Each package with a hash
//! becomes a tree. The rest becomes the *skeleton*, whose key covers the whole lock file and npm's settings: `.bin`, links to
//! workspaces, and bundled dependencies. The skeleton also has npm's record of the installation, so other nodes learn the
//! packages for their platform without running npm.
//!
//! Packages with install scripts are left out. `npm install` then adds them in the project, and runs all scripts as `npm ci`
//! would. With shared builds, their scripts run in the copy instead, and the skeleton has what they changed elsewhere.

mod lock;
mod manifests;
mod settings;
mod split;
mod stage;

use std::cell::OnceCell;
use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tempfile::TempDir;

use crate::cluster::Cluster;
use crate::ecosystem::{Ecosystem, Unshared};
use crate::layout::{Existing, Layout, Written};
use crate::lockfile::Inputs;
use crate::options::Options;
use crate::package::{Kind, Package};
use crate::place::Place;
use crate::pool::Pool;
use crate::resolver::{Resolver, Trees};
use crate::{build_inputs, tool};
use lock::{INSTALLED, Lock};
use manifests::Manifests;
use settings::Settings;
use stage::{Builds, Stage};

const PACKAGE_LOCK: &str = "package-lock.json";
/// The lock files, by precedence.
pub const SOURCES: [&str; 2] = ["npm-shrinkwrap.json", PACKAGE_LOCK];
pub const MODULES: &str = "node_modules";
/// The labels of a skeleton that needs no further builds, and of one that lacks them.
const COMPLETE: &str = MODULES;
const WITHOUT_BUILDS: &str = "node_modules without builds";

pub fn find_source(place: &Place) -> Option<&'static str> {
    SOURCES.into_iter().find(|name| place.root.join(name).is_file())
}

/// Returns a command of npm with the user's choices.
fn npm(dir: &Path, verb: &str, options: &Options) -> Command {
    let mut npm = Command::new("npm");
    npm.current_dir(dir).args([verb, "--no-update-notifier", "--no-audit", "--no-fund"]);
    npm.args(options.no_dev.then_some("--omit=dev"))
        .args(options.ignore_scripts.then_some("--ignore-scripts"));
    npm
}

/// Lets npm make the environment alone, and returns its messages.
pub fn hand_over(place: &Place, options: &Options) -> Result<String> {
    Ok(tool::messages(&tool::run(&mut npm(&place.start, "ci", options))?))
}

/// A Node project.
pub struct Npm<'a> {
    project: &'a Path,
    /// The user's directory, which scripts get as `INIT_CWD`.
    start: &'a Path,
    options: &'a Options,
    cluster: &'a dyn Cluster,
    lock_text: String,
    lock: Lock,
    manifests: Manifests,
    node_version: String,
    settings: Settings,
    scratch: TempDir,
    /// The directory of each package, and that of the skeleton under the empty path, once npm has run.
    built: OnceCell<HashMap<String, PathBuf>>,
}

impl<'a> Npm<'a> {
    pub fn new(
        place: &'a Place,
        file: &str,
        lock_text: String,
        options: &'a Options,
        pool: &Pool,
        cluster: &'a dyn Cluster,
    ) -> Result<Self> {
        let project = &place.root;
        let parse = || {
            ensure!(file == PACKAGE_LOCK, "the project has {file}");
            ensure!(
                place.member(manifests::FILE).is_none(),
                "the command was started in a package below the project"
            );
            let lock = Lock::parse(&lock_text)?;
            if let Some(path) = lock.archives().find(|path| !project.join(path).is_file()) {
                anyhow::bail!("the dependency `file:{path}` is no archive");
            }
            Ok((Manifests::read(project, &lock)?, lock))
        };
        let (manifests, lock) = parse().map_err(|error| Unshared::because(error.to_string()))?;
        let node_version = tool::text(Command::new("node").current_dir(project).arg("--version"))?;
        let settings = Settings::read(project, &node_version, pool).map_err(Unshared::after)?;
        let scratch = pool.scratch()?;
        let built = OnceCell::new();
        Ok(Self {
            project,
            start: &place.start,
            options,
            cluster,
            lock_text,
            lock,
            manifests,
            node_version,
            settings,
            scratch,
            built,
        })
    }

    fn runs_scripts(&self) -> bool {
        !self.options.ignore_scripts && !self.settings.ignores_scripts()
    }

    fn is_build(&self, path: &str) -> bool {
        !lock::is_local(path)
            && self.lock.packages.get(path).is_some_and(|package| package.is_build(self.runs_scripts()))
    }

    /// Whether a package is a build, or nested in one.
    fn is_in_build(&self, path: &str) -> bool {
        Path::new(path).ancestors().any(|path| path.to_str().is_some_and(|path| self.is_build(path)))
    }

    /// Lists the packages that complete a skeleton.
    fn packages(&self, (skeleton, dir): (&Package, &Path), platform: &str) -> Result<Vec<Package>> {
        let package = |path: &String| {
            let locked = self.lock.packages.get(path).filter(|locked| locked.is_pinned())?;
            let title = format!("npm {} {}", path.rsplit_once("node_modules/")?.1, locked.version);
            match (skeleton.label.as_str(), self.is_build(path)) {
                (WITHOUT_BUILDS, _) if self.is_in_build(path) => None,
                _ if dir.join(path).join(manifests::FILE).exists() => None,
                // A script can read all packages and manifests.
                (_, true) => Some(Package::new(Kind::Build, path, &title, &[&skeleton.key.to_hex(), path])),
                (_, false) => Some(Package::new(Kind::Archive, path, &title, &[platform, &locked.integrity])),
            }
        };
        Ok(Lock::installed(dir)?.packages.keys().filter_map(package).collect())
    }

    fn build(&self, packages: &[&Package], builds: Builds, is_musl: bool) -> Result<Vec<PathBuf>> {
        let built = match self.built.get() {
            Some(built) => built,
            None => {
                let stage = Stage {
                    project: self.project,
                    dir: self.scratch.path(),
                    lock: &self.lock,
                    manifests: &self.manifests,
                    settings: &self.settings,
                    options: self.options,
                };
                stage.install(&self.lock_text, npm(self.project, "ci", self.options), is_musl)?;
                let built = stage.split(builds, &|path| self.is_build(path))?;
                if let Some(path) = stage.find_home_file() {
                    self.cluster.note(&format!(
                        "warning: an install script has written ~/{}, which no host gets: sync without --share-builds if the project needs it",
                        path.display()
                    ));
                }
                self.built.get_or_init(|| built)
            }
        };
        let dir = |package: &&Package| {
            let path = if [COMPLETE, WITHOUT_BUILDS].contains(&package.label.as_str()) {
                ""
            } else {
                &package.label
            };
            built.get(path).cloned().with_context(|| format!("npm did not install {path} here"))
        };
        packages.iter().map(dir).collect()
    }
}

impl Ecosystem for Npm<'_> {
    fn interpreter(&self) -> String {
        // The ABI of addons is stable within a major version.
        format!("node-{}", self.node_version.trim_start_matches('v').split('.').next().unwrap_or_default())
    }

    fn selection(&self) -> Vec<String> {
        let no_dev =
            self.options.no_dev || std::env::var_os("NODE_ENV").is_some_and(|mode| mode == "production");
        let dev = if no_dev { "--omit=dev" } else { "--include=dev" };
        [dev]
            .into_iter()
            .chain(self.options.ignore_scripts.then_some("--ignore-scripts"))
            .map(Into::into)
            .collect()
    }

    fn resolve(&self, inputs: &Inputs, resolver: &Resolver<'_>) -> Result<Trees> {
        let Inputs { platform, source_blake3, selection, .. } = inputs;
        if let Some(setting) = self.settings.unsupported.as_ref().filter(|_| resolver.locked().is_none()) {
            return Err(Unshared::because(format!("Velo does not support its setting `{setting}`")));
        }
        if !self.manifests.has_all_workspaces(self.project) {
            tool::run(npm(self.project, "ci", self.options).args(["--dry-run", "--ignore-scripts"]))?;
        }
        let shares =
            resolver.locked().map_or(self.options.share_builds, |locked| locked.contains_key(COMPLETE));
        let (builds, kind, label) = match (self.lock.packages.keys().any(|path| self.is_build(path)), shares)
        {
            (true, true) => (Builds::Shared { runs_scripts: self.runs_scripts() }, Kind::Build, COMPLETE),
            (false, _) if resolver.locked().is_none() || shares => (Builds::LeftOut, Kind::Archive, COMPLETE),
            _ => (Builds::LeftOut, Kind::Archive, WITHOUT_BUILDS),
        };
        let mut others = format!("{label} {} {}", self.node_version, self.settings.selecting());
        if kind == Kind::Build {
            others += &format!("{:?} {}", self.settings.building(), build_inputs::describe(self.options));
        }
        let key = [platform, source_blake3, &selection.join(" "), &self.manifests.describe(), &others];
        let skeleton = Package::new(kind, label, "npm skeleton", &key.map(String::as_str));
        let build = |packages: &[&Package]| self.build(packages, builds, platform.contains("-musl"));
        let mut trees = resolver.resolve(std::slice::from_ref(&skeleton), &|only| {
            let dirs = build(only)?;
            // The packages come first. Otherwise the nodes that wait for the skeleton would build them too.
            resolver.publish(self.packages((&skeleton, &dirs[0]), platform)?.iter().collect(), &build)?;
            Ok(dirs)
        })?;
        trees.extend(resolver.resolve(&self.packages((&skeleton, &trees[label].path()), platform)?, &build)?);
        Ok(trees)
    }

    fn install(&self, trees: &Trees, written: &mut Written) -> Result<()> {
        let skeleton = trees.get(WITHOUT_BUILDS).unwrap_or_else(|| &trees[COMPLETE]);
        let root = Path::new("");
        let mut record = tool::read_optional(&skeleton.path().join(INSTALLED))?;
        // npm builds an addon even if the lock file does not mention a script.
        let is_addon = |path: &str| {
            !self.is_build(path)
                && trees.get(path).is_some_and(|tree| tree.path().join("binding.gyp").exists())
        };
        let is_private = |path: &str| {
            trees.contains_key(WITHOUT_BUILDS) && self.is_build(path) || self.runs_scripts() && is_addon(path)
        };
        let private = Vec::from_iter(
            Lock::installed(&skeleton.path())?.packages.into_keys().filter(|path| is_private(path)),
        );
        let is_left_out = |path: &str| private.iter().any(|private| Path::new(path).starts_with(private));
        if let Some(text) = record.as_mut().filter(|_| !private.is_empty()) {
            let mut fields: Value = serde_json::from_str(text)?;
            fields["packages"]
                .as_object_mut()
                .into_iter()
                .for_each(|packages| packages.retain(|path, _| !is_left_out(path)));
            *text = fields.to_string();
        }
        let has_scripts = self.runs_scripts() && (self.manifests.has_scripts() || !private.is_empty());
        for modules in self.manifests.dirs().map(|dir| Path::new(dir).join(MODULES)) {
            if !skeleton.path().join(&modules).exists() && !self.project.join(&modules).exists() {
                continue;
            }
            let mut layout = Layout::default();
            if let (Some(record), Ok(path)) = (&record, Path::new(INSTALLED).strip_prefix(&modules)) {
                layout.add_generated(path, record.clone().into_bytes(), 0o644);
            }
            layout.add(skeleton, &modules, root);
            for (path, tree) in trees.iter().filter(|(path, _)| *path != COMPLETE && !is_left_out(path)) {
                if let Ok(relative) = Path::new(path).strip_prefix(&modules) {
                    layout.add(tree, root, relative);
                }
            }
            layout.install(
                &self.project.join(modules),
                Existing::Remove,
                self.options.copy || has_scripts,
                written,
            )?;
        }
        if has_scripts && !self.options.copy && written.copied_files > 0 {
            written.copy_reason = Some("install scripts may edit them".into());
        }
        if has_scripts || !private.is_empty() || self.manifests.has_programs() {
            written.messages =
                tool::messages(&tool::run(npm(self.start, "install", self.options).arg("--no-save"))?);
        }
        Ok(())
    }
}
