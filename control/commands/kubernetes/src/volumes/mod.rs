//! The volumes of `velo csi`, each of which has its own `velo mount` process.
//!
//! A FUSE mount breaks for good when its last process ends. So these processes depend on nothing that ends
//! with the driver: not its cgroup, its standard error or its configuration file.

pub mod processes;
pub mod records;

use std::collections::BTreeMap;
use std::io::{self, BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use velo_api::redact_url;
use velo_context::exit::{NOT_FOUND, UNREACHABLE, USAGE};
use velo_context::node::Node;
use velo_copy::get::import;
use velo_csi::{AccessRule, Code, Status, Volume, Volumes};

use self::processes::Launcher;
use self::records::{LISTING, LockedRecord, Record, Records};

/// The options for new volumes.
#[derive(Debug, Clone, clap::Args)]
pub struct Policy {
    /// Also allow pods to mount URLs. Velo reads them with the credentials of this node
    #[arg(long)]
    urls: bool,
    /// Let pods mount only content that a rule allows, such as team=models/*. Can be repeated
    #[arg(long, value_name = "NAMESPACE=CONTENT")]
    allow: Vec<AccessRule>,
    /// Time for which a read waits for its content, unless the volume has its own `timeout`
    #[arg(long, value_name = "TIME", default_value = "60s", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Mount nothing, and exit when the last volume is unmounted or another driver starts
    #[arg(long, hide = true)]
    pub unmount_only: bool,
}

impl Policy {
    fn check(&self, volume: &Volume) -> Result<(), Status> {
        if self.unmount_only {
            return Err(Status::new(
                Code::Unavailable,
                "the pod of Velo's driver is not running on this host",
            ));
        }
        if !self.urls && import::is_url(&volume.content) {
            let reason = "pods on this host can mount ids and names, but not URLs: give the content a name, or start `velo csi` with `--urls` (`csi.urls` in the chart)";
            return Err(Status::new(Code::InvalidArgument, reason));
        }
        if !self.allow.is_empty() && !self.allow.iter().any(|rule| rule.allows(volume)) {
            let (namespace, content) =
                (volume.namespace.as_deref().unwrap_or_default(), redact_url(&volume.content));
            let reason = format!(
                "the namespace `{namespace}` may not mount {content}: add it to `csi.allow` in the chart"
            );
            return Err(Status::new(Code::PermissionDenied, reason));
        }
        Ok(())
    }
}

/// The volumes of this host.
#[derive(Clone)]
pub struct Mounts {
    node: Node,
    policy: Policy,
    records: Records,
    launcher: Arc<Launcher>,
    /// Processes that are still mounting, by target path.
    mounting: Arc<Mutex<BTreeMap<PathBuf, Pid>>>,
}

impl Mounts {
    /// Creates the driver's set of volumes.
    pub fn new(node: &Node, policy: Policy, records: Records, launcher: Arc<Launcher>) -> Self {
        Self { node: node.clone(), policy, records, launcher, mounting: Arc::default() }
    }

    /// Stops the processes that have not mounted their volume yet.
    pub fn cancel_all(&self) {
        for process in self.mounting.lock().values() {
            let _ = kill_process(*process, Signal::TERM);
        }
    }

    /// Starts the process that serves a volume, and waits until it is mounted. Returns the version of the content.
    fn mount(&self, volume: &Volume, id: Option<&str>, lock: &LockedRecord) -> Result<String, Status> {
        let timeout = volume.timeout.clone().unwrap_or(format!("{}ms", self.policy.timeout.as_millis()));
        let mut command = self.launcher.command();
        // A pod would keep an incomplete version for its whole life.
        command.args(["--json", "mount", "--detached", "--complete", &format!("--timeout={timeout}")]);
        command.args(["--lazy", "--no-id"].into_iter().filter(|_| volume.lazy));
        command.args(volume.group.map(|group| format!("--group={group}")));
        command.args(id.map(|id| match id.strip_prefix(LISTING) {
            Some(listing) => format!("--listing={listing}"),
            None => format!("--id={id}"),
        }));
        command.args(["--", &volume.content]).arg(&volume.target);
        command.stdin(lock.share().map_err(internal_error)?).stdout(Stdio::piped());
        let mut child = self.launcher.spawn(command).map_err(internal_error)?;
        self.mounting.lock().insert(volume.target.clone(), Pid::from_child(&child));
        let mut result = String::new();
        let read = child.stdout.take().map(|stdout| BufReader::new(stdout).read_line(&mut result));
        self.mounting.lock().remove(&volume.target);
        read.transpose().map_err(internal_error)?;
        let result: Value = serde_json::from_str(&result).unwrap_or_default();
        if let Some(id) = result["id"].as_str() {
            return Ok(id.to_owned());
        }
        if let Some(listing) = result["listing"].as_str() {
            return Ok(format!("{LISTING}{listing}"));
        }
        let reason = result["error"].as_str().unwrap_or("the mount process exited");
        let code = match result["status"].as_u64().and_then(|status| u8::try_from(status).ok()) {
            Some(USAGE) => Code::InvalidArgument,
            Some(NOT_FOUND) => Code::NotFound,
            Some(UNREACHABLE) => Code::Unavailable,
            _ => Code::Internal,
        };
        Err(Status::new(code, reason))
    }

    /// Mounts a volume, with the version of its `earlier` mount if it had one.
    fn mount_and_record(&self, volume: &Volume, earlier: Option<Record>) -> Result<String, Status> {
        let Some(lock) = self.records.lock(&volume.target).map_err(internal_error)? else {
            return Err(Status::new(
                Code::Aborted,
                "an earlier driver is still mounting this volume: retry later",
            ));
        };
        std::fs::create_dir_all(&volume.target).map_err(internal_error)?;
        if let Some(id) = earlier.filter(|record| record.describes(volume)).and_then(|record| record.id) {
            return self.mount(volume, Some(&id), &lock);
        }
        lock.write(&Record::new(volume, None)).map_err(internal_error)?;
        // Kubelet does not unpublish a volume that it never got.
        let id = self.mount(volume, None, &lock).inspect_err(|_| _ = self.records.remove(&volume.target))?;
        lock.write(&Record::new(volume, Some(id.clone()))).map_err(internal_error)?;
        Ok(id)
    }
}

impl Volumes for Mounts {
    fn is_ready(&self) -> bool {
        self.node.velod().is_ok()
    }

    fn publish(&self, volume: &Volume) -> Result<(), Status> {
        if let Some(folder) = volume.target.parent() {
            std::fs::create_dir_all(folder).map_err(internal_error)?;
        }
        let record = self.records.read(&volume.target).map_err(internal_error)?;
        if let Some(source) = velo_mount::mounted(&volume.target).map_err(internal_error)? {
            match &record {
                // The driver died before it learned the version, so no pod has this mount.
                Some(Record { id: None, .. }) => self.unpublish(&volume.target)?,
                Some(record) if record.describes(volume) => return Ok(()),
                // Mounts of 0.14.0 have no record.
                None if *source == *volume.content => return Ok(()),
                _ => {
                    let reason =
                        format!("{} is mounted there already", redact_url(&source.to_string_lossy()));
                    return Err(Status::new(Code::AlreadyExists, reason));
                }
            }
        }
        // A changed policy does not affect mounted volumes, which kubelet publishes again and again.
        self.policy.check(volume)?;
        let (content, target) = (redact_url(&volume.content), volume.target.display());
        let id = self
            .mount_and_record(volume, record)
            .inspect_err(|status| tracing::warn!(content, %target, error = status.message, "not mounted"))?;
        tracing::info!(content, id, %target, "mounted");
        Ok(())
    }

    fn cancel(&self, target: &Path) {
        if let Some(process) = self.mounting.lock().get(target) {
            let _ = kill_process(*process, Signal::TERM);
        }
    }

    fn unpublish(&self, target: &Path) -> Result<(), Status> {
        if !std::fs::symlink_metadata(target).is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            if velo_mount::mounted(target).map_err(internal_error)?.is_some() {
                velo_mount::unmount(target).map_err(internal_error)?;
            }
            std::fs::remove_dir(target).map_err(internal_error)?;
            tracing::info!(target = %target.display(), "unmounted");
        }
        self.records.remove(target).map_err(internal_error)
    }
}

fn internal_error(error: impl std::fmt::Display) -> Status {
    Status::new(Code::Internal, format!("{error:#}"))
}
