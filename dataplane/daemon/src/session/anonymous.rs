//! Calls without a client certificate. A node whose certificate has expired gets no session. Like a joining
//! node, it can still send one request to an authenticated member's control service, to renew the
//! certificate.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::io::AsyncWriteExt;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use velo_object::NodeId;
use velo_socket::join::MAX_JOIN_BYTES;

use super::tcp::{HANDSHAKE_TIMEOUT, MAX_ADDRESSES, connect_tcp};
use super::wire::{read_bytes, write_bytes};
use super::{CallReply, Shared};
use crate::identity::{certificate_info, server_name};
use crate::join;

/// Slightly longer than the member's own timeout for join requests.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);
/// Allowance for the framing of a response.
const ENVELOPE_BYTES: usize = 1024;

/// Tries the member's addresses in order, and returns the first response.
pub(super) async fn call(shared: &Shared, node: NodeId, payload: &[u8]) -> Result<CallReply, String> {
    if payload.len() > MAX_JOIN_BYTES {
        return Err(format!(
            "the certificate of this node has expired: until it is renewed, the node sends at most {MAX_JOIN_BYTES} bytes at a time, not {}",
            payload.len()
        ));
    }
    let addresses = shared.members.lock().get(&node).map(|member| member.addresses.clone());
    let mut reasons = Vec::new();
    for address in addresses.unwrap_or_default().into_iter().take(MAX_ADDRESSES) {
        match call_address(shared, node, address, payload).await {
            Ok(reply) => return Ok(reply),
            Err(reason) => reasons.push(format!("{address}: {reason}")),
        }
    }
    Err(if reasons.is_empty() { "the peer's address is unknown".to_owned() } else { reasons.join("; ") })
}

/// Returns the member that listens at an address. Sends nothing after the handshake.
pub(super) async fn identify(shared: &Shared, address: SocketAddr) -> Result<NodeId, String> {
    let config = join::client_config(shared.identity().cluster()).map_err(|error| error.to_string())?;
    let tcp = connect_tcp(address).await?;
    let handshake = async {
        let mut stream = TlsConnector::from(config).connect(join::any_member(), tcp).await?;
        stream.shutdown().await.map(|()| stream)
    };
    let stream = timeout(HANDSHAKE_TIMEOUT, handshake)
        .await
        .map_err(|_| "the handshake timed out".to_owned())?
        .map_err(|error| format!("no member of this cluster answers there ({error})"))?;
    let info = stream.get_ref().1.peer_certificates().and_then(|chain| certificate_info(chain.first()?));
    Ok(info.ok_or("the peer has no ed25519 certificate")?.node)
}

async fn call_address(
    shared: &Shared,
    node: NodeId,
    address: SocketAddr,
    payload: &[u8],
) -> Result<CallReply, String> {
    let tcp = connect_tcp(address).await?;
    let connector = TlsConnector::from(shared.identity().join_client());
    let mut stream = timeout(HANDSHAKE_TIMEOUT, connector.connect(server_name(&node), tcp))
        .await
        .map_err(|_| "the handshake timed out".to_owned())?
        .map_err(|error| error.to_string())?;
    let response = async {
        write_bytes(&mut stream, payload).await?;
        read_bytes(&mut stream, MAX_JOIN_BYTES + ENVELOPE_BYTES).await
    };
    let response = timeout(RESPONSE_TIMEOUT, response)
        .await
        .map_err(|_| "timed out waiting for the response".to_owned())?
        .map_err(|error| error.to_string())?;
    postcard::from_bytes(&response).map_err(|_| "malformed response".to_owned())
}
