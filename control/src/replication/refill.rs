//! Fetches pinned content again that was lost with a disk. Cache is fetched when somebody asks for it.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use velo_object::{ObjectId, Order as _};

use super::Replication;
use crate::velod::{VelodError, gauge};

/// How often the store is asked whether something is missing.
const LOOK: Duration = Duration::from_secs(3);
/// The longest pause between two attempts. It doubles up to this while the same number of items stays incomplete.
const LONGEST_PAUSE: Duration = Duration::from_secs(600);
/// Items that are fetched at once. One that no node has takes a while to be given up.
const AT_ONCE: usize = 8;

impl Replication {
    /// Refills the store for as long as the node runs.
    pub(crate) async fn refill_loop(self: Arc<Self>) {
        let (mut left, mut pause, mut tried) = (0, LOOK, Instant::now());
        loop {
            tokio::time::sleep(LOOK).await;
            let Some(incomplete) = self.incomplete_pins().await else { continue };
            if incomplete == 0 {
                (left, pause) = (0, LOOK);
            } else if !self.is_drained() && (incomplete != left || tried.elapsed() >= pause) {
                pause = if incomplete == left { (pause * 2).min(LONGEST_PAUSE) } else { LOOK };
                if let Err(error) = self.refill().await {
                    tracing::debug!(%error, "cannot list the pins yet");
                }
                (left, tried) = (self.incomplete_pins().await.unwrap_or(0), Instant::now());
            }
        }
    }

    async fn incomplete_pins(&self) -> Option<u64> {
        self.velod.status().await.ok().map(|status| gauge(&status, "store_incomplete_pins"))
    }

    fn is_drained(&self) -> bool {
        self.cluster.drained.load(Ordering::Relaxed)
    }

    async fn refill(&self) -> Result<(), VelodError> {
        let mut roots = [self.velod.pins().await?, self.velod.kept().await?].concat();
        roots.order();
        roots.dedup();
        crate::tasks::each(AT_ONCE, roots.into_iter().map(|id| self.refill_one(id))).await;
        Ok(())
    }

    async fn refill_one(&self, id: ObjectId) {
        if self.is_drained() || self.is_complete(id).await.unwrap_or(true) {
            return;
        }
        match self.fetch(id, || !self.is_drained()).await {
            Ok(()) => tracing::info!(%id, "fetched pinned content again that was lost with a disk"),
            Err(error) => {
                tracing::warn!(%id, error, "cannot fetch pinned content that was lost with a disk; retrying")
            }
        }
    }
}
