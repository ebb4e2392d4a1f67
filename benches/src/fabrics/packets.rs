//! Connects two packet fabrics over any kind of port. One serves the region and the other reads it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::ensure;
use velo_fabric::packet::PacketFabric;
use velo_fabric::packet::port::Port;
use velo_fabric::packet::port::udp::{Udp, UdpError, UdpOptions};
use velo_fabric::packet::protocol::seal::{Cipher, PathKeys, PathName, PathSecret, Protection, Role};
use velo_fabric::packet::protocol::{EndpointOptions, NewPath};
use velo_fabric::source::InlineSource;
use velo_fabric::{Completion, Fabric as _, PathId};
use velo_object::NodeId;

use super::region::Region;
use super::sockets::Side;

/// Id of the path between the two fabrics.
pub(super) const PATH: PathId = 1;

/// The default protection.
pub(super) const SEALED: Protection = Protection::Sealed(Cipher::Aes128Gcm);

/// Binds a UDP socket on this side.
pub(super) fn udp(side: Side<'_>) -> Result<Udp, UdpError> {
    side.run(|| Udp::bind(SocketAddr::new(side.ip, 0), &UdpOptions::default()))
}

/// Connects a server at `a` and a reader at `b` over UDP, with datagrams of at most `datagram_bytes`.
pub(super) fn udp_pair(
    region: &Arc<Region>,
    a: Side<'_>,
    b: Side<'_>,
    protection: Protection,
    datagram_bytes: usize,
) -> anyhow::Result<(PacketFabric<Udp>, PacketFabric<Udp>)> {
    pair(udp(a)?, udp(b)?, region, protection, datagram_bytes)
}

/// Connects a server and a reader over these ports, and waits until their path is proven.
pub(super) fn pair<P: Port>(
    serving: P,
    reading: P,
    region: &Arc<Region>,
    protection: Protection,
    datagram_bytes: usize,
) -> anyhow::Result<(PacketFabric<P>, PacketFabric<P>)> {
    let fabric = |port, seed| {
        let options =
            EndpointOptions { seed, stall_timeout: Duration::from_secs(10), ..EndpointOptions::default() };
        PacketFabric::new(port, Box::new(InlineSource::new(region.clone())), options)
    };
    let mut serving = fabric(serving, 1)?;
    let mut reading = fabric(reading, 2)?;
    let to_serving = serving.local();
    let to_reading = reading.local();
    serving.add_path(path(Role::Accepter, to_reading, protection, datagram_bytes))?;
    reading.add_path(path(Role::Dialler, to_serving, protection, datagram_bytes))?;
    let mut done = Vec::new();
    let mut proven = 0;
    let started = Instant::now();
    while proven < 2 {
        serving.poll(Instant::now(), &mut done);
        reading.poll(Instant::now(), &mut done);
        proven += done.drain(..).filter(|done| matches!(done, Completion::PathValidated { .. })).count();
        ensure!(started.elapsed() < Duration::from_secs(10), "the path was not proven");
    }
    Ok((serving, reading))
}

/// One end of [`PATH`].
pub(super) fn path(
    role: Role,
    remote: SocketAddr,
    protection: Protection,
    datagram_max_bytes: usize,
) -> NewPath {
    let name = PathName { fabric: "udp", dialler: 0x100, accepter: 0x200 };
    let keys = PathKeys::derive(&PathSecret([7; 32]), &name, role, protection);
    NewPath { id: PATH, peer: NodeId::from_bytes([1; 32]), remote, keys, datagram_max_bytes }
}
