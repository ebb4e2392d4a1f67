//! Messages that negotiate non-TCP paths: an offer, and its acceptance or refusal.
//!
//! Either side of a session may offer its fabrics. The other accepts one or refuses with a reason. Then both
//! add the same paths to their workers and probe them. Packet paths use keys that only the two ends of the
//! session can derive. An RDMA queue pair accepts traffic only from its connected peer. An offer costs the
//! receiver at most [`MAX_PATHS_PER_OFFER`] packet paths or [`MAX_RAILS`] queue pairs, and their probes.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};
use velo_fabric::packet::limits::{DATAGRAM_MAX_BYTES, DATAGRAM_MIN_BYTES};
use velo_fabric::packet::protocol::seal;

use super::rails::{self, AcceptedPair, AcceptedPort, MAX_RAILS, OfferedPair, OfferedRails};

/// Maximum number of fabrics in an offer.
pub const MAX_OFFERED_FABRICS: usize = 4;
/// Maximum number of protections for an offered fabric.
pub const MAX_PROTECTIONS: usize = 4;
/// Maximum number of packet paths created by one offer.
pub const MAX_PATHS_PER_OFFER: usize = 8;

/// A path negotiation message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathMessage {
    /// Proposes fabrics.
    Offer(PathOffer),
    /// Accepts one of the offered fabrics.
    Accept(PathAccept),
    /// Refuses all offered fabrics.
    Refuse {
        /// The number of the offer.
        offer: u32,
        /// The reason.
        reason: PathRefusal,
    },
}

/// The fabrics that a node proposes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathOffer {
    /// Number that the response refers to.
    pub offer: u32,
    /// Best first: 1 to [`MAX_OFFERED_FABRICS`], no two of one kind.
    pub fabrics: Vec<OfferedFabric>,
}

/// One fabric in an offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum OfferedFabric {
    /// A packet fabric.
    Packets(OfferedPackets),
    /// The form of [`Self::Rails`] before release 0.16.0. It only reserves its number, and creates no path.
    Rdma(Vec<OfferedPair>),
    /// RDMA ports that have no path to the peer.
    Rails(OfferedRails),
}

/// A packet fabric that is offered.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OfferedPackets {
    /// The kind of packet fabric.
    pub kind: PacketKind,
    /// The largest datagram that it carries, without the headers of IP and UDP.
    pub datagram_max_bytes: u32,
    /// Supported frame protections, best first: 1 to [`MAX_PROTECTIONS`].
    pub protections: Vec<PathProtection>,
    /// The sender's path endpoints: 1 to [`MAX_PATHS_PER_OFFER`].
    pub ends: Vec<PathEnd>,
}

/// The acceptance of an offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathAccept {
    /// The number of the offer.
    pub offer: u32,
    /// The chosen fabric and the sender's endpoints.
    pub fabric: AcceptedFabric,
}

/// The fabric chosen from an offer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AcceptedFabric {
    /// A packet fabric.
    Packets(AcceptedPackets),
    /// The form of [`Self::Rails`] before release 0.16.0. It only reserves its number, and creates no path.
    Rdma(Vec<AcceptedPair>),
    /// The accepted RDMA ports: at least one, and each offered port at most once.
    Rails(Vec<AcceptedPort>),
}

/// A packet fabric that is accepted.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedPackets {
    /// The kind of packet fabric.
    pub kind: PacketKind,
    /// The largest datagram that the sender supports.
    pub datagram_max_bytes: u32,
    /// The chosen protection.
    pub protection: PathProtection,
    /// The sender's endpoints, paired with the offered ones by position: 1 to as many as were offered.
    pub ends: Vec<PathEnd>,
}

/// One endpoint of a packet path.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathEnd {
    /// The sender's path number, unique within the session. Its low byte identifies the worker.
    pub number: u32,
    /// Destination for packets. An unspecified address means the session's address.
    pub address: SocketAddr,
}

/// A packet fabric.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PacketKind {
    /// Over UDP sockets.
    Udp,
    /// Over AF_XDP.
    Xdp,
    /// Over DPDK.
    Dpdk,
}

/// Protection of a path's frames.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum PathProtection {
    /// Authenticated but unencrypted. Allowed only if both sides declare their network trusted.
    Trusted,
    /// AES-128-GCM.
    Aes128Gcm,
    /// ChaCha20-Poly1305.
    ChaCha20Poly1305,
}

/// The reason for refusing an offer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathRefusal {
    /// The sender has none of the fabrics, or cannot reach the peer over them.
    NoneInCommon,
    /// Both sides made an offer simultaneously, and the sender's has precedence.
    Crossed,
    /// The previous offer is too recent.
    TooSoon,
    /// The sender cannot create more paths.
    Full,
}

impl PathMessage {
    /// Validates all fields against their limits.
    ///
    /// # Errors
    /// A description of the first violation.
    pub fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Offer(offer) => {
                let fabrics = offer.fabrics.iter().map(OfferedFabric::fabric);
                check_distinct(fabrics, 1..=MAX_OFFERED_FABRICS, "invalid list of fabrics")?;
                offer.fabrics.iter().try_for_each(OfferedFabric::check)
            }
            Self::Accept(accept) => match &accept.fabric {
                AcceptedFabric::Packets(packets) => check_ends(packets.datagram_max_bytes, &packets.ends),
                AcceptedFabric::Rdma(_) => Ok(()),
                AcceptedFabric::Rails(ports) => {
                    check_accepted(ports.iter().map(|port| &port.pair))?;
                    ports.iter().try_for_each(|port| rails::check_endpoint(&port.endpoint))
                }
            },
            Self::Refuse { .. } => Ok(()),
        }
    }
}

impl OfferedFabric {
    /// Returns the corresponding fabric in the configuration.
    pub fn fabric(&self) -> velo_config::Fabric {
        match self {
            Self::Packets(packets) => packets.kind.fabric(),
            Self::Rdma(_) | Self::Rails(_) => velo_config::Fabric::Rdma,
        }
    }

    fn check(&self) -> Result<(), &'static str> {
        match self {
            Self::Packets(packets) => {
                let protections = packets.protections.iter().copied();
                let reason = "invalid list of protections";
                check_distinct(protections, 1..=MAX_PROTECTIONS, reason)?;
                check_ends(packets.datagram_max_bytes, &packets.ends)
            }
            Self::Rdma(_) => Ok(()),
            Self::Rails(offered) => {
                check_distinct(
                    offered.ports.iter().map(|port| port.port),
                    1..=MAX_RAILS,
                    "invalid list of ports",
                )?;
                offered
                    .ports
                    .iter()
                    .try_for_each(|port| check_offered(&port.pair).and(rails::check_endpoint(&port.endpoint)))
            }
        }
    }
}

impl AcceptedFabric {
    /// Returns the corresponding fabric in the configuration.
    pub fn fabric(&self) -> velo_config::Fabric {
        match self {
            Self::Packets(packets) => packets.kind.fabric(),
            Self::Rdma(_) | Self::Rails(_) => velo_config::Fabric::Rdma,
        }
    }
}

fn check_offered(pair: &OfferedPair) -> Result<(), &'static str> {
    check_distinct(
        pair.addresses.iter(),
        1..=rails::MAX_PAIR_ADDRESSES,
        "invalid list of queue pair addresses",
    )?;
    pair.end.check()
}

fn check_accepted<'a>(
    mut pairs: impl ExactSizeIterator<Item = &'a AcceptedPair> + Clone,
) -> Result<(), &'static str> {
    check_distinct(
        pairs.clone().map(|pair| pair.offer_index),
        1..=MAX_RAILS,
        "invalid list of accepted queue pairs",
    )?;
    pairs.try_for_each(|pair| pair.end.check())
}

fn check_ends(datagram_max_bytes: u32, ends: &[PathEnd]) -> Result<(), &'static str> {
    if !(DATAGRAM_MIN_BYTES..=DATAGRAM_MAX_BYTES).contains(&(datagram_max_bytes as usize)) {
        return Err("invalid datagram size");
    }
    check_distinct(ends.iter().map(|end| end.number), 1..=MAX_PATHS_PER_OFFER, "invalid list of paths")?;
    let usable = |end: &PathEnd| {
        let unicast = match end.address.ip() {
            IpAddr::V4(ip) => !ip.is_multicast() && !ip.is_broadcast(),
            IpAddr::V6(ip) => !ip.is_multicast(),
        };
        unicast && end.address.port() != 0
    };
    if ends.iter().all(usable) { Ok(()) } else { Err("invalid path address") }
}

fn check_distinct<T: PartialEq>(
    items: impl ExactSizeIterator<Item = T> + Clone,
    count: std::ops::RangeInclusive<usize>,
    reason: &'static str,
) -> Result<(), &'static str> {
    if !count.contains(&items.len()) {
        return Err(reason);
    }
    let duplicate =
        items.clone().enumerate().any(|(index, item)| items.clone().take(index).any(|other| other == item));
    if duplicate { Err(reason) } else { Ok(()) }
}

impl PacketKind {
    /// Returns the corresponding fabric in the configuration.
    pub fn fabric(self) -> velo_config::Fabric {
        match self {
            Self::Udp => velo_config::Fabric::Udp,
            Self::Xdp => velo_config::Fabric::Xdp,
            Self::Dpdk => velo_config::Fabric::Dpdk,
        }
    }
}

impl From<PathProtection> for seal::Protection {
    fn from(protection: PathProtection) -> Self {
        match protection {
            PathProtection::Trusted => Self::Trusted,
            PathProtection::Aes128Gcm => Self::Sealed(seal::Cipher::Aes128Gcm),
            PathProtection::ChaCha20Poly1305 => Self::Sealed(seal::Cipher::ChaCha20Poly1305),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::session::rails::{MAX_PAIR_ADDRESSES, OfferedPort, PairEnd, PortTraits};

    fn end(number: u32, address: &str) -> PathEnd {
        PathEnd { number, address: address.parse().expect("an address") }
    }

    fn offer(change: impl FnOnce(&mut PathOffer)) -> PathMessage {
        let ends = vec![end(0x100, "0.0.0.0:7442"), end(0x201, "192.0.2.1:7442")];
        let protections = vec![PathProtection::Aes128Gcm, PathProtection::Trusted];
        let udp = OfferedPackets { kind: PacketKind::Udp, datagram_max_bytes: 1472, protections, ends };
        let mut offer = PathOffer { offer: 1, fabrics: vec![OfferedFabric::Packets(udp)] };
        change(&mut offer);
        PathMessage::Offer(offer)
    }

    fn packets(offer: &mut PathOffer) -> &mut OfferedPackets {
        match &mut offer.fabrics[0] {
            OfferedFabric::Packets(packets) => packets,
            _ => panic!("expected a packet fabric"),
        }
    }

    fn pair(number: u32) -> PairEnd {
        PairEnd { number, sequence: 5, mtu: 3, lid: 0, reads_in: 16 }
    }

    fn rails_of(pairs: Vec<OfferedPair>) -> OfferedRails {
        let port =
            |(port, pair)| OfferedPort { pair, port, traits: PortTraits::default(), endpoint: Vec::new() };
        OfferedRails { provider: String::new(), ports: (0..=u8::MAX).zip(pairs).map(port).collect() }
    }

    #[test]
    fn validates_queue_pair_limits() {
        let offered = |change: fn(&mut OfferedPair), count: u32| {
            let addresses = vec![[1; 16], [2; 16]];
            let mut pairs: Vec<_> =
                (0..count).map(|n| OfferedPair { end: pair(n), addresses: addresses.clone() }).collect();
            pairs.iter_mut().for_each(change);
            PathMessage::Offer(PathOffer { offer: 1, fabrics: vec![OfferedFabric::Rails(rails_of(pairs))] })
                .check()
        };
        assert_eq!(offered(|_| {}, 1), Ok(()));
        assert_eq!(offered(|_| {}, MAX_RAILS as u32), Ok(()));
        assert!(offered(|_| {}, 0).is_err() && offered(|_| {}, MAX_RAILS as u32 + 1).is_err());
        let bad: [fn(&mut OfferedPair); 9] = [
            |pair| pair.end.number = 1 << 24,
            |pair| pair.end.sequence = 1 << 24,
            |pair| pair.end.mtu = 0,
            |pair| pair.end.mtu = 6,
            |pair| pair.end.reads_in = 0,
            |pair| pair.addresses.clear(),
            |pair| pair.addresses = vec![[1; 16]; 2],
            |pair| pair.addresses = (0..=MAX_PAIR_ADDRESSES as u8).map(|n| [n; 16]).collect(),
            |pair| pair.addresses = vec![[7; 16]; 100_000],
        ];
        for (index, change) in bad.into_iter().enumerate() {
            assert!(offered(change, 1).is_err(), "change {index}");
        }
        assert_eq!(offered(|pair| pair.end.number = 9, 2), Ok(()), "pairs of two devices");
        let accepted = |pairs: Vec<AcceptedPair>| {
            let ports = pairs.into_iter().map(|pair| AcceptedPort { pair, port: 0, endpoint: Vec::new() });
            PathMessage::Accept(PathAccept { offer: 1, fabric: AcceptedFabric::Rails(ports.collect()) })
                .check()
        };
        let one = AcceptedPair { offer_index: 0, to: [1; 16], end: pair(7), from: [2; 16] };
        assert_eq!(accepted(vec![one]), Ok(()));
        assert!(accepted(vec![]).is_err() && accepted(vec![one, one]).is_err());
        assert!(accepted(vec![AcceptedPair { end: PairEnd { mtu: 0, ..one.end }, ..one }]).is_err());
    }

    #[test]
    fn rails_keep_their_bytes() {
        let offer = |fabric| PathMessage::Offer(PathOffer { offer: 1, fabrics: vec![fabric] });
        let pairs = |count| vec![OfferedPair { end: pair(7), addresses: vec![[1; 16]] }; count];
        let mut rails = rails_of(pairs(1));
        (rails.provider, rails.ports[0].endpoint, rails.ports[0].traits.megabits) =
            ("efa".into(), vec![9], 300);
        let bytes =
            [&[2, 3][..], b"efa", &[1, 7, 5, 3, 0, 16, 1], &[1; 16], &[0, 0, 172, 2, 0, 1, 9]].concat();
        assert_eq!(postcard::to_vec(&OfferedFabric::Rails(rails.clone())).unwrap(), bytes);
        rails.ports[0].endpoint = vec![9; 129];
        assert!(offer(OfferedFabric::Rails(rails)).check().is_err());
    }

    #[test]
    fn validates_packet_offer_limits() {
        assert_eq!(offer(|_| {}).check(), Ok(()));
        let max = offer(|offer| {
            packets(offer).ends =
                (0..MAX_PATHS_PER_OFFER as u32).map(|n| end(n, "[2001:db8::1]:1")).collect();
            let dpdk = OfferedPackets { kind: PacketKind::Dpdk, ..packets(offer).clone() };
            offer.fabrics.push(OfferedFabric::Packets(dpdk));
        });
        assert_eq!(max.check(), Ok(()));
        type Change = fn(&mut PathOffer);
        let bad: [Change; 15] = [
            |offer| offer.fabrics.clear(),
            |offer| offer.fabrics.push(offer.fabrics[0].clone()),
            |offer| offer.fabrics = vec![offer.fabrics[0].clone(); 100_000],
            |offer| packets(offer).datagram_max_bytes = 0,
            |offer| packets(offer).datagram_max_bytes = DATAGRAM_MIN_BYTES as u32 - 1,
            |offer| packets(offer).datagram_max_bytes = DATAGRAM_MAX_BYTES as u32 + 1,
            |offer| packets(offer).protections.clear(),
            |offer| packets(offer).protections = vec![PathProtection::Trusted; 2],
            |offer| packets(offer).ends.clear(),
            |offer| {
                packets(offer).ends =
                    (0..=MAX_PATHS_PER_OFFER as u32).map(|n| end(n, "192.0.2.1:1")).collect()
            },
            |offer| packets(offer).ends = vec![end(7, "192.0.2.1:1"), end(7, "192.0.2.1:2")],
            |offer| packets(offer).ends[0] = end(7, "192.0.2.1:0"),
            |offer| packets(offer).ends[0] = end(7, "224.0.0.1:1"),
            |offer| packets(offer).ends[0] = end(7, "255.255.255.255:1"),
            |offer| packets(offer).ends[0] = end(7, "[ff02::1]:1"),
        ];
        for (index, change) in bad.into_iter().enumerate() {
            assert!(offer(change).check().is_err(), "change {index}");
        }
        let accept = |ends| {
            let kind = PacketKind::Udp;
            let protection = PathProtection::Trusted;
            let packets = AcceptedPackets { kind, datagram_max_bytes: 1472, protection, ends };
            PathAccept { offer: 1, fabric: AcceptedFabric::Packets(packets) }
        };
        assert_eq!(PathMessage::Accept(accept(vec![end(1, "0.0.0.0:1")])).check(), Ok(()));
        assert!(PathMessage::Accept(accept(vec![])).check().is_err());
        assert!(PathMessage::Accept(accept(vec![end(1, "0.0.0.0:0")])).check().is_err());
    }
}
