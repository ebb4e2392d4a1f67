//! The IP addresses of this host, in the order in which peers should try them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};

use if_addrs::{IfAddr, Interface};
use velo_order::Order as _;

/// Name prefixes of the devices that connect local containers and virtual machines. On another host, their
/// addresses lead elsewhere.
const HOST_ONLY_DEVICES: [&str; 15] = [
    "docker",
    "br-",
    "podman",
    "virbr",
    "vboxnet",
    "vmnet",
    "lxc",
    "lxd",
    "incus",
    "cni",
    "flannel",
    "cilium",
    "vxlan.calico",
    "kube-",
    "nodelocaldns",
];
/// Addresses that are reserved for documentation, and therefore select the default routes.
const DEFAULT_ROUTES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// An address of this host with its subnet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Network {
    pub(super) ip: IpAddr,
    pub(super) prefix_bits: u32,
}

impl Network {
    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        let common_bits = match (self.ip, ip) {
            (IpAddr::V4(own), IpAddr::V4(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            (IpAddr::V6(own), IpAddr::V6(other)) => (own.to_bits() ^ other.to_bits()).leading_zeros(),
            _ => return false,
        };
        common_bits >= self.prefix_bits
    }
}

/// The usable addresses of this host.
#[derive(Debug, Default)]
pub(super) struct HostAddresses {
    /// Best first. It may have duplicates, and is empty if only loopback is usable.
    pub(super) ips: Vec<IpAddr>,
    /// The network over which the node has joined.
    pub(super) joined: Option<Network>,
}

impl HostAddresses {
    /// Reads the kernel's routes and devices. Sends nothing. `join_targets` are addresses of the member at
    /// which this node has joined.
    pub(super) fn read(join_targets: &[SocketAddr]) -> Self {
        if !join_targets.is_empty() && join_targets.iter().all(|target| target.ip().is_loopback()) {
            return Self::default();
        }
        let joined = join_targets.iter().find_map(|target| source_address(target.ip()));
        let mut ips: Vec<IpAddr> =
            joined.into_iter().chain(DEFAULT_ROUTES.into_iter().filter_map(source_address)).collect();
        // A sandbox may forbid the listing. The routes then have to suffice.
        let mut devices = if_addrs::get_if_addrs().unwrap_or_default();
        devices.retain(|device| device.is_oper_up() && !device.is_link_local() && device.name != "lo");
        devices.order_by_key(|device| device.ip().is_ipv6());
        let is_host_only =
            |device: &Interface| HOST_ONLY_DEVICES.iter().any(|prefix| device.name.starts_with(prefix));
        ips.extend(devices.iter().filter(|device| !is_host_only(device)).map(Interface::ip));
        if ips.is_empty() {
            ips.extend(devices.first().map(Interface::ip));
        }
        let joined = devices.iter().find(|device| Some(device.ip()) == joined).map(|device| {
            let prefix_bits = match &device.addr {
                IfAddr::V4(address) => address.prefixlen,
                IfAddr::V6(address) => address.prefixlen,
            };
            Network { ip: device.ip(), prefix_bits: prefix_bits.into() }
        });
        Self { ips, joined }
    }
}

/// Returns the address to bind for a socket that sends to `peer`.
pub(super) fn unspecified_for(peer: IpAddr) -> SocketAddr {
    if peer.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() }
}

/// Returns the source address that the kernel selects for `peer`, if other hosts can use it.
fn source_address(peer: IpAddr) -> Option<IpAddr> {
    let socket = UdpSocket::bind(unspecified_for(peer)).ok()?;
    socket.connect((peer, 9)).ok()?;
    let ip = socket.local_addr().ok()?.ip();
    let needs_scope = matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
    (!ip.is_loopback() && !ip.is_unspecified() && !needs_scope).then_some(ip)
}
