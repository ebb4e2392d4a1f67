//! The directory: which members hold what.
//!
//! - A few members in each zone index an id ([`Placement`]). Holders announce their content to them ([`Directory`]), signed.
//! - A search asks the index holders, the nearest first ([`Lookup`]), and then the members that they name.
//! - If the index names no holder, all members are asked, less often in larger clusters.
//! - An index entry is only a hint. The named members say themselves what they have, and wrong entries are removed.
//! - Holders of content that many ask for at once also announce it by gossip.
//!
//! This module decides; `velo-control` carries it out.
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
pub use machine::{Delivery, Directory, LEASE, MORE, RENEW};
pub use placement::{Indexer, PER_ZONE, Placement};
pub use table::{MAX_ENTRIES, Refusal, TableCounts};
