//! Errors of the connection and of the client.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use crate::{Error, ErrorCode};

/// Failure to send or receive a frame. The connection is unusable afterwards.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FrameError {
    /// The peer closed the connection.
    #[error("the peer closed the connection{}", if *.midway { " in the middle of a message" } else { "" })]
    Closed {
        /// Whether a frame was partly transferred.
        midway: bool,
    },
    /// A frame is larger than [`MAX_FRAME_BYTES`](crate::MAX_FRAME_BYTES).
    #[error("a message of {0} bytes is larger than the {max} bytes that are allowed", max = crate::MAX_FRAME_BYTES)]
    TooLarge(usize),
    /// The bytes of a frame are not a message of this version.
    #[error("a message cannot be read: {0}")]
    Malformed(String),
    /// A frame has more than [`MAX_DESCRIPTORS`](crate::MAX_DESCRIPTORS) descriptors, or has some after its
    /// start. They are closed.
    #[error("a message has too many descriptors, or descriptors after its first byte")]
    InvalidDescriptors,
    /// The kernel could not hand over all descriptors: this process has too many open.
    #[error("descriptors were lost because too many files are open: raise the limit (`ulimit -n`)")]
    DescriptorsLost,
    /// Sending or receiving a frame timed out.
    #[error("the message timed out after {0:?}")]
    TimedOut(Duration),
    /// A system call failed.
    #[error("local socket: {0}")]
    Io(#[from] io::Error),
}

/// Failure of a request.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// No process listens on the socket.
    #[error("velod is not running: {}; start it with `velo up`", if *.stale { format!("no process listens on {}", .path.display()) } else { format!("no socket at {}", .path.display()) })]
    NotRunning {
        /// The socket.
        path: PathBuf,
        /// Whether a stale socket file exists.
        stale: bool,
    },
    /// This user may not use the socket.
    #[error("this user may not use {path}: run as velod's user or join the socket's group")]
    Denied {
        /// The socket.
        path: PathBuf,
    },
    /// The socket cannot be connected to.
    #[error("{path}: {source}")]
    Connect {
        /// The socket.
        path: PathBuf,
        /// The error of `connect`.
        source: io::Error,
    },
    /// velod speaks another version.
    #[error(
        "velod speaks version {velod} of the protocol and this program {own}: run the same release of velo"
    )]
    Version {
        /// The version of velod.
        velod: u32,
        /// The version of this program.
        own: u32,
    },
    /// The connection failed.
    #[error("the connection to velod was lost: {0}")]
    Frame(#[from] FrameError),
    /// The response does not match the request.
    #[error("velod sent the unexpected response {0}: run the same release of velo")]
    Unexpected(String),
    /// velod returned an error.
    #[error(transparent)]
    Velod(#[from] Error),
}

impl ClientError {
    /// Returns the code if velod returned the error.
    pub fn code(&self) -> Option<ErrorCode> {
        match self {
            Self::Velod(error) => Some(error.code),
            _ => None,
        }
    }

    /// Returns whether velod is unreachable, so that a later retry may succeed.
    pub fn is_disconnected(&self) -> bool {
        matches!(self, Self::NotRunning { .. } | Self::Connect { .. } | Self::Frame(_))
    }
}

impl From<ClientError> for io::Error {
    fn from(error: ClientError) -> Self {
        let kind = match error.code() {
            Some(ErrorCode::NotFound) => io::ErrorKind::NotFound,
            Some(ErrorCode::TimedOut) => io::ErrorKind::TimedOut,
            _ => io::ErrorKind::Other,
        };
        Self::new(kind, error)
    }
}
