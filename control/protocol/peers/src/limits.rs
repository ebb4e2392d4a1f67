//! Limits that several protocols share.

/// Maximum number of members.
pub const MAX_MEMBERS: usize = 10_000;
