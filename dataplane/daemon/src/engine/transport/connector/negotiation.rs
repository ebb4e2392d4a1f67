//! Negotiates non-TCP paths over a session: makes, accepts and refuses offers.
//!
//! A packet offer lists port addresses, path numbers, the maximum datagram size and the supported
//! protections. An RDMA offer lists a queue pair for each port that has no path to the peer yet, which a task creates
//! beforehand. Accepted packet paths replace the existing ones of their fabric, and each port has at most one queue pair
//! for a peer, so a peer cannot accumulate paths.

use velo_config::Fabric;
use velo_fabric::PathId;

use super::Connector;
use crate::carrier::{AnyPath, RdmaPath};
use crate::engine::transport::link::{Link, Path, Rail};
use crate::engine::transport::packets::{choose_protection, new_path, supported_protections};
use crate::engine::transport::peer_fabrics::{LocalEndpoints, PathSet, PendingOffer};
use crate::engine::transport::queue_pairs::{
    PairBatch, PairError, PairOperation, PairOutcome, PairResult, PairStep, PendingPair,
};
use crate::engine::transport::workers::Route;
use crate::metrics::FallbackReason;
use crate::notes::Subject;
use crate::session::PeerMessage;
use crate::session::paths::{
    AcceptedFabric, AcceptedPackets, OfferedFabric, OfferedPackets, PacketKind, PathAccept, PathEnd,
    PathMessage, PathOffer, PathProtection, PathRefusal,
};
use crate::session::rails::{AcceptedPort, OfferedRails};

const DECLINED: &str = "that node declines it; unless it has no RDMA, `velo status` there gives the cause";
/// Minimum interval between two offers from one peer.
const MIN_OFFER_INTERVAL_US: u64 = 500_000;

impl Connector {
    /// Offers the fabrics that rank above the link's current one, unless a negotiation is in progress.
    pub(super) fn start_offer(&mut self, now: u64, link: &mut Link) {
        let negotiating = link.fabrics.offer.is_some() || link.fabrics.pair_step.is_some();
        let is_direct = link.fabrics.session.as_ref().is_some_and(|session| !session.relayed);
        let stays_on_tcp =
            self.has_many_sources && link.calibrated_rank.is_some() && link.forced_fabric.is_none();
        link.fabrics.has_port_news &= negotiating;
        if is_direct && !negotiating && !stays_on_tcp && !self.prepare_pairs(now, link) {
            self.send_offer(now, link, Vec::new());
        }
    }

    /// Starts to create queue pairs if RDMA should be offered, and returns whether it did. The offer is then
    /// sent when they are ready.
    fn prepare_pairs(&mut self, now: u64, link: &mut Link) -> bool {
        let Some(rdma) = &mut self.local.rdma else { return false };
        if link.forced_fabric.is_some_and(|(forced, _)| forced != Fabric::Rdma) {
            return false;
        }
        let improves = rdma.rank < link.fabrics.best_rank(self.local.tcp_rank);
        let is_due = improves && link.fabrics.may_offer(now, Fabric::Rdma) || link.fabrics.may_add_rails(now);
        if !is_due {
            return false;
        }
        let slots = rdma.reserve(self.workers.remaining_path_capacity(), |port| !link.has_rail_on(port));
        if slots.is_empty() {
            return false;
        }
        link.fabrics.record_rail_attempt(now);
        link.fabrics.start_attempt(now);
        self.submit(link, PairOperation::Prepare(slots));
        true
    }

    /// Starts a queue pair task. Slots and pairs exist only if there is an RDMA fabric and a session.
    fn submit(&self, link: &mut Link, operation: PairOperation) {
        if let (Some(rdma), Some(session)) = (&self.local.rdma, &link.fabrics.session) {
            link.fabrics.pair_step = Some(operation.step());
            rdma.submit(link.node, session.number, operation);
        }
    }

    fn send_offer(&mut self, now: u64, link: &mut Link, pairs: Vec<PendingPair>) {
        let Some(session) = &link.fabrics.session else { return self.local.discard_pairs(pairs) };
        let best_rank = link.fabrics.best_rank(self.local.tcp_rank);
        let mut fabrics = Vec::new();
        for fabric in &mut self.local.packets {
            let kind = fabric.kind.fabric();
            let count = fabric.path_count();
            let wanted = match link.forced_fabric {
                Some((forced, _)) => forced == kind && link.fabrics.sets.is_empty(),
                None => fabric.rank < best_rank,
            };
            let eligible = wanted && link.fabrics.may_offer(now, kind) && fabric.reaches(session);
            if !eligible || count == 0 || count > self.workers.remaining_path_capacity() {
                continue;
            }
            let Some(ends) = fabric.allocate_endpoints(&mut self.path_serial, session.first_serial, count)
            else {
                continue;
            };
            let offered = OfferedFabric::Packets(OfferedPackets {
                kind: fabric.kind,
                datagram_max_bytes: fabric.datagram_max_bytes,
                protections: supported_protections(session.keying.trusted),
                ends: ends.iter().map(|(_, end)| *end).collect(),
            });
            fabrics.push((fabric.rank, offered, LocalEndpoints::Packets(ends)));
        }
        match &self.local.rdma {
            // An equal rank is allowed, because the new queue pairs may join existing ones.
            Some(rdma) if rdma.rank <= best_rank && rdma.rank < self.local.tcp_rank && !pairs.is_empty() => {
                let rank = rdma.rank;
                let ports = pairs.iter().map(PendingPair::to_offer).collect();
                let offered =
                    OfferedFabric::Rails(OfferedRails { provider: rdma.provider().to_owned(), ports });
                fabrics.push((rank, offered, LocalEndpoints::Pairs(pairs)));
            }
            _ => self.local.discard_pairs(pairs),
        }
        if fabrics.is_empty() {
            return;
        }
        fabrics.sort_by_key(|(rank, ..)| *rank);
        self.offer_number = self.offer_number.wrapping_add(1);
        let mut offer = PathOffer { offer: self.offer_number, fabrics: Vec::new() };
        let mut pending = PendingOffer { number: self.offer_number, sent_at: now, fabrics: Vec::new() };
        for (_, fabric, endpoints) in fabrics {
            pending.fabrics.push((fabric.fabric(), endpoints));
            offer.fabrics.push(fabric);
        }
        link.fabrics.offer = Some(pending);
        link.fabrics.start_attempt(now);
        self.send(link, PathMessage::Offer(offer));
    }

    fn send(&self, link: &Link, message: PathMessage) {
        self.sessions.send(link.node, PeerMessage::Paths(message));
    }

    fn refuse(&self, link: &Link, offer: u32, reason: PathRefusal) {
        self.send(link, PathMessage::Refuse { offer, reason });
    }

    pub(crate) fn handle_message(&mut self, now: u64, link: &mut Link, message: PathMessage) {
        match message {
            PathMessage::Offer(offer) => match self.admit_offer(now, link) {
                Ok(()) => self.respond(now, link, offer, None),
                Err(reason) => self.refuse(link, offer.offer, reason),
            },
            PathMessage::Accept(accept) => self.handle_accept(now, link, accept),
            PathMessage::Refuse { offer, reason } => self.handle_refusal(now, link, offer, reason),
        }
    }

    /// Decides whether to consider the peer's offer, and if so withdraws the local offer. If both sides offer
    /// at once, the side that dialled the session wins.
    fn admit_offer(&mut self, now: u64, link: &mut Link) -> Result<(), PathRefusal> {
        let fabrics = &mut link.fabrics;
        let Some(session) = &fabrics.session else { return Err(PathRefusal::NoneInCommon) };
        if fabrics.offer.is_some() && session.dialled {
            return Err(PathRefusal::Crossed);
        }
        let too_soon = fabrics.last_incoming_offer.is_some_and(|at| now < at + MIN_OFFER_INTERVAL_US);
        if link.forced_fabric.is_some()
            || too_soon
            || !matches!(fabrics.pair_step, None | Some(PairStep::Prepare))
        {
            return Err(PathRefusal::TooSoon);
        }
        fabrics.pair_step = None;
        fabrics.last_incoming_offer = Some(now);
        fabrics.start_attempt(now);
        if let Some(local_offer) = fabrics.offer.take() {
            self.local.discard_offer(local_offer);
        }
        Ok(())
    }

    /// Accepts the first usable fabric of an offer, or refuses it. `rdma_failure` is set if RDMA was tried
    /// already.
    fn respond(&mut self, now: u64, link: &mut Link, offer: PathOffer, rdma_failure: Option<PathRefusal>) {
        let mut refusal = rdma_failure.unwrap_or(PathRefusal::NoneInCommon);
        let Some(session) = &link.fabrics.session.clone() else { return };
        let supported = supported_protections(session.keying.trusted);
        for fabric in &offer.fabrics {
            match fabric {
                OfferedFabric::Packets(offered) => {
                    let index =
                        self.local.packets.iter().position(|local| local.can_accept(offered, session));
                    if let Some(choice) = index.zip(choose_protection(&supported, &offered.protections)) {
                        return self.accept_packets(now, link, offer.offer, choice, offered);
                    }
                }
                OfferedFabric::Rails(offered)
                    if rdma_failure.is_none() && self.has_provider(link, offered) =>
                {
                    // The peer offers only ports whose path it has lost.
                    self.close_rails_to(link, |remote| offered.ports.iter().any(|port| port.port == remote));
                    // Reserve on all free ports, because only the task finds out which ones reach the peer.
                    let capacity = self.workers.remaining_path_capacity();
                    let slots = self
                        .local
                        .rdma
                        .as_mut()
                        .map(|rdma| rdma.reserve(capacity, |port| !link.has_rail_on(port)));
                    if let Some(slots) = slots.filter(|slots| !slots.is_empty()) {
                        let ports = offered.ports.clone();
                        return self.submit(link, PairOperation::Accept(slots, ports, offer));
                    }
                    refusal = PathRefusal::Full;
                }
                OfferedFabric::Rails(_) | OfferedFabric::Rdma(_) => {}
            }
        }
        self.refuse(link, offer.offer, refusal);
    }

    fn has_provider(&self, link: &Link, offered: &OfferedRails) -> bool {
        let Some(rdma) = &self.local.rdma else { return false };
        let is_equal = rdma.provider() == offered.provider;
        if !is_equal {
            self.note_unused_rdma(link, "both nodes need the same `fabric.rdma.provider`");
        }
        is_equal
    }

    /// Reports why a peer has no RDMA path, unless it has one.
    fn note_unused_rdma(&self, link: &Link, reason: &str) {
        if link.rails().next().is_none() {
            let text = format!("rdma to node {} is not in use: {reason}", link.node.short());
            self.metrics.notes.set(Subject::Peer(link.node, Fabric::Rdma), text);
        }
    }

    /// Closes the RDMA paths to some ports of the peer.
    fn close_rails_to(&mut self, link: &mut Link, is_replaced: impl Fn(u8) -> bool) {
        let replaced: Vec<_> = link.rails().filter(|(_, rail)| is_replaced(rail.remote)).collect();
        replaced.into_iter().for_each(|(id, _)| self.close_rail(link, id));
        link.publish_fabric(self.local.tcp_rank);
    }

    fn accept_packets(
        &mut self,
        now: u64,
        link: &mut Link,
        offer: u32,
        (fabric_index, protection): (usize, PathProtection),
        offered: &OfferedPackets,
    ) {
        if offered.ends.len() > self.workers.remaining_path_capacity() {
            return self.refuse(link, offer, PathRefusal::Full);
        }
        let first_serial = link.fabrics.session.as_ref().map_or(0, |session| session.first_serial);
        let fabric = &mut self.local.packets[fabric_index];
        let Some(endpoints) =
            fabric.allocate_endpoints(&mut self.path_serial, first_serial, offered.ends.len())
        else {
            return self.refuse(link, offer, PathRefusal::Full);
        };
        let accepted = AcceptedFabric::Packets(AcceptedPackets {
            kind: offered.kind,
            datagram_max_bytes: fabric.datagram_max_bytes,
            protection,
            ends: endpoints.iter().map(|(_, end)| *end).collect(),
        });
        // A peer offers a lesser fabric only without queue pairs, and their end causes no event here.
        let rank = fabric.rank;
        self.close_sets(link, |set| set.fabric == Fabric::Rdma && set.rank < rank);
        let parameters = (offered.kind, protection, offered.datagram_max_bytes);
        self.add_packet_paths(now, link, parameters, endpoints, &offered.ends);
        self.send(link, PathMessage::Accept(PathAccept { offer, fabric: accepted }));
    }

    fn handle_accept(&mut self, now: u64, link: &mut Link, accept: PathAccept) {
        let fabrics = &mut link.fabrics;
        let Some(mut offer) = fabrics.offer.take_if(|offer| offer.number == accept.offer) else { return };
        let trusted = fabrics.session.as_ref().is_some_and(|session| session.keying.trusted);
        let fabric = accept.fabric.fabric();
        let Some(index) = offer.fabrics.iter().position(|(offered, _)| *offered == fabric) else {
            return self.local.discard_offer(offer);
        };
        // The peer lacks the fabrics that it skipped. For RDMA this may be temporary.
        for &(skipped, _) in &offer.fabrics[..index] {
            if skipped == Fabric::Rdma {
                fabrics.back_off(now, skipped);
            } else {
                fabrics.disable_for_session(skipped);
            }
        }
        if index > 0 && offer.starts_with_rdma() {
            self.note_unused_rdma(link, DECLINED);
        }
        let (_, endpoints) = offer.fabrics.swap_remove(index);
        self.local.discard_offer(offer);
        let valid = match (endpoints, accept.fabric) {
            (LocalEndpoints::Packets(ends), AcceptedFabric::Packets(accepted))
                if accepted.ends.len() <= ends.len()
                    && supported_protections(trusted).contains(&accepted.protection) =>
            {
                let parameters = (accepted.kind, accepted.protection, accepted.datagram_max_bytes);
                self.add_packet_paths(now, link, parameters, ends, &accepted.ends);
                true
            }
            (LocalEndpoints::Pairs(pairs), AcceptedFabric::Rails(accepted)) => {
                self.connect_pairs(link, pairs, accepted)
            }
            _ => false,
        };
        if !valid {
            let detail = "the peer's response does not match the offer";
            self.handle_attempt_failure(now, link, fabric, FallbackReason::Protocol, detail);
        }
    }

    /// Starts to connect the accepted queue pairs, and discards the others. Returns false if none matches the
    /// offer.
    fn connect_pairs(
        &mut self,
        link: &mut Link,
        pairs: Vec<PendingPair>,
        accepted: Vec<AcceptedPort>,
    ) -> bool {
        let mut pairs: Vec<_> = pairs.into_iter().map(Some).collect();
        let take_match = |accepted: AcceptedPort| {
            let pair = pairs.get_mut(usize::from(accepted.pair.offer_index))?;
            Some((pair.take_if(|pair| pair.addresses.contains(&accepted.pair.to))?, accepted))
        };
        let matched: Vec<_> = accepted.into_iter().filter_map(take_match).collect();
        self.local.discard_pairs(pairs.into_iter().flatten().collect());
        if matched.is_empty() {
            return false;
        }
        self.submit(link, PairOperation::Connect(matched));
        true
    }

    fn handle_refusal(&mut self, now: u64, link: &mut Link, number: u32, reason: PathRefusal) {
        let fabrics = &mut link.fabrics;
        let Some(offer) = fabrics.offer.take_if(|offer| offer.number == number) else { return };
        for &(fabric, _) in &offer.fabrics {
            match reason {
                // The peer's own offer is in transit.
                PathRefusal::Crossed => {}
                // Additional rails have their own backoff.
                _ if fabrics.is_validated(fabric) => {}
                // Reachability between RDMA ports changes with their links and addresses.
                PathRefusal::NoneInCommon if fabric == Fabric::Rdma => fabrics.back_off_longest(now, fabric),
                PathRefusal::NoneInCommon => fabrics.disable_for_session(fabric),
                PathRefusal::TooSoon | PathRefusal::Full => fabrics.back_off(now, fabric),
            }
        }
        if offer.starts_with_rdma() && matches!(reason, PathRefusal::NoneInCommon | PathRefusal::Full) {
            self.note_unused_rdma(link, DECLINED);
        }
        self.local.discard_offer(offer);
        if reason != PathRefusal::Crossed {
            tracing::debug!(peer = link.node.short(), ?reason, "only TCP streams are available");
            self.fall_back(now, link);
        }
    }

    /// Continues the negotiation after a queue pair task, unless the session or the attempt has ended since.
    pub(crate) fn handle_pair_result(&mut self, now: u64, link: Option<&mut Link>, result: PairResult) {
        let PairResult { session, step, outcome, batch, .. } = result;
        let PairBatch { pairs, unused_ports, mut errors } = batch;
        if let Some(rdma) = &mut self.local.rdma {
            unused_ports.into_iter().for_each(|port| rdma.release(port));
        }
        let is_current = |link: &&mut Link| {
            link.fabrics.session.as_ref().is_some_and(|current| current.number == session)
                && link.fabrics.pair_step == Some(step)
        };
        let Some(link) = link.filter(is_current) else { return self.local.discard_pairs(pairs) };
        link.fabrics.pair_step = None;
        for (port, error) in &errors {
            if let Some(port) = port.filter(|_| !pairs.is_empty() || link.rails().next().is_some()) {
                self.note_rail(link, port, &format!("is not in use: {error}"));
            }
        }
        let error = errors.pop().map(|(_, error)| error);
        let refusal = match &error {
            Some(PairError::Device(_)) => PathRefusal::Full,
            _ => PathRefusal::NoneInCommon,
        };
        let detail = error.map(|error| error.to_string()).unwrap_or_default();
        match outcome {
            PairOutcome::Prepared => {
                if pairs.is_empty() && link.rails().next().is_none() {
                    link.fabrics.back_off(now, Fabric::Rdma);
                    self.metrics.record_fallback(Fabric::Rdma, FallbackReason::Device);
                    self.note_unused_rdma(link, &detail);
                }
                self.send_offer(now, link, pairs);
            }
            PairOutcome::Accepted { offer, .. } if pairs.is_empty() => {
                self.note_unused_rdma(link, &detail);
                self.respond(now, link, offer, Some(refusal))
            }
            PairOutcome::Accepted { offer, accepted } => {
                self.add_rdma_paths(now, link, pairs, false);
                let accept = PathAccept { offer: offer.offer, fabric: AcceptedFabric::Rails(accepted) };
                self.send(link, PathMessage::Accept(accept));
            }
            PairOutcome::Connected if pairs.is_empty() => {
                self.handle_attempt_failure(now, link, Fabric::Rdma, FallbackReason::Device, &detail);
            }
            PairOutcome::Connected => self.add_rdma_paths(now, link, pairs, true),
        }
    }

    /// `parameters` are the fabric, the protection and the peer's maximum datagram size.
    fn add_packet_paths(
        &mut self,
        now: u64,
        link: &mut Link,
        parameters: (PacketKind, PathProtection, u32),
        local_ends: Vec<(usize, PathEnd)>,
        remote_ends: &[PathEnd],
    ) {
        let Some(session) = &link.fabrics.session.clone() else { return };
        let node = link.node;
        let paths = local_ends.into_iter().zip(remote_ends).map(|((worker, local), &remote)| {
            let build =
                move |id| AnyPath::Packet(Box::new(new_path(id, node, session, parameters, (local, remote))));
            (worker, None, build)
        });
        let fabric = parameters.0.fabric();
        self.close_sets(link, |set| set.fabric == fabric);
        self.add_paths(now, link, fabric, paths.collect());
    }

    /// The side that connected last is the `initiator`, and sends the first handshake message.
    fn add_rdma_paths(&mut self, now: u64, link: &mut Link, pairs: Vec<PendingPair>, initiator: bool) {
        self.close_rails_to(link, |remote| pairs.iter().any(|pair| pair.remote_port == remote));
        let Some(rdma) = &self.local.rdma else { return };
        let peer = link.node;
        let paths = pairs.into_iter().map(|PendingPair { port, remote_port, prepared, .. }| {
            let build = move |id| AnyPath::Rdma(Box::new(RdmaPath { id, peer, prepared, initiator }));
            (rdma.worker_of(port), Some(Rail { local: port, remote: remote_port }), build)
        });
        let paths = paths.collect();
        self.add_paths(now, link, Fabric::Rdma, paths);
    }

    /// Passes new paths to their workers, and adds them to the set of their fabric.
    fn add_paths(
        &mut self,
        now: u64,
        link: &mut Link,
        fabric: Fabric,
        paths: Vec<(usize, Option<Rail>, impl FnOnce(PathId) -> AnyPath)>,
    ) {
        let Some(rank) = self.local.rank_of(fabric) else { return };
        let existing = link.fabrics.sets.extract_if(.., |set| set.fabric == fabric).next();
        let mut set =
            existing.unwrap_or(PathSet { fabric, rank, paths: Vec::new(), validated: false, since: now });
        for (worker, rail, build) in paths {
            let id = self.workers.add_path(Route { worker, node: link.node, fabric }, &link.counters, build);
            set.paths.push(id);
            let mut path = Path::new(now, id, fabric, rank);
            path.rail = rail;
            link.paths.push(path);
        }
        link.fabrics.sets.push(set);
    }
}
