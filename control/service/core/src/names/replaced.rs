//! Passes the changes of users' names to the service for retention.

use std::collections::{BTreeSet, HashMap};

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;
use velo_peers::refs::{MAX_REFS, RefName, RefState, Value, is_internal};
use velo_runtime::now_ms;

/// The changes that the service has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct ReplacedVersions {
    /// The names that have changed.
    pub(crate) names: Mutex<BTreeSet<RefName>>,
    /// The versions that have left the records of their names.
    pub(crate) dropped: Mutex<Vec<(RefName, Value)>>,
    /// The arrival of the last change of each name that has changed recently, on this node's two clocks.
    pub(crate) arrivals: Mutex<HashMap<RefName, (Instant, u64)>>,
    pub(crate) changed: Notify,
    /// The changed names for replication, including Velo's own.
    pub(crate) written_names: Mutex<BTreeSet<RefName>>,
    pub(crate) written: Notify,
}

impl ReplacedVersions {
    pub(super) fn record(&self, old: Option<&RefState>, new: &RefState) {
        self.written_names.lock().insert(new.name().clone());
        self.written.notify_one();
        if is_internal(new.name().as_str()) {
            return;
        }
        self.arrivals.lock().insert(new.name().clone(), (Instant::now(), now_ms()));
        let oldest = new.current.record.values.last().map_or(0, |value| value.version);
        let values = old
            .iter()
            .flat_map(|old| &old.current.record.values)
            .filter(|value| value.version < oldest && value.id.is_some());
        let mut dropped = self.dropped.lock();
        if dropped.len() < MAX_REFS {
            dropped.extend(values.map(|value| (new.name().clone(), value.clone())));
        }
        self.names.lock().insert(new.name().clone());
        self.changed.notify_one();
    }
}
