//! Handles the page faults of a virtual machine, so that it can run before its memory has arrived.
//!
//! | module | purpose |
//! |---|---|
//! | `handshake` | receives the memory from Firecracker |
//! | `regions` | tracks the state of each page; no I/O |
//! | `userfault` | wraps the userfaultfd system calls |
//!
//! One thread reads faults, and another fills untouched pages in the background. Checking and filling a page
//! happen under one lock. Otherwise a page that the guest releases in between would get its old content. When
//! all pages are filled, the memory is unregistered and the guest no longer depends on this process.

mod handshake;
mod regions;
mod userfault;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex};
use rustix::event::{PollFd, PollFlags, poll};
use velo_object::{ObjectId, ObjectKind, Readers, SizedBlob};

use self::regions::{FaultResolution, Regions, RegionsError, Window};
use self::userfault::{CopyOutcome, Event, Userfault};
use crate::background::Background;
use crate::data_source::DataSource;
use crate::listing::{Listing, ROOT};
use crate::reads::Reads;
use crate::{Control, FetchOptions};

pub use handshake::Handshake;

/// Size of one background read.
const STEP_BYTES: u64 = 1 << 20;
/// Maximum number of concurrent background reads.
const MAX_IN_FLIGHT: u64 = 4;
/// Delay of the background fill, which leaves the CPUs and the network to the starting guest.
const FILL_DELAY: Duration = Duration::from_millis(500);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// Interval between checks for shutdown.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// An error while serving a guest's memory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum MemoryError {
    /// The client does not follow Firecracker's protocol.
    #[error(
        "this is not a Firecracker that resumes a guest: {0}; use the socket as the `Uffd` backend of `PUT /snapshot/load`"
    )]
    Handshake(&'static str),
    /// The memory regions are invalid or do not match the content.
    #[error(transparent)]
    Regions(#[from] RegionsError),
    /// A system call failed.
    #[error("cannot serve the memory: {0}")]
    System(#[from] io::Error),
}

/// Progress of filling a guest's memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Progress {
    /// Bytes of the guest's memory.
    pub bytes: u64,
    /// Bytes filled so far.
    pub filled_bytes: u64,
    /// Number of handled page faults.
    pub faults: u64,
}

/// Serves the memory of a guest until it is dropped.
pub struct Memory {
    shared: Arc<Shared>,
    threads: Vec<JoinHandle<()>>,
    /// Must be dropped last.
    _background: Background,
}

struct Shared {
    userfault: Userfault,
    process: Option<std::os::fd::OwnedFd>,
    regions: Mutex<Regions>,
    reads: Reads,
    /// The only file of the listing.
    inode: u64,
    faults: AtomicU64,
    /// Number of background reads in flight.
    reads_in_flight: Mutex<u64>,
    read_done: Condvar,
    /// Only touched pages are filled.
    lazy: AtomicBool,
    /// Set when the guest has exited, its memory is complete, or serving has failed.
    ended: AtomicBool,
    /// The first fatal error.
    failure: Mutex<Option<io::Error>>,
    stopping: AtomicBool,
}

impl Memory {
    /// Starts serving a guest from `content`. `socket` is the path of velod's socket.
    ///
    /// # Errors
    /// [`MemoryError`].
    pub fn serve(
        guest: Handshake,
        content: SizedBlob,
        socket: &Path,
        control: Arc<dyn Control>,
        fetching: FetchOptions,
    ) -> Result<Self, MemoryError> {
        let regions = Regions::parse(&guest.regions, content.size_bytes)?;
        let listing = Listing::of_file(b"memory", content, 0, Readers::Owner).map_err(io::Error::other)?;
        let id = ObjectId { kind: ObjectKind::Blob, blob: content.blob };
        let inode = listing.lookup(ROOT, b"memory").ok_or_else(|| io::Error::other("it has no file"))?;
        let source = DataSource::new(id, Arc::new(listing), None, socket.to_owned(), control, fetching)?;
        let shared = Arc::new(Shared {
            userfault: Userfault::new(guest.userfault)?,
            process: guest.process,
            regions: Mutex::new(regions),
            reads: source.reads.clone(),
            inode,
            faults: AtomicU64::new(0),
            reads_in_flight: Mutex::new(0),
            read_done: Condvar::new(),
            lazy: AtomicBool::new(fetching.lazy),
            ended: AtomicBool::new(false),
            failure: Mutex::default(),
            stopping: AtomicBool::new(false),
        });
        let start = |name: &str, run: fn(&Arc<Shared>)| {
            let this = Arc::clone(&shared);
            Builder::new().name(name.to_owned()).spawn(move || run(&this))
        };
        let threads =
            vec![start("velo-faults", Shared::handle_faults)?, start("velo-fill", Shared::fill_all)?];
        Ok(Self { shared, threads, _background: source.start_background()? })
    }

    /// Returns the current progress.
    pub fn progress(&self) -> Progress {
        let regions = self.shared.regions.lock();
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
        self.shared.failure.lock().take().map_or(Ok(ended), |error| Err(error.into()))
    }

    /// Starts filling all memory, even in lazy mode.
    pub fn start_full_fill(&self) {
        self.shared.lazy.store(false, Ordering::Release);
    }
}

impl Drop for Memory {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::Release);
        self.shared.reads.stop();
        self.shared.read_done.notify_all();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl Shared {
    fn is_active(&self) -> bool {
        !self.stopping.load(Ordering::Acquire) && !self.ended.load(Ordering::Acquire)
    }

    /// Stops serving the guest.
    fn end(&self) {
        self.ended.store(true, Ordering::Release);
        self.read_done.notify_all();
    }

    /// Records a fatal error and stops serving.
    fn fail(&self, error: io::Error) {
        self.failure.lock().get_or_insert(error);
        self.end();
    }

    /// Main loop of the fault thread.
    fn handle_faults(self: &Arc<Self>) {
        while self.is_active() {
            match self.poll_faults() {
                Ok(faults) => faults.into_iter().for_each(|address| self.handle_fault(address)),
                Err(error) => return self.fail(error),
            }
        }
    }

    /// Waits briefly for events, applies removals, and returns the faulting addresses.
    fn poll_faults(&self) -> io::Result<Vec<u64>> {
        let mut watched = vec![PollFd::new(self.userfault.file(), PollFlags::IN)];
        watched.extend(self.process.iter().map(|process| PollFd::new(process, PollFlags::IN)));
        let timeout = rustix::time::Timespec { tv_sec: 0, tv_nsec: POLL_INTERVAL.as_nanos() as i64 };
        match poll(&mut watched, Some(&timeout)) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }
        if watched.get(1).is_some_and(|process| !process.revents().is_empty()) {
            self.end();
            return Ok(Vec::new());
        }
        // Lock before reading, so that no thread sees a page whose removal is read but not yet applied.
        let mut regions = self.regions.lock();
        let mut faults = Vec::new();
        for event in self.userfault.read_events()? {
            match event {
                Event::Fault(address) => faults.push(address),
                Event::Removed(range) => regions.mark_removed(&range),
            }
        }
        Ok(faults)
    }

    fn handle_fault(self: &Arc<Self>, address: u64) {
        self.faults.fetch_add(1, Ordering::Relaxed);
        let need = self.regions.lock().resolve_fault(address);
        match need {
            Some(FaultResolution::Content(window)) => self.read(window, false),
            Some(FaultResolution::Zeros(page)) => self.zero(&page),
            Some(FaultResolution::Nothing(page)) => self.userfault.wake(&page),
            None => tracing::error!(address, "the guest needs memory that it has not described"),
        }
    }

    /// Fills a window as soon as its content has arrived.
    fn read(self: &Arc<Self>, window: Window, is_background: bool) {
        let this = Arc::clone(self);
        let range = window.offset..window.offset + window.size;
        let callback = Box::new(move |bytes: Option<&[u8]>| {
            match bytes {
                Some(bytes) => this.fill(&window, bytes),
                // The failure is logged. A page fault cannot fail, so retry indefinitely.
                None if this.is_active() => {
                    std::thread::sleep(RETRY_DELAY);
                    return this.read(window, is_background);
                }
                None => {}
            }
            if is_background {
                *this.reads_in_flight.lock() -= 1;
                this.read_done.notify_all();
            }
        });
        if is_background {
            self.reads.read_unrecorded(self.inode, range, callback);
        } else {
            self.reads.read(self.inode, range, callback);
        }
    }

    /// Copies content to the missing pages of a window.
    fn fill(&self, window: &Window, bytes: &[u8]) {
        while self.is_active() {
            let mut regions = self.regions.lock();
            let Some(missing) = regions.missing(window) else { return };
            let Range { start, end } = missing;
            match self.userfault.copy(window.address + start, &bytes[start as usize..end as usize]) {
                Ok(CopyOutcome::Bytes(copied)) => regions.mark_filled(window, start, copied),
                Ok(CopyOutcome::Exists) => {
                    let page = regions.page_bytes(window);
                    regions.mark_filled(window, start, page);
                    self.userfault.wake(&(window.address + start..window.address + start + page));
                }
                Ok(CopyOutcome::Busy) => match self.userfault.read_events() {
                    Ok(events) => events.into_iter().for_each(|event| match event {
                        Event::Removed(range) => regions.mark_removed(&range),
                        // The guest faults again, and the fault thread handles that.
                        Event::Fault(address) => self.userfault.wake_at(address),
                    }),
                    Err(error) => return self.fail(error),
                },
                Ok(CopyOutcome::Gone) => return self.end(),
                Err(error) => return self.fail(error),
            }
        }
    }

    /// Zeroes a page that the guest released and has touched again.
    fn zero(&self, page: &Range<u64>) {
        let zeros = vec![0; (page.end - page.start) as usize];
        match self.userfault.copy(page.start, &zeros) {
            // If the page is still missing, the guest faults again after the pending events.
            Ok(CopyOutcome::Busy | CopyOutcome::Exists) => self.userfault.wake(page),
            Ok(CopyOutcome::Gone) => self.end(),
            Err(error) => self.fail(error),
            Ok(CopyOutcome::Bytes(_)) => {}
        }
    }

    /// Fills all remaining pages, then unregisters the memory.
    fn fill_all(self: &Arc<Self>) {
        let started = Instant::now();
        while self.is_active() && (self.lazy.load(Ordering::Acquire) || started.elapsed() < FILL_DELAY) {
            std::thread::sleep(POLL_INTERVAL);
        }
        let windows: Vec<Window> = self.regions.lock().windows(STEP_BYTES).collect();
        for window in windows {
            if !self.wait_for_reads(MAX_IN_FLIGHT) {
                return;
            }
            if self.regions.lock().missing(&window).is_some() {
                *self.reads_in_flight.lock() += 1;
                self.read(window, true);
            }
        }
        if !self.wait_for_reads(1) {
            return;
        }
        let regions = self.regions.lock();
        regions.spans().for_each(|span| self.userfault.unregister(&span));
        drop(regions);
        self.end();
    }

    /// Waits until fewer than `max` background reads are in flight. Returns false on shutdown.
    fn wait_for_reads(&self, max: u64) -> bool {
        let mut steps = self.reads_in_flight.lock();
        while *steps >= max && self.is_active() {
            self.read_done.wait_for(&mut steps, POLL_INTERVAL);
        }
        drop(steps);
        self.is_active()
    }
}
