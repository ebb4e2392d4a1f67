//! Errors of RDMA devices.

use std::ffi::c_int;
use std::fs::OpenOptions;
use std::io;
use std::path::{Path, PathBuf};

use super::ports::DevicePort;
use crate::plugin::PluginError;
use crate::rdma::table::NO_PARTITION;

/// An error while setting up an RDMA device.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RdmaError {
    /// The plugin cannot be used.
    #[error(transparent)]
    Plugin(#[from] PluginError),
    /// A step failed.
    #[error("the RDMA device {device}, port {port}: {stage}: {reason}")]
    Device {
        /// The device name.
        device: String,
        /// The port number.
        port: u32,
        /// The step that failed.
        stage: &'static str,
        /// The error.
        reason: io::Error,
    },
    /// The device's file cannot be opened.
    #[error(
        "cannot open {}: {reason}; a service needs the drop-in of the package velo-rdma, and a container needs the device",
        .file.display()
    )]
    Inaccessible {
        /// The file in `/dev/infiniband`.
        file: PathBuf,
        /// The error.
        reason: io::Error,
    },
    /// libibverbs does not list a device that the kernel has.
    #[error(
        "libibverbs has no driver for {device}: install ibverbs-providers, and load the kernel module ib_uverbs"
    )]
    NoDriver {
        /// The device name.
        device: String,
    },
    /// libfabric does not list a device.
    #[error(
        "libfabric cannot use {device} with the provider {provider}: see `FI_LOG_LEVEL=warn fi_info -p {provider} -t FI_EP_RDM`"
    )]
    NoProvider {
        /// The device name.
        device: String,
        /// The provider.
        provider: String,
    },
    /// The port is not in the configured partition.
    #[error(
        "{port} is not a member of partition {partition:#06x}: check `fabric.rdma.partition` and the subnet manager"
    )]
    NoPartition {
        /// The port.
        port: DevicePort,
        /// The partition key.
        partition: u16,
    },
    /// The device does not support reliable connections.
    #[error(
        "the RDMA device {device} has no reliable connections, which libibverbs needs: set `fabric.rdma.provider`, or use the fabric `udp`"
    )]
    NoReliableConnections {
        /// The device name.
        device: String,
    },
    /// `RLIMIT_MEMLOCK` is too low.
    #[error(
        "the RDMA device {device} cannot lock more memory: this process may lock {limit_mib} MiB, but its RDMA devices need {wanted_mib} MiB; raise RLIMIT_MEMLOCK to {} KiB at least (ulimit -l, LimitMEMLOCK= of the unit), or lower `dataplane.memory`",
        .wanted_mib * 1024
    )]
    MemlockLimit {
        /// The device name.
        device: String,
        /// The locked memory that all devices need together.
        wanted_mib: u64,
        /// The current limit.
        limit_mib: u64,
    },
}

impl RdmaError {
    /// Finds out why a port cannot be opened. Both libraries just omit a device that they cannot use.
    pub(super) fn opening(port: &DevicePort, provider: &str, partition: u16, error: c_int) -> Self {
        let file =
            port.uverbs_entry().and_then(|entry| Some(Path::new("/dev/infiniband").join(entry.file_name()?)));
        if let Some(file) = file
            && let Err(reason) = OpenOptions::new().read(true).write(true).open(&file)
        {
            return Self::Inaccessible { file, reason };
        }
        let device = port.device.clone();
        match error {
            NO_PARTITION => Self::NoPartition { port: port.clone(), partition },
            _ if error != -libc::ENODEV => Self::device(port, "opening it", error),
            _ if provider.is_empty() => Self::NoDriver { device },
            _ => Self::NoProvider { device, provider: provider.to_owned() },
        }
    }

    /// Creates the error for a failed step from a negative error number.
    pub(super) fn device(port: &DevicePort, stage: &'static str, error: c_int) -> Self {
        let reason = io::Error::from_raw_os_error(error.saturating_neg());
        Self::Device { device: port.device.clone(), port: port.number, stage, reason }
    }
}
