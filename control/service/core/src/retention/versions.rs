//! Tells replication which versions the rules keep.

use std::collections::HashSet;
use std::sync::Arc;

use async_trait::async_trait;
use velo_object::ObjectId;
use velo_peers::refs::{RefName, Value};
use velo_runtime::now_ms;

use super::Retention;
use super::history::Removals;
use crate::replication::Versions;
use crate::table::AnyTable;
use crate::velod::VelodError;

#[async_trait]
impl Versions for Arc<Retention> {
    fn known(&self, name: &RefName) -> Vec<Value> {
        self.history.local(name)
    }

    fn purged(&self, name: &RefName) -> HashSet<ObjectId> {
        let versions = self.known(name);
        let purged = self.purges.purged_versions(name, &versions);
        let mut seen = HashSet::new();
        // Content that was written again after its purge has a newer version.
        let newest = versions.iter().filter(|value| seen.insert(value.id));
        newest.filter(|value| purged.contains(&value.version)).filter_map(|value| value.id).collect()
    }

    fn retained(&self, name: &RefName) -> HashSet<ObjectId> {
        let mut retained = self.history.retained(name);
        if retained.len() > 1 {
            let purged = self.purged(name);
            retained.retain(|id| !purged.contains(id));
        }
        retained
    }

    fn unexpired(&self, name: &RefName) -> HashSet<ObjectId> {
        match self.history.rule(name).filter(|rule| rule.age_ms > 0) {
            Some(rule) => rule.retained(&self.known(name), self.history.ages.now_ms().unwrap_or_else(now_ms)),
            None => self.history.retained(name),
        }
    }

    fn has_backup(&self, name: &RefName) -> bool {
        self.history.backup.policy(name).is_some()
    }

    fn may_lack_saved(&self, name: &RefName) -> bool {
        Retention::may_lack_saved(self, name)
    }

    async fn saved(&self, name: &RefName) -> Option<Vec<Value>> {
        self.history.backup.service()?.saved_versions(name, false).await
    }

    fn kept_among_saved(&self, name: &RefName, saved: &[Value]) -> Vec<Value> {
        Retention::kept_among_saved(self, name, saved)
    }

    fn has_ended_by_removal(&self, name: &RefName, id: ObjectId) -> bool {
        self.history.ended_by_removal(name, Removals::AfterGrace).contains(&id)
    }

    async fn removed_names(&self) -> Result<Vec<(RefName, u64)>, VelodError> {
        self.collector.rules.removed_names().await
    }

    async fn end_removed(&self, names: Vec<RefName>) -> bool {
        self.collector.rules.end_removed(names).await
    }

    fn rule_changes(&self) -> u64 {
        let rules = self.history.rules.lock().change_count();
        let orders = self.purges.log().orders.lock().change_count();
        rules + orders + self.purges.log().timed.lock().change_count()
    }

    async fn remember(&self, name: RefName, value: Value) -> Result<(), VelodError> {
        self.history.replaced.dropped.lock().push((name, value));
        self.history.update().await
    }

    async fn catch_up(&self, tables: &[&dyn AnyTable]) -> bool {
        self.history.confirm(tables).await.is_ok()
    }

    async fn is_spread(&self, id: ObjectId) -> bool {
        self.locator.is_spread(id).await
    }
}
