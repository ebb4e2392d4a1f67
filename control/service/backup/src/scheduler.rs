//! Starts the passes for the names with a policy for which this node is responsible.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use velo_core::Core;
use velo_peers::backup::BackupPolicy;
use velo_peers::refs::{RefName, Value};

use crate::settings;
use crate::tasks::Tasks;

/// The least time between two scans of the names.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a scan of many names, as a multiple of its duration.
const PAUSE_FACTOR: u32 = 50;
/// Maximum number of concurrent passes that nobody waits for.
const CONCURRENT_PASSES: usize = 8;
/// Time for which the result for another node's name is kept.
const RESULT_LIFETIME: Duration = Duration::from_secs(60);
/// The pause after a failure to save changed settings.
const SETTINGS_RETRY_PAUSE: Duration = Duration::from_secs(30);

/// Returns the names with a policy, including removed ones, each with its last value.
pub(crate) fn covered_names(core: &Core) -> BTreeMap<RefName, Value> {
    let patterns = Vec::from_iter(core.backup.policies.lock().iter().map(|(names, ..)| names.clone()));
    let mut names = BTreeMap::new();
    for pattern in patterns {
        let text = pattern.to_string();
        let refs = core.names.refs();
        let states = refs.all_with_prefix(text.trim_end_matches('*'));
        let covered =
            states.filter(|state| pattern.covers(state.name()) && BackupPolicy::can_cover(state.name()));
        names.extend(covered.map(|state| (state.name().clone(), state.current.value().clone())));
    }
    names
}

/// Updates the metrics, and returns the names that need a pass. The one that has waited longest is first.
fn scan(tasks: &Tasks) -> VecDeque<RefName> {
    let mut own = covered_names(&tasks.core);
    if !own.is_empty() {
        let members = tasks.members();
        let has_wrong_mark = |name: &RefName| {
            let history = &tasks.core.retention.history;
            tasks.context().is_ok_and(|context| !context.marks.refuted(name, history).is_empty())
        };
        own.retain(|name, _| tasks.responsible(name, &members) == tasks.core.node || has_wrong_mark(name));
    }
    let changes = tasks.change_count();
    let mut names = tasks.names.lock();
    names.retain(|name, task| {
        task.behind_since.take_if(|_| !own.contains_key(name));
        own.contains_key(name)
            || task.is_running
            || task.ended_at.is_some_and(|time| time.elapsed() < RESULT_LIFETIME)
    });
    own.retain(|name, value| names.entry(name.clone()).or_default().observe(&(value.clone(), changes)));
    let lags = Vec::from_iter(names.values().filter_map(|task| Some(task.behind_since?.elapsed().as_secs())));
    tasks.core.metrics.backup_names_behind.set(lags.len() as i64);
    tasks.core.metrics.backup_lag_seconds.set(lags.into_iter().max().unwrap_or(0) as i64);
    let mut due = Vec::from_iter(own.into_keys());
    due.sort_by_cached_key(|name| (names[name].behind_since.is_none(), names[name].ended_at));
    due.into()
}

/// Saves changed settings on each node that has names to back up.
async fn save_settings_loop(tasks: &Tasks) {
    let Ok(context) = tasks.context() else { return };
    let mut saved = settings::change_count(&context.core);
    loop {
        velo_runtime::tick(SCAN_INTERVAL).await;
        let changes = settings::change_count(&context.core);
        if saved == changes || tasks.names.lock().is_empty() || context.try_to_save_settings().await {
            saved = changes;
        } else {
            velo_runtime::tick(SETTINGS_RETRY_PAUSE).await;
        }
    }
}

pub(crate) async fn run(tasks: Arc<Tasks>) {
    let queue = Mutex::new(VecDeque::new());
    let scanned = Notify::new();
    let permits = Arc::new(Semaphore::new(CONCURRENT_PASSES));
    let scanning = async {
        loop {
            let started = Instant::now();
            *queue.lock() = scan(&tasks);
            scanned.notify_one();
            velo_runtime::tick(SCAN_INTERVAL.max(started.elapsed() * PAUSE_FACTOR)).await;
        }
    };
    let starting = async {
        loop {
            let permit = Arc::clone(&permits).acquire_owned().await.ok();
            let next = queue.lock().pop_front();
            match next {
                Some(name) => tasks.start(&name, true, permit),
                None => scanned.notified().await,
            }
        }
    };
    tokio::join!(scanning, starting, save_settings_loop(&tasks));
}
