//! Deterministic simulators that run the product's state machines in virtual time. A seed reproduces a run.

pub mod cold;
pub mod directory;
pub mod heap;
pub mod members;
mod queue;
pub mod replication;
pub mod swarm;
pub mod uploads;
pub mod year;
