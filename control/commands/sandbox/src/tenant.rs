//! The description of a tenant.

use std::ffi::OsString;
use std::path::PathBuf;

/// A command and everything that it may use. All paths are absolute.
#[derive(Debug, Default)]
pub struct Tenant {
    /// The program and its arguments.
    pub command: Vec<OsString>,
    /// The whole environment. Later entries win.
    pub variables: Vec<(OsString, OsString)>,
    /// The working directory.
    pub workdir: PathBuf,
    /// The root file system. Without one, the tenant gets the host's programs and libraries.
    pub root: Option<PathBuf>,
    /// Further files and directories.
    pub mounts: Vec<Mount>,
    /// The destination of the project among the mounts, and a second path for it.
    pub project: Option<(PathBuf, Option<PathBuf>)>,
    /// Device files, or directories of them.
    pub devices: Vec<PathBuf>,
    /// A directory with the private writes of an earlier tenant, to start from.
    pub restore: Option<PathBuf>,
    /// Whether the private writes are needed after the end.
    pub keeps_writes: bool,
    /// Files to pass as immutable descriptors, each with the variable that receives its number.
    pub descriptors: Vec<(PathBuf, String)>,
    /// Whether the tenant shares the host's network. Otherwise it has only its own loopback device.
    pub host_network: bool,
    /// The limit for all private writes, including `/tmp` and `/dev/shm`. Must not be 0.
    pub scratch_bytes: u64,
    /// Limits that need cgroups.
    pub limits: Limits,
    /// An empty directory, which any number of tenants can use at once.
    pub mount_point: PathBuf,
}

/// A file or directory of the host inside a tenant.
#[derive(Debug, Clone)]
pub struct Mount {
    /// The path on the host.
    pub source: PathBuf,
    /// The path in the tenant.
    pub dest: PathBuf,
    /// The effect of writes.
    pub access: Access,
}

/// The effect of writes to a [`Mount`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Writes fail.
    ReadOnly,
    /// Only the tenant sees its writes. The source must be a directory.
    Overlay,
    /// Writes reach the host.
    Shared,
}

/// Resource limits for all processes of a tenant together.
#[derive(Debug, Default)]
pub struct Limits {
    /// Memory, including private writes. Swap does not extend it.
    pub memory_bytes: Option<u64>,
    /// Processor time per second.
    pub cpus: Option<f64>,
    /// Processes and threads.
    pub pids: Option<u32>,
    /// The cgroup v2 directory in which the tenant's cgroup is created.
    pub parent: Option<PathBuf>,
}
