//! Determines whether the host depends on a network interface, directly or through stacked interfaces such as
//! VLANs, macvlans, bonds and bridges.
//!
//! This uses rtnetlink and not the `upper_*` links of sysfs, because sysfs may belong to another network
//! namespace. Neither shows interfaces that were moved into another namespace, such as those of containers.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use crate::packet::port::ether::Mac;
use crate::packet::port::ether::netlink::{Link, Netlink};

/// Documentation addresses (RFC 5737, RFC 3849). A lookup of one of them finds the default route.
const REMOTE_ADDRESSES: [IpAddr; 2] =
    [IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1)), IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1))];

/// A network interface of the kernel that belongs to a device.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HostInterface {
    /// The interface name. If the IP addresses are on a bond or bridge, this is the name of that master.
    pub name: String,
    /// The interface index.
    pub index: u32,
    /// The MAC address that the IP addresses resolve to.
    pub mac: Mac,
    /// The IP addresses, except link-local ones.
    pub addresses: Vec<IpAddr>,
    /// The physical interface. It differs from this interface if that is a bond or bridge.
    pub card: Card,
    /// Descriptions of the host's uses of the interface: addresses, the default route, memberships. Empty if
    /// it is unused.
    pub uses: Vec<String>,
}

/// The interface of the device itself.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Card {
    /// The interface index.
    pub index: u32,
    /// Its hardware address.
    pub mac: Mac,
    /// Its MTU.
    pub mtu: u32,
    /// Whether it is up.
    pub is_up: bool,
    /// The bond or bridge that it is a member of.
    pub master: Option<u32>,
}

impl HostInterface {
    /// Whether the host depends on the interface.
    pub fn is_used(&self) -> bool {
        self.card.is_up && !self.uses.is_empty()
    }

    /// Queries the interface called `name`.
    pub(super) fn read(netlink: &mut Netlink, name: &str) -> io::Result<Self> {
        let device_link = netlink.link(name)?;
        let links = netlink.links()?;
        let mut default_interfaces = Vec::new();
        for remote in REMOTE_ADDRESSES {
            default_interfaces.extend(netlink.route(None, None, remote)?.and_then(|route| route.interface));
        }
        let Link { index, mac, mtu, is_up, master, .. } = device_link;
        let card = Card { index, mac: mac.unwrap_or_default(), mtu, is_up, master };
        let mut uses = Vec::new();
        for link in std::iter::once(&device_link).chain(stacked_on(&links, device_link.index)) {
            // A master that is down counts too: Open vSwitch forwards traffic in that state.
            if let Some(master) = link.master {
                let master = links.iter().find(|link| link.index == master);
                let master = master.map_or("another interface", |link| &link.name);
                uses.push(format!("membership of {} in {master}", link.name));
            }
            // The interfaces of virtual machines are in use even without an address.
            if matches!(link.kind.as_deref(), Some("macvtap" | "ipvtap")) {
                uses.push(format!("a virtual machine by {}", link.name));
            }
            let addresses = netlink.all_addresses(link.index)?;
            uses.extend(addresses.iter().map(|address| format!("{address} on {}", link.name)));
            if default_interfaces.contains(&link.index) {
                uses.push(format!("the default route by {}", link.name));
            }
        }
        let mut address_owner = &device_link;
        let mut addresses = netlink.all_addresses(device_link.index)?;
        for link in masters(&links, &device_link) {
            let master_addresses = netlink.all_addresses(link.index)?;
            if !master_addresses.is_empty() {
                (address_owner, addresses) = (link, master_addresses);
            }
        }
        let Link { index, ref name, mac, .. } = *address_owner;
        Ok(Self { name: name.clone(), index, mac: mac.unwrap_or_default(), addresses, card, uses })
    }
}

/// Returns all interfaces that are stacked on the interface `base_index`, without duplicates.
fn stacked_on(links: &[Link], base_index: u32) -> Vec<&Link> {
    let mut uppers: Vec<&Link> = Vec::new();
    let mut pending = vec![base_index];
    while let Some(lower) = pending.pop() {
        let master = links.iter().find(|link| link.index == lower).and_then(|link| link.master);
        for link in links {
            let is_above = link.lower == Some(lower) || master == Some(link.index);
            let is_new = link.index != base_index && uppers.iter().all(|visited| visited.index != link.index);
            if is_above && is_new {
                uppers.push(link);
                pending.push(link.index);
            }
        }
    }
    uppers
}

/// Returns the chain of masters of `member`, such as its bond and the bridge of that bond. They all use the
/// member's untagged frames.
fn masters<'a>(links: &'a [Link], member: &Link) -> Vec<&'a Link> {
    let mut chain: Vec<&Link> = Vec::new();
    let mut next = member.master;
    while let Some(master) = next.and_then(|index| links.iter().find(|link| link.index == index)) {
        if chain.iter().any(|visited| visited.index == master.index) {
            break;
        }
        chain.push(master);
        next = master.master;
    }
    chain
}

#[cfg(test)]
mod tests {
    use super::*;

    fn link(index: u32, name: &str, lower: Option<u32>, master: Option<u32>) -> Link {
        Link { index, name: name.into(), lower, master, ..Link::default() }
    }

    fn names(links: Vec<&Link>) -> Vec<&str> {
        let mut names: Vec<_> = links.iter().map(|link| link.name.as_str()).collect();
        names.sort_unstable();
        names
    }

    #[test]
    fn finds_all_stacked_interfaces() {
        let links = [
            link(1, "lo", None, None),
            link(2, "eth0", None, Some(4)),
            link(3, "eth1", None, Some(4)),
            link(4, "bond0", None, None),
            link(5, "bond0.7", Some(4), Some(6)),
            link(6, "br0", None, None),
            link(7, "macvlan0", Some(6), None),
            link(8, "eth2", None, None),
            link(9, "eth2.7", Some(8), None),
        ];
        assert_eq!(names(stacked_on(&links, 2)), ["bond0", "bond0.7", "br0", "macvlan0"]);
        assert_eq!(names(stacked_on(&links, 8)), ["eth2.7"]);
        assert!(stacked_on(&links, 1).is_empty());
        // Interfaces above a VLAN use tagged frames.
        assert_eq!(names(masters(&links, &links[1])), ["bond0"]);
    }

    #[test]
    fn cyclic_interfaces_terminate() {
        let links = [link(1, "a", Some(2), Some(2)), link(2, "b", Some(1), Some(1))];
        assert_eq!(names(stacked_on(&links, 1)), ["b"]);
        assert_eq!(names(masters(&links, &links[0])), ["a", "b"]);
    }

    #[test]
    fn the_loopback_interface_is_read() {
        let interface = HostInterface::read(&mut Netlink::open().unwrap(), "lo").unwrap();
        // Loopback addresses have host scope and are excluded.
        assert_eq!((interface.name.as_str(), interface.addresses.len()), ("lo", 0));
        assert!(!interface.is_used(), "{interface:?}");
    }
}
