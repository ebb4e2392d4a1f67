//! The settings with which the daemons run.
//!
//! They differ from the configuration that a later command reads if a daemon had other flags or variables, or if the
//! file has changed. So each daemon publishes a [`Record`] in the run directory, and `watch.rs` keeps it current.

mod watch;

use std::fs;
use std::os::unix::net::UnixStream;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use velo_api::redact_url;
use velo_config::{Config, ConfigError, Entry, Location, Paths};
use velo_context::node::Node;
use velo_order::Order as _;

pub use watch::watch;

/// The sections that velod reads. The values of the others are taken from velo-control.
const VELOD_SECTIONS: [&str; 4] = ["net.", "fabric.", "store.", "dataplane."];

/// One of the two daemons.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    Data,
    Control,
}

impl Role {
    fn record_file(self, paths: &Paths) -> PathBuf {
        paths.run_dir().join(if self == Self::Data { "velod-settings.json" } else { "control-settings.json" })
    }

    /// Connects to the daemon's socket.
    pub fn connect(self, paths: &Paths) -> std::io::Result<UnixStream> {
        UnixStream::connect(if self == Self::Data { paths.socket() } else { paths.api_socket() })
    }

    /// Returns the record of the running daemon. A daemon of an earlier release has none.
    fn read_record(self, paths: &Paths) -> Option<Record> {
        let ready_file = if self == Self::Data { paths.velod_ready() } else { paths.control_ready() };
        let ready: Value = serde_json::from_slice(&fs::read(ready_file).ok()?).ok()?;
        let record: Record = serde_json::from_slice(&fs::read(self.record_file(paths)).ok()?).ok()?;
        (ready["pid"] == record.pid && self.connect(paths).is_ok()).then_some(record)
    }
}

/// A key and its value, without credentials.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Setting {
    pub key: String,
    pub value: Value,
    /// The place where it was set, or [`Setting::DEFAULT`].
    pub source: String,
}

impl Setting {
    pub const DEFAULT: &str = "default";

    fn new(entry: &Entry) -> Self {
        let mut value = serde_json::to_value(&entry.value).unwrap_or_default();
        redact(&mut value, entry.is_secret());
        let source = match &entry.location {
            Location::Default => Self::DEFAULT.to_owned(),
            location => location.to_string(),
        };
        Self { key: entry.key.clone(), value, source }
    }
}

fn redact(value: &mut Value, is_secret: bool) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| redact(item, is_secret)),
        Value::String(text) if is_secret && !text.is_empty() => "(hidden)".clone_into(text),
        Value::String(text) => *text = redact_url(text),
        _ => {}
    }
}

/// The settings of one daemon. All users can read the file.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    pid: u32,
    #[serde(flatten)]
    settings: Settings,
}

/// The settings of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Settings {
    /// Whether they are those of a running daemon, instead of those that this command has loaded.
    pub running: bool,
    pub file: Option<PathBuf>,
    #[serde(rename = "settings")]
    pub effective: Vec<Setting>,
    /// The edits of the file that take effect at the next start.
    pub after_restart: Vec<Setting>,
    /// The reason why the edited file is not in use.
    pub file_error: Option<String>,
}

impl Settings {
    /// Returns the settings that this process has loaded.
    fn loaded(node: &Node) -> Self {
        let effective = node.config.entries().iter().map(Setting::new).collect();
        Self {
            running: false,
            file: node.sources.file(),
            effective,
            after_restart: Vec::new(),
            file_error: None,
        }
    }

    /// Returns the settings of the running daemons, or else the loaded ones.
    pub fn of(node: &Node) -> Self {
        let records = [Role::Data, Role::Control].map(|role| role.read_record(&node.paths()));
        let merged = records.into_iter().flatten().map(|record| record.settings).reduce(Self::merge_control);
        let settings = merged.unwrap_or_else(|| Self::loaded(node));
        Self { file_error: node.config_error.clone().or(settings.file_error), ..settings }
    }

    fn merge_control(mut self, control: Self) -> Self {
        self.effective.retain(is_for_velod);
        self.effective.extend(control.effective.into_iter().filter(|setting| !is_for_velod(setting)));
        self.after_restart.extend(control.after_restart);
        for settings in [&mut self.effective, &mut self.after_restart] {
            settings.order_by(|a, b| a.key.cmp(&b.key));
            settings.dedup_by(|a, b| a.key == b.key);
        }
        Self { file_error: self.file_error.or(control.file_error), ..self }
    }

    /// Returns the directories of `store.dirs` that are in use, and then those that were added since.
    pub fn store_dirs(&self) -> Vec<PathBuf> {
        let lists =
            self.effective.iter().chain(&self.after_restart).filter(|setting| setting.key == "store.dirs");
        let mut dirs = Vec::new();
        for dir in lists.filter_map(|setting| setting.value.as_array()).flatten().filter_map(Value::as_str) {
            if !dirs.contains(&PathBuf::from(dir)) {
                dirs.push(dir.into());
            }
        }
        dirs
    }

    /// Copies the sections that decide how commands write files, and which directories they must spare.
    pub fn apply_to_command(&self, config: &mut Config) -> serde_json::Result<()> {
        let section = |prefix: &str| {
            let entry = |setting: &Setting| {
                Some((setting.key.strip_prefix(prefix)?.to_owned(), setting.value.clone()))
            };
            Value::Object(self.effective.iter().filter_map(entry).collect())
        };
        config.store = serde_json::from_value(section("store."))?;
        config.cache = serde_json::from_value(section("cache."))?;
        Ok(())
    }

    /// Describes the edits of the file that are not in effect.
    pub fn warning(&self) -> Option<String> {
        if let Some(error) = &self.file_error {
            return Some(format!(
                "the node keeps its previous settings, and cannot restart with this file: {error}"
            ));
        }
        let keys: Vec<String> =
            self.after_restart.iter().map(|setting| format!("`{}`", setting.key)).collect();
        (!keys.is_empty()).then(|| format!("these edits wait for a restart: {}", keys.join(", ")))
    }
}

/// Returns whether an error is a fault of the configuration file, and not of a variable or a flag.
pub fn is_in_file(error: &anyhow::Error) -> bool {
    match error.downcast_ref() {
        Some(
            ConfigError::Syntax { location, .. }
            | ConfigError::UnknownKey { location, .. }
            | ConfigError::Value { location, .. }
            | ConfigError::Limit { location, .. },
        ) => matches!(location, Location::File(..)),
        other => matches!(other, Some(ConfigError::Read { .. })),
    }
}

/// Returns whether a node runs with the configuration file of this command.
pub fn runs_with_file(node: &Node) -> bool {
    let settings = Settings::of(node);
    let resolve = |file: Option<PathBuf>| file.and_then(|file| file.canonicalize().ok());
    let own_file = resolve(node.sources.file());
    settings.running && own_file.is_some() && own_file == resolve(settings.file)
}

fn is_for_velod(setting: &Setting) -> bool {
    VELOD_SECTIONS.iter().any(|section| setting.key.starts_with(section))
}
