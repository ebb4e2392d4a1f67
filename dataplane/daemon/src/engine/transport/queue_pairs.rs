//! Blocking operations on RDMA queue pairs. Devices are slow to create, connect and destroy them, so these
//! run on task threads.
//!
//! A peer gets one queue pair for each port that reaches it. One is enough, because a device keeps 32 READs
//! per pair in flight. Each read uses the least loaded path, so a slower port gets fewer. All ports of an operation
//! work in parallel, because the kernel waits a second for a neighbour that does not answer.

use std::sync::Arc;
use std::thread;

use velo_fabric::rdma::device::{
    Address, AddressKind, Device, PreparedPair, Queue, RdmaError, Route, select_route,
};
use velo_fabric::rdma::table::{ConnectionInfo, EndpointName};
use velo_object::NodeId;

use super::pairing::pair_ports;
use crate::session::paths::PathOffer;
use crate::session::rails::{
    AcceptedPair, AcceptedPort, Gid, MAX_PAIR_ADDRESSES, OfferedPair, OfferedPort, PairEnd, PortTraits,
};

/// A reservation for one queue pair on a port.
pub(super) struct PairSlot {
    pub(super) port: usize,
    pub(super) traits: PortTraits,
    pub(super) device: Device,
    pub(super) queue: Arc<Queue>,
}

/// A queue pair that is not a path yet. Dropping it may block, so the engine passes it to a worker or a task
/// instead.
pub(super) struct PendingPair {
    pub(super) port: usize,
    traits: PortTraits,
    /// The peer's index of the other port, once it is connected.
    pub(super) remote_port: u8,
    pub(super) prepared: PreparedPair,
    /// The port's addresses, best first.
    pub(super) addresses: Vec<Gid>,
}

/// A step of the negotiation that needs the device.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PairStep {
    Prepare,
    Accept,
    Connect,
}

pub(super) enum PairOperation {
    /// Create queue pairs for this node's offer.
    Prepare(Vec<PairSlot>),
    /// Create queue pairs and connect them to these ports of the peer's offer.
    Accept(Vec<PairSlot>, Vec<OfferedPort>, PathOffer),
    /// Connect offered queue pairs to those in the peer's response.
    Connect(Vec<(PendingPair, AcceptedPort)>),
}

impl PairOperation {
    pub(super) fn step(&self) -> PairStep {
        match self {
            Self::Prepare(_) => PairStep::Prepare,
            Self::Accept(..) => PairStep::Accept,
            Self::Connect(_) => PairStep::Connect,
        }
    }
}

pub(super) enum PairOutcome {
    Prepared,
    Accepted { offer: PathOffer, accepted: Vec<AcceptedPort> },
    Connected,
}

pub(super) struct PairResult {
    pub(super) node: NodeId,
    /// Number of the session that requested the operation.
    pub(super) session: u64,
    pub(super) step: PairStep,
    pub(super) outcome: PairOutcome,
    pub(super) batch: PairBatch,
}

/// The queue pairs that an operation produced, and its failures.
#[derive(Default)]
pub(super) struct PairBatch {
    pub(super) pairs: Vec<PendingPair>,
    /// Ports whose reservation was not used.
    pub(super) unused_ports: Vec<usize>,
    /// The ports that failed. An error without a port concerns all of them.
    pub(super) errors: Vec<(Option<usize>, PairError)>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PairError {
    /// No local address reaches the peer. An immediate retry would not help.
    #[error("no address of this node's RDMA ports has a route to one of the peer's")]
    Unreachable,
    /// A device error, which may be temporary.
    #[error("{0}")]
    Device(String),
}

impl From<RdmaError> for PairError {
    fn from(error: RdmaError) -> Self {
        Self::Device(error.to_string())
    }
}

/// Runs an operation for a session. May block.
pub(super) fn run(node: NodeId, session: u64, operation: PairOperation) -> PairResult {
    let step = operation.step();
    let mut batch = PairBatch::default();
    let outcome = match operation {
        PairOperation::Prepare(slots) => {
            in_parallel(slots, |slot| (slot.port, slot.prepare()))
                .into_iter()
                .for_each(|(port, pair)| batch.add(port, pair));
            PairOutcome::Prepared
        }
        PairOperation::Accept(slots, offered, offer) => {
            PairOutcome::Accepted { offer, accepted: batch.accept(&slots, &offered) }
        }
        PairOperation::Connect(pairs) => {
            let connected = in_parallel(pairs, |(pair, accepted)| (pair.port, pair.connect(&accepted)));
            connected.into_iter().for_each(|(port, pair)| batch.add(port, pair));
            PairOutcome::Connected
        }
    };
    PairResult { node, session, step, outcome, batch }
}

/// Maps each item on a thread of its own, and keeps their order.
fn in_parallel<T: Send, R: Send>(items: impl IntoIterator<Item = T>, work: impl Fn(T) -> R + Sync) -> Vec<R> {
    thread::scope(|scope| {
        let threads: Vec<_> = items.into_iter().map(|item| scope.spawn(|| work(item))).collect();
        threads
            .into_iter()
            .map(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
            .collect()
    })
}

impl PairBatch {
    fn add(&mut self, port: usize, result: Result<PendingPair, PairError>) {
        match result {
            Ok(pair) => self.pairs.push(pair),
            Err(error) => {
                self.unused_ports.push(port);
                self.errors.push((Some(port), error));
            }
        }
    }

    /// Connects each offered port to the slot that suits it best.
    fn accept(&mut self, slots: &[PairSlot], offered: &[OfferedPort]) -> Vec<AcceptedPort> {
        let addresses: Vec<_> = slots.iter().map(|slot| current_addresses(&slot.device)).collect();
        let route = |slot: usize, remote: usize| {
            let remote = &offered[remote].pair;
            // The default prefix of InfiniBand equals that of link-local addresses, but only InfiniBand has LIDs.
            select_route(&addresses[slot], &remote.addresses)
                .filter(|route| (route.from.kind == AddressKind::InfiniBand) == (remote.end.lid != 0))
        };
        let local_traits: Vec<_> = slots.iter().map(|slot| slot.traits).collect();
        let remote_traits: Vec<_> = offered.iter().map(|port| port.traits).collect();
        let pairs =
            pair_ports(&local_traits, &remote_traits, |slot, remote| Some(route(slot, remote)?.reach));
        let unpaired = (0..slots.len()).filter(|slot| pairs.iter().all(|pair| pair.0 != *slot));
        self.unused_ports.extend(unpaired.map(|slot| slots[slot].port));
        self.errors.extend(pairs.is_empty().then_some((None, PairError::Unreachable)));
        let results = in_parallel(pairs, |(slot, remote)| {
            let route = route(slot, remote).ok_or(PairError::Unreachable);
            (
                slots[slot].port,
                route.and_then(|route| slots[slot].accept(route, remote as u8, &offered[remote])),
            )
        });
        let mut accepted = Vec::new();
        for (port, result) in results {
            accepted.extend(result.as_ref().map(|(_, response)| response.clone()));
            self.add(port, result.map(|(pair, _)| pair));
        }
        accepted
    }
}

impl PairSlot {
    fn prepare(&self) -> Result<PendingPair, PairError> {
        let addresses: Vec<_> = current_addresses(&self.device).iter().map(|address| address.gid).collect();
        if addresses.is_empty() {
            return Err(PairError::Device(format!("{} has no address", self.device.port())));
        }
        let sequence = getrandom::u32().map_err(|error| PairError::Device(error.to_string()))? >> 8;
        let prepared = self.device.create_queue_pair(&self.queue, sequence)?;
        Ok(PendingPair { port: self.port, traits: self.traits, remote_port: 0, prepared, addresses })
    }

    fn accept(
        &self,
        Route { from, to, .. }: Route<'_>,
        offer_index: u8,
        remote: &OfferedPort,
    ) -> Result<(PendingPair, AcceptedPort), PairError> {
        let pending = PendingPair { remote_port: remote.port, ..self.prepare()? };
        pending
            .prepared
            .connect(from.gid_index, &to_connection_info(&remote.pair.end, to, &remote.endpoint))?;
        let pair = AcceptedPair { offer_index, to, end: pending.to_pair_end(), from: from.gid };
        let accepted = AcceptedPort { pair, port: self.port as u8, endpoint: pending.endpoint() };
        Ok((pending, accepted))
    }
}

impl PendingPair {
    pub(super) fn to_offer(&self) -> OfferedPort {
        // VLANs share the link-local address of their parent, and an offer lists each address once.
        let is_first = |(index, gid): &(usize, &Gid)| !self.addresses[..*index].contains(gid);
        let addresses = self.addresses.iter().enumerate().filter(is_first).map(|(_, gid)| *gid).collect();
        let pair = OfferedPair { end: self.to_pair_end(), addresses };
        OfferedPort { pair, port: self.port as u8, traits: self.traits, endpoint: self.endpoint() }
    }

    fn endpoint(&self) -> Vec<u8> {
        self.prepared.connection_info().endpoint.as_bytes().to_vec()
    }

    /// Returns the connection parameters in the form that is sent to the peer.
    fn to_pair_end(&self) -> PairEnd {
        let end = self.prepared.connection_info();
        PairEnd {
            number: end.number,
            sequence: end.sequence,
            mtu: end.mtu as u8,
            lid: end.lid as u16,
            reads_in: end.reads_in.clamp(1, u8::MAX.into()) as u8,
        }
    }

    fn connect(
        self,
        AcceptedPort { pair: accepted, port, endpoint }: &AcceptedPort,
    ) -> Result<Self, PairError> {
        let device = self.prepared.device();
        let addresses = current_addresses(device);
        let Some(from) = addresses.iter().find(|address| address.gid == accepted.to) else {
            return Err(PairError::Device(format!("{} does not have the address any more", device.port())));
        };
        self.prepared.connect(from.gid_index, &to_connection_info(&accepted.end, accepted.from, endpoint))?;
        Ok(Self { remote_port: *port, ..self })
    }
}

/// Converts a peer's connection parameters to the form that the device takes.
fn to_connection_info(end: &PairEnd, gid: Gid, endpoint: &[u8]) -> ConnectionInfo {
    ConnectionInfo {
        number: end.number,
        sequence: end.sequence,
        mtu: end.mtu.into(),
        lid: end.lid.into(),
        reads_in: end.reads_in.into(),
        gid,
        endpoint: EndpointName::new(endpoint),
    }
}

fn current_addresses(device: &Device) -> Vec<Address> {
    let mut addresses = device.addresses();
    addresses.truncate(MAX_PAIR_ADDRESSES);
    addresses
}
