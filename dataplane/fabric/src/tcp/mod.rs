//! The fabric over TCP streams: nonblocking sockets of one worker on one epoll, TLS 1.3 or plain.
//!
//! A stream is symmetrical: each side sends HELLO and may then read. All numbers are little-endian.
//! Every frame begins with the same 16 bytes:
//!
//! ```text
//!  0  1  kind: 1 HELLO, 2 READ, 3 DATA, 4 REFUSE, 5 CANCEL
//!  1  1  detail
//!  2  2  zero
//!  4  4  length
//!  8  8  tag
//! ```
//!
//! | frame | detail | length | tag | then |
//! |---|---|---|---|---|
//! | HELLO | version, 1 | 0 | `VELODATA` | |
//! | READ | 0 content, 1 outboard, 2 to 4 content that may be coded | 1 to 2^20 | new | 32 bytes blob id, 8 bytes offset |
//! | DATA | 0 | 1 to the requested length | of the READ | that many bytes |
//! | REFUSE | 0 not here, 1 refused, 2 cancelled, 3 busy | 0 | of the READ | |
//! | CANCEL | 0 | 0 | of the READ | |
//!
//! The HELLO is the first frame and is sent once. Each READ gets one DATA or REFUSE in response, in the
//! order of the requests. A CANCEL turns a response that has not begun into a REFUSE. At most
//! [`READS_PER_PATH`] READs may be outstanding. Any other input closes the path.
//!
//! On a TLS stream, the client sends nothing until it has received the server's HELLO. By then the server
//! has extracted its [`TlsKeys`], so no data can be left in the buffers of rustls. The module `record`
//! describes the records.
//!
//! **Architecture invariant:** a peer costs at most one partial record, one chunk of sealed records,
//! [`READS_PER_PATH`] requests and a few KiB of frames, whatever it sends or leaves unread.

#![forbid(unsafe_code)]

mod frame;
mod incoming;
mod outgoing;
mod path;
mod patience;
pub mod plain;
mod record;
mod sealed;
#[cfg(test)]
mod tests;
mod tls;

use std::collections::{HashMap, VecDeque};
use std::io;
use std::mem::MaybeUninit;
use std::net::TcpStream;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::{Duration, Instant};

use rustix::event::{Timespec, epoll};
use velo_object::NodeId;

#[doc(hidden)]
pub use incoming::fuzz as fuzz_incoming;
pub use tls::{TlsError, TlsKeys, prepare_client, prepare_server};

use self::frame::{Frame, MAX_READ_BYTES, Request};
use self::path::{Path, PollContext, TOTAL_SCRATCH_BYTES};
use self::sealed::ChunkPool;
use crate::ring::{Sleeper, Waker};
use crate::{Completion, Fabric, FabricCounters, PathError, PathId, Read, ReadError, Serve};

/// Maximum outstanding reads on a path, in each direction. Part of the protocol.
pub const READS_PER_PATH: usize = 64;

/// The bytes that may wait in a socket for its congestion window. So a response ends about when it has left this node,
/// and later requests can still be cancelled or deferred. The bytes in transit are not limited.
const MAX_UNSENT_BYTES: u32 = 256 << 10;

/// Options of a [`Tcp`] fabric.
#[derive(Debug, Clone, Copy)]
pub struct TcpOptions {
    /// A path with outstanding reads is closed after this time without input, or later if its reads are slow.
    pub stall_timeout: Duration,
    /// A path with pending output is closed if the peer accepts none for this time.
    pub send_timeout: Duration,
    /// Scheduling quantum: the bytes that a path transfers in each direction before the next path is served.
    pub quantum_bytes: usize,
    /// Maximum memory for encrypted records that are not sent yet, over all paths.
    pub send_memory_bytes: usize,
    /// The size of the kernel's send and receive buffers of each socket; `None` leaves the kernel to tune
    /// them.
    pub socket_buffer_bytes: Option<usize>,
}

impl Default for TcpOptions {
    fn default() -> Self {
        Self {
            stall_timeout: Duration::from_secs(2),
            send_timeout: Duration::from_secs(30),
            quantum_bytes: 1 << 20,
            send_memory_bytes: 32 << 20,
            socket_buffer_bytes: None,
        }
    }
}

/// A stream to a peer, ready for frames: after the TLS handshake, or after the preamble.
#[derive(Debug)]
pub struct TcpPath {
    /// An unused id.
    pub id: PathId,
    /// The authenticated remote node.
    pub peer: NodeId,
    /// The socket. Made nonblocking when it is added.
    pub stream: TcpStream,
    /// The keys; `None` for a plain stream.
    pub tls: Option<TlsKeys>,
}

/// An error of [`Tcp::add_path`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AddPathError {
    /// The id is in use.
    #[error("path {0} exists already")]
    Exists(PathId),
    /// The socket cannot be used.
    #[error("the socket of a path to {peer} cannot be used: {error}")]
    Socket {
        /// The remote node.
        peer: NodeId,
        /// The OS error.
        error: io::Error,
    },
    /// The keys cannot be used.
    #[error("the keys of a path to {peer} cannot be used: {error}")]
    Keys {
        /// The remote node.
        peer: NodeId,
        /// The reason.
        error: TlsError,
    },
}

/// Maximum epoll events in one call.
const MAX_EPOLL_EVENTS: usize = 256;
/// Maximum paths served in one poll.
const PATHS_PER_POLL: usize = 32;
/// Stands for [`Tcp::loads`] in the epoll set.
const LOADS: PathId = PathId::MAX;

/// The TCP fabric of one worker.
pub struct Tcp {
    options: TcpOptions,
    serve: Arc<dyn Serve>,
    epoll: OwnedFd,
    paths: HashMap<PathId, Path>,
    /// The run queue, without duplicates.
    run_queue: VecDeque<PathId>,
    /// Paths that wait for a chunk to encrypt into.
    starved: VecDeque<PathId>,
    /// Paths whose next response waits for a device, with the end of that wait.
    loading: HashMap<PathId, Instant>,
    /// Signals that a device has read a range.
    loads: Sleeper,
    waker: Waker,
    scratch: Box<[u8]>,
    chunks: ChunkPool,
    /// Time of the last poll.
    now: Instant,
    /// A lower bound for the next timeout of any path.
    next_expiry: Option<Instant>,
    /// Completions that occurred between polls.
    pending_completions: Vec<Completion>,
    counters: FabricCounters,
}

impl Tcp {
    /// A fabric without paths.
    ///
    /// # Errors
    /// Fails if no descriptor is available.
    pub fn new(options: TcpOptions, serve: Arc<dyn Serve>) -> io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let loads = Sleeper::new()?;
        epoll::add(
            &epoll,
            loads.descriptor(),
            epoll::EventData::new_u64(LOADS),
            epoll::EventFlags::IN | epoll::EventFlags::ET,
        )?;
        Ok(Self {
            options,
            serve,
            epoll,
            paths: HashMap::new(),
            run_queue: VecDeque::new(),
            starved: VecDeque::new(),
            loading: HashMap::new(),
            waker: loads.waker(),
            loads,
            scratch: vec![0; TOTAL_SCRATCH_BYTES].into_boxed_slice(),
            chunks: ChunkPool::new(options.send_memory_bytes),
            now: Instant::now(),
            next_expiry: None,
            pending_completions: Vec::new(),
            counters: FabricCounters::default(),
        })
    }

    /// Adds a stream as a path.
    ///
    /// # Errors
    /// [`AddPathError`]; the stream is closed then.
    pub fn add_path(&mut self, path: TcpPath) -> Result<(), AddPathError> {
        let TcpPath { id, peer, stream, tls } = path;
        if self.paths.contains_key(&id) {
            return Err(AddPathError::Exists(id));
        }
        let socket_error = |error| AddPathError::Socket { peer, error };
        self.configure(&stream).map_err(socket_error)?;
        let path =
            Path::new(id, peer, stream, tls.as_ref()).map_err(|error| AddPathError::Keys { peer, error })?;
        let flags =
            epoll::EventFlags::IN | epoll::EventFlags::OUT | epoll::EventFlags::RDHUP | epoll::EventFlags::ET;
        epoll::add(&self.epoll, &path.stream, epoll::EventData::new_u64(id), flags)
            .map_err(|error| socket_error(error.into()))?;
        self.paths.insert(id, path);
        self.schedule(id);
        self.counters.paths_opened += 1;
        Ok(())
    }

    /// Returns [`retransmitted_ppm`](crate::retransmitted_ppm) for a path.
    pub fn retransmitted_ppm(&self, path: PathId) -> Option<u64> {
        crate::retransmitted_ppm(&self.paths.get(&path)?.stream)
    }

    /// Returns the number of paths.
    pub fn paths(&self) -> usize {
        self.paths.len()
    }

    fn configure(&self, stream: &TcpStream) -> io::Result<()> {
        stream.set_nonblocking(true)?;
        stream.set_nodelay(true)?;
        let socket = socket2::SockRef::from(stream);
        socket.set_tcp_notsent_lowat(MAX_UNSENT_BYTES)?;
        if let Some(bytes) = self.options.socket_buffer_bytes {
            socket.set_send_buffer_size(bytes)?;
            socket.set_recv_buffer_size(bytes)?;
        }
        Ok(())
    }

    fn schedule(&mut self, id: PathId) {
        if let Some(path) = self.paths.get_mut(&id)
            && !path.queued
        {
            path.queued = true;
            self.run_queue.push_back(id);
        }
    }

    /// Handles the epoll events and returns their number.
    fn handle_events(&mut self) -> usize {
        let mut total = 0;
        // Stop after about two events for each path, so that the poll is bounded.
        for _ in 0..=2 * self.paths.len() / MAX_EPOLL_EVENTS {
            let now = Timespec { tv_sec: 0, tv_nsec: 0 };
            let mut buffer = [const { MaybeUninit::uninit() }; MAX_EPOLL_EVENTS];
            // Only a signal makes this fail. The next poll then gets the events.
            let Ok((events, _)) = epoll::wait(&self.epoll, &mut buffer, Some(&now)) else { break };
            let count = events.len();
            for event in events {
                let flags = event.flags;
                let Some(path) = self.paths.get_mut(&event.data.u64()) else { continue };
                let disconnected = flags.intersects(epoll::EventFlags::ERR | epoll::EventFlags::HUP);
                path.hung_up |= disconnected || flags.intersects(epoll::EventFlags::RDHUP);
                path.readable |= path.hung_up || flags.intersects(epoll::EventFlags::IN);
                path.writable |= disconnected || flags.intersects(epoll::EventFlags::OUT);
                if !path.queued {
                    path.queued = true;
                    self.run_queue.push_back(path.id);
                }
            }
            total += count;
            if count < MAX_EPOLL_EVENTS {
                break;
            }
        }
        total
    }

    /// Serves the paths in the run queue. Returns the number of bytes transferred.
    fn poll_paths(&mut self, now: Instant, completions: &mut Vec<Completion>) -> usize {
        let mut transferred = 0;
        for _ in 0..self.run_queue.len().min(PATHS_PER_POLL) {
            let Some(id) = self.run_queue.pop_front() else { break };
            let Some(path) = self.paths.get_mut(&id) else { continue };
            path.queued = false;
            self.chunks.starved = false;
            let mut context = PollContext {
                now,
                options: &self.options,
                serve: &*self.serve,
                waker: &self.waker,
                scratch: &mut self.scratch,
                chunks: &mut self.chunks,
                counters: &mut self.counters,
                completions,
            };
            match path.poll(&mut context) {
                Ok(count) => {
                    transferred += count;
                    let starved = self.chunks.starved;
                    if let Some(deadline) = path.deadline(&self.options) {
                        self.next_expiry = Some(self.next_expiry.map_or(deadline, |next| next.min(deadline)));
                    }
                    if let Some(deadline) = path.outgoing.check_loading(now) {
                        self.loading.insert(id, deadline);
                    }
                    if path.is_runnable(starved) {
                        path.queued = true;
                        self.run_queue.push_back(id);
                    } else if starved && !path.awaiting_chunk {
                        path.awaiting_chunk = true;
                        self.starved.push_back(id);
                    }
                }
                Err(error) => self.drop_path(id, error, completions),
            }
            self.wake_starved();
        }
        transferred
    }

    /// Schedules the paths that no longer wait for a device.
    fn wake_loaded(&mut self, now: Instant) {
        self.loading.retain(|id, deadline| {
            let Some(path) = self.paths.get_mut(id) else { return false };
            let next = path.outgoing.check_loading(now);
            if next.is_none() && !std::mem::replace(&mut path.queued, true) {
                self.run_queue.push_back(*id);
            }
            next.inspect(|next| *deadline = *next).is_some()
        });
    }

    /// Schedules a path that waits for a chunk, if one is free.
    fn wake_starved(&mut self) {
        while self.chunks.has_free()
            && let Some(id) = self.starved.pop_front()
        {
            // Skip paths that were closed while they waited.
            if let Some(path) = self.paths.get_mut(&id) {
                path.awaiting_chunk = false;
                return self.schedule(id);
            }
        }
    }

    fn drop_path(&mut self, id: PathId, error: PathError, completions: &mut Vec<Completion>) {
        let Some(mut path) = self.paths.remove(&id) else { return };
        path.shut_down(&mut self.chunks);
        let stalled = matches!(error, PathError::Stalled { .. });
        for (tag, buffer) in path.incoming.take_reads() {
            let error = if stalled { ReadError::Stalled } else { ReadError::PathClosed };
            self.counters.reads_failed += 1;
            completions.push(Completion::Read { path: id, tag, buffer, result: Err(error) });
        }
        self.counters.paths_closed += 1;
        match error {
            PathError::Stalled { .. } => self.counters.stalls += 1,
            PathError::NotReading { .. } => self.counters.not_reading += 1,
            PathError::Protocol(_) => self.counters.protocol_errors += 1,
            _ => {}
        }
        completions.push(Completion::PathClosed { path: id, peer: path.peer, error });
    }

    fn close_expired(&mut self, now: Instant, completions: &mut Vec<Completion>) {
        if self.next_expiry.is_none_or(|next| now < next) {
            return;
        }
        let options = &self.options;
        let expired: Vec<_> = self
            .paths
            .values()
            .filter_map(|path| Some((path.id, path.timeout_error(now, options)?)))
            .collect();
        for (id, error) in expired {
            self.drop_path(id, error, completions);
            self.wake_starved();
        }
        // An overdue path with unread input has not expired. Check it again after a delay, to avoid spinning.
        let earliest_check = now + self.options.stall_timeout / 16;
        self.next_expiry = self.paths.values().filter_map(|path| path.deadline(&self.options)).min();
        self.next_expiry = self.next_expiry.map(|next| next.max(earliest_check));
    }
}

impl Fabric for Tcp {
    fn name(&self) -> &'static str {
        "tcp"
    }

    fn post_read(&mut self, path: PathId, read: Read) -> Result<(), Read> {
        let is_valid = (1..=MAX_READ_BYTES).contains(&read.len)
            && read.offset_bytes.checked_add(read.len.into()).is_some();
        let Some(path_state) = self.paths.get_mut(&path).filter(|path_state| {
            is_valid
                && path_state.close_reason.is_none()
                && path_state.incoming.outstanding() < READS_PER_PATH
                && path_state.outgoing.has_space()
                && !path_state.incoming.has_tag(read.tag)
        }) else {
            return Err(read);
        };
        let Read { tag, blob, read_kind, offset_bytes, len, mut buffer } = read;
        buffer.set_len(len as usize);
        path_state.incoming.register_read(tag, len, buffer);
        path_state.outgoing.push(&Frame::Read(Request {
            tag,
            blob,
            read_kind,
            offset_bytes,
            len,
            cancelled: false,
        }));
        self.counters.reads_posted += 1;
        self.schedule(path);
        Ok(())
    }

    fn cancel(&mut self, path: PathId, tag: u64) {
        let Some(path_state) = self.paths.get_mut(&path) else { return };
        let Some((buffer, send_cancel)) = path_state.incoming.cancel(tag) else { return };
        if send_cancel {
            path_state.outgoing.push(&Frame::Cancel { tag });
        }
        self.counters.reads_failed += 1;
        self.pending_completions.push(Completion::Read {
            path,
            tag,
            buffer,
            result: Err(ReadError::Cancelled),
        });
        self.schedule(path);
    }

    fn poll(&mut self, now: Instant, completions: &mut Vec<Completion>) -> usize {
        self.now = now;
        let pending_count = self.pending_completions.len();
        completions.append(&mut self.pending_completions);
        self.loads.disarm();
        self.wake_loaded(now);
        let events = self.handle_events();
        let transferred = self.poll_paths(now, completions);
        let before = completions.len();
        self.close_expired(now, completions);
        pending_count + events + transferred + (completions.len() - before) + self.run_queue.len()
    }

    fn arm(&mut self, now: Instant) -> bool {
        if !self.loading.is_empty() {
            self.loads.arm(|| false);
            self.wake_loaded(now);
        }
        // The sockets always stay in the epoll set, because `poll` needs it to find the ready ones.
        self.run_queue.is_empty() && self.pending_completions.is_empty()
    }

    fn close(&mut self, path: PathId) {
        if let Some(path_state) = self.paths.get_mut(&path) {
            path_state.close_reason = Some(PathError::ClosedLocally);
            self.schedule(path);
        }
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.epoll.as_fd())
    }

    fn next_deadline(&self) -> Option<Instant> {
        if self.run_queue.is_empty() && self.pending_completions.is_empty() {
            self.loading.values().copied().chain(self.next_expiry).min()
        } else {
            Some(self.now)
        }
    }

    fn counters(&self) -> FabricCounters {
        self.counters
    }
}
