//! Removes content from this node: one root, the cache, or the versions that a rule no longer keeps.
//!
//! The store refuses to delete what a root or a running reader needs. The collector also spares the cache that other
//! content needs, and the last copy of a name.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_api::{PruneRequest, Pruned, Removal, StoredItem};
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_peers::messages::MAX_IDS;
use velo_peers::refs::RefName;
use velo_peers::retention::{Reason, Rule};
use velo_runtime::{boxed, now_ms};
use velo_socket::{ErrorCode, Request};

use super::copies::Copies;
use super::history::History;
use super::inventory::{Inventory, Item, Standing, labels, tree_parts};
use crate::replication::{Replication, Rollouts};
use crate::velod::{Velod, VelodError};

/// Interval at which all rules are applied, because versions age and policies end.
const RULE_INTERVAL: Duration = Duration::from_secs(30);
/// Interval at which the archive of versions is compared with the store.
const ARCHIVE_INTERVAL: Duration = Duration::from_secs(3600);
/// The pause after a pass, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
/// Time for which an old version stays after it was put again. It is probably about to become the next version.
const NAMING_GRACE_MS: u64 = 3_600_000;
/// Number of files in one request to delete them.
const BATCH_FILES: usize = 4096;

/// Removes content from this node.
pub struct Collector {
    velod: Velod,
    history: Arc<History>,
    copies: Arc<Copies>,
    replication: Arc<Replication>,
    rollouts: Arc<Rollouts>,
    pruning: tokio::sync::Mutex<()>,
}

/// Treats content that another command has just removed as a success.
fn unless_gone<T: Default>(result: Result<T, VelodError>) -> Result<T, VelodError> {
    match result {
        Err(VelodError::Refused(error)) if error.code == ErrorCode::NotFound => Ok(T::default()),
        result => result,
    }
}

impl Collector {
    pub(super) fn new(
        history: Arc<History>,
        copies: Arc<Copies>,
        replication: Arc<Replication>,
        rollouts: Arc<Rollouts>,
    ) -> Self {
        Self {
            velod: history.velod.clone(),
            history,
            copies,
            replication,
            rollouts,
            pruning: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn inventory(&self) -> Result<Inventory, VelodError> {
        let with_policy = self.replication.policies.lock().iter().map(|(id, ..)| *id).collect();
        Inventory::take(&self.history, &with_policy).await
    }

    /// Returns the current content of users' names that would be lost with this node, except uploads. `bases` are the
    /// directories to which they were added.
    #[boxed]
    pub async fn last_copies(
        &self,
        only: Option<ObjectId>,
        bases: &HashSet<ObjectId>,
    ) -> Result<Vec<StoredItem>, VelodError> {
        let inventory = self.inventory().await?;
        let is_publication = |item: &Item| {
            item.reason >= Reason::Named
                && item.files.iter().any(|blob| inventory.files[blob].has(Reason::Upload))
        };
        let mut items: Vec<&Item> = inventory.items.iter().collect();
        items.retain(|item| {
            only.is_none_or(|id| id == item.id)
                && item.is_complete
                && (item.is_current() && !is_publication(item) || bases.contains(&item.id))
        });
        let last = self.copies.without_other_copy(&Vec::from_iter(items.iter().map(|item| item.id))).await;
        items.retain(|item| last.contains(&item.id));
        items.sort_by_key(|item| item.title());
        Ok(items.into_iter().map(|item| inventory.view(item, |_| true)).collect())
    }

    /// Deletes cache, and on request old versions.
    #[boxed]
    pub async fn prune(&self, request: PruneRequest) -> Result<Pruned, VelodError> {
        let _guard = self.pruning.lock().await;
        let mut inventory = self.inventory().await?;
        if request.dry_run {
            inventory.add_use_times(&self.velod).await?;
        }
        let mut pruned = Pruned { dry_run: request.dry_run, ..Pruned::default() };
        let mut named: Vec<&Item> = inventory.items.iter().collect();
        named.retain(|item| {
            request.all && item.reason == Reason::Named && item.is_current() && item.is_complete
        });
        let ids: Vec<ObjectId> = named.iter().map(|item| item.id).collect();
        let _leaving = (!request.dry_run).then(|| self.copies.mark_leaving(&ids));
        let last = self.copies.without_other_copy(&ids).await;
        named.retain(|item| last.contains(&item.id));
        let spared: HashSet<&BlobId> = named.iter().flat_map(|item| &item.files).collect();
        let names: BTreeSet<&str> = named.iter().filter_map(|item| item.title()).collect();
        pruned.last_copies = names.into_iter().map(str::to_owned).collect();

        let partial = Vec::from_iter(
            inventory.files.iter().filter(|(_, file)| !file.is_complete).map(|(blob, _)| *blob),
        );
        let mut arriving = HashSet::new();
        for batch in partial.chunks(MAX_IDS) {
            arriving.extend(self.velod.held(batch.to_vec()).await?);
        }
        let (left, mut removable) = (&mut pruned.left, HashSet::new());
        for (blob, file) in inventory.files.iter().filter(|(_, file)| !file.is_in_place) {
            let is_only_old = file.root_reason() == Some(Reason::OldVersion);
            if is_only_old && !request.old_versions {
                left.old_versions_bytes += file.bytes;
            } else if (file.is_pinned && !is_only_old) || arriving.contains(blob) {
                left.pinned_bytes += file.bytes;
                left.policy_bytes += if file.has(Reason::Policy) { file.bytes } else { 0 };
            } else if file.is_complete && file.has(Reason::Named) && !request.all {
                left.named_bytes += file.bytes;
            } else if spared.contains(blob) {
                left.last_copy_bytes += file.bytes;
            } else {
                removable.insert(*blob);
            }
        }
        let is_old = |item: &&Item| request.old_versions && item.reason == Reason::OldVersion;
        let old_versions: BTreeSet<ObjectId> =
            inventory.items.iter().filter(is_old).map(|item| item.id).collect();
        pruned.old_versions = old_versions.iter().map(ToString::to_string).collect();
        if request.dry_run {
            (pruned.blobs, pruned.bytes) = (removable.len() as u64, inventory.bytes_of(&removable));
            pruned.items = inventory.views(|blob| removable.contains(blob));
            return Ok(pruned);
        }
        for id in old_versions {
            unless_gone(self.velod.pin(id, false).await)?;
        }
        let mut removable = Vec::from_iter(removable);
        // Neighbouring ids share a directory and a page of the index, so each flush writes few blocks.
        removable.sort_unstable();
        let requests = removable.chunks(BATCH_FILES).map(|batch| Request::Evict { blobs: batch.to_vec() });
        for request in requests.chain([Request::EvictDrafts]).collect::<Vec<_>>() {
            let Removal { blobs, bytes, .. } = self.velod.delete(request).await?;
            (pruned.blobs, pruned.bytes) = (pruned.blobs + blobs, pruned.bytes + bytes);
        }
        // The next pass repeats it.
        let _ = self.history.forget_absent(None).await;
        Ok(pruned)
    }

    /// Unpins and deletes some content, except the files that other complete content needs.
    #[boxed]
    pub async fn remove(&self, id: ObjectId) -> Result<Removal, VelodError> {
        let needed = self.needed_cache(&HashSet::from([id]), Standing::Removed).await?;
        self.remove_except(id, &needed, u64::MAX).await
    }

    async fn remove_except(
        &self,
        id: ObjectId,
        needed: &HashSet<BlobId>,
        cutoff_ms: u64,
    ) -> Result<Removal, VelodError> {
        let has_parts = id.kind == ObjectKind::Tree && !needed.is_empty();
        let mut kept =
            if has_parts { tree_parts(&self.velod, id.blob).await.unwrap_or_default() } else { Vec::new() };
        kept.retain(|blob| needed.contains(blob));
        self.velod.delete(Request::RemoveExcept(id, kept, cutoff_ms)).await
    }

    /// Returns the files of the complete, unpinned versions up to a standing, if a removed tree may share them.
    async fn needed_cache(
        &self,
        removed: &HashSet<ObjectId>,
        up_to: Standing,
    ) -> Result<HashSet<BlobId>, VelodError> {
        let mut needed = HashSet::new();
        if removed.iter().all(|id| id.kind == ObjectKind::Blob) {
            return Ok(needed);
        }
        let pins: HashSet<ObjectId> = self.velod.pins().await?.into_iter().collect();
        let labels = labels(&self.history, |id| !removed.contains(id) && !pins.contains(id));
        let ids: Vec<ObjectId> =
            labels.into_iter().filter(|(_, label)| label.standing <= up_to).map(|(id, _)| id).collect();
        for batch in ids.chunks(MAX_IDS) {
            for (id, stat) in
                batch.iter().zip(self.velod.stat(batch.iter().map(|id| id.blob).collect()).await?)
            {
                if stat.is_some() && self.replication.can_supply(*id).await? {
                    needed.insert(id.blob);
                    if id.kind == ObjectKind::Tree {
                        needed.extend(tree_parts(&self.velod, id.blob).await.unwrap_or_default());
                    }
                }
            }
        }
        Ok(needed)
    }

    /// Removes the pinned versions of names that these rules do not keep.
    #[boxed]
    pub async fn expire(&self, rules: &[(RefName, Rule)]) -> Result<Removal, VelodError> {
        // A full disk must not prevent the cleanup.
        let _ = self.history.update().await;
        let mut cutoffs = HashMap::new();
        for (name, rule) in rules {
            let changed_ms =
                self.history.refs.lock().get(name).map_or(0, |state| state.current.value().written_ms);
            let cutoff_ms = changed_ms.max(now_ms().saturating_sub(NAMING_GRACE_MS));
            cutoffs.extend(self.expired_versions(name, *rule).into_iter().map(|id| (id, cutoff_ms)));
        }
        let mut expired: HashSet<ObjectId> = cutoffs.keys().copied().collect();
        if !expired.is_empty() {
            let pins: HashSet<ObjectId> = self.velod.pins().await?.into_iter().collect();
            expired.retain(|id| pins.contains(id) && self.replication.policies.lock().get(id).is_none());
        }
        let mut total = Removal::default();
        if expired.is_empty() {
            return Ok(total);
        }
        self.spare_versions_in_use(rules, &mut expired).await;
        let needed = self.needed_cache(&expired, Standing::Retained).await?;
        for id in expired {
            tracing::info!(%id, "removing a version that no rule keeps");
            // A followed name may still pin it. It then becomes cache when the follower moves on.
            self.velod.unpin_older(id, cutoffs[&id]).await?;
            match self.remove_except(id, &needed, cutoffs[&id]).await {
                Ok(removal) => {
                    (total.blobs, total.bytes) = (total.blobs + removal.blobs, total.bytes + removal.bytes);
                    total.kept_blobs += removal.kept_blobs;
                }
                Err(VelodError::Refused(error)) => tracing::debug!(%id, %error, "the version stays"),
                Err(error) => return Err(error),
            }
        }
        if let [(name, _)] = rules {
            self.history.forget_absent(Some(name)).await?;
        }
        Ok(total)
    }

    fn expired_versions(&self, name: &RefName, rule: Rule) -> Vec<ObjectId> {
        let versions = self.history.local(name);
        if versions.first().is_none_or(|current| current.id.is_none()) {
            return Vec::new();
        }
        let retained = rule.retained(&versions, now_ms());
        versions.iter().filter_map(|value| value.id).filter(|id| !retained.contains(id)).collect()
    }

    /// Takes the versions out of `expired` that any name still keeps, or that a follower is fetching.
    async fn spare_versions_in_use(&self, rules: &[(RefName, Rule)], expired: &mut HashSet<ObjectId>) {
        for (name, _) in rules {
            let is_affected =
                self.history.local(name).iter().any(|value| value.id.is_some_and(|id| expired.contains(&id)));
            if is_affected && self.rollouts.policies.of(name).is_some() {
                for member in self.rollouts.status(name, None).await.1 {
                    member.state.and_then(|state| state.fetching).map(|version| expired.remove(&version.id));
                }
            }
        }
        // This is last, so that it sees a rollback during the queries.
        for name in self.history.names() {
            let versions = self.history.local(&name);
            let ids: Vec<ObjectId> =
                versions.iter().filter_map(|value| value.id).filter(|id| expired.contains(id)).collect();
            if ids.is_empty()
                || versions[0].id.is_none()
                || name.as_str().starts_with(velo_peers::refs::DELTAS)
            {
                continue;
            }
            let rule = rules
                .iter()
                .find(|(other, _)| *other == name)
                .map(|(_, rule)| *rule)
                .or_else(|| self.history.rule(&name));
            let retained = rule.map(|rule| rule.retained(&versions, now_ms()));
            for id in ids.iter().filter(|id| retained.as_ref().is_none_or(|retained| retained.contains(id))) {
                expired.remove(id);
            }
        }
    }

    /// Applies the rules after each change, and keeps the archive of versions current. Never returns.
    pub(super) async fn expire_loop(&self) {
        let (mut applied_at, mut compared_at) = (Instant::now(), Instant::now());
        loop {
            let mut applies_all = tokio::select! {
                () = self.history.replaced.changed.notified() => false,
                () = self.history.rules.changed() => true,
                () = tokio::time::sleep(RULE_INTERVAL) => true,
            };
            let started = Instant::now();
            applies_all |= applied_at.elapsed() >= RULE_INTERVAL;
            let mut names = Vec::from_iter(std::mem::take(&mut *self.history.replaced.names.lock()));
            if applies_all && self.history.rules.lock().iter().next().is_some() {
                (names, applied_at) = (self.history.names(), started);
            }
            let rules: Vec<_> = names
                .into_iter()
                .filter_map(|name| self.history.rule(&name).map(|rule| (name, rule)))
                .collect();
            let mut result = self.expire(&rules).await.map(drop);
            if compared_at.elapsed() >= ARCHIVE_INTERVAL {
                (result, compared_at) = (result.and(self.history.forget_absent(None).await), started);
            }
            if let Err(error) = result {
                tracing::debug!(%error, "cannot apply the retention rules; retrying later");
            }
            tokio::time::sleep((started.elapsed() * PAUSE_FACTOR).min(RULE_INTERVAL)).await;
        }
    }
}
