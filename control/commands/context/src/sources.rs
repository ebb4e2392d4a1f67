//! The sources of a command's configuration: a file, the environment and flags.

use std::ffi::OsString;
use std::path::PathBuf;

use anyhow::Context as _;
use velo_config::{Config, Location};

use crate::exit::Failure;
use crate::global::Global;
use crate::instance;

/// The flags that select a configuration. A daemon keeps them, to load it again.
#[derive(Debug, Clone)]
pub struct Sources {
    named_file: Option<PathBuf>,
    /// Dotted keys and their values.
    overrides: Vec<(String, String)>,
    instance: Option<u16>,
}

impl Sources {
    /// Reads the flags.
    pub fn new(global: &Global) -> anyhow::Result<Self> {
        let mut overrides = Vec::new();
        for set in &global.set {
            let (key, value) = set.split_once('=').ok_or_else(|| {
                Failure::usage(format!("--set {set} has no value: write --set SECTION.KEY=VALUE"))
            })?;
            overrides.push((key.trim().to_owned(), value.to_owned()));
        }
        if let Some(dir) = global.data_dir() {
            let absolute = std::path::absolute(&dir).context("--data-dir")?;
            let text = absolute.into_os_string().into_string().map_err(|_| {
                Failure::usage("--data-dir: the path of the data directory must be valid UTF-8")
            })?;
            overrides.push(("node.data_dir".into(), text));
        }
        Ok(Self { named_file: global.config(), overrides, instance: global.instance })
    }

    /// Returns the named file, or else the default file if one exists now.
    pub fn file(&self) -> Option<PathBuf> {
        self.named_file.clone().or_else(|| velo_config::default_file(|name| std::env::var(name).ok()))
    }

    /// Loads the configuration.
    pub fn load(&self) -> anyhow::Result<Config> {
        self.select_instance(Config::load(self.file().as_deref(), read_environment(), &self.overrides)?)
    }

    /// Loads enough to find a running node, although the file is invalid.
    pub fn load_data_dir(&self) -> anyhow::Result<Config> {
        let file = self.file().context("there is no configuration file")?;
        self.select_instance(Config::load_data_dir(&file, read_environment(), &self.overrides)?)
    }

    fn select_instance(&self, mut config: Config) -> anyhow::Result<Config> {
        if let Some(number) = self.instance {
            let first_instance = config.clone();
            let has_dir = self.overrides.iter().any(|(key, _)| key == "node.data_dir");
            instance::select(&mut config, number, has_dir)?;
            for entry in config.changes_since(&first_instance) {
                config.explicit_keys.insert(entry.key, Location::Flag);
            }
        }
        Ok(config)
    }

    /// Returns the flags that start another `velo` for the node with this configuration.
    pub fn to_flags(&self, config: &Config) -> anyhow::Result<Vec<OsString>> {
        let mut flags = Vec::new();
        if let Some(file) = self.file() {
            flags.extend(["--config".into(), std::path::absolute(file)?.into_os_string()]);
        }
        for (key, value) in &self.overrides {
            flags.extend(["--set".into(), format!("{key}={value}").into()]);
        }
        if let Some(number) = self.instance {
            flags.extend(["--instance".into(), number.to_string().into()]);
        }
        // Always pass an absolute path, because the child process may have another working directory.
        flags.extend(["--data-dir".into(), std::path::absolute(&config.node.data_dir)?.into_os_string()]);
        Ok(flags)
    }
}

/// `Config::load` ignores `VELO_DATA_DIR` and `VELO_CONFIG`, which name no section. clap reads them as flags.
fn read_environment() -> impl Iterator<Item = (String, String)> {
    std::env::vars_os().filter_map(|(k, v)| Some((k.into_string().ok()?, v.into_string().ok()?)))
}
