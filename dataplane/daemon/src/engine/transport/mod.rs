//! [`Transport`]: queues reads for each peer, and posts them on the best available path.
//!
//! `net.fabrics` lists the fabrics in order of preference. A fabric's position in that list is its *rank*.
//!
//! 1. When there is something to read from a peer, this node offers it the fabrics that rank above TCP. The
//!    peer accepts the first one that it has too. TCP streams wait at most 150 ms for this, and only in the
//!    first attempt of a session. A peer in another zone gets the offer before the first read.
//! 2. Both sides add the same paths. A path takes no reads until it is *validated*: traffic has passed in
//!    both directions. From then on all reads use that fabric, unless the calibration prefers TCP.
//! 3. If the fabric fails, its reads are queued again and TCP streams take over. It is offered again after a
//!    backoff of 2 s to 5 min, if there is something to read.
//! 4. The end of a session closes its paths.
//!
//! Each stream costs a handshake. So a node with many sources opens nothing before the first read from a peer, then
//! one stream, and more only while reads queue on it. It offers no fabric that the calibration would not use.
//!
//! **Architecture invariant:** TCP carries whatever no other fabric does. A failed fabric costs time, never a
//! job.

mod backoff;
mod connector;
mod link;
mod packets;
mod pairing;
mod peer_fabrics;
mod queue_pairs;
mod rdma;
mod rdma_setup;
#[cfg(test)]
mod tests;
mod watchdog;
mod workers;

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use velo_config::Fabric;
use velo_fabric::pool::{Buffer, IdleWatch, Pool};
use velo_fabric::{PathError, PathId, Read, ReadError};
use velo_files::mapped::Place;
use velo_object::NodeId;
use velo_swarm::Tag;

use self::connector::Connector;
pub(super) use self::connector::LocalFabrics;
use self::link::{Links, is_packet_fabric};
pub(super) use self::packets::PacketFabric;
use self::rdma::DeviceEvent;
pub(super) use self::rdma::{DeviceResult, RdmaFabric};
pub(super) use self::rdma_setup::RdmaSetup;
pub(super) use self::workers::Workers;
use super::calibration::{CalibrationResult, Calibrator};
use super::peers::Peers;
use crate::landing::Preparation;
use crate::metrics::{Metrics, add};
use crate::session::paths::PathMessage;
use crate::session::{DataStream, PathKeying};
use crate::verify::OnComplete;
use crate::worker::{Command, WorkerEvent};

/// A node with more sources than this opens paths only as its reads need them.
const FEW_SOURCES: usize = 8;
/// Interval at which the zones of all peers are looked up again. A session can start before its peer is known.
const ZONE_CHECK_US: u64 = 2_000_000;

pub(super) struct Transport {
    links: Links,
    /// Contains every peer whose read queue is not empty.
    backlog: HashSet<NodeId>,
    /// Number of reads that workers have not reported on yet.
    posted_reads: usize,
    connector: Connector,
    calibrator: Calibrator,
    /// The time at which all links last got the calibration's preference, and that preference.
    calibrated_links: (u64, Option<u8>),
    /// Receive buffers.
    pool: Pool,
    idle_pool: IdleWatch,
    sessions: Arc<dyn Peers>,
    metrics: Arc<Metrics>,
}

/// The result of [`Transport::next_read`].
pub(super) enum NextRead {
    Ready(Reservation),
    /// The peer's queue is empty, or it has no free path.
    NoneForPeer,
    NoBuffer,
}

/// A dequeued read with a buffer and a slot on a path. Follow with [`Transport::post`] or
/// [`Transport::release_slot`].
pub(super) struct Reservation {
    pub(super) tag: Tag,
    pub(super) path: PathId,
    pub(super) buffer: Buffer,
}

/// Reads.
impl Transport {
    pub(super) fn new(
        workers: Workers,
        fabrics: LocalFabrics,
        calibrator: Calibrator,
        pool: Pool,
        sessions: Arc<dyn Peers>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            links: Links::new(metrics.clone()),
            backlog: HashSet::new(),
            posted_reads: 0,
            connector: Connector::new(workers, fabrics, sessions.clone(), metrics.clone()),
            calibrator,
            calibrated_links: (0, None),
            pool,
            idle_pool: IdleWatch::default(),
            sessions,
            metrics,
        }
    }

    pub(super) fn enqueue(&mut self, node: NodeId, tag: Tag) {
        self.links.get_or_insert(node).queue.push_back(tag);
        self.backlog.insert(node);
    }

    pub(super) fn enqueue_front(&mut self, node: NodeId, tag: Tag) {
        self.links.get_or_insert(node).queue.push_front(tag);
        self.backlog.insert(node);
    }

    /// Queues a read again after a negotiated path rejected it, and closes that path.
    pub(super) fn reroute(&mut self, now: u64, node: NodeId, path: PathId, tag: Tag) {
        self.enqueue_front(node, tag);
        self.connector.close_broken(now, self.links.get_or_insert(node), path);
    }

    pub(super) fn cancel(&mut self, node: NodeId, tag: Tag) {
        let Some(link) = self.links.get_mut(&node) else { return };
        if let Some(position) = link.queue.iter().position(|queued| *queued == tag) {
            link.queue.remove(position);
            return;
        }
        // Paths that do not have the read ignore the command.
        for path in &link.paths {
            self.connector.workers.send_for_path(path.id, Command::Cancel(path.id, tag));
        }
    }

    /// Returns the peers that may have queued reads.
    pub(super) fn backlog(&self) -> Vec<NodeId> {
        self.backlog.iter().copied().collect()
    }

    /// Dequeues a peer's next read if a path and a buffer are free. Drops tags for which `is_live` is false.
    pub(super) fn next_read(&mut self, now: u64, node: NodeId, is_live: impl Fn(Tag) -> bool) -> NextRead {
        let Some(link) = self.links.get_mut(&node) else { return NextRead::NoneForPeer };
        while link.queue.front().is_some_and(|tag| !is_live(*tag)) {
            link.queue.pop_front();
        }
        let Some(&tag) = link.queue.front() else {
            self.backlog.remove(&node);
            return NextRead::NoneForPeer;
        };
        if !link.has_usable_path() {
            self.connector.ensure_paths(now, link);
            return NextRead::NoneForPeer;
        }
        let Some(path) = link.least_loaded_path(|| self.sessions.distance(&node) > 1) else {
            return NextRead::NoneForPeer;
        };
        let Some(buffer) = self.pool.take() else { return NextRead::NoBuffer };
        path.outstanding_reads += 1;
        let path = path.id;
        link.queue.pop_front();
        NextRead::Ready(Reservation { tag, path, buffer })
    }

    /// Sends a read to the worker of its path. Returns the path's fabric. A packet path yields to other
    /// traffic while it has only background reads.
    pub(super) fn post(
        &mut self,
        path: PathId,
        read: Read,
        on_complete: OnComplete,
        is_background: bool,
    ) -> Option<Fabric> {
        let route = self.connector.workers.route(path)?;
        if is_packet_fabric(route.fabric)
            && let Some(link) = self.links.get_mut(&route.node)
        {
            link.watchdog.last_read = Some((path, read.tag));
            if let Some(changed) = link.path_mut(path).and_then(|path| path.record_priority(is_background)) {
                self.connector.workers.send(route.worker, Command::SetBackground(path, changed));
            }
        }
        self.connector.workers.send(route.worker, Command::Read(path, read, on_complete));
        self.posted_reads += 1;
        Some(route.fabric)
    }

    /// Returns what must happen before a path can write to a piece of the memory tier.
    pub(super) fn preparation(&self, path: PathId, place: Place) -> Option<Preparation> {
        let route = self.connector.workers.route(path)?;
        let device = match route.fabric {
            Fabric::Rdma => Some(self.connector.local.rdma.as_ref()?.files_of_worker(route.worker)?),
            _ => None,
        };
        Some(Preparation { place, device })
    }

    /// Frees the slot that a read occupied on a path.
    pub(super) fn release_slot(&mut self, path: PathId) {
        if let Some(link) =
            self.connector.workers.route(path).and_then(|route| self.links.get_mut(&route.node))
        {
            link.release_slot(path);
        }
    }

    pub(super) fn read_completed(&mut self, now: u64, path: PathId, bytes: u64) {
        self.posted_reads = self.posted_reads.saturating_sub(1);
        let Some(route) = self.connector.workers.route(path) else { return };
        if self.calibrator.is_measuring() && self.sessions.distance(&route.node) <= 1 {
            self.calibrator.record(now, route.fabric, bytes);
        }
        if let Some(link) = self.links.get_mut(&route.node) {
            link.release_slot(path);
            add(&link.counters.received_bytes, bytes);
            if route.fabric != Fabric::Tcp {
                link.watchdog.record_response(bytes);
            } else if link.watchdog.is_in_trial() {
                self.connector.handle_lost_trial(now, link);
            }
        }
    }

    pub(super) fn read_failed(&mut self, path: PathId, error: ReadError) {
        // Any error but a cancellation is a response of the peer, or ends the path.
        if error != ReadError::Cancelled
            && let Some(route) =
                self.connector.workers.route(path).filter(|route| route.fabric != Fabric::Tcp)
            && let Some(link) = self.links.get_mut(&route.node)
        {
            link.watchdog.record_response(0);
        }
        self.posted_reads = self.posted_reads.saturating_sub(1);
        self.release_slot(path);
    }

    pub(super) fn posted_reads(&self) -> usize {
        self.posted_reads
    }

    /// Removes and returns the queued reads of peers to which no path opened in time.
    pub(super) fn take_pathless_reads(&mut self, now: u64) -> Vec<Tag> {
        let mut tags = Vec::new();
        self.backlog.retain(|node| match self.links.get_mut(node) {
            Some(link) if !link.has_usable_path() && link.has_stream_request_expired(now) => {
                tags.extend(link.queue.drain(..));
                false
            }
            _ => true,
        });
        tags
    }

    /// Returns the receive pool's memory to the system if it has been unused for a while.
    pub(super) fn release_idle_memory(&mut self) {
        self.idle_pool.release_if_idle(&self.pool, Instant::now());
    }
}

/// Sessions, paths and ports.
impl Transport {
    pub(super) fn handle_session_up(
        &mut self,
        node: NodeId,
        address: SocketAddr,
        incoming: bool,
        keying: PathKeying,
    ) {
        let link = self.links.get_or_insert(node);
        // The first reads can come before the next tick.
        let prefers_tcp = self.calibrator.prefers_tcp() && self.sessions.distance(&node) <= 1;
        link.calibrated_rank = prefers_tcp.then_some(self.connector.local.tcp_rank);
        self.connector.start_session(link, address, incoming, keying);
    }

    /// Closes all paths to a peer, and returns its queued reads.
    pub(super) fn handle_session_down(&mut self, node: NodeId) -> Vec<Tag> {
        let Some(link) = self.links.get_mut(&node) else { return Vec::new() };
        link.paths.iter().for_each(|path| self.connector.workers.close_path(path.id));
        self.connector.end_session(link);
        self.backlog.remove(&node);
        link.queue.drain(..).collect()
    }

    pub(super) fn add_stream(&mut self, now: u64, node: NodeId, stream: DataStream) {
        match self.links.get_mut(&node).filter(|link| link.is_up()) {
            Some(link) => self.connector.add_stream(now, link, stream),
            // Streams are closed when their session ends, so this one would stay open forever.
            None => tracing::debug!(peer = node.short(), "dropping a data stream that has no session"),
        }
    }

    pub(super) fn set_source_count(&mut self, count: usize) {
        self.connector.has_many_sources = count > FEW_SOURCES;
    }

    /// Starts to open paths to a peer that has wanted content, so that the first read need not wait for them.
    pub(super) fn prepare_paths(&mut self, now: u64, node: NodeId) {
        if !self.connector.has_many_sources || self.sessions.distance(&node) > 1 {
            self.connector.ensure_paths(now, self.links.get_or_insert(node));
        }
    }

    /// Restricts reads from a peer to one fabric, and perhaps one of its ports. `None` lifts the restriction.
    pub(super) fn force_fabric(
        &mut self,
        now: u64,
        node: NodeId,
        fabric: Option<Fabric>,
        port: Option<&str>,
    ) {
        self.connector.force_fabric(now, self.links.get_or_insert(node), fabric, port);
    }

    pub(super) fn handle_path_message(&mut self, now: u64, node: NodeId, message: PathMessage) {
        self.connector.handle_message(now, self.links.get_or_insert(node), message);
    }

    pub(super) fn handle_path_validated(&mut self, now: u64, path: PathId) {
        if let Some(route) = self.connector.workers.route(path) {
            self.connector.handle_validated(now, self.links.get_or_insert(route.node), path);
        }
    }

    pub(super) fn handle_path_closed(&mut self, now: u64, path: PathId, node: NodeId, error: &PathError) {
        let route = self.connector.workers.remove_route(path);
        tracing::debug!(peer = node.short(), path, %error, "path closed");
        let link = self.links.get_or_insert(node);
        link.set_usable(path, false);
        if let Some(route) = route.filter(|route| route.fabric != Fabric::Tcp) {
            self.connector.handle_closed(now, link, path, route, error);
        }
        link.paths.retain(|other| other.id != path);
    }

    /// Handles the failure of an RDMA port. Packet ports report their failures through their paths.
    pub(super) fn handle_port_failed(&mut self, worker: usize, reason: &str) {
        self.connector.handle_port_failure(worker, Fabric::Rdma, reason);
    }

    pub(super) fn handle_port_released(&mut self, now: u64, worker: usize) {
        if let Some(rdma) = &mut self.connector.local.rdma {
            rdma.schedule_reopen(now, worker);
        }
    }

    pub(super) fn handle_device_result(&mut self, now: u64, DeviceResult(event): DeviceResult) {
        match event {
            DeviceEvent::Pairs(result) => {
                self.connector.handle_pair_result(now, self.links.get_mut(&result.node), result)
            }
            DeviceEvent::Reopened { port, result } => {
                let Some(rdma) = &mut self.connector.local.rdma else { return };
                if let Some((worker, carrier)) = rdma.handle_reopened(now, port, result, &self.metrics) {
                    self.connector.workers.send(worker, Command::ReplaceCarrier(Box::new(carrier)));
                    self.handle_port_news(now);
                }
            }
        }
    }

    /// Offers RDMA again, because a port is back or has new addresses. A peer that only reads cannot know that.
    fn handle_port_news(&mut self, now: u64) {
        for link in self.links.iter_mut() {
            link.fabrics.reset_backoff(now, Fabric::Rdma);
            link.fabrics.has_port_news = link.fabrics.was_attempted();
        }
    }

    /// Opens more TCP streams to the peers whose streams are busy, up to `max_streams` each.
    pub(super) fn scale_streams(&mut self, max_streams: usize) {
        if self.posted_reads == 0 {
            return;
        }
        let LocalFabrics { tcp_rank, streams_per_peer, .. } = self.connector.local;
        // With few sources, the usual streams were requested at the start.
        let usual_streams = if self.connector.has_many_sources { streams_per_peer } else { 0 };
        for link in self.links.iter_mut().filter(|link| link.is_up()) {
            if let Some(count) = link.plan_more_streams(tcp_rank, usual_streams, max_streams) {
                self.sessions.open_streams(link.node, count);
            }
        }
    }

    /// Runs the timers of ports, offers and paths.
    pub(super) fn maintain_paths(&mut self, now: u64) {
        if let Some(rdma) = &mut self.connector.local.rdma {
            rdma.reopen_due_ports(now);
            if rdma.take_address_change() {
                self.handle_port_news(now);
            }
        } else if self.connector.local.packets.is_empty() {
            return;
        }
        for link in self.links.iter_mut().filter(|link| link.is_up()) {
            self.connector.maintain(now, link);
        }
    }

    /// Advances the calibration, and applies its preference to the peers in this zone. `busy` means that
    /// reads are outstanding. Returns a new result to be saved.
    pub(super) fn calibrate(&mut self, now: u64, busy: bool) -> Option<CalibrationResult> {
        // In a swarm the rate depends on the neighbours' pieces, and a trial would open a UDP path to each of them.
        if self.connector.has_many_sources {
            self.calibrator.postpone();
        }
        let result = self.calibrator.tick(now, busy, &self.metrics.gauges);
        let tcp_rank = self.connector.local.tcp_rank;
        let rank = self.calibrator.prefers_tcp().then_some(tcp_rank);
        let (applied_at, applied_rank) = self.calibrated_links;
        let updates_all = rank != applied_rank || now >= applied_at + ZONE_CHECK_US;
        if updates_all {
            self.calibrated_links = (now, rank);
        }
        for link in self.links.iter_mut().filter(|link| updates_all || link.has_reads()) {
            if !link.is_up() || (rank.is_none() && link.calibrated_rank.is_none()) {
                continue;
            }
            link.calibrated_rank = rank.filter(|_| self.sessions.distance(&link.node) <= 1);
            if link.calibrated_rank.is_some() && link.has_posted_reads() {
                self.connector.ensure_paths(now, link);
            }
            link.publish_fabric(tcp_rank);
        }
        result
    }

    /// Returns (failed fabric, fabric in use) for each failed fabric of each connected peer.
    pub(super) fn degraded_fabrics(&self) -> impl Iterator<Item = (Fabric, Fabric)> {
        self.links.iter().filter(|link| link.is_up()).flat_map(|link| {
            let actual = link.counters.fabric();
            link.fabrics.failing().filter(move |failed| *failed != actual).map(move |failed| (failed, actual))
        })
    }

    /// Adds a usable path that exists only in the engine's tables.
    #[cfg(test)]
    pub(super) fn add_fake_path(&mut self, node: NodeId, worker: usize, fabric: Fabric, rank: u8) -> PathId {
        let id = self.connector.workers.add_route(workers::Route { worker, node, fabric });
        let link = self.links.get_or_insert(node);
        link.paths.push(link::Path::new(0, id, fabric, rank));
        link.set_usable(id, true);
        if fabric != Fabric::Tcp {
            let set = peer_fabrics::PathSet { fabric, rank, paths: vec![id], validated: true, since: 0 };
            link.fabrics.sets.push(set);
        }
        id
    }
}

/// Threads.
impl Transport {
    pub(super) fn has_events(&self) -> bool {
        self.connector.workers.has_events()
    }

    pub(super) fn take_events(&mut self) -> Vec<WorkerEvent> {
        self.connector.workers.take_events()
    }

    pub(super) fn flush(&mut self) {
        self.connector.workers.flush();
    }

    pub(super) fn stop_workers(&mut self) {
        self.connector.workers.stop();
    }

    pub(super) fn stop_device_tasks(&self) {
        if let Some(rdma) = &self.connector.local.rdma {
            rdma.stop_tasks();
        }
    }
}
