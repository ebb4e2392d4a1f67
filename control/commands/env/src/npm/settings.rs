//! The settings of npm that decide what `npm ci` installs.
//!
//! npm reports them, which takes longer than a warm sync. So the pool keeps the report while its sources are unchanged.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::pool::Pool;
use crate::tool;

/// The settings that select packages. All that begin with `allow-` count too.
const SELECTING: &str = "npm-version omit include also only dev optional production os cpu libc install-links legacy-peer-deps \
    strict-peer-deps engine-strict force ignore-scripts strict-allow-scripts";
/// The settings that a shared build gets.
const BUILDING: [&str; 7] = [
    "nodedir",
    "python",
    "runtime",
    "target",
    "build-from-source",
    "allow-scripts",
    "dangerously-allow-all-scripts",
];

/// Returns the settings with which `node_modules` is not what Velo would make, and these values.
fn unsupported() -> [(&'static str, Value); 7] {
    [
        ("bin-links", json!(false)),
        ("dry-run", json!(true)),
        ("global", json!(true)),
        ("install-strategy", json!("linked")),
        ("package-lock", json!(false)),
        ("package-lock-only", json!(true)),
        ("workspaces", json!(false)),
    ]
}

/// The effective settings for one project and user. They contain no credentials.
#[derive(Serialize, Deserialize)]
pub struct Settings {
    values: BTreeMap<String, Value>,
    /// A setting that Velo does not support.
    pub unsupported: Option<String>,
    /// The user's file and the global one.
    pub files: [PathBuf; 2],
    files_hash: String,
}

/// Hashes configuration files, with the variables that they refer to.
fn hash_files<'a>(paths: impl IntoIterator<Item = &'a PathBuf>, mut hasher: blake3::Hasher) -> String {
    for path in paths {
        let text = String::from_utf8_lossy(&fs::read(path).unwrap_or_default()).into_owned();
        let names = text.split("${").skip(1).filter_map(|rest| rest.split(['}', '?']).next());
        hasher.update(format!("{text:?} {:?}", Vec::from_iter(names.map(std::env::var_os))).as_bytes());
    }
    hasher.finalize().to_string()
}

impl Settings {
    pub fn read(project: &Path, node_version: &str, pool: &Pool) -> Result<Self> {
        let is_relevant = |name: &str| {
            name.starts_with("npm_config_") || ["node_env", "home", "path", "prefix"].contains(&name)
        };
        let variables = BTreeMap::from_iter(
            std::env::vars_os().filter(|(name, _)| is_relevant(&name.to_string_lossy().to_lowercase())),
        );
        let path = std::env::var_os("PATH").unwrap_or_default();
        let program = std::env::split_paths(&path)
            .find_map(|dir| dir.join("npm").metadata().ok())
            .map(|file| (file.ino(), file.ctime()));
        let mut hasher = blake3::Hasher::new();
        hasher.update(
            format!("{} {node_version} {variables:?} {program:?}", env!("CARGO_PKG_VERSION")).as_bytes(),
        );
        let cache = pool.hint_path(&format!("{}.npm", hash_files([&project.join(".npmrc")], hasher)));
        let cached = fs::read(&cache).ok().and_then(|bytes| serde_json::from_slice::<Self>(&bytes).ok());
        if let Some(cached) =
            cached.filter(|cached| hash_files(&cached.files, blake3::Hasher::new()) == cached.files_hash)
        {
            return Ok(cached);
        }
        let report = tool::text(Command::new("npm").current_dir(project).args([
            "config",
            "list",
            "--json",
            "--no-update-notifier",
        ]))?;
        let mut values: BTreeMap<String, Value> = serde_json::from_str(&report)?;
        let files = ["userconfig", "globalconfig"]
            .map(|key| values.get(key).and_then(Value::as_str).unwrap_or_default().into());
        let selects_workspaces =
            values.get("workspace").and_then(Value::as_array).is_some_and(|list| !list.is_empty());
        let found = unsupported()
            .into_iter()
            .find(|(key, value)| values.get(*key) == Some(value))
            .map(|(key, _)| key);
        let unsupported = found.or(selects_workspaces.then_some("workspace")).map(str::to_owned);
        values.retain(|key, _| is_selecting(key) || BUILDING.contains(&key.as_str()));
        let settings =
            Self { values, unsupported, files_hash: hash_files(&files, blake3::Hasher::new()), files };
        let _ = fs::write(cache, serde_json::to_vec(&settings)?);
        Ok(settings)
    }

    /// Describes the settings that select packages.
    pub fn selecting(&self) -> String {
        self.values
            .iter()
            .filter(|(key, _)| is_selecting(key))
            .map(|(key, value)| format!("{key}={value}\n"))
            .collect()
    }

    /// Returns the variables that give a shared build its settings.
    pub fn building(&self) -> Vec<(String, String)> {
        let text = |value: &Value| match value {
            Value::Array(list) => Vec::from_iter(list.iter().filter_map(Value::as_str)).join(","),
            Value::Bool(true) => "true".to_owned(),
            _ => value.as_str().unwrap_or_default().to_owned(),
        };
        let set = BUILDING.iter().filter_map(|key| {
            Some((format!("npm_config_{}", key.replace('-', "_")), text(self.values.get(*key)?)))
        });
        set.filter(|(_, value)| !value.is_empty()).collect()
    }

    pub fn ignores_scripts(&self) -> bool {
        self.values.get("ignore-scripts") == Some(&json!(true))
    }

    /// Returns the system, processor and C library for which npm installs optional packages, unless it omits them.
    pub fn optional_platform(&self, is_musl: bool) -> Option<[&str; 3]> {
        let lists = |key: &str| {
            self.values
                .get(key)
                .and_then(Value::as_array)
                .is_some_and(|list| list.contains(&json!("optional")))
        };
        let is_omitted =
            (lists("omit") || self.values.get("optional") == Some(&json!(false))) && !lists("include");
        let cpu = if cfg!(target_arch = "aarch64") { "arm64" } else { "x64" };
        let own = [("os", "linux"), ("cpu", cpu), ("libc", if is_musl { "musl" } else { "glibc" })];
        (!is_omitted)
            .then(|| own.map(|(key, own)| self.values.get(key).and_then(Value::as_str).unwrap_or(own)))
    }
}

fn is_selecting(key: &str) -> bool {
    key.starts_with("allow-") || SELECTING.split_whitespace().any(|selecting| selecting == key)
}
