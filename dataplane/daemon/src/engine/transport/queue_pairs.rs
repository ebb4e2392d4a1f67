//! Blocking operations on RDMA queue pairs. Devices are slow to create, connect and destroy them, so these
//! run on task threads.
//!
//! A peer gets one queue pair for each port that reaches it. One is enough, because a device keeps 32 READs
//! per pair in flight. Each read uses the least loaded path, so a slower port gets fewer. Addresses and
//! routes are looked up for every connection, because they can change.

use std::sync::Arc;

use velo_fabric::rdma::device::{
    Address, Device, PreparedPair, Queue, RdmaError, addresses_of, select_route,
};
use velo_fabric::rdma::table::ConnectionInfo;
use velo_object::NodeId;

use crate::session::paths::{
    AcceptedPair, Gid, MAX_PAIR_ADDRESSES, OfferedFabric, OfferedPair, PairEnd, PathOffer,
};

/// A reservation for one queue pair on a port.
pub(super) struct PairSlot {
    pub(super) port: usize,
    pub(super) device: Device,
    pub(super) queue: Arc<Queue>,
}

/// A queue pair that is not a path yet. Dropping it may block, so the engine passes it to a worker or a task
/// instead.
pub(super) struct PendingPair {
    pub(super) port: usize,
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
    /// Create queue pairs and connect them to those in the peer's offer.
    Accept(Vec<PairSlot>, PathOffer),
    /// Connect offered queue pairs to those in the peer's response.
    Connect(Vec<(PendingPair, AcceptedPair)>),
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
    Accepted { offer: PathOffer, accepted: Vec<AcceptedPair> },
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
    /// One of the errors, if there were any.
    pub(super) error: Option<PairError>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum PairError {
    /// No local address reaches the peer. An immediate retry would not help.
    #[error("{0}")]
    Unreachable(String),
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
    let (step, mut batch) = (operation.step(), PairBatch::default());
    let outcome = match operation {
        PairOperation::Prepare(slots) => {
            slots.into_iter().for_each(|slot| batch.add(slot.port, slot.prepare()));
            PairOutcome::Prepared
        }
        PairOperation::Accept(slots, offer) => {
            let accepted = batch.accept(slots, &offer);
            PairOutcome::Accepted { offer, accepted }
        }
        PairOperation::Connect(pairs) => {
            pairs.into_iter().for_each(|(pair, accepted)| batch.add(pair.port, pair.connect(&accepted)));
            PairOutcome::Connected
        }
    };
    PairResult { node, session, step, outcome, batch }
}

impl PairBatch {
    fn add(&mut self, port: usize, result: Result<PendingPair, PairError>) {
        match result {
            Ok(pair) => self.pairs.push(pair),
            Err(error) => {
                self.unused_ports.push(port);
                self.error = Some(error);
            }
        }
    }

    /// Connects each offered queue pair to the first free slot that reaches it.
    fn accept(&mut self, slots: Vec<PairSlot>, offer: &PathOffer) -> Vec<AcceptedPair> {
        let mut accepted = Vec::new();
        let mut slots: Vec<_> =
            slots.into_iter().map(|slot| (current_addresses(&slot.device), slot)).collect();
        let offered = offer.fabrics.iter().find_map(|fabric| match fabric {
            OfferedFabric::Rdma(pairs) => Some(pairs),
            OfferedFabric::Packets(_) => None,
        });
        for (offer_index, remote) in offered.into_iter().flatten().enumerate() {
            for (slot_index, (addresses, slot)) in slots.iter().enumerate() {
                match slot.accept(addresses, offer_index, remote) {
                    Ok((pair, response)) => {
                        self.pairs.push(pair);
                        accepted.push(response);
                        slots.swap_remove(slot_index);
                        break;
                    }
                    // A device error is more informative than a port without a route.
                    Err(_) if matches!(self.error, Some(PairError::Device(_))) => {}
                    Err(error) => self.error = Some(error),
                }
            }
        }
        self.unused_ports.extend(slots.iter().map(|(_, slot)| slot.port));
        accepted
    }
}

impl PairSlot {
    fn create(&self, addresses: &[Address]) -> Result<PendingPair, PairError> {
        let mut sequence = [0; 4];
        getrandom::fill(&mut sequence).map_err(|error| PairError::Device(error.to_string()))?;
        let sequence = u32::from_le_bytes(sequence) >> 8;
        let prepared = self.device.create_queue_pair(&self.queue, sequence)?;
        let addresses = addresses.iter().map(|address| address.gid).collect();
        Ok(PendingPair { port: self.port, prepared, addresses })
    }

    fn prepare(&self) -> Result<PendingPair, PairError> {
        let pair = self.create(&current_addresses(&self.device))?;
        if pair.addresses.is_empty() {
            return Err(PairError::Device(format!("{} has no address", self.device.port())));
        }
        Ok(pair)
    }

    fn accept(
        &self,
        addresses: &[Address],
        offer_index: usize,
        remote: &OfferedPair,
    ) -> Result<(PendingPair, AcceptedPair), PairError> {
        let (from, to) = select_route(addresses, &remote.addresses).ok_or_else(|| {
            let reason = format!("no address of {} reaches one of the peer's devices", self.device.port());
            PairError::Unreachable(reason)
        })?;
        let pair = self.create(addresses)?;
        pair.prepared.connect(from.gid_index, &to_connection_info(&remote.end, to))?;
        let accepted =
            AcceptedPair { offer_index: offer_index as u8, to, end: pair.to_pair_end(), from: from.gid };
        Ok((pair, accepted))
    }
}

impl PendingPair {
    pub(super) fn to_offer(&self) -> OfferedPair {
        OfferedPair { end: self.to_pair_end(), addresses: self.addresses.clone() }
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

    fn connect(self, accepted: &AcceptedPair) -> Result<Self, PairError> {
        let device = self.prepared.device();
        let addresses = current_addresses(device);
        let Some(from) = addresses.iter().find(|address| address.gid == accepted.to) else {
            return Err(PairError::Device(format!("{} does not have the address any more", device.port())));
        };
        self.prepared.connect(from.gid_index, &to_connection_info(&accepted.end, accepted.from))?;
        Ok(self)
    }
}

/// Converts a peer's connection parameters to the form that the device takes.
fn to_connection_info(end: &PairEnd, gid: Gid) -> ConnectionInfo {
    ConnectionInfo {
        number: end.number,
        sequence: end.sequence,
        mtu: end.mtu.into(),
        lid: end.lid.into(),
        reads_in: end.reads_in.into(),
        gid,
    }
}

fn current_addresses(device: &Device) -> Vec<Address> {
    let mut addresses = addresses_of(device.port());
    addresses.truncate(MAX_PAIR_ADDRESSES);
    addresses
}
