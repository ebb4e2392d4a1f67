//! Finds the parts of the host that an environment needs inside a sandbox.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

/// The search path and the interpreters of an environment.
#[derive(Debug, Default)]
pub struct Runtime {
    /// The venv, if there is one.
    pub venv: Option<PathBuf>,
    /// Directories for the start of `PATH`.
    pub search_path: Vec<PathBuf>,
    /// Directories of interpreters outside `/usr`, each with the path at which it is expected.
    pub interpreter_dirs: Vec<(PathBuf, PathBuf)>,
}

impl Runtime {
    /// Inspects a project or a venv at an absolute path.
    pub fn of(dir: &Path) -> Result<Self> {
        let mut runtime = Self::default();
        if let Some(venv) =
            [dir.join(".venv"), dir.into()].into_iter().find(|dir| dir.join("pyvenv.cfg").exists())
        {
            // Follow links such as `python -> python3` until they leave the venv.
            let bin = venv.join("bin");
            let links = std::iter::successors(Some(bin.join("python")), |path| {
                Some(bin.join(path.read_link().ok()?))
            });
            if let Some(python) = links.take(8).find(|path| !path.starts_with(&bin)) {
                runtime.add_interpreter(&python)?;
            }
            runtime.search_path.push(bin);
            runtime.venv = Some(venv);
        }
        if dir.join("node_modules").is_dir() {
            runtime.search_path.push(dir.join("node_modules/.bin"));
            let path = std::env::var_os("PATH").unwrap_or_default();
            if let Some(node) =
                std::env::split_paths(&path).find_map(|dir| dir.join("node").canonicalize().ok())
            {
                runtime.add_interpreter(&node)?;
                runtime
                    .search_path
                    .extend(node.parent().filter(|dir| !dir.starts_with("/usr")).map(Path::to_owned));
            }
        }
        Ok(runtime)
    }

    fn add_interpreter(&mut self, program: &Path) -> Result<()> {
        let real = program.canonicalize();
        let real = real.with_context(|| format!("{} is missing: run `velo env sync`", program.display()))?;
        let prefix = |program: &Path| program.ancestors().nth(2).unwrap_or(Path::new("/")).to_owned();
        for expected in [prefix(&real), prefix(program)] {
            // The rest of a prefix such as `~/.local` may be private.
            for dir in ["bin", "lib"] {
                let pair = (prefix(&real).join(dir), expected.join(dir));
                let is_system = expected.starts_with("/usr") || expected.parent().is_none();
                if !is_system && pair.0.is_dir() && !self.interpreter_dirs.contains(&pair) {
                    self.interpreter_dirs.push(pair);
                }
            }
        }
        Ok(())
    }
}
