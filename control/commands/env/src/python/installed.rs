//! The packages in a venv.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use super::requirements::normalise;

/// Returns the entries of the `site-packages` of a venv or a tree.
pub fn site_entries(root: &Path) -> impl Iterator<Item = PathBuf> {
    let children = |dir: PathBuf| dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path());
    children(root.join("lib")).flat_map(move |version| children(version.join("site-packages")))
}

/// Returns the `.dist-info` directories of a venv or a tree, by the names of their packages.
pub fn metadata_dirs(root: &Path) -> HashMap<String, PathBuf> {
    let name = |path: &Path| {
        Some(normalise(path.file_name()?.to_str()?.strip_suffix(".dist-info")?.rsplit_once('-')?.0))
    };
    site_entries(root).filter_map(|path| Some((name(&path)?, path))).collect()
}

/// Returns whether an installed package came from a tree. uv writes each `RECORD` anew, and lists no bytecode in it.
pub fn is_shared(metadata: &Path) -> bool {
    let read = |name: &str| fs::read_to_string(metadata.join(name)).unwrap_or_default();
    read("INSTALLER").trim() == "uv"
        && (read("RECORD").contains(".pyc,,")
            || metadata.join("RECORD").metadata().is_ok_and(|file| file.nlink() > 1))
}
