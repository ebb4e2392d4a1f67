//! The four rings that an AF_XDP socket shares with the kernel. Each has one producer and one consumer; this
//! process is one of them.
//!
//! Layout and memory order follow the kernel's `net/xdp/xsk_queue.h`: the producer writes the entries and
//! then releases its index; the consumer acquires that index, reads the entries, and then releases its own.

#![allow(unsafe_code)]

use std::io;
use std::os::fd::BorrowedFd;
use std::ptr::{self, NonNull};
use std::sync::atomic::{AtomicU32, Ordering};

use rustix::mm::{self, MapFlags, ProtFlags};
use rustix::net::xdp::{XdpRingFlags, XdpRingOffset};

/// An entry of the rings for receiving and sending: `struct xdp_desc`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[repr(C)]
pub(super) struct Descriptor {
    /// Offset within the UMEM.
    pub(super) address: u64,
    pub(super) len: u32,
    /// [`CONTINUED`] or 0.
    pub(super) options: u32,
}

/// `XDP_PKT_CONTD`: the frame continues in the next [`Descriptor`].
pub(super) const CONTINUED: u32 = 1;

/// A ring entry. Every bit pattern must be valid.
pub(super) trait Entry: Copy {}
impl Entry for u64 {}
impl Entry for Descriptor {}

/// The memory of one ring.
struct Ring<T> {
    base: *mut core::ffi::c_void,
    bytes: usize,
    producer: NonNull<AtomicU32>,
    consumer: NonNull<AtomicU32>,
    flags: NonNull<AtomicU32>,
    entries: NonNull<T>,
    mask: u32,
}

// SAFETY: the mapping belongs to this value alone, and nothing in it is bound to a thread.
unsafe impl<T: Entry> Send for Ring<T> {}

impl<T: Entry> Ring<T> {
    /// Maps the ring at mmap offset `page` of `socket`. `entries` must be a power of two.
    fn map(socket: BorrowedFd<'_>, page: u64, offsets: &XdpRingOffset, entries: u32) -> io::Result<Self> {
        assert!(entries.is_power_of_two());
        let flags_at = offsets.flags.ok_or(io::ErrorKind::Unsupported)?;
        let bytes = usize::try_from(offsets.desc).map_err(|_| io::ErrorKind::InvalidData)?
            + entries as usize * size_of::<T>();
        // SAFETY: a new mapping at an address of the kernel's choice touches no existing memory.
        let base = unsafe {
            let access = ProtFlags::READ | ProtFlags::WRITE;
            let flags = MapFlags::SHARED | MapFlags::POPULATE;
            mm::mmap(ptr::null_mut(), bytes, access, flags, socket, page)?
        };
        let ring = NonNull::new(base.cast::<u8>()).ok_or(io::ErrorKind::OutOfMemory)?;
        // SAFETY: the kernel returned these offsets for this ring. They are aligned and not beyond `desc`, so
        // they are within the mapping.
        let (producer, consumer, flags, first) = unsafe {
            (
                ring.add(offsets.producer as usize).cast(),
                ring.add(offsets.consumer as usize).cast(),
                ring.add(flags_at as usize).cast(),
                ring.add(offsets.desc as usize).cast(),
            )
        };
        Ok(Self { base, bytes, producer, consumer, flags, entries: first, mask: entries - 1 })
    }

    fn producer(&self) -> &AtomicU32 {
        // SAFETY: it lies in the mapping (see `map`), which lives as long as `self`; the kernel also changes
        // it atomically.
        unsafe { self.producer.as_ref() }
    }

    fn consumer(&self) -> &AtomicU32 {
        // SAFETY: as for `producer`.
        unsafe { self.consumer.as_ref() }
    }

    fn needs_wakeup(&self) -> bool {
        // SAFETY: as for `producer`.
        let flags = unsafe { self.flags.as_ref() };
        flags.load(Ordering::Relaxed) & XdpRingFlags::XDP_RING_NEED_WAKEUP.bits() != 0
    }

    fn entry(&self, index: u32) -> *mut T {
        // SAFETY: masked, the index is below the number of entries, all of which lie in the mapping.
        unsafe { self.entries.as_ptr().add((index & self.mask) as usize) }
    }
}

impl<T> Drop for Ring<T> {
    fn drop(&mut self) {
        // SAFETY: this is the mapping that `map` made, and no reference into it outlives `self`.
        let _ = unsafe { mm::munmap(self.base, self.bytes) };
    }
}

/// A ring with this process as the producer: the fill ring or the send ring.
pub(super) struct ProducerRing<T> {
    ring: Ring<T>,
    /// Index of the next entry. The kernel sees the entries before `submitted`.
    next: u32,
    submitted: u32,
    /// The cached consumer index.
    cached_consumer: u32,
}

impl<T: Entry> ProducerRing<T> {
    pub(super) fn map(
        socket: BorrowedFd<'_>,
        page: u64,
        offsets: &XdpRingOffset,
        entries: u32,
    ) -> io::Result<Self> {
        let ring = Ring::map(socket, page, offsets, entries)?;
        let next = ring.producer().load(Ordering::Relaxed);
        let cached_consumer = ring.consumer().load(Ordering::Acquire);
        Ok(Self { ring, next, submitted: next, cached_consumer })
    }

    /// Whether `count` entries fit.
    pub(super) fn has_space(&mut self, count: u32) -> bool {
        let size = self.ring.mask + 1;
        if size - self.next.wrapping_sub(self.cached_consumer) >= count {
            return true;
        }
        self.cached_consumer = self.ring.consumer().load(Ordering::Acquire);
        size - self.next.wrapping_sub(self.cached_consumer) >= count
    }

    /// Adds an entry. The kernel sees it after [`submit`](Self::submit).
    ///
    /// # Panics
    /// If the ring is full.
    pub(super) fn push(&mut self, entry: T) {
        assert!(self.has_space(1), "the ring is full");
        // SAFETY: the entry is within the ring. The kernel has consumed its old value, and does not access it
        // before the next `submit`.
        unsafe { self.ring.entry(self.next).write(entry) };
        self.next = self.next.wrapping_add(1);
    }

    /// Publishes the pushed entries to the kernel. Returns whether there were any.
    pub(super) fn submit(&mut self) -> bool {
        let has_new = self.next != self.submitted;
        if has_new {
            self.submitted = self.next;
            self.ring.producer().store(self.next, Ordering::Release);
        }
        has_new
    }

    /// Returns the number of submitted entries that the kernel has not consumed.
    pub(super) fn unconsumed(&mut self) -> u32 {
        self.cached_consumer = self.ring.consumer().load(Ordering::Acquire);
        self.submitted.wrapping_sub(self.cached_consumer)
    }

    /// Whether the kernel needs a system call to process the ring.
    pub(super) fn needs_wakeup(&self) -> bool {
        self.ring.needs_wakeup()
    }
}

/// A ring with this process as the consumer: the receive ring or the completion ring.
pub(super) struct ConsumerRing<T> {
    ring: Ring<T>,
    next: u32,
    /// The cached producer index.
    cached_producer: u32,
}

impl<T: Entry> ConsumerRing<T> {
    pub(super) fn map(
        socket: BorrowedFd<'_>,
        page: u64,
        offsets: &XdpRingOffset,
        entries: u32,
    ) -> io::Result<Self> {
        let ring = Ring::map(socket, page, offsets, entries)?;
        let next = ring.consumer().load(Ordering::Relaxed);
        let cached_producer = ring.producer().load(Ordering::Acquire);
        Ok(Self { ring, next, cached_producer })
    }

    /// Returns the number of available entries. Reloads the producer index only if none are known.
    pub(super) fn available(&mut self) -> u32 {
        if self.cached_producer == self.next {
            self.cached_producer = self.ring.producer().load(Ordering::Acquire);
        }
        self.cached_producer.wrapping_sub(self.next)
    }

    /// Reloads the producer index and returns the number of available entries.
    pub(super) fn refresh(&mut self) -> u32 {
        self.cached_producer = self.ring.producer().load(Ordering::Acquire);
        self.cached_producer.wrapping_sub(self.next)
    }

    /// Returns the available entry at offset `ahead`.
    ///
    /// # Panics
    /// If that entry is not available.
    pub(super) fn peek(&self, ahead: u32) -> T {
        assert!(ahead < self.cached_producer.wrapping_sub(self.next), "the entry is not available");
        // SAFETY: the entry is within the ring. The kernel has published it, and does not overwrite it before
        // `release`.
        unsafe { self.ring.entry(self.next.wrapping_add(ahead)).read() }
    }

    /// Releases the first `count` entries to the kernel.
    pub(super) fn release(&mut self, count: u32) {
        assert!(
            count <= self.cached_producer.wrapping_sub(self.next),
            "more entries released than available"
        );
        self.next = self.next.wrapping_add(count);
        self.ring.consumer().store(self.next, Ordering::Release);
    }
}
