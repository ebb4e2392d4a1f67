//! UDP sockets that serve IPv4 and IPv6.

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socket_with, sockopt};

/// Returns the address to bind for a configured one: `[::]` for `0.0.0.0`, if an IPv6 socket of this host
/// also serves IPv4.
pub fn dual_stack(address: SocketAddr) -> SocketAddr {
    let is_available = || {
        let socket = socket_with(AddressFamily::INET6, SocketType::DGRAM, SocketFlags::CLOEXEC, None);
        socket.and_then(sockopt::ipv6_v6only) == Ok(false)
    };
    if address.ip() == Ipv4Addr::UNSPECIFIED && is_available() {
        (Ipv6Addr::UNSPECIFIED, address.port()).into()
    } else {
        address
    }
}
