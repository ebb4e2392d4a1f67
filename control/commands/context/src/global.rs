//! The options that every command has.

use std::ffi::OsString;
use std::path::PathBuf;

/// Options of all commands.
#[derive(Debug, Clone, clap::Args)]
#[command(next_help_heading = "Global options")]
pub struct Global {
    /// Configuration file [default: ~/.config/velo/velo.toml, for root /etc/velo/velo.toml]
    // An empty variable counts as unset, so the empty path must pass here.
    #[arg(long, global = true, value_name = "FILE", env = "VELO_CONFIG", value_parser = clap::builder::OsStringValueParser::new())]
    pub config: Option<OsString>,
    /// Data directory of the node (the key node.data_dir)
    #[arg(long, global = true, value_name = "DIR", env = "VELO_DATA_DIR", value_parser = clap::builder::OsStringValueParser::new())]
    pub data_dir: Option<OsString>,
    /// Another node on this machine: 1 to 99, each with its own data directory, name and ports
    #[arg(long, global = true, value_name = "NUMBER", env = "VELO_INSTANCE", value_parser = clap::value_parser!(u16).range(..=99))]
    pub instance: Option<u16>,
    /// Use a node on another host, with the token of `velo login` or VELO_ACCESS_TOKEN [env: VELO_SERVER]
    #[arg(long, global = true, value_name = "URL")]
    pub server: Option<String>,
    /// Set a key of the configuration, for example net.trusted=true
    #[arg(long, global = true, value_name = "SECTION.KEY=VALUE")]
    pub set: Vec<String>,
    /// Print the result as one JSON object
    #[arg(long, global = true)]
    pub json: bool,
    /// Print only the result
    #[arg(short, long, global = true)]
    pub quiet: bool,
    /// Print full ids, and do not shorten output to fit the terminal
    #[arg(long, global = true)]
    pub long: bool,
}

impl Global {
    /// The configuration file, if one was named.
    pub fn config(&self) -> Option<PathBuf> {
        non_empty_path(&self.config)
    }

    /// The data directory, if one was named.
    pub fn data_dir(&self) -> Option<PathBuf> {
        non_empty_path(&self.data_dir)
    }
}

fn non_empty_path(path: &Option<OsString>) -> Option<PathBuf> {
    path.clone().filter(|path| !path.is_empty()).map(|path| expand_home(path.into()))
}

/// Replaces a leading `~` that the shell has left, as in `--data-dir=~/velo`.
pub fn expand_home(path: PathBuf) -> PathBuf {
    velo_config::text::expand_home(&path, std::env::home_dir().as_deref())
}
