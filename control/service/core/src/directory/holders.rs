//! The interface of the directory for other services.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use tokio::sync::mpsc;
use velo_object::{BlobId, NodeId};
use velo_peers::directory::Key;
use velo_peers::messages::HolderLists;

use super::{DirectoryService, HolderResponse, Purpose};

/// Finds the holders of content.
#[async_trait]
pub trait Holders: Send + Sync {
    /// Queries members for these blobs, and streams their responses.
    fn search(&self, ids: &[BlobId], purpose: Purpose) -> mpsc::Receiver<HolderResponse>;

    /// Returns the members that any index holder lists for each key, or all members if none is listed.
    async fn lookup_all(&self, keys: &[Key]) -> HashMap<Key, Vec<NodeId>>;

    /// Looks up about `max` members for each key in the local index. If `pulling`, records `requester` as
    /// fetching.
    fn lookup_local(&self, requester: NodeId, keys: &[Key], pulling: bool, max: usize) -> HolderLists;

    /// Looks up a 32-bit id prefix in the local index.
    fn find_prefix(&self, prefix: u32) -> Vec<NodeId>;

    /// The index holders of a key.
    fn indexers(&self, key: Key) -> Vec<NodeId>;

    /// Reports that a listed holder lacks this content.
    fn invalidate(&self, node: NodeId, keys: &[Key]);
}

#[async_trait]
impl Holders for Arc<DirectoryService> {
    fn search(&self, ids: &[BlobId], purpose: Purpose) -> mpsc::Receiver<HolderResponse> {
        DirectoryService::search(self, ids, purpose)
    }

    async fn lookup_all(&self, keys: &[Key]) -> HashMap<Key, Vec<NodeId>> {
        DirectoryService::lookup_all(self, keys).await
    }

    fn lookup_local(&self, requester: NodeId, keys: &[Key], pulling: bool, max: usize) -> HolderLists {
        DirectoryService::lookup_local(self, requester, keys, pulling, max)
    }

    fn find_prefix(&self, prefix: u32) -> Vec<NodeId> {
        self.index().find_prefix(Instant::now(), prefix)
    }

    fn indexers(&self, key: Key) -> Vec<NodeId> {
        self.index().indexers(key)
    }

    fn invalidate(&self, node: NodeId, keys: &[Key]) {
        DirectoryService::invalidate(self, node, keys);
    }
}
