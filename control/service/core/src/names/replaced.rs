//! Passes the changes of users' names to the service for retention.

use std::collections::BTreeSet;

use parking_lot::Mutex;
use tokio::sync::Notify;
use velo_peers::refs::{MAX_REFS, RefName, RefState, Value, is_internal};

/// The changes that the service has not taken yet.
#[derive(Debug, Default)]
pub(crate) struct ReplacedVersions {
    /// The names that have changed.
    pub(crate) names: Mutex<BTreeSet<RefName>>,
    /// The versions that have left the records of their names.
    pub(crate) dropped: Mutex<Vec<(RefName, Value)>>,
    pub(crate) changed: Notify,
}

impl ReplacedVersions {
    pub(super) fn record(&self, old: Option<&RefState>, new: &RefState) {
        let Some(old) = old.filter(|_| !is_internal(new.name().as_str())) else { return };
        let oldest = new.current.record.values.last().map_or(0, |value| value.version);
        let values =
            old.current.record.values.iter().filter(|value| value.version < oldest && value.id.is_some());
        let mut dropped = self.dropped.lock();
        if dropped.len() < MAX_REFS {
            dropped.extend(values.map(|value| (new.name().clone(), value.clone())));
        }
        self.names.lock().insert(new.name().clone());
        self.changed.notify_one();
    }
}
