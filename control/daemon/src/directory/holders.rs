//! What other services ask the directory.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use async_trait::async_trait;
use tokio::sync::mpsc;
use velo_object::{BlobId, NodeId};
use velo_proto::directory::Key;
use velo_proto::messages::Named;

use super::{Answered, DirectoryService, Purpose};

/// Knows which members have something.
#[async_trait]
pub(crate) trait Holders: Send + Sync {
    /// Asks members what they have of these, and delivers each answer as it comes.
    fn search(&self, ids: &[BlobId], purpose: Purpose) -> mpsc::Receiver<Answered>;

    /// The members that any index holder names for each of these. Where none is named: all members.
    async fn named_by_all(&self, keys: &[Key]) -> HashMap<Key, Vec<NodeId>>;

    /// The members that this node's index names for each of these, `most` at most. `asker` is named to others from now on if it is `pulling`.
    fn named(&self, asker: NodeId, keys: &[Key], pulling: bool, most: usize) -> Named;

    /// The members that this node's index names for keys that begin so.
    fn begin_with(&self, first: u32) -> Vec<NodeId>;

    /// The index holders of a key.
    fn indexers(&self, key: Key) -> Vec<NodeId>;

    /// A member does not have what the index says.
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

    fn named(&self, asker: NodeId, keys: &[Key], pulling: bool, most: usize) -> Named {
        DirectoryService::named(self, asker, keys, pulling, most)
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
