//! Asks the backup for the earlier versions that a policy must copy, and that no member may know.
//!
//! Only the members that a policy prefers ask, and only while they lack a version. A member that has fetched one remembers it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;
use velo_object::ObjectId;
use velo_order::Order as _;
use velo_peers::refs::{HISTORY, RefName, Value};
use velo_peers::replication::{Demand, Purpose};

use super::Versions;
use crate::replication::service::now;

/// Time for which the answer of the backup is used.
const ANSWER_TIME: Duration = Duration::from_secs(3600);
/// The pause after a question that the backup has not answered.
const RETRY_PAUSE: Duration = Duration::from_secs(50);
/// Versions without a source take turns. On average, one of a name gives its place to another in this time.
const TURN_TIME: Duration = Duration::from_secs(2);

/// The versions that the backup has listed for a name.
struct Listed {
    versions: Vec<Value>,
    /// The time of the next question.
    due: Instant,
    /// The time at which some content has last moved to the end, because a review found no source for it.
    missed: HashMap<ObjectId, Instant>,
}

/// The placer's view of the backup.
pub(super) struct SavedVersions {
    versions: Arc<dyn Versions>,
    /// The answers for the names of which this node lacks a kept version.
    listed: Mutex<BTreeMap<RefName, Listed>>,
    /// The names for which the backup is to be asked.
    unlisted: Mutex<BTreeSet<RefName>>,
    listing_wanted: Notify,
}

impl SavedVersions {
    pub(super) fn new(versions: Arc<dyn Versions>) -> Self {
        Self { versions, listed: Mutex::default(), unlisted: Mutex::default(), listing_wanted: Notify::new() }
    }

    /// Returns the next kept versions of a name that this node knows only from the backup. They are few, because each
    /// review of one asks the origin for all its files. Those without a source come last, or they would block the rest.
    pub(super) fn next(&self, name: &RefName) -> Vec<Value> {
        let listed =
            self.listed.lock().get(name).map(|listed| (listed.versions.clone(), listed.missed.clone()));
        let Some((versions, missed)) = listed else { return Vec::new() };
        let mut kept = self.versions.kept_among_saved(name, &versions);
        kept.order_by_key(|value| (value.id.and_then(|id| missed.get(&id)), Reverse(value.version)));
        kept.truncate(HISTORY);
        kept
    }

    /// Moves a version without a source to the end of [`Self::next`]. Returns false if that is not due yet.
    pub(super) fn note_missing(&self, name: &RefName, id: ObjectId) -> bool {
        let mut all = self.listed.lock();
        let has_id = |listed: &&mut Listed| listed.versions.iter().any(|value| value.id == Some(id));
        let Some(Listed { missed, .. }) = all.get_mut(name).filter(has_id) else { return false };
        let is_due = missed.get(&id).is_none_or(|time| *time + TURN_TIME * missed.len() as u32 <= now());
        if is_due {
            missed.insert(id, now());
        }
        is_due
    }

    /// Returns the one of them that has this content.
    pub(super) fn find(&self, name: &RefName, id: ObjectId) -> Option<Value> {
        self.next(name).into_iter().find(|value| value.id == Some(id))
    }

    /// Returns the ids that only the rules of backed-up names keep, that have left the records, and that the backup lists.
    pub(super) async fn old_and_saved(&self, demands: Vec<(ObjectId, Vec<Demand>)>) -> HashSet<ObjectId> {
        let name_if_old = |demand: Demand| {
            let is_old = matches!(demand.purpose, Purpose::Kept { is_archived: true, .. });
            demand.name.filter(|name| is_old && self.versions.has_backup(name))
        };
        let mut by_name = BTreeMap::<RefName, HashSet<ObjectId>>::new();
        for (id, demands) in demands {
            let names: Option<Vec<RefName>> = demands.into_iter().map(name_if_old).collect();
            names.into_iter().flatten().for_each(|name| _ = by_name.entry(name).or_default().insert(id));
        }
        let mut saved = HashSet::new();
        let mut unsaved = HashSet::new();
        for (name, ids) in by_name {
            let versions = self.versions.saved(&name).await.unwrap_or_default();
            let listed: HashSet<ObjectId> = versions.iter().filter_map(|value| value.id).collect();
            saved.extend(&ids & &listed);
            unsaved.extend(&ids - &listed);
        }
        &saved - &unsaved
    }

    /// Has the backup asked for a name if that is due, or forgets its answer if this node has no use for it.
    pub(super) fn follow(&self, name: &RefName, takes_copies: bool) {
        if !(takes_copies && self.versions.may_lack_saved(name)) {
            self.listed.lock().remove(name);
            return;
        }
        let now = now();
        let mut all = self.listed.lock();
        let unasked = || Listed { versions: Vec::new(), due: now, missed: HashMap::new() };
        let listed = all.entry(name.clone()).or_insert_with(unasked);
        if listed.due <= now {
            listed.due = now + ANSWER_TIME;
            self.unlisted.lock().insert(name.clone());
            self.listing_wanted.notify_one();
        }
    }

    /// Asks the backup, and reports each name afterwards. Never returns.
    pub(super) async fn listing_loop(&self, report: impl Fn(RefName)) {
        loop {
            let Some(name) = self.unlisted.lock().pop_first() else {
                self.listing_wanted.notified().await;
                continue;
            };
            // An empty mount point lists nothing.
            let versions = self.versions.saved(&name).await.filter(|versions| !versions.is_empty());
            if let Some(listed) = self.listed.lock().get_mut(&name) {
                match versions {
                    Some(versions) => listed.versions = versions,
                    None => listed.due = now() + RETRY_PAUSE,
                }
            }
            report(name);
        }
    }
}
