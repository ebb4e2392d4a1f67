//! Decides which of two processes with the same identity continues, and informs the user.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use tokio::sync::watch;
use velo_proto::membership::{Duplicate, MemberRecord};

use crate::cluster::finder::Duplicates;
use crate::cluster::{Cluster, stamp};
use crate::metadata::CLUSTER;
use crate::{lock, now_ms};

/// In [`CLUSTER`]: where the process was reached for which this node gave way.
const GAVE_WAY: &[u8] = b"gave-way";
/// How long after it was last seen a duplicate is told of.
const TOLD: Duration = Duration::from_secs(900);

/// What this node knows of other processes with its identity.
#[derive(Debug)]
pub(crate) struct Doubles {
    finder: OnceLock<Arc<Duplicates>>,
    /// A record of this node that another process has signed, to be looked into.
    strange: Mutex<Option<MemberRecord>>,
    /// Where one was last seen that began after this one, and when.
    seen: Mutex<Option<(SocketAddr, Instant)>>,
    /// Where an older one runs.
    older: watch::Sender<Option<SocketAddr>>,
}

impl Default for Doubles {
    fn default() -> Self {
        let older = watch::Sender::new(None);
        Self { finder: OnceLock::new(), strange: Mutex::default(), seen: Mutex::default(), older }
    }
}

/// Why this node does not take part: another process with its identity has run for longer.
#[derive(Debug, thiserror::Error)]
#[error(
    "another node runs with the identity of this one (gossip at {0}): this data directory is a copy of that node's. Identities must be unique, so this node stops. To run it as a separate node, remove its data directory and join with a new token (`velo cluster token`); to replace the other node by this one, stop that one first"
)]
pub(crate) struct Doubled(SocketAddr);

impl Doubles {
    /// What people are to know of a duplicate that began after this node.
    pub(crate) fn problem(&self) -> Option<String> {
        let (address, _) = lock(&self.seen).filter(|(_, at)| at.elapsed() < TOLD)?;
        Some(format!(
            "another node was started with the identity of this one (gossip at {address}): its data directory is a copy of this node's. This node continues, and the other must stop. Remove the data directory there and join with a new token (`velo cluster token`)"
        ))
    }

    /// Whether there is such a record to be looked into.
    pub(crate) fn is_suspicious(&self) -> bool {
        lock(&self.strange).is_some()
    }

    /// A record of this node has come that it has not signed itself in this run.
    pub(crate) fn suspect(&self, record: &MemberRecord) {
        *lock(&self.strange) = Some(record.clone());
    }
}

impl Cluster {
    /// Before this node takes part: looks for an older process with its identity wherever one was reached before.
    ///
    /// # Errors
    /// [`Doubled`].
    pub(crate) async fn look_for_older(&self, finder: Arc<Duplicates>) -> Result<(), Doubled> {
        let kept = self.velod.metadata_get(CLUSTER, GAVE_WAY).await.ok().flatten();
        let gave_way = kept.as_ref().and_then(|text| std::str::from_utf8(text).ok()?.parse().ok());
        let recorded = self.roster().get(&self.node).map(|entry| entry.member.record.gossip);
        let mut places: Vec<SocketAddr> = gave_way.into_iter().chain(recorded).collect();
        places.dedup();
        places.retain(|place| !finder.is_here(*place));
        for place in places {
            if let Some(Duplicate { older: true, .. }) = finder.look(place).await {
                return Err(Doubled(place));
            }
        }
        if kept.is_some() {
            let _ = self.velod.metadata_put(CLUSTER, GAVE_WAY, None).await;
        }
        let _ = self.doubles.finder.set(finder);
        Ok(())
    }

    /// Another process with this node's identity has asked.
    pub(crate) async fn meet_duplicate(self: Arc<Self>, found: Duplicate) {
        if found.older {
            // What somebody asks may be an old question that is sent again; an answer is not.
            self.look_at(found.gossip).await;
        } else {
            self.note_duplicate(found.gossip);
        }
    }

    fn note_duplicate(&self, gossip: SocketAddr) {
        let before = lock(&self.doubles.seen).replace((gossip, Instant::now()));
        if before.is_none_or(|(known, at)| known != gossip || at.elapsed() > TOLD) {
            tracing::warn!(
                %gossip,
                "another node was started with the identity of this one, from a copy of its data directory; that one has to stop"
            );
        }
    }

    /// Looks into a record of this node that another process has signed: one that still runs, or an earlier one that is gone.
    pub(crate) async fn look_into_strange_record(self: Arc<Self>) {
        let Some(record) = lock(&self.doubles.strange).take() else { return };
        if self.look_at(record.gossip).await {
            return;
        }
        // The others hear only the latest start of a node, and that was the other one's.
        let generation = now_ms().max(record.started_ms.saturating_add(1));
        if let Err(error) = stamp::keep(&self.velod, generation).await {
            tracing::debug!(%error, "cannot save the start time");
        }
        if let Some(gossip) = self.gossip.get() {
            gossip.renew(generation).await;
        }
    }

    /// Whether an older process with this node's identity runs there: then this one gives way.
    async fn look_at(&self, gossip: SocketAddr) -> bool {
        let finder = self.doubles.finder.get().filter(|finder| !finder.is_here(gossip));
        let found = match finder {
            Some(finder) => finder.look(gossip).await,
            None => None,
        };
        match found {
            Some(Duplicate { older: true, .. }) => {
                let place = gossip.to_string().into_bytes();
                let _ = self.velod.metadata_put(CLUSTER, GAVE_WAY, Some(place)).await;
                self.doubles.older.send_replace(Some(gossip));
                true
            }
            Some(Duplicate { older: false, .. }) => {
                self.note_duplicate(gossip);
                false
            }
            None => false,
        }
    }

    /// Waits until an older process with this node's identity was found, and ends this one's sessions: they would take the place of the other's.
    pub(crate) async fn displaced(&self) -> Doubled {
        let mut older = self.doubles.older.subscribe();
        let address = match older.wait_for(Option::is_some).await {
            Ok(found) => *found,
            Err(_) => None,
        };
        let Some(address) = address else { return std::future::pending().await };
        let members = self.members().into_iter().map(|member| member.node);
        let everybody = members.filter(|node| *node != self.node).collect();
        if let Err(error) = self.velod.revoked(everybody).await {
            tracing::debug!(%error, "velod keeps its sessions");
        }
        Doubled(address)
    }
}
