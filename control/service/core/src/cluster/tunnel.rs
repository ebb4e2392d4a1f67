//! Carries gossip over velod's sessions to the members that datagrams do not reach.
//!
//! [`Routes`] finds these members, and [`Outbox`] schedules the calls. Echo replies go to the advertised
//! address, so a node behind NAT sees its routes as blocked although its own datagrams get out.
//!
//! A session works in both directions, but perhaps only one side can open it. So a node keeps sessions with the
//! members that may be unable to dial it: those with a blocked route, and the others of their zones, which may be
//! gateways. It also keeps a few with each remaining zone, over which that zone can open circuits.

use std::collections::{BTreeMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::Interval;
use velo_object::NodeId;
use velo_peers::membership::{
    Echo, EchoKind, GossipOptions, Keyring, Liveness, NetworkRequest, Outbox, Recipient, RosterEntry,
    RouteAction, Routes, Transmit, rank_for,
};
use velo_peers::messages::{self, PeerRequest};
use velo_runtime::now_ms;
use velo_runtime::task::scoped;
use velo_socket::ErrorCode;

use crate::peers::{CALL_TIMEOUT, Peers};
use crate::velod::VelodError;

/// Interval of the check for missing sessions.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of new members whose route one check tests.
const MAX_TESTS: usize = 64;
/// Interval between calls that keep these sessions from counting as idle.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(15);
/// Number of sessions that are kept with another zone: if all its routes are open, and besides the blocked ones.
const OPEN_ZONE_SESSIONS: usize = 4;
const BLOCKED_ZONE_SESSIONS: usize = 256;

/// The result of a request to velod.
enum Completion {
    Call {
        node: NodeId,
        arrived: bool,
    },
    /// The members that have a session, if velod runs.
    Sessions(Option<HashSet<NodeId>>),
}

/// The part of the gossip task that uses sessions.
pub(crate) struct Tunnel {
    peers: Peers,
    zone: String,
    keyring: Arc<Mutex<Keyring>>,
    /// This node's advertised gossip address.
    pub(super) address: SocketAddr,
    routes: Routes,
    outbox: Outbox,
    requests: JoinSet<Completion>,
    checks: Interval,
    is_listing_sessions: bool,
    renewed_at: Instant,
}

fn recipient(entry: &RosterEntry) -> Recipient {
    let record = &entry.member.record;
    let alive = entry.liveness == Liveness::Alive && !record.left;
    Recipient { node: entry.member.node(), alive, version: record.version }
}

impl Tunnel {
    pub(crate) fn new(peers: Peers, options: &GossipOptions) -> Self {
        let checks = velo_runtime::ticker(CHECK_INTERVAL);
        let zone = peers.roster.lock().get(&peers.node).map(|entry| entry.member.record.zone.clone());
        Self {
            peers,
            zone: zone.unwrap_or_default(),
            keyring: Arc::clone(&options.keyring),
            address: options.advertised,
            routes: Routes::default(),
            outbox: Outbox::default(),
            requests: JoinSet::new(),
            checks,
            is_listing_sessions: false,
            renewed_at: Instant::now(),
        }
    }

    /// Handles a datagram that was sent by UDP.
    pub(super) fn handle_sent(&mut self, transmit: Transmit) {
        if self.may_call(&transmit.node) {
            self.routes.handle_sent(Instant::now(), transmit);
        }
    }

    /// The address of a member that is gone may belong to another host by now. It is dialled only if a
    /// firewall could be the reason for its silence.
    fn may_call(&self, node: &NodeId) -> bool {
        let roster = self.peers.roster.lock();
        let Some(entry) = roster.get(node) else { return self.outbox.has_called(node) };
        let record = &entry.member.record;
        let is_gone = record.left || entry.liveness == Liveness::Down;
        !is_gone || record.zone != self.zone || self.outbox.has_called(node)
    }

    /// Handles gossip that has arrived over a session.
    pub(super) fn handle_incoming(&mut self, node: NodeId) {
        self.outbox.handle_incoming(node);
    }

    /// Decodes a datagram if it is an echo.
    pub(super) fn open_echo(&self, datagram: &[u8]) -> Option<Echo> {
        Echo::open(&self.keyring.lock(), datagram, now_ms())
    }

    /// Handles an echo, and returns the reply with its destination.
    pub(super) fn handle_echo(&mut self, echo: Echo, from: SocketAddr) -> Option<(SocketAddr, Vec<u8>)> {
        match echo.kind {
            EchoKind::Request(reply_to) if echo.target == self.peers.node => {
                let reply = Echo { kind: EchoKind::Reply, ..echo }.seal(&self.keyring.lock(), 0)?;
                Some((reply_to.unwrap_or(from), reply))
            }
            EchoKind::Request(_) => None,
            EchoKind::Reply => {
                self.routes.handle_reply(Instant::now(), echo.target, echo.sequence);
                None
            }
        }
    }

    /// Starts the calls that are due, and returns the echo requests to send.
    pub(super) fn flush(&mut self) -> Vec<(SocketAddr, Vec<u8>)> {
        let mut echoes = Vec::new();
        while let Some(action) = self.routes.poll_action() {
            match action {
                RouteAction::Echo { node, address, sequence, min_bytes } => {
                    let echo = Echo { target: node, sequence, kind: EchoKind::Request(Some(self.address)) };
                    echoes.extend(echo.seal(&self.keyring.lock(), min_bytes).map(|echo| (address, echo)));
                }
                RouteAction::Tunnel(node, datagram) => {
                    let known = self.peers.roster.lock().get(&node).map(recipient);
                    let recipient = known.unwrap_or(Recipient { node, alive: false, version: 0 });
                    self.outbox.push(Instant::now(), recipient, Some(datagram));
                }
            }
        }
        while let Some((node, batch)) = self.outbox.poll_call() {
            let peers = self.peers.clone();
            self.requests.spawn(scoped(async move {
                Completion::Call { node, arrived: call(&peers, node, batch).await }
            }));
        }
        echoes
    }

    /// Returns whether calls over working sessions are in progress.
    pub(super) fn is_delivering(&self) -> bool {
        self.outbox.is_delivering()
    }

    /// Waits for one timer or response, and handles it. It is safe to cancel.
    pub(super) async fn step(&mut self) {
        let due = self.routes.poll_timeout();
        tokio::select! {
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now).into()), if due.is_some() => {
                self.routes.handle_timeout(Instant::now());
            }
            _ = self.checks.tick() => self.check_members(),
            Some(Ok(completion)) = self.requests.join_next() => match completion {
                Completion::Call { node, arrived } => self.outbox.handle_result(Instant::now(), node, arrived),
                Completion::Sessions(sessions) => {
                    self.is_listing_sessions = false;
                    sessions.inspect(|sessions| self.keep_sessions(sessions));
                }
            },
        }
    }

    fn is_live_peer(&self, entry: &RosterEntry) -> bool {
        entry.member.node() != self.peers.node && recipient(entry).alive
    }

    /// Returns the members with which this node keeps a session.
    fn needed_sessions(&self) -> Vec<Recipient> {
        let roster = self.peers.roster.lock();
        let mut needed = Vec::new();
        let mut zones = BTreeMap::<&str, (Vec<NodeId>, usize)>::new();
        for entry in roster.iter().filter(|entry| self.is_live_peer(entry)) {
            let node = entry.member.node();
            let (open, count) =
                zones.entry(&entry.member.record.zone).or_insert((Vec::new(), OPEN_ZONE_SESSIONS));
            if self.routes.is_blocked(node) == Some(true) {
                needed.push(node);
                *count = BLOCKED_ZONE_SESSIONS;
            } else {
                open.push(node);
            }
        }
        zones.remove(self.zone.as_str());
        for (mut open, count) in zones.into_values() {
            rank_for(self.peers.node, &mut open);
            needed.extend(open.into_iter().take(count));
        }
        needed.iter().filter_map(|node| roster.get(node)).map(recipient).collect()
    }

    /// Tests the routes to new members, and lists velod's sessions if any member needs one.
    fn check_members(&mut self) {
        let roster = self.peers.roster.lock();
        self.routes.retain(|node| roster.get(node).is_some());
        self.outbox.retain(|node| roster.get(node).is_some());
        let is_new = |entry: &&RosterEntry| {
            self.routes.is_blocked(entry.member.node()).is_none() && self.is_live_peer(entry)
        };
        for entry in roster.iter().filter(is_new).take(MAX_TESTS).collect::<Vec<_>>() {
            self.routes.test(Instant::now(), entry.member.node(), entry.member.record.gossip);
        }
        drop(roster);
        if !self.is_listing_sessions && !self.needed_sessions().is_empty() {
            self.is_listing_sessions = true;
            let velod = self.peers.velod.clone();
            self.requests.spawn(scoped(async move {
                let status = velod.status().await.ok();
                Completion::Sessions(
                    status.map(|status| status.sessions.iter().map(|session| session.node).collect()),
                )
            }));
        }
    }

    /// Opens the needed sessions that are missing, and uses the others from time to time.
    fn keep_sessions(&mut self, sessions: &HashSet<NodeId>) {
        let now = Instant::now();
        let is_renewal = now >= self.renewed_at + RENEWAL_INTERVAL;
        if is_renewal {
            self.renewed_at = now;
        }
        for recipient in self.needed_sessions() {
            if is_renewal || !sessions.contains(&recipient.node) {
                self.outbox.push(now, recipient, None);
            }
        }
    }
}

/// Sends datagrams to a member, and returns whether its session works. Failures are expected here, so they do
/// not count as failed requests in the metrics.
async fn call(peers: &Peers, node: NodeId, batch: Vec<Vec<u8>>) -> bool {
    if peers.expires_ms.load(Ordering::Relaxed) <= now_ms() {
        return false;
    }
    let count = batch.len() as u64;
    let request = messages::encode(&PeerRequest::Network(NetworkRequest::Gossip(batch)));
    match peers.velod.call(node, request, CALL_TIMEOUT).await {
        Ok(_) => {
            peers.metrics.gossip_tunnelled.inc_by(count);
            true
        }
        Err(VelodError::Refused(error)) => matches!(error.code, ErrorCode::Denied | ErrorCode::Limit),
        Err(_) => false,
    }
}
