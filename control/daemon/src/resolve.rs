//! Resolves an id prefix to a full id.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::{BlobId, IdPrefix, NodeId, ObjectId, ObjectKind};
use velo_proto::directory::Key;
use velo_proto::messages::{PeerRequest, PeerResponse};
use velo_proto::refs::Refs;

use crate::cluster::Cluster;
use crate::directory::{Holders, MAX_LISTED_HOLDERS};
use crate::peers::{Peers, QUERY_TIMEOUT};
use crate::velod::{Velod, VelodError};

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
    /// velod does not answer.
    #[error(transparent)]
    Velod(#[from] VelodError),
}

/// Finds ids by their first digits.
pub(crate) struct Resolver {
    node: NodeId,
    velod: Velod,
    peers: Peers,
    cluster: Arc<Cluster>,
    names: Arc<Mutex<Refs>>,
    directory: Box<dyn Holders>,
}

impl Resolver {
    pub(crate) fn new(
        cluster: Arc<Cluster>,
        names: Arc<Mutex<Refs>>,
        directory: impl Holders + 'static,
    ) -> Self {
        let (peers, directory) = (cluster.peers(), Box::new(directory));
        Self { node: cluster.node, velod: peers.velod.clone(), peers, cluster, names, directory }
    }

    /// Returns the id with this prefix and its kind, from the stores and names of this node and other
    /// members.
    ///
    /// # Errors
    /// [`ResolveError`].
    pub(crate) async fn resolve_prefix(&self, prefix: &IdPrefix) -> Result<ObjectId, ResolveError> {
        let mut found: BTreeMap<BlobId, Option<ObjectId>> = BTreeMap::new();
        let mut merge = |ids: Vec<(BlobId, Option<ObjectId>)>| {
            for (id, kind) in ids.into_iter().filter(|(id, _)| prefix.matches(id)).take(64) {
                let known = found.entry(id).or_default();
                *known = known.or(kind.filter(|object| object.blob == id));
            }
        };
        merge(self.known_ids(prefix).await?);
        if let Some(whole) = prefix.full_id() {
            merge(vec![(whole, prefix.kind.map(|kind| ObjectId { kind, blob: whole }))]);
        }
        let settled = |found: &BTreeMap<BlobId, Option<ObjectId>>| {
            prefix.full_id().is_some() && found.values().all(|kind| kind.is_some())
        };
        // Query the listed holders first, and all members only if the id or its kind is still unknown.
        let named = if settled(&found) { Vec::new() } else { self.listed_holders(prefix).await };
        self.query_ids(prefix, &named, &mut found).await;
        if !settled(&found) && (found.is_empty() || found.values().any(Option::is_none)) {
            let mut others = self.cluster.reachable();
            others.retain(|node| !named.contains(node));
            self.query_ids(prefix, &others, &mut found).await;
        }
        let mut ids = found.into_iter().map(|(blob, known)| {
            let kind = prefix.kind.or(known.map(|object| object.kind)).unwrap_or(ObjectKind::Blob);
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
        found: &mut BTreeMap<BlobId, Option<ObjectId>>,
    ) {
        for (_, reply) in
            self.cluster.request_each(members.to_vec(), &PeerRequest::Resolve(prefix.clone())).await
        {
            if let Ok(PeerResponse::Ids(ids)) = reply {
                for (id, kind) in ids.into_iter().filter(|(id, _)| prefix.matches(id)).take(64) {
                    let known = found.entry(id).or_default();
                    *known = known.or(kind.filter(|object| object.blob == id));
                }
            }
        }
    }

    /// Returns the holders of matching ids, according to the local index and the first index holder that
    /// responds.
    async fn listed_holders(&self, prefix: &IdPrefix) -> Vec<NodeId> {
        let first = Key::of(&prefix.first());
        let mut named = self.directory.find_prefix(first.prefix32());
        for indexer in self.directory.indexers(first).into_iter().filter(|node| *node != self.node) {
            let reply =
                self.peers.request(indexer, &PeerRequest::FindPrefix(first.prefix32()), QUERY_TIMEOUT).await;
            if let Ok(PeerResponse::HolderLists(found)) = reply {
                named.extend(found.nodes());
                break;
            }
        }
        named.retain(|node| {
            *node != self.node && self.cluster.was_member(node) && !self.cluster.revoked(node)
        });
        named.sort();
        named.dedup();
        named.truncate(MAX_LISTED_HOLDERS);
        named
    }

    /// Returns the matching local ids, with their kinds if a pin or a name records them.
    pub(crate) async fn known_ids(
        &self,
        prefix: &IdPrefix,
    ) -> Result<Vec<(BlobId, Option<ObjectId>)>, VelodError> {
        let mut kinds: HashMap<BlobId, ObjectId> = HashMap::new();
        {
            let refs = self.names.lock();
            let named = refs.iter_live().filter_map(|held| held.current.id());
            kinds.extend(named.filter(|id| prefix.matches(&id.blob)).map(|id| (id.blob, id)));
        }
        let pins = self.velod.pins().await?;
        kinds.extend(pins.into_iter().filter(|id| prefix.matches(&id.blob)).map(|id| (id.blob, id)));
        let stored = self.velod.resolve(prefix.clone()).await?;
        let mut ids: BTreeMap<BlobId, Option<ObjectId>> = stored.into_iter().map(|id| (id, None)).collect();
        ids.extend(kinds.into_iter().map(|(id, object)| (id, Some(object))));
        Ok(ids.into_iter().take(64).collect())
    }
}
