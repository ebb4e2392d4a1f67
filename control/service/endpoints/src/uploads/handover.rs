//! Hands the objects of a node over to other members before it leaves.
//!
//! The receiver fetches an object, and writes it again with the next timestamp. It is then its writer in every respect, and
//! any write of a user since the first one still wins.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use velo_api::{Reason, StoredItem};
use velo_core::retention::Retention;
use velo_http_server::content::as_blob;
use velo_object::{BlobId, Failure, NodeId, ObjectId, SizedBlob};
use velo_peers::refs::RefName;
use velo_peers::uploads::{
    MAX_BATCH_BLOBS, MAX_BATCH_RECORDS, Record, Reservation, Timestamp, UploadRequest,
};
use velo_runtime::boxed;
use velo_runtime::polled::PolledTasks;

use super::acknowledgement::request_until_copied;
use super::content::ObjectReader;
use super::copier::RESPONSE_TIME;
use super::error::UploadError;
use super::pins::Pins;

/// Maximum number of passes, each of which moves the objects that were written during the one before.
const MAX_PASSES: usize = 8;
const CONCURRENT_RESERVATIONS: usize = 8;

/// An object that this node is responsible for.
struct Held {
    record: Record,
    content: SizedBlob,
    /// Some of the other members that have its content.
    holders: Vec<NodeId>,
}

/// Moves uploads away from this node, and takes those of others.
pub struct Handover {
    reader: Arc<ObjectReader>,
    pins: Arc<Pins>,
    retention: Arc<Retention>,
    /// The running adoptions, by the hash of their records.
    adoptions: PolledTasks<BlobId, Result<(), Failure>>,
}

impl Handover {
    pub(super) fn new(reader: Arc<ObjectReader>, pins: Arc<Pins>, retention: Arc<Retention>) -> Self {
        Self { reader, pins, retention, adoptions: PolledTasks::default() }
    }

    /// Returns the directories that were put, and that uploads have changed since.
    pub fn bases(&self) -> HashSet<ObjectId> {
        self.reader
            .bases
            .replica
            .storage
            .journals()
            .iter()
            .filter_map(|(_, journal)| journal.base_id())
            .collect()
    }

    /// Returns the objects that this node has written, and those of absent writers of which it has the only copy.
    async fn held(&self) -> Result<Vec<Held>, UploadError> {
        let bases = &self.reader.bases;
        let (node, responsive, mut records) =
            (bases.replica.cluster.node, bases.replica.responsive(), Vec::new());
        for (_, journal) in bases.replica.storage.journals().iter() {
            let unattended =
                journal.objects_from("").filter(|record| !responsive.contains(&record.timestamp.node));
            records.extend(unattended.filter_map(|record| Some((Record::clone(record), record.object()?.1))));
        }
        let mut held = Vec::new();
        for batch in records.chunks(MAX_BATCH_BLOBS) {
            let stats = bases.velod.stat(batch.iter().map(|(_, content)| content.blob).collect()).await?;
            let local =
                batch.iter().zip(stats).filter(|(_, stat)| stat.as_ref().is_some_and(|stat| stat.complete));
            let local = Vec::from_iter(local.map(|(object, _)| object.clone()));
            let wanted = local.iter().map(|(_, content)| (as_blob(content.blob), 2)).collect();
            let found = self.retention.locator.holders(&wanted).await;
            for (record, content) in local {
                let holders = Vec::from_iter(
                    found[&as_blob(content.blob)].nodes.iter().copied().filter(|holder| *holder != node),
                );
                if record.timestamp.node == node || holders.is_empty() {
                    held.push(Held { record, content, holders });
                }
            }
        }
        Ok(held)
    }

    /// Returns the names with objects that no other reachable member has.
    ///
    /// # Errors
    /// velod does not respond.
    #[boxed]
    pub async fn last_copies(&self) -> Result<Vec<StoredItem>, UploadError> {
        let mut items = BTreeMap::<RefName, StoredItem>::new();
        for Held { record, content, .. } in
            self.held().await?.into_iter().filter(|held| held.holders.is_empty())
        {
            let current = self.reader.bases.current(&record.name);
            let item = items.entry(record.name.clone()).or_insert_with(|| StoredItem {
                id: current.as_ref().and_then(|value| value.id).unwrap_or(as_blob(content.blob)).to_string(),
                name: Some(record.name.into()),
                version: current.map(|value| value.version),
                reason: Reason::Upload,
                pinned_ms: None,
                used_ms: None,
                bytes: 0,
            });
            item.bytes += content.size_bytes;
        }
        Ok(items.into_values().collect())
    }

    /// Makes other members the writers of this node's objects, also if they are cached somewhere. Returns these members.
    ///
    /// # Errors
    /// No member takes the objects, or new ones keep arriving.
    #[boxed]
    pub async fn move_away(&self) -> Result<BTreeSet<NodeId>, UploadError> {
        let (replica, mut receivers) = (&self.reader.bases.replica, BTreeSet::new());
        for _ in 0..MAX_PASSES {
            let mut batches = BTreeMap::<NodeId, Vec<Record>>::new();
            for Held { record, holders, .. } in self.held().await? {
                let receiver = self
                    .retention
                    .copies
                    .successor(&holders)
                    .map_err(|failure| UploadError::Unavailable(failure.message))?;
                batches.entry(receiver).or_default().push(record);
            }
            if batches.is_empty() {
                return Ok(receivers);
            }
            for (receiver, records) in batches {
                for batch in records.chunks(MAX_BATCH_RECORDS) {
                    let request = UploadRequest::Adopt(batch.to_vec());
                    request_until_copied(replica, receiver, request)
                        .await
                        .map_err(|failure| UploadError::Unavailable(failure.message))?;
                }
                receivers.insert(receiver);
            }
        }
        Err(UploadError::Unavailable("clients keep uploading through this node: stop them first".to_owned()))
    }

    /// Handles [`UploadRequest::Adopt`]. Returns false if that takes long, and continues meanwhile.
    pub(super) async fn handle_adopt(
        self: &Arc<Self>,
        from: NodeId,
        records: Vec<Record>,
    ) -> Result<bool, Failure> {
        let (this, key) = (Arc::clone(self), BlobId::of(&velo_peers::messages::encode(&records)));
        let adopt = async move { Ok(this.adopt(from, records).await?) };
        Ok(self.adoptions.poll(key, RESPONSE_TIME, adopt).await.transpose()?.is_some())
    }

    async fn adopt(&self, from: NodeId, records: Vec<Record>) -> Result<(), UploadError> {
        let replica = &self.reader.bases.replica;
        let contents = Vec::from_iter(records.iter().filter_map(|record| Some(record.object()?.1)));
        self.reader.fetch_from(from, &contents).await?;
        let _lease = self.pins.lease(contents.iter().map(|content| content.blob).collect()).await?;
        let reserve = |mut record: Record| async move {
            let Some(key) = record.object().map(|(key, ..)| key.to_owned()) else { return Ok(None) };
            let replaces = Some(record.timestamp);
            record.timestamp = Timestamp::after(replaces, replica.cluster.node, 0);
            let reservation =
                Reservation { name: record.name.clone(), key, timestamp: record.timestamp, replaces };
            Ok::<_, UploadError>(replica.reserve(reservation).await?.ok().map(|()| record))
        };
        let reserved: Vec<_> =
            stream::iter(records).map(reserve).buffered(CONCURRENT_RESERVATIONS).try_collect().await?;
        replica.commit(reserved.into_iter().flatten().collect()).await
    }
}
