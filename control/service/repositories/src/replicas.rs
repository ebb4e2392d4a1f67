//! The recorded replicas that terms refer to, and the members that may become one.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::peers::CALL_TIMEOUT;
use velo_git::{Candidate, ReplicaSet, Replicas, ReplicasId, RepositoryName};
use velo_object::NodeId;
use velo_peers::membership::{RosterEntry, Tenure};
use velo_peers::payloads::{RepositoryRequest, RepositoryResponse};

use super::client::Client;
use super::error::RepositoryError;
use super::heads::Heads;
use super::registry::LocalRepository;

/// Metadata table: id → [`Replicas`]. Repositories share the entries.
const TABLE: &str = "repository-replicas";
/// Maximum number of members that are asked for an entry at once.
const MAX_CONCURRENT_REQUESTS: usize = 8;

/// Stores and exchanges [`Replicas`].
pub(super) struct ReplicaStore {
    pub(super) cluster: Arc<Cluster>,
    pub(super) heads: Arc<Heads>,
    pub(super) client: Arc<Client>,
    pub(super) known: Mutex<HashMap<ReplicasId, Replicas>>,
}

impl ReplicaStore {
    /// Returns those of a repository's term, if they are in memory.
    pub(super) fn cached(&self, name: &RepositoryName) -> Option<Replicas> {
        let id = self.heads.term(name).0.replicas?;
        self.known.lock().get(&id).cloned()
    }

    pub(super) async fn save(&self, replicas: Replicas) -> Result<(), RepositoryError> {
        let id = replicas.id();
        if !self.known.lock().contains_key(&id) {
            let value = postcard::to_vec(&replicas).expect("plain data");
            self.cluster.peers().velod.metadata_put(TABLE, &id, Some(value)).await?;
            self.known.lock().insert(id, replicas);
        }
        Ok(())
    }

    /// Returns an entry of this node.
    pub(super) async fn read(&self, id: ReplicasId) -> Result<Replicas, RepositoryError> {
        if let Some(replicas) = self.known.lock().get(&id) {
            return Ok(replicas.clone());
        }
        let value = self.cluster.peers().velod.metadata_get(TABLE, &id).await?;
        let replicas: Replicas =
            value.and_then(|value| postcard::from_bytes(&value).ok()).ok_or_else(|| {
                RepositoryError::Refused(
                    "no reachable node has the record of the replicas: start the nodes that are down"
                        .to_owned(),
                )
            })?;
        self.known.lock().insert(id, replicas.clone());
        Ok(replicas)
    }

    /// Returns an entry of any member.
    pub(super) async fn get(&self, id: ReplicasId) -> Result<Replicas, RepositoryError> {
        if let Ok(replicas) = self.read(id).await {
            return Ok(replicas);
        }
        let ask = |node| self.client.request(node, RepositoryRequest::Replicas(id), CALL_TIMEOUT);
        let nodes = self.cluster.reachable_members();
        let mut responses =
            futures_util::stream::iter(nodes).map(ask).buffer_unordered(MAX_CONCURRENT_REQUESTS);
        while let Some(response) = responses.next().await {
            if let Ok(RepositoryResponse::Replicas(replicas)) = response
                && replicas.id() == id
            {
                self.save(replicas).await?;
                break;
            }
        }
        self.read(id).await
    }

    /// Stores an entry on a write quorum of its newest set, so that it outlasts this node's zone.
    pub(super) async fn distribute(
        &self,
        name: &RepositoryName,
        replicas: &Replicas,
    ) -> Result<ReplicasId, RepositoryError> {
        self.save(replicas.clone()).await?;
        let store = |node| async move {
            let request = RepositoryRequest::StoreReplicas(replicas.clone());
            (node == self.cluster.node || self.client.request(node, request, CALL_TIMEOUT).await.is_ok())
                .then_some(node)
        };
        let mut responses = FuturesUnordered::from_iter(replicas.nodes().into_iter().map(store));
        let set = replicas.next.as_ref().unwrap_or(&replicas.current);
        let mut holders = HashSet::new();
        while !set.has_write_quorum(|node| holders.contains(&node)) {
            let Some(holder) = responses.next().await else {
                return Err(self.no_quorum(name, set, |node| holders.contains(&node)));
            };
            holders.extend(holder);
        }
        Ok(replicas.id())
    }

    /// Returns the error for a set of which only some nodes respond.
    pub(super) fn no_quorum(
        &self,
        name: &RepositoryName,
        set: &ReplicaSet,
        responds: impl Fn(NodeId) -> bool,
    ) -> RepositoryError {
        RepositoryError::NoQuorum {
            name: name.clone(),
            missing: self.heads.list_nodes(set.nodes().filter(|node| !responds(*node))),
        }
    }

    /// Returns the members that should have a copy. A stopped one is among them only if it is `recorded`.
    pub(super) fn candidates(
        &self,
        repository: &LocalRepository,
        primary: NodeId,
        recorded: &ReplicaSet,
    ) -> Vec<Candidate> {
        let zones = repository.state.lock().zones.clone();
        let candidate = |entry: &RosterEntry| {
            let node = entry.member.node();
            let record = &entry.member.record;
            let keeps_copy = record.is_target() && (zones.is_empty() || zones.contains(&record.zone));
            let is_recorded = recorded.contains(node);
            let is_absent = if is_recorded {
                self.cluster.tenure(entry) == Tenure::Departed
            } else {
                !self.cluster.is_active(entry)
            };
            (node == primary || keeps_copy && (is_recorded || !record.left)).then(|| Candidate {
                node,
                zone: record.zone.clone(),
                is_absent,
            })
        };
        let mut candidates = Vec::from_iter(self.cluster.roster().iter().filter_map(candidate));
        candidates.retain(|candidate| !self.cluster.is_revoked(&candidate.node));
        candidates
    }

    /// Returns the replicas with this id. Without one, returns those that the primary would record first.
    pub(super) async fn resolve(
        &self,
        repository: &LocalRepository,
        primary: NodeId,
        id: Option<ReplicasId>,
    ) -> Result<Replicas, RepositoryError> {
        let none = ReplicaSet::default();
        match id {
            Some(id) => self.get(id).await,
            None => Ok(none.revised(self.candidates(repository, primary, &none), primary).into()),
        }
    }
}
