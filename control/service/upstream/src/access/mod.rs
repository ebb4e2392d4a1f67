//! The record of who may read what, for the hub and all mirrors. It applies only while upstream cannot decide.
//!
//! A *grant* is upstream's last response to one caller about one item. A *revocation* is the time of that
//! caller's last refusal in a scope, such as a repository, and ends all its older grants there. Each protocol
//! chooses its items and scopes. Credentials are stored only as part of the hash that is a key. Times come from
//! the clocks of the nodes that asked upstream.

mod records;

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use velo_peers::readers::Key;
use velo_runtime::boxed;

pub(crate) use records::{DOCUMENT_PREFIX, FILE_PREFIX, LISTING_PREFIX, revocation_record, timed_record};
pub use records::{GIT_PREFIX, REVOCATION_PREFIX, RecordStore};

use self::records::parse_time;

/// The keys of one caller's access to one item.
#[derive(Debug, Clone, Copy)]
pub struct Permit {
    /// The key of upstream's last response about the item.
    pub grant: Key,
    /// The key of the caller's revocation for the item's scope.
    pub revocation: Key,
}

/// A stored response.
pub struct Grant<T> {
    /// The start of its request, so that a slow response cannot outlive a later refusal.
    pub time_ms: u64,
    /// The part of it that the protocol needs.
    pub response: T,
}

impl<T: DeserializeOwned> Grant<T> {
    /// Returns `None` also for a response of another type.
    fn decode(record: Option<Vec<u8>>) -> Option<Self> {
        serde_json::from_slice(&record?).ok().map(|(time_ms, response)| Self { time_ms, response })
    }
}

impl RecordStore {
    /// Stores upstream's response about an item. It replaces the earlier one.
    pub async fn set_response(self: &Arc<Self>, permit: Permit, time_ms: u64, response: impl Serialize) {
        self.put(permit.grant, timed_record(time_ms, response)).await;
    }

    /// Ends all older grants in a scope. This is necessary even without local grants: some may have been evicted,
    /// or be on other nodes.
    #[boxed]
    pub async fn set_revoked(self: &Arc<Self>, revocation: Key, time_ms: u64) {
        self.put(revocation, revocation_record(time_ms)).await;
    }

    /// Returns the last response that this node knows, even if it is revoked. So it must grant nothing.
    pub async fn last_response<T: DeserializeOwned>(&self, permit: Permit) -> Option<Grant<T>> {
        Grant::decode(self.get_local(&permit.grant).await)
    }

    /// Returns a valid grant, as this node knows it.
    pub async fn local_grant<T: DeserializeOwned>(&self, permit: Permit) -> Option<Grant<T>> {
        let revoked_ms = self.get_local(&permit.revocation).await.as_deref().and_then(parse_time);
        self.last_response(permit).await.filter(|grant| Some(grant.time_ms) > revoked_ms)
    }

    /// Returns the cluster's newest grant, unless any node has seen a later refusal.
    pub async fn newest_grant<T: DeserializeOwned>(&self, permit: Permit) -> Option<Grant<T>> {
        let record = self.get_newest(&permit.grant).await?;
        let revoked_ms = self.revoked_ms(&permit.revocation).await;
        Grant::decode(Some(record)).filter(|grant| grant.time_ms > revoked_ms)
    }
}
