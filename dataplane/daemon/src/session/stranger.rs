//! What a node can ask whose own certificate has ended. Nobody makes a session with it; but like a newcomer it may send one question to the
//! control service of a member, which proves who it is. That is how it gets a new certificate.

use std::net::SocketAddr;
use std::time::Duration;

use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use velo_object::NodeId;
use velo_socket::join::MAX_JOIN_BYTES;

use super::dial::{ADDRESSES, HANDSHAKE_TIMEOUT, connect_tcp};
use super::registry::lock;
use super::wire::{read_bytes, write_bytes};
use super::{CallReply, Shared};
use crate::identity::server_name;

/// How long the answer may take: a little longer than the member lets its control service work.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(25);
/// What an answer has besides what it carries, at most.
const ENVELOPE_BYTES: usize = 1024;

/// Asks the first address of a member that answers.
pub(super) async fn ask(shared: &Shared, node: NodeId, payload: &[u8]) -> Result<CallReply, String> {
    if payload.len() > MAX_JOIN_BYTES {
        return Err(format!(
            "the certificate of this node has expired: until it is renewed, the node sends at most {MAX_JOIN_BYTES} bytes at a time, not {}",
            payload.len()
        ));
    }
    let addresses = lock(&shared.members).get(&node).map(|member| member.addresses.clone());
    let mut reasons = Vec::new();
    for address in addresses.unwrap_or_default().into_iter().take(ADDRESSES) {
        match ask_at(shared, node, address, payload).await {
            Ok(reply) => return Ok(reply),
            Err(reason) => reasons.push(format!("{address}: {reason}")),
        }
    }
    Err(if reasons.is_empty() { "its address is unknown".to_owned() } else { reasons.join("; ") })
}

async fn ask_at(
    shared: &Shared,
    node: NodeId,
    address: SocketAddr,
    payload: &[u8],
) -> Result<CallReply, String> {
    let tcp = connect_tcp(address).await?;
    let connector = TlsConnector::from(shared.identity().join_client());
    let mut stream = timeout(HANDSHAKE_TIMEOUT, connector.connect(server_name(&node), tcp))
        .await
        .map_err(|_| "the handshake took too long".to_owned())?
        .map_err(|error| error.to_string())?;
    let answer = async {
        write_bytes(&mut stream, payload).await?;
        read_bytes(&mut stream, MAX_JOIN_BYTES + ENVELOPE_BYTES).await
    };
    let answer = timeout(ANSWER_TIMEOUT, answer)
        .await
        .map_err(|_| "it did not answer in time".to_owned())?
        .map_err(|error| error.to_string())?;
    postcard::from_bytes(&answer).map_err(|_| "its answer has an unknown format".to_owned())
}
