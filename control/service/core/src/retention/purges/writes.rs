//! The writes of names that are under way, and the content for which a purge is being prepared.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_object::ObjectId;
use velo_peers::refs::RefName;
use velo_peers::retention::order::{Relation, Use};
use velo_socket::Claim;

use crate::retention::history::History;

/// Time within which the order follows its fence, and a write its claim.
const LIFETIME: Duration = Duration::from_mins(10);
/// Time within which a write follows its pin, unless the writer holds the content.
const WRITE_GRACE: Duration = Duration::from_secs(30);

/// A write that points a name to some content.
#[derive(Clone)]
pub(super) struct Write {
    pub(super) name: RefName,
    pub(super) id: ObjectId,
    /// The version of the name when it began.
    pub(super) after_version: u64,
}

impl Write {
    /// The archive counts too, because the record of a busy name soon drops the version.
    fn has_taken_effect(&self, history: &History) -> bool {
        let values = history.local(&self.name);
        values.iter().any(|value| value.version > self.after_version && value.id == Some(self.id))
    }
}

#[derive(Default)]
struct State {
    running: BTreeMap<u64, Write>,
    promised: Vec<(Write, Instant)>,
    fenced: HashMap<ObjectId, Instant>,
    /// The time at which each new pin for a version of purged content was first seen.
    pinned: HashMap<(ObjectId, Claim), Instant>,
}

/// The writes of this node, and those of other members that rely on its copies.
#[derive(Default)]
pub(super) struct Writes(Mutex<State>);

/// Keeps purges from erasing the content of a write until it is dropped.
pub struct WriteGuard<'a> {
    writes: &'a Writes,
    key: u64,
}

impl Drop for WriteGuard<'_> {
    fn drop(&mut self) {
        self.writes.0.lock().running.remove(&self.key);
    }
}

impl Writes {
    pub(super) fn begin(&self, write: Write) -> WriteGuard<'_> {
        let running = &mut self.0.lock().running;
        let key = running.keys().next_back().map_or(0, |last| last + 1);
        running.insert(key, write);
        WriteGuard { writes: self, key }
    }

    pub(super) fn promise(&self, write: Write) {
        let promised = &mut self.0.lock().promised;
        promised.retain(|(_, since)| since.elapsed() < LIFETIME);
        promised.push((write, Instant::now()));
    }

    pub(super) fn fence(&self, ids: &BTreeSet<ObjectId>) {
        let fenced = &mut self.0.lock().fenced;
        fenced.retain(|_, since| since.elapsed() < LIFETIME);
        fenced.extend(ids.iter().map(|id| (*id, Instant::now())));
    }

    pub(super) fn is_fenced(&self, id: &ObjectId) -> bool {
        self.0.lock().fenced.get(id).is_some_and(|since| since.elapsed() < LIFETIME)
    }

    /// Returns whether a pin is so new that its write may be yet to come.
    pub(super) fn may_follow(&self, id: ObjectId, claim: &Claim) -> bool {
        let pinned = &mut self.0.lock().pinned;
        pinned.retain(|_, since| since.elapsed() < LIFETIME);
        pinned.entry((id, claim.clone())).or_insert_with(Instant::now).elapsed() < WRITE_GRACE
    }

    /// Returns the writes of this content that the names do not show yet.
    pub(super) fn pending(&self, ids: &BTreeSet<ObjectId>, history: &History) -> Vec<Use> {
        let mut state = self.0.lock();
        state
            .promised
            .retain(|(write, since)| since.elapsed() < LIFETIME && !write.has_taken_effect(history));
        let running = state.running.values().map(|write| (write, Relation::Writing));
        running
            .chain(state.promised.iter().map(|(write, _)| (write, Relation::Promised)))
            .filter(|(write, _)| ids.contains(&write.id) && !write.has_taken_effect(history))
            .map(|(write, relation)| Use::new(&write.name, write.id, relation))
            .collect()
    }
}
