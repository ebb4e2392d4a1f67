//! Admits the requests of all ports within one budget of memory.
//!
//! Admitted requests take at most half of a port's connections, and waiting ones a quarter. So a port can always accept a
//! connection and learn who is calling.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use prometheus::IntCounter;
use tokio::sync::Semaphore;
use velo_core::Core;
use velo_core::access::Access;
use velo_runtime::host::Budget;

use crate::connection::max_connections;
use crate::fair::{Claim, Lease, Pool};
use crate::flows::Flows;

/// The memory of a request that streams its response: chunks, TLS records and unsent bytes in the kernel.
pub(crate) const REQUEST_BYTES: u64 = 1 << 20;
/// The additional memory of one that streams its body to a file.
pub(crate) const UPLOAD_BYTES: u64 = 3 << 20;
/// The time for which a request waits for its turn, because many clients do not repeat a refused one.
const MAX_WAIT: Duration = Duration::from_secs(20);

/// The state that all ports share.
pub struct Gate {
    /// The large transfers of clients.
    pub flows: Flows,
    pub(crate) access: Arc<Access>,
    pub(crate) memory: Arc<Pool>,
    pub(crate) memory_bytes: u64,
    waiting: Semaphore,
    pub(crate) refused: IntCounter,
    pub(crate) throttled: IntCounter,
}

impl Gate {
    /// Derives the budgets from the limits of the process.
    pub fn new(core: &Core) -> Arc<Self> {
        Arc::new(Self {
            flows: Flows::default(),
            access: Arc::clone(&core.access),
            memory: Arc::default(),
            memory_bytes: Budget::Requests.count(max_connections() / 2, REQUEST_BYTES) as u64 * REQUEST_BYTES,
            waiting: Semaphore::new(max_connections() / 4),
            refused: core.metrics.http_refused.clone(),
            throttled: core.metrics.http_throttled.clone(),
        })
    }

    /// Waits for units of a pool, unless that takes long or too many requests wait.
    pub(crate) async fn wait_for(&self, pool: &Arc<Pool>, claim: &Claim) -> Option<Lease> {
        let mut lease = std::pin::pin!(pool.take(claim));
        if let Some(lease) = lease.as_mut().now_or_never() {
            return Some(lease);
        }
        let Ok(_place) = self.waiting.try_acquire() else { return pool.try_take(claim) };
        tokio::time::timeout(MAX_WAIT, lease).await.ok()
    }
}
