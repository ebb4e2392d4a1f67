//! Python environments, which uv builds.
//!
//! A package's tree has its files relative to the root of a relocatable venv, with bytecode. The venv's own
//! files name the local interpreter, so uv creates them for each sync. uv also runs last, and installs
//! whatever has no tree: the project, paths, URLs and Git dependencies.

pub mod requirements;
mod user_files;
mod uv;
mod uv_files;

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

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

/// The pinned packages that apply to this platform and selection.
#[derive(Default)]
struct Selected {
    /// Indices into the pinned packages, by label.
    packages: HashMap<String, usize>,
    /// Whether uv is known to have nothing to add to their trees.
    is_complete: bool,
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
    interpreter: String,
    selected: Selected,
}

impl<'a> Python<'a> {
    pub fn new(
        project: &'a Path,
        file: &str,
        text: &str,
        options: &'a Options,
        scratch: TempDir,
    ) -> Result<Self> {
        let parse = || {
            anyhow::Ok(if file == UV_LOCK {
                let (pinned, all_names) = uv_files::parse_lock(text)?;
                (pinned, uv_files::build_settings(project, &[])?, Source::UvLock { all_names })
            } else {
                let Requirements { pinned, options } = Requirements::parse(text)?;
                (pinned, uv_files::build_settings(project, &options)?, Source::Requirements { options })
            })
        };
        let skeleton = scratch.path().join("skeleton");
        let (parsed, created) = parallel::join(parse, || {
            let interpreter = options.python.clone().or_else(|| uv::current_interpreter(project));
            uv::create_venv(project, &skeleton, interpreter.as_deref().map(OsStr::new))
        });
        let (pinned, build_settings, source) = parsed?;
        created?;
        let (interpreter, selected) = Default::default();
        let python = Self {
            project,
            options,
            source,
            pinned,
            build_settings,
            skeleton,
            scratch,
            interpreter,
            selected,
        };
        let (interpreter, selected) =
            parallel::join(|| tool::text(&mut python.python(DESCRIBE_INTERPRETER)), || python.evaluate());
        Ok(Self { interpreter: interpreter?, selected: selected?, ..python })
    }

    /// Returns the command that installs the whole project into `venv`, or only some packages.
    fn sync(&self, venv: &Path, only: Option<&[&Pinned]>) -> Result<Command> {
        let mut uv = uv::command(self.project, venv);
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
    fn evaluate(&self) -> Result<Selected> {
        if let Source::Requirements { .. } = self.source {
            // This dry run needs the index, so it gets only the lines with markers.
            let has_marker = |package: &Pinned| package.line.contains(';');
            let conditional: Vec<_> = self.pinned.iter().filter(|package| has_marker(package)).collect();
            let mut packages = self.indices(|package| !has_marker(package));
            if !conditional.is_empty() {
                packages.extend(self.dry_run(&mut self.sync(&self.skeleton, Some(&conditional))?)?.packages);
            }
            return Ok(Selected { packages, is_complete: false });
        }
        // uv starts Python to inspect each new venv, but has cached the base interpreter.
        let mut uv = self.sync(&self.scratch.path().join("absent"), None)?;
        self.dry_run(uv.env("UV_PYTHON", self.skeleton.join("bin/python").canonicalize()?))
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

    fn indices(&self, is_wanted: impl Fn(&Pinned) -> bool) -> HashMap<String, usize> {
        let wanted = self.pinned.iter().enumerate().filter(|(_, package)| is_wanted(package));
        wanted.map(|(index, package)| (package.label(), index)).collect()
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
        uv::create_venv(self.project, &venv, Some(self.skeleton.join("bin/python").as_os_str()))?;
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
        Ok(self.interpreter.clone())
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
        uv::venv_of(self.project)
    }

    fn resolve(&self, inputs: &Inputs, resolver: &Resolver<'_>) -> Result<Trees> {
        let selected = &self.selected.packages;
        let package = |(label, index): (&String, &usize)| {
            let pinned = &self.pinned[*index];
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
            self.build(
                &packages.iter().map(|package| &self.pinned[selected[&package.label]]).collect::<Vec<_>>(),
                false,
            )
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
        layout.install(&venv, self.options.copy, &|| user_files::find(&venv, &self.skeleton), written)?;
        // An existing venv may have additional packages, which uv removes.
        if !has_files && self.selected.is_complete {
            return Ok(());
        }
        tool::run(&mut self.sync(&venv, None)?).map(drop)
    }
}
