//! velod's metrics. Any thread updates them, and [`Metrics::report`] takes a snapshot.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::{Mutex, RwLock};
use velo_config::Fabric;
use velo_fabric::PathError;
use velo_fabric::pool::Pool;
use velo_object::NodeId;
use velo_socket::{Quarantined, Status};

use crate::carrier::PathHealth;
use crate::histogram::DurationHistogram;
use crate::notes::Notes;
use crate::thread_times::ThreadTimes;
use crate::verifier_stats::BusyTime;
use crate::wait_times::WaitTimes;
use crate::worker_stats::{self, WorkerStats};

macro_rules! metric_group {
    ($name:ident: $($(#[$doc:meta])* $field:ident,)*) => {
        /// Process-wide values. A field's name is the name of its metric.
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

metric_group! { Counters:
    /// Pieces whose bytes came from a peer.
    pieces_received_total,
    /// Pieces that matched their hash, holes included.
    pieces_verified_total,
    /// Pieces that did not match their hash.
    pieces_bad_total,
    /// Verified pieces that were stored already.
    pieces_refetched_total,
    /// Pieces left by an earlier run and not fetched again.
    pieces_resumed_total,
    /// Pieces found to be holes and never sent.
    pieces_holes_total,
    /// Outboards that were invalid or could not be confirmed.
    outboards_bad_total,
    /// Bytes written to the store after they were verified.
    stored_bytes_total,
    /// Blobs that became complete by a pull.
    blobs_completed_total,
    jobs_started_total,
    jobs_completed_total,
    jobs_failed_total,
    /// Reads that ended without bytes.
    reads_failed_total,
    /// Reads by peers that were refused or named missing content.
    serve_refused_total,
    /// Reads by peers that were deferred by an upload limit.
    serve_put_off_total,
    serve_rate_limited_total,
    /// Bytes that were copied into a buffer before they were sent.
    serve_copied_bytes_total,
    /// Pieces served from the piece cache.
    hot_hits_total,
    /// Requested pieces that were not in the piece cache.
    hot_misses_total,
    /// Bytes that were not sent because pieces were coded.
    packed_saved_bytes_total,
    /// Bytes that were not received because pieces were coded.
    coding_received_saved_bytes_total,
    /// Pieces sent with each codec.
    coding_float_pieces_total,
    coding_lz4_pieces_total,
    coding_zstd_pieces_total,
    /// Coded pieces that were sent without coding them again.
    coding_cache_hits_total,
    /// Pieces sent plain because the thread's coding budget was used up.
    coding_skipped_total,
    coding_encode_microseconds_total,
    /// Messages from peers that were over a limit and dropped.
    peer_limit_total,
}

metric_group! { Gauges:
    jobs_running,
    /// Cores that this process can keep busy.
    dataplane_cores,
    /// Blobs that jobs still need.
    blobs_missing,
    /// Blobs that are being received now.
    blobs_active,
    reads_in_flight,
    /// The measured rate of UDP within the zone; 0 until it is known.
    calibration_udp_bytes_per_second,
    /// The measured rate of TCP within the zone; 0 until it is known.
    calibration_tcp_bytes_per_second,
    /// 1 if the node keeps TCP within the zone after the comparison with UDP.
    calibration_prefers_tcp,
    /// Peers that can be read from.
    sources,
    /// Size of the pieces in the piece cache.
    hot_bytes,
    /// Size of the cache of coded pieces.
    coding_cache_bytes,
}

pub(crate) fn add(counter: &AtomicU64, amount: u64) {
    counter.fetch_add(amount, Ordering::Relaxed);
}

/// Reason for falling back from another fabric to TCP.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FallbackReason {
    /// The peer did not respond to an offer.
    Unanswered,
    /// New paths got no reply to their probes.
    ValidationTimeout,
    /// The paths stopped delivering.
    Stalled,
    /// The peer closed the paths.
    Closed,
    /// The peer broke the protocol.
    Protocol,
    /// A device or socket failed.
    Device,
}

impl FallbackReason {
    const ALL: [Self; 6] = [
        Self::Unanswered,
        Self::ValidationTimeout,
        Self::Stalled,
        Self::Closed,
        Self::Protocol,
        Self::Device,
    ];

    pub(crate) fn from_error(error: &PathError) -> Self {
        match error {
            PathError::ClosedByPeer => Self::Closed,
            PathError::Stalled { .. } | PathError::NotReading { .. } => Self::Stalled,
            PathError::Protocol(_) => Self::Protocol,
            _ => Self::Device,
        }
    }

    /// The label of the metric.
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Unanswered => "unanswered",
            Self::ValidationTimeout => "unproven",
            Self::Stalled => "stalled",
            Self::Closed => "closed",
            Self::Protocol => "protocol",
            Self::Device => "device",
        }
    }

    pub(crate) fn description(self) -> &'static str {
        match self {
            Self::Unanswered => "the peer does not respond to offers",
            Self::ValidationTimeout => "no reply arrived",
            Self::Stalled => "packets stopped arriving",
            Self::Closed => "the peer closed it",
            Self::Protocol => "the peer violated the protocol",
            Self::Device => "a device or socket of this node has failed",
        }
    }

    /// Returns a suggested fix for the operator.
    pub(crate) fn advice(self, fabric: Fabric) -> String {
        match (self, fabric) {
            (Self::ValidationTimeout | Self::Stalled, Fabric::Udp) => {
                "let UDP pass between the nodes at the ports of `fabric.udp.listen`".to_owned()
            }
            (Self::ValidationTimeout | Self::Stalled, Fabric::Xdp | Fabric::Dpdk | Fabric::Tcp) => {
                format!("check the link, and the addresses and ports of `fabric.{fabric}`")
            }
            (Self::Stalled | Self::ValidationTimeout | Self::Device, Fabric::Rdma) => {
                "see the log; `ibv_devinfo` shows the state of its ports, `rdma statistic` their errors"
                    .to_owned()
            }
            (Self::Device, _) => format!("see the log, and `fabric.{fabric}`"),
            (Self::Closed | Self::Unanswered, _) => "see `velo status` and the log of that node".to_owned(),
            (Self::Protocol, _) => "run the same release of velo on both nodes".to_owned(),
        }
    }
}

const NON_TCP_FABRICS: [Fabric; 4] = [Fabric::Udp, Fabric::Xdp, Fabric::Dpdk, Fabric::Rdma];
const ALL_FABRICS: [Fabric; 5] = [Fabric::Tcp, Fabric::Udp, Fabric::Xdp, Fabric::Dpdk, Fabric::Rdma];

/// Traffic statistics of one peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PeerTraffic {
    /// Content bytes received.
    pub received_bytes: u64,
    /// Content bytes sent.
    pub sent_bytes: u64,
    /// Received pieces that failed verification.
    pub bad_pieces: u64,
    /// The fabric used for reads from the peer.
    pub fabric: Fabric,
    /// Round-trip time. Packet fabrics only.
    pub rtt_us: Option<u64>,
    /// Lost segments per million. Packet fabrics only.
    pub loss_ppm: Option<u64>,
    /// Retransmissions per million segments sent by TCP.
    pub tcp_loss_ppm: Option<u64>,
}

impl Default for PeerTraffic {
    fn default() -> Self {
        let fabric = Fabric::Tcp;
        Self {
            received_bytes: 0,
            sent_bytes: 0,
            bad_pieces: 0,
            fabric,
            rtt_us: None,
            loss_ppm: None,
            tcp_loss_ppm: None,
        }
    }
}

/// Snapshot of the engine, workers and verifiers for [`velo_socket::Status`].
#[derive(Debug, Clone, Default)]
pub struct Report {
    /// Monotonic counters, named as in [`velo_socket::Status::counters`].
    pub counters: Vec<(String, u64)>,
    /// Gauges, named like the counters.
    pub gauges: Vec<(String, u64)>,
    /// One line for each worker.
    pub workers: Vec<String>,
    /// Warnings for the operator.
    pub notes: Vec<String>,
    /// Traffic of each peer with a current or recent session.
    pub peers: Vec<(NodeId, PeerTraffic)>,
    /// Peers that are temporarily not read from.
    pub quarantined: Vec<Quarantined>,
}

/// Live traffic counters of one peer.
#[derive(Debug, Default)]
pub(crate) struct PeerCounters {
    pub(crate) received_bytes: AtomicU64,
    pub(crate) sent_bytes: AtomicU64,
    pub(crate) bad_pieces: AtomicU64,
    /// Index into [`NON_TCP_FABRICS`] plus one, or 0 for TCP.
    fabric: AtomicU8,
    rtt_us: AtomicU64,
    loss_ppm: AtomicU64,
    /// The value plus one, or 0 if it is unknown.
    tcp_loss_ppm: AtomicU64,
}

impl PeerCounters {
    pub(crate) fn set_fabric(&self, fabric: Fabric) {
        let index = NON_TCP_FABRICS
            .iter()
            .position(|other| *other == fabric)
            .map_or(0, |position| position as u8 + 1);
        self.fabric.store(index, Ordering::Relaxed);
    }

    /// Returns the fabric used for reads from the peer.
    pub(crate) fn fabric(&self) -> Fabric {
        let index = usize::from(self.fabric.load(Ordering::Relaxed));
        NON_TCP_FABRICS.get(index.wrapping_sub(1)).copied().unwrap_or(Fabric::Tcp)
    }

    pub(crate) fn set_health(&self, health: PathHealth) {
        self.rtt_us.store(health.rtt_us, Ordering::Relaxed);
        let sent = health.segments_arrived + health.segments_lost;
        let loss_ppm = (health.segments_lost * 1_000_000).checked_div(sent).unwrap_or(0);
        self.loss_ppm.store(loss_ppm, Ordering::Relaxed);
    }

    pub(crate) fn set_tcp_loss(&self, loss_ppm: u64) {
        self.tcp_loss_ppm.store(loss_ppm + 1, Ordering::Relaxed);
    }

    fn traffic(&self) -> PeerTraffic {
        let get = |value: &AtomicU64| value.load(Ordering::Relaxed);
        let fabric = self.fabric();
        // Only packet fabrics report round-trip time and loss.
        let packet_fabric = Some(fabric).filter(|fabric| !matches!(fabric, Fabric::Rdma | Fabric::Tcp));
        PeerTraffic {
            received_bytes: get(&self.received_bytes),
            sent_bytes: get(&self.sent_bytes),
            bad_pieces: get(&self.bad_pieces),
            fabric,
            rtt_us: packet_fabric.map(|_| get(&self.rtt_us)),
            loss_ppm: packet_fabric.map(|_| get(&self.loss_ppm)),
            tcp_loss_ppm: get(&self.tcp_loss_ppm).checked_sub(1),
        }
    }
}

fn count_failure(reasons: &FailureCounters, fabric: Fabric, cause: FallbackReason) {
    let fabric = NON_TCP_FABRICS.iter().position(|other| *other == fabric);
    let cause = FallbackReason::ALL.iter().position(|reason| *reason == cause);
    if let (Some(fabric), Some(cause)) = (fabric, cause) {
        add(&reasons[fabric][cause], 1);
    }
}

/// Counters indexed by non-TCP fabric and by reason.
type FailureCounters = [[AtomicU64; FallbackReason::ALL.len()]; NON_TCP_FABRICS.len()];

/// All metrics of the process.
#[derive(Debug, Default)]
pub(crate) struct Metrics {
    pub(crate) counters: Counters,
    pub(crate) gauges: Gauges,
    pub(crate) planner: Mutex<velo_swarm::Counters>,
    pub(crate) workers: RwLock<Vec<Arc<WorkerStats>>>,
    pub(crate) verifiers: RwLock<Vec<Arc<BusyTime>>>,
    pub(crate) wait_times: WaitTimes,
    pub(crate) thread_times: ThreadTimes,
    pub(crate) pool: Mutex<Option<Pool>>,
    fallbacks: FailureCounters,
    /// Durations of completed jobs.
    pub(crate) job_durations: DurationHistogram,
    /// Number of peers for which a common fabric has failed, indexed by that fabric and by the one in use.
    degraded: [[AtomicU64; ALL_FABRICS.len()]; NON_TCP_FABRICS.len()],
    /// Failures of single paths, while other paths of the fabric to the same peer continued.
    paths_lost: FailureCounters,
    pub(crate) notes: Notes,
    /// The note for each configured fabric that has no usable port.
    off: Mutex<BTreeMap<Fabric, String>>,
    quarantined: Mutex<Vec<QuarantinedPeer>>,
    peers: RwLock<HashMap<NodeId, Arc<PeerCounters>>>,
}

#[derive(Debug)]
pub(crate) struct QuarantinedPeer {
    pub(crate) node: NodeId,
    pub(crate) reason: String,
    pub(crate) until: Instant,
    pub(crate) quarantine_count: u32,
}

/// Maximum number of peers with counters.
const MAX_PEERS: usize = 8192;

impl Metrics {
    /// Returns a peer's counters, creating them if needed.
    pub(crate) fn peer(&self, node: &NodeId) -> Arc<PeerCounters> {
        if let Some(peer) = self.peers.read().get(node) {
            return peer.clone();
        }
        let mut peers = self.peers.write();
        if peers.len() >= MAX_PEERS && !peers.contains_key(node) {
            return Arc::default();
        }
        peers.entry(*node).or_default().clone()
    }

    pub(crate) fn set_quarantined(&self, peers: Vec<QuarantinedPeer>) {
        *self.quarantined.lock() = peers;
    }

    fn quarantined(&self) -> Vec<Quarantined> {
        let peers = self.quarantined.lock();
        let to_status =
            |QuarantinedPeer { node, reason, until, quarantine_count: times }: &QuarantinedPeer| {
                let left_ms = until.saturating_duration_since(Instant::now()).as_millis() as u64;
                Quarantined { node: *node, reason: reason.clone(), left_ms, times: *times }
            };
        peers.iter().map(to_status).collect()
    }

    pub(crate) fn record_fallback(&self, fabric: Fabric, reason: FallbackReason) {
        count_failure(&self.fallbacks, fabric, reason);
    }

    pub(crate) fn record_lost_path(&self, fabric: Fabric, reason: FallbackReason) {
        count_failure(&self.paths_lost, fabric, reason);
    }

    /// Sets the `fabric_degraded` gauges from pairs of (failed fabric, fabric in use).
    pub(crate) fn set_degraded(&self, pairs: impl Iterator<Item = (Fabric, Fabric)>) {
        let mut counts = [[0; ALL_FABRICS.len()]; NON_TCP_FABRICS.len()];
        for (wanted, actual) in pairs {
            let wanted = NON_TCP_FABRICS.iter().position(|fabric| *fabric == wanted);
            let actual = ALL_FABRICS.iter().position(|fabric| *fabric == actual);
            if let (Some(wanted), Some(actual)) = (wanted, actual) {
                counts[wanted][actual] += 1;
            }
        }
        for (gauges, counts) in self.degraded.iter().zip(&counts) {
            gauges.iter().zip(counts).for_each(|(gauge, count)| gauge.store(*count, Ordering::Relaxed));
        }
    }

    /// Whether a worker drives this fabric, and this port if one is named.
    pub(crate) fn has_fabric(&self, fabric: Fabric, port: Option<&str>) -> bool {
        let workers = self.workers.read();
        workers
            .iter()
            .any(|worker| worker.fabric() == fabric.name() && port.is_none_or(|port| worker.has_port(port)))
    }

    /// Sets or clears the reason for which a configured fabric is not in use.
    pub(crate) fn set_off(&self, fabric: Fabric, reason: Option<String>) {
        let mut off = self.off.lock();
        let Some(reason) = reason else { return drop(off.remove(&fabric)) };
        let note = Status::off_prefix(fabric.name()) + &reason;
        if off.insert(fabric, note.clone()).is_none() {
            tracing::warn!("{note}");
        }
    }

    /// Logs a warning and adds it to the status, unless it is listed already.
    pub(crate) fn note(&self, note: impl Into<String>) {
        self.notes.add(note.into());
    }

    /// Takes a snapshot for [`velo_socket::Status`].
    pub(crate) fn report(&self) -> Report {
        let mut counters = self.counters.named();
        let mut gauges = self.gauges.named();
        let workers = self.workers.read().clone();
        worker_stats::append_fabric_samples(&workers, &mut counters);
        for (position, worker) in workers.iter().enumerate() {
            worker.append_port_samples(&mut counters, &mut gauges);
            counters.push(worker.idle_sample(position));
        }
        for (event, by_fabric) in [("fallbacks", &self.fallbacks), ("paths_lost", &self.paths_lost)] {
            for (fabric, reasons) in NON_TCP_FABRICS.iter().zip(by_fabric) {
                for (reason, count) in FallbackReason::ALL.iter().zip(reasons) {
                    let labels = format!("{{fabric=\"{fabric}\",reason=\"{}\"}}", reason.name());
                    counters.push((format!("fabric_{event}_total{labels}"), count.load(Ordering::Relaxed)));
                }
            }
        }
        for (wanted, by_actual) in NON_TCP_FABRICS.iter().zip(&self.degraded) {
            for (actual, gauge) in ALL_FABRICS.iter().zip(by_actual).filter(|(actual, _)| *actual != wanted) {
                let count = gauge.load(Ordering::Relaxed);
                // Always export one sample per fabric, so that an alert can distinguish 0 from no data.
                if count > 0 || *actual == Fabric::Tcp {
                    gauges
                        .push((format!("fabric_degraded{{wanted=\"{wanted}\",actual=\"{actual}\"}}"), count));
                }
            }
        }
        let off = self.off.lock().clone();
        gauges.extend(
            NON_TCP_FABRICS
                .map(|fabric| (Status::off_gauge(fabric.name()), off.contains_key(&fabric).into())),
        );
        let verifiers = self.verifiers.read().clone();
        BusyTime::append_samples(&verifiers, &mut counters);
        gauges.push(("verifiers".into(), verifiers.len() as u64));
        self.thread_times.append_samples(&mut counters);
        self.wait_times.append_samples(&mut counters);
        self.job_durations.append_samples("job_duration", &mut counters);
        let planner = *self.planner.lock();
        counters.extend(
            [
                ("swarm_duplicates_total", planner.duplicates),
                ("swarm_duplicate_bytes_total", planner.duplicate_bytes),
                ("swarm_retries_total", planner.retries),
                ("swarm_end_game_total", planner.end_game),
                ("swarm_accusations_total", planner.accusations),
                ("swarm_stalls_total", planner.stalls),
                ("swarm_impatient_total", planner.fallback_reads),
                ("swarm_put_off_total", planner.deferred),
            ]
            .map(|(name, value)| (name.to_owned(), value)),
        );
        if let Some(pool) = &*self.pool.lock() {
            let pool = pool.counters();
            gauges.push(("pool_buffers".into(), pool.capacity));
            gauges.push(("pool_buffers_in_use".into(), pool.in_use));
            counters.push(("pool_misses_total".into(), pool.misses));
        }
        let peers = self.peers.read();
        Report {
            counters,
            gauges,
            workers: workers.iter().map(|worker| worker.status_line(&workers)).collect(),
            notes: off.into_values().chain(self.notes.all()).collect(),
            peers: peers.iter().map(|(node, peer)| (*node, peer.traffic())).collect(),
            quarantined: self.quarantined(),
        }
    }
}
