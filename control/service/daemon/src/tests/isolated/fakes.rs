//! Fakes of the traits through which services use each other.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, mpsc};
use velo_api::Severity;
use velo_authority::identity::Identity;
use velo_core::directory::{HolderResponse, Holders, Purpose};
use velo_core::names::{ChangeError, WriteNames};
use velo_core::peers::PeerError;
use velo_core::sync::NameExchange;
use velo_core::transfers::Jobs;
use velo_core::transfers::progress::Progress;
use velo_core::velod::fake::Fake;
use velo_core::velod::{Velod, VelodError};
use velo_object::{BlobId, NodeId, ObjectId};
use velo_peers::directory::Key;
use velo_peers::messages::{HolderLists, Holding, TreeHolding};
use velo_peers::refs::{Change, RefState, Refs, Step};
use velo_repositories::SyncPeer;
use velo_runtime::now_ms;
use velo_socket::{JobId, JobStatus, Priority};
use velo_upstream::imports::{Import, Source};
use velo_upstream::warming::UrlImporter;

use crate::observe::reports::ReportProblems;

/// The holding of a complete blob.
pub(super) const COMPLETE: Holding =
    Holding { size_bytes: Some(1), complete: true, pieces: 1, pulling: false, origin_bytes: None };

/// A directory in which one member has everything.
pub(super) struct OneHolder(pub(super) NodeId);

#[async_trait]
impl Holders for OneHolder {
    fn search(&self, ids: &[BlobId], _: Purpose) -> mpsc::Receiver<HolderResponse> {
        let (responses, receiver) = mpsc::channel(1);
        responses.try_send((self.0, Some(vec![Some(COMPLETE); ids.len()]))).expect("enough space");
        receiver
    }

    async fn lookup_all(&self, keys: &[Key]) -> HashMap<Key, Vec<NodeId>> {
        keys.iter().map(|key| (*key, vec![self.0])).collect()
    }

    fn lookup_local(&self, _: NodeId, keys: &[Key], _: bool, _: usize) -> HolderLists {
        let mut holder_lists = HolderLists::default();
        keys.iter().for_each(|_| holder_lists.push(&[self.0]));
        holder_lists
    }

    fn find_prefix(&self, _: u32) -> Vec<NodeId> {
        vec![self.0]
    }

    fn indexers(&self, _: Key) -> Vec<NodeId> {
        Vec::new()
    }

    fn invalidate(&self, node: NodeId, keys: &[Key]) {
        panic!("unexpected invalidation of {} for {keys:?}", node.short());
    }
}

/// A fake job service that can fetch a fixed list of blobs.
pub(super) struct FakeJobs {
    pub(super) velod: Fake,
    pub(super) contents: Vec<&'static [u8]>,
}

#[async_trait]
impl Jobs for FakeJobs {
    async fn fetch_to_store(
        &self,
        root: ObjectId,
        size: Option<u64>,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        let velod = Velod::new(self.velod.clone());
        let job = velod.pull(vec![root], vec![size], false, Vec::new(), priority).await?;
        let content = self.contents.iter().find(|content| BlobId::of(content) == root.blob);
        content.map(|content| self.velod.state.lock().store(content));
        Ok(job)
    }

    async fn chain_to_keep(&self, _: BlobId) -> Result<Option<velo_core::transfers::Plan>, VelodError> {
        Ok(None)
    }

    async fn adopt_job(&self, job: JobId) -> Result<(), VelodError> {
        self.status(job).await.map(drop)
    }

    async fn follow(&self, job: JobId, interval: Duration) -> Result<Progress, VelodError> {
        Progress::subscribe(Velod::new(self.velod.clone()), Arc::default(), job, interval).await
    }

    async fn status(&self, job: JobId) -> Result<JobStatus, VelodError> {
        self.velod.state.lock().jobs.get(&job).cloned().ok_or(VelodError::Unexpected("job"))
    }

    async fn holdings(&self, ids: &[BlobId]) -> Result<Vec<Option<Holding>>, VelodError> {
        Ok(vec![None; ids.len()])
    }

    async fn tree_holdings(&self, trees: &[BlobId]) -> Vec<Option<TreeHolding>> {
        vec![None; trees.len()]
    }

    async fn query_trees(
        &self,
        _: &[BlobId],
        _: &BTreeSet<NodeId>,
    ) -> HashMap<(NodeId, BlobId), TreeHolding> {
        HashMap::new()
    }
}

/// Names that only this node knows.
pub(super) struct LocalNames {
    pub(super) identity: Arc<Identity>,
    pub(super) refs: Arc<Mutex<Refs>>,
}

#[async_trait]
impl WriteNames for LocalNames {
    fn refs(&self) -> MutexGuard<'_, Refs> {
        self.refs.lock()
    }

    fn changed(&self) -> Arc<Notify> {
        Arc::default()
    }

    async fn change_ref(&self, change: Change) -> Result<RefState, ChangeError> {
        Ok(self.write_ref(&change).await?.expect("the name should have no other writer"))
    }

    async fn write_ref(&self, change: &Change) -> Result<Result<RefState, NodeId>, ChangeError> {
        let step = self.refs().prepare_change(change, &self.identity.signer, now_ms(), |_| false)?;
        let Step::Write(record) = step else { panic!("another node writes {}", change.name) };
        let (_, state) = self.refs().preview_merge(&record, now_ms());
        let state = state.expect("enough capacity");
        self.refs().restore(state.clone());
        Ok(Ok(state))
    }

    async fn decide_ref(&self, change: Change) -> Result<RefState, ChangeError> {
        self.change_ref(change).await
    }

    async fn take_over_ref(&self, change: &Change, _: Option<u64>) -> Result<(), ChangeError> {
        self.write_ref(change).await.map(drop)
    }
}

/// Lists the nodes with which it has synchronised.
#[derive(Clone, Default)]
pub(super) struct RecordingExchange(pub(super) Arc<Mutex<Vec<NodeId>>>);

#[async_trait]
impl NameExchange for RecordingExchange {
    async fn synchronise(&self, node: NodeId) -> Result<(), PeerError> {
        self.0.lock().push(node);
        Ok(())
    }
}

/// Resolves every URL to this content.
pub(super) struct FixedImporter(pub(super) ObjectId);

impl UrlImporter for FixedImporter {
    fn hub(&self) -> &str {
        ""
    }

    fn import(&self, source: Source) -> Arc<Import> {
        let import = Import::new(1, 0, &source);
        import.finish(Ok(self.0));
        Arc::new(import)
    }

    fn cancel_import(&self, import: &Import) {
        panic!("unexpected cancellation of {}", import.url);
    }
}

/// Anti-entropy that does nothing.
pub(super) struct NoSync;

#[async_trait]
impl SyncPeer for NoSync {
    async fn sync_with(&self, _: NodeId) -> Result<(), PeerError> {
        Ok(())
    }
}

/// A service with this problem.
pub(super) struct FixedProblem(pub(super) &'static str);

impl ReportProblems for FixedProblem {
    fn problems(&self) -> Vec<(Severity, String)> {
        vec![(Severity::Warning, self.0.to_owned())]
    }
}
