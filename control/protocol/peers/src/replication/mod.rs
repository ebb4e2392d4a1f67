//! Replication: keeps as many copies of content as its policies require, spread over the zones.
//!
//! All members know all policies. Those of ids, names and prefixes become [`Demand`]s for ids. There is no
//! coordinator: each member that has a part in a demand counts its copies ([`CopyCount`]), chooses their members
//! ([`Plan`]) and orders the missing ones ([`Reviews`]). The members fetch and pin them ([`Keeper`]).
//!
//! **Architecture invariant:** only [`CopyReport::counts`] decides whether a member's copy counts.
//!
//! **Architecture invariant:** only its holder releases a copy that is still demanded. It first withdraws the copy from
//! all counts, and then confirms the remaining ones, so two holders cannot rely on each other.
//!
//! A member's report of its own copies is trusted. This module has no I/O; `velo-control` performs it.

mod count;
mod demand;
mod keeper;
mod members;
mod messages;
mod placing;
mod plan;
mod policy;
mod reviews;
pub mod rollout;
mod share;
#[cfg(test)]
mod tests;

pub use count::{CopyCount, CopyReport, Duty, Presence};
pub use demand::{Demand, Purpose};
pub use keeper::{Keeper, Urgency};
pub use members::{Member, Members};
pub use messages::{CopyRequest, CopyResponse, CopyState, Order, Report};
pub use placing::{Candidate, CopyPlacement, CopyStage, place};
pub use plan::Plan;
pub use policy::{CopyRequirement, CopyRequirementError, MAX_COPIES, PARTITIONS, Policies};
pub use reviews::{Decision, Reviews};
pub use share::{Requester, Share, ShareKey};
