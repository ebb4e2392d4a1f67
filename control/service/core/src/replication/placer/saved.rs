//! Asks the backup for the earlier versions that a policy must copy, and that no member may know.
//!
//! Only the members that a policy prefers ask, and only while they lack a version. A member that has fetched one remembers it.

use std::time::{Duration, Instant};

use velo_peers::refs::{RefName, Value};

use super::Placer;
use crate::replication::service::now;

/// Time for which the answer of the backup is used.
const ANSWER_TIME: Duration = Duration::from_secs(600);

/// The versions that the backup has listed for a name.
pub(super) struct Listed {
    versions: Vec<Value>,
    /// The time of the last question.
    asked: Instant,
}

impl Placer {
    /// Returns the kept versions of a name that this node knows only from the backup.
    pub(super) fn saved_versions(&self, name: &RefName) -> Vec<Value> {
        let listed = self.listed.lock().get(name).map(|listed| listed.versions.clone());
        listed.map(|versions| self.versions.kept_among_saved(name, &versions)).unwrap_or_default()
    }

    /// Has the backup asked for a name if that is due, or forgets its answer if this node has no use for it.
    pub(super) fn follow_backup(&self, name: &RefName, is_preferred: bool) {
        if !(is_preferred && self.copies_kept_versions && self.versions.may_lack_saved(name)) {
            self.listed.lock().remove(name);
            return;
        }
        let mut all = self.listed.lock();
        if all.get(name).is_none_or(|listed| listed.asked + ANSWER_TIME <= now()) {
            all.entry(name.clone()).or_insert(Listed { versions: Vec::new(), asked: now() }).asked = now();
            self.unlisted.lock().insert(name.clone());
            self.listing_wanted.notify_one();
        }
    }

    pub(super) async fn listing_loop(&self) {
        loop {
            let Some(name) = self.unlisted.lock().pop_first() else {
                self.listing_wanted.notified().await;
                continue;
            };
            let versions = self.versions.saved(&name).await;
            if let Some(listed) = self.listed.lock().get_mut(&name) {
                listed.versions = versions;
            }
            self.names.written_names.lock().insert(name);
            self.replication.changed.notify_one();
        }
    }
}
