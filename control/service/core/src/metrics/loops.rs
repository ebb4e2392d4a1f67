//! Exports the supervisor's counts of failures.

use std::sync::Arc;

use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use prometheus::{IntCounterVec, Opts};
use velo_runtime::health::Health;

fn new_counters() -> IntCounterVec {
    let help = "Panics and unexpected ends of background loops and of their tasks, by loop";
    IntCounterVec::new(Opts::new("velo_control_loop_failures_total", help), &["loop"]).expect("a valid name")
}

pub(super) struct LoopFailures {
    health: Arc<Health>,
    description: IntCounterVec,
}

impl LoopFailures {
    pub(super) fn new(health: Arc<Health>) -> Self {
        Self { health, description: new_counters() }
    }
}

impl Collector for LoopFailures {
    fn desc(&self) -> Vec<&Desc> {
        self.description.desc()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let counters = new_counters();
        for (name, count) in self.health.counts() {
            counters.with_label_values(&[&name]).inc_by(count);
        }
        counters.collect()
    }
}
