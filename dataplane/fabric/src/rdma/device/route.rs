//! Selects the local GID that reaches a peer. The kernel must have a route from that address through its own
//! interface.
//!
//! Two devices in one subnet are therefore both usable, although the kernel prefers one. A VLAN counts as a
//! separate interface. The tables are reread for each connection, so they may change at run time.
#![forbid(unsafe_code)]

use std::collections::HashSet;
use std::fs;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::{Path, PathBuf};

use super::DevicePort;
use crate::packet::port::ether::netlink::Netlink;

/// The GID type, in order of preference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressKind {
    /// In UDP (RoCE v2): routable, and preferred.
    RoceV2,
    /// InfiniBand.
    InfiniBand,
    /// In Ethernet (RoCE v1): reaches the same segment only.
    RoceV1,
}

/// An address of a port.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Address {
    /// The port that has the address.
    pub port: DevicePort,
    /// The index in the port's GID table, which can change at run time.
    pub gid_index: u32,
    /// The address in network order.
    pub gid: [u8; 16],
    /// The GID as an IP address, converted to IPv4 if it is IPv4-mapped.
    pub ip: IpAddr,
    /// The GID type.
    pub kind: AddressKind,
    /// The network interface that it belongs to, if any.
    pub interface: Option<String>,
}

/// Returns the current addresses of all devices.
pub fn addresses() -> Vec<Address> {
    read_addresses(Path::new("/sys/class/infiniband"))
}

/// Returns the current addresses of one port. This reads up to 1,024 table entries, so callers should reuse
/// the result.
pub fn addresses_of(port: &DevicePort) -> Vec<Address> {
    let mut entries = Vec::new();
    read_port(Path::new("/sys/class/infiniband"), port, &mut entries);
    sort_and_dedup(entries)
}

fn read_addresses(root: &Path) -> Vec<Address> {
    let mut entries = Vec::new();
    for device in list_dir(root) {
        for number in list_dir(&root.join(&device).join("ports")) {
            let Ok(number) = number.parse() else { continue };
            read_port(root, &DevicePort { device: device.clone(), number }, &mut entries);
        }
    }
    sort_and_dedup(entries)
}

fn read_port(root: &Path, port: &DevicePort, entries: &mut Vec<Address>) {
    let dir = root.join(&port.device).join("ports").join(port.number.to_string());
    for index in list_dir(&dir.join("gids")) {
        let Ok(gid_index) = index.parse() else { continue };
        let read = |table: &str| fs::read_to_string(dir.join(table).join(&index)).ok();
        let Some(gid) = read("gids").and_then(|gid| gid.trim().parse::<Ipv6Addr>().ok()) else {
            continue;
        };
        if gid.is_unspecified() {
            continue;
        }
        let kind = match read("gid_attrs/types").as_deref().map(str::trim) {
            Some("RoCE v2") => AddressKind::RoceV2,
            Some("IB/RoCE v1") if is_ethernet(&dir) => AddressKind::RoceV1,
            _ => AddressKind::InfiniBand,
        };
        let interface = read("gid_attrs/ndevs").map(|name| name.trim().to_owned());
        let (ip, gid) = (gid.to_canonical(), gid.octets());
        entries.push(Address { port: port.clone(), gid_index, gid, ip, kind, interface });
    }
}

/// Sorts addresses by preference and removes duplicates.
fn sort_and_dedup(mut entries: Vec<Address>) -> Vec<Address> {
    entries.sort_by(|a, b| {
        // Link-local addresses come last.
        let local = |ip: IpAddr| matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local());
        let key = |address: &Address| {
            (address.kind, local(address.ip), address.port.device.clone(), address.gid_index)
        };
        key(a).cmp(&key(b))
    });
    // Most devices list an address once for each GID type, so keep the best. VLANs may share an address with
    // their parent.
    let mut seen = HashSet::new();
    entries.retain(|address| seen.insert((address.port.clone(), address.gid, address.interface.clone())));
    entries
}

/// Returns the uverbs entry of a device in sysfs.
pub(super) fn uverbs_entry(device: &str) -> Option<PathBuf> {
    let root = Path::new("/sys/class/infiniband_verbs");
    let belongs_to_device = |name: &String| {
        fs::read_to_string(root.join(name).join("ibdev")).is_ok_and(|ibdev| ibdev.trim() == device)
    };
    list_dir(root).into_iter().find(belongs_to_device).map(|name| root.join(name))
}

/// Whether a port exists and is active.
pub fn is_active(port: &DevicePort) -> bool {
    let state = format!("/sys/class/infiniband/{}/ports/{}/state", port.device, port.number);
    fs::read_to_string(state).is_ok_and(|state| state.trim().ends_with("ACTIVE"))
}

fn is_ethernet(port: &Path) -> bool {
    fs::read_to_string(port.join("link_layer")).is_ok_and(|layer| layer.trim() == "Ethernet")
}

fn list_dir(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().into_string().ok()).collect()
}

/// Returns the source address that the kernel selects for `peer`.
///
/// # Errors
/// Fails if there is no route.
fn source_address_for(peer: IpAddr) -> io::Result<IpAddr> {
    let any: SocketAddr =
        if peer.is_ipv4() { ([0, 0, 0, 0], 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let socket = UdpSocket::bind(any)?;
    // Sends nothing: the kernel looks the route up.
    socket.connect((peer, 9))?;
    Ok(socket.local_addr()?.ip())
}

/// Returns `None` if an address cannot reach a peer, and otherwise whether it uses the kernel's preferred
/// route.
type RouteCheck<'a> = &'a mut dyn FnMut(&Address, IpAddr) -> Option<bool>;

/// Implements [`RouteCheck`] with the kernel's routing table. Of two devices in one subnet, both reach the peer,
/// but only one is preferred.
fn check_kernel_route(netlink: &mut Option<Netlink>, local: &Address, peer: IpAddr) -> Option<bool> {
    let (Some(netlink), Some(name)) = (netlink, &local.interface) else {
        return source_address_for(peer).is_ok_and(|source| source == local.ip).then_some(true);
    };
    let index = netlink.index(name).ok()?;
    let route = netlink.route(Some(index), peer).ok()??;
    if route.source.is_some_and(|source| source != local.ip) {
        return None;
    }
    Some(netlink.route(None, peer).ok().flatten().is_some_and(|first| first.interface == Some(index)))
}

/// Returns the best pair of a local address and a remote GID that reach each other. RoCE uses the routing
/// table, and InfiniBand the subnet prefix.
pub fn select_route<'a>(local: &'a [Address], remote: &[[u8; 16]]) -> Option<(&'a Address, [u8; 16])> {
    let mut netlink = Netlink::open().ok();
    select_route_with(local, remote, &mut |local, peer| check_kernel_route(&mut netlink, local, peer))
}

fn select_route_with<'a>(
    local: &'a [Address],
    remote: &[[u8; 16]],
    reaches: RouteCheck<'_>,
) -> Option<(&'a Address, [u8; 16])> {
    let mut fallback = None;
    for local in local {
        for remote in remote {
            let ip = Ipv6Addr::from(*remote).to_canonical();
            let reached = match local.kind {
                AddressKind::InfiniBand => (local.gid[..8] == remote[..8]).then_some(true),
                _ if local.ip.is_ipv4() != ip.is_ipv4() => None,
                _ => reaches(local, ip),
            };
            match reached {
                Some(true) => return Some((local, *remote)),
                Some(false) => drop(fallback.get_or_insert((local, *remote))),
                None => {}
            }
        }
    }
    fallback
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Writes the sysfs tables of a port.
    fn write_tables(root: &Path, gids: &[(&str, &str, &str, &str)]) {
        let port = root.join("mlx5_0/ports/1");
        for dir in ["gids", "gid_attrs/types", "gid_attrs/ndevs"] {
            let _ = fs::remove_dir_all(port.join(dir));
            fs::create_dir_all(port.join(dir)).unwrap();
        }
        fs::write(port.join("link_layer"), "Ethernet\n").unwrap();
        for (index, gid, kind, interface) in gids {
            fs::write(port.join("gids").join(index), format!("{gid}\n")).unwrap();
            fs::write(port.join("gid_attrs/types").join(index), format!("{kind}\n")).unwrap();
            fs::write(port.join("gid_attrs/ndevs").join(index), format!("{interface}\n")).unwrap();
        }
    }

    const LOCAL: &str = "fe80:0000:0000:0000:0202:03ff:fe04:0506";
    const PLAIN: &str = "0000:0000:0000:0000:0000:ffff:0a01:0001";
    const VLAN: &str = "0000:0000:0000:0000:0000:ffff:0a02:0001";

    #[test]
    fn addresses_are_read_from_the_kernels_tables() {
        let root = tempfile::tempdir().unwrap();
        let none = ("5", "0000:0000:0000:0000:0000:0000:0000:0000", "", "");
        let gids = [
            ("0", LOCAL, "IB/RoCE v1", "eth0"),
            ("1", LOCAL, "RoCE v2", "eth0"),
            ("2", PLAIN, "IB/RoCE v1", "eth0"),
            ("3", PLAIN, "RoCE v2", "eth0"),
            ("4", VLAN, "RoCE v2", "eth0.7"),
            none,
            ("6", LOCAL, "RoCE v2", "eth0.7"),
        ];
        write_tables(root.path(), &gids);
        let entries = read_addresses(root.path());
        let entry_for =
            |ip: &str| entries.iter().find(|address| address.ip == ip.parse::<IpAddr>().unwrap()).unwrap();
        assert_eq!(entries.len(), 4, "each address of each interface once");
        assert_eq!((entry_for("10.1.0.1").gid_index, entry_for("10.1.0.1").kind), (3, AddressKind::RoceV2));
        assert_eq!(entry_for("10.2.0.1").interface.as_deref(), Some("eth0.7"));
        assert_eq!(entry_for("fe80::202:3ff:fe04:506").gid_index, 1);
    }

    /// Looks up routes of the form (network, interface, source). The first match is the preferred one.
    fn fake_route_check<'a>(
        routes: &'a [([u8; 3], &'a str, [u8; 4])],
    ) -> impl FnMut(&Address, IpAddr) -> Option<bool> + 'a {
        move |local, peer| {
            let IpAddr::V4(peer) = peer else { return None };
            let mut matching = routes.iter().filter(|(network, ..)| peer.octets()[..3] == *network);
            let first = matching.clone().next()?;
            let (_, interface, _) = matching.find(|(_, interface, source)| {
                local.interface.as_deref() == Some(interface) && local.ip == IpAddr::from(*source)
            })?;
            Some(*interface == first.1)
        }
    }

    fn gid(ip: &str) -> [u8; 16] {
        address(AddressKind::RoceV2, ip).gid
    }

    #[test]
    fn route_selection_follows_vlan_changes_in_the_gid_table() {
        let root = tempfile::tempdir().unwrap();
        let routes = [([10, 1, 0], "eth0", [10, 1, 0, 1]), ([10, 2, 0], "eth0.7", [10, 2, 0, 1])];
        let index = || {
            let local = read_addresses(root.path());
            let peer = [gid("10.2.0.9")];
            let selected = select_route_with(&local, &peer, &mut fake_route_check(&routes));
            selected.map(|(local, to)| (local.gid_index, local.interface.clone(), to == peer[0]))
        };
        write_tables(root.path(), &[("0", LOCAL, "RoCE v2", "eth0"), ("1", PLAIN, "RoCE v2", "eth0")]);
        assert_eq!(index(), None, "the VLAN does not exist yet");
        let vlan = |index| [("1", PLAIN, "RoCE v2", "eth0"), (index, VLAN, "RoCE v2", "eth0.7")];
        write_tables(root.path(), &vlan("4"));
        assert_eq!(index(), Some((4, Some("eth0.7".to_owned()), true)));
        write_tables(root.path(), &vlan("2"));
        assert_eq!(index(), Some((2, Some("eth0.7".to_owned()), true)), "the GID index changed");
        write_tables(root.path(), &vlan("4")[..1]);
        assert_eq!(index(), None, "the VLAN was removed");
    }

    #[test]
    fn all_devices_of_a_subnet_are_usable_and_the_preferred_route_wins() {
        let address_on = |interface: &str, ip: &str| Address {
            interface: Some(interface.to_owned()),
            ..address(AddressKind::RoceV2, ip)
        };
        let (one, two) = (address_on("eth0", "10.1.0.1"), address_on("eth1", "10.1.0.2"));
        let routes = [([10, 1, 0], "eth1", [10, 1, 0, 2]), ([10, 1, 0], "eth0", [10, 1, 0, 1])];
        let remote = [gid("10.3.0.9"), gid("10.1.0.9")];
        let chosen = |local: &[Address]| {
            select_route_with(local, &remote, &mut fake_route_check(&routes))
                .map(|(local, to)| (local.ip, to))
        };
        assert_eq!(chosen(&[one.clone(), two.clone()]), Some((two.ip, remote[1])));
        // The other device also works on its own.
        assert_eq!(chosen(std::slice::from_ref(&one)), Some((one.ip, remote[1])));
        // An address on the wrong interface reaches nothing.
        assert_eq!(chosen(&[address_on("eth0", "10.1.0.2")]), None);
    }

    fn address(kind: AddressKind, ip: &str) -> Address {
        let port = DevicePort { device: "rxe0".to_owned(), number: 1 };
        let ip: IpAddr = ip.parse().unwrap();
        let gid = match ip {
            IpAddr::V4(v4) => v4.to_ipv6_mapped().octets(),
            IpAddr::V6(v6) => v6.octets(),
        };
        Address { port, gid_index: 1, gid, ip, kind, interface: None }
    }

    #[test]
    fn selects_a_reachable_address_pair() {
        let (far, local) =
            (address(AddressKind::RoceV2, "10.1.2.3"), address(AddressKind::RoceV2, "127.0.0.1"));
        let both = [far, local.clone()];
        let remote = [gid("fe80::1"), gid("127.0.0.9")];
        assert_eq!(select_route(&both, &remote), Some((&local, gid("127.0.0.9"))));
        assert_eq!(select_route(&both[..1], &remote), None);
        let infiniband = [address(AddressKind::InfiniBand, "fe80::a:b:c:d")];
        let remote = [gid("fe80:1::1"), gid("fe80::1:2:3:4")];
        assert_eq!(select_route(&infiniband, &remote), Some((&infiniband[0], remote[1])));
    }
}
