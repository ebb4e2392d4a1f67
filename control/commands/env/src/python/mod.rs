//! Python environments.
//!
//! uv creates the venv and selects the packages. Velo links the trees of their wheels into it, and uv then installs whatever
//! has no tree: the project, paths, URLs, Git dependencies and builds from source. A tree has the files of one package
//! relative to the root of a relocatable venv, with bytecode.

mod installed;
pub mod requirements;
mod uv;
mod uv_files;

use std::collections::{BTreeMap, HashSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};
use tempfile::TempDir;
use velo_order::CollectMap as _;

use crate::ecosystem::{Ecosystem, Unshared};
use crate::layout::{Existing, Layout, Written};
use crate::lockfile::Inputs;
use crate::options::Options;
use crate::package::{Kind, Package};
use crate::place::Place;
use crate::resolver::{Resolver, Trees, empty_tree};
use crate::{build_inputs, parallel, tool};
pub use installed::site_entries;
use requirements::{Pinned, Requirements};
pub use uv::venv_of;
use uv::{PYLOCK, REQUIREMENTS, UV_LOCK, Uv};
use uv_files::Settings;

/// The lock files, by precedence.
pub const SOURCES: [&str; 3] = [UV_LOCK, REQUIREMENTS, PYLOCK];
const MANIFEST: &str = "pyproject.toml";
const DESCRIBE_INTERPRETER: &str =
    "import sys; print(sys.implementation.name, sys.version.split()[0] + sys.abiflags, sep='-')";

/// Returns the project's lock file. A `requirements.txt` without hashes may be the input of a `pylock.toml`.
pub fn find_source(place: &Place) -> Option<&'static str> {
    let exists = |name: &str| place.root.join(name).is_file();
    let is_pinned = || {
        fs::read_to_string(place.root.join(REQUIREMENTS)).is_ok_and(|text| Requirements::parse(&text).is_ok())
    };
    match SOURCES.into_iter().find(|name| exists(name))? {
        UV_LOCK => Some(UV_LOCK),
        _ if place.member(MANIFEST).is_some() => None,
        REQUIREMENTS if exists(PYLOCK) && !is_pinned() => Some(PYLOCK),
        file => Some(file),
    }
}

fn uv_for<'a>(place: &'a Place, file: &str, options: &'a Options) -> Uv<'a> {
    Uv { place, file: SOURCES.into_iter().find(|source| *source == file).unwrap_or(UV_LOCK), options }
}

/// Lets uv make the environment alone, and returns its messages.
pub fn hand_over(place: &Place, file: &str, options: &Options) -> Result<String> {
    let uv = uv_for(place, file, options);
    let venv = venv_of(&place.root);
    uv.prepare(&venv)?;
    let is_complete =
        || fs::read_to_string(place.root.join(file)).is_ok_and(|text| Requirements::parse(&text).is_ok());
    let mut command = uv.sync(&venv);
    if file == REQUIREMENTS && !is_complete() {
        // `uv pip sync` would leave out the dependencies that the file does not list.
        command = uv.pip(&venv);
        command.args(["install", "--exact", "-r", file]);
    }
    command.args(options.rebuild.then_some(["--reinstall", "--no-cache"]).into_iter().flatten());
    command.envs(std::env::vars_os().filter(|(name, _)| name == "UV_COMPILE_BYTECODE"));
    Ok(tool::messages(&tool::run(&mut command)?))
}

/// The parts of a lock file.
struct Lock {
    pinned: Vec<Pinned>,
    /// For `uv.lock`, the names of all packages. Otherwise the text that precedes the packages.
    rest: Vec<String>,
    settings: Settings,
}

impl Lock {
    fn parse(project: &Path, file: &str, text: &str) -> Result<Self> {
        let (pinned, rest) = match file {
            UV_LOCK => uv_files::parse_lock(text)?,
            PYLOCK => uv_files::parse_pylock(text).map(|(pinned, head)| (pinned, vec![head]))?,
            _ => Requirements::parse(text).map(|Requirements { pinned, options }| (pinned, options))?,
        };
        let settings = Settings::read(project, if file == REQUIREMENTS { &rest } else { &[] })?;
        Ok(Self { pinned, rest, settings })
    }
}

/// The pinned packages that apply to this platform and selection.
#[derive(Default)]
struct Selected {
    /// Indices into the pinned packages, by label.
    packages: BTreeMap<String, usize>,
    /// Whether uv is known to install nothing else.
    is_complete: bool,
}

/// A Python project.
pub struct Python<'a> {
    uv: Uv<'a>,
    lock: Lock,
    /// The project's venv, or a temporary one if the project must not change.
    venv: PathBuf,
    is_new: bool,
    scratch: TempDir,
    interpreter: String,
    selected: Selected,
}

impl<'a> Python<'a> {
    pub fn new(
        place: &'a Place,
        (file, text): (&str, &str),
        options: &'a Options,
        scratch: TempDir,
        is_sync: bool,
    ) -> Result<Self> {
        let uv = uv_for(place, file, options);
        let own = venv_of(&place.root);
        let venv = if is_sync { own.clone() } else { scratch.path().join("venv") };
        let is_new = !own.join("pyvenv.cfg").exists();
        let (lock, prepared) = parallel::join(
            || Lock::parse(&place.root, file, text),
            || {
                // A sync would keep the interpreter of the project's venv.
                if !is_sync && !is_new {
                    uv.create_scratch_venv(&venv, Some(&own.join("bin/python"))).ok();
                }
                uv.prepare(&venv)
            },
        );
        prepared?;
        let lock = lock.map_err(|error| Unshared::because(error.to_string()))?;
        let (interpreter, selected) = Default::default();
        let python = Self { uv, lock, venv, is_new, scratch, interpreter, selected };
        let (interpreter, selected) =
            parallel::join(|| tool::text(&mut python.python(DESCRIBE_INTERPRETER)), || python.evaluate());
        Ok(Self { interpreter: interpreter?, selected: selected.map_err(Unshared::after)?, ..python })
    }

    fn scratch_venv(&self) -> Result<PathBuf> {
        let venv = TempDir::new_in(&self.scratch)?.keep().join("venv");
        self.uv.create_scratch_venv(&venv, Some(&self.venv.join("bin/python"))).map(|()| venv)
    }

    /// Returns the command that installs some packages into a scratch venv. A name can have several lines with different markers.
    fn install_only(&self, venv: &Path, packages: &[&Pinned]) -> Result<Command> {
        let names: HashSet<_> = packages.iter().map(|package| &package.name).collect();
        if self.uv.file == UV_LOCK {
            let mut uv = self.uv.sync(venv);
            let others = self.lock.rest.iter().filter(|name| !names.contains(name));
            uv.env("UV_PYTHON", venv.join("bin/python"))
                .args(others.map(|name| format!("--no-install-package={name}")));
            return Ok(uv);
        }
        let lines = self
            .lock
            .pinned
            .iter()
            .filter(|package| names.contains(&package.name))
            .map(|package| &package.line);
        let file = venv.with_file_name(self.uv.file);
        fs::write(&file, Vec::from_iter(self.lock.rest.iter().chain(lines).map(String::as_str)).join("\n"))?;
        let mut uv = self.uv.pip(venv);
        uv.args(["sync", "--require-hashes"]).args(self.uv.selection()).arg(file);
        Ok(uv)
    }

    /// Returns the packages for this platform and selection. uv evaluates markers and groups in a dry run.
    /// A package that is missed here is still installed, by the last run of uv.
    fn evaluate(&self) -> Result<Selected> {
        match self.uv.file {
            UV_LOCK => {
                // uv starts Python to inspect each new venv, but has cached the base interpreter.
                let mut uv = self.uv.sync(&self.scratch.path().join("absent"));
                self.dry_run(uv.env("UV_PYTHON", self.venv.join("bin/python").canonicalize()?))
            }
            PYLOCK => self.dry_run(&mut self.uv.sync(&self.scratch_venv()?)),
            _ => {
                // This dry run needs the index, so it gets only the lines with markers.
                let has_marker = |package: &Pinned| package.line.contains(';');
                let conditional =
                    Vec::from_iter(self.lock.pinned.iter().filter(|package| has_marker(package)));
                let mut packages = self.indices(|package| !has_marker(package));
                if !conditional.is_empty() {
                    packages.extend(
                        self.dry_run(&mut self.install_only(&self.scratch_venv()?, &conditional)?)?.packages,
                    );
                }
                Ok(Selected { packages, is_complete: false })
            }
        }
    }

    /// Returns the pinned packages that a command would install.
    fn dry_run(&self, uv: &mut Command) -> Result<Selected> {
        let output = tool::run(uv.arg("--dry-run"))?;
        let report = String::from_utf8_lossy(&output.stderr);
        let added: HashSet<_> = report.lines().filter_map(|line| line.strip_prefix(" + ")).collect();
        let packages = self.indices(|package| added.contains(&*package.label()));
        let is_complete = report.contains(&format!("Would install {} package", packages.len()));
        Ok(Selected { packages, is_complete })
    }

    fn indices(&self, is_wanted: impl Fn(&Pinned) -> bool) -> BTreeMap<String, usize> {
        let wanted = self.lock.pinned.iter().enumerate().filter(|(_, package)| is_wanted(package));
        wanted.map(|(index, package)| (package.label(), index)).collect_map()
    }

    fn pinned(&self, label: &str) -> &Pinned {
        &self.lock.pinned[self.selected.packages[label]]
    }

    /// Installs the wheels of packages into a new venv, and extracts each into a directory. That stays empty without a wheel.
    ///
    /// A file differs from its `RECORD` if another package overwrote it, if uv's cache was edited through a
    /// link, or if the wheel is sloppy. Such a package is installed again `in_isolation`: alone, and without cache.
    fn unpack_wheels(&self, packages: &[&Pinned], in_isolation: bool) -> Result<Vec<PathBuf>> {
        let venv = self.scratch_venv()?;
        let mut wanted = packages.to_vec();
        let flags =
            ["--no-build", "--link-mode=hardlink"].into_iter().chain(in_isolation.then_some("--no-cache"));
        while !wanted.is_empty()
            && let Err(error) = tool::run(self.install_only(&venv, &wanted)?.args(flags.clone()))
        {
            let count = wanted.len();
            wanted.retain(|package| !uv::lacks_wheel(&error, &package.name));
            ensure!(wanted.len() < count, error);
        }
        parallel::map(packages, |package| match wanted.contains(package) {
            true => self
                .extract(&venv, package, !in_isolation)?
                .map_or_else(|| Ok(self.unpack_wheels(&[package], true)?.remove(0)), Ok),
            false => Ok(TempDir::new_in(&self.scratch)?.keep()),
        })
    }

    /// Builds a package from source, with a fresh cache and a listed environment.
    fn build(&self, package: &Pinned) -> Result<PathBuf> {
        let venv = self.scratch_venv()?;
        let all = self.selected.packages.keys().map(|label| self.pinned(label));
        let wanted = if self.lock.settings.builds_use_environment() { all.collect() } else { vec![package] };
        let mut uv = self.install_only(&venv, &wanted)?;
        // uv needs its settings and credentials.
        build_inputs::restrict(&mut uv, self.uv.options, |name| {
            ["HOME", "NETRC"].contains(&name) || name.starts_with("UV_") || name.starts_with("XDG_")
        });
        tool::run(uv.arg("--no-cache"))?;
        self.extract(&venv, package, false).map(Option::unwrap_or_default)
    }

    /// Copies a package out of a venv. Returns `None` if it is verified, and differs from its `RECORD`.
    fn extract(&self, venv: &Path, package: &Pinned, verify: bool) -> Result<Option<PathBuf>> {
        let dest = venv.with_file_name(format!("package-{}", package.name));
        let mut python = self.python(include_str!("extract.py"));
        python.arg(venv).arg(&package.name).arg(&dest).arg(if verify { "verify" } else { "trust" });
        Ok((tool::text(&mut python)? != "mismatch").then_some(dest))
    }

    /// Returns a command that runs a script, unaffected by packages and by the user's settings.
    fn python(&self, script: &str) -> Command {
        let mut python = Command::new(self.venv.join("bin/python"));
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PYTHON"))
        {
            python.env_remove(name);
        }
        python.current_dir(&self.scratch).env("PYTHONHASHSEED", "0");
        python.args(["-S", "-Xutf8", "-Wignore", "-c", script]);
        python
    }

    /// Returns the installed packages whose files the new ones would not all replace, and shared builds that are not wanted.
    fn outdated(&self, trees: &Trees) -> Vec<&str> {
        let installed = installed::metadata_dirs(&self.venv);
        let is_outdated = |label: &String| {
            let name = &self.pinned(label).name;
            let Some(old) = installed.get(name) else { return false };
            match trees.get(label).and_then(|tree| installed::metadata_dirs(&tree.path()).remove(name)) {
                Some(new) => new.file_name() != old.file_name() || old.join("direct_url.json").exists(),
                None => installed::is_shared(old),
            }
        };
        self.selected
            .packages
            .keys()
            .filter(|label| is_outdated(label))
            .map(|label| self.pinned(label).name.as_str())
            .collect()
    }
}

impl Ecosystem for Python<'_> {
    fn interpreter(&self) -> String {
        self.interpreter.clone()
    }

    fn selection(&self) -> Vec<String> {
        let member = self.uv.place.member(MANIFEST).map(|dir| format!("--project={}", dir.display()));
        self.uv.selection().into_iter().chain(member).collect()
    }

    fn resolve(&self, inputs: &Inputs, resolver: &Resolver<'_>) -> Result<Trees> {
        let settings = &self.lock.settings;
        let options = self.uv.options;
        let foreign = settings.foreign_platform();
        if !foreign.is_empty() && resolver.locked().is_none() {
            return Err(Unshared::because("its settings select another platform"));
        }
        let package = |kind: Kind, label: &str, others: &str| {
            Package::new(
                kind,
                label,
                &format!("python {label}"),
                &[&inputs.platform, &self.pinned(label).hashes.join(" "), others],
            )
        };
        let labels = || self.selected.packages.keys();
        let wheels = labels().filter(|label| {
            !self.pinned(label).is_source && !settings.refuses_wheel(&self.pinned(label).name)
        });
        let mut trees = resolver.resolve(
            &Vec::from_iter(wheels.map(|label| package(Kind::Wheel, label, &foreign))),
            &|packages| {
                self.unpack_wheels(
                    &Vec::from_iter(packages.iter().map(|package| self.pinned(&package.label))),
                    false,
                )
                .map_err(Unshared::after)
            },
        )?;
        let empty = empty_tree()?.to_string();
        let is_shared = |label: &str| {
            resolver
                .locked()
                .map_or(options.share_builds, |locked| locked.get(label).is_some_and(|id| *id != empty))
        };
        let builds = Vec::from_iter(
            labels().filter(|label| trees.get(*label).is_none_or(|tree| tree.is_empty()) && is_shared(label)),
        );
        if !builds.is_empty() {
            let mut others = format!("{:?}\n{}\n", settings.0, build_inputs::describe(options));
            if settings.builds_use_environment() {
                others.extend(labels().map(|label| format!("{label} {:?}\n", self.pinned(label).hashes)));
            }
            let builds = Vec::from_iter(builds.into_iter().map(|label| package(Kind::Build, label, &others)));
            trees.extend(resolver.resolve(&builds, &|packages| {
                packages.iter().map(|package| self.build(self.pinned(&package.label))).collect()
            })?);
        }
        Ok(trees)
    }

    fn install(&self, trees: &Trees, written: &mut Written) -> Result<()> {
        let venv = &self.venv;
        let options = self.uv.options;
        let outdated = if self.is_new { Vec::new() } else { self.outdated(trees) };
        if !outdated.is_empty() {
            tool::run(self.uv.pip(venv).arg("uninstall").args(outdated))?;
        }
        let mut layout = Layout::default();
        let is_relocatable = uv::is_relocatable(venv)?;
        for tree in trees.values() {
            if !is_relocatable {
                installed::add_scripts(&mut layout, tree, venv)?;
            }
            layout.add(tree, Path::new(""), Path::new(""));
        }
        layout.install(venv, Existing::Replace, options.copy, written)?;
        let private = Vec::from_iter(
            self.selected
                .packages
                .keys()
                .filter(|label| trees.get(*label).is_none_or(|tree| tree.is_empty())),
        );
        if self.is_new && self.selected.is_complete && private.is_empty() {
            return Ok(());
        }
        let mut uv = self.uv.sync(venv);
        if options.rebuild {
            uv.arg("--no-cache")
                .args(private.iter().map(|label| format!("--reinstall-package={}", self.pinned(label).name)));
        }
        let report = tool::run(&mut uv)?.stderr;
        // A removed package can have had files of a remaining one.
        if !self.is_new && (report.is_empty() || String::from_utf8_lossy(&report).contains("Uninstalled")) {
            layout.install(venv, Existing::Keep, options.copy, written)?;
        }
        Ok(())
    }
}
