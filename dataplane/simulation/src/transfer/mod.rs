//! Transfers by the packet protocol over the simulated network. The acceptance tests and the benchmarks share
//! these, so that both measure the same thing.
//!
//! [`Transfer`] describes one transfer and [`Transfer::run`] runs it. [`World`] is for tests that change the
//! network in between.

mod content;
mod outcome;
mod random_settings;
mod reno;
mod run;
mod scenarios;
mod settings;
mod world;

pub use outcome::{Outcome, jain};
pub use random_settings::LOSSES;
pub use reno::{RenoFlow, RenoOutcome};
pub use scenarios::{
    INCAST_RATE, NETWORK_PROFILES, NetworkProfile, TwoFlows, compete_with_tcp, incast, long_path,
};
pub use settings::Transfer;
pub use world::World;
