//! Options of TCP connections.

use std::net::SocketAddr;
use std::os::fd::AsFd;

use rustix::net::{getpeername, getsockname, sockopt};

/// A congestion control algorithm without pacing that every Linux kernel has.
const WITHOUT_PACING: &str = "reno";

/// Sets `TCP_NODELAY`, and disables pacing if both ends are on this machine, where BBR costs a third of the
/// throughput. Errors are ignored, because the options are only optimisations.
pub fn set_tcp_options(stream: impl AsFd) {
    let _ = sockopt::set_tcp_nodelay(&stream, true);
    if is_same_host(&stream) {
        let _ = sockopt::set_tcp_congestion(&stream, WITHOUT_PACING);
    }
}

fn is_same_host(stream: impl AsFd) -> bool {
    let local = getsockname(&stream).ok().and_then(|local| SocketAddr::try_from(local).ok());
    let peer = getpeername(&stream).ok().flatten().and_then(|peer| SocketAddr::try_from(peer).ok());
    local.zip(peer).is_some_and(|(local, peer)| local.ip() == peer.ip() || peer.ip().is_loopback())
}

#[cfg(test)]
mod tests {
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn a_connection_within_this_machine_is_not_paced() {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let stream = TcpStream::connect(listener.local_addr().expect("its address")).expect("connected");
        set_tcp_options(&stream);
        assert!(stream.nodelay().expect("an option"));
        assert_eq!(sockopt::tcp_congestion(&stream).expect("an option"), WITHOUT_PACING);
    }
}
