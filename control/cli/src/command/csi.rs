//! `velo csi`: mounts content in pods of Kubernetes.

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use velo_api::redact_url;
use velo_csi::{Code, Driver, Status, Volume, Volumes};

use crate::exit::{NOT_FOUND, UNREACHABLE, USAGE};
use crate::get::import;
use crate::interrupt::Interrupt;
use crate::node::Node;

/// Interval between checks for a termination signal.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Mount content in pods, as a driver of Kubernetes' Container Storage Interface
///
/// A pod names its content in an inline volume of the driver csi.velo. The Helm chart starts this command on
/// each host if `csi.enabled` is set.
#[derive(Debug, clap::Args)]
pub struct Csi {
    /// Socket on which the driver accepts calls from kubelet
    #[arg(long, value_name = "SOCKET", default_value = "/var/lib/kubelet/plugins/csi.velo/csi.sock")]
    endpoint: PathBuf,
    /// The directory where kubelet looks for drivers
    #[arg(long, value_name = "DIR", default_value = "/var/lib/kubelet/plugins_registry")]
    registry: PathBuf,
    /// Also allow pods to mount URLs. Velo reads them with the credentials of this node
    #[arg(long)]
    urls: bool,
}

impl Csi {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        velo_config::logging::start("velo-csi", &node.config.log).map_err(anyhow::Error::msg)?;
        let endpoint = std::path::absolute(&self.endpoint)?;
        let registration = std::path::absolute(&self.registry)?.join(format!("{}-reg.sock", velo_csi::NAME));
        let mounts = Mounts { node: node.clone(), allow_urls: self.urls, mounting: Mutex::default() };
        let driver = Arc::new(Driver::new(mounts, node.config.node_name(), endpoint.clone()));
        let interrupt = Interrupt::catch()?;
        for socket in [&endpoint, &registration] {
            let result = velo_csi::serve(Arc::clone(&driver), socket);
            result.with_context(|| format!("cannot listen at {}", socket.display()))?;
        }
        tracing::info!(endpoint = %endpoint.display(), "pods can mount content");
        while !interrupt.is_set() {
            std::thread::sleep(POLL_INTERVAL);
        }
        // Removing the sockets deregisters the driver. Mounts have their own processes, which may keep
        // running.
        for socket in [&registration, &endpoint] {
            let _ = std::fs::remove_file(socket);
        }
        Ok(())
    }
}

/// Serves each volume with its own `velo mount` process.
struct Mounts {
    node: Node,
    allow_urls: bool,
    /// Processes that are still mounting, by target path.
    mounting: Mutex<BTreeMap<PathBuf, Pid>>,
}

impl Mounts {
    /// Starts the process that serves a volume, and waits until it is mounted.
    fn mount(&self, volume: &Volume) -> Result<(), Status> {
        let mut command = Command::new(std::env::current_exe().map_err(internal_error)?);
        command.args(&self.node.flags).args(["--json", "mount", "--detached"]);
        command.args(volume.lazy.then_some("--lazy"));
        command.args(volume.timeout.as_ref().map(|timeout| format!("--timeout={timeout}")));
        command.args(["--", &volume.content]).arg(&volume.target);
        let mut child =
            command.stdin(Stdio::null()).stdout(Stdio::piped()).spawn().map_err(internal_error)?;
        self.mounting.lock().insert(volume.target.clone(), Pid::from_child(&child));
        let mut result = String::new();
        let read = child.stdout.take().map(|stdout| BufReader::new(stdout).read_line(&mut result));
        self.mounting.lock().remove(&volume.target);
        read.transpose().map_err(internal_error)?;
        let result: Value = serde_json::from_str(&result).unwrap_or_default();
        if result["ok"] == true {
            // Reap the child when the volume is unmounted.
            std::thread::spawn(move || child.wait());
            return Ok(());
        }
        child.wait().map_err(internal_error)?;
        let reason = result["error"].as_str().unwrap_or("the mount process exited");
        let code = match result["status"].as_u64().and_then(|status| u8::try_from(status).ok()) {
            Some(USAGE) => Code::InvalidArgument,
            Some(NOT_FOUND) => Code::NotFound,
            Some(UNREACHABLE) => Code::Unavailable,
            _ => Code::Internal,
        };
        Err(Status::new(code, reason))
    }
}

impl Volumes for Mounts {
    fn is_ready(&self) -> bool {
        self.node.velod().is_ok()
    }

    fn publish(&self, volume: &Volume) -> Result<(), Status> {
        if !self.allow_urls && import::is_url(&volume.content) {
            let reason = "pods on this host can mount ids and names, but not URLs: give the content a name, or start `velo csi` with `--urls`";
            return Err(Status::new(Code::InvalidArgument, reason));
        }
        if let Some(folder) = volume.target.parent() {
            std::fs::create_dir_all(folder).map_err(internal_error)?;
        }
        match velo_mount::mounted(&volume.target).map_err(internal_error)? {
            Some(content) if *content == *volume.content => return Ok(()),
            Some(other) => {
                let reason = format!("{} is mounted there already", redact_url(&other.to_string_lossy()));
                return Err(Status::new(Code::AlreadyExists, reason));
            }
            None => {}
        }
        match std::fs::create_dir(&volume.target) {
            Err(error) if error.kind() != io::ErrorKind::AlreadyExists => return Err(internal_error(error)),
            _ => {}
        }
        let (content, target) = (redact_url(&volume.content), volume.target.display());
        self.mount(volume)
            .inspect_err(|status| tracing::warn!(content, %target, error = status.message, "not mounted"))?;
        tracing::info!(content, %target, "mounted");
        Ok(())
    }

    fn cancel(&self, target: &Path) {
        if let Some(process) = self.mounting.lock().get(target) {
            let _ = kill_process(*process, Signal::TERM);
        }
    }

    fn unpublish(&self, target: &Path) -> Result<(), Status> {
        if std::fs::symlink_metadata(target).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            return Ok(());
        }
        if velo_mount::mounted(target).map_err(internal_error)?.is_some() {
            velo_mount::unmount(target).map_err(internal_error)?;
        }
        std::fs::remove_dir(target).map_err(internal_error)?;
        tracing::info!(target = %target.display(), "unmounted");
        Ok(())
    }
}

fn internal_error(error: impl std::fmt::Display) -> Status {
    Status::new(Code::Internal, error.to_string())
}
