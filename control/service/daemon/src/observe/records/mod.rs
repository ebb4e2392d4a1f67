//! One record for each transfer of this node. The page, `velo top`, `--explain`, the metrics and the events all read them.
//!
//! An import runs several jobs, which appear only in its record. The node counts the bytes and retries of origins as a
//! whole, so their division among simultaneous transfers is an estimate.

mod feeds;
mod record;

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use velo_api::{Cause, JobPhase, Timeline, Transfer, TransferKind};
use velo_core::cluster::Cluster;
use velo_object::{NodeId, ObjectId};
use velo_order::Order as _;
use velo_origin_client::Delay;
use velo_peers::refs::{Refs, is_internal};
use velo_runtime::bounded::BoundedCache;
use velo_runtime::now_ms;
use velo_socket::JobStatus;
use velo_upstream::imports::Urls;

pub(crate) use self::feeds::Observation;
use self::record::Record;

/// Number of finished transfers of each class that are kept, and their retention.
const MAX_FINISHED: usize = 100;
const RETENTION: Duration = Duration::from_hours(1);
/// Size from which a transfer counts as large.
pub(super) const LARGE_BYTES: u64 = 1_000_000;
/// The time within which a job follows the request that has named its content.
const REQUEST_MS: u64 = 600_000;

type Key = (TransferKind, u64);
/// The source of the transfers that are no jobs.
type Feed = Box<dyn Fn() -> Vec<Observation> + Send + Sync>;

/// A caller's last use of a name.
#[derive(Clone)]
struct Request {
    reference: String,
    who: String,
    at_ms: u64,
}

/// The job of an import, with the bytes that were credited for it.
struct Part {
    import: Key,
    credited: HashMap<NodeId, u64>,
}

#[derive(Default)]
struct State {
    records: HashMap<Key, Record>,
    parts: HashMap<u64, Part>,
    /// The transfers that have ended, and that their feeds still list.
    ended: HashSet<Key>,
    /// The bytes and the retries of origins at the last refresh.
    origin: [u64; 2],
}

/// The facts of the running transfers that the diagnosis needs.
pub(super) struct Demand {
    pub(super) source: Option<NodeId>,
    pub(super) waits_for_origin: bool,
}

/// A transfer to this node, as a part of a rollout.
pub(super) struct Fetch {
    /// The id of its content, or its URL.
    pub(super) id: String,
    pub(super) view: Transfer,
    pub(super) timeline: Timeline,
    pub(super) idle_time: Duration,
    pub(super) sources: Vec<(NodeId, u64)>,
}

/// The transfers of this node.
pub(crate) struct Records {
    cluster: Arc<Cluster>,
    names: Arc<Mutex<Refs>>,
    urls: Arc<Urls>,
    feed: Feed,
    requests: Mutex<BoundedCache<ObjectId, Request, 1024>>,
    /// The content of recent speed tests.
    test_content: Mutex<BoundedCache<ObjectId, (), 4096>>,
    /// Keeps an earlier list of jobs from replacing a later one.
    refreshing: tokio::sync::Mutex<()>,
    state: Mutex<State>,
}

impl State {
    fn update(&mut self, key: Key, mut seen: Observation) -> &mut Record {
        if let Some(known) = self.records.get(&key).map(|record| &record.last.view) {
            seen.view.job = known.job;
            seen.view.what.clone_from(&known.what);
            seen.view.caller = seen.view.caller.or_else(|| known.caller.clone());
        } else if key.0 != TransferKind::Job {
            while self.records.values().any(|record| record.last.view.job == seen.view.job) {
                seen.view.job += 1;
            }
        }
        let record = self.records.entry(key).or_default();
        record.last = seen;
        record
    }

    /// Returns the import that has started a job, or whose result the job delivers.
    fn import_of(&self, job: &JobStatus, title: &str) -> Option<Key> {
        let imports = self.records.iter().filter(|(key, record)| {
            let Observation { view, content, .. } = &record.last;
            let was_running =
                view.job <= job.job + 1 && (view.state.is_active() || job.job <= view.job + view.elapsed_ms);
            key.0 == TransferKind::Import
                && (was_running
                    || *content == job.roots.first().copied()
                        && job.received_bytes == 0
                        && !job.state.is_active())
        });
        let best = imports.filter(|(_, record)| title.contains("://") || !record.last.is_on_demand);
        best.max_by_key(|(key, record)| (title.starts_with(&record.last.view.what), key.1))
            .map(|(key, _)| *key)
    }

    /// Credits the new bytes and retries of origins to the transfers that are most likely to have had them.
    fn credit_origin(&mut self, now: [u64; 2], updated: &HashSet<Key>) {
        let before = std::mem::replace(&mut self.origin, now);
        let rank = |record: &Record| match record.last.view.kind {
            TransferKind::Import => Some(1 + u8::from(!record.last.is_on_demand)),
            TransferKind::Job => {
                (record.last.view.received_bytes == 0 || record.last.view.what.contains("://")).then_some(0)
            }
            TransferKind::Download | TransferKind::Upload => None,
        };
        let mut readers = Vec::from_iter(
            self.records.iter_mut().filter(|(key, _)| updated.contains(key)).map(|(_, record)| record),
        );
        let best = readers.iter().filter_map(|record| rank(record)).max();
        readers.retain(|record| best.is_some() && rank(record) == best);
        let count = readers.len() as u64;
        let progress =
            |record: &Record| record.last.view.done_bytes.saturating_sub(record.credited_bytes) as f64;
        let total: f64 = readers.iter().map(|record| progress(record)).sum();
        for record in readers {
            let share = if total > 0.0 { progress(record) / total } else { 1.0 / count as f64 };
            record.credited_bytes = record.last.view.done_bytes;
            record.origin_bytes += ((now[0] - before[0]) as f64 * share).round() as u64;
            record.origin_retries += (now[1] - before[1]).div_ceil(count);
        }
    }

    /// Drops old records. Small transfers and those of clients have their own limits, so they displace no large fetch.
    fn expire(&mut self) {
        let mut finished = Vec::from_iter(
            self.records
                .iter()
                .filter(|(_, record)| !record.last.view.state.is_active())
                .map(|(key, record)| (record.idle_time(), *key, record.last.view.total_bytes < LARGE_BYTES)),
        );
        finished.order_by_key(|(idle_time, ..)| *idle_time);
        let mut counts = HashMap::<_, usize>::new();
        for (idle_time, key, is_small) in finished {
            let count = counts.entry((key.0, is_small)).or_default();
            *count += 1;
            if *count > MAX_FINISHED || idle_time > RETENTION {
                self.records.remove(&key);
            }
        }
    }
}

impl Records {
    pub(crate) fn new(cluster: Arc<Cluster>, names: Arc<Mutex<Refs>>, urls: Arc<Urls>, feed: Feed) -> Self {
        Self {
            cluster,
            names,
            urls,
            feed,
            requests: Mutex::default(),
            test_content: Mutex::default(),
            refreshing: Default::default(),
            state: Mutex::default(),
        }
    }

    /// Remembers under which name a caller has asked for some content.
    pub(crate) fn note_request(&self, id: ObjectId, reference: &str, who: String) {
        self.requests.lock().insert(id, Request { reference: reference.to_owned(), who, at_ms: now_ms() });
    }

    /// Leaves out the jobs of a speed test. They number hundreds, and would displace the records of real transfers.
    pub(crate) fn note_test_content(&self, ids: impl Iterator<Item = ObjectId>) {
        let mut known = self.test_content.lock();
        for id in ids {
            known.insert(id, ());
        }
    }

    fn is_speed_test(&self, job: &JobStatus) -> bool {
        job.roots.first().is_some_and(|root| self.test_content.lock().get(root).is_some())
    }

    /// Reads the present state of all transfers. Returns velod's jobs.
    pub(super) async fn refresh(&self) -> Vec<JobStatus> {
        let _order = self.refreshing.lock().await;
        let peers = self.cluster.peers();
        let jobs = peers.velod.jobs().await.unwrap_or_default();
        let others = (self.feed)();
        let state = &mut *self.state.lock();
        let known_ended = std::mem::take(&mut state.ended);
        let mut updated = HashSet::new();
        let mut is_new = |state: &mut State, key: Key, is_active: bool| {
            // The next request of a client continues its flow.
            let is_final = !is_active && matches!(key.0, TransferKind::Job | TransferKind::Import);
            state.ended.extend(is_final.then_some(key));
            !known_ended.contains(&key) && updated.insert(key)
        };
        for seen in others {
            let key = (seen.view.kind, seen.number);
            if is_new(state, key, seen.view.state.is_active()) {
                state.update(key, seen);
            }
        }
        for job in &jobs {
            if is_new(state, (TransferKind::Job, job.job), job.state.is_active()) && !self.is_speed_test(job)
            {
                self.update_job(state, job);
            }
        }
        state.parts.retain(|job, _| updated.contains(&(TransferKind::Job, *job)));
        // velod forgets its jobs in a restart.
        for (_, record) in state
            .records
            .iter_mut()
            .filter(|(key, record)| record.last.view.state.is_active() && !updated.contains(key))
        {
            record.last.view.state = JobPhase::Cancelled;
        }
        state.credit_origin([peers.metrics.origin_read_bytes.get(), Delay::Retry.count()], &updated);
        state.expire();
        jobs
    }

    fn update_job(&self, state: &mut State, job: &JobStatus) {
        let key = (TransferKind::Job, job.job);
        let mut seen = Observation::from(job);
        if !state.records.contains_key(&key) && !state.parts.contains_key(&job.job) {
            let request = job.roots.iter().find_map(|root| self.requests.lock().get(root).cloned());
            let request = request.filter(|request| request.at_ms.abs_diff(job.job) < REQUEST_MS);
            let (reference, caller) = request.map(|request| (request.reference, request.who)).unzip();
            seen.view.caller = caller;
            seen.view.what = reference.unwrap_or_else(|| self.display_name(&job.roots));
            let title = &seen.view.what;
            let import = state
                .import_of(job, title)
                .filter(|_| title.contains("://") || title.parse::<ObjectId>().is_ok());
            state.parts.extend(import.map(|import| (job.job, Part { import, credited: HashMap::new() })));
        }
        let Some(Part { import, credited }) = state.parts.get_mut(&job.job) else {
            return state.update(key, seen).counter.update(job);
        };
        if let Some(record) = state.records.get_mut(import) {
            for (node, bytes) in &job.sources {
                *record.peer_bytes.entry(*node).or_default() +=
                    bytes.saturating_sub(credited.insert(*node, *bytes).unwrap_or(0));
            }
        }
    }

    /// Counts the downloads that are working. The jobs of an import, and the clients that wait for it, add nothing.
    pub(super) fn count_working(&self) -> usize {
        let is_fetch =
            |record: &&Record| matches!(record.last.view.kind, TransferKind::Job | TransferKind::Import);
        self.state.lock().records.values().filter(is_fetch).filter(|record| record.is_working()).count()
    }

    /// Returns `None` if no transfer is working.
    pub(super) fn demand(&self) -> Option<Demand> {
        let state = self.state.lock();
        let working = || state.records.values().filter(|record| record.is_working());
        let sources =
            working().flat_map(|record| record.last.sources.iter().copied().chain(record.peer_bytes.clone()));
        working().next().map(|_| Demand {
            source: sources.max_by_key(|(_, bytes)| *bytes).map(|(node, _)| node),
            waits_for_origin: working().any(|record| record.last.waits_for_origin),
        })
    }

    /// Attributes the time since the last call. `cause_of` gets the kind of each transfer, and its clients.
    pub(super) fn charge(&self, cause_of: impl Fn(TransferKind, &HashSet<SocketAddr>) -> Option<Cause>) {
        let metrics = self.cluster.peers().metrics;
        for record in self.state.lock().records.values_mut().filter(|record| record.is_working()) {
            // A job without a source does not share the limit of those that have one.
            let has_source = record.last.view.state == JobPhase::Running || record.origin_bytes > 0;
            let cause = match has_source {
                true => cause_of(record.last.view.kind, &record.last.clients).unwrap_or_else(Cause::unknown),
                false => Cause {
                    node: self.cluster.profile.name.clone(),
                    text: "the wait for a source".to_owned(),
                    ..Cause::unknown()
                },
            };
            metrics
                .diagnosis
                .cause_seconds
                .with_label_values(&[cause.kind.name()])
                .inc_by(record.charge(cause).as_secs_f64());
        }
    }

    /// Returns the active transfers, then those that have ended within a time, each newest first.
    pub(super) fn list(&self, max_idle_time: Duration) -> Vec<Transfer> {
        let state = self.state.lock();
        let recent = state.records.values().filter(|record| record.idle_time() <= max_idle_time);
        let mut views = Vec::from_iter(recent.map(|record| record.view(&self.cluster)));
        views.order_by_key(|view| (!view.state.is_active(), Reverse(view.job)));
        views
    }

    /// Returns the jobs and imports, except idle mounts.
    pub(super) fn fetches(&self) -> Vec<Fetch> {
        let fetch = |record: &Record| {
            let last = &record.last;
            let id = match last.view.kind {
                TransferKind::Job => last.content?.to_string(),
                TransferKind::Import if record.is_working() || !last.view.state.is_active() => {
                    last.view.what.clone()
                }
                _ => return None,
            };
            Some(Fetch {
                id,
                view: record.view(&self.cluster),
                timeline: record.timeline(&self.cluster.profile.name),
                idle_time: record.idle_time(),
                sources: last.sources.iter().copied().chain(record.peer_bytes.clone()).collect(),
            })
        };
        self.state.lock().records.values().filter_map(fetch).collect()
    }

    /// Returns the name or URL of one of the roots, or else the id of the first.
    fn display_name(&self, roots: &[ObjectId]) -> String {
        let names = self.names_of(&roots.iter().copied().collect());
        let name = roots.iter().filter_map(|root| names.get(root)).min_by_key(|name| is_internal(name));
        name.cloned().or_else(|| roots.first().map(ToString::to_string)).unwrap_or_default()
    }

    /// Finds a name, or else a URL, for each id. Users' names take precedence over internal ones.
    pub(super) fn names_of(&self, ids: &HashSet<ObjectId>) -> HashMap<ObjectId, String> {
        let mut names: HashMap<ObjectId, String> = HashMap::new();
        for state in self.names.lock().iter_live() {
            if let Some(id) = state.current.value().id.filter(|id| ids.contains(id))
                && names.get(&id).is_none_or(|name| is_internal(name))
            {
                names.insert(id, state.current.record.name.to_string());
            }
        }
        let urls = ids.iter().filter_map(|id| Some((*id, self.urls.get(&id.blob)?)));
        urls.chain(names).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_transfers_do_not_displace_a_large_one() {
        let mut state = State::default();
        for number in 0..500 {
            let total_bytes = if number == 0 { LARGE_BYTES } else { 1 };
            let view = Transfer {
                job: now_ms() - 500_000 + 1000 * number,
                state: JobPhase::Complete,
                total_bytes,
                ..Transfer::default()
            };
            state.update((TransferKind::Job, number), Observation { view, ..Observation::default() });
        }
        state.expire();
        assert_eq!(
            state.records.keys().map(|key| key.1).collect::<HashSet<_>>(),
            (400..500).chain([0]).collect()
        );
    }
}
