//! [`Client`]: one blocking connection to velod.

use std::os::fd::{BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use velo_object::{NodeId, compat};

use crate::{ClientError, Connection, JobState, PROTOCOL_VERSION, Request, Response};

/// Timeout of the handshake.
const HELLO_TIMEOUT: Duration = Duration::from_secs(10);

/// A connection to velod. Requests are handled in order, so concurrent requests need separate connections.
#[derive(Debug)]
pub struct Client {
    pub(crate) connection: Connection,
    pub(crate) has_temporary_root: bool,
    timeout: Option<Duration>,
    node: NodeId,
    pid: u32,
}

impl Client {
    /// Connects to velod under the client name `velo`.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn connect(path: &Path) -> Result<Self, ClientError> {
        Self::connect_as(path, "velo")
    }

    /// Connects, with a name for velod's log.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn connect_as(path: &Path, name: &str) -> Result<Self, ClientError> {
        Self::connect_with_timeout(path, name, HELLO_TIMEOUT)
    }

    /// Like [`Self::connect_as`], with a timeout for the handshake.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn connect_with_timeout(path: &Path, name: &str, timeout: Duration) -> Result<Self, ClientError> {
        let stream = UnixStream::connect(path).map_err(|source| {
            let path = path.to_owned();
            match source.kind() {
                std::io::ErrorKind::NotFound => ClientError::NotRunning { path, stale: false },
                std::io::ErrorKind::ConnectionRefused => ClientError::NotRunning { path, stale: true },
                std::io::ErrorKind::PermissionDenied => ClientError::Denied { path },
                _ => ClientError::Connect { path, source },
            }
        })?;
        Self::handshake(stream, name, timeout)
    }

    /// Performs the handshake over a connected socket.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn from_stream(stream: UnixStream, name: &str) -> Result<Self, ClientError> {
        Self::handshake(stream, name, HELLO_TIMEOUT)
    }

    fn handshake(stream: UnixStream, name: &str, timeout: Duration) -> Result<Self, ClientError> {
        let mut connection = Connection::new(stream);
        connection
            .send_request(&Request::Hello { version: PROTOCOL_VERSION, client: name.to_owned() }, &[])?;
        match connection.receive_response(Some(timeout))?.0 {
            Response::Hello { version: PROTOCOL_VERSION, node, pid } => {
                Ok(Self { connection, has_temporary_root: false, timeout: None, node, pid })
            }
            Response::Hello { version, .. } => {
                Err(ClientError::Version { velod: version, own: PROTOCOL_VERSION })
            }
            other => Err(unexpected(other)),
        }
    }

    /// Sets the timeout for each response. The default is no timeout.
    pub fn set_timeout(&mut self, timeout: Option<Duration>) {
        self.timeout = timeout;
    }

    /// Clones the socket. Shutting the clone down interrupts a wait on another thread.
    ///
    /// # Errors
    /// Fails if the process has no free descriptor.
    pub fn shutdown_handle(&self) -> std::io::Result<UnixStream> {
        self.connection.stream().try_clone()
    }

    /// Returns the node's id.
    pub fn node(&self) -> NodeId {
        self.node
    }

    /// Returns velod's process id.
    pub fn pid(&self) -> u32 {
        self.pid
    }

    /// Sends a request and waits for its response. velod's errors become [`ClientError::Velod`].
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn call(
        &mut self,
        request: &Request,
        fds: &[BorrowedFd<'_>],
    ) -> Result<(Response, Vec<OwnedFd>), ClientError> {
        self.connection.send_request(request, fds)?;
        match self.connection.receive_response(self.timeout)? {
            (Response::Error(mut error), _) => {
                if compat::is_unknown_local_request(error.code, &error.message) {
                    error.message =
                        "velod runs an earlier release: restart the node with this one".to_owned();
                }
                Err(ClientError::Velod(error))
            }
            response => Ok(response),
        }
    }

    /// Sends a streaming request ([`Request::Watch`], [`Request::Verify`]). Read the stream to its end or
    /// drop the client: unread responses would be mistaken for those of the next request.
    ///
    /// # Errors
    /// [`ClientError`].
    pub fn stream(&mut self, request: &Request) -> Result<Responses<'_>, ClientError> {
        self.connection.send_request(request, &[])?;
        Ok(Responses { client: self, ended: false })
    }
}

/// A stream of responses, which ends after the last one or an error.
#[derive(Debug)]
pub struct Responses<'a> {
    client: &'a mut Client,
    ended: bool,
}

impl Iterator for Responses<'_> {
    type Item = Result<Response, ClientError>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.ended {
            return None;
        }
        let result = match self.client.connection.receive_response(self.client.timeout) {
            Ok((Response::Error(error), _)) => Err(ClientError::Velod(error)),
            Ok((response, _)) => Ok(response),
            Err(error) => Err(error.into()),
        };
        self.ended = match &result {
            Ok(Response::Progress(status)) => !matches!(status.state, JobState::Running | JobState::Waiting),
            Ok(Response::Verifying { last, .. }) => *last,
            _ => true,
        };
        Some(result)
    }
}

/// Returns the error for a response that does not match its request.
pub(crate) fn unexpected(response: Response) -> ClientError {
    match response {
        Response::Error(error) => ClientError::Velod(error),
        other => {
            let text = format!("{other:?}");
            ClientError::Unexpected(text.split([' ', '(', '{']).next().unwrap_or_default().to_owned())
        }
    }
}
