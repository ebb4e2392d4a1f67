//! Receives the memory of a guest that Firecracker resumes from a snapshot.
//!
//! Firecracker connects to a socket and sends a single message: the memory regions as JSON, with a
//! userfaultfd as ancillary data.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::os::unix::net::{UnixListener, UnixStream};
use std::time::Duration;

use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use super::MemoryError;

const READ_TIMEOUT: Duration = Duration::from_secs(10);
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// The memory description received from Firecracker.
#[derive(Debug)]
pub struct Handshake {
    /// The regions, as JSON.
    pub(super) regions: Vec<u8>,
    pub(super) userfault: OwnedFd,
    /// A pidfd of Firecracker, if it is visible in this PID namespace.
    pub(super) process: Option<OwnedFd>,
    /// Process id of Firecracker.
    pub pid: i32,
}

impl Handshake {
    /// Accepts a pending guest, if any. `listener` must be non-blocking.
    ///
    /// # Errors
    /// [`MemoryError`].
    pub fn accept(listener: &UnixListener) -> Result<Option<Self>, MemoryError> {
        match listener.accept() {
            Ok((stream, _)) => Self::receive(&stream).map(Some),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    fn receive(stream: &UnixStream) -> Result<Self, MemoryError> {
        stream.set_nonblocking(false)?;
        stream.set_read_timeout(Some(READ_TIMEOUT))?;
        let mut regions = Vec::new();
        let mut userfault = None;
        let mut buffer = vec![0; 64 << 10];
        // The description may come in parts.
        while serde_json::from_slice::<serde_json::Value>(&regions).is_err() {
            let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
            let mut ancillary = RecvAncillaryBuffer::new(&mut space);
            let read =
                recvmsg(stream, &mut [IoSliceMut::new(&mut buffer)], &mut ancillary, RecvFlags::CMSG_CLOEXEC);
            let read = read.map_err(|_| MemoryError::Handshake("the connection failed or timed out"))?.bytes;
            for message in ancillary.drain() {
                if let RecvAncillaryMessage::ScmRights(descriptors) = message {
                    // Ignore further descriptors, such as that of the memory itself.
                    userfault = userfault.or(descriptors.into_iter().next());
                }
            }
            regions.extend_from_slice(&buffer[..read]);
            if read == 0 || regions.len() > MAX_MESSAGE_BYTES {
                return Err(MemoryError::Handshake("it sent no list of regions"));
            }
        }
        let userfault = userfault.ok_or(MemoryError::Handshake("it sent no userfaultfd"))?;
        let pid = getsockopt(stream, PeerCredentials).map_err(io::Error::from)?.pid();
        // A process in another PID namespace has id 0. Its exit is then detected when a copy fails.
        let process = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
        Ok(Self { regions, userfault, process, pid })
    }
}
