//! Keeps this node's record and its addresses up to date.

use std::sync::Arc;
use std::time::Duration;

use velo_peers::membership::RECORD_CHECK_INTERVAL;
use velo_runtime::boxed;

use super::{Cluster, address};

/// Interval of the check for changed addresses.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(3);

impl Cluster {
    /// Publishes new addresses if those of the host have changed, or velod has restarted on another port.
    #[boxed]
    pub async fn refresh_addresses(&self) {
        let Some(resolver) = &self.profile.address_resolver else { return };
        let Some(listeners) = address::listen_addresses(&self.paths.velod_ready(), self.node) else { return };
        let new = Arc::new(resolver.advertised(&listeners).await);
        let old = self.advertised.swap(Arc::clone(&new));
        if (&old.addresses, old.gossip) != (&new.addresses, new.gossip) {
            tracing::info!(old = ?old.addresses, new = ?new.addresses, "this node has new addresses");
            if let Some(gossip) = self.gossip.get() {
                gossip.set_address(new.gossip).await;
            }
            self.publish_own_record(false, true).await;
        } else if old.joined != new.joined {
            self.members_changed.notify_one();
        }
    }

    /// Keeps the advertised addresses up to date.
    pub(crate) async fn refresh_addresses_loop(self: Arc<Self>) {
        loop {
            tokio::time::sleep(ADDRESS_CHECK_INTERVAL).await;
            self.refresh_addresses().await;
        }
    }

    /// Keeps this node's record up to date.
    pub(crate) async fn refresh_record_loop(self: Arc<Self>) {
        loop {
            let _ = tokio::time::timeout(RECORD_CHECK_INTERVAL, self.record_changed.notified()).await;
            self.publish_own_record(false, false).await;
            // Gossip again, in case there was no key at the first attempt.
            if self.keyring.lock().epoch().is_some()
                && let (Some(gossip), Some(record)) = (self.gossip.get(), self.own_record())
            {
                gossip.broadcast_record(&record).await;
            }
        }
    }
}
