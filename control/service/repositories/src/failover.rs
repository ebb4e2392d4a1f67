//! Automatic failover (`repositories.failover_after_s`). The node with the newest copy among those that
//! answer becomes the primary. It must reach more than half of all members, so that after a network partition
//! at most one side continues. A damaged copy counts as empty.
//!
//! Mirrors always fail over, and need no majority: two primaries would only fetch the same refs twice.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_core::cluster::Cluster;
use velo_object::NodeId;
use velo_object::plural;
use velo_peers::membership::{Liveness, Tenure};
use velo_runtime::task::catch_panic;

use super::error::RepositoryError;
use super::heads::Head;
use super::registry::LocalRepository;
use super::status::StatusReporter;
use super::takeover::{TakeoverMode, Takeovers};

/// Time for which the primary of a mirror must be down.
const MIRROR_DELAY: Duration = Duration::from_secs(3);

/// Promotes this node when a primary stays down.
pub(super) struct Failover {
    pub(super) node: NodeId,
    /// Time for which a primary must be down. Zero disables failover.
    pub(super) delay: Duration,
    pub(super) cluster: Arc<Cluster>,
    pub(super) status: Arc<StatusReporter>,
    pub(super) takeovers: Arc<Takeovers>,
    /// Limits concurrent attempts, because one failed node can be the primary of thousands of mirrors.
    pub(super) permits: tokio::sync::Semaphore,
}

impl Failover {
    /// Tracks how long the primary has been down, and starts a failover after the configured delay.
    pub(super) fn monitor_primary(self: &Arc<Self>, repository: &Arc<LocalRepository>, head: Head) {
        let delay = if repository.name.is_mirror() { MIRROR_DELAY } else { self.delay };
        if delay.is_zero() || head.primary == self.node {
            return;
        }
        let primary_down = {
            let roster = self.cluster.roster();
            let entry = roster.get(&head.primary);
            entry.is_none_or(|entry| entry.member.record.left || entry.liveness == Liveness::Down)
        };
        let mut state = repository.state.lock();
        if !primary_down {
            state.primary_down_since = None;
            return;
        }
        if state.primary_down_since.get_or_insert_with(Instant::now).elapsed() < delay {
            return;
        }
        // An earlier attempt may still be running `git fsck`.
        if std::mem::replace(&mut state.taking_over, true) {
            return;
        }
        // A failed attempt is repeated after the same delay.
        state.primary_down_since = Some(Instant::now());
        drop(state);
        let (this, repository) = (Arc::clone(self), Arc::clone(repository));
        velo_runtime::spawn(async move {
            let _permit = this.permits.acquire().await;
            if let Ok(Err(error)) = catch_panic(Box::pin(this.fail_over(&repository, head.primary))).await {
                tracing::warn!(repository = %repository.name, %error, "the primary is down, and this node does not take over");
            }
            repository.state.lock().taking_over = false;
        });
    }

    async fn fail_over(
        &self,
        repository: &LocalRepository,
        old_primary: NodeId,
    ) -> Result<(), RepositoryError> {
        let (active, members) = {
            let roster = self.cluster.roster();
            let members = || {
                roster.iter().filter(|entry| !entry.member.record.left && !entry.member.record.is_ephemeral())
            };
            (members().filter(|entry| self.cluster.is_active(entry)).count(), members().count())
        };
        if active * 2 <= members && !repository.name.is_mirror() {
            return Err(RepositoryError::Refused(format!(
                "only {active} of {members} members {} reachable, which is not a majority",
                plural::agree(active as u64, "is", "are")
            )));
        }
        let status = self.status.repository_status(&repository.name).await?;
        if status.primary != old_primary {
            return Ok(());
        }
        let copies = status.copies.into_iter();
        let copies = copies.filter(|(node, _)| *node != old_primary);
        let stays = |node| self.cluster.tenure_of(&node) != Tenure::Leaving;
        let copies =
            copies.filter_map(|(node, copy)| Some((copy.ok()?.sequence, stays(node), Reverse(node))));
        match copies.max() {
            Some((sequence, _, Reverse(node))) if node == self.node && sequence > 0 => {
                self.takeovers.promote_repository(&repository.name, TakeoverMode::Failover).await
            }
            // Another node has a better copy, or none has a usable one.
            _ => Ok(()),
        }
    }
}
