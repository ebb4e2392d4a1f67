//! The directory: which members hold what.
//!
//! - Ids are divided into 65,536 ranges, each with two index holders in every zone ([`Placement`]). Holders
//!   send them signed announcements ([`Directory`]).
//! - A search queries the index holders, nearest first ([`Lookup`]), and then the members that they list. A
//!   node that fetches an id notifies all its index holders, and is listed from then on.
//! - If the index lists no holder, all members are queried. In a large cluster, one node does that for all.
//! - An index entry is only a hint. It is removed if a response or a failed read shows that the member lacks
//!   the content.
//! - Holders also announce frequently requested content by gossip.
//!
//! This module has no I/O; `velo-control` performs it.
//!
//! When members change, holders announce their content again. Index holders hand nothing over: a dead one
//! could not, and its entries may be out of date.

mod announcement;
mod lookup;
mod machine;
mod placement;
mod table;

pub use announcement::{Announcement, Key, MAX_HOT, MAX_KEYS};
pub use lookup::Lookup;
pub use machine::{Delivery, Directory, LEASE, MAX_EXTRA_RESULTS, RENEW_INTERVAL};
pub use placement::{Indexer, PER_ZONE, Placement};
pub use table::{MAX_ENTRIES, Refusal, TableCounts};
