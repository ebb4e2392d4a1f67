//! Opens TCP connections to members, and defines the limits for connection setup.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use velo_socket::set_tcp_options;

/// Connect timeout for each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Head start of each address over the next one, as in RFC 8305.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// Maximum number of addresses tried for one member.
pub(super) const MAX_ADDRESSES: usize = 16;

pub(super) async fn connect_tcp(address: SocketAddr) -> Result<TcpStream, String> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address))
        .await
        .map_err(|_| {
            "no answer; check that the node runs, and that firewalls allow this TCP port".to_owned()
        })?
        .map_err(|error| error.to_string())?;
    set_tcp_options(&stream);
    Ok(stream)
}

/// Staggered connection attempts to the addresses of one member, so that an address that drops packets costs
/// little time. No further address is dialled while the caller uses a connection.
pub(super) struct Attempts {
    addresses: VecDeque<SocketAddr>,
    running: JoinSet<(SocketAddr, Result<TcpStream, String>)>,
}

impl Attempts {
    /// `addresses` are in order of preference. The one that worked last moves up to the second place: in the
    /// first, it would keep traffic off the preferred network after one failure.
    pub(super) fn new(mut addresses: Vec<SocketAddr>, last_working: Option<SocketAddr>) -> Self {
        addresses.truncate(MAX_ADDRESSES);
        if let Some((_, others)) = addresses.split_first_mut() {
            others.sort_by_key(|address| Some(*address) != last_working);
        }
        Self { addresses: addresses.into(), running: JoinSet::new() }
    }

    /// Returns the next attempt that ends, or `None` after the last.
    pub(super) async fn next(&mut self) -> Option<(SocketAddr, Result<TcpStream, String>)> {
        loop {
            if let Some(address) = self.addresses.pop_front() {
                self.running.spawn(async move { (address, connect_tcp(address).await) });
            }
            tokio::select! {
                biased;
                attempt = self.running.join_next() => return attempt?.ok(),
                () = sleep(ATTEMPT_DELAY), if !self.addresses.is_empty() => {}
            }
        }
    }
}
