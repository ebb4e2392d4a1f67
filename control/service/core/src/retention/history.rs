//! The versions of names, and the rules for them.
//!
//! The record of a name has its last ten versions. A node remembers an earlier version in its *archive* for as long as it
//! has that content, so the cluster knows every version that it can supply.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_order::Order as _;
use velo_peers::messages::{MAX_IDS, PeerRequest, PeerResponse};
use velo_peers::refs::{ConflictStatus, HISTORY, RefName, Refs, Value};
use velo_peers::retention::{RetentionRequest, RetentionResponse, Rule};
use velo_peers::versions::{published, target_prefix};
use velo_runtime::boxed;
use velo_socket::Claim;

use super::ages::{Ages, Event};
use crate::backup::Backup;
use crate::cluster::Cluster;
use crate::names::{Names, ReplacedVersions};
use crate::sync::confirm::{Unconfirmed, confirm, confirm_time};
use crate::table::{AnyTable, ReplicatedTable};
use crate::velod::{Velod, VelodError};

/// The table of the metadata database: a name with one of its values, by `NAME@VERSION`.
const TABLE: &str = "versions";
/// With this many versions of a name in the archive, a repetition of some content replaces its earlier version.
const MAX_REPEATED_VERSIONS: usize = 1000;
/// Maximum number of versions in the response to a member. They take 2.5 MB.
const MAX_SENT_VERSIONS: usize = 50_000;
/// Time for which content that was pinned for a name waits for its write. Copies may have to be made first.
const WRITE_GRACE_MS: u64 = 24 * 3_600_000;
/// Time for which the versions of a removed name stay pinned under a rule, so that a mistake can be undone.
const REMOVAL_GRACE_MS: u64 = 24 * 3_600_000;
/// The table and the key of [`History::releases_since_ms`].
const RELEASES_SINCE: (&str, &[u8]) = ("retention-settings", b"removals-since");

fn key(name: &RefName, version: u64) -> Vec<u8> {
    format!("{name}@{version}").into_bytes()
}

/// Returns whether the result of [`History::local`] has all versions that were ever in the record. Only a
/// full record drops versions. A shorter one has gaps in its numbers if a restore has left versions out.
fn is_whole(local: &[Value]) -> bool {
    local.len() < HISTORY || local.len() as u64 == local[0].version
}

/// The versions of names, and their rules.
pub struct History {
    pub(super) cluster: Arc<Cluster>,
    names: Arc<Names>,
    pub(super) ages: Ages,
    pub(super) velod: Velod,
    pub(super) refs: Arc<Mutex<Refs>>,
    pub(super) replaced: Arc<ReplacedVersions>,
    archive: Mutex<BTreeMap<RefName, BTreeMap<u64, Value>>>,
    /// Serialises the changes of the archive.
    writing: tokio::sync::Mutex<()>,
    /// The rule of each name or prefix.
    pub rules: ReplicatedTable<Rule>,
    pub(crate) backup: Arc<Backup>,
    /// The first start of a release that ends the versions of removed names. Earlier removals promised that they stay.
    releases_since_ms: u64,
}

/// The result of [`History::kept_by_conflict`].
pub struct KeptByConflict {
    /// The last version of each losing side.
    pub losers: Vec<ObjectId>,
    /// The versions in the record of the winning side.
    pub versions: Vec<ObjectId>,
}

/// The time at which a rule ends the versions of a removed name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Removals {
    Never,
    AfterGrace,
    /// A write needs their space.
    Now,
}

async fn releases_since_ms(velod: &Velod) -> Result<u64, VelodError> {
    let (table, key) = RELEASES_SINCE;
    if let Some(bytes) = velod.metadata_get(table, key).await?.and_then(|bytes| bytes.try_into().ok()) {
        return Ok(u64::from_le_bytes(bytes));
    }
    let time_ms = velo_runtime::now_ms();
    // After a failure, as on a full disk, the next start sets a later time, which keeps more.
    let _ = velod.metadata_put(table, key, Some(time_ms.to_le_bytes().to_vec())).await;
    Ok(time_ms)
}

impl History {
    pub(super) async fn open(cluster: Arc<Cluster>, names: &Arc<Names>) -> Result<Self, VelodError> {
        let velod = cluster.peers().velod;
        let mut archive = BTreeMap::<RefName, BTreeMap<u64, Value>>::new();
        for (_, bytes) in velod.metadata_scan(TABLE).await? {
            if let Ok((name, value)) = postcard::from_bytes::<(RefName, Value)>(&bytes) {
                archive.entry(name).or_default().insert(value.version, value);
            }
        }
        Ok(Self {
            names: Arc::clone(names),
            releases_since_ms: releases_since_ms(&velod).await?,
            ages: Ages::open(velod.clone()).await?,
            backup: Backup::open(Arc::clone(&cluster)).await?,
            rules: ReplicatedTable::open(Arc::clone(&cluster)).await?,
            cluster,
            velod,
            refs: names.table(),
            replaced: names.replaced_versions(),
            archive: Mutex::new(archive),
            writing: tokio::sync::Mutex::default(),
        })
    }

    /// Returns the rule that applies to a name.
    pub fn rule(&self, name: &RefName) -> Option<Rule> {
        Rule::of(&self.rules.lock(), name)
    }

    /// Returns all names that have a record, including removed ones.
    pub fn names(&self) -> Vec<RefName> {
        self.refs.lock().all().map(|state| state.name().clone()).collect()
    }

    /// Returns the versions of a name that this node knows, the newest first.
    pub fn local(&self, name: &RefName) -> Vec<Value> {
        let mut values =
            self.refs.lock().get(name).map(|state| state.current.record.values.clone()).unwrap_or_default();
        let oldest = values.last().map_or(0, |value| value.version);
        if let Some(archived) = self.archive.lock().get(name) {
            values.extend(archived.range(..oldest).rev().map(|(_, value)| value.clone()));
        }
        values
    }

    /// Returns whether this node knows of a write that gave a name this content. That includes the losing sides of
    /// conflicts, which [`Self::local`] omits.
    pub fn was_written(&self, name: &RefName, id: ObjectId) -> bool {
        let has_id = |value: &Value| value.id == Some(id);
        // A version moves from its record to the queue, and then to the archive. The lookups follow that order.
        let is_recorded = self.refs.lock().get(name).is_some_and(|state| {
            state.current.record.values.iter().any(has_id)
                || state.losers().iter().any(|loser| loser.values.iter().any(has_id))
        });
        is_recorded
            || self.replaced.dropped.lock().iter().any(|(other, value)| other == name && has_id(value))
            || self.archive.lock().get(name).is_some_and(|versions| versions.values().any(has_id))
    }

    /// Returns whether a name may have earlier versions that this node does not know.
    pub fn may_lack_versions(&self, name: &RefName) -> bool {
        !is_whole(&self.local(name))
    }

    /// Returns the content that the rule of a name keeps. It is empty if the name has no rule, or was removed.
    pub fn retained(&self, name: &RefName) -> HashSet<ObjectId> {
        let Some(rule) = self.rule(name).filter(|_| self.refs.lock().live(name).is_some()) else {
            return HashSet::new();
        };
        self.retained_by(name, rule)
    }

    /// Returns the content that a rule keeps of a name. A version whose age is not confirmed counts as young.
    pub(super) fn retained_by(&self, name: &RefName, rule: Rule) -> HashSet<ObjectId> {
        let mut versions = self.local(name);
        let dropped = self.replaced.dropped.lock();
        versions.extend(dropped.iter().filter(|(other, _)| other == name).map(|(_, value)| value.clone()));
        versions.order_by_key(|value| std::cmp::Reverse(value.version));
        if rule.age_ms > 0 {
            versions.iter_mut().for_each(|value| value.written_ms = self.ages.written_by_ms(name, value));
        }
        rule.retained(&versions, self.ages.now_ms().unwrap_or(0))
    }

    /// Returns the removal of a name, if its rule will end its versions.
    pub(super) fn removal(&self, name: &RefName) -> Option<Value> {
        let removal = {
            let refs = self.refs.lock();
            refs.get(name).filter(|state| state.conflicts().is_empty())?.current.value().clone()
        };
        (removal.id.is_none() && removal.written_ms >= self.releases_since_ms && self.rule(name).is_some())
            .then_some(removal)
    }

    /// Returns the content of the versions that have ended with the removal of their name.
    pub(super) fn ended_by_removal(&self, name: &RefName, removals: Removals) -> HashSet<ObjectId> {
        let Some(removal) = self.removal(name).filter(|_| removals != Removals::Never) else {
            return HashSet::new();
        };
        let is_past_grace = |id: &ObjectId| {
            let sighting = self.ages.sighting(&(name.clone(), *id));
            sighting.filter(|sighting| sighting.event == Event::of(&removal)).is_some_and(|sighting| {
                self.ages.now_ms().unwrap_or(0).saturating_sub(sighting.seen_ms.max(removal.written_ms))
                    >= REMOVAL_GRACE_MS
            })
        };
        let ids = self.local(name).into_iter().filter_map(|value| value.id);
        ids.filter(|id| removals == Removals::Now || is_past_grace(id)).collect()
    }

    /// Catches up with the cluster's names, rules, time and further `tables`. Call it before each release of content, and
    /// decide afterwards.
    ///
    /// # Errors
    /// [`Unconfirmed`]: nothing may be released.
    #[boxed]
    pub async fn confirm(&self, tables: &[&dyn AnyTable]) -> Result<(), Unconfirmed> {
        let mut tables = tables.to_vec();
        tables.push(&self.rules);
        if let Some(time) = confirm(&self.cluster, &self.names, &tables).await? {
            self.ages.set_time(time);
        }
        Ok(())
    }

    /// Like [`Self::confirm`], but only for the time. Returns whether it succeeded.
    pub(super) async fn confirm_time(&self) -> bool {
        confirm_time(&self.cluster, &self.names).await.map(|time| self.ages.set_time(time)).is_some()
    }

    /// Returns the content of the versions that only the losing side of a conflict has. It may also be that of an
    /// earlier version, but no rule releases it.
    pub(super) fn losers(&self, name: &RefName) -> HashSet<ObjectId> {
        let conflicts = self.refs.lock().get(name).map(|state| state.conflicts()).unwrap_or_default();
        if conflicts.is_empty() {
            return HashSet::new();
        }
        let known: HashSet<_> = self.local(name).iter().map(|value| (value.id, value.written_ms)).collect();
        let lost = conflicts.iter().flat_map(|conflict| &conflict.loser.record.values);
        lost.filter(|value| !known.contains(&(value.id, value.written_ms)))
            .filter_map(|value| value.id)
            .collect()
    }

    /// Returns the versions of both sides, if a name has a conflict. Either may have the only copy of an upload that lost
    /// in the merge, so their uploads stay until it is resolved.
    pub fn kept_by_conflict(&self, name: &RefName) -> Option<KeptByConflict> {
        let refs = self.refs.lock();
        let state = refs.get(name)?;
        let conflicts = state.conflicts();
        let open = conflicts.iter().filter(|conflict| conflict.status == ConflictStatus::Open);
        (!conflicts.is_empty()).then(|| KeptByConflict {
            losers: open.filter_map(|conflict| conflict.loser.id()).collect(),
            versions: state.current.record.values.iter().filter_map(|value| value.id).collect(),
        })
    }

    /// Returns whether a claim is later than the last change of a name, so that its write may be yet to come.
    pub(super) fn is_after_last_change(&self, name: &RefName, claim: &Claim) -> bool {
        let arrival_ms = self.replaced.arrivals.lock().get(name).map(|(_, time_ms)| *time_ms);
        Some(claim.since_ms)
            > arrival_ms.or_else(|| Some(self.refs.lock().get(name)?.current.value().written_ms))
    }

    /// Returns whether content that was pinned for a name has waited in vain for its write. It may also be a version
    /// that this node has missed, so the rule must not keep any of those.
    pub(super) fn is_abandoned(&self, name: &RefName, id: ObjectId, claim: &Claim, rule: Rule) -> bool {
        let Some(sighting) = self.ages.sighting(&(name.clone(), id)) else { return false };
        let age_ms = self.ages.now_ms().unwrap_or(0).saturating_sub(sighting.seen_ms);
        if sighting.event != (Event::Pinned { since_ms: claim.since_ms })
            || age_ms < WRITE_GRACE_MS.max(rule.age_ms)
            || self.refs.lock().get(name).is_some_and(|state| !state.conflicts().is_empty())
        {
            return false;
        }
        let versions = self.local(name);
        let newest = versions.first().map_or(0, |value| value.version);
        let gapless =
            versions.iter().zip((1..=newest).rev()).take_while(|(value, number)| value.version == *number);
        let newer: HashSet<ObjectId> = gapless.filter_map(|(value, _)| value.id).collect();
        let was_never_written = versions.len() as u64 == newest && !sighting.was_written;
        let is_live = versions.first().is_some_and(|current| current.id.is_some());
        versions.iter().all(|value| value.id != Some(id))
            && (was_never_written || is_live && newer.len() >= rule.versions as usize)
    }

    /// Returns the versions of existing names whose content is one of these ids.
    pub fn versions_among(
        &self,
        ids: &BTreeSet<ObjectId>,
        except: Option<&RefName>,
    ) -> Vec<(RefName, Value)> {
        let mut found = Vec::new();
        for name in self.names().into_iter().filter(|name| !ids.is_empty() && Some(name) != except) {
            let mut values = self.local(&name);
            if values.first().is_some_and(|current| current.id.is_some()) {
                values.retain(|value| value.id.is_some_and(|id| ids.contains(&id)));
                found.extend(values.into_iter().map(|value| (name.clone(), value)));
            }
        }
        found
    }

    /// Returns the versions of a name that a reachable member or the backup has, the newest first. Those are asked only if
    /// this node lacks the `wanted` version, or with `None` any version.
    #[boxed]
    pub async fn versions(&self, name: &RefName, wanted: Option<u64>) -> Result<Vec<Value>, VelodError> {
        self.update().await?;
        let local = self.local(name);
        if is_whole(&local)
            || wanted.is_some_and(|wanted| {
                wanted > local[0].version || local.iter().any(|value| value.version == wanted)
            })
        {
            return Ok(local);
        }
        let members = self.cluster.downloading_members();
        let oldest = local[HISTORY - 1].version;
        let request = PeerRequest::Retention(RetentionRequest::History(name.clone()));
        let mut all = BTreeMap::new();
        for (_, reply) in
            self.cluster.request_each(members.into_iter().map(|(node, _)| node).collect(), &request).await
        {
            if let Ok(PeerResponse::Retention(RetentionResponse::Versions(values))) = reply {
                all.extend(
                    values
                        .into_iter()
                        .filter(|value| value.version < oldest)
                        .map(|value| (value.version, value)),
                );
            }
        }
        if let Some(backup) =
            self.backup.service().filter(|_| wanted.is_none_or(|wanted| !all.contains_key(&wanted)))
        {
            let saved = backup.saved_versions(name, wanted.is_some()).await.unwrap_or_default();
            for value in saved.into_iter().filter(|value| value.version < oldest) {
                all.entry(value.version).or_insert(value);
            }
        }
        all.extend(local.into_iter().map(|value| (value.version, value)));
        Ok(all.into_values().rev().collect())
    }

    pub(super) async fn handle_query(&self, name: &RefName) -> Result<Vec<Value>, VelodError> {
        self.update().await?;
        Ok(self.local(name).into_iter().take(MAX_SENT_VERSIONS).collect())
    }

    /// Returns all versions of the archive.
    #[boxed]
    pub async fn archived(&self) -> Vec<(RefName, Value)> {
        // After a failure, as on a full disk, the new versions are in memory or in the queue.
        let _ = self.update().await;
        let mut all = self.replaced.dropped.lock().clone();
        for (name, versions) in self.archive.lock().iter() {
            all.extend(versions.values().map(|value| (name.clone(), value.clone())));
        }
        all
    }

    /// Archives the versions of a node that leaves, if their content is here.
    #[boxed]
    pub async fn adopt(&self, mut versions: Vec<(RefName, Value)>) -> Result<(), VelodError> {
        versions.retain(|(name, value)| {
            self.archive.lock().get(name).is_none_or(|known| !known.contains_key(&value.version))
        });
        self.replaced.dropped.lock().extend(versions);
        self.update().await
    }

    /// Moves the versions that have left their records into the archive, if their content is here.
    pub(super) async fn update(&self) -> Result<(), VelodError> {
        let _guard = self.writing.lock().await;
        // They stay in the queue until they are stored, so that a failure or a cancellation loses nothing.
        let dropped = self.replaced.dropped.lock().clone();
        let present = self.present(dropped.iter().filter_map(|(_, value)| value.id).collect()).await?;
        let mut changes = BTreeMap::new();
        for (name, value) in
            dropped.iter().filter(|(_, value)| value.id.is_some_and(|id| present.contains(&id)))
        {
            let mut archive = self.archive.lock();
            let versions = archive.entry(name.clone()).or_default();
            if versions.len() >= MAX_REPEATED_VERSIONS
                && let Some(earlier) =
                    versions.values().rfind(|earlier| earlier.id == value.id).map(|earlier| earlier.version)
            {
                versions.remove(&earlier);
                changes.insert(key(name, earlier), None);
            }
            versions.insert(value.version, value.clone());
            changes.insert(
                key(name, value.version),
                Some(postcard::to_vec(&(name, value)).expect("plain data")),
            );
        }
        let results = self.velod.metadata_put_all(TABLE, changes.into_iter().collect()).await;
        results.into_iter().collect::<Result<(), _>>()?;
        self.replaced.dropped.lock().drain(..dropped.len());
        Ok(())
    }

    /// Removes the versions whose content has left this node from the archive of one name, or of all.
    pub(super) async fn forget_absent(&self, only: Option<&RefName>) -> Result<(), VelodError> {
        let _guard = self.writing.lock().await;
        let is_selected = |name: &RefName| only.is_none_or(|only| only == name);
        let ids = |(_, versions): (_, &BTreeMap<u64, Value>)| {
            Vec::from_iter(versions.values().filter_map(|value| value.id))
        };
        let archived =
            self.archive.lock().iter().filter(|(name, _)| is_selected(name)).flat_map(ids).collect();
        let present = self.present(archived).await?;
        let mut changes = Vec::new();
        self.archive.lock().retain(|name, versions| {
            let is_absent =
                |value: &Value| is_selected(name) && !value.id.is_some_and(|id| present.contains(&id));
            changes.extend(
                versions
                    .values()
                    .filter(|value| is_absent(value))
                    .map(|value| (key(name, value.version), None)),
            );
            versions.retain(|_, value| !is_absent(value));
            !versions.is_empty()
        });
        self.velod.metadata_put_all(TABLE, changes).await.into_iter().collect()
    }

    /// Returns the blob of an id and the deltas that produce it. A cached image may have only its delta.
    fn stored_forms(&self, id: ObjectId) -> Vec<BlobId> {
        let prefix = target_prefix(id.blob);
        let refs = self.refs.lock();
        let links = published(&refs, &prefix).filter(|link| !link.is_companion());
        Vec::from_iter(links.map(|link| link.delta).chain([id.blob]))
    }

    /// Returns the ids of which this node has a part, a delta, or a chain that is pinned or retired.
    async fn present(&self, ids: Vec<ObjectId>) -> Result<HashSet<ObjectId>, VelodError> {
        let mut present = HashSet::new();
        let mut forms = Vec::new();
        for &id in &ids {
            forms.extend(self.stored_forms(id).into_iter().map(|blob| (id, blob)));
        }
        for batch in forms.chunks(MAX_IDS) {
            let stats = self.velod.stat(batch.iter().map(|(_, blob)| *blob).collect()).await?;
            for ((id, _), stat) in batch.iter().zip(stats) {
                if stat.is_some() {
                    present.insert(*id);
                }
            }
        }
        for &id in &ids {
            if id.kind == ObjectKind::Blob
                && !present.contains(&id)
                && self.velod.recorded_chain(id.blob).await?.is_some()
            {
                present.insert(id);
            }
        }
        let absent = Vec::from_iter(ids.into_iter().filter(|id| !present.contains(id)));
        let roots = self.velod.owners_of(&absent).await?;
        present.extend(roots.iter().filter(|root| !root.retired.is_empty()).map(|root| root.id));
        Ok(present)
    }
}
