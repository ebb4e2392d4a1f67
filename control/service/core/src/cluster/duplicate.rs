//! Decides which of two processes with the same identity continues, and informs the user.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;
use velo_peers::membership::{Duplicate, MemberRecord};
use velo_runtime::now_ms;

use crate::cluster::finder::DuplicateProber;
use crate::cluster::stamp;
use crate::metadata::CLUSTER;
use crate::velod::Velod;

/// Key in [`CLUSTER`]: the gossip address of the process to which this node yielded.
const YIELDED_TO_KEY: &[u8] = b"gave-way";
/// Time for which a duplicate is reported after it was last seen.
const REPORT_DURATION: Duration = Duration::from_mins(15);

/// The known processes that share this node's identity.
pub struct DuplicateMonitor {
    velod: Velod,
    prober: OnceLock<Arc<DuplicateProber>>,
    /// A record of this node that another process has signed, and that is not investigated yet.
    foreign_record: Mutex<Option<MemberRecord>>,
    /// Address and last sighting of a younger duplicate.
    younger: Mutex<Option<(SocketAddr, Instant)>>,
    /// Address of an older duplicate.
    older: watch::Sender<Option<SocketAddr>>,
}

/// This node must stop, because an older process has the same identity.
#[derive(Debug, thiserror::Error)]
#[error(
    "another node runs with the identity of this one (gossip at {0}): this data directory is a copy of that node's. Identities must be unique, so this node stops. To run it as a separate node, remove its data directory and join with a new token (`velo cluster token`); to replace the other node by this one, stop that one first"
)]
pub struct DuplicateIdentity(SocketAddr);

impl DuplicateMonitor {
    pub(super) fn new(velod: Velod) -> Self {
        let older = watch::Sender::new(None);
        Self {
            velod,
            prober: OnceLock::new(),
            foreign_record: Mutex::default(),
            younger: Mutex::default(),
            older,
        }
    }

    /// Returns the message about a recently seen younger duplicate.
    pub fn problem(&self) -> Option<String> {
        let (address, _) = self.younger.lock().filter(|(_, seen_at)| seen_at.elapsed() < REPORT_DURATION)?;
        Some(format!(
            "another node was started with the identity of this one (gossip at {address}): its data directory is a copy of this node's. This node continues, and the other must stop. Remove the data directory there and join with a new token (`velo cluster token`)"
        ))
    }

    /// Returns whether a foreign record awaits investigation.
    pub fn has_foreign_record(&self) -> bool {
        self.foreign_record.lock().is_some()
    }

    /// Notes a record of this node that this process has not signed.
    pub(crate) fn note_foreign_record(&self, record: &MemberRecord) {
        *self.foreign_record.lock() = Some(record.clone());
    }

    /// Probes the previously known addresses for an older duplicate. Call it before gossip starts.
    ///
    /// # Errors
    /// [`DuplicateIdentity`].
    pub(super) async fn check_for_older(
        &self,
        prober: Arc<DuplicateProber>,
        recorded_address: Option<SocketAddr>,
    ) -> Result<(), DuplicateIdentity> {
        let stored = self.velod.metadata_get(CLUSTER, YIELDED_TO_KEY).await.ok().flatten();
        let yielded_to = stored.as_ref().and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        let mut addresses: Vec<SocketAddr> = yielded_to.into_iter().chain(recorded_address).collect();
        addresses.dedup();
        addresses.retain(|address| !prober.is_local_address(*address));
        for address in addresses {
            if let Some(Duplicate { older: true, .. }) = prober.probe(address).await {
                return Err(DuplicateIdentity(address));
            }
        }
        if stored.is_some() {
            let _ = self.velod.metadata_put(CLUSTER, YIELDED_TO_KEY, None).await;
        }
        let _ = self.prober.set(prober);
        Ok(())
    }

    /// Handles a probe from a duplicate.
    pub(super) async fn handle_probe(&self, duplicate: Duplicate) {
        if duplicate.older {
            // A probe may be replayed, so confirm it with a fresh nonce.
            self.yield_if_older(duplicate.gossip).await;
        } else {
            self.note_duplicate(duplicate.gossip);
        }
    }

    fn note_duplicate(&self, gossip: SocketAddr) {
        let previous = self.younger.lock().replace((gossip, Instant::now()));
        if previous.is_none_or(|(address, seen_at)| address != gossip || seen_at.elapsed() > REPORT_DURATION)
        {
            tracing::warn!(
                %gossip,
                "another node was started with the identity of this one, from a copy of its data directory; that one has to stop"
            );
        }
    }

    /// Probes the other process that signed a record of this node. Returns a new gossip generation for this
    /// process, or `None` if there is no such record or this process must stop.
    pub(super) async fn investigate_foreign_record(&self) -> Option<u64> {
        let record = self.foreign_record.lock().take()?;
        if self.yield_if_older(record.gossip).await {
            return None;
        }
        // Peers accept only a node's highest generation, which was that of the other process. That process may have
        // raised it in this way too, and then the version of its record is at least as high.
        let generation = now_ms().max(record.started_ms.max(record.version).saturating_add(1));
        if let Err(error) = stamp::save(&self.velod, generation).await {
            tracing::debug!(%error, "cannot save the start time");
        }
        Some(generation)
    }

    /// Probes an address. If an older duplicate runs there, yields to it and returns true.
    async fn yield_if_older(&self, gossip: SocketAddr) -> bool {
        let prober = self.prober.get().filter(|prober| !prober.is_local_address(gossip));
        let duplicate = match prober {
            Some(prober) => prober.probe(gossip).await,
            None => None,
        };
        match duplicate {
            Some(Duplicate { older: true, .. }) => {
                let address = gossip.to_string().into_bytes();
                let _ = self.velod.metadata_put(CLUSTER, YIELDED_TO_KEY, Some(address)).await;
                self.older.send_replace(Some(gossip));
                true
            }
            Some(Duplicate { older: false, .. }) => {
                self.note_duplicate(gossip);
                false
            }
            None => false,
        }
    }

    /// Waits until an older duplicate is found.
    pub(super) async fn wait_for_older(&self) -> DuplicateIdentity {
        let mut older = self.older.subscribe();
        let address = match older.wait_for(Option::is_some).await {
            Ok(duplicate) => *duplicate,
            Err(_) => None,
        };
        let Some(address) = address else { return std::future::pending().await };
        DuplicateIdentity(address)
    }
}
