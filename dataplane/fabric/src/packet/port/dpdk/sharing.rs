//! Devices that the kernel uses as well, and what happens to the kernel's traffic when DPDK starts.
//!
//! | driver of the device | what DPDK receives |
//! |---|---|
//! | `mlx4_core`, `mlx5_core` | everything, unless the port is in flow isolated mode; then only what flow rules name |
//! | `mana` | everything; the driver refuses a port whose interface is up |
//! | `vfio-pci` and UIO | everything; the kernel has no interface |
//! | AF_XDP through DPDK | everything that arrives by its queues |
//!
//! If DPDK took the host's only uplink, the host would become unreachable, even by SSH. So a device that the
//! host uses is opened in isolated mode, or refused. The prefix `exclusive:` in the configuration overrides
//! this.
//!
//! Sources: the sections "Bifurcated Driver" and "Flow isolated mode" of DPDK's guides, and its pages on
//! MLX5, MANA and AF_XDP.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};

use super::device::Device;
use super::error::DpdkError;
use super::host::{Card, HostInterface};
use crate::packet::port::ether::netlink::Netlink;

/// The division of a device's traffic between DPDK and the kernel.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Sharing {
    /// DPDK receives everything.
    Exclusive {
        /// The interface of the selected port, for devices that can have several.
        port: Option<Card>,
    },
    /// DPDK receives Velo's UDP ports, and the kernel everything else.
    Shared(HostInterface),
}

impl Sharing {
    /// Determines how the traffic of `device` will be divided. Has no side effects.
    ///
    /// # Errors
    /// [`DpdkError::Prerequisite`] if the device is missing or unusable, or if the host would lose its
    /// network.
    pub fn of(device: &Device) -> Result<Self, DpdkError> {
        let sharing = match device {
            Device::Pci { address, exclusive } => {
                pci_sharing(Path::new("/sys/bus/pci/devices"), address, *exclusive)
            }
            _ => {
                // An argument that names no interface is harmless to the host. DPDK validates its own syntax.
                let allow_missing = matches!(device, Device::Virtual { .. });
                let unused = device
                    .captured_interfaces()
                    .into_iter()
                    .try_for_each(|name| check_unused(name, allow_missing));
                unused.map(|()| Self::Exclusive { port: None })
            }
        };
        sharing.map_err(|(path, reason, advice)| DpdkError::Prerequisite {
            device: device.to_string(),
            path,
            reason,
            advice,
        })
    }

    /// Returns the kernel interface of the selected port, if known.
    pub(super) fn port(&self) -> Option<Card> {
        match self {
            Self::Exclusive { port } => *port,
            Self::Shared(interface) => Some(interface.card),
        }
    }

    /// Returns the interface that is shared with the kernel, if any.
    pub fn shared(&self) -> Option<&HostInterface> {
        match self {
            Self::Shared(interface) => Some(interface),
            Self::Exclusive { .. } => None,
        }
    }
}

/// A failed prerequisite: the path, the error and the suggested fix.
type PrerequisiteError = (PathBuf, io::Error, &'static str);

/// Checks that DPDK may take all traffic of the interface `name`. `allow_missing` accepts a missing
/// interface.
fn check_unused(name: &str, allow_missing: bool) -> Result<(), PrerequisiteError> {
    match Netlink::open().and_then(|mut netlink| HostInterface::read(&mut netlink, name)) {
        Ok(interface) if interface.is_used() => {
            let uses = interface.uses.join(", ");
            let reason = format!("DPDK would take its traffic, and the host would lose its network ({uses})");
            let advice = "use the fabric `xdp`, which leaves other traffic to the kernel, or write `exclusive:` before the device's name";
            Err((name.into(), io::Error::other(reason), advice))
        }
        Ok(_) => Ok(()),
        // `ERANGE` means that the name is too long for an interface.
        Err(reason)
            if allow_missing && matches!(reason.raw_os_error(), Some(libc::ENODEV | libc::ERANGE)) =>
        {
            Ok(())
        }
        Err(reason) => {
            let advice = netlink_advice(&reason, "specify an interface that `ip link` shows");
            Err((name.into(), reason, advice))
        }
    }
}

/// Returns the suggested fix for a failed netlink query.
fn netlink_advice(reason: &io::Error, fallback: &'static str) -> &'static str {
    match reason.raw_os_error() {
        Some(libc::EAFNOSUPPORT) => {
            "let velod use rtnetlink: the drop-in velod-dpdk.conf allows it in systemd"
        }
        _ => fallback,
    }
}

/// Determines the sharing mode of a PCI device. `devices` is the sysfs directory of PCI devices.
fn pci_sharing(devices: &Path, address: &str, exclusive: bool) -> Result<Sharing, PrerequisiteError> {
    let path = devices.join(address);
    if let Err(reason) = fs::metadata(&path) {
        return Err((path, reason, "specify a device that `lspci -D` shows"));
    }
    let driver = fs::read_link(path.join("driver")).ok();
    let driver = driver.as_deref().and_then(Path::file_name).and_then(|name| name.to_str());
    let Some(driver @ ("mlx4_core" | "mlx5_core" | "mana")) = driver else {
        return check_driver(&path, driver).map(|()| Sharing::Exclusive { port: None });
    };
    let interfaces = Netlink::open().and_then(|mut netlink| {
        interface_names(&path.join("net"))
            .iter()
            .map(|name| HostInterface::read(&mut netlink, name))
            .collect()
    });
    let interfaces: Vec<_> = match interfaces {
        Ok(interfaces) => interfaces,
        Err(reason) => {
            let advice = netlink_advice(&reason, "check its interface with `ip link`");
            return Err((path.join("net"), reason, advice));
        }
    };
    bifurcated_sharing(driver, exclusive, interfaces)
        .map_err(|(reason, advice)| (path, io::Error::other(reason), advice))
}

/// Returns the interfaces of a device, without the representors of its virtual functions.
fn interface_names(dir: &Path) -> Vec<String> {
    let is_representor = |name: &String| {
        let port = fs::read_to_string(dir.join(name).join("phys_port_name")).unwrap_or_default();
        port.contains("vf") || port.contains("sf")
    };
    let names = fs::read_dir(dir).into_iter().flatten().flatten();
    let mut names: Vec<_> = names.filter_map(|entry| entry.file_name().into_string().ok()).collect();
    names.retain(|name| !is_representor(name));
    names.sort_unstable();
    names
}

/// Determines the sharing mode of a device that stays bound to its kernel driver.
fn bifurcated_sharing(
    driver: &str,
    exclusive: bool,
    mut interfaces: Vec<HostInterface>,
) -> Result<Sharing, (String, &'static str)> {
    if interfaces.is_empty() {
        let reason = format!("{driver} has no network interface for the device in this namespace");
        return Err((reason, "run velod in the network namespace that has the interface"));
    }
    // Prefer a port that the host does not use.
    let first = interfaces.iter().position(|interface| !interface.is_used()).unwrap_or(0);
    let interface = interfaces.swap_remove(first);
    let port = Some(interface.card);
    if driver == "mana" {
        // The kernel and DPDK cannot use a port at the same time.
        return if interface.card.is_up {
            let reason = format!("the kernel uses its interface {}", interface.name);
            Err((reason, "first take down the interface that DPDK will use (`ip link set INTERFACE down`)"))
        } else {
            Ok(Sharing::Exclusive { port })
        };
    }
    if exclusive || !interface.is_used() {
        Ok(Sharing::Exclusive { port })
    } else {
        Ok(Sharing::Shared(interface))
    }
}

/// Checks that the device is bound to a driver for user-space access.
fn check_driver(path: &Path, driver: Option<&str>) -> Result<(), PrerequisiteError> {
    match driver {
        Some("vfio-pci") => {
            let group = fs::read_link(path.join("iommu_group")).ok();
            let Some(group) = group.as_deref().and_then(Path::file_name).map(Path::new) else {
                return Ok(());
            };
            let group_path = Path::new("/dev/vfio").join(group);
            let mut noiommu_name = std::ffi::OsString::from("noiommu-");
            noiommu_name.push(group);
            let file =
                if group_path.exists() { group_path } else { Path::new("/dev/vfio").join(noiommu_name) };
            match fs::OpenOptions::new().read(true).write(true).open(&file) {
                // Opening fails if another process is using the group.
                Ok(_) => Ok(()),
                Err(reason) => {
                    Err((file, reason, "let velod's user open it, and stop the process that uses it"))
                }
            }
        }
        Some("uio_pci_generic" | "igb_uio") => Ok(()),
        _ => {
            let reason = io::Error::other(format!("bound to {}", driver.unwrap_or("no driver")));
            let advice = "bind the device to vfio-pci (dpdk-devbind.py --bind=vfio-pci ADDRESS); the kernel then has no interface for it";
            Err((path.join("driver"), reason, advice))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::symlink;

    use super::*;
    use crate::packet::port::ether::Mac;

    fn interface(name: &str, is_up: bool, uses: &[&str]) -> HostInterface {
        let mac = Mac([2, 0, 0, 0, 0, name.len() as u8]);
        HostInterface {
            name: name.into(),
            index: 3,
            mac,
            addresses: Vec::new(),
            card: Card { index: 3, mac, mtu: 1500, is_up, master: None },
            uses: uses.iter().map(ToString::to_string).collect(),
        }
    }

    #[test]
    fn a_device_that_the_host_uses_is_shared() {
        let used = interface("ens1", true, &["192.0.2.7"]);
        for driver in ["mlx4_core", "mlx5_core"] {
            let port = Some(used.card);
            assert_eq!(
                bifurcated_sharing(driver, false, vec![used.clone()]),
                Ok(Sharing::Shared(used.clone()))
            );
            assert_eq!(bifurcated_sharing(driver, true, vec![used.clone()]), Ok(Sharing::Exclusive { port }));
            // An unused interface can be taken exclusively.
            let unused = interface("ens1f1", true, &[]);
            let port = Some(unused.card);
            assert_eq!(
                bifurcated_sharing(driver, false, vec![unused.clone()]),
                Ok(Sharing::Exclusive { port })
            );
            assert_eq!(
                bifurcated_sharing(driver, false, vec![used.clone(), unused]),
                Ok(Sharing::Exclusive { port })
            );
        }
    }

    #[test]
    fn mana_needs_an_interface_that_is_down() {
        let up = interface("eth0", true, &["192.0.2.7"]);
        let down = interface("enP1", false, &[]);
        let (reason, advice) = bifurcated_sharing("mana", true, vec![up.clone()]).unwrap_err();
        assert!(reason.contains("eth0") && advice.contains("down"), "{reason}; {advice}");
        let port = Some(down.card);
        assert_eq!(bifurcated_sharing("mana", false, vec![up, down]), Ok(Sharing::Exclusive { port }));
        assert!(bifurcated_sharing("mana", false, Vec::new()).is_err());
    }

    #[test]
    fn a_device_of_another_driver_must_be_bound_to_vfio() {
        let devices = tempfile::tempdir().unwrap();
        let device = |address: &str, driver: &str| {
            let path = devices.path().join(address);
            let driver = devices.path().join(driver);
            fs::create_dir_all(&path).unwrap();
            fs::create_dir_all(&driver).unwrap();
            symlink(driver, path.join("driver")).unwrap();
        };
        for (address, driver) in [("0000:00:04.0", "gve"), ("0000:00:05.0", "ena")] {
            device(address, driver);
            let (path, reason, advice) = pci_sharing(devices.path(), address, false).unwrap_err();
            assert!(
                path.ends_with("driver")
                    && reason.to_string().contains(driver)
                    && advice.contains("vfio-pci")
            );
        }
        device("0000:00:06.0", "vfio-pci");
        assert_eq!(
            pci_sharing(devices.path(), "0000:00:06.0", false).unwrap(),
            Sharing::Exclusive { port: None }
        );
        device("0000:00:07.0", "mlx5_core");
        let (_, reason, advice) = pci_sharing(devices.path(), "0000:00:07.0", false).unwrap_err();
        assert!(reason.to_string().contains("no network interface") && advice.contains("namespace"));
        let error = Sharing::of(&"0000:ff:1f.7".parse().unwrap()).unwrap_err().to_string();
        assert!(error.contains("lspci") && error.starts_with("0000:ff:1f.7"), "{error}");
    }

    #[test]
    fn skips_representor_interfaces() {
        let dir = tempfile::tempdir().unwrap();
        for (name, port) in [("ens1f0np0", "p0"), ("ens1f0r0", "pf0vf0"), ("ens1", ""), ("en3f0s1", "pf0sf1")]
        {
            fs::create_dir(dir.path().join(name)).unwrap();
            fs::write(dir.path().join(name).join("phys_port_name"), port).unwrap();
        }
        assert_eq!(interface_names(dir.path()), ["ens1", "ens1f0np0"]);
    }

    #[test]
    fn a_netlink_error_names_the_systemd_drop_in() {
        let advice = netlink_advice(&io::Error::from_raw_os_error(libc::EAFNOSUPPORT), "");
        let name = advice.split(' ').find(|word| word.ends_with(".conf")).unwrap();
        let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../deploy/systemd");
        let text = fs::read_to_string(dir.join(name)).unwrap();
        let families = text.lines().find_map(|line| line.strip_prefix("RestrictAddressFamilies="));
        assert!(families.is_some_and(|families| families.split(' ').any(|family| family == "AF_NETLINK")));
    }
}
