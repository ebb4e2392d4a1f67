//! The client for velod: typed requests over its local socket.
//!
//! [`Velod`] hides the transport: the socket (`socket.rs`), or a velod for tests.

#[cfg(test)]
pub(crate) mod fake;
mod socket;

use std::ops::Range;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt as _, stream};
use tokio::sync::mpsc;
use velo_object::{BlobId, IdPrefix, NodeId, ObjectId};
use velo_socket::{
    BlobStat, Caller, Ingested, JobId, JobStatus, Member, Priority, Request, Response, Status,
};

pub use socket::Socket;

/// Why velod did not do something.
#[derive(Debug, Clone, thiserror::Error)]
pub enum VelodError {
    /// It cannot be reached (it may be starting again).
    #[error("velod does not answer: {0}")]
    Down(String),
    /// It said no.
    #[error(transparent)]
    Refused(#[from] velo_socket::Error),
    /// It answered something else than was asked.
    #[error("velod sent an unexpected answer to `{0}`: run the same release of velod and velo-control")]
    Unexpected(&'static str),
}

/// An answer and the descriptors beside it.
pub type Answer = (Response, Vec<OwnedFd>);

/// A call of another node (or of somebody who wants to join), which waits for [`Incoming::answer`].
#[derive(Debug)]
pub struct Incoming {
    /// Who calls.
    pub from: Caller,
    /// What.
    pub payload: Vec<u8>,
    call: u64,
    answers: mpsc::Sender<(u64, Result<Vec<u8>, String>)>,
}

impl Incoming {
    /// Makes one; answers go into the channel with the call's number.
    pub fn new(
        from: Caller,
        payload: Vec<u8>,
        call: u64,
        answers: mpsc::Sender<(u64, Result<Vec<u8>, String>)>,
    ) -> Self {
        Self { from, payload, call, answers }
    }

    /// Answers it.
    pub async fn answer(self, reply: Result<Vec<u8>, String>) {
        let _ = self.answers.send((self.call, reply)).await;
    }
}

/// A way to velod.
pub trait Link: Send + Sync + 'static {
    /// One question, one answer.
    fn ask(&self, request: Request, descriptors: Vec<OwnedFd>) -> BoxFuture<'_, Result<Answer, VelodError>>;
    /// The progress of a job, until it has ended.
    fn watch(
        &self,
        job: JobId,
        every_ms: u32,
    ) -> BoxFuture<'_, Result<mpsc::Receiver<JobStatus>, VelodError>>;
    /// The calls of other nodes, until velod goes away.
    fn serve(&self) -> BoxFuture<'_, Result<mpsc::Receiver<Incoming>, VelodError>>;
}

/// A key of the book and its new value; none: it is to be deleted.
pub type BookChange = (Vec<u8>, Option<Vec<u8>>);

/// Changes of the book that are asked for at once where there are many.
const BOOK_CHANGES: usize = 32;

/// A value of velod's gauges.
pub(crate) fn gauge(status: &Status, name: &str) -> u64 {
    status.gauges.iter().find(|(own, _)| own == name).map_or(0, |(_, value)| *value)
}

/// What the store can still take: what its capacity and the disk leave.
pub(crate) fn store_free_bytes(status: &Status) -> u64 {
    let disk = gauge(status, "store_disk_free_bytes");
    match gauge(status, "store_capacity_bytes") {
        0 => disk,
        capacity => disk.min(capacity.saturating_sub(gauge(status, "store_used_bytes"))),
    }
}

/// What the store could take for others: also what is cache now would make room.
pub(crate) fn store_room_bytes(status: &Status) -> u64 {
    let pinned = gauge(status, "store_pinned_bytes");
    let evictable = gauge(status, "store_used_bytes").saturating_sub(pinned);
    let disk = gauge(status, "store_disk_free_bytes").saturating_add(evictable);
    match gauge(status, "store_capacity_bytes") {
        0 => disk,
        capacity => disk.min(capacity.saturating_sub(pinned)),
    }
}

/// velod.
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

impl Velod {
    /// Over this link.
    pub fn new(link: impl Link) -> Self {
        Self(Arc::new(link))
    }

    fn ask(&self, request: Request) -> BoxFuture<'_, Result<Answer, VelodError>> {
        self.0.ask(request, Vec::new())
    }

    /// What it has of these blobs, in order.
    pub async fn stat(&self, blobs: Vec<BlobId>) -> Result<Vec<Option<BlobStat>>, VelodError> {
        let asked = blobs.len();
        let stats = expect!(self.ask(Request::Stat(blobs)), "stat", Response::Stats(stats) => stats)?;
        if stats.len() == asked { Ok(stats) } else { Err(VelodError::Unexpected("stat")) }
    }

    /// All blobs that are here, complete or in part.
    pub async fn list(&self) -> Result<Vec<BlobId>, VelodError> {
        const PAGE: u32 = 1000;
        let mut held: Vec<BlobId> = Vec::new();
        loop {
            let request = Request::List { after: held.last().copied(), limit: PAGE };
            let page = expect!(self.ask(request), "list", Response::List(list) => list)?;
            if page.is_empty() {
                return Ok(held);
            }
            held.extend(page.into_iter().map(|(blob, _)| blob));
        }
    }

    /// The ids that begin so.
    pub async fn resolve(&self, prefix: IdPrefix) -> Result<Vec<BlobId>, VelodError> {
        expect!(self.ask(Request::Resolve(prefix)), "resolve", Response::Ids(ids) => ids)
    }

    /// A descriptor of a blob: the file, where in it the blob begins, its size, and whether all of it is there.
    pub async fn open(&self, blob: BlobId, partial: bool) -> Result<(OwnedFd, u64, u64, bool), VelodError> {
        let (response, descriptors) = self.ask(Request::Open { blob, partial }).await?;
        match (response, descriptors.into_iter().next()) {
            (Response::Opened { offset_bytes, size_bytes, complete }, Some(file)) => {
                Ok((file, offset_bytes, size_bytes, complete))
            }
            (Response::Error(error), _) => Err(VelodError::Refused(error)),
            _ => Err(VelodError::Unexpected("open")),
        }
    }

    /// The outboard of a complete blob, encoded; none where it has only one piece.
    pub async fn outboard(&self, blob: BlobId) -> Result<Option<Vec<u8>>, VelodError> {
        let (response, descriptors) = self.ask(Request::Outboard { blob }).await?;
        match (response, descriptors.into_iter().next()) {
            (Response::Done, _) => Ok(None),
            (Response::Opened { size_bytes, .. }, Some(file)) => {
                // It lies in memory: this does not wait.
                let mut bytes = vec![0; usize::try_from(size_bytes).unwrap_or(0)];
                let read = std::fs::File::from(file).read_exact_at(&mut bytes, 0);
                read.map_err(|error| VelodError::Down(error.to_string()))?;
                Ok(Some(bytes))
            }
            (Response::Error(error), _) => Err(VelodError::Refused(error)),
            _ => Err(VelodError::Unexpected("outboard")),
        }
    }

    /// Hands it the outboard of a blob that is to be received and is known to have this size.
    pub async fn take_outboard(
        &self,
        blob: BlobId,
        size_bytes: u64,
        outboard: Vec<u8>,
    ) -> Result<(), VelodError> {
        let file = velo_socket::memory_file("velo-outboard", &outboard);
        let file = file.map_err(|error| VelodError::Down(format!("no memory for an outboard: {error}")))?;
        let asked = self.0.ask(Request::TakeOutboard { blob, size_bytes }, vec![file.into()]);
        expect!(asked, "take outboard", Response::Done => ())
    }

    /// Has what is missing of a range received before everything else, and waits until it is verified.
    pub async fn demand(&self, blob: BlobId, range: Range<u64>, timeout: Duration) -> Result<(), VelodError> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        expect!(self.ask(Request::Demand { blob, range, timeout_ms }), "demand", Response::Done => ())
    }

    /// Ingests what comes out of a pipe or file.
    pub async fn ingest(&self, expected: BlobId, from: OwnedFd) -> Result<Ingested, VelodError> {
        let asked = self.0.ask(Request::Ingest { expected }, vec![from]);
        let ingested = expect!(asked, "ingest", Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or(VelodError::Unexpected("ingest"))
    }

    /// Ingests a content that is in memory.
    pub async fn ingest_bytes(&self, blob: BlobId, content: Vec<u8>) -> Result<Ingested, VelodError> {
        let file = tokio::task::spawn_blocking(move || {
            let mut file = velo_socket::memory_file("velo-content", &content)?;
            std::io::Seek::rewind(&mut file).map(|()| file)
        });
        let file = file.await.map_err(std::io::Error::other).and_then(|file| file);
        let file = file.map_err(|error| VelodError::Down(format!("no memory for {blob}: {error}")))?;
        self.ingest(blob, file.into()).await
    }

    /// Ingests what comes out of a pipe or file and has this many bytes; its id is found on the way.
    pub async fn ingest_sized(&self, size_bytes: u64, from: OwnedFd) -> Result<Ingested, VelodError> {
        let asked = self.0.ask(Request::IngestSized { size_bytes }, vec![from]);
        let ingested = expect!(asked, "ingest", Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or(VelodError::Unexpected("ingest"))
    }

    /// The same for a file that nobody changes any more, from its beginning: it may not even be copied.
    ///
    /// # Errors
    /// [`VelodError`].
    pub async fn adopt(&self, size_bytes: u64, file: OwnedFd) -> Result<Ingested, VelodError> {
        let asked = self.0.ask(Request::Adopt { size_bytes }, vec![file]);
        let ingested = expect!(asked, "adopt", Response::Ingested(ingested) => ingested)?;
        ingested.first().copied().ok_or(VelodError::Unexpected("adopt"))
    }

    /// Starts a job; each root with its size, if a verified tree has told it.
    pub async fn pull(
        &self,
        roots: Vec<ObjectId>,
        sizes: Vec<Option<u64>>,
        tables_only: bool,
        sources: Vec<NodeId>,
        priority: Priority,
    ) -> Result<JobId, VelodError> {
        let request = Request::Pull { roots, tables_only, sources, priority, sinks: Vec::new(), sizes };
        expect!(self.ask(request), "pull", Response::Job(job) => job)
    }

    /// Gives a job more sources.
    pub async fn add_sources(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), VelodError> {
        let request = Request::AddSources { job, sources, complete: false };
        expect!(self.ask(request), "add sources", Response::Done => ())
    }

    /// Gives a job sources that have all of it, as far as is known.
    pub async fn add_holders(&self, job: JobId, sources: Vec<NodeId>) -> Result<(), VelodError> {
        let request = Request::AddSources { job, sources, complete: true };
        expect!(self.ask(request), "add sources", Response::Done => ())
    }

    /// Ends a job.
    pub async fn cancel(&self, job: JobId) -> Result<(), VelodError> {
        expect!(self.ask(Request::Cancel { job }), "cancel", Response::Done => ())
    }

    /// All jobs.
    pub async fn jobs(&self) -> Result<Vec<JobStatus>, VelodError> {
        expect!(self.ask(Request::Jobs), "jobs", Response::Jobs(jobs) => jobs)
    }

    /// The progress of a job, until it has ended.
    pub async fn watch(&self, job: JobId, every_ms: u32) -> Result<mpsc::Receiver<JobStatus>, VelodError> {
        self.0.watch(job, every_ms).await
    }

    /// Gives up blobs that are cache, as far as nobody uses them.
    pub async fn forget(&self, blobs: Vec<BlobId>) -> Result<(), VelodError> {
        expect!(self.ask(Request::Forget { blobs }), "forget", Response::Removed { .. } => ())
    }

    /// Pins or unpins a root.
    pub async fn pin(&self, root: ObjectId, pinned: bool) -> Result<(), VelodError> {
        expect!(self.ask(Request::Pin { root, pinned }), "pin", Response::Done => ())
    }

    /// Pins a version together with its chain of deltas.
    pub async fn pin_chain(
        &self,
        chain: &velo_proto::versions::Chain,
        pin: velo_socket::ChainPin,
    ) -> Result<(), VelodError> {
        let request = Request::PinChain { base: chain.start, steps: chain.steps(), pin };
        expect!(self.ask(request), "pin", Response::Done => ())
    }

    /// The pinned roots.
    pub async fn pins(&self) -> Result<Vec<ObjectId>, VelodError> {
        expect!(self.ask(Request::Pins), "pins", Response::Pins(pins) => pins)
    }

    /// A policy needs a copy here, or needs it no more.
    pub async fn keep(&self, root: &ObjectId, kept: bool) -> Result<(), VelodError> {
        expect!(self.ask(Request::Keep { root: *root, kept }), "keep", Response::Done => ())
    }

    /// The roots that policies keep here.
    pub async fn kept(&self) -> Result<Vec<ObjectId>, VelodError> {
        expect!(self.ask(Request::Kept), "kept", Response::Pins(pins) => pins)
    }

    /// Counters and state.
    pub async fn status(&self) -> Result<Status, VelodError> {
        expect!(self.ask(Request::Status), "status", Response::Status(status) => *status)
    }

    /// Who is in the cluster.
    pub async fn members(&self, members: Vec<Member>) -> Result<(), VelodError> {
        expect!(self.ask(Request::Members(members)), "members", Response::Done => ())
    }

    /// Who is revoked.
    pub async fn revoked(&self, nodes: Vec<NodeId>) -> Result<(), VelodError> {
        expect!(self.ask(Request::Revoked(nodes)), "revoked", Response::Done => ())
    }

    /// The certificate on the disk is a new one.
    pub async fn reload_identity(&self) -> Result<(), VelodError> {
        expect!(self.ask(Request::ReloadIdentity), "reload", Response::Done => ())
    }

    /// Asks the control service of another node.
    pub async fn call(
        &self,
        node: NodeId,
        payload: Vec<u8>,
        timeout: Duration,
    ) -> Result<Vec<u8>, VelodError> {
        let timeout_ms = u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX);
        expect!(self.ask(Request::Call { node, payload, timeout_ms }), "call", Response::Reply(reply) => reply)
    }

    /// The calls of other nodes, until velod goes away.
    pub async fn serve(&self) -> Result<mpsc::Receiver<Incoming>, VelodError> {
        self.0.serve().await
    }

    /// A value of the book.
    pub async fn metadata_get(&self, table: &str, key: &[u8]) -> Result<Option<Vec<u8>>, VelodError> {
        let request = Request::MetadataGet { table: table.to_owned(), key: key.to_owned() };
        expect!(self.ask(request), "book", Response::MetadataValue(value) => value)
    }

    /// Writes a value of the book, or deletes it; durable when this returns.
    pub async fn metadata_put(
        &self,
        table: &str,
        key: &[u8],
        value: Option<Vec<u8>>,
    ) -> Result<(), VelodError> {
        let request =
            Request::MetadataPut { table: table.to_owned(), key: key.to_owned(), value, expect: None };
        expect!(self.ask(request), "book", Response::Done => ())
    }

    /// Writes many values of one table of the book, or deletes them. Several at once share a flush. What became of each, in order.
    pub async fn metadata_put_all(
        &self,
        table: &str,
        entries: Vec<BookChange>,
    ) -> Vec<Result<(), VelodError>> {
        let puts = entries
            .into_iter()
            .map(|(key, value)| async move { self.metadata_put(table, &key, value).await });
        stream::iter(puts).buffered(BOOK_CHANGES).collect().await
    }

    /// All entries of a table of the book.
    pub async fn metadata_scan(&self, table: &str) -> Result<Vec<(Vec<u8>, Vec<u8>)>, VelodError> {
        const PAGE: u32 = 1000;
        let mut entries: Vec<(Vec<u8>, Vec<u8>)> = Vec::new();
        loop {
            let after = entries.last().map(|(key, _)| key.clone());
            let request = Request::MetadataScan { table: table.to_owned(), after, limit: PAGE };
            let page = expect!(self.ask(request), "book", Response::MetadataEntries(entries) => entries)?;
            let last = page.len() < PAGE as usize;
            entries.extend(page);
            if last {
                return Ok(entries);
            }
        }
    }
}
