//! Hands a mount over to a successor process if the serving process is killed.
//!
//! The successor runs as a standby from the start and shares the `/dev/fuse` descriptor. So the mount
//! survives the first process, and requests queue up. The kernel sends `FUSE_INIT` only once. The successor
//! therefore replays it to `fuser` over a socket pair, and then replaces that socket with the device.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read as _};
use std::mem::{ManuallyDrop, MaybeUninit};
use std::os::fd::{AsFd as _, AsRawFd as _, FromRawFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use fuser::{Filesystem, Session};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::{DupFlags, dup3, write};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, SocketFlags, SocketType, recvmsg, sendmsg, socketpair,
};
use serde::{Deserialize, Serialize};

use crate::MountError;
use crate::stale::{device_at, unmount};

/// Uptime after which an exit no longer counts as part of a crash loop.
const STABLE: Duration = Duration::from_secs(60);
/// Maximum number of consecutive early exits after which a successor still takes over.
const MOST_IN_A_ROW: u32 = 5;
/// Byte that notifies the successor of a clean unmount.
pub const ENDED: u8 = 0;
const MAJOR: u32 = 7;
const INTRODUCTION: u32 = 26;
const SECOND_WORD: u32 = 1 << 30;
const RESEND: i32 = 7;

/// Parameters of the kernel's `FUSE_INIT` request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Kernel {
    /// The minor version of the protocol.
    pub(crate) minor: u32,
    /// The flags of `FUSE_INIT`.
    pub(crate) capabilities: u64,
}

/// The part of the handover state that is sent as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct About {
    /// Id of the content. Its name may refer to other content by the time of the handover.
    id: String,
    kernel: Kernel,
    /// Device number of the mount.
    mounted_as: Option<String>,
    /// Default timestamp of entries, in nanoseconds since the Unix epoch.
    mounted_ns: u64,
    /// Number of consecutive early exits.
    in_a_row: u32,
}

/// The state that a successor needs to take over a mount.
#[derive(Debug)]
pub struct Legacy {
    device: OwnedFd,
    /// The shared table of open files.
    opens: File,
    about: About,
}

impl Legacy {
    pub(crate) fn new(id: String, device: OwnedFd, opens: File, kernel: Kernel, time: SystemTime) -> Self {
        let mounted_ns = time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
        Self { device, opens, about: About { id, kernel, mounted_as: None, mounted_ns, in_a_row: 0 } }
    }

    /// Records the device number of the mount at `path`.
    pub(crate) fn mounted_at(mut self, path: &Path) -> Self {
        self.about.mounted_as = device_at(path);
        self
    }

    /// Whether this is the topmost mount at `path`.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        let own = self.about.mounted_as.as_ref();
        !self.is_unmounted() && own.is_some_and(|own| device_at(path).as_ref() == Some(own))
    }

    /// Returns the id of the mounted content.
    pub fn id(&self) -> &str {
        &self.about.id
    }

    pub(crate) fn opens(&self) -> &File {
        &self.opens
    }

    pub(crate) fn default_time(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_nanos(self.about.mounted_ns)
    }

    /// Copies the exit count and device number from the predecessor's state.
    pub(crate) fn follow(&mut self, before: &Self) {
        self.about.in_a_row = before.about.in_a_row;
        self.about.mounted_as.clone_from(&before.about.mounted_as);
    }

    /// Removes the mount at `path`, unless something else is mounted there by now.
    ///
    /// # Errors
    /// [`MountError`].
    pub fn unmount(&self, path: &Path) -> Result<(), MountError> {
        if self.is_at(path) { unmount(path) } else { Ok(()) }
    }

    /// Sends the state to the successor, which takes over when `to` is closed. Writing [`ENDED`] first
    /// prevents that. Any other byte means that this process was asked to unmount.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub fn send(&self, to: &UnixStream) -> io::Result<()> {
        let text = serde_json::to_vec(&self.about)?;
        let descriptors = [self.device.as_fd(), self.opens.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut beside = SendAncillaryBuffer::new(&mut space);
        beside.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(to, &[IoSlice::new(&text)], &mut beside, SendFlags::NOSIGNAL)?;
        Ok(())
    }

    /// Waits until the serving process is killed, and returns its state. Returns `None` after a clean exit,
    /// an unmount or a crash loop.
    ///
    /// If the process was killed while shutting down, this removes the mount at `path` for it.
    ///
    /// # Errors
    /// Fails if no state was received or the mount cannot be removed.
    pub fn wait(mut from: UnixStream, path: &Path) -> io::Result<Option<Self>> {
        let mut legacy = Self::receive(&from)?;
        let (began, mut was_to_end, mut byte) = (Instant::now(), false, [0]);
        while from.read(&mut byte)? > 0 {
            if byte == [ENDED] {
                return Ok(None);
            }
            was_to_end = true;
        }
        if was_to_end {
            legacy.unmount(path).map_err(io::Error::other)?;
            return Ok(None);
        }
        if legacy.is_unmounted() {
            return Ok(None);
        }
        let in_a_row = &mut legacy.about.in_a_row;
        *in_a_row = if began.elapsed() < STABLE { *in_a_row + 1 } else { 0 };
        if *in_a_row > MOST_IN_A_ROW {
            tracing::error!(
                "nobody serves the mount any more: {in_a_row} processes in a row were killed within a minute each"
            );
            return Ok(None);
        }
        Ok(Some(legacy))
    }

    fn receive(from: &UnixStream) -> io::Result<Self> {
        let mut text = [0; 4096];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut beside = RecvAncillaryBuffer::new(&mut space);
        let read = recvmsg(from, &mut [IoSliceMut::new(&mut text)], &mut beside, RecvFlags::CMSG_CLOEXEC)?;
        let mut descriptors = beside.drain().flat_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => descriptors.collect(),
            _ => Vec::new(),
        });
        let (Some(device), Some(opens)) = (descriptors.next(), descriptors.next()) else {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "no descriptors came"));
        };
        Ok(Self { device, opens: opens.into(), about: serde_json::from_slice(&text[..read.bytes])? })
    }

    /// Whether the kernel has closed the FUSE connection.
    pub fn is_unmounted(&self) -> bool {
        let mut device = [PollFd::new(&self.device, PollFlags::IN)];
        let polled = poll(&mut device, Some(&Timespec { tv_sec: 0, tv_nsec: 0 }));
        polled.is_err() || device[0].revents().contains(PollFlags::ERR)
    }

    /// Takes over the mount with `files`. The kernel resends the requests that the predecessor left
    /// unanswered.
    pub(crate) fn adopt<F: Filesystem>(&self, files: F, config: fuser::Config) -> io::Result<Session<F>> {
        let (ours, kernels) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        write(&kernels, &self.about.kernel.introduction())?;
        let session = Session::from_fd(files, ours, config.acl, config)?;
        // SAFETY: the session keeps the descriptor open and remains its owner, because `ManuallyDrop` never
        // closes it.
        let mut place = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(session.as_fd().as_raw_fd()) });
        dup3(&self.device, &mut place, DupFlags::CLOEXEC)?;
        let mut again = [0; 16];
        again[..4].copy_from_slice(&16u32.to_ne_bytes());
        again[4..8].copy_from_slice(&RESEND.to_ne_bytes());
        write(&self.device, &again)?;
        Ok(session)
    }
}

impl Kernel {
    /// Encodes the `FUSE_INIT` request: `struct fuse_in_header` and `struct fuse_init_in`.
    fn introduction(self) -> Vec<u8> {
        const BYTES: usize = 40 + 64;
        // `fuser` does not report `FUSE_INIT_EXT`, which announces the second word of flags.
        let (low, high) = (self.capabilities as u32 | SECOND_WORD, (self.capabilities >> 32) as u32);
        // After the length and opcode, the header has the request id (1) and zeroed caller fields.
        let words =
            [BYTES as u32, INTRODUCTION, 1, 0, 0, 0, 0, 0, 0, 0, MAJOR, self.minor, 1 << 20, low, high];
        let mut message: Vec<u8> = words.into_iter().flat_map(u32::to_ne_bytes).collect();
        message.resize(BYTES, 0);
        message
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn legacy() -> Legacy {
        let device = File::open("/dev/null").expect("a device").into();
        let kernel = Kernel { minor: 45, capabilities: 1 << 39 | 5 };
        Legacy::new("tree:00".to_owned(), device, tempfile::tempfile().expect("a file"), kernel, UNIX_EPOCH)
    }

    #[test]
    fn a_successor_takes_over_only_from_a_process_that_was_killed() {
        let nowhere = Path::new("/nowhere");
        for (said, takes_over) in [(&[][..], true), (&[ENDED], false), (b"X", false), (b"X\0", false)] {
            let (mut ours, theirs) = UnixStream::pair().expect("sockets");
            legacy().send(&ours).expect("sent");
            ours.write_all(said).expect("sent");
            drop(ours);
            let left = Legacy::wait(theirs, nowhere).expect("it was sent");
            let found = left.map(|left| (left.id().to_owned(), left.about.in_a_row));
            assert_eq!(found, takes_over.then(|| ("tree:00".to_owned(), 1)), "{said:?}");
        }
        let (ours, theirs) = UnixStream::pair().expect("sockets");
        drop(ours);
        assert!(Legacy::wait(theirs, nowhere).is_err(), "nothing was sent");
    }

    #[test]
    fn successors_that_end_soon_are_limited() {
        let (mut left, mut successors) = (Some(legacy()), 0);
        while let Some(legacy) = left {
            let (ours, theirs) = UnixStream::pair().expect("sockets");
            legacy.send(&ours).expect("sent");
            drop(ours);
            left = Legacy::wait(theirs, Path::new("/nowhere")).expect("it was sent");
            successors += u32::from(left.is_some());
        }
        assert_eq!(successors, MOST_IN_A_ROW);
    }
}
