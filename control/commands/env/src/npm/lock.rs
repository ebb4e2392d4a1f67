//! Reads `package-lock.json`, and npm's record of an installation, which has the same format.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;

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
    optional_dependencies: BTreeMap<String, IgnoredAny>,
    os: Value,
    cpu: Value,
    libc: Value,
}

impl Locked {
    /// Whether npm verifies the package's own archive. It ignores the hash of a Git dependency.
    pub fn is_pinned(&self) -> bool {
        !self.integrity.is_empty() && !self.in_bundle && !self.resolved.starts_with("git")
    }

    /// Whether the lock file does not determine its files. npm builds a Git dependency even with `--ignore-scripts`.
    pub fn is_build(&self, runs_scripts: bool) -> bool {
        !self.link && (runs_scripts && self.has_install_script || !self.is_pinned() && !self.in_bundle)
    }

    /// Whether the package is made for this system, processor and C library.
    fn suits(&self, platform: [&str; 3]) -> bool {
        [&self.os, &self.cpu, &self.libc].into_iter().zip(platform).all(|(list, own)| {
            let list = Vec::from_iter(
                list.as_array()
                    .map_or(std::slice::from_ref(list), Vec::as_slice)
                    .iter()
                    .filter_map(Value::as_str),
            );
            let allows = list.iter().all(|entry| entry.starts_with('!'))
                || list.contains(&own)
                || list.contains(&"any");
            allows && !list.iter().any(|entry| entry.strip_prefix('!') == Some(own))
        })
    }
}

/// Whether a path of the lock file is a directory of the project, and no dependency.
pub fn is_local(path: &str) -> bool {
    !path.split('/').any(|part| part == "node_modules")
}

impl Lock {
    pub fn parse(text: &str) -> Result<Self> {
        let lock: Self = serde_json::from_str(text.trim_start_matches('\u{feff}'))
            .context("Velo reads only version 2 and 3 of package-lock.json")?;
        for path in lock.packages.keys().map(String::as_str).chain(lock.archives()) {
            ensure!(
                path.is_empty() || velo_object::tree::check_path(path.as_bytes()).is_ok(),
                "package-lock.json refers to `{path}` outside the project"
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
        self.packages.keys().map(String::as_str).filter(|path| is_local(path))
    }

    /// Returns the paths of dependencies that npm copies from the project.
    pub fn archives(&self) -> impl Iterator<Item = &str> {
        self.packages.values().filter_map(|package| package.resolved.strip_prefix("file:"))
    }

    /// Returns a package in which an installation differs from the lock file. npm succeeds without an optional package
    /// that it could not download. `platform` is `None` if the user omits those.
    pub fn find_difference<'a>(
        &'a self,
        installed: &'a Self,
        platform: Option<[&str; 3]>,
    ) -> Option<&'a String> {
        let is_locked = |path: &String, package: &Locked| {
            self.packages
                .get(path)
                .is_some_and(|locked| !locked.is_pinned() || locked.integrity == package.integrity)
        };
        if let Some((path, _)) = installed.packages.iter().find(|(path, package)| !is_locked(path, package)) {
            return Some(path);
        }
        let platform = platform?;
        let present = self
            .packages
            .iter()
            .filter(|(path, _)| path.is_empty() || installed.packages.contains_key(*path));
        let mut wanted = present.flat_map(|(path, package)| {
            // Node takes the nearest package with a name.
            package.optional_dependencies.keys().filter_map(move |name| {
                let mut candidates =
                    Path::new(path).ancestors().map(|dir| dir.join("node_modules").join(name));
                candidates.find_map(|candidate| self.packages.get_key_value(candidate.to_str()?))
            })
        });
        wanted
            .find(|(path, package)| package.suits(platform) && !installed.packages.contains_key(*path))
            .map(|(path, _)| path)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_optional_package_is_a_difference_on_its_platform() {
        let first =
            r#""node_modules/a": {"integrity": "A", "optionalDependencies": {"b": "2", "absent": "1"}}"#;
        let others =
            r#""node_modules/a/node_modules/b": {"os": ["!darwin"], "cpu": "x64"}, "node_modules/b": {}"#;
        let parse = |packages: String| Lock::parse(&format!(r#"{{"packages": {{{packages}}}}}"#));
        let lock = parse(format!("{first}, {others}")).unwrap();
        let installed = parse(first.into()).unwrap();
        let missing = |platform| lock.find_difference(&installed, Some(platform)).map(String::as_str);
        assert_eq!(missing(["linux", "x64", "musl"]), Some("node_modules/a/node_modules/b"));
        assert_eq!([missing(["darwin", "x64", ""]), missing(["linux", "arm64", ""])], [None; 2]);
        assert!(lock.find_difference(&parse(first.replace('A', "B")).unwrap(), None).is_some());
        assert!(parse(r#""../a": {}"#.into()).is_err());
    }
}
