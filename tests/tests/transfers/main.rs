//! Transfers between real nodes: each fabric, failures, and hostile or unauthenticated peers.
//!
//! `tests/run rdma` runs the tests with `rdma` in their path again, in a guest with RDMA devices.

mod authentication;
mod coding;
mod dpdk;
mod failures;
mod fallback;
mod fan_out;
mod gateways;
mod libfabric;
mod memory;
mod namespaces;
mod networks;
mod peers;
mod rdma;
