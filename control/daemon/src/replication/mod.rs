//! The replication service: carries out what [`velo_proto::replication`] decides.
//!
//! `service.rs` enforces policies and keeps copies. `accept.rs` verifies those of other members and stores
//! them. `refill.rs` fetches pinned content that was lost with a disk. `chains.rs` handles versions that are
//! stored as deltas.

mod accept;
mod chains;
mod refill;
mod service;

pub(crate) use service::{PolicyError, Replication};
