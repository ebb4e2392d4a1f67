//! Parses the DPDK devices of the configuration, and builds their EAL arguments.

use std::fmt;
use std::path::PathBuf;
use std::str::FromStr;

use super::error::DpdkError;

/// The role of a process on a memif. The server must start first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// Creates the socket.
    Server,
    /// Connects to the socket and owns the shared memory.
    Client,
}

/// A DPDK device. Each variant shows the syntax that [`FromStr`] accepts.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub enum Device {
    /// A network card: `0000:17:00.0`. See [`Sharing`](super::Sharing) for the traffic that the host keeps.
    Pci {
        /// Domain, bus, device, function.
        address: String,
        /// Whether DPDK may take all traffic of a card that the host uses: `exclusive:0000:17:00.0`.
        exclusive: bool,
    },
    /// Shared memory between two processes of one host: `memif:server:/run/velo/memif` or
    /// `memif:client:/run/velo/memif`. With `memif:zero-copy:…`, the server accesses the client's mempool
    /// directly.
    ///
    /// Both processes should stop together. If one exits while the other polls, DPDK 22.11 unmaps the ring
    /// from another thread, which can crash the remaining process.
    Memif {
        /// The role of this process.
        role: Role,
        /// The socket.
        socket: PathBuf,
        /// Whether the mbufs are in the shared memory. Only for clients.
        zero_copy: bool,
    },
    /// A kernel interface, used through packet sockets: `af_packet:eth0`.
    AfPacket {
        /// The interface.
        interface: String,
    },
    /// A kernel interface, used through AF_XDP: `af_xdp:eth0`.
    AfXdp {
        /// The interface.
        interface: String,
        /// Whether DPDK may take all traffic of an interface that the host uses: `exclusive:af_xdp:eth0`.
        exclusive: bool,
    },
    /// A virtio front end that connects to a vhost socket: `virtio_user:/run/vhost.sock`.
    VirtioUser {
        /// The socket.
        socket: PathBuf,
    },
    /// A virtio back end, which creates the socket: `vhost:/run/vhost.sock`.
    Vhost {
        /// The socket.
        socket: PathBuf,
    },
    /// A new TAP interface: `tap:velo0`.
    Tap {
        /// Its name.
        interface: String,
    },
    /// Any other virtual device, in the syntax of `--vdev`: `net_ring0` or `net_memif0,role=client,…`.
    Virtual {
        /// Its name and arguments.
        vdev: String,
        /// Whether it may take all traffic of an interface that the host uses:
        /// `exclusive:net_af_xdp0,iface=eth0`.
        exclusive: bool,
    },
}

impl Device {
    /// Whether the device applies backpressure instead of dropping frames.
    pub fn lossless(&self) -> bool {
        match self {
            Self::Memif { .. } | Self::VirtioUser { .. } | Self::Vhost { .. } => true,
            Self::Virtual { vdev, .. } => {
                ["net_memif", "net_virtio_user", "net_vhost"].iter().any(|driver| vdev.starts_with(driver))
            }
            _ => false,
        }
    }

    /// Whether the device needs all mempools in a single file, which the peer process maps.
    pub(super) fn needs_single_file(&self) -> bool {
        match self {
            Self::VirtioUser { .. } | Self::Memif { zero_copy: true, .. } => true,
            Self::Virtual { vdev, .. } => {
                vdev.starts_with("net_virtio_user") || vdev.contains("zero-copy=yes")
            }
            _ => false,
        }
    }

    /// Whether the device needs huge pages. Without them it silently transfers nothing.
    pub(super) fn needs_huge_pages(&self) -> bool {
        match self {
            Self::Pci { .. } | Self::VirtioUser { .. } | Self::AfXdp { .. } => true,
            Self::Virtual { vdev, .. } => {
                ["net_virtio_user", "net_af_xdp"].iter().any(|driver| vdev.starts_with(driver))
            }
            _ => false,
        }
    }

    /// Returns the socket that this process creates, if any.
    pub(super) fn listening_socket(&self) -> Option<&PathBuf> {
        match self {
            Self::Memif { role: Role::Server, socket, .. } | Self::Vhost { socket } => Some(socket),
            _ => None,
        }
    }

    /// Returns the existing kernel interface that the device uses, if any.
    pub(super) fn interface(&self) -> Option<&str> {
        match self {
            Self::AfPacket { interface } | Self::AfXdp { interface, .. } => Some(interface),
            _ => None,
        }
    }

    /// Returns the host interfaces whose traffic the device would capture without `exclusive:`.
    pub(super) fn captured_interfaces(&self) -> Vec<&str> {
        match self {
            Self::AfXdp { interface, exclusive: false } => vec![interface],
            Self::Virtual { vdev, exclusive: false } => captured_by(vdev),
            _ => Vec::new(),
        }
    }

    /// Returns DPDK's name for the device at position `index` of the configuration.
    pub(super) fn dpdk_name(&self, index: usize) -> String {
        match self {
            Self::Pci { address, .. } => address.clone(),
            Self::Memif { .. } => format!("net_memif{index}"),
            Self::AfPacket { .. } => format!("net_af_packet{index}"),
            Self::AfXdp { .. } => format!("net_af_xdp{index}"),
            Self::VirtioUser { .. } => format!("net_virtio_user{index}"),
            Self::Vhost { .. } => format!("net_vhost{index}"),
            Self::Tap { .. } => format!("net_tap{index}"),
            Self::Virtual { vdev, .. } => vdev.split(',').next().unwrap_or_default().into(),
        }
    }

    /// Returns the required data size of an mbuf.
    pub(super) fn data_bytes(&self, sizes: &QueueSizes) -> u32 {
        match self {
            // An mbuf must hold a slot of the kernel's ring, including its header.
            Self::AfPacket { .. } => (sizes.frame_max_bytes + 128).next_power_of_two().clamp(2_048, 32_768),
            Self::Memif { .. } => sizes.frame_max_bytes,
            // Drivers assume at least 2 KiB.
            _ => sizes.frame_max_bytes.max(2_048),
        }
    }

    /// Returns the EAL arguments for the device.
    pub(super) fn arguments(&self, index: usize, sizes: &QueueSizes) -> [String; 2] {
        let name = self.dpdk_name(index);
        let queues = sizes.queues;
        let driver_arguments = match self {
            Self::Pci { address, .. } => return ["-a".into(), address.clone()],
            Self::Virtual { vdev, .. } => return ["--vdev".into(), vdev.clone()],
            Self::Memif { role, socket, zero_copy } => {
                let role = if *role == Role::Server { "server" } else { "client" };
                let zero_copy = if *zero_copy { ",zero-copy=yes" } else { "" };
                format!(
                    "role={role},socket={},socket-abstract=no,bsize={},rsize={}{zero_copy}",
                    socket.display(),
                    memif_slot_bytes(sizes.frame_max_bytes),
                    sizes.descriptors.ilog2(),
                )
            }
            Self::AfPacket { interface } => {
                // The block size must be a multiple of both the frame size and the page size.
                let frame = self.data_bytes(sizes);
                let count = sizes.descriptors;
                let block = frame.max(4_096);
                format!(
                    "iface={interface},qpairs={queues},qdisc_bypass=1,blocksz={block},framesz={frame},framecnt={count}"
                )
            }
            Self::AfXdp { interface, .. } => format!("iface={interface},queue_count={queues},busy_budget=0"),
            Self::VirtioUser { socket } => {
                format!("path={},queues={queues},queue_size={}", socket.display(), sizes.descriptors)
            }
            Self::Vhost { socket } => format!("iface={},queues={queues}", socket.display()),
            Self::Tap { interface } => format!("iface={interface}"),
        };
        ["--vdev".into(), format!("{name},{driver_arguments}")]
    }
}

/// The dimensions of a device's queues.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueSizes {
    pub(super) queues: u32,
    pub(super) frame_max_bytes: u32,
    /// A power of two.
    pub(super) descriptors: u32,
}

/// Returns the slot size of a memif ring. An odd number of cache lines spreads the slots over the cache sets.
pub(super) fn memif_slot_bytes(frame_max_bytes: u32) -> u32 {
    (frame_max_bytes.div_ceil(64) | 1) * 64
}

impl fmt::Display for Device {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Pci { exclusive: true, .. }
        | Self::AfXdp { exclusive: true, .. }
        | Self::Virtual { exclusive: true, .. } = self
        {
            f.write_str(EXCLUSIVE)?;
        }
        match self {
            Self::Pci { address, .. } => f.write_str(address),
            Self::Memif { role: Role::Server, socket, .. } => write!(f, "memif:server:{}", socket.display()),
            Self::Memif { socket, zero_copy: true, .. } => write!(f, "memif:zero-copy:{}", socket.display()),
            Self::Memif { socket, .. } => write!(f, "memif:client:{}", socket.display()),
            Self::AfPacket { interface } => write!(f, "af_packet:{interface}"),
            Self::AfXdp { interface, .. } => write!(f, "af_xdp:{interface}"),
            Self::VirtioUser { socket } => write!(f, "virtio_user:{}", socket.display()),
            Self::Vhost { socket } => write!(f, "vhost:{}", socket.display()),
            Self::Tap { interface } => write!(f, "tap:{interface}"),
            Self::Virtual { vdev, .. } => f.write_str(vdev),
        }
    }
}

impl FromStr for Device {
    type Err = DpdkError;

    fn from_str(text: &str) -> Result<Self, DpdkError> {
        let invalid_device = || {
            DpdkError::Option {
            option: "a device",
            value: text.into(),
            range: "a PCI address such as 0000:17:00.0, memif:server:SOCKET, memif:client:SOCKET, memif:zero-copy:SOCKET, \
                    af_packet:INTERFACE, af_xdp:INTERFACE, virtio_user:SOCKET, vhost:SOCKET, tap:INTERFACE, or a --vdev string \
                    for a virtual device, such as net_ring0; `exclusive:` before a PCI address, af_xdp or a --vdev string takes all traffic of the \
                    device from the host"
                .into(),
        }
        };
        let (text, exclusive) = text.strip_prefix(EXCLUSIVE).map_or((text, false), |device| (device, true));
        if text.starts_with("net_") && !text.contains([' ', '\0', '\n']) {
            return Ok(Self::Virtual { vdev: text.into(), exclusive });
        }
        // EAL treats commas as separators.
        if text.is_empty() || text.contains([',', ' ', '\0', '\n']) {
            return Err(invalid_device());
        }
        if is_pci_address(text) {
            return Ok(Self::Pci { address: text.into(), exclusive });
        }
        if exclusive && !text.starts_with("af_xdp:") {
            return Err(invalid_device());
        }
        let (kind, rest) =
            text.split_once(':').filter(|(_, rest)| !rest.is_empty()).ok_or_else(invalid_device)?;
        Ok(match kind {
            "memif" => {
                let (role, socket) =
                    rest.split_once(':').filter(|(_, path)| !path.is_empty()).ok_or_else(invalid_device)?;
                let (role, zero_copy) = match role {
                    "server" => (Role::Server, false),
                    "client" => (Role::Client, false),
                    "zero-copy" => (Role::Client, true),
                    _ => return Err(invalid_device()),
                };
                Self::Memif { role, socket: socket.into(), zero_copy }
            }
            "af_packet" => Self::AfPacket { interface: rest.into() },
            "af_xdp" => Self::AfXdp { interface: rest.into(), exclusive },
            "virtio_user" => Self::VirtioUser { socket: rest.into() },
            "vhost" => Self::Vhost { socket: rest.into() },
            "tap" => Self::Tap { interface: rest.into() },
            _ => return Err(invalid_device()),
        })
    }
}

/// The prefix that allows DPDK to take a device from the host.
const EXCLUSIVE: &str = "exclusive:";

/// Drivers whose `iface` argument takes no traffic from the host: they copy the traffic, or create the
/// interface or socket themselves.
const NON_CAPTURING_DRIVERS: [&str; 5] =
    ["net_af_packet", "net_pcap", "net_tap", "net_vhost", "net_virtio_user"];

/// Returns the host interfaces that a `--vdev` string captures. Devices can be nested:
/// `net_failsafe0,dev(net_af_xdp0,iface=eth0)`.
fn captured_by(vdev: &str) -> Vec<&str> {
    let mut driver = "";
    let mut captured = Vec::new();
    for word in vdev.split([',', '(', ')']) {
        match word.split_once('=') {
            None if word.starts_with("net_") => driver = word,
            Some(("iface", interface))
                if !NON_CAPTURING_DRIVERS.iter().any(|prefix| driver.starts_with(prefix)) =>
            {
                captured.push(interface);
            }
            // The incoming traffic of a `remote` interface is redirected to the TAP.
            Some(("remote", interface)) if driver.starts_with("net_tap") => captured.push(interface),
            _ => {}
        }
    }
    captured
}

/// Whether `text` has the form `dddd:bb:dd.f` in hexadecimal digits.
fn is_pci_address(text: &str) -> bool {
    let shape = "xxxx:xx:xx.x";
    text.len() == shape.len()
        && text.bytes().zip(shape.bytes()).all(|(got, want)| match want {
            b'x' => got.is_ascii_hexdigit(),
            _ => got == want,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formatting_and_parsing_round_trip() {
        for text in [
            "0000:17:00.0",
            "exclusive:0000:17:00.0",
            "exclusive:af_xdp:veth0",
            "memif:server:/run/m",
            "memif:client:/run/m",
            "memif:zero-copy:/run/m",
            "af_packet:veth0",
            "af_xdp:veth0",
            "virtio_user:/run/v",
            "vhost:/run/v",
            "tap:velo0",
            "net_memif0,role=client,socket=/run/m",
            "exclusive:net_af_xdp0,iface=veth0",
        ] {
            assert_eq!(text.parse::<Device>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn invalid_devices_are_refused() {
        for text in [
            "",
            "eth0",
            "memif:/run/m",
            "memif:server:",
            "tap:",
            "tap:a,b",
            "0000:17:00",
            "memif:peer:/m",
            "exclusive:tap:a",
        ] {
            let error = text.parse::<Device>().unwrap_err().to_string();
            assert!(error.contains("af_packet:INTERFACE"), "{error}");
        }
    }

    #[test]
    fn lists_captured_interfaces() {
        for (text, captured) in [
            ("af_xdp:eth0", &["eth0"][..]),
            ("exclusive:af_xdp:eth0", &[]),
            ("af_packet:eth0", &[]),
            ("net_af_xdp0,iface=eth0", &["eth0"]),
            ("net_af_xdp,start_queue=1,iface=eth0", &["eth0"]),
            ("exclusive:net_af_xdp0,iface=eth0", &[]),
            ("net_mvpp2,iface=eth0,iface=eth1", &["eth0", "eth1"]),
            ("net_tap0,iface=tap0,remote=eth0", &["eth0"]),
            ("net_failsafe0,dev(net_af_xdp0,iface=eth0),dev(net_tap0,iface=tap0)", &["eth0"]),
            ("net_af_packet0,iface=eth0", &[]),
            ("net_pcap0,iface=eth0", &[]),
            ("net_vhost0,iface=/run/vhost.sock", &[]),
            ("net_ring0", &[]),
        ] {
            assert_eq!(text.parse::<Device>().unwrap().captured_interfaces(), captured, "{text}");
        }
    }

    #[test]
    fn slots_do_not_share_a_cache_set() {
        for frame in [60, 1514, 9014, 64_000, 65_407] {
            let slot = memif_slot_bytes(frame);
            assert!(slot >= frame && slot % 128 == 64, "{slot}");
        }
    }
}
