//! [`DataPlane`]: creates and connects the workers, verifiers, task pools and the engine, and divides
//! `dataplane.memory` among them.
//!
//! Each port of a fabric other than TCP has its own worker. Threads next to that worker read requested pieces
//! from the store into a separate serve pool. No path may take more than its share of that pool, so a stalled
//! reader cannot starve the others. Memory held by devices and sockets is not counted.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use velo_config::{Fabric, Pin, Poll};
use velo_fabric::packet::protocol::EndpointOptions;
use velo_fabric::pool::Pool;
use velo_fabric::rdma::RdmaOptions;
use velo_fabric::rdma::device::PortOptions;
use velo_fabric::ring::{Sleeper, ring};
use velo_fabric::source::{Sendable, ThreadedSource};
use velo_fabric::tcp::{Tcp, TcpOptions};
use velo_object::{NodeId, PIECE_BYTES};
use velo_store::Store;
use velo_swarm::{Limits, Planner, Rates};

use super::calibration::Calibrator;
use super::channel::Channel;
use super::event_loop::{Engine, Timers};
use super::handle::{EngineHandle, Shared};
use super::inbox::Input;
use super::peers::Peers;
use super::rehearsal::Rehearsal;
use super::store_tasks;
use super::swarm::Swarm;
use super::transfers::Transfers;
use super::transport::{LocalFabrics, PacketFabric, RdmaFabric, RdmaSetup, Transport, Workers};
use super::verifiers::Verifiers;
use crate::carrier::{Carrier, PortCarrier, PortInfo};
use crate::coding::{Encoder, RequestPolicy, thread_time};
use crate::devices::Devices;
use crate::fabrics::{self, FabricOptions, OpenFabrics};
use crate::fatal::{AbortOnPanic, AbortingServe};
use crate::metrics::Metrics;
use crate::piece_cache::PieceCache;
use crate::rdma_ports::RdmaPorts;
use crate::serve::{SharedSends, StoreServe};
use crate::sizing;
use crate::topology::{self, Core};
use crate::uploads::{UploadLimiter, UploadLimits};
use crate::verifier_stats::BusyTime;
use crate::verify::{Verifier, VerifierQueues, Written};
use crate::worker::Worker;
use crate::worker_stats::WorkerStats;

/// Capacity of the rings for commands, events and verdicts.
const RING_CAPACITY: usize = 4096;
/// Maximum size of the receive pool. More does not speed up a transfer.
const MAX_POOL_BYTES: u64 = 4 << 30;
/// The receive pool gets 1/n of the configured memory, less the serve pools of RDMA. The remainder is for TLS send buffers, have-maps,
/// outboards and the store's index.
const POOL_SHARE: u64 = 2;
/// All TCP workers together get 1/n for encrypted bytes that peers have not read yet.
const SEND_SHARE: u64 = 8;
/// The packet workers together get 1/n for their serve pools. The state of all paths but TCP's gets 1/n.
const SERVE_SHARE: u64 = 8;
const PATHS_SHARE: u64 = 16;
/// Several packet workers share 1/n as a reserve, so that one path can have as much as with a single worker.
const RESERVE_SHARE: u64 = 16;
/// The cache of coded pieces gets 1/n.
const CODED_SHARE: u64 = 16;
/// Memory of one packet path. It grows by less than 1 KiB for each concurrent read above 64.
const PATH_BYTES: usize = 64 << 10;
/// Minimum size of one worker's serve pool.
const MIN_SERVE_BYTES: u64 = 4 * PIECE_BYTES;
/// Threads that create and destroy queue pairs. They are separate so that a slow device does not delay the
/// store.
const DEVICE_THREADS: usize = 2;
/// Threads that fill one packet worker's serve pool, if the host has enough cores.
const SERVE_THREADS: usize = 2;

/// Configuration of a [`DataPlane`].
#[derive(Debug, Clone)]
pub struct DataPlaneOptions {
    /// This node.
    pub node: NodeId,
    /// Number of TCP worker threads. `None` chooses by the number of cores.
    pub workers: Option<usize>,
    /// Number of verifier threads. `None` chooses by the number of cores.
    pub verifiers: Option<usize>,
    /// Polling mode of idle workers.
    pub poll: Poll,
    /// Whether workers are pinned.
    pub pin: Pin,
    /// Memory limit of this process.
    pub memory_bytes: u64,
    /// Size of the cache for frequently requested pieces. 0 disables it.
    pub hot_bytes: u64,
    /// Data streams to one peer.
    pub streams_per_peer: usize,
    /// Whether a fast transfer may add streams, up to one for each worker.
    pub adds_streams: bool,
    /// A peer that sends nothing for this long with reads outstanding is dropped.
    pub stall_timeout: Duration,
    /// Enabled fabrics, best first.
    pub fabrics: FabricOptions,
    /// Whether reads within the zone start with TCP, and change to UDP if that is clearly faster.
    pub calibrate: bool,
    /// Whether content may be sent unencrypted.
    pub trusted: bool,
    /// Whether peers may code the pieces that this node requests.
    pub compress: bool,
    /// Upload limits.
    pub uploads: UploadLimits,
    /// Download rate limits.
    pub rates: Rates,
    /// Clock of the upload limits.
    pub upload_clock: fn() -> Instant,
    /// Clock by which coding is charged to a thread's budget: the processor time of the calling thread.
    pub coding_clock: fn() -> Duration,
    /// Replaces the workers, for a benchmark.
    pub rehearsal: Option<Rehearsal>,
}

impl DataPlaneOptions {
    /// Returns the default options for `node`.
    pub fn new(node: NodeId) -> Self {
        let config = velo_config::Config::default();
        Self::from_config(&config, node)
    }

    /// Returns the configured options for `node`.
    pub fn from_config(config: &velo_config::Config, node: NodeId) -> Self {
        let limits = &config.net.limits;
        Self {
            node,
            workers: config.dataplane.workers.fixed(),
            verifiers: config.dataplane.verify_threads.fixed(),
            poll: config.dataplane.poll,
            pin: config.dataplane.pin,
            memory_bytes: config.dataplane.memory.0,
            hot_bytes: config.store.hot_memory.0,
            streams_per_peer: config.net.streams_per_peer.into(),
            adds_streams: !config.explicit_keys.contains_key("net.streams_per_peer"),
            stall_timeout: Duration::from_millis(config.net.stall_timeout_ms),
            fabrics: FabricOptions::from_config(config),
            calibrate: config.net.fabrics == velo_config::Config::default().net.fabrics,
            trusted: config.net.trusted,
            compress: config.net.compress,
            uploads: UploadLimits::from_config(limits),
            rates: download_rates(limits),
            upload_clock: Instant::now,
            coding_clock: thread_time,
            rehearsal: None,
        }
    }
}

fn download_rates(limits: &velo_config::Limits) -> Rates {
    let by_priority = [limits.background, limits.normal, limits.interactive].map(|rate| rate.0 / 8);
    Rates { total: limits.download.0 / 8, by_priority }
}

/// A data plane that has not started yet. Construction has two steps because the sessions need the engine's
/// handle, and the engine needs the sessions.
pub struct DataPlane {
    options: DataPlaneOptions,
    store: Store,
    shared: Arc<Shared>,
    sleeper: Sleeper,
    threads: Vec<JoinHandle<()>>,
}

impl DataPlane {
    /// Creates the handle. Requests are queued until [`Self::start`].
    ///
    /// # Errors
    /// If the process is out of file descriptors.
    pub fn new(options: DataPlaneOptions, store: Store) -> io::Result<Self> {
        let sleeper = Sleeper::new()?;
        let shared = Arc::new(Shared::new(options.node, sleeper.waker(), Arc::new(Metrics::default())));
        Ok(Self { options, store, shared, sleeper, threads: Vec::new() })
    }

    /// Returns a handle to the engine.
    pub fn handle(&self) -> EngineHandle {
        EngineHandle::new(self.shared.clone())
    }

    /// Starts all threads.
    ///
    /// # Errors
    /// If the system is out of memory, file descriptors or threads.
    pub fn start(self, sessions: Box<dyn Peers>) -> anyhow::Result<RunningDataPlane> {
        let Self { options, store, shared, sleeper, mut threads } = self;
        let metrics = shared.metrics.clone();
        let sessions = Arc::<dyn Peers>::from(sessions);
        let cores = topology::cores();
        let usable_cores = topology::usable_core_count(&cores);
        let worker_count = options.workers.unwrap_or_else(|| sizing::workers(usable_cores)).max(1);
        let verifier_count = options.verifiers.unwrap_or(sizing::verifiers(usable_cores)).max(1);
        let opened = fabrics::open(&options.fabrics, usable_cores, &metrics);
        let rails = opened.rdma.as_ref().map_or(0, |(_, rdma)| rdma.ports.len());
        let rdma_bytes = if rails > 0 { options.memory_bytes / sizing::RDMA_SERVE_SHARE } else { 0 };
        let pool = Pool::new(
            (options.memory_bytes / POOL_SHARE - rdma_bytes).clamp(8 * PIECE_BYTES, MAX_POOL_BYTES),
        )?;
        let buffers = pool.capacity();
        *metrics.pool.lock() = Some(pool.clone());
        metrics.gauges.dataplane_cores.store(usable_cores as u64, Relaxed);
        let devices = Devices::new(usable_cores, options.verifiers);
        let written = Written::new(sleeper.waker());
        // A verifier's share of the buffers, plus a margin for workers that choose it at the same moment.
        let check_capacity = buffers / verifier_count + 64;
        let mut verifier_channels = Vec::new();
        let mut verifiers: Vec<_> = Vec::new();
        for _ in 0..verifier_count {
            let thread_sleeper = Sleeper::new()?;
            let (checks, input) = ring(check_capacity, thread_sleeper.waker());
            let (verdicts, consumer) = ring(RING_CAPACITY, sleeper.waker());
            verifier_channels.push(Channel::new(checks, consumer));
            let busy = Arc::<BusyTime>::default();
            metrics.verifiers.write().push(busy.clone());
            verifiers.push(Verifier {
                inputs: vec![input],
                verdicts,
                sleeper: thread_sleeper,
                busy,
                backlog: Arc::default(),
                devices: devices.clone(),
                written: written.clone(),
            });
        }
        let coded_bytes = options.memory_bytes / CODED_SHARE;
        let encoder = Arc::new(Encoder::new(coded_bytes, &cores, options.coding_clock, metrics.clone()));
        let peers = sessions.clone();
        let uploads = Arc::new(UploadLimiter::new(options.uploads, options.upload_clock));
        let serve = Arc::new(StoreServe {
            store: store.clone(),
            devices: devices.clone(),
            metrics: metrics.clone(),
            uploads: uploads.clone(),
            sends: SharedSends::new(move |node| peers.distance(node) > 1),
            cache: PieceCache::new(options.hot_bytes, metrics.clone()),
            encoder: encoder.clone(),
        });
        let (planned_workers, fabrics) =
            plan_workers(&options, opened, worker_count, &cores, (&serve, &pool), &metrics)?;
        let card_numa = topology::numa_node_of_cards("/sys/class/net".as_ref());
        let numa_nodes: Vec<_> = planned_workers.iter().map(|worker| worker.numa.or(card_numa)).collect();
        let pins = topology::plan_pinning(options.pin, &numa_nodes, &cores, usable_cores);
        if let Err(reason) = &pins {
            tracing::debug!("{reason}");
        }
        let spin = sizing::can_spin(usable_cores, planned_workers.len());
        let mut worker_channels = Vec::new();
        let mut imitated = Vec::new();
        for (index, PlannedWorker { fabric, description, port, .. }) in
            planned_workers.into_iter().enumerate()
        {
            let thread_sleeper = Sleeper::new()?;
            let (commands, command_consumer) = ring(RING_CAPACITY, thread_sleeper.waker());
            let (events, consumer) = ring(RING_CAPACITY, sleeper.waker());
            let mut to_verifiers = Vec::new();
            for verifier in &mut verifiers {
                let (check_producer, check_consumer) = ring(check_capacity, verifier.sleeper.waker());
                verifier.inputs.push(check_consumer);
                to_verifiers.push((check_producer, verifier.backlog.clone()));
            }
            let stats = Arc::new(WorkerStats::new(&*fabric, description, port));
            metrics.workers.write().push(stats.clone());
            let worker = Worker {
                index,
                fabric,
                commands: command_consumer,
                events,
                verifiers: VerifierQueues(to_verifiers),
                sleeper: thread_sleeper,
                poll: options.poll,
                spin,
                stats,
            };
            let core = pins.as_ref().ok().map(|pins| pins[index]);
            worker_channels.push(Channel::new(commands, consumer));
            if options.rehearsal.is_some() {
                imitated.push(worker);
                continue;
            }
            let metrics = metrics.clone();
            let poll = options.poll;
            threads.push(Builder::new().name(format!("velod-worker-{index}")).spawn(move || {
                let _guard = AbortOnPanic;
                metrics.thread_times.register_current();
                let placement = pin_and_describe(core, &metrics);
                let poll = if poll == Poll::Busy { "busy" } else { "adaptive" };
                let _ = worker.stats.placement.set(format!("{placement}, poll {poll}"));
                worker.run(|note| metrics.note(note));
            })?);
        }
        if let Some(rehearsal) = options.rehearsal.clone() {
            let verdicts = written.clone();
            threads.push(Builder::new().spawn(move || rehearsal.run(imitated, &verdicts))?);
        }
        // The first verifiers get most pieces, so they take the free cores of the card's node.
        let card_cores = cores.iter().filter(|core| pins.is_ok() && Some(core.numa) == card_numa).count();
        for (index, verifier) in verifiers.into_iter().enumerate() {
            let metrics = metrics.clone();
            let run = move || {
                let _guard = AbortOnPanic;
                metrics.thread_times.register_current();
                verifier.run(|note| metrics.note(note));
            };
            let numa = card_numa.filter(|_| index + worker_count < card_cores);
            let builder = Builder::new().name(format!("velod-verify-{index}"));
            threads.push(topology::on_numa_node(numa, &cores, || builder.spawn(run))?);
        }

        let limits = Limits {
            bytes_in_flight: buffers as u64 * PIECE_BYTES,
            rates: options.rates,
            reads_per_source: Limits::default()
                .reads_per_source
                .max((worker_count.max(rails) * sizing::READS_PER_WORKER) as u32),
            writers: verifier_count,
            reads_per_remote_source: velo_fabric::packet::limits::READS_PER_PATH as u32,
            ..Limits::default()
        };
        let mut seed = [0; 8];
        getrandom::fill(&mut seed).map_err(|error| io::Error::other(error.to_string()))?;
        let planner = Planner::new(options.node, limits, u64::from_le_bytes(seed));

        let send = {
            let shared = shared.clone();
            move |result| shared.inbox.push(Input::StoreResult(Box::new(result)))
        };
        let tasks = store_tasks::start(sizing::store_threads(usable_cores), &store, send)?;
        if let Some(rdma) = &fabrics.rdma {
            let shared = shared.clone();
            rdma.start_tasks(DEVICE_THREADS, move |result| {
                shared.inbox.push(Input::DeviceResult(Box::new(result)))
            })?;
        }

        let calibrates = options.calibrate && fabrics.has_only_udp_and_tcp();
        let calibrator =
            if calibrates { Calibrator::load(&store, options.trusted) } else { Calibrator::disabled() };
        let workers = Workers::new(worker_channels, worker_count, max_negotiated_paths(&options));
        let handle = EngineHandle::new(shared.clone());
        let engine = Engine {
            transfers: Transfers::new(store, tasks.clone(), devices.clone(), shared.clone()),
            swarm: Swarm::new(planner, sessions.clone(), tasks.clone(), shared.clone()),
            transport: Transport::new(workers, fabrics, calibrator, pool, sessions, metrics),
            verifiers: Verifiers::new(verifier_channels, written),
            tasks,
            shared,
            sleeper,
            coding: RequestPolicy::new(options.compress, &cores),
            encoder,
            timers: Timers::default(),
            max_streams_per_peer: if options.adds_streams {
                worker_count.min(sizing::MAX_WORKERS)
            } else {
                0
            },
        };
        threads.push(Builder::new().name("velod-engine".into()).spawn(move || {
            let _guard = AbortOnPanic;
            engine.shared.metrics.thread_times.register_current();
            engine.run()
        })?);
        Ok(RunningDataPlane { handle, uploads, devices, threads })
    }
}

/// A worker whose thread has not started yet.
struct PlannedWorker {
    fabric: Box<dyn Carrier>,
    /// The NUMA node of its device.
    numa: Option<usize>,
    /// Shown in the status.
    description: String,
    port: Option<PortInfo>,
}

/// Builds the carriers of all workers, TCP first.
fn plan_workers(
    options: &DataPlaneOptions,
    opened: OpenFabrics,
    tcp_workers: usize,
    cores: &[Core],
    (serve, pool): (&Arc<StoreServe>, &Pool),
    metrics: &Metrics,
) -> anyhow::Result<(Vec<PlannedWorker>, LocalFabrics)> {
    let mut planned_workers: Vec<PlannedWorker> = Vec::new();
    let mut tcp = TcpOptions { stall_timeout: options.stall_timeout, ..TcpOptions::default() };
    let send_share = options.memory_bytes / SEND_SHARE / tcp_workers as u64;
    tcp.send_memory_bytes = tcp.send_memory_bytes.min(send_share as usize);
    for index in 0..tcp_workers {
        let fabric = Box::new(Tcp::new(tcp, serve.clone())?);
        planned_workers.push(PlannedWorker {
            fabric,
            numa: None,
            description: format!("tcp {index}"),
            port: None,
        });
    }
    let config = &options.fabrics;
    let packet_workers: usize = opened.packets.iter().map(|fabric| fabric.ports.len()).sum();
    let serve_share = options.memory_bytes / SERVE_SHARE / packet_workers.max(1) as u64;
    let serve_share = serve_share.max(MIN_SERVE_BYTES);
    let serve_threads = if topology::usable_core_count(cores) < 4 { 1 } else { SERVE_THREADS };
    let reserve = (packet_workers > 1)
        .then(|| Pool::new((options.memory_bytes / RESERVE_SHARE).max(PIECE_BYTES)))
        .transpose()?;
    let mut packets = Vec::new();
    for fabric in opened.packets {
        let kind = fabric.kind;
        let count = fabric.ports.len();
        let mut endpoints = Vec::new();
        for (index, port) in fabric.ports.into_iter().enumerate() {
            let endpoint = EndpointOptions {
                stall_timeout: options.stall_timeout,
                line_rate_bytes_per_s: config.line_rate_bytes_per_s,
                line_shares: count as u32,
                ..EndpointOptions::default()
            };
            let carrier = topology::on_numa_node(port.numa, cores, || -> anyhow::Result<_> {
                let pool = Pool::new(serve_share)?;
                // Read into pool buffers, so that coded pieces stay within this worker's memory.
                let source = ThreadedSource::sending(
                    Arc::new(AbortingServe(serve.clone())),
                    pool,
                    serve_threads,
                    &Sendable::Mapped,
                )?;
                Ok((port.build_carrier)(Box::new(source.with_reserve(reserve.clone())), endpoint)?)
            })?;
            endpoints.push((planned_workers.len(), port.address));
            let description = format!("{} {index} {}", kind.fabric(), port.description);
            planned_workers.push(PlannedWorker { fabric: carrier, numa: port.numa, description, port: None });
        }
        packets.push(PacketFabric::new(kind, fabric.rank, endpoints, fabric.datagram_max_bytes));
    }
    let rdma = opened.rdma.map(|(rank, RdmaPorts { plugin, ports, .. })| {
        let settings = &config.settings.rdma;
        let setup = RdmaSetup {
            serve: serve.clone(),
            receive_pool: pool.clone(),
            plugin,
            port_options: PortOptions {
                relaxed_ordering: settings.relaxed_ordering,
                traffic_class: settings.traffic_class,
                service_level: settings.service_level,
                partition: settings.partition,
            },
            max_serve_bytes: (options.memory_bytes / sizing::RDMA_SERVE_SHARE / ports.len() as u64)
                .max(MIN_SERVE_BYTES),
            cores: cores.to_vec(),
            options: RdmaOptions {
                stall_timeout: options.stall_timeout,
                lease: Duration::from_millis(settings.lease_ms),
                max_leased_bytes: settings.lent_per_peer.0,
            },
            port_count: ports.len(),
            max_paths: max_negotiated_paths(options),
        };
        let mut rdma = RdmaFabric::new(rank, setup);
        for port in ports {
            let numa = port.numa_node();
            let PortCarrier { carrier, description, info } =
                rdma.add_port(planned_workers.len(), port, metrics);
            planned_workers.push(PlannedWorker { fabric: carrier, numa, description, port: Some(info) });
        }
        rdma.publish_state(metrics);
        rdma
    });
    let tcp_rank = config.order.iter().position(|fabric| *fabric == Fabric::Tcp);
    let fabrics = LocalFabrics {
        stall_timeout_us: options.stall_timeout.as_micros() as u64,
        packets,
        rdma,
        tcp_rank: tcp_rank.unwrap_or(config.order.len()) as u8,
        streams_per_peer: options.streams_per_peer.min(2 * tcp_workers).max(1),
    };
    Ok((planned_workers, fabrics))
}

/// Returns the limit on non-TCP paths.
fn max_negotiated_paths(options: &DataPlaneOptions) -> usize {
    (options.memory_bytes / PATHS_SHARE) as usize / PATH_BYTES
}

fn pin_and_describe(core: Option<Core>, metrics: &Metrics) -> String {
    let Some(core) = core else { return "on any core".into() };
    match topology::pin_this_thread(core) {
        Ok(()) => format!("core {}, NUMA node {}", core.cpu, core.numa),
        Err(reason) => {
            metrics.note(reason);
            "on any core".into()
        }
    }
}

/// A running data plane. Dropping it stops all threads.
#[derive(Debug)]
pub struct RunningDataPlane {
    uploads: Arc<UploadLimiter>,
    devices: Arc<Devices>,
    handle: EngineHandle,
    threads: Vec<JoinHandle<()>>,
}

impl RunningDataPlane {
    /// Returns a function that replaces the limits, also for running transfers. The sessions must get the new limits
    /// of zones first.
    pub(crate) fn limit_setter(&self) -> impl Fn(&velo_config::Limits) + Send + use<> {
        let uploads = self.uploads.clone();
        let engine = self.handle.clone();
        move |limits| {
            uploads.set_limits(UploadLimits::from_config(limits));
            engine.set_limits(download_rates(limits));
        }
    }

    /// Returns the handle to the engine.
    pub fn handle(&self) -> &EngineHandle {
        &self.handle
    }
}

impl Drop for RunningDataPlane {
    /// Stops all threads and waits for them.
    fn drop(&mut self) {
        self.handle.stop();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
        self.devices.close();
    }
}
