//! Selects the local GID that reaches a peer. The kernel must have a route from that address through its own
//! interface.
//!
//! Two devices in one subnet are therefore both usable, although the kernel prefers one. A VLAN counts as a
//! separate interface. Routes are looked up for each connection, so they may change at run time.
#![forbid(unsafe_code)]

use std::collections::HashSet;
use std::fs;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;

use super::ports::{DEVICES, DevicePort, list_dir, ports_in};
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
    /// The IP address of a libfabric domain. It is unspecified if the provider does not use IP.
    Libfabric,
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
    read_addresses(DEVICES.as_ref())
}

/// Returns the current addresses of one port. This reads up to 1,024 table entries, so callers should reuse
/// the result.
pub(super) fn addresses_of(port: &DevicePort) -> Vec<Address> {
    let mut entries = Vec::new();
    read_port(DEVICES.as_ref(), port, &mut entries);
    sort_and_dedup(entries)
}

fn read_addresses(root: &Path) -> Vec<Address> {
    let mut entries = Vec::new();
    ports_in(root).for_each(|port| read_port(root, &port, &mut entries));
    sort_and_dedup(entries)
}

fn read_port(root: &Path, port: &DevicePort, entries: &mut Vec<Address>) {
    let dir = port.directory(root);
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
        let ip = gid.to_canonical();
        let gid = gid.octets();
        entries.push(Address { port: port.clone(), gid_index, gid, ip, kind, interface });
    }
}

/// Sorts addresses by preference and removes duplicates.
fn sort_and_dedup(mut entries: Vec<Address>) -> Vec<Address> {
    entries.sort_by(|a, b| {
        // Link-local addresses come last.
        let key = |address: &Address| {
            (address.kind, is_link_local(address.ip), address.port.device.clone(), address.gid_index)
        };
        key(a).cmp(&key(b))
    });
    // Most devices list an address once for each GID type, so keep the best. VLANs may share an address with
    // their parent.
    let mut seen = HashSet::new();
    entries.retain(|address| seen.insert((address.port.clone(), address.gid, address.interface.clone())));
    entries
}

fn is_ethernet(port: &Path) -> bool {
    fs::read_to_string(port.join("link_layer")).is_ok_and(|layer| layer.trim() == "Ethernet")
}

fn is_link_local(ip: IpAddr) -> bool {
    matches!(ip, IpAddr::V6(ip) if ip.is_unicast_link_local())
}

/// The evidence that two addresses reach each other, strongest first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Reach {
    /// They are in one subnet.
    Direct,
    /// A router lies between them.
    Routed,
    /// They are link-local. Every link has a route to all of those, so it proves nothing.
    LinkLocal,
}

/// A local address and a remote one that it reaches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Route<'a> {
    /// The local address.
    pub from: &'a Address,
    /// The remote GID.
    pub to: [u8; 16],
    /// The evidence.
    pub reach: Reach,
}

/// Returns `None` if an address has no route to a peer, and otherwise whether the route has a gateway.
type RouteCheck<'a> = &'a mut dyn FnMut(&Address, IpAddr) -> Option<bool>;

/// Looks up the route as the kernel does for a queue pair: with the address as source, and through its interface.
fn check_kernel_route(netlink: &mut Netlink, local: &Address, peer: IpAddr) -> Option<bool> {
    let interface = local.interface.as_ref().map(|name| netlink.index(name)).transpose().ok()?;
    Some(netlink.route(interface, Some(local.ip), peer).ok()??.has_gateway)
}

/// Returns the best pair of a local address and a remote GID that reach each other. RoCE uses the routing
/// table, and InfiniBand the subnet prefix.
pub fn select_route<'a>(local: &'a [Address], remote: &[[u8; 16]]) -> Option<Route<'a>> {
    let mut netlink = Netlink::open().ok();
    // If a sandbox denies netlink, only an attempt can tell.
    select_route_with(local, remote, &mut |local, peer| {
        netlink.as_mut().map_or(Some(true), |netlink| check_kernel_route(netlink, local, peer))
    })
}

fn select_route_with<'a>(
    local: &'a [Address],
    remote: &[[u8; 16]],
    check: RouteCheck<'_>,
) -> Option<Route<'a>> {
    let combinations = local.iter().flat_map(|from| remote.iter().map(move |to| (from, *to)));
    let routes = combinations.filter_map(|(from, to)| {
        let ip = Ipv6Addr::from(to).to_canonical();
        let reach = match from.kind {
            AddressKind::InfiniBand => (from.gid[..8] == to[..8]).then_some(Reach::Direct)?,
            AddressKind::Libfabric if from.ip.is_unspecified() => Reach::Direct,
            _ if from.ip.is_ipv4() != ip.is_ipv4() || is_link_local(from.ip) != is_link_local(ip) => {
                return None;
            }
            _ if is_link_local(ip) => Reach::LinkLocal,
            _ if check(from, ip)? => Reach::Routed,
            _ => Reach::Direct,
        };
        Some(Route { from, to, reach })
    });
    routes.min_by_key(|route| route.reach)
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

    /// Looks up routes of the form (network, interface, source). Other networks are behind a gateway.
    fn fake_route_check<'a>(
        routes: &'a [([u8; 3], &'a str, [u8; 4])],
    ) -> impl FnMut(&Address, IpAddr) -> Option<bool> + 'a {
        move |local, peer| {
            let IpAddr::V4(peer) = peer else { return None };
            let (network, ..) = routes.iter().find(|(network, interface, source)| {
                peer.octets()[..3] == *network
                    && local.interface.as_deref() == Some(interface)
                    && local.ip == IpAddr::from(*source)
            })?;
            Some(local.gid[12..15] != *network)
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
            selected.map(|Route { from, to, .. }| (from.gid_index, from.interface.clone(), to == peer[0]))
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
    fn a_shared_subnet_beats_a_router_and_a_link_local_address() {
        let address_on = |interface: &str, ip: &str| Address {
            interface: Some(interface.to_owned()),
            ..address(AddressKind::RoceV2, ip)
        };
        let local =
            [address_on("eth0", "fe80::1"), address_on("eth0", "10.2.0.1"), address_on("eth1", "10.1.0.1")];
        let routes = [([10, 1, 0], "eth0", [10, 2, 0, 1]), ([10, 1, 0], "eth1", [10, 1, 0, 1])];
        let remote = [gid("fe80::9"), gid("10.3.0.9"), gid("10.1.0.9")];
        let chosen = |local: &[Address]| {
            select_route_with(local, &remote, &mut fake_route_check(&routes))
                .map(|route| (route.from.ip, route.reach))
        };
        assert_eq!(chosen(&local), Some((local[2].ip, Reach::Direct)));
        assert_eq!(chosen(&local[..2]), Some((local[1].ip, Reach::Routed)));
        assert_eq!(chosen(&local[..1]), Some((local[0].ip, Reach::LinkLocal)));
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
        let far = address(AddressKind::RoceV2, "10.1.2.3");
        let local = address(AddressKind::RoceV2, "127.0.0.1");
        let both = [far, local.clone()];
        let remote = [gid("fe80::1"), gid("127.0.0.9")];
        assert_eq!(
            select_route(&both, &remote),
            Some(Route { from: &local, to: gid("127.0.0.9"), reach: Reach::Direct })
        );
        assert_eq!(select_route(&both[..1], &remote), None);
        let infiniband = [address(AddressKind::InfiniBand, "fe80::a:b:c:d")];
        let remote = [gid("fe80:1::1"), gid("fe80::1:2:3:4")];
        assert_eq!(select_route(&infiniband, &remote).map(|route| route.to), Some(remote[1]));
    }
}
