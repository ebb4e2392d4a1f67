//! Accepts connections, limits unauthenticated peers, and selects the handshake for each connection.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustls::Connection;
use rustls::server::Acceptor;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_rustls::{LazyConfigAcceptor, TlsStream};
use velo_fabric::tcp::TlsKeys;
use velo_fabric::tcp::plain::{PREAMBLE_BYTES, Preamble};
use velo_object::{Failure, FailureCode, NodeId};
use velo_pacing::{Rate, TokenBucket};
use velo_socket::join::MAX_JOIN_BYTES;
use velo_socket::{Caller, set_tcp_options};

use super::circuit::LEG_MARKER;
use super::connection::{self, Authenticated, EstablishError};
use super::tcp::HANDSHAKE_TIMEOUT;
use super::wire::{Token, read_bytes, write_bytes};
use super::{CallReply, DataStream, SessionError, Shared};
use crate::identity::{DATA_ALPN, JOIN_ALPN, OUTDATED_SESSION_ALPNS, SESSION_ALPN};

/// Maximum number of connections that are not authenticated yet.
const MAX_HALF_OPEN: usize = 512;
const MAX_HALF_OPEN_PER_ADDRESS: u32 = 128;
/// Maximum number of join requests in progress, which is also the limit of velo-control. Others wait for a turn.
const MAX_JOINS: usize = 4;
const JOIN_QUEUE_TIMEOUT: Duration = Duration::from_secs(5);
/// Limit on join requests that are refused.
const JOIN_RATE: Rate = Rate { per_s: 5.0, burst: 20.0 };
/// Time that velo-control has to handle a join request.
const JOIN_TIMEOUT: Duration = Duration::from_secs(20);
/// The first byte of a TLS record with a handshake.
const TLS_HANDSHAKE: u8 = 0x16;

/// Binds all addresses. `0.0.0.0` includes IPv6, unless the list has an IPv6 address or the host lacks IPv6.
pub(super) fn listen(addresses: &[SocketAddr]) -> Result<Vec<TcpListener>, SessionError> {
    let bind = |&address: &SocketAddr| {
        let bound = (|| {
            let domain = socket2::Domain::for_address(address);
            let socket = socket2::Socket::new(domain, socket2::Type::STREAM, None)?;
            if address.is_ipv6() {
                // `0.0.0.0` and `[::]` may both be listed.
                socket.set_only_v6(true)?;
            }
            socket.set_reuse_address(true)?;
            socket.set_nonblocking(true)?;
            socket.bind(&address.into())?;
            socket.listen(1024)?;
            TcpListener::from_std(socket.into())
        })();
        bound.map_err(|error| SessionError::Listen { address, error })
    };
    let mut listeners = addresses.iter().map(bind).collect::<Result<Vec<_>, _>>()?;
    if addresses.iter().all(SocketAddr::is_ipv4) {
        let bound: Vec<_> = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
        for wildcard in bound.iter().filter(|address| address.ip() == Ipv4Addr::UNSPECIFIED) {
            match bind(&(Ipv6Addr::UNSPECIFIED, wildcard.port()).into()) {
                Ok(listener) => listeners.push(listener),
                Err(error) => tracing::debug!(%error, "listening on IPv4 only"),
            }
        }
    }
    Ok(listeners)
}

/// Limits on unauthenticated connections.
struct AcceptLimits {
    half_open: Arc<Semaphore>,
    by_address: Mutex<HashMap<IpAddr, u32>>,
    joins: Semaphore,
    join_tokens: Mutex<TokenBucket<Instant>>,
}

/// Counts one half-open connection until it is dropped.
struct HalfOpenPermit {
    limits: Arc<AcceptLimits>,
    address: IpAddr,
    _permit: tokio::sync::OwnedSemaphorePermit,
}

impl AcceptLimits {
    fn try_acquire(self: &Arc<Self>, address: IpAddr) -> Option<HalfOpenPermit> {
        let permit = self.half_open.clone().try_acquire_owned().ok()?;
        let mut by_address = self.by_address.lock();
        let count = by_address.entry(address).or_default();
        if *count >= MAX_HALF_OPEN_PER_ADDRESS {
            return None;
        }
        *count += 1;
        Some(HalfOpenPermit { limits: self.clone(), address, _permit: permit })
    }

    /// Takes a token for a join request, if one is left.
    fn take_join_token(&self) -> bool {
        self.join_tokens.lock().try_spend(Instant::now(), JOIN_RATE, 1.0).is_ok()
    }
}

impl Drop for HalfOpenPermit {
    fn drop(&mut self) {
        let mut by_address = self.limits.by_address.lock();
        if let Some(count) = by_address.get_mut(&self.address) {
            *count -= 1;
            if *count == 0 {
                by_address.remove(&self.address);
            }
        }
    }
}

/// Accepts on all listeners until the runtime ends.
pub(super) fn start(shared: &Arc<Shared>, listeners: Vec<TcpListener>) {
    let limits = Arc::new(AcceptLimits {
        half_open: Arc::new(Semaphore::new(MAX_HALF_OPEN)),
        by_address: Mutex::default(),
        joins: Semaphore::new(MAX_JOINS),
        join_tokens: Mutex::new(TokenBucket::new(Instant::now(), JOIN_RATE.burst)),
    });
    for listener in listeners {
        shared.runtime.spawn(accept_all(shared.clone(), limits.clone(), listener));
    }
}

async fn accept_all(shared: Arc<Shared>, limits: Arc<AcceptLimits>, listener: TcpListener) {
    while !shared.stopping() {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                // The error may be temporary, such as running out of file descriptors.
                tracing::warn!(%error, "cannot accept a connection");
                tokio::time::sleep(Duration::from_millis(100)).await;
                continue;
            }
        };
        shared.counters.accepted.fetch_add(1, Ordering::Relaxed);
        let Some(permit) = limits.try_acquire(address.ip()) else {
            shared.counters.half_open_limited.fetch_add(1, Ordering::Relaxed);
            continue;
        };
        let shared = shared.clone();
        let limits = limits.clone();
        tokio::spawn(async move {
            set_tcp_options(&stream);
            if let Err(reason) = handle_connection(&shared, &limits, stream, address, permit).await {
                tracing::debug!(%address, %reason, "an incoming connection has failed");
            }
        });
    }
}

/// A connection after its handshake.
enum Incoming {
    /// The peer only checked that the port is open, as `velo doctor` does.
    PortCheck,
    Session(Box<Authenticated>),
    Data(Box<Authenticated>),
    Join(Box<tokio_rustls::server::TlsStream<TcpStream>>),
    Plain(TcpStream, Box<[u8; PREAMBLE_BYTES]>),
    /// A leg of a circuit.
    Leg(TcpStream, Token),
}

async fn handle_connection(
    shared: &Arc<Shared>,
    limits: &AcceptLimits,
    stream: TcpStream,
    address: SocketAddr,
    permit: HalfOpenPermit,
) -> Result<(), String> {
    let connection = timeout(HANDSHAKE_TIMEOUT, handshake(shared, stream, address))
        .await
        .map_err(|_| "the handshake timed out".to_owned())??;
    match connection {
        Incoming::PortCheck => Ok(()),
        Incoming::Leg(stream, token) => {
            shared.circuits.accept_leg(&token, stream);
            Ok(())
        }
        Incoming::Session(peer) => {
            // The permit also covers the wait for the hello, which has its own timeout.
            let started = connection::establish_incoming(shared, *peer).await;
            drop(permit);
            match started {
                Ok(()) => Ok(()),
                Err(EstablishError::Duplicate) => Ok(()),
                Err(EstablishError::Failed(reason)) => Err(reason),
            }
        }
        Incoming::Data(peer) => {
            drop(permit);
            accept_data(shared, *peer)
        }
        Incoming::Join(stream) => {
            let joined = accept_join(shared, limits, *stream, address).await;
            drop(permit);
            joined
        }
        Incoming::Plain(stream, preamble) => {
            drop(permit);
            accept_plain(shared, stream, &preamble)
        }
    }
}

/// Accepts a session or a data stream at the end of a circuit.
pub(super) async fn handle_circuit(
    shared: &Arc<Shared>,
    stream: TcpStream,
    address: SocketAddr,
    gateways: Vec<NodeId>,
) -> Result<(), String> {
    let connection = timeout(HANDSHAKE_TIMEOUT, handshake(shared, stream, address)).await;
    match connection.map_err(|_| "the handshake timed out")?? {
        Incoming::Session(peer) => {
            match connection::establish_incoming(shared, peer.through(shared, gateways)).await {
                Ok(()) | Err(EstablishError::Duplicate) => Ok(()),
                Err(EstablishError::Failed(reason)) => Err(reason),
            }
        }
        Incoming::Data(peer) => accept_data(shared, *peer),
        _ => Err("the circuit carries neither a session nor a data stream".to_owned()),
    }
}

async fn handshake(shared: &Shared, mut stream: TcpStream, address: SocketAddr) -> Result<Incoming, String> {
    let error_text = |error: std::io::Error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        if matches!(
            cause,
            Some(rustls::Error::InvalidCertificate(_) | rustls::Error::NoCertificatesPresented)
        ) {
            shared.counters.refused.fetch_add(1, Ordering::Relaxed);
        }
        error.to_string()
    };
    let mut first_byte = [0];
    if stream.peek(&mut first_byte).await.map_err(error_text)? == 0 {
        return Ok(Incoming::PortCheck);
    }
    match first_byte[0] {
        TLS_HANDSHAKE => {}
        LEG_MARKER => {
            let mut preamble = [0; 1 + size_of::<Token>()];
            stream.read_exact(&mut preamble).await.map_err(error_text)?;
            let [_, token @ ..] = preamble;
            return Ok(Incoming::Leg(stream, token));
        }
        b'V' => {
            let mut preamble = Box::new([0; PREAMBLE_BYTES]);
            stream.read_exact(&mut preamble[..]).await.map_err(error_text)?;
            return Ok(Incoming::Plain(stream, preamble));
        }
        other => return Err(format!("unknown protocol: first byte {other:#04x}")),
    }
    let start = LazyConfigAcceptor::new(Acceptor::default(), stream).await.map_err(error_text)?;
    let identity = shared.identity();
    let alpn: Vec<Vec<u8>> =
        start.client_hello().alpn().into_iter().flatten().take(4).map(<[u8]>::to_vec).collect();
    let offers = |wanted: &[u8]| alpn.iter().any(|protocol| protocol == wanted);
    if offers(SESSION_ALPN) || OUTDATED_SESSION_ALPNS.into_iter().any(offers) {
        let stream = start.into_stream(identity.session_server()).await.map_err(error_text)?;
        let peer = Authenticated::new(TlsStream::Server(stream), address)?;
        Ok(Incoming::Session(Box::new(peer)))
    } else if offers(DATA_ALPN) {
        let stream = start.into_stream(identity.data_server()).await.map_err(error_text)?;
        let peer = Authenticated::new(TlsStream::Server(stream), address)?;
        Ok(Incoming::Data(Box::new(peer)))
    } else if offers(JOIN_ALPN) {
        let stream = start.into_stream(identity.join_server()).await.map_err(error_text)?;
        Ok(Incoming::Join(Box::new(stream)))
    } else {
        Err("no supported ALPN protocol".to_owned())
    }
}

/// Accepts a TLS data stream if its peer has a session.
fn accept_data(shared: &Shared, peer: Authenticated) -> Result<(), String> {
    let session = shared.registry.get(&peer.node).ok_or("a data stream without a session")?;
    let TlsStream::Server(stream) = peer.stream else {
        return Err("expected a server-side TLS stream".to_owned());
    };
    let (tcp, tls) = stream.into_inner();
    let keys = TlsKeys::extract(Connection::Server(tls)).map_err(|error| error.to_string())?;
    let tcp = tcp.into_std().map_err(|error| error.to_string())?;
    let stream = DataStream { tcp, tls: Some(keys) };
    Ok(shared.deliver_stream(&session, stream)?)
}

/// Accepts a plaintext data stream if both sides trust the network and the session's key authenticates the
/// preamble. Sends nothing on failure.
fn accept_plain(shared: &Shared, stream: TcpStream, bytes: &[u8; PREAMBLE_BYTES]) -> Result<(), String> {
    let preamble = Preamble::decode(bytes).map_err(|error| error.to_string())?;
    let session = shared.registry.get(&preamble.node).filter(|session| session.id == preamble.session);
    let session = session.ok_or("a plain data stream without a session")?;
    if !session.plain {
        return Err("a plain data stream where the network is not declared trusted".to_owned());
    }
    Preamble::verify(bytes, &session.stream_key, &mut session.seen_streams.lock())
        .map_err(|error| error.to_string())?;
    let stream = DataStream { tcp: stream.into_std().map_err(|error| error.to_string())?, tls: None };
    Ok(shared.deliver_stream(&session, stream)?)
}

/// Forwards one join request to velo-control and sends back its response.
async fn accept_join(
    shared: &Shared,
    limits: &AcceptLimits,
    mut stream: tokio_rustls::server::TlsStream<TcpStream>,
    address: SocketAddr,
) -> Result<(), String> {
    let error_text = |error: std::io::Error| error.to_string();
    let request = timeout(HANDSHAKE_TIMEOUT, read_bytes(&mut stream, MAX_JOIN_BYTES))
        .await
        .map_err(|_| "timed out reading the join request".to_owned())?;
    let request = match request {
        // The peer only wanted to see this node's certificate.
        Err(error) if error.kind() == std::io::ErrorKind::UnexpectedEof => return Ok(()),
        request => request.map_err(error_text)?,
    };
    let reply: CallReply = match timeout(JOIN_QUEUE_TIMEOUT, limits.joins.acquire()).await {
        Ok(Ok(_permit)) if limits.take_join_token() => {
            let reply =
                timeout(JOIN_TIMEOUT, shared.handle_call(Caller::Unauthenticated(address), request)).await;
            if matches!(reply, Ok(Ok(_))) {
                limits.join_tokens.lock().refund(1.0);
            }
            reply.unwrap_or_else(|_| {
                Err(Failure::unavailable("the authority did not answer in time: try again"))
            })
        }
        _ => {
            shared.counters.joins_limited.fetch_add(1, Ordering::Relaxed);
            let message = "too many nodes are joining at once: try again in a few seconds";
            Err(Failure::new(FailureCode::Busy, message))
        }
    };
    let bytes = postcard::to_vec(&reply).map_err(|error| error.to_string())?;
    let response = async {
        write_bytes(&mut stream, &bytes).await?;
        stream.shutdown().await
    };
    timeout(HANDSHAKE_TIMEOUT, response)
        .await
        .map_err(|_| "timed out sending the join response".to_owned())?
        .map_err(error_text)
}
