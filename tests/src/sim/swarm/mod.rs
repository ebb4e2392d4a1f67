//! Simulates the distribution of a blob. Every node runs velod's planner over links with limited bandwidth
//! and latency, while nodes crash, restart, are partitioned, are slow, or serve corrupt pieces.
//!
//! A piece occupies the server's uplink, then the link between zones if it crosses one, then the reader's
//! downlink. The readers of a server share its uplink equally, as their connections do, and the server defers requests
//! as velod does. The other links are FIFO queues. Control messages cost only latency and retransmission delays.
//!
//! A larger unit stands for many pieces on fast links. These are never deferred, and a node would pass on the first
//! long before the last has arrived. So an uplink sends such units one after the other.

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
