//! The L1 store of Velo: blobs and packs in files, an index to find them, transfers that go on after a kill.
//!
//! [`Store`] is the whole of it. A blob comes in by a [`Put`] (from this host; pinned) or a [`Staging`] (from peers;
//! cache), and both end in the same two steps: durable, then visible. What is on disk where, and in which format,
//! stands at the head of the modules `dir`, `have_map`, `index`, `book`, `volumes` and `known`.
//!
//! **Architecture invariants**
//! - A [`Staging`] takes only [`velo_object::Verified`] pieces, and only whole, verified content becomes a blob.
//! - A crash at any instruction leaves a transfer that can go on, or a complete blob; never a part under a final name.
//! - The files are the truth: the index is rebuilt from them. Only the book cannot be, so it is always flushed.
//! - What a flush reports as lost is given up and never flushed again: Linux reports a lost write once.
//! - Files of other owners, to which the store refers, are only read. Their bytes leave the store verified or go to peers, who verify them.
//! - Local readers get only bytes that were verified since the stamp of their file last changed.
//! - Eviction never takes what is pinned, leased, part of a put, or arriving. No room is an error of one operation.
//! - A file lies on one volume. The failure of a volume costs only its files, unless it is the one with the databases.
#![deny(unsafe_code)]

#[path = "notifier.rs"]
mod arrivals;
#[path = "metadata.rs"]
mod book;
#[path = "hashing/pass.rs"]
mod copy;
#[path = "copier.rs"]
mod copying;
mod dir;
mod error;
#[path = "change_lock.rs"]
mod failure;
#[path = "open_files.rs"]
mod files;
mod flush;
#[path = "staging/have_map.rs"]
mod have_map;
mod hold;
#[path = "catalog/index.rs"]
mod index;
#[path = "ingest/source.rs"]
mod ingest;
#[path = "verifier.rs"]
mod integrity;
#[path = "volumes/registry.rs"]
mod known;
mod leftovers;
mod lmdb;
#[path = "pins/incomplete.rs"]
mod losses;
mod maintenance;
#[path = "staging/open_watch.rs"]
mod open_watch;
#[path = "serve/outboard_cache.rs"]
mod outboards;
mod pins;
mod publish;
mod put;
#[path = "store/query.rs"]
mod query;
#[path = "in_place/recheck.rs"]
mod recheck;
#[path = "catalog/rebuild.rs"]
mod recover;
#[path = "in_place.rs"]
mod refer;
#[path = "references/reference.rs"]
mod reference;
mod references;
#[path = "transfers.rs"]
mod resume;
#[path = "allocator.rs"]
mod room;
#[path = "maintenance/scrub.rs"]
mod scrub;
mod serve;
#[path = "staging/slots.rs"]
mod slots;
#[path = "volumes/space.rs"]
mod space;
#[path = "pins/spare.rs"]
mod spare;
#[path = "ingest/spool.rs"]
mod spool;
#[path = "staging.rs"]
mod stage;
mod store;
mod types;
#[path = "checker.rs"]
mod verify;
#[path = "volumes/volume.rs"]
mod volume;
mod volumes;
#[path = "maintenance/watcher.rs"]
mod watcher;

pub use book::{Entries, MetadataDb};
pub use error::StoreError;
pub use flush::reports_lost_writes;
pub use hold::Hold;
pub use maintenance::Maintenance;
pub use pins::ChainPin;
pub use put::Put;
pub use refer::Offered;
pub use stage::Staging;
pub use store::Store;
pub use types::{
    BlobFile, BlobStat, Counters, Damage, DiskUsage, Durability, Have, Ingested, Lease, Location, Recovery,
    Removed, ScrubOptions, Served, ServedContent, StageKind, StoreOptions, Usage, Verification, What,
};
pub use volumes::MAX_DIRS;
