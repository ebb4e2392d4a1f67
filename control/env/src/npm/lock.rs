//! Reads `package-lock.json`, and npm's record of an installation, which has the same format.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::IgnoredAny;

/// The record of an installation, relative to the project.
pub const INSTALLED: &str = "node_modules/.package-lock.json";

/// Packages by their paths in the project. The project itself has the empty path.
#[derive(Default, Deserialize)]
pub struct Lock {
    pub packages: BTreeMap<String, Locked>,
}

/// One package.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Locked {
    pub version: String,
    pub resolved: String,
    pub integrity: String,
    pub has_install_script: bool,
    /// Whether this is a symbolic link to the directory `resolved`.
    pub link: bool,
    in_bundle: bool,
    dependencies: BTreeMap<String, IgnoredAny>,
    optional_dependencies: BTreeMap<String, IgnoredAny>,
    peer_dependencies: BTreeMap<String, IgnoredAny>,
}

impl Locked {
    /// Whether npm verifies the package's own archive. It ignores the hash of a Git dependency.
    pub fn is_pinned(&self) -> bool {
        !self.integrity.is_empty() && !self.in_bundle && !self.resolved.starts_with("git")
    }
}

impl Lock {
    pub fn parse(text: &str) -> Result<Self> {
        let lock: Self = serde_json::from_str(text).context(
            "package-lock.json is invalid or has version 1: run `npm install --lockfile-version 3`",
        )?;
        for path in lock.packages.keys().map(String::as_str).chain(lock.archives()) {
            ensure!(
                path.is_empty() || velo_object::tree::check_path(path.as_bytes()).is_ok(),
                "package-lock.json refers to `{path}` outside the project: make it a workspace, or use `npm ci`"
            );
        }
        Ok(lock)
    }

    /// Reads the record of the installation in `dir`. npm writes none if there are no packages.
    pub fn installed(dir: &Path) -> Result<Self> {
        crate::tool::read_optional(&dir.join(INSTALLED))?
            .map_or(Ok(Self::default()), |text| Self::parse(&text))
    }

    /// Returns the directories of the project, its workspaces and its linked packages.
    pub fn local_dirs(&self) -> impl Iterator<Item = &str> {
        self.packages
            .keys()
            .map(String::as_str)
            .filter(|path| !path.split('/').any(|part| part == "node_modules"))
    }

    /// Returns the paths of dependencies that are local archives.
    pub fn archives(&self) -> impl Iterator<Item = &str> {
        self.packages.values().filter_map(|package| package.resolved.strip_prefix("file:"))
    }

    /// Describes a package and all that it can load, by Node's rules of resolution.
    pub fn closure(&self, path: &str) -> String {
        let (mut seen, mut lines) = (BTreeSet::new(), BTreeSet::new());
        let mut queue = Vec::from_iter(self.packages.get_key_value(path));
        while let Some((path, package)) = queue.pop() {
            if !seen.insert(path) {
                continue;
            }
            lines.insert(format!(
                "{path} {}\n",
                if package.is_pinned() { &package.integrity } else { &package.resolved }
            ));
            let kinds = [&package.dependencies, &package.optional_dependencies, &package.peer_dependencies];
            queue.extend(kinds.into_iter().flat_map(BTreeMap::keys).filter_map(|name| {
                let mut candidates =
                    Path::new(path).ancestors().map(|dir| dir.join("node_modules").join(name));
                candidates.find_map(|candidate| self.packages.get_key_value(candidate.to_str()?))
            }));
        }
        lines.into_iter().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_closure_has_the_nearest_version_of_each_dependency() {
        let text = r#"{"packages": {
            "node_modules/a": {"integrity": "A", "dependencies": {"b": "2", "absent": "1"}},
            "node_modules/a/node_modules/b": {"integrity": "B2", "peerDependencies": {"a": "1"}},
            "node_modules/b": {"integrity": "B1"}}}"#;
        let closure = Lock::parse(text).unwrap().closure("node_modules/a");
        assert_eq!(closure, "node_modules/a A\nnode_modules/a/node_modules/b B2\n");
        assert!(Lock::parse(r#"{"packages": {"../a": {}}}"#).is_err());
    }
}
