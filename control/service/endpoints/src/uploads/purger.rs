//! The part of the uploads in a purge.

use std::collections::{BTreeSet, HashSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use velo_core::retention::PurgeUploads;
use velo_object::{BlobId, Failure, NodeId, ObjectId};
use velo_peers::refs::RefName;
use velo_peers::retention::order::{Relation, Remains, Use};
use velo_peers::uploads::Version;

use super::bases::Bases;
use super::collector::Collector;

/// The multipart uploads of an endpoint.
pub(crate) trait OpenUploads: Send + Sync {
    /// Returns whether an upload to this name is open.
    fn contains(&self, name: &RefName) -> bool;

    /// Aborts the uploads to a name that have at least this age.
    fn abort_older(&self, name: &RefName, age: Duration);
}

/// Finds and discards the uploads of a name.
pub(crate) struct Purger {
    bases: Arc<Bases>,
    collector: Arc<Collector>,
    endpoints: Mutex<Vec<Weak<dyn OpenUploads>>>,
}

impl Purger {
    pub(super) fn new(bases: Arc<Bases>, collector: Arc<Collector>) -> Self {
        Self { bases, collector, endpoints: Mutex::default() }
    }

    /// Includes the multipart uploads of an endpoint for as long as it exists.
    pub(crate) fn attach(&self, uploads: Weak<dyn OpenUploads>) {
        let mut endpoints = self.endpoints.lock();
        endpoints.retain(|endpoint| endpoint.strong_count() > 0);
        endpoints.push(uploads);
    }

    fn endpoints(&self) -> Vec<Arc<dyn OpenUploads>> {
        self.endpoints.lock().iter().filter_map(Weak::upgrade).collect()
    }
}

#[async_trait]
impl PurgeUploads for Purger {
    async fn pull(&self, node: NodeId) -> Result<(), Failure> {
        Ok(self.bases.replica.pull(node).await?)
    }

    async fn remains(&self, name: &RefName) -> Result<Remains, Failure> {
        let storage = &self.bases.replica.storage;
        let has_uploads =
            self.bases.has_journal(name) || self.endpoints().iter().any(|open| open.contains(name));
        let mut remains = storage.read(name, |journal| Remains {
            ids: journal.published_ids().chain(journal.base_id()).collect(),
            objects: journal.objects_from("").filter_map(|record| Some(record.object()?.1.blob)).collect(),
            has_uploads,
        });
        remains.objects.extend(storage.replaced.of(name).await?);
        remains.objects.remove(&BlobId::of(b""));
        Ok(remains)
    }

    fn bases(&self, ids: &BTreeSet<ObjectId>) -> Vec<Use> {
        let journals = self.bases.replica.storage.journals();
        let bases = journals.iter().filter_map(|(name, journal)| Some((name, journal.base_id()?)));
        bases
            .filter(|(_, id)| ids.contains(id))
            .map(|(name, id)| Use::new(name, id, Relation::Base))
            .collect()
    }

    async fn discard(&self, name: &RefName) -> Result<(), Failure> {
        let timestamp = self.bases.timestamp(name);
        let removal =
            self.bases.current(name).map_or(Version { id: None, number: 0 }, |value| (&value).into());
        if self.bases.has_journal(name) && removal.id.is_none() {
            self.bases.discard_uploads(name.clone(), timestamp, removal).await?;
        }
        Ok(())
    }

    fn abort(&self, name: &RefName, age: Duration) {
        self.endpoints().iter().for_each(|open| open.abort_older(name, age));
    }

    async fn needed(&self) -> Result<HashSet<BlobId>, Failure> {
        Ok(self.collector.mark().await?)
    }
}
