//! The metrics of velo-control, together with those of velod under the prefix `velo_`.

mod dataplane;
mod diagnosis;
mod help;
mod loops;

use std::sync::Arc;
use std::time::Duration;

use prometheus::{
    Counter, Encoder as _, Gauge, GaugeVec, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, TextEncoder,
};
use velo_peers::membership::PeerState;
use velo_runtime::health::Health;
use velo_socket::Status;

pub use self::diagnosis::Diagnosis;

/// A storage tier.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tier {
    /// This host.
    L1,
    /// The datacentre's cache.
    L2,
    /// The members.
    L3,
    /// The origin.
    L4,
}

impl Tier {
    const ALL: [Self; 4] = [Self::L1, Self::L2, Self::L3, Self::L4];

    fn name(self) -> &'static str {
        match self {
            Self::L1 => "l1",
            Self::L2 => "l2",
            Self::L3 => "l3",
            Self::L4 => "l4",
        }
    }
}

/// Name, hits and misses of each tier.
pub type Lookups = [(&'static str, u64, u64); Tier::ALL.len()];

/// The states of members (see [`velo_peers::membership::RosterEntry::state`]).
const STATES: [PeerState; 4] = [PeerState::Alive, PeerState::Left, PeerState::Down, PeerState::Unknown];

/// Histogram buckets for lookup latency: from 0.1 ms on this host to hundreds of milliseconds at an origin.
const LOOKUP_SECONDS: [f64; 10] = [0.0001, 0.0005, 0.002, 0.01, 0.05, 0.1, 0.25, 0.5, 1.0, 5.0];

/// The audience of a scrape.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Audience {
    /// A client with the API token, which sees all labels.
    Trusted,
    /// An unauthenticated client, which sees no repository names.
    Anonymous,
}

/// The description of a metric family.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Family {
    /// Its full name.
    pub name: String,
    /// `counter`, `gauge` or `histogram`.
    pub kind: String,
    /// Its meaning.
    pub help: String,
}

/// The counters and gauges of a control plane.
#[derive(Debug)]
pub struct Metrics {
    registry: Registry,
    /// Metric families with labels that only [`Audience::Trusted`] may see. Other clients get `unlabelled`.
    labelled: Registry,
    unlabelled: Registry,
    /// Requests to other nodes.
    pub calls_sent: IntCounter,
    /// Sent requests without a response.
    pub calls_failed: IntCounter,
    /// Gossip datagrams that took a session.
    pub gossip_tunnelled: IntCounter,
    /// Requests of other nodes that were served.
    pub calls_answered: IntCounter,
    /// Requests refused as unauthorised, invalid or over a limit.
    pub calls_refused: IntCounter,
    /// Rounds of anti-entropy.
    pub syncs: IntCounter,
    /// Started pulls.
    pub pulls: IntCounter,
    /// Pack bytes of the pushes that this node has logged as primary.
    pub pushed_pack_bytes: IntCounter,
    /// Fetches of changed refs from a forge.
    pub git_forge_fetches: IntCounter,
    /// Failed attempts to update a mirror from its forge.
    pub git_forge_errors: IntCounter,
    /// Git requests that were served while the forge was unreachable.
    pub git_stale_responses: IntCounter,
    /// Git requests that were passed on to a forge.
    pub git_passed_requests: IntCounter,
    /// Git fetch requests for which Git ran.
    pub git_packs_built: IntCounter,
    /// Git fetch requests that got the response of an equal request.
    pub git_packs_shared: IntCounter,
    /// Bytes read from the origin.
    pub origin_read_bytes: IntCounter,
    /// Bytes of content imported from the origin.
    pub origin_needed_bytes: IntCounter,
    /// The time in which a write of a download has excluded the others to its file.
    pub origin_write_lock: Counter,
    /// The ratio of `origin_read_bytes` to `origin_needed_bytes`.
    pub origin_amplification: Gauge,
    /// Manifests, indexes and access checks that the mirrors have used.
    pub mirror_documents: IntCounter,
    /// Documents that the mirrors have used while upstream was down.
    pub mirror_stale_documents: IntCounter,
    /// Requests for documents that this node has sent upstream.
    pub mirror_upstream_requests: IntCounter,
    /// Bytes of layers and packages that the mirrors have sent.
    pub mirror_served_bytes: IntCounter,
    /// Requests that the mirrors for images and packages passed on to upstream.
    pub mirror_passed_requests: IntCounter,
    /// Reads of the build cache that found an entry.
    pub build_cache_hits: IntCounter,
    /// Reads of the build cache that found none.
    pub build_cache_misses: IntCounter,
    /// Entries that clients have written to the build cache.
    pub build_cache_writes: IntCounter,
    /// Bytes written to the origin.
    pub origin_written_bytes: IntCounter,
    /// Cache entries with a hash mismatch.
    pub cache_poisoned: IntCounter,
    /// Hits, misses and bytes, by tier.
    pub tiers: [IntCounterVec; 3],
    /// Duration of lookups, by tier.
    pub tier_seconds: HistogramVec,
    /// Whether the configured cache is unreachable.
    pub cache_down: IntGauge,
    /// Bytes of the deltas that were added on this node.
    pub delta_bytes: IntCounter,
    /// Bytes of the content that these deltas produce.
    pub delta_target_bytes: IntCounter,
    /// Changes of a name that lost against a concurrent one.
    pub ref_conflicts: IntCounter,
    /// Changes of names that this node made without a majority of the voters.
    pub ref_writes_without_quorum: IntCounter,
    /// HTTP requests.
    pub http_requests: IntCounter,
    /// HTTP requests refused for their token, Host or Origin.
    pub http_refused: IntCounter,
    /// Admitted nodes.
    pub joins: IntCounter,
    members: IntGaugeVec,
    /// Repositories with a problem, by its kind.
    pub repository_problems: IntGaugeVec,
    /// Replica lag in updates and in seconds, each by repository and as the maximum.
    repositories: [(GaugeVec, Gauge); 2],
    /// Number of names.
    pub refs: IntGauge,
    /// Objects that S3 clients have written below names.
    pub upload_objects: IntGauge,
    /// Size of their journals.
    pub upload_journal_bytes: IntGauge,
    /// Names whose version lacks some uploads.
    pub upload_unpublished_names: IntGauge,
    /// Versions that this node has built from uploads.
    pub upload_publications: IntCounter,
    /// Policies that this node reconciles and that lack copies.
    pub replication_deficit: IntGauge,
    /// Names whose current content no reachable node can supply, according to the last census.
    pub names_without_copy: IntGauge,
    /// Names of this node whose backup is behind or damaged.
    pub backup_names_behind: IntGauge,
    /// The longest time for which one of them has been so.
    pub backup_lag_seconds: IntGauge,
    /// Names whose current content has fewer copies than a policy requires, according to the last census.
    pub names_under_replicated: IntGauge,
    /// Followed names whose current version this node lacks.
    pub rollouts_behind: IntGauge,
    /// Access tokens that are due for rotation.
    pub tokens_expiring: IntGauge,
    /// The causes of slow transfers, and the problems that only the sampler finds.
    pub diagnosis: Diagnosis,
    /// Requests that got the status 429 because the node was overloaded.
    pub http_throttled: IntCounter,
    /// Peers that are much slower than others under load.
    pub slow_sources: IntGauge,
    /// Whether velod is reachable.
    pub velod_up: IntGauge,
    /// Live members that hold the cluster's authority.
    pub authority_holders: IntGauge,
    /// Expiry of this node's certificate, in Unix seconds.
    pub certificate_expiry: IntGauge,
}

impl Default for Metrics {
    fn default() -> Self {
        Self::new()
    }
}

impl Metrics {
    /// Registers all metrics.
    pub fn new() -> Self {
        let [registry, labelled, unlabelled] = std::array::from_fn(|_| Registry::new());
        let counter = |name: &str, help: &str| {
            let counter = IntCounter::with_opts(Opts::new(format!("velo_control_{name}"), help));
            let counter = counter.expect("a valid name");
            registry.register(Box::new(counter.clone())).expect("registered once");
            counter
        };
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::with_opts(Opts::new(format!("velo_control_{name}"), help));
            let gauge = gauge.expect("a valid name");
            registry.register(Box::new(gauge.clone())).expect("registered once");
            gauge
        };
        let origin_write_lock = Counter::new(
            "velo_control_origin_write_lock_seconds_total",
            "Time in which one write of a download excluded all others to its file",
        )
        .expect("a valid name");
        registry.register(Box::new(origin_write_lock.clone())).expect("registered once");
        let tiers = [
            ("hits", "Lookups that found something, by tier"),
            ("misses", "Lookups that found nothing, by tier"),
            ("bytes", "Bytes that came from each tier"),
        ];
        let tiers = tiers.map(|(name, help)| {
            let counters = Opts::new(format!("velo_tier_{name}_total"), help);
            let counters = IntCounterVec::new(counters, &["tier"]).expect("a valid name");
            registry.register(Box::new(counters.clone())).expect("registered once");
            // Export 0 rather than no series.
            Tier::ALL.iter().for_each(|tier| drop(counters.with_label_values(&[tier.name()])));
            counters
        });
        let tier_seconds = HistogramOpts::new("velo_tier_lookup_seconds", "How long lookups took, by tier");
        let tier_seconds = HistogramVec::new(tier_seconds.buckets(LOOKUP_SECONDS.to_vec()), &["tier"]);
        let tier_seconds = tier_seconds.expect("a valid name");
        registry.register(Box::new(tier_seconds.clone())).expect("registered once");
        let amplification = "Bytes read from servers by this node per byte of imported content";
        let origin_amplification =
            Gauge::new("velo_origin_amplification_ratio", amplification).expect("a valid name");
        registry.register(Box::new(origin_amplification.clone())).expect("registered once");
        let members =
            Opts::new("velo_members", "Members of the cluster as this node sees them, by their state");
        let members = IntGaugeVec::new(members, &["state"]).expect("a valid name");
        let repositories = [
            ("updates", "Known updates of a Git repository that the replica on this node lacks"),
            ("seconds", "For how long the replica of a Git repository on this node has lacked an update"),
        ];
        let repositories = repositories.map(|(unit, help)| {
            let lag = Opts::new(format!("velo_repository_lag_{unit}"), help);
            let max = Gauge::with_opts(lag.clone()).expect("a valid name");
            unlabelled.register(Box::new(max.clone())).expect("registered once");
            let lag = GaugeVec::new(lag, &["repository"]).expect("a valid name");
            labelled.register(Box::new(lag.clone())).expect("registered once");
            (lag, max)
        });
        let problems = Opts::new(
            "velo_repository_problems",
            "Git repositories for which this node reports a problem, by its kind",
        );
        let repository_problems = IntGaugeVec::new(problems, &["kind"]).expect("a valid name");
        registry.register(Box::new(repository_problems.clone())).expect("registered once");
        let build = Opts::new("velo_build_info", "Always 1; its label is the release that runs");
        let build = build.const_label("version", env!("CARGO_PKG_VERSION"));
        let build = IntGauge::with_opts(build).expect("a valid name");
        build.set(1);
        registry.register(Box::new(members.clone())).expect("registered once");
        registry.register(Box::new(build)).expect("registered once");
        Self {
            calls_sent: counter("calls_sent_total", "Requests sent to other control planes"),
            gossip_tunnelled: counter(
                "gossip_tunnelled_total",
                "Membership messages sent over TCP because UDP did not reach the member",
            ),
            calls_failed: counter(
                "calls_failed_total",
                "Requests to other control planes that got no answer",
            ),
            calls_answered: counter(
                "calls_answered_total",
                "Requests from other control planes that were answered",
            ),
            calls_refused: counter("calls_refused_total", "Requests from other nodes that were refused"),
            syncs: counter("syncs_total", "Rounds of anti-entropy"),
            pulls: counter("pulls_total", "Pulls begun"),
            git_forge_fetches: counter("git_forge_fetches_total", "Fetches of changed refs from a forge"),
            git_forge_errors: counter(
                "git_forge_errors_total",
                "Failed attempts to update a mirror from its forge",
            ),
            git_stale_responses: counter(
                "git_stale_responses_total",
                "Git requests that were served while the forge was unreachable",
            ),
            git_passed_requests: counter(
                "git_passed_requests_total",
                "Git requests that were passed on to a forge",
            ),
            git_packs_built: counter("git_packs_built_total", "Git fetch requests for which Git ran"),
            git_packs_shared: counter(
                "git_packs_shared_total",
                "Git fetch requests that got the response of an equal request",
            ),
            pushed_pack_bytes: counter(
                "pushed_pack_bytes_total",
                "Bytes of the packs that replicas get for pushes to Git repositories whose primary this node is",
            ),
            origin_read_bytes: counter("origin_read_bytes_total", "Bytes read from the origin"),
            origin_write_lock,
            origin_needed_bytes: counter(
                "origin_needed_bytes_total",
                "Bytes of content that this node brought into the cluster from a server",
            ),
            origin_amplification,
            mirror_documents: counter(
                "mirror_documents_total",
                "Manifests, indexes and access checks that the mirrors have used",
            ),
            mirror_stale_documents: counter(
                "mirror_stale_documents_total",
                "Documents that the mirrors have used while upstream was down",
            ),
            mirror_upstream_requests: counter(
                "mirror_upstream_requests_total",
                "Requests for documents that this node has sent upstream",
            ),
            mirror_passed_requests: counter(
                "mirror_passed_requests_total",
                "Requests for images and packages that were passed on to upstream",
            ),
            mirror_served_bytes: counter(
                "mirror_served_bytes_total",
                "Bytes of layers and packages that the mirrors have sent",
            ),
            build_cache_hits: counter(
                "build_cache_hits_total",
                "Reads of the build cache that found an entry",
            ),
            build_cache_misses: counter(
                "build_cache_misses_total",
                "Reads of the build cache that found no entry",
            ),
            build_cache_writes: counter(
                "build_cache_writes_total",
                "Entries that clients have written to the build cache",
            ),
            origin_written_bytes: counter("origin_written_bytes_total", "Bytes written to the origin"),
            cache_poisoned: counter(
                "cache_poisoned_total",
                "Cache entries deleted because of a hash mismatch",
            ),
            tiers,
            tier_seconds,
            cache_down: gauge("cache_down", "Whether the configured cache is unreachable"),
            delta_bytes: counter("delta_bytes_total", "Bytes of the deltas that were put on this node"),
            delta_target_bytes: counter(
                "delta_target_bytes_total",
                "Bytes of the images and files that the deltas put on this node produce",
            ),
            ref_conflicts: counter(
                "ref_conflicts_total",
                "Changes of a name that lost against a concurrent one",
            ),
            ref_writes_without_quorum: counter(
                "ref_writes_without_quorum_total",
                "Changes of names that this node made without a majority of the voters",
            ),
            http_requests: counter("http_requests_total", "HTTP requests"),
            http_refused: counter(
                "http_refused_total",
                "HTTP requests refused for their token, Host or Origin",
            ),
            joins: counter("joins_total", "Nodes admitted to the cluster"),
            members,
            repository_problems,
            repositories,
            refs: gauge("refs", "Names that are set"),
            upload_objects: gauge("upload_objects", "Objects that S3 clients have written below names"),
            upload_journal_bytes: gauge("upload_journal_bytes", "Size of the records of uploaded objects"),
            upload_unpublished_names: gauge(
                "upload_unpublished_names",
                "Names whose version lacks some uploads",
            ),
            upload_publications: counter(
                "upload_publications_total",
                "Versions that this node has built from uploads",
            ),
            replication_deficit: gauge(
                "replication_deficit",
                "Objects managed by this node that have fewer copies than their policy requires",
            ),
            backup_names_behind: gauge(
                "backup_names_behind",
                "Names that this node backs up, and whose backup is behind or damaged",
            ),
            backup_lag_seconds: gauge(
                "backup_lag_seconds",
                "Longest time for which the backup of such a name has been behind or damaged",
            ),
            names_without_copy: gauge(
                "names_without_copy",
                "Names of the cluster whose content no reachable node has",
            ),
            names_under_replicated: gauge(
                "names_under_replicated",
                "Names of the cluster with fewer copies than their policy requires",
            ),
            rollouts_behind: gauge("rollouts_behind", "Followed names whose current version this node lacks"),
            diagnosis: Diagnosis::register(&registry),
            tokens_expiring: gauge("tokens_expiring", "Access tokens that are due for rotation"),
            http_throttled: counter(
                "http_throttled_total",
                "HTTP requests that were told to come back later",
            ),
            slow_sources: gauge("slow_sources", "Peers that are much slower than others under load"),
            velod_up: gauge("velod_up", "Whether velod answers"),
            authority_holders: gauge(
                "authority_holders",
                "Members that hold the cluster's authority and answer",
            ),
            certificate_expiry: gauge("certificate_expiry_seconds", "Expiry time of the certificate"),
            registry,
            labelled,
            unlabelled,
        }
    }

    /// Describes all families of both daemons, sorted by name.
    pub fn families() -> Vec<Family> {
        // A family with labels is gathered only once it has a sample.
        let metrics = Self::new();
        metrics.set_identity("", "");
        let health = Health::default();
        health.register("");
        metrics.export_health(Arc::new(health));
        metrics.set_members(std::iter::empty());
        metrics.record_lookup(Tier::L1, None, Duration::ZERO);
        metrics.repository_problems.with_label_values(&[""]).set(0);
        let gathered = metrics.registry.gather().into_iter().chain(metrics.unlabelled.gather());
        let own = gathered.map(|family| Family {
            name: family.name().to_owned(),
            kind: format!("{:?}", family.get_field_type()).to_lowercase(),
            help: family.help().to_owned(),
        });
        let mut families: Vec<Family> = own.chain(help::families()).collect();
        families.sort();
        families
    }

    /// Exports the node's name and zone, which dashboards join to its other series. Call it once.
    pub(crate) fn set_identity(&self, name: &str, zone: &str) {
        // Service discovery often attaches the labels `name` and `zone` itself.
        let info = Opts::new("velo_node_info", "Always 1; its labels are the name and the zone of the node");
        let info = IntGauge::with_opts(info.const_label("node_name", name).const_label("node_zone", zone));
        let info = info.expect("a valid name");
        info.set(1);
        self.registry.register(Box::new(info)).expect("registered once");
    }

    /// Exports the failures of the node's loops. Call it once.
    pub(crate) fn export_health(&self, health: Arc<Health>) {
        self.registry.register(Box::new(loops::LoopFailures::new(health))).expect("registered once");
    }

    /// Records a lookup in a tier. `None` is a miss.
    pub(crate) fn record_lookup(&self, tier: Tier, found_bytes: Option<u64>, elapsed: Duration) {
        let name = &[tier.name()];
        let [hits, misses, bytes] = &self.tiers;
        match found_bytes {
            Some(hit_bytes) => {
                hits.with_label_values(name).inc();
                bytes.with_label_values(name).inc_by(hit_bytes);
            }
            None => misses.with_label_values(name).inc(),
        }
        self.tier_seconds.with_label_values(name).observe(elapsed.as_secs_f64());
    }

    /// Returns the total hits and misses of each tier.
    pub fn lookups(&self) -> Lookups {
        let count = |counters: &IntCounterVec, tier: Tier| counters.with_label_values(&[tier.name()]).get();
        Tier::ALL.map(|tier| (tier.name(), count(&self.tiers[0], tier), count(&self.tiers[1], tier)))
    }

    /// Returns the number of bytes read from the cache.
    pub fn cache_bytes(&self) -> u64 {
        self.tiers[2].with_label_values(&[Tier::L2.name()]).get()
    }

    /// Records bytes fetched from peers.
    pub(crate) fn record_peer_bytes(&self, bytes: u64) {
        self.tiers[2].with_label_values(&[Tier::L3.name()]).inc_by(bytes);
    }

    /// Sets the member gauges from the state of each member.
    pub fn set_members(&self, states: impl Iterator<Item = PeerState>) {
        let mut counts = STATES.map(|state| (state, 0));
        for state in states {
            counts.iter_mut().filter(|(name, _)| *name == state).for_each(|(_, count)| *count += 1);
        }
        for (state, count) in counts {
            self.members.with_label_values(&[&state.to_string()]).set(count);
        }
    }

    /// Sets the lag of the local replicas: name, updates, milliseconds.
    pub fn set_repositories(&self, lags: impl Iterator<Item = (String, u64, u64)>) {
        for (per_repository, max) in &self.repositories {
            per_repository.reset();
            max.set(0.0);
        }
        for (name, behind_updates, behind_ms) in lags {
            let values = [behind_updates as f64, behind_ms as f64 / 1000.0];
            for ((per_repository, max), value) in self.repositories.iter().zip(values) {
                per_repository.with_label_values(&[&name]).set(value);
                max.set(max.get().max(value));
            }
        }
    }

    /// Renders all metrics in the text format of Prometheus.
    pub fn render(&self, velod: Option<&Status>, reader: Audience) -> String {
        let needed_bytes = self.origin_needed_bytes.get();
        let ratio = self.origin_read_bytes.get() as f64 / needed_bytes as f64;
        self.origin_amplification.set(if needed_bytes == 0 { 1.0 } else { ratio });
        let mut bytes = Vec::new();
        let lag_registry = if reader == Audience::Trusted { &self.labelled } else { &self.unlabelled };
        for registry in [&self.registry, lag_registry] {
            // Writing into memory does not fail.
            let _ = TextEncoder::new().encode(&registry.gather(), &mut bytes);
        }
        let mut text = String::from_utf8(bytes).unwrap_or_default();
        if let Some(status) = velod {
            dataplane::write(&mut text, "counter", &status.counters);
            dataplane::write(&mut text, "gauge", &status.gauges);
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_member_counts_and_velod_metrics() {
        let metrics = Metrics::new();
        metrics.pulls.inc();
        metrics.set_members([PeerState::Alive, PeerState::Down, PeerState::Alive].into_iter());
        metrics.set_members([PeerState::Alive].into_iter());
        let status = Status { gauges: vec![("g".to_owned(), 4)], ..Status::default() };
        let text = metrics.render(Some(&status), Audience::Trusted);
        for line in [
            "velo_control_pulls_total 1",
            "velo_members{state=\"alive\"} 1",
            "velo_members{state=\"down\"} 0",
        ] {
            assert!(text.contains(&format!("{line}\n")), "no {line} in {text}");
        }
        assert!(text.ends_with("# TYPE velo_g gauge\nvelo_g 4\n"), "{text}");
    }

    #[test]
    fn anonymous_scrapes_omit_repository_names() {
        let metrics = Metrics::new();
        metrics.set_repositories([("a".to_owned(), 3, 500), ("secret".to_owned(), 1, 9000)].into_iter());
        let text = metrics.render(None, Audience::Trusted);
        assert!(text.contains("velo_repository_lag_seconds{repository=\"secret\"} 9\n"), "{text}");
        let text = metrics.render(None, Audience::Anonymous);
        assert!(!text.contains("secret"), "{text}");
        for max in ["velo_repository_lag_updates 3\n", "velo_repository_lag_seconds 9\n"] {
            assert!(text.contains(max), "{text}");
        }
    }
}
