//! Connects the parts of the service, and has its interface to names, peers and the daemon.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures_util::{StreamExt as _, stream};
use velo_api::PathFilter;
use velo_core::Core;
use velo_core::leaving::Outcome;
use velo_core::loops::Loops;
use velo_core::replication::Rollouts;
use velo_core::room::Room;
use velo_core::velod::VelodError;
use velo_http_server::ContentReader;
use velo_object::{Failure, NodeId, ObjectId};
use velo_peers::refs::{Change, RefName, RefState};
use velo_peers::uploads::{MAX_BATCH_RECORDS, UploadRequest, UploadResponse, Version};
use velo_runtime::boxed;

use super::bases::Bases;
use super::collector::Collector;
use super::content::ObjectReader;
use super::copier::Copier;
use super::error::{UploadError, uninterrupted};
use super::handover::Handover;
use super::pins::Pins;
use super::publisher::Publisher;
use super::purger::Purger;
use super::replica::Replica;
use super::storage::Storage;
use super::tree;
use super::write::Writer;

/// Maximum wait of an S3 request for the synchronisation at the start.
const READY_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after the start for which names wait for it. They must stay usable if no member responds.
const STARTUP_DELAY: Duration = Duration::from_secs(2);
/// Maximum wait of a listing of names for their publication.
const LISTING_TIMEOUT: Duration = Duration::from_secs(3);
const CONCURRENT_PUBLICATIONS: usize = 8;

/// The objects of the bucket `velo`.
pub struct Uploads {
    pub(super) bases: Arc<Bases>,
    pub(super) reader: Arc<ObjectReader>,
    pub(super) pins: Arc<Pins>,
    pub(super) writer: Writer,
    pub(super) publisher: Arc<Publisher>,
    pub(super) collector: Arc<Collector>,
    pub(crate) purger: Arc<Purger>,
    pub(super) rollouts: Arc<Rollouts>,
    pub(super) backup: Arc<velo_core::backup::Backup>,
    copier: Arc<Copier>,
    pub(crate) room: Room,
    /// The objects of a node that leaves.
    pub handover: Arc<Handover>,
}

impl Uploads {
    /// Loads the stored journals.
    #[boxed]
    pub async fn load(core: &Core) -> Result<Arc<Self>, VelodError> {
        let cluster = Arc::clone(&core.cluster);
        let names = Arc::clone(&core.names);
        let transfers = Arc::clone(&core.transfers);
        let velod = cluster.peers().velod;
        let replica = Arc::new(Replica::new(cluster, Storage::load(velod.clone()).await?));
        let bases =
            Arc::new(Bases::new(replica, names, ContentReader::new(velod.clone(), Arc::clone(&transfers))));
        let reader = Arc::new(ObjectReader { bases: Arc::clone(&bases), transfers });
        let pins = Arc::new(Pins::new(velod));
        let collector = Arc::new(Collector::new(Arc::clone(&reader), Arc::clone(&pins), core));
        let purger = Arc::new(Purger::new(Arc::clone(&bases), Arc::clone(&collector)));
        core.retention.purges.attach(Arc::<Purger>::downgrade(&purger));
        core.access.payers.attach(Arc::<Bases>::downgrade(&bases));
        let handover = Arc::new(Handover::new(Arc::clone(&reader), Arc::clone(&pins), core));
        let publisher = Publisher::new(Arc::clone(&reader), Arc::clone(&pins), Arc::clone(&handover), core);
        Ok(Arc::new(Self {
            purger,
            writer: Writer::new(Arc::clone(&bases)),
            publisher: Arc::new(publisher),
            collector,
            copier: Arc::new(Copier::new(Arc::clone(&reader), Arc::clone(&pins), core)),
            room: core.room.clone(),
            handover,
            rollouts: Arc::clone(&core.rollouts),
            backup: Arc::clone(&core.backup),
            bases,
            reader,
            pins,
        }))
    }

    /// Pauses requests until the journals have caught up, and then starts the loops.
    pub fn start_loops(self: &Arc<Self>, loops: &Loops) {
        const NAME: &str = "upload_catch_up";
        if !loops.includes(NAME) {
            return;
        }
        self.bases.replica.is_ready.send_replace(false);
        let this = Arc::clone(self);
        let loops = loops.clone();
        velo_runtime::spawn_critical(NAME, async move {
            loops.caught_up().await;
            let replica = &this.bases.replica;
            replica.catch_up().await;
            replica.is_ready.send_replace(true);
            loops.start("upload_pull", replica, |replica| async move { replica.pull_loop().await });
            loops.start("upload_push", replica, |replica| async move { replica.repair_loop().await });
            loops.start("upload_publisher", &this, |this| async move { this.publisher.publish_loop().await });
            loops.start("upload_collector", &this, |this| async move { this.collector.collect_loop().await });
            loops.start("upload_copies", &this, |this| async move { this.copier.copy_loop().await });
            loops.start("upload_repair", &this, |this| async move { this.copier.repair_loop().await });
        });
    }

    pub(super) async fn wait_until_ready(&self) -> Result<(), UploadError> {
        let mut is_ready = self.bases.replica.is_ready.subscribe();
        let result = tokio::time::timeout(READY_TIMEOUT, is_ready.wait_for(|is_ready| *is_ready)).await;
        let reason = "this node has just started, and is still receiving the list of uploads: try again";
        result.map(drop).map_err(|_| UploadError::Unavailable(reason.to_owned()))
    }

    /// Waits for the synchronisation at the start, but only briefly unless the name has uploads.
    async fn has_uploads(&self, name: &RefName) -> Result<bool, UploadError> {
        if name.as_str().contains(':') {
            let deadline = self.bases.replica.cluster.started + STARTUP_DELAY;
            let _ = tokio::time::timeout_at(deadline.into(), self.wait_until_ready()).await;
        }
        if self.bases.has_journal(name) { self.wait_until_ready().await.map(|()| true) } else { Ok(false) }
    }

    /// Makes the value of a name contain all acknowledged uploads. Call it before the name is resolved.
    #[boxed]
    pub async fn publish(&self, name: &RefName) -> Result<(), UploadError> {
        if self.has_uploads(name).await? { self.publisher.publish(name).await } else { Ok(()) }
    }

    /// Builds a tree with the selected files of a name and all its large ones, without publishing it. It serves readers
    /// while a lost object prevents the publication.
    #[boxed]
    pub async fn build_part(
        &self,
        name: &RefName,
        filter: &PathFilter,
    ) -> Result<Option<ObjectId>, UploadError> {
        if !self.has_uploads(name).await? {
            return Ok(None);
        }
        self.bases.rebase(name).await?;
        let (base, changes): (_, Vec<_>) = self
            .bases
            .replica
            .storage
            .read(name, |journal| (journal.base_id(), journal.changes().cloned().collect()));
        tree::build(&self.reader, name, &self.bases.load(base).await?, &changes, filter).await
    }

    /// Publishes the names with a prefix. Those that fail keep their last version.
    #[boxed]
    pub async fn publish_prefix(&self, prefix: &str) {
        self.publish_each(self.publisher.outdated(|name, _| name.as_str().starts_with(prefix))).await;
    }

    /// Returns the names whose current version lacks some of their uploads, each with the failure of its publication.
    pub fn unpublished(&self) -> Vec<(RefName, Option<String>)> {
        let names = self.publisher.outdated(|_, _| true);
        names.into_iter().map(|name| (name.clone(), self.publisher.failure(&name))).collect()
    }

    /// Creates the names with a prefix that have only unpublished uploads, so that a listing shows them.
    #[boxed]
    pub async fn publish_new(&self, prefix: &str) {
        let mut names = self.publisher.outdated(|name, _| name.as_str().starts_with(prefix));
        names.retain(|name| self.bases.names.resolve_name(name).is_none());
        let _ = tokio::time::timeout(LISTING_TIMEOUT, self.publish_each(names)).await;
    }

    /// Publishes the names in which this node has objects, before it stops serving them.
    #[boxed]
    pub async fn publish_own(&self, timeout: Duration) {
        let node = self.bases.replica.cluster.node;
        let names = self.publisher.outdated(|_, journal| journal.writers().any(|writer| writer == node));
        let _ = tokio::time::timeout(timeout, self.publish_each(names)).await;
    }

    /// Gives everything that this node keeps for uploads to other members. With `is_strict`, the uploads remain until
    /// they have all copies of their policies.
    #[boxed]
    pub async fn hand_over(&self, is_strict: bool) -> Result<Outcome, UploadError> {
        self.wait_until_ready().await?;
        let mut outcome = Outcome::default();
        // This pins the tables of the versions that other nodes have published. Its failure means that one is lost.
        if let Err(error) = self.collector.mark().await {
            outcome.warnings.push(format!("earlier versions of uploads may stay behind: {error}"));
        }
        self.handover.confirm_policies(is_strict, &mut outcome).await;
        self.handover.move_objects(&mut outcome).await?;
        self.handover.move_versions(self.collector.roots(), &mut outcome).await?;
        Ok(outcome)
    }

    async fn publish_each(&self, names: Vec<RefName>) {
        let publish = |name| async move { drop(self.publish(&name).await) };
        stream::iter(names).for_each_concurrent(CONCURRENT_PUBLICATIONS, publish).await;
    }

    /// Changes a whole name for a user. See `bases.rs` for the effect on its uploads. Returns `None` after
    /// the removal of a name that had uploads but no version.
    #[boxed]
    pub async fn change_name(self: &Arc<Self>, change: Change) -> Result<Option<RefState>, UploadError> {
        if !self.has_uploads(&change.name).await? {
            return Ok(Some(self.bases.names.change_ref(change).await?));
        }
        let this = Arc::clone(self);
        let name = change.name.clone();
        uninterrupted(async move {
            if change.expect.is_some() {
                // Earlier uploads must fail the comparison, and later ones must survive.
                this.publisher.publish(&name).await?;
                let state = this.bases.names.change_ref(change).await?;
                // The next access retries after a failure.
                let _ = this.bases.rebase(&name).await;
                return Ok(Some(state));
            }
            // Only a published name can be deleted.
            let is_unpublished = change.id.is_none() && this.bases.names.resolve_name(&name).is_none();
            let has_only_uploads = is_unpublished && this.publisher.publish(&name).await.is_err();
            let timestamp = this.bases.timestamp(&name);
            match this.bases.replace(change).await {
                Err(UploadError::Other(error))
                    if has_only_uploads && error.status == StatusCode::NOT_FOUND =>
                {
                    this.bases.discard_uploads(name, timestamp, Version { id: None, number: 0 }).await?;
                    Ok(None)
                }
                result => result.map(Some),
            }
        })
        .await
    }

    /// Creates a name that must never get other content. That needs a majority of the voters, because each side of a
    /// partition could otherwise create it.
    #[boxed]
    pub async fn create_immutable(&self, name: RefName, id: ObjectId) -> Result<RefState, UploadError> {
        // Earlier uploads have created the name.
        if self.has_uploads(&name).await? {
            self.publisher.publish(&name).await?;
        }
        Ok(self.bases.names.decide_ref(Change { name, id: Some(id), expect: Some(0) }).await?)
    }

    /// Handles the request of a member.
    #[boxed]
    pub async fn handle(&self, from: NodeId, request: UploadRequest) -> Result<UploadResponse, Failure> {
        let replica = &self.bases.replica;
        Ok(match request {
            UploadRequest::Push(records) => {
                replica.storage.merge(records).await.map(|()| UploadResponse::Done)?
            }
            UploadRequest::CatchUp => {
                replica.handle_catch_up(from);
                UploadResponse::Done
            }
            UploadRequest::Compare(digest) => UploadResponse::Buckets(replica.handle_compare(from, digest)),
            UploadRequest::Fetch { from, known } => {
                let (records, next) = replica.storage.journals().missing(from, &known, MAX_BATCH_RECORDS);
                UploadResponse::Records(records, next)
            }
            UploadRequest::Reserve(reservation) => {
                UploadResponse::Reserved(replica.handle_reserve(reservation))
            }
            UploadRequest::Publish { name, digest, waited_ms } => {
                let waited = Duration::from_millis(waited_ms);
                UploadResponse::Published(self.publisher.handle_publish(from, &name, digest, waited).await)
            }
            UploadRequest::Held(blobs) => UploadResponse::Held(self.bases.velod.held(blobs).await?),
            UploadRequest::Adopt(records) => {
                UploadResponse::Copied(self.handover.handle_adopt(from, records).await?)
            }
            UploadRequest::Copy(content) => {
                UploadResponse::Copied(self.copier.handle_copy(from, content).await?)
            }
        })
    }

    /// Removes old tombstones.
    pub fn expire_tombstones(&self) {
        self.bases.replica.storage.expire();
    }

    /// Describes the names that cannot be published.
    pub fn failures(&self) -> Vec<String> {
        self.publisher.failures()
    }
}
