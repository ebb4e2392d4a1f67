//! Expires the records of absent members. Autoscaling replaces all members of a cluster many times a year.
//!
//! A member is *long absent* if it is inactive and its record is older than [`RECORD_LIFETIME`]. Running
//! members sign their records again every week. A node keeps the newest [`KEPT_ABSENT`] records of long
//! absent members, so nothing expires in a stable cluster. It also keeps the holders of the authority, and
//! the signers of stored records, because new nodes accept only signatures of known members.
//!
//! An expired member can return. It renews its certificate at a holder of the authority and publishes a new
//! record.
//!
//! Nodes expire records at different times, and older releases only when their table is full. So a node
//! accepts every record, but neither forwards nor requests one that it would expire.

use std::collections::{BTreeSet, HashSet};
use std::time::Duration;

use velo_object::NodeId;
use velo_order::Order as _;

use super::RosterEntry;

/// Minimum retention of an absent member's record, unless the table is full.
pub const RECORD_LIFETIME: Duration = Duration::from_hours(90 * 24);
/// Number of records of long absent members that are kept unconditionally.
pub const KEPT_ABSENT: usize = 500;

/// The cutoff of the last expiry pass.
#[derive(Debug, Default)]
pub(super) struct Cutoff {
    /// Records with a lower version expire.
    version: u64,
    /// Members whose records stay although they are older.
    needed: BTreeSet<NodeId>,
}

impl Cutoff {
    /// Computes the cutoff for these entries.
    pub fn new<'a>(
        entries: impl Iterator<Item = &'a RosterEntry>,
        now_ms: u64,
        is_active: impl Fn(&RosterEntry) -> bool,
        signers: &HashSet<NodeId>,
    ) -> Self {
        let old_ms = now_ms.saturating_sub(RECORD_LIFETIME.as_millis() as u64);
        let version_of = |entry: &RosterEntry| entry.member.record.version;
        let (needed, mut absent): (Vec<_>, Vec<_>) =
            entries.filter(|entry| version_of(entry) < old_ms).partition(|entry| {
                entry.member.record.authority || signers.contains(&entry.member.node()) || is_active(entry)
            });
        absent.order_by_key(|entry| std::cmp::Reverse(version_of(entry)));
        let version = absent.get(KEPT_ABSENT - 1).map_or(0, |entry| version_of(entry));
        Self { version, needed: needed.iter().map(|entry| entry.member.node()).collect() }
    }

    /// Whether this version of a member's record is kept.
    pub fn keeps(&self, node: &NodeId, version: u64) -> bool {
        version >= self.version || self.needed.contains(node)
    }
}
