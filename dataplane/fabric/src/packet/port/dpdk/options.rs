//! The options of DPDK, and the arguments for its environment layer (EAL) that follow from them.

use std::path::PathBuf;

use super::device::{Device, QueueSizes};
use super::error::DpdkError;
use super::mtu::interface_mtu;
use super::table::BURST;

/// Maximum data size of an mbuf: 65,535 bytes minus the headroom.
pub const FRAME_MAX_BYTES: usize = 65_407;
/// Minimum frame size: the minimum MTU of IPv6 plus the Ethernet header.
pub const FRAME_MIN_BYTES: usize = 1_294;
/// Maximum queues of a device.
pub const QUEUES_MAX: usize = 64;
/// Maximum descriptors of a queue in each direction.
pub const DESCRIPTORS_MAX: usize = 4_096;
/// Maximum devices of a process.
pub const DEVICES_MAX: usize = 16;

/// Target size of a shared-memory ring. Fitting into a core's caches matters more than absorbing bursts.
const RING_BYTES: usize = 2 << 20;
/// Descriptors of a PCI device. With jumbo frames they last 0.37 ms at 400 Gbit/s. The driver may lower the number.
const PCI_DESCRIPTORS: usize = 2_048;
/// Memory that EAL and the drivers need for themselves.
const OVERHEAD_BYTES: u64 = 48 << 20;
/// Overhead of an mbuf: its header, its headroom and the mempool's bookkeeping.
const MBUF_OVERHEAD_BYTES: u64 = 128 + 128 + 128;

/// Whether DPDK uses huge pages.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum HugePages {
    /// Use huge pages if enough are free. Otherwise use normal pages, if the devices support that.
    #[default]
    Auto,
    /// Require huge pages.
    Yes,
    /// Use normal pages. This needs no root, and works for memif, vhost, af_packet and tap.
    No,
}

/// Options for starting DPDK. The default has no device.
#[derive(Debug, Clone, Default)]
pub struct DpdkOptions {
    /// Path of the plugin. The default is `VELO_DPDK_PLUGIN`, or the file beside the executable.
    pub plugin: Option<PathBuf>,
    /// The devices. [`Dpdk::open`](super::Dpdk::open) takes an index into this list.
    pub devices: Vec<Device>,
    /// Queues of each device. Each becomes a port with its own worker. 0 means 1.
    pub queues: usize,
    /// Maximum frame size including the Ethernet header, capped by the device. The default follows the MTU
    /// for a kernel interface, and is 9014 for a PCI device and [`FRAME_MAX_BYTES`] for shared memory.
    pub frame_max_bytes: Option<usize>,
    /// Descriptors of a queue in each direction, a power of two. The default depends on the device and the frame size.
    pub descriptors: Option<usize>,
    /// The UDP port of queue 0. Further queues use the following ports, through flow rules if the device has
    /// them.
    pub udp_port: Option<u16>,
    /// Whether to use huge pages.
    pub huge_pages: HugePages,
    /// EAL's memory in MB. The default is computed from the devices.
    pub memory_mb: Option<u64>,
    /// EAL's `--file-prefix`. The default is unique to this process.
    pub file_prefix: Option<String>,
    /// Disables checksum offload for UDP and IPv4.
    pub checksums_in_software: bool,
    /// Additional EAL arguments.
    pub arguments: Vec<String>,
}

impl DpdkOptions {
    /// Returns the default options with one device.
    pub fn device(device: Device) -> Self {
        Self { devices: vec![device], ..Self::default() }
    }

    pub(super) fn validate(&self) -> Result<(), DpdkError> {
        let check_range = |option, value: usize, range: std::ops::RangeInclusive<usize>| {
            if range.contains(&value) {
                return Ok(());
            }
            let range = format!("between {} and {}", range.start(), range.end());
            Err(DpdkError::Option { option, value: value.to_string(), range })
        };
        check_range("the number of devices", self.devices.len(), 1..=DEVICES_MAX)?;
        check_range("the number of queues", self.queues(), 1..=QUEUES_MAX)?;
        if let Some(bytes) = self.frame_max_bytes {
            check_range("the largest frame in bytes", bytes, FRAME_MIN_BYTES..=FRAME_MAX_BYTES)?;
        }
        if let Some(descriptors) = self.descriptors {
            check_range("the number of descriptors", descriptors, 16..=DESCRIPTORS_MAX)?;
            if !descriptors.is_power_of_two() {
                let value = descriptors.to_string();
                let range = "a power of two".into();
                return Err(DpdkError::Option { option: "the number of descriptors", value, range });
            }
        }
        if let Some(port) = self.udp_port {
            check_range("the last UDP port", usize::from(port) + self.queues() - 1, 1..=65_535)?;
        }
        let has_nul = |text: &&String| text.contains('\0');
        if let Some(text) = self.arguments.iter().chain(&self.file_prefix).find(has_nul) {
            let range = "text without a zero byte".into();
            return Err(DpdkError::Option { option: "an argument", value: format!("{text:?}"), range });
        }
        Ok(())
    }

    pub(super) fn queues(&self) -> usize {
        self.queues.max(1)
    }

    /// Returns the maximum frame size for `device`.
    pub(super) fn frame_max_bytes(&self, device: &Device) -> usize {
        let configured = self.frame_max_bytes;
        match (device, device.interface()) {
            (_, Some(interface)) => {
                let link_limit = interface_mtu(interface).unwrap_or(1_500) as usize + 14;
                // A slot of the kernel's ring is limited to 32 KiB, including headers.
                configured
                    .map_or(link_limit, |configured| configured.min(link_limit))
                    .clamp(FRAME_MIN_BYTES, 32_000)
            }
            (Device::Pci { .. }, _) => configured.unwrap_or(9_014),
            (Device::Tap { .. }, _) => configured.unwrap_or(1_514),
            _ => configured.unwrap_or(FRAME_MAX_BYTES),
        }
    }

    fn descriptors(&self, device: &Device, frame_max_bytes: usize) -> usize {
        self.descriptors.unwrap_or(match device {
            Device::Pci { .. } => PCI_DESCRIPTORS,
            _ => (RING_BYTES / frame_max_bytes.next_multiple_of(64)).next_power_of_two().clamp(32, 1_024),
        })
    }

    pub(super) fn sizes(&self, device: &Device) -> QueueSizes {
        let frame_max_bytes = self.frame_max_bytes(device);
        QueueSizes {
            queues: self.queues() as u32,
            frame_max_bytes: frame_max_bytes as u32,
            descriptors: self.descriptors(device, frame_max_bytes) as u32,
        }
    }

    /// Returns the number of mbufs for each queue: enough for both rings, the worker, the mempool cache and
    /// the bursts in flight.
    pub(super) fn mbufs(&self, sizes: &QueueSizes) -> u32 {
        2 * sizes.descriptors + 8 * BURST as u32
    }

    /// Returns the memory size for EAL in MB.
    pub(super) fn memory_mb(&self) -> u64 {
        let device_bytes = |device: &Device| {
            let sizes = self.sizes(device);
            let mbuf_bytes = u64::from(device.data_bytes(&sizes).next_multiple_of(64)) + MBUF_OVERHEAD_BYTES;
            u64::from(self.mbufs(&sizes)) * mbuf_bytes * u64::from(sizes.queues)
        };
        let needed = self.devices.iter().map(device_bytes).sum::<u64>() + OVERHEAD_BYTES;
        self.memory_mb.unwrap_or(needed.div_ceil(1 << 20))
    }

    /// Returns EAL's arguments. `cpus` is the set on which EAL's threads may run.
    pub(super) fn eal_arguments(&self, huge: bool, cpus: &str) -> Vec<String> {
        let prefix = self.file_prefix.clone().unwrap_or_else(|| format!("velo-{}", std::process::id()));
        // One logical core over all CPUs: neither the calling thread nor any that is spawned later gets
        // pinned.
        let mut arguments: Vec<String> =
            ["velo", "--lcores", &format!("0@({cpus})"), "--file-prefix", &prefix, "--no-telemetry"]
                .map(String::from)
                .into();
        arguments.extend(["-m".into(), self.memory_mb().to_string()]);
        // `--in-memory` leaves no files behind. It conflicts with `--no-huge`, for which `--no-shconf` does
        // the same.
        let memory: &[&str] = if huge { &["--in-memory"] } else { &["--no-huge", "--no-shconf"] };
        arguments.extend(memory.iter().map(|&word| word.into()));
        if self.devices.iter().any(Device::needs_single_file) {
            arguments.push("--single-file-segments".into());
        }
        if !self.devices.iter().any(|device| matches!(device, Device::Pci { .. })) {
            arguments.extend(["--no-pci".into(), "--iova-mode=va".into()]);
        }
        for (index, device) in self.devices.iter().enumerate() {
            arguments.extend(device.arguments(index, &self.sizes(device)));
        }
        arguments.extend(self.arguments.iter().cloned());
        arguments
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn memif() -> DpdkOptions {
        DpdkOptions::device("memif:client:/tmp/m".parse().unwrap())
    }

    #[test]
    fn eal_arguments_include_the_device_without_cpu_pinning() {
        let options = DpdkOptions { frame_max_bytes: Some(9_000), file_prefix: Some("x".into()), ..memif() };
        let arguments = options.eal_arguments(false, "0-1").join(" ");
        assert!(
            arguments.starts_with("velo --lcores 0@(0-1) --file-prefix x --no-telemetry -m "),
            "{arguments}"
        );
        assert!(arguments.contains("--no-huge") && !arguments.contains("--in-memory"), "{arguments}");
        let device = "--vdev net_memif0,role=client,socket=/tmp/m,socket-abstract=no,bsize=9024,rsize=8";
        assert!(arguments.ends_with(device), "{arguments}");
        assert!(options.eal_arguments(true, "0").join(" ").contains("--in-memory"));
    }

    #[test]
    fn only_the_configured_pci_device_is_allowlisted() {
        let arguments =
            DpdkOptions::device("0000:17:00.0".parse().unwrap()).eal_arguments(true, "0").join(" ");
        assert!(arguments.ends_with("-a 0000:17:00.0") && !arguments.contains("--no-pci"), "{arguments}");
    }

    #[test]
    fn validation_errors_name_the_option() {
        let error_message = |options: DpdkOptions| options.validate().unwrap_err().to_string();
        assert!(error_message(DpdkOptions::default()).contains("number of devices"));
        assert!(
            error_message(DpdkOptions { frame_max_bytes: Some(70_000), ..memif() }).contains("largest frame")
        );
        assert!(error_message(DpdkOptions { descriptors: Some(100), ..memif() }).contains("power of two"));
        assert!(error_message(DpdkOptions { queues: 65, ..memif() }).contains("queues"));
        assert!(
            error_message(DpdkOptions { udp_port: Some(65_535), queues: 2, ..memif() }).contains("UDP port")
        );
        assert!(
            error_message(DpdkOptions { arguments: vec!["a\0b".into()], ..memif() }).contains("argument")
        );
        memif().validate().unwrap();
    }

    #[test]
    fn memory_holds_every_mbuf() {
        let options = DpdkOptions { frame_max_bytes: Some(64_000), queues: 2, ..memif() };
        let sizes = options.sizes(&options.devices[0]);
        let mbufs = u64::from(options.mbufs(&sizes)) * 2 * 64_384;
        assert!(options.memory_mb() << 20 > mbufs);
    }
}
