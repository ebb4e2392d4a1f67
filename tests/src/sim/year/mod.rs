//! A year of a cluster with autoscaling, to find tables that grow without a reason.
//!
//! Every day nodes arrive, fail, return, leave, vanish or are revoked. Names get new versions or are removed,
//! policies follow them, some versions come from URLs, and every node fetches and evicts content. All records
//! are signed by their nodes.
//!
//! **Real parts.** Observers hold the product's tables and apply its rules: `Roster`, `Revocations`, `Refs`,
//! `Policies`, `Reviews`, `Keeper`, `Directory`, the gossip `Machine` and `mapping::forgettable`.
//! `tables.rs` calls them in the same way as the services of velo-control.
//!
//! | observer | role |
//! |---|---|
//! | the first | runs all year and has all of these tables. Its entries and bytes are measured every day |
//! | the second | learns members, revocations, names and policies by anti-entropy with the first. It is offline for two months |
//! | a newcomer each month | starts empty, and must learn all names and policies from the first |
//!
//! **Simplifications.**
//!
//! - All other nodes are only a key, a record and a list of content. They announce to the first observer what
//!   the real `Placement` assigns to it.
//! - A day is one step. The directory's clock advances by one renewal period in a step, so its leases last
//!   three steps.
//! - Each record reaches the first observer in real gossip datagrams. The sender then leaves gossip, and the
//!   simulator sets liveness. So the measured gossip state lacks the probes, and has the keys of recent
//!   senders only.
//! - The metadata database is a map with the keys and values that velo-control stores. The pages of LMDB are
//!   not counted.
//! - Reviews are only scheduled. Their counts, transfers, the store, tokens and repositories are
//!   left out.

mod content;
mod gossip;
mod index;
mod large;
mod members;
mod node;
mod tables;
mod usage;
mod world;

pub use large::{LargeCluster, large_cluster};
pub use usage::{Month, Table, Usage};
pub use world::{Events, Scenario, Year, run};

const CLUSTER: [u8; 32] = [7; 32];
/// The wall clock when a run begins.
const BEGIN_MS: u64 = 1_800_000_000_000;
const DAY_MS: u64 = 24 * 3600 * 1000;
