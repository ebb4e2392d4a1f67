//! Queries the kernel's tables of interfaces, addresses, routes and neighbours through rtnetlink(7).

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::Duration;

use netlink_packet_core::{
    DecodeError, Emitable, ErrorBuffer, NLM_F_ACK, NLM_F_CREATE, NLM_F_DUMP, NLM_F_REQUEST, NetlinkBuffer,
    NetlinkMessage, NlaBuffer, NlasIterator, Parseable, ParseableParametrized, parse_u32,
};
use netlink_packet_route::address::{AddressAttribute, AddressHeader, AddressHeaderFlags, AddressMessage};
use netlink_packet_route::link::{LinkAttribute, LinkFlags, LinkHeader, LinkMessage};
use netlink_packet_route::neighbour::{NeighbourAttribute, NeighbourFlags, NeighbourMessage, NeighbourState};
use netlink_packet_route::route::{
    RouteAddress, RouteAttribute, RouteFlags, RouteMessage, RouteType, RouteVia,
};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};
use rustix::net::netlink::SocketAddrNetlink;
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{RecvFlags, SendFlags, SocketFlags, SocketType};

use super::Mac;

/// Timeout of a response. The kernel normally responds immediately.
const TIMEOUT: Duration = Duration::from_secs(2);
/// Exceeds the kernel's largest single response, which is an interface with many virtual functions.
const MAX_RESPONSE_BYTES: usize = 64 << 10;
/// The sizes of `ifinfomsg` and `ifaddrmsg`, which precede the attributes.
const LINK_HEADER_BYTES: usize = 16;
const ADDRESS_HEADER_BYTES: usize = 8;
/// The first of the attributes within `IFLA_XDP` that hold the id of a program.
const IFLA_XDP_PROG_ID: u16 = 4;

/// A network interface.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Link {
    pub(crate) index: u32,
    pub(crate) name: String,
    pub(crate) mac: Option<Mac>,
    pub(crate) mtu: u32,
    pub(crate) is_up: bool,
    /// The kind of a virtual interface, such as `veth` or `bond`.
    pub(crate) kind: Option<String>,
    /// The id of the attached XDP program.
    pub(crate) program: Option<u32>,
    /// Number of receive queues that the interface was created with.
    pub(crate) receive_queues: Option<u32>,
    /// The bond or bridge that the interface is a member of.
    pub(crate) master: Option<u32>,
    /// The parent interface (of a VLAN or macvlan, for example), if it is in this network namespace.
    pub(crate) lower: Option<u32>,
}

impl Link {
    /// Decodes only the attributes that Velo needs. `LinkMessage::parse` fails if it cannot decode any one
    /// attribute, so an unusual interface would hide all others.
    fn parse(payload: &[u8]) -> io::Result<Self> {
        let header = LinkHeader::parse(payload).map_err(malformed)?;
        let is_up = header.flags.contains(LinkFlags::Up);
        let mut link = Self { index: header.index, is_up, ..Self::default() };
        let mut lower_in_other_namespace = false;
        for attribute in attributes(&payload[LINK_HEADER_BYTES..]) {
            let value = attribute.value();
            let number = || parse_u32(value).ok();
            match attribute.kind_bare() {
                libc::IFLA_IFNAME => link.name = decode_string(value),
                libc::IFLA_ADDRESS => link.mac = value.try_into().ok().map(Mac),
                libc::IFLA_MTU => link.mtu = number().unwrap_or(0),
                libc::IFLA_MASTER => link.master = number(),
                libc::IFLA_LINK => link.lower = number(),
                libc::IFLA_LINK_NETNSID => lower_in_other_namespace = true,
                libc::IFLA_NUM_RX_QUEUES => link.receive_queues = number(),
                libc::IFLA_LINKINFO => {
                    let kind = attributes(value).find(|inner| inner.kind_bare() == libc::IFLA_INFO_KIND);
                    link.kind = kind.map(|kind| decode_string(kind.value()));
                }
                libc::IFLA_XDP => {
                    let mut ids = attributes(value).filter(|inner| inner.kind_bare() >= IFLA_XDP_PROG_ID);
                    link.program = ids.find_map(|id| parse_u32(id.value()).ok().filter(|id| *id != 0));
                }
                _ => {}
            }
        }
        // For a veth, `IFLA_LINK` is the other end and not a parent.
        if lower_in_other_namespace || link.kind.as_deref() == Some("veth") {
            link.lower = None;
        }
        Ok(link)
    }
}

/// An entry of the kernel's neighbour table.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct NeighbourEntry {
    pub(super) mac: Option<Mac>,
    /// Whether the entry is reachable or static, and therefore needs no refresh.
    pub(super) confirmed: bool,
}

/// The result of a route lookup.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Route {
    /// The output interface; `None` for a multipath route.
    pub(crate) interface: Option<u32>,
    /// Whether it leads through a router.
    pub(crate) has_gateway: bool,
}

/// A blocking rtnetlink client.
pub(crate) struct Netlink {
    socket: OwnedFd,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Netlink {
    /// Opens a socket in the calling thread's network namespace.
    pub(crate) fn open() -> io::Result<Self> {
        let socket = open_socket(0, SocketFlags::CLOEXEC)?;
        set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
        Ok(Self { socket, sequence: 0, buffer: vec![0; MAX_RESPONSE_BYTES] })
    }

    /// Returns the interface called `name`.
    pub(crate) fn link(&mut self, name: &str) -> io::Result<Link> {
        let mut request = LinkMessage::default();
        request.attributes.push(LinkAttribute::IfName(name.to_owned()));
        let response = self.request(RouteNetlinkMessage::GetLink(request), 0)?.pop();
        Link::parse(&response.ok_or(io::ErrorKind::NotFound)?)
    }

    /// Returns the index of the interface called `name`.
    pub(crate) fn index(&mut self, name: &str) -> io::Result<u32> {
        Ok(self.link(name)?.index)
    }

    /// Returns all interfaces.
    pub(crate) fn links(&mut self) -> io::Result<Vec<Link>> {
        let responses = self.request(RouteNetlinkMessage::GetLink(LinkMessage::default()), NLM_F_DUMP)?;
        responses.iter().map(|payload| Link::parse(payload)).collect()
    }

    /// Returns the stable addresses of an interface that peers can send to, IPv4 first.
    pub(crate) fn addresses(&mut self, interface: u32) -> io::Result<Vec<IpAddr>> {
        use AddressHeaderFlags as Flags;
        // For IPv6, `Secondary` marks a temporary address.
        self.addresses_without(
            interface,
            Flags::Secondary | Flags::DadFailed | Flags::Deprecated | Flags::Tentative,
        )
    }

    /// Returns all addresses of an interface that are valid beyond its link, even temporary or tentative
    /// ones.
    pub(crate) fn all_addresses(&mut self, interface: u32) -> io::Result<Vec<IpAddr>> {
        self.addresses_without(interface, AddressHeaderFlags::empty())
    }

    fn addresses_without(&mut self, interface: u32, excluded: AddressHeaderFlags) -> io::Result<Vec<IpAddr>> {
        let mut addresses = Vec::new();
        for payload in self.request(RouteNetlinkMessage::GetAddress(AddressMessage::default()), NLM_F_DUMP)? {
            let header = AddressHeader::parse(&payload[..]).map_err(malformed)?;
            if header.index != interface
                || header.flags.intersects(excluded)
                || u8::from(header.scope) >= libc::RT_SCOPE_LINK
            {
                continue;
            }
            let mut local = None;
            for attribute in attributes(&payload[ADDRESS_HEADER_BYTES..]) {
                match AddressAttribute::parse_with_param(&attribute, header.family) {
                    Ok(AddressAttribute::Local(address)) => local = Some(address),
                    // Only a fallback: on a point-to-point link, this is the address of the other end.
                    Ok(AddressAttribute::Address(address)) => local = local.or(Some(address)),
                    _ => {}
                }
            }
            addresses.extend(local);
        }
        addresses.sort_by_key(IpAddr::is_ipv6);
        Ok(addresses)
    }

    /// Returns the next hop towards `destination`, if the route leaves through `interface`.
    pub(super) fn next_hop(
        &mut self,
        interface: u32,
        source: IpAddr,
        destination: IpAddr,
    ) -> io::Result<Option<IpAddr>> {
        let mut request = route_request(Some(interface), None, destination);
        request.header.source_prefix_length = request.header.destination_prefix_length;
        request.attributes.push(RouteAttribute::Source(source.into()));
        let Some(route) = self.get_route(request)?.filter(|route| route.header.kind == RouteType::Unicast)
        else {
            return Ok(None);
        };
        let mut hop = Some(destination);
        for attribute in route.attributes {
            match attribute {
                RouteAttribute::Oif(other) if other != interface => return Ok(None),
                RouteAttribute::Gateway(gateway) => hop = ip_address(&gateway),
                // A gateway of the other address family.
                RouteAttribute::Via(RouteVia::Inet(gateway)) => hop = Some(gateway.into()),
                RouteAttribute::Via(RouteVia::Inet6(gateway)) => hop = Some(gateway.into()),
                RouteAttribute::Via(_) => hop = None,
                _ => {}
            }
        }
        Ok(hop)
    }

    /// Returns the route to `destination`, if there is one. `interface` restricts the output interface, and `source`
    /// selects the rules for that address.
    pub(crate) fn route(
        &mut self,
        interface: Option<u32>,
        source: Option<IpAddr>,
        destination: IpAddr,
    ) -> io::Result<Option<Route>> {
        // If the given interface has no route, the kernel assumes that the destination is on its link. Only
        // the matching table entry shows whether a route really exists.
        if let Some(interface) = interface {
            let mut request = route_request(Some(interface), source, destination);
            request.header.flags = RouteFlags::FibMatch;
            let entry = self.get_route(request)?.and_then(usable_route);
            if entry.is_none_or(|entry| {
                entry.interface.is_some_and(|output_interface| output_interface != interface)
            }) {
                return Ok(None);
            }
        }
        Ok(self.get_route(route_request(interface, source, destination))?.and_then(usable_route))
    }

    fn get_route(&mut self, request: RouteMessage) -> io::Result<Option<RouteMessage>> {
        // The kernel's errors for unreachable, prohibited and blackhole routes.
        let no_route = [libc::ENETUNREACH, libc::EHOSTUNREACH, libc::EACCES, libc::EINVAL, libc::ENETDOWN];
        self.get(RouteNetlinkMessage::GetRoute(request), &no_route)
    }

    /// Returns the kernel's entry for a neighbour. The entry is empty if the neighbour is unknown.
    pub(super) fn neighbour(&mut self, interface: u32, hop: IpAddr) -> io::Result<NeighbourEntry> {
        use NeighbourState as State;
        let request = RouteNetlinkMessage::GetNeighbour(neighbour_request(interface, hop));
        let Some(entry) = self.get::<NeighbourMessage>(request, &[libc::ENOENT])? else {
            return Ok(NeighbourEntry::default());
        };
        let confirmed = entry.header.state.intersects(State::Reachable | State::Permanent | State::NoArp);
        let valid = confirmed || entry.header.state.intersects(State::Stale | State::Delay | State::Probe);
        let mac = entry.attributes.into_iter().find_map(|attribute| match attribute {
            NeighbourAttribute::LinkLayerAddress(bytes) if valid => bytes.try_into().ok().map(Mac),
            _ => None,
        });
        Ok(NeighbourEntry { mac, confirmed: confirmed && mac.is_some() })
    }

    /// Makes the kernel resolve or confirm a neighbour, as it does before it sends a datagram there.
    pub(super) fn trigger_resolution(&mut self, interface: u32, hop: IpAddr) -> io::Result<()> {
        let mut request = neighbour_request(interface, hop);
        request.header.flags = NeighbourFlags::Use;
        self.request(RouteNetlinkMessage::NewNeighbour(request), NLM_F_ACK | NLM_F_CREATE).map(drop)
    }

    /// Requests one object. Returns `None` for the error numbers in `not_found`.
    fn get<T: Parseable<[u8]>>(
        &mut self,
        request: RouteNetlinkMessage,
        not_found: &[i32],
    ) -> io::Result<Option<T>> {
        match self.request(request, 0) {
            Ok(responses) => {
                responses.first().map(|payload| T::parse(payload).map_err(malformed)).transpose()
            }
            Err(error) if error.raw_os_error().is_some_and(|code| not_found.contains(&code)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Sends a request and returns the payloads of its responses. Only a dump has more than one.
    fn request(&mut self, request: RouteNetlinkMessage, flags: u16) -> io::Result<Vec<Vec<u8>>> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut request = NetlinkMessage::from(request);
        request.header.flags = NLM_F_REQUEST | flags;
        request.header.sequence_number = self.sequence;
        let mut bytes = Vec::new();
        request.emit(&mut bytes).map_err(io::Error::other)?;
        rustix::net::send(&self.socket, &bytes, SendFlags::empty())?;

        let mut payloads = Vec::new();
        loop {
            let (len, _) = rustix::net::recv(&self.socket, &mut self.buffer[..], RecvFlags::empty())?;
            let mut rest = &self.buffer[..len];
            while let Ok(response) = NetlinkBuffer::new(rest) {
                rest = rest.get((response.length() as usize).next_multiple_of(4)..).unwrap_or_default();
                if response.sequence_number() != self.sequence {
                    continue;
                }
                match response.message_type().into() {
                    libc::NLMSG_DONE => return Ok(payloads),
                    libc::NLMSG_ERROR => {
                        let error =
                            ErrorBuffer::new(response.payload(), response.flags()).map_err(malformed)?;
                        return match error.code() {
                            // An acknowledgement.
                            0 => Ok(payloads),
                            code => Err(io::Error::from_raw_os_error(code.wrapping_neg())),
                        };
                    }
                    _ => payloads.push(response.payload().to_vec()),
                }
                if flags != NLM_F_DUMP {
                    return Ok(payloads);
                }
            }
        }
    }
}

/// A socket that becomes readable when neighbours, interfaces or routes change.
pub(super) struct Notifications(OwnedFd);

impl Notifications {
    pub(super) fn open() -> io::Result<Self> {
        let groups =
            libc::RTMGRP_LINK | libc::RTMGRP_NEIGH | libc::RTMGRP_IPV4_ROUTE | libc::RTMGRP_IPV6_ROUTE;
        Ok(Self(open_socket(groups as u32, SocketFlags::CLOEXEC | SocketFlags::NONBLOCK)?))
    }

    /// Discards all pending notifications. Their content is never used, so an overflow is harmless.
    pub(super) fn drain(&self) {
        let mut bytes = [0; 4096];
        while !matches!(
            rustix::net::recv(&self.0, &mut bytes[..], RecvFlags::empty()),
            Err(rustix::io::Errno::AGAIN)
        ) {}
    }
}

impl AsFd for Notifications {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

fn open_socket(groups: u32, flags: SocketFlags) -> io::Result<OwnedFd> {
    let socket = rustix::net::socket_with(rustix::net::AddressFamily::NETLINK, SocketType::RAW, flags, None)?;
    rustix::net::bind(&socket, &SocketAddrNetlink::new(0, groups))?;
    Ok(socket)
}

fn route_request(interface: Option<u32>, source: Option<IpAddr>, destination: IpAddr) -> RouteMessage {
    let mut request = RouteMessage::default();
    request.header.address_family = family(destination);
    request.header.destination_prefix_length = if destination.is_ipv4() { 32 } else { 128 };
    request.attributes.push(RouteAttribute::Destination(destination.into()));
    request.attributes.extend(interface.map(RouteAttribute::Oif));
    if let Some(source) = source {
        request.header.source_prefix_length = request.header.destination_prefix_length;
        request.attributes.push(RouteAttribute::Source(source.into()));
    }
    request
}

fn neighbour_request(interface: u32, hop: IpAddr) -> NeighbourMessage {
    let mut request = NeighbourMessage::default();
    request.header.family = family(hop);
    request.header.ifindex = interface;
    request.attributes.push(NeighbourAttribute::Destination(hop.into()));
    request
}

fn usable_route(message: RouteMessage) -> Option<Route> {
    let mut route = Route::default();
    for attribute in message.attributes {
        match attribute {
            RouteAttribute::Oif(interface) => route.interface = Some(interface),
            RouteAttribute::Gateway(_) | RouteAttribute::Via(_) => route.has_gateway = true,
            _ => {}
        }
    }
    matches!(message.header.kind, RouteType::Unicast | RouteType::Local).then_some(route)
}

/// Iterates over attributes. There are none if their lengths do not fit `bytes`.
fn attributes(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<'_>> {
    NlasIterator::new(bytes).into_iter().flatten()
}

fn family(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

fn ip_address(address: &RouteAddress) -> Option<IpAddr> {
    match *address {
        RouteAddress::Inet(address) => Some(address.into()),
        RouteAddress::Inet6(address) => Some(address.into()),
        _ => None,
    }
}

fn decode_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned()
}

fn malformed(error: DecodeError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, format!("malformed rtnetlink response: {error}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn queries_the_loopback_interface() {
        let mut netlink = Netlink::open().unwrap();
        let link = netlink.link("lo").unwrap();
        assert_eq!((link.name.as_str(), link.kind.as_deref(), link.program), ("lo", None, None));
        assert!(link.mtu > 1000);
        let error = netlink.link("velo-none").unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::ENODEV));
        // A local address has no next hop.
        let loopback = "127.0.0.1".parse().unwrap();
        assert_eq!(netlink.next_hop(link.index, loopback, loopback).unwrap(), None);
    }

    #[test]
    fn looks_up_routes_by_output_interface() {
        let mut netlink = Netlink::open().unwrap();
        let lo = netlink.index("lo").unwrap();
        let loopback = "127.0.0.9".parse().unwrap();
        let route = Route { interface: Some(lo), has_gateway: false };
        assert_eq!(netlink.route(Some(lo), None, loopback).unwrap(), Some(route));
        assert_eq!(netlink.route(None, Some(loopback), loopback).unwrap(), Some(route));
        // The routing table has no such route, although the kernel would accept a forced output interface.
        assert_eq!(netlink.route(Some(lo), None, "192.0.2.1".parse().unwrap()).unwrap(), None);
    }

    #[test]
    fn malformed_attributes_are_not_read() {
        let good = [8u8, 0, 4, 0x80, 1, 0, 0, 0, 6, 0, 1, 0, b'h', 0, 0, 0];
        let read: Vec<_> = attributes(&good).collect();
        let read: Vec<_> = read.iter().map(|attribute| (attribute.kind_bare(), attribute.value())).collect();
        assert_eq!(read, [(4, &[1, 0, 0, 0][..]), (1, b"h\0")]);
        assert_eq!(attributes(&good[..10]).count(), 0);
        assert_eq!(attributes(&[0, 0, 0, 0, 1]).count(), 0);
        assert_eq!(attributes(&[3, 0, 0, 0, 1]).count(), 0);
    }
}
