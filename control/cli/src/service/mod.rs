//! Starts and stops the systemd services of the Debian package. They run as the owner of the data directory.

mod data_dir;

use std::fs::Metadata;
use std::os::unix::fs::MetadataExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::{Context, bail};
use serde::de::DeserializeOwned;
use velo_context::exit::{FAILED, Failure, Reported};
use velo_context::node::Node;

use crate::supervise::Ready;

const UNITS: [&str; 2] = ["velod.service", "velo-control.service"];

/// Checks that the caller is root, and gives the services their data directory.
pub fn prepare(node: &Node) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() {
        return Err(Failure::usage("--service needs root: run `sudo velo up --service`"));
    }
    data_dir::prepare(node, &UNITS)
}

/// Whether systemd has the services, and they use the data directory of this command.
pub fn manages(node: &Node) -> bool {
    Path::new("/run/systemd/system").is_dir()
        && Path::new("/lib/systemd/system").join(UNITS[0]).exists()
        && data_dir::is_configured(node.data_dir())
}

fn data_dir_metadata(node: &Node) -> anyhow::Result<Metadata> {
    let dir = node.data_dir();
    std::fs::metadata(dir)
        .with_context(|| format!("{} is missing: --service needs Velo's Debian package", dir.display()))
}

/// Runs `velo` as the service user, so that this user owns the files that it creates.
fn run_as_service_user(node: &Node, arguments: &[&str], token: &str) -> anyhow::Result<()> {
    let owner = data_dir_metadata(node)?;
    let mut command = Command::new(std::env::current_exe().context("cannot find the velo executable")?);
    command.args(&node.flags).args(arguments).env("VELO_TOKEN", token).current_dir("/");
    command.uid(owner.uid()).gid(owner.gid()).stdin(Stdio::null()).stdout(Stdio::null());
    let status = command.status().context("cannot run velo as the user of its services")?;
    if !status.success() {
        // The child has printed its error.
        let code = status.code().and_then(|code| u8::try_from(code).ok());
        bail!(Reported(code.unwrap_or(FAILED)));
    }
    Ok(())
}

/// Returns a warning if root has checked a file that the owner of the data directory cannot read.
pub fn check_readable(node: &Node, file: &Path) -> Option<String> {
    let owner =
        data_dir_metadata(node).ok().filter(|dir| dir.uid() != 0 && rustix::process::geteuid().is_root())?;
    let status = Command::new("test").arg("-r").arg(file).uid(owner.uid()).gid(owner.gid()).status().ok()?;
    (!status.success()).then(|| {
        let [dir, file] = [node.data_dir(), file].map(Path::display);
        format!("the owner of {dir} cannot read {file}, so the services would not start with it: let the group {} read it", owner.gid())
    })
}

/// Creates a cluster, with this node as its authority.
pub fn create_cluster(node: &Node) -> anyhow::Result<()> {
    run_as_service_user(node, &["cluster", "init"], "")
}

/// Joins the cluster of the node at this address.
pub fn join(node: &Node, address: &str, token: &str) -> anyhow::Result<()> {
    run_as_service_user(node, &["cluster", "join", address], token)
}

/// Starts both services, and returns when they are ready.
pub fn start(node: &Node) -> anyhow::Result<Ready> {
    let status = Command::new("systemctl").arg("start").args(UNITS).status();
    if !status.context("cannot run systemctl: --service needs systemd")?.success() {
        bail!("the services failed to start: see `journalctl -u velod -u velo-control`");
    }
    let paths = node.paths();
    Ok(Ready {
        velod: read_ready_file(&paths.velod_ready())?,
        control: read_ready_file(&paths.control_ready())?,
    })
}

/// Returns whether systemd runs this process as one of the two services.
pub fn is_service(pid: rustix::process::Pid) -> bool {
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).unwrap_or_default();
    cgroups
        .lines()
        .filter_map(|line| line.split_once("/system.slice/"))
        .any(|(_, unit)| UNITS.contains(&unit))
}

/// Stops both services, and returns when they have ended.
pub fn stop() -> anyhow::Result<()> {
    let status = Command::new("systemctl").args(["--no-ask-password", "stop"]).args(UNITS).status();
    if !status.context("cannot run systemctl")?.success() {
        bail!("the node runs as a service, which systemctl has not stopped: run `sudo velo down`");
    }
    Ok(())
}

fn read_ready_file<T: DeserializeOwned>(path: &Path) -> anyhow::Result<T> {
    let context = || format!("cannot read {}, which the services write", path.display());
    serde_json::from_slice(&std::fs::read(path).with_context(context)?).with_context(context)
}

/// Warns if root runs a node that belongs to the service user, who could not modify the new files afterwards.
pub fn warn_root(node: &Node) {
    let has_other_owner = || std::fs::metadata(node.data_dir()).is_ok_and(|dir| dir.uid() != 0);
    if rustix::process::geteuid().is_root() && Path::new("/run/systemd/system").is_dir() && has_other_owner()
    {
        node.output.warn(format!(
            "{} belongs to another user, who may not read what root writes there: `velo up --service` starts the services",
            node.data_dir().display()
        ));
    }
}
