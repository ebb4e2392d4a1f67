//! [`Connection`]: frames with attached descriptors over a Unix stream socket.
//!
//! All descriptors of a frame arrive with its first byte; anywhere else they violate the protocol. Received
//! descriptors that are not returned to the caller are closed.

use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, ReturnFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::{FrameError, MAX_DESCRIPTORS, MAX_FRAME_BYTES, Request, Response};

/// Timeout for the rest of a started frame, in either direction.
const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
/// The kernel's SCM_MAX_FD. A buffer of this size is never truncated.
const SCM_MAX_FD: usize = 253;
/// The receive buffer grows in these steps, so that a length field alone cannot cause a large allocation.
const STEP_BYTES: usize = 256 << 10;

/// One end of a connection between a program and velod.
#[derive(Debug)]
pub struct Connection {
    stream: UnixStream,
    frame_timeout: Duration,
}

impl Connection {
    /// Wraps a connected socket.
    pub fn new(stream: UnixStream) -> Self {
        Self { stream, frame_timeout: FRAME_TIMEOUT }
    }

    /// Sets the timeout for completing a partly transferred frame.
    pub fn set_frame_timeout(&mut self, timeout: Duration) {
        self.frame_timeout = timeout;
    }

    /// The socket, for peer credentials and for shutting it down.
    pub fn stream(&self) -> &UnixStream {
        &self.stream
    }

    /// Clones the connection, so that one thread can receive while another sends.
    ///
    /// # Errors
    /// [`FrameError::Io`] if the process is out of file descriptors.
    pub fn try_clone(&self) -> Result<Self, FrameError> {
        Ok(Self { stream: self.stream.try_clone()?, frame_timeout: self.frame_timeout })
    }

    /// Receives a request. `idle_timeout` is the timeout for its first byte.
    ///
    /// # Errors
    /// [`FrameError`]; the connection must then be closed.
    pub fn receive_request(
        &mut self,
        idle_timeout: Option<Duration>,
    ) -> Result<(Request, Vec<OwnedFd>), FrameError> {
        self.receive(idle_timeout)
    }

    /// Sends a response.
    ///
    /// # Errors
    /// [`FrameError`]; after [`FrameError::TooLarge`] nothing was sent and the connection is still good.
    pub fn send_response(&mut self, response: &Response, fds: &[BorrowedFd<'_>]) -> Result<(), FrameError> {
        self.send(response, fds)
    }

    /// Sends a request.
    ///
    /// # Errors
    /// [`FrameError`]; after [`FrameError::TooLarge`] nothing was sent and the connection is still good.
    pub fn send_request(&mut self, request: &Request, fds: &[BorrowedFd<'_>]) -> Result<(), FrameError> {
        self.send(request, fds)
    }

    /// Receives a response. `idle_timeout` is the timeout for its first byte.
    ///
    /// # Errors
    /// [`FrameError`]; the connection must then be closed.
    pub fn receive_response(
        &mut self,
        idle_timeout: Option<Duration>,
    ) -> Result<(Response, Vec<OwnedFd>), FrameError> {
        self.receive(idle_timeout)
    }

    fn send(&mut self, message: &impl Serialize, fds: &[BorrowedFd<'_>]) -> Result<(), FrameError> {
        if fds.len() > MAX_DESCRIPTORS {
            return Err(FrameError::InvalidDescriptors);
        }
        let mut frame = postcard::serialize_with_flavor(message, vec![0; 4]).map_err(malformed)?;
        let len = frame.len() - 4;
        if len > MAX_FRAME_BYTES {
            return Err(FrameError::TooLarge(len));
        }
        frame[..4].copy_from_slice(&(len as u32).to_le_bytes());
        let deadline = Instant::now() + self.frame_timeout;
        let mut control_buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
        let mut fds = Some(fds).filter(|fds| !fds.is_empty());
        let mut rest = &frame[..];
        while !rest.is_empty() {
            let mut control = SendAncillaryBuffer::new(&mut control_buffer);
            if let Some(fds) = fds {
                control.push(SendAncillaryMessage::ScmRights(fds));
            }
            let flags = SendFlags::NOSIGNAL | SendFlags::DONTWAIT;
            match sendmsg(&self.stream, &[IoSlice::new(rest)], &mut control, flags) {
                Ok(sent) => {
                    rest = &rest[sent..];
                    fds = None;
                }
                Err(rustix::io::Errno::AGAIN) => {
                    self.wait(PollFlags::OUT, Some(deadline))?;
                }
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::PIPE | rustix::io::Errno::CONNRESET) => {
                    return Err(FrameError::Closed { midway: rest.len() < frame.len() });
                }
                Err(error) => return Err(FrameError::Io(error.into())),
            }
        }
        Ok(())
    }

    fn receive<T: DeserializeOwned>(
        &mut self,
        idle: Option<Duration>,
    ) -> Result<(T, Vec<OwnedFd>), FrameError> {
        let mut fds = Vec::new();
        let mut header = [0; 4];
        let idle = idle.map(|idle| Instant::now() + idle);
        let header_bytes = self.receive_some(&mut header, &mut fds, idle)?;
        if header_bytes == 0 {
            return Err(FrameError::Closed { midway: false });
        }
        let deadline = Some(Instant::now() + self.frame_timeout);
        self.receive_exactly(&mut header[header_bytes..], deadline)?;
        let len = u32::from_le_bytes(header) as usize;
        if len > MAX_FRAME_BYTES {
            return Err(FrameError::TooLarge(len));
        }
        let mut body = Vec::new();
        while body.len() < len {
            let offset = body.len();
            body.resize(len.min(offset + STEP_BYTES), 0);
            self.receive_exactly(&mut body[offset..], deadline)?;
        }
        match postcard::take_from_bytes(&body) {
            Ok((message, [])) => Ok((message, fds)),
            Ok((_, rest)) => Err(FrameError::Malformed(format!("it has {} trailing bytes", rest.len()))),
            Err(error) => Err(malformed(error)),
        }
    }

    fn receive_exactly(
        &mut self,
        mut buffer: &mut [u8],
        deadline: Option<Instant>,
    ) -> Result<(), FrameError> {
        while !buffer.is_empty() {
            let mut fds = Vec::new();
            let received = self.receive_some(buffer, &mut fds, deadline)?;
            if received == 0 {
                return Err(FrameError::Closed { midway: true });
            }
            if !fds.is_empty() {
                return Err(FrameError::InvalidDescriptors);
            }
            buffer = &mut buffer[received..];
        }
        Ok(())
    }

    fn receive_some(
        &mut self,
        buffer: &mut [u8],
        fds: &mut Vec<OwnedFd>,
        deadline: Option<Instant>,
    ) -> Result<usize, FrameError> {
        let mut control_buffer = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(SCM_MAX_FD))];
        loop {
            let mut control = RecvAncillaryBuffer::new(&mut control_buffer);
            let flags = RecvFlags::CMSG_CLOEXEC | RecvFlags::DONTWAIT;
            match recvmsg(&self.stream, &mut [IoSliceMut::new(buffer)], &mut control, flags) {
                Ok(received) => {
                    for message in control.drain() {
                        if let RecvAncillaryMessage::ScmRights(rights) = message {
                            fds.extend(rights);
                        }
                    }
                    if received.flags.contains(ReturnFlags::CTRUNC) {
                        return Err(FrameError::DescriptorsLost);
                    }
                    if fds.len() > MAX_DESCRIPTORS {
                        return Err(FrameError::InvalidDescriptors);
                    }
                    return Ok(received.bytes);
                }
                Err(rustix::io::Errno::AGAIN) => self.wait(PollFlags::IN, deadline)?,
                Err(rustix::io::Errno::INTR) => {}
                Err(rustix::io::Errno::CONNRESET) => return Ok(0),
                Err(error) => return Err(FrameError::Io(error.into())),
            }
        }
    }

    fn wait(&self, events: PollFlags, deadline: Option<Instant>) -> Result<(), FrameError> {
        let remaining = deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if remaining == Some(Duration::ZERO) {
            return Err(FrameError::TimedOut(self.frame_timeout));
        }
        let timeout = remaining.map(|remaining| Timespec {
            tv_sec: remaining.as_secs() as i64,
            tv_nsec: i64::from(remaining.subsec_nanos()),
        });
        match poll(&mut [PollFd::from_borrowed_fd(self.stream.as_fd(), events)], timeout.as_ref()) {
            Ok(_) | Err(rustix::io::Errno::INTR) => Ok(()),
            Err(error) => Err(FrameError::Io(io::Error::from(error))),
        }
    }
}

impl Request {
    /// Encodes the request as a frame body, for callers that do not use a [`Connection`].
    ///
    /// # Errors
    /// [`FrameError::Malformed`].
    pub fn to_bytes(&self) -> Result<Vec<u8>, FrameError> {
        postcard::to_vec(self).map_err(malformed)
    }
}

impl Response {
    /// Reads the body of a frame, for a caller that does not use a [`Connection`].
    ///
    /// # Errors
    /// [`FrameError::Malformed`].
    pub fn from_bytes(body: &[u8]) -> Result<Self, FrameError> {
        postcard::from_bytes(body).map_err(malformed)
    }
}

/// Only the debug form of postcard's errors names the cause.
fn malformed(error: impl std::fmt::Debug) -> FrameError {
    FrameError::Malformed(format!("its encoding is invalid: {error:?}"))
}
