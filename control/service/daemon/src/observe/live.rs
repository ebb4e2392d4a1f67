//! Samples the state of the node every two seconds for the live page and `velo top`, and keeps one hour of
//! history.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;
use velo_api::{
    Cause, CauseKind, Link, LiveSnapshot, MemberSummary, PeerState, Problem, Sample, Severity, TierStats,
    Transfer, TransferKind,
};
use velo_core::cluster::Cluster;
use velo_core::metrics::{Lookups, Metrics};
use velo_core::velod::{self, Velod, VelodError};
use velo_object::NodeId;
use velo_order::Order as _;
use velo_runtime::now_ms;
use velo_socket::Status;

use crate::observe::causes::{Causes, decisive};
use crate::observe::efficiency::Efficiency;
use crate::observe::problems::{self, ErrorCounts};
use crate::observe::records::Records;
use crate::observe::reports::ReportProblems;
use crate::observe::slow_peers::PeerRates;

const SAMPLE_INTERVAL: Duration = Duration::from_secs(2);
/// Number of samples in the history (one hour).
const HISTORY_SAMPLES: usize = 60 * 60 / SAMPLE_INTERVAL.as_secs() as usize;
/// Number of samples over which lookups are counted (15 minutes).
const LOOKUP_WINDOW_SAMPLES: usize = HISTORY_SAMPLES / 4;
/// Number of samples over which the traffic between zones is averaged. Slow links deliver in bursts.
const LINK_WINDOW_SAMPLES: usize = 5;
/// Time for which a problem is reported after it was last seen.
const PROBLEM_WINDOW: Duration = Duration::from_secs(120);
/// Time for which a node must be cut off before that is a problem.
const ISOLATION_GRACE: Duration = Duration::from_secs(6);
/// Time for which the stream shows a finished transfer.
const FINISHED_VISIBLE: Duration = Duration::from_mins(5);

/// The sampler and its history.
pub(crate) struct Live {
    node: NodeId,
    velod: Velod,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    pub(crate) records: Records,
    pub(crate) causes: Causes,
    /// The last CPU quota that has limited a transfer, with its time.
    quota: Mutex<Option<(Instant, Cause)>>,
    /// The time of the last check without a sign of isolation, or of the start.
    connected_at: Mutex<Instant>,
    services: Vec<Arc<dyn ReportProblems>>,
    history: Mutex<VecDeque<Sample>>,
    /// The tier counters at each recent sample.
    lookups: Mutex<VecDeque<Lookups>>,
    error_counts: Mutex<VecDeque<(Instant, ErrorCounts)>>,
    /// Slow peers, with the time of the last detection. They can be detected only under load.
    slow_peers: Mutex<BTreeMap<String, Instant>>,
    /// The receive rates of the busy links at each recent sample, newest first.
    link_rates: Mutex<VecDeque<HashMap<String, u64>>>,
    pub(super) efficiency: Mutex<Efficiency>,
    latest: watch::Sender<Arc<LiveSnapshot>>,
}

impl Live {
    /// Creates a sampler that also collects the problems of `services`.
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        records: Records,
        services: Vec<Arc<dyn ReportProblems>>,
    ) -> Self {
        let peers = cluster.peers();
        Self {
            node: cluster.node,
            velod: peers.velod,
            metrics: peers.metrics,
            causes: Causes::new(Arc::clone(&cluster)),
            quota: Mutex::default(),
            connected_at: Mutex::new(Instant::now()),
            cluster,
            records,
            services,
            history: Mutex::default(),
            lookups: Mutex::default(),
            error_counts: Mutex::default(),
            slow_peers: Mutex::default(),
            link_rates: Mutex::default(),
            efficiency: Mutex::default(),
            latest: watch::channel(Arc::default()).0,
        }
    }

    /// Returns the samples of the last hour, oldest first.
    pub(crate) fn history(&self) -> Vec<Sample> {
        self.history.lock().iter().cloned().collect()
    }

    /// Returns the receive rates from peers, the cache and the origin, newest first.
    pub(super) fn throughput(&self, samples: usize) -> Vec<[u64; 3]> {
        let rates = |sample: &Sample| [sample.received.values().sum(), sample.cache, sample.origin];
        self.history.lock().iter().rev().take(samples).map(rates).collect()
    }

    /// Subscribes to the current and future samples.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Arc<LiveSnapshot>> {
        self.latest.subscribe()
    }

    /// Returns all current problems, most severe first.
    pub(crate) fn problems(&self, velod: &Result<Status, VelodError>) -> Vec<Problem> {
        let earlier_counts = self.error_counts.lock().front().map(|(_, counts)| *counts);
        let mut problems =
            problems::find(&self.cluster, &self.services, &self.slow_peers(), velod, earlier_counts);
        if let Some((_, cause)) = self.quota.lock().as_ref().filter(|(at, _)| at.elapsed() < PROBLEM_WINDOW) {
            let text = format!("transfers are limited by {}: {}", cause.text, cause.kind.remedy());
            problems.push(Problem { severity: Severity::Warning, text });
        }
        let isolation = problems::signs_of_isolation(&self.cluster, velod.as_ref().ok());
        let mut connected_at = self.connected_at.lock();
        if isolation.is_empty() {
            *connected_at = Instant::now();
        } else if connected_at.elapsed() >= ISOLATION_GRACE {
            problems.splice(..0, isolation);
        }
        problems.order_by_key(|problem| problem.severity);
        problems
    }

    /// Brings the records up to date, and returns all of them.
    pub(crate) async fn current_transfers(&self) -> Vec<Transfer> {
        self.records.refresh().await;
        self.records.list(Duration::MAX)
    }

    /// Measures the host, and gives each running transfer its cause.
    async fn diagnose(&self, status: &Status, is_sending: bool) {
        let demand = self.records.demand();
        self.causes.measure(status, is_sending || demand.is_some()).await;
        let strain = self.causes.strain();
        if let Some(cause) = strain.clone().filter(|cause| cause.kind == CauseKind::CpuQuota) {
            *self.quota.lock() = Some((Instant::now(), cause));
        }
        let Some(demand) = demand else { return };
        let download = self.causes.of_downloads(status, demand.source, demand.waits_for_origin).await;
        self.records.charge(|kind, peers| match kind {
            TransferKind::Job | TransferKind::Import => download.clone(),
            TransferKind::Download => decisive(self.causes.of_client(peers), download.clone()),
            TransferKind::Upload => strain.clone(),
        });
    }

    /// Returns the ids of the slow peers.
    pub(crate) fn slow_peers(&self) -> Vec<String> {
        self.slow_peers.lock().keys().cloned().collect()
    }

    fn record_link_rates(&self, received: Vec<(String, u64)>) {
        let mut rates = self.link_rates.lock();
        rates.push_front(received.into_iter().filter(|(_, rate)| *rate > 0).collect());
        rates.truncate(LINK_WINDOW_SAMPLES);
    }

    /// Returns the receive rate from a peer over the last ten seconds.
    pub(super) fn average_rate_from(&self, node: &str) -> u64 {
        let total: u64 = self.link_rates.lock().iter().filter_map(|rates| rates.get(node)).sum();
        total / LINK_WINDOW_SAMPLES as u64
    }

    fn record_slow_peers(&self, detected: Vec<String>) {
        let mut slow = self.slow_peers.lock();
        let now = Instant::now();
        slow.extend(detected.into_iter().map(|node| (node, now)));
        slow.retain(|_, detected| now.duration_since(*detected) < PROBLEM_WINDOW);
    }

    /// Returns the hits and misses of the last 15 minutes.
    fn update_tier_stats(&self, current: Lookups) -> Vec<TierStats> {
        let mut lookups = self.lookups.lock();
        if lookups.len() >= LOOKUP_WINDOW_SAMPLES {
            lookups.pop_front();
        }
        lookups.push_back(current);
        let oldest = lookups.front().copied().unwrap_or(current);
        let tiers = current.iter().zip(oldest).map(|(&(tier, hits, misses), (_, old_hits, old_misses))| {
            TierStats { tier: tier.to_owned(), hits: hits - old_hits, misses: misses - old_misses }
        });
        tiers.collect()
    }

    fn record(&self, sample: Sample, status: Option<&Status>) {
        let mut history = self.history.lock();
        if history.len() >= HISTORY_SAMPLES {
            history.pop_front();
        }
        history.push_back(sample);
        if let Some(status) = status {
            let mut error_counts = self.error_counts.lock();
            let now = Instant::now();
            let counts = problems::error_counts_of(status);
            // A restart of velod resets its counters.
            if error_counts
                .back()
                .is_some_and(|(_, last)| last.iter().zip(&counts).any(|(last, new)| new < last))
            {
                error_counts.clear();
            }
            while error_counts
                .front()
                .is_some_and(|(sampled_at, _)| now.duration_since(*sampled_at) > PROBLEM_WINDOW)
            {
                error_counts.pop_front();
            }
            error_counts.push_back((now, counts));
        }
    }
}

/// The previous sample, from which rates are computed.
#[derive(Default)]
struct PreviousSample {
    counters: HashMap<String, u64>,
    peers: HashMap<NodeId, (u64, u64)>,
    cache: u64,
    origin: u64,
}

impl Live {
    /// Samples for as long as the node runs.
    pub(crate) async fn live_loop(self: Arc<Self>) {
        let mut ticker = velo_runtime::ticker(SAMPLE_INTERVAL);
        let mut last_sample = None;
        let mut peer_rates = PeerRates::default();
        let mut last_tick = Instant::now();
        loop {
            tokio::select! {
                _ = ticker.tick() => {}
                () = self.causes.watch_threads() => {}
            }
            let status = self.velod.status().await;
            let jobs = self.records.refresh().await;
            let elapsed_s = last_tick.elapsed().as_secs_f64().max(0.001);
            last_tick = Instant::now();
            if let Ok(status) = &status {
                self.efficiency.lock().sample(status, &jobs);
            }
            let mut snapshot = self.build_snapshot(status.as_ref().ok(), &mut last_sample, elapsed_s);
            if let Ok(status) = &status {
                self.diagnose(status, !snapshot.rates.sent.is_empty()).await;
            }
            self.metrics.diagnosis.transfers_running.set(self.records.count_working() as i64);
            snapshot.transfers = self.records.list(FINISHED_VISIBLE);
            let received: Vec<_> =
                snapshot.links.iter().map(|link| (link.node.clone(), link.received)).collect();
            // A node that is slow itself cannot judge its peers. In an import, each sends only what it has got so far.
            let is_importing = snapshot
                .transfers
                .iter()
                .any(|transfer| transfer.kind == TransferKind::Import && transfer.bytes_per_s > 0);
            self.record_slow_peers(if self.causes.strain().is_none() && !is_importing {
                peer_rates.sample(&received)
            } else {
                Vec::new()
            });
            self.record_link_rates(received);
            self.metrics.slow_sources.set(self.slow_peers().len() as i64);
            let problems = self.problems(&status);
            let status = status.ok();
            self.record(snapshot.rates.clone(), status.as_ref());
            self.latest.send_replace(Arc::new(LiveSnapshot { problems, ..snapshot }));
        }
    }

    /// Returns a summary of each member.
    pub(crate) fn member_summaries(&self) -> Vec<MemberSummary> {
        let roster = self.cluster.roster();
        let members = roster.iter().map(|entry| MemberSummary {
            node: entry.member.node().to_hex(),
            name: entry.member.record.name.clone(),
            zone: entry.member.record.zone.clone(),
            state: entry.state(),
            this: entry.member.node() == self.node,
        });
        members.collect()
    }

    fn build_snapshot(
        &self,
        velod: Option<&Status>,
        last_sample: &mut Option<PreviousSample>,
        elapsed_s: f64,
    ) -> LiveSnapshot {
        let empty_status = Status::default();
        let status = velod.unwrap_or(&empty_status);
        let cache = self.metrics.cache_bytes();
        let origin = self.metrics.origin_read_bytes.get();
        let mut next = PreviousSample { cache, origin, ..PreviousSample::default() };
        let previous = last_sample.take();
        // A rate needs a previous value.
        let rate = |new: u64, old: Option<u64>| {
            old.filter(|old| *old <= new).map_or(0, |old| ((new - old) as f64 / elapsed_s) as u64)
        };
        let by_fabric = |name: &str, next: &mut PreviousSample| {
            let mut rates = BTreeMap::new();
            for (key, value) in &status.counters {
                let Some(fabric) = key.strip_prefix(name).and_then(|rest| rest.strip_prefix("{fabric=\""))
                else {
                    continue;
                };
                let old = previous.as_ref().and_then(|previous| previous.counters.get(key).copied());
                let bytes_per_s = rate(*value, old);
                if bytes_per_s > 0 {
                    rates.insert(fabric.trim_end_matches("\"}").to_owned(), bytes_per_s);
                }
                next.counters.insert(key.clone(), *value);
            }
            rates
        };
        let received = by_fabric("fabric_received_bytes_total", &mut next);
        let sent = by_fabric("fabric_sent_bytes_total", &mut next);
        let total = |name: &str| {
            next.counters.iter().filter(|(key, _)| key.starts_with(name)).map(|(_, value)| value).sum()
        };
        let peer_bytes: u64 = total("fabric_received_bytes_total");
        let received_bytes = peer_bytes + next.cache + next.origin;
        let sent_bytes = total("fabric_sent_bytes_total");
        let cache = rate(next.cache, previous.as_ref().map(|previous| previous.cache));
        let origin = rate(next.origin, previous.as_ref().map(|previous| previous.origin));
        let links = status.sessions.iter().map(|session| {
            let old = previous.as_ref().and_then(|previous| previous.peers.get(&session.node).copied());
            next.peers.insert(session.node, (session.received_bytes, session.sent_bytes));
            Link {
                node: session.node.to_hex(),
                fabric: session.fabric.clone(),
                received: rate(session.received_bytes, old.map(|old| old.0)),
                sent: rate(session.sent_bytes, old.map(|old| old.1)),
                rtt_us: session.rtt_us,
                loss_ppm: session.loss_ppm,
            }
        });
        let links = links.collect();

        *last_sample = velod.map(|_| next);
        let measured = velod.is_some() && previous.is_some();
        let mut members_up = 0;
        let mut members = 0;
        for entry in self.cluster.roster().iter().filter(|entry| entry.state() != PeerState::Left) {
            members += 1;
            members_up += u64::from(entry.state() == PeerState::Alive);
        }
        LiveSnapshot {
            measured,
            rates: Sample { at_ms: now_ms(), received, sent, cache, origin },
            received_bytes,
            sent_bytes,
            node: self.node.to_hex(),
            name: self.cluster.profile.name.clone(),
            zone: self.cluster.profile.zone.clone(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            tiers: self.update_tier_stats(self.metrics.lookups()),
            members_up,
            members,
            store_used_bytes: status.gauge("store_used_bytes"),
            store_reserved_bytes: status.gauge("store_staged_bytes"),
            store_free_bytes: velod::store_free_bytes(status),
            transfers: Vec::new(),
            links,
            problems: Vec::new(),
        }
    }
}
