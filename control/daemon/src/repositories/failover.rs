//! Automatic failover (`repositories.failover_after_s`). The node with the newest copy among those that answer becomes the primary. It must reach
//! more than half of all members, so that after a network partition at most one side continues. A damaged copy counts as empty.

use std::cmp::Reverse;
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_object::NodeId;
use velo_proto::membership::Liveness;

use super::error::RepositoryError;
use super::heads::Head;
use super::registry::Hosted;
use super::status::StatusReporter;
use super::takeover::{Manner, Takeovers};
use crate::cluster::Cluster;
use crate::lock;

/// Promotes this node when a primary stays down.
pub(super) struct Failover {
    pub(super) node: NodeId,
    /// Time for which a primary must be down. Zero disables failover.
    pub(super) delay: Duration,
    pub(super) cluster: Arc<Cluster>,
    pub(super) status: Arc<StatusReporter>,
    pub(super) takeovers: Arc<Takeovers>,
}

impl Failover {
    /// Tracks how long the primary has been down, and starts a failover after the configured delay.
    pub(super) fn look_after_primary(self: &Arc<Self>, hosted: &Arc<Hosted>, head: Head) {
        let after = self.delay;
        if after.is_zero() || head.writer == self.node {
            return;
        }
        let gone = {
            let roster = self.cluster.roster();
            let entry = roster.get(&head.writer);
            entry.is_none_or(|entry| entry.member.record.left || entry.liveness == Liveness::Down)
        };
        let mut shown = lock(&hosted.shown);
        if !gone {
            shown.orphaned = None;
            return;
        }
        if shown.orphaned.get_or_insert_with(Instant::now).elapsed() < after {
            return;
        }
        // An earlier attempt may still be running `git fsck`.
        if std::mem::replace(&mut shown.taking_over, true) {
            return;
        }
        // A failed attempt is repeated after the same delay.
        shown.orphaned = Some(Instant::now());
        drop(shown);
        let (this, hosted) = (Arc::clone(self), Arc::clone(hosted));
        tokio::spawn(async move {
            if let Err(error) = this.fail_over(&hosted, head.writer).await {
                tracing::warn!(repository = %hosted.name, %error, "the primary is down, and this node does not take over");
            }
            lock(&hosted.shown).taking_over = false;
        });
    }

    async fn fail_over(&self, hosted: &Hosted, gone: NodeId) -> Result<(), RepositoryError> {
        let (heard, members) = {
            let roster = self.cluster.roster();
            let members = || roster.iter().filter(|entry| !entry.member.record.left);
            (members().filter(|entry| self.cluster.takes_part(entry)).count(), members().count())
        };
        if heard * 2 <= members {
            return Err(RepositoryError::Refused(format!(
                "only {heard} of {members} members are reachable, which is not a majority"
            )));
        }
        let copies = self.status.repository_status(&hosted.name).await?.copies.into_iter();
        let copies = copies.filter(|(node, _)| *node != gone);
        let copies = copies.filter_map(|(node, copy)| Some((copy.ok()?.sequence, Reverse(node))));
        match copies.max() {
            Some((sequence, Reverse(node))) if node == self.node && sequence > 0 => {
                self.takeovers.promote_repository(&hosted.name, Manner::Alone).await
            }
            // Another node has a better copy, or none has a usable one.
            _ => Ok(()),
        }
    }
}
