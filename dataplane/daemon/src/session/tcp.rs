//! Opens TCP connections to members, and defines the limits for connection setup.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::net::TcpStream;
use tokio::time::timeout;
use velo_socket::set_tcp_options;

/// Connect timeout for each address.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of addresses tried for one member.
pub(super) const MAX_ADDRESSES: usize = 16;

pub(super) async fn connect_tcp(address: SocketAddr) -> Result<TcpStream, String> {
    let stream = timeout(CONNECT_TIMEOUT, TcpStream::connect(address))
        .await
        .map_err(|_| "the peer does not answer".to_owned())?
        .map_err(|error| error.to_string())?;
    set_tcp_options(&stream);
    Ok(stream)
}
