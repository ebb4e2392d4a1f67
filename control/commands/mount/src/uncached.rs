//! Decides which opens bypass the mount's page cache.
//!
//! The store caches a file while it arrives. A second copy in the mount's page cache doubles the memory, and filling it
//! costs more than the reads themselves. Without that cache each `read` is a request to this process, so only the large
//! files of a mount that will be complete bypass it. Mappings still use the cache.

use std::fs;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use fuser::{InitFlags, KernelConfig};

/// Smaller files are always cached.
const MIN_FILE_BYTES: u64 = 16 << 20;
/// A shorter read costs less through the page cache, where it shares a request with its neighbours.
const MIN_READ_BYTES: u32 = 32 << 10;
/// After this many shorter reads, later opens are cached. The headers of a model's files need far fewer.
const MAX_SHORT_READS: u64 = 4096;

/// The choice of one mount.
#[derive(Debug)]
pub(crate) struct Uncached {
    is_possible: AtomicBool,
    short_reads: AtomicU64,
}

impl Uncached {
    /// The files of a lazy mount may never be complete, so it keeps its cache for repeated reads.
    pub(crate) fn new(is_lazy: bool) -> Self {
        Self { is_possible: AtomicBool::new(!is_lazy), short_reads: AtomicU64::new(0) }
    }

    /// Asks the kernel to allow shared mappings of uncached files. Before Linux 6.6 it cannot, so all opens are cached.
    pub(crate) fn negotiate(&self, config: &mut KernelConfig) {
        if self.is_possible.load(Relaxed) {
            self.is_possible
                .store(config.add_capabilities(InitFlags::FUSE_DIRECT_IO_ALLOW_MMAP).is_ok(), Relaxed);
        }
    }

    /// Whether an open bypasses the cache if the file is still arriving.
    pub(crate) fn suits(&self, size_bytes: u64, caller: Caller) -> bool {
        size_bytes >= MIN_FILE_BYTES
            && self.is_possible.load(Relaxed)
            && self.short_reads.load(Relaxed) < MAX_SHORT_READS
            && caller.is_killed().is_some()
    }

    /// Records a read of an uncached file.
    pub(crate) fn record_read(&self, bytes: u32) {
        if bytes < MIN_READ_BYTES {
            self.short_reads.fetch_add(1, Relaxed);
        }
    }
}

/// The thread that made a request. Its id is 0 if it is outside this process's PID namespace.
///
/// The kernel lets a thread die only after its uncached read has a reply, and `fuser` does not pass on the kernel's
/// interrupts. So a read that waits for content watches its caller.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Caller(pub(crate) u32);

impl Caller {
    /// Returns whether a signal is ending the thread, or `None` if this process cannot see it.
    pub(crate) fn is_killed(self) -> Option<bool> {
        has_pending_kill(&fs::read(format!("/proc/{}/status", self.0)).ok()?)
    }
}

/// The kernel turns a signal that ends a process into a pending `SIGKILL` for each of its threads.
fn has_pending_kill(status: &[u8]) -> Option<bool> {
    const SIGKILL_BIT: u64 = 1 << 8;
    let mask = status.split(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"SigPnd:"))?;
    Some(u64::from_str_radix(str::from_utf8(mask).ok()?.trim(), 16).ok()? & SIGKILL_BIT != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_files_of_visible_callers_with_long_reads_are_uncached() {
        let caller = Caller(std::process::id());
        let uncached = Uncached::new(false);
        assert!(uncached.suits(MIN_FILE_BYTES, caller));
        assert!(!uncached.suits(MIN_FILE_BYTES - 1, caller));
        assert!(!uncached.suits(MIN_FILE_BYTES, Caller(0)));
        assert!(!Uncached::new(true).suits(MIN_FILE_BYTES, caller));
        (0..MAX_SHORT_READS).for_each(|_| uncached.record_read(MIN_READ_BYTES));
        assert!(uncached.suits(MIN_FILE_BYTES, caller));
        (0..MAX_SHORT_READS).for_each(|_| uncached.record_read(4096));
        assert!(!uncached.suits(MIN_FILE_BYTES, caller));
    }

    #[test]
    fn other_pending_signals_are_no_kill() {
        assert_eq!(has_pending_kill(b"Name:\t\xff\nSigPnd:\t0000000000000100\n"), Some(true));
        assert_eq!(has_pending_kill(b"SigPnd:\t0000000000000202\nShdPnd:\t0000000000000000\n"), Some(false));
        assert_eq!(has_pending_kill(b""), None);
    }
}
