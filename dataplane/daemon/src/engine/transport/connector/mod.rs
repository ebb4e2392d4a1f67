//! [`Connector`]: owns this node's fabrics, and opens and closes the paths of one [`Link`] at a time.
//!
//! This file handles sessions and TCP streams. `negotiation` establishes other paths, and `failover` handles
//! their validation and their failure.

mod failover;
mod negotiation;

use std::net::SocketAddr;
use std::sync::Arc;

use velo_config::Fabric;
use velo_fabric::PathId;
use velo_fabric::tcp::TcpPath;

use super::link::{Link, Path};
use super::packets::PacketFabric;
use super::peer_fabrics::{LocalEndpoints, PathSet, PendingOffer, SessionParams};
use super::queue_pairs::PendingPair;
use super::rdma::RdmaFabric;
use super::workers::{Route, Workers};
use crate::carrier::AnyPath;
use crate::engine::peers::Peers;
use crate::metrics::{Metrics, add};
use crate::session::{DataStream, PathKeying};

/// Maximum number of TCP streams with one peer, whichever side opened them.
const MAX_STREAMS_PER_PEER: usize = 64;

/// The fabrics that this node has opened.
pub(crate) struct LocalFabrics {
    /// Time without any data after which a path closes.
    pub(crate) stall_timeout_us: u64,
    pub(crate) packets: Vec<PacketFabric>,
    pub(crate) rdma: Option<RdmaFabric>,
    /// Position of TCP in the order of preference.
    pub(crate) tcp_rank: u8,
    /// Number of TCP streams to open to a source.
    pub(crate) streams_per_peer: usize,
}

impl LocalFabrics {
    pub(crate) fn has_only_udp_and_tcp(&self) -> bool {
        self.rdma.is_none() && self.packets.iter().map(|fabric| fabric.kind.fabric()).eq([Fabric::Udp])
    }

    pub(super) fn rank_of(&self, fabric: Fabric) -> Option<u8> {
        match fabric {
            Fabric::Tcp => Some(self.tcp_rank),
            Fabric::Rdma => self.rdma.as_ref().map(|rdma| rdma.rank),
            _ => self.packets.iter().find(|local| local.kind.fabric() == fabric).map(|local| local.rank),
        }
    }

    fn discard_pairs(&mut self, pairs: Vec<PendingPair>) {
        if let Some(rdma) = &mut self.rdma {
            rdma.discard(pairs);
        }
    }

    /// Releases the resources of an offer that will not be used.
    fn discard_offer(&mut self, offer: PendingOffer) {
        for (_, endpoints) in offer.fabrics {
            if let LocalEndpoints::Pairs(pairs) = endpoints {
                self.discard_pairs(pairs);
            }
        }
    }
}

pub(super) struct Connector {
    pub(super) workers: Workers,
    pub(super) local: LocalFabrics,
    /// Whether this node has so many sources that it reads little or nothing from most of them.
    pub(super) has_many_sources: bool,
    /// The most recently allocated numbers.
    path_serial: u64,
    offer_number: u32,
    session_number: u64,
    sessions: Arc<dyn Peers>,
    metrics: Arc<Metrics>,
}

impl Connector {
    pub(super) fn new(
        workers: Workers,
        local: LocalFabrics,
        sessions: Arc<dyn Peers>,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self {
            workers,
            local,
            has_many_sources: false,
            path_serial: 0,
            offer_number: 0,
            session_number: 0,
            sessions,
            metrics,
        }
    }

    pub(super) fn start_session(
        &mut self,
        link: &mut Link,
        address: SocketAddr,
        incoming: bool,
        keying: PathKeying,
    ) {
        // Existing negotiated paths use the keys of the previous session.
        self.end_session(link);
        self.session_number += 1;
        link.fabrics.session = Some(SessionParams {
            number: self.session_number,
            keying,
            dialled: !incoming,
            relayed: self.sessions.is_relayed(&link.node),
            address: address.ip().to_canonical(),
            first_serial: self.path_serial,
        });
    }

    /// Closes a link's negotiated paths and clears its session state. TCP streams stay open.
    pub(super) fn end_session(&mut self, link: &mut Link) {
        if let Some(offer) = link.fabrics.offer.take() {
            self.local.discard_offer(offer);
        }
        self.close_sets(link, |_| true);
        link.fabrics.end_session();
        link.streams_requested_at = None;
        link.publish_fabric(self.local.tcp_rank);
    }

    /// Offers better fabrics to the peer, and opens TCP streams unless a better fabric is in use or imminent.
    pub(super) fn ensure_paths(&mut self, now: u64, link: &mut Link) {
        self.start_offer(now, link);
        let awaits_offer = link.calibrated_rank.is_none() && link.fabrics.delays_streams(now);
        if link.uses_better_fabric(self.local.tcp_rank) || awaits_offer {
            return;
        }
        let wanted = if self.has_many_sources { 1 } else { self.local.streams_per_peer };
        let missing = wanted.saturating_sub(link.count_paths(self.local.tcp_rank));
        let may_request = link.streams_requested_at.is_none() || link.has_stream_request_expired(now);
        if link.is_up() && may_request && missing > 0 {
            link.streams_requested_at = Some(now);
            self.sessions.open_streams(link.node, missing);
        }
    }

    pub(super) fn add_stream(&mut self, now: u64, link: &mut Link, DataStream { tcp, tls }: DataStream) {
        if link.count_paths(self.local.tcp_rank) >= MAX_STREAMS_PER_PEER {
            return add(&self.metrics.counters.peer_limit_total, 1);
        }
        let route = Route { worker: self.workers.next_tcp_worker(), node: link.node, fabric: Fabric::Tcp };
        let build = |id| AnyPath::Tcp(Box::new(TcpPath { id, peer: route.node, stream: tcp, tls }));
        let id = self.workers.add_path(route, &link.counters, build);
        link.paths.push(Path::new(now, id, Fabric::Tcp, self.local.tcp_rank));
    }

    pub(super) fn force_fabric(
        &mut self,
        now: u64,
        link: &mut Link,
        fabric: Option<Fabric>,
        port: Option<&str>,
    ) {
        link.forced_port = port.and_then(|port| self.local.rdma.as_ref()?.find_port(port));
        link.forced_fabric = fabric.and_then(|fabric| Some((fabric, self.local.rank_of(fabric)?)));
        if let Some(fabric) = fabric.filter(|fabric| *fabric != Fabric::Tcp) {
            // If a better fabric stayed open, the peer would close the forced one as redundant.
            self.close_sets(link, |set| set.fabric != fabric);
            link.fabrics.reset_backoff(now, fabric);
        }
        link.publish_fabric(self.local.tcp_rank);
    }

    /// Closes one RDMA path. It stays in the link until its worker confirms.
    fn close_rail(&mut self, link: &mut Link, id: PathId) {
        link.fabrics.remove_path(id);
        link.set_usable(id, false);
        self.workers.close_path(id);
    }

    /// Closes the matching path sets. Their paths stay in the link until the workers confirm.
    fn close_sets(&mut self, link: &mut Link, matches: impl Fn(&PathSet) -> bool) {
        let closed = link.fabrics.sets.extract_if(.., |set| matches(set));
        for id in closed.flat_map(|set| set.paths).collect::<Vec<_>>() {
            link.set_usable(id, false);
            self.workers.close_path(id);
        }
    }
}
