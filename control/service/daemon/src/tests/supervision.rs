//! The real loops under their supervisor, in paused time.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU32, AtomicU64};
use std::time::Duration;

use tokio::time::sleep;
use velo_core::loops::Selection;
use velo_core::metrics::Audience;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_peers::refs::Change;
use velo_runtime::clock::{Clock, SystemClock};

use super::{Node, cluster, until};

const DAY_MS: u64 = 24 * 3_600_000;

#[derive(Default)]
struct FaultyClock {
    ahead_ms: AtomicU64,
    /// The number of further reads that panic.
    panics: AtomicU32,
}

impl Clock for FaultyClock {
    fn now_ms(&self) -> u64 {
        if self.panics.load(Relaxed) > 0 {
            self.panics.fetch_sub(1, Relaxed);
            panic!("the clock is broken");
        }
        SystemClock.now_ms() + self.ahead_ms.load(Relaxed)
    }
}

async fn node_with(loops: &'static [&'static str]) -> (Node, Arc<FaultyClock>) {
    // Replication reads the clock for the tenure of the other member.
    let mut node = cluster(2, None).await.0.remove(0);
    let clock = Arc::new(FaultyClock::default());
    node.clock = Arc::clone(&clock) as _;
    node.restart_with(Selection::Only(loops)).await;
    // The tasks of the start end, so that only the loops read the clock.
    sleep(Duration::from_secs(1)).await;
    (node, clock)
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_panics_is_reported_and_resumes_its_work() {
    let (node, clock) = node_with(&["certificate_renewal"]).await;
    let services = &node.services;
    let has_counted = |count: u32| {
        let line = format!("velo_control_loop_failures_total{{loop=\"certificate_renewal\"}} {count}\n");
        services.metrics.render(None, Audience::Anonymous).contains(&line)
    };
    let status = services.velod.status().await;
    let is_reported = || {
        services.live.problems(&status).iter().any(|problem| problem.text.contains("`certificate_renewal`"))
    };
    assert!(has_counted(0) && !is_reported());

    clock.panics.store(1, Relaxed);
    until("the panic is counted", || has_counted(1)).await;
    assert!(is_reported());

    let expires_ms = || services.cluster.identity.load().expires_ms;
    let renewed_ms = expires_ms() + 25 * DAY_MS;
    clock.ahead_ms.store(25 * DAY_MS, Relaxed);
    until("the certificate is renewed by the node's clock", || expires_ms() >= renewed_ms).await;
    sleep(Duration::from_hours(1)).await;
    assert!(has_counted(1) && !is_reported());
}

#[tokio::test(start_paused = true)]
async fn a_loop_that_keeps_failing_or_cannot_restart_is_fatal() {
    for (loops, panics) in [(&["certificate_renewal"], u32::MAX), (&["replication"], 1)] {
        let (node, clock) = node_with(loops).await;
        clock.panics.store(panics, Relaxed);
        let failure = node.supervisor.as_ref().expect("the node runs").fatal_failure();
        let failure = tokio::time::timeout(Duration::from_mins(5), failure).await.expect("a fatal failure");
        assert!(failure.name == loops[0] && failure.to_string().contains("the clock is broken"), "{failure}");
    }
}

#[tokio::test(start_paused = true)]
async fn all_loops_run_until_their_node_crashes() {
    let (mut nodes, _net) = cluster(3, None).await;
    for node in &mut nodes {
        node.restart_with(Selection::All).await;
    }
    nodes[2].crash();
    let name = || "models/a:1".parse().expect("a name");
    let id = Some(ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"a") });
    nodes[0].services.names.change_ref(Change { name: name(), id, expect: None }).await.expect("written");
    sleep(Duration::from_secs(60)).await;
    let has_name = |node: &Node| node.services.names.resolve_name(&name()).is_some();
    assert!(!has_name(&nodes[2]));
    nodes[2].restart_with(Selection::All).await;
    until("the node has caught up", || has_name(&nodes[2])).await;
    sleep(Duration::from_secs(30)).await;

    for node in &mut nodes {
        let counts = node.services.health.counts();
        assert!(counts.values().all(|&count| count == 0), "{counts:?}");
        for name in ["voters", "origin_limit", "repositories", "upload_publisher", "build_cache", "live"] {
            assert!(counts.contains_key(name), "{name} has not started");
        }
        node.crash();
    }
    until("no task is left", || tokio::runtime::Handle::current().metrics().num_alive_tasks() == 0).await;
}
