//! A bounded pool of 1 MiB buffers in one memory mapping, in huge pages if the process may use them. Taking and
//! returning a buffer is lock-free. The buffer that was returned last is taken first, because the caches
//! still hold it.
//!
//! An idle pool returns its memory to the system, unless it uses reserved huge pages, was populated in
//! advance, or is registered with an RDMA device.

#![allow(unsafe_code)]

use std::fmt;
use std::fs;
use std::io;
use std::ptr::{self, NonNull};
use std::slice;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use rustix::mm::{self, Advice, MapFlags, ProtFlags};

use crate::landing::Landing;

/// The size of every buffer: one piece.
pub const BUFFER_BYTES: usize = 1 << 20;

const HUGE_PAGE_BYTES: usize = 2 << 20;
/// A pool that was not used for this long returns its memory to the system.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
/// Minimum size for which [`copy_to_buffer`] uses non-temporal stores, because each such copy ends with a
/// fence.
const NON_TEMPORAL_MIN_BYTES: usize = 8 << 10;
/// The end of the list of free buffers.
const NONE: u32 = u32::MAX;

/// An error while creating a pool.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PoolError {
    /// Less than one buffer, or more than 2^32 of them.
    #[error(
        "invalid pool size of {bytes} bytes: must be at least {BUFFER_BYTES} and at most 4 PiB (`dataplane.memory`)"
    )]
    Size {
        /// The requested size.
        bytes: u64,
    },
    /// The memory cannot be mapped.
    #[error("cannot map {bytes} bytes of memory: {error}; lower `dataplane.memory`")]
    Map {
        /// The requested size.
        bytes: u64,
        /// The OS error.
        error: io::Error,
    },
}

/// Options of a [`Pool`].
#[derive(Debug, Clone, Copy)]
pub struct PoolOptions {
    /// The size, which is rounded down to a multiple of the buffer size.
    pub bytes: u64,
    /// Whether to use huge pages, where enough are free.
    pub huge_pages: bool,
    /// Whether to fault in all pages now, instead of on first use.
    pub populate: bool,
}

/// Statistics of a pool.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PoolCounters {
    /// Buffers taken so far.
    pub takes: u64,
    /// Times that no buffer was free.
    pub misses: u64,
    /// Buffers currently in use.
    pub in_use: u64,
    /// Total number of buffers.
    pub capacity: u64,
}

/// A bounded pool of buffers. Clones share it.
#[derive(Clone)]
pub struct Pool {
    slab: Arc<Slab>,
}

impl Pool {
    /// Creates a pool of `bytes`, in huge pages if enough are available. Other pages are faulted in on first use.
    ///
    /// # Errors
    /// [`PoolError`].
    pub fn new(bytes: u64) -> Result<Self, PoolError> {
        Self::with(PoolOptions { bytes, huge_pages: true, populate: false })
    }

    /// Creates a pool with the given options.
    ///
    /// # Errors
    /// [`PoolError`].
    pub fn with(options: PoolOptions) -> Result<Self, PoolError> {
        let size_error = PoolError::Size { bytes: options.bytes };
        let count = match u32::try_from(options.bytes / BUFFER_BYTES as u64) {
            Ok(count) if count > 0 && count < NONE => count,
            _ => return Err(size_error),
        };
        let (memory, huge) = Mapping::new(count as usize * BUFFER_BYTES, options)
            .map_err(|error| PoolError::Map { bytes: options.bytes, error })?;
        let next = (1..=count).map(|i| AtomicU32::new(if i == count { NONE } else { i })).collect();
        let slab = Slab {
            memory,
            huge,
            next,
            head: AtomicU64::new(0),
            takes: AtomicU64::new(0),
            returns: AtomicU64::new(0),
            misses: AtomicU64::new(0),
            resident: AtomicBool::new(huge || options.populate || cfg!(miri)),
        };
        Ok(Self { slab: Arc::new(slab) })
    }

    /// Takes a buffer of [`BUFFER_BYTES`], or returns `None` if all are in use. The buffer is not cleared.
    pub fn take(&self) -> Option<Buffer> {
        let slab = &self.slab;
        let Some(index) = slab.pop() else {
            slab.misses.fetch_add(1, Ordering::Relaxed);
            return None;
        };
        slab.takes.fetch_add(1, Ordering::Relaxed);
        Some(Buffer { slab: self.slab.clone(), index, len: BUFFER_BYTES, leaked: false, landing: None })
    }

    /// Releases the pool's memory to the system. Returns false if any buffer is in use.
    fn release_memory(&self) -> bool {
        let slab = &self.slab;
        if slab.resident.load(Ordering::Acquire) {
            return true;
        }
        let mut free: Vec<u32> = std::iter::from_fn(|| slab.pop()).collect();
        let all_free = free.len() == self.capacity();
        if all_free {
            let start = slab.memory.start.as_ptr().cast();
            let bytes = self.capacity() * BUFFER_BYTES;
            // SAFETY: the range lies in the mapping, and this thread has taken every buffer in it. It reads
            // as zeros afterwards. If the kernel refuses, the memory stays.
            let _ = unsafe { mm::madvise(start, bytes, Advice::LinuxDontNeed) };
            // Adjacent buffers share a huge page, so hand them out in order.
            free.sort_unstable();
        }
        free.into_iter().rev().for_each(|index| slab.push(index));
        all_free
    }

    /// Whether the pool uses reserved huge pages.
    pub fn is_huge(&self) -> bool {
        self.slab.huge
    }

    /// Returns the total number of buffers.
    pub fn capacity(&self) -> usize {
        self.slab.next.len()
    }

    /// Keeps the pages resident and returns their address and size, for registration with a device. The
    /// device would otherwise keep using pages that an idle pool has released.
    pub(crate) fn pin_for_registration(&self) -> (usize, usize) {
        self.slab.resident.store(true, Ordering::Release);
        (self.slab.memory.start.as_ptr() as usize, self.capacity() * BUFFER_BYTES)
    }

    /// Returns a snapshot of the counters.
    pub fn counters(&self) -> PoolCounters {
        let returns = self.slab.returns.load(Ordering::Relaxed);
        let takes = self.slab.takes.load(Ordering::Relaxed);
        PoolCounters {
            takes,
            misses: self.slab.misses.load(Ordering::Relaxed),
            in_use: takes.saturating_sub(returns),
            capacity: self.capacity() as u64,
        }
    }
}

impl fmt::Debug for Pool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Pool").field("huge", &self.slab.huge).field("counters", &self.counters()).finish()
    }
}

/// Returns the memory of a [`Pool`] to the system when the pool is not used.
#[derive(Debug, Default)]
pub struct IdleWatch {
    takes: u64,
    /// The last time that the pool was seen in use. `None` if it has no memory to return.
    last_used: Option<Instant>,
}

impl IdleWatch {
    /// Releases the memory if the pool is idle. The pool appears empty meanwhile, so no other thread may
    /// depend on getting a buffer.
    pub fn release_if_idle(&mut self, pool: &Pool, now: Instant) {
        let takes = pool.slab.takes.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.takes, takes) != takes {
            self.last_used = Some(now);
        } else if self.last_used.is_some_and(|last_used| now.duration_since(last_used) >= IDLE_TIMEOUT) {
            self.last_used = (!pool.release_memory()).then_some(now);
        }
    }
}

/// A buffer that returns to its [`Pool`] on drop.
pub struct Buffer {
    slab: Arc<Slab>,
    index: u32,
    len: usize,
    leaked: bool,
    /// Replaces the memory of the pool.
    landing: Option<Box<Landing>>,
}

impl Buffer {
    /// Returns the length, which is [`BUFFER_BYTES`] until [`set_len`](Self::set_len) changes it.
    #[allow(clippy::len_without_is_empty)]
    pub fn len(&self) -> usize {
        self.len
    }

    /// Sets the length, capped at the size of its memory.
    pub fn set_len(&mut self, len: usize) {
        self.len =
            len.min(self.landing.as_ref().map_or(BUFFER_BYTES, |landing| landing.place.as_ref().len()));
    }

    /// Makes the buffer stand for the final place of a piece. It still counts as in use, which bounds the reads.
    pub fn redirect(&mut self, landing: Landing) {
        self.landing = Some(Box::new(landing));
        self.set_len(self.len);
    }

    /// Returns the key by which a device writes to a redirected buffer.
    pub(crate) fn landing_key(&self) -> Option<u64> {
        Some(self.landing.as_ref()?.access.as_ref()?.lkey)
    }

    /// Prevents the memory from ever being reused or unmapped. For buffers that a device may still access.
    pub(crate) fn leak(&mut self) {
        self.leaked = true;
    }

    fn start(&self) -> *mut u8 {
        // SAFETY: `index` came from the slab's list, so it is below the number of buffers, and the mapping is
        // that many buffers long.
        unsafe { self.slab.memory.start.as_ptr().add(self.index as usize * BUFFER_BYTES) }
    }
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        if let Some(landing) = &self.landing {
            return &landing.place.as_ref()[..self.len];
        }
        // SAFETY: the range is within the zero-initialised mapping, which `self.slab` keeps alive. This
        // buffer owns its index until it is dropped.
        unsafe { slice::from_raw_parts(self.start(), self.len) }
    }
}

impl AsMut<[u8]> for Buffer {
    fn as_mut(&mut self) -> &mut [u8] {
        let start = self.start();
        match &mut self.landing {
            Some(landing) => &mut landing.place.as_mut()[..self.len],
            // SAFETY: as in `as_ref`, and `&mut self` makes the borrow exclusive.
            None => unsafe { slice::from_raw_parts_mut(start, self.len) },
        }
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        if self.leaked {
            if let Some(Landing { place, access }) = self.landing.take().map(|landing| *landing) {
                place.leak();
                std::mem::forget(access);
            }
            return std::mem::forget(self.slab.clone());
        }
        self.slab.returns.fetch_add(1, Ordering::Relaxed);
        self.slab.push(self.index);
    }
}

impl fmt::Debug for Buffer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Buffer").field("index", &self.index).field("len", &self.len).finish()
    }
}

/// Copies received bytes into a part of a buffer. Large copies use non-temporal stores, because the buffer is
/// not cached and another thread reads it next. Ordinary stores would first fetch each cache line, which
/// takes about three times as long.
#[inline]
pub(crate) fn copy_to_buffer(part: &mut [u8], bytes: &[u8]) {
    if bytes.len() >= NON_TEMPORAL_MIN_BYTES {
        velo_simd::kernels().copy(part, bytes, true);
    } else {
        part.copy_from_slice(bytes);
    }
}

/// The memory and its free list, a Treiber stack. A counter in the head prevents the ABA problem.
struct Slab {
    memory: Mapping,
    huge: bool,
    /// The successor of each buffer in the free list.
    next: Box<[AtomicU32]>,
    /// The first free buffer in the low half, and a modification counter in the high half.
    head: AtomicU64,
    takes: AtomicU64,
    returns: AtomicU64,
    misses: AtomicU64,
    /// Whether its pages are never returned to the system.
    resident: AtomicBool,
}

impl Slab {
    fn pop(&self) -> Option<u32> {
        let mut head = self.head.load(Ordering::Acquire);
        loop {
            let top = head as u32;
            if top == NONE {
                return None;
            }
            let below = self.next[top as usize].load(Ordering::Relaxed);
            let new = next_head(head, below);
            match self.head.compare_exchange_weak(head, new, Ordering::Acquire, Ordering::Acquire) {
                Ok(_) => return Some(top),
                Err(current) => head = current,
            }
        }
    }

    fn push(&self, index: u32) {
        let mut head = self.head.load(Ordering::Relaxed);
        loop {
            self.next[index as usize].store(head as u32, Ordering::Relaxed);
            let new = next_head(head, index);
            // Release: the next user sees all that we wrote to the buffer and to `next`.
            match self.head.compare_exchange_weak(head, new, Ordering::Release, Ordering::Relaxed) {
                Ok(_) => return,
                Err(current) => head = current,
            }
        }
    }
}

fn next_head(head: u64, top: u32) -> u64 {
    ((head >> 32).wrapping_add(1) << 32) | u64::from(top)
}

/// Anonymous memory, aligned to a huge page.
pub(crate) struct Mapping {
    start: NonNull<u8>,
    base: *mut core::ffi::c_void,
    mapped_bytes: usize,
}

// SAFETY: the mapping is plain memory. Ownership of each `Buffer` controls access to its part.
unsafe impl Send for Mapping {}
// SAFETY: as above: a shared `Mapping` only gives its address.
unsafe impl Sync for Mapping {}

impl Mapping {
    /// Maps at least `bytes` of zeroed memory. The flag tells whether it uses reserved huge pages.
    pub(crate) fn new(bytes: usize, options: PoolOptions) -> io::Result<(Self, bool)> {
        let rounded = bytes.next_multiple_of(HUGE_PAGE_BYTES);
        if cfg!(miri) {
            // Miri supports neither huge pages nor `madvise`.
            return Ok((Self::map(rounded + HUGE_PAGE_BYTES, MapFlags::PRIVATE)?, false));
        }
        if options.huge_pages && free_huge_pages() >= rounded / HUGE_PAGE_BYTES {
            let flags = MapFlags::PRIVATE | MapFlags::HUGETLB | MapFlags::HUGE_2MB | MapFlags::POPULATE;
            // The limits of a cgroup and of a NUMA node apply only when a page is first used, and then kill the
            // process. Populating fails silently instead.
            if let Some(mapping) = Self::map(rounded, flags).ok().filter(Self::has_all_huge_pages) {
                return Ok((mapping, true));
            }
        }
        let flags = MapFlags::PRIVATE | MapFlags::NORESERVE;
        let mapping = Self::map(rounded + HUGE_PAGE_BYTES, flags)?;
        if options.huge_pages {
            // SAFETY: the range lies in the new mapping; the advice changes no content. A kernel without
            // transparent huge pages refuses it, which costs only speed.
            let _ = unsafe { mm::madvise(mapping.start.as_ptr().cast(), rounded, Advice::LinuxHugepage) };
        }
        if options.populate {
            // SAFETY: as above. If the kernel refuses, the pages come on first use.
            let _ =
                unsafe { mm::madvise(mapping.start.as_ptr().cast(), rounded, Advice::LinuxPopulateWrite) };
        }
        Ok((mapping, false))
    }

    pub(crate) fn start(&self) -> NonNull<u8> {
        self.start
    }

    fn has_all_huge_pages(&self) -> bool {
        (0..self.mapped_bytes).step_by(HUGE_PAGE_BYTES).all(|offset| {
            let mut state = 0;
            // SAFETY: the address lies in the mapping, and the range covers one page, whose state is one byte.
            unsafe { libc::mincore(self.base.byte_add(offset), 1, &mut state) == 0 && state & 1 == 1 }
        })
    }

    fn map(bytes: usize, flags: MapFlags) -> io::Result<Self> {
        // SAFETY: a new anonymous mapping at an address of the kernel's choice touches no existing memory.
        let base =
            unsafe { mm::mmap_anonymous(ptr::null_mut(), bytes, ProtFlags::READ | ProtFlags::WRITE, flags)? };
        let skipped = base.addr().next_multiple_of(HUGE_PAGE_BYTES) - base.addr();
        let start =
            NonNull::new(base.cast::<u8>().wrapping_add(skipped)).ok_or(io::ErrorKind::OutOfMemory)?;
        Ok(Self { start, base, mapped_bytes: bytes })
    }
}

impl Drop for Mapping {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `map` made, and every `Buffer` in it holds the slab, so none is
        // left.
        let _ = unsafe { mm::munmap(self.base, self.mapped_bytes) };
    }
}

fn free_huge_pages() -> usize {
    fs::read_to_string("/sys/kernel/mm/hugepages/hugepages-2048kB/free_hugepages")
        .ok()
        .and_then(|text| text.trim().parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use std::thread;

    use super::*;

    #[test]
    fn the_pool_is_bounded_and_counts_its_buffers() {
        let pool = Pool::new(3 * BUFFER_BYTES as u64 + 5).unwrap();
        let taken: Vec<_> = (0..3).map(|_| pool.take().unwrap()).collect();
        assert!(pool.take().is_none());
        assert_eq!(pool.counters(), PoolCounters { takes: 3, misses: 1, in_use: 3, capacity: 3 });
        drop(taken);
        assert_eq!(pool.counters().in_use, 0);
        assert!(pool.take().is_some());
    }

    #[test]
    fn buffers_are_reused_in_lifo_order_with_full_length() {
        let pool = Pool::new(8 << 20).unwrap();
        let a = pool.take().unwrap();
        let mut b = pool.take().unwrap();
        b.as_mut()[BUFFER_BYTES - 1] = 77;
        b.set_len(10);
        assert_eq!((b.as_ref().len(), b.len()), (10, 10));
        b.set_len(usize::MAX);
        assert_eq!(b.len(), BUFFER_BYTES);
        b.set_len(1);
        let index = b.index;
        drop(b);
        let again = pool.take().unwrap();
        assert_eq!((again.index, again.len(), again.as_ref()[BUFFER_BYTES - 1]), (index, BUFFER_BYTES, 77));
        drop(a);
    }

    /// Writes 7 to a buffer, leaves the pool idle for `unused`, and reads the byte back.
    fn after_idle(unused: Duration, setup: impl FnOnce(&Pool) -> Option<Buffer>) -> u8 {
        let pool = Pool::with(PoolOptions { bytes: 4 << 20, huge_pages: false, populate: false }).unwrap();
        let kept = setup(&pool);
        pool.take().unwrap().as_mut()[0] = 7;
        let mut watch = IdleWatch::default();
        let now = Instant::now();
        watch.release_if_idle(&pool, now);
        watch.release_if_idle(&pool, now + unused);
        let free: Vec<_> = std::iter::from_fn(|| pool.take()).collect();
        assert_eq!(free.len() + kept.iter().count(), 4, "no buffer is lost");
        free[0].as_ref()[0]
    }

    #[test]
    #[cfg(not(miri))]
    fn an_unused_pool_returns_its_memory() {
        assert_eq!(after_idle(IDLE_TIMEOUT, |_| None), 0);
    }

    #[test]
    fn an_active_or_registered_pool_keeps_its_memory() {
        assert_eq!(after_idle(IDLE_TIMEOUT / 2, |_| None), 7);
        assert_eq!(after_idle(IDLE_TIMEOUT, Pool::take), 7);
        let register = |pool: &Pool| {
            pool.pin_for_registration();
            None
        };
        assert_eq!(after_idle(IDLE_TIMEOUT, register), 7);
    }

    #[test]
    fn a_leaked_buffer_is_never_reused() {
        let pool = Pool::new(2 << 20).unwrap();
        let mut leaked = pool.take().unwrap();
        let memory = leaked.as_ref().as_ptr();
        leaked.leak();
        drop(leaked);
        let other = pool.take().unwrap();
        assert!(other.as_ref().as_ptr() != memory && pool.take().is_none());
        drop((pool, other));
        // SAFETY: a leaked buffer keeps the mapping alive.
        assert_eq!(unsafe { memory.read_volatile() }, 0);
    }

    #[test]
    fn buffers_do_not_overlap_and_outlive_the_pool() {
        let pool = Pool::with(PoolOptions { bytes: 5 << 20, huge_pages: false, populate: true }).unwrap();
        let mut buffers: Vec<_> = std::iter::from_fn(|| pool.take()).collect();
        drop(pool);
        assert_eq!(buffers.len(), 5);
        for (i, buffer) in buffers.iter_mut().enumerate() {
            assert_eq!(buffer.as_ref().as_ptr() as usize % 4096, 0);
            buffer.as_mut().fill(i as u8);
        }
        for (i, buffer) in buffers.iter().enumerate() {
            assert!(buffer.as_ref() == vec![i as u8; BUFFER_BYTES]);
        }
    }

    #[test]
    fn rejects_out_of_range_sizes() {
        for bytes in [0, BUFFER_BYTES as u64 - 1, u64::MAX] {
            assert!(matches!(Pool::new(bytes), Err(PoolError::Size { .. })), "{bytes}");
        }
    }

    #[test]
    fn buffers_are_exclusive_across_threads() {
        let pool = Pool::new(4 << 20).unwrap();
        let overwritten = AtomicBool::new(false);
        thread::scope(|scope| {
            for id in 1..=4u64 {
                let pool = pool.clone();
                let overwritten = &overwritten;
                scope.spawn(move || {
                    for round in 0..if cfg!(miri) { 40 } else { 20_000u64 } {
                        let Some(mut buffer) = pool.take() else { continue };
                        let mark = (id << 32 | round).to_le_bytes();
                        buffer.as_mut()[..8].copy_from_slice(&mark);
                        if round % 7 == 0 {
                            thread::yield_now();
                        }
                        if buffer.as_ref()[..8] != mark {
                            overwritten.store(true, Ordering::Relaxed);
                        }
                    }
                });
            }
        });
        assert!(!overwritten.into_inner());
        assert_eq!(pool.counters().in_use, 0);
        assert_eq!(std::iter::from_fn(|| pool.take()).collect::<Vec<_>>().len(), 4);
    }
}
