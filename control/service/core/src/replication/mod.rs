//! The replication service, which executes the decisions of [`velo_peers::replication`].
//!
//! `service.rs` enforces policies and keeps copies. `refill.rs` fetches pinned content that was lost with a
//! disk. `chains.rs` handles versions that are stored as deltas. `rollout/` has the policies that follow a
//! name.

mod chains;
mod refill;
mod rollout;
mod service;

pub use rollout::{MemberStatus, Policies, Policy, Quorum, Role, Rollouts};
pub use service::{PolicyError, Replication};
