//! The engine: one thread that owns the planner and the jobs, and decides what is read from whom.
//!
//! Everybody else speaks to it through an [`EngineHandle`].

mod board;
mod calibration;
mod choice;
mod core;
mod crowd;
mod exchange;
pub(crate) mod fatal;
mod handle;
mod inbox;
mod job;
mod measured;
mod packets;
mod pairs;
mod paths;
mod peers;
mod ports;
mod pulls;
mod quarantine;
mod readers;
mod reads;
mod start;
mod task;
#[cfg(test)]
mod tests;
mod turns;
mod waits;
mod want;

pub use handle::{EngineHandle, PeerTraffic, PullRequest, Report};
pub use peers::Peers;
pub use start::{DataPlane, DataPlaneOptions, RunningDataPlane};
pub(crate) use waits::Waited;
