//! Keeps this node's record, its addresses and the absences of other members up to date.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use velo_peers::membership::RECORD_CHECK_INTERVAL;
use velo_peers::messages::SignedRecord;
use velo_runtime::boxed;

use super::service::{DEPARTED, LEAVING, LIVENESS_GRACE};
use super::{Cluster, address};
use crate::metadata::CLUSTER;
use crate::velod::VelodError;

/// Interval of the check for changed addresses.
const ADDRESS_CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// Interval at which absences are timed.
const ABSENCE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum wait for members to confirm a record. Gossip reaches the others.
const PUSH_WAIT: Duration = Duration::from_millis(500);

impl Cluster {
    /// Starts or ends leaving. The state outlasts a restart.
    #[boxed]
    pub async fn set_leaving(&self, is_leaving: bool) -> Result<(), VelodError> {
        if is_leaving != self.is_leaving() {
            self.velod.metadata_put(CLUSTER, LEAVING, is_leaving.then(|| self.id.to_vec())).await?;
            self.is_leaving.store(is_leaving, Ordering::SeqCst);
            self.has_finished_leaving.store(false, Ordering::SeqCst);
            self.publish_own_record(false, true).await;
            self.push_own_record().await;
        }
        Ok(())
    }

    /// Returns whether this node is leaving, but still makes a copy that a write waits for.
    pub fn stands_in(&self) -> bool {
        self.is_leaving()
            && self.may_stay.load(Ordering::SeqCst)
            && self.profile.is_target
            && !self.profile.is_ephemeral
    }

    /// Tells the other members whether this node can be removed, so that its end is no alarm.
    #[boxed]
    pub async fn set_finished_leaving(&self, has_finished: bool) {
        if self.has_finished_leaving.swap(has_finished, Ordering::SeqCst) != has_finished {
            self.publish_own_record(false, true).await;
            self.push_own_record().await;
        }
    }

    /// Tells the other members that this node stops.
    #[boxed]
    pub async fn announce_stop(&self) {
        self.publish_own_record(true, true).await;
        // A node that has just started may have no partners in gossip.
        if self.started.elapsed() < LIVENESS_GRACE {
            self.push_own_record().await;
        }
    }

    async fn push_own_record(&self) {
        let records = self.own_record().map(SignedRecord::Member).into_iter().collect();
        let _ = tokio::time::timeout(PUSH_WAIT, self.broadcast(records)).await;
    }

    /// Times the absences, and stores the departures so that they outlast a restart.
    pub(crate) async fn absence_loop(self: Arc<Self>) {
        let mut stored = self.absences.lock().departed();
        loop {
            let departed = {
                let roster = self.roster();
                roster.iter().for_each(|entry| _ = self.tenure(entry));
                let mut absences = self.absences.lock();
                absences.retain(&roster);
                absences.departed()
            };
            if departed != stored {
                let value = postcard::to_vec(&departed).expect("plain data");
                match self.velod.metadata_put(CLUSTER, DEPARTED, Some(value)).await {
                    Ok(()) => stored = departed,
                    Err(error) => tracing::debug!(%error, "cannot save the departed members; retrying"),
                }
            }
            velo_runtime::tick(ABSENCE_CHECK_INTERVAL).await;
        }
    }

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
            velo_runtime::tick(ADDRESS_CHECK_INTERVAL).await;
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
