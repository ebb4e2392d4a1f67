//! This node's packet fabrics (UDP, XDP, DPDK): allocation of path endpoints, and the choice of cipher and
//! keys.
//!
//! Path keys derive from a secret exported by the session's TLS connection, the fabric's name and both sides'
//! path numbers. So a path number must never repeat within a session. Frames are unencrypted only if both
//! sides declare their network trusted.

use std::net::SocketAddr;

use velo_fabric::PathId;
use velo_fabric::packet::protocol::NewPath;
use velo_fabric::packet::protocol::seal::{PathKeys, PathName, Role};
use velo_object::NodeId;

use super::peer_fabrics::SessionParams;
use crate::session::paths::{MAX_PATHS_PER_OFFER, OfferedPackets, PacketKind, PathEnd, PathProtection};

/// The low bits of a path number identify the worker. The remaining bits are a serial number.
const WORKER_BITS: u32 = 8;
const SERIAL_COUNT: u64 = 1 << (u32::BITS - WORKER_BITS);

/// A packet fabric that this node has.
#[derive(Debug)]
pub(crate) struct PacketFabric {
    pub(super) kind: PacketKind,
    /// Position in the order of preference. Lower is better.
    pub(super) rank: u8,
    /// The worker index and the advertised address of each port.
    ports: Vec<(usize, SocketAddr)>,
    /// The largest datagram that its ports carry.
    pub(super) datagram_max_bytes: u32,
    /// The port that gets the next path (round robin).
    next_port: usize,
    /// Bit mask of failed ports. They get no more paths.
    failed_port_mask: u64,
}

impl PacketFabric {
    pub(crate) fn new(
        kind: PacketKind,
        rank: u8,
        ports: Vec<(usize, SocketAddr)>,
        datagram_max_bytes: u32,
    ) -> Self {
        Self { kind, rank, ports, datagram_max_bytes, next_port: 0, failed_port_mask: 0 }
    }

    fn is_alive(&self, port_index: usize) -> bool {
        self.failed_port_mask >> port_index & 1 == 0
    }

    /// Returns the number of paths to offer to a peer.
    pub(super) fn path_count(&self) -> usize {
        (0..self.ports.len()).filter(|&port_index| self.is_alive(port_index)).count().min(MAX_PATHS_PER_OFFER)
    }

    /// Returns whether the address family suits this session. An unspecified address means the session's
    /// address, and `[::]` serves both families.
    pub(super) fn reaches(&self, session: &SessionParams) -> bool {
        let (_, address) = self.ports[0];
        !address.ip().is_unspecified() || address.is_ipv6() || session.address.is_ipv4()
    }

    pub(super) fn can_accept(&self, offered: &OfferedPackets, session: &SessionParams) -> bool {
        let (_, local_address) = self.ports[0];
        let same_family =
            |end: &PathEnd| remote_address(end, session).is_ipv4() == uses_ipv4(local_address, session);
        self.kind == offered.kind
            && self.path_count() > 0
            && self.reaches(session)
            && offered.ends.iter().all(same_family)
    }

    /// Allocates `count` path endpoints, up to the limit of one offer, each with its worker index.
    /// `first_serial` is the value of `serial` when the session started. Returns `None` if all ports have
    /// failed or the session has used up its numbers.
    pub(super) fn allocate_endpoints(
        &mut self,
        serial: &mut u64,
        first_serial: u64,
        count: usize,
    ) -> Option<Vec<(usize, PathEnd)>> {
        let ends = (0..count.min(MAX_PATHS_PER_OFFER)).map(|_| {
            let mut candidates =
                (0..self.ports.len()).map(|offset| (self.next_port + offset) % self.ports.len());
            let index = candidates.find(|&port_index| self.is_alive(port_index))?;
            self.next_port = index + 1;
            *serial += 1;
            if *serial - first_serial >= SERIAL_COUNT {
                return None;
            }
            let (worker, address) = self.ports[index];
            Some((
                worker,
                PathEnd { number: ((*serial % SERIAL_COUNT) as u32) << WORKER_BITS | index as u32, address },
            ))
        });
        ends.collect()
    }

    /// Marks a worker's port as failed. On the first call, returns its address and the number of remaining
    /// ports.
    pub(super) fn mark_port_failed(&mut self, worker: usize) -> Option<(String, usize)> {
        let index = self.ports.iter().position(|(other, _)| *other == worker)?;
        if !self.is_alive(index) {
            return None;
        }
        self.failed_port_mask |= 1 << index;
        Some((self.ports[index].1.to_string(), self.path_count()))
    }
}

/// Returns the destination address for a peer's endpoint.
fn remote_address(end: &PathEnd, session: &SessionParams) -> SocketAddr {
    let ip =
        if end.address.ip().is_unspecified() { session.address } else { end.address.ip().to_canonical() };
    SocketAddr::new(ip, end.address.port())
}

fn uses_ipv4(local_address: SocketAddr, session: &SessionParams) -> bool {
    if local_address.ip().is_unspecified() { session.address.is_ipv4() } else { local_address.is_ipv4() }
}

/// Returns the frame protections that this node supports, best first.
pub(super) fn supported_protections(trusted: bool) -> Vec<PathProtection> {
    #[cfg(target_arch = "x86_64")]
    let aes = std::arch::is_x86_feature_detected!("aes") && std::arch::is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    let aes = std::arch::is_aarch64_feature_detected!("aes");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let aes = false;
    let ciphers = if aes {
        [PathProtection::Aes128Gcm, PathProtection::ChaCha20Poly1305]
    } else {
        [PathProtection::ChaCha20Poly1305, PathProtection::Aes128Gcm]
    };
    trusted.then_some(PathProtection::Trusted).into_iter().chain(ciphers).collect()
}

/// Chooses a protection: plaintext if both sides trust the network, AES if both have it in hardware,
/// otherwise ChaCha20.
pub(super) fn choose_protection(
    supported: &[PathProtection],
    offered: &[PathProtection],
) -> Option<PathProtection> {
    if supported.first() == offered.first() {
        return supported.first().copied();
    }
    let supported_by_both =
        |protection: &PathProtection| supported.contains(protection) && offered.contains(protection);
    [PathProtection::ChaCha20Poly1305, PathProtection::Aes128Gcm].into_iter().find(supported_by_both)
}

/// Builds a path between two endpoints and derives its keys.
pub(super) fn new_path(
    id: PathId,
    peer: NodeId,
    session: &SessionParams,
    (kind, protection, datagram_max_bytes): (PacketKind, PathProtection, u32),
    (local_end, remote_end): (PathEnd, PathEnd),
) -> NewPath {
    let (role, dialler, accepter) = if session.dialled {
        (Role::Dialler, local_end.number, remote_end.number)
    } else {
        (Role::Accepter, remote_end.number, local_end.number)
    };
    let name = PathName { fabric: kind.fabric().name(), dialler, accepter };
    NewPath {
        id,
        peer,
        remote: remote_address(&remote_end, session),
        keys: PathKeys::derive(&session.keying.secret, &name, role, protection.into()),
        datagram_max_bytes: datagram_max_bytes as usize,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chooses_a_protection_that_both_sides_support() {
        use PathProtection::{Aes128Gcm, ChaCha20Poly1305, Trusted};
        let aes_first = [Aes128Gcm, ChaCha20Poly1305];
        let chacha_first = [ChaCha20Poly1305, Aes128Gcm];
        assert_eq!(choose_protection(&aes_first, &aes_first), Some(Aes128Gcm));
        assert_eq!(choose_protection(&aes_first, &chacha_first), Some(ChaCha20Poly1305));
        assert_eq!(choose_protection(&chacha_first, &chacha_first), Some(ChaCha20Poly1305));
        let trusting = [Trusted, Aes128Gcm, ChaCha20Poly1305];
        assert_eq!(choose_protection(&trusting, &trusting), Some(Trusted));
        assert_eq!(
            choose_protection(&aes_first, &trusting),
            Some(ChaCha20Poly1305),
            "only one side trusts the network"
        );
        assert_eq!(choose_protection(&aes_first, &[Trusted]), None);
        assert!(
            supported_protections(true).starts_with(&[Trusted])
                && !supported_protections(false).contains(&Trusted)
        );
    }

    #[test]
    fn path_numbers_are_unique_within_a_session() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7442));
        let ends = vec![(3, address), (4, address)];
        let mut fabric = PacketFabric {
            kind: PacketKind::Udp,
            rank: 0,
            ports: ends,
            datagram_max_bytes: 1472,
            next_port: 0,
            failed_port_mask: 0,
        };
        let mut serial = 0;
        let ends = fabric.allocate_endpoints(&mut serial, 0, 3).expect("free path numbers");
        let numbers: Vec<_> = ends.iter().map(|(worker, end)| (*worker, end.number)).collect();
        assert_eq!(numbers, [(3, 0x100), (4, 0x201), (3, 0x300)]);
        assert_eq!(
            fabric.allocate_endpoints(&mut serial, 0, 100).map(|ends| ends.len()),
            Some(MAX_PATHS_PER_OFFER)
        );
        serial = SERIAL_COUNT - 2;
        assert!(fabric.allocate_endpoints(&mut serial, 0, 1).is_some());
        assert_eq!(fabric.allocate_endpoints(&mut serial, 0, 1), None);
        assert!(
            fabric.allocate_endpoints(&mut serial, SERIAL_COUNT, 2).is_some(),
            "a new session may reuse path numbers"
        );
    }

    #[test]
    fn a_port_that_has_failed_gets_no_paths() {
        let address = SocketAddr::from(([127, 0, 0, 1], 7442));
        let ends = vec![(3, address), (4, address), (5, address)];
        let kind = PacketKind::Udp;
        let mut fabric = PacketFabric {
            kind,
            rank: 0,
            ports: ends,
            datagram_max_bytes: 1472,
            next_port: 0,
            failed_port_mask: 0b010,
        };
        assert_eq!(fabric.path_count(), 2);
        let ends = fabric.allocate_endpoints(&mut 0, 0, 4).expect("free path numbers");
        let workers: Vec<_> = ends.iter().map(|(worker, end)| (*worker, end.number & 0xff)).collect();
        assert_eq!(workers, [(3, 0), (5, 2), (3, 0), (5, 2)]);
        fabric.failed_port_mask = 0b111;
        assert_eq!((fabric.path_count(), fabric.allocate_endpoints(&mut 0, 0, 1)), (0, None));
    }
}
