//! Finds out which members can supply all of some content, and which files it has.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use velo_object::compat::Release;
use velo_object::{BlobId, Failure, FailureCode, NodeId, ObjectId, ObjectKind, SizedBlob, Tree};
use velo_order::Order as _;
use velo_peers::membership::MemberRecord;
use velo_peers::messages::{MAX_IDS, PeerRequest, PeerResponse};
use velo_peers::replication::CopyCount;
use velo_peers::retention::{MAX_LISTED_FILES, RetentionRequest, RetentionResponse};
use velo_runtime::boxed;

use crate::cluster::Cluster;
use crate::peers::{PUSH_TIMEOUT, Peers};
use crate::relay::MAX_DIRECT;
use crate::replication::{Counter, Mode, Reach, Replication, Wanted};
use crate::transfers::delta_sizes;
use crate::transfers::origin::{self, MAX_TABLE_BYTES};
use crate::velod::VelodError;

/// The members that were found to have some content.
#[derive(Debug, Clone, Default)]
pub struct Holders {
    /// The members, beginning with this node. The search ends when it has enough of them.
    pub nodes: Vec<NodeId>,
    /// The size of the content, if one of them knows it.
    pub size_bytes: Option<u64>,
}

/// The files of a tree.
#[derive(Debug, Default)]
pub(super) struct Parts {
    /// Its packs and large files.
    pub(super) files: Vec<BlobId>,
    /// The files in its packs.
    pub(super) packed: Vec<BlobId>,
}

impl Parts {
    /// Returns `None` if the bytes are not the table with this id.
    pub(super) fn parse(table: BlobId, bytes: Vec<u8>) -> Option<Self> {
        Tree::parse(bytes).ok().filter(|tree| tree.id() == table).map(|tree| Self::of(&tree))
    }

    fn of(tree: &Tree<Vec<u8>>) -> Self {
        let packed = tree.packed().map(|packed| packed.entry).filter(|entry| entry.size_bytes > 0);
        Self {
            files: tree.packs().chain(tree.blobs()).map(|part| part.blob).collect(),
            packed: packed.map(|entry| entry.blob).collect(),
        }
    }
}

pub(super) fn as_blob(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

/// Returns whether a member that is not active has no content that the cluster relies on.
fn has_handed_over(record: &MemberRecord) -> bool {
    record.has_finished_leaving() || record.is_ephemeral() && record.left
}

/// Returns the table and the files of a tree, with their sizes.
pub fn files_of(table: BlobId, tree: &Tree<impl AsRef<[u8]>>) -> Vec<SizedBlob> {
    let files = tree.iter().filter(|entry| entry.has_content()).map(|entry| (entry.blob, entry.size_bytes));
    files
        .chain([(table, tree.as_bytes().len() as u64)])
        .map(|(blob, size_bytes)| SizedBlob { blob, size_bytes })
        .collect()
}

/// Finds the holders of content.
pub struct Locator {
    cluster: Arc<Cluster>,
    peers: Peers,
    pub(super) replication: Arc<Replication>,
}

impl Locator {
    pub(super) fn new(cluster: Arc<Cluster>, replication: Arc<Replication>) -> Self {
        Self { peers: cluster.peers(), cluster, replication }
    }

    /// Searches for a number of holders of each id.
    #[boxed]
    pub async fn holders(&self, wanted: &BTreeMap<ObjectId, usize>) -> HashMap<ObjectId, Holders> {
        let searches = wanted.keys().map(|&id| Wanted { id, contacts: Vec::new(), reach: Reach::Listed });
        let is_enough = |id: &ObjectId, count: &CopyCount| count.complete().count() >= wanted[id];
        let counter = Counter { replication: Arc::clone(&self.replication), origin: None };
        let counts = counter.count(&Vec::from_iter(searches), Mode::Sample, &is_enough).await;
        let holders = |count: CopyCount| {
            let mut nodes = Vec::from_iter(count.complete());
            nodes.order_by_key(|node| *node != self.cluster.node);
            let size_bytes =
                nodes.iter().map(|node| count.reports[node].total_bytes).find(|bytes| *bytes > 0);
            Holders { nodes, size_bytes }
        };
        counts.into_iter().map(|(id, count)| (id, holders(count))).collect()
    }

    /// Returns some of the members that can supply a version that is published as a delta. It is empty for other content.
    #[boxed]
    pub async fn chain_holders(&self, id: ObjectId) -> Vec<NodeId> {
        if self.replication.links_to(id.blob).is_empty() {
            return Vec::new();
        }
        self.holders(&[(id, MAX_DIRECT)].into()).await.remove(&id).unwrap_or_default().nodes
    }

    /// Handles [`RetentionRequest::Holds`], which only 0.17.0 sends.
    pub(super) async fn held_here(&self, ids: Vec<ObjectId>) -> Result<Vec<(ObjectId, u64)>, VelodError> {
        let mut held = Vec::new();
        for id in ids {
            held.extend(self.replication.supplied_bytes(id).await?.map(|bytes| (id, bytes)));
        }
        Ok(held)
    }

    /// Returns the files of a tree whose table is on this node.
    pub(super) async fn local_parts(&self, table: BlobId) -> Option<Parts> {
        let tree = Tree::parse(origin::read(&self.peers.velod, table, MAX_TABLE_BYTES).await.ok()?).ok()?;
        Some(Parts::of(&tree))
    }

    /// Returns the files of some content, as far as this node knows their sizes. A version that is stored as
    /// deltas has the size of its image, so that its price does not depend on how a node stores it.
    pub(crate) async fn local_files(&self, id: ObjectId) -> Result<Vec<SizedBlob>, VelodError> {
        if id.kind == ObjectKind::Blob {
            let velod = &self.peers.velod;
            let mut size_bytes = self.replication.supplied_bytes(id).await?;
            if size_bytes.is_some()
                && let Some(last) =
                    velod.recorded_chain(id.blob).await?.and_then(|mut chain| chain.links.pop())
                && let Ok(Some((_, image_bytes))) = delta_sizes(velod, last.delta).await
            {
                size_bytes = Some(image_bytes);
            }
            return Ok(Vec::from_iter(size_bytes.map(|size_bytes| SizedBlob { blob: id.blob, size_bytes })));
        }
        let table = origin::read(&self.peers.velod, id.blob, MAX_TABLE_BYTES).await.ok();
        Ok(table
            .and_then(|table| Tree::parse(table).ok())
            .map(|tree| files_of(id.blob, &tree))
            .unwrap_or_default())
    }

    /// Returns the earlier images of a pinned version that is stored as deltas, except the `known` ones.
    pub(crate) async fn base_images(
        &self,
        id: ObjectId,
        known: &(dyn Fn(BlobId) -> bool + Sync),
    ) -> Result<Vec<SizedBlob>, VelodError> {
        let velod = &self.peers.velod;
        let chain = if id.kind == ObjectKind::Blob { velod.recorded_chain(id.blob).await? } else { None };
        let Some(chain) = chain else { return Ok(Vec::new()) };
        let mut images = Vec::new();
        if !known(chain.start) {
            let stat = velod.stat(vec![chain.start]).await?.pop().flatten();
            let size_bytes = stat.and_then(|stat| stat.size_bytes);
            images.extend(size_bytes.map(|size_bytes| SizedBlob { blob: chain.start, size_bytes }));
        }
        for link in chain.links.iter().filter(|link| !known(link.target)) {
            if let Ok(Some((_, size_bytes))) = delta_sizes(velod, link.delta).await {
                images.push(SizedBlob { blob: link.target, size_bytes });
            }
        }
        Ok(images)
    }

    /// Returns whether this is a tree of which this node has at least one complete file.
    pub(crate) async fn has_local_files(&self, id: ObjectId) -> Result<bool, VelodError> {
        let parts = if id.kind == ObjectKind::Tree { self.local_parts(id.blob).await } else { None };
        for batch in parts.unwrap_or_default().files.chunks(MAX_IDS) {
            if self.peers.velod.stat_present(batch.to_vec()).await?.iter().flatten().any(|stat| stat.complete)
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns whether the store lacks a blob, and has no failed disk with which the blob could return.
    async fn surely_lacks(&self, blob: BlobId) -> Result<bool, VelodError> {
        let velod = &self.peers.velod;
        Ok(!velod.has(blob).await? && !velod.has_failed_disk().await?)
    }

    pub(super) async fn handle_parts(&self, table: BlobId) -> Result<RetentionResponse, Failure> {
        let Some(Parts { mut files, mut packed }) = self.local_parts(table).await else {
            return Err(match self.surely_lacks(table).await? {
                true => Failure::new(FailureCode::NotFound, "this node lacks the table"),
                false => Failure::unavailable("this node cannot read the table"),
            });
        };
        files.truncate(MAX_LISTED_FILES);
        packed.truncate(MAX_LISTED_FILES - files.len());
        Ok(RetentionResponse::Parts { files, packed })
    }

    /// Returns the files of a tree if a reachable member has its table. The lists of another member may be cut.
    pub(super) async fn parts(&self, table: BlobId) -> Option<Parts> {
        if let Some(parts) = self.local_parts(table).await {
            return Some(parts);
        }
        let request = PeerRequest::Retention(RetentionRequest::Parts(table));
        let holders = self.holders(&[(as_blob(table), 3)].into()).await.into_values().next()?;
        for node in holders.nodes {
            if let Ok(PeerResponse::Retention(RetentionResponse::Parts { files, packed })) =
                self.peers.request(node, &request, PUSH_TIMEOUT).await
            {
                return Some(Parts { files, packed });
            }
        }
        None
    }

    /// Returns whether each member that may return confirms that it lacks the table of a tree.
    #[boxed]
    pub async fn all_lack_table(&self, table: BlobId) -> bool {
        let members = self.cluster.reachable_unless(|record, is_active| {
            // Release 0.17.0 gives the same response after a failed read.
            if is_active { !record.runs_at_least(Release::SHARED_RULES) } else { !has_handed_over(record) }
        });
        let Some(members) = members else { return false };
        if !matches!(self.surely_lacks(table).await, Ok(true)) {
            return false;
        }
        let request = PeerRequest::Retention(RetentionRequest::Parts(table));
        let replies = self.cluster.request_each(members, &request).await;
        replies
            .iter()
            .all(|(_, reply)| reply.as_ref().is_err_and(|error| error.code() == FailureCode::NotFound))
    }

    /// Returns the members that are away, and may return with content. `velo peers` omits the short-lived ones among them.
    pub fn absent_members(&self) -> Vec<NodeId> {
        self.cluster
            .members_where(|entry| !self.cluster.is_active(entry) && !has_handed_over(&entry.member.record))
    }

    /// Returns the packs and files of a tree without storing its table, if a reachable member has that.
    /// A list that reaches [`MAX_LISTED_FILES`] may be cut.
    #[boxed]
    pub async fn blobs_of(&self, table: BlobId) -> Option<Vec<BlobId>> {
        self.parts(table).await.map(|Parts { files, packed }| [files, packed].concat())
    }

    /// Returns whether this is a tree of which each file is on some reachable member, as after uploads.
    #[boxed]
    pub async fn is_spread(&self, id: ObjectId) -> bool {
        if id.kind != ObjectKind::Tree {
            return false;
        }
        let Some(parts) = self.parts(id.blob).await else { return false };
        let wanted = parts.files.into_iter().map(|blob| (as_blob(blob), 1)).collect();
        self.holders(&wanted).await.values().all(|holders| !holders.nodes.is_empty())
    }
}
