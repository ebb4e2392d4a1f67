//! Finds the parts of the host that an environment needs inside a sandbox.

use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use serde_json::Value;

use crate::place::Place;
use crate::{npm, python};

/// The search path and the interpreters of an environment.
#[derive(Debug, Default)]
pub struct Runtime {
    /// The venv, if there is one.
    pub venv: Option<PathBuf>,
    /// Directories for the start of `PATH`.
    pub search_path: Vec<PathBuf>,
    /// Directories of interpreters outside `/usr`, each with the path at which it is expected.
    pub interpreter_dirs: Vec<(PathBuf, PathBuf)>,
    /// The paths outside the project that it needs: its venv, its workspace, and editable or linked packages. None is in another.
    pub references: Vec<PathBuf>,
    /// A lock file whose environment is missing.
    pub unsynced: Option<&'static str>,
    /// The project that contains a directory without an environment of its own.
    pub outer_project: Option<PathBuf>,
}

impl Runtime {
    /// Inspects a project or a venv at an absolute path.
    pub fn of(dir: &Path) -> Result<Self> {
        let mut runtime = Self::default();
        let root_of = |names: &[&str], manifest: &str| {
            let place =
                Place::find(dir, names).filter(|place| place.root == dir || dir.join(manifest).exists())?;
            Some(place.root)
        };
        let python_root = root_of(&python::SOURCES, "pyproject.toml");
        let node_root = root_of(&npm::SOURCES, "package.json");
        let venvs = [dir.into(), python::venv_of(python_root.as_deref().unwrap_or(dir)), dir.join(".venv")];
        let mut references = Vec::new();
        if let Some(venv) = venvs.into_iter().find(|dir| dir.join("pyvenv.cfg").exists()) {
            references.extend(
                python::site_entries(&venv).flat_map(|path| editable_sources(&path)).chain([venv.clone()]),
            );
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
        let roots = [dir].into_iter().chain(node_root.as_deref().filter(|root| *root != dir));
        let modules =
            Vec::from_iter(roots.map(|root| root.join(npm::MODULES)).filter(|modules| modules.is_dir()));
        references.extend(
            modules.iter().flat_map(|modules| linked_packages(modules).into_iter().chain([modules.clone()])),
        );
        if !modules.is_empty() {
            runtime.search_path.extend(modules.iter().map(|modules| modules.join(".bin")));
            // The program in the PATH may be the shim of a version manager.
            let node =
                crate::tool::text(Command::new("node").current_dir(dir).args(["-p", "process.execPath"]));
            if let Ok(node) = node.map(PathBuf::from) {
                runtime.add_interpreter(&node)?;
                runtime
                    .search_path
                    .extend(node.parent().filter(|dir| !dir.starts_with("/usr")).map(Path::to_owned));
            }
        }
        let missing = [("uv.lock", runtime.venv.is_none()), ("package-lock.json", modules.is_empty())];
        runtime.unsynced = missing
            .into_iter()
            .find(|(file, is_missing)| *is_missing && dir.join(file).exists())
            .map(|(file, _)| file);
        if runtime.search_path.is_empty() {
            let place = Place::find(dir, &[&python::SOURCES[..], &npm::SOURCES].concat());
            runtime.outer_project = place.map(|place| place.root).filter(|root| root != dir);
        }
        let mut references =
            Vec::from_iter(references.into_iter().filter_map(|path| path.canonicalize().ok()));
        references.retain(|path| !path.starts_with(dir) && !path.starts_with("/usr"));
        references.sort();
        references.dedup_by(|inner, outer| inner.starts_with(outer));
        Ok(Self { references, ..runtime })
    }

    fn add_interpreter(&mut self, program: &Path) -> Result<()> {
        let real = program.canonicalize();
        let real = real.with_context(|| format!("{} is missing: run `velo env sync`", program.display()))?;
        let prefix = |program: &Path| program.ancestors().nth(2).unwrap_or(Path::new("/")).to_owned();
        for expected in [prefix(&real), prefix(program)] {
            // The rest of a prefix such as `~/.local` may be private.
            for dir in ["bin", "include", "lib", "lib64"] {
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

/// Returns the directories that an entry of `site-packages` adds to the modules.
fn editable_sources(entry: &Path) -> Vec<PathBuf> {
    let read = |path: &Path| std::fs::read_to_string(path).unwrap_or_default();
    match entry.extension().and_then(|extension| extension.to_str()) {
        Some("pth") => read(entry)
            .lines()
            .filter(|line| line.starts_with(['/', '.']))
            .map(|line| entry.with_file_name(line.trim_end()))
            .collect(),
        Some("dist-info") => {
            let origin: Value =
                serde_json::from_str(&read(&entry.join("direct_url.json"))).unwrap_or_default();
            let path = origin["url"]
                .as_str()
                .and_then(|url| url.strip_prefix("file://"))
                .filter(|_| origin["dir_info"]["editable"] == true);
            Vec::from_iter(path.map(|path| {
                percent_encoding::percent_decode_str(path).decode_utf8_lossy().into_owned().into()
            }))
        }
        _ => Vec::new(),
    }
}

/// Returns the packages in a `node_modules` or in a scope that are symbolic links.
fn linked_packages(dir: &Path) -> Vec<PathBuf> {
    let links = |entry: std::fs::DirEntry| match entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
        true => vec![entry.path()],
        false if entry.file_name().as_encoded_bytes().starts_with(b"@") => linked_packages(&entry.path()),
        false => Vec::new(),
    };
    dir.read_dir().into_iter().flatten().flatten().flat_map(links).collect()
}
