//! Detects that another program opens a destination file while a transfer writes it.
//!
//! The transfer's own writes hide a foreign one from the timestamps. A file that was opened, or that cannot
//! be watched, is hashed again at the end.

use std::collections::HashSet;
use std::fs::File;
use std::os::fd::{AsRawFd as _, OwnedFd};
use std::sync::Arc;

use parking_lot::Mutex;
use rustix::fs::inotify::{self, WatchFlags};

use crate::inotify::{OVERFLOW, drain_events, open_inotify};

/// The watches of one store.
#[derive(Debug, Default)]
pub(crate) struct OpenWatches {
    fd: Option<OwnedFd>,
    /// Watches without an event.
    quiet: HashSet<i32>,
}

impl OpenWatches {
    fn drain(&mut self) {
        let Some(fd) = &self.fd else { return };
        drain_events(fd, |watch, _| match watch {
            OVERFLOW => self.quiet.clear(),
            watch => _ = self.quiet.remove(&watch),
        });
    }
}

/// The watch of one file.
#[derive(Debug)]
pub(crate) struct OpenWatch {
    watches: Arc<Mutex<OpenWatches>>,
    watch: i32,
}

impl OpenWatch {
    /// None if the file cannot be watched.
    pub fn new(watches: &Arc<Mutex<OpenWatches>>, file: &File) -> Option<Self> {
        let mut all = watches.lock();
        all.drain();
        if all.fd.is_none() {
            all.fd = open_inotify().ok();
        }
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = WatchFlags::OPEN | WatchFlags::CLOSE_WRITE | WatchFlags::ONESHOT;
        let watch = inotify::add_watch(all.fd.as_ref()?, path, flags).ok()?;
        all.quiet.insert(watch);
        Some(Self { watches: watches.clone(), watch })
    }

    /// Whether nobody has opened the file, or closed it after writing, since the watch began.
    pub fn is_quiet(&self) -> bool {
        let mut all = self.watches.lock();
        all.drain();
        all.quiet.contains(&self.watch)
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        let mut all = self.watches.lock();
        all.quiet.remove(&self.watch);
        // The kernel has already removed a watch that had its event.
        all.fd.iter().for_each(|fd| _ = inotify::remove_watch(fd, self.watch));
    }
}
