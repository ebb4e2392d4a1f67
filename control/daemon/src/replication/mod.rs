//! The replication service, which executes the decisions of [`velo_proto::replication`].
//!
//! `service.rs` enforces policies and keeps copies. `accept.rs` verifies and stores the policies of other
//! members. `refill.rs` fetches pinned content that was lost with a disk. `chains.rs` handles versions that
//! are stored as deltas.

mod accept;
mod chains;
mod refill;
mod service;

pub(crate) use service::{PolicyError, Replication};
