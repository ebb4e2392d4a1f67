//! Tests of the simulated network, of fault injection and of captures.

mod dissector;
mod fault;
mod network;

use std::net::SocketAddr;

use velo_fabric::packet::port::{Ecn, TxDatagram};

/// The address of a host of the tests.
pub(crate) fn address(host: u8) -> SocketAddr {
    SocketAddr::from(([10, 0, 0, host], 7000))
}

/// Writes `bytes` as a datagram to `to`.
pub(crate) fn write(space: &mut [u8], to: SocketAddr, bytes: &[u8]) -> Option<TxDatagram> {
    space[..bytes.len()].copy_from_slice(bytes);
    Some(TxDatagram { to, len: bytes.len(), ecn: Ecn::Capable, probe: false })
}
