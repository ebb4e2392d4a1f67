//! The background loop of mirrors: polls the forges, and removes the mirrors whose source is gone.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use velo_git::RepositoryName;
use velo_object::BlobId;

use super::organisation;
use super::service::Mirrors;

const TICK: Duration = Duration::from_secs(5);
const GRANT_EXPIRY_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum number of concurrent polls.
const MAX_POLLS: usize = 8;

/// The progress of one mirror.
#[derive(Default)]
struct Schedule {
    /// The head at the last tick.
    head: Option<BlobId>,
    /// The last poll and its start.
    poll: Option<(JoinHandle<()>, Instant)>,
}

/// Runs for as long as the node runs.
pub(crate) async fn poll(mirrors: Arc<Mirrors>) {
    let permits = Arc::new(Semaphore::new(MAX_POLLS));
    let mut schedules: HashMap<RepositoryName, Schedule> = HashMap::new();
    let mut organisations: HashMap<BlobId, JoinHandle<()>> = HashMap::new();
    let mut grants_expired_at = Instant::now();
    loop {
        tokio::time::sleep(TICK).await;
        mirrors.sources.delete_unused().await;
        let mut replaced = std::mem::take(&mut organisations);
        for (name, head) in mirrors.sources.heads() {
            // This also fetches the credentials, which a replica needs before the primary fails.
            if let Ok(source) = mirrors.sources.load(head).await
                && let Some(kind) = source.settings.organisation
            {
                let start =
                    || tokio::spawn(organisation::follow(Arc::clone(&mirrors), name, head, source, kind));
                organisations.insert(head.id, replaced.remove(&head.id).unwrap_or_else(start));
            }
        }
        replaced.values().for_each(JoinHandle::abort);
        let mut previous = std::mem::take(&mut schedules);
        let mut heads = mirrors.heads.all();
        heads.retain(|(name, _)| name.is_mirror());
        for (name, head) in heads {
            let is_primary = head.primary == mirrors.cluster.node;

            let Ok(upstream) = mirrors.sources.upstream(&name).await else { continue };
            let Some(upstream) = upstream else {
                if is_primary && let Err(error) = mirrors.heads.remove_repository(&name).await {
                    tracing::warn!(repository = %name, %error, "cannot remove a mirror that is no longer followed");
                }
                continue;
            };
            let mut schedule = previous.remove(&name).unwrap_or_default();
            if schedule.head.replace(head.id) != Some(head.id) {
                tokio::spawn(Arc::clone(&mirrors.access).renew_public(upstream.clone()));
            }
            let interval = Duration::from_secs(upstream.source.settings.interval_s);
            let is_due = schedule
                .poll
                .as_ref()
                .is_none_or(|(task, at)| task.is_finished() && at.elapsed() >= interval);
            if is_primary && is_due && !interval.is_zero() {
                let (mirrors, permits) = (Arc::clone(&mirrors), Arc::clone(&permits));
                let task = tokio::spawn(async move {
                    let _permit = permits.acquire().await;
                    // The fetcher reports failures.
                    let _ = mirrors.refresh(&upstream).await;
                });
                schedule.poll = Some((task, Instant::now()));
            }
            schedules.insert(name, schedule);
        }
        if grants_expired_at.elapsed() >= GRANT_EXPIRY_INTERVAL {
            mirrors.access.expire().await;
            grants_expired_at = Instant::now();
        }
    }
}
