//! The settings with which velod runs.
//!
//! They differ from the configuration that a later command reads if `velo up` had `--set` options or
//! variables, or if the file has changed.

use std::fs;
use std::io::{self, Write as _};
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};
use velo_client::node::Node;
use velo_config::Limits;

use crate::supervise::{self, VelodJson};

/// The file in the run directory.
const FILE: &str = "settings.json";

/// The settings that `velo status` and `velo doctor` report. All users can read them, so they contain no
/// secrets.
#[derive(Debug, Serialize, Deserialize)]
pub struct Settings {
    /// Process id of velod.
    pid: u32,
    /// `net.limits`.
    pub limits: Limits,
    /// `store.dirs`.
    pub dirs: Vec<PathBuf>,
}

impl Settings {
    fn configured(node: &Node) -> Self {
        let (limits, dirs) = (node.config.net.limits.clone(), node.config.store.dirs.clone());
        Self { pid: std::process::id(), limits, dirs }
    }

    /// Returns the recorded settings of the running velod, or else the configured ones.
    pub fn of(node: &Node) -> Self {
        Self::recorded(node).unwrap_or_else(|| Self::configured(node))
    }

    fn recorded(node: &Node) -> Option<Self> {
        let paths = node.paths();
        let settings: Self = serde_json::from_slice(&fs::read(paths.run_dir().join(FILE)).ok()?).ok()?;
        let velod: VelodJson = serde_json::from_slice(&fs::read(paths.velod_ready()).ok()?).ok()?;
        (settings.pid == velod.pid && node.velod().is_ok()).then_some(settings)
    }

    /// Records the configuration of this process, which is about to run velod. Writes nothing if velod would
    /// reject the data directory.
    pub fn record(node: &Node) -> io::Result<()> {
        let paths = node.paths();
        let is_in_use = std::os::unix::net::UnixStream::connect(paths.socket()).is_ok();
        if is_in_use || paths.check_format().is_err() || supervise::check_identity(node).is_err() {
            return Ok(());
        }
        fs::create_dir_all(paths.run_dir())?;
        let mut file = tempfile::NamedTempFile::new_in(paths.run_dir())?;
        file.write_all(&serde_json::to_vec(&Self::configured(node))?)?;
        file.as_file().set_permissions(fs::Permissions::from_mode(0o644))?;
        file.persist(paths.run_dir().join(FILE))?;
        Ok(())
    }
}
