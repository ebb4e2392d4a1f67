//! Hands the objects of a node over to other members before it leaves.
//!
//! The receiver fetches an object, and writes it again with the next timestamp. It is then its writer in every
//! respect, and any write of a user since the first one still wins. The files of published versions move as plain
//! copies, which the receiver's collector keeps for as long as this node's would have.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::sync::Arc;

use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use velo_api::{Reason, StoredItem};
use velo_core::Core;
use velo_core::leaving::{Outcome, Roots, Successors, ensure_staying};
use velo_core::replication::{Replication, Rollouts};
use velo_core::retention::Retention;
use velo_http_server::content::as_blob;
use velo_object::{BlobId, Failure, NodeId, ObjectId, ObjectKind, SizedBlob};
use velo_order::Order as _;
use velo_peers::leaving::{LeavingRequest, MAX_VERSIONS};
use velo_peers::messages::PeerRequest;
use velo_peers::refs::RefName;
use velo_peers::replication::{Demand, Member};
use velo_peers::uploads::{
    MAX_BATCH_BLOBS, MAX_BATCH_RECORDS, Record, Reservation, Timestamp, UploadRequest, UploadResponse,
};
use velo_runtime::boxed;
use velo_runtime::polled::PolledTasks;

use super::acknowledgement::request_until_copied;
use super::content::ObjectReader;
use super::copier::RESPONSE_TIME;
use super::error::UploadError;
use super::pins::Pins;

const CONCURRENT_COPIES: usize = 8;
const CONCURRENT_RESERVATIONS: usize = 8;

/// An object that this node is responsible for.
struct Held {
    record: Record,
    content: SizedBlob,
    /// Some of the other members that have its content.
    holders: Vec<NodeId>,
    /// Whether no other copy counts, or is as safe as this one.
    is_last: bool,
}

/// Moves uploads away from this node, and takes those of others.
pub struct Handover {
    reader: Arc<ObjectReader>,
    pins: Arc<Pins>,
    replication: Arc<Replication>,
    retention: Arc<Retention>,
    rollouts: Arc<Rollouts>,
    /// The running adoptions, by the hash of their records.
    adoptions: PolledTasks<BlobId, Result<(), Failure>>,
}

impl Handover {
    pub(super) fn new(reader: Arc<ObjectReader>, pins: Arc<Pins>, core: &Core) -> Self {
        Self {
            reader,
            pins,
            replication: Arc::clone(&core.replication),
            retention: Arc::clone(&core.retention),
            rollouts: Arc::clone(&core.rollouts),
            adoptions: PolledTasks::default(),
        }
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

    /// Returns the objects that this node has written, and those of absent writers that it has pinned or alone.
    async fn held(&self) -> Result<Vec<Held>, UploadError> {
        self.pins.load().await?;
        let bases = &self.reader.bases;
        let node = bases.replica.cluster.node;
        let responsive = bases.replica.responsive();
        let mut records = Vec::new();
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
            let wanted: BTreeMap<_, _> =
                local.iter().map(|(_, content)| (as_blob(content.blob), 2)).collect();
            let found = self.retention.locator.holders(&wanted).await;
            let last =
                self.retention.copies.without_other_copy(&Vec::from_iter(wanted.keys().copied())).await;
            for (record, content) in local {
                let is_last = last.contains(&as_blob(content.blob));
                let holders = Vec::from_iter(
                    found[&as_blob(content.blob)].nodes.iter().copied().filter(|holder| *holder != node),
                );
                if record.timestamp.node == node || is_last || self.pins.contains(&content.blob) {
                    held.push(Held { record, content, holders, is_last });
                }
            }
        }
        Ok(held)
    }

    /// Returns the names with objects of which this node has the last copy.
    ///
    /// # Errors
    /// velod does not respond.
    #[boxed]
    pub async fn last_copies(&self) -> Result<Vec<StoredItem>, UploadError> {
        let mut items = BTreeMap::<RefName, StoredItem>::new();
        for Held { record, content, .. } in self.held().await?.into_iter().filter(|held| held.is_last) {
            let current = self.reader.bases.current(&record.name);
            let item = items.entry(record.name.clone()).or_insert_with(|| StoredItem {
                owners: vec![velo_socket::Owner::Upload.to_string()],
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

    /// Makes other members the writers of this node's objects, even of cached ones. Returns these members.
    ///
    /// # Errors
    /// velod does not respond.
    #[boxed]
    pub async fn move_objects(&self, outcome: &mut Outcome) -> Result<BTreeSet<NodeId>, UploadError> {
        let successors = Successors::of(&self.reader.bases.replica.cluster);
        let mut groups = BTreeMap::<(RefName, Vec<NodeId>), Vec<Record>>::new();
        for Held { record, holders, .. } in self.held().await? {
            groups.entry((record.name.clone(), holders)).or_default().push(record);
        }
        let mut receivers = BTreeSet::new();
        for ((name, holders), records) in groups {
            for batch in records.chunks(MAX_BATCH_RECORDS) {
                let nodes = successors.ranked(name.as_str(), &holders);
                let result = Successors::first(nodes, |node| self.give(node, batch)).await;
                receivers.extend(result.as_ref().ok());
                outcome.record(format_args!("uploads to {name}"), batch.len(), result);
            }
        }
        Ok(receivers)
    }

    /// Returns once a member or a user has written each of these objects again.
    async fn give(&self, node: NodeId, records: &[Record]) -> Result<(), Failure> {
        let replica = &self.reader.bases.replica;
        request_until_copied(replica, node, UploadRequest::Adopt(records.to_vec())).await?;
        let is_current = |record: &Record| {
            let current = record.object().and_then(|(key, ..)| self.record(&record.name, key));
            current.is_some_and(|current| current.timestamp == record.timestamp)
        };
        if records.iter().any(is_current) {
            replica.pull(node).await?;
        }
        if records.iter().any(is_current) {
            return Err(Failure::unavailable("another write of an object is in progress: try again"));
        }
        Ok(())
    }

    fn record(&self, name: &RefName, key: &str) -> Option<Record> {
        self.reader
            .bases
            .replica
            .storage
            .read(name, |journal| journal.get(key).map(|record| Record::clone(record)))
    }

    /// Has other nodes keep the objects that are pinned here, as their policies require. The placement itself covers
    /// only versions.
    pub(super) async fn confirm_policies(&self, is_strict: bool, outcome: &mut Outcome) {
        let storage = &self.reader.bases.replica.storage;
        let names = Vec::from_iter(storage.journals().iter().map(|(name, _)| name.clone()));
        for name in names {
            let mut blobs = storage.read(&name, |journal| {
                Vec::from_iter(journal.objects_from("").filter_map(|record| Some(record.object()?.1.blob)))
            });
            blobs.retain(|blob| self.pins.contains(blob));
            for demand in self.rollouts.promised_copies(&name).iter().filter(|_| !blobs.is_empty()) {
                let required = demand.required();
                match self.make_copies(&name, demand, &blobs).await {
                    Ok(counted) if counted < required => outcome.record_shortage(
                        format_args!("the uploads to {name}"),
                        &format!("{counted} of {required} copies are elsewhere"),
                        "no other node that is up can keep one",
                        is_strict,
                    ),
                    result => outcome.record(format_args!("a copy of the uploads to {name}"), 0, result),
                }
            }
        }
    }

    /// Copies blobs until a demand is met, or no successor adds to it. Returns how many of its copies exist.
    async fn make_copies(&self, name: &RefName, demand: &Demand, blobs: &[BlobId]) -> Result<u16, Failure> {
        let members = self.replication.members();
        let preferred = demand.preferred(&members);
        // Other nodes stand in for the preferred ones that are down or full.
        let mut nodes = Successors::of(&self.reader.bases.replica.cluster).ranked(name.as_str(), &[]);
        nodes.order_by_key(|node| !preferred.contains(node));
        let mut holders = Vec::<&Member>::new();
        loop {
            let counted = demand.provided_by(holders.iter().copied());
            nodes.retain(|node| {
                holders.iter().all(|holder| holder.node != *node)
                    && demand.provided_by(holders.iter().copied().chain(members.get(node))) > counted
            });
            if nodes.is_empty() {
                return Ok(counted);
            }
            let node = Successors::first(nodes.clone(), |node| self.copy(node, blobs)).await?;
            holders.extend(members.get(&node));
        }
    }

    /// Takes the publications out of `roots`, and moves their local files as those of uploads. Any other owner would keep
    /// their objects after these are deleted.
    ///
    /// # Errors
    /// velod does not respond, or a table cannot be read.
    #[boxed]
    pub async fn move_publications(
        &self,
        roots: &mut Roots,
        outcome: &mut Outcome,
    ) -> Result<(), UploadError> {
        let bases = &self.reader.bases;
        let mut published = BTreeSet::new();
        for (_, journal) in bases.replica.storage.journals().iter() {
            published.extend(
                journal
                    .published_ids()
                    .filter(|id| id.kind == ObjectKind::Tree && Some(*id) != journal.base_id()),
            );
        }
        // Another name that points to the same tree needs its own owner.
        let has_uploads =
            |name: &str| bases.replica.storage.journals().iter().any(|(other, _)| other.as_str() == name);
        published.retain(|id| {
            roots
                .get(id)
                .is_some_and(|owners| owners.iter().all(|owner| owner.name().is_some_and(has_uploads)))
        });
        let mut leases = Vec::new();
        for root in &published {
            roots.remove(root);
            let table = bases.content.load_table(*root).await?;
            let files = table.tree().packs().chain(table.tree().blobs()).map(|file| file.blob);
            for batch in Vec::from_iter(files.chain([root.blob])).chunks(MAX_BATCH_BLOBS) {
                let mut stats = bases.velod.stat(batch.to_vec()).await?.into_iter();
                let mut local = batch.to_vec();
                local.retain(|_| stats.next().flatten().is_some_and(|stat| stat.complete));
                leases.push(self.pins.lease(local).await?);
            }
        }
        if published.is_empty() { Ok(()) } else { self.move_versions(published, outcome).await }
    }

    /// Copies the files that uploads have pinned here for these versions.
    pub(super) async fn move_versions(
        &self,
        mut roots: BTreeSet<ObjectId>,
        outcome: &mut Outcome,
    ) -> Result<(), UploadError> {
        let bases = &self.reader.bases;
        let successors = &Successors::of(&bases.replica.cluster);
        roots.retain(|root| self.pins.contains(&root.blob));
        let mut names = BTreeMap::new();
        for (name, journal) in bases.replica.storage.journals().iter() {
            names.extend(journal.published_ids().chain(journal.base_id()).map(|id| (id, name.to_string())));
        }
        let mut archived = BTreeMap::<_, Vec<_>>::new();
        for (name, value) in self.retention.history.archived().await {
            archived.entry(value.id).or_default().push((name, value));
        }
        for root in roots {
            let mut files = BTreeSet::new();
            if root.kind == ObjectKind::Tree {
                let table = bases.content.load_table(root).await?;
                files.extend(table.tree().packs().chain(table.tree().blobs()).map(|file| file.blob));
            }
            let files = &Vec::from_iter(files.into_iter().filter(|blob| self.pins.contains(blob)));
            let versions = &archived.remove(&Some(root)).unwrap_or_default();
            // The receiver soon releases files unless it has their table, and knows a version that needs them.
            let attempt = |node| async move {
                self.copy(node, &[root.blob]).await?;
                for batch in versions.chunks(MAX_VERSIONS) {
                    successors
                        .ask(node, PeerRequest::Leaving(LeavingRequest::Versions(batch.to_vec())))
                        .await?;
                }
                self.copy(node, files).await
            };
            let nodes = successors.ranked(names.get(&root).map_or("", String::as_str), &[]);
            outcome.record(root, 0, Successors::first(nodes, attempt).await);
        }
        Ok(())
    }

    /// Has a member pin those of the blobs that are here.
    async fn copy(&self, node: NodeId, blobs: &[BlobId]) -> Result<(), Failure> {
        let bases = &self.reader.bases;
        for batch in blobs.chunks(MAX_BATCH_BLOBS) {
            let stats = bases.velod.stat(batch.to_vec()).await?;
            let contents = Vec::from_iter(batch.iter().zip(stats).filter_map(|(blob, stat)| {
                Some(SizedBlob { blob: *blob, size_bytes: stat.filter(|stat| stat.complete)?.size_bytes? })
            }));
            let copy = |content| request_until_copied(&bases.replica, node, UploadRequest::Copy(content));
            stream::iter(contents).map(Ok).try_for_each_concurrent(CONCURRENT_COPIES, copy).await?;
        }
        Ok(())
    }

    /// Makes sure that a member has all records of this node's journals.
    #[boxed]
    pub async fn push_journals(&self, node: NodeId) -> Result<(), Failure> {
        let replica = &self.reader.bases.replica;
        let digest = replica.storage.journals().digest();
        let UploadResponse::Buckets(buckets) = replica.request(node, UploadRequest::Compare(digest)).await?
        else {
            return Err(replica.cluster.peers().unexpected(node).into());
        };
        // `differing` would skip the buckets that are empty there.
        let buckets = Vec::from_iter(buckets.into_iter().map(|hash| hash.max(1)));
        let mut pages = replica.storage.journals().differing(&buckets);
        while let Some(from) = pages.pop() {
            let (records, next) = replica.storage.journals().missing(from, &[], MAX_BATCH_RECORDS);
            pages.extend(next);
            if !records.is_empty() {
                request_until_copied(replica, node, UploadRequest::Push(records)).await?;
            }
        }
        Ok(())
    }

    /// Runs `attempt` with a successor for a name, if this node may be removed at any moment.
    async fn write_through<F: Future<Output = Result<(), Failure>>>(
        &self,
        name: &RefName,
        attempt: impl Fn(NodeId) -> F,
    ) -> Result<(), UploadError> {
        let cluster = &self.reader.bases.replica.cluster;
        if !velo_core::leaving::must_hand_over_write(cluster) {
            return Ok(());
        }
        let result = Successors::first(Successors::of(cluster).ranked(name.as_str(), &[]), attempt).await;
        result
            .map(drop)
            .map_err(|failure| UploadError::Unavailable(format!("this node is leaving, and {failure}")))
    }

    /// Copies files before a record or a version refers to them, if this node has finished leaving.
    pub(super) async fn before_write(&self, name: &RefName, blobs: &[BlobId]) -> Result<(), UploadError> {
        self.write_through(name, |node| self.copy(node, blobs)).await
    }

    /// Hands a committed write over, if this node has finished leaving.
    pub(super) async fn after_write(&self, name: &RefName, key: &str) -> Result<(), UploadError> {
        let own = self.reader.bases.replica.cluster.node;
        let attempt = |node| async move {
            self.push_journals(node).await?;
            match self
                .record(name, key)
                .filter(|record| record.timestamp.node == own && record.object().is_some())
            {
                Some(record) => self.give(node, &[record]).await,
                None => Ok(()),
            }
        };
        self.write_through(name, attempt).await
    }

    /// Handles [`UploadRequest::Adopt`]. Returns false if that takes long, and continues meanwhile.
    pub(super) async fn handle_adopt(
        self: &Arc<Self>,
        from: NodeId,
        records: Vec<Record>,
    ) -> Result<bool, Failure> {
        ensure_staying(&self.reader.bases.replica.cluster)?;
        let this = Arc::clone(self);
        let key = BlobId::of(&velo_peers::messages::encode(&records));
        let adopt = async move {
            this.adopt(from, records).await?;
            ensure_staying(&this.reader.bases.replica.cluster)
        };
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
