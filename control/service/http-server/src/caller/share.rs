//! A caller's share of the node's memory, disk space and other pools.

use std::sync::Arc;

use axum::http::StatusCode;
use velo_runtime::boxed;

use super::Caller;
use crate::error::ApiError;
use crate::fair::{Claim, Lease, Party, Pool};
use crate::gate::{REQUEST_BYTES, UPLOAD_BYTES};

impl Caller {
    fn claim(&self, units: u64, capacity: u64) -> Claim {
        let address = Party::Address(self.0.addresses.map(|addresses| addresses.peer.ip()));
        Claim {
            party: self.0.identity.get().map_or(address, |identity| Party::Team(identity.team)),
            connection: self.0.connection.as_ref().map(|connection| Arc::clone(&connection.0)),
            units: units.min(capacity),
            capacity,
        }
    }

    async fn wait_for(&self, pool: &Arc<Pool>, claim: Claim, resource: &str) -> Result<Lease, ApiError> {
        self.0.gate.wait_for(pool, &claim).await.ok_or_else(|| {
            self.0.gate.throttled.inc();
            self.0.notes.lock().is_throttled = true;
            let reason = format!("other requests use this caller's share of the node's {resource}: try again, or send fewer at once");
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "limit", reason)
        })
    }

    /// Returns the declared size of the request's body.
    pub fn body_bytes(&self) -> Option<u64> {
        self.0.body_bytes
    }

    /// Reserves the memory of the request until its response is sent. Call it once the caller is known, and before the
    /// body is read. The handler may keep a body of up to `buffered_bytes` in memory.
    #[boxed]
    pub async fn admit(&self, buffered_bytes: u64) -> Result<(), ApiError> {
        let gate = &self.0.gate;
        // A buffer is copied once while it grows.
        let body_bytes =
            self.0.body_bytes.unwrap_or(u64::MAX).saturating_mul(2).min(UPLOAD_BYTES.max(2 * buffered_bytes));
        let lease = self
            .wait_for(&gate.memory, self.claim(REQUEST_BYTES + body_bytes, gate.memory_bytes), "memory")
            .await?;
        *self.0.memory.lock() = Some(lease);
        Ok(())
    }

    /// Reserves disk space for the rest of the body. The reservation shrinks as the body arrives.
    pub(crate) async fn reserve_space(
        &self,
        pool: &Arc<Pool>,
        bytes: u64,
        available_bytes: u64,
    ) -> Result<(), ApiError> {
        *self.0.space.lock() = None;
        let lease = self.wait_for(pool, self.claim(bytes, available_bytes), "free space").await?;
        *self.0.space.lock() = Some(lease);
        Ok(())
    }

    /// Takes one of the places in a pool, unless the caller has its share.
    pub fn try_take(&self, pool: &Arc<Pool>, places: u64) -> Option<Lease> {
        pool.try_take(&self.claim(1, places))
    }
}
