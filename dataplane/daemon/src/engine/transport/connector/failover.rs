//! Handles the validation and the failure of negotiated paths.
//!
//! - A path that rejects a read gets no more reads, and is closed.
//! - If one of several queue pairs fails or is never validated, the others continue
//!   (`fabric_paths_lost_total`). After a backoff all ports are offered again.
//! - If a packet path or the last queue pair fails, all paths of that fabric to the peer are closed, and TCP
//!   streams open immediately (`fabric_fallbacks_total`).
//! - A packet fabric also fails if TCP overtakes it in a trial of the link's watchdog.

use velo_config::Fabric;
use velo_fabric::{PathError, PathId};
use velo_object::plural;

use super::Connector;
use crate::engine::transport::link::{Link, Path, is_packet_fabric};
use crate::engine::transport::peer_fabrics::PathSet;
use crate::engine::transport::watchdog::Watchdog;
use crate::engine::transport::workers::Route;
use crate::metrics::FallbackReason;
use crate::worker::Command;

/// A shorter stall timeout does not apply to the watchdog, which waits for whole reads.
const MIN_WATCHDOG_STALL_US: u64 = 2_000_000;
const OFFER_TIMEOUT_US: u64 = 3_000_000;
const VALIDATION_TIMEOUT_US: u64 = 3_000_000;

impl Connector {
    /// Starts to use a path on which traffic has passed in both directions.
    pub(crate) fn handle_validated(&mut self, now: u64, link: &mut Link, id: PathId) {
        let Some(set) = link.fabrics.sets.iter_mut().find(|set| set.paths.contains(&id)) else { return };
        if set.validated {
            return link.set_usable(id, true);
        }
        (set.validated, set.since) = (true, now);
        let fabric = set.fabric;
        link.fabrics.end_attempt();
        self.close_sets(link, |set| set.fabric == fabric && !set.paths.contains(&id));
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
        let Some(set) = link.fabrics.sets.iter().find(|set| set.paths.contains(&id)) else { return };
        let others_work = link.paths_of(set).any(|path| path.usable);
        let mut sets = link.fabrics.sets.iter().filter(|set| set.fabric == fabric);
        let replacing = sets.clone().count() > 1;
        if replacing && sets.next_back().is_some_and(|newest| !newest.paths.contains(&id)) {
            // The peer validated the replacement first, and closed the old path.
            link.fabrics.remove_path(id);
            return self.fall_back(now, link);
        }
        let (reason, detail) = (FallbackReason::from_error(error), error.to_string());
        // Each queue pair has its own port, so the others may be unaffected.
        if fabric == Fabric::Rdma && (others_work || replacing) {
            self.handle_pair_failure(now, link, id, worker, reason, &detail);
        } else {
            self.handle_fabric_failure(now, link, fabric, reason, &detail);
        }
    }

    /// Stops using a worker's port for new paths.
    pub(crate) fn handle_port_failure(&mut self, worker: usize, fabric: Fabric, error: &str) {
        let (failed, advice) = if fabric == Fabric::Rdma {
            let failed = self.local.rdma.as_mut().and_then(|rdma| rdma.close_failed_port(worker));
            (failed, "check its device; Velo uses the port again when it recovers")
        } else {
            let local = self.local.packets.iter_mut().find(|local| local.kind.fabric() == fabric);
            (local.and_then(|local| local.mark_port_failed(worker)), "check its device, then restart velo")
        };
        if let Some((name, remaining)) = failed {
            self.metrics.note(format!(
                "{fabric} at {name} has failed ({error}) and is not used any more \
                 ({remaining} of its ports are left): {advice}",
            ));
        }
    }

    /// Closes one queue pair while the others continue.
    fn handle_pair_failure(
        &mut self,
        now: u64,
        link: &mut Link,
        id: PathId,
        worker: usize,
        reason: FallbackReason,
        detail: &str,
    ) {
        link.fabrics.remove_path(id);
        link.set_usable(id, false);
        link.fabrics.record_lost_pair(now, worker);
        self.workers.send(worker, Command::Close(id));
        self.metrics.record_lost_path(Fabric::Rdma, reason);
        let sets = link.fabrics.sets.iter().filter(|set| set.fabric == Fabric::Rdma);
        let remaining: usize = sets.map(|set| set.paths.len()).sum();
        let port = self.local.rdma.as_ref().and_then(|rdma| rdma.device_port_of(worker));
        let location = port.map_or_else(String::new, |port| format!(" at {port}"));
        self.metrics.note(format!(
            "rdma{location} to node {} has failed ({detail}): \
             traffic uses {} until it works again",
            link.node.short(),
            plural::count(remaining as u64, "other path"),
        ));
        self.fall_back(now, link);
    }

    /// Handles a failed negotiation. If it was to replace working paths, those stay in use.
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
        if fabric == Fabric::Rdma {
            // The next offer includes all ports anyway.
            link.fabrics.clear_lost_pairs();
        }
        link.publish_fabric(self.local.tcp_rank);
        self.metrics.record_fallback(fabric, reason);
        tracing::info!(
            peer = link.node.short(), %fabric, reason = reason.name(), detail,
            "transfers from this peer no longer use this fabric"
        );
        // If the peer closed the paths, it knows the cause and reports it.
        if reason != FallbackReason::Closed {
            self.metrics.note(format!(
                "{fabric} to node {} has failed ({}): TCP is used until it works again; {}",
                link.node.short(),
                reason.description(),
                reason.advice(fabric),
            ));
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
        if let Some(offer) = link.fabrics.offer.take_if(|offer| now >= offer.sent_at + OFFER_TIMEOUT_US) {
            let fabrics: Vec<_> = offer.fabrics.iter().map(|(fabric, _)| *fabric).collect();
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
        if link.has_reads() || self.should_offer_early(link) {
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
        const DETAIL: &str = "path validation timed out";
        let timed_out =
            |path: &&Path| !path.usable && !path.broken && now >= path.created_at + VALIDATION_TIMEOUT_US;
        let (mut fabrics, mut pairs) = (Vec::new(), Vec::new());
        for set in &link.fabrics.sets {
            let works = link.fabrics.is_validated(set.fabric);
            if !works && now >= set.since + VALIDATION_TIMEOUT_US {
                fabrics.push(set.fabric);
            } else if works && set.fabric == Fabric::Rdma {
                pairs.extend(link.paths_of(set).filter(timed_out).map(|path| path.id));
            }
        }
        for fabric in fabrics {
            self.handle_fabric_failure(now, link, fabric, FallbackReason::ValidationTimeout, DETAIL);
        }
        for id in pairs {
            if let Some(route) = self.workers.route(id) {
                self.handle_pair_failure(
                    now,
                    link,
                    id,
                    route.worker,
                    FallbackReason::ValidationTimeout,
                    DETAIL,
                );
            }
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
