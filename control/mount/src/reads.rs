//! Serves the reads of a mount.
//!
//! Reads of confirmed ranges complete on the calling thread. The others go to a thread pool, which waits for
//! them round-robin in short time slices, so that unavailable content cannot starve other reads. A read fails
//! when its timeout expires.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::io;
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::Builder;
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use velo_object::tree::path_text;
use velo_object::{BlobId, Named, Pieces};
use velo_socket::{Client, ClientError, ErrorCode};

use crate::blobs::{Blob, Blobs};
use crate::context::Work;
use crate::demands::Demands;
use crate::failures::Failures;
use crate::listing::{Content, Listing};
use crate::profile::Recorder;

/// Size limit of the pool. Each thread uses one of the 512 connections that velod accepts.
const THREADS: usize = 24;
/// An idle thread exits after this time.
const IDLE: Duration = Duration::from_secs(10);
/// Time slice of a waiting read: normally, and when all threads are busy.
const TURNS: [Duration; 2] = [Duration::from_millis(500), Duration::from_millis(20)];
const REST: Duration = Duration::from_millis(100);
/// Number of leading pieces that the profile records for a file opened with passthrough.
const OPENED_PIECES: u64 = 8;
/// Time that velod may take in addition to the requested wait. After that the request is retried or the read
/// fails.
const ANSWER: Duration = Duration::from_secs(2);

/// Receives the data of a read, or `None` after a failure.
pub(crate) type Answer = Box<dyn FnOnce(Option<&[u8]>) + Send>;
/// Receives a blob after the attempt to open it.
pub(crate) type Looked = Box<dyn FnOnce(&Arc<Blob>) + Send>;

/// Work for the thread pool.
enum Task {
    Read(Waiting, Answer),
    /// Opens a blob to check whether it is complete, without waiting for content.
    Look {
        blob: Arc<Blob>,
        looked: Looked,
        deadline: Instant,
    },
}

/// A read that waits for its content.
struct Waiting {
    inode: u64,
    range: Range<u64>,
    deadline: Instant,
    /// Whether this is the kernel's retry of a read that timed out.
    repeats: bool,
    /// The latest error other than a timeout.
    obstacle: Option<String>,
}

/// Failure of one read attempt.
#[derive(Debug)]
enum Trouble {
    /// The content has not arrived yet.
    Late,
    /// A retry may succeed.
    Wait(String),
    /// A retry cannot succeed.
    Final(String),
}

impl From<ClientError> for Trouble {
    fn from(error: ClientError) -> Self {
        match error.code() {
            Some(ErrorCode::Mismatch) => Self::Final(error.to_string()),
            Some(ErrorCode::TimedOut) => Self::Late,
            _ => Self::Wait(error.to_string()),
        }
    }
}

/// Handle for submitting reads.
#[derive(Clone)]
pub(crate) struct Reads(Arc<Shared>);

struct Shared {
    listing: Arc<Listing>,
    socket: PathBuf,
    blobs: Blobs,
    demands: Arc<Demands>,
    recorder: Arc<Recorder>,
    timeout: Duration,
    /// Bitmap of the packed files whose hash has been verified, by inode.
    checked: Vec<AtomicU64>,
    failures: Mutex<Failures>,
    queue: Mutex<Queue>,
    more: Condvar,
    stopping: AtomicBool,
    /// Set when the store has run out of space.
    full: Arc<AtomicBool>,
}

#[derive(Default)]
struct Queue {
    tasks: VecDeque<Task>,
    threads: usize,
    idle: usize,
    /// Earliest time for the next connection attempt.
    rests_until: Option<Instant>,
}

thread_local! {
    /// Reusable read buffer.
    static BUFFER: RefCell<Vec<u8>> = const { RefCell::new(Vec::new()) };
}

impl Reads {
    /// Creates the pool. A read waits up to `timeout` for its content.
    pub(crate) fn new(work: &Work, timeout: Duration) -> Self {
        let Work { socket, listing, demands, recorder, full, .. } = work;
        let words = listing.len() / 64 + 1;
        Self(Arc::new(Shared {
            checked: (0..words).map(|_| AtomicU64::new(0)).collect(),
            listing: Arc::clone(listing),
            socket: socket.clone(),
            blobs: Blobs::default(),
            demands: Arc::clone(demands),
            recorder: Arc::clone(recorder),
            timeout,
            failures: Mutex::default(),
            queue: Mutex::default(),
            more: Condvar::new(),
            stopping: AtomicBool::new(false),
            full: Arc::clone(full),
        }))
    }

    /// Reads a range of a file or link, clamped to its size, and records it in the profile.
    pub(crate) fn read(&self, inode: u64, range: Range<u64>, answer: Answer) {
        let shared = &self.0;
        if shared.recorder.is_open()
            && let Some((named, needed)) = shared.needed(inode, &range).filter(|(_, range)| !range.is_empty())
        {
            shared.recorder.note(&named, Pieces::new(named.size_bytes).covering(needed));
        }
        self.read_unnoted(inode, range, answer);
    }

    /// Reads a range without recording it in the profile.
    pub(crate) fn read_unnoted(&self, inode: u64, range: Range<u64>, answer: Answer) {
        let shared = &self.0;
        let mut answer = Some(answer);
        match shared.read_here(inode, &range, &mut answer) {
            Ok(true) => {}
            Err(Trouble::Final(reason)) => shared.fail(inode, &range, &reason, answer),
            Ok(false) | Err(Trouble::Wait(_) | Trouble::Late) => {
                let Some(answer) = answer else { return };
                shared.recorder.note_waiting();
                // The kernel's retry gets one attempt, because it may need less data than the failed read.
                let now = Instant::now();
                let repeats = shared.failures.lock().repeats(now, inode, range.start);
                let deadline = if repeats { now } else { now + shared.timeout };
                self.submit(Task::Read(Waiting { inode, range, deadline, repeats, obstacle: None }, answer));
            }
        }
    }

    /// Checks whether a blob is complete. `looked` is always called, without waiting for content.
    pub(crate) fn look(&self, named: Named, looked: Looked) {
        let blob = self.0.blobs.get(named);
        if blob.is_complete() {
            return looked(&blob);
        }
        self.submit(Task::Look { blob, looked, deadline: Instant::now() + ANSWER });
    }

    /// Records the start of a file in the profile, because passthrough hides the actual reads.
    pub(crate) fn note_open(&self, blob: &Blob) {
        if self.0.recorder.is_open() {
            self.0
                .recorder
                .note(&blob.named, 0..OPENED_PIECES.min(Pieces::new(blob.named.size_bytes).count()));
        }
    }

    /// Fails all queued reads, and all later reads that would have to wait.
    pub(crate) fn stop(&self) {
        self.0.stopping.store(true, Ordering::Release);
        let waiting = std::mem::take(&mut self.0.queue.lock().tasks);
        self.0.more.notify_all();
        waiting.into_iter().for_each(Task::give_up);
    }

    fn submit(&self, task: Task) {
        let shared = &self.0;
        if shared.stopping.load(Ordering::Acquire) {
            return task.give_up();
        }
        let mut queue = shared.queue.lock();
        match task {
            // Probes go first: they are quick, and an `open` may be waiting for them.
            Task::Look { .. } => queue.tasks.push_front(task),
            Task::Read(..) => queue.tasks.push_back(task),
        }
        if queue.tasks.len() > queue.idle && queue.threads < THREADS {
            queue.threads += 1;
            let own = Arc::clone(shared);
            let spawned = Builder::new().name("velo-mount-read".to_owned()).spawn(move || own.work());
            if let Err(error) = spawned {
                queue.threads -= 1;
                tracing::warn!(%error, "no further thread for reads");
                if queue.threads == 0 {
                    let waiting = std::mem::take(&mut queue.tasks);
                    drop(queue);
                    return waiting.into_iter().for_each(Task::give_up);
                }
            }
        }
        drop(queue);
        shared.more.notify_one();
    }
}

impl Task {
    fn give_up(self) {
        match self {
            Self::Read(_, answer) => answer(None),
            Self::Look { blob, looked, .. } => looked(&blob),
        }
    }
}

impl Shared {
    /// Waits for a task. Returns `None` if the thread should exit.
    fn next(&self) -> Option<Task> {
        let mut queue = self.queue.lock();
        loop {
            if let Some(task) = queue.tasks.pop_front() {
                return Some(task);
            }
            queue.idle += 1;
            let waited = self.more.wait_for(&mut queue, IDLE);
            queue.idle -= 1;
            if queue.tasks.is_empty() && (waited.timed_out() || self.stopping.load(Ordering::Acquire)) {
                queue.threads -= 1;
                return None;
            }
        }
    }

    fn work(&self) {
        let mut client = None;
        while let Some(task) = self.next() {
            match task {
                Task::Look { blob, looked, deadline } => {
                    if Instant::now() < deadline
                        && let Err(trouble) = self.connected(&mut client, |client| blob.open(client))
                    {
                        tracing::debug!(blob = %blob.named.blob, ?trouble, "a file was opened without velod");
                    }
                    looked(&blob);
                }
                Task::Read(read, answer) => self.turn(&mut client, read, answer),
            }
        }
    }

    /// Runs one time slice of a read, then completes, fails or requeues it.
    fn turn(&self, client: &mut Option<Client>, mut read: Waiting, answer: Answer) {
        let (inode, range, deadline) = (read.inode, read.range.clone(), read.deadline);
        let busy = {
            let queue = self.queue.lock();
            queue.threads >= THREADS && queue.idle == 0
        };
        let began = Instant::now();
        let left = deadline.saturating_duration_since(began);
        let timeout = TURNS[usize::from(busy)].min(left);
        let mut answer = Some(answer);
        // Send no request for a read that expired in the queue, because velod may be hung.
        let brought =
            if began < deadline + ANSWER { self.bring(client, inode, &range, timeout) } else { Ok(()) };
        match brought.and_then(|()| self.read_here(inode, &range, &mut answer)) {
            Ok(true) => return,
            Ok(false) | Err(Trouble::Late) => {}
            Err(Trouble::Wait(reason)) => read.obstacle = Some(reason),
            Err(Trouble::Final(reason)) => return self.fail(inode, &range, &reason, answer),
        }
        if Instant::now() >= deadline || self.stopping.load(Ordering::Acquire) {
            if !read.repeats {
                self.failures.lock().note(Instant::now(), inode, range.clone());
            }
            let reason = read.obstacle.as_deref().unwrap_or("the content did not arrive in time");
            return self.fail(inode, &range, reason, answer);
        }
        // Avoid a busy loop if attempts fail immediately.
        std::thread::sleep(TURNS[1].saturating_sub(began.elapsed()));
        self.queue.lock().tasks.extend(answer.map(|answer| Task::Read(read, answer)));
    }

    /// Runs `ask` on the thread's connection to velod, reconnecting first if necessary.
    fn connected<T>(
        &self,
        client: &mut Option<Client>,
        ask: impl FnOnce(&mut Client) -> Result<T, ClientError>,
    ) -> Result<T, ClientError> {
        let mut connected = match client.take() {
            Some(connected) => connected,
            None => {
                let rests = self.queue.lock().rests_until;
                if let Some(rest) = rests.map(|until| until.saturating_duration_since(Instant::now())) {
                    std::thread::sleep(rest);
                }
                let connected = Client::connect_within(&self.socket, "velo mount", ANSWER);
                if connected.is_err() {
                    self.queue.lock().rests_until = Some(Instant::now() + REST);
                }
                connected?
            }
        };
        connected.set_timeout(Some(TURNS[0] + ANSWER));
        let answer = ask(&mut connected);
        // Discard the connection after a transport error.
        if !answer.as_ref().is_err_and(|error| error.code().is_none()) {
            *client = Some(connected);
        }
        answer
    }

    /// Waits up to `timeout` for the pieces that a read needs, starting a transfer if necessary.
    fn bring(
        &self,
        client: &mut Option<Client>,
        inode: u64,
        range: &Range<u64>,
        timeout: Duration,
    ) -> Result<(), Trouble> {
        let Some((named, range)) = self.needed(inode, range) else { return Ok(()) };
        let blob = self.blobs.get(named);
        let brought = self.connected(client, |client| {
            if blob.file().is_none() {
                blob.open(client)?;
            }
            if blob.find(&range).is_none() {
                let asked = blob.file();
                match client.demand(named.blob, range.clone(), Duration::ZERO) {
                    Err(error) if error.code() == Some(ErrorCode::TimedOut) => {
                        self.demands.ensure(client, named)?;
                        client.demand(named.blob, range.clone(), timeout)?;
                    }
                    here => here?,
                }
                // If the file was replaced or not yet open, open it and confirm the range again.
                let arrived =
                    asked.map_or(Ok(false), |asked| blob.arrived(client, &asked, blob.pieces(&range)))?;
                if !arrived
                    && blob.open(client)?
                    && let Some(asked) = blob.file()
                {
                    client.demand(named.blob, range.clone(), timeout)?;
                    blob.arrived(client, &asked, blob.pieces(&range))?;
                }
            }
            if blob.is_complete() {
                self.demands.done(&named.blob);
            }
            Ok(())
        });
        if brought.as_ref().is_err_and(|error| error.code() == Some(ErrorCode::Full)) {
            self.full.store(true, Ordering::Release);
            self.blobs.close_unused();
        }
        Ok(brought?)
    }

    /// Maps a read to a blob and a range in it. A packed file is read completely until its hash has been
    /// verified.
    fn needed(&self, inode: u64, range: &Range<u64>) -> Option<(Named, Range<u64>)> {
        let cut = |named: &Named| range.start.min(named.size_bytes)..range.end.min(named.size_bytes);
        match self.listing.content(inode)? {
            Content::Own(named) => Some((named, cut(&named))),
            Content::Packed { pack, offset_bytes, content } => {
                let part = if self.is_checked(inode) { cut(&content) } else { 0..content.size_bytes };
                Some((pack, offset_bytes + part.start..offset_bytes + part.end))
            }
        }
    }

    /// Completes a read if its pieces are confirmed. Returns whether it did.
    fn read_here(
        &self,
        inode: u64,
        range: &Range<u64>,
        answer: &mut Option<Answer>,
    ) -> Result<bool, Trouble> {
        let (size_bytes, check) = match self.listing.content(inode) {
            None => return Err(Trouble::Final("it has no content".to_owned())),
            Some(Content::Own(named)) => (named.size_bytes, None),
            Some(Content::Packed { content, .. }) => {
                (content.size_bytes, (!self.is_checked(inode)).then_some(content.blob))
            }
        };
        let mut give = |bytes: &[u8]| {
            if let Some(answer) = answer.take() {
                answer(Some(bytes));
            }
            Ok(true)
        };
        let range = range.start.min(size_bytes)..range.end.min(size_bytes);
        // Another thread may check the hash meanwhile. This read still needs the whole content.
        let wanted = if check.is_some() { 0..size_bytes } else { range.clone() };
        let Some((stored, needed)) = self.needed(inode, &wanted).filter(|_| !range.is_empty()) else {
            return give(&[]);
        };
        let blob = self.blobs.get(stored);
        let Some(position) = blob.find(&needed) else { return Ok(false) };
        BUFFER.with_borrow_mut(|buffer| {
            let len = (needed.end - needed.start) as usize;
            if buffer.len() < len {
                buffer.resize(len, 0);
            }
            let bytes = &mut buffer[..len];
            if let Err(error) = position.file.read_exact_at(bytes, position.offset_bytes) {
                blob.forget();
                return Err(unreadable(&error, &stored.blob));
            }
            let Some(id) = check else { return give(bytes) };
            if BlobId::of(bytes) != id {
                let pack = stored.blob;
                return Err(Trouble::Final(format!(
                    "the tree names the pack {pack}, which has something else there"
                )));
            }
            self.set_checked(inode);
            give(&bytes[range.start as usize..range.end as usize])
        })
    }

    fn is_checked(&self, inode: u64) -> bool {
        let word = self.checked.get((inode / 64) as usize);
        word.is_some_and(|word| word.load(Ordering::Relaxed) >> (inode % 64) & 1 == 1)
    }

    fn set_checked(&self, inode: u64) {
        if let Some(word) = self.checked.get((inode / 64) as usize) {
            word.fetch_or(1 << (inode % 64), Ordering::Relaxed);
        }
    }

    /// Fails a read and logs the missing content.
    fn fail(&self, inode: u64, range: &Range<u64>, reason: &str, answer: Option<Answer>) {
        if !self.stopping.load(Ordering::Acquire) {
            let path = path_text(self.listing.path(inode));
            let missing = self.needed(inode, range).map(|(named, _)| named.blob.to_string());
            tracing::error!(
                path,
                missing = missing.unwrap_or_default(),
                from = range.start,
                to = range.end,
                after_s = self.timeout.as_secs(),
                "a read failed: {reason}"
            );
        }
        if let Some(answer) = answer {
            answer(None);
        }
    }
}

fn unreadable(error: &io::Error, blob: &BlobId) -> Trouble {
    Trouble::Wait(format!("the stored file of {blob} cannot be read: {error}; `velo verify` finds damage"))
}
