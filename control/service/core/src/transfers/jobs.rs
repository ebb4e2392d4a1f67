//! The interface of the fetch service for other services.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use velo_object::{BlobId, NodeId, ObjectId};
use velo_peers::messages::{Holding, TreeHolding};
use velo_socket::{JobId, JobStatus, Priority};

use super::progress::Progress;
use super::{Plan, Transfers};
use crate::velod::VelodError;

/// Fetches content to this node, and reports holdings.
#[async_trait]
pub trait Jobs: Send + Sync {
    /// Starts a job that fetches `root` into the store. `size_bytes` must come from a trusted source.
    async fn fetch_to_store(
        &self,
        root: ObjectId,
        size_bytes: Option<u64>,
        priority: Priority,
    ) -> Result<JobId, VelodError>;

    /// Plans the chain of a version that is kept as deltas. Returns `None` for any other blob.
    async fn chain_to_keep(&self, version: BlobId) -> Result<Option<Plan>, VelodError>;

    /// Finds sources for a job that the caller has started on velod.
    async fn adopt_job(&self, job: JobId) -> Result<(), VelodError>;

    /// Subscribes to the progress of a job.
    async fn follow(&self, job: JobId, every: Duration) -> Result<Progress, VelodError>;

    /// Returns the status of a job. Each query keeps a waiting job alive.
    async fn status(&self, job: JobId) -> Result<JobStatus, VelodError>;

    /// Returns this node's holdings of the blobs, in order.
    async fn holdings(&self, ids: &[BlobId]) -> Result<Vec<Option<Holding>>, VelodError>;

    /// Counts the local parts of each tree.
    async fn tree_holdings(&self, trees: &[BlobId]) -> Vec<Option<TreeHolding>>;

    /// Counts the parts of each tree on `members` and on this node.
    async fn query_trees(
        &self,
        trees: &[BlobId],
        members: &BTreeSet<NodeId>,
    ) -> HashMap<(NodeId, BlobId), TreeHolding>;
}

#[async_trait]
impl Jobs for Arc<Transfers> {
    async fn chain_to_keep(&self, version: BlobId) -> Result<Option<Plan>, VelodError> {
        self.planner().chain_to_keep(version).await
    }

    async fn fetch_to_store(
        &self,
        root: ObjectId,
        size_bytes: Option<u64>,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        self.pull_sized(vec![(root, size_bytes)], false, priority).await
    }

    async fn adopt_job(&self, job: JobId) -> Result<(), VelodError> {
        Transfers::adopt_job(self, job).await.map(drop)
    }

    async fn follow(&self, job: JobId, every: Duration) -> Result<Progress, VelodError> {
        Progress::subscribe(self.velod.clone(), Arc::clone(&self.pulls), job, every).await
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

    async fn query_trees(
        &self,
        trees: &[BlobId],
        members: &BTreeSet<NodeId>,
    ) -> HashMap<(NodeId, BlobId), TreeHolding> {
        Transfers::query_trees(self, trees, members).await
    }
}
