//! Reads the inputs of keys from `uv.lock`, `pylock.toml` and uv's settings.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;

use super::requirements::{Pinned, normalise, remove_ambiguous};
use crate::tool::read_optional;

/// Prefixes of the settings that change the files of a package.
const BUILD_SETTINGS: [&str; 8] = [
    "config-settings",
    "no-binary",
    "no-build",
    "extra-build",
    "build-constraint",
    "only-binary",
    "python-platform",
    "python-version",
];

#[derive(Deserialize)]
struct Lock {
    #[serde(default)]
    package: Vec<LockedPackage>,
}

#[derive(Deserialize)]
struct LockedPackage {
    name: String,
    version: Option<String>,
    source: Source,
    sdist: Option<Distribution>,
    #[serde(default)]
    wheels: Vec<Distribution>,
}

#[derive(Deserialize)]
struct Source {
    registry: Option<String>,
}

#[derive(Deserialize)]
struct Distribution {
    hash: Option<String>,
}

/// Returns the packages that hashes determine, and the names of all packages.
pub fn parse_lock(text: &str) -> Result<(Vec<Pinned>, Vec<String>)> {
    let lock: Lock = toml::from_str(text).context("Velo cannot read uv.lock")?;
    let pin = |package: &LockedPackage| {
        package.source.registry.as_ref()?;
        let files = package.sdist.iter().chain(&package.wheels);
        let mut hashes = files.map(|file| file.hash.clone()).collect::<Option<Vec<_>>>()?;
        hashes.sort();
        let name = package.name.clone();
        let version = package.version.clone()?;
        Some(Pinned { name, version, hashes, is_source: package.wheels.is_empty(), line: String::new() })
    };
    // uv's report does not show which source it chose for a version that has several. The file is sorted.
    let versions = lock.package.chunk_by(|a, b| (&a.name, &a.version) == (&b.name, &b.version));
    let pinned =
        versions.filter(|sources| sources.len() == 1).filter_map(|sources| pin(&sources[0])).collect();
    Ok((pinned, lock.package.into_iter().map(|package| package.name).collect()))
}

/// Returns the packages of a `pylock.toml` that hashes determine, and the rest of the file.
pub fn parse_pylock(text: &str) -> Result<(Vec<Pinned>, String)> {
    let mut lock: toml::Table = toml::from_str(text).context("Velo cannot read pylock.toml")?;
    let pin = |package: &toml::Value| {
        let wheels = package.get("wheels").and_then(toml::Value::as_array).map_or(&[][..], Vec::as_slice);
        // A relative path would not lead to the file from another directory.
        let hash = |file: &toml::Value| file.get("url").and(file.get("hashes")).map(ToString::to_string);
        let mut hashes = wheels.iter().chain(package.get("sdist")).map(hash).collect::<Option<Vec<_>>>()?;
        hashes.sort();
        let name = normalise(package.get("name")?.as_str()?);
        let version = package.get("version")?.as_str()?.to_owned();
        let line =
            toml::to_string(&toml::Table::from_iter([("packages".into(), vec![package.clone()].into())]))
                .ok()?;
        Some(Pinned { name, version, hashes, is_source: wheels.is_empty(), line })
    };
    let packages = lock.remove("packages");
    let mut pinned =
        Vec::from_iter(packages.iter().filter_map(toml::Value::as_array).flatten().filter_map(pin));
    remove_ambiguous(&mut pinned);
    pinned.retain(|package| !package.hashes.is_empty());
    Ok((pinned, toml::to_string(&lock)?))
}

/// The settings of uv that change the files of packages, as sorted lines, from all places where uv may find them.
pub struct Settings(pub Vec<String>);

impl Settings {
    pub fn read(project: &Path, requirement_options: &[String]) -> Result<Self> {
        let variable = |name| std::env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
        let user = variable("XDG_CONFIG_HOME").or_else(|| Some(variable("HOME")?.join(".config")));
        let system = variable("XDG_CONFIG_DIRS").unwrap_or_else(|| "/etc/xdg".into());
        let shared = user
            .into_iter()
            .chain(std::env::split_paths(&system))
            .chain(["/etc".into()])
            .map(|dir| dir.join("uv/uv.toml"));
        let own = project.ancestors().flat_map(|dir| [dir.join("uv.toml"), dir.join("pyproject.toml")]);
        let mut lines =
            Vec::from_iter(requirement_options.iter().map(|line| line.trim_start_matches('-').to_owned()));
        for path in own.chain(shared).chain(variable("UV_CONFIG_FILE")).filter(|path| path.is_file()) {
            let root: toml::Table = toml::from_str(&read_optional(&path)?.unwrap_or_default())
                .with_context(|| format!("Velo cannot read {}", path.display()))?;
            let keys: &[&str] = if path.ends_with("pyproject.toml") { &["tool", "uv"] } else { &[] };
            let table = keys.iter().try_fold(&root, |table, key| table.get(*key)?.as_table());
            let pip = table.and_then(|table| table.get("pip")?.as_table());
            lines.extend(table.into_iter().chain(pip).flatten().map(|(key, value)| format!("{key}={value}")));
        }
        lines.extend(std::env::vars_os().filter_map(|(name, value)| {
            let key = name.to_str()?.strip_prefix("UV_")?.to_lowercase().replace('_', "-");
            Some(format!("{key}={}", value.display()))
        }));
        lines.retain(|line| BUILD_SETTINGS.iter().any(|prefix| line.starts_with(prefix)));
        lines.sort();
        Ok(Self(lines))
    }

    /// Returns the settings that make uv select the wheels of another platform.
    pub fn foreign_platform(&self) -> String {
        self.0.iter().filter(|line| line.starts_with("python-")).cloned().collect()
    }

    /// Returns whether the user may want a package to be built from source.
    pub fn refuses_wheel(&self, name: &str) -> bool {
        let values = self
            .0
            .iter()
            .filter(|line| line.starts_with("no-binary"))
            .filter_map(|line| line.split_once(['=', ' ']));
        let mut words = values
            .flat_map(|(_, value)| value.split(|c: char| !c.is_ascii_alphanumeric() && !"-_.".contains(c)));
        words.any(|word| [name, "all", "true", "1", "yes", "on"].contains(&normalise(word).as_str()))
    }

    /// Returns whether builds from source can see the other packages of the project.
    pub fn builds_use_environment(&self) -> bool {
        self.0.iter().any(|line| line.starts_with("no-build-isolation") || line.contains("match-runtime"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_select_other_files_are_found_above_the_project() {
        let dir = tempfile::tempdir().unwrap();
        let read = |text: &str| {
            std::fs::write(dir.path().join("uv.toml"), text).unwrap();
            Settings::read(&dir.path().join("project"), &["--no-binary c".into()]).unwrap()
        };
        assert!(read("[pip]\npython-platform = 'macos'").foreign_platform().contains("macos"));
        let settings = read("no-binary-package = ['A_b']");
        assert_eq!(["a-b", "a", "c"].map(|name| settings.refuses_wheel(name)), [true, false, true]);
        assert!(read("no-binary = true").refuses_wheel("a") && !read("no-binary = false").refuses_wheel("a"));
    }
}
