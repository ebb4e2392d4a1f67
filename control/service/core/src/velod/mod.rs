//! The client for velod: typed requests over its local socket.
//!
//! [`Velod`] hides the transport: the socket (`socket.rs`), or a velod for tests.

mod draft;
#[cfg(any(test, feature = "testing"))]
pub mod fake;
mod socket;

use std::net::SocketAddr;
use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::mpsc;
use velo_object::{BlobId, ErrorCode, Failure, FailureCode, IdPrefix, NodeId, ObjectId};
use velo_runtime::boxed;
use velo_socket::{
    AwaitedBlob, BlobStat, Caller, Ingested, JobId, JobStatus, Member, Preparation, Priority, Request,
    Response, Status, Withholding,
};

pub use draft::DraftLink;
pub use metadata::MetadataChange;
pub(crate) use retention::Deletes;
pub use retention::TemporaryRoot;
pub use socket::Socket;

/// Failure of a request to velod.
#[derive(Debug, Clone, thiserror::Error)]
pub enum VelodError {
    /// velod is unreachable, for example during a restart.
    #[error("velod does not answer: {0}")]
    Down(String),
    /// velod returned an error.
    #[error(transparent)]
    Refused(#[from] velo_socket::Error),
    /// The response does not match the request.
    #[error("velod sent an unexpected answer to `{0}`: run the same release of velod and velo-control")]
    Unexpected(&'static str),
}

impl VelodError {
    /// Returns the refusal of the other node, if this is the error of a [`Velod::call`].
    pub fn refusal(&self) -> Option<Failure> {
        let Self::Refused(error) = self else { return None };
        error.refusal()
    }

    /// Returns the code for another node. That node did not make the request to velod, so only the state of
    /// the disk concerns it.
    pub fn failure_code(&self) -> FailureCode {
        match self {
            Self::Refused(error) if error.code == ErrorCode::Full => FailureCode::Full,
            Self::Refused(error) if error.code == ErrorCode::Io => FailureCode::Other,
            _ => FailureCode::Unavailable,
        }
    }
}

impl From<VelodError> for Failure {
    fn from(error: VelodError) -> Self {
        Self::new(error.failure_code(), error)
    }
}

/// A response with its descriptors.
pub type Reply = (Response, Vec<OwnedFd>);

/// A call from a member or a joining node, which waits for [`Incoming::respond`].
#[derive(Debug)]
pub struct Incoming {
    /// The sender.
    pub from: Caller,
    /// The encoded request.
    pub payload: Vec<u8>,
    call: u64,
    responses: mpsc::Sender<(u64, Result<Vec<u8>, Failure>)>,
}

impl Incoming {
    /// Creates a call whose response is sent to the channel, together with the call's number.
    pub fn new(
        from: Caller,
        payload: Vec<u8>,
        call: u64,
        responses: mpsc::Sender<(u64, Result<Vec<u8>, Failure>)>,
    ) -> Self {
        Self { from, payload, call, responses }
    }

    /// Sends the response.
    #[boxed]
    pub async fn respond(self, reply: Result<Vec<u8>, Failure>) {
        let _ = self.responses.send((self.call, reply)).await;
    }
}

/// A transport to velod.
pub trait Link: Send + Sync + 'static {
    /// Sends a request and returns its last response.
    fn request(
        &self,
        request: Request,
        descriptors: Vec<OwnedFd>,
    ) -> BoxFuture<'_, Result<Reply, VelodError>>;
    /// Streams the status of a job until it ends.
    fn watch(
        &self,
        job: JobId,
        every_ms: u32,
    ) -> BoxFuture<'_, Result<mpsc::Receiver<JobStatus>, VelodError>>;
    /// Streams the calls of other nodes until the connection closes.
    fn serve(&self) -> BoxFuture<'_, Result<mpsc::Receiver<Incoming>, VelodError>>;
    /// Returns a transport with connections of its own, which close when it is dropped. Sequential requests
    /// use the same connection.
    fn dedicated(&self) -> Arc<dyn Link>;
}

/// Returns the free space of the store, limited by its capacity and its disks.
pub fn store_free_bytes(status: &Status) -> u64 {
    let disk = status.gauge("store_disk_free_bytes");
    match status.gauge("store_capacity_bytes") {
        0 => disk,
        capacity => disk.min(capacity.saturating_sub(status.gauge("store_used_bytes"))),
    }
}

/// Returns the free space that the store would have after evicting all cached content.
pub fn store_available_bytes(status: &Status) -> u64 {
    let pinned = status.gauge("store_pinned_bytes");
    let evictable = status.gauge("store_used_bytes").saturating_sub(pinned);
    let disk = status.gauge("store_disk_free_bytes").saturating_add(evictable);
    match status.gauge("store_capacity_bytes") {
        0 => disk,
        capacity => disk.min(capacity.saturating_sub(pinned)),
    }
}

/// A typed client of velod.
#[derive(Clone)]
pub struct Velod(Arc<dyn Link>);

macro_rules! expect {
    ($asked:expr, $name:literal, $pattern:pat => $value:expr) => {
        match $asked.await?.0 {
            $pattern => Ok($value),
            Response::Error(error) => Err(VelodError::Refused(error)),
            _ => Err(VelodError::Unexpected($name)),
        }
    };
}

// This module uses the macro above.
mod metadata;
mod retention;

/// Protects blobs from eviction until they are released, or this value is dropped.
pub struct Hold(tokio::sync::Mutex<Velod>);

impl Hold {
    pub(crate) fn new(velod: &Velod) -> Self {
        Self(Velod(velod.0.dedicated()).into())
    }

    /// Lets the blobs that are used from now on take the space of `store.min_free_percent`.
    #[boxed]
    pub async fn working_set(velod: &Velod) -> Self {
        let hold = Self::new(velod);
        // If velod is down, the caller's next request reports it.
        let _ = hold.add(Vec::new()).await;
        hold
    }

    /// Adds blobs, which need not be stored yet. A blob is held until it was released as often as added.
    #[boxed]
    pub async fn add(&self, blobs: Vec<BlobId>) -> Result<(), VelodError> {
        expect!(self.0.lock().await.request(Request::Hold(blobs)), "hold", Response::Done => ())
    }

    /// Ends the hold on these blobs.
    #[boxed]
    pub async fn release(&self, blobs: Vec<BlobId>) -> Result<(), VelodError> {
        expect!(self.0.lock().await.request(Request::ReleaseHold(blobs)), "release", Response::Done => ())
    }
}

impl Velod {
    /// Creates a client that uses `link`.
    pub fn new(link: impl Link) -> Self {
        Self(Arc::new(link))
    }

    fn request(&self, request: Request) -> BoxFuture<'_, Result<Reply, VelodError>> {
        self.0.request(request, Vec::new())
    }

    /// Returns the local state of each blob, in order.
    #[boxed]
    pub async fn stat(&self, blobs: Vec<BlobId>) -> Result<Vec<Option<BlobStat>>, VelodError> {
        let count = blobs.len();
        let stats = expect!(self.request(Request::Stat(blobs)), "stat", Response::Stats(stats) => stats)?;
        if stats.len() == count { Ok(stats) } else { Err(VelodError::Unexpected("stat")) }
    }

    /// Like [`Self::stat`], for copies on which other nodes may rely. velod checks that their files exist.
    pub(crate) async fn stat_present(&self, blobs: Vec<BlobId>) -> Result<Vec<Option<BlobStat>>, VelodError> {
        expect!(self.request(Request::StatPresent(blobs)), "stat", Response::Stats(stats) => stats)
    }

    /// Returns the interrupted downloads in the store, by their keys.
    pub(crate) async fn idle_drafts(&self) -> Result<Vec<(BlobId, BlobStat)>, VelodError> {
        expect!(self.request(Request::IdleDrafts), "list", Response::List(drafts) => drafts)
    }

    /// Like [`Self::stat`], for blobs that the caller reuses. They become part of its [`Hold::working_set`].
    #[boxed]
    pub async fn touch(&self, blobs: Vec<BlobId>) -> Result<Vec<Option<BlobStat>>, VelodError> {
        expect!(self.request(Request::Touch(blobs)), "touch", Response::Stats(stats) => stats)
    }

    /// Returns what `extract` makes of each complete or partial blob and its state.
    pub(crate) async fn list_with<T>(
        &self,
        extract: impl Fn(BlobId, BlobStat) -> T,
    ) -> Result<Vec<T>, VelodError> {
        const PAGE: u32 = 1000;
        let mut blobs = Vec::new();
        let mut after = None;
        loop {
            let request = Request::List { after, limit: PAGE };
            let page = expect!(self.request(request), "list", Response::List(list) => list)?;
            if page.is_empty() {
                return Ok(blobs);
            }
            after = page.last().map(|(blob, _)| *blob);
            blobs.extend(page.into_iter().map(|(blob, stat)| extract(blob, stat)));
        }
    }

    /// Returns the local ids with this prefix.
    #[boxed]
    pub async fn resolve(&self, prefix: IdPrefix) -> Result<Vec<BlobId>, VelodError> {
        expect!(self.request(Request::Resolve(prefix)), "resolve", Response::Ids(ids) => ids)
    }

    /// Opens a blob. Returns its file, offset, size, and whether it is complete.
    #[boxed]
    pub async fn open(&self, blob: BlobId, partial: bool) -> Result<(OwnedFd, u64, u64, bool), VelodError> {
        let (response, descriptors) = self.request(Request::Open { blob, partial }).await?;
        match (response, descriptors.into_iter().next()) {
            (Response::Opened { offset_bytes, size_bytes, complete }, Some(file)) => {
                Ok((file, offset_bytes, size_bytes, complete))
            }
            (Response::Error(error), _) => Err(VelodError::Refused(error)),
            _ => Err(VelodError::Unexpected("open")),
        }
    }

    /// Returns the encoded outboard of a complete blob, or `None` if it has only one piece.
    #[boxed]
    pub async fn outboard(&self, blob: BlobId) -> Result<Option<Vec<u8>>, VelodError> {
        let (response, descriptors) = self.request(Request::Outboard { blob }).await?;
        match (response, descriptors.into_iter().next()) {
            (Response::Done, _) => Ok(None),
            (Response::Opened { size_bytes, .. }, Some(file)) => {
                // Reading a memory file does not block.
                let mut bytes = vec![0; usize::try_from(size_bytes).unwrap_or(0)];
                let read = std::fs::File::from(file).read_exact_at(&mut bytes, 0);
                read.map_err(|error| VelodError::Down(error.to_string()))?;
                Ok(Some(bytes))
            }
            (Response::Error(error), _) => Err(VelodError::Refused(error)),
            _ => Err(VelodError::Unexpected("outboard")),
        }
    }

    /// Supplies the outboard of a blob that a job will fetch. The size must be trusted.
    #[boxed]
    pub async fn supply_outboard(
        &self,
        blob: BlobId,
        size_bytes: u64,
        outboard: Vec<u8>,
    ) -> Result<(), VelodError> {
        let file = velo_socket::memory_file("velo-outboard", &outboard);
        let file = file.map_err(|error| {
            VelodError::Down(format!("cannot create a memory file for an outboard: {error}"))
        })?;
        let pending = self.0.request(Request::SupplyOutboard { blob, size_bytes }, vec![file.into()]);
        expect!(pending, "supply outboard", Response::Done => ())
    }

    /// Prioritises a range, and waits until it is verified.
    pub async fn demand(&self, blob: BlobId, range: Range<u64>, timeout: Duration) -> Result<(), VelodError> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        expect!(self.request(Request::Demand { blob, range, timeout_ms }), "demand", Response::Done => ())
    }

    /// Waits until a range is verified.
    #[boxed]
    pub async fn wait(&self, blob: BlobId, range: Range<u64>, timeout: Duration) -> Result<(), VelodError> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        expect!(self.request(Request::Wait { blob, range, timeout_ms }), "wait", Response::Done => ())
    }

    /// Adds byte ranges to the jobs on demand for a blob.
    #[boxed]
    pub async fn want(&self, blob: BlobId, ranges: Vec<Range<u64>>) -> Result<(), VelodError> {
        expect!(self.request(Request::Want(blob, ranges)), "want", Response::Done => ())
    }

    /// Starts a job that fetches only the ranges of [`Self::want`] and [`Self::demand`].
    pub(crate) async fn pull_on_demand(
        &self,
        blobs: Vec<(BlobId, Option<u64>)>,
        sources: Vec<NodeId>,
    ) -> Result<JobId, VelodError> {
        expect!(self.request(Request::PullOnDemand(blobs, sources)), "pull", Response::Job(job) => job)
    }

    /// Stores a blob with a known id from a pipe or file.
    #[boxed]
    pub async fn ingest(&self, expected: BlobId, from: OwnedFd) -> Result<Ingested, VelodError> {
        let pending = self.0.request(Request::Ingest { expected }, vec![from]);
        let ingested = expect!(pending, "ingest", Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or(VelodError::Unexpected("ingest"))
    }

    /// Stores a blob from memory.
    #[boxed]
    pub async fn ingest_bytes(&self, blob: BlobId, content: Vec<u8>) -> Result<Ingested, VelodError> {
        // Copying less takes no longer than waking a thread.
        let is_small = content.len() <= 128 << 10;
        let copy = move || {
            let mut file = velo_socket::memory_file("velo-copy", &content)?;
            std::io::Seek::rewind(&mut file).map(|()| file)
        };
        let file = if is_small {
            copy()
        } else {
            velo_runtime::task::joined(velo_runtime::spawn_blocking(copy)).await
        };
        let file = file
            .map_err(|error| VelodError::Down(format!("cannot create a memory file for {blob}: {error}")))?;
        self.ingest(blob, file.into()).await
    }

    /// Returns the number of received pieces, and the blobs for which a server could be faster than their holders.
    #[boxed]
    pub async fn awaited(&self) -> Result<(u64, Vec<AwaitedBlob>), VelodError> {
        let pending = self.0.request(Request::Awaited, Vec::new());
        expect!(pending, "awaited", Response::Awaited(present, blobs) => (present, blobs))
    }

    /// Adds a piece to a blob that a job receives. velod verifies it.
    pub async fn supply_piece(&self, blob: BlobId, index: u64, bytes: Vec<u8>) -> Result<(), VelodError> {
        let pending = self.0.request(Request::SupplyPiece(blob, index, bytes), Vec::new());
        expect!(pending, "supply a piece", Response::Done => ())
    }

    /// Makes the small files of a stored pack available by their ids, and shares those that other packs have.
    #[boxed]
    pub async fn index_pack(&self, pack: BlobId) -> Result<(), VelodError> {
        let pending = self.0.request(Request::IndexPack(pack), Vec::new());
        expect!(pending, "index a pack", Response::Done => ())
    }

    /// Stores a blob of known size and unknown id from a pipe or file.
    #[boxed]
    pub async fn ingest_sized(&self, size_bytes: u64, from: OwnedFd) -> Result<Ingested, VelodError> {
        let pending = self.0.request(Request::IngestSized { size_bytes }, vec![from]);
        let ingested = expect!(pending, "ingest", Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or(VelodError::Unexpected("ingest"))
    }

    /// Stores an immutable file, as a hard link if possible.
    ///
    /// # Errors
    /// [`VelodError`].
    #[boxed]
    pub async fn adopt(&self, size_bytes: u64, file: OwnedFd) -> Result<Ingested, VelodError> {
        let pending = self.0.request(Request::Adopt { size_bytes }, vec![file]);
        let ingested = expect!(pending, "adopt", Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or(VelodError::Unexpected("adopt"))
    }

    /// Starts a job. `sizes` has the trusted size of each root, if known.
    #[boxed]
    pub async fn pull(
        &self,
        roots: Vec<ObjectId>,
        sizes: Vec<Option<u64>>,
        tables_only: bool,
        sources: Vec<NodeId>,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        let request = Request::Pull { roots, tables_only, sources, priority, sinks: Vec::new(), sizes };
        expect!(self.request(request), "pull", Response::Job(job) => job)
    }

    /// Creates a job that waits for [`Self::start`].
    #[boxed]
    pub async fn pull_deferred(
        &self,
        roots: Vec<ObjectId>,
        sizes: Vec<Option<u64>>,
        tables_only: bool,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        let request = Request::PullDeferred { roots, tables_only, priority, sinks: Vec::new(), sizes };
        expect!(self.request(request), "pull", Response::Job(job) => job)
    }

    /// Reports work done for a job. Fails once the job has ended.
    #[boxed]
    pub async fn report_preparation(&self, job: JobId, progress: Preparation) -> Result<(), VelodError> {
        expect!(self.request(Request::ReportPreparation { job, progress }), "preparing", Response::Done => ())
    }

    /// Sets the blobs that a job leaves out.
    #[boxed]
    pub async fn withhold(&self, job: JobId, blobs: Vec<(BlobId, Withholding)>) -> Result<(), VelodError> {
        expect!(self.request(Request::Withhold(job, blobs)), "withhold", Response::Done => ())
    }

    /// Ends a job with an error.
    #[boxed]
    pub async fn fail_job(&self, job: JobId, error: velo_socket::Error) -> Result<(), VelodError> {
        expect!(self.request(Request::FailJob(job, error)), "fail job", Response::Done => ())
    }

    /// Starts a deferred job.
    #[boxed]
    pub async fn start(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), VelodError> {
        expect!(self.request(Request::Start { job, sources }), "start", Response::Done => ())
    }

    /// Returns the status of a job, or `NotFound`.
    #[boxed]
    pub async fn job(&self, job: JobId) -> Result<JobStatus, VelodError> {
        self.jobs().await?.into_iter().find(|status| status.job == job).ok_or_else(|| {
            velo_socket::Error {
                code: velo_socket::ErrorCode::NotFound,
                message: format!("there is no job {job}"),
            }
            .into()
        })
    }

    /// Adds sources to a job.
    #[boxed]
    pub async fn add_sources(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), VelodError> {
        let request = Request::AddSources { job, sources, complete: false };
        expect!(self.request(request), "add sources", Response::Done => ())
    }

    /// Adds sources that report a complete copy.
    #[boxed]
    pub async fn add_holders(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), VelodError> {
        let request = Request::AddSources { job, sources, complete: true };
        expect!(self.request(request), "add sources", Response::Done => ())
    }

    /// Cancels a job.
    #[boxed]
    pub async fn cancel(&self, job: JobId) -> Result<(), VelodError> {
        expect!(self.request(Request::Cancel { job }), "cancel", Response::Done => ())
    }

    /// Returns the active and recently ended jobs.
    #[boxed]
    pub async fn jobs(&self) -> Result<Vec<JobStatus>, VelodError> {
        expect!(self.request(Request::Jobs), "jobs", Response::Jobs(jobs) => jobs)
    }

    /// Streams the status of a job until it ends.
    #[boxed]
    pub async fn watch(&self, job: JobId, every_ms: u32) -> Result<mpsc::Receiver<JobStatus>, VelodError> {
        self.0.watch(job, every_ms).await
    }

    /// Counters and state.
    #[boxed]
    pub async fn status(&self) -> Result<Status, VelodError> {
        expect!(self.request(Request::Status), "status", Response::Status(status) => *status)
    }

    /// Returns whether a disk of the store is out of use. The store omits its blobs, which can return with it.
    pub(crate) async fn has_failed_disk(&self) -> Result<bool, VelodError> {
        let gauges = self.status().await?.gauges;
        Ok(gauges.iter().any(|(name, value)| name.starts_with("store_dir_failed{") && *value > 0))
    }

    /// Returns numbers that change whenever the content of the store does.
    #[boxed]
    pub async fn count_content(&self) -> Result<Vec<u64>, VelodError> {
        expect!(self.request(Request::CountContent), "counts", Response::Counts(counts) => counts)
    }

    /// Replaces the list of members.
    #[boxed]
    pub async fn set_members(&self, members: Vec<Member>) -> Result<(), VelodError> {
        expect!(self.request(Request::SetMembers(members)), "members", Response::Done => ())
    }

    /// Sets whether peers should avoid this node as a source.
    #[boxed]
    pub async fn set_drained(&self, drained: bool) -> Result<(), VelodError> {
        expect!(self.request(Request::SetDrained(drained)), "drain", Response::Done => ())
    }

    /// Replaces the list of revoked nodes.
    #[boxed]
    pub async fn set_revoked(&self, nodes: Vec<NodeId>) -> Result<(), VelodError> {
        expect!(self.request(Request::SetRevoked(nodes)), "revoked", Response::Done => ())
    }

    /// Returns the member that listens at an address.
    #[boxed]
    pub async fn identify(&self, address: SocketAddr) -> Result<NodeId, VelodError> {
        expect!(self.request(Request::Identify(address)), "identify", Response::Node(node) => node)
    }

    /// Makes velod read its certificate again.
    #[boxed]
    pub async fn reload_identity(&self) -> Result<(), VelodError> {
        expect!(self.request(Request::ReloadIdentity), "reload", Response::Done => ())
    }

    /// Calls the control service of another node.
    #[boxed]
    pub async fn call(
        &self,
        node: NodeId,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, VelodError> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        expect!(self.request(Request::Call { node, payload, timeout_ms }), "call", Response::Reply(reply) => reply)
    }

    /// Streams the calls of other nodes until the connection closes.
    #[boxed]
    pub async fn serve(&self) -> Result<mpsc::Receiver<Incoming>, VelodError> {
        self.0.serve().await
    }

    /// Returns whether a blob is complete on this node.
    #[boxed]
    pub async fn has(&self, blob: BlobId) -> Result<bool, VelodError> {
        Ok(self.stat(vec![blob]).await?.iter().flatten().any(|stat| stat.complete))
    }

    /// Hashes the files of these blobs, and quarantines the damaged ones.
    #[boxed]
    pub async fn verify(&self, blobs: Vec<BlobId>) -> Result<(), VelodError> {
        expect!(self.request(Request::VerifyBlobs(blobs)), "verify", Response::Verifying { .. } => ())
    }
}
