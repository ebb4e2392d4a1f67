//! The replication service: carries out what [`velo_proto::replication`] decides.
//!
//! `service.rs` enforces policies and keeps copies. `accept.rs` verifies those of other members and stores them. `refill.rs` fetches
//! pinned content that was lost with a disk.

mod accept;
mod refill;
mod service;

pub(crate) use service::{PolicyError, Replication};
