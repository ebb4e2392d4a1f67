//! The state of the non-TCP fabrics for one peer: the current negotiation, the established paths, and the
//! backoff after failures.

use std::net::IpAddr;

use velo_config::Fabric;
use velo_fabric::PathId;

use super::backoff::{is_stable, retry_at};
use super::queue_pairs::{PairStep, PendingPair};
use crate::session::PathKeying;
use crate::session::paths::PathEnd;

/// Time by which the first negotiation of a session may delay the opening of TCP streams.
const STREAM_DELAY_US: u64 = 150_000;
/// A backoff that lasts until the session ends.
const UNTIL_SESSION_ENDS: u64 = u64::MAX;

/// The properties of a session from which paths are derived.
#[derive(Debug, Clone)]
pub(super) struct SessionParams {
    /// Unique among all sessions of this process.
    pub(super) number: u64,
    pub(super) keying: PathKeying,
    /// Whether this node dialled.
    pub(super) dialled: bool,
    /// Whether the session crosses gateways, which forward only TCP.
    pub(super) relayed: bool,
    /// The peer's address.
    pub(super) address: IpAddr,
    /// Serial number of the last packet path allocated before this session.
    pub(super) first_serial: u64,
}

/// An offer that awaits the peer's response.
pub(super) struct PendingOffer {
    pub(super) number: u32,
    pub(super) sent_at: u64,
    pub(super) fabrics: Vec<(Fabric, LocalEndpoints)>,
}

impl PendingOffer {
    pub(super) fn starts_with_rdma(&self) -> bool {
        matches!(self.fabrics.first(), Some((Fabric::Rdma, _)))
    }
}

/// This node's side of an offered fabric.
pub(super) enum LocalEndpoints {
    /// Each endpoint with its worker index.
    Packets(Vec<(usize, PathEnd)>),
    Pairs(Vec<PendingPair>),
}

/// The paths of one fabric.
pub(super) struct PathSet {
    pub(super) fabric: Fabric,
    pub(super) rank: u8,
    pub(super) paths: Vec<PathId>,
    /// Whether traffic has passed in both directions on at least one path.
    pub(super) validated: bool,
    /// Time of the validation, or the creation time if the set is not validated yet.
    pub(super) since: u64,
}

struct FabricFailures {
    fabric: Fabric,
    failures: u32,
    until: u64,
}

#[derive(Default)]
pub(super) struct PeerFabrics {
    pub(super) session: Option<SessionParams>,
    pub(super) offer: Option<PendingOffer>,
    /// The queue pair task in progress.
    pub(super) pair_step: Option<PairStep>,
    /// Time at which an offer from the peer was last considered.
    pub(super) last_incoming_offer: Option<u64>,
    /// At most one set per fabric.
    pub(super) sets: Vec<PathSet>,
    /// Start of the session's first negotiation, while it is in progress.
    first_attempt_at: Option<u64>,
    attempted: bool,
    backoffs: Vec<FabricFailures>,
    /// The backoff for offering the RDMA ports that have no path, while others have one.
    rail_attempts: u32,
    add_rails_at: u64,
    /// Whether the next offer should not wait for a read, because a local port has changed.
    pub(super) has_port_news: bool,
}

impl PeerFabrics {
    pub(super) fn start_attempt(&mut self, now: u64) {
        if !std::mem::replace(&mut self.attempted, true) {
            self.first_attempt_at = Some(now);
        }
    }

    pub(super) fn was_attempted(&self) -> bool {
        self.attempted
    }

    pub(super) fn end_attempt(&mut self) {
        self.first_attempt_at = None;
    }

    /// Returns whether TCP streams should wait for the result of the first negotiation.
    pub(super) fn delays_streams(&self, now: u64) -> bool {
        self.first_attempt_at.is_some_and(|at| now < at + STREAM_DELAY_US)
    }

    /// Returns the best rank among the existing path sets and TCP.
    pub(super) fn best_rank(&self, tcp_rank: u8) -> u8 {
        self.sets.iter().map(|set| set.rank).fold(tcp_rank, u8::min)
    }

    pub(super) fn is_validated(&self, fabric: Fabric) -> bool {
        self.sets.iter().any(|set| set.fabric == fabric && set.validated)
    }

    fn is_stable(&self, now: u64, fabric: Fabric) -> bool {
        self.sets.iter().any(|set| set.fabric == fabric && set.validated && is_stable(now, set.since))
    }

    /// Removes a path from its set, and the set if it becomes empty.
    pub(super) fn remove_path(&mut self, id: PathId) {
        self.sets.iter_mut().for_each(|set| set.paths.retain(|path| *path != id));
        self.sets.retain(|set| !set.paths.is_empty());
    }

    pub(super) fn may_offer(&self, now: u64, fabric: Fabric) -> bool {
        self.backoffs.iter().all(|backoff| backoff.fabric != fabric || now >= backoff.until)
    }

    /// Counts a failure and starts the next backoff period.
    pub(super) fn back_off(&mut self, now: u64, fabric: Fabric) {
        let backoff = self.backoff_mut(fabric);
        backoff.failures = backoff.failures.saturating_add(1);
        backoff.until = retry_at(now, backoff.failures);
    }

    /// Starts the longest backoff period, without counting a failure.
    pub(super) fn back_off_longest(&mut self, now: u64, fabric: Fabric) {
        self.backoff_mut(fabric).until = retry_at(now, u32::MAX);
    }

    pub(super) fn disable_for_session(&mut self, fabric: Fabric) {
        self.backoff_mut(fabric).until = UNTIL_SESSION_ENDS;
    }

    pub(super) fn reset_failures_if_stable(&mut self, now: u64, fabric: Fabric) {
        if self.is_stable(now, fabric) {
            self.backoff_mut(fabric).failures = 0;
        }
    }

    /// Allows an immediate new attempt for a fabric and for missing rails.
    pub(super) fn reset_backoff(&mut self, now: u64, fabric: Fabric) {
        if let Some(backoff) = self.backoffs.iter_mut().find(|backoff| backoff.fabric == fabric) {
            (backoff.failures, backoff.until) = (0, backoff.until.min(now));
        }
        (self.rail_attempts, self.add_rails_at) = (0, self.add_rails_at.min(now));
    }

    /// Returns the fabrics that both nodes have and that have failed.
    pub(super) fn failing(&self) -> impl Iterator<Item = Fabric> {
        self.backoffs
            .iter()
            .filter(|backoff| backoff.failures > 0 && backoff.until != UNTIL_SESSION_ENDS)
            .map(|backoff| backoff.fabric)
    }

    fn backoff_mut(&mut self, fabric: Fabric) -> &mut FabricFailures {
        let index = self.backoffs.iter().position(|backoff| backoff.fabric == fabric).unwrap_or_else(|| {
            self.backoffs.push(FabricFailures { fabric, failures: 0, until: 0 });
            self.backoffs.len() - 1
        });
        &mut self.backoffs[index]
    }

    /// Records the loss of a queue pair that was created at `created_at`, while others keep working.
    pub(super) fn record_lost_rail(&mut self, now: u64, created_at: u64) {
        if is_stable(now, created_at) {
            (self.rail_attempts, self.add_rails_at) = (0, retry_at(now, 1));
        }
    }

    /// Returns whether the ports without a path should be offered now.
    pub(super) fn may_add_rails(&self, now: u64) -> bool {
        now >= self.add_rails_at && self.is_validated(Fabric::Rdma)
    }

    pub(super) fn record_rail_attempt(&mut self, now: u64) {
        self.rail_attempts = self.rail_attempts.saturating_add(1);
        self.add_rails_at = retry_at(now, self.rail_attempts);
    }

    /// Clears the session's state. Timed backoffs carry over to the next session.
    pub(super) fn end_session(&mut self) {
        self.backoffs.retain(|backoff| backoff.until != UNTIL_SESSION_ENDS);
        let backoffs = std::mem::take(&mut self.backoffs);
        *self = Self { backoffs, ..Self::default() };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_rails_are_offered_with_growing_backoff() {
        let mut fabrics = PeerFabrics::default();
        fabrics.record_rail_attempt(0);
        fabrics.record_rail_attempt(0);
        assert_eq!(fabrics.add_rails_at, retry_at(0, 2));
        fabrics.record_lost_rail(1, 0);
        assert_eq!(fabrics.add_rails_at, retry_at(0, 2), "a rail that flaps keeps its backoff");
        let later = 3_600_000_000;
        fabrics.record_lost_rail(later, 0);
        assert_eq!(fabrics.add_rails_at, retry_at(later, 1));
        fabrics.reset_backoff(later, Fabric::Rdma);
        assert_eq!(fabrics.add_rails_at, later, "a port has recovered");
    }

    #[test]
    fn an_unreachable_fabric_is_retried_but_a_disabled_one_is_not() {
        let mut fabrics = PeerFabrics::default();
        fabrics.back_off_longest(5, Fabric::Rdma);
        fabrics.disable_for_session(Fabric::Udp);
        assert!(
            !fabrics.may_offer(5, Fabric::Rdma) && fabrics.may_offer(retry_at(5, u32::MAX), Fabric::Rdma)
        );
        assert!(!fabrics.may_offer(u64::MAX - 1, Fabric::Udp));
        fabrics.reset_backoff(9, Fabric::Rdma);
        assert!(fabrics.may_offer(9, Fabric::Rdma));
    }
}
