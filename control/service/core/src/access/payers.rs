//! Decides which prefix pays for each pin. The usage of a prefix, and what its lead may release, both follow from that.
//!
//! | owner of the pin | payer |
//! |---|---|
//! | a version, a watch, a repository | its name |
//! | a token's put | the prefix that was recorded when the put was admitted |
//! | the uploads | the names that keep those files, or that had them while their release is stalled |
//! | the policies | the names that have the content and that the requester may write, or else the requester's token |
//! | a release before 0.17.0 | the names that have the content |
//!
//! Nobody pays for the operator's own pins. A pin that passes to another name gets that name as its owner.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::{Arc, OnceLock, Weak};

use async_trait::async_trait;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, stream};
use velo_object::compat::Release;
use velo_object::{BlobId, Failure, NodeId, ObjectId, SizedBlob};
use velo_order::Order as _;
use velo_peers::access::{
    AccessRequest, AccessResponse, FileKey, Pinned, PinnedRoot, Releasing, Right, Scope, TokenId,
};
use velo_peers::messages::{MAX_IDS, PeerRequest, PeerResponse};
use velo_peers::refs::{RefName, is_internal};
use velo_peers::replication::Requester;
use velo_runtime::boxed;
use velo_socket::{OwnedRoot, Owner};

use super::prefixes::Prefixes;
use super::tokens::Tokens;
use crate::cluster::Cluster;
use crate::peers::{PUSH_TIMEOUT, PeerError};
use crate::replication::Replication;
use crate::retention::Retention;
use crate::velod::VelodError;

const CONCURRENT_QUERIES: usize = 16;

/// The objects of S3 clients, which a later layer has.
#[async_trait]
pub trait Objects: Send + Sync {
    /// Returns the present objects of the names with a prefix.
    fn below(&self, prefix: &Scope) -> Vec<SizedBlob>;

    /// Returns `None` if a name has no objects, and otherwise the version to which they were added, if any.
    fn base_of(&self, name: &RefName) -> Option<Option<ObjectId>>;

    /// Returns whether the version `current` still differs from the objects, although writes have ended.
    fn is_overdue(&self, name: &RefName, current: ObjectId) -> bool;

    /// Returns whether this node keeps failing to release the pins of old uploads.
    fn is_stalled(&self) -> bool;

    /// Returns the deleted and replaced objects of the names with a prefix, unless some name has them now.
    async fn replaced(&self, prefix: &Scope) -> Result<Vec<BlobId>, VelodError>;
}

/// The newest version of a name that has some content.
#[derive(Clone)]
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

/// Keeps the largest entries, so that the result fits a message.
fn shorten(mut roots: Vec<PinnedRoot>, files: HashMap<FileKey, u64>, max_files: usize) -> Pinned {
    roots.order_by_key(|root| Reverse(root.bytes));
    roots.truncate(Pinned::MAX_ROOTS);
    let mut files = Vec::from_iter(files);
    files.sort_unstable_by_key(|(_, bytes)| Reverse(*bytes));
    let others = files.drain(max_files.min(files.len())..);
    let other_bytes = others.map(|(_, bytes)| bytes).fold(0, u64::saturating_add);
    Pinned { roots, files, other_bytes }
}

/// The pins of this node, and their payers.
pub struct Payers {
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) retention: Arc<Retention>,
    pub(super) tokens: Arc<Tokens>,
    pub(super) prefixes: Arc<Prefixes>,
    pub(super) objects: OnceLock<Weak<dyn Objects>>,
}

impl Payers {
    /// Includes the uploads of S3 clients. Only the first call has an effect.
    pub fn attach(&self, objects: Weak<dyn Objects>) {
        self.objects.get_or_init(|| objects);
    }

    pub(super) fn objects(&self) -> Option<Arc<dyn Objects>> {
        self.objects.get().and_then(Weak::upgrade)
    }

    /// Sends a request to the other reachable members. Those of 0.17.0 get `for_old`, if it is given.
    pub fn ask_all(
        &self,
        request: PeerRequest,
        for_old: Option<PeerRequest>,
    ) -> BoxStream<'static, (NodeId, Result<PeerResponse, PeerError>)> {
        let is_current = |node: &NodeId| {
            self.cluster
                .roster()
                .get(node)
                .is_some_and(|entry| entry.member.record.runs_at_least(Release::SHARED_RULES))
        };
        let members = Vec::from_iter(
            self.cluster.reachable_members().into_iter().map(|node| (node, is_current(&node))),
        );
        let call = Arc::new((self.cluster.peers(), request, for_old));
        let ask = move |(node, is_current): (NodeId, bool)| {
            let call = Arc::clone(&call);
            async move {
                let (peers, request, for_old) = &*call;
                (
                    node,
                    peers
                        .request(
                            node,
                            for_old.as_ref().filter(|_| !is_current).unwrap_or(request),
                            PUSH_TIMEOUT,
                        )
                        .await,
                )
            }
        };
        stream::iter(members).map(ask).buffer_unordered(CONCURRENT_QUERIES).boxed()
    }

    /// Returns the prefix that pays for a token where none is recorded.
    pub fn payer_of(&self, token: TokenId) -> Option<Scope> {
        let token = self.tokens.table.lock().get(&token).cloned()?;
        self.prefixes.payers_of(&token).into_iter().next()
    }

    /// Returns the one of a job's entries that requests a policy, and whose rights thus decide who pays. An entry without a
    /// quota must not pay for what the job keeps with the rights of another one.
    pub fn requesting_entry(&self, entries: &[TokenId], id: ObjectId) -> Option<TokenId> {
        let shares = self.replication.id_policies.shares_of(id);
        let versions = self.retention.history.versions_among(&[id].into(), None);
        let has_quota = |scope: &Scope| !self.prefixes.quotas(|prefix| prefix.includes(scope)).is_empty();
        let rank = |entry: &TokenId| {
            let token = self.tokens.table.lock().get(entry).cloned();
            let scopes = || token.iter().flat_map(|token| token.scopes(Right::Write));
            let mut names = Vec::from_iter(versions.iter().map(|(name, _)| name.as_str()));
            names.retain(|name| scopes().any(|scope| scope.covers(name)));
            let has_limited_name =
                !self.prefixes.quotas(|prefix| names.iter().any(|name| prefix.covers(name))).is_empty();
            let has_share = shares.contains_key(&Requester::Token(*entry));
            Reverse((
                has_share,
                has_limited_name,
                !names.is_empty(),
                scopes().any(has_quota),
                scopes().next().is_some(),
            ))
        };
        entries.iter().copied().min_by_key(rank)
    }

    /// Returns the names that pay for a token's policy: those that it may write and that have had the content. A removed
    /// name still pays, so that its removal bills no other prefix.
    pub fn paying_names(&self, token: TokenId, id: ObjectId) -> Vec<RefName> {
        let Some(token) = self.tokens.table.lock().get(&token).cloned() else { return Vec::new() };
        let history = &self.retention.history;
        let is_paying = |name: &RefName| {
            token.scopes(Right::Write).any(|scope| scope.covers(name.as_str()))
                && history.local(name).iter().any(|value| value.id == Some(id))
        };
        history.names().into_iter().filter(is_paying).collect()
    }

    fn payer_of_put(&self, owner: &Owner) -> Option<Scope> {
        match owner.token_and_payer()? {
            (_, Some(payer)) => payer.parse().ok(),
            (token, None) => self.payer_of(TokenId::parse(token)?),
        }
    }

    /// Records the payers of the puts that 0.17.0 has pinned, before their tokens are forgotten.
    #[boxed]
    pub async fn record_missing(&self) -> Result<(), VelodError> {
        let velod = self.cluster.peers().velod;
        if !self.tokens.are_in_use() {
            return Ok(());
        }
        for root in velod.owned_roots().await? {
            for claim in root.claims {
                let paid = claim.owner.clone().paid_by(self.payer_of_put(&claim.owner));
                if paid != claim.owner {
                    velod.pass_claim(root.id, claim, vec![paid]).await?;
                }
            }
        }
        Ok(())
    }

    /// Returns the versions of a prefix by their content, and the content whose files the uploads keep for them.
    fn versions_of(
        &self,
        prefix: &Scope,
    ) -> (HashMap<ObjectId, BTreeMap<String, Version>>, HashMap<BlobId, ObjectId>) {
        let history = &self.retention.history;
        let objects = self.objects();
        let mut versions = HashMap::<ObjectId, BTreeMap<String, Version>>::new();
        let mut uploaded = HashSet::new();
        for name in
            history.names().iter().filter(|name| prefix.covers(name.as_str()) && !is_internal(name.as_str()))
        {
            let values = history.local(name);
            for (age, value) in values.iter().enumerate() {
                let Some(id) = value.id else { continue };
                let version = Version { number: value.version, is_current: age == 0 };
                versions.entry(id).or_default().entry(name.to_string()).or_insert(version);
                uploaded.extend(self.replication.id_policies.requirement(id).map(|_| id));
            }
            // The objects of a name count by themselves, so a deletion makes room at once. The current
            // version counts too if it fails to follow them, because it keeps the deleted ones.
            let current = values.first().and_then(|current| current.id);
            let is_overdue = |id| objects.as_ref().is_some_and(|objects| objects.is_overdue(name, id));
            uploaded.extend(current.filter(|id| is_overdue(*id)));
            let base = objects.as_ref().and_then(|objects| objects.base_of(name));
            uploaded.extend(base.unwrap_or(current));
            uploaded.extend(base.map(|_| history.retained(name)).unwrap_or_default());
            if let Some(kept) = history.kept_by_conflict(name) {
                uploaded.extend(kept.losers.into_iter().chain(kept.versions));
            }
        }
        if objects.is_some_and(|objects| objects.is_stalled()) {
            uploaded.extend(versions.keys().copied());
        }
        (versions, uploaded.into_iter().map(|id| (id.blob, id)).collect())
    }

    /// Returns the former objects of a prefix that stay pinned because their release is stalled.
    async fn stalled_objects(
        &self,
        prefix: &Scope,
        pinned: &[OwnedRoot],
    ) -> Result<HashMap<FileKey, u64>, VelodError> {
        let mut files = HashMap::new();
        let Some(objects) = self.objects().filter(|objects| objects.is_stalled()) else { return Ok(files) };
        let velod = self.cluster.peers().velod;
        let kept: HashSet<BlobId> =
            pinned.iter().filter(|root| root.has(&Owner::Upload)).map(|root| root.id.blob).collect();
        let replaced = objects.replaced(prefix).await?;
        for batch in replaced.chunks(MAX_IDS) {
            let stored = velod.locate(batch).await?;
            let stats = velod.stat(batch.to_vec()).await?;
            for ((&blob, stored), stat) in batch.iter().zip(stored).zip(stats) {
                if kept.contains(&blob) || stored.is_some_and(|stored| kept.contains(&stored.file)) {
                    files.insert(FileKey::from(blob), stat.and_then(|stat| stat.size_bytes).unwrap_or(0));
                }
            }
        }
        Ok(files)
    }

    /// `names` are those of the prefix that have the content.
    fn pays_for_policy(&self, prefix: &Scope, id: ObjectId, names: &[&str]) -> bool {
        let policies = &self.replication.id_policies;
        let is_own = |requester: &Requester| match requester {
            Requester::Token(id_of_token) => {
                let token = self.tokens.table.lock().get(id_of_token).cloned();
                let Some(token) = token else { return !names.is_empty() };
                let may_write = |name: &str| token.scopes(Right::Write).any(|scope| scope.covers(name));
                names.iter().any(|name| may_write(name))
                    || self.payer_of(*id_of_token).is_some_and(|payer| prefix.includes(&payer))
                        && self.paying_names(*id_of_token, id).is_empty()
            }
            Requester::Version { name, .. } => prefix.covers(name.as_str()),
            Requester::Operator => !names.is_empty(),
        };
        // Another team can follow a name with the same content.
        let demands = self.replication.demands_of(id);
        let is_followed =
            demands.iter().filter_map(|demand| demand.name.as_ref()).any(|name| prefix.covers(name.as_str()));
        policies.shares_of(id).keys().any(is_own)
            || !names.is_empty() && (is_followed || demands.is_empty() || policies.unattributed(id).is_some())
    }

    /// Lists what a prefix pays for on this node: its content, and that of its Git repositories.
    pub(super) async fn paid_here(&self, prefix: &Scope) -> Result<(Pinned, Pinned), VelodError> {
        let (versions, uploaded) = self.versions_of(prefix);
        let pinned = self.cluster.peers().velod.owned_roots().await?;
        let mut files = self.stalled_objects(prefix, &pinned).await?;
        let mut roots = Vec::new();
        for root in &pinned {
            let is_paid = |owner: &Owner| match owner {
                Owner::Put(_) => self.payer_of_put(owner).is_some_and(|payer| prefix.includes(&payer)),
                Owner::Policy => {
                    let names =
                        versions.get(&root.id).into_iter().flat_map(BTreeMap::keys).map(String::as_str);
                    self.pays_for_policy(prefix, root.id, &Vec::from_iter(names))
                }
                owner if owner.is_unknown() => versions.contains_key(&root.id),
                owner => owner.name().is_some_and(|name| prefix.covers(name) && !is_internal(name)),
            };
            // The uploads pin the table of a version like any other file.
            let upload = uploaded.get(&root.id.blob).filter(|_| root.has(&Owner::Upload));
            let Some(&id) = root.owners().any(is_paid).then_some(&root.id).or(upload) else { continue };
            let own = self.retention.locator.local_files(id).await?;
            let bytes = own.iter().map(|file| file.size_bytes).fold(0, u64::saturating_add);
            let has_pin = |name: &str| root.owners().any(|owner| owner.name() == Some(name));
            let listed = listed_versions(versions.get(&id).cloned().unwrap_or_default(), has_pin);
            roots.extend(listed.into_iter().map(|version| PinnedRoot { id, version, bytes }));
            files.extend(own.iter().map(|file| (FileKey::from(file.blob), file.size_bytes)));
            // A small version can keep a large base.
            let bases =
                self.retention.locator.base_images(id, &|blob| files.contains_key(&blob.into())).await?;
            files.extend(bases.iter().map(|file| (FileKey::from(file.blob), file.size_bytes)));
        }
        Ok((shorten(roots, files, Pinned::MAX_FILES), self.repositories_here(prefix, &pinned).await?))
    }

    async fn repositories_here(&self, prefix: &Scope, pinned: &[OwnedRoot]) -> Result<Pinned, VelodError> {
        let mut blobs = BTreeMap::<&str, Vec<ObjectId>>::new();
        for root in pinned {
            for owner in root.owners() {
                // The name of a mirror contains `@`. The operator has added it, and its forge decides on its size.
                if let Owner::Repository(name) = owner
                    && prefix.covers(name)
                    && !name.contains('@')
                {
                    blobs.entry(name).or_default().push(root.id);
                }
            }
        }
        let mut files = HashMap::new();
        let mut roots = Vec::new();
        for (name, ids) in blobs {
            let mut bytes = 0;
            for batch in ids.chunks(MAX_IDS) {
                let stats = self.cluster.peers().velod.stat(batch.iter().map(|id| id.blob).collect()).await?;
                for (id, stat) in batch.iter().zip(stats) {
                    let size_bytes = stat.and_then(|stat| stat.size_bytes).unwrap_or(0);
                    files.insert(FileKey::from(id.blob), size_bytes);
                    bytes += size_bytes;
                }
            }
            roots.push(PinnedRoot { id: ids[0], version: Some((name.to_owned(), 0)), bytes });
        }
        Ok(shorten(roots, files, Pinned::MAX_GIT_FILES))
    }

    pub(super) async fn release_here(
        &self,
        Releasing { ids, names, tokens, payers }: &Releasing,
    ) -> Result<bool, Failure> {
        let is_put = |owner: &Owner| {
            let token = owner.token_and_payer().and_then(|(token, _)| TokenId::parse(token));
            let is_paid = |payer: Scope| payers.iter().any(|own| own.includes(&payer));
            token.is_some_and(|token| tokens.contains(&token))
                || self.payer_of_put(owner).is_some_and(is_paid)
                || owner.is_unknown() && !names.is_empty() && !payers.is_empty()
        };
        self.retention.collector.rules.release(ids, names, &is_put).await
    }

    /// Releases pins on all members. Returns the members that had one, and those that have not confirmed it.
    #[boxed]
    pub async fn release(&self, releasing: Releasing) -> Result<[BTreeSet<NodeId>; 2], Failure> {
        let mut released =
            BTreeSet::from_iter(self.release_here(&releasing).await?.then_some(self.cluster.node));
        let mut unreached = BTreeSet::from_iter(self.cluster.other_members());
        let Releasing { ids, names, tokens, .. } = releasing.clone();
        let for_old = PeerRequest::Access(AccessRequest::Release { ids, names, tokens });
        let mut replies =
            self.ask_all(PeerRequest::Access(AccessRequest::ReleasePaid(releasing)), Some(for_old));
        while let Some((node, reply)) = replies.next().await {
            if let Ok(PeerResponse::Access(AccessResponse::Released(had_pin))) = reply {
                unreached.remove(&node);
                released.extend(had_pin.then_some(node));
            }
        }
        Ok([released, unreached])
    }
}
