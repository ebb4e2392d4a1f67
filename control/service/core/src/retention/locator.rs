//! Finds out which members can supply all of some content. The directory only suggests whom to ask.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use futures_util::{StreamExt as _, stream};
use velo_object::{BlobId, Failure, FailureCode, NodeId, ObjectId, ObjectKind, SizedBlob, Tree};
use velo_peers::messages::{MAX_IDS, MAX_POLICY_IDS, PeerRequest, PeerResponse};
use velo_peers::retention::{MAX_LISTED_FILES, RetentionRequest, RetentionResponse};
use velo_runtime::boxed;

use crate::cluster::Cluster;
use crate::peers::{CALL_TIMEOUT, PUSH_TIMEOUT, Peers};
use crate::relay::{MAX_DIRECT, WRITE_TIMEOUT, relay};
use crate::replication::Replication;
use crate::transfers::origin::{self, MAX_TABLE_BYTES};
use crate::velod::VelodError;

const CONCURRENT_QUERIES: usize = 16;
/// The time that a member gets for each id, because it may have to read a table.
const TIME_PER_ID: Duration = Duration::from_millis(50);

/// The members that were found to have some content.
#[derive(Debug, Clone, Default)]
pub struct Holders {
    /// The members. The search ends when it has enough of them.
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

pub(super) fn as_blob(blob: BlobId) -> ObjectId {
    ObjectId { kind: ObjectKind::Blob, blob }
}

/// Returns the table and the files of a tree, with their sizes.
pub fn files_of(table: BlobId, tree: &Tree<impl AsRef<[u8]>>) -> Vec<SizedBlob> {
    let files = tree.iter().filter(|entry| entry.has_content()).map(|entry| (entry.blob, entry.size_bytes));
    files
        .chain([(table, tree.as_bytes().len() as u64)])
        .map(|(blob, size_bytes)| SizedBlob { blob, size_bytes })
        .collect()
}

/// The search for one id.
struct Search {
    wanted: usize,
    untried: VecDeque<NodeId>,
    found: Holders,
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
        let mut holders = HashMap::new();
        for ids in Vec::from_iter(wanted.keys().copied()).chunks(MAX_POLICY_IDS) {
            let mut searches = HashMap::new();
            let mut members = self.cluster.reachable_members();
            members.sort_unstable();
            let is_small = members.len() <= MAX_DIRECT;
            for (id, listed) in ids.iter().zip(self.replication.listed_holders(ids).await) {
                let unlisted = members.iter().filter(|node| is_small && !listed.contains(node));
                let others = listed.iter().filter(|node| members.binary_search(node).is_ok()).chain(unlisted);
                let untried =
                    [self.cluster.node].iter().chain(others.take(wanted[id] + MAX_DIRECT)).copied().collect();
                searches.insert(*id, Search { wanted: wanted[id], untried, found: Holders::default() });
            }
            self.run(&mut searches).await;
            let is_unfound = |search: &Search| !is_small && search.found.nodes.is_empty();
            let ids = Vec::from_iter(
                searches.iter().filter(|(_, search)| is_unfound(search)).map(|(id, _)| id.blob),
            );
            if !ids.is_empty() {
                // The directory lacks new content and the files in packs.
                let request = PeerRequest::Have { ids, pulling: false };
                let nodes = relay(&self.cluster, members, &request, WRITE_TIMEOUT).await;
                searches
                    .values_mut()
                    .filter(|search| is_unfound(search))
                    .for_each(|search| search.untried.extend(&nodes));
                self.run(&mut searches).await;
            }
            holders.extend(searches.into_iter().map(|(id, search)| (id, search.found)));
        }
        holders
    }

    /// Returns some of the members that can supply a version that is published as a delta. It is empty for other content.
    #[boxed]
    pub async fn chain_holders(&self, id: ObjectId) -> Vec<NodeId> {
        if self.replication.links_to(id.blob).is_empty() {
            return Vec::new();
        }
        self.holders(&[(id, MAX_DIRECT)].into()).await.remove(&id).unwrap_or_default().nodes
    }

    /// Asks more members in each round, until every search has enough holders or no candidate.
    async fn run(&self, searches: &mut HashMap<ObjectId, Search>) {
        for extra in (0..usize::BITS / 2).map(|round| (1 << round) - 1) {
            let mut queries = HashMap::<NodeId, Vec<ObjectId>>::new();
            for (id, search) in
                searches.iter_mut().filter(|(_, search)| search.found.nodes.len() < search.wanted)
            {
                let count = (search.wanted - search.found.nodes.len() + extra).min(search.untried.len());
                search.untried.drain(..count).for_each(|node| queries.entry(node).or_default().push(*id));
            }
            if queries.is_empty() {
                return;
            }
            let query =
                |(node, ids): (NodeId, Vec<ObjectId>)| async move { (node, self.query(node, ids).await) };
            let mut replies = stream::iter(queries).map(query).buffer_unordered(CONCURRENT_QUERIES);
            while let Some((node, held)) = replies.next().await {
                for (id, bytes) in held {
                    if let Some(Search { found, .. }) = searches.get_mut(&id) {
                        found.nodes.push(node);
                        found.size_bytes = found.size_bytes.or(Some(bytes).filter(|bytes| *bytes > 0));
                    }
                }
            }
        }
    }

    async fn query(&self, node: NodeId, ids: Vec<ObjectId>) -> Vec<(ObjectId, u64)> {
        if node == self.cluster.node {
            return self.held_here(ids).await.unwrap_or_default();
        }
        let request = PeerRequest::Retention(RetentionRequest::Holds(ids.clone()));
        match self.peers.request(node, &request, CALL_TIMEOUT + TIME_PER_ID * ids.len() as u32).await {
            Ok(PeerResponse::Retention(RetentionResponse::Sizes(held))) => held,
            _ => Vec::new(),
        }
    }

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
        let packed = tree.packed().map(|packed| packed.entry).filter(|entry| entry.size_bytes > 0);
        Some(Parts {
            files: tree.packs().chain(tree.blobs()).map(|part| part.blob).collect(),
            packed: packed.map(|entry| entry.blob).collect(),
        })
    }

    /// Returns the files of some content, as far as this node knows their sizes.
    pub(crate) async fn local_files(&self, id: ObjectId) -> Result<Vec<SizedBlob>, VelodError> {
        if id.kind == ObjectKind::Blob {
            let size_bytes = self.replication.supplied_bytes(id).await?;
            return Ok(Vec::from_iter(size_bytes.map(|size_bytes| SizedBlob { blob: id.blob, size_bytes })));
        }
        let table = origin::read(&self.peers.velod, id.blob, MAX_TABLE_BYTES).await.ok();
        Ok(table
            .and_then(|table| Tree::parse(table).ok())
            .map(|tree| files_of(id.blob, &tree))
            .unwrap_or_default())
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

    pub(super) async fn handle_parts(&self, table: BlobId) -> Result<RetentionResponse, Failure> {
        let absent = || Failure::new(FailureCode::NotFound, "this node lacks the table");
        let Parts { mut files, mut packed } = self.local_parts(table).await.ok_or_else(absent)?;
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
