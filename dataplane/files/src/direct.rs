//! Direct I/O: writes that go from the caller's memory to the disk, and not into the page cache.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd as _;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::fs::{Mode, OFlags, fcntl_getfl};

use crate::stamp::{EXT, XFS, fs_type};
use crate::write_trial::WriteTrial;

/// Address, offset and length of a direct write are multiples of this.
const ALIGNMENT_BYTES: usize = 4096;

/// Minimum write rate for [`DirectIo::WhileFaster`]. A slower disk limits the transfer anyway, and would
/// delay the next reader.
const FAST_DISK_MB_PER_S: u64 = 300;
/// The time by which a fast disk may lag behind that rate.
const MAX_LAG: Duration = Duration::from_secs(1);

/// When a file is written with direct I/O.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DirectIo {
    /// All writes go through the page cache.
    Never,
    /// Until the file is read, or the disk turns out to be slow.
    WhileFaster,
    /// While the page cache would limit the transfer and the disk is much faster, until a local program reads the file.
    WhenCacheLimits,
    /// Wherever the file system permits it.
    Always,
}

impl DirectIo {
    /// Smaller files go through the page cache.
    fn min_bytes(self) -> Option<u64> {
        match self {
            Self::Never => None,
            Self::WhileFaster | Self::WhenCacheLimits => Some(256 << 20),
            Self::Always => Some(16 << 20),
        }
    }
}

/// Writes bytes at an offset.
pub(crate) type Write = fn(&File, &[u8], u64) -> io::Result<()>;

/// A file that is open for direct writes.
#[derive(Debug)]
pub(crate) struct DirectWriter {
    file: File,
    disabled: AtomicBool,
    mode: DirectIo,
    /// Only for [`DirectIo::WhileFaster`].
    monitor: Option<Mutex<RateMonitor>>,
    /// Only for [`DirectIo::WhenCacheLimits`].
    trial: Option<Mutex<WriteTrial>>,
    /// Whether the file system serialises direct writes into holes.
    pub(crate) needs_extents: bool,
}

impl DirectWriter {
    /// Returns `None` if the file must use the page cache.
    pub(crate) fn open(file: &File, size_bytes: u64, mode: DirectIo) -> Option<Self> {
        let file = (size_bytes >= mode.min_bytes()?).then(|| reopen(file))??;
        Some(Self::new(file, mode))
    }

    pub(crate) fn new(file: File, mode: DirectIo) -> Self {
        let monitor = (mode == DirectIo::WhileFaster).then(Mutex::default);
        let trial = (mode == DirectIo::WhenCacheLimits).then(Mutex::default);
        let needs_extents = fs_type(&file) == Some(EXT);
        Self { file, disabled: AtomicBool::new(false), mode, monitor, trial, needs_extents }
    }

    /// Returns the descriptor and its mode, unless direct writes have ended.
    pub(crate) fn file(&self) -> Option<(&File, DirectIo)> {
        (!self.disabled.load(Relaxed)).then_some((&self.file, self.mode))
    }

    /// Returns whether aligned writes are direct now.
    pub(crate) fn is_active(&self) -> bool {
        !self.disabled.load(Relaxed) && self.trial.as_ref().is_none_or(|trial| trial.lock().is_direct())
    }

    /// Records a finished write of either kind, and the time for which it excluded others.
    pub(crate) fn record_write(&self, bytes: u64, locked: Duration) {
        if let Some(trial) = &self.trial {
            trial.lock().record(Instant::now(), bytes, locked);
        }
    }

    /// Refuses all further writes.
    pub(crate) fn disable(&self) {
        self.disabled.store(true, Relaxed);
    }

    /// Records that the file has a reader.
    pub(crate) fn note_reader(&self) {
        if self.monitor.is_some() || self.trial.is_some() {
            self.disable();
        }
    }

    /// Tries a direct write. Returns false if the data must go through the page cache.
    pub(crate) fn write(&self, bytes: &[u8], offset_bytes: u64, write: Write) -> io::Result<bool> {
        if !self.is_active() || !is_aligned(bytes, offset_bytes) {
            return Ok(false);
        }
        let monitor = || self.monitor.as_ref().map(|monitor| monitor.lock());
        if let Some(mut monitor) = monitor() {
            monitor.begin(Instant::now());
        }
        let written = write(&self.file, bytes, offset_bytes);
        if monitor().is_some_and(|mut monitor| !monitor.end(Instant::now(), bytes.len() as u64)) {
            self.disable();
        }
        match written {
            // The disk needs a larger alignment.
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(false),
            written => written.map(|()| true),
        }
    }
}

/// The rate at which a file is written. Only the time in which a write is under way counts, so a slow network
/// does not lower it.
#[derive(Debug, Default)]
struct RateMonitor {
    writes: u32,
    /// Time of the last update of `lag`.
    updated_at: Option<Instant>,
    /// The delay relative to a fast disk. Being ahead earns no credit, so later throttling is noticed
    /// promptly.
    lag: Duration,
}

impl RateMonitor {
    fn advance(&mut self, now: Instant) {
        if let Some(updated_at) = self.updated_at.replace(now).filter(|_| self.writes > 0) {
            self.lag += now - updated_at;
        }
    }

    fn begin(&mut self, now: Instant) {
        self.advance(now);
        self.writes += 1;
    }

    /// Records the end of a write. Returns whether the disk is still fast enough.
    fn end(&mut self, now: Instant, bytes: u64) -> bool {
        self.advance(now);
        self.writes -= 1;
        self.lag = self.lag.saturating_sub(Duration::from_micros(bytes / FAST_DISK_MB_PER_S));
        self.lag <= MAX_LAG
    }
}

/// Opens a file again, for direct writes. None if this process may not open it, or if it is not on ext4 or
/// XFS. These two keep the page cache correct for programs that read the file meanwhile.
fn reopen(file: &File) -> Option<File> {
    // The descriptor may come from a client, so reopening must not grant additional access.
    let flags = fcntl_getfl(file).ok()?;
    let is_writable = flags.intersects(OFlags::WRONLY | OFlags::RDWR) && !flags.contains(OFlags::APPEND);
    if !is_writable || !matches!(fs_type(file)?, EXT | XFS) || !file.metadata().ok()?.is_file() {
        return None;
    }
    // Without NONBLOCK this would wait for a caller that holds a lease.
    let flags = OFlags::WRONLY | OFlags::DIRECT | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let path = format!("/proc/self/fd/{}", file.as_raw_fd());
    rustix::fs::open(path, flags, Mode::empty()).ok().map(File::from)
}

/// Whether these bytes can be written directly at this offset.
fn is_aligned(bytes: &[u8], offset_bytes: u64) -> bool {
    (bytes.as_ptr().addr() | bytes.len() | offset_bytes as usize).is_multiple_of(ALIGNMENT_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the number of rounds until the disk counts as slow. Each round has `writes` concurrent writes
    /// of 1 MB that take `write_us`, and then a pause.
    fn fast_rounds(writes: u32, write_us: u64, pause_us: u64) -> usize {
        let mut monitor = RateMonitor::default();
        let mut now = Instant::now();
        let is_fast = |_: &u32| {
            (0..writes).for_each(|_| monitor.begin(now));
            now += Duration::from_micros(write_us);
            let fast = (0..writes).all(|_| monitor.end(now, 1_000_000));
            now += Duration::from_micros(pause_us);
            fast
        };
        (0..10_000).take_while(is_fast).count()
    }

    #[test]
    fn a_slow_network_does_not_count_as_a_slow_disk() {
        assert_eq!(fast_rounds(1, 1_000, 100_000), 10_000, "1,000 MB/s with long pauses");
        assert_eq!(fast_rounds(4, 4_000, 0), 10_000, "1,000 MB/s with four writes at a time");
        assert_eq!(fast_rounds(1, 8_000, 0), 214, "125 MB/s");
        assert!(fast_rounds(2, 8_000, 0) < 800, "250 MB/s");
    }

    #[test]
    fn reader_disables_direct_io_unless_forced() {
        let file = tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).expect("a file");
        assert!(DirectWriter::open(&file, 1 << 40, DirectIo::Never).is_none());
        assert!(DirectWriter::open(&file, 100 << 20, DirectIo::WhileFaster).is_none());
        let page = velo_object::PageBuffer::new(ALIGNMENT_BYTES);
        for mode in [DirectIo::WhileFaster, DirectIo::Always] {
            let Some(direct) = DirectWriter::open(&file, 1 << 30, mode) else {
                return assert!(reopen(&file).is_none());
            };
            let writes = || direct.write(&page, 0, |_, _, _| Ok(())).expect("no error");
            assert!(writes());
            direct.note_reader();
            assert_eq!(writes(), mode == DirectIo::Always);
            direct.disable();
            assert!(!writes());
        }
    }

    #[test]
    fn only_a_writable_file_on_a_disk_is_opened_again() {
        let temp_file = tempfile::NamedTempFile::new_in(env!("CARGO_MANIFEST_DIR")).expect("a file");
        let read_only = File::open(temp_file.path()).expect("readable");
        let appending = File::options().append(true).open(temp_file.path()).expect("writable");
        assert!(reopen(&read_only).is_none() && reopen(&appending).is_none());
        assert_eq!(
            reopen(temp_file.as_file()).is_some(),
            matches!(fs_type(temp_file.as_file()), Some(EXT | XFS))
        );
        assert!(reopen(&tempfile::tempfile_in("/dev/shm").expect("a file")).is_none());
    }

    #[test]
    fn a_saturated_page_cache_starts_direct_io_until_the_file_is_read() {
        let file = tempfile::tempfile_in(env!("CARGO_MANIFEST_DIR")).expect("a file");
        let Some(direct) = DirectWriter::open(&file, 1 << 30, DirectIo::WhenCacheLimits) else {
            return assert!(reopen(&file).is_none());
        };
        assert!(!direct.is_active());
        direct.record_write(256 << 20, Duration::from_secs(1));
        assert!(direct.is_active());
        direct.note_reader();
        assert!(!direct.is_active());
    }
}
