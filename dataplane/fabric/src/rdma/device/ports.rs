//! The ports of this host's RDMA devices, as sysfs describes them.
#![forbid(unsafe_code)]

use std::path::{Path, PathBuf};
use std::{fmt, fs};

pub(super) const DEVICES: &str = "/sys/class/infiniband";
const INTERFACES: &str = "/sys/class/net";

/// Identifies a port of a device.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct DevicePort {
    /// The kernel's name of the device, or the name of a libfabric domain.
    pub device: String,
    /// The port, from 1.
    pub number: u32,
}

impl fmt::Display for DevicePort {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} port {}", self.device, self.number)
    }
}

impl DevicePort {
    /// Returns the short form, such as `mlx5_0:1`.
    pub fn label(&self) -> String {
        format!("{}:{}", self.device, self.number)
    }

    /// Whether the port exists and its link is up.
    pub fn is_active(&self) -> bool {
        self.read("state").is_some_and(|state| state.ends_with("ACTIVE"))
    }

    /// Whether the device is Amazon's Elastic Fabric Adapter.
    pub fn is_efa(&self) -> bool {
        fs::read_link(self.hardware().join("driver")).is_ok_and(|driver| driver.ends_with("efa"))
    }

    /// Returns the NUMA node of the device, if it has one.
    pub fn numa_node(&self) -> Option<usize> {
        fs::read_to_string(self.hardware().join("numa_node")).ok()?.trim().parse().ok()
    }

    /// Returns the link speed, if known.
    pub fn rate_bytes_per_s(&self) -> Option<u64> {
        let megabits = match self.read("rate") {
            Some(rate) => parse_megabits(&rate)?,
            None => fs::read_to_string(self.interface().join("speed")).ok()?.trim().parse().ok()?,
        };
        (megabits > 0).then_some(megabits * 125_000)
    }

    /// Returns the device's uverbs entry in sysfs, whose name is also that of its file in `/dev/infiniband`.
    pub(super) fn uverbs_entry(&self) -> Option<PathBuf> {
        let root = Path::new("/sys/class/infiniband_verbs");
        let is_of_device = |entry: &PathBuf| {
            fs::read_to_string(entry.join("ibdev")).is_ok_and(|ibdev| ibdev.trim() == self.device)
        };
        list_dir(root).into_iter().map(|name| root.join(name)).find(is_of_device)
    }

    pub(super) fn directory(&self, root: &Path) -> PathBuf {
        root.join(&self.device).join("ports").join(self.number.to_string())
    }

    fn read(&self, file: &str) -> Option<String> {
        Some(fs::read_to_string(self.directory(DEVICES.as_ref()).join(file)).ok()?.trim().to_owned())
    }

    /// Some providers of libfabric name their domains after network interfaces.
    fn interface(&self) -> PathBuf {
        Path::new(INTERFACES).join(&self.device)
    }

    fn hardware(&self) -> PathBuf {
        let device = Path::new(DEVICES).join(&self.device);
        if device.exists() { device } else { self.interface() }.join("device")
    }
}

/// Returns all ports, whatever their state, in the order of their PCI addresses.
pub fn ports() -> Vec<DevicePort> {
    sorted(ports_in(DEVICES.as_ref()))
}

/// Returns the network interfaces as ports.
pub(super) fn interfaces() -> Vec<DevicePort> {
    list_dir(INTERFACES.as_ref()).into_iter().map(|device| DevicePort { device, number: 1 }).collect()
}

pub(super) fn ports_in(root: &Path) -> impl Iterator<Item = DevicePort> {
    list_dir(root).into_iter().flat_map(move |device| {
        let numbers = list_dir(&root.join(&device).join("ports")).into_iter();
        numbers.filter_map(move |number| {
            Some(DevicePort { device: device.clone(), number: number.parse().ok()? })
        })
    })
}

/// Sorts ports by their place in the host, which is the same on equal hosts. Names depend on the order of probing.
pub(super) fn sorted(ports: impl Iterator<Item = DevicePort>) -> Vec<DevicePort> {
    let mut ports: Vec<_> = ports.collect();
    ports.sort_by_cached_key(|port| {
        (fs::canonicalize(port.hardware()).ok(), port.device.len(), port.device.clone(), port.number)
    });
    ports
}

/// Parses a rate such as `400 Gb/sec (4X NDR)`.
fn parse_megabits(rate: &str) -> Option<u64> {
    Some((rate.split_once(" Gb/sec")?.0.parse::<f64>().ok()? * 1e3) as u64)
}

pub(super) fn list_dir(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rates_are_read_as_the_kernel_writes_them() {
        let rates = ["2.5 Gb/sec (1X SDR)", "800 Gb/sec (4X XDR)", ""];
        assert_eq!(rates.map(parse_megabits), [Some(2_500), Some(800_000), None]);
    }

    #[test]
    fn virtual_devices_are_sorted_by_their_numbers() {
        let ports = ["velo10", "velo9"].map(|name| DevicePort { device: name.to_owned(), number: 1 });
        assert_eq!(sorted(ports.into_iter())[0].device, "velo9");
    }
}
