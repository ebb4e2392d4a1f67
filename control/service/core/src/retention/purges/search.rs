//! Finds what this node knows about the content of a name, and about the users of content.

use std::collections::{BTreeSet, HashSet};

use velo_object::{BlobId, Failure, ObjectId};
use velo_peers::refs::{DELTAS, RefName, Value, is_internal, is_package};
use velo_peers::retention::order::{Order, Relation, Remains, Use, Users};
use velo_peers::versions::{CHAINS, Chain, Link, by_target, published};
use velo_socket::Owner;

use super::context::Context;
use super::pins;
use crate::replication::PolicyError;
use crate::retention::history::History;
use crate::retention::locator::as_blob;
use crate::velod::VelodError;

/// Returns the selected versions of a name, including those of the losing sides of its conflicts.
fn versions(history: &History, name: &RefName, is_selected: impl Fn(&ObjectId) -> bool) -> Vec<Use> {
    let values = history.local(name);
    let past = match values.first().and_then(|current| current.id) {
        Some(_) if !is_internal(name.as_str()) => Relation::Old,
        _ => Relation::Removed,
    };
    let mut retained = None;
    let mut uses = Vec::new();
    for (index, value) in values.iter().enumerate() {
        let Some(id) = value.id.filter(&is_selected) else { continue };
        let relation = match index {
            0 => Relation::Current,
            _ if retained.get_or_insert_with(|| history.retained(name)).contains(&id) => Relation::Retained,
            _ => past,
        };
        uses.extend(Use::of_version(name, value, relation));
    }
    let losers = history.refs.lock().get(name).map(|state| state.losers()).unwrap_or_default();
    for loser in losers {
        let lost = loser.values.iter().filter_map(|value| Use::of_version(name, value, past));
        let lost = lost.filter(|used| is_selected(&used.id));
        uses.extend(lost.map(|used| Use { loser_epoch: Some(loser.epoch), ..used }));
    }
    uses
}

/// Returns the content of a name that the backup lists, or `None` if that is unknown. The backup has versions that the
/// record of the name has dropped or lost, and their readers leave cache.
pub(super) async fn saved_content(context: &Context, name: &RefName) -> Option<Vec<ObjectId>> {
    match context.history.backup.service() {
        Some(backup) => backup.content_of(name).await,
        None => Some(Vec::new()),
    }
}

/// Returns all content of a name on this node, or only that before an order.
pub(super) async fn remains(
    context: &Context,
    name: &RefName,
    before: Option<&Order>,
) -> Result<Remains, Failure> {
    let mut remains = match context.uploads() {
        Some(uploads) => uploads.remains(name).await?,
        None => Remains::default(),
    };
    let roots = [context.velod.owned_roots().await?, context.velod.retired_roots().await?].concat();
    let is_own = |owner: &Owner| owner.name() == Some(name.as_str());
    remains.ids.extend(
        roots.iter().filter(|root| root.owners().chain(&root.retired).any(is_own)).map(|root| root.id),
    );
    // The archive is in memory even if a full disk cannot store it.
    let _ = context.history.update().await;
    let versions = versions(&context.history, name, |_| true);
    remains.ids.extend(versions.iter().map(|used| used.id));
    for later in versions.iter().filter(|used| before.is_some_and(|order| !order.covers(used))) {
        remains.ids.remove(&later.id);
    }
    Ok(remains)
}

/// Returns the names, pins and policies that use some content.
pub(super) async fn users(context: &Context, ids: &BTreeSet<ObjectId>) -> Result<Users, VelodError> {
    let mut users = Users::default();
    if ids.is_empty() {
        return Ok(users);
    }
    // A put has a pin, then a write, and then a version. Reading them in that order misses none.
    let pins = pins::of(&context.velod, ids).await?;
    let _ = context.history.update().await;
    users.uses.extend(context.writes.pending(ids, &context.history));
    let _ = context.history.update().await;
    for name in context.history.names() {
        if !name.as_str().starts_with(DELTAS) || is_package(name.as_str()) {
            users.uses.extend(versions(&context.history, &name, |id| ids.contains(id)));
        }
    }
    let known: HashSet<_> = users.uses.iter().map(|used| (used.name.clone(), used.id)).collect();
    for (id, claims) in pins {
        for claim in claims {
            match claim.owner.name().and_then(|name| name.parse::<RefName>().ok()) {
                Some(name) if known.contains(&(name.clone(), id)) => {}
                Some(name) => _ = users.uses.insert(Use::new(&name, id, Relation::Pinned)),
                None => _ = users.pinned.insert(id),
            }
        }
    }
    users.uses.extend(context.uploads().into_iter().flat_map(|uploads| uploads.bases(ids)));
    users.policies.extend(ids.iter().filter_map(|id| Some((*id, policy_version(context, id)?))));
    Ok(users)
}

/// Returns the versions with this content that the backup lists, and that have left the records of their names.
pub(super) async fn saved_uses(context: &Context, id: ObjectId) -> Vec<Use> {
    let Some(backup) = context.history.backup.service() else { return Vec::new() };
    let is_forgotten = |(name, value): &(RefName, Value)| {
        let known = context.history.local(name);
        known.first().is_some_and(|current| current.version > value.version)
            && known.iter().all(|other| other.version != value.version)
    };
    let versions = backup.versions_with(id).await.into_iter().filter(is_forgotten);
    versions.filter_map(|(name, value)| Use::of_version(&name, &value, Relation::Old)).collect()
}

/// Returns the version of the policy of some content, if it has one.
pub(super) fn policy_version(context: &Context, id: &ObjectId) -> Option<u64> {
    context.replication.id_policies.version(*id)
}

/// Removes the policy of some content, unless it was set again after the observed version.
pub(super) async fn remove_policy(context: &Context, id: ObjectId, observed: u64) -> Result<(), Failure> {
    if policy_version(context, &id).is_none_or(|version| version > observed) {
        return Ok(());
    }
    match context.replication.set_policy(id, None).await {
        Ok(()) | Err(PolicyError::Absent(_)) => Ok(()),
        Err(error) => Err(Failure::unavailable(error)),
    }
}

/// The published deltas, and those in the chains of this node.
pub(super) struct Deltas {
    pub(super) links: Vec<Link>,
    /// The chains of the pinned versions.
    pub(super) chains: Vec<Chain>,
}

impl Deltas {
    pub(super) async fn load(context: &Context) -> Result<Self, VelodError> {
        let records = context.velod.metadata_scan(CHAINS).await?;
        let chains = Vec::from_iter(records.iter().filter_map(|(_, record)| Chain::decode(record)));
        let mut links = Vec::from_iter(published(&context.names.refs(), DELTAS));
        let mut known: HashSet<BlobId> = links.iter().map(|link| link.delta).collect();
        links.extend(chains.iter().flat_map(|chain| &chain.links).filter(|link| known.insert(link.delta)));
        Ok(Self { links, chains })
    }

    /// Returns the other versions on the chains to `ids`, back to the first that is `foreign`.
    pub(super) fn ancestors(
        &self,
        ids: &BTreeSet<ObjectId>,
        foreign: &BTreeSet<ObjectId>,
    ) -> BTreeSet<ObjectId> {
        let mut producing = by_target(self.links.iter().copied().filter(|link| !link.is_companion()));
        let mut next = Vec::from_iter(ids.iter().copied());
        let mut ancestors = BTreeSet::new();
        while let Some(version) = next.pop() {
            let bases = producing.remove(&version.blob).into_iter().flatten().map(|link| as_blob(link.base));
            next.extend(
                bases
                    .filter(|base| !ids.contains(base) && !foreign.contains(base) && ancestors.insert(*base)),
            );
        }
        ancestors
    }

    /// Returns the deltas from or to some content. A delta reveals its base to anyone who has its target.
    pub(super) fn touching(
        &self,
        roots: &BTreeSet<ObjectId>,
        files: &BTreeSet<BlobId>,
    ) -> BTreeSet<ObjectId> {
        let is_touched = |link: &&Link| {
            let is_purged =
                |end| roots.contains(&as_blob(end)) || link.is_companion() && files.contains(&end);
            is_purged(link.base) || is_purged(link.target)
        };
        self.links.iter().filter(is_touched).map(|link| as_blob(link.delta)).collect()
    }
}
