//! Publishes journals as versions of their names: on demand when a name is resolved, and in the background
//! after its uploads pause.
//!
//! Any node can publish, because the name changes by compare-and-set. To save work and space, nodes delegate
//! to one of the name's writers, the *leader*.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use velo_core::Core;
use velo_core::access::Access;
use velo_core::names::ChangeError;
use velo_core::peers::CALL_TIMEOUT;
use velo_core::replication::Policies;
use velo_core::retention::Retention;
use velo_object::{Failure, NodeId, ObjectId, ObjectKind};
use velo_peers::refs::{Change, RefError, RefName, Value};
use velo_peers::uploads::{Journal, Record, UploadRequest, UploadResponse, Version, coordinator};
use velo_runtime::task::catch_panic;

use super::bases::{Bases, history};
use super::content::ObjectReader;
use super::error::UploadError;
use super::handover::Handover;
use super::pins::{Lease, Pins};
use super::tree;

const TICK: Duration = Duration::from_millis(500);
/// Time without a write after which the leader publishes.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// Maximum age of an unpublished write while uploads never pause, or the leader has no quorum.
const MAX_DELAY: Duration = Duration::from_mins(10);
/// The pause between background publications of a name, as a multiple of the last one's duration.
const PAUSE_FACTOR: u32 = 5;
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_secs(30);
/// Maximum wait of the leader before it responds that a publication is still running.
const POLL_TIME: Duration = Duration::from_millis(200);
/// Maximum number of attempts while other writers change the name.
const MAX_ATTEMPTS: usize = 16;
/// Trees that are built concurrently. Each holds a pack in memory.
const CONCURRENT_BUILDS: usize = 4;

/// The relation between a journal and the value of its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Status {
    Published,
    /// The value is right, but its table and packs may be gone with their publisher.
    Orphaned,
    Outdated,
}

/// The local publications of one name.
#[derive(Default)]
struct Runs {
    is_running: bool,
    last: Option<Run>,
}

impl Runs {
    /// Returns whether a background publication may start.
    fn may_start(&self, now: Instant) -> bool {
        !self.is_running && self.last.as_ref().is_none_or(|run| now >= run.next)
    }
}

struct Run {
    started: Instant,
    /// The earliest start of a background publication.
    next: Instant,
    result: Result<u64, String>,
}

/// An unpublished journal that the background loop watches.
struct Pending {
    digest: u128,
    changed: Instant,
    since: Instant,
}

/// Turns journals into versions of names.
pub(super) struct Publisher {
    bases: Arc<Bases>,
    reader: Arc<ObjectReader>,
    pins: Arc<Pins>,
    policies: Policies,
    access: Arc<Access>,
    retention: Arc<Retention>,
    handover: Arc<Handover>,
    runs: Mutex<HashMap<RefName, Runs>>,
    finished: Notify,
    builds: Semaphore,
}

fn leader(name: &RefName, journal: &Journal, nodes: &BTreeSet<NodeId>) -> Option<NodeId> {
    let writers = journal.writers().filter(|node| nodes.contains(node));
    coordinator(name, writers).or_else(|| coordinator(name, nodes.iter().copied()))
}

impl Publisher {
    pub(super) fn new(
        reader: Arc<ObjectReader>,
        pins: Arc<Pins>,
        handover: Arc<Handover>,
        core: &Core,
    ) -> Self {
        let bases = Arc::clone(&reader.bases);
        let builds = Semaphore::new(CONCURRENT_BUILDS);
        Self {
            bases,
            reader,
            pins,
            policies: core.rollouts.policies.clone(),
            access: Arc::clone(&core.access),
            retention: Arc::clone(&core.retention),
            handover,
            runs: Mutex::default(),
            finished: Notify::new(),
            builds,
        }
    }

    fn status(
        &self,
        name: &RefName,
        journal: &Journal,
        history: &[Value],
        nodes: &BTreeSet<NodeId>,
    ) -> Status {
        let current = history.first().and_then(|value| value.id);
        if journal.needs_rebase(history) {
            Status::Outdated
        } else if journal.equals_base(current)
            || journal.publishers(current).any(|node| nodes.contains(&node))
        {
            Status::Published
        } else if journal.publishers(current).next().is_none() {
            Status::Outdated
        } else if journal.object_count() == 0
            || journal.writers().any(|node| nodes.contains(&node))
            || self.policies.of(name).is_some()
        {
            // The objects are on a writer, or on the nodes that copy them.
            Status::Orphaned
        } else {
            Status::Published
        }
    }

    fn node(&self) -> NodeId {
        self.bases.replica.cluster.node
    }

    /// Returns the responsive nodes, including this one.
    fn nodes(&self) -> BTreeSet<NodeId> {
        let mut nodes = self.bases.replica.responsive();
        nodes.insert(self.node());
        nodes
    }

    /// Returns the names that lack some of their uploads and pass the filter.
    pub(super) fn outdated(&self, filter: impl Fn(&RefName, &Journal) -> bool) -> Vec<RefName> {
        let nodes = self.nodes();
        let journals = self.bases.replica.storage.journals();
        let refs = self.bases.names.refs();
        let outdated = journals.iter().filter(|(name, journal)| {
            filter(name, journal)
                && self.status(name, journal, history(&refs, name), &nodes) == Status::Outdated
        });
        outdated.map(|(name, _)| name.clone()).collect()
    }

    /// Returns once the local value of the name contains all writes that this node knew at the call.
    pub(super) async fn publish(self: &Arc<Self>, name: &RefName) -> Result<(), UploadError> {
        if !self.bases.has_journal(name) {
            return Ok(());
        }
        let nodes = self.nodes();
        let (status, leader, digest) = self.bases.replica.storage.read(name, |journal| {
            let status = self.status(name, journal, history(&self.bases.names.refs(), name), &nodes);
            (status, leader(name, journal, &nodes), journal.digest())
        });
        if status != Status::Outdated {
            return Ok(());
        }
        if let Some(leader) = leader.filter(|leader| *leader != self.node())
            && self.delegate(leader, name, digest).await
        {
            return Ok(());
        }
        self.run_since(name, Instant::now()).await.map(drop).map_err(UploadError::Unavailable)
    }

    /// Returns whether the leader has published the name, and the new version has arrived.
    async fn delegate(&self, leader: NodeId, name: &RefName, digest: u128) -> bool {
        let mut first_response: Option<Instant> = None;
        let version = loop {
            let request = UploadRequest::Publish {
                name: name.clone(),
                digest: first_response.is_none().then_some(digest),
                waited_ms: first_response.map_or(0, |time| time.elapsed().as_millis() as u64),
            };
            match self.bases.replica.request(leader, request).await {
                Ok(UploadResponse::Published(None)) => _ = first_response.get_or_insert_with(Instant::now),
                Ok(UploadResponse::Published(Some(Ok(version)))) => break version,
                _ => return false,
            }
        };
        let arrival = async {
            while self.bases.current(name).map_or(0, |value| value.version) < version {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        tokio::time::timeout(CALL_TIMEOUT, arrival).await.is_ok()
    }

    /// Handles [`UploadRequest::Publish`].
    pub(super) async fn handle_publish(
        self: &Arc<Self>,
        from: NodeId,
        name: &RefName,
        digest: Option<u128>,
        waited: Duration,
    ) -> Option<Result<u64, Failure>> {
        let replica = &self.bases.replica;
        if replica.cluster.drained.load(Ordering::Relaxed) {
            return Some(Err(Failure::unavailable("this node is drained")));
        }
        if digest.is_some_and(|digest| digest != replica.storage.read(name, Journal::digest))
            && let Err(error) = replica.pull(from).await
        {
            return Some(Err(error.into()));
        }
        let age = if digest.is_some() { Duration::ZERO } else { waited.saturating_add(POLL_TIME) };
        let since = Instant::now().checked_sub(age).unwrap_or(replica.cluster.started);
        let result = tokio::time::timeout(POLL_TIME, self.run_since(name, since)).await.ok()?;
        Some(result.map_err(Failure::unavailable))
    }

    /// Returns the result of a local publication that started after `since`. Concurrent callers share one.
    async fn run_since(self: &Arc<Self>, name: &RefName, since: Instant) -> Result<u64, String> {
        loop {
            let finished = self.finished.notified();
            {
                let mut runs = self.runs.lock();
                let runs = runs.entry(name.clone()).or_default();
                match &runs.last {
                    Some(run) if run.started >= since => return run.result.clone(),
                    _ => self.start(name, runs),
                }
            }
            finished.await;
        }
    }

    fn start(self: &Arc<Self>, name: &RefName, runs: &mut Runs) {
        if std::mem::replace(&mut runs.is_running, true) {
            return;
        }
        let this = Arc::clone(self);
        let name = name.clone();
        velo_runtime::spawn_shared(async move {
            let _permit = this.builds.acquire().await;
            let started = Instant::now();
            let result = catch_panic(Box::pin(this.run(&name))).await;
            let result = result.unwrap_or_else(|failure| Err(UploadError::Unavailable(failure.to_string())));
            let result =
                result.map_err(|error| format!("the uploads to `{name}` cannot be published: {error}"));
            let mut next = Instant::now() + started.elapsed() * PAUSE_FACTOR;
            if let Err(error) = &result {
                tracing::debug!(error, "a publication failed");
                next += RETRY_DELAY;
            }
            this.runs
                .lock()
                .insert(name, Runs { is_running: false, last: Some(Run { started, next, result }) });
            this.finished.notify_waiters();
        });
    }

    /// Publishes a name on this node, and returns its version.
    async fn run(&self, name: &RefName) -> Result<u64, UploadError> {
        let Bases { replica, names, .. } = &*self.bases;
        for _ in 0..MAX_ATTEMPTS {
            self.bases.rebase(name).await?;
            let nodes = self.nodes();
            let history = history(&names.refs(), name).to_vec();
            let current = history.first().map_or(Version { id: None, number: 0 }, Version::from);
            let base_time = || replica.storage.read(name, |journal| Some(journal.base()?.timestamp));
            let based_at = base_time();
            let snapshot = replica.storage.read(name, |journal| {
                (!journal.needs_rebase(&history)).then(|| {
                    let changes: Vec<_> = journal.changes().cloned().collect();
                    (
                        self.status(name, journal, &history, &nodes),
                        journal.digest(),
                        journal.base_id(),
                        changes,
                    )
                })
            });
            let Some((status, digest, mut id, changes)) = snapshot else { continue };
            if status == Status::Published {
                return Ok(current.number);
            }
            let mut lease = None;
            if !changes.is_empty() {
                id = tree::build(
                    &self.reader,
                    name,
                    &self.bases.load(id).await?,
                    &changes,
                    &Default::default(),
                )
                .await?;
                lease = self.pin_tree(name, id).await?;
            }
            let version = Version { id, number: current.number };
            let body =
                replica.storage.read(name, |journal| journal.next_publication(self.node(), digest, version));
            replica
                .commit(vec![Record { name: name.clone(), timestamp: self.bases.timestamp(name), body }])
                .await?;
            if id == current.id {
                return Ok(current.number);
            }
            // The removal of a name that was never published changes only its journal.
            if base_time() != based_at {
                continue;
            }
            let expect = Some(current.id.map_or(0, |_| current.number));
            let result = names.update_ref(Change { name: name.clone(), id, expect }, current.number).await;
            drop(lease);
            if !matches!(result, Err(ChangeError::Ref(RefError::Conflict { .. }))) {
                let state = result?;
                let version = state.current.value().version;
                self.access.authors.record_publication(name, state.current.value());
                replica.cluster.peers().metrics.upload_publications.inc();
                return Ok(version);
            }
        }
        Err(UploadError::Unavailable("other writers keep changing the name: try again".to_owned()))
    }

    /// Pins the table and the packs. Large files stay on their writers.
    async fn pin_tree(&self, name: &RefName, id: Option<ObjectId>) -> Result<Option<Lease>, UploadError> {
        let Some(id) = id.filter(|id| id.kind == ObjectKind::Tree) else { return Ok(None) };
        let table = self.bases.content.load_table(id).await?;
        let files = Vec::from_iter(table.tree().packs().map(|pack| pack.blob).chain([id.blob]));
        let lease = self.pins.lease(files.clone()).await?;
        self.handover.before_write(name, &files).await.map(|()| Some(lease))
    }

    /// Returns the error of this node's last publication of a name.
    pub(super) fn failure(&self, name: &RefName) -> Option<String> {
        self.runs.lock().get(name)?.last.as_ref()?.result.clone().err()
    }

    /// Returns the errors of the names that are still outdated.
    pub(super) fn failures(&self) -> Vec<String> {
        let error =
            |(name, runs): (&RefName, &Runs)| Some((name.clone(), runs.last.as_ref()?.result.clone().err()?));
        let mut errors: HashMap<RefName, String> = self.runs.lock().iter().filter_map(error).collect();
        if errors.is_empty() {
            return Vec::new();
        }
        let names = self.outdated(|name, _| errors.contains_key(name));
        names.iter().filter_map(|name| errors.remove(name)).collect()
    }

    /// Publishes the names that this node leads. Never returns.
    pub(super) async fn publish_loop(self: &Arc<Self>) {
        let mut pending = HashMap::new();
        loop {
            let now = Instant::now();
            pending = self.scan(pending, now);
            // With very many names, scanning takes at most 1 % of the time.
            let pause = TICK.max(now.elapsed() * 100).min(RETRY_DELAY);
            self.start_due(&mut pending, now).await;
            self.runs.lock().retain(|_, runs| {
                runs.is_running || runs.last.as_ref().is_some_and(|run| now < run.next + MAX_DELAY)
            });
            velo_runtime::tick(pause).await;
        }
    }

    async fn start_due(self: &Arc<Self>, pending: &mut HashMap<RefName, Pending>, now: Instant) {
        let is_overdue = |pending: &Pending| now >= pending.since + MAX_DELAY;
        let mut due = Vec::from_iter(pending.iter_mut().filter(|(name, pending)| {
            (now >= pending.changed + QUIET_TIME || is_overdue(pending))
                && self.runs.lock().get(*name).is_none_or(|runs| runs.may_start(now))
        }));
        // A node that is cut off may have missed a purge. Its version would bring the purged objects back, and would
        // conflict with that of the other side. So it waits, but not for ever, because the backup saves only versions.
        if !due.is_empty() && !self.catch_up_with_voters().await {
            due.retain(|(_, pending)| is_overdue(pending));
        }
        for (name, pending) in due {
            pending.since = now;
            self.start(name, self.runs.lock().entry(name.clone()).or_default());
        }
    }

    /// Returns whether this node has the names and journals of a majority of the voters.
    async fn catch_up_with_voters(&self) -> bool {
        !self.bases.names.lacks_quorum() && self.retention.purges.require_quorum().await.is_ok()
    }

    /// Returns the names that this node leads and must publish, and updates the metrics.
    fn scan(&self, mut previous: HashMap<RefName, Pending>, now: Instant) -> HashMap<RefName, Pending> {
        let nodes = self.nodes();
        let journals = self.bases.replica.storage.journals();
        let mut pending = HashMap::new();
        let mut objects = 0;
        let mut outdated = 0;
        for (name, journal) in journals.iter() {
            let status = self.status(name, journal, history(&self.bases.names.refs(), name), &nodes);
            objects += journal.object_count() as i64;
            outdated += i64::from(status == Status::Outdated);
            if status != Status::Published && leader(name, journal, &nodes) == Some(self.node()) {
                let digest = journal.digest();
                let mut entry = previous.remove(name).unwrap_or(Pending { digest, changed: now, since: now });
                if entry.digest != digest {
                    (entry.digest, entry.changed) = (digest, now);
                }
                pending.insert(name.clone(), entry);
            }
        }
        let metrics = self.bases.replica.cluster.peers().metrics;
        metrics.upload_objects.set(objects);
        metrics.upload_journal_bytes.set(journals.encoded_bytes() as i64);
        metrics.upload_unpublished_names.set(outdated);
        pending
    }
}
