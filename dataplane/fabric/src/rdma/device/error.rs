//! Errors of RDMA devices.

use std::ffi::c_int;
use std::io;

use super::DevicePort;
use crate::plugin::PluginError;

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
    /// The device does not support reliable connections.
    #[error(
        "the RDMA device {device} has no reliable connections, which Velo needs (Amazon's EFA has none): use the fabric `udp`"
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
    /// Creates the error for a failed step from a negative error number.
    pub(super) fn device(port: &DevicePort, stage: &'static str, error: c_int) -> Self {
        let reason = io::Error::from_raw_os_error(error.saturating_neg());
        Self::Device { device: port.device.clone(), port: port.number, stage, reason }
    }
}
