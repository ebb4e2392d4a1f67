//! Simulated networks and devices for the tests and benchmarks of `velo-fabric`. No part of the product
//! depends on this crate.
//!
//! - [`network`]: a packet network in virtual time. Its hosts can also serve as a
//!   [`Port`](velo_fabric::packet::port::Port).
//! - [`transfer`]: transfers by the packet protocol over that network, and their results.
//! - [`hostile_peer`]: a peer that holds the keys of a path and breaks the protocol.
//! - [`faulty_port`] and [`capture`]: ports that wrap another port, real or simulated. The first adds loss,
//!   duplication, reordering and corruption; the second writes a pcap file.
//! - [`rdma`]: RDMA devices and the network between them, in virtual time.
//! - [`namespaces`]: real networks on one machine, made of network namespaces.
//! - [`flood`]: a sender without keys that floods a port.
//!
//! Every random decision follows from a seed: the same seed and the same calls give the same run.
#![forbid(unsafe_code)]

pub mod capture;
pub mod faulty_port;
pub mod flood;
pub mod hostile_peer;
pub mod namespaces;
pub mod network;
mod random;
pub mod rdma;
pub mod transfer;
