//! The gossip protocol without I/O or clock: foca (SWIM) over sealed datagrams, its timers, and the members'
//! records.
//!
//! The caller passes in the time, and polls for datagrams and events after each call.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::net::SocketAddr;
use std::num::{NonZeroU8, NonZeroUsize};
use std::sync::Arc;
use std::time::{Duration, Instant};

use foca::{
    AccumulatingRuntime, BroadcastHandler, Foca, Invalidates, OwnedNotification, PeriodicParams, Timer,
};
use parking_lot::Mutex;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use serde::{Deserialize, Serialize};
use velo_object::NodeId;

use super::admission::{Admission, AdmissionCodec, MAX_UNVERIFIED};
use super::peer::Peer;
use super::suspicion::{Evidence, SUSPICION_TIME};
use super::{CheckedMember, Duplicate, Keyring, Liveness, MAX_MEMBERS, MemberRecord, OpenError, Sealer};
use crate::directory::{Announcement, MAX_HOT};
use crate::signed::{SignatureError, Signed};

/// The largest datagram before it is sealed.
pub const MAX_PACKET_BYTES: usize = 1300;
/// Maximum number of queued events. Further ones are dropped; anti-entropy recovers lost records.
const MAX_QUEUED_EVENTS: usize = 1024;
/// Interval at which the admitted members are reconciled with foca's.
const RECOUNT_INTERVAL: Duration = Duration::from_secs(60);
/// Minimum interval between two reports of an unknown key.
const WARNING_INTERVAL: Duration = Duration::from_secs(2);
/// After this many new generations within the interval, datagrams are dropped for the rest of it. A member that knows a much
/// higher generation as down answers each new one with the demand for another, as fast as the network allows.
const MAX_RENEWALS: u32 = 8;
const RENEWAL_INTERVAL: Duration = Duration::from_millis(100);

/// The configuration of gossip.
#[derive(Debug)]
pub struct GossipOptions {
    /// This node.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: [u8; 32],
    /// Higher at every start: milliseconds since the epoch.
    pub generation: u64,
    /// Its advertised gossip address.
    pub advertised: SocketAddr,
    /// The keys, shared with the service that updates them.
    pub keyring: Arc<Mutex<Keyring>>,
}

/// An event from gossip.
#[derive(Debug)]
pub enum GossipEvent {
    /// A member's record that was not known.
    Record(Box<CheckedMember>),
    /// A member's liveness has changed.
    Liveness(NodeId, Liveness),
    /// The authority has signed a revocation list with this number.
    RevokedSerial(u64),
    /// A datagram uses an unknown key, and claims to come from this node.
    UnknownEpoch(NodeId),
    /// A member announces hot content.
    Holds(NodeId, Box<Announcement>),
    /// Another process runs with this node's identity.
    Duplicate(Duplicate),
}

/// A datagram to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Transmit {
    /// The recipient.
    pub node: NodeId,
    /// Its gossip address.
    pub address: SocketAddr,
    /// The sealed datagram.
    pub datagram: Vec<u8>,
}

/// The size of a [`Machine`]'s state, which is bounded whatever peers send.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct GossipCounts {
    /// Members, including those that are down.
    pub members: usize,
    /// Members whose record has not arrived yet.
    pub unproven: usize,
    /// Membership updates queued for broadcast.
    pub updates: usize,
    /// Records queued for broadcast.
    pub records: usize,
    /// Timers.
    pub timers: usize,
    /// Identities refused since the start because a quota was full.
    pub refused: u64,
}

/// A broadcast in addition to foca's own updates.
#[derive(Debug, Clone, Serialize, Deserialize)]
enum Item {
    Record(Signed),
    RevokedSerial(u64),
    Holds(Signed),
}

#[derive(Debug, Clone, Copy)]
enum Key {
    Record(NodeId, u64),
    RevokedSerial(u64),
    Holds(NodeId, u64),
}

impl Invalidates for Key {
    fn invalidates(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Record(node, version), Self::Record(other, older)) => node == other && version >= older,
            (Self::RevokedSerial(serial), Self::RevokedSerial(older)) => serial >= older,
            (Self::Holds(node, sent), Self::Holds(other, older)) => node == other && sent >= older,
            _ => false,
        }
    }
}

/// An invalid broadcast, which is not forwarded.
#[derive(Debug, thiserror::Error)]
#[error("a gossip item was rejected: {0}")]
struct Refused(String);

/// Events from broadcasts that have not been polled yet.
type EventQueue = Arc<Mutex<VecDeque<GossipEvent>>>;

/// The newest broadcasts of each member.
#[derive(Default)]
struct LatestBroadcasts {
    /// Versions of records.
    versions: HashMap<NodeId, u64>,
    /// Timestamps of announcements.
    holds: HashMap<NodeId, u64>,
}

struct BroadcastReceiver {
    cluster: [u8; 32],
    newest: Arc<Mutex<LatestBroadcasts>>,
    serial: u64,
    received: EventQueue,
    admission: Arc<Mutex<Admission>>,
}

impl BroadcastHandler<Peer> for BroadcastReceiver {
    type Key = Key;
    type Error = Refused;

    fn receive_item(&mut self, data: &[u8], sender: Option<&Peer>) -> Result<Option<Key>, Refused> {
        let item: Item = postcard::from_bytes(data).map_err(|_| Refused("invalid encoding".to_owned()))?;
        let mut newest = self.newest.lock();
        let refused = |error: SignatureError| Refused(error.to_string());
        // Each item arrives many times, so its signature is verified only if it is new.
        let (key, event) = match item {
            Item::RevokedSerial(serial) if serial <= self.serial => return Ok(None),
            Item::RevokedSerial(serial) => {
                self.serial = serial;
                (Key::RevokedSerial(serial), GossipEvent::RevokedSerial(serial))
            }
            Item::Holds(signed) => {
                let node = signed.signer;
                let announcement: Announcement = signed.decode_unverified().map_err(refused)?;
                let is_stale = newest.holds.get(&node).is_some_and(|&last| last >= announcement.sent_ms);
                // Requiring a known record bounds the size of this map.
                if is_stale || announcement.holds.len() > MAX_HOT || !newest.versions.contains_key(&node) {
                    return Ok(None);
                }
                signed.open::<Announcement>().map_err(refused)?;
                newest.holds.insert(node, announcement.sent_ms);
                (Key::Holds(node, announcement.sent_ms), GossipEvent::Holds(node, Box::new(announcement)))
            }
            Item::Record(signed) => {
                let node = signed.signer;
                let version = signed.decode_unverified::<MemberRecord>().map_err(refused)?.version;
                if newest.versions.get(&node).is_some_and(|&stored_version| stored_version >= version) {
                    return Ok(None);
                }
                if newest.versions.len() >= MAX_MEMBERS && !newest.versions.contains_key(&node) {
                    return Ok(None);
                }
                let member = CheckedMember::check(signed, &self.cluster).map_err(Refused)?;
                newest.versions.insert(node, version);
                self.admission.lock().mark_verified(node);
                (Key::Record(node, version), GossipEvent::Record(Box::new(member)))
            }
        };
        // This node's own broadcasts cause no event.
        if sender.is_some() {
            let mut events = self.received.lock();
            if events.len() < MAX_QUEUED_EVENTS {
                events.push_back(event);
            }
        }
        Ok(Some(key))
    }
}

fn foca_config() -> foca::Config {
    let non_zero = |number| NonZeroUsize::new(number).unwrap_or(NonZeroUsize::MIN);
    let periodic = |ms, members| {
        Some(PeriodicParams { frequency: Duration::from_millis(ms), num_members: non_zero(members) })
    };
    foca::Config {
        probe_period: Duration::from_millis(1000),
        probe_rtt: Duration::from_millis(400),
        num_indirect_probes: non_zero(3),
        max_transmissions: NonZeroU8::new(10).unwrap_or(NonZeroU8::MIN),
        suspect_to_down_after: SUSPICION_TIME,
        remove_down_after: Some(Duration::from_hours(1)),
        max_packet_size: non_zero(MAX_PACKET_BYTES),
        notify_down_members: true,
        periodic_announce: periodic(30_000, 1),
        periodic_announce_to_down_members: periodic(5_000, 3),
        periodic_gossip: periodic(200, 3),
    }
}

/// The gossip of one node.
pub struct Machine {
    foca: Foca<Peer, AdmissionCodec, StdRng, BroadcastReceiver>,
    runtime: AccumulatingRuntime<Peer>,
    sealer: Sealer,
    keyring: Arc<Mutex<Keyring>>,
    admission: Arc<Mutex<Admission>>,
    newest: Arc<Mutex<LatestBroadcasts>>,
    received: EventQueue,
    events: VecDeque<GossipEvent>,
    blocked: HashSet<NodeId>,
    timers: BTreeMap<(Instant, u64), Timer<Peer>>,
    next_timer: u64,
    /// The timer that spreads updates, while there are none. It would wake an idle node five times a second.
    resting_gossip: Option<(Instant, Timer<Peer>)>,
    /// The end of the last suspicion.
    suspects_until: Option<Instant>,
    evidence: Evidence,
    /// The end of the interval of the last new generation, and their number in it.
    renewals: Option<(Instant, u32)>,
    last_warning: Option<Instant>,
    last_recount: Option<Instant>,
}

impl std::fmt::Debug for Machine {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machine").field("counts", &self.counts()).finish_non_exhaustive()
    }
}

impl Machine {
    /// Creates a machine without members. `seed` determines the order of probes.
    pub fn new(options: GossipOptions, seed: [u8; 32]) -> Self {
        let me = Peer { node: options.node, generation: options.generation, address: options.advertised };
        let admission = Arc::new(Mutex::new(Admission::new(me.clone())));
        let events = EventQueue::default();
        let newest = Arc::<Mutex<LatestBroadcasts>>::default();
        let handler = BroadcastReceiver {
            cluster: options.cluster,
            newest: Arc::clone(&newest),
            serial: 0,
            received: Arc::clone(&events),
            admission: Arc::clone(&admission),
        };
        let codec = AdmissionCodec::new(Arc::clone(&admission));
        Self {
            foca: Foca::with_custom_broadcast(me, foca_config(), StdRng::from_seed(seed), codec, handler),
            runtime: AccumulatingRuntime::new(),
            sealer: Sealer::new(options.node, options.generation),
            keyring: options.keyring,
            admission,
            newest,
            received: events,
            events: VecDeque::new(),
            blocked: HashSet::new(),
            timers: BTreeMap::new(),
            next_timer: 0,
            resting_gossip: None,
            suspects_until: None,
            evidence: Evidence::default(),
            renewals: None,
            last_warning: None,
            last_recount: None,
        }
    }

    /// Handles a received datagram. `wall_ms` is the Unix time, for the grace period of the previous key.
    pub fn handle_datagram(&mut self, now: Instant, wall_ms: u64, datagram: &[u8]) {
        self.renewals.take_if(|(until, _)| *until <= now);
        if self.renewals.is_some_and(|(_, count)| count >= MAX_RENEWALS) {
            return;
        }
        let opened = self.sealer.open(&self.keyring.lock(), datagram, wall_ms);
        match opened {
            Ok((sender, _)) if self.blocked.contains(&sender) => {}
            Ok((sender, plaintext)) => {
                self.admission.lock().set_sender(sender);
                let generation = self.foca.identity().generation;
                self.run_foca(now, "a datagram", |foca, runtime| foca.handle_data(&plaintext, runtime));
                if self.foca.identity().generation != generation {
                    self.renewals.get_or_insert((now + RENEWAL_INTERVAL, 0)).1 += 1;
                }
                if self.admission.lock().is_reply() {
                    self.evidence.record_reply(now, sender);
                }
            }
            Err(OpenError::Epoch(_, sender)) if self.blocked.contains(&sender) => {}
            Err(OpenError::Epoch(epoch, sender)) => {
                if self.last_warning.is_none_or(|at| now.saturating_duration_since(at) > WARNING_INTERVAL) {
                    self.last_warning = Some(now);
                    tracing::debug!(epoch, "the gossip message uses an unknown key");
                    self.events.push_back(GossipEvent::UnknownEpoch(sender));
                }
            }
            Err(_) => {}
        }
    }

    /// Runs the expired timers.
    pub fn handle_timeout(&mut self, now: Instant) {
        while let Some(entry) = self.timers.first_entry() {
            if entry.key().0 > now {
                break;
            }
            let ((due, _), timer) = entry.remove_entry();
            self.evidence.record_timer(now, due);
            if matches!(&timer, Timer::ChangeSuspectToDown { member_id, .. } if !self.evidence.convicts(member_id.node, due))
            {
                continue;
            }
            let is_probe = matches!(timer, Timer::ProbeRandomMember(_));
            self.run_foca(now, "a timer", |foca, runtime| foca.handle_timer(timer, runtime));
            if is_probe {
                self.ask_suspects(now);
            }
        }
        if self.last_recount.is_none_or(|at| now.saturating_duration_since(at) >= RECOUNT_INTERVAL) {
            self.last_recount = Some(now);
            self.evidence.prune(now);
            self.admission.lock().recount(self.foca.iter_membership_state().map(|member| member.id().node));
        }
    }

    /// Asks the members that this node suspects for a reply.
    fn ask_suspects(&mut self, now: Instant) {
        let mut suspects = BTreeMap::new();
        for ((due, _), timer) in self.timers.range(..=(now + SUSPICION_TIME, u64::MAX)) {
            if let Timer::ChangeSuspectToDown { member_id, .. } = timer
                && !self.evidence.has_replied(&member_id.node, *due)
            {
                suspects.insert(member_id.node, member_id.address);
            }
        }
        self.announce(now, suspects.into_iter().collect());
    }

    /// Returns when to call [`handle_timeout`](Self::handle_timeout), or `None` if nothing is due.
    pub fn poll_timeout(&self) -> Option<Instant> {
        self.timers.first_key_value().map(|((at, _), _)| *at)
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<Transmit> {
        while let Some((to, data)) = self.runtime.to_send() {
            // Datagrams are dropped until there is a key.
            if let Some(sealed) = self.sealer.seal(&self.keyring.lock(), &data) {
                return Some(Transmit { node: to.node, address: to.address, datagram: sealed });
            }
        }
        None
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<GossipEvent> {
        self.events.pop_front().or_else(|| self.received.lock().pop_front())
    }

    /// Announces this node to members at their last known addresses.
    pub fn announce(&mut self, now: Instant, members: Vec<(NodeId, SocketAddr)>) {
        for (node, address) in members {
            let peer = Peer { node, generation: 0, address };
            self.run_foca(now, "announcing", |foca, runtime| foca.announce(peer, runtime));
        }
    }

    /// Broadcasts a record.
    pub fn broadcast_record(&mut self, now: Instant, record: &Signed) {
        self.broadcast(now, &Item::Record(record.clone()));
    }

    /// Broadcasts an [`Announcement`] of at most [`MAX_HOT`] hot ids.
    pub fn broadcast_holdings(&mut self, now: Instant, announcement: &Signed) {
        self.broadcast(now, &Item::Holds(announcement.clone()));
    }

    /// Broadcasts the serial number of a revocation list.
    pub fn broadcast_revocation_serial(&mut self, now: Instant, serial: u64) {
        self.broadcast(now, &Item::RevokedSerial(serial));
    }

    fn broadcast(&mut self, now: Instant, item: &Item) {
        let data = postcard::to_vec(item).unwrap_or_default();
        self.run_foca(now, "broadcasting", |foca, _| foca.add_broadcast(&data).map(drop));
    }

    /// Notes that the record of `node` has arrived outside of gossip.
    pub fn mark_verified(&mut self, node: NodeId) {
        self.admission.lock().mark_verified(node);
    }

    /// Ignores these nodes from now on, and removes their state.
    pub fn block(&mut self, nodes: Vec<NodeId>) {
        self.remove(&nodes);
        self.blocked.extend(nodes);
    }

    /// Removes the state of former members.
    pub fn remove(&mut self, nodes: &[NodeId]) {
        let mut newest = self.newest.lock();
        for node in nodes {
            newest.versions.remove(node);
            newest.holds.remove(node);
            self.admission.lock().remove(node);
            self.sealer.remove(node);
        }
    }

    /// Raises the generation, so that peers accept this node again after another process has used its
    /// identity.
    pub fn renew(&mut self, now: Instant, generation: u64) {
        let me = self.foca.identity();
        if generation <= me.generation {
            return;
        }
        let me = Peer { generation, ..me.clone() };
        self.sealer.renew(generation);
        self.admission.lock().set_identity(me.clone());
        self.run_foca(now, "a new generation", |foca, runtime| foca.change_identity(me, runtime));
    }

    /// Announces a new gossip address of this node.
    pub fn set_address(&mut self, now: Instant, address: SocketAddr) {
        let me = self.foca.identity();
        if address == me.address {
            return;
        }
        let me = Peer { node: me.node, generation: me.generation + 1, address };
        self.admission.lock().set_identity(me.clone());
        self.run_foca(now, "a new address", |foca, runtime| foca.change_identity(me, runtime));
    }

    /// Announces that this node leaves.
    pub fn leave(&mut self, now: Instant) {
        self.run_foca(now, "leaving", |foca, runtime| foca.leave_cluster(runtime));
    }

    /// Returns the size of the state.
    pub fn counts(&self) -> GossipCounts {
        let admission = self.admission.lock();
        GossipCounts {
            members: self.foca.iter_membership_state().len(),
            unproven: admission.unverified_count(),
            updates: self.foca.updates_backlog(),
            records: self.foca.custom_broadcast_backlog(),
            timers: self.timers.len(),
            refused: admission.refused(),
        }
    }

    fn add_timer(&mut self, due: Instant, timer: Timer<Peer>) {
        self.next_timer += 1;
        self.timers.insert((due, self.next_timer), timer);
    }

    fn run_foca(
        &mut self,
        now: Instant,
        operation: &str,
        action: impl FnOnce(
            &mut Foca<Peer, AdmissionCodec, StdRng, BroadcastReceiver>,
            &mut AccumulatingRuntime<Peer>,
        ) -> Result<(), foca::Error>,
    ) {
        if let Err(error) = action(&mut self.foca, &mut self.runtime) {
            tracing::debug!(%error, "gossip: {operation}");
        }
        // A change of identity stops foca's timers until it applies updates. No update may ever arrive, because members
        // that have changed theirs too ignore this node's gossip. An empty list of updates restarts the timers.
        if let Err(error) = self.foca.apply_many(std::iter::empty(), false, &mut self.runtime) {
            tracing::debug!(%error, "gossip: resuming");
        }
        while let Some((after, timer)) = self.runtime.to_schedule() {
            if matches!(timer, Timer::ChangeSuspectToDown { .. }) {
                self.suspects_until = Some(now + after);
            }
            match timer {
                Timer::PeriodicGossip(_) => self.resting_gossip = Some((now + after, timer)),
                timer => self.add_timer(now + after, timer),
            }
        }
        // During a suspicion, the frequent timer also shows whether this process is overloaded.
        let needs_gossip = self.foca.updates_backlog() + self.foca.custom_broadcast_backlog() > 0
            || self.suspects_until.is_some_and(|until| now < until);
        if let Some((due, timer)) = self.resting_gossip.take_if(|_| needs_gossip) {
            self.add_timer(due.max(now), timer);
        }
        while let Some(notification) = self.runtime.to_notify() {
            match notification {
                OwnedNotification::MemberUp(peer) => {
                    self.events.push_back(GossipEvent::Liveness(peer.node, Liveness::Alive));
                }
                OwnedNotification::MemberDown(peer) => {
                    self.events.push_back(GossipEvent::Liveness(peer.node, Liveness::Down));
                }
                OwnedNotification::Rejoin(me) => self.admission.lock().set_identity(me),
                _ => {}
            }
        }
    }
}

const _: () = assert!(2 * MAX_UNVERIFIED < MAX_MEMBERS);
