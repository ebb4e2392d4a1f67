//! Data sources, which load the ranges that peers request over the packet and RDMA fabrics.
//! [`ThreadedSource`] reads files on background threads, and [`InlineSource`] serves from memory.

#![forbid(unsafe_code)]

use std::any::Any;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use bytes::Bytes;
use velo_files::mapped::MappedRange;
use velo_object::{BlobId, NodeId};

use crate::bits::SlotSet;
use crate::pool::{Buffer, IdleWatch, Pool};
use crate::ring::{Consumer, Producer, Sleeper, ring};
use crate::{PathId, ReadKind, Refusal, Serve, Served, ServedContent};

/// Maximum queued requests over all paths of a worker. Further ones are refused.
pub const MAX_QUEUED_REQUESTS: usize = 4_096;

/// Identifies a peer's request until it is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct RequestId {
    /// The path on which the request arrived.
    pub path: PathId,
    /// The slot on that path.
    pub slot: u16,
    /// The number of the read in that slot.
    pub read: u32,
}

/// A request to load a range for a peer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadRequest {
    /// The id of the request.
    pub id: RequestId,
    /// The requesting node.
    pub peer: NodeId,
    /// The blob.
    pub blob: BlobId,
    /// The representation to load: content, outboard or compressed content.
    pub read_kind: ReadKind,
    /// Start of the range.
    pub offset_bytes: u64,
    /// Length of the range: 1 to [`crate::pool::BUFFER_BYTES`].
    pub len: u32,
}

/// The response to a [`LoadRequest`].
pub struct LoadResponse {
    /// The id of the request.
    pub id: RequestId,
    /// The data, or the reason for the refusal.
    pub result: Result<Loaded, Refusal>,
}

/// Bytes to be sent.
pub struct Loaded {
    /// Memory that starts with the range.
    pub bytes: LoadedBytes,
    /// The length: from 1 to the requested length.
    pub len: u32,
    /// Protects the content from eviction until it is dropped.
    pub lease: Box<dyn Any + Send>,
}

/// The memory of a loaded range.
pub enum LoadedBytes {
    /// A pool buffer.
    Buffer(Buffer),
    /// Reference-counted memory.
    Shared(Bytes),
    /// Memory that peers can read through an RDMA device.
    Exposed(Box<ExposedRange>),
}

/// A range of the memory tier that is registered with an RDMA device, for as long as this value exists.
pub struct ExposedRange {
    pub(crate) range: MappedRange,
    /// The address and the key by which peers read it.
    pub(crate) address: u64,
    pub(crate) rkey: u32,
    pub(crate) _registration: Arc<dyn Any + Send + Sync>,
}

/// Registers ranges with an RDMA device. It may block, and returns `None` if the range must be copied instead.
pub type Expose = Arc<dyn Fn(&MappedRange) -> Option<ExposedRange> + Send + Sync>;

/// The memory that a fabric can send from. Everything else is copied into its pool.
#[derive(Clone)]
pub enum Sendable {
    /// Any memory.
    Memory,
    /// The memory tier, which needs no further budget.
    Mapped,
    /// The memory tier, after its registration.
    Registered(Expose),
}

/// Loads the ranges that a worker's peers request. No method blocks, and none allocates after warm-up.
pub trait DataSource: Send {
    /// Submits a request. A later [`poll`](Self::poll) returns the response.
    ///
    /// # Errors
    /// Returns the request if the queue is full. The caller then refuses it.
    fn request(&mut self, request: LoadRequest) -> Result<(), LoadRequest>;

    /// Passes the available responses to the callback, and returns their number.
    fn poll(&mut self, callback: &mut dyn FnMut(LoadResponse)) -> usize;

    /// Ends or cancels a request. Its response may still be delivered.
    fn release(&mut self, id: RequestId);

    /// Records that `bytes` of content were sent to `peer`.
    fn sent(&mut self, peer: NodeId, bytes: u64);

    /// Enables wake-ups through [`descriptor`](Self::descriptor) until the next poll. Returns false if
    /// responses are already available.
    fn arm(&mut self) -> bool {
        true
    }

    /// Returns the descriptor to wait on, or `None` if responses are always immediate.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// A data source that responds immediately from memory. It refuses content in files.
pub struct InlineSource {
    serve: Arc<dyn Serve>,
    responses: VecDeque<LoadResponse>,
}

impl InlineSource {
    /// Creates a data source for `serve`.
    pub fn new(serve: Arc<dyn Serve>) -> Self {
        Self { serve, responses: VecDeque::with_capacity(MAX_QUEUED_REQUESTS) }
    }
}

impl DataSource for InlineSource {
    fn request(&mut self, request: LoadRequest) -> Result<(), LoadRequest> {
        if self.responses.len() == MAX_QUEUED_REQUESTS {
            return Err(request);
        }
        self.responses.push_back(LoadResponse {
            id: request.id,
            result: load(&*self.serve, &request, None, &Sendable::Memory),
        });
        Ok(())
    }

    fn poll(&mut self, callback: &mut dyn FnMut(LoadResponse)) -> usize {
        let count = self.responses.len();
        self.responses.drain(..).for_each(callback);
        count
    }

    fn release(&mut self, id: RequestId) {
        self.responses.retain(|response| response.id != id);
    }

    fn sent(&mut self, peer: NodeId, bytes: u64) {
        self.serve.sent(peer, bytes);
    }
}

/// A data source that reads into pool buffers on background threads, because file reads can block.
pub struct ThreadedSource {
    serve: Arc<dyn Serve>,
    pool: Pool,
    idle: IdleWatch,
    /// See [`Self::with_reserve`].
    reserve: Option<(Pool, IdleWatch)>,
    /// Requests that wait for a buffer or a thread.
    waiting: VecDeque<LoadRequest>,
    /// The buffer usage of each path. Each is limited to a share, so that a stalled reader cannot starve
    /// others.
    usage: HashMap<PathId, Usage>,
    io_threads: Vec<IoThread>,
    sleeper: Sleeper,
}

/// The buffers that one path uses.
#[derive(Default)]
struct Usage {
    /// The slots with a dispatched request that is not released.
    slots: SlotSet,
    /// Number of released requests whose buffers a thread still holds.
    released: usize,
}

impl Usage {
    fn buffers(&self) -> usize {
        self.slots.len() + self.released
    }
}

/// A thread and its rings.
struct IoThread {
    jobs: Option<Producer<Job>>,
    responses: Consumer<LoadResponse>,
    /// Unfinished jobs, in the order of their responses.
    in_flight: VecDeque<Loading>,
    thread: Option<JoinHandle<()>>,
}

/// A request that was dispatched to a thread.
struct Loading {
    id: RequestId,
    released: bool,
}

struct Job {
    request: LoadRequest,
    buffer: Buffer,
}

/// Maximum queued jobs of a thread.
const JOBS_PER_THREAD: usize = 64;

impl ThreadedSource {
    /// Starts `threads` threads, and at least one. `pool` must have no other user. Each buffer holds one
    /// response, and further requests wait for a free buffer.
    ///
    /// # Errors
    /// Fails if a thread or descriptor cannot be created.
    pub fn new(serve: Arc<dyn Serve>, pool: Pool, threads: usize) -> io::Result<Self> {
        Self::sending(serve, pool, threads, &Sendable::Memory)
    }

    /// Adds a pool that several sources share, for paths that have used up their share. A long path holds
    /// each buffer for a round trip or more. No request depends on the reserve, so it may be empty at any time.
    #[must_use]
    pub fn with_reserve(mut self, reserve: Option<Pool>) -> Self {
        self.reserve = reserve.map(|pool| (pool, IdleWatch::default()));
        self
    }

    /// Like [`new`](Self::new), for a fabric that cannot send from all memory.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn sending(
        serve: Arc<dyn Serve>,
        pool: Pool,
        threads: usize,
        sendable: &Sendable,
    ) -> io::Result<Self> {
        let sleeper = Sleeper::new()?;
        let mut io_threads = Vec::new();
        for i in 0..threads.max(1) {
            let thread_sleeper = Sleeper::new()?;
            let (jobs, job_consumer) = ring(JOBS_PER_THREAD, thread_sleeper.waker());
            let (response_producer, responses) = ring(JOBS_PER_THREAD, sleeper.waker());
            let serve = serve.clone();
            let sendable = sendable.clone();
            let thread = thread::Builder::new().name(format!("velo-read-{i}")).spawn(move || {
                run_io_thread(&*serve, job_consumer, response_producer, &thread_sleeper, &sendable)
            })?;
            let in_flight = VecDeque::with_capacity(JOBS_PER_THREAD);
            io_threads.push(IoThread { jobs: Some(jobs), responses, in_flight, thread: Some(thread) });
        }
        let waiting = VecDeque::with_capacity(MAX_QUEUED_REQUESTS);
        let idle = IdleWatch::default();
        let usage = HashMap::with_capacity(MAX_QUEUED_REQUESTS);
        Ok(Self { serve, pool, idle, reserve: None, waiting, usage, io_threads, sleeper })
    }

    /// Updates the usage of a path, and removes the entry when it reaches zero.
    fn reduce_usage(usage: &mut HashMap<PathId, Usage>, path: PathId, update: impl FnOnce(&mut Usage)) {
        if let Some(path_usage) = usage.get_mut(&path) {
            update(path_usage);
            if path_usage.buffers() == 0 {
                usage.remove(&path);
            }
        }
    }

    /// Dispatches queued requests while buffers and threads are free.
    fn dispatch(&mut self) {
        while !self.waiting.is_empty() {
            let Some(io_thread) =
                self.io_threads.iter_mut().min_by_key(|io_thread| io_thread.in_flight.len())
            else {
                return;
            };
            if io_thread.in_flight.len() == JOBS_PER_THREAD {
                return;
            }
            // Keep one share free for a new path.
            let share = (self.pool.capacity() / (self.usage.len() + 1)).max(1);
            let within_share = |request: &LoadRequest| {
                self.usage.get(&request.id.path).is_none_or(|usage| usage.buffers() < share)
            };
            let own = self
                .pool
                .take()
                .and_then(|buffer| Some((self.waiting.iter().position(within_share)?, buffer)));
            let Some((at, buffer)) = own.or_else(|| Some((0, self.reserve.as_ref()?.0.take()?))) else {
                return;
            };
            let (Some(jobs), Some(request)) = (&mut io_thread.jobs, self.waiting.remove(at)) else { return };
            self.usage.entry(request.id.path).or_default().slots.insert(request.id.slot.into());
            // The ring has space, because `in_flight` has fewer than `JOBS_PER_THREAD` entries.
            if jobs.push(Job { request, buffer }).is_ok() {
                io_thread.in_flight.push_back(Loading { id: request.id, released: false });
            }
        }
    }
}

impl DataSource for ThreadedSource {
    fn request(&mut self, request: LoadRequest) -> Result<(), LoadRequest> {
        if self.waiting.len() == MAX_QUEUED_REQUESTS {
            return Err(request);
        }
        self.waiting.push_back(request);
        self.dispatch();
        Ok(())
    }

    fn poll(&mut self, callback: &mut dyn FnMut(LoadResponse)) -> usize {
        self.sleeper.disarm();
        let mut count = 0;
        for io_thread in &mut self.io_threads {
            while !io_thread.in_flight.is_empty()
                && let Some(response) = io_thread.responses.pop()
            {
                let loaded = io_thread.in_flight.pop_front();
                count += 1;
                // The caller drops the response to a released request, which frees its buffer.
                callback(response);
                if let Some(Loading { id, released: true }) = loaded {
                    Self::reduce_usage(&mut self.usage, id.path, |usage| usage.released -= 1);
                }
            }
        }
        self.dispatch();
        count
    }

    fn release(&mut self, id: RequestId) {
        if let Some(at) = self.waiting.iter().position(|request| request.id == id) {
            self.waiting.remove(at);
            return;
        }
        let mut dispatched = self.io_threads.iter_mut().flat_map(|io_thread| &mut io_thread.in_flight);
        let loading = dispatched.find(|loading| loading.id == id && !loading.released);
        let released = usize::from(loading.is_some());
        if let Some(loading) = loading {
            loading.released = true;
        }
        Self::reduce_usage(&mut self.usage, id.path, |usage| {
            usage.slots.remove(id.slot.into());
            usage.released += released;
        });
    }

    fn sent(&mut self, peer: NodeId, bytes: u64) {
        self.serve.sent(peer, bytes);
    }

    fn arm(&mut self) -> bool {
        // A buffer may have been freed since the last poll.
        self.dispatch();
        self.idle.release_if_idle(&self.pool, Instant::now());
        if let Some((reserve, idle)) = &mut self.reserve {
            idle.release_if_idle(reserve, Instant::now());
        }
        self.sleeper.arm(|| self.io_threads.iter().any(|io_thread| !io_thread.responses.is_empty()))
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.sleeper.descriptor())
    }
}

impl Drop for ThreadedSource {
    fn drop(&mut self) {
        for io_thread in &mut self.io_threads {
            io_thread.jobs = None;
        }
        for thread in self.io_threads.iter_mut().filter_map(|io_thread| io_thread.thread.take()) {
            // A panic was already reported by its thread.
            let _ = thread.join();
        }
    }
}

/// Runs jobs until the worker drops its end of the ring.
fn run_io_thread(
    serve: &dyn Serve,
    mut jobs: Consumer<Job>,
    mut responses: Producer<LoadResponse>,
    sleeper: &Sleeper,
    sendable: &Sendable,
) {
    let mut logged = false;
    loop {
        while let Some(Job { request, buffer }) = jobs.pop() {
            let result = wait_for_device(serve, &request, sleeper)
                .and_then(|()| load(serve, &request, Some(buffer), sendable));
            let response = LoadResponse { id: request.id, result };
            // The ring has space, because the worker limits unfinished jobs to its capacity.
            if responses.push(response).is_err() {
                return;
            }
        }
        if jobs.is_abandoned() && jobs.is_empty() {
            return;
        }
        let has_work = || !jobs.is_empty() || jobs.is_abandoned();
        let idle_since = Instant::now();
        if let Err(error) = sleeper.sleep_unless(has_work, &[], None)
            && !std::mem::replace(&mut logged, true)
        {
            tracing::error!(%error, "an I/O thread cannot sleep: polling every millisecond instead");
        }
        serve.record_idle(idle_since.elapsed());
    }
}

/// Waits a limited time, so that a device that has stopped does not hold up the content of the others.
fn wait_for_device(serve: &dyn Serve, request: &LoadRequest, sleeper: &Sleeper) -> Result<(), Refusal> {
    let range = request.offset_bytes..request.offset_bytes.saturating_add(request.len.into());
    let readiness = serve.prepare(&request.blob, request.read_kind, range, &sleeper.waker());
    let started = Instant::now();
    while let Some(patience) = readiness.patience() {
        let remaining = patience.checked_sub(started.elapsed()).ok_or(Refusal::Busy)?;
        // A failed sleep has paused too.
        let _ = sleeper.sleep_unless(|| readiness.patience().is_none(), &[], Some(remaining));
    }
    Ok(())
}

fn load(
    serve: &dyn Serve,
    request: &LoadRequest,
    buffer: Option<Buffer>,
    sendable: &Sendable,
) -> Result<Loaded, Refusal> {
    let end = request.offset_bytes.checked_add(request.len.into()).ok_or(Refusal::NotHere)?;
    let Served { content, len, lease } =
        serve.serve(request.peer, &request.blob, request.read_kind, request.offset_bytes..end)?;
    if !(1..=request.len).contains(&len) {
        return Err(Refusal::Refused);
    }
    if content.memory().is_some_and(|memory| memory.len() < len as usize) {
        return Err(Refusal::Refused);
    }
    let in_place = match (&content, sendable) {
        (ServedContent::Bytes(bytes), Sendable::Memory) => Some(LoadedBytes::Shared(bytes.clone())),
        (ServedContent::Mapped(range), Sendable::Registered(expose)) => {
            expose(range).map(|exposed| LoadedBytes::Exposed(Box::new(exposed)))
        }
        (ServedContent::Mapped(range), _) => Some(LoadedBytes::Shared(Bytes::from_owner(range.clone()))),
        _ => None,
    };
    if let Some(bytes) = in_place {
        return Ok(Loaded { bytes, len, lease });
    }
    let mut buffer = buffer.ok_or(Refusal::Refused)?;
    buffer.set_len(len as usize);
    if let Err(error) = content.copy_to(0, buffer.as_mut()) {
        tracing::error!(blob = %request.blob, %error, "cannot read the requested content: run `velo verify`");
        return Err(Refusal::NotHere);
    }
    serve.record_copy(len.into());
    Ok(Loaded { bytes: LoadedBytes::Buffer(buffer), len, lease })
}

#[cfg(test)]
mod tests;
