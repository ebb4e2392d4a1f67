//! Non-blocking access to inotify events.

use std::ffi::OsStr;
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt as _;

use rustix::fs::inotify::{self, CreateFlags};

/// The watch descriptor of the event that reports lost events.
pub(crate) const OVERFLOW: i32 = -1;

pub(crate) fn open_inotify() -> rustix::io::Result<OwnedFd> {
    inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)
}

/// Passes the watch descriptor and the file name of each queued event to `handle`.
pub(crate) fn drain_events(fd: &OwnedFd, mut handle: impl FnMut(i32, Option<&OsStr>)) {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(fd, &mut buffer);
    loop {
        match reader.next() {
            Ok(event) => handle(event.wd(), event.file_name().map(|name| OsStr::from_bytes(name.to_bytes()))),
            Err(rustix::io::Errno::AGAIN) => return,
            Err(_) => return handle(OVERFLOW, None),
        }
    }
}
