//! Finds the project that a directory belongs to.

use std::path::{Path, PathBuf};

/// A directory with lock files, and the directory in it from which the user starts.
#[derive(Debug, Clone)]
pub struct Place {
    pub root: PathBuf,
    pub start: PathBuf,
}

impl Place {
    /// Finds the nearest directory with one of these files. The search ends at the root of a Git repository.
    pub fn find(start: &Path, names: &[&str]) -> Option<Self> {
        let has_lock_file = |dir: &Path| names.iter().any(|name| dir.join(name).is_file());
        let root = start.ancestors().find(|dir| has_lock_file(dir) || dir.join(".git").exists())?;
        has_lock_file(root).then(|| Self { root: root.to_owned(), start: start.to_owned() })
    }

    /// Returns the nearest directory below the root that has this manifest, such as a member of a workspace.
    pub fn member(&self, manifest: &str) -> Option<&Path> {
        let mut dirs = self.start.ancestors().take_while(|dir| *dir != self.root);
        dirs.find(|dir| dir.join(manifest).is_file())?.strip_prefix(&self.root).ok()
    }
}
