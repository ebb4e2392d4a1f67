//! The metrics of the causes of slow transfers, and of three problems.

use prometheus::{CounterVec, IntGauge, Opts, Registry};
use velo_api::CauseKind;

/// The results of the node's diagnosis.
#[derive(Debug, Clone)]
pub struct Diagnosis {
    /// The time of transfers, by the name of its cause.
    pub cause_seconds: CounterVec,
    /// Downloads from any source.
    pub transfers_running: IntGauge,
    /// Declared content that this host cannot fetch.
    pub content_failed: IntGauge,
    /// The difference between this clock and that of most members.
    pub clock_offset_seconds: IntGauge,
    /// Permanent members that have stopped without leaving the cluster.
    pub members_stopped: IntGauge,
}

impl Diagnosis {
    pub(super) fn register(registry: &Registry) -> Self {
        let options = Opts::new(
            "velo_control_transfer_cause_seconds_total",
            "Time of transfers, by the cause that has limited them",
        );
        let cause_seconds = CounterVec::new(options, &["cause"]).expect("a valid name");
        CauseKind::ALL.iter().for_each(|kind| cause_seconds.with_label_values(&[kind.name()]).reset());
        registry.register(Box::new(cause_seconds.clone())).expect("registered once");
        let gauge = |name: &str, help: &str| {
            let gauge = IntGauge::new(format!("velo_control_{name}"), help).expect("a valid name");
            registry.register(Box::new(gauge.clone())).expect("registered once");
            gauge
        };
        Self {
            cause_seconds,
            transfers_running: gauge(
                "transfers_running",
                "Running downloads of this node, from peers and from servers",
            ),
            content_failed: gauge("content_failed", "Declared content that this host cannot fetch"),
            clock_offset_seconds: gauge(
                "clock_offset_seconds",
                "Time by which this clock is ahead of those of other members",
            ),
            members_stopped: gauge(
                "members_stopped",
                "Permanent members that have stopped for minutes without leaving",
            ),
        }
    }
}
