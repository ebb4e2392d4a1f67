//! Fetches, pins and releases the copies on this node.
//!
//! The versions that only a rule keeps get spare space. They leave a reserve for the next version, and the oldest give
//! way if that shrinks or a write or fetch finds the store full. The last copy that counts does so only for
//! an old version in the backup.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use velo_object::rendezvous::node_key;
use velo_object::{Failure, FailureCode, ObjectId};
use velo_peers::messages::MAX_POLICY_IDS;
use velo_peers::replication::{CopyCount, Demand, Duty, Presence, Purpose, Requester, ShareKey, Urgency};
use velo_runtime::boxed;
use velo_runtime::task::{catch_panic, run_to_completion};
use velo_socket::Priority;

use super::{PAUSE_FACTOR, Placer, SWEEP_INTERVAL, TABLE, TICK};
use crate::replication::counter::IsEnough;
use crate::replication::service::now;
use crate::velod::{VelodError, store_available_bytes};

/// Time without a source after which the fetch of a replaced version is abandoned.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause after too few members have answered.
const CATCH_UP_PAUSE: Duration = Duration::from_secs(3);
/// The longest time for which a write waits for the release of the copies whose policy it has ended.
const RELEASE_TIME: Duration = Duration::from_secs(5);
/// The reserve is at least the store divided by this.
const RESERVE_DIVISOR: u64 = 10;
/// The attempts to give up a copy that its other holders are withdrawing too, and the longest pause between them.
const GIVE_WAY_ATTEMPTS: u32 = 3;
const MAX_GIVE_WAY_PAUSE_MS: u64 = 200;

fn no_spare_space() -> Failure {
    Failure::new(FailureCode::Full, "the store has no spare space for an earlier version")
}

impl Placer {
    pub(super) async fn verify_restored(&self) -> Result<(), VelodError> {
        let ids = Vec::from_iter(self.replication.keeper.lock().ids());
        self.replication.reports(&ids, true).await?;
        self.repair_damaged().await?;
        ids.into_iter().for_each(|id| self.mark_dirty(id));
        Ok(())
    }

    /// Fetches damaged copies again. One without its pin was purged, and needs a new order.
    pub(super) async fn repair_damaged(&self) -> Result<(), VelodError> {
        let damaged = self.replication.damaged.lock().clone();
        if damaged.is_empty() {
            return Ok(());
        }
        let pins: HashSet<ObjectId> = self.replication.velod.policy_pins().await?.into_iter().collect();
        for id in damaged {
            self.replication.damaged.lock().remove(&id);
            let mut keeper = self.replication.keeper.lock();
            match keeper.duty(&id) {
                Some(Duty::Kept) if pins.contains(&id) => keeper.refetch(now(), &id),
                Some(Duty::Kept) => keeper.release(&id),
                _ => continue,
            }
            self.mark_dirty(id);
        }
        Ok(())
    }

    pub(super) fn start_fetches(self: &Arc<Self>) {
        loop {
            let Some((id, urgency)) = self.replication.keeper.lock().poll_fetch(now()) else { return };
            let this = Arc::clone(self);
            velo_runtime::spawn_shared(async move {
                let outcome = catch_panic(Box::pin(this.fetch(id, urgency))).await;
                let outcome = outcome.unwrap_or_else(|panic| Err(Failure::other(panic)));
                let is_repetition = {
                    let mut keeper = this.replication.keeper.lock();
                    let is_repetition = outcome.is_err() && keeper.failure(&id).is_some();
                    match &outcome {
                        Ok(()) => tracing::info!(%id, "this node has a copy for a policy"),
                        Err(_) if is_repetition || keeper.duty(&id).is_none() => {}
                        Err(error) => {
                            tracing::warn!(%id, %error, "cannot fetch a copy that a policy requires; retrying")
                        }
                    }
                    keeper.handle_done(now(), &id, outcome);
                    is_repetition
                };
                this.unpin(id).await;
                if is_repetition && urgency == Urgency::Spare {
                    this.replication.changed.notify_one();
                } else {
                    this.mark_dirty(id);
                }
            });
        }
    }

    async fn fetch(self: &Arc<Self>, id: ObjectId, urgency: Urgency) -> Result<(), Failure> {
        let replication = &self.replication;
        // A drained node pins a complete copy, but fetches nothing.
        if replication.is_drained() && !replication.is_complete(id).await? {
            return Err(Failure::unavailable(
                "this node is drained and fetches nothing (`velo drain --undo`)",
            ));
        }
        if urgency == Urgency::Spare {
            self.check_spare_space(id).await?;
        }
        let priority = if urgency <= Urgency::Rollout { Priority::Normal } else { Priority::Background };
        let is_replaced = || {
            let mut demands = replication.demands_of(id);
            demands.retain(|demand| demand.name.is_none() || demand.purpose == Purpose::Current);
            urgency == Urgency::Rollout && self.urgency(&id, &demands).is_none()
        };
        let is_needed = |time_without_source| {
            let is_known = replication.keeper.lock().duty(&id).is_some();
            is_known && (time_without_source < STALL_TIMEOUT || !is_replaced())
        };
        drop(self.unpinning.lock().await);
        let pin = || replication.velod.set_policy_pin(&id, true);
        while let Err(failure) = replication.fetch_pinned(id, priority, &is_needed, pin).await {
            if failure.code != FailureCode::Full
                || urgency == Urgency::Spare
                || !self.make_room_for(id).await?
            {
                return Err(failure);
            }
        }
        let local = replication.reports(&[id], false).await?.pop().flatten().unwrap_or_default();
        if local.presence != Presence::Pinned {
            return Err(Failure::unavailable("the store has lost a part of the new copy"));
        }
        Ok(self.remember_versions(id).await?)
    }

    /// Removes the pin of a copy, unless the keeper needs it.
    async fn unpin(&self, id: ObjectId) {
        let _withdrawal = self.replication.withdraw(&[id]);
        let _guard = self.unpinning.lock().await;
        if self.replication.keeper.lock().needs_pin(&id) {
            return;
        }
        if let Err(error) = self.replication.velod.set_policy_pin(&id, false).await {
            tracing::debug!(%error, %id, "cannot release a copy; retrying later");
            // The pin may or may not exist, so the copy must be checked before it counts again.
            self.replication.keeper.lock().keep(now() + SWEEP_INTERVAL, id, Urgency::Background, 0);
            velo_runtime::tick(TICK).await;
        }
    }

    /// Releases a withdrawn copy, unless it has got a lease or an order, or its demands differ from these.
    pub(super) async fn release(&self, id: ObjectId, demands: &[Demand]) {
        let _withdrawal = self.replication.withdraw(&[id]);
        let is_unchanged = self.replication.demands_of(id) == demands;
        {
            let leases = self.leases.lock();
            let mut keeper = self.replication.keeper.lock();
            if !is_unchanged || leases.contains_key(&id) || !keeper.is_withdrawn(&id) {
                return keeper.set_withdrawn(&id, false);
            }
            keeper.release(&id);
        }
        tracing::info!(%id, "no policy needs this node's copy any more: it can be evicted");
        self.unpin(id).await;
        self.mark_dirty(id);
    }

    /// Releases the copies and shares that have ended.
    pub(super) async fn release_loop(self: &Arc<Self>) {
        loop {
            self.release_wanted.notified().await;
            self.save_pinned().await;
            let started = now();
            let ended = std::mem::take(&mut *self.ended.lock());
            if (!ended.is_empty() || !self.ended_shares().is_empty()) && !self.release_ended(ended).await {
                self.release_wanted.notify_one();
                tokio::time::sleep(CATCH_UP_PAUSE).await;
            } else {
                tokio::time::sleep(((now() - started) * PAUSE_FACTOR).min(TICK)).await;
            }
        }
    }

    /// Returns whether this node has caught up.
    async fn release_ended(self: &Arc<Self>, ended: BTreeMap<ObjectId, bool>) -> bool {
        let has_caught_up = self.catch_up().await;
        self.refresh().await;
        self.start_fetches();
        for (id, is_certain) in ended {
            if !self.replication.demands_of(id).is_empty() {
                continue;
            }
            if has_caught_up || is_certain {
                let _guard = self.withdrawing.lock().await;
                self.replication.keeper.lock().set_withdrawn(&id, true);
                self.release(id, &[]).await;
            } else {
                self.ended.lock().entry(id).or_default();
            }
        }
        for key in if has_caught_up { self.ended_shares() } else { Vec::new() } {
            if let Err(error) = self.replication.id_policies.set_share(key, None, false).await {
                tracing::debug!(%error, "cannot end the policy of an expired version yet");
            }
        }
        has_caught_up
    }

    /// Returns the shares that this node reviews, and whose versions a rule no longer keeps.
    fn ended_shares(&self) -> Vec<ShareKey> {
        let mut keys =
            Vec::from_iter(self.replication.id_policies.shares.lock().iter().map(|(key, ..)| key.clone()));
        keys.retain(|key| self.reviews.lock().contains(&key.id));
        keys.retain(|ShareKey { id, requester }| {
            let Requester::Version { name, after } = requester else { return false };
            // The versions come first, so that the rule has seen each of them.
            let was_named =
                self.versions.known(name).iter().any(|value| value.version > *after && value.id == Some(*id));
            let retained = self.versions.retained(name);
            was_named
                && (!retained.is_empty() && !retained.contains(id)
                    || self.versions.has_ended_by_removal(name, *id))
        });
        keys
    }

    async fn save_pinned(&self) {
        let changes = std::mem::take(&mut *self.unsaved.lock());
        let mut entries = Vec::new();
        for (name, version) in &changes {
            let value = version.map(|version| postcard::to_vec(&(name, version)).expect("plain data"));
            entries.push((name.as_str().as_bytes().to_vec(), value));
        }
        let results = self.replication.velod.metadata_put_all(TABLE, entries).await;
        for ((name, version), _) in changes.into_iter().zip(results).filter(|(_, result)| result.is_err()) {
            self.unsaved.lock().entry(name).or_insert(version);
        }
    }

    async fn available_bytes(&self) -> Result<u64, VelodError> {
        Ok(store_available_bytes(&self.replication.velod.status().await?))
    }

    /// Returns the space that earlier versions leave for the next one.
    async fn reserve_bytes(&self) -> Result<u64, VelodError> {
        let status = self.replication.velod.status().await?;
        let store_bytes = store_available_bytes(&status).saturating_add(status.gauge("store_pinned_bytes"));
        Ok(self.replication.keeper.lock().largest_spare_bytes().max(store_bytes / RESERVE_DIVISOR))
    }

    async fn check_spare_space(&self, id: ObjectId) -> Result<(), Failure> {
        let local = self.replication.inspect(id).await?.unwrap_or_default();
        let size_bytes = self.replication.keeper.lock().size_bytes(&id).max(local.total_bytes);
        let needed_bytes = self.reserve_bytes().await?.max(size_bytes).saturating_add(size_bytes);
        let fits = local.presence == Presence::Pinned || self.available_bytes().await? >= needed_bytes;
        if fits && self.copies_kept_versions { Ok(()) } else { Err(no_spare_space()) }
    }

    /// Keeps the reserve free.
    pub(super) async fn space_loop(&self) {
        loop {
            self.space_wanted.notified().await;
            let started = now();
            if self.replication.keeper.lock().spares().next().is_some()
                && let Err(error) = async { self.make_room(self.reserve_bytes().await?).await }.await
            {
                tracing::debug!(%error, "cannot check the space of earlier versions");
            }
            tokio::time::sleep(((now() - started) * PAUSE_FACTOR).min(SWEEP_INTERVAL)).await;
        }
    }

    /// Makes room for a fetch that has found the store full, unless that cannot be enough.
    async fn make_room_for(self: &Arc<Self>, id: ObjectId) -> Result<bool, VelodError> {
        let local = self.replication.inspect(id).await?.unwrap_or_default();
        let available_bytes = self.available_bytes().await?;
        let size_bytes = self.replication.keeper.lock().size_bytes(&id).max(local.total_bytes);
        let needed_bytes = size_bytes.saturating_sub(local.done_bytes).max(available_bytes + 1);
        self.end_removed_names(needed_bytes).await?;
        let lacking_bytes = needed_bytes.saturating_sub(self.available_bytes().await?);
        Ok(lacking_bytes <= self.spare_bytes() && self.make_room(needed_bytes).await?)
    }

    /// Ends the earliest removed names, as far as that can make these bytes available.
    #[boxed]
    pub(crate) async fn end_removed_names(self: &Arc<Self>, needed_bytes: u64) -> Result<(), VelodError> {
        let mut removed = VecDeque::from(self.versions.removed_names().await?);
        while !removed.is_empty() {
            let mut lacking_bytes = needed_bytes.saturating_sub(self.available_bytes().await?);
            if lacking_bytes == 0 || lacking_bytes > removed.iter().map(|(_, bytes)| bytes).sum() {
                break;
            }
            let mut names = Vec::new();
            while lacking_bytes > 0
                && let Some((name, bytes)) = removed.pop_front()
            {
                lacking_bytes = lacking_bytes.saturating_sub(bytes);
                names.push(name);
            }
            if self.versions.end_removed(names).await {
                self.refresh().await;
                self.release_wanted.notify_one();
                // The loop releases the copies, after it has caught up with other members.
                let started = now();
                while now() - started < RELEASE_TIME && self.available_bytes().await? < needed_bytes {
                    tokio::time::sleep(RELEASE_TIME / 100).await;
                }
            }
        }
        Ok(())
    }

    /// Makes `needed_bytes` available for a write, unless not even its size could fit.
    pub(crate) async fn make_room_for_write(
        self: &Arc<Self>,
        size_bytes: u64,
        needed_bytes: u64,
    ) -> Result<(), VelodError> {
        let spare_bytes = self.spare_bytes();
        if spare_bytes == 0 {
            return Ok(());
        }
        let available_bytes = self.available_bytes().await?;
        if needed_bytes <= available_bytes || size_bytes.saturating_sub(available_bytes) > spare_bytes {
            return Ok(());
        }
        // A caller that goes away must not leave a copy withdrawn.
        let this = Arc::clone(self);
        run_to_completion(async move { this.make_room(needed_bytes).await.map(drop) }).await
    }

    fn spare_bytes(&self) -> u64 {
        let keeper = self.replication.keeper.lock();
        keeper.spares().map(|spare| keeper.size_bytes(&spare)).sum()
    }

    /// Gives up the oldest kept versions until this much space is available. Returns whether it has gained any.
    async fn make_room(&self, needed_bytes: u64) -> Result<bool, VelodError> {
        let before_bytes = self.available_bytes().await?;
        if before_bytes >= needed_bytes {
            return Ok(true);
        }
        let _guard = self.withdrawing.lock().await;
        // Releasing a copy with another owner would free nothing.
        let owned: HashSet<ObjectId> = self.replication.velod.pins().await?.into_iter().collect();
        let mut spares =
            Vec::from_iter(self.replication.keeper.lock().spares().filter(|id| !owned.contains(id)));
        let written_ms = |demand: Demand| match demand.purpose {
            Purpose::Kept { written_ms, .. } => written_ms,
            _ => u64::MAX,
        };
        spares.sort_by_cached_key(|id| self.replication.demands_of(*id).into_iter().map(written_ms).max());
        let is_pinned_elsewhere = |_: &ObjectId, count: &CopyCount| {
            count.in_origin || count.reports.values().any(|copy| copy.presence == Presence::Pinned)
        };
        for batch in spares.chunks(MAX_POLICY_IDS) {
            let counts = self.count_elsewhere(batch, &is_pinned_elsewhere).await;
            for id in batch.iter().filter(|id| is_pinned_elsewhere(id, &counts[id])) {
                if self.available_bytes().await? >= needed_bytes {
                    return Ok(true);
                }
                self.give_way(*id).await;
            }
        }
        Ok(self.available_bytes().await? > before_bytes)
    }

    /// Counts the copies that let earlier versions give way. The origin counts only for old ones that the backup
    /// lists. A restore can bring back more of them than the nodes can hold.
    async fn count_elsewhere(
        &self,
        ids: &[ObjectId],
        is_enough: IsEnough<'_>,
    ) -> HashMap<ObjectId, CopyCount> {
        let mut counts = self.counter.count_others(ids, is_enough).await;
        let alone = ids.iter().filter(|id| !is_enough(id, &counts[*id]));
        let demands = Vec::from_iter(alone.map(|id| (*id, self.replication.demands_of(*id))));
        let saved = self.saved.old_and_saved(demands).await;
        self.counter.add_origin(&mut counts, &|id, _| !saved.contains(id)).await;
        counts
    }

    async fn give_way(&self, id: ObjectId) {
        let counts_elsewhere =
            |_: &ObjectId, count: &CopyCount| count.in_origin || count.counted().next().is_some();
        for attempt in 0..GIVE_WAY_ATTEMPTS {
            let _withdrawal = self.replication.withdraw(&[id]);
            self.replication.keeper.lock().set_withdrawn(&id, true);
            let count = self.count_elsewhere(&[id], &counts_elsewhere).await.remove(&id).unwrap_or_default();
            let is_spare = self
                .urgency(&id, &self.replication.demands_of(id))
                .is_none_or(|urgency| urgency == Urgency::Spare);
            let gives_way = {
                let mut keeper = self.replication.keeper.lock();
                let gives_way = is_spare && keeper.is_withdrawn(&id) && counts_elsewhere(&id, &count);
                keeper.set_withdrawn(&id, false);
                if gives_way {
                    keeper.give_way(now(), &id, no_spare_space());
                }
                gives_way
            };
            if gives_way {
                tracing::warn!(%id, "the store is nearly full: releasing an earlier version that has another copy");
                self.unpin(id).await;
                return self.mark_dirty(id);
            }
            if !counts_elsewhere(&id, &count) && !count.reports.values().any(|report| report.is_withdrawn) {
                return;
            }
            let pause_ms = node_key(&self.replication.node).rotate_left(attempt * 16) % MAX_GIVE_WAY_PAUSE_MS;
            tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        }
    }

    /// Counts the kept versions that this node should have, but has no space for.
    pub fn versions_without_space(&self) -> usize {
        let keeper = self.replication.keeper.lock();
        let reason = no_spare_space();
        keeper.ids().filter(|id| self.copies_kept_versions && keeper.failure(id) == Some(&reason)).count()
    }
}
