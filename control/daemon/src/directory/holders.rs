//! The interface of the directory for other services.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use tokio::sync::mpsc;
use velo_object::{BlobId, NodeId};
use velo_proto::directory::Key;
use velo_proto::messages::Named;

use super::{Answered, DirectoryService, Purpose};

/// Finds the holders of content.
#[async_trait]
pub(crate) trait Holders: Send + Sync {
    /// Queries members for these blobs, and streams their responses.
    fn search(&self, ids: &[BlobId], purpose: Purpose) -> mpsc::Receiver<Answered>;

    /// Returns the members that any index holder lists for each key, or all members if none is listed.
    async fn named_by_all(&self, keys: &[Key]) -> HashMap<Key, Vec<NodeId>>;

    /// Looks up about `max` members for each key in the local index. If `pulling`, records `requester` as
    /// fetching.
    fn named(&self, requester: NodeId, keys: &[Key], pulling: bool, max: usize) -> Named;

    /// Looks up a 32-bit id prefix in the local index.
    fn begin_with(&self, first: u32) -> Vec<NodeId>;

    /// The index holders of a key.
    fn indexers(&self, key: Key) -> Vec<NodeId>;

    /// Reports that a listed holder lacks this content.
    fn disprove(&self, node: NodeId, keys: &[Key]);
}

#[async_trait]
impl Holders for Arc<DirectoryService> {
    fn search(&self, ids: &[BlobId], purpose: Purpose) -> mpsc::Receiver<Answered> {
        DirectoryService::search(self, ids, purpose)
    }

    async fn named_by_all(&self, keys: &[Key]) -> HashMap<Key, Vec<NodeId>> {
        DirectoryService::named_by_all(self, keys).await
    }

    fn named(&self, requester: NodeId, keys: &[Key], pulling: bool, max: usize) -> Named {
        DirectoryService::named(self, requester, keys, pulling, max)
    }

    fn begin_with(&self, first: u32) -> Vec<NodeId> {
        self.index().begin_with(Instant::now(), first)
    }

    fn indexers(&self, key: Key) -> Vec<NodeId> {
        self.index().indexers(key)
    }

    fn disprove(&self, node: NodeId, keys: &[Key]) {
        DirectoryService::disprove(self, node, keys);
    }
}
