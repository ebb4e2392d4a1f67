//! Samples the state of the node every two seconds for the live page and `velo top`, and keeps one hour of
//! history.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior};
use velo_api::{Link, LiveSnapshot, MemberSummary, PeerState, Problem, Sample, TierStats, Transfer};
use velo_core::cluster::Cluster;
use velo_core::metrics::{Lookups, Metrics};
use velo_core::velod::{self, Velod, VelodError};
use velo_object::{NodeId, ObjectId};
use velo_peers::refs::{Refs, is_internal};
use velo_runtime::now_ms;
use velo_socket::{JobId, JobState, JobStatus, Status, TransferCounter};
use velo_upstream::imports::Urls;

use crate::observe::efficiency::Efficiency;
use crate::observe::problems::{self, ErrorCounts};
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
/// Number of finished transfers of each size class that are displayed, and their retention.
const MAX_FINISHED: usize = 50;
const FINISHED_RETENTION: Duration = Duration::from_secs(300);
/// Size from which a transfer counts as large.
pub(super) const LARGE_BYTES: u64 = 1_000_000;
/// Maximum number of sources listed for a transfer.
const MAX_LISTED: usize = 8;
/// Weight of the newest sample in a transfer's moving average, which spans about ten seconds.
const EWMA_WEIGHT: f64 = 0.25;

/// The sampler and its history.
pub(crate) struct Live {
    node: NodeId,
    velod: Velod,
    metrics: Arc<Metrics>,
    cluster: Arc<Cluster>,
    names: Arc<Mutex<Refs>>,
    urls: Arc<Urls>,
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
        names: Arc<Mutex<Refs>>,
        urls: Arc<Urls>,
        services: Vec<Arc<dyn ReportProblems>>,
    ) -> Self {
        let peers = cluster.peers();
        Self {
            node: cluster.node,
            velod: peers.velod,
            metrics: peers.metrics,
            cluster,
            names,
            urls,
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
        problems::find(&self.cluster, &self.services, &self.slow_peers(), velod, earlier_counts)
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
        let (mut slow, now) = (self.slow_peers.lock(), Instant::now());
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
            let (mut error_counts, now) = (self.error_counts.lock(), Instant::now());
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
    /// Progress, and rate in bytes per second.
    jobs: HashMap<JobId, (TransferCounter, f64)>,
    /// Cached display names of jobs.
    names: HashMap<JobId, String>,
    cache: u64,
    origin: u64,
}

impl Live {
    /// Samples for as long as the node runs.
    pub(crate) async fn live_loop(self: Arc<Self>) {
        let mut ticker = tokio::time::interval(SAMPLE_INTERVAL);
        ticker.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let (mut last_sample, mut peer_rates, mut last_tick) = (None, PeerRates::default(), Instant::now());
        loop {
            ticker.tick().await;
            let status = self.velod.status().await;
            let jobs = if status.is_ok() { self.velod.jobs().await.unwrap_or_default() } else { Vec::new() };
            let elapsed_s = last_tick.elapsed().as_secs_f64().max(0.001);
            last_tick = Instant::now();
            if let Ok(status) = &status {
                self.efficiency.lock().sample(status, &jobs);
            }
            let snapshot = self.build_snapshot(status.as_ref().ok(), jobs, &mut last_sample, elapsed_s);
            let received: Vec<_> =
                snapshot.links.iter().map(|link| (link.node.clone(), link.received)).collect();
            self.record_slow_peers(peer_rates.sample(&received));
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
        jobs: Vec<JobStatus>,
        last_sample: &mut Option<PreviousSample>,
        elapsed_s: f64,
    ) -> LiveSnapshot {
        let empty_status = Status::default();
        let status = velod.unwrap_or(&empty_status);
        let (cache, origin) = (self.metrics.cache_bytes(), self.metrics.origin_read_bytes.get());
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
        let (received_bytes, sent_bytes) =
            (total("fabric_received_bytes_total"), total("fabric_sent_bytes_total"));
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
        let transfers = self.summarize_transfers(jobs, previous.as_ref(), &mut next, elapsed_s);
        *last_sample = velod.map(|_| next);
        let measured = velod.is_some() && previous.is_some();
        let (mut members_up, mut members) = (0, 0);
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
            store_free_bytes: velod::store_free_bytes(status),
            transfers,
            links,
            problems: Vec::new(),
        }
    }

    /// Returns the active transfers, then the recently finished ones, each newest first.
    fn summarize_transfers(
        &self,
        jobs: Vec<JobStatus>,
        previous: Option<&PreviousSample>,
        next: &mut PreviousSample,
        elapsed_s: f64,
    ) -> Vec<Transfer> {
        let is_active = |job: &JobStatus| matches!(job.state, JobState::Running | JobState::Waiting);
        let (mut listed, mut finished): (Vec<_>, Vec<_>) = jobs.into_iter().partition(is_active);
        // Job ids are based on the start time.
        let cutoff_ms = now_ms().saturating_sub(FINISHED_RETENTION.as_millis() as u64);
        finished.retain(|job| job.job + job.elapsed_ms >= cutoff_ms);
        listed.extend(latest_finished(finished, |job| job.total_bytes));
        listed.reverse();
        listed.sort_by_key(|job| !is_active(job));
        let transfer = |job: JobStatus| {
            let old = previous.and_then(|previous| previous.jobs.get(&job.job).copied());
            let mut counter = old.map(|old| old.0).unwrap_or_default();
            let previous_bytes = counter.done_bytes();
            counter.update(&job);
            let new_bytes = counter.done_bytes().saturating_sub(previous_bytes) as f64;
            let average_rate = match old {
                Some((_, average_rate)) if average_rate > 0.0 => {
                    average_rate + EWMA_WEIGHT * (new_bytes / elapsed_s - average_rate)
                }
                Some(_) => new_bytes / elapsed_s,
                None => initial_rate(new_bytes, job.elapsed_ms),
            };
            next.jobs.insert(job.job, (counter, average_rate));
            let name = previous.and_then(|previous| previous.names.get(&job.job).cloned());
            let title = name.unwrap_or_else(|| self.display_name(&job.roots));
            next.names.insert(job.job, title.clone());
            let remaining_bytes = job.total_bytes.saturating_sub(job.done_bytes) as f64;
            let running = job.state == JobState::Running;
            let mut sources = job.sources.clone();
            sources.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
            let contributors = sources.iter().filter(|(_, bytes)| *bytes > 0);
            Transfer {
                job: job.job,
                what: title,
                state: (&job.state).into(),
                error: if let JobState::Failed(error) = &job.state {
                    Some(error.message.clone())
                } else {
                    None
                },
                total_bytes: job.total_bytes,
                done_bytes: job.done_bytes,
                bytes_per_s: if running { average_rate as u64 } else { 0 },
                left_s: (running && average_rate >= 1.0 && job.total_bytes > 0)
                    .then(|| (remaining_bytes / average_rate).ceil() as u64),
                elapsed_ms: job.elapsed_ms,
                sources: job.sources.len() as u64,
                received_bytes: job.received_bytes,
                from: contributors.take(MAX_LISTED).map(|(node, _)| self.cluster.name_of(node)).collect(),
            }
        };
        listed.into_iter().map(transfer).collect()
    }

    /// Returns the name or URL of one of the roots, or else the id of the first.
    fn display_name(&self, roots: &[ObjectId]) -> String {
        let names = self.names_of(&roots.iter().copied().collect());
        let name = roots.iter().filter_map(|root| names.get(root)).min_by_key(|name| is_internal(name));
        name.cloned().or_else(|| roots.first().map(ToString::to_string)).unwrap_or_default()
    }

    /// Finds a name, or else a URL, for each id. Users' names take precedence over internal ones.
    pub(super) fn names_of(&self, ids: &HashSet<ObjectId>) -> HashMap<ObjectId, String> {
        let mut names: HashMap<ObjectId, String> = HashMap::new();
        for state in self.names.lock().iter_live() {
            if let Some(id) = state.current.value().id.filter(|id| ids.contains(id))
                && names.get(&id).is_none_or(|name| is_internal(name))
            {
                names.insert(id, state.current.record.name.to_string());
            }
        }
        let urls = ids.iter().filter_map(|id| Some((*id, self.urls.get(&id.blob)?)));
        urls.chain(names).collect()
    }
}

/// Keeps the latest [`MAX_FINISHED`] small and large transfers, in order. The limits are separate, so that
/// many small transfers do not displace a large one.
fn latest_finished<T>(mut finished: Vec<T>, size_of_job: impl Fn(&T) -> u64) -> Vec<T> {
    let (mut small, mut large) = (0, 0);
    finished.reverse();
    finished.retain(|job| {
        let count = if size_of_job(job) < LARGE_BYTES { &mut small } else { &mut large };
        *count += 1;
        *count <= MAX_FINISHED
    });
    finished.reverse();
    finished
}

/// The first estimate of a transfer's bytes per second. A burst in its first milliseconds would distort the
/// average for a long time.
fn initial_rate(bytes: f64, elapsed_ms: u64) -> f64 {
    bytes / Duration::from_millis(elapsed_ms).max(SAMPLE_INTERVAL).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_transfers_do_not_displace_a_large_one() {
        let sizes: Vec<u64> = [126_000_000].into_iter().chain(1..=200).collect();
        let retained = latest_finished(sizes, |bytes| *bytes);
        assert_eq!(
            (retained.len(), retained[0], retained[MAX_FINISHED]),
            (MAX_FINISHED + 1, 126_000_000, 200)
        );
    }

    #[test]
    fn an_initial_burst_does_not_inflate_the_rate() {
        assert!(initial_rate(2e6, 10) <= 1e6);
        assert!((initial_rate(8e6, 4_000) - 2e6).abs() < 1.0);
    }
}
