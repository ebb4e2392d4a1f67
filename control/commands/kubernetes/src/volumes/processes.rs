//! Starts processes that outlive the driver's container.
//!
//! A container in the host's PID namespace ends when its runtime kills the members of its cgroup. So these
//! processes move to a cgroup of their own. They log to a file, which the current driver relays.

use std::ffi::OsString;
use std::fs::{self, File};
use std::io::{self, Seek as _};
use std::os::fd::AsFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};

use anyhow::Context as _;
use rustix::process::{WaitOptions, wait};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use velo_context::node::Node;

const CGROUP: &str = "velo-mounts";
/// Size at which the log is emptied.
const MAX_LOG_BYTES: u64 = 1 << 20;

/// Starts `velo` commands for the driver's node.
pub struct Launcher {
    executable: PathBuf,
    flags: Vec<OsString>,
    cgroup_root: Option<PathBuf>,
    log_writer: File,
    log_reader: File,
}

impl Launcher {
    /// Without `cgroup_root`, the processes stay in the driver's cgroup.
    pub fn new(node: &Node, log: &Path, cgroup_root: Option<PathBuf>) -> io::Result<Self> {
        let format = serde_json::to_value(node.config.log.format)?;
        // Mounts need no other settings. The file can get keys that this release does not know.
        let flags = vec![
            "--config=/dev/null".into(),
            format!("--set=node.name={}", node.config.node_name()).into(),
            format!("--set=log.level={}", node.config.log.level).into(),
            format!("--set=log.format={}", format.as_str().unwrap_or("text")).into(),
            format!("--set=log.collector={}", node.config.log.collector).into(),
            "--data-dir".into(),
            std::path::absolute(node.data_dir())?.into(),
        ];
        let log_writer = File::options().create(true).append(true).mode(0o600).open(log)?;
        Ok(Self {
            executable: std::env::current_exe()?,
            flags,
            cgroup_root,
            log_writer,
            log_reader: File::open(log)?,
        })
    }

    /// Returns the command for a mount process.
    pub fn command(&self) -> Command {
        let mut command = Command::new(&self.executable);
        command.args(&self.flags).current_dir("/");
        command
    }

    /// Starts a [`Self::command`]. [`reap`] collects its exit status.
    pub fn spawn(&self, mut command: Command) -> anyhow::Result<Child> {
        let mut child = command.stderr(self.log_writer.try_clone()?).spawn()?;
        if let Some(root) = &self.cgroup_root {
            move_to_cgroup(root, child.id())
                .or_else(|error| match error.kind() {
                    io::ErrorKind::NotFound => move_in_host_namespace(root, child.id()),
                    _ => Err(error),
                })
                .inspect_err(|_| _ = child.kill())
                .with_context(|| format!("cannot use the cgroup {CGROUP} in {}", root.display()))?;
        }
        Ok(child)
    }

    /// Copies the new lines of the processes' log to standard error.
    pub fn relay_log(&self) -> io::Result<()> {
        let mut reader = &self.log_reader;
        io::copy(&mut reader, &mut io::stderr())?;
        if reader.stream_position()? >= MAX_LOG_BYTES {
            self.log_writer.set_len(0)?;
            reader.rewind()?;
        }
        Ok(())
    }
}

/// Reaps all children that have exited. As process 1, the driver also inherits orphans.
pub fn reap() {
    while let Ok(Some(_)) = wait(WaitOptions::NOHANG) {}
}

/// Runs [`move_to_cgroup`] on a thread in the host's cgroup namespace.
///
/// Docker gives even privileged containers a private namespace. Under systemd's mount option `nsdelegate`, a
/// move to a cgroup outside the writer's namespace fails with `ENOENT`.
fn move_in_host_namespace(root: &Path, process: u32) -> io::Result<()> {
    let root = root.to_owned();
    let thread = std::thread::Builder::new().spawn(move || {
        let namespace = File::open("/proc/1/ns/cgroup")?;
        move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::ControlGroup))?;
        move_to_cgroup(&root, process)
    })?;
    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}

/// Moves a process in the one hierarchy of cgroups version 2, or in all hierarchies of version 1.
fn move_to_cgroup(root: &Path, process: u32) -> io::Result<()> {
    let is_hierarchy = |dir: &Path| dir.join("cgroup.procs").exists();
    let hierarchies: Vec<PathBuf> = if is_hierarchy(root) {
        vec![root.to_owned()]
    } else {
        fs::read_dir(root)?.flatten().map(|entry| entry.path()).filter(|dir| is_hierarchy(dir)).collect()
    };
    if hierarchies.is_empty() {
        return Err(io::Error::other("no cgroup file system is mounted there"));
    }
    for hierarchy in hierarchies {
        let group = hierarchy.join(CGROUP);
        fs::create_dir_all(&group)?;
        // A new cpuset of version 1 has no processors, and accepts no process.
        for setting in ["cpuset.cpus", "cpuset.mems"] {
            if group.join("tasks").exists() && group.join(setting).exists() {
                fs::write(group.join(setting), fs::read(hierarchy.join(setting))?)?;
            }
        }
        match fs::write(group.join("cgroup.procs"), process.to_string()) {
            // The process has failed already, and its output has the reason.
            Err(error) if error.raw_os_error() == Some(rustix::io::Errno::SRCH.raw_os_error()) => break,
            result => result?,
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_2_gets_one_cgroup_below_the_root() {
        let dir = tempfile::tempdir().expect("a directory");
        let root = dir.path();
        assert!(move_to_cgroup(root, 7).is_err(), "no hierarchy");
        // Unlike in version 1, the root has no `cpuset.cpus`, and its subdirectories are no hierarchies.
        for file in ["cgroup.procs", "kubepods.slice/cgroup.procs", "velo-mounts/cpuset.cpus"] {
            let path = root.join(file);
            fs::create_dir_all(path.parent().expect("a parent")).expect("a directory");
            fs::write(path, "").expect("a file");
        }
        move_to_cgroup(root, 7).expect("moved");
        assert_eq!(fs::read_to_string(root.join("velo-mounts/cgroup.procs")).expect("a file"), "7");
        assert!(!root.join("kubepods.slice").join(CGROUP).exists());
    }
}
