//! Simulators in virtual time over the code that real nodes run: the same seed gives the same run.

pub mod cold;
pub mod directory;
pub mod heap;
pub mod members;
mod queue;
pub mod replication;
pub mod swarm;
pub mod year;
