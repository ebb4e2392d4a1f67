//! Reads the inputs of keys from `uv.lock` and from uv's settings.

use std::path::Path;

use anyhow::{Context, Result};
use serde::Deserialize;

use super::requirements::Pinned;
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
    let lock: Lock = toml::from_str(text).context("uv.lock is invalid: run `uv lock`")?;
    let pin = |package: &LockedPackage| {
        package.source.registry.as_ref()?;
        let files = package.sdist.iter().chain(&package.wheels);
        let mut hashes = files.map(|file| file.hash.clone()).collect::<Option<Vec<_>>>()?;
        hashes.sort();
        let (name, version) = (package.name.clone(), package.version.clone()?);
        Some(Pinned { name, version, hashes, has_wheels: !package.wheels.is_empty(), line: String::new() })
    };
    // uv's report does not show which source it chose for a version that has several. The file is sorted.
    let versions = lock.package.chunk_by(|a, b| (&a.name, &a.version) == (&b.name, &b.version));
    let pinned =
        versions.filter(|sources| sources.len() == 1).filter_map(|sources| pin(&sources[0])).collect();
    Ok((pinned, lock.package.into_iter().map(|package| package.name).collect()))
}

/// Returns the build settings of the project and of the process, as sorted lines.
pub fn build_settings(project: &Path, requirement_options: &[String]) -> Result<String> {
    let mut lines: Vec<String> =
        requirement_options.iter().map(|line| line.trim_start_matches('-').into()).collect();
    for (file, keys) in [("pyproject.toml", &["tool", "uv"][..]), ("uv.toml", &[])] {
        let text = read_optional(&project.join(file))?.unwrap_or_default();
        let root: toml::Table = toml::from_str(&text).with_context(|| format!("{file} is invalid"))?;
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
    Ok(lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_select_other_wheels_are_part_of_keys() {
        let dir = tempfile::tempdir().unwrap();
        let plain = build_settings(dir.path(), &[]).unwrap();
        for setting in ["python-platform = 'macos'", "python-version = '3.9'", "only-binary = ['a']"] {
            std::fs::write(dir.path().join("uv.toml"), format!("[pip]\n{setting}")).unwrap();
            assert_ne!(build_settings(dir.path(), &[]).unwrap(), plain, "{setting}");
        }
    }
}
