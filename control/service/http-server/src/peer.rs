//! The other end of a connection, and its user if it is on this host.

use std::net::{IpAddr, SocketAddr};
use std::sync::OnceLock;

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use nix::unistd::{Uid, User};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};
use tokio::net::UnixListener;

/// The constants of sock_diag(7).
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const REQUEST_BYTES: u32 = 72;
const IPPROTO_TCP: u8 = 6;
const TCP_LISTEN: u8 = 10;
/// The offsets of the fields in a response.
const TYPE_AT: usize = 4;
const STATE_AT: usize = 17;
const UID_AT: usize = 80;
const INODE_AT: usize = 84;

/// The remote and local addresses of a request's TCP connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ConnectionAddresses {
    pub(crate) peer: SocketAddr,
    pub(crate) local: SocketAddr,
}

impl ConnectionAddresses {
    pub(crate) fn same_machine(self) -> bool {
        self.peer.ip().to_canonical().is_loopback() || self.peer.ip() == self.local.ip()
    }

    /// Asks the kernel for the owner of the client's socket, which must still be open.
    pub(crate) fn user_id(self) -> Option<u32> {
        if !self.same_machine() {
            return None;
        }
        let ips = [self.peer, self.local].map(|address| address.ip().to_canonical());
        let family = if ips[0].is_ipv4() { AddressFamily::INET } else { AddressFamily::INET6 };
        let mut request = REQUEST_BYTES.to_ne_bytes().to_vec();
        request.extend([SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST].into_iter().flat_map(u16::to_ne_bytes));
        request.extend([0; 8]);
        request.extend([family.as_raw() as u8, IPPROTO_TCP, 0, 0, 0xff, 0xff, 0xff, 0xff]);
        request.extend([self.peer.port(), self.local.port()].into_iter().flat_map(u16::to_be_bytes));
        for ip in ips {
            match ip {
                IpAddr::V4(ip) => request.extend(ip.octets().into_iter().chain([0; 12])),
                IpAddr::V6(ip) => request.extend(ip.octets()),
            }
        }
        // Any interface, and no cookie.
        request.extend([0; 4].into_iter().chain([0xff; 8]));
        let kind = SocketType::DGRAM;
        let protocol = Some(netlink::SOCK_DIAG);
        let socket =
            rustix::net::socket_with(AddressFamily::NETLINK, kind, SocketFlags::CLOEXEC, protocol).ok()?;
        rustix::net::send(&socket, &request, SendFlags::empty()).ok()?;
        let mut response = [0; 512];
        rustix::net::recv(&socket, &mut response[..], RecvFlags::DONTWAIT).ok()?;
        let field = |at: usize| u32::from_ne_bytes(std::array::from_fn(|index| response[at + index]));
        // A closed socket has no inode, and reports the user 0.
        let is_found = response[TYPE_AT..].starts_with(&SOCK_DIAG_BY_FAMILY.to_ne_bytes())
            && response[STATE_AT] != TCP_LISTEN
            && field(INODE_AT) != 0;
        is_found.then(|| field(UID_AT))
    }
}

/// The name of the user at the other end of a connection, once a request has looked it up.
#[derive(Default)]
pub(crate) struct LocalUser(pub(crate) OnceLock<Option<String>>);

/// The user id of a client of a Unix socket.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UnixPeer(pub(crate) Option<u32>);

impl Connected<IncomingStream<'_, UnixListener>> for UnixPeer {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Self {
        Self(stream.io().peer_cred().ok().map(|credentials| credentials.uid()))
    }
}

/// Returns the name of a user, or else the number.
pub(crate) fn user_name(uid: u32) -> String {
    User::from_uid(Uid::from_raw(uid)).ok().flatten().map_or_else(|| uid.to_string(), |user| user.name)
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn the_user_of_an_open_local_connection_is_known() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let addresses =
            ConnectionAddresses { peer: client.local_addr().unwrap(), local: client.peer_addr().unwrap() };
        assert_eq!(addresses.user_id(), Some(rustix::process::geteuid().as_raw()));
        assert_eq!(
            ConnectionAddresses { peer: addresses.local, local: ([127, 0, 0, 1], 1).into() }.user_id(),
            None
        );
        drop(client);
        assert_eq!(addresses.user_id(), None);
    }
}
