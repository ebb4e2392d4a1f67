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
const STABLE_UPTIME: Duration = Duration::from_secs(60);
/// Maximum number of consecutive early exits after which a successor still takes over.
const MAX_EARLY_EXITS: u32 = 5;
/// Byte that notifies the successor of a clean unmount.
pub const CLEAN_EXIT: u8 = 0;
const FUSE_KERNEL_VERSION: u32 = 7;
const FUSE_INIT: u32 = 26;
const FUSE_INIT_EXT: u32 = 1 << 30;
const FUSE_NOTIFY_RESEND: i32 = 7;

/// Parameters of the kernel's `FUSE_INIT` request.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct KernelInit {
    /// The minor version of the protocol.
    pub(crate) minor: u32,
    /// The flags of `FUSE_INIT`.
    pub(crate) capabilities: u64,
}

/// The part of the handover state that is sent as JSON.
#[derive(Debug, Clone, Serialize, Deserialize)]
struct MountInfo {
    /// Id of the content. Its name may refer to other content by the time of the handover.
    id: String,
    kernel: KernelInit,
    /// Device number of the mount.
    #[serde(rename = "mounted_as")]
    device_number: Option<String>,
    /// Default timestamp of entries, in nanoseconds since the Unix epoch.
    #[serde(rename = "mounted_ns")]
    default_time_ns: u64,
    /// Number of consecutive early exits.
    #[serde(rename = "in_a_row")]
    early_exits: u32,
}

/// The state that a successor needs to take over a mount.
#[derive(Debug)]
pub struct HandoverState {
    device: OwnedFd,
    /// The shared table of open files.
    opens: File,
    info: MountInfo,
}

impl HandoverState {
    pub(crate) fn new(
        id: String,
        device: OwnedFd,
        opens: File,
        kernel: KernelInit,
        time: SystemTime,
    ) -> Self {
        let default_time_ns = time.duration_since(UNIX_EPOCH).map_or(0, |since| since.as_nanos() as u64);
        Self {
            device,
            opens,
            info: MountInfo { id, kernel, device_number: None, default_time_ns, early_exits: 0 },
        }
    }

    /// Records the device number of the mount at `path`.
    pub(crate) fn mounted_at(mut self, path: &Path) -> Self {
        self.info.device_number = device_at(path);
        self
    }

    /// Whether this is the topmost mount at `path`.
    pub(crate) fn is_at(&self, path: &Path) -> bool {
        let device_number = self.info.device_number.as_ref();
        !self.is_unmounted()
            && device_number.is_some_and(|device_number| device_at(path).as_ref() == Some(device_number))
    }

    /// Returns the id of the mounted content.
    pub fn id(&self) -> &str {
        &self.info.id
    }

    pub(crate) fn opens(&self) -> &File {
        &self.opens
    }

    pub(crate) fn default_time(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_nanos(self.info.default_time_ns)
    }

    /// Copies the exit count and device number from the predecessor's state.
    pub(crate) fn inherit(&mut self, predecessor: &Self) {
        self.info.early_exits = predecessor.info.early_exits;
        self.info.device_number.clone_from(&predecessor.info.device_number);
    }

    /// Removes the mount at `path`, unless something else is mounted there by now.
    ///
    /// # Errors
    /// [`MountError`].
    pub fn unmount(&self, path: &Path) -> Result<(), MountError> {
        if self.is_at(path) { unmount(path) } else { Ok(()) }
    }

    /// Sends the state to the successor, which takes over when `to` is closed. Writing [`CLEAN_EXIT`] first
    /// prevents that. Any other byte means that this process was asked to unmount.
    ///
    /// # Errors
    /// Fails if the connection is broken.
    pub fn send(&self, to: &UnixStream) -> io::Result<()> {
        let text = serde_json::to_vec(&self.info)?;
        let descriptors = [self.device.as_fd(), self.opens.as_fd()];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut ancillary = SendAncillaryBuffer::new(&mut space);
        ancillary.push(SendAncillaryMessage::ScmRights(&descriptors));
        sendmsg(to, &[IoSlice::new(&text)], &mut ancillary, SendFlags::NOSIGNAL)?;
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
        let mut handover = Self::receive(&from)?;
        let started = Instant::now();
        let mut was_stopping = false;
        let mut byte = [0];
        while from.read(&mut byte)? > 0 {
            if byte == [CLEAN_EXIT] {
                return Ok(None);
            }
            was_stopping = true;
        }
        if was_stopping {
            handover.unmount(path).map_err(io::Error::other)?;
            return Ok(None);
        }
        if handover.is_unmounted() {
            return Ok(None);
        }
        let early_exits = &mut handover.info.early_exits;
        *early_exits = if started.elapsed() < STABLE_UPTIME { *early_exits + 1 } else { 0 };
        if *early_exits > MAX_EARLY_EXITS {
            tracing::error!(
                "the mount is no longer served: {early_exits} processes in a row were killed within a minute each"
            );
            return Ok(None);
        }
        Ok(Some(handover))
    }

    fn receive(from: &UnixStream) -> io::Result<Self> {
        let mut text = [0; 4096];
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
        let mut ancillary = RecvAncillaryBuffer::new(&mut space);
        let read = recvmsg(from, &mut [IoSliceMut::new(&mut text)], &mut ancillary, RecvFlags::CMSG_CLOEXEC)?;
        let mut descriptors = ancillary.drain().flat_map(|message| match message {
            RecvAncillaryMessage::ScmRights(descriptors) => descriptors.collect(),
            _ => Vec::new(),
        });
        let (Some(device), Some(opens)) = (descriptors.next(), descriptors.next()) else {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the handover message has no descriptors",
            ));
        };
        Ok(Self { device, opens: opens.into(), info: serde_json::from_slice(&text[..read.bytes])? })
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
        let (ours, kernel_end) =
            socketpair(AddressFamily::UNIX, SocketType::SEQPACKET, SocketFlags::CLOEXEC, None)?;
        write(&kernel_end, &self.info.kernel.encode())?;
        let session = Session::from_fd(files, ours, config.acl, config)?;
        // SAFETY: the session keeps the descriptor open and remains its owner, because `ManuallyDrop` never
        // closes it.
        let mut session_fd = ManuallyDrop::new(unsafe { OwnedFd::from_raw_fd(session.as_fd().as_raw_fd()) });
        dup3(&self.device, &mut session_fd, DupFlags::CLOEXEC)?;
        let mut resend = [0; 16];
        resend[..4].copy_from_slice(&16u32.to_ne_bytes());
        resend[4..8].copy_from_slice(&FUSE_NOTIFY_RESEND.to_ne_bytes());
        write(&self.device, &resend)?;
        Ok(session)
    }
}

impl KernelInit {
    /// Encodes the `FUSE_INIT` request: `struct fuse_in_header` and `struct fuse_init_in`.
    fn encode(self) -> Vec<u8> {
        const BYTES: usize = 40 + 64;
        // `fuser` does not report `FUSE_INIT_EXT`, which announces the second word of flags.
        let low = self.capabilities as u32 | FUSE_INIT_EXT;
        let high = (self.capabilities >> 32) as u32;
        // After the length and opcode, the header has the request id (1) and zeroed caller fields.
        let words = [
            BYTES as u32,
            FUSE_INIT,
            1,
            0,
            0,
            0,
            0,
            0,
            0,
            0,
            FUSE_KERNEL_VERSION,
            self.minor,
            1 << 20,
            low,
            high,
        ];
        let mut message: Vec<u8> = words.into_iter().flat_map(u32::to_ne_bytes).collect();
        message.resize(BYTES, 0);
        message
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    fn test_state() -> HandoverState {
        let device = File::open("/dev/null").expect("a device").into();
        let kernel = KernelInit { minor: 45, capabilities: 1 << 39 | 5 };
        HandoverState::new(
            "tree:00".to_owned(),
            device,
            tempfile::tempfile().expect("a file"),
            kernel,
            UNIX_EPOCH,
        )
    }

    #[test]
    fn a_successor_takes_over_only_from_a_process_that_was_killed() {
        let nowhere = Path::new("/nowhere");
        for (sent, takes_over) in [(&[][..], true), (&[CLEAN_EXIT], false), (b"X", false), (b"X\0", false)] {
            let (mut ours, theirs) = UnixStream::pair().expect("sockets");
            test_state().send(&ours).expect("sent");
            ours.write_all(sent).expect("sent");
            drop(ours);
            let inherited = HandoverState::wait(theirs, nowhere).expect("it was sent");
            let found = inherited.map(|inherited| (inherited.id().to_owned(), inherited.info.early_exits));
            assert_eq!(found, takes_over.then(|| ("tree:00".to_owned(), 1)), "{sent:?}");
        }
        let (ours, theirs) = UnixStream::pair().expect("sockets");
        drop(ours);
        assert!(HandoverState::wait(theirs, nowhere).is_err(), "nothing was sent");
    }

    #[test]
    fn handover_stops_in_a_crash_loop() {
        let mut inherited = Some(test_state());
        let mut successors = 0;
        while let Some(handover) = inherited {
            let (ours, theirs) = UnixStream::pair().expect("sockets");
            handover.send(&ours).expect("sent");
            drop(ours);
            inherited = HandoverState::wait(theirs, Path::new("/nowhere")).expect("it was sent");
            successors += u32::from(inherited.is_some());
        }
        assert_eq!(successors, MAX_EARLY_EXITS);
    }
}
