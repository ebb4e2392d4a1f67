//! Runs uv for a project, independent of the caller's active environment.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Result, ensure};

use crate::options::Options;
use crate::place::Place;
use crate::tool;

pub const UV_LOCK: &str = "uv.lock";
pub const REQUIREMENTS: &str = "requirements.txt";
pub const PYLOCK: &str = "pylock.toml";

/// Returns the path of the project's venv.
pub fn venv_of(project: &Path) -> PathBuf {
    let configured = std::env::var_os("UV_PROJECT_ENVIRONMENT").filter(|path| !path.is_empty());
    project.join(configured.unwrap_or_else(|| ".venv".into()))
}

/// Returns whether the scripts of a venv find its interpreter relative to their own path.
pub fn is_relocatable(venv: &Path) -> Result<bool> {
    Ok(fs::read_to_string(venv.join("pyvenv.cfg"))?.contains("relocatable = true"))
}

/// Returns whether an error of `--no-build` says that a package has no wheel for this platform.
pub fn lacks_wheel(error: &anyhow::Error, name: &str) -> bool {
    let message = Vec::from_iter(error.to_string().split_whitespace().map(str::to_owned)).join(" ");
    ["has no binary distribution", "has no usable wheels"].iter().any(|cause| message.contains(cause))
        && [format!("`{name}`"), format!("`{name}==")].iter().any(|quoted| message.contains(quoted))
}

/// uv, with the user's choices for one lock file.
#[derive(Clone, Copy)]
pub struct Uv<'a> {
    pub place: &'a Place,
    pub file: &'static str,
    pub options: &'a Options,
}

impl Uv<'_> {
    /// Returns a command whose environment is `venv`.
    pub fn command(&self, venv: &Path) -> Command {
        let mut uv = Command::new("uv");
        uv.current_dir(if self.file == UV_LOCK { &self.place.start } else { &self.place.root });
        uv.arg("--color=never").env("UV_PROJECT_ENVIRONMENT", venv);
        // Shared packages have bytecode, which uv would replace.
        for name in ["VIRTUAL_ENV", "UV_SYSTEM_PYTHON", "UV_VENV_SEED", "UV_LOCKED", "UV_COMPILE_BYTECODE"] {
            uv.env_remove(name);
        }
        uv.envs(self.options.python.as_ref().map(|python| ("UV_PYTHON", python)));
        uv
    }

    /// Returns a command of `uv pip` for an existing venv.
    pub fn pip(&self, venv: &Path) -> Command {
        let mut uv = self.command(venv);
        uv.env("UV_PYTHON", venv.join("bin/python")).arg("pip");
        uv
    }

    /// Returns the flags that select packages.
    pub fn selection(&self) -> Vec<String> {
        let options = self.options;
        let mut flags = Vec::from_iter(options.extras.iter().map(|extra| format!("--extra={extra}")));
        flags.extend(options.groups.iter().map(|group| format!("--group={group}")));
        flags.extend(options.all_extras.then(|| "--all-extras".into()));
        if self.file == UV_LOCK {
            flags.extend(options.packages.iter().map(|package| format!("--package={package}")));
            flags.extend(options.no_dev.then(|| "--no-dev".into()));
            flags.extend(options.all_packages.then(|| "--all-packages".into()));
        }
        if self.file == REQUIREMENTS { Vec::new() } else { flags }
    }

    /// Returns the command that installs the whole project into `venv`.
    pub fn sync(&self, venv: &Path) -> Command {
        let mut uv = if self.file == UV_LOCK { self.command(venv) } else { self.pip(venv) };
        match self.file {
            UV_LOCK => uv
                .args(["sync", "--frozen"])
                .args(self.options.no_install_project.then_some("--no-install-project")),
            file => uv.args(["sync", "--allow-empty-requirements", file]),
        };
        uv.args(self.selection());
        uv
    }

    /// Provides a venv of the kind that the user wants. Installs nothing.
    pub fn prepare(&self, venv: &Path) -> Result<()> {
        self.ensure_venv(venv)?;
        if !self.options.relocatable || is_relocatable(venv)? {
            return Ok(());
        }
        // `uv sync` has no such option, and installed scripts would keep the venv's path.
        let config = fs::read_to_string(venv.join("pyvenv.cfg"))?;
        let prompt = config.lines().find_map(|line| line.strip_prefix("prompt = "));
        let sees_system = config.contains("include-system-site-packages = true");
        let mut uv = self.command(venv);
        uv.env("UV_VENV_CLEAR", "1").env("UV_PYTHON", venv.join("bin/python").canonicalize()?);
        uv.args(["venv", "--relocatable"]).args(prompt.map(|prompt| format!("--prompt={prompt}")));
        tool::run(uv.args(sees_system.then_some("--system-site-packages")).arg(venv)).map(drop)
    }

    /// Has uv create or replace a venv where it would do so, and check the lock file if the user wants that.
    fn ensure_venv(&self, venv: &Path) -> Result<()> {
        let is_venv = venv.join("pyvenv.cfg").exists() && !self.place.root.starts_with(venv.canonicalize()?);
        let has_files = venv.read_dir().is_ok_and(|mut entries| entries.next().is_some());
        ensure!(
            is_venv || !has_files,
            "{} has files that do not belong to a venv: move it away",
            venv.display()
        );
        let mut uv = self.command(venv);
        if self.file == UV_LOCK {
            let variable = std::env::var("UV_LOCKED").unwrap_or_default().to_lowercase();
            let is_locked =
                self.options.locked || ["1", "true", "t", "yes", "y", "on"].contains(&variable.as_str());
            uv.args(["sync", "--inexact", if is_locked { "--locked" } else { "--frozen" }])
                .args(self.selection());
            let lock = String::from_utf8_lossy(&fs::read(self.place.root.join(UV_LOCK))?).into_owned();
            let names = lock.lines().filter_map(|line| line.strip_prefix("name = "));
            uv.args(names.map(|name| format!("--no-install-package={}", name.trim_matches(['"', '\r']))));
        } else {
            // uv finds the venv's own interpreter while that suits the request.
            let find = || {
                tool::text(
                    self.command(venv)
                        .env("VIRTUAL_ENV", venv)
                        .args(["python", "find"])
                        .args(&self.options.python),
                )
            };
            let own = venv.join("bin/python").canonicalize();
            if own.is_ok_and(|own| {
                find().is_ok_and(|found| Path::new(&found).canonicalize().is_ok_and(|found| found == own))
            }) {
                return Ok(());
            }
            uv.env("UV_VENV_CLEAR", "1").arg("venv").arg(venv);
        }
        tool::run(&mut uv).map(drop)
    }

    /// Creates a relocatable venv, whose scripts do not contain its path.
    pub fn create_scratch_venv(&self, venv: &Path, interpreter: Option<&Path>) -> Result<()> {
        let mut uv = self.command(venv);
        uv.args(["venv", "--relocatable"])
            .arg(venv)
            .envs(interpreter.map(|interpreter| ("UV_PYTHON", interpreter)));
        tool::run(&mut uv).map(drop)
    }
}
