//! Outgoing connections: dials members, opens data streams and makes calls.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use rustls::Connection;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_rustls::{TlsConnector, TlsStream};
use velo_fabric::tcp::TlsKeys;
use velo_fabric::tcp::plain::Preamble;
use velo_object::NodeId;
use velo_pacing::Backoff;
use velo_socket::{Caller, Error, ErrorCode};

use super::connection::{self, Authenticated, EstablishError};
use super::registry::{Hold, Session};
use super::tcp::{Attempts, HANDSHAKE_TIMEOUT, MAX_ADDRESSES, connect_tcp};
use super::wire::{Frame, MAX_FRAME_BYTES};
use super::{CallReply, DataStream, MAX_DIALS, SessionEvent, Shared, anonymous, circuit};
use crate::identity::server_name;

/// Time for the peer's connection to become the session, after both sides dialled simultaneously.
const DUPLICATE_GRACE: Duration = Duration::from_secs(6);
/// Connect timeout of a data stream to a peer that can open it from its side.
const REVERSE_AFTER: Duration = Duration::from_millis(750);
/// Head start of each chain of gateways over the next one.
const ROUTE_DELAY: Duration = Duration::from_millis(750);
/// Timeout for a circuit within the zone. It is short because the member is probably down.
const LOCAL_CIRCUIT_TIMEOUT: Duration = Duration::from_secs(1);
/// Wait for a session with the node at which a route leaves this zone.
const EXIT_TIMEOUT: Duration = Duration::from_secs(2);
/// Initial and maximum interval between direct dials to a member with a relayed session.
const DIRECT_RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_mins(5));

/// The results of earlier dials to one member.
#[derive(Debug, Default)]
pub(super) struct History {
    working: Option<SocketAddr>,
    /// The reason for each address, if the last dial has failed.
    failure: Option<String>,
}

/// Dials a member, unless it is being dialled or has a session.
pub(super) fn connect(shared: &Arc<Shared>, node: NodeId) {
    if shared.stopping() || shared.registry.get(&node).is_some() {
        return;
    }
    let (dial_guard, dial) = watch::channel(());
    {
        let mut dialling = shared.dialling.lock();
        if dialling.contains_key(&node) {
            return;
        }
        if dialling.len() >= MAX_DIALS {
            drop(dialling);
            let reason = format!("{MAX_DIALS} nodes are being dialled already");
            // Send the event from another thread: the caller may be its consumer, and must not block on
            // itself.
            let shared = shared.clone();
            shared
                .runtime
                .clone()
                .spawn(async move { shared.emit_event(SessionEvent::Down { node, reason }) });
            return;
        }
        dialling.insert(node, dial);
    }
    let shared = shared.clone();
    shared.runtime.clone().spawn(async move {
        let dialled = dial_any_way(&shared, node).await;
        shared.dialling.lock().remove(&node);
        drop(dial_guard);
        let reason = match dialled {
            Ok(()) => return,
            Err(EstablishError::Duplicate) => {
                if wait_for_incoming(&shared, node, false).await {
                    return;
                }
                "the peer refused this connection as a duplicate, but did not connect itself".to_owned()
            }
            Err(EstablishError::Failed(reason)) => reason,
        };
        let _order = shared.registry.event_order.lock();
        if shared.registry.get(&node).is_none() {
            tracing::debug!(peer = %node.short(), %reason, "no session");
            shared.emit_event(SessionEvent::Down { node, reason });
        }
    });
}

/// Waits briefly for a session that the peer establishes.
async fn wait_for_incoming(shared: &Shared, node: NodeId, needs_direct: bool) -> bool {
    let session_established = async {
        while shared.registry.get(&node).is_none_or(|session| needs_direct && session.is_relayed()) {
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    timeout(DUPLICATE_GRACE, session_established).await.is_ok()
}

/// Dials directly and through gateways, starting with the more promising.
async fn dial_any_way(shared: &Arc<Shared>, node: NodeId) -> Result<(), EstablishError> {
    let zone = shared.zone_of(&node).filter(|_| node != shared.node() && !shared.revoked.contains(&node));
    let Some(zone) = zone else { return dial_member(shared, node, false).await };
    let was_direct = shared.dial_history.lock().get(&node).is_some_and(|history| history.working.is_some());
    let gateways_first = !was_direct && shared.circuits.relayed_zones.lock().contains(&zone);
    if gateways_first && let Some(result) = dial_relayed(shared, node, &zone).await {
        return result;
    }
    let direct = dial_member(shared, node, false).await;
    if gateways_first || !matches!(direct, Err(EstablishError::Failed(_))) {
        return direct;
    }
    dial_relayed(shared, node, &zone).await.unwrap_or(direct)
}

/// Dials through gateways. Returns `None` if that fails: the error of the direct dial is more useful.
async fn dial_relayed(shared: &Arc<Shared>, node: NodeId, zone: &str) -> Option<Result<(), EstablishError>> {
    let limit = if zone == shared.options.zone { LOCAL_CIRCUIT_TIMEOUT } else { HANDSHAKE_TIMEOUT };
    let (stream, gateways) = timeout(limit, open_circuit(shared, node, zone)).await.ok()??;
    if shared.registry.get(&node).is_some() {
        return Some(Ok(()));
    }
    let peer = authenticate(shared, node, stream.peer_addr().ok()?, stream).await.ok()?;
    let result = connection::establish_outgoing(shared, peer.through(shared, gateways)).await;
    Some(result).filter(|result| !matches!(result, Err(EstablishError::Failed(_))))
}

/// Makes staggered attempts over several chains of gateways. Returns the first circuit and its chain.
async fn open_circuit(shared: &Arc<Shared>, node: NodeId, zone: &str) -> Option<(TcpStream, Vec<NodeId>)> {
    let salt = getrandom::u64().unwrap_or_default();
    let mut chains = shared.circuits.routes.lock().candidates(&node, zone, salt).into_iter();
    let mut attempts = JoinSet::new();
    loop {
        if let Some(gateways) = chains.next() {
            let shared = shared.clone();
            attempts.spawn(async move {
                dial_exit(&shared, &gateways).await;
                let (stream, _) = circuit::extend(&shared, &[], &[&gateways[..], &[node]].concat()).await?;
                Ok::<_, String>((stream, gateways))
            });
        }
        tokio::select! {
            attempt = attempts.join_next() => match attempt?.ok()? {
                Ok(circuit) => return Some(circuit),
                Err(reason) => tracing::debug!(peer = %node.short(), reason, "no circuit"),
            },
            () = sleep(ROUTE_DELAY), if chains.len() > 0 => {}
        }
    }
}

/// Dials the last node of a route that is in this zone, unless a session leads at least as far.
pub(super) async fn dial_exit(shared: &Arc<Shared>, route: &[NodeId]) {
    if let Some(exit) = route.iter().rposition(|node| shared.is_in_zone(node))
        && circuit::next_hop(shared, &route[exit..]).is_none()
    {
        connect(shared, route[exit]);
        let _ = timeout(EXIT_TIMEOUT, shared.wait_for_dial(route[exit])).await;
    }
}

/// Dials the peer of a relayed session directly until that session ends. Both ends do so, because a firewall
/// may admit only one of them.
pub(super) async fn replace_with_direct(shared: Arc<Shared>, session: Arc<Session>) {
    let mut backoff = DIRECT_RETRY;
    loop {
        let failed = matches!(dial_member(&shared, session.node, true).await, Err(EstablishError::Failed(_)));
        if let Some(zone) = shared.zone_of(&session.node).filter(|zone| *zone != shared.options.zone) {
            let mut relayed_zones = shared.circuits.relayed_zones.lock();
            if failed {
                relayed_zones.insert(zone);
            } else {
                relayed_zones.remove(&zone);
            }
        }
        if timeout(backoff.next_delay(), session.closed()).await.is_ok() {
            return;
        }
    }
}

/// Dials a member's own addresses. With `needs_direct`, a relayed session does not end the attempt.
async fn dial_member(shared: &Arc<Shared>, node: NodeId, needs_direct: bool) -> Result<(), EstablishError> {
    if node == shared.node() {
        return Err(EstablishError::Failed("a node cannot connect to itself".to_owned()));
    }
    if shared.revoked.contains(&node) {
        return Err(EstablishError::Failed("its certificate is revoked".to_owned()));
    }
    let addresses = shared.members.lock().get(&node).map(|member| member.addresses.clone());
    let Some(addresses) = addresses.filter(|addresses| !addresses.is_empty()) else {
        return Err(EstablishError::Failed("the peer's address is unknown".to_owned()));
    };
    let working = shared.dial_history.lock().get(&node).and_then(|history| history.working);
    let mut attempts = Attempts::new(addresses, working);
    let mut reasons = Vec::new();
    loop {
        let attempt = tokio::select! {
            biased;
            // A peer behind NAT may connect in the meantime.
            true = wait_for_incoming(shared, node, needs_direct) => return Ok(()),
            attempt = attempts.next() => attempt,
        };
        let Some((address, connected)) = attempt else { break };
        let established = match connected {
            Ok(stream) => establish(shared, node, address, stream).await,
            Err(reason) => Err(EstablishError::Failed(reason)),
        };
        let Err(EstablishError::Failed(reason)) = established else {
            shared.dial_history.lock().insert(node, History { working: Some(address), failure: None });
            return established;
        };
        reasons.push(format!("{address}: {reason}"));
    }
    let reason = reasons.join("; ");
    shared.dial_history.lock().insert(node, History { working, failure: Some(reason.clone()) });
    Err(EstablishError::Failed(reason))
}

async fn establish(
    shared: &Arc<Shared>,
    node: NodeId,
    address: SocketAddr,
    stream: TcpStream,
) -> Result<(), EstablishError> {
    connection::establish_outgoing(shared, authenticate(shared, node, address, stream).await?).await
}

async fn authenticate(
    shared: &Shared,
    node: NodeId,
    address: SocketAddr,
    stream: TcpStream,
) -> Result<Authenticated, EstablishError> {
    let connector = TlsConnector::from(shared.identity().session_client());
    let stream = timeout(HANDSHAKE_TIMEOUT, connector.connect(server_name(&node), stream))
        .await
        .map_err(|_| EstablishError::Failed("the handshake timed out".to_owned()))??;
    Authenticated::new(TlsStream::Client(stream), address).map_err(EstablishError::Failed)
}

/// Calls the control service of a node.
pub(super) async fn call(shared: &Arc<Shared>, node: NodeId, payload: Vec<u8>) -> Result<Vec<u8>, Error> {
    let error = |code, message| Err(Error { code, message });
    if payload.len() > MAX_FRAME_BYTES - 1024 {
        return error(
            ErrorCode::Invalid,
            format!("a call carries at most 4 MiB, not {} bytes", payload.len()),
        );
    }
    let reply = if node == shared.node() {
        shared.handle_call(Caller::Member(node), payload).await
    } else if shared.registry.get(&node).is_none() && shared.identity().expires() <= SystemTime::now() {
        call_anonymously(shared, node, &payload).await?
    } else {
        let (session, _hold) = match hold_session(shared, node).await {
            Ok(held) => held,
            // By the local clock, this node's certificate is not valid yet. That clock may be wrong, so the
            // anonymous call is only a fallback.
            Err(_) if !shared.identity().validity_has_started() => {
                let reply = call_anonymously(shared, node, &payload).await?;
                return reply.map_err(|refusal| Error::from_refusal(&refusal));
            }
            Err(reason) => {
                return error(ErrorCode::Unreachable, reason);
            }
        };
        let (seq, receiver) =
            session.register_call().map_err(|message| Error { code: ErrorCode::Limit, message })?;
        let sent = session.send(&Frame::Call { seq, payload });
        let replied = match sent {
            Ok(()) => receiver.await.map_err(|_| "the session ended before the response".to_owned()),
            Err(reason) => Err(reason),
        };
        match replied {
            Ok(reply) => reply,
            Err(reason) => {
                return error(ErrorCode::Unreachable, reason);
            }
        }
    };
    reply.map_err(|refusal| Error::from_refusal(&refusal))
}

/// Calls without a client certificate, like a joining node. The peer handles only certificate requests.
async fn call_anonymously(shared: &Arc<Shared>, node: NodeId, payload: &[u8]) -> Result<CallReply, Error> {
    let unreachable = |message| Error { code: ErrorCode::Unreachable, message };
    anonymous::call(shared, node, payload).await.map_err(unreachable)
}

/// Returns the session with a node, and keeps it from being retired. Dials if there is none, or if it is ending.
pub(super) async fn hold_session(shared: &Arc<Shared>, node: NodeId) -> Result<(Arc<Session>, Hold), String> {
    loop {
        let session = get_or_dial_session(shared, node).await?;
        match session.hold().await {
            Some(hold) => return Ok((session, hold)),
            // Its task is about to remove it from the registry.
            None => sleep(Duration::from_millis(1)).await,
        }
    }
}

async fn get_or_dial_session(shared: &Arc<Shared>, node: NodeId) -> Result<Arc<Session>, String> {
    if let Some(session) = shared.registry.get(&node) {
        return Ok(session);
    }
    connect(shared, node);
    shared.wait_for_dial(node).await;
    match shared.registry.get(&node) {
        Some(session) => Ok(session),
        // The peer's incoming connection may still become the session.
        None => {
            tokio::time::sleep(Duration::from_millis(100)).await;
            shared.registry.get(&node).ok_or_else(|| {
                match shared.dial_history.lock().get(&node).and_then(|history| history.failure.as_ref()) {
                    Some(reason) => format!("it cannot be reached at {reason}"),
                    None => "it cannot be reached".to_owned(),
                }
            })
        }
    }
}

impl Shared {
    /// Opens data streams. If that fails and `may_reverse` is set, requests that the peer opens them. Streams that
    /// are still opening count, so that slow handshakes do not cause more handshakes.
    pub(super) fn open_streams(self: &Arc<Self>, node: NodeId, count: u8, may_reverse: bool) {
        let Some(session) = self.registry.get(&node) else { return };
        for _ in session.opening_streams.load(Ordering::Relaxed)..count.into() {
            self.spawn_stream(&session, may_reverse, None);
        }
    }

    /// Opens data streams at the peer's request, limited by the permits of `stream_permits`. The excess is
    /// ignored, because each stream costs a local socket to an address that the peer chose.
    pub(super) fn open_requested_streams(
        self: &Arc<Self>,
        session: &Arc<Session>,
        count: u8,
        stream_permits: &Arc<Semaphore>,
    ) {
        for _ in 0..count {
            let Ok(permit) = stream_permits.clone().try_acquire_owned() else { return };
            self.spawn_stream(session, false, Some(permit));
        }
    }

    fn spawn_stream(
        self: &Arc<Self>,
        session: &Arc<Session>,
        may_reverse: bool,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let shared = self.clone();
        let session = session.clone();
        session.opening_streams.fetch_add(1, Ordering::Relaxed);
        self.runtime.spawn(async move {
            let _permit = permit;
            let peer = session.node.short();
            let opened = if session.is_relayed() {
                open_relayed_stream(&shared, &session).await
            } else if may_reverse && !session.dialled {
                open_stream_to_dialler(&shared, &session).await
            } else {
                open_stream(&shared, &session).await
            };
            session.opening_streams.fetch_sub(1, Ordering::Relaxed);
            match opened {
                Ok(stream) => {
                    if let Err(reason) = shared.deliver_stream(&session, stream) {
                        tracing::debug!(%peer, reason, "dropping a data stream");
                    }
                }
                // The next dial finds other gateways, long before this session would time out.
                Err(reason) if session.is_relayed() => session.close(reason),
                Err(reason) => {
                    tracing::debug!(%peer, %reason, "cannot open a data stream");
                    if may_reverse && let Err(reason) = session.send(&Frame::OpenStreams(1)) {
                        session.close(reason);
                    }
                }
            }
        });
    }

    /// Passes a data stream to the engine. Drops it if `session` ended during the handshake, because nothing
    /// would close it later.
    pub(super) fn deliver_stream(
        &self,
        session: &Arc<Session>,
        stream: DataStream,
    ) -> Result<(), &'static str> {
        let _order = self.registry.event_order.lock();
        if !self.registry.is_up(session) {
            return Err("its session has ended");
        }
        self.emit_event(SessionEvent::Stream { node: session.node, stream });
        Ok(())
    }
}

/// Makes one short attempt to reach the peer that has dialled the session, which may be behind a firewall.
async fn open_stream_to_dialler(shared: &Shared, session: &Session) -> Result<DataStream, String> {
    let address = *session.stream_addresses.first().ok_or("the peer's address is unknown")?;
    // The address may be derived from the source of the session. Behind NAT, that is another host.
    if shared.members.lock().get(&session.node).is_some_and(|member| !member.addresses.contains(&address)) {
        return Err(format!("the peer does not advertise {address}"));
    }
    let tcp =
        timeout(REVERSE_AFTER, connect_tcp(address)).await.map_err(|_| "the peer does not answer")??;
    start_stream(shared, session, tcp).await
}

async fn open_relayed_stream(shared: &Shared, session: &Session) -> Result<DataStream, String> {
    let (tcp, _) = circuit::extend(shared, &[], &[&session.gateways[..], &[session.node]].concat()).await?;
    start_stream(shared, session, tcp).await
}

async fn open_stream(shared: &Shared, session: &Session) -> Result<DataStream, String> {
    let mut reasons = Vec::new();
    let member_addresses = shared.members.lock().get(&session.node).map(|member| member.addresses.clone());
    let mut targets = session.stream_addresses.clone();
    for address in member_addresses.unwrap_or_default().into_iter().take(MAX_ADDRESSES) {
        if !targets.contains(&address) {
            targets.push(address);
        }
    }
    for address in targets {
        let attempt = async { start_stream(shared, session, connect_tcp(address).await?).await };
        match attempt.await {
            Ok(stream) => return Ok(stream),
            Err(reason) => reasons.push(format!("{address}: {reason}")),
        }
    }
    Err(if reasons.is_empty() { "the peer's address is unknown".to_owned() } else { reasons.join("; ") })
}

/// Authenticates a new connection as a data stream of the session.
async fn start_stream(shared: &Shared, session: &Session, mut tcp: TcpStream) -> Result<DataStream, String> {
    if session.plain {
        let mut nonce = [0; 16];
        getrandom::fill(&mut nonce).map_err(|error| error.to_string())?;
        let stream = session.next_stream.fetch_add(1, Ordering::Relaxed);
        let preamble = Preamble { node: shared.node(), session: session.id, stream, nonce };
        timeout(HANDSHAKE_TIMEOUT, tcp.write_all(&preamble.encode(&session.stream_key)))
            .await
            .map_err(|_| "timed out sending the preamble".to_owned())?
            .map_err(|error| error.to_string())?;
        return Ok(DataStream { tcp: tcp.into_std().map_err(|error| error.to_string())?, tls: None });
    }
    let connector = TlsConnector::from(shared.identity().data_client());
    let stream = timeout(HANDSHAKE_TIMEOUT, connector.connect(server_name(&session.node), tcp))
        .await
        .map_err(|_| "the handshake timed out".to_owned())?
        .map_err(|error| error.to_string())?;
    let (tcp, tls) = stream.into_inner();
    let keys = TlsKeys::extract(Connection::Client(tls)).map_err(|error| error.to_string())?;
    Ok(DataStream { tcp: tcp.into_std().map_err(|error| error.to_string())?, tls: Some(keys) })
}
