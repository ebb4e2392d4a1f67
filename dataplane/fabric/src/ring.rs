//! Single-producer, single-consumer rings with batching. A [`Sleeper`] lets the consumer wait for several
//! rings and descriptors. Waking it needs a system call only while it sleeps.

#![forbid(unsafe_code)]

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering, fence};
use std::time::Duration;

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};

const AWAKE: u32 = 0;
const ASLEEP: u32 = 1;
const WOKEN: u32 = 2;

/// Pause after a failed `poll(2)`, so that a retrying caller does not spin.
const ERROR_PAUSE: Duration = Duration::from_millis(1);

/// Creates a ring of at least `capacity` entries whose producer calls `waker`.
pub fn ring<T>(capacity: usize, waker: Waker) -> (Producer<T>, Consumer<T>) {
    let (producer, consumer) = rtrb::RingBuffer::new(capacity);
    (Producer { ring: producer, waker: WakeOnDrop(waker) }, Consumer { ring: consumer })
}

/// The producer of a ring. Dropping it wakes the consumer, which then finds the ring abandoned.
#[derive(Debug)]
pub struct Producer<T> {
    ring: rtrb::Producer<T>,
    // After `ring`: fields are dropped in this order, and the consumer must find the ring abandoned when it
    // wakes.
    waker: WakeOnDrop,
}

impl<T> Producer<T> {
    /// Pushes an item and wakes the consumer.
    ///
    /// # Errors
    /// Returns the item if the ring is full.
    pub fn push(&mut self, item: T) -> Result<(), T> {
        self.push_without_waking(item)?;
        self.waker.0.wake();
        Ok(())
    }

    /// Pushes an item. The caller must use the [`waker`](Self::waker) afterwards.
    ///
    /// # Errors
    /// Returns the item if the ring is full.
    pub fn push_without_waking(&mut self, item: T) -> Result<(), T> {
        self.ring.push(item).map_err(|rtrb::PushError::Full(item)| item)
    }

    /// Pushes an item, and spins while the ring is full. Drops the item if the consumer is gone. An item that
    /// `can_wait` counts towards the batch of [`Sleeper::coalesce`].
    pub fn send(&mut self, mut item: T, can_wait: bool) {
        while let Err(rejected) = self.push_without_waking(item) {
            if self.is_abandoned() {
                return;
            }
            item = rejected;
            self.waker.0.wake();
            std::thread::yield_now();
        }
        if can_wait { self.waker.0.wake_coalesced() } else { self.waker.0.wake() }
    }

    /// Returns the waker of the consumer.
    pub fn waker(&self) -> &Waker {
        &self.waker.0
    }

    /// Moves as many items as fit from the front of `items`, and wakes the consumer once. Returns their
    /// number.
    pub fn push_batch(&mut self, items: &mut Vec<T>) -> usize {
        let count = items.len().min(self.ring.slots());
        if count == 0 {
            return 0;
        }
        let Ok(chunk) = self.ring.write_chunk_uninit(count) else { return 0 };
        let pushed = chunk.fill_from_iter(items.drain(..count));
        self.waker.0.wake();
        pushed
    }

    /// Returns the number of free slots.
    pub fn slots(&self) -> usize {
        self.ring.slots()
    }

    /// Whether the consumer was dropped.
    pub fn is_abandoned(&self) -> bool {
        self.ring.is_abandoned()
    }
}

/// Wakes the consumer on drop. A `Drop` impl on [`Producer`] would run before the ring is marked abandoned,
/// so the consumer could wake too early and then sleep forever.
#[derive(Debug)]
struct WakeOnDrop(Waker);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.wake();
    }
}

/// The consumer of a ring.
#[derive(Debug)]
pub struct Consumer<T> {
    ring: rtrb::Consumer<T>,
}

impl<T> Consumer<T> {
    /// Pops the oldest item.
    pub fn pop(&mut self) -> Option<T> {
        self.ring.pop().ok()
    }

    /// Appends up to `limit` items to `items`, and returns their number.
    pub fn pop_batch(&mut self, items: &mut Vec<T>, limit: usize) -> usize {
        let count = limit.min(self.ring.slots());
        let Ok(chunk) = self.ring.read_chunk(count) else { return 0 };
        items.extend(chunk);
        count
    }

    /// Whether the ring is empty.
    pub fn is_empty(&self) -> bool {
        self.ring.is_empty()
    }

    /// Returns the number of items.
    pub fn len(&self) -> usize {
        self.ring.slots()
    }

    /// Whether the producer was dropped. Remaining items can still be popped.
    pub fn is_abandoned(&self) -> bool {
        self.ring.is_abandoned()
    }
}

#[derive(Debug)]
struct Shared {
    state: AtomicU32,
    /// Number of coalesced wake-ups that are still skipped.
    skips: AtomicU32,
    event: OwnedFd,
}

/// Wakes the thread that owns the [`Sleeper`]. Cheap to clone; any thread may hold one.
#[derive(Debug, Clone)]
pub struct Waker {
    shared: Arc<Shared>,
}

impl Waker {
    /// Like [`Self::wake`], for work that counts towards the batch of [`Sleeper::coalesce`].
    pub fn wake_coalesced(&self) {
        // Pairs with the fence in `sleep_unless`: a sleeper that misses the work has published its `skips`.
        fence(Ordering::SeqCst);
        let skips = &self.shared.skips;
        if skips.try_update(Ordering::Relaxed, Ordering::Relaxed, |skips| skips.checked_sub(1)).is_err() {
            self.wake();
        }
    }

    /// Wakes the thread if it sleeps or is about to. Call it after publishing the work. If the thread is
    /// awake, this only costs a fence and a load.
    pub fn wake(&self) {
        // Pairs with the fence in `sleep_unless`: either this thread sees ASLEEP, or the sleeper sees the
        // published work.
        fence(Ordering::SeqCst);
        let state = &self.shared.state;
        if state.load(Ordering::Relaxed) == ASLEEP
            && state.compare_exchange(ASLEEP, WOKEN, Ordering::AcqRel, Ordering::Relaxed).is_ok()
        {
            // The write only fails if the counter is full, in which case the descriptor is already readable.
            let _ = rustix::io::write(&self.shared.event, &1u64.to_ne_bytes());
        }
    }
}

/// Lets a consumer thread sleep. Each such thread has one.
#[derive(Debug)]
pub struct Sleeper {
    shared: Arc<Shared>,
    /// Whether a waker's write to the eventfd is still outstanding. Only the owner accesses this.
    unread: AtomicBool,
}

impl Sleeper {
    /// A sleeper with its own event descriptor.
    ///
    /// # Errors
    /// Fails if no descriptor is available.
    pub fn new() -> io::Result<Self> {
        let event = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let shared = Arc::new(Shared { state: AtomicU32::new(AWAKE), skips: AtomicU32::new(0), event });
        Ok(Self { shared, unread: AtomicBool::new(false) })
    }

    /// A waker for this sleeper.
    pub fn waker(&self) -> Waker {
        Waker { shared: self.shared.clone() }
    }

    /// Lets the next `count` items that can wait arrive without a wake-up. The timeout of the sleep bounds
    /// their delay.
    pub fn coalesce(&self, count: u32) {
        self.shared.skips.store(count, Ordering::Relaxed);
    }

    /// Sleeps until a wake-up, until one of `descriptors` is readable, or until `timeout`. May return early.
    /// Does not sleep if `has_work` returns true, which must check every condition that a waker signals.
    ///
    /// # Errors
    /// Returns the error of `poll(2)` after a short pause, so the caller can retry in a loop.
    pub fn sleep_unless(
        &self,
        has_work: impl FnOnce() -> bool,
        descriptors: &[BorrowedFd<'_>],
        timeout: Option<Duration>,
    ) -> io::Result<()> {
        let state = &self.shared.state;
        state.store(ASLEEP, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        let slept = if has_work() { Ok(()) } else { self.wait(descriptors, timeout) };
        if state.swap(AWAKE, Ordering::AcqRel) == WOKEN {
            // The waker's write may come after this read; then the next sleep is cut short once.
            let _ = rustix::io::read(&self.shared.event, &mut [0u8; 8]);
        }
        slept
    }

    /// Prepares an external wait on [`descriptor`](Self::descriptor), which wakers make readable until
    /// [`disarm`](Self::disarm). Returns false if `has_work` returns true.
    pub fn arm(&self, has_work: impl FnOnce() -> bool) -> bool {
        self.shared.state.store(ASLEEP, Ordering::Relaxed);
        fence(Ordering::SeqCst);
        if has_work() {
            self.disarm();
            return false;
        }
        true
    }

    /// Undoes [`arm`](Self::arm). This is cheap if the sleeper is not armed.
    pub fn disarm(&self) {
        let state = &self.shared.state;
        if state.load(Ordering::Relaxed) == AWAKE {
            return;
        }
        // A waker's write may arrive after this read. Retry later, or the descriptor would stay readable.
        let woken = state.swap(AWAKE, Ordering::AcqRel) == WOKEN;
        if woken || self.unread.load(Ordering::Relaxed) {
            let missing = rustix::io::read(&self.shared.event, &mut [0u8; 8]).is_err();
            self.unread.store(missing, Ordering::Relaxed);
        }
    }

    /// Returns the eventfd that wakers write to.
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.shared.event.as_fd()
    }

    fn wait(&self, descriptors: &[BorrowedFd<'_>], timeout: Option<Duration>) -> io::Result<()> {
        /// An upper bound for the descriptors of a worker.
        const MAX_DESCRIPTORS: usize = 8;
        debug_assert!(descriptors.len() < MAX_DESCRIPTORS);
        let event_fd = PollFd::from_borrowed_fd(self.shared.event.as_fd(), PollFlags::IN);
        let mut polled: [PollFd<'_>; MAX_DESCRIPTORS] = std::array::from_fn(|_| event_fd.clone());
        for (slot, descriptor) in polled[1..].iter_mut().zip(descriptors) {
            *slot = PollFd::from_borrowed_fd(*descriptor, PollFlags::IN);
        }
        let timeout = timeout.map(|timeout| Timespec {
            tv_sec: timeout.as_secs().try_into().unwrap_or(i64::MAX),
            tv_nsec: timeout.subsec_nanos().into(),
        });
        let count = MAX_DESCRIPTORS.min(descriptors.len() + 1);
        match poll(&mut polled[..count], timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {
                if polled[0].revents().contains(PollFlags::IN) {
                    let _ = rustix::io::read(&self.shared.event, &mut [0u8; 8]);
                }
                Ok(())
            }
            Err(error) => {
                std::thread::sleep(ERROR_PAUSE);
                Err(error.into())
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread;
    use std::time::Instant;

    use super::*;

    #[test]
    fn batches_preserve_order_and_respect_capacity() {
        let sleeper = Sleeper::new().unwrap();
        let (mut producer, mut consumer) = ring(4, sleeper.waker());
        let mut items: Vec<u32> = (0..6).collect();
        assert_eq!(producer.push_batch(&mut items), 4);
        assert_eq!((items, producer.push(9), producer.slots()), (vec![4, 5], Err(9), 0));
        let mut popped = vec![100];
        assert_eq!(consumer.pop_batch(&mut popped, 3), 3);
        assert_eq!(
            (popped, consumer.len(), consumer.pop(), consumer.pop()),
            (vec![100, 0, 1, 2], 1, Some(3), None)
        );
        assert_eq!(consumer.pop_batch(&mut Vec::new(), 3), 0);
        drop(producer);
        assert!(consumer.is_abandoned() && consumer.is_empty());
    }

    #[test]
    fn pending_work_prevents_sleep() {
        let sleeper = Sleeper::new().unwrap();
        let start = Instant::now();
        sleeper.sleep_unless(|| true, &[], Some(Duration::from_secs(60))).unwrap();
        assert!(start.elapsed() < Duration::from_secs(50));
        // Waking an awake thread does not write to the eventfd.
        sleeper.waker().wake();
        assert!(rustix::io::read(&sleeper.shared.event, &mut [0u8; 8]).is_err());
    }

    #[test]
    fn an_armed_sleeper_has_a_readable_descriptor_after_a_wake() {
        let sleeper = Sleeper::new().unwrap();
        let readable = || {
            let mut fds = [PollFd::from_borrowed_fd(sleeper.descriptor(), PollFlags::IN)];
            poll(&mut fds, Some(&Timespec { tv_sec: 0, tv_nsec: 0 })).unwrap() == 1
        };
        sleeper.waker().wake();
        assert!(!readable(), "an unarmed sleeper is not signalled");
        assert!(!sleeper.arm(|| true) && !readable());
        for _ in 0..3 {
            assert!(sleeper.arm(|| false) && !readable());
            sleeper.waker().wake();
            assert!(readable());
            sleeper.disarm();
            assert!(!readable());
        }
    }

    #[test]
    fn sleep_ends_at_the_timeout() {
        let sleeper = Sleeper::new().unwrap();
        let start = Instant::now();
        sleeper.sleep_unless(|| false, &[], Some(Duration::from_millis(30))).unwrap();
        assert!(start.elapsed() >= Duration::from_millis(25));
    }

    #[test]
    fn a_readable_descriptor_ends_the_sleep() {
        let sleeper = Sleeper::new().unwrap();
        let (local, remote) = std::os::unix::net::UnixStream::pair().unwrap();
        let waiting = thread::spawn(move || sleeper.sleep_unless(|| false, &[local.as_fd()], None));
        thread::sleep(Duration::from_millis(5));
        std::io::Write::write_all(&mut &remote, b"x").unwrap();
        waiting.join().unwrap().unwrap();
    }

    /// The consumer that sleeps on an empty ring always learns that its producer is gone.
    #[test]
    fn dropping_the_producer_wakes_the_consumer() {
        for _ in 0..if cfg!(miri) { 20 } else { 5_000 } {
            let sleeper = Sleeper::new().unwrap();
            let (producer, consumer) = ring::<u8>(4, sleeper.waker());
            let waiting = thread::spawn(move || {
                let start = Instant::now();
                while !consumer.is_abandoned() {
                    let has_work = || consumer.is_abandoned();
                    sleeper.sleep_unless(has_work, &[], Some(Duration::from_secs(20))).unwrap();
                }
                start.elapsed()
            });
            thread::yield_now();
            drop(producer);
            assert!(waiting.join().unwrap() < Duration::from_secs(20), "the consumer was not woken");
        }
    }

    /// No wake-up is lost: the consumer sleeps without a timeout whenever the ring is empty.
    #[test]
    fn no_wakeup_is_lost() {
        const COUNT: u64 = 200_000;
        let sleeper = Sleeper::new().unwrap();
        let (mut producer, mut consumer) = ring(64, sleeper.waker());
        let sum = thread::spawn(move || {
            let mut sum = 0;
            let mut items = Vec::new();
            loop {
                while consumer.pop_batch(&mut items, 16) > 0 {
                    sum += items.drain(..).sum::<u64>();
                }
                if consumer.is_abandoned() && consumer.is_empty() {
                    return sum;
                }
                sleeper.sleep_unless(|| !consumer.is_empty() || consumer.is_abandoned(), &[], None).unwrap();
            }
        });
        for i in 0..COUNT {
            while producer.push(i).is_err() {
                thread::yield_now();
            }
            if i % 1000 == 0 {
                thread::yield_now();
            }
        }
        drop(producer);
        assert_eq!(sum.join().unwrap(), COUNT * (COUNT - 1) / 2);
    }

    #[test]
    fn a_coalescing_consumer_wakes_for_a_full_batch_or_an_urgent_item() {
        let sleeper = Sleeper::new().expect("a descriptor");
        let (mut producer, consumer) = ring(8, sleeper.waker());
        let wakes = |can_wait| {
            assert!(sleeper.arm(|| false));
            producer.send((), can_wait);
            rustix::io::read(sleeper.descriptor(), &mut [0u8; 8]).is_ok()
        };
        sleeper.coalesce(2);
        assert_eq!([true, false, true, true, true].map(wakes), [false, true, false, true, true]);
        assert_eq!(consumer.len(), 5);
    }
}
