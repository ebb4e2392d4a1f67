//! The connection of one session: the hello exchange, registration, and the send and receive loops.

use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::Ordering;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::{timeout, timeout_at};
use tokio_rustls::TlsStream;
use velo_fabric::packet::protocol::seal::PathSecret;
use velo_object::compat::Release;
use velo_object::{Failure, NodeId};
use velo_socket::Caller;

use super::registry::{MAX_CIRCUIT_REQUESTS, MAX_QUEUED_FRAMES, Session};
use super::routes::{MAX_GATEWAYS, MAX_ZONE_BYTES};
use super::wire::{
    Frame, Hello, MAX_FRAME_BYTES, MAX_HELLO_BYTES, Refusal, VERSION, read_frame, write_frame,
};
use super::{PathKeying, PeerMessage, SessionEvent, Shared, idle};
use crate::identity::{SESSION_ALPN, certificate_info};

pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(5);
/// Time that the node with the smaller id waits for its outgoing connection before it accepts an incoming
/// one.
const OWN_DIAL_GRACE: Duration = Duration::from_secs(2);
/// Interval between pings, which keep the session alive and measure its round trip.
const PING_INTERVAL: Duration = Duration::from_secs(5);
/// The number of pings in a row that are left out because other frames were sent.
const MAX_SKIPPED_PINGS: u32 = 5;
/// The session ends if nothing is received for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// Timeout for writing one frame, and for reading the remainder of one.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of concurrent calls from one peer.
const MAX_INCOMING_CALLS: usize = 64;
/// Maximum number of data streams being opened at one peer's request.
const MAX_REQUESTED_STREAMS: usize = 16;

type Tls = TlsStream<TcpStream>;

/// An authenticated connection that is not a session yet.
pub(super) struct Authenticated {
    pub(super) stream: Tls,
    pub(super) address: SocketAddr,
    pub(super) node: NodeId,
    pub(super) expires: SystemTime,
    /// The gateways of the connection, nearest first.
    gateways: Vec<NodeId>,
}

impl Authenticated {
    /// Identifies the peer after a mutual TLS handshake.
    pub(super) fn new(stream: Tls, address: SocketAddr) -> Result<Self, String> {
        let certificates = stream.get_ref().1.peer_certificates();
        let info = certificates.and_then(|chain| certificate_info(chain.first()?));
        let info = info.ok_or("the peer has no ed25519 certificate")?;
        Ok(Self { stream, address, node: info.node, expires: info.expires, gateways: Vec::new() })
    }

    /// Marks the connection as a circuit. The socket's address is a gateway's, so the member's own replaces it.
    pub(super) fn through(self, shared: &Shared, gateways: Vec<NodeId>) -> Self {
        let advertised =
            shared.members.lock().get(&self.node).and_then(|member| member.addresses.first().copied());
        Self { address: advertised.unwrap_or(self.address), gateways, ..self }
    }
}

/// The reason why a connection did not become a session.
#[derive(Debug)]
pub(super) enum EstablishError {
    /// Another connection is or becomes the session.
    Duplicate,
    Failed(String),
}

impl From<std::io::Error> for EstablishError {
    fn from(error: std::io::Error) -> Self {
        Self::Failed(error.to_string())
    }
}

/// Sends the hello, waits for the peer's hello, and registers the session.
pub(super) async fn establish_outgoing(
    shared: &Arc<Shared>,
    mut peer: Authenticated,
) -> Result<(), EstablishError> {
    check_release(shared, &peer)?;
    let hello = Frame::Hello(shared.hello());
    let response = timeout(HELLO_TIMEOUT, async {
        write_frame(&mut peer.stream, &hello).await?;
        read_frame(&mut peer.stream, MAX_HELLO_BYTES).await
    })
    .await
    .map_err(|_| EstablishError::Failed("timed out waiting for the peer's hello".to_owned()))??;
    match response {
        Frame::Hello(hello) => {
            check_hello(shared, &peer, &hello)?;
            register(shared, peer, hello, true).map(|pending| pending.run(shared)).map_err(|refused| {
                match refused.0 {
                    Refusal::Duplicate => EstablishError::Duplicate,
                    other => EstablishError::Failed(describe_refusal(other)),
                }
            })
        }
        Frame::Refuse(Refusal::Duplicate) => Err(EstablishError::Duplicate),
        Frame::Refuse(refusal) => Err(EstablishError::Failed(describe_refusal(refusal))),
        _ => Err(EstablishError::Failed("the peer's first message was not a hello".to_owned())),
    }
}

/// Receives the hello, registers the session, and only then responds, so that the peer can use the session
/// immediately.
pub(super) async fn establish_incoming(
    shared: &Arc<Shared>,
    mut peer: Authenticated,
) -> Result<(), EstablishError> {
    let frame = timeout(HELLO_TIMEOUT, read_frame(&mut peer.stream, MAX_HELLO_BYTES))
        .await
        .map_err(|_| EstablishError::Failed("timed out waiting for the peer's hello".to_owned()))??;
    let Frame::Hello(hello) = frame else {
        return Err(EstablishError::Failed("the peer's first message was not a hello".to_owned()));
    };
    if let Err(error) = check_release(shared, &peer) {
        send_final_frame(&mut peer.stream, Frame::Refuse(Refusal::Version)).await;
        return Err(error);
    }
    if hello.version != VERSION {
        // Respond with a hello instead of a refusal: every version can decode it, and it names this node's
        // version.
        send_final_frame(&mut peer.stream, Frame::Hello(shared.hello())).await;
    }
    check_hello(shared, &peer, &hello)?;
    if shared.node() < peer.node {
        // This node's own dial has precedence, but must not block the peer if it hangs.
        let _ = timeout(OWN_DIAL_GRACE, shared.wait_for_dial(peer.node)).await;
    }
    match register(shared, peer, hello, false) {
        Ok(pending) => {
            // `register` has queued the hello.
            pending.run(shared);
            Ok(())
        }
        Err(refused) => {
            let (refusal, mut peer) = *refused;
            send_final_frame(&mut peer.stream, Frame::Refuse(refusal)).await;
            Err(EstablishError::Failed(describe_refusal(refusal)))
        }
    }
}

async fn send_final_frame(stream: &mut Tls, frame: Frame) {
    let send_and_close = async {
        write_frame(stream, &frame).await?;
        stream.shutdown().await
    };
    let _ = timeout(HELLO_TIMEOUT, send_and_close).await;
}

fn describe_refusal(refusal: Refusal) -> String {
    match refusal {
        Refusal::Duplicate => "a session with this peer already exists",
        Refusal::Full => "the session limit is reached (net.max_sessions)",
        Refusal::Version => "it speaks another version: run the same release of velo on all nodes",
    }
    .to_owned()
}

/// Tells the operator that a peer is incompatible. Returns the reason.
fn report_mismatch(shared: &Shared, peer: &Authenticated, reason: String) -> String {
    let message = format!("no session with node {}: {reason}", shared.describe(&peer.node));
    shared.emit_event(SessionEvent::VersionMismatch { message });
    reason
}

fn check_release(shared: &Shared, peer: &Authenticated) -> Result<(), EstablishError> {
    if peer.stream.get_ref().1.alpn_protocol() == Some(SESSION_ALPN) {
        return Ok(());
    }
    let reason = format!(
        "it runs a release before {}, which does not work with {}: upgrade it",
        Release::OLDEST_PEER,
        Release::current()
    );
    Err(EstablishError::Failed(report_mismatch(shared, peer, reason)))
}

fn check_hello(shared: &Shared, peer: &Authenticated, hello: &Hello) -> Result<(), EstablishError> {
    let reason = if hello.version != VERSION {
        let reason = format!(
            "it speaks version {} of the session protocol, and this node version {VERSION}: \
             run the same or consecutive releases on both",
            hello.version
        );
        report_mismatch(shared, peer, reason)
    } else if hello.cluster != shared.identity().cluster() {
        "the peer belongs to another cluster".to_owned()
    } else if hello.node != peer.node {
        "its certificate belongs to another node".to_owned()
    } else if hello.node == shared.node() {
        "a node cannot connect to itself".to_owned()
    } else {
        return Ok(());
    };
    Err(EstablishError::Failed(reason))
}

/// A registered session whose loops have not started yet.
struct PendingSession {
    session: Arc<Session>,
    stream: Tls,
    queue: mpsc::Receiver<Vec<u8>>,
    closing: watch::Receiver<Option<String>>,
}

/// Returns the addresses for data streams to a peer: the dialled address first, then the advertised ones.
fn stream_addresses(peer: SocketAddr, dialled: bool, listen: &[SocketAddr]) -> Vec<SocketAddr> {
    let mut targets = Vec::new();
    if dialled {
        targets.push(peer);
    }
    for address in listen.iter().take(16) {
        let ip = if address.ip().is_unspecified() { peer.ip() } else { address.ip() };
        let ip = match ip {
            IpAddr::V6(v6) => v6.to_ipv4_mapped().map_or(ip, IpAddr::V4),
            IpAddr::V4(_) => ip,
        };
        let address = SocketAddr::new(ip, address.port());
        if address.port() != 0 && !targets.contains(&address) {
            targets.push(address);
        }
    }
    targets
}

fn register(
    shared: &Arc<Shared>,
    peer: Authenticated,
    hello: Hello,
    dialled: bool,
) -> Result<PendingSession, Box<(Refusal, Authenticated)>> {
    let Ok(exported) = SessionSecrets::export(&peer.stream) else {
        return Err(Box::new((Refusal::Version, peer)));
    };
    let (queue, receiver) = mpsc::channel(MAX_QUEUED_FRAMES);
    let (closing, closed) = watch::channel(None);
    let session = Arc::new(Session {
        node: peer.node,
        id: exported.id,
        stream_key: exported.stream_key,
        address: peer.address,
        local_address: peer.stream.get_ref().0.local_addr().ok(),
        dialled,
        boot_id: hello.boot,
        stream_addresses: stream_addresses(peer.address, dialled, &hello.listen),
        plain: hello.trusted && shared.options.trusted && peer.gateways.is_empty(),
        gateways: peer.gateways.clone(),
        is_new: true.into(),
        is_drained: false.into(),
        circuit_permits: Semaphore::new(MAX_CIRCUIT_REQUESTS),
        health: Mutex::default(),
        is_retired: false.into(),
        users: Arc::default(),
        used_at: Mutex::new(Instant::now()),
        established_at: Instant::now(),
        expires: peer.expires,
        queue,
        queued_bytes: 0.into(),
        closing,
        calls: Mutex::default(),
        next_call: 0.into(),
        next_stream: 0.into(),
        opening_streams: 0.into(),
        seen_streams: Mutex::default(),
    });
    if !dialled {
        // Queue the hello first, so that it is the first frame sent.
        let _ = session.send(&Frame::Hello(shared.hello()));
    }
    let _order = shared.registry.event_order.lock();
    // The peer may have been revoked since the handshake.
    if shared.identity().revoked().contains(&peer.node) || shared.stopping() {
        return Err(Box::new((Refusal::Full, peer)));
    }
    let replaced = match shared.registry.admit(shared.node(), &session, shared.options.max_sessions) {
        Ok(replaced) => replaced,
        Err(refusal) => return Err(Box::new((refusal, peer))),
    };
    if let Some(old) = replaced {
        let reason = "another connection replaced it".to_owned();
        old.close(reason.clone());
        if old.is_relayed() || old.is_retired.load(Ordering::Relaxed) {
            // Its data streams must leave the gateways too, or were closed by the peer.
            shared.emit_event(SessionEvent::Down { node: peer.node, reason });
        }
    }
    shared.set_routes(peer.node, &[]);
    if shared.drained.load(Ordering::Relaxed) {
        let _ = session.send(&Frame::Drained(true));
    }
    let keying = PathKeying { secret: PathSecret(exported.path_secret), trusted: session.plain };
    shared.emit_event(SessionEvent::Up {
        node: peer.node,
        address: peer.address,
        incoming: !dialled,
        keying,
    });
    Ok(PendingSession { session, stream: peer.stream, queue: receiver, closing: closed })
}

/// Secrets from the TLS exporter, known only to the two ends of the connection.
struct SessionSecrets {
    /// The session's id.
    id: [u8; 16],
    /// The key of its plain data streams.
    stream_key: [u8; 32],
    /// The secret of its paths over packet fabrics.
    path_secret: [u8; 32],
}

impl SessionSecrets {
    fn export(stream: &Tls) -> Result<Self, rustls::Error> {
        fn export<const N: usize>(stream: &Tls, label: &[u8]) -> Result<[u8; N], rustls::Error> {
            match stream {
                TlsStream::Client(stream) => stream.get_ref().1.export_keying_material([0; N], label, None),
                TlsStream::Server(stream) => stream.get_ref().1.export_keying_material([0; N], label, None),
            }
        }
        Ok(Self {
            id: export(stream, b"EXPORTER-velo session id")?,
            stream_key: export(stream, b"EXPORTER-velo stream key")?,
            path_secret: export(stream, b"EXPORTER-velo path secret")?,
        })
    }
}

impl PendingSession {
    fn run(self, shared: &Arc<Shared>) {
        let shared = shared.clone();
        tokio::spawn(async move {
            let Self { session, stream, queue, mut closing } = self;
            let (reader, writer) = tokio::io::split(stream);
            let remaining = session.expires.duration_since(SystemTime::now()).unwrap_or_default();
            let reason = tokio::select! {
                reason = receive(&shared, &session, reader) => reason,
                reason = transmit(&session, writer, queue) => reason,
                reason = wait_for_close(&mut closing) => reason,
                // Sleep in slices, because the wall clock may change during a sleep of months.
                () = sleep_in_slices(remaining, session.expires) => "its certificate has expired".to_owned(),
            };
            session.close(reason.clone());
            session.calls.lock().clear();
            let _order = shared.registry.event_order.lock();
            if shared.registry.remove(&session) {
                shared.set_routes(session.node, &[]);
                let reason = if session.is_retired.load(Ordering::Relaxed) {
                    idle::REASON.to_owned()
                } else {
                    tracing::info!(peer = %session.node.short(), %reason, "session ended");
                    reason
                };
                shared.emit_event(SessionEvent::Down { node: session.node, reason });
            }
        });
    }
}

/// Waits for [`Session::close`] and returns its reason.
async fn wait_for_close(closing: &mut watch::Receiver<Option<String>>) -> String {
    let reason = closing.wait_for(Option::is_some).await;
    reason.ok().and_then(|reason| reason.clone()).unwrap_or_default()
}

async fn sleep_in_slices(remaining: Duration, until: SystemTime) {
    let mut remaining = remaining;
    while !remaining.is_zero() {
        tokio::time::sleep(remaining.min(Duration::from_secs(60))).await;
        remaining = until.duration_since(SystemTime::now()).unwrap_or_default();
    }
}

/// All sessions of a node ping at the same times, so that they share a wake-up.
fn next_ping_time() -> Instant {
    static START: LazyLock<Instant> = LazyLock::new(Instant::now);
    *START + PING_INTERVAL * (START.elapsed().div_duration_f64(PING_INTERVAL) as u32 + 1)
}

/// Sends queued frames and pings. Returns the reason for ending the session.
async fn transmit(
    session: &Session,
    mut writer: WriteHalf<Tls>,
    mut queue: mpsc::Receiver<Vec<u8>>,
) -> String {
    let ping = match Frame::Ping.encode() {
        Ok(ping) => ping,
        Err(error) => return error.to_string(),
    };
    let mut ping_at = next_ping_time();
    let mut has_sent = false;
    let mut skipped_pings = MAX_SKIPPED_PINGS;
    loop {
        let bytes = match timeout_at(ping_at.into(), queue.recv()).await {
            Ok(Some(bytes)) => {
                has_sent = true;
                bytes
            }
            Ok(None) => return "velod is stopping".to_owned(),
            Err(_) => {
                ping_at = next_ping_time();
                if std::mem::take(&mut has_sent) && skipped_pings < MAX_SKIPPED_PINGS {
                    skipped_pings += 1;
                    continue;
                }
                skipped_pings = 0;
                session.health.lock().pinged_at.get_or_insert_with(Instant::now);
                session.queued_bytes.fetch_add(ping.len(), Ordering::Relaxed);
                ping.clone()
            }
        };
        let written = timeout(FRAME_TIMEOUT, async {
            writer.write_all(&bytes).await?;
            session.queued_bytes.fetch_sub(bytes.len(), Ordering::Relaxed);
            if queue.is_empty() { writer.flush().await } else { Ok(()) }
        });
        match written.await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => return describe_io_error(&error),
            Err(_) => return "the peer does not read from the connection".to_owned(),
        }
    }
}

fn describe_io_error(error: &std::io::Error) -> String {
    use std::io::ErrorKind;
    match error.kind() {
        ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset | ErrorKind::BrokenPipe => {
            "the connection ended: its velod stopped or was killed, or the network failed".to_owned()
        }
        _ => format!("the connection failed: {error}"),
    }
}

/// Handles incoming frames. Returns the reason for ending the session.
async fn receive(shared: &Arc<Shared>, session: &Arc<Session>, reader: ReadHalf<Tls>) -> String {
    let mut reader = BufReader::with_capacity(16 << 10, reader);
    let call_permits = Arc::new(Semaphore::new(MAX_INCOMING_CALLS));
    let stream_permits = Arc::new(Semaphore::new(MAX_REQUESTED_STREAMS));
    loop {
        match timeout(IDLE_TIMEOUT, reader.fill_buf()).await {
            Ok(Ok([])) => return "the peer closed the connection".to_owned(),
            Ok(Ok(_)) => {}
            Ok(Err(error)) => return describe_io_error(&error),
            Err(_) => return format!("the peer sent nothing for {} s", IDLE_TIMEOUT.as_secs()),
        }
        let frame = match timeout(FRAME_TIMEOUT, read_frame(&mut reader, MAX_FRAME_BYTES)).await {
            Ok(Ok(frame)) => frame,
            Ok(Err(error)) => return describe_io_error(&error),
            Err(_) => return "timed out reading a frame".to_owned(),
        };
        if !matches!(frame, Frame::Ping | Frame::Pong | Frame::Routes(_) | Frame::Retire { .. }) {
            session.mark_used();
        }
        let result = match frame {
            Frame::Message(message) => {
                let checked = if let PeerMessage::Paths(paths) = &message { paths.check() } else { Ok(()) };
                checked
                    .map(|()| shared.emit_event(SessionEvent::Message { node: session.node, message }))
                    .map_err(|violation| format!("the peer violated the protocol: {violation}"))
            }
            Frame::Call { seq, payload } => serve_call(shared, session, &call_permits, seq, payload),
            Frame::Reply { seq, reply } => {
                if let Some(waiting) = session.calls.lock().remove(&seq) {
                    let _ = waiting.send(reply);
                }
                Ok(())
            }
            Frame::OpenStreams(count) => {
                shared.open_requested_streams(session, count, &stream_permits);
                Ok(())
            }
            Frame::Drained(drained) => {
                session.is_drained.store(drained, Ordering::Relaxed);
                Ok(())
            }
            Frame::Ping => session.send(&Frame::Pong),
            Frame::Pong => {
                let mut health = session.health.lock();
                health.rtt_us = health.pinged_at.take().map(|at| at.elapsed().as_micros() as u64);
                Ok(())
            }
            Frame::Routes(routes) if session.carries_circuits() => {
                shared.set_routes(session.node, &routes);
                Ok(())
            }
            Frame::Circuit { seq, request }
                if session.carries_circuits()
                    && request.trail.len() + request.route.len() <= MAX_GATEWAYS =>
            {
                shared.circuits.requests.try_send((session.clone(), seq, request)).or_else(|_| {
                    session.send(&Frame::Reply { seq, reply: Err(Failure::busy("a gateway is busy")) })
                })
            }
            Frame::Reserve { seq, zone, duration_us } if zone.len() <= MAX_ZONE_BYTES => {
                let delay =
                    shared.zone_limiter.reserve(Instant::now(), &zone, Duration::from_micros(duration_us));
                session
                    .send(&Frame::Reply { seq, reply: Ok((delay.as_micros() as u64).to_le_bytes().into()) })
            }
            Frame::Retire { seq } => idle::handle_offer(shared, session, seq),
            Frame::Hello(_)
            | Frame::Refuse(_)
            | Frame::Routes(_)
            | Frame::Circuit { .. }
            | Frame::Reserve { .. } => Err("the peer violated the protocol".to_owned()),
        };
        if let Err(reason) = result {
            return reason;
        }
    }
}

fn serve_call(
    shared: &Arc<Shared>,
    session: &Arc<Session>,
    call_permits: &Arc<Semaphore>,
    seq: u64,
    payload: Vec<u8>,
) -> Result<(), String> {
    let Ok(permit) = call_permits.clone().try_acquire_owned() else {
        let reply = Err(Failure::busy(&format!(
            "{MAX_INCOMING_CALLS} calls from this node are already being served"
        )));
        return session.send(&Frame::Reply { seq, reply });
    };
    let reply = shared.handle_call(Caller::Member(session.node), payload);
    let session = session.clone();
    tokio::spawn(async move {
        let _permit = permit;
        let reply = reply.await;
        if let Err(reason) = session.send(&Frame::Reply { seq, reply }) {
            session.close(reason);
        }
    });
    Ok(())
}
