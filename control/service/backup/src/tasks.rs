//! The running and finished passes of this node, one for each name.
//!
//! The writer of a name's current version is responsible, because it usually has the content. While it is down, the first
//! member in the name's rendezvous order is. A node without access to the origin passes the work on. If two nodes work
//! on one name, that costs only traffic.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit};
use tokio::time::{Instant, sleep, timeout};
use velo_core::Core;
use velo_core::peers::CALL_TIMEOUT;
use velo_object::{Failure, FailureCode, NodeId};
use velo_origin_client::current_delay;
use velo_pacing::Backoff;
use velo_peers::backup::{Attempt, BackupRequest, BackupResponse};
use velo_peers::messages::{PeerRequest, PeerResponse};
use velo_peers::readers::rank_readers;
use velo_peers::refs::{RefName, Value};
use velo_runtime::task::catch_panic;

use crate::context::Context;
use crate::save::{self, Progress};
use crate::{packs, versions};

/// Time for which a request waits for the end of a pass, and for which a failure answers further requests.
const HOLD_TIME: Duration = Duration::from_secs(1);
const RETRY_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(60));
/// The intervals of further passes, which find expired and lost versions: after an unfinished one, and after others.
const RECHECK_INTERVALS: [Duration; 2] = [Duration::from_mins(5), Duration::from_hours(1)];
/// The lag from which a backup that does not fail is a problem.
const MAX_LAG: Duration = Duration::from_hours(1);
/// Maximum number of members that are asked to take a name over.
const MAX_STAND_INS: usize = 16;

/// The state of a name that a pass starts from: its last value, and the changes of rules, policies and purges.
pub(crate) type Basis = (Value, u64);

#[derive(Default)]
pub(crate) struct Task {
    pub(crate) is_running: bool,
    is_passed_on: bool,
    progress: Arc<Progress>,
    /// The last pass, its end, and the time of the next.
    basis: Option<Basis>,
    pub(crate) ended_at: Option<Instant>,
    due_at: Option<Instant>,
    failure: Option<Failure>,
    failures: u32,
    /// The value of the last pass that has succeeded.
    saved: Option<Value>,
    pub(crate) behind_since: Option<Instant>,
}

impl Task {
    /// Notes the present state of a name with a policy. Returns whether a pass should start.
    pub(crate) fn observe(&mut self, basis: &Basis) -> bool {
        let is_behind = self.saved.as_ref() != Some(&basis.0);
        self.behind_since = is_behind.then(|| self.behind_since.unwrap_or_else(Instant::now));
        !self.is_running && (self.basis.as_ref() != Some(basis) || self.is_due())
    }

    fn is_due(&self) -> bool {
        self.due_at.is_some_and(|time| time <= Instant::now())
    }

    fn end(&mut self, basis: Basis, result: Result<bool, Failure>) {
        let pause = match &result {
            Ok(true) if basis.0.id.is_none() => None,
            Ok(is_finished) => Some(RECHECK_INTERVALS[usize::from(*is_finished)]),
            Err(_) => Some(RETRY_BACKOFF.delay(self.failures)),
        };
        *self = Self {
            is_running: false,
            is_passed_on: false,
            progress: Arc::clone(&self.progress),
            ended_at: Some(Instant::now()),
            // A name that changes often must still get its rechecks.
            due_at: pause.map(|pause| self.due_at.into_iter().fold(Instant::now() + pause, Instant::min)),
            failures: if result.is_ok() { 0 } else { self.failures.saturating_add(1) },
            saved: result.is_ok().then(|| basis.0.clone()),
            behind_since: self.behind_since.filter(|_| result.is_err()),
            basis: Some(basis),
            failure: result.err(),
        };
    }
}

pub(crate) struct Tasks {
    pub(crate) core: Core,
    context: Option<Context>,
    pub(crate) names: Mutex<BTreeMap<RefName, Task>>,
    ended: Notify,
}

impl Tasks {
    pub(crate) fn new(core: Core, context: Option<Context>) -> Arc<Self> {
        Arc::new(Self { core, context, names: Mutex::default(), ended: Notify::new() })
    }

    pub(crate) fn context(&self) -> Result<&Context, Failure> {
        self.context.as_ref().ok_or_else(|| {
            let node = &self.core.cluster.profile.name;
            Failure::new(FailureCode::Unconfigured, format!("node {node} has no origin that it can write to: set `origin.url` to s3://BUCKET/PREFIX or file:///FOLDER"))
        })
    }

    /// Like [`Self::context`], but also fails for the empty mount point of a shared folder.
    pub(crate) async fn confirmed_context(&self) -> Result<&Context, Failure> {
        self.core.transfers.folder.confirm().await?;
        self.context()
    }

    pub(crate) fn change_count(&self) -> u64 {
        let rules = self.core.retention.history.rules.lock().change_count();
        let policies = self.core.backup.policies.lock().change_count();
        rules + policies + self.core.retention.purges.released_count() as u64
    }

    /// Returns the members that can back names up, in the order of their ids.
    pub(crate) fn members(&self) -> Vec<NodeId> {
        let cluster = &self.core.cluster;
        let roster = cluster.roster();
        let able =
            roster.iter().filter(|entry| cluster.tenure(entry).is_up() && !entry.member.record.is_outdated());
        let members: std::collections::BTreeSet<NodeId> =
            able.map(|entry| entry.member.node()).chain([cluster.node]).collect();
        members.into_iter().collect()
    }

    pub(crate) fn responsible(&self, name: &RefName, members: &[NodeId]) -> NodeId {
        let writer = self.core.names.refs().get(name).map(|state| state.current.writer());
        writer
            .filter(|writer| members.binary_search(writer).is_ok())
            .unwrap_or_else(|| ranked(name, members)[0])
    }

    /// Starts a pass, unless one is running. It holds `permit` until its end.
    pub(crate) fn start(
        self: &Arc<Self>,
        name: &RefName,
        may_pass_on: bool,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let Some(value) = versions::current(&self.core, name) else { return };
        let basis = (value, self.change_count());
        let mut names = self.names.lock();
        let task = names.entry(name.clone()).or_default();
        if std::mem::replace(&mut task.is_running, true) {
            return;
        }
        if task.is_due() {
            task.due_at = None;
            task.progress.unavailable.lock().clear();
            task.progress.has_published_chains.store(false, Relaxed);
        }
        let progress = Arc::clone(&task.progress);
        let this = Arc::clone(self);
        let name = name.clone();
        velo_runtime::spawn(async move {
            let result =
                catch_panic(Box::pin(this.pass(&name, basis.0.version, may_pass_on, &progress))).await;
            let result = result
                .unwrap_or_else(|_| Err(Failure::other("velo-control had an internal error: see its log")));
            if let Err(error) = &result {
                tracing::warn!(%name, %error, "cannot bring a backup up to date");
            }
            this.names.lock().entry(name).or_default().end(basis, result);
            this.ended.notify_waiters();
            drop(permit);
        });
    }

    async fn pass(
        &self,
        name: &RefName,
        version: u64,
        may_pass_on: bool,
        progress: &Progress,
    ) -> Result<bool, Failure> {
        use FailureCode::{Denied, Full, NoRoute, Unconfigured};
        let is_of_node = |failure: &Failure| matches!(failure.code, Denied | Full | NoRoute | Unconfigured);
        let mut failure =
            match async { save::name(self.confirmed_context().await?, name, progress).await }.await {
                Err(failure) if may_pass_on && is_of_node(&failure) => failure,
                result => return result,
            };
        self.names.lock().entry(name.clone()).or_default().is_passed_on = true;
        let mut others = ranked(name, &self.members());
        others.retain(|node| *node != self.core.node);
        for node in others.into_iter().take(MAX_STAND_INS) {
            while let Some(attempt) =
                self.ask(node, BackupRequest::Save { name: name.clone(), version, may_pass_on: false }).await
            {
                progress.done_bytes.store(attempt.done_bytes, Relaxed);
                progress.total_bytes.store(attempt.total_bytes, Relaxed);
                match attempt.failure {
                    _ if attempt.saved_version >= Some(version) => return Ok(true),
                    None => continue,
                    Some(other) if !is_of_node(&other) => return Err(other),
                    Some(other) if failure.code == Unconfigured => failure = other,
                    Some(_) => {}
                }
                break;
            }
        }
        Err(failure)
    }

    pub(crate) async fn ask(&self, node: NodeId, request: BackupRequest) -> Option<Attempt> {
        let response = self
            .core
            .cluster
            .peers()
            .request(node, &PeerRequest::Backup(request), HOLD_TIME + CALL_TIMEOUT)
            .await;
        let Ok(PeerResponse::Backup(BackupResponse::Attempt(attempt))) = response else { return None };
        Some(attempt)
    }

    /// Like [`Self::save`], on the responsible node if that responds.
    pub(crate) async fn request(self: &Arc<Self>, name: &RefName, version: u64) -> Attempt {
        let node = self.responsible(name, &self.members());
        if node != self.core.node
            && let Some(attempt) =
                self.ask(node, BackupRequest::Save { name: name.clone(), version, may_pass_on: true }).await
        {
            return attempt;
        }
        self.save(name, version, true).await
    }

    /// Starts a pass for a version, and waits for a moment. A success from before the call does not count.
    pub(crate) async fn save(self: &Arc<Self>, name: &RefName, version: u64, may_pass_on: bool) -> Attempt {
        let asked_at = Instant::now();
        let has_result = |task: &Task| {
            task.basis.as_ref().is_some_and(|(value, _)| value.version >= version)
                && task.ended_at.is_some_and(|time| {
                    time >= asked_at || task.failure.is_some() && time.elapsed() < HOLD_TIME
                })
        };
        // Two nodes without access must not wait for each other.
        if !may_pass_on && self.names.lock().get(name).is_some_and(|task| task.is_passed_on) {
            return Attempt {
                failure: Some(Failure::denied("no node has access to the origin")),
                ..Attempt::default()
            };
        }
        let finish = async {
            while versions::current(&self.core, name).is_none_or(|value| value.version < version) {
                sleep(HOLD_TIME / 20).await;
            }
            loop {
                let ended = self.ended.notified();
                if self.names.lock().get(name).is_some_and(has_result) {
                    return;
                }
                self.start(name, may_pass_on, None);
                ended.await;
            }
        };
        match timeout(HOLD_TIME, finish).await {
            Ok(()) => self.attempt(name),
            Err(_) => Attempt { saved_version: None, failure: None, ..self.attempt(name) },
        }
    }

    pub(crate) fn attempt(&self, name: &RefName) -> Attempt {
        let names = self.names.lock();
        names.get(name).map_or_else(Attempt::default, |task| Attempt {
            saved_version: task.saved.as_ref().map(|value| value.version),
            done_bytes: task.progress.done_bytes.load(Relaxed),
            total_bytes: task.progress.total_bytes.load(Relaxed),
            failure: self.obstacle(task),
        })
    }

    /// Returns the last failure, or the reason for which the running pass is waiting.
    fn obstacle(&self, task: &Task) -> Option<Failure> {
        task.failure.clone().or_else(|| {
            let (reason, _) = current_delay(self.context.as_ref().filter(|_| task.is_running)?.origin.url())?;
            Some(Failure::unavailable(format!("the origin does not take requests: {reason}")))
        })
    }

    pub(crate) fn problems(&self) -> Vec<String> {
        let names = self.names.lock();
        let is_late = |task: &Task| {
            task.behind_since.is_some_and(|since| self.obstacle(task).is_some() || since.elapsed() > MAX_LAG)
        };
        let late = names.values().filter(|task| is_late(task)).count();
        let lost = names.values().filter(|task| task.progress.has_lost_versions.load(Relaxed)).count();
        let late = (late > 0).then(|| {
            format!("the backup is behind for {late} of the names: `velo backup status` gives the reasons")
        });
        let lost = (lost > 0).then(|| {
            let remedy = match &self.context {
                Some(context) if !packs::all_can_read(context) => {
                    "upgrade the nodes of 0.17.0 now, because they release those"
                }
                _ => "see `velo backup status`",
            };
            format!("the backup has versions that this cluster has lost, for {lost} of the names: {remedy}")
        });
        let settings = self.context.as_ref().map(Context::lost_settings).unwrap_or_default();
        let settings = settings.first().map(|first| {
            let others = if settings.len() > 1 { format!(" and {} more", settings.len() - 1) } else { String::new() };
            format!("the backup has settings that this cluster has lost, namely {first}{others}: set them again, and then remove those that you do not want")
        });
        let incomplete = names.values().filter(|task| !task.progress.unavailable.lock().is_empty()).count();
        let incomplete = (incomplete > 0).then(|| {
            format!(
                "the backup lacks earlier versions that no reachable node has, for {incomplete} of the names: start the \
                 nodes that have them, or let a rule of `velo ref keep` release them"
            )
        });
        [self.core.transfers.folder.problem(), late, lost, incomplete, settings]
            .into_iter()
            .flatten()
            .collect()
    }
}

fn ranked(name: &RefName, members: &[NodeId]) -> Vec<NodeId> {
    rank_readers(blake3::hash(name.as_str().as_bytes()).as_bytes(), members.to_vec())
}
