//! [`Link`]: all paths to one peer, and the reads queued for them.

use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use velo_config::Fabric;
use velo_fabric::{PathId, packet, rdma, tcp};
use velo_object::NodeId;
use velo_swarm::Tag;

use super::peer_fabrics::{PathSet, PeerFabrics};
use super::watchdog::Watchdog;
use crate::metrics::{Metrics, PeerCounters};

/// A transfer between zones uses one packet path for this many outstanding reads. Each path claims its own
/// share of a bottleneck, so a slow transfer over all of them would displace other traffic.
const READS_PER_REMOTE_PATH: u32 = 12;
/// The same for TCP within the zone. On a full link, the first of two reads ends in half the time if they share a
/// stream, and its piece can then be passed on.
const READS_PER_NEAR_STREAM: u32 = 2;
/// Table size at which unused links are removed.
const MAX_LINKS: usize = 16_384;
/// Time for requested TCP streams to open.
const STREAM_TIMEOUT_US: u64 = 2_000_000;
/// Reads in flight on each TCP stream from which a peer gets more streams. The planner's window follows the
/// rate, so only fast transfers reach it.
const BUSY_STREAM_READS: usize = 16;
/// A peer opens at most this many streams on request at a time.
const MAX_NEW_STREAMS: usize = 16;

pub(super) struct Link {
    pub(super) node: NodeId,
    pub(super) paths: Vec<Path>,
    pub(super) fabrics: PeerFabrics,
    pub(super) watchdog: Watchdog,
    /// Reads that wait for a path or a buffer.
    pub(super) queue: VecDeque<Tag>,
    pub(super) streams_requested_at: Option<u64>,
    /// The numbers of streams at which additional ones are still being opened.
    opening_streams: Range<usize>,
    /// The only fabric to read over, and its rank. Set during a speed test.
    pub(super) forced_fabric: Option<(Fabric, u8)>,
    /// The only RDMA port to read over.
    pub(super) forced_port: Option<usize>,
    /// The position among the RDMA paths at which the search for the next read's path starts.
    next_rail: usize,
    /// The rank of TCP, while the calibration prefers TCP to the configured order.
    pub(super) calibrated_rank: Option<u8>,
    pub(super) counters: Arc<PeerCounters>,
}

pub(super) struct Path {
    pub(super) id: PathId,
    /// Number of outstanding reads.
    pub(super) outstanding_reads: u32,
    max_reads: u32,
    pub(super) fabric: Fabric,
    /// Whether the worker lets the path yield to other traffic.
    pub(super) is_background: bool,
    /// Number of outstanding reads up to the last one that must not yield. Reads complete roughly in order.
    foreground_reads: u32,
    /// The fabric's position in the order of preference. Lower is better.
    rank: u8,
    /// Whether the path takes reads. A TCP stream does so immediately, other paths once they are validated.
    pub(super) usable: bool,
    /// Whether the path has rejected a read and is being closed.
    pub(super) broken: bool,
    pub(super) created_at: u64,
    pub(super) rail: Option<Rail>,
}

/// The two ports of an RDMA path, each with the index that its own node gives it.
#[derive(Debug, Clone, Copy)]
pub(super) struct Rail {
    pub(super) local: usize,
    pub(super) remote: u8,
}

pub(super) fn is_packet_fabric(fabric: Fabric) -> bool {
    matches!(fabric, Fabric::Udp | Fabric::Xdp | Fabric::Dpdk)
}

impl Path {
    pub(super) fn new(now: u64, id: PathId, fabric: Fabric, rank: u8) -> Self {
        let max_reads = match fabric {
            Fabric::Rdma => rdma::limits::READS_PER_PATH,
            Fabric::Tcp => tcp::READS_PER_PATH,
            Fabric::Udp | Fabric::Xdp | Fabric::Dpdk => packet::limits::READS_PER_PATH,
        };
        let usable = fabric == Fabric::Tcp;
        Self {
            id,
            outstanding_reads: 0,
            max_reads: max_reads as u32,
            rank,
            usable,
            broken: false,
            created_at: now,
            rail: None,
            fabric,
            is_background: false,
            foreground_reads: 0,
        }
    }

    /// Records the priority of a posted read. Returns the new value of `is_background` if it changes.
    pub(super) fn record_priority(&mut self, is_background: bool) -> Option<bool> {
        if !is_background {
            self.foreground_reads = self.outstanding_reads;
        }
        let is_background = is_background && self.foreground_reads == 0;
        (std::mem::replace(&mut self.is_background, is_background) != is_background).then_some(is_background)
    }
}

impl Link {
    pub(super) fn is_up(&self) -> bool {
        self.fabrics.session.is_some()
    }

    pub(super) fn path_mut(&mut self, id: PathId) -> Option<&mut Path> {
        self.paths.iter_mut().find(|path| path.id == id)
    }

    pub(super) fn set_usable(&mut self, id: PathId, usable: bool) {
        if let Some(path) = self.path_mut(id) {
            path.usable = usable;
        }
    }

    pub(super) fn paths_of<'a>(&'a self, set: &'a PathSet) -> impl Iterator<Item = &'a Path> {
        self.paths.iter().filter(|path| set.paths.contains(&path.id))
    }

    /// Returns the RDMA paths that are not being closed.
    pub(super) fn rails(&self) -> impl Iterator<Item = (PathId, Rail)> {
        self.fabrics
            .sets
            .iter()
            .flat_map(|set| self.paths_of(set))
            .filter_map(|path| Some((path.id, path.rail?)))
    }

    pub(super) fn has_rail_on(&self, port: usize) -> bool {
        self.rails().any(|(_, rail)| rail.local == port)
    }

    pub(super) fn count_paths(&self, rank: u8) -> usize {
        self.paths.iter().filter(|path| path.rank == rank).count()
    }

    /// Returns the number of streams to add so that more workers share the load. The caller opens them. A few
    /// reads justify `usual_streams`, and only many reads justify more.
    pub(super) fn plan_more_streams(
        &mut self,
        tcp_rank: u8,
        usual_streams: usize,
        max_streams: usize,
    ) -> Option<usize> {
        let streams = self.paths.iter().filter(|path| path.rank == tcp_rank);
        let reads: usize = streams.map(|path| path.outstanding_reads as usize).sum();
        let count = self.count_paths(tcp_rank);
        if reads > 0 && self.opening_streams.contains(&count) {
            return None;
        }
        let usual = reads.div_ceil(READS_PER_NEAR_STREAM as usize).min(usual_streams);
        let busy = (reads / BUSY_STREAM_READS).min(max_streams);
        self.opening_streams = count..usual.max(busy).min(count + MAX_NEW_STREAMS);
        Some(self.opening_streams.len()).filter(|missing| *missing > 0)
    }

    pub(super) fn has_posted_reads(&self) -> bool {
        self.paths.iter().any(|path| path.outstanding_reads > 0)
    }

    /// Returns whether any read is queued or posted.
    pub(super) fn has_reads(&self) -> bool {
        !self.queue.is_empty() || self.has_posted_reads()
    }

    pub(super) fn has_usable_path(&self) -> bool {
        self.usable_paths().next().is_some()
    }

    fn usable_paths(&self) -> impl Iterator<Item = &Path> + Clone {
        self.paths.iter().filter(|path| {
            path.usable
                && self.forced_fabric.is_none_or(|(_, rank)| path.rank == rank)
                && self.forced_port.is_none_or(|port| path.rail.is_some_and(|rail| rail.local == port))
        })
    }

    /// Returns whether reads use a fabric that ranks above TCP, so that no streams are needed.
    pub(super) fn uses_better_fabric(&self, tcp_rank: u8) -> bool {
        (self.calibrated_rank.is_none() || self.forced_fabric.is_some())
            && !self.watchdog.is_in_trial()
            && self.usable_paths().any(|path| path.rank < tcp_rank)
    }

    pub(super) fn has_stream_request_expired(&self, now: u64) -> bool {
        self.streams_requested_at.is_some_and(|at| now >= at + STREAM_TIMEOUT_US)
    }

    /// Returns the rank of TCP if the watchdog or the calibration prefers it, and a stream is usable.
    fn preferred_rank(&self) -> Option<u8> {
        if self.watchdog.is_in_trial() {
            return self.usable_paths().find(|path| path.fabric == Fabric::Tcp).map(|path| path.rank);
        }
        self.calibrated_rank.filter(|rank| self.usable_paths().any(|path| path.rank == *rank))
    }

    /// Returns the least loaded path of the best fabric, unless it is full.
    pub(super) fn least_loaded_path(&mut self, is_in_other_zone: impl FnOnce() -> bool) -> Option<&mut Path> {
        let best = self.preferred_rank().or_else(|| self.usable_paths().map(|path| path.rank).min())?;
        let candidates = self.usable_paths().filter(|path| path.rank == best);
        let first = candidates.clone().next()?;
        let count = candidates.clone().count();
        let mut start = 0;
        let mut used = count;
        let reads_per_path = match (count > 1).then(is_in_other_zone) {
            Some(true) if is_packet_fabric(first.fabric) => Some(READS_PER_REMOTE_PATH),
            Some(false) if first.fabric == Fabric::Tcp => Some(READS_PER_NEAR_STREAM),
            _ => None,
        };
        if let Some(reads_per_path) = reads_per_path {
            let reads: u32 = candidates.clone().map(|path| path.outstanding_reads).sum();
            used = count.min((1 + reads / reads_per_path) as usize);
            // An arbitrary but stable start spreads the peers over the workers of both sides.
            start = first.created_at as usize % count;
        } else if first.fabric == Fabric::Rdma {
            // Few reads at a time still use all rails.
            start = self.next_rail % count;
        }
        let id = candidates.cycle().skip(start).take(used).min_by_key(|path| path.outstanding_reads)?.id;
        self.next_rail = start + 1;
        self.path_mut(id).filter(|path| path.outstanding_reads < path.max_reads)
    }

    /// Frees the slot that a read occupied on a path.
    pub(super) fn release_slot(&mut self, id: PathId) {
        if let Some(path) = self.path_mut(id) {
            path.outstanding_reads = path.outstanding_reads.saturating_sub(1);
            path.foreground_reads = path.foreground_reads.saturating_sub(1);
        }
    }

    /// Updates the fabric that the status shows for this peer.
    pub(super) fn publish_fabric(&self, tcp_rank: u8) {
        let in_use = |set: &&PathSet| match self.forced_fabric {
            Some((forced, _)) => set.validated && set.fabric == forced,
            None => set.validated && set.rank < tcp_rank && self.preferred_rank().is_none(),
        };
        let best = self.fabrics.sets.iter().filter(in_use).min_by_key(|set| set.rank);
        self.counters.set_fabric(best.map_or(Fabric::Tcp, |set| set.fabric));
    }
}

/// The links to all peers.
pub(super) struct Links {
    links: HashMap<NodeId, Link>,
    metrics: Arc<Metrics>,
}

impl Links {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self { links: HashMap::new(), metrics }
    }

    pub(super) fn get_mut(&mut self, node: &NodeId) -> Option<&mut Link> {
        self.links.get_mut(node)
    }

    pub(super) fn get_or_insert(&mut self, node: NodeId) -> &mut Link {
        if self.links.len() >= MAX_LINKS && !self.links.contains_key(&node) {
            self.links.retain(|_, link| link.is_up() || !link.paths.is_empty() || !link.queue.is_empty());
        }
        self.links.entry(node).or_insert_with(|| Link {
            node,
            paths: Vec::new(),
            fabrics: PeerFabrics::default(),
            watchdog: Watchdog::default(),
            queue: VecDeque::new(),
            streams_requested_at: None,
            opening_streams: 0..0,
            forced_fabric: None,
            forced_port: None,
            next_rail: 0,
            calibrated_rank: None,
            counters: self.metrics.peer(&node),
        })
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Link> {
        self.links.values()
    }

    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Link> {
        self.links.values_mut()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_streams_multiply_up_to_the_limit() {
        let mut links = Links::new(Arc::default());
        let link = links.get_or_insert(NodeId::from_bytes([1; 32]));
        let mut plan = |streams, outstanding_reads| {
            link.paths = (0..streams)
                .map(|id| Path { outstanding_reads, ..Path::new(0, id, Fabric::Tcp, 1) })
                .collect();
            link.plan_more_streams(1, 4, 20)
        };
        assert_eq!(plan(1, 2), None);
        assert_eq!(plan(1, 10), Some(3));
        assert_eq!(plan(4, 10), None);
        assert_eq!(plan(4, 64), Some(12));
        assert_eq!(plan(9, 64), None, "the others are still opening");
        assert_eq!(plan(16, 64), Some(4));
        assert_eq!(plan(20, 64), None);
    }
}
