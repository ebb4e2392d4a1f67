//! Timestamp-ordering concurrency control for the writes of a key.
//!
//! A writer reserves its timestamp at the name's coordinator before it stores the record. An unconditional
//! write must be later than all reserved writes, and a conditional write must have seen them all.
//!
//! The coordinator keeps reservations in memory, and only while their records may be in flight. Its loss
//! therefore loses no write, but two conditional writes that overlap the change of coordinator can both
//! succeed.

use std::collections::{HashMap, VecDeque};

use serde::{Deserialize, Serialize};
use velo_object::rendezvous::{blob_number, node_key, weight};
use velo_object::{BlobId, NodeId};

use super::record::Timestamp;
use super::table::Journals;
use crate::refs::RefName;

/// Time after which the reservation of a failed writer no longer blocks conditional writes.
pub const RESERVATION_LIFETIME_MS: u64 = 30_000;

/// Chooses the node for a name by rendezvous hashing.
pub fn coordinator(name: &RefName, nodes: impl IntoIterator<Item = NodeId>) -> Option<NodeId> {
    let key = blob_number(&BlobId::of(name.as_str().as_bytes()));
    nodes.into_iter().max_by_key(|node| (weight(key, node_key(node)), *node))
}

/// A request to write a key.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Reservation {
    /// The name.
    pub name: RefName,
    /// The key, relative to the name.
    pub key: String,
    /// The timestamp of the write.
    pub timestamp: Timestamp,
    /// The latest write that it may replace: the one that met the condition, or else `timestamp`.
    pub replaces: Option<Timestamp>,
}

/// The recent reservations at a coordinator.
#[derive(Debug, Default)]
pub struct Reservations {
    latest: HashMap<(RefName, String), Timestamp>,
    by_expiry: VecDeque<(u64, Reservation)>,
}

impl Reservations {
    /// Grants a reservation. `now_ms` must be monotonic.
    ///
    /// # Errors
    /// The timestamp of a later write than the request may replace.
    pub fn reserve(
        &mut self,
        journals: &Journals,
        request: Reservation,
        now_ms: u64,
    ) -> Result<(), Timestamp> {
        let expired = self.by_expiry.partition_point(|(expires_ms, _)| *expires_ms <= now_ms);
        for (_, Reservation { name, key, timestamp, .. }) in self.by_expiry.drain(..expired) {
            let slot = (name, key);
            if self.latest.get(&slot) == Some(&timestamp) {
                self.latest.remove(&slot);
            }
        }
        let slot = (request.name.clone(), request.key.clone());
        let written = journals.get(&request.name).and_then(|journal| journal.last_write(&request.key));
        if let Some(latest) = written.max(self.latest.get(&slot).copied())
            && Some(latest) > request.replaces
        {
            return Err(latest);
        }
        self.latest.insert(slot, request.timestamp);
        self.by_expiry.push_back((now_ms + RESERVATION_LIFETIME_MS, request));
        Ok(())
    }
}
