//! A planned change of a configuration file. All changes are planned before the first is made.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};

use anyhow::Context as _;
use serde::Serialize;

/// A registry to mirror.
pub struct Registry {
    /// `HOST` or `HOST:PORT`.
    pub host: String,
    pub is_plain_http: bool,
}

#[derive(Debug, Serialize)]
pub struct Change {
    pub path: PathBuf,
    /// `None` removes the file.
    pub content: Option<String>,
    /// The file from which settings were copied. They may be secret, so its owner and mode apply.
    #[serde(skip)]
    pub template: Option<PathBuf>,
}

fn if_found<T>(result: io::Result<T>, path: &Path) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => {
            Ok(None)
        }
        result => result.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}

/// Reads a file that may be missing.
pub fn read(path: &Path) -> anyhow::Result<Option<String>> {
    if_found(fs::read_to_string(path), path)
}

/// Returns the sorted entries of a directory that may be missing.
pub fn list(dir: &Path) -> anyhow::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = if_found(paths, dir)?.unwrap_or_default();
    paths.sort();
    Ok(paths)
}

pub fn parse_toml(text: &str, path: &Path) -> anyhow::Result<toml::Table> {
    text.parse().with_context(|| format!("cannot add the mirror to {}", path.display()))
}

impl Change {
    pub fn new(path: PathBuf, content: Option<String>) -> Self {
        Self { path, content, template: None }
    }

    /// Replaces the file atomically. It keeps its owner and mode, and a link to it stays a link.
    pub fn apply(&self) -> io::Result<()> {
        let path = fs::canonicalize(&self.path).or_else(|_| std::path::absolute(&self.path))?;
        let dir = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
        let Some(content) = &self.content else {
            fs::remove_file(&path)?;
            // An empty directory would hide containerd's `_default`.
            let _ = fs::remove_dir(dir);
            return Ok(());
        };
        fs::create_dir_all(dir)?;
        let mut file = tempfile::NamedTempFile::new_in(dir)?;
        let mut mode = 0o644;
        if let Ok(existing) = fs::metadata(self.template.as_ref().unwrap_or(&path)) {
            fchown(&file, Some(existing.uid()), Some(existing.gid()))?;
            mode = existing.mode();
        }
        file.as_file().set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(content.as_bytes())?;
        file.as_file().sync_all()?;
        Ok(file.persist(&path).map(drop)?)
    }
}
