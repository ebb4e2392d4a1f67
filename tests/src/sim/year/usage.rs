//! The measurements of a run.

use std::collections::BTreeMap;

/// A table of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Table {
    /// The records of members.
    Members,
    /// The gossip state. It has an entry for each member and each revoked node.
    Gossip,
    /// The revoked nodes. They are stored in the file `identity/revoked` instead of the database.
    Revocations,
    /// The directory. It has an entry for each id and holder.
    Directory,
    /// Names and their tombstones.
    Names,
    /// Policies and their tombstones. The heap includes the reviews and the keeper.
    Policies,
    /// Mappings of URLs, and the trees of listings. They are in the metadata database only.
    Urls,
}

/// The size of a table.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Usage {
    /// Its entries.
    pub entries: f64,
    /// The entries that have a reason to stay for ever. The simulator counts them from its events, not from
    /// the table.
    pub permanent: f64,
    /// Bytes on the heap.
    pub heap_bytes: f64,
    /// Bytes of keys and values in the metadata database.
    pub database_bytes: f64,
}

/// The mean of each table over the days of a month.
pub type Month = BTreeMap<Table, Usage>;

/// The mean of several measurements.
pub(super) fn mean(days: &[Month]) -> Month {
    let mut month = Month::new();
    let count = days.len() as f64;
    for (table, usage) in days.iter().flatten() {
        let sum = month.entry(*table).or_default();
        sum.entries += usage.entries / count;
        sum.permanent += usage.permanent / count;
        sum.heap_bytes += usage.heap_bytes / count;
        sum.database_bytes += usage.database_bytes / count;
    }
    month
}
