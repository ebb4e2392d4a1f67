//! Simulates the distribution of a blob. Every node runs velod's planner over links with limited bandwidth
//! and latency, while nodes crash, restart, are partitioned, are slow, or serve corrupt pieces.
//!
//! A piece occupies the server's uplink, then the link between zones if it crosses one, then the reader's
//! downlink. Each link is a FIFO queue. Control messages cost only latency and retransmission delays.

mod content;
mod fault;
mod network;
mod node;
mod scenario;
mod world;

pub use content::Content;
pub use fault::{Fault, chaos};
pub use scenario::{GBIT, NodeSpec, Scenario, Wan};
pub use world::{FinalState, Outcome, World};
