//! The fabrics and their settings.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{Bytes, Count, DeviceList, value};

/// A transport for pieces.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Fabric {
    /// Reads of a peer's memory over InfiniBand, RoCE or EFA.
    Rdma,
    /// The packet fabric over a device that DPDK drives.
    Dpdk,
    /// The packet fabric over AF_XDP.
    Xdp,
    /// The packet fabric over UDP sockets of the kernel.
    Udp,
    /// TCP streams, which always work.
    Tcp,
}

impl Fabric {
    /// All fabrics, fastest first.
    pub const ALL: [Self; 5] = [Self::Rdma, Self::Dpdk, Self::Xdp, Self::Udp, Self::Tcp];

    /// Returns the name used in the configuration, metrics and messages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Rdma => "rdma",
            Self::Dpdk => "dpdk",
            Self::Xdp => "xdp",
            Self::Udp => "udp",
            Self::Tcp => "tcp",
        }
    }
}

impl FromStr for Fabric {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let found = Self::ALL.into_iter().find(|fabric| fabric.name() == text);
        found.ok_or_else(|| format!("`{text}` is not a fabric: use rdma, dpdk, xdp, udp or tcp"))
    }
}

impl fmt::Display for Fabric {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// Settings of each fabric.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Fabrics {
    /// UDP sockets.
    pub udp: Udp,
    /// AF_XDP.
    pub xdp: Xdp,
    /// DPDK.
    pub dpdk: Dpdk,
    /// RDMA.
    pub rdma: Rdma,
}

/// The packet fabric over UDP sockets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Udp {
    /// UDP address of the first worker. Port 0 selects a free port.
    #[serde(deserialize_with = "value::address")]
    pub listen: SocketAddr,
    /// Address advertised to peers. Defaults to the session's address with the listening port.
    #[serde(with = "value::optional")]
    pub advertise: Option<SocketAddr>,
    /// Number of worker threads, each with its own socket.
    pub workers: Count,
    /// Whether to use segmentation offload (UDP GSO and GRO).
    pub gso: bool,
    /// Time for which a receive call may busy-poll the device.
    pub busy_poll_us: u32,
}

impl Default for Udp {
    fn default() -> Self {
        Self {
            listen: SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 7442),
            advertise: None,
            workers: Count::Auto,
            gso: true,
            busy_poll_us: 0,
        }
    }
}

/// The packet fabric over AF_XDP.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Xdp {
    /// Network interface, or empty to disable AF_XDP. One worker serves all its queues.
    pub interface: String,
    /// UDP port whose traffic bypasses the kernel's network stack.
    pub port: u16,
}

impl Default for Xdp {
    fn default() -> Self {
        Self { interface: String::new(), port: 7510 }
    }
}

/// The packet fabric over a device that DPDK drives.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Dpdk {
    /// Device specification (see `velo.toml`), or empty to disable DPDK.
    pub device: String,
    /// Path of Velo's DPDK plugin, or empty for the default.
    pub plugin: PathBuf,
    /// Additional arguments for DPDK's Environment Abstraction Layer.
    pub eal: Vec<String>,
    /// This node's address on that network, and the network's prefix.
    #[serde(with = "value::optional")]
    pub address: Option<Subnet>,
    /// Router to other networks.
    #[serde(with = "value::optional")]
    pub gateway: Option<IpAddr>,
    /// The first UDP port.
    pub port: u16,
    /// Queues of the device, each with a worker.
    pub queues: Count,
    /// Descriptors of each queue in each direction.
    pub descriptors: Count,
}

impl Default for Dpdk {
    fn default() -> Self {
        Self {
            device: String::new(),
            plugin: PathBuf::new(),
            eal: Vec::new(),
            address: None,
            gateway: None,
            port: 7520,
            queues: Count::Auto,
            descriptors: Count::Auto,
        }
    }
}

/// The RDMA fabric.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Rdma {
    /// Declares the RDMA network trusted and enables the fabric, whose traffic is not encrypted.
    pub trusted: bool,
    /// Devices or ports to use.
    pub devices: DeviceList,
    /// The provider of libfabric that replaces libibverbs. Empty means `efa` for EFA devices, and otherwise none.
    pub provider: String,
    /// Path of Velo's RDMA plugin, or empty for the default.
    pub plugin: PathBuf,
    /// Maximum time for which a peer may access the memory of one read.
    pub lease_ms: u64,
    /// Maximum memory leased to one peer through one port at a time.
    pub lent_per_peer: Bytes,
    /// Whether the device may reorder its accesses to memory.
    pub relaxed_ordering: bool,
    /// The traffic class of packets: their DSCP times four.
    pub traffic_class: u8,
    /// The service level.
    pub service_level: u8,
    /// The partition key, or 0 for the port's first one.
    pub partition: u16,
}

impl Default for Rdma {
    fn default() -> Self {
        Self {
            trusted: false,
            devices: DeviceList::default(),
            provider: String::new(),
            plugin: PathBuf::new(),
            lease_ms: 10_000,
            lent_per_peer: Bytes(32 << 20),
            relaxed_ordering: true,
            traffic_class: 0,
            service_level: 0,
            partition: 0,
        }
    }
}

/// An address within its network, written `192.0.2.1/24`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct Subnet {
    /// The address.
    pub address: IpAddr,
    /// Length of the network prefix.
    pub prefix_bits: u8,
}

impl FromStr for Subnet {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text.split_once('/').and_then(|(address, prefix_bits)| {
            let subnet = Self { address: address.parse().ok()?, prefix_bits: prefix_bits.parse().ok()? };
            (subnet.prefix_bits <= if subnet.address.is_ipv4() { 32 } else { 128 }).then_some(subnet)
        });
        parsed.ok_or_else(|| format!("`{text}` is not an address with a prefix, such as `192.0.2.1/24`"))
    }
}

impl value::OrEmpty for Subnet {
    fn of(text: &str) -> Result<Self, String> {
        text.parse()
    }
}

impl fmt::Display for Subnet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.address, self.prefix_bits)
    }
}
