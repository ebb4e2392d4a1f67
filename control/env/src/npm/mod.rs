//! `node_modules`, which npm builds.
//!
//! The builder runs `npm ci` on a copy of the project's manifests. Each package with a hash becomes a tree.
//! The rest becomes the *skeleton*, whose key covers the whole lock file: `.bin`, links to workspaces, Git
//! and bundled dependencies, and packages that another package's script changed. The skeleton also has npm's
//! record of the installation, so other nodes learn the packages for their platform without running npm.

mod lock;
mod split;

use std::cell::OnceCell;
use std::collections::{BTreeMap, HashMap};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};
use serde_json::{Map, Value};
use tempfile::TempDir;

use crate::ecosystem::Ecosystem;
use crate::layout::{Layout, Written};
use crate::lockfile::Inputs;
use crate::options::Options;
use crate::package::Package;
use crate::resolver::{Resolver, Trees};
use crate::{parallel, tool};
use lock::{INSTALLED, Lock};

/// The lock file.
pub const SOURCE: &str = "package-lock.json";
const MODULES: &str = "node_modules";
/// The skeleton's label.
const SKELETON: &str = MODULES;
/// The project's scripts that `npm ci` runs, in order.
const INSTALL_SCRIPTS: [&str; 3] = ["preinstall", "install", "postinstall"];
const PREPARE_SCRIPTS: [&str; 4] = ["prepublish", "preprepare", "prepare", "postprepare"];

/// A `package.json` of the project.
struct Manifest {
    /// All fields but the scripts, which need the project's sources.
    fields: Value,
    scripts: Value,
}

/// A Node project.
pub struct Npm<'a> {
    project: &'a Path,
    options: &'a Options,
    lock_text: String,
    lock: Lock,
    /// By directory.
    manifests: BTreeMap<String, Manifest>,
    npmrc: String,
    scratch: TempDir,
    /// The directory of each label, once npm has run.
    built: OnceCell<HashMap<String, PathBuf>>,
}

impl<'a> Npm<'a> {
    pub fn new(project: &'a Path, lock_text: String, options: &'a Options, scratch: TempDir) -> Result<Self> {
        let lock = Lock::parse(&lock_text)?;
        let mut manifests = BTreeMap::new();
        for dir in lock.local_dirs().chain([""]) {
            let path = project.join(dir).join("package.json");
            // Lock files keep the entries of deleted workspaces.
            let Some(text) = tool::read_optional(&path)? else { continue };
            let mut fields: Map<_, _> = serde_json::from_str(text.trim_start_matches('\u{feff}'))
                .with_context(|| format!("{} is invalid", path.display()))?;
            let scripts = fields.remove("scripts").unwrap_or_default();
            manifests.insert(dir.to_owned(), Manifest { fields: fields.into(), scripts });
        }
        ensure!(manifests.contains_key(""), "{} has {SOURCE}, but no package.json", project.display());
        let npmrc = tool::read_optional(&project.join(".npmrc"))?.unwrap_or_default();
        Ok(Self { project, options, lock_text, lock, manifests, npmrc, scratch, built: OnceCell::new() })
    }

    /// Returns the inputs of keys that decide whether and how scripts run. Credentials start with `//` or `_`.
    fn script_settings(&self) -> String {
        let npmrc: Vec<_> = self.npmrc.lines().filter(|line| line.starts_with(char::is_alphabetic)).collect();
        format!(
            "{} {} {}",
            self.options.ignore_scripts,
            self.manifests[""].fields["allowScripts"],
            npmrc.join("\n")
        )
    }

    /// Lists the packages that complete a skeleton.
    fn packages(&self, skeleton: &Path, platform: &str) -> Result<Vec<Package>> {
        let package = |path: &String| {
            let locked = self.lock.packages.get(path).filter(|locked| locked.is_pinned())?;
            let (_, name) = path.rsplit_once("node_modules/")?;
            let scripts =
                locked.has_install_script.then(|| self.lock.closure(path) + &self.script_settings());
            let title = format!("npm {name} {}", locked.version);
            let package =
                Package::new(path, &title, &[platform, &locked.integrity, &scripts.unwrap_or_default()]);
            (!skeleton.join(path).join("package.json").exists()).then_some(package)
        };
        Ok(Lock::installed(skeleton)?.packages.keys().filter_map(package).collect())
    }

    fn build(&self, packages: &[&Package]) -> Result<Vec<PathBuf>> {
        let built = match self.built.get() {
            Some(built) => built,
            None => self.install_and_split().map(|built| self.built.get_or_init(|| built))?,
        };
        let dir =
            |label| built.get(label).cloned().with_context(|| format!("npm did not install {label} here"));
        packages.iter().map(|package| dir(&package.label)).collect()
    }

    fn copy_manifests(&self, stage: &Path) -> Result<()> {
        for (dir, manifest) in &self.manifests {
            fs::create_dir_all(stage.join(dir))?;
            fs::write(stage.join(dir).join("package.json"), manifest.fields.to_string())?;
        }
        for archive in self.lock.archives() {
            stage.join(archive).parent().map(fs::create_dir_all).transpose()?;
            fs::copy(self.project.join(archive), stage.join(archive))
                .with_context(|| format!("cannot read {archive}"))?;
        }
        fs::write(stage.join(SOURCE), &self.lock_text)?;
        Ok(fs::write(stage.join(".npmrc"), &self.npmrc)?)
    }

    /// Runs npm, and returns the paths of the packages that their keys determine.
    fn run_npm(&self, stage: &Path) -> Result<Vec<String>> {
        let clean_install = |flags: &[&str]| {
            // Explicit flags keep the user's configuration out of a result that others receive.
            let fixed =
                ["ci", "--include=optional", "--include=peer", "--bin-links", "--no-audit", "--no-fund"];
            tool::run(npm(stage).args(fixed).args(self.selection()).args(flags))
        };
        let installed = || {
            let paths = Lock::installed(stage)?.packages.into_keys();
            anyhow::Ok(Vec::from_iter(
                paths.filter(|path| self.lock.packages.get(path).is_some_and(|p| p.is_pinned())),
            ))
        };
        clean_install(&["--ignore-scripts"])?;
        let paths = installed()?;
        let has_script = |path: &String| self.lock.packages.get(path).is_some_and(|p| p.has_install_script);
        if self.options.ignore_scripts || !Lock::installed(stage)?.packages.keys().any(has_script) {
            return Ok(paths);
        }
        ensure!(allows_scripts(stage)?, "npm is configured with ignore-scripts: pass --ignore-scripts");
        let fingerprint = |path: &String| split::fingerprint(&stage.join(path)).ok();
        let before = parallel::map(&paths, |path| Ok((path.clone(), fingerprint(path))))?;
        let before: HashMap<_, _> = before.into_iter().collect();
        // Only `npm ci` tolerates an optional package whose script fails.
        tool::run(npm(stage).arg("rebuild")).or_else(|_| clean_install(&[]))?;
        let mut paths = installed()?;
        paths.retain(|path| has_script(path) || before.get(path) == Some(&fingerprint(path)));
        Ok(paths)
    }

    fn install_and_split(&self) -> Result<HashMap<String, PathBuf>> {
        let (stage, output) = (self.scratch.path().join("project"), self.scratch.path().join("output"));
        self.copy_manifests(&stage)?;
        let skeleton = output.join("skeleton");
        fs::create_dir_all(&skeleton)?;
        let mut built = HashMap::new();
        for (index, path) in self.run_npm(&stage)?.into_iter().enumerate() {
            let dest = output.join(index.to_string());
            split::move_package(&stage.join(&path), &dest)?;
            built.insert(path, dest);
        }
        // Nothing else is taken, because `.npmrc` may have credentials.
        for dir in self.manifests.keys().filter(|dir| stage.join(dir).join(MODULES).exists()) {
            fs::create_dir_all(skeleton.join(dir))?;
            fs::rename(stage.join(dir).join(MODULES), skeleton.join(dir).join(MODULES))?;
        }
        split::normalise_modes(&output)?;
        built.insert(SKELETON.into(), skeleton);
        Ok(built)
    }

    /// Links the programs of workspaces, and runs the project's own scripts.
    fn install_project(&self) -> Result<()> {
        let events = || INSTALL_SCRIPTS.into_iter().chain(PREPARE_SCRIPTS);
        let needs_rebuild = |Manifest { fields, scripts }: &Manifest| {
            fields.get("bin").is_some() || events().any(|event| scripts.get(event).is_some())
        };
        let links = self.lock.packages.iter().filter(|(_, package)| package.link);
        let links = links.filter(|(_, link)| self.manifests.get(&link.resolved).is_some_and(needs_rebuild));
        let workspaces: Vec<_> = links.map(|(path, _)| format!("./{path}")).collect();
        if !workspaces.is_empty() {
            tool::run(npm(self.project).arg("rebuild").args(self.selection()).args(workspaces))?;
        }
        let events: Vec<_> =
            events().filter(|event| self.manifests[""].scripts.get(event).is_some()).collect();
        if !events.is_empty() && !self.options.ignore_scripts && allows_scripts(self.project)? {
            // npm runs `preX` and `postX` together with `X`.
            let is_implied = |event: &str| {
                event
                    .strip_prefix("pre")
                    .or(event.strip_prefix("post"))
                    .is_some_and(|main| events.contains(&main))
            };
            for event in events.iter().filter(|event| !is_implied(event)) {
                tool::run(npm(self.project).args(["run", event]))?;
            }
        }
        Ok(())
    }

    /// Whether the project's scripts are likely to edit packages, as patch-package and Prisma do.
    fn may_edit_packages(&self) -> bool {
        let has = |events: &[&str]| {
            self.manifests
                .values()
                .any(|manifest| events.iter().any(|event| manifest.scripts.get(event).is_some()))
        };
        !self.options.ignore_scripts
            && (has(&INSTALL_SCRIPTS) || (has(&PREPARE_SCRIPTS) && self.project.join("patches").exists()))
    }
}

fn npm(dir: &Path) -> Command {
    let mut npm = Command::new("npm");
    npm.current_dir(dir).arg("--no-update-notifier");
    npm
}

fn allows_scripts(dir: &Path) -> Result<bool> {
    Ok(tool::text(npm(dir).args(["config", "get", "ignore-scripts"]))? != "true")
}

impl Ecosystem for Npm<'_> {
    fn interpreter(&self) -> Result<String> {
        // The ABI of addons is stable within a major version.
        let version = tool::text(Command::new("node").current_dir(self.project).arg("--version"))?;
        Ok(format!("node-{}", version.trim_start_matches('v').split('.').next().unwrap_or_default()))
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

    fn target(&self) -> PathBuf {
        self.project.join(MODULES)
    }

    fn resolve(&self, inputs: &Inputs, resolver: &Resolver<'_>) -> Result<Trees> {
        let Inputs { platform, source_blake3, selection, .. } = inputs;
        let manifests: String = self.manifests.values().map(|manifest| manifest.fields.to_string()).collect();
        let key = [platform, source_blake3, &selection.join(" "), &manifests, &self.script_settings()];
        let skeleton = Package::new(SKELETON, "npm skeleton", &key.map(String::as_str));
        let build = |packages: &[&Package]| self.build(packages);
        let mut trees = resolver.resolve(&[skeleton], &|skeleton| {
            let dirs = build(skeleton)?;
            // The packages come first. Otherwise the nodes that wait for the skeleton would build them too.
            resolver.publish(self.packages(&dirs[0], platform)?.iter().collect(), &build)?;
            Ok(dirs)
        })?;
        trees.extend(resolver.resolve(&self.packages(&trees[SKELETON].path(), platform)?, &build)?);
        Ok(trees)
    }

    fn install(&self, trees: &Trees, written: &mut Written) -> Result<()> {
        let (skeleton, root) = (&trees[SKELETON], Path::new(""));
        let copy = self.options.copy || self.may_edit_packages();
        if copy && !self.options.copy {
            written.copy_reason = Some("the project's own install scripts may edit them".into());
        }
        for dir in self.manifests.keys() {
            let modules = Path::new(dir).join(MODULES);
            if !skeleton.path().join(&modules).exists() && !self.project.join(&modules).exists() {
                continue;
            }
            let mut layout = Layout::default();
            layout.add(skeleton, &modules, root)?;
            for (path, tree) in trees.iter().filter(|(label, _)| *label != SKELETON) {
                if let Ok(relative) = Path::new(path).strip_prefix(&modules) {
                    layout.add(tree, root, relative)?;
                }
            }
            let record = skeleton.path().join(INSTALLED);
            if dir.is_empty() && record.exists() {
                layout.add_private(&record, Path::new(INSTALLED).strip_prefix(MODULES)?)?;
            }
            layout.install(&self.project.join(modules), copy, &|| Ok(Vec::new()), written)?;
        }
        self.install_project()
    }
}
