//! The objects that S3 clients write below names. Time is an argument.
//!
//! Each such name has a [`Journal`]: a last-writer-wins map from keys to objects, laid over the tree that was
//! last put under the name (its *base*). The map is a state-based CRDT, so members that have received the
//! same [`Record`]s have the same objects, whatever the order. Records carry hybrid logical timestamps, so a
//! write supersedes every write that its node has seen, even if clocks differ.
//!
//! An upload costs one record. A node *publishes* the journal later: it builds an ordinary tree and points
//! the name to it.
//!
//! Conditional writes need more than convergence. [`Reservations`] serialises the writes of a key among
//! connected members.
//!
//! Records are not signed. They travel only between members, and every member may write every name.
//!
//! **Not a [`crate::table`].** The released messages would need a second path through each part of it. Their
//! records have no signature, and are stored and partitioned by their own hash instead of a key. A comparison
//! has three levels (table, bucket, fingerprints) and a cursor. One [`Body::Replaced`] supersedes the records
//! of many keys, and the expiry of a tombstone depends on the other records of its journal.

mod journal;
mod messages;
mod record;
mod reservations;
mod table;
#[cfg(test)]
mod tests;

pub use journal::Journal;
pub use messages::{MAX_BATCH_BLOBS, MAX_BATCH_RECORDS, UploadRequest, UploadResponse};
pub use record::{
    Attributes, Body, Hashed, KeyState, MAX_ATTRIBUTE_BYTES, Publication, Record, Timestamp, Version,
    key_path,
};
pub use reservations::{RESERVATION_LIFETIME_MS, Reservation, Reservations, coordinator};
pub use table::{BUCKETS, Journals, MAX_TABLE_BYTES};
