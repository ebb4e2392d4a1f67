//! Reads and writes the entries of a log: signed statements that are stored as blobs.

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_core::cluster::Cluster;
use velo_core::transfers::{Jobs, origin};
use velo_core::velod::Velod;
use velo_git::{
    Acknowledgement, Git, LfsFile, LfsOid, LfsStore, MAX_PREDECESSORS, Oid, Position, Refs, RepositoryName,
    Snapshot, Update, UpdateError, VerifiedUpdate,
};
use velo_object::{BlobId, NodeId, SizedBlob};
use velo_peers::signed::{Signed, Statement};
use velo_socket::Priority;

use super::archive::Archive;
use super::error::{RepositoryError, blocking};
use super::heads::blob;
use super::lfs_pins::LfsPins;

/// The reason given for an entry whose signer is not in the roster.
pub(super) const UNKNOWN_SIGNER: &str = "it is signed by a node that is not known as a member";

/// Maximum size of an update or snapshot, enough for more than a million refs.
const MAX_BYTES: u64 = 128 << 20;
/// Idle time after which a fetch searches for sources other than the expected ones.
const SEARCH_DELAY: Duration = Duration::from_secs(2);
/// Polling interval of a fetch. It is short because a push may be waiting.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Idle time after which a fetch fails.
const IDLE_TIMEOUT: Duration = Duration::from_secs(20);
/// The same while the first source is down. A failover waits for the end of such a fetch.
const SHORT_IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// The time after the last bytes for which a replica reports progress. It spans one request of the primary.
const BUSY_TIME: Duration = Duration::from_secs(5);
/// The time that Git gets for checking fetched content: this much, and a second for each of these many bytes.
const CHECK_TIME: Duration = Duration::from_secs(30);
const CHECKED_BYTES_PER_S: u64 = 1 << 20;
/// Maximum number of expected sources besides the primary.
const MAX_SOURCES: usize = 8;

/// The state of a log after the updates that the local repository has applied.
#[derive(Debug, Default)]
pub(super) struct Log {
    /// The last applied update, or `None` if the log is empty or not loaded.
    pub(super) last: Option<VerifiedUpdate>,
    /// The refs after that update.
    pub(super) refs: Refs,
    /// The Git LFS files of the updates since the newest snapshot.
    pub(super) lfs_files: Vec<LfsFile>,
    /// Sequence number and signer of the first update that refers to the newest snapshot.
    pub(super) snapshot_sequence: u64,
    pub(super) snapshot_signer: Option<NodeId>,
}

impl Log {
    pub(super) fn position(&self) -> Option<Position> {
        self.last.as_ref().map(VerifiedUpdate::position)
    }

    /// Returns the predecessors that the next update lists.
    pub(super) fn predecessors(&self) -> Vec<BlobId> {
        let last = self.last.iter();
        last.flat_map(|last| std::iter::once(last.id).chain(last.update.predecessors.iter().copied()))
            .take(MAX_PREDECESSORS)
            .collect()
    }

    /// Returns the distinct targets of all refs, sorted.
    pub(super) fn tips(&self) -> Vec<Oid> {
        let mut tips: Vec<Oid> = self.refs.values().copied().collect();
        tips.sort();
        tips.dedup();
        tips
    }

    /// Applies the next update.
    pub(super) fn advance(&mut self, verified: VerifiedUpdate) {
        verified.update.apply(&mut self.refs);
        if self.last.as_ref().is_none_or(|last| last.update.snapshot != verified.update.snapshot) {
            (self.snapshot_sequence, self.snapshot_signer) =
                (verified.update.sequence, Some(verified.signer));
            self.lfs_files.clear();
        }
        self.lfs_files.extend(&verified.update.lfs_files);
        self.last = Some(verified);
    }
}

/// Stores, fetches and verifies the blobs of logs.
pub(super) struct LogStore {
    pub(super) lfs_pins: LfsPins,
    node: NodeId,
    velod: Velod,
    cluster: Arc<Cluster>,
    transfers: Box<dyn Jobs>,
    /// The signers of the entries read so far. They must stay in the roster, or their entries would be
    /// refused.
    signers: Arc<Mutex<BTreeSet<NodeId>>>,
    /// The time until which the work on each repository counts as making progress.
    working: Mutex<BTreeMap<RepositoryName, Instant>>,
}

impl LogStore {
    pub(super) fn new(cluster: Arc<Cluster>, transfers: impl Jobs + 'static) -> Self {
        let signers: Arc<Mutex<BTreeSet<NodeId>>> = Arc::default();
        let shared = Arc::clone(&signers);
        cluster.keep_signers(move |signers| signers.extend(shared.lock().iter()));
        Self {
            lfs_pins: LfsPins::new(cluster.peers().velod),
            node: cluster.node,
            velod: cluster.peers().velod,
            cluster,
            transfers: Box::new(transfers),
            signers,
            working: Mutex::default(),
        }
    }

    /// Returns whether content of a repository is arriving, or is being checked.
    pub(super) fn is_working(&self, name: &RepositoryName) -> bool {
        self.working.lock().get(name).is_some_and(|until| Instant::now() < *until)
    }

    fn extend_work(&self, name: &RepositoryName, time: Duration) {
        let until = Instant::now() + time;
        let mut working = self.working.lock();
        let known = working.entry(name.clone()).or_insert(until);
        *known = until.max(*known);
    }

    pub(super) fn end_work(&self, name: &RepositoryName) {
        self.working.lock().remove(name);
    }

    /// Signs an entry and stores it.
    pub(super) async fn write_entry<T: Statement>(&self, entry: &T) -> Result<SizedBlob, RepositoryError> {
        let signed = self.cluster.identity.load().signer.sign(entry);
        let bytes = postcard::to_vec(&signed).expect("plain data");
        let ingested = self.velod.ingest_bytes(BlobId::of(&bytes), bytes).await?;
        Ok(SizedBlob { blob: ingested.blob, size_bytes: ingested.size_bytes })
    }

    pub(super) fn archive(&self, name: &RepositoryName) -> Archive {
        Archive::new(&self.cluster.paths.repositories_dir(), name)
    }

    /// Copies an update and its snapshot from the store into the archive. Only a quorum depends on that.
    pub(super) async fn keep(
        &self,
        id: BlobId,
        update: &Update,
        with_snapshot: bool,
    ) -> Result<(), RepositoryError> {
        if update.repository.is_mirror() {
            return Ok(());
        }
        let is_needed = update.acknowledgement == Acknowledgement::Quorum;
        for id in std::iter::once(id).chain(with_snapshot.then_some(update.snapshot.blob)) {
            self.copy_entry(&update.repository, id, is_needed)
                .await
                .or_else(|error| if is_needed { Err(error) } else { Ok(()) })?;
        }
        Ok(())
    }

    /// Archives an offer, so that a purge finds its pack.
    pub(super) async fn keep_offer(&self, id: BlobId, offer: &Update) {
        if let Err(error) = self.copy_entry(&offer.repository, id, false).await {
            tracing::warn!(repository = %offer.repository, %error, "cannot archive a forwarded push");
        }
    }

    async fn copy_entry(
        &self,
        name: &RepositoryName,
        id: BlobId,
        is_durable: bool,
    ) -> Result<(), RepositoryError> {
        let archive = self.archive(name);
        if archive.read(id).is_none() {
            let bytes = origin::read(&self.velod, id, MAX_BYTES).await?;
            blocking(move || Ok(archive.insert(&bytes, is_durable))).await??;
        }
        Ok(())
    }

    /// Visits the updates that this node has, from the last one backwards, until `visit` returns false.
    pub(super) async fn walk_back(
        &self,
        last: &VerifiedUpdate,
        mut visit: impl FnMut(&VerifiedUpdate) -> bool,
    ) {
        let mut next = visit(last).then(|| last.previous()).flatten();
        while let Some(position) = next
            && let Ok(verified) = self.read_update(&last.update.repository, position.id).await
        {
            next = visit(&verified).then(|| verified.previous()).flatten();
            tokio::task::yield_now().await;
        }
    }

    fn is_up(&self, node: &NodeId) -> bool {
        self.cluster.roster().get(node).is_some_and(|entry| self.cluster.is_active(entry))
    }

    async fn read_entry<T: Statement>(
        &self,
        name: &RepositoryName,
        id: BlobId,
    ) -> Result<(NodeId, T), RepositoryError> {
        let refused = |source| RepositoryError::Update { name: name.clone(), id, source };
        let bytes = match self.archive(name).read(id) {
            Some(bytes) => bytes,
            None => origin::read(&self.velod, id, MAX_BYTES).await?,
        };
        let Ok((signed, [])) = postcard::take_from_bytes::<Signed>(&bytes) else {
            return Err(refused(UpdateError::Malformed));
        };
        let entry =
            signed.open::<T>().map_err(|_| refused(UpdateError::Invalid("its signature is invalid")))?;
        if !self.cluster.was_member(&signed.signer) {
            return Err(refused(UpdateError::Invalid(UNKNOWN_SIGNER)));
        }
        self.signers.lock().insert(signed.signer);
        Ok((signed.signer, entry))
    }

    /// Reads and verifies a stored update.
    pub(super) async fn read_update(
        &self,
        name: &RepositoryName,
        id: BlobId,
    ) -> Result<VerifiedUpdate, RepositoryError> {
        let (signer, update) = self.read_entry::<Update>(name, id).await?;
        update.check().map_err(|source| RepositoryError::Update { name: name.clone(), id, source })?;
        Ok(VerifiedUpdate { id, signer, update })
    }

    /// Reads and verifies a stored snapshot.
    pub(super) async fn read_snapshot(
        &self,
        name: &RepositoryName,
        id: BlobId,
    ) -> Result<Snapshot, RepositoryError> {
        let (_, snapshot) = self.read_entry::<Snapshot>(name, id).await?;
        let is_for_repository = snapshot.cluster == self.cluster.id && snapshot.repository == *name;
        let checked = snapshot.check().and_then(|()| {
            is_for_repository
                .then_some(())
                .ok_or(UpdateError::Invalid("the snapshot belongs to another repository or cluster"))
        });
        checked.map_err(|source| RepositoryError::Update { name: name.clone(), id, source })?;
        Ok(snapshot)
    }

    /// Returns the likely holders of a log: its primary, and the active members of this zone. Other zones stand in for
    /// a primary that is down or is this node.
    pub(super) fn log_sources(&self, primary: NodeId) -> Vec<NodeId> {
        let has_primary = primary != self.node && self.is_up(&primary);
        let roster = self.cluster.roster();
        let active =
            roster.iter().filter(|entry| self.cluster.is_active(entry) && entry.member.node() != primary);
        let (near, far): (Vec<_>, Vec<_>) =
            active.partition(|entry| entry.member.record.zone == self.cluster.profile.zone);
        let others = near.into_iter().take(MAX_SOURCES).chain(far.into_iter().take(if has_primary {
            0
        } else {
            MAX_SOURCES
        }));
        std::iter::once(primary)
            .chain(others.map(|entry| entry.member.node()))
            .filter(|node| *node != self.node)
            .collect()
    }

    /// Fetches missing blobs into the store. `description` describes them in errors.
    pub(super) async fn fetch_blobs(
        self: &Arc<Self>,
        name: &RepositoryName,
        description: &str,
        blobs: &[(BlobId, Option<u64>)],
        sources: &[NodeId],
    ) -> Result<(), RepositoryError> {
        let missing = |reason: String| RepositoryError::Missing {
            name: name.clone(),
            what: description.to_owned(),
            reason,
        };
        let stats = self.velod.stat(blobs.iter().map(|(id, _)| *id).collect()).await?;
        let absent =
            blobs.iter().zip(stats).filter(|(_, stat)| !stat.as_ref().is_some_and(|stat| stat.complete));
        let absent = absent.filter(|((id, _), _)| self.archive(name).read(*id).is_none());
        let (roots, sizes): (Vec<_>, Vec<_>) = absent.map(|((id, size), _)| (blob(*id), *size)).unzip();
        if roots.is_empty() {
            return Ok(());
        }
        let job = self.velod.pull(roots, sizes, false, sources.to_vec(), Priority::Interactive).await?;
        let mut progress = self.transfers.follow(job, POLL_INTERVAL).await?;
        let mut searching = false;
        while progress.poll().await.map_err(|error| missing(error.to_string()))? {
            if progress.time_without_progress() > SEARCH_DELAY && !searching {
                searching = true;
                let this = Arc::clone(self);
                velo_runtime::spawn(async move { this.transfers.adopt_job(job).await });
            }
            let idle_time = progress.time_without_data();
            if progress.has_data() {
                self.extend_work(name, BUSY_TIME.saturating_sub(idle_time));
            }
            if idle_time > IDLE_TIMEOUT
                || idle_time > SHORT_IDLE_TIMEOUT && sources.first().is_some_and(|node| !self.is_up(node))
            {
                progress.cancel().await;
                return Err(missing("no reachable member serves it".to_owned()));
            }
        }
        Ok(())
    }

    /// Fetches the blobs that an update or snapshot refers to.
    pub(super) async fn fetch_content(
        self: &Arc<Self>,
        name: &RepositoryName,
        description: &str,
        content: impl Iterator<Item = SizedBlob>,
        sources: &[NodeId],
    ) -> Result<(), RepositoryError> {
        let blobs: Vec<(BlobId, Option<u64>)> =
            content.map(|sized_blob| (sized_blob.blob, Some(sized_blob.size_bytes))).collect();
        self.fetch_blobs(name, description, &blobs, sources).await?;
        let size_bytes = blobs.iter().filter_map(|(_, size)| *size).fold(0, u64::saturating_add);
        self.extend_work(name, CHECK_TIME + Duration::from_secs(size_bytes / CHECKED_BYTES_PER_S));
        Ok(())
    }

    /// Returns all Git LFS files of a log.
    pub(super) async fn logged_lfs_files(
        self: &Arc<Self>,
        log: &Log,
    ) -> Result<BTreeMap<LfsOid, LfsFile>, RepositoryError> {
        let Some(VerifiedUpdate { update, signer, .. }) = &log.last else { return Ok(BTreeMap::new()) };
        let sources = self.log_sources(*signer);
        self.fetch_content(&update.repository, "the snapshot", std::iter::once(update.snapshot), &sources)
            .await?;
        let snapshot = self.read_snapshot(&update.repository, update.snapshot.blob).await?;
        Ok(snapshot.lfs_files.iter().chain(&log.lfs_files).map(|file| (file.oid, *file)).collect())
    }

    /// Copies Git LFS files from the store into a repository.
    pub(super) async fn install_lfs_files(
        &self,
        git: &Git,
        lfs_files: &[LfsFile],
    ) -> Result<(), RepositoryError> {
        for LfsFile { oid, content } in lfs_files.iter().copied() {
            let (file, offset_bytes) = self.open_blob(content.blob).await?;
            let git = git.clone();
            blocking(move || LfsStore::new(&git).insert(oid, &file, offset_bytes, content.size_bytes))
                .await?;
        }
        Ok(())
    }

    /// Opens a stored blob. Returns the file and the blob's offset in it.
    pub(super) async fn open_blob(&self, id: BlobId) -> Result<(std::fs::File, u64), RepositoryError> {
        let (file, offset_bytes, ..): (OwnedFd, u64, u64, bool) = self.velod.open(id, false).await?;
        Ok((file.into(), offset_bytes))
    }

    /// Reconstructs the state at the update `last` from its snapshot and the updates since.
    pub(super) async fn load_log(
        self: &Arc<Self>,
        name: &RepositoryName,
        last: BlobId,
        sources: &[NodeId],
    ) -> Result<Log, RepositoryError> {
        self.fetch_blobs(name, "the last update", &[(last, None)], sources).await?;
        let mut updates = vec![self.read_update(name, last).await?];
        let sized_blob = updates[0].update.snapshot;
        self.fetch_blobs(name, "the snapshot", &[(sized_blob.blob, Some(sized_blob.size_bytes))], sources)
            .await?;
        let snapshot = self.read_snapshot(name, sized_blob.blob).await?;
        loop {
            let oldest = updates.last().expect("not empty");
            if oldest.update.sequence <= snapshot.sequence + 1 {
                break;
            }
            let max =
                usize::try_from(oldest.update.sequence - snapshot.sequence - 1).unwrap_or(MAX_PREDECESSORS);
            let predecessors: Vec<BlobId> = oldest.update.predecessors.iter().take(max).copied().collect();
            let wanted: Vec<(BlobId, Option<u64>)> = predecessors.iter().map(|id| (*id, None)).collect();
            self.fetch_blobs(name, "a part of the log", &wanted, sources).await?;
            for id in predecessors {
                updates.push(self.read_update(name, id).await?);
            }
        }
        // Release 0.16.0 kept no archive.
        for verified in &updates {
            self.keep(verified.id, &verified.update, verified.id == last).await?;
        }
        let mut log = Log { refs: snapshot.refs(), ..Log::default() };
        updates.into_iter().rev().for_each(|verified| log.advance(verified));
        Ok(log)
    }

    pub(super) async fn pin(&self, name: &RepositoryName, id: BlobId) -> Result<(), RepositoryError> {
        self.velod.add_owner(blob(id), velo_socket::Owner::Repository(name.to_string())).await?;
        Ok(())
    }

    pub(super) async fn is_pinned(&self, update: BlobId) -> Result<bool, RepositoryError> {
        Ok(self.velod.stat(vec![update]).await?.into_iter().flatten().any(|stat| stat.pinned))
    }
}
