//! The parts of offers and their responses that describe RDMA ports and queue pairs.

use serde::{Deserialize, Serialize};
use velo_fabric::rdma::table::ENDPOINT_BYTES;

/// Maximum number of RDMA ports of a node.
pub const MAX_RAILS: usize = 64;
/// Maximum number of addresses of an RDMA port.
pub const MAX_PAIR_ADDRESSES: usize = 16;

/// The RDMA ports that a node offers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedRails {
    /// The provider of libfabric, or empty for libibverbs. Both nodes need the same.
    pub provider: String,
    /// 1 to [`MAX_RAILS`] ports.
    pub ports: Vec<OfferedPort>,
}

/// A port with a new queue pair.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedPort {
    /// The queue pair.
    pub pair: OfferedPair,
    /// The sender's index of the port. The queue pair replaces an earlier one of that port.
    pub port: u8,
    /// The properties by which the receiver chooses one of its own ports.
    pub traits: PortTraits,
    /// The name of the libfabric endpoint.
    pub endpoint: Vec<u8>,
}

/// The place of a port in its host.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortTraits {
    /// The position among the host's ports of the same speed.
    pub rail: u8,
    /// The link speed in Mbit/s, or 0 if it is unknown.
    pub megabits: u32,
    /// The NUMA node.
    pub numa: Option<u8>,
}

/// A port whose queue pair is connected to an offered one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedPort {
    /// The queue pair.
    pub pair: AcceptedPair,
    /// The sender's index of the port.
    pub port: u8,
    /// The name of the libfabric endpoint.
    pub endpoint: Vec<u8>,
}

/// One end of a reliable connection between two queue pairs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PairEnd {
    /// The queue pair's number: 24 bits.
    pub number: u32,
    /// Initial packet sequence number: 24 bits.
    pub sequence: u32,
    /// The port's MTU in verbs encoding: 1 (256 bytes) to 5 (4096).
    pub mtu: u8,
    /// The port's LID, or 0 if it has none.
    pub lid: u16,
    /// Maximum number of concurrent incoming READs; at least 1.
    pub reads_in: u8,
}

/// An offered queue pair that is not connected yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedPair {
    /// Connection parameters.
    pub end: PairEnd,
    /// The addresses (GIDs) of its port, best first: 1 to [`MAX_PAIR_ADDRESSES`].
    pub addresses: Vec<Gid>,
}

/// A queue pair that the sender has connected to an offered one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedPair {
    /// Index of the offered queue pair.
    pub offer_index: u8,
    /// The chosen address of the offered queue pair.
    pub to: Gid,
    /// The sender's connection parameters.
    pub end: PairEnd,
    /// The sender's address.
    pub from: Gid,
}

/// An address of a port of an RDMA device, in network order.
pub type Gid = [u8; 16];

impl PairEnd {
    pub(super) fn check(&self) -> Result<(), &'static str> {
        let fits_24_bits = self.number.max(self.sequence) < 1 << 24;
        let valid = fits_24_bits && (1..=5).contains(&self.mtu) && self.reads_in > 0;
        if valid { Ok(()) } else { Err("invalid queue pair parameters") }
    }
}

pub(super) fn check_endpoint(name: &[u8]) -> Result<(), &'static str> {
    if name.len() <= ENDPOINT_BYTES { Ok(()) } else { Err("invalid endpoint name") }
}
