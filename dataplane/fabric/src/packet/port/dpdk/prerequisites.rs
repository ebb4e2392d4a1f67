//! Checks what DPDK and its devices need before DPDK starts, because DPDK ends the process if something is
//! missing.

use std::fs::{self, OpenOptions};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use super::device::{Device, Role};
use super::error::DpdkError;
use super::mtu::interface_mtu;
use super::options::{DpdkOptions, HugePages};

/// Free huge pages of every size, in MB.
pub(super) fn free_huge_mb() -> u64 {
    let Ok(sizes) = fs::read_dir("/sys/kernel/mm/hugepages") else { return 0 };
    let free = |entry: fs::DirEntry| {
        let name = entry.file_name().into_string().ok()?;
        let page_kb: u64 = name.strip_prefix("hugepages-")?.strip_suffix("kB")?.parse().ok()?;
        let pages =
            |file| -> Option<u64> { fs::read_to_string(entry.path().join(file)).ok()?.trim().parse().ok() };
        // Reserved pages are listed as free, but are not available.
        let free = pages("free_hugepages")?.saturating_sub(pages("resv_hugepages")?);
        Some(free * page_kb / 1024)
    };
    sizes.flatten().filter_map(free).sum()
}

/// Decides whether EAL uses huge pages.
pub(super) fn should_use_huge_pages(options: &DpdkOptions) -> Result<bool, DpdkError> {
    let wanted_mb = options.memory_mb();
    let free_mb = free_huge_mb();
    let huge_page_device = options.devices.iter().find(|device| device.needs_huge_pages());
    match (options.huge_pages, huge_page_device) {
        (HugePages::No, Some(device)) => Err(DpdkError::Option {
            option: "huge_pages",
            value: "no".into(),
            range: format!("yes or auto, because {device} requires huge pages"),
        }),
        (HugePages::No, None) => Ok(false),
        _ if free_mb >= wanted_mb => Ok(true),
        (HugePages::Auto, None) => Ok(false),
        _ => Err(DpdkError::NoHugePages { wanted_mb, free_mb }),
    }
}

/// Checks that the device exists and is usable. Removes a stale socket at the path where this process will
/// listen.
pub(super) fn check_device(device: &Device) -> Result<(), DpdkError> {
    let failed = |path: PathBuf, reason, advice| {
        Err(DpdkError::Prerequisite { device: device.to_string(), path, reason, advice })
    };
    if let Some(interface) = device.interface()
        && let Err(reason) = interface_mtu(interface)
    {
        return failed(interface.into(), reason, "specify an interface that `ip link` shows");
    }
    if let Some(socket) = device.listening_socket()
        && let Err(reason) = remove_stale(socket)
    {
        return failed(
            socket.clone(),
            reason,
            "specify an unused socket in a directory that velod can write to",
        );
    }
    match device {
        Device::Tap { .. } => {
            let path = PathBuf::from("/dev/net/tun");
            match OpenOptions::new().read(true).write(true).open(&path) {
                Ok(_) => Ok(()),
                Err(reason) => failed(path, reason, "load the module tun, and let velod's user open it"),
            }
        }
        Device::VirtioUser { socket } => match UnixStream::connect(socket) {
            Ok(_) => Ok(()),
            Err(reason) => failed(socket.clone(), reason, "start the vhost back end first"),
        },
        // Do not connect: the server would accept the check as its client.
        Device::Memif { role: Role::Client, socket, .. } => match fs::metadata(socket) {
            Ok(_) => Ok(()),
            Err(reason) => failed(socket.clone(), reason, "start the memif server first"),
        },
        _ => Ok(()),
    }
}

/// Removes `socket` if no process listens on it. Fails if its directory does not exist.
fn remove_stale(socket: &Path) -> io::Result<()> {
    match fs::symlink_metadata(socket) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            fs::metadata(
                socket.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new(".")),
            )?;
            Ok(())
        }
        Err(error) => Err(error),
        Ok(metadata) if !metadata.file_type().is_socket() => Err(io::ErrorKind::AlreadyExists.into()),
        Ok(_) => match UnixStream::connect(socket) {
            Err(error) if error.kind() == io::ErrorKind::ConnectionRefused => fs::remove_file(socket),
            Err(error) => Err(error),
            Ok(_) => Err(io::ErrorKind::AddrInUse.into()),
        },
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;

    use super::*;

    #[test]
    fn a_dead_socket_is_removed_and_a_live_one_is_not() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("s");
        let device = |path: &Path| format!("memif:server:{}", path.display()).parse::<Device>().unwrap();
        check_device(&device(&path)).unwrap();
        let listener = UnixListener::bind(&path).unwrap();
        assert!(matches!(check_device(&device(&path)), Err(DpdkError::Prerequisite { .. })));
        assert!(path.exists());
        drop(listener);
        check_device(&device(&path)).unwrap();
        assert!(!path.exists());
        fs::write(&path, "not a socket").unwrap();
        assert!(matches!(check_device(&device(&path)), Err(DpdkError::Prerequisite { .. })));
        assert!(path.exists());
        assert!(check_device(&device(&dir.path().join("none/s"))).is_err());
    }

    #[test]
    fn missing_prerequisites_are_reported() {
        for (device, word) in [
            ("af_packet:velo-none", "ip link"),
            ("af_xdp:velo-none", "ip link"),
            ("virtio_user:/nonexistent/v", "vhost"),
        ] {
            let error = check_device(&device.parse().unwrap()).unwrap_err().to_string();
            assert!(error.contains(word) && error.starts_with(device), "{error}");
        }
    }

    #[test]
    fn missing_huge_pages_are_reported() {
        let device: Device = "memif:client:/tmp/m".parse().unwrap();
        let too_much_mb = free_huge_mb() + 1;
        let options = |huge_pages, device: &Device| DpdkOptions {
            huge_pages,
            memory_mb: Some(too_much_mb),
            ..DpdkOptions::device(device.clone())
        };
        assert!(!should_use_huge_pages(&options(HugePages::Auto, &device)).unwrap());
        assert!(!should_use_huge_pages(&options(HugePages::No, &device)).unwrap());
        let error = should_use_huge_pages(&options(HugePages::Yes, &device)).unwrap_err().to_string();
        assert!(error.contains("vm.nr_hugepages"), "{error}");
        let huge_page_device = "virtio_user:/tmp/v".parse().unwrap();
        let error =
            should_use_huge_pages(&options(HugePages::Auto, &huge_page_device)).unwrap_err().to_string();
        assert!(error.contains("vm.nr_hugepages"), "{error}");
        let error =
            should_use_huge_pages(&options(HugePages::No, &huge_page_device)).unwrap_err().to_string();
        assert!(error.contains("virtio_user:/tmp/v requires huge pages"), "{error}");
    }
}
