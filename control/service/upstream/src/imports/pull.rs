//! Copies imported content from the members that have it to this node.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::time::Instant;
use velo_core::transfers::Jobs;
use velo_core::transfers::progress::JobError;
use velo_core::velod::{Velod, VelodError};
use velo_object::{ObjectId, ObjectKind};
use velo_peers::readers::HOLDER_CHECK_DELAY;
use velo_socket::Priority;

use super::mapping::{Mapping, Mappings};

/// Maximum wait for a member that serves the content.
const SOURCE_TIMEOUT: Duration = Duration::from_secs(60);
/// Interval between progress reports of a job.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);

/// Runs the transfers of imported content to this node.
pub(super) struct Puller {
    velod: Velod,
    transfers: Box<dyn Jobs>,
    mappings: Arc<Mappings>,
}

impl Puller {
    pub(super) fn new(velod: Velod, transfers: Box<dyn Jobs>, mappings: Arc<Mappings>) -> Arc<Self> {
        Arc::new(Self { velod, transfers, mappings })
    }

    /// Fetches a blob from its holders. Returns false if the job was cancelled or no complete copy remains,
    /// for example because the downloading node died.
    pub(super) async fn pull(
        self: &Arc<Self>,
        mapping: &Mapping,
        done_bytes: &AtomicU64,
    ) -> Result<bool, VelodError> {
        let local = self.velod.touch(vec![mapping.blob]).await?;
        // A file outside the store may belong to a caller who does not keep it. The job then copies it.
        if local
            .iter()
            .flatten()
            .any(|stat| stat.complete && (stat.stored_bytes > 0 || mapping.size_bytes == 0))
        {
            return Ok(true);
        }
        let root = ObjectId { kind: ObjectKind::Blob, blob: mapping.blob };
        let job = self.transfers.fetch_to_store(root, Some(mapping.size_bytes), Priority::Normal).await?;
        let mut progress = self.transfers.follow(job, PROGRESS_INTERVAL).await?;
        let mut checked_at = Instant::now();
        let mut misses = 0;
        loop {
            match progress.poll().await {
                Ok(true) => {}
                Ok(false) => return Ok(true),
                Err(JobError::Failed(error)) => return Err(error.into()),
                Err(JobError::Cancelled) => return Ok(false),
                Err(JobError::Velod(error)) => return Err(error),
            }
            done_bytes.fetch_max(progress.done_bytes(), Ordering::Relaxed);
            // Partial holders cannot finish the job without a complete copy.
            if progress.time_without_progress().min(checked_at.elapsed()) >= HOLDER_CHECK_DELAY {
                // A busy holder may not respond, so one miss is not enough.
                misses = if self.mappings.has_holder(mapping).await { 0 } else { misses + 1 };
                if misses >= 2 {
                    progress.cancel().await;
                    return Ok(false);
                }
                checked_at = Instant::now();
            }
            if progress.time_without_source() >= SOURCE_TIMEOUT {
                progress.cancel().await;
                let message = format!("no member serves {} any more: try again", mapping.blob);
                return Err(velo_socket::Error { code: velo_socket::ErrorCode::TimedOut, message }.into());
            }
        }
    }

    pub(super) async fn has_complete_tree(&self, tree: ObjectId) -> bool {
        let holding = self.transfers.tree_holdings(&[tree.blob]).await;
        holding.iter().flatten().any(|holding| holding.complete == holding.total)
    }
}
