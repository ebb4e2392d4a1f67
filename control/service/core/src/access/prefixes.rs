//! The limits of prefixes, and the pins that belong to a prefix on each member.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use velo_object::{Failure, NodeId, ObjectId};
use velo_order::Order as _;
use velo_peers::access::{
    AccessRequest, AccessResponse, FileKey, Limits, Pinned, PinnedRoot, Right, Scope, TokenId,
};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::refs::{RefName, is_internal};
use velo_runtime::boxed;
use velo_socket::Owner;

use super::tokens::Tokens;
use crate::cluster::Cluster;
use crate::peers::{PUSH_TIMEOUT, PeerError};
use crate::replication::Replication;
use crate::retention::Retention;
use crate::table::ReplicatedTable;
use crate::velod::VelodError;

const CONCURRENT_QUERIES: usize = 16;

/// The newest version of a name that has some content.
struct Version {
    number: u64,
    is_current: bool,
}

/// Returns the versions under which pinned content is listed: all that are current or have a pin. If there are none, it
/// gets one entry, with an earlier version if it has one.
fn listed_versions(
    versions: BTreeMap<String, Version>,
    has_pin: impl Fn(&str) -> bool,
) -> Vec<Option<(String, u64)>> {
    let mut listed = Vec::new();
    let mut earlier = None;
    for (name, Version { number, is_current }) in versions {
        if is_current || has_pin(&name) {
            listed.push(Some((name, number)));
        } else {
            earlier = Some((name, number));
        }
    }
    if listed.is_empty() { vec![earlier] } else { listed }
}

/// The prefixes of names.
pub struct Prefixes {
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    retention: Arc<Retention>,
    tokens: Arc<Tokens>,
    /// The prefixes that have limits.
    pub limits: ReplicatedTable<Limits>,
}

impl Prefixes {
    pub(super) async fn open(
        cluster: Arc<Cluster>,
        replication: Arc<Replication>,
        retention: Arc<Retention>,
        tokens: Arc<Tokens>,
    ) -> Result<Self, VelodError> {
        Ok(Self {
            limits: ReplicatedTable::open(Arc::clone(&cluster)).await?,
            cluster,
            replication,
            retention,
            tokens,
        })
    }

    /// Returns the prefix that makes a name immutable.
    pub fn immutable_prefix(&self, name: &RefName) -> Option<Scope> {
        let limits = self.limits.lock();
        let found =
            limits.iter().find(|(prefix, limits, _)| limits.is_immutable && prefix.covers(name.as_str()));
        found.filter(|_| !is_internal(name.as_str())).map(|(prefix, ..)| prefix.clone())
    }

    /// Sends a request to the other reachable members.
    pub fn ask_all(
        &self,
        request: PeerRequest,
    ) -> BoxStream<'static, (NodeId, Result<PeerResponse, PeerError>)> {
        let members = self.cluster.reachable_members();
        let call = Arc::new((self.cluster.peers(), request));
        let ask = move |node| {
            let call = Arc::clone(&call);
            async move { (node, call.0.request(node, &call.1, PUSH_TIMEOUT).await) }
        };
        stream::iter(members).map(ask).buffer_unordered(CONCURRENT_QUERIES).boxed()
    }

    /// Lists the versions of a prefix that are pinned for it on this node, and the puts of the tokens that write within it.
    pub(super) async fn pinned_here(&self, prefix: &Scope) -> Result<Pinned, VelodError> {
        let history = &self.retention.history;
        let covers = |name: &str| prefix.covers(name) && !is_internal(name);
        let mut versions = HashMap::<ObjectId, BTreeMap<String, Version>>::new();
        for name in history.names().iter().filter(|name| covers(name.as_str())) {
            for (age, value) in history.local(name).iter().enumerate() {
                let Some(id) = value.id else { continue };
                let version = Version { number: value.version, is_current: age == 0 };
                versions.entry(id).or_default().entry(name.to_string()).or_insert(version);
            }
        }
        let writers: HashSet<String> = self
            .tokens
            .table
            .lock()
            .iter()
            .filter(|(_, token, _)| token.scopes(Right::Write).any(|scope| prefix.includes(scope)))
            .map(|(id, ..)| id.to_string())
            .collect();
        // Another team can follow a name with the same content.
        let is_for_others = |id| {
            let demands = self.replication.demands_of(id);
            !demands.is_empty()
                && demands
                    .iter()
                    .all(|demand| demand.name.as_ref().is_some_and(|name| !covers(name.as_str())))
        };
        let mut files = HashMap::new();
        let mut roots = Vec::new();
        for root in self.cluster.peers().velod.owned_roots().await? {
            let is_charged = |owner: &Owner| match owner {
                Owner::Put(Some(token)) => writers.contains(token),
                Owner::Policy => versions.contains_key(&root.id) && !is_for_others(root.id),
                Owner::Upload | Owner::Unknown => versions.contains_key(&root.id),
                owner => owner.name().is_some_and(covers),
            };
            if root.owners().any(is_charged) {
                let own = self.retention.locator.local_files(root.id).await?;
                let bytes = own.iter().map(|file| file.size_bytes).fold(0, u64::saturating_add);
                let has_pin = |name: &str| root.owners().any(|owner| owner.name() == Some(name));
                let listed = listed_versions(versions.remove(&root.id).unwrap_or_default(), has_pin);
                roots.extend(listed.into_iter().map(|version| PinnedRoot { id: root.id, version, bytes }));
                files.extend(own.iter().map(|file| (FileKey::from(file.blob), file.size_bytes)));
            }
        }
        roots.order_by_key(|root| Reverse(root.bytes));
        roots.truncate(Pinned::MAX_ROOTS);
        let mut files = Vec::from_iter(files);
        files.sort_unstable_by_key(|(_, bytes)| Reverse(*bytes));
        let other_bytes = files
            .drain(Pinned::MAX_FILES.min(files.len())..)
            .map(|(_, bytes)| bytes)
            .fold(0, u64::saturating_add);
        Ok(Pinned { roots, files, other_bytes })
    }

    pub(super) async fn release_here(
        &self,
        ids: &[ObjectId],
        names: &[RefName],
        tokens: &[TokenId],
    ) -> Result<bool, Failure> {
        let puts = Vec::from_iter(tokens.iter().map(|token| Owner::Put(Some(token.to_string()))));
        self.retention.collector.rules.release(ids, names, &puts).await
    }

    /// Releases the pins of names and of the puts of tokens on all members. Returns the members that had one, and those
    /// that have not confirmed it.
    #[boxed]
    pub async fn release(
        &self,
        ids: Vec<ObjectId>,
        names: Vec<RefName>,
        tokens: Vec<TokenId>,
    ) -> Result<[BTreeSet<NodeId>; 2], Failure> {
        let mut released =
            BTreeSet::from_iter(self.release_here(&ids, &names, &tokens).await?.then_some(self.cluster.node));
        let mut unreached = BTreeSet::from_iter(self.cluster.other_members());
        let mut replies = self.ask_all(PeerRequest::Access(AccessRequest::Release { ids, names, tokens }));
        while let Some((node, reply)) = replies.next().await {
            if let Ok(PeerResponse::Access(AccessResponse::Released(had_pin))) = reply {
                unreached.remove(&node);
                released.extend(had_pin.then_some(node));
            }
        }
        Ok([released, unreached])
    }
}
