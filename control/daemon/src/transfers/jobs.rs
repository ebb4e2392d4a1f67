//! What other services ask of transfers.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use velo_object::{BlobId, NodeId, ObjectId};
use velo_proto::messages::{Holding, TreeHolding};
use velo_socket::{JobId, JobStatus, Priority};

use super::Transfers;
use super::progress::Progress;
use crate::velod::VelodError;

/// Brings content to this node, and knows how much of it is where.
#[async_trait]
pub(crate) trait Jobs: Send + Sync {
    /// Begins to bring something, whose size may be known.
    async fn bring(
        &self,
        root: ObjectId,
        size_bytes: Option<u64>,
        priority: Priority,
    ) -> Result<JobId, VelodError>;

    /// Finds sources for a job that the caller has begun on velod.
    async fn feed_job(&self, job: JobId) -> Result<(), VelodError>;

    /// Follows a job, whose state velod tells so often.
    async fn follow(&self, job: JobId, every: Duration) -> Result<Progress, VelodError>;

    /// The state of a job. A job that waits goes on for as long as somebody asks.
    async fn status(&self, job: JobId) -> Result<JobStatus, VelodError>;

    /// What this node has of these.
    async fn holdings(&self, ids: &[BlobId]) -> Result<Vec<Option<Holding>>, VelodError>;

    /// How much of these trees this node has.
    async fn tree_holdings(&self, trees: &[BlobId]) -> Vec<Option<TreeHolding>>;

    /// How much of these trees is on which of these members, and on this one.
    async fn ask_trees(
        &self,
        trees: &[BlobId],
        members: &BTreeSet<NodeId>,
    ) -> HashMap<(NodeId, BlobId), TreeHolding>;
}

#[async_trait]
impl Jobs for Arc<Transfers> {
    async fn bring(
        &self,
        root: ObjectId,
        size_bytes: Option<u64>,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        self.pull_sized(vec![(root, size_bytes)], false, priority).await
    }

    async fn feed_job(&self, job: JobId) -> Result<(), VelodError> {
        Transfers::feed_job(self, job).await.map(drop)
    }

    async fn follow(&self, job: JobId, every: Duration) -> Result<Progress, VelodError> {
        Progress::begin(self.velod.clone(), Arc::clone(&self.pulls), job, every).await
    }

    async fn status(&self, job: JobId) -> Result<JobStatus, VelodError> {
        self.pulls.touch(job);
        self.job(job).await
    }

    async fn holdings(&self, ids: &[BlobId]) -> Result<Vec<Option<Holding>>, VelodError> {
        Transfers::holdings(self, ids).await
    }

    async fn tree_holdings(&self, trees: &[BlobId]) -> Vec<Option<TreeHolding>> {
        Transfers::tree_holdings(self, trees).await
    }

    async fn ask_trees(
        &self,
        trees: &[BlobId],
        members: &BTreeSet<NodeId>,
    ) -> HashMap<(NodeId, BlobId), TreeHolding> {
        Transfers::ask_trees(self, trees, members).await
    }
}
