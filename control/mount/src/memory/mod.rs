//! [`Memory`]: answers the page faults of a virtual machine, so that it runs before its memory has arrived.
//!
//! | module | what it does |
//! |---|---|
//! | `handshake` | takes the memory over from Firecracker |
//! | `regions` | which page needs what. No I/O |
//! | `userfault` | the calls of the kernel |
//!
//! One thread reads the faults. Its answers, and those of the reads that wait, fill the memory under one lock: a page that the guest gives back
//! between a look and a copy would otherwise get its old content. Another thread fills what nobody has touched. When all pages are filled, the
//! memory is left to its process, which needs nobody from then on.

mod handshake;
mod regions;
mod userfault;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, poll};
use velo_object::{Named, ObjectId, ObjectKind, Readers};

use self::regions::{Need, Regions, RegionsError, Window};
use self::userfault::{Copied, Event, Userfault};
use crate::keeper::Keeper;
use crate::listing::{Listing, ROOT};
use crate::reads::{Reads, lock};
use crate::supply::Supply;
use crate::{Control, Fetching};

pub use handshake::Handshake;

/// What is filled at once where nobody waits.
const STEP: u64 = 1 << 20;
/// Steps that wait for content at the same time.
const AHEAD: u64 = 4;
/// How long the guest has the processors and the network for itself at first.
const HEAD_START: Duration = Duration::from_millis(500);
/// How long after a failed read the next one begins.
const AGAIN: Duration = Duration::from_secs(2);
/// How often it is looked whether the work is to end.
const LOOK_EVERY: Duration = Duration::from_millis(100);

/// Why a guest's memory cannot be served.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemoryError {
    /// The other side does not speak as Firecracker does.
    #[error(
        "this is not a Firecracker that resumes a guest: {0}; use the socket as the `Uffd` backend of `PUT /snapshot/load`"
    )]
    Handshake(&'static str),
    /// Its memory does not fit the content.
    #[error(transparent)]
    Regions(#[from] RegionsError),
    /// The system refuses.
    #[error("cannot serve the memory: {0}")]
    System(#[from] io::Error),
}

/// How far it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Bytes of the guest's memory.
    pub bytes: u64,
    /// Bytes that are there.
    pub filled_bytes: u64,
    /// Faults that were answered.
    pub faults: u64,
}

/// The memory of a guest that is being served. Faults are answered until it is dropped.
pub struct Memory {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// Ends last.
    _keeper: Keeper,
}

struct Shared {
    userfault: Userfault,
    process: Option<std::os::fd::OwnedFd>,
    regions: Mutex<Regions>,
    reads: Reads,
    /// The only file of the listing.
    inode: u64,
    faults: AtomicU64,
    /// Steps of the filling thread that are on their way.
    steps: Mutex<u64>,
    stepped: Condvar,
    /// Only touched pages are filled.
    lazy: AtomicBool,
    /// The process has ended, or it needs nobody any more.
    ended: AtomicBool,
    /// Why the guest cannot be served any more.
    failure: Mutex<Option<io::Error>>,
    stopping: AtomicBool,
}

impl Memory {
    /// Begins to serve a guest from `content`, by way of velod's `socket`.
    ///
    /// # Errors
    /// [`MemoryError`].
    pub fn serve(
        guest: Handshake,
        content: Named,
        socket: &Path,
        control: Arc<dyn Control>,
        fetching: Fetching,
    ) -> Result<Self, MemoryError> {
        let regions = Regions::parse(&guest.regions, content.size_bytes)?;
        let listing = Listing::of_file(b"memory", content, 0, Readers::Owner).map_err(io::Error::other)?;
        let id = ObjectId { kind: ObjectKind::Blob, blob: content.blob };
        let inode = listing.lookup(ROOT, b"memory").ok_or_else(|| io::Error::other("it has no file"))?;
        let supply = Supply::new(id, Arc::new(listing), socket.to_owned(), control, fetching)?;
        let shared = Arc::new(Shared {
            userfault: Userfault::new(guest.userfault)?,
            process: guest.process,
            regions: Mutex::new(regions),
            reads: supply.reads.clone(),
            inode,
            faults: AtomicU64::new(0),
            steps: Mutex::new(0),
            stepped: Condvar::new(),
            lazy: AtomicBool::new(fetching.lazy),
            ended: AtomicBool::new(false),
            failure: Mutex::default(),
            stopping: AtomicBool::new(false),
        });
        let start = |name: &str, run: fn(&Arc<Shared>)| {
            let own = Arc::clone(&shared);
            Builder::new().name(name.to_owned()).spawn(move || run(&own))
        };
        let threads = vec![start("velo-faults", Shared::answer_all)?, start("velo-fill", Shared::fill_all)?];
        Ok(Self { shared, threads, _keeper: supply.keep()? })
    }

    /// How far it is.
    pub fn progress(&self) -> Progress {
        let regions = lock(&self.shared.regions);
        Progress {
            bytes: regions.bytes(),
            filled_bytes: regions.done_bytes(),
            faults: self.shared.faults.load(Ordering::Relaxed),
        }
    }

    /// Whether the guest has ended, or has all of its memory.
    ///
    /// # Errors
    /// [`MemoryError::System`] if the guest cannot be served any more.
    pub fn has_ended(&self) -> Result<bool, MemoryError> {
        let ended = self.shared.ended.load(Ordering::Acquire);
        lock(&self.shared.failure).take().map_or(Ok(ended), |error| Err(error.into()))
    }

    /// Fills all memory, also where only touched pages were to be filled.
    pub fn complete(&self) {
        self.shared.lazy.store(false, Ordering::Release);
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Release);
        self.shared.reads.stop();
        self.shared.stepped.notify_all();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn goes_on(&self) -> bool {
        !self.stopping.load(Ordering::Acquire) && !self.ended.load(Ordering::Acquire)
    }

    /// The guest has ended.
    fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.stepped.notify_all();
    }

    /// The guest cannot be served any more.
    fn fail(&self, error: io::Error) {
        lock(&self.failure).get_or_insert(error);
        self.end();
    }

    /// Reads what the kernel tells, and answers it.
    fn answer_all(self: &Arc<Self>) {
        while self.goes_on() {
            match self.events() {
                Ok(faults) => faults.into_iter().for_each(|address| self.answer(address)),
                Err(error) => return self.fail(error),
            }
        }
    }

    /// The addresses that somebody waits for, once there are any, or after a moment.
    fn events(&self) -> io::Result<Vec<u64>> {
        let mut watched = vec![PollFd::new(self.userfault.file(), PollFlags::IN)];
        watched.extend(self.process.iter().map(|process| PollFd::new(process, PollFlags::IN)));
        let timeout = rustix::time::Timespec { tv_sec: 0, tv_nsec: LOOK_EVERY.as_nanos() as i64 };
        match poll(&mut watched, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if watched.get(1).is_some_and(|process| !process.revents().is_empty()) {
            self.end();
            return Ok(Vec::new());
        }
        // Whoever looks at a page after the event was read must know what it says.
        let mut regions = lock(&self.regions);
        let mut faults = Vec::new();
        for event in self.userfault.events()? {
            match event {
                Event::Fault(address) => faults.push(address),
                Event::Removed(range) => regions.remove(&range),
            }
        }
        Ok(faults)
    }

    fn answer(self: &Arc<Self>, address: u64) {
        self.faults.fetch_add(1, Ordering::Relaxed);
        let need = lock(&self.regions).need(address);
        match need {
            Some(Need::Content(window)) => self.read(window, false),
            Some(Need::Zeros(page)) => self.zero(&page),
            Some(Need::Nothing(page)) => self.userfault.wake(&page),
            None => tracing::error!(address, "the guest needs memory that it has not described"),
        }
    }

    /// Fills a window as soon as its content is here.
    fn read(self: &Arc<Self>, window: Window, is_step: bool) {
        let own = Arc::clone(self);
        let range = window.offset..window.offset + window.size;
        let answer = Box::new(move |bytes: Option<&[u8]>| {
            match bytes {
                Some(bytes) => own.fill(&window, bytes),
                // The log names what is missing. The guest waits for it, however long that takes.
                None if own.goes_on() => {
                    std::thread::sleep(AGAIN);
                    return own.read(window, is_step);
                }
                None => {}
            }
            if is_step {
                *lock(&own.steps) -= 1;
                own.stepped.notify_all();
            }
        });
        if is_step {
            self.reads.read_unnoted(self.inode, range, answer);
        } else {
            self.reads.read(self.inode, range, answer);
        }
    }

    /// Copies content to those pages of a window that are not there.
    fn fill(&self, window: &Window, bytes: &[u8]) {
        while self.goes_on() {
            let mut regions = lock(&self.regions);
            let Some(missing) = regions.missing(window) else { return };
            let Range { start, end } = missing;
            match self.userfault.copy(window.address + start, &bytes[start as usize..end as usize]) {
                Ok(Copied::Bytes(copied)) => regions.fill(window, start, copied),
                Ok(Copied::Exists) => {
                    let page = regions.page(window);
                    regions.fill(window, start, page);
                    self.userfault.wake(&(window.address + start..window.address + start + page));
                }
                Ok(Copied::Busy) => match self.userfault.events() {
                    Ok(events) => events.into_iter().for_each(|event| match event {
                        Event::Removed(range) => regions.remove(&range),
                        // It looks again, and the other thread hears of it.
                        Event::Fault(address) => self.userfault.wake_at(address),
                    }),
                    Err(error) => return self.fail(error),
                },
                Ok(Copied::Gone) => return self.end(),
                Err(error) => return self.fail(error),
            }
        }
    }

    /// Fills a page that the guest gave back, and uses again.
    fn zero(&self, page: &Range<u64>) {
        let zeros = vec![0; (page.end - page.start) as usize];
        match self.userfault.copy(page.start, &zeros) {
            // Where events wait to be read, the guest asks again after them.
            Ok(Copied::Busy | Copied::Exists) => self.userfault.wake(page),
            Ok(Copied::Gone) => self.end(),
            Err(error) => self.fail(error),
            Ok(Copied::Bytes(_)) => {}
        }
    }

    /// Fills what nobody has touched, and then leaves the memory to its process.
    fn fill_all(self: &Arc<Self>) {
        let began = Instant::now();
        while self.goes_on() && (self.lazy.load(Ordering::Acquire) || began.elapsed() < HEAD_START) {
            std::thread::sleep(LOOK_EVERY);
        }
        let windows: Vec<Window> = lock(&self.regions).windows(STEP).collect();
        for window in windows {
            if !self.wait_for_steps(AHEAD) {
                return;
            }
            if lock(&self.regions).missing(&window).is_some() {
                *lock(&self.steps) += 1;
                self.read(window, true);
            }
        }
        if !self.wait_for_steps(1) {
            return;
        }
        let regions = lock(&self.regions);
        regions.spans().for_each(|span| self.userfault.unregister(&span));
        drop(regions);
        self.end();
    }

    /// Waits until fewer steps than `most` are on their way. False where the work ends.
    fn wait_for_steps(&self, most: u64) -> bool {
        let mut steps = lock(&self.steps);
        while *steps >= most && self.goes_on() {
            steps = self.stepped.wait_timeout(steps, LOOK_EVERY).unwrap_or_else(PoisonError::into_inner).0;
        }
        drop(steps);
        self.goes_on()
    }
}
