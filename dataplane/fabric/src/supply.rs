//! The sources of the bytes that peers ask for. [`Threads`] read from the store beside the worker, [`Inline`] serves from memory.

#![forbid(unsafe_code)]

use std::any::Any;
use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::BorrowedFd;
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::Instant;

use bytes::Bytes;
use velo_object::{BlobId, NodeId};

use crate::pool::{Buffer, IdleWatch, Pool};
use crate::ring::{Consumer, Producer, Sleeper, ring};
use crate::{PathId, Refusal, Serve, Served, ServedContent, What};

/// Reads of peers that may wait for their bytes, over all paths of a worker; more are refused.
pub const ASKS_MAX: usize = 4_096;

/// Names a range that a peer wants to be supplied with, until it is released.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ServeId {
    /// The path that it was asked on.
    pub path: PathId,
    /// Which of the peer's slots.
    pub slot: u16,
    /// The number of the read in that slot.
    pub read: u32,
}

/// A range that a peer wants: answer with [`Answer`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ask {
    /// Its name.
    pub id: ServeId,
    /// Who asks.
    pub peer: NodeId,
    /// Which blob.
    pub blob: BlobId,
    /// Content or outboard.
    pub what: What,
    /// Where the range begins.
    pub offset_bytes: u64,
    /// How long it is: 1 to [`crate::pool::BUFFER_BYTES`].
    pub len: u32,
}

/// The answer to an [`Ask`].
pub struct Answer {
    /// Which.
    pub id: ServeId,
    /// The bytes, or why there are none.
    pub result: Result<Loaded, Refusal>,
}

/// Bytes to be sent.
pub struct Loaded {
    /// Where they are: shared memory or a buffer of a pool, from its beginning.
    pub bytes: LoadedBytes,
    /// How many: 1 to what was asked.
    pub len: u32,
    /// Dropped with it: keeps the bytes from being evicted.
    pub lease: Box<dyn Any + Send>,
}

/// Where bytes to be sent lie.
pub enum LoadedBytes {
    /// In a buffer.
    Buffer(Buffer),
    /// In memory that is shared.
    Shared(Bytes),
}

/// Gives a worker the bytes that its peers ask for. Its calls neither block nor, after the first turns, allocate.
pub trait Supply: Send {
    /// Takes a question, which [`poll`](Self::poll) answers some time.
    ///
    /// # Errors
    /// Gives it back where too many wait: it is to be refused.
    fn ask(&mut self, ask: Ask) -> Result<(), Ask>;

    /// Gives the answers that are there to `each`. Returns how many.
    fn poll(&mut self, each: &mut dyn FnMut(Answer)) -> usize;

    /// What was asked is not wanted any more. It may still be answered.
    fn release(&mut self, id: ServeId);

    /// `bytes` of content were sent to `peer`.
    fn sent(&mut self, peer: NodeId, bytes: u64);

    /// Asks that [`descriptor`](Self::descriptor) become readable when there are answers, until the next poll. False
    /// where there are some already.
    fn arm(&mut self) -> bool {
        true
    }

    /// What to sleep on; `None` where answers are always there at once.
    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        None
    }
}

/// Answers at once, with what [`Serve`] has in memory; what lies in a file is refused.
pub struct Inline {
    serve: Arc<dyn Serve>,
    answers: VecDeque<Answer>,
}

impl Inline {
    /// A supply from the memory of `serve`.
    pub fn new(serve: Arc<dyn Serve>) -> Self {
        Self { serve, answers: VecDeque::with_capacity(ASKS_MAX) }
    }
}

impl Supply for Inline {
    fn ask(&mut self, ask: Ask) -> Result<(), Ask> {
        if self.answers.len() == ASKS_MAX {
            return Err(ask);
        }
        self.answers.push_back(Answer { id: ask.id, result: load(&*self.serve, &ask, None, false) });
        Ok(())
    }

    fn poll(&mut self, each: &mut dyn FnMut(Answer)) -> usize {
        let count = self.answers.len();
        self.answers.drain(..).for_each(each);
        count
    }

    fn release(&mut self, id: ServeId) {
        self.answers.retain(|answer| answer.id != id);
    }

    fn sent(&mut self, peer: NodeId, bytes: u64) {
        self.serve.sent(peer, bytes);
    }
}

/// Reads on threads of its own, into buffers of a pool: a read of a file may wait for a disk.
pub struct Threads {
    serve: Arc<dyn Serve>,
    pool: Pool,
    idle: IdleWatch,
    /// What waits for a buffer or a thread.
    waiting: VecDeque<Ask>,
    /// What each path has of the buffers. No path has more than its share, so that a reader that stops takes nothing from the others.
    held: HashMap<PathId, Held>,
    lanes: Vec<Lane>,
    sleeper: Sleeper,
}

/// The buffers that reads of one path have.
#[derive(Default)]
struct Held {
    /// A bit for each slot whose read has had a buffer and is not released.
    slots: u64,
    /// Reads that were released before their thread had finished: the thread still has their buffers.
    released: usize,
}

impl Held {
    fn buffers(&self) -> usize {
        self.slots.count_ones() as usize + self.released
    }
}

/// A thread and its rings.
struct Lane {
    jobs: Option<Producer<Job>>,
    answers: Consumer<Answer>,
    /// Jobs that are not answered yet, in the order in which they will be.
    busy: VecDeque<Loading>,
    thread: Option<JoinHandle<()>>,
}

/// A read that a thread has.
struct Loading {
    id: ServeId,
    released: bool,
}

struct Job {
    ask: Ask,
    buffer: Buffer,
}

/// Jobs that one thread may have before it.
const JOBS_PER_LANE: usize = 64;

impl Threads {
    /// A supply with `threads` threads, at least one. Nobody else may take from `pool`: each of its buffers holds one read
    /// of a peer, and what is asked beyond that waits until one comes back.
    ///
    /// # Errors
    /// Where the system gives no thread or descriptor.
    pub fn new(serve: Arc<dyn Serve>, pool: Pool, threads: usize) -> io::Result<Self> {
        Self::start(serve, pool, threads, false)
    }

    /// The same, of which every answer lies in a buffer, also what is in memory already: for who can lend nothing else.
    ///
    /// # Errors
    /// As [`new`](Self::new).
    pub fn into_buffers(serve: Arc<dyn Serve>, pool: Pool, threads: usize) -> io::Result<Self> {
        Self::start(serve, pool, threads, true)
    }

    fn start(serve: Arc<dyn Serve>, pool: Pool, threads: usize, copies: bool) -> io::Result<Self> {
        let sleeper = Sleeper::new()?;
        let mut lanes = Vec::new();
        for i in 0..threads.max(1) {
            let own = Sleeper::new()?;
            let (jobs, their_jobs) = ring(JOBS_PER_LANE, own.waker());
            let (their_answers, answers) = ring(JOBS_PER_LANE, sleeper.waker());
            let serve = serve.clone();
            let thread = thread::Builder::new()
                .name(format!("velo-read-{i}"))
                .spawn(move || read(&*serve, their_jobs, their_answers, &own, copies))?;
            let busy = VecDeque::with_capacity(JOBS_PER_LANE);
            lanes.push(Lane { jobs: Some(jobs), answers, busy, thread: Some(thread) });
        }
        let waiting = VecDeque::with_capacity(ASKS_MAX);
        let (idle, held) = (IdleWatch::default(), HashMap::with_capacity(ASKS_MAX));
        Ok(Self { serve, pool, idle, waiting, held, lanes, sleeper })
    }

    /// A path has a buffer less.
    fn give_back(held: &mut HashMap<PathId, Held>, path: PathId, buffer: impl FnOnce(&mut Held)) {
        if let Some(of_path) = held.get_mut(&path) {
            buffer(of_path);
            if of_path.buffers() == 0 {
                held.remove(&path);
            }
        }
    }

    /// Hands on what waits, as long as there are buffers and threads for it.
    fn hand_on(&mut self) {
        while !self.waiting.is_empty() {
            let Some(lane) = self.lanes.iter_mut().min_by_key(|lane| lane.busy.len()) else { return };
            if lane.busy.len() == JOBS_PER_LANE {
                return;
            }
            let Some(buffer) = self.pool.take() else { return };
            // One share stays free for whoever comes next.
            let share = (self.pool.capacity() / (self.held.len() + 1)).max(1);
            let may = |ask: &Ask| self.held.get(&ask.id.path).is_none_or(|held| held.buffers() < share);
            let Some(at) = self.waiting.iter().position(may) else { return };
            let (Some(jobs), Some(ask)) = (&mut lane.jobs, self.waiting.remove(at)) else { return };
            self.held.entry(ask.id.path).or_default().slots |= 1 << ask.id.slot;
            // There is room: no more than the ring holds are before the thread.
            if jobs.push(Job { ask, buffer }).is_ok() {
                lane.busy.push_back(Loading { id: ask.id, released: false });
            }
        }
    }
}

impl Supply for Threads {
    fn ask(&mut self, ask: Ask) -> Result<(), Ask> {
        if self.waiting.len() == ASKS_MAX {
            return Err(ask);
        }
        self.waiting.push_back(ask);
        self.hand_on();
        Ok(())
    }

    fn poll(&mut self, each: &mut dyn FnMut(Answer)) -> usize {
        self.sleeper.disarm();
        let mut count = 0;
        for lane in &mut self.lanes {
            while !lane.busy.is_empty()
                && let Some(answer) = lane.answers.pop()
            {
                let loaded = lane.busy.pop_front();
                count += 1;
                // Who released it drops it, and its buffer with it.
                each(answer);
                if let Some(Loading { id, released: true }) = loaded {
                    Self::give_back(&mut self.held, id.path, |held| held.released -= 1);
                }
            }
        }
        self.hand_on();
        count
    }

    fn release(&mut self, id: ServeId) {
        if let Some(at) = self.waiting.iter().position(|ask| ask.id == id) {
            self.waiting.remove(at);
            return;
        }
        let mut with_threads = self.lanes.iter_mut().flat_map(|lane| &mut lane.busy);
        let loading = with_threads.find(|loading| loading.id == id && !loading.released);
        let released = usize::from(loading.is_some());
        if let Some(loading) = loading {
            loading.released = true;
        }
        Self::give_back(&mut self.held, id.path, |held| {
            held.slots &= !(1 << id.slot);
            held.released += released;
        });
    }

    fn sent(&mut self, peer: NodeId, bytes: u64) {
        self.serve.sent(peer, bytes);
    }

    fn arm(&mut self) -> bool {
        // A buffer may have come back since the last poll.
        self.hand_on();
        self.idle.look(&self.pool, Instant::now());
        self.sleeper.arm(|| self.lanes.iter().any(|lane| !lane.answers.is_empty()))
    }

    fn descriptor(&self) -> Option<BorrowedFd<'_>> {
        Some(self.sleeper.descriptor())
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        for lane in &mut self.lanes {
            lane.jobs = None;
        }
        for thread in self.lanes.iter_mut().filter_map(|lane| lane.thread.take()) {
            // One that panicked has said so already.
            let _ = thread.join();
        }
    }
}

/// What one thread does until the worker is gone.
fn read(
    serve: &dyn Serve,
    mut jobs: Consumer<Job>,
    mut answers: Producer<Answer>,
    sleeper: &Sleeper,
    copies: bool,
) {
    let mut told = false;
    loop {
        while let Some(Job { ask, buffer }) = jobs.pop() {
            let answer = Answer { id: ask.id, result: load(serve, &ask, Some(buffer), copies) };
            // There is room: the worker keeps no more jobs before us than the ring holds.
            if answers.push(answer).is_err() {
                return;
            }
        }
        if jobs.is_abandoned() && jobs.is_empty() {
            return;
        }
        let has_work = || !jobs.is_empty() || jobs.is_abandoned();
        if let Err(error) = sleeper.sleep_unless(has_work, &[], None)
            && !std::mem::replace(&mut told, true)
        {
            tracing::error!(%error, "a thread that reads for peers cannot sleep: it polls every millisecond");
        }
    }
}

fn load(serve: &dyn Serve, ask: &Ask, buffer: Option<Buffer>, copies: bool) -> Result<Loaded, Refusal> {
    let end = ask.offset_bytes.checked_add(ask.len.into()).ok_or(Refusal::NotHere)?;
    let Served { content, len, lease } = serve.serve(ask.peer, &ask.blob, ask.what, ask.offset_bytes..end)?;
    if !(1..=ask.len).contains(&len) {
        return Err(Refusal::Refused);
    }
    let bytes = match content {
        ServedContent::Bytes(bytes) if bytes.len() >= len as usize && copies => {
            let mut buffer = buffer.ok_or(Refusal::Refused)?;
            buffer.set_len(len as usize);
            buffer.as_mut().copy_from_slice(&bytes[..len as usize]);
            LoadedBytes::Buffer(buffer)
        }
        ServedContent::Bytes(bytes) if bytes.len() >= len as usize => LoadedBytes::Shared(bytes),
        ServedContent::Bytes(_) => return Err(Refusal::Refused),
        ServedContent::File { file, offset_bytes } => {
            let mut buffer = buffer.ok_or(Refusal::Refused)?;
            buffer.set_len(len as usize);
            if let Err(error) = file.read_exact_at(buffer.as_mut(), offset_bytes) {
                tracing::error!(blob = %ask.blob, %error, "cannot read what this node serves: run `velo verify`");
                return Err(Refusal::NotHere);
            }
            LoadedBytes::Buffer(buffer)
        }
    };
    Ok(Loaded { bytes, len, lease })
}

#[cfg(test)]
mod tests;
