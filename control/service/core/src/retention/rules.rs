//! Applies the rules to the versions that are pinned on this node.
//!
//! A rule releases only the owner [`Owner::Version`] of its name, and deletes nothing: the content becomes the first
//! cache to be evicted. It is pinned again if a name or a rule comes to keep it.
//!
//! **Invariant:** each release is decided after other members have confirmed the names, the rules and the time.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::{Failure, ObjectId};
use velo_order::Order as _;
use velo_peers::messages::MAX_IDS;
use velo_peers::refs::{DELTAS, RefName, is_internal};
use velo_peers::replication::{Requester, ShareKey};
use velo_peers::retention::Rule;
use velo_runtime::boxed;
use velo_socket::{Claim, OwnedRoot, Owner};

use super::ages::{Event, Key};
use super::companions;
use super::history::{History, Removals};
use super::released::ReleasedVersions;
use crate::replication::{Replication, Rollouts};
use crate::sync::confirm::Unconfirmed;
use crate::velod::{Velod, VelodError};

/// Interval at which all rules are applied, because versions age and policies end.
const RULE_INTERVAL: Duration = Duration::from_secs(30);
/// The same after a pass that has failed.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Interval at which the archive of versions is compared with the store.
const ARCHIVE_INTERVAL: Duration = Duration::from_hours(1);
/// The pause after a pass, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 4;
/// Time for which an old version stays after it was put again. It is probably about to become the next version.
const NAMING_GRACE: Duration = Duration::from_hours(1);

type Roots = HashMap<ObjectId, OwnedRoot>;

#[derive(Debug, thiserror::Error)]
enum PassError {
    #[error(transparent)]
    Unconfirmed(#[from] Unconfirmed),
    #[error(transparent)]
    Velod(#[from] VelodError),
}

/// A claim on some content that was made for a name.
#[derive(Debug, Clone)]
struct Candidate {
    name: RefName,
    id: ObjectId,
    claim: Claim,
}

fn version_of(name: &RefName) -> Owner {
    Owner::Version(name.to_string())
}

fn by_id(roots: impl IntoIterator<Item = OwnedRoot>) -> Roots {
    roots.into_iter().map(|root| (root.id, root)).collect()
}

fn version_claims(roots: &Roots) -> Vec<Candidate> {
    let mut candidates = Vec::new();
    for root in roots.values() {
        for claim in &root.claims {
            if let Owner::Version(name) = &claim.owner
                && let Ok(name) = name.parse()
            {
                candidates.push(Candidate { name, id: root.id, claim: claim.clone() });
            }
        }
    }
    // The store evicts in the order of the releases.
    candidates.order_by_key(|candidate| (candidate.claim.since_ms, candidate.id));
    candidates
}

/// Sets and releases the owners of versions.
pub struct Rules {
    velod: Velod,
    history: Arc<History>,
    replication: Arc<Replication>,
    rollouts: Arc<Rollouts>,
    /// The end of the grace of each old version that was put again.
    graces: Mutex<HashMap<(ObjectId, Claim), Instant>>,
}

impl Rules {
    pub(super) fn new(history: Arc<History>, replication: Arc<Replication>, rollouts: Arc<Rollouts>) -> Self {
        Self { velod: history.velod.clone(), history, replication, rollouts, graces: Mutex::default() }
    }

    /// Catches up with the cluster's names, rules, policies and time.
    ///
    /// # Errors
    /// [`Unconfirmed`]: nothing may be released.
    #[boxed]
    pub async fn confirm(&self) -> Result<(), Unconfirmed> {
        let of_names = &self.rollouts.policies;
        self.history.confirm(&[&self.replication.policies, &of_names.rollouts, &of_names.placements]).await
    }

    /// Gives a new version the pin of its writer's `put`, or the one that a rule has released. A failure is only logged,
    /// because the name has changed already.
    #[boxed]
    pub async fn handle_written(&self, name: &RefName, id: ObjectId, put: &Owner) {
        let adopt = async {
            let roots = by_id(self.velod.owners_of(&[id]).await?);
            let Some(root) = roots.get(&id) else { return Ok(()) };
            // A later put with the name shows that the one without a name had another purpose.
            let named_ms = root.claim(&version_of(name)).map(|claim| claim.since_ms);
            if let Some(claim) = root.claim_of_party(put).filter(|claim| Some(claim.since_ms) > named_ms) {
                self.velod.pass_claim(id, claim.clone(), vec![version_of(name)]).await?;
            }
            self.restore(std::slice::from_ref(name), &roots).await
        };
        if !is_internal(name.as_str())
            && let Err(error) = adopt.await
        {
            tracing::warn!(%name, %id, %error, "cannot make the name the owner of its version");
        }
    }

    /// Returns the claims that a rule ends when a caller applies it once. A version without the name's own pin loses
    /// the caller's `put` instead. The operator also releases the pins of earlier releases.
    pub(super) async fn select_once(
        &self,
        name: &RefName,
        rule: Rule,
        put: &Owner,
    ) -> Result<Vec<(ObjectId, Claim)>, VelodError> {
        // A full disk must not prevent the cleanup.
        let _ = self.history.update().await;
        let names = std::slice::from_ref(name);
        let roots = self.roots_of(names).await?;
        if rule.age_ms > 0 {
            let mut events = HashMap::new();
            self.add_writes(name, |_| true, &mut events);
            self.sight(&events).await;
        }
        let mut candidates = Vec::new();
        for root in roots.values() {
            let own = root.claim(&version_of(name)).or(root.claim_of_party(put));
            let unknown =
                root.claims.iter().filter(|claim| claim.owner.is_unknown() && *put == Owner::Put(None));
            candidates.extend(unknown.chain(own).map(|claim| Candidate {
                name: name.clone(),
                id: root.id,
                claim: claim.clone(),
            }));
        }
        let rule_of = |other: &RefName| if other == name { Some(rule) } else { self.history.rule(other) };
        let expired = self.without_used(self.expired(candidates, rule_of, Removals::Never)).await?;
        self.pass_to_heirs(expired, &roots, rule_of, Removals::Never).await
    }

    /// Releases the pins that names and puts have on some content. Each name that points to it, and each other name that
    /// keeps it, inherits a pin. Returns whether there was one.
    pub(crate) async fn release(
        &self,
        ids: &[ObjectId],
        names: &[RefName],
        is_put: &(dyn Fn(&Owner) -> bool + Sync),
    ) -> Result<bool, Failure> {
        let versions: HashSet<Owner> = names.iter().map(version_of).collect();
        let is_meant = |owner: &Owner| versions.contains(owner) || is_put(owner);
        let mut roots = self.velod.owners_of(ids).await?;
        for root in roots.iter().filter(|root| !root.owners().any(is_meant)) {
            ReleasedVersions::load(&self.velod, root.id)
                .await?
                .add(&self.velod, &self.history, names)
                .await?;
        }
        roots.retain(|root| root.owners().any(is_meant));
        if roots.is_empty() {
            return Ok(false);
        }
        self.confirm().await.map_err(Failure::unavailable)?;
        let users = self.history.versions_among(&ids.iter().copied().collect(), None);
        for root in &roots {
            let released = ReleasedVersions::load(&self.velod, root.id).await?;
            let keeps = |name: &RefName| {
                let rule = if names.contains(name) {
                    Some(Rule { versions: 1, age_ms: 0 })
                } else {
                    self.history.rule(name)
                };
                rule.is_none_or(|rule| self.history.retained_by(name, rule).contains(&root.id))
                    && !released.contains(&self.history, name)
            };
            let keepers = users.iter().filter(|(name, value)| {
                value.id == Some(root.id) && !is_internal(name.as_str()) && keeps(name)
            });
            let heirs: HashSet<Owner> = keepers.map(|(name, _)| version_of(name)).collect();
            for claim in &root.claims {
                if is_meant(&claim.owner) && !heirs.contains(&claim.owner) {
                    let new = heirs.iter().filter(|heir| !root.has(heir)).cloned().collect();
                    self.velod.pass_claim(root.id, claim.clone(), new).await?;
                }
            }
            if heirs.is_empty() && root.owners().all(is_meant) {
                released.forget(&self.velod).await?;
            } else {
                released.add(&self.velod, &self.history, names).await?;
            }
        }
        Ok(true)
    }

    /// Returns the roots among the versions of these names.
    async fn roots_of(&self, names: &[RefName]) -> Result<Roots, VelodError> {
        let ids_of = |name| &self.known(name) | &self.history.ended_by_removal(name, Removals::Now);
        let ids = Vec::from_iter(names.iter().flat_map(ids_of));
        Ok(by_id(self.velod.owners_of(&ids).await?))
    }

    /// Returns the content of the known versions of a name, unless it was removed.
    fn known(&self, name: &RefName) -> HashSet<ObjectId> {
        let versions = self.history.local(name);
        let is_live = versions.first().is_some_and(|current| current.id.is_some());
        versions.iter().filter_map(|value| value.id).filter(|_| is_live).collect()
    }

    /// Returns the candidates that the rules of their names do not keep.
    fn expired(
        &self,
        mut candidates: Vec<Candidate>,
        rule_of: impl Fn(&RefName) -> Option<Rule>,
        removals: Removals,
    ) -> Vec<Candidate> {
        let mut views = HashMap::new();
        candidates.retain(|Candidate { name, id, claim }| {
            let view = views.entry(name.clone()).or_insert_with(|| {
                let rule = rule_of(name)?;
                let ended = self.history.ended_by_removal(name, removals);
                let retained = &(&self.history.retained_by(name, rule) - &ended) | &self.history.losers(name);
                Some((rule, &self.known(name) | &ended, retained))
            });
            let Some((rule, known, retained)) = view else { return false };
            if retained.contains(id) || self.replication.policies.lock().get(id).is_some() {
                return false;
            }
            if !known.contains(id) {
                return self.history.is_abandoned(name, *id, claim, *rule);
            }
            let now = Instant::now();
            !self.history.is_after_last_change(name, claim)
                || *self.graces.lock().entry((*id, claim.clone())).or_insert(now + NAMING_GRACE) <= now
        });
        candidates
    }

    /// Leaves out the content that a command holds, such as a put before its write, or that a follower is fetching.
    async fn without_used(&self, mut expired: Vec<Candidate>) -> Result<Vec<Candidate>, VelodError> {
        let mut used = HashSet::new();
        for batch in expired.chunks(MAX_IDS) {
            used.extend(self.velod.held(batch.iter().map(|candidate| candidate.id.blob).collect()).await?);
        }
        let names: HashSet<RefName> = expired.iter().map(|candidate| candidate.name.clone()).collect();
        for name in &names {
            if self.rollouts.policies.of(name).is_some() {
                let members = self.rollouts.status(name, None).await.1;
                used.extend(members.into_iter().filter_map(|member| Some(member.state?.fetching?.id.blob)));
            }
        }
        expired.retain(|candidate| !used.contains(&candidate.id.blob));
        Ok(expired)
    }

    /// Passes claims to the other names that keep their content. Returns the claims that nobody needs.
    async fn pass_to_heirs(
        &self,
        expired: Vec<Candidate>,
        roots: &Roots,
        rule_of: impl Fn(&RefName) -> Option<Rule>,
        removals: Removals,
    ) -> Result<Vec<(ObjectId, Claim)>, VelodError> {
        if expired.is_empty() {
            return Ok(Vec::new());
        }
        let mut keepers = BTreeMap::from_iter(expired.iter().map(|candidate| (candidate.id, Vec::new())));
        // The end of a removed name must not end the versions of another removed name.
        let of_removed = expired.iter().filter(|candidate| self.history.removal(&candidate.name).is_some());
        let of_removed: HashSet<ObjectId> = of_removed.map(|candidate| candidate.id).collect();
        for name in self.history.names().into_iter().filter(|name| !name.as_str().starts_with(DELTAS)) {
            let mut ids = self.known(&name);
            if ids.is_empty() && !of_removed.is_empty() && !is_internal(name.as_str()) {
                ids = self.history.local(&name).into_iter().filter_map(|value| value.id).collect();
                ids = &(&ids & &of_removed) - &self.history.ended_by_removal(&name, removals);
            }
            ids.retain(|id| keepers.contains_key(id));
            if !ids.is_empty()
                && let Some(rule) = rule_of(&name)
            {
                ids = &ids & &self.history.retained_by(&name, rule);
            }
            ids.into_iter().for_each(|id| keepers.entry(id).or_default().push(name.clone()));
        }
        let mut unneeded = Vec::new();
        for Candidate { name, id, claim } in expired {
            // Velo's own names have no rule that would ever release an owner.
            if keepers[&id].iter().any(|keeper| *keeper == name || is_internal(keeper.as_str())) {
                continue;
            }
            let mut heirs = Vec::new();
            if !keepers[&id].is_empty() {
                let released = ReleasedVersions::load(&self.velod, id).await?;
                let names = keepers[&id].iter().filter(|keeper| !released.contains(&self.history, keeper));
                heirs.extend(names.map(version_of).filter(|heir| !roots[&id].has(heir)));
            }
            if heirs.is_empty() {
                tracing::info!(%name, %id, "releasing a version that no rule keeps");
                unneeded.push((id, claim));
            } else {
                // An heir's claim has the time of a put, but nobody is about to give that name this content.
                let inherited = heirs.iter().map(|heir| Claim { owner: heir.clone(), ..claim.clone() });
                self.graces.lock().extend(inherited.map(|claim| ((id, claim), Instant::now())));
                self.velod.pass_claim(id, claim, heirs).await?;
            }
        }
        Ok(unneeded)
    }

    /// Pins the released content again that these names keep.
    async fn restore(&self, names: &[RefName], roots: &Roots) -> Result<(), VelodError> {
        if roots.values().all(|root| root.retired.is_empty()) {
            return Ok(());
        }
        let is_version = |owner: &&Owner| matches!(owner, Owner::Version(_));
        for name in names {
            let known = self.known(name);
            let retired = Vec::from_iter(
                known.iter().filter_map(|id| roots.get(id)).filter(|root| !root.retired.is_empty()),
            );
            if retired.is_empty() || is_internal(name.as_str()) {
                continue;
            }
            let rule = self.history.rule(name);
            // Without a confirmed time, every version would count as young.
            let age_ms = self.history.ages.now_ms().and(rule).map_or(0, |rule| rule.age_ms);
            let kept = self
                .history
                .retained_by(name, Rule { versions: rule.map_or(1, |rule| rule.versions), age_ms });
            let owner = version_of(name);
            for root in retired {
                let is_kept = kept.contains(&root.id);
                let former = if root.retired.contains(&owner) {
                    (is_kept || rule.is_none()).then_some(&owner)
                } else {
                    root.retired.iter().find(is_version).filter(|_| is_kept && !root.has(&owner))
                };
                if let Some(former) = former {
                    self.velod.restore(root.id, former.clone(), owner.clone()).await?;
                }
            }
        }
        Ok(())
    }

    /// Adds the last write of each selected content of a name, or the removal that will end it.
    fn add_writes(
        &self,
        name: &RefName,
        is_selected: impl Fn(&ObjectId) -> bool,
        events: &mut HashMap<Key, (Event, Instant)>,
    ) {
        let versions = self.history.local(name);
        let known_at =
            self.history.replaced.arrivals.lock().get(name).map_or_else(Instant::now, |(at, _)| *at);
        let removal = self.history.removal(name);
        for value in &versions {
            if let Some(id) = value.id.filter(&is_selected) {
                let event = Event::of(removal.as_ref().unwrap_or(value));
                events.entry((name.clone(), id)).or_insert((event, known_at));
            }
        }
    }

    async fn sight(&self, events: &HashMap<Key, (Event, Instant)>) {
        if self.history.confirm_time().await {
            // After a failure, the ages begin again with the next start.
            let _ = self.history.ages.record(events).await;
        }
    }

    /// Keeps the ages of the versions that are pinned here, or whose rule has an age.
    async fn update_ages(&self, names: &[RefName], roots: &Roots) {
        let mut events = HashMap::new();
        let mut needs_time = false;
        for name in names.iter().filter(|name| !is_internal(name.as_str())) {
            let has_age = self.history.rule(name).is_some_and(|rule| rule.age_ms > 0);
            let before = events.len();
            self.add_writes(name, |id| has_age || roots.contains_key(id), &mut events);
            needs_time |= has_age || events.len() > before && self.history.removal(name).is_some();
        }
        for Candidate { name, id, claim } in version_claims(roots) {
            if !is_internal(name.as_str()) {
                events.entry((name, id)).or_insert_with(|| {
                    needs_time = true;
                    (Event::Pinned { since_ms: claim.since_ms }, Instant::now())
                });
            }
        }
        if needs_time || events.iter().any(|(key, (event, _))| !self.history.ages.has_seen(key, *event)) {
            self.sight(&events).await;
        }
        // A record that stays is removed after the next start.
        let _ = self.history.ages.retain(&events).await;
    }

    /// Applies the rules to the names that have changed, or to all.
    async fn apply(&self, changed: Option<Vec<RefName>>, removals: Removals) -> Result<(), PassError> {
        // A full disk must not prevent the cleanup.
        let _ = self.history.update().await;
        let covers_all = changed.is_none();
        let (roots, names) = if let Some(names) = changed {
            (self.roots_of(&names).await?, names)
        } else {
            let retired = self.velod.retired_roots().await?;
            let roots = by_id(retired.into_iter().chain(self.velod.owned_roots().await?));
            let names = self.history.names();
            self.update_ages(&names, &roots).await;
            self.graces
                .lock()
                .retain(|(id, claim), _| roots.get(id).is_some_and(|root| root.claims.contains(claim)));
            (roots, names)
        };
        let restored = self.restore(&names, &roots).await;
        let rule_of = |name: &RefName| self.history.rule(name);
        let expired = self.without_used(self.expired(version_claims(&roots), rule_of, removals)).await?;
        let releases = !expired.is_empty();
        if releases {
            self.confirm().await?;
            let _ = self.history.update().await;
            let unneeded = self
                .pass_to_heirs(self.expired(expired, rule_of, removals), &roots, rule_of, removals)
                .await?;
            self.velod.retire(&unneeded).await?;
        }
        if covers_all || releases {
            companions::release_unneeded(&self.history).await?;
        }
        if covers_all || releases || names.iter().any(|name| self.history.removal(name).is_some()) {
            let bytes = self.removed_names().await?.iter().map(|(_, bytes)| bytes).sum();
            self.history.cluster.yielding_bytes.store(bytes, Relaxed);
        }
        Ok(restored?)
    }

    /// Applies all rules without waiting for the next pass, which also repeats whatever fails.
    #[boxed]
    pub async fn apply_now(&self) {
        let mut names = self.history.names();
        names.retain(|name| self.history.rule(name).is_some());
        self.apply_to(names, Removals::AfterGrace).await;
    }

    /// Returns the removed names whose rules let them give way to a write, the earliest first. Each has the size of the
    /// versions that it has pinned here, which may share files.
    pub(crate) async fn removed_names(&self) -> Result<Vec<(RefName, u64)>, VelodError> {
        let mut names = self.history.names();
        names.retain(|name| self.history.removal(name).is_some());
        let roots = self.roots_of(&names).await?;
        let claims = version_claims(&roots).into_iter().map(|claim| (claim.name, claim.id));
        let shares = self.shares_of_removed(&names, &roots).into_iter().map(|(name, key)| (name, key.id));
        let mut bytes = BTreeMap::<RefName, u64>::new();
        for (name, id) in BTreeSet::from_iter(claims.chain(shares)) {
            if self.history.removal(&name).is_some()
                && let Some(size_bytes) = self.replication.supplied_bytes(id).await?
            {
                *bytes.entry(name).or_default() += size_bytes;
            }
        }
        let mut removed = Vec::from_iter(bytes);
        removed.sort_by_cached_key(|(name, _)| self.history.removal(name).map(|removal| removal.written_ms));
        Ok(removed)
    }

    /// Returns the copies of `--while-kept` for the versions of these removed names, if this node has one of them.
    fn shares_of_removed(&self, names: &[RefName], roots: &Roots) -> Vec<(RefName, ShareKey)> {
        let mut shares = Vec::new();
        for name in names {
            let versions = self.history.local(name);
            let is_kept_here = |id: &ObjectId| roots.get(id).is_some_and(|root| root.has(&Owner::Policy));
            for id in self.history.ended_by_removal(name, Removals::Now).into_iter().filter(is_kept_here) {
                let was_named =
                    |after: u64| versions.iter().any(|value| value.version > after && value.id == Some(id));
                let is_own = |requester: &Requester| matches!(requester, Requester::Version { name: own, after } if own == name && was_named(*after));
                let requesters = self.replication.id_policies.shares_of(id).into_keys().filter(is_own);
                shares.extend(requesters.map(|requester| (name.clone(), ShareKey { id, requester })));
            }
        }
        shares
    }

    /// Ends the versions of these removed names at once. Returns whether copies of `--while-kept` have ended with them.
    pub(crate) async fn end_removed(&self, names: Vec<RefName>) -> bool {
        let Ok(roots) = self.roots_of(&names).await else { return false };
        let mut has_ended = false;
        if !self.shares_of_removed(&names, &roots).is_empty() && self.confirm().await.is_ok() {
            for (_, key) in self.shares_of_removed(&names, &roots) {
                has_ended |= self.replication.id_policies.set_share(key, None, false).await.is_ok();
            }
        }
        self.apply_to(names, Removals::Now).await;
        has_ended
    }

    async fn apply_to(&self, names: Vec<RefName>, removals: Removals) {
        if let Err(error) = self.apply(Some(names), removals).await {
            tracing::debug!(%error, "cannot apply the rules now");
        }
    }

    /// Applies the rules after each change, and keeps the archive of versions current. Never returns.
    pub(super) async fn apply_loop(&self) {
        let replaced = &self.history.replaced;
        let mut due_at = Instant::now();
        let mut compared_at = Instant::now();
        let mut has_changes = true;
        let mut has_failed = false;
        loop {
            tokio::select! {
                () = replaced.changed.notified() => has_changes = true,
                () = self.history.rules.changed() => {
                    has_changes = true;
                    due_at = Instant::now();
                }
                () = tokio::time::sleep_until(due_at) => {}
            }
            let started = Instant::now();
            if compared_at.elapsed() >= ARCHIVE_INTERVAL {
                compared_at = started;
                has_changes = true;
                replaced.arrivals.lock().retain(|_, (at, _)| at.elapsed() < NAMING_GRACE);
                // The next comparison repeats it.
                let _ = self.history.forget_absent(None).await;
            }
            let mut changed = Some(Vec::from_iter(std::mem::take(&mut *replaced.names.lock())));
            if started >= due_at {
                due_at = started + RULE_INTERVAL;
                if std::mem::take(&mut has_changes) || self.history.rules.lock().iter().next().is_some() {
                    changed = None;
                }
            }
            let is_whole = changed.is_none();
            match self.apply(changed, Removals::AfterGrace).await {
                Ok(()) => has_failed &= !is_whole,
                Err(error) => {
                    if !std::mem::replace(&mut has_failed, true) {
                        tracing::info!(%error, "old versions stay until the rules can be applied");
                    }
                    has_changes = true;
                    due_at = due_at.min(started + RETRY_INTERVAL);
                }
            }
            tokio::time::sleep((started.elapsed() * PAUSE_FACTOR).min(RULE_INTERVAL)).await;
        }
    }
}
