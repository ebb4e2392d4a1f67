//! Python environments, which uv builds.
//!
//! A package's tree has its files relative to the root of a relocatable venv, with bytecode. The venv's own
//! files name the local interpreter, so uv creates them for each sync. uv also runs last, and installs
//! whatever has no tree: the project, paths, URLs and Git dependencies.

pub mod requirements;
mod uv_files;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;

use anyhow::{Result, ensure};
use tempfile::TempDir;

use crate::ecosystem::Ecosystem;
use crate::layout::{Layout, STAGING_DIR, Written};
use crate::lockfile::Inputs;
use crate::options::Options;
use crate::package::Package;
use crate::resolver::{Resolver, Trees};
use crate::{parallel, tool};
use requirements::{Pinned, Requirements};

const UV_LOCK: &str = "uv.lock";
const REQUIREMENTS: &str = "requirements.txt";
/// The lock files, by precedence.
pub const SOURCES: [&str; 2] = [UV_LOCK, REQUIREMENTS];
const DESCRIBE_INTERPRETER: &str =
    "import sys; print(sys.implementation.name, sys.version.split()[0] + sys.abiflags, sep='-')";

enum Source {
    UvLock { all_names: Vec<String> },
    Requirements { options: Vec<String> },
}

/// A Python project.
pub struct Python<'a> {
    project: &'a Path,
    options: &'a Options,
    source: Source,
    pinned: Vec<Pinned>,
    build_settings: String,
    /// A venv without packages.
    skeleton: PathBuf,
    scratch: TempDir,
    /// Whether uv is known to have nothing to add to the trees.
    has_only_trees: OnceLock<bool>,
}

impl<'a> Python<'a> {
    pub fn new(
        project: &'a Path,
        file: &str,
        text: &str,
        options: &'a Options,
        scratch: TempDir,
    ) -> Result<Self> {
        let (pinned, build_settings, source) = if file == UV_LOCK {
            let (pinned, all_names) = uv_files::parse_lock(text)?;
            (pinned, uv_files::build_settings(project, &[])?, Source::UvLock { all_names })
        } else {
            let Requirements { pinned, options } = Requirements::parse(text)?;
            (pinned, uv_files::build_settings(project, &options)?, Source::Requirements { options })
        };
        let skeleton = scratch.path().join("skeleton");
        let python = Self {
            project,
            options,
            source,
            pinned,
            build_settings,
            skeleton,
            scratch,
            has_only_trees: OnceLock::new(),
        };
        let interpreter = options.python.clone().or_else(|| python.current_interpreter());
        python.create_venv(&python.skeleton, interpreter.as_deref().map(OsStr::new))?;
        Ok(python)
    }

    /// Returns uv's choice if a venv exists, which is that venv's interpreter while it suits the project.
    fn current_interpreter(&self) -> Option<String> {
        let venv = self.target();
        if !venv.join("pyvenv.cfg").exists() || std::env::var_os("UV_PYTHON").is_some() {
            return None;
        }
        tool::text(self.uv(&venv).env("VIRTUAL_ENV", &venv).args(["python", "find"])).ok()
    }

    fn uv(&self, venv: &Path) -> Command {
        let mut uv = Command::new("uv");
        uv.current_dir(self.project).arg("--color=never").env("UV_PROJECT_ENVIRONMENT", venv);
        for name in ["VIRTUAL_ENV", "UV_SYSTEM_PYTHON", "UV_VENV_SEED", "UV_LOCKED", "UV_COMPILE_BYTECODE"] {
            uv.env_remove(name);
        }
        uv
    }

    fn create_venv(&self, venv: &Path, interpreter: Option<&OsStr>) -> Result<()> {
        let mut uv = self.uv(venv);
        let prompt = format!("--prompt={}", self.project.file_name().unwrap_or_default().display());
        uv.args(["venv", "--relocatable", &prompt]).arg(venv);
        tool::run(uv.envs(interpreter.map(|interpreter| ("UV_PYTHON", interpreter)))).map(drop)
    }

    /// Returns the command that installs the whole project into `venv`, or only some packages.
    fn sync(&self, venv: &Path, only: Option<&[&Pinned]>) -> Result<Command> {
        let mut uv = self.uv(venv);
        uv.env("UV_PYTHON", venv.join("bin/python"));
        match (&self.source, only) {
            (Source::UvLock { all_names }, _) => {
                uv.args(["sync", "--frozen"]).args(self.selection());
                if let Some(only) = only {
                    let wanted: HashSet<_> = only.iter().map(|package| &package.name).collect();
                    let others = all_names.iter().filter(|name| !wanted.contains(name));
                    uv.args(others.map(|name| format!("--no-install-package={name}")));
                }
            }
            (Source::Requirements { .. }, None) => {
                uv.args(["pip", "sync", "--allow-empty-requirements", REQUIREMENTS]);
            }
            (Source::Requirements { options }, Some(only)) => {
                let lines = options.iter().chain(only.iter().map(|package| &package.line));
                let file = venv.with_extension("txt");
                fs::write(&file, lines.map(String::as_str).collect::<Vec<_>>().join("\n"))?;
                uv.args(["pip", "sync", "--require-hashes"]).arg(file);
            }
        }
        Ok(uv)
    }

    /// Returns the packages for this platform and selection. uv evaluates markers and groups in a dry run.
    /// A package that is missed here is still installed, by the last run of uv.
    fn selected(&self) -> Result<Vec<&Pinned>> {
        if let Source::Requirements { .. } = self.source {
            // This dry run needs the index, so it gets only the lines with markers.
            let (conditional, mut selected): (Vec<_>, Vec<_>) =
                self.pinned.iter().partition(|package| package.line.contains(';'));
            if !conditional.is_empty() {
                selected.extend(self.dry_run(&mut self.sync(&self.skeleton, Some(&conditional))?)?.0);
            }
            return Ok(selected);
        }
        // uv starts Python to inspect each new venv, but has cached the base interpreter.
        let mut uv = self.sync(&self.scratch.path().join("absent"), None)?;
        let (selected, is_all) =
            self.dry_run(uv.env("UV_PYTHON", self.skeleton.join("bin/python").canonicalize()?))?;
        let _ = self.has_only_trees.set(is_all);
        Ok(selected)
    }

    /// Returns the pinned packages that a command would install, and whether it would install no others.
    fn dry_run(&self, uv: &mut Command) -> Result<(Vec<&Pinned>, bool)> {
        let output = tool::run(uv.arg("--dry-run"))?;
        let report = String::from_utf8_lossy(&output.stderr);
        let added: HashSet<_> = report.lines().filter_map(|line| line.strip_prefix(" + ")).collect();
        let pinned: Vec<_> = self.pinned.iter().filter(|package| added.contains(&*package.label())).collect();
        let is_all = report.contains(&format!("Would install {} package", pinned.len()));
        Ok((pinned, is_all))
    }

    /// Whether builds from source can see the other packages of the project.
    fn builds_use_environment(&self) -> bool {
        ["no-build-isolation", "match-runtime"].iter().any(|setting| self.build_settings.contains(setting))
    }

    /// Installs packages into a new venv, and extracts each into a directory.
    ///
    /// A file differs from its `RECORD` if another package overwrote it, if uv's cache was edited through a
    /// link, or if the wheel is sloppy. Such a package is built again `in_isolation`: alone, and without cache.
    fn build(&self, packages: &[&Pinned], in_isolation: bool) -> Result<Vec<PathBuf>> {
        let dir = TempDir::new_in(&self.scratch)?.keep();
        let venv = dir.join("venv");
        self.create_venv(&venv, Some(self.skeleton.join("bin/python").as_os_str()))?;
        let needs_all = self.builds_use_environment() && packages.iter().any(|package| !package.has_wheels);
        // A name can have several lines with different markers.
        let names: HashSet<_> = packages.iter().map(|package| &package.name).collect();
        let wanted: Vec<_> =
            self.pinned.iter().filter(|package| needs_all || names.contains(&package.name)).collect();
        let mut uv = self.sync(&venv, Some(&wanted))?;
        tool::run(uv.arg("--link-mode=hardlink").args(in_isolation.then_some("--no-cache")))?;
        parallel::map(&packages.iter().enumerate().collect::<Vec<_>>(), |&(index, package)| {
            let dest = dir.join(index.to_string());
            let mut python = self.python(include_str!("extract.py"));
            python.arg(&venv).arg(&package.name).arg(&dest).arg(if in_isolation {
                "trust"
            } else {
                "verify"
            });
            match tool::text(&mut python)?.as_str() {
                "mismatch" => Ok(self.build(&[package], true)?.remove(0)),
                _ => Ok(dest),
            }
        })
    }

    /// Returns a command that runs a script, unaffected by packages and by the user's settings.
    fn python(&self, script: &str) -> Command {
        let mut python = Command::new(self.skeleton.join("bin/python"));
        for (name, _) in
            std::env::vars_os().filter(|(name, _)| name.as_encoded_bytes().starts_with(b"PYTHON"))
        {
            python.env_remove(name);
        }
        python.current_dir(&self.scratch).env("PYTHONHASHSEED", "0");
        python.args(["-S", "-Xutf8", "-Wignore", "-c", script]);
        python
    }
}

impl Ecosystem for Python<'_> {
    fn interpreter(&self) -> Result<String> {
        tool::text(&mut self.python(DESCRIBE_INTERPRETER))
    }

    fn selection(&self) -> Vec<String> {
        let Source::UvLock { .. } = self.source else { return Vec::new() };
        let mut flags: Vec<_> = self.options.extras.iter().map(|extra| format!("--extra={extra}")).collect();
        flags.extend(self.options.groups.iter().map(|group| format!("--group={group}")));
        flags.extend(self.options.no_dev.then(|| "--no-dev".into()));
        flags.extend(self.options.all_packages.then(|| "--all-packages".into()));
        flags
    }

    fn target(&self) -> PathBuf {
        let configured = std::env::var_os("UV_PROJECT_ENVIRONMENT").filter(|path| !path.is_empty());
        self.project.join(configured.unwrap_or_else(|| ".venv".into()))
    }

    fn resolve(&self, inputs: &Inputs, resolver: &Resolver<'_>) -> Result<Trees> {
        let selected: HashMap<_, _> =
            self.selected()?.into_iter().map(|pinned| (pinned.label(), pinned)).collect();
        let package = |(label, pinned): (&String, &&Pinned)| {
            let others =
                if self.builds_use_environment() && !pinned.has_wheels { &*inputs.source_blake3 } else { "" };
            let hashes = pinned.hashes.join(" ");
            Package::new(
                label,
                &format!("python {label}"),
                &[&inputs.platform, &hashes, &self.build_settings, others],
            )
        };
        resolver.resolve(&selected.iter().map(package).collect::<Vec<_>>(), &|packages| {
            self.build(&packages.iter().map(|package| selected[&package.label]).collect::<Vec<_>>(), false)
        })
    }

    fn install(&self, trees: &Trees, written: &mut Written) -> Result<()> {
        let (venv, root) = (self.target(), Path::new(""));
        let has_files = venv.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        let is_venv = ["pyvenv.cfg", STAGING_DIR].iter().any(|name| venv.join(name).exists());
        ensure!(
            !has_files || (is_venv && !self.project.starts_with(venv.canonicalize()?)),
            "{} has files that do not belong to a venv: move it away",
            venv.display()
        );
        let mut layout = Layout::default();
        layout.add_private(&self.skeleton, root)?;
        trees.values().try_for_each(|tree| layout.add(tree, root, root))?;
        layout.install(&venv, self.options.copy, written)?;
        // A venv that was kept may have additional packages, which uv removes.
        let is_new = written.linked_files + written.copied_files > 0;
        if is_new && self.has_only_trees.get() == Some(&true) {
            return Ok(());
        }
        tool::run(&mut self.sync(&venv, None)?).map(drop)
    }
}
