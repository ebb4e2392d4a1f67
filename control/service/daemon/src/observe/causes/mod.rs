//! Finds the limit of this node's transfers, from what the kernel and the servers report.
//!
//! A receiver looks at its own host, then at its origin or its main source. Only the sender of a TCP connection knows what
//! that waits for, so the source is asked. An idle node measures nothing.

mod host;
mod sockets;
mod window;

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use velo_api::{Cause, CauseKind};
use velo_core::cluster::Cluster;
use velo_core::peers::QUERY_TIMEOUT;
use velo_object::NodeId;
use velo_origin_client::Delay;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_runtime::spawn_blocking;
use velo_runtime::task::joined;
use velo_socket::Status;

use self::host::{Host, Threads};
use self::window::{Path, Sample, Window};

/// The interval at which the states of threads are sampled.
const THREAD_INTERVAL: Duration = Duration::from_millis(430);
/// The age of a sample at which the next is taken while processors are short. Measuring would add to the shortage.
const SPARING_INTERVAL: Duration = Duration::from_secs(9);
/// The time after the last sign of a transfer for which the node keeps measuring.
const ACTIVE_TIME: Duration = Duration::from_secs(5);
/// The time for which a node tells its receivers of the limit that it has found at an origin.
const UPSTREAM_TIME: Duration = Duration::from_secs(3);
/// The time for which refusals still slow the reads from a server, through pauses and fewer connections.
const RECOVERY_TIME: Duration = Duration::from_secs(30);
/// The loss of a packet fabric that counts as its limit.
const LOSS_PPM: u64 = 30_000;

/// The configured limits of this node's downloads, in bytes per second, with their keys.
pub(crate) type DownloadLimits = Arc<Mutex<Vec<(&'static str, u64)>>>;

/// Returns the value of [`DownloadLimits`].
pub(crate) fn download_limits(limits: &velo_config::Limits) -> Vec<(&'static str, u64)> {
    let all = [
        ("download", limits.download),
        ("interactive", limits.interactive),
        ("normal", limits.normal),
        ("background", limits.background),
    ];
    all.into_iter().map(|(key, rate)| (key, rate.0 / 8)).filter(|(_, rate)| *rate > 0).collect()
}

/// Returns the first of two causes, except that busy processors give way to every other one. Other programs can keep them
/// busy, and more of them would not speed up a transfer that reaches another limit.
pub(super) fn decisive(first: Option<Cause>, second: Option<Cause>) -> Option<Cause> {
    match [&first, &second].map(|cause| cause.as_ref().map(|cause| cause.kind)) {
        [Some(CauseKind::Processor), Some(other)] if other != CauseKind::Processor => second,
        _ => first.or(second),
    }
}

/// A source's answer to one receiver.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Report {
    /// Whether it has two samples. An idle source starts at the first question.
    has_measured: bool,
    /// Its exhausted resource, or its upload limit.
    strain: Option<Cause>,
    path: Path,
    /// The limit that an origin sets for its own download.
    upstream: Option<Cause>,
}

#[derive(Default)]
struct State {
    window: Window,
    threads: Vec<Threads>,
    /// The directories in /proc of velod, if it is visible, and of this process.
    processes: Vec<PathBuf>,
    active_at: Option<Instant>,
    throttled_at: Option<Instant>,
    /// The limit that an origin sets for this node or for its source, and the time at which it was found.
    upstream: Option<(Instant, Cause)>,
}

/// The measurements of this node.
pub(crate) struct Causes {
    cluster: Arc<Cluster>,
    /// The daemon sets this. A control service in a simulation has no host of its own, and measures nothing.
    limits: std::sync::OnceLock<DownloadLimits>,
    state: Mutex<State>,
}

impl Causes {
    pub(super) fn new(cluster: Arc<Cluster>) -> Self {
        Self { cluster, limits: Default::default(), state: Mutex::default() }
    }

    /// Starts to measure whenever the node has a transfer.
    pub(crate) fn enable(&self, limits: DownloadLimits) {
        self.limits.get_or_init(|| limits);
    }

    fn name(&self) -> &str {
        &self.cluster.profile.name
    }

    /// Returns whether the next sample can wait. A thread that blocks shows that the limit may have changed.
    fn is_sparing(&self) -> bool {
        let State { window, threads, .. } = &*self.state.lock();
        window.0.back().is_some_and(|sample| sample.at.elapsed() < SPARING_INTERVAL)
            && window.lacks_processors()
            && !threads.iter().any(|threads| threads.is_blocked)
    }

    /// Samples the threads until it is dropped.
    pub(super) async fn watch_threads(&self) {
        let processes = Arc::new(self.state.lock().processes.clone());
        if processes.is_empty() {
            return std::future::pending().await;
        }
        loop {
            tokio::time::sleep(THREAD_INTERVAL).await;
            let processes = Arc::clone(&processes);
            let threads = joined(spawn_blocking(move || Threads::of(&processes))).await;
            self.state.lock().threads.push(threads);
        }
    }

    /// Takes the next sample.
    pub(super) async fn measure(&self, status: &Status, is_active: bool) {
        let mut processes = {
            let mut state = self.state.lock();
            state.active_at = is_active.then(Instant::now).or(state.active_at);
            if self.limits.get().is_none() || state.active_at.is_none_or(|at| at.elapsed() > ACTIVE_TIME) {
                *state = State::default();
                return;
            }
            state.processes.clone()
        };
        if self.is_sparing() {
            return;
        }
        let socket = self.cluster.paths.socket();
        let (processes, host, sockets, at) = joined(spawn_blocking(move || {
            if processes.first().is_none_or(|process| !process.exists()) {
                processes = host::velod_process(&socket).into_iter().chain(["/proc/self".into()]).collect();
            }
            let host = Host::read(&processes[0]);
            (processes, host, sockets::established(), Instant::now())
        }))
        .await;
        let State { window, threads, processes: known, .. } = &mut *self.state.lock();
        *known = processes;
        window.push(Sample {
            at,
            host,
            sockets: sockets.into_iter().map(|socket| (socket.cookie, socket)).collect(),
            threads: std::mem::take(threads),
            received_bytes: status
                .sessions
                .iter()
                .map(|session| (session.node, session.received_bytes))
                .collect(),
            origin_bytes: self.cluster.peers().metrics.origin_read_bytes.get(),
            origin_retries: Delay::Retry.count(),
            origin_limit_waits: Delay::OwnLimit.count(),
            upload_limit_waits: status
                .counters
                .iter()
                .find(|(name, _)| name == "serve_rate_limited_total")
                .map_or(0, |(_, count)| *count),
        });
    }

    /// Returns the resource of this host that is exhausted.
    pub(super) fn strain(&self) -> Option<Cause> {
        self.state.lock().window.strain(self.name())
    }

    /// Describes what slows the sending to a member.
    pub(crate) fn report_to(&self, node: NodeId) -> Report {
        let addresses = |node| {
            self.cluster
                .roster()
                .get(node)
                .map(|entry| entry.member.record.addresses.clone())
                .unwrap_or_default()
        };
        let [own, other] = [&self.cluster.node, &node].map(addresses);
        let ips: HashSet<IpAddr> = other.iter().map(SocketAddr::ip).collect();
        let mut state = self.state.lock();
        state.active_at = Some(Instant::now());
        let deferred = state.window.increase(|sample| sample.upload_limit_waits);
        let limit = || {
            Cause::new(
                CauseKind::RateLimit,
                self.name(),
                "`net.limits.upload` or `upload_per_peer` defers reads",
            )
        };
        Report {
            has_measured: !state.window.duration().is_zero(),
            strain: decisive(state.window.strain(self.name()), (deferred > 0).then(limit)),
            path: state.window.path(|socket| {
                other.contains(&socket.peer)
                    || ips.contains(&socket.peer.ip())
                        && own.iter().any(|address| address.port() == socket.local_port)
            }),
            upstream: state
                .upstream
                .clone()
                .filter(|(at, _)| at.elapsed() < UPSTREAM_TIME)
                .map(|(_, cause)| cause),
        }
    }

    /// Returns the limit of the responses on some connections, unless they wait for their content.
    pub(super) fn of_client(&self, peers: &HashSet<SocketAddr>) -> Option<Cause> {
        let peers: HashSet<SocketAddr> =
            peers.iter().map(|peer| (peer.ip().to_canonical(), peer.port()).into()).collect();
        let path = self.state.lock().window.path(|socket| peers.contains(&socket.peer));
        if path.waits_for_receiver() {
            return Some(Cause::new(
                CauseKind::Reader,
                self.name(),
                format!("its window is full {} % of the time", path.receiver_percent),
            ));
        }
        decisive(self.strain(), path.cause(self.name(), "the client"))
    }

    /// Returns the limit of the reads from a server, if those bring most of the bytes. `is_waiting` tells of a pause that
    /// a server has caused.
    fn of_origin(&self, window: &Window, is_waiting: bool) -> Option<Cause> {
        let bytes = window.increase(|sample| sample.origin_bytes);
        let retries = window.increase(|sample| sample.origin_retries);
        let (kind, evidence) = if window.increase(|sample| sample.origin_limit_waits) > 0 {
            (CauseKind::RateLimit, "`origin.limit` or `origin.requests_per_s` delays requests".to_owned())
        // Large services fail a few requests at any time.
        } else if retries + u64::from(is_waiting) > bytes >> 26 {
            (CauseKind::OriginThrottling, format!("{retries} repeated in {} s", window.duration().as_secs()))
        // A host that cannot keep up says nothing about the speed of the server.
        } else if bytes > 0 && !(window.lacks_processors() && window.has_backlog()) {
            (
                CauseKind::SlowOrigin,
                format!("it delivers {:.1} MB/s", bytes as f64 / 1e6 / window.duration().as_secs_f64()),
            )
        } else {
            return None;
        };
        Some(Cause::new(kind, self.name(), evidence))
    }

    /// Returns the limit of this node's downloads. `candidate` is asked if no member has sent anything lately.
    pub(super) async fn of_downloads(
        &self,
        status: &Status,
        candidate: Option<NodeId>,
        is_waiting: bool,
    ) -> Option<Cause> {
        match self.strain() {
            Some(strain) if strain.kind != CauseKind::Processor => Some(strain),
            // Busy processors are the limit only if the supply is known not to be.
            strain => decisive(strain, self.of_supply(status, candidate, is_waiting).await)
                .filter(|cause| cause.kind != CauseKind::Unknown),
        }
    }

    /// Returns the limit of this node's downloads, apart from the resources of its host. It is [`Cause::unknown`] if the
    /// supply cannot be judged yet.
    async fn of_supply(&self, status: &Status, candidate: Option<NodeId>, is_waiting: bool) -> Option<Cause> {
        let source = {
            let mut state = self.state.lock();
            let State { window, upstream: known, throttled_at, .. } = &mut *state;
            let received = |node: &NodeId| {
                window.increase(|sample| sample.received_bytes.get(node).copied().unwrap_or(0))
            };
            let peer_bytes: u64 = status.sessions.iter().map(|session| received(&session.node)).sum();
            let mut upstream = self.of_origin(window, is_waiting);
            match upstream.as_ref().map(|cause| cause.kind) {
                Some(CauseKind::OriginThrottling) => *throttled_at = Some(Instant::now()),
                Some(CauseKind::SlowOrigin)
                    if throttled_at.is_some_and(|at| at.elapsed() < RECOVERY_TIME) =>
                {
                    upstream = Some(Cause::unknown())
                }
                _ => {}
            }
            if let Some(cause) = &upstream {
                *known = Some((Instant::now(), cause.clone()));
            }
            let origin_bytes = window.increase(|sample| sample.origin_bytes);
            if upstream.is_some() && origin_bytes >= peer_bytes {
                return upstream;
            }
            let rate = peer_bytes as f64 / window.duration().as_secs_f64();
            if let Some((key, _)) = self
                .limits
                .get()?
                .lock()
                .iter()
                .find(|(_, limit)| (0.75..1.25).contains(&(rate / *limit as f64)))
            {
                return Some(Cause::new(
                    CauseKind::RateLimit,
                    self.name(),
                    format!("`net.limits.{key}` is reached"),
                ));
            }
            let sources =
                status.sessions.iter().filter(|session| peer_bytes > 0 || Some(session.node) == candidate);
            match sources.max_by_key(|session| received(&session.node)) {
                Some(source) => source,
                // A node that receives nothing waits for others.
                None => return (origin_bytes == 0).then(Cause::unknown),
            }
        };
        let name = self.cluster.name_of(&source.node);
        let Some(Report { strain, path, upstream, .. }) =
            self.ask(source.node).await.filter(|report| report.has_measured)
        else {
            return Some(Cause::unknown());
        };
        // The receivers of this node wait for the same origin.
        if let Some(cause) = upstream.clone().filter(|_| !path.waits_for_receiver()) {
            self.state.lock().upstream = Some((Instant::now(), cause));
        }
        // A node that lacks processors drops packets itself.
        let is_late = self.state.lock().window.lacks_processors();
        let loss = source
            .loss_ppm
            .filter(|ppm| !is_late && *ppm >= LOSS_PPM && source.rtt_us < Some(window::QUEUE_US));
        let loss = loss.map(|ppm| {
            Cause::new(CauseKind::Loss, self.name(), format!("{} % of the packets of {name}", ppm / 10_000))
        });
        // A source that keeps the network busy is fast enough, whatever else it does.
        let network = path.cause(&name, self.name());
        // A packet fabric also counts the reads that a source has deferred as lost.
        network.or(decisive(strain, upstream).filter(|_| !path.waits_for_receiver())).or(loss)
    }

    async fn ask(&self, node: NodeId) -> Option<Report> {
        match self.cluster.peers().request(node, &PeerRequest::Strain, QUERY_TIMEOUT).await.ok()? {
            PeerResponse::Overview(json) => serde_json::from_str(&json).ok(),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_processors_hide_no_other_cause() {
        let [busy, limit, disk, link] =
            [CauseKind::Processor, CauseKind::RateLimit, CauseKind::Disk, CauseKind::Link]
                .map(|kind| Some(Cause::new(kind, "a", "measured")));
        for (first, second, expected) in [
            (&busy, &limit, &limit),
            (&busy, &link, &link),
            (&busy, &disk, &disk),
            (&busy, &None, &busy),
            (&disk, &limit, &disk),
            (&None, &link, &link),
        ] {
            assert_eq!(&decisive(first.clone(), second.clone()), expected);
        }
    }
}
