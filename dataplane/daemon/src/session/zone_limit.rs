//! Enforces `net.limits.zones` for a zone as a whole, by virtual scheduling (GCRA).
//!
//! A node reads from a limited zone only with credit. It reserves the link time for each credit at its zone's
//! *coordinator*, which replies when that time starts. So the nodes that read share the full rate, however
//! many they are. The coordinator is the responsive member with the smallest id. Its only state is the end of
//! the last reservation, so the next one takes over without a handover.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use velo_object::{NodeId, PIECE_BYTES};

use super::wire::Frame;
use super::{SessionEvent, Shared, dial};

/// Number of credits per second at high rates. A credit is at least one piece.
const CREDITS_PER_S: u64 = 100;
/// Unused link time that later reservations may use. It covers the round trips to the coordinator.
const BURST: Duration = Duration::from_millis(100);
/// Bounds on the values from other nodes. One piece takes 8.4 s at the lowest rate.
const MAX_RESERVATION: Duration = Duration::from_secs(10);
const MAX_DELAY: Duration = Duration::from_mins(10);
const MAX_ZONES: usize = 1024;
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between checks whether a skipped member has returned.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The interval grows to this value for a member without a session.
const MAX_RECHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Number of members that are checked at once in the search for the next coordinator.
const SEARCH_BATCH: usize = 64;

/// The coordinator's schedule, and this node's view of the candidates.
#[derive(Debug, Default)]
pub(super) struct ZoneLimiter {
    /// The end of the last reservation for each remote zone.
    reserved_until: Mutex<HashMap<String, Instant>>,
    /// Members that did not respond, and the times of their first and last checks.
    skipped: Mutex<HashMap<NodeId, [Instant; 2]>>,
}

impl ZoneLimiter {
    fn skip(&self, node: NodeId) {
        self.skipped.lock().insert(node, [Instant::now(); 2]);
    }

    /// Reserves link time. Returns the delay until it starts.
    pub(super) fn reserve(&self, now: Instant, zone: &str, duration: Duration) -> Duration {
        let earliest = now.checked_sub(BURST).unwrap_or(now);
        let mut schedule = self.reserved_until.lock();
        if schedule.len() >= MAX_ZONES {
            schedule.clear();
        }
        let until = schedule.entry(zone.to_owned()).or_insert(earliest);
        let start = (*until).clamp(earliest, now + MAX_DELAY);
        *until = start + duration.min(MAX_RESERVATION);
        start.saturating_duration_since(now)
    }
}

/// Waits for the next credit for a limited zone, and reports it to the engine.
pub(super) async fn acquire_credit(shared: Arc<Shared>, zone: String) {
    let Some(bytes_per_s) = shared.zone_limits.load().bytes_per_s(&zone) else { return };
    let bytes = PIECE_BYTES.max(bytes_per_s / CREDITS_PER_S);
    let duration = Duration::from_secs_f64(bytes as f64 / bytes_per_s as f64);
    recheck_skipped(&shared, &zone);
    let delay = loop {
        let Some(node) = candidates(&shared).into_iter().min() else {
            break shared.zone_limiter.reserve(Instant::now(), &zone, duration);
        };
        if let Some(delay) = reserve_at(&shared, node, &zone, duration).await {
            break delay;
        }
        shared.zone_limiter.skip(node);
        skip_unresponsive(&shared, &zone).await;
    };
    sleep(delay).await;
    shared.emit_event(SessionEvent::Credit { zone, bytes });
}

/// Returns the members that precede this node as the coordinator.
fn candidates(shared: &Shared) -> Vec<NodeId> {
    let local_node = shared.node();
    let members = shared.members.lock();
    let mut skipped = shared.zone_limiter.skipped.lock();
    skipped.retain(|node, _| members.contains_key(node));
    let in_zone = members.values().filter(|member| member.zone == shared.options.zone);
    in_zone
        .map(|member| member.node)
        .filter(|node| *node < local_node && !skipped.contains_key(node))
        .collect()
}

/// Skips the candidates before the first that responds. The member list may have hundreds of former nodes, so
/// their timeouts must overlap.
async fn skip_unresponsive(shared: &Arc<Shared>, zone: &str) {
    let mut nodes = candidates(shared);
    nodes.sort_unstable();
    for batch in nodes.chunks(SEARCH_BATCH) {
        let checks: Vec<_> = batch.iter().map(|&node| (node, spawn_check(shared, node, zone))).collect();
        for (node, check) in checks {
            if check.await.unwrap_or(false) {
                return;
            }
            shared.zone_limiter.skip(node);
        }
    }
}

fn recheck_skipped(shared: &Arc<Shared>, zone: &str) {
    for (&node, [first, last]) in shared.zone_limiter.skipped.lock().iter_mut() {
        let waited = last.elapsed();
        let backoff = MAX_RECHECK_INTERVAL.min(first.elapsed() / 4);
        if waited >= RECHECK_INTERVAL && (waited >= backoff || shared.registry.get(&node).is_some()) {
            *last = Instant::now();
            spawn_check(shared, node, zone);
        }
    }
}

/// Checks in the background whether a member responds, and stops skipping it if so.
fn spawn_check(shared: &Arc<Shared>, node: NodeId, zone: &str) -> JoinHandle<bool> {
    let shared = shared.clone();
    let zone = zone.to_owned();
    tokio::spawn(async move {
        let responds = reserve_at(&shared, node, &zone, Duration::ZERO).await.is_some();
        if responds {
            shared.zone_limiter.skipped.lock().remove(&node);
        }
        responds
    })
}

async fn reserve_at(shared: &Arc<Shared>, node: NodeId, zone: &str, duration: Duration) -> Option<Duration> {
    let request = async {
        let (session, _hold) = dial::hold_session(shared, node).await.ok()?;
        let duration_us = duration.as_micros() as u64;
        let reply = session.request(|seq| Frame::Reserve { seq, zone: zone.to_owned(), duration_us }).await;
        Some(Duration::from_micros(u64::from_le_bytes(reply.ok()?.try_into().ok()?)).min(MAX_DELAY))
    };
    timeout(RESPONSE_TIMEOUT, request).await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_number_of_nodes_gets_the_full_rate_and_no_more() {
        let slot = Duration::from_millis(10);
        let round_trip = Duration::from_millis(3);
        for nodes in [1, 3, 200] {
            let limiter = ZoneLimiter::default();
            let start = Instant::now();
            let mut next_request = vec![start; nodes];
            let mut granted_at = start;
            for _ in 0..1000 {
                let now = next_request.iter_mut().min().expect("a node");
                granted_at = *now + limiter.reserve(*now, "eu", slot);
                *now = granted_at + round_trip;
            }
            assert_eq!(granted_at - start, 999 * slot - BURST, "{nodes} nodes");
            assert_eq!(limiter.reserve(start, "us", slot), Duration::ZERO);
        }
    }
}
