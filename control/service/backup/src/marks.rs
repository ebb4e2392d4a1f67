//! The versions that this node has marked as belonging to another history.
//!
//! During a partition, that history can still win. The node that is responsible for the name does not see the mark before
//! its next recheck, so the node that has made the mark saves the version again.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use velo_core::retention::History;
use velo_peers::refs::{RefName, Value};

#[derive(Default)]
pub(crate) struct Marks(Mutex<BTreeMap<RefName, Vec<Value>>>);

impl Marks {
    pub(crate) fn add(&self, name: &RefName, value: Value) {
        self.0.lock().entry(name.clone()).or_default().push(value);
    }

    /// Returns the marked versions that the name has after all. The winner of a conflict may have a new number.
    pub(crate) fn refuted(&self, name: &RefName, history: &History) -> Vec<Value> {
        let Some(mut marked) = self.0.lock().get(name).cloned() else { return Vec::new() };
        let known = history.local(name);
        marked
            .retain(|value| known.iter().any(|own| (own.id, own.written_ms) == (value.id, value.written_ms)));
        marked
    }

    pub(crate) fn remove(&self, name: &RefName, values: &[Value]) {
        let mut names = self.0.lock();
        let Some(marked) = names.get_mut(name) else { return };
        marked.retain(|value| !values.contains(value));
        if marked.is_empty() {
            names.remove(name);
        }
    }
}
