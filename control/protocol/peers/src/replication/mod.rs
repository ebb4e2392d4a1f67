//! Replication: keeps as many copies of content as a policy requires, in the zones that it names.
//!
//! All members know all policies ([`Policies`]). For each policy, rendezvous hashing chooses one live member
//! that enforces it ([`Reconciler`]). That member decides who keeps a copy ([`place`]), and those members
//! fetch and pin it ([`Keeper`]).
//!
//! **Architecture invariant:** a copy that a policy requires has its own pin, so callers can neither unpin
//! nor remove it. It is released only after all remaining copies were confirmed in the same round, or when
//! the policy is removed.
//!
//! Members that do not respond, lack space or fail to fetch are skipped. A member's report of its own copies
//! is trusted, so a false report can cause another copy to be released.
//!
//! This module has no I/O; `velo-control` performs it.

mod grace_period;
mod keeper;
mod placing;
mod policy;
mod reconciler;
pub mod rollout;

pub use grace_period::STARTUP_GRACE;
pub use keeper::{Keeper, MAX_POLICY_FETCHES, VerifiedCopy};
pub use placing::{Candidate, CopyPlacement, CopyStage, place};
pub use policy::{CopyRequirement, CopyRequirementError, MAX_COPIES, PARTITIONS, Policies};
pub use reconciler::{CopyState, Members, Reconciler, Report, Step, reconciler_of};
