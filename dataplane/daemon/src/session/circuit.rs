//! Circuits: chains of TCP connections through gateways, for members that cannot connect to each other.
//!
//! A [`CircuitRequest`] travels along direct sessions. When the target has accepted it, each pair of neighbours
//! opens one connection, a *leg*. The node that dialled their session dials the leg too, so one open port in
//! one direction is enough. A leg starts with [`LEG_MARKER`] and the request's single-use token. The two ends
//! then use the circuit like any new connection.
//!
//! **Architecture invariant:** a circuit leads only to a member's velod, and carries TLS from end to end. A
//! gateway can neither read it nor speak for one of its ends.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::{Notify, mpsc, oneshot};
use tokio::time::timeout;
use velo_object::NodeId;

use super::Shared;
use super::registry::Session;
use super::routes::RouteTable;
use super::tcp::{HANDSHAKE_TIMEOUT, connect_tcp};
use super::wire::{CircuitRequest, Frame, Token};

/// The first byte of a leg.
pub(super) const LEG_MARKER: u8 = b'R';
/// Maximum number of requests that wait for the gateway task.
const MAX_QUEUED_REQUESTS: usize = 1024;

/// A neighbour's request, with the sequence number of the reply.
pub(super) type Incoming = (Arc<Session>, u64, CircuitRequest);

/// The state of routing and circuits.
pub(super) struct Circuits {
    pub(super) routes: Mutex<RouteTable>,
    /// Signals a change of the routes or sessions.
    pub(super) changed: Notify,
    pub(super) requests: mpsc::Sender<Incoming>,
    /// Zones that were last reached through gateways. Dials to them do not wait for a direct attempt.
    pub(super) relayed_zones: Mutex<HashSet<String>>,
    expected_legs: Mutex<HashMap<Token, oneshot::Sender<TcpStream>>>,
}

impl Circuits {
    pub(super) fn new(node: NodeId, zone: String) -> (Self, mpsc::Receiver<Incoming>) {
        let (requests, receiver) = mpsc::channel(MAX_QUEUED_REQUESTS);
        let circuits = Self {
            routes: Mutex::new(RouteTable::new(node, zone)),
            changed: Notify::new(),
            requests,
            relayed_zones: Mutex::default(),
            expected_legs: Mutex::default(),
        };
        (circuits, receiver)
    }

    /// Passes an incoming leg to its circuit. Closes it if the token is unknown, as after an abandoned attempt.
    pub(super) fn accept_leg(&self, token: &Token, stream: TcpStream) {
        if let Some(waiting) = self.expected_legs.lock().remove(token) {
            let _ = waiting.send(stream);
        }
    }
}

/// One end of a leg that is not connected yet. It must exist before the neighbour may dial.
pub(super) struct Leg<'a> {
    circuits: &'a Circuits,
    session: &'a Session,
    token: Token,
    incoming: Option<oneshot::Receiver<TcpStream>>,
}

impl<'a> Leg<'a> {
    pub(super) fn new(circuits: &'a Circuits, session: &'a Session, token: Token) -> Self {
        let incoming = (!session.dialled).then(|| {
            let (sender, receiver) = oneshot::channel();
            circuits.expected_legs.lock().insert(token, sender);
            receiver
        });
        Self { circuits, session, token, incoming }
    }

    pub(super) async fn connect(mut self) -> Result<TcpStream, String> {
        if let Some(incoming) = self.incoming.take() {
            let stream = timeout(HANDSHAKE_TIMEOUT, incoming).await.ok().and_then(Result::ok);
            return stream.ok_or_else(|| "the next node did not connect".to_owned());
        }
        let mut stream = connect_tcp(self.session.address).await?;
        let preamble = [&[LEG_MARKER][..], &self.token].concat();
        stream.write_all(&preamble).await.map_err(|error| error.to_string())?;
        Ok(stream)
    }
}

impl Drop for Leg<'_> {
    fn drop(&mut self) {
        self.circuits.expected_legs.lock().remove(&self.token);
    }
}

/// Returns the direct session that leads furthest along a route, and the position of its node.
pub(super) fn next_hop(shared: &Shared, route: &[NodeId]) -> Option<(usize, Arc<Session>)> {
    route.iter().enumerate().rev().find_map(|(position, node)| {
        Some((position, shared.registry.get(node).filter(|session| session.carries_circuits())?))
    })
}

/// Opens a circuit to the last node of `route`. `trail` has the nodes before this one. Returns the first leg,
/// and the session with its other end.
pub(super) async fn extend(
    shared: &Shared,
    trail: &[NodeId],
    route: &[NodeId],
) -> Result<(TcpStream, Arc<Session>), String> {
    let (position, session) = next_hop(shared, route).ok_or("a gateway cannot reach the next node")?;
    let mut token = Token::default();
    getrandom::fill(&mut token).map_err(|error| error.to_string())?;
    let request = CircuitRequest { token, trail: trail.to_vec(), route: route[position + 1..].to_vec() };
    let open = async {
        let _hold = session.hold().await.ok_or("the session with a gateway has ended")?;
        let _permit = session.circuit_permits.acquire().await;
        let leg = Leg::new(&shared.circuits, &session, token);
        session.request(|seq| Frame::Circuit { seq, request }).await.map_err(|refusal| refusal.message)?;
        leg.connect().await
    };
    let stream = timeout(HANDSHAKE_TIMEOUT, open).await.map_err(|_| "a gateway does not answer")??;
    Ok((stream, session))
}
