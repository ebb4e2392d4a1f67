//! Keeps the current version of each name that this node is a target of.
//!
//! **Invariant:** a version stays pinned until its successor is complete here, the policy or the name is
//! removed, or all new targets have confirmed a version that is at least as new.
//!
//! A fetch that makes progress is finished even if the name changes again. Otherwise a node that is slower
//! than the publisher would never complete a version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use velo_object::ObjectId;
use velo_peers::refs::{RefName, Refs};
use velo_peers::replication::rollout::{MemberState, NameVersion};
use velo_runtime::now_ms;
use velo_runtime::task::{catch_panic, joined};
use velo_socket::Priority;

use super::members::Members;
use super::policies::Policies;
use super::roles::{Role, Roles};
use crate::replication::service::Replication;
use crate::velod::VelodError;

/// The table of the metadata database: the pinned version by name.
const TABLE: &str = "followed";
/// Interval at which the followed names are compared with the pinned versions.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Interval at which the targets are checked. It is also the polling interval of an idle node.
const PLACEMENT_INTERVAL: Duration = Duration::from_secs(1);
/// With many names, the pause after a check is this multiple of its duration.
const PAUSE_FACTOR: u32 = 10;
/// Delay before an unfinished step is repeated.
const RETRY_DELAY: Duration = Duration::from_secs(3);
/// Time without a source after which the fetch of a replaced version is abandoned.
const STALL_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of names that are updated at a time.
const MAX_CONCURRENT_STEPS: usize = 16;

/// The local state of one name.
#[derive(Debug, Clone, Default)]
struct Followed {
    is_target: bool,
    pinned: Option<NameVersion>,
    is_busy: bool,
    /// The goal of the running step.
    fetching: Option<NameVersion>,
    /// The goal of the last step, and the time at which it ended.
    last_step: Option<(Option<NameVersion>, Instant)>,
    error: Option<String>,
}

/// The current content of a name that this node must keep.
pub struct Goal {
    pub name: RefName,
    pub id: ObjectId,
    pub is_reached: bool,
    /// The cause of the last failure.
    pub error: Option<String>,
}

pub struct Follower {
    replication: Arc<Replication>,
    policies: Policies,
    members: Arc<Members>,
    pub roles: Roles,
    pub(super) refs: Arc<Mutex<Refs>>,
    /// Ends the wait for the next check of the targets.
    wakeup: Notify,
    names: Mutex<BTreeMap<RefName, Followed>>,
}

impl Follower {
    pub(super) async fn open(
        replication: Arc<Replication>,
        policies: Policies,
        members: Arc<Members>,
        refs: Arc<Mutex<Refs>>,
    ) -> Result<Self, VelodError> {
        let records = replication.velod.metadata_scan(TABLE).await?;
        let pins = if records.is_empty() { Vec::new() } else { replication.velod.policy_pins().await? };
        let (pins, mut names) = (BTreeSet::from_iter(pins), BTreeMap::new());
        for (_, value) in records {
            // An earlier release that ran in between has released the pin.
            if let Ok((name, version)) = postcard::from_bytes::<(RefName, NameVersion)>(&value)
                && pins.contains(&version.id)
            {
                replication.claim(version.id).await;
                names.insert(name, Followed { pinned: Some(version), ..Followed::default() });
            }
        }
        let roles = Roles::new(policies.clone(), Arc::clone(&members));
        Ok(Self {
            replication,
            policies,
            members,
            roles,
            refs,
            wakeup: Notify::new(),
            names: Mutex::new(names),
        })
    }

    /// Returns the versions of a name, newest first.
    fn history(&self, name: &RefName) -> Vec<NameVersion> {
        let refs = self.refs.lock();
        let values = refs.live(name).into_iter().flat_map(|state| &state.current.record.values);
        values.filter_map(|value| Some(NameVersion { id: value.id?, version: value.version })).collect()
    }

    pub(super) fn current(&self, name: &RefName) -> Option<NameVersion> {
        self.history(name).first().copied()
    }

    fn followed(&self, name: &RefName) -> Followed {
        self.names.lock().get(name).cloned().unwrap_or_default()
    }

    /// Returns the names whose last update has failed, with the reasons.
    pub fn failures(&self) -> Vec<(RefName, String)> {
        let names = self.names.lock();
        names.iter().filter_map(|(name, followed)| Some((name.clone(), followed.error.clone()?))).collect()
    }

    pub fn goals(&self) -> Vec<Goal> {
        let names = self.names.lock();
        let goals = names.iter().filter(|(_, followed)| followed.is_target).filter_map(|(name, followed)| {
            let id = self.current(name)?.id;
            let is_reached = followed.pinned.is_some_and(|pinned| pinned.id == id);
            Some(Goal { name: name.clone(), id, is_reached, error: followed.error.clone() })
        });
        goals.collect()
    }

    /// Checks which version is in the store. The name needs no policy.
    pub(super) async fn state(&self, name: &RefName) -> Result<MemberState, VelodError> {
        let Followed { is_target, pinned, fetching, error, .. } = self.followed(name);
        if !is_target && matches!(self.roles.of(name), Role::Follower | Role::Copy) {
            // The name is new, and its writer may be waiting.
            self.wakeup.notify_one();
        }
        let mut state = MemberState { fetching, error, ..MemberState::default() };
        for (index, version) in self.history(name).into_iter().chain(pinned).enumerate() {
            let local = self.replication.completeness(version.id).await?.unwrap_or_default();
            if index == 0 {
                (state.done_bytes, state.total_bytes) = (local.done_bytes, local.total_bytes);
            }
            if local.complete {
                (state.complete, state.is_pinned) = (Some(version), pinned == Some(version));
                break;
            }
        }
        Ok(state)
    }

    pub(super) async fn follow_loop(self: &Arc<Self>) {
        let mut last_inputs = None;
        loop {
            self.roles.refresh();
            let names = self.policies.has_prefixes().then(|| self.refs.lock().digest(now_ms()));
            let (inputs, started) = (Some((self.roles.generation(), names)), Instant::now());
            if inputs != last_inputs {
                last_inputs = inputs;
                let this = Arc::clone(self);
                // Ranking all members for all names can take long.
                joined(velo_runtime::spawn_blocking(move || this.update_targets())).await;
            }
            tokio::select! {
                () = tokio::time::sleep(PLACEMENT_INTERVAL.max(started.elapsed() * PAUSE_FACTOR)) => {}
                () = self.wakeup.notified() => {}
                () = self.step_loop() => {}
            }
        }
    }

    async fn step_loop(self: &Arc<Self>) {
        loop {
            let started = Instant::now();
            self.start_steps();
            let interval = if self.names.lock().is_empty() { PLACEMENT_INTERVAL } else { POLL_INTERVAL };
            tokio::time::sleep(interval.max(started.elapsed() * PAUSE_FACTOR)).await;
        }
    }

    fn update_targets(&self) {
        let mut own = self.policies.followed_names(&self.refs);
        own.retain(|name| matches!(self.roles.of(name), Role::Follower | Role::Copy));
        let mut names = self.names.lock();
        names.values_mut().for_each(|followed| followed.is_target = false);
        own.into_iter().for_each(|name| names.entry(name).or_default().is_target = true);
    }

    /// Starts a step for each name whose pinned version is not the wanted one, the longest waiting first.
    fn start_steps(self: &Arc<Self>) {
        let mut names = self.names.lock();
        names.retain(|_, followed| followed.is_target || followed.is_busy || followed.pinned.is_some());
        let (mut due, mut busy, mut behind) = (Vec::new(), 0, 0);
        for (name, followed) in names.iter_mut() {
            let wanted = self.current(name).filter(|_| followed.is_target);
            behind += i64::from(wanted.is_some() && wanted != followed.pinned);
            if followed.is_busy {
                busy += 1;
            } else if wanted == followed.pinned {
                followed.error = None;
            } else if followed
                .last_step
                .is_none_or(|(goal, time)| goal != wanted || time.elapsed() >= RETRY_DELAY)
            {
                due.push((name, followed, wanted));
            }
        }
        self.replication.peers.metrics.rollouts_behind.set(behind);
        due.sort_by_key(|(_, followed, _)| followed.last_step.map(|(_, time)| time));
        for (name, followed, wanted) in due.into_iter().take(MAX_CONCURRENT_STEPS - busy) {
            (followed.is_busy, followed.fetching) = (true, wanted);
            velo_runtime::spawn(Arc::clone(self).step(name.clone(), wanted));
        }
    }

    async fn step(self: Arc<Self>, name: RefName, wanted: Option<NameVersion>) {
        let work = async {
            match wanted {
                Some(version) => self.advance(&name, version).await,
                None if self.may_release(&name).await => self.replace_pinned(&name, None).await,
                None => Ok(()),
            }
        };
        let result = catch_panic(Box::pin(work)).await.unwrap_or_else(|failure| Err(failure.to_string()));
        let mut names = self.names.lock();
        let Some(followed) = names.get_mut(&name) else { return };
        if let Some(error) = result.as_ref().err().filter(|error| followed.error.as_ref() != Some(*error)) {
            tracing::warn!(%name, error, "cannot update a followed name; retrying");
        }
        followed.fetching = None;
        (followed.is_busy, followed.last_step, followed.error) =
            (false, Some((wanted, Instant::now())), result.err());
    }

    async fn advance(&self, name: &RefName, version: NameVersion) -> Result<(), String> {
        let is_needed = |time_without_source: Duration| {
            self.followed(name).is_target
                && (time_without_source < STALL_TIMEOUT || self.current(name) == Some(version))
        };
        self.replication.claim(version.id).await;
        let result = async {
            self.replication.pin_and_fetch(version.id, Priority::Normal, &is_needed).await?;
            self.replace_pinned(name, Some(version)).await
        };
        let result = result.await;
        match &result {
            Ok(()) => tracing::info!(%name, version = version.version, "this node has a new version"),
            Err(_) => self.replication.release_claim(version.id).await,
        }
        result
    }

    /// Records a claimed version, and releases the previous one.
    async fn replace_pinned(&self, name: &RefName, version: Option<NameVersion>) -> Result<(), String> {
        let value = version.map(|version| postcard::to_stdvec(&(name, version)).expect("plain data"));
        let stored = self.replication.velod.metadata_put(TABLE, name.as_str().as_bytes(), value).await;
        stored.map_err(|error| error.to_string())?;
        if let Some(previous) = self.followed(name).pinned {
            self.replication.release_claim(previous.id).await;
        }
        self.names.lock().entry(name.clone()).or_default().pinned = version;
        Ok(())
    }

    /// Returns whether the copy of a node that is no longer a target has become unnecessary.
    async fn may_release(&self, name: &RefName) -> bool {
        let (Some(policy), Some(current), Some(pinned)) =
            (self.policies.of(name), self.current(name), self.followed(name).pinned)
        else {
            return true;
        };
        let successors = self.members.candidates().choose(name, &policy);
        if successors.is_empty() || successors.contains(&self.replication.node) {
            return false;
        }
        for node in successors {
            let state = self.members.query(node, name).await.filter(|state| state.is_pinned);
            let version = state.and_then(|state| state.complete);
            if !version.is_some_and(|version| version == current || version.version >= pinned.version) {
                return false;
            }
        }
        true
    }
}
