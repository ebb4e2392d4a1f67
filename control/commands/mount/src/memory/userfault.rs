//! Wrapper for userfaultfd(2), with which one process fills the memory of another.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, Read as _};
use std::ops::Range;
use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::errno::Errno;

/// Size of `struct uffd_msg`.
const MESSAGE_BYTES: usize = 32;
const MESSAGES_PER_READ: usize = 64;
/// `UFFD_EVENT_PAGEFAULT`.
const PAGEFAULT: u8 = 0x12;
/// `UFFD_EVENT_REMOVE`.
const REMOVE: u8 = 0x15;

/// A userfaultfd event.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Event {
    /// A thread waits for the page at this address.
    Fault(u64),
    /// The range was released, and must read as zeros.
    Removed(Range<u64>),
}

/// Outcome of `UFFDIO_COPY`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CopyOutcome {
    /// Number of bytes copied. The caller must retry any remainder.
    Bytes(u64),
    /// The first page is already mapped.
    Exists,
    /// An event must be read first.
    Busy,
    /// The process has ended, or the memory is no longer mapped.
    Gone,
}

/// `struct uffdio_range`.
#[repr(C)]
struct Span {
    start: u64,
    len: u64,
}

/// `struct uffdio_copy`.
#[repr(C)]
struct Copy {
    to: u64,
    from: u64,
    len: u64,
    mode: u64,
    copied: i64,
}

nix::ioctl_read!(uffdio_unregister, 0xAA, 0x01, Span);
nix::ioctl_read!(uffdio_wake, 0xAA, 0x02, Span);
nix::ioctl_readwrite!(uffdio_copy, 0xAA, 0x03, Copy);

/// A userfaultfd that another process has handed over.
#[derive(Debug)]
pub(crate) struct Userfault(File);

impl Userfault {
    pub(crate) fn new(descriptor: OwnedFd) -> io::Result<Self> {
        let flags = rustix::fs::fcntl_getfl(&descriptor)?;
        rustix::fs::fcntl_setfl(&descriptor, flags | rustix::fs::OFlags::NONBLOCK)?;
        Ok(Self(File::from(descriptor)))
    }

    /// Returns the descriptor, for `poll`.
    pub(crate) fn file(&self) -> &File {
        &self.0
    }

    /// Reads pending events without blocking.
    pub(crate) fn read_events(&self) -> io::Result<Vec<Event>> {
        let mut buffer = [0; MESSAGE_BYTES * MESSAGES_PER_READ];
        match (&self.0).read(&mut buffer) {
            Ok(read) => Ok(buffer[..read]
                .as_chunks::<MESSAGE_BYTES>()
                .0
                .iter()
                .filter_map(|message| parse_event(message))
                .collect()),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(Vec::new()),
            Err(error) => Err(error),
        }
    }

    /// Fills missing pages starting at address `to`, and wakes the threads that wait for them.
    pub(crate) fn copy(&self, to: u64, bytes: &[u8]) -> io::Result<CopyOutcome> {
        let mut copy = Copy { to, from: bytes.as_ptr() as u64, len: bytes.len() as u64, mode: 0, copied: 0 };
        // SAFETY: The kernel reads `bytes`, which outlives the call, and writes to `copy`. Otherwise it
        // writes only to missing pages of memory that its owner has registered with this descriptor.
        match unsafe { uffdio_copy(self.0.as_raw_fd(), &raw mut copy) } {
            Ok(_) => Ok(CopyOutcome::Bytes(copy.len)),
            Err(Errno::EAGAIN) => Ok(u64::try_from(copy.copied)
                .ok()
                .filter(|n| *n > 0)
                .map_or(CopyOutcome::Busy, CopyOutcome::Bytes)),
            Err(Errno::EEXIST) => Ok(CopyOutcome::Exists),
            Err(Errno::ESRCH | Errno::ENOENT) => Ok(CopyOutcome::Gone),
            Err(error) => Err(error.into()),
        }
    }

    /// Wakes the threads that wait for a page in `range`. Errors are ignored, because the process may have
    /// exited.
    pub(crate) fn wake(&self, range: &Range<u64>) {
        let mut span = Span { start: range.start, len: range.end - range.start };
        // SAFETY: The kernel reads `span` and changes no memory.
        let _ = unsafe { uffdio_wake(self.0.as_raw_fd(), &raw mut span) };
    }

    /// Wakes the threads that wait for the page at `address`.
    pub(crate) fn wake_at(&self, address: u64) {
        let page_bytes = rustix::param::page_size() as u64;
        let page = address - address % page_bytes;
        self.wake(&(page..page + page_bytes));
    }

    /// Stops handling faults in `range`, whose missing pages then read as zeros. Errors are ignored, because
    /// the process may have exited.
    pub(crate) fn unregister(&self, range: &Range<u64>) {
        let mut span = Span { start: range.start, len: range.end - range.start };
        // SAFETY: The kernel reads `span` and changes no memory.
        let _ = unsafe { uffdio_unregister(self.0.as_raw_fd(), &raw mut span) };
    }
}

/// Parses a `struct uffd_msg`. Returns `None` for other event types.
fn parse_event(message: &[u8]) -> Option<Event> {
    let number = |at: usize| Some(u64::from_ne_bytes(message.get(at..at + 8)?.try_into().ok()?));
    match *message.first()? {
        // Flags come before the address.
        PAGEFAULT => Some(Event::Fault(number(16)?)),
        REMOVE => Some(Event::Removed(number(8)?..number(16)?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_fault_and_remove_events() {
        let message = |kind: u8, first: u64, second: u64| {
            let mut bytes = vec![kind, 0, 0, 0, 0, 0, 0, 0];
            [first, second, 0].iter().for_each(|number| bytes.extend(number.to_ne_bytes()));
            bytes
        };
        assert_eq!(parse_event(&message(PAGEFAULT, 1, 0x7000)), Some(Event::Fault(0x7000)));
        assert_eq!(parse_event(&message(REMOVE, 0x1000, 0x3000)), Some(Event::Removed(0x1000..0x3000)));
        assert_eq!(parse_event(&message(0x13, 1, 2)), None, "a fork");
    }
}
