//! Handles the validation and the failure of negotiated paths.
//!
//! - A path that rejects a read gets no more reads, and is closed.
//! - If one of several queue pairs fails or is never validated, the others continue
//!   (`fabric_paths_lost_total`). After a backoff its port is offered again.
//! - If a packet path or the last queue pair fails, all paths of that fabric to the peer are closed, and TCP
//!   streams open immediately (`fabric_fallbacks_total`).
//! - A packet fabric also fails if TCP overtakes it in a trial of the link's watchdog.

use velo_config::Fabric;
use velo_fabric::{PathError, PathId};
use velo_object::plural;

use super::Connector;
use crate::engine::transport::link::{Link, Path, is_packet_fabric};
use crate::engine::transport::peer_fabrics::{PathSet, PendingOffer};
use crate::engine::transport::watchdog::Watchdog;
use crate::engine::transport::workers::Route;
use crate::metrics::FallbackReason;
use crate::notes::Subject;
use crate::worker::Command;

/// A shorter stall timeout does not apply to the watchdog, which waits for whole reads.
const MIN_WATCHDOG_STALL_US: u64 = 2_000_000;
const OFFER_TIMEOUT_US: u64 = 3_000_000;
const VALIDATION_TIMEOUT_US: u64 = 3_000_000;
/// Replaces both for RDMA, where the peer first has its devices set up the queue pairs.
const RDMA_TIMEOUT_US: u64 = 10_000_000;

impl Connector {
    /// Starts to use a path on which traffic has passed in both directions.
    pub(crate) fn handle_validated(&mut self, now: u64, link: &mut Link, id: PathId) {
        let Some(set) = link.fabrics.sets.iter_mut().find(|set| set.paths.contains(&id)) else { return };
        self.metrics.notes.clear(Subject::Peer(link.node, set.fabric));
        if let Some(rail) = link.paths.iter().find(|path| path.id == id).and_then(|path| path.rail) {
            self.metrics.notes.clear(Subject::Rail(link.node, rail.local));
        }
        if set.validated {
            return link.set_usable(id, true);
        }
        (set.validated, set.since) = (true, now);
        let fabric = set.fabric;
        link.fabrics.end_attempt();
        link.set_usable(id, true);
        tracing::info!(peer = link.node.short(), %fabric, "transfers from this peer can now use this fabric");
        link.publish_fabric(self.local.tcp_rank);
    }

    /// Disables a path that rejected a read. Destroying a queue pair takes time, and until then the idle path
    /// would attract every read.
    pub(crate) fn close_broken(&mut self, now: u64, link: &mut Link, id: PathId) {
        let Some(path) = link.path_mut(id).filter(|path| path.usable) else { return };
        (path.usable, path.broken) = (false, true);
        self.workers.close_path(id);
        self.fall_back(now, link);
    }

    /// Handles a worker's report that a negotiated path is closed.
    pub(crate) fn handle_closed(
        &mut self,
        now: u64,
        link: &mut Link,
        id: PathId,
        Route { worker, fabric, .. }: Route,
        error: &PathError,
    ) {
        if let (Fabric::Rdma, Some(rdma)) = (fabric, &mut self.local.rdma) {
            rdma.release_for_worker(worker);
        }
        if let PathError::Port(error) = error {
            self.handle_port_failure(worker, fabric, &error.to_string());
        }
        // A path without a set was closed on purpose by this node.
        if link.fabrics.sets.iter().any(|set| set.paths.contains(&id)) {
            self.handle_path_failure(
                now,
                link,
                id,
                fabric,
                FallbackReason::from_error(error),
                &error.to_string(),
            );
        }
    }

    fn handle_path_failure(
        &mut self,
        now: u64,
        link: &mut Link,
        id: PathId,
        fabric: Fabric,
        reason: FallbackReason,
        detail: &str,
    ) {
        // Each queue pair has its own port, so the others may be unaffected.
        let count =
            link.fabrics.sets.iter().find(|set| set.fabric == fabric).map_or(0, |set| set.paths.len());
        if fabric != Fabric::Rdma || count <= 1 {
            return self.handle_fabric_failure(now, link, fabric, reason, detail);
        }
        let path = link.paths.iter().find(|path| path.id == id);
        let (created_at, rail) = path.map_or((now, None), |path| (path.created_at, path.rail));
        link.fabrics.record_lost_rail(now, created_at);
        self.close_rail(link, id);
        self.metrics.record_lost_path(fabric, reason);
        if let Some(rail) = rail {
            let others = plural::count(count as u64 - 1, "other path");
            self.note_rail(
                link,
                rail.local,
                &format!("has failed ({detail}): traffic uses {others} until it works again"),
            );
        }
        self.fall_back(now, link);
    }

    /// Reports the state of one port's path to a peer.
    pub(super) fn note_rail(&self, link: &Link, port: usize, state: &str) {
        if let Some(rdma) = &self.local.rdma {
            let text = format!("rdma at {} to node {} {state}", rdma.device_port_of(port), link.node.short());
            self.metrics.notes.set(Subject::Rail(link.node, port), text);
        }
    }

    /// Stops using a worker's port for new paths.
    pub(crate) fn handle_port_failure(&mut self, worker: usize, fabric: Fabric, error: &str) {
        let (failed, advice) = if fabric == Fabric::Rdma {
            let failed = self
                .local
                .rdma
                .as_mut()
                .and_then(|rdma| rdma.close_failed_port(worker, error, &self.metrics));
            (failed, "check its device; Velo uses the port again when it recovers")
        } else {
            let local = self.local.packets.iter_mut().find(|local| local.kind.fabric() == fabric);
            (local.and_then(|local| local.mark_port_failed(worker)), "check its device, then restart velo")
        };
        if let Some((name, remaining)) = failed {
            self.metrics.notes.set(
                Subject::Port(worker),
                format!(
                    "{fabric} at {name} has failed ({error}) and is not used any more \
                 ({remaining} of its ports are left): {advice}",
                ),
            );
        }
    }

    /// Handles a failed negotiation. Existing paths of the fabric stay in use.
    pub(super) fn handle_attempt_failure(
        &mut self,
        now: u64,
        link: &mut Link,
        fabric: Fabric,
        reason: FallbackReason,
        detail: &str,
    ) {
        if !link.fabrics.is_validated(fabric) {
            return self.handle_fabric_failure(now, link, fabric, reason, detail);
        }
        tracing::info!(
            peer = link.node.short(), %fabric, reason = reason.name(), detail,
            "a failed path has not recovered"
        );
        self.metrics.record_lost_path(fabric, reason);
    }

    /// Closes all of a link's paths of one fabric, and starts its backoff.
    fn handle_fabric_failure(
        &mut self,
        now: u64,
        link: &mut Link,
        fabric: Fabric,
        reason: FallbackReason,
        detail: &str,
    ) {
        link.fabrics.reset_failures_if_stable(now, fabric);
        link.watchdog = Watchdog::default();
        self.close_sets(link, |set| set.fabric == fabric);
        link.fabrics.back_off(now, fabric);
        link.publish_fabric(self.local.tcp_rank);
        self.metrics.record_fallback(fabric, reason);
        tracing::info!(
            peer = link.node.short(), %fabric, reason = reason.name(), detail,
            "transfers from this peer no longer use this fabric"
        );
        // If the peer closed the paths, it knows the cause and reports it.
        if reason != FallbackReason::Closed {
            self.metrics.notes.set(
                Subject::Peer(link.node, fabric),
                format!(
                    "{fabric} to node {} has failed ({}): another fabric is used until it works again; {}",
                    link.node.short(),
                    reason.description(),
                    reason.advice(fabric),
                ),
            );
        }
        self.fall_back(now, link);
    }

    /// Provides other paths for a link's reads without further delay.
    pub(super) fn fall_back(&mut self, now: u64, link: &mut Link) {
        link.fabrics.end_attempt();
        if link.is_up() && link.has_reads() {
            if !link.has_usable_path() {
                link.streams_requested_at = None;
            }
            self.ensure_paths(now, link);
        }
    }

    /// Expires offers and unvalidated paths, closes redundant paths, and retries fabrics after their backoff.
    pub(crate) fn maintain(&mut self, now: u64, link: &mut Link) {
        let has_expired = |offer: &mut PendingOffer| {
            now >= offer.sent_at + if offer.starts_with_rdma() { RDMA_TIMEOUT_US } else { OFFER_TIMEOUT_US }
        };
        if let Some(offer) = link.fabrics.offer.take_if(has_expired) {
            // A peer that is busy with its RDMA devices has not looked at the other fabrics.
            let blamed = if offer.starts_with_rdma() { 1 } else { offer.fabrics.len() };
            let fabrics: Vec<_> = offer.fabrics[..blamed].iter().map(|(fabric, _)| *fabric).collect();
            self.local.discard_offer(offer);
            for fabric in fabrics {
                self.handle_attempt_failure(
                    now,
                    link,
                    fabric,
                    FallbackReason::Unanswered,
                    "the offer timed out",
                );
            }
        }
        self.close_unvalidated(now, link);
        self.close_redundant(link);
        self.watch_progress(now, link);
        let has_news = link.fabrics.has_port_news && self.workers.has_spare_paths();
        if link.has_reads() || has_news || self.should_offer_early(link) {
            self.start_offer(now, link);
        }
    }

    /// Returns whether to open paths before the first read. That saves it two round trips to another zone.
    fn should_offer_early(&self, link: &Link) -> bool {
        !link.fabrics.was_attempted()
            && link.calibrated_rank.is_none()
            && self.workers.has_spare_paths()
            && self.sessions.distance(&link.node) > 1
    }

    /// Runs the watchdog, and provides its trial with streams and a read.
    fn watch_progress(&mut self, now: u64, link: &mut Link) {
        let is_waiting =
            |path: &&Path| is_packet_fabric(path.fabric) && path.usable && path.outstanding_reads > 0;
        let waiting = link.paths.iter().find(is_waiting).filter(|_| link.forced_fabric.is_none());
        // A silent path closes by itself before this. A background path is slow on purpose.
        let stall_us = self.local.stall_timeout_us.max(MIN_WATCHDOG_STALL_US);
        let timeout_us =
            if waiting.is_some_and(|path| path.is_background) { 4 * stall_us } else { stall_us / 2 * 3 };
        link.watchdog.tick(now, waiting.is_some(), timeout_us);
        if !link.watchdog.is_in_trial() {
            return;
        }
        self.ensure_paths(now, link);
        if link.count_paths(self.local.tcp_rank) > 0
            && let Some((path, tag)) = link.watchdog.last_read.take()
        {
            // The planner requests the piece again.
            self.workers.send_for_path(path, Command::Cancel(path, tag));
        }
    }

    /// Handles a read that completed over TCP during a trial.
    pub(crate) fn handle_lost_trial(&mut self, now: u64, link: &mut Link) {
        let in_use = link.fabrics.sets.iter().filter(|set| set.validated).min_by_key(|set| set.rank);
        if let Some(fabric) = in_use.map(|set| set.fabric).filter(|fabric| is_packet_fabric(*fabric)) {
            self.handle_fabric_failure(
                now,
                link,
                fabric,
                FallbackReason::Stalled,
                "no read completed for seconds, but one did over TCP",
            );
        }
    }

    fn close_unvalidated(&mut self, now: u64, link: &mut Link) {
        let mut expired = Vec::new();
        for set in &link.fabrics.sets {
            if set.fabric == Fabric::Rdma {
                let has_expired =
                    |path: &&Path| !path.usable && !path.broken && now >= path.created_at + RDMA_TIMEOUT_US;
                expired.extend(link.paths_of(set).filter(has_expired).map(|path| (path.id, set.fabric)));
            } else if !set.validated && now >= set.since + VALIDATION_TIMEOUT_US {
                expired.extend(set.paths.first().map(|id| (*id, set.fabric)));
            }
        }
        for (id, fabric) in expired {
            self.handle_path_failure(
                now,
                link,
                id,
                fabric,
                FallbackReason::ValidationTimeout,
                "path validation timed out",
            );
        }
    }

    /// Closes idle fabrics that rank below a validated one.
    fn close_redundant(&mut self, link: &mut Link) {
        let sets = &link.fabrics.sets;
        let Some(best) = sets.iter().filter(|set| set.validated).map(|set| set.rank).min() else { return };
        let is_redundant =
            |set: &&PathSet| set.rank > best && link.paths_of(set).all(|path| path.outstanding_reads == 0);
        let fabrics: Vec<_> = sets.iter().filter(is_redundant).map(|set| set.fabric).collect();
        self.close_sets(link, |set| fabrics.contains(&set.fabric));
    }
}
