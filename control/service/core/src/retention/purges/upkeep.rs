//! The work that one member does for the cluster after it has decided a purge: it removes the names of the erased
//! deltas. No harm results if two members do it.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::Instant;
use velo_api::PurgeState;
use velo_object::{Failure, NodeId};
use velo_pacing::Backoff;
use velo_peers::refs::{Change, DELTAS};
use velo_peers::versions::{Link, Name, published};

use super::context::Context;
use super::progress::{Progress, Stage};
use super::status;
use crate::retention::locator::as_blob;

const PAUSES: Backoff = Backoff::new(Duration::from_millis(500), Duration::from_secs(120));
/// Interval at which the ages of the purges are stored.
const AGE_INTERVAL: Duration = Duration::from_mins(10);

/// Does the work that is due. Never returns.
pub(super) async fn upkeep_loop(context: &Context, released: &Notify) {
    let mut pauses = PAUSES;
    let mut retired_at = Instant::now();
    loop {
        if tokio::time::timeout(pauses.next_delay(), released.notified()).await.is_ok() {
            pauses.reset();
        }
        let mut result = pass(context).await;
        if retired_at.elapsed() >= AGE_INTERVAL {
            retired_at = Instant::now();
            result = result.and(context.log.retire().await.map_err(Failure::from));
        }
        if let Err(error) = result {
            tracing::debug!(%error, "cannot complete a purge; retrying later");
        }
    }
}

async fn pass(context: &Context) -> Result<(), Failure> {
    let precedes = |node: &NodeId| *node < context.cluster.node && !context.cluster.is_outdated(node);
    if context.cluster.reachable_members().iter().any(precedes) {
        return Ok(());
    }
    for (number, _) in context.log.all().into_iter().rev().filter(|(_, order)| !order.is_timed) {
        let is_due = |progress: &&Progress| progress.stage == Stage::Released;
        let Some(progress) = context.ledger.lock().get(&number).filter(is_due).cloned() else { continue };
        if unpublish(context, number, &progress).await {
            let _guard = context.erasing.lock().await;
            if let Some(progress) = context.ledger.get(number) {
                context.ledger.save(number, &Progress { stage: Stage::Unpublished, ..progress }).await;
            }
        }
    }
    Ok(())
}

/// Removes the names of the deltas of a purge. Returns false if a member may still need them.
async fn unpublish(context: &Context, number: u64, progress: &Progress) -> bool {
    let is_purged = |blob| progress.roots.contains(&as_blob(blob));
    let mut links: Vec<Link> = published(&context.names.refs(), DELTAS).collect();
    links.retain(|link| is_purged(link.delta) && !matches!(link.name, Name::Ring { .. }));
    if links.is_empty() {
        return true;
    }
    let has_dependents = links.iter().any(|link| !link.is_companion() && !is_purged(link.target));
    let mut nodes =
        status::collect(context, &|other, _| other == number).await.into_iter().flat_map(|view| view.nodes);
    if nodes
        .any(|node| node.state == PurgeState::Pending || has_dependents && node.state != PurgeState::Erased)
    {
        return false;
    }
    for name in links.iter().filter_map(|link| link.name().parse().ok()).collect::<Vec<_>>() {
        // A name that stays only costs its readers a failed attempt.
        let _ = context.names.change_ref(Change { name, id: None, expect: None }).await;
    }
    true
}
