//! DPDK errors. Their messages suggest a fix.

use std::io;
use std::path::PathBuf;

use crate::plugin::PluginError;

/// An error while starting DPDK or opening a device.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DpdkError {
    /// The plugin cannot be used.
    #[error(transparent)]
    Plugin(#[from] PluginError),
    /// Not enough free huge pages.
    #[error(
        "DPDK needs {wanted_mb} MB of huge pages and {free_mb} MB are free: reserve them (sysctl vm.nr_hugepages={}), and allow them in the container (the chart's `node.hugePages`)",
        .wanted_mb.div_ceil(2)
    )]
    NoHugePages {
        /// The memory that EAL needs.
        wanted_mb: u64,
        /// The free memory in huge pages.
        free_mb: u64,
    },
    /// A prerequisite is not met: the device is missing, unbound or inaccessible.
    #[error("{device}: {}: {reason}; {advice}", .path.display())]
    Prerequisite {
        /// The device, as configured.
        device: String,
        /// The file or interface that was checked.
        path: PathBuf,
        /// The error of the check.
        reason: io::Error,
        /// The suggested fix.
        advice: &'static str,
    },
    /// EAL was started before. It can start only once in a process.
    #[error("DPDK can start only once in a process: restart velod to change its devices")]
    StartedBefore,
    /// EAL did not start.
    #[error("DPDK did not start: {reason} (EAL arguments: {arguments}){}", logged(.log))]
    Eal {
        /// The error.
        reason: io::Error,
        /// The arguments of EAL.
        arguments: String,
        /// The last lines of DPDK's log.
        log: Vec<String>,
    },
    /// There is no such device among those that EAL was started with.
    #[error("there is no DPDK device {index}: {devices} are configured")]
    DeviceMissing {
        /// The requested index.
        index: usize,
        /// The number of configured devices.
        devices: usize,
    },
    /// A device could not be opened.
    #[error("the DPDK device {device} could not be opened: {stage}: {reason}{}", logged(.log))]
    Device {
        /// The device, as configured.
        device: String,
        /// The step that failed.
        stage: &'static str,
        /// The error.
        reason: io::Error,
        /// The last lines of DPDK's log.
        log: Vec<String>,
    },
    /// An option is invalid.
    #[error("{option} of DPDK is {value}, and must be {range}")]
    Option {
        /// The name of the option.
        option: &'static str,
        /// The invalid value.
        value: String,
        /// The valid values.
        range: String,
    },
}

impl DpdkError {
    /// Whether another process is using the device.
    pub fn is_busy(&self) -> bool {
        matches!(self, Self::Prerequisite { reason, .. } if reason.kind() == io::ErrorKind::ResourceBusy)
    }
}

fn logged(log: &[String]) -> String {
    if log.is_empty() { String::new() } else { format!("; DPDK log: {}", log.join(" / ")) }
}
