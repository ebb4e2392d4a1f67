//! Drops the mount's cached pages behind a program that reads a large, arriving file in order.
//!
//! The store caches the file too, and later opens read it there. `FOPEN_DIRECT_IO` would avoid the second copy
//! altogether. But `mmap` of such a descriptor waits, unkillably, for the pages that other processes await, and the open
//! does not tell whether a mapping will follow.
//!
//! Pages stay if anybody may need them again: once the file has a second open, and if its reader has mapped it.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::{Arc, OnceLock};

use fuser::{INodeNo, Notifier};
use parking_lot::Mutex;
use rangemap::RangeSet;

/// Read-ahead size. The default of 128 KiB would cause many small requests.
pub(crate) const READ_AHEAD_KIB: u64 = 4096;
/// The size of one drop.
const STEP_BYTES: u64 = 2 << 20;
/// The steps before the last reply that the reader may not have reached. The kernel reads two windows ahead.
const KEPT_STEPS: u64 = 2 * READ_AHEAD_KIB * 1024 / STEP_BYTES + 1;

/// The progress of the only open of a file.
#[derive(Debug, Default)]
struct Reader {
    replied: RangeSet<u64>,
    /// The start of the last reply.
    last_offset: u64,
    /// No byte is dropped twice, so a second pass is cached.
    dropped: RangeSet<u64>,
    /// The number of drops. A search for a mapping is slow in a large process, so it follows each doubling of that.
    drops: u64,
    is_dropping: bool,
}

impl Reader {
    fn record(&mut self, range: Range<u64>) {
        self.last_offset = range.start;
        self.replied.insert(range);
    }

    /// Returns the range to drop, if one is due. Its reads have their replies, so the kernel waits for none of its pages.
    fn take_due(&mut self) -> Option<Range<u64>> {
        let run = self.replied.get(&self.last_offset)?;
        let passed = run.start..(run.end / STEP_BYTES).saturating_sub(KEPT_STEPS) * STEP_BYTES;
        let due = (!passed.is_empty()).then(|| self.dropped.gaps(&passed).next()).flatten()?;
        self.dropped.insert(due.clone());
        self.drops += 1;
        Some(due)
    }
}

/// The readers of one mount, by inode.
pub(crate) struct DropBehind {
    readers: Mutex<HashMap<u64, Arc<Mutex<Reader>>>>,
    notifier: Arc<OnceLock<Notifier>>,
}

impl DropBehind {
    pub(crate) fn new(notifier: Arc<OnceLock<Notifier>>) -> Arc<Self> {
        Arc::new(Self { readers: Mutex::default(), notifier })
    }

    /// Starts to follow the only open of a file.
    pub(crate) fn follow(&self, inode: u64) {
        self.readers.lock().insert(inode, Arc::default());
    }

    /// Leaves the pages of a file cached from now on.
    pub(crate) fn forget(&self, inode: u64) {
        self.readers.lock().remove(&inode);
    }

    /// Records the reply to a read of this thread.
    pub(crate) fn record_reply(self: &Arc<Self>, inode: u64, range: Range<u64>, thread: u32) {
        let Some(shared) = self.readers.lock().get(&inode).cloned().filter(|_| !range.is_empty()) else {
            return;
        };
        let mut reader = shared.lock();
        reader.record(range);
        let Some(due) = (!reader.is_dropping).then(|| reader.take_due()).flatten() else { return };
        reader.is_dropping = true;
        drop(reader);
        let this = Arc::clone(self);
        // If the thread cannot start, the pages go when the file is closed.
        let builder = std::thread::Builder::new().name("velo-mount-drop".to_owned());
        let _ = builder.spawn(move || this.drop_pages(inode, &shared, due, thread));
    }

    /// It may wait for the reader, so it must not run on a thread that replies.
    fn drop_pages(&self, inode: u64, reader: &Mutex<Reader>, mut due: Range<u64>, thread: u32) {
        let Some(notifier) = self.notifier.get() else { return };
        loop {
            if reader.lock().drops.is_power_of_two() {
                let maps = std::fs::read(format!("/proc/{thread}/maps"));
                // A process in another PID namespace may have mapped the file too.
                if maps.map_or(true, |maps| may_map(&maps, inode)) {
                    return self.forget(inode);
                }
            }
            let _ = notifier.inval_inode(INodeNo(inode), due.start as i64, (due.end - due.start) as i64);
            let is_followed = self.readers.lock().contains_key(&inode);
            let mut reader = reader.lock();
            match reader.take_due().filter(|_| is_followed) {
                Some(next) => due = next,
                None => return reader.is_dropping = false,
            }
        }
    }
}

/// Whether `/proc/PID/maps` lists this inode of a file system without a device, such as FUSE. An ended process lists
/// nothing, which proves nothing.
fn may_map(maps: &[u8], inode: u64) -> bool {
    let inode = inode.to_string();
    let is_file = |line: &[u8]| {
        let mut fields = line.split(|byte| *byte == b' ').skip(3);
        fields.next().is_some_and(|device| device.starts_with(b"00:"))
            && fields.next() == Some(inode.as_bytes())
    };
    maps.is_empty() || maps.split(|byte| *byte == b'\n').any(is_file)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_sequential_run_is_dropped_behind_its_reader_and_only_once() {
        let mut reader = Reader::default();
        let mut reply = |steps: Range<u64>| {
            reader.record(steps.start * STEP_BYTES..steps.end * STEP_BYTES);
            reader.take_due().map(|due| due.start / STEP_BYTES..due.end / STEP_BYTES)
        };
        let dropped = [0..1, 2..9, 9..10, 2..10, 1..2].map(&mut reply);
        assert_eq!(dropped, [None, Some(2..4), Some(4..5), None, Some(0..2)]);
    }

    #[test]
    fn a_mapping_is_found_by_its_inode() {
        let maps = b"7f00-7f10 r--p 00000000 fe:00 7      /usr/lib/\xff.so\n7f20-7f30 r--s 00000000 00:2f 5      /m/a b\n";
        assert_eq!([5, 7, 50].map(|inode| may_map(maps, inode)), [true, false, false]);
        assert!(may_map(b"", 5));
    }
}
