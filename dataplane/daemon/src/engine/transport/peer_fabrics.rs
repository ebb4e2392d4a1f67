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

/// This node's side of an offered fabric.
pub(super) enum LocalEndpoints {
    /// Each endpoint with its worker index.
    Packets(Vec<(usize, PathEnd)>),
    Pairs(Vec<PendingPair>),
}

/// The paths that resulted from one accepted offer.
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
    /// At most one set per fabric, except that RDMA may have a validated set and its unvalidated replacement.
    pub(super) sets: Vec<PathSet>,
    /// Start of the session's first negotiation, while it is in progress.
    first_attempt_at: Option<u64>,
    attempted: bool,
    backoffs: Vec<FabricFailures>,
    /// Workers whose queue pair failed while others kept working, and the backoff for replacing them.
    lost_pairs: Vec<usize>,
    pair_failures: u32,
    replace_pairs_at: u64,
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

    /// Allows an immediate new attempt for a fabric and for lost queue pairs.
    pub(super) fn reset_backoff(&mut self, now: u64, fabric: Fabric) {
        if let Some(backoff) = self.backoffs.iter_mut().find(|backoff| backoff.fabric == fabric) {
            (backoff.failures, backoff.until) = (0, backoff.until.min(now));
        }
        (self.pair_failures, self.replace_pairs_at) = (0, self.replace_pairs_at.min(now));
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

    /// Records that a worker's queue pair failed while others keep working.
    pub(super) fn record_lost_pair(&mut self, now: u64, worker: usize) {
        if self.is_stable(now, Fabric::Rdma) {
            self.pair_failures = 0;
        }
        if !self.lost_pairs.contains(&worker) {
            self.lost_pairs.push(worker);
        }
        // Losses within one backoff period count as one failure.
        if now >= self.replace_pairs_at {
            self.back_off_replacement(now);
        }
    }

    pub(super) fn record_replaced_pair(&mut self, worker: usize) {
        self.lost_pairs.retain(|lost| *lost != worker);
    }

    pub(super) fn clear_lost_pairs(&mut self) {
        self.lost_pairs.clear();
    }

    /// Returns whether a lost queue pair should be replaced now. `is_open` tests a worker's port.
    pub(super) fn is_replacement_due(&self, now: u64, is_open: impl Fn(usize) -> bool) -> bool {
        let settled = self.sets.iter().all(|set| set.fabric != Fabric::Rdma || set.validated);
        settled && now >= self.replace_pairs_at && self.lost_pairs.iter().any(|worker| is_open(*worker))
    }

    pub(super) fn back_off_replacement(&mut self, now: u64) {
        self.pair_failures = self.pair_failures.saturating_add(1);
        self.replace_pairs_at = retry_at(now, self.pair_failures);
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

    fn set(fabric: Fabric, validated: bool, since: u64) -> PathSet {
        PathSet { fabric, rank: 0, paths: vec![1], since, validated }
    }

    #[test]
    fn a_lost_queue_pair_is_replaced_with_growing_backoff() {
        let mut fabrics = PeerFabrics { sets: vec![set(Fabric::Rdma, true, 0)], ..PeerFabrics::default() };
        let all = |_| true;
        assert!(!fabrics.is_replacement_due(0, all), "nothing is lost");
        fabrics.record_lost_pair(0, 7);
        let first = retry_at(0, 1);
        assert!(!fabrics.is_replacement_due(first - 1, all) && fabrics.is_replacement_due(first, all));
        assert!(!fabrics.is_replacement_due(first, |worker| worker != 7), "its port is still down");
        fabrics.record_lost_pair(1, 8);
        assert!(fabrics.is_replacement_due(first, all), "simultaneous losses count once");
        fabrics.record_replaced_pair(8);
        fabrics.back_off_replacement(first);
        let second = retry_at(first, 2);
        assert!(
            second - first > first
                && !fabrics.is_replacement_due(second - 1, all)
                && fabrics.is_replacement_due(second, all)
        );
        // No further attempt starts while the new queue pairs are being validated.
        fabrics.sets.push(set(Fabric::Rdma, false, second));
        assert!(!fabrics.is_replacement_due(second, all));
        fabrics.sets.pop();
        fabrics.reset_backoff(first, Fabric::Rdma);
        assert!(fabrics.is_replacement_due(first, all), "the port has recovered");
        fabrics.record_replaced_pair(3);
        assert!(fabrics.is_replacement_due(first, all), "another worker");
        fabrics.record_replaced_pair(7);
        assert!(!fabrics.is_replacement_due(u64::MAX, all));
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
