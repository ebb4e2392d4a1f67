//! Counters that any thread adds to and [`crate::engine::EngineHandle::report`] reads.

use std::collections::HashMap;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::Instant;

use velo_config::Fabric;
use velo_fabric::PathError;
use velo_fabric::pool::Pool;
use velo_object::NodeId;
use velo_socket::Quarantined;

use crate::carrier::PathHealth;
use crate::durations::Durations;
use crate::engine::{PeerTraffic, Report, Waited};
use crate::numbers::{self, WorkerNumbers};
use crate::verify::Busy;

macro_rules! numbers {
    ($name:ident: $($(#[$doc:meta])* $field:ident,)*) => {
        /// Numbers of the whole process, by their metric's name.
        #[derive(Debug, Default)]
        pub(crate) struct $name {
            $($(#[$doc])* pub(crate) $field: AtomicU64,)*
        }

        impl $name {
            fn named(&self) -> Vec<(String, u64)> {
                vec![$((stringify!($field).to_owned(), self.$field.load(Ordering::Relaxed)),)*]
            }
        }
    };
}

numbers! { Counters:
    /// Pieces whose bytes came from a peer.
    pieces_received_total,
    /// Pieces that matched their hash, holes included.
    pieces_verified_total,
    /// Pieces that did not.
    pieces_bad_total,
    /// Verified pieces that came though they were here already.
    pieces_refetched_total,
    /// Pieces that an earlier run had left and that were not asked for again.
    pieces_resumed_total,
    /// Pieces found to be holes and never sent.
    pieces_holes_total,
    /// Outboards that were false or could not be proven.
    outboards_bad_total,
    /// Bytes written to the store after they were verified.
    stored_bytes_total,
    /// Blobs that became complete by a pull.
    blobs_completed_total,
    /// Jobs begun.
    jobs_started_total,
    /// Jobs that brought all.
    jobs_completed_total,
    /// Jobs that could not go on.
    jobs_failed_total,
    /// Reads that ended without bytes.
    reads_failed_total,
    /// Reads of peers that were refused or not there.
    serve_refused_total,
    /// Reads of peers that were put off because this node had sent as much as it may.
    serve_put_off_total,
    /// Pieces that peers asked for and that were in memory.
    hot_hits_total,
    /// Pieces that they asked for and that were not.
    hot_misses_total,
    /// Bytes that were not sent to other zones because pieces were compressed.
    packed_saved_bytes_total,
    /// Messages from peers that were over a limit and dropped.
    peer_limit_total,
}

numbers! { Gauges:
    /// Jobs that go on.
    jobs_running,
    /// Blobs that jobs still miss.
    blobs_missing,
    /// Blobs that are being received now.
    blobs_active,
    /// Reads outstanding.
    reads_in_flight,
    /// The measured rate of UDP within the zone; 0 until it is known.
    calibration_udp_bytes_per_second,
    /// That of TCP.
    calibration_tcp_bytes_per_second,
    /// 1 if TCP is used because it is faster.
    calibration_prefers_tcp,
    /// Peers that can be read from.
    sources,
    /// Bytes of the pieces that are kept in memory.
    hot_bytes,
}

/// Adds to a counter.
pub(crate) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

/// Why another fabric gave way to streams.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FallBack {
    /// The peer said nothing of an offer.
    Unanswered,
    /// Nothing has come back on new paths.
    Unproven,
    /// Paths stood still.
    Stalled,
    /// The peer ended them.
    Closed,
    /// The peer broke the protocol.
    Protocol,
    /// A device or socket failed.
    Device,
}

impl FallBack {
    const ALL: [Self; 6] =
        [Self::Unanswered, Self::Unproven, Self::Stalled, Self::Closed, Self::Protocol, Self::Device];

    /// What the end of a path means.
    pub(crate) fn of(error: &PathError) -> Self {
        match error {
            PathError::Peer => Self::Closed,
            PathError::Stalled { .. } | PathError::NotReading { .. } => Self::Stalled,
            PathError::Protocol(_) => Self::Protocol,
            _ => Self::Device,
        }
    }

    /// The label of the metric.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Unanswered => "unanswered",
            Self::Unproven => "unproven",
            Self::Stalled => "stalled",
            Self::Closed => "closed",
            Self::Protocol => "protocol",
            Self::Device => "device",
        }
    }

    /// For people.
    pub(crate) fn words(self) -> &'static str {
        match self {
            Self::Unanswered => "it does not answer offers",
            Self::Unproven => "no reply arrived",
            Self::Stalled => "packets stopped arriving",
            Self::Closed => "the peer closed it",
            Self::Protocol => "it broke the protocol",
            Self::Device => "a device or socket of this node has failed",
        }
    }

    /// What to do.
    pub(crate) fn advice(self, fabric: Fabric) -> String {
        match (self, fabric) {
            (Self::Unproven | Self::Stalled, Fabric::Udp) => {
                "let UDP pass between the nodes at the ports of `fabric.udp.listen`".to_owned()
            }
            (Self::Unproven | Self::Stalled, Fabric::Xdp | Fabric::Dpdk | Fabric::Tcp) => {
                format!("check the link, and the addresses and ports of `fabric.{fabric}`")
            }
            (Self::Stalled | Self::Unproven | Self::Device, Fabric::Rdma) => {
                "see the log; `ibv_devinfo` shows the state of its ports, `rdma statistic` their errors"
                    .to_owned()
            }
            (Self::Device, _) => format!("see the log, and `fabric.{fabric}`"),
            _ => "run the same release of velo on both nodes".to_owned(),
        }
    }
}

/// The fabrics besides TCP, for counters of each.
const BETTER: [Fabric; 4] = [Fabric::Udp, Fabric::Xdp, Fabric::Dpdk, Fabric::Rdma];
/// All fabrics.
const CARRIERS: [Fabric; 5] = [Fabric::Tcp, Fabric::Udp, Fabric::Xdp, Fabric::Dpdk, Fabric::Rdma];

/// Bytes exchanged with one peer, and how.
#[derive(Debug, Default)]
pub(crate) struct PeerCounters {
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) bad_pieces: AtomicU64,
    /// One more than the place of a fabric in [`BETTER`]; 0 for streams.
    fabric: AtomicU8,
    rtt_us: AtomicU64,
    loss_ppm: AtomicU64,
}

impl PeerCounters {
    /// Says what carries what is read from the peer.
    pub(crate) fn set_fabric(&self, fabric: Fabric) {
        let place = BETTER.iter().position(|better| *better == fabric).map_or(0, |at| at as u8 + 1);
        self.fabric.store(place, Ordering::Relaxed);
    }

    /// What carries what is read from the peer.
    pub(crate) fn fabric(&self) -> Fabric {
        let place = usize::from(self.fabric.load(Ordering::Relaxed));
        BETTER.get(place.wrapping_sub(1)).copied().unwrap_or(Fabric::Tcp)
    }

    /// Says how a path to the peer does.
    pub(crate) fn set_health(&self, health: PathHealth) {
        self.rtt_us.store(health.rtt_us, Ordering::Relaxed);
        let sent = health.segments_arrived + health.segments_lost;
        let loss_ppm = (health.segments_lost * 1_000_000).checked_div(sent).unwrap_or(0);
        self.loss_ppm.store(loss_ppm, Ordering::Relaxed);
    }

    fn traffic(&self) -> PeerTraffic {
        let get = |value: &AtomicU64| value.load(Ordering::Relaxed);
        let fabric = self.fabric();
        // A device keeps that to itself, and so does the kernel.
        let packets = Some(fabric).filter(|fabric| !matches!(fabric, Fabric::Rdma | Fabric::Tcp));
        PeerTraffic {
            received_bytes: get(&self.received_bytes),
            sent_bytes: get(&self.sent_bytes),
            bad_pieces: get(&self.bad_pieces),
            fabric,
            rtt_us: packets.map(|_| get(&self.rtt_us)),
            loss_ppm: packets.map(|_| get(&self.loss_ppm)),
        }
    }
}

fn count(reasons: &Reasons, fabric: Fabric, why: FallBack) {
    let fabric = BETTER.iter().position(|better| *better == fabric);
    let why = FallBack::ALL.iter().position(|reason| *reason == why);
    if let (Some(fabric), Some(why)) = (fabric, why) {
        add(&reasons[fabric][why], 1);
    }
}

/// Counts of each fabric besides TCP, by reason.
type Reasons = [[AtomicU64; FallBack::ALL.len()]; BETTER.len()];

/// All numbers of the process.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) counters: Counters,
    pub(crate) gauges: Gauges,
    pub(crate) planner: Mutex<velo_swarm::Counters>,
    pub(crate) workers: RwLock<Vec<Arc<WorkerNumbers>>>,
    pub(crate) verifiers: RwLock<Vec<Arc<Busy>>>,
    /// What the time of transfers went for.
    pub(crate) waited: Waited,
    pub(crate) pool: Mutex<Option<Pool>>,
    /// How often each of the others gave way to streams, for each reason.
    fall_backs: Reasons,
    /// How long jobs took that brought all.
    pub(crate) job_durations: Durations,
    /// Peers that a fabric does not reach though both sides have it, by that fabric and by what carries instead.
    degraded: [[AtomicU64; CARRIERS.len()]; BETTER.len()],
    /// How often one path failed and others of its fabric to that peer carried on, likewise.
    paths_lost: Reasons,
    notes: Mutex<Vec<String>>,
    quarantined: Mutex<Vec<Out>>,
    peers: RwLock<HashMap<NodeId, Arc<PeerCounters>>>,
}

/// A peer from which nothing is read for a while.
#[derive(Debug)]
pub(crate) struct Out {
    pub(crate) node: NodeId,
    pub(crate) reason: String,
    pub(crate) until: Instant,
    pub(crate) times: u32,
}

/// Peers whose numbers are remembered.
const PEERS_MAX: usize = 8192;
const NOTES_MAX: usize = 64;

impl Metrics {
    /// The counters of a peer, made where there are none yet.
    pub(crate) fn peer(&self, node: &NodeId) -> Arc<PeerCounters> {
        if let Some(peer) = self.peers.read().unwrap_or_else(PoisonError::into_inner).get(node) {
            return peer.clone();
        }
        let mut peers = self.peers.write().unwrap_or_else(PoisonError::into_inner);
        if peers.len() >= PEERS_MAX && !peers.contains_key(node) {
            return Arc::default();
        }
        peers.entry(*node).or_default().clone()
    }

    /// Replaces what is known of peers from which nothing is read.
    pub(crate) fn set_quarantined(&self, out: Vec<Out>) {
        *self.quarantined.lock().unwrap_or_else(PoisonError::into_inner) = out;
    }

    fn quarantined(&self) -> Vec<Quarantined> {
        let out = self.quarantined.lock().unwrap_or_else(PoisonError::into_inner);
        let told = |Out { node, reason, until, times }: &Out| {
            let left_ms = until.saturating_duration_since(Instant::now()).as_millis() as u64;
            Quarantined { node: *node, reason: reason.clone(), left_ms, times: *times }
        };
        out.iter().map(told).collect()
    }

    /// A fabric gave way to streams.
    pub(crate) fn fell_back(&self, fabric: Fabric, reason: FallBack) {
        count(&self.fall_backs, fabric, reason);
    }

    /// A path has failed; others of its fabric to that peer carry on.
    pub(crate) fn path_lost(&self, fabric: Fabric, reason: FallBack) {
        count(&self.paths_lost, fabric, reason);
    }

    /// Replaces what is known of fabrics that do not reach peers: the one that should, and the one that carries.
    pub(crate) fn set_degraded(&self, pairs: impl Iterator<Item = (Fabric, Fabric)>) {
        let mut counts = [[0; CARRIERS.len()]; BETTER.len()];
        for (wanted, actual) in pairs {
            let wanted = BETTER.iter().position(|fabric| *fabric == wanted);
            let actual = CARRIERS.iter().position(|fabric| *fabric == actual);
            if let (Some(wanted), Some(actual)) = (wanted, actual) {
                counts[wanted][actual] += 1;
            }
        }
        for (gauges, counts) in self.degraded.iter().zip(&counts) {
            gauges.iter().zip(counts).for_each(|(gauge, count)| gauge.store(*count, Ordering::Relaxed));
        }
    }

    /// Whether a worker drives this fabric.
    pub(crate) fn has_fabric(&self, fabric: Fabric) -> bool {
        let workers = self.workers.read().unwrap_or_else(PoisonError::into_inner);
        workers.iter().any(|worker| worker.fabric() == fabric.name())
    }

    /// Something that the operator should know; said once.
    pub(crate) fn note(&self, note: impl Into<String>) {
        let note = note.into();
        let mut notes = self.notes.lock().unwrap_or_else(PoisonError::into_inner);
        if notes.contains(&note) {
            return;
        }
        tracing::warn!("{note}");
        if notes.len() == NOTES_MAX {
            notes.remove(0);
        }
        notes.push(note);
    }

    /// All of it, for [`velo_socket::Status`].
    pub(crate) fn report(&self) -> Report {
        let mut counters = self.counters.named();
        let mut gauges = self.gauges.named();
        let workers = self.workers.read().unwrap_or_else(PoisonError::into_inner).clone();
        numbers::sums(&workers, &mut counters);
        for (at, worker) in workers.iter().enumerate() {
            worker.port_numbers(&mut counters, &mut gauges);
            counters.push(worker.idle(at));
        }
        for (what, of_fabrics) in [("fallbacks", &self.fall_backs), ("paths_lost", &self.paths_lost)] {
            for (fabric, reasons) in BETTER.iter().zip(of_fabrics) {
                for (reason, count) in FallBack::ALL.iter().zip(reasons) {
                    let labels = format!("{{fabric=\"{fabric}\",reason=\"{}\"}}", reason.name());
                    counters.push((format!("fabric_{what}_total{labels}"), count.load(Ordering::Relaxed)));
                }
            }
        }
        for (wanted, gauge_of) in BETTER.iter().zip(&self.degraded) {
            for (actual, gauge) in CARRIERS.iter().zip(gauge_of).filter(|(actual, _)| *actual != wanted) {
                let count = gauge.load(Ordering::Relaxed);
                // One sample that is always there for each, so that an alert can tell 0 from nothing.
                if count > 0 || *actual == Fabric::Tcp {
                    gauges
                        .push((format!("fabric_degraded{{wanted=\"{wanted}\",actual=\"{actual}\"}}"), count));
                }
            }
        }
        let verifiers = self.verifiers.read().unwrap_or_else(PoisonError::into_inner).clone();
        Busy::samples(&verifiers, &mut counters);
        gauges.push(("verifiers".into(), verifiers.len() as u64));
        self.waited.samples(&mut counters);
        self.job_durations.samples("job_duration", &mut counters);
        let planner = *self.planner.lock().unwrap_or_else(PoisonError::into_inner);
        counters.extend(
            [
                ("swarm_duplicates_total", planner.duplicates),
                ("swarm_duplicate_bytes_total", planner.duplicate_bytes),
                ("swarm_retries_total", planner.retries),
                ("swarm_end_game_total", planner.end_game),
                ("swarm_accusations_total", planner.accusations),
                ("swarm_stalls_total", planner.stalls),
                ("swarm_impatient_total", planner.impatient),
                ("swarm_put_off_total", planner.put_off),
            ]
            .map(|(name, value)| (name.to_owned(), value)),
        );
        if let Some(pool) = &*self.pool.lock().unwrap_or_else(PoisonError::into_inner) {
            let pool = pool.counters();
            gauges.push(("pool_buffers".into(), pool.capacity));
            gauges.push(("pool_buffers_in_use".into(), pool.in_use));
            counters.push(("pool_misses_total".into(), pool.misses));
        }
        let peers = self.peers.read().unwrap_or_else(PoisonError::into_inner);
        Report {
            counters,
            gauges,
            workers: workers.iter().map(|worker| worker.line(&workers)).collect(),
            notes: self.notes.lock().unwrap_or_else(PoisonError::into_inner).clone(),
            peers: peers.iter().map(|(node, peer)| (*node, peer.traffic())).collect(),
            quarantined: self.quarantined(),
        }
    }
}
