//! Sessions: one mutually authenticated TLS connection for each pair of communicating nodes.
//!
//! All connections use one TCP port. The first byte distinguishes TLS from the preamble of a plaintext data
//! stream. ALPN distinguishes sessions, data streams and join requests. Sessions run on their own small
//! runtime and report [`SessionEvent`]s.
//!
//! Members that cannot connect to each other have their session and its data streams relayed by gateways:
//! `routes` finds these, `circuit` connects through them, and `gateway` forwards the bytes.
//!
//! **Architecture invariant:** a peer receives nothing but the handshake until its certificate is verified.
//! The response to a join request is the only exception.

mod accept;
mod anonymous;
mod circuit;
mod connection;
mod dial;
mod event;
mod gateway;
mod idle;
pub mod paths;
pub mod rails;
mod registry;
mod routes;
mod tcp;
mod wire;
mod zone_limit;

use std::collections::HashMap;
use std::fmt;
use std::future::Future;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use arc_swap::ArcSwap;
use parking_lot::{Mutex, RwLock};
use tokio::runtime::{Handle, Runtime};
use tokio::sync::{oneshot, watch};
use velo_config::{Paths, ZoneLimits};
use velo_object::{Failure, NodeId};
use velo_socket::{Caller, Error, ErrorCode, Member};

pub use event::{DataStream, PathKeying, PeerMessage, SessionEvent};

use crate::identity::{Identity, IdentityError, RevokedNodes};
use registry::Registry;
use wire::{Frame, Hello};

/// Maximum number of concurrent dials.
const MAX_DIALS: usize = 1024;
/// Time without a use after which a session is idle.
const IDLE_AFTER: Duration = Duration::from_secs(30);

/// Configuration of [`Sessions`].
#[derive(Debug, Clone)]
pub struct SessionOptions {
    /// Location of the identity files.
    pub paths: Paths,
    /// Addresses to listen on. Port 0 selects a free port.
    pub listen: Vec<SocketAddr>,
    /// Addresses at which peers reach this node, if they differ from `listen`.
    pub advertise: Vec<SocketAddr>,
    /// Whether data streams may be unencrypted if the peer allows it too.
    pub trusted: bool,
    /// Maximum number of sessions.
    pub max_sessions: usize,
    /// Number of idle sessions that stay.
    pub idle_sessions: usize,
    /// Time without a use after which a session is idle.
    pub idle_after: Duration,
    /// The zone of this node.
    pub zone: String,
    /// Whether this node is a gateway for others.
    pub relay: bool,
    /// The limits for the traffic from other zones.
    pub zone_limits: ZoneLimits,
}

impl SessionOptions {
    /// Extracts the session options from the configuration.
    pub fn from_config(config: &velo_config::Config) -> Self {
        Self {
            paths: Paths::new(config.node.data_dir.clone()),
            listen: config.net.listen.clone(),
            advertise: config.net.advertise.iter().filter_map(velo_config::HostPort::literal).collect(),
            trusted: config.net.trusted,
            max_sessions: config.net.max_sessions as usize,
            idle_sessions: config.net.idle_sessions as usize,
            idle_after: IDLE_AFTER,
            zone: config.node.zone.clone(),
            relay: config.net.relay,
            zone_limits: config.net.limits.zones.clone(),
        }
    }
}

/// An error starting [`Sessions`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SessionError {
    /// The identity cannot be loaded.
    #[error(transparent)]
    Identity(#[from] IdentityError),
    /// Binding an address failed.
    #[error("cannot listen on {address}: {error}; choose another with net.listen")]
    Listen {
        /// The address.
        address: SocketAddr,
        /// The I/O error.
        error: std::io::Error,
    },
    /// The runtime cannot start.
    #[error("cannot start the session threads: {0}")]
    Runtime(std::io::Error),
}

/// The response to a call, or its refusal.
pub type CallReply = Result<Vec<u8>, Failure>;
/// Handler for incoming calls. It receives the caller, the payload and a channel for the response, and must
/// not block.
pub type CallHandler = Arc<dyn Fn(Caller, Vec<u8>, oneshot::Sender<CallReply>) + Send + Sync>;

/// Status of one session.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SessionInfo {
    /// The peer.
    pub node: NodeId,
    /// The peer's address.
    pub address: SocketAddr,
    /// Age of the session.
    pub uptime: Duration,
    /// Whether data streams are unencrypted.
    pub plain: bool,
    /// Whether the session crosses gateways.
    pub relayed: bool,
    /// The round trip of the last ping.
    pub rtt_us: Option<u64>,
    /// Retransmissions per million segments that this node has forwarded to the peer as a gateway.
    pub relay_loss_ppm: Option<u64>,
}

/// Counters of the sessions.
#[derive(Debug, Default)]
pub struct SessionCounters {
    /// Connections accepted.
    pub accepted: AtomicU64,
    /// Connections closed immediately because too many handshakes were in progress.
    pub half_open_limited: AtomicU64,
    /// Failed handshakes, including missing, foreign, expired and revoked certificates.
    pub refused: AtomicU64,
    /// Sessions established.
    pub established: AtomicU64,
    /// Join requests rejected by the rate limit.
    pub joins_limited: AtomicU64,
    /// Circuits that this node is forwarding now.
    pub circuits: AtomicU64,
    /// Bytes forwarded for other nodes.
    pub relayed_bytes: AtomicU64,
}

struct Shared {
    options: SessionOptions,
    identity: ArcSwap<Identity>,
    revoked: RevokedNodes,
    boot_id: u64,
    listening: Vec<SocketAddr>,
    registry: Registry,
    circuits: circuit::Circuits,
    zone_limiter: zone_limit::ZoneLimiter,
    /// Replaces `options.zone_limits`, which are those of the start.
    zone_limits: ArcSwap<ZoneLimits>,
    members: Mutex<HashMap<NodeId, Member>>,
    /// Increases after each update of `members`.
    members_version: AtomicU64,
    /// Dials in progress. A channel closes when its dial ends.
    dialling: Mutex<HashMap<NodeId, watch::Receiver<()>>>,
    dial_history: Mutex<HashMap<NodeId, dial::History>>,
    events: Box<dyn Fn(SessionEvent) + Send + Sync>,
    handler: RwLock<Option<CallHandler>>,
    stopping: AtomicBool,
    /// Changes only under `registry.event_order`, so that a new session misses no change.
    drained: AtomicBool,
    counters: SessionCounters,
    runtime: Handle,
}

impl Shared {
    fn identity(&self) -> Arc<Identity> {
        self.identity.load_full()
    }

    fn node(&self) -> NodeId {
        self.identity.load().node()
    }

    fn zone_of(&self, node: &NodeId) -> Option<String> {
        self.members.lock().get(node).map(|member| member.zone.clone())
    }

    /// Returns a node's name, id and address for a message, or only its id if it has no record.
    fn describe(&self, node: &NodeId) -> String {
        let members = self.members.lock();
        let member = members.get(node).filter(|member| !member.name.is_empty());
        match member.and_then(|member| Some((&member.name, member.addresses.first()?))) {
            Some((name, address)) => format!("{name} ({} at {address})", node.short()),
            None => node.short(),
        }
    }

    fn is_in_zone(&self, node: &NodeId) -> bool {
        self.members.lock().get(node).is_some_and(|member| member.zone == self.options.zone)
    }

    /// Replaces the routes of a neighbour, and wakes the gateway task.
    fn set_routes(&self, neighbour: NodeId, routes: &[routes::Route]) {
        let mut table = self.circuits.routes.lock();
        if routes.is_empty() {
            table.remove(&neighbour);
        } else {
            table.update(neighbour, routes);
        }
        self.circuits.changed.notify_one();
    }

    fn emit_event(&self, event: SessionEvent) {
        if matches!(event, SessionEvent::Up { .. }) {
            self.counters.established.fetch_add(1, Ordering::Relaxed);
        }
        (self.events)(event);
    }

    fn stopping(&self) -> bool {
        self.stopping.load(Ordering::Acquire)
    }

    fn hello(&self) -> Hello {
        let identity = self.identity();
        let listen =
            if self.options.advertise.is_empty() { &self.listening } else { &self.options.advertise };
        Hello {
            version: wire::VERSION,
            cluster: identity.cluster(),
            node: identity.node(),
            boot: self.boot_id,
            listen: listen.iter().take(16).copied().collect(),
            trusted: self.options.trusted,
        }
    }

    /// Waits until no dial to `node` is in progress.
    async fn wait_for_dial(&self, node: NodeId) {
        let dial = self.dialling.lock().get(&node).cloned();
        if let Some(mut dial) = dial {
            while dial.changed().await.is_ok() {}
        }
    }

    fn handle_call(&self, from: Caller, payload: Vec<u8>) -> impl Future<Output = CallReply> + Send + use<> {
        let (sender, receiver) = oneshot::channel();
        let handler = self.handler.read().clone();
        if let Some(handler) = handler {
            handler(from, payload, sender);
        }
        async move {
            receiver.await.unwrap_or_else(|_| {
                Err(Failure::unavailable("velo-control does not run there: try again later"))
            })
        }
    }
}

/// The sessions of this node. Clones share them; they end with [`Sessions::stop`] or the last clone.
#[derive(Clone)]
pub struct Sessions {
    shared: Arc<Shared>,
    runtime: Arc<Mutex<Option<Runtime>>>,
}

impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Sessions").field("listening", &self.shared.listening).finish_non_exhaustive()
    }
}

impl Sessions {
    /// Loads the identity and starts listening. `events` may block, but not on anything that waits for a
    /// session.
    ///
    /// # Errors
    /// [`SessionError`].
    pub fn start(
        options: SessionOptions,
        events: impl Fn(SessionEvent) + Send + Sync + 'static,
    ) -> Result<Self, SessionError> {
        let revoked = RevokedNodes::default();
        let identity = Identity::load(&options.paths, &revoked)?;
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(2)
            .max_blocking_threads(8)
            .thread_name("velod-session")
            .enable_all()
            .build()
            .map_err(SessionError::Runtime)?;
        let listeners = {
            let _runtime_guard = runtime.enter();
            accept::listen(&options.listen)?
        };
        let listening = listeners.iter().filter_map(|listener| listener.local_addr().ok()).collect();
        let mut boot = [0; 8];
        getrandom::fill(&mut boot)
            .map_err(|error| SessionError::Runtime(std::io::Error::other(error.to_string())))?;
        let (circuits, circuit_requests) = circuit::Circuits::new(identity.node(), options.zone.clone());
        let shared = Arc::new(Shared {
            circuits,
            zone_limiter: zone_limit::ZoneLimiter::default(),
            zone_limits: ArcSwap::from_pointee(options.zone_limits.clone()),
            options,
            identity: ArcSwap::from_pointee(identity),
            revoked,
            boot_id: u64::from_le_bytes(boot),
            listening,
            registry: Registry::default(),
            members: Mutex::default(),
            members_version: AtomicU64::new(0),
            dialling: Mutex::default(),
            dial_history: Mutex::default(),
            events: Box::new(events),
            handler: RwLock::default(),
            stopping: AtomicBool::new(false),
            drained: AtomicBool::new(false),
            counters: SessionCounters::default(),
            runtime: runtime.handle().clone(),
        });
        accept::start(&shared, listeners);
        gateway::start(&shared, circuit_requests);
        runtime.spawn(idle::retire_loop(shared.clone()));
        Ok(Self { shared, runtime: Arc::new(Mutex::new(Some(runtime))) })
    }

    /// This node.
    pub fn node(&self) -> NodeId {
        self.shared.node()
    }

    /// Returns the bound addresses, with their actual ports.
    pub fn listen_addresses(&self) -> Vec<SocketAddr> {
        self.shared.listening.clone()
    }

    /// Replaces the list of members and their addresses. Sessions stay up, unless one end has moved to another
    /// address: they would only time out.
    pub fn set_members(&self, members: Vec<Member>) {
        let members: HashMap<_, _> = members.into_iter().map(|member| (member.node, member)).collect();
        self.shared.dial_history.lock().retain(|node, _| members.contains_key(node));
        let mut known = self.shared.members.lock();
        let has_left = |node: &NodeId, address: SocketAddr| {
            let lists = |member: &Member, ip| member.addresses.iter().any(|listed| listed.ip() == ip);
            known.get(node).zip(members.get(node)).is_some_and(|(old, new)| {
                lists(old, address.ip())
                    && !lists(new, address.ip())
                    && new.addresses.iter().any(|added| !lists(old, added.ip()))
            })
        };
        for session in self.shared.registry.all() {
            if has_left(&session.node, session.address)
                || session.local_address.is_some_and(|address| has_left(&self.node(), address))
            {
                session.close("an address has changed".to_owned());
            }
        }
        *known = members;
        self.shared.members_version.fetch_add(1, Ordering::Release);
    }

    pub(crate) fn members_version(&self) -> u64 {
        self.shared.members_version.load(Ordering::Acquire)
    }

    /// Returns whether a node is known to be a member in another zone.
    pub(crate) fn is_in_other_zone(&self, node: &NodeId) -> bool {
        self.shared.members.lock().get(node).is_some_and(|member| member.zone != self.shared.options.zone)
    }

    /// Tells present and future peers whether this node is drained.
    pub(crate) fn set_drained(&self, drained: bool) {
        let _order = self.shared.registry.event_order.lock();
        if self.shared.drained.swap(drained, Ordering::Relaxed) != drained {
            for session in self.shared.registry.all() {
                let _ = session.send(&Frame::Drained(drained));
            }
        }
    }

    pub(crate) fn is_drained(&self, node: &NodeId) -> bool {
        self.shared.registry.get(node).is_some_and(|session| session.is_drained.load(Ordering::Relaxed))
    }

    /// Returns whether the session with a node crosses gateways.
    pub(crate) fn is_relayed(&self, node: &NodeId) -> bool {
        self.shared.registry.get(node).is_some_and(|session| session.is_relayed())
    }

    pub(crate) fn zone_of(&self, node: &NodeId) -> Option<String> {
        self.shared.zone_of(node)
    }

    /// Returns the remote zones on the way to a node, ending with its own. Empty for a node in this zone.
    pub(crate) fn zones_to(&self, node: &NodeId) -> Vec<String> {
        if !self.is_in_other_zone(node) {
            return Vec::new();
        }
        let session = self.shared.registry.get(node);
        let nodes = session.iter().flat_map(|session| &session.gateways).chain([node]);
        let mut zones: Vec<String> = nodes.filter_map(|node| self.zone_of(node)).collect();
        zones.retain(|zone| *zone != self.shared.options.zone);
        zones.dedup();
        zones
    }

    /// Returns the limit for the traffic from a zone, in bytes per second.
    pub(crate) fn zone_limit(&self, zone: &str) -> Option<u64> {
        self.shared.zone_limits.load().bytes_per_s(zone).filter(|_| zone != self.shared.options.zone)
    }

    pub(crate) fn set_zone_limits(&self, limits: ZoneLimits) {
        self.shared.zone_limits.store(Arc::new(limits));
    }

    /// Requests credit for a limited zone. [`SessionEvent::Credit`] follows.
    pub(crate) fn request_credit(&self, zone: String) {
        self.shared.runtime.spawn(zone_limit::acquire_credit(self.shared.clone(), zone));
    }

    /// Replaces the set of revoked nodes. Their sessions end, and new ones are refused.
    pub fn set_revoked(&self, nodes: Vec<NodeId>) {
        self.shared.revoked.set(nodes);
        // Barrier: later registrations see the new set, and earlier ones are closed below.
        drop(self.shared.registry.event_order.lock());
        self.close_revoked();
    }

    fn close_revoked(&self) {
        for session in self.shared.registry.all() {
            if self.shared.revoked.contains(&session.node) {
                session.close("its certificate is revoked".to_owned());
            }
        }
    }

    /// Reads the identity again. Handshakes from now on use the new certificate; sessions stay.
    ///
    /// # Errors
    /// [`IdentityError`], also if the files belong to another node. The old identity then stays in use.
    pub fn reload_identity(&self) -> Result<(), IdentityError> {
        let identity = Identity::load(&self.shared.options.paths, &self.shared.revoked)?;
        if identity.node() != self.node() {
            return Err(IdentityError::Malformed {
                path: self.shared.options.paths.node_certificate(),
                reason: "it is the certificate of another node: restart velo".to_owned(),
            });
        }
        self.shared.identity.store(Arc::new(identity));
        self.close_revoked();
        Ok(())
    }

    /// Dials a member unless it has a session. [`SessionEvent::Up`] or [`SessionEvent::Down`] follows.
    pub fn connect(&self, node: NodeId) {
        dial::connect(&self.shared, node);
    }

    /// Whether a session is up.
    pub fn is_up(&self, node: &NodeId) -> bool {
        self.shared.registry.get(node).is_some()
    }

    /// Sends a message, or drops it if there is no session. A peer that does not read its messages is
    /// disconnected.
    pub fn send(&self, node: NodeId, message: PeerMessage) {
        let Some(session) = self.shared.registry.get(&node) else { return };
        session.mark_used();
        if let Err(reason) = session.send(&Frame::Message(message)) {
            session.close(reason);
        }
    }

    /// Counts as a use of the session with a node. Reads do not pass through their session.
    pub(crate) fn mark_used(&self, node: &NodeId) {
        self.shared.registry.get(node).inspect(|session| session.mark_used());
    }

    /// Opens data streams to a peer with a session; [`SessionEvent::Stream`] follows for each that could be
    /// opened, on either side.
    pub fn open_streams(&self, node: NodeId, count: usize) {
        let count = u8::try_from(count).unwrap_or(u8::MAX);
        self.shared.open_streams(node, count, true);
    }

    /// Ends a session.
    pub fn close(&self, node: NodeId, reason: &str) {
        if let Some(session) = self.shared.registry.get(&node) {
            session.close(reason.to_owned());
        }
    }

    /// Calls the control service of any node, including this one, and dials if needed. Blocks, so it must not
    /// run on the sessions' runtime.
    ///
    /// # Errors
    /// `Unreachable`, `TimedOut`, `Limit` if too many calls wait, or an [`Error::refusal`].
    pub fn call(&self, node: NodeId, payload: Vec<u8>, timeout: Duration) -> Result<Vec<u8>, Error> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let shared = self.shared.clone();
        self.shared.runtime.spawn(async move {
            let response = tokio::time::timeout(timeout, dial::call(&shared, node, payload)).await;
            let _ = sender.send(response.unwrap_or_else(|_| {
                let message = format!("it did not answer within {} ms", timeout.as_millis());
                Err(Error { code: ErrorCode::TimedOut, message })
            }));
        });
        receiver.recv().unwrap_or_else(|_| {
            Err(Error { code: ErrorCode::Cancelled, message: "velod is stopping".to_owned() })
        })
    }

    /// Returns the member that listens at an address. Blocks, like [`Sessions::call`].
    ///
    /// # Errors
    /// `Unreachable`.
    pub fn identify(&self, address: SocketAddr) -> Result<NodeId, Error> {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        let shared = self.shared.clone();
        self.shared.runtime.spawn(async move { sender.send(anonymous::identify(&shared, address).await) });
        let node = receiver.recv().unwrap_or_else(|_| Err("velod is stopping".to_owned()));
        node.map_err(|message| Error { code: ErrorCode::Unreachable, message })
    }

    /// Sets or clears the handler for incoming calls and join requests.
    pub fn set_call_handler(&self, handler: Option<CallHandler>) {
        *self.shared.handler.write() = handler;
    }

    /// The sessions that are up.
    pub fn status(&self) -> Vec<SessionInfo> {
        let info = |session: Arc<registry::Session>| {
            let registry::Health { rtt_us, relay_loss_ppm, .. } = *session.health.lock();
            SessionInfo {
                node: session.node,
                address: session.address,
                uptime: session.established_at.elapsed(),
                plain: session.plain,
                relayed: session.is_relayed(),
                rtt_us,
                relay_loss_ppm,
            }
        };
        self.shared.registry.all().into_iter().map(info).collect()
    }

    /// The counters.
    pub fn counters(&self) -> &SessionCounters {
        &self.shared.counters
    }

    /// Ends all sessions and stops listening. Waits at most a second.
    pub fn stop(&self) {
        self.shared.stopping.store(true, Ordering::Release);
        for session in self.shared.registry.all() {
            session.close("velod is stopping".to_owned());
        }
        if let Some(runtime) = self.runtime.lock().take() {
            runtime.shutdown_timeout(Duration::from_secs(1));
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
