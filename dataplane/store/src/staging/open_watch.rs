//! Detects that another program opens a destination file while a transfer writes it.
//!
//! Timestamps cannot reveal external writes, because the transfer updates them too. A file that another
//! program opened, or that cannot be watched, is rehashed at the end.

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
        let mut state = watches.lock();
        state.drain();
        if state.fd.is_none() {
            state.fd = open_inotify().ok();
        }
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = WatchFlags::OPEN | WatchFlags::CLOSE_WRITE | WatchFlags::ONESHOT;
        let watch = inotify::add_watch(state.fd.as_ref()?, path, flags).ok()?;
        state.quiet.insert(watch);
        Some(Self { watches: watches.clone(), watch })
    }

    /// Whether nobody has opened the file, or closed it after writing, since the watch began.
    pub fn is_quiet(&self) -> bool {
        let mut state = self.watches.lock();
        state.drain();
        state.quiet.contains(&self.watch)
    }
}

impl Drop for OpenWatch {
    fn drop(&mut self) {
        let mut state = self.watches.lock();
        state.quiet.remove(&self.watch);
        // The kernel removes a one-shot watch when it fires, so errors are ignored.
        state.fd.iter().for_each(|fd| _ = inotify::remove_watch(fd, self.watch));
    }
}
