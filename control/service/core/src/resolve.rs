//! Resolves an id prefix to a full id.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::{BlobId, IdPrefix, NodeId, ObjectId, ObjectKind, Tree, TreeError};
use velo_order::CollectMap as _;
use velo_peers::directory::Key;
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::Refs;
use velo_runtime::boxed;

use crate::cluster::Cluster;
use crate::directory::{Holders, MAX_LISTED_HOLDERS};
use crate::peers::{Peers, QUERY_TIMEOUT};
use crate::transfers::origin::MAX_TABLE_BYTES;
use crate::velod::{Velod, VelodError};

/// More than the header of a table.
const PROBE_BYTES: u64 = 4096;

/// Failure to resolve a prefix.
#[derive(Debug, thiserror::Error)]
pub enum ResolveError {
    /// No member knows an id with this prefix.
    #[error("no known id begins with {0}")]
    Unknown(String),
    /// Several ids match.
    #[error("{prefix} is ambiguous: {} have this prefix; give more digits", .ids.join(", "))]
    Ambiguous {
        /// The given prefix.
        prefix: String,
        /// Some of the matching ids.
        ids: Vec<String>,
    },
    /// A request to velod failed.
    #[error(transparent)]
    Velod(#[from] VelodError),
}

/// Resolves id prefixes.
#[derive(Clone)]
pub struct Resolver {
    node: NodeId,
    velod: Velod,
    peers: Peers,
    cluster: Arc<Cluster>,
    names: Arc<Mutex<Refs>>,
    directory: Arc<dyn Holders>,
}

impl Resolver {
    /// Creates a resolver over these names and this directory.
    pub fn new(cluster: Arc<Cluster>, names: Arc<Mutex<Refs>>, directory: impl Holders + 'static) -> Self {
        let peers = cluster.peers();
        let directory = Arc::new(directory);
        Self { node: cluster.node, velod: peers.velod.clone(), peers, cluster, names, directory }
    }

    /// Returns the id with this prefix and its kind, from the stores and names of this node and other
    /// members.
    ///
    /// # Errors
    /// [`ResolveError`].
    #[boxed]
    pub async fn resolve_prefix(&self, prefix: &IdPrefix) -> Result<ObjectId, ResolveError> {
        let mut candidates: BTreeMap<BlobId, Option<ObjectId>> = BTreeMap::new();
        let mut merge = |ids: Vec<(BlobId, Option<ObjectId>)>| {
            for (id, kind) in ids.into_iter().filter(|(id, _)| prefix.matches(id)).take(64) {
                let typed_id = candidates.entry(id).or_default();
                *typed_id = typed_id.or(kind.filter(|object| object.blob == id));
            }
        };
        merge(self.known_ids(prefix).await?);
        if let Some(full_id) = prefix.full_id() {
            merge(vec![(full_id, prefix.kind.map(|kind| ObjectId { kind, blob: full_id }))]);
        }
        let is_resolved = |candidates: &BTreeMap<BlobId, Option<ObjectId>>| {
            prefix.full_id().is_some() && candidates.values().all(|kind| kind.is_some())
        };
        // Query the listed holders first, and all members only if the id or its kind is still unknown.
        let holders = if is_resolved(&candidates) { Vec::new() } else { self.listed_holders(prefix).await };
        self.query_ids(prefix, &holders, &mut candidates).await;
        if !is_resolved(&candidates) && (candidates.is_empty() || candidates.values().any(Option::is_none)) {
            let mut others = self.cluster.reachable_members();
            others.retain(|node| !holders.contains(node));
            self.query_ids(prefix, &others, &mut candidates).await;
        }
        let mut ids = candidates.into_iter().map(|(blob, typed_id)| {
            let kind = prefix.kind.or(typed_id.map(|object| object.kind)).unwrap_or(ObjectKind::Blob);
            ObjectId { kind, blob }
        });
        match (ids.next(), ids.next()) {
            (Some(id), None) => Ok(id),
            (None, _) => Err(ResolveError::Unknown(prefix.digits().to_owned())),
            (Some(first), Some(second)) => {
                let ids = [first, second].into_iter().chain(ids.take(6)).map(|id| id.to_string()).collect();
                Err(ResolveError::Ambiguous { prefix: prefix.digits().to_owned(), ids })
            }
        }
    }

    /// Queries `members` for matching ids.
    async fn query_ids(
        &self,
        prefix: &IdPrefix,
        members: &[NodeId],
        candidates: &mut BTreeMap<BlobId, Option<ObjectId>>,
    ) {
        for (_, reply) in
            self.cluster.request_each(members.to_vec(), &PeerRequest::Resolve(prefix.clone())).await
        {
            if let Ok(PeerResponse::Ids(ids)) = reply {
                for (id, kind) in ids.into_iter().filter(|(id, _)| prefix.matches(id)).take(64) {
                    let typed_id = candidates.entry(id).or_default();
                    *typed_id = typed_id.or(kind.filter(|object| object.blob == id));
                }
            }
        }
    }

    /// Returns the holders of matching ids, according to the local index and the first index holder that
    /// responds.
    async fn listed_holders(&self, prefix: &IdPrefix) -> Vec<NodeId> {
        let lowest_key = Key::of(&prefix.first());
        let mut holders = self.directory.find_prefix(lowest_key.prefix32());
        for indexer in self.directory.indexers(lowest_key).into_iter().filter(|node| *node != self.node) {
            let reply = self
                .peers
                .request(indexer, &PeerRequest::FindPrefix(lowest_key.prefix32()), QUERY_TIMEOUT)
                .await;
            if let Ok(PeerResponse::HolderLists(holder_lists)) = reply {
                holders.extend(holder_lists.nodes());
                break;
            }
        }
        holders.retain(|node| {
            *node != self.node && self.cluster.was_member(node) && !self.cluster.is_revoked(node)
        });
        holders.sort();
        holders.dedup();
        holders.truncate(MAX_LISTED_HOLDERS);
        holders
    }

    /// Returns the matching local ids, with their kinds if a pin, a name or the content shows them.
    pub(crate) async fn known_ids(
        &self,
        prefix: &IdPrefix,
    ) -> Result<Vec<(BlobId, Option<ObjectId>)>, VelodError> {
        let mut kinds: HashMap<BlobId, ObjectId> = HashMap::new();
        {
            let refs = self.names.lock();
            let versions = refs.iter_live().flat_map(|state| &state.current.record.values);
            let ref_targets = versions.filter_map(|value| value.id);
            kinds.extend(ref_targets.filter(|id| prefix.matches(&id.blob)).map(|id| (id.blob, id)));
        }
        let pins = self.velod.pins().await?;
        kinds.extend(pins.into_iter().filter(|id| prefix.matches(&id.blob)).map(|id| (id.blob, id)));
        let stored = self.velod.resolve(prefix.clone()).await?;
        let mut ids: BTreeMap<BlobId, Option<ObjectId>> =
            stored.into_iter().map(|id| (id, None)).collect_map();
        ids.extend(kinds.into_iter().map(|(id, object)| (id, Some(object))));
        // Other versions and cache have no such record. Several matches are ambiguous anyway.
        if ids.len() == 1
            && let Some((&blob, kind @ None)) = ids.iter_mut().next()
            && self.is_table(blob).await == Some(true)
        {
            *kind = Some(ObjectId { kind: ObjectKind::Tree, blob });
        }
        Ok(ids.into_iter().take(64).collect())
    }

    /// Returns whether a stored blob is the table of a tree, or `None` if it cannot be read.
    async fn is_table(&self, blob: BlobId) -> Option<bool> {
        let (file, offset, size_bytes, _) = self.velod.open(blob, false).await.ok()?;
        let check = move || {
            let file = File::from(file);
            let parse = |limit_bytes: u64| {
                let mut bytes = vec![0; usize::try_from(size_bytes.min(limit_bytes)).ok()?];
                file.read_exact_at(&mut bytes, offset).ok()?;
                Some(Tree::parse(bytes).map(drop))
            };
            // The start of a large file is enough to rule it out.
            Some(!matches!(parse(PROBE_BYTES)?, Err(TreeError::Magic)) && parse(MAX_TABLE_BYTES)?.is_ok())
        };
        velo_runtime::spawn_blocking(check).await.ok()?
    }
}
