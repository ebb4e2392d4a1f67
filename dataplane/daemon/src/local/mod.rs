//! The server of the local socket, through which programs on this host use velod.
//!
//! Each connection has a thread, and its requests are handled in order. Clients pass descriptors, never
//! paths. Uncommitted work is dropped when its connection ends.

mod attributes;
mod connection;
mod drafts;
mod jobs;
mod peer;
mod profile;
mod put;
mod roots;
mod serve;
mod span;
mod status;
mod store_client;
mod stream;
mod supply;
mod zones;

use std::collections::HashMap;
use std::fmt;
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::os::unix::fs::{FileTypeExt, MetadataExt, PermissionsExt};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread::{Builder, JoinHandle};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use velo_socket::{Connection, Error, ErrorCode};
use velo_store::Store;

use crate::engine::EngineHandle;
use crate::session::Sessions;
use jobs::Jobs;
use serve::CallForwarder;
pub use store_client::{StoreClient, StoreService};

/// Maximum number of connections. velo-control keeps about a hundred, and one for each download.
const MAX_CONNECTIONS: usize = 2048;
/// Interval at which the accepting thread checks for expired job leases.
const LEASE_POLL: Timespec = Timespec { tv_sec: 2, tv_nsec: 0 };
/// Grace period for connections at shutdown.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Failure to create the local socket.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LocalError {
    /// A system call failed.
    #[error("{}: {error}{}", path.display(), error_hint(error))]
    Io {
        /// The socket's path.
        path: PathBuf,
        /// The cause.
        error: std::io::Error,
    },
    /// The path exists and is not a socket.
    #[error("{} exists and is not a socket: move it away", .0.display())]
    NotASocket(PathBuf),
}

fn error_hint(error: &std::io::Error) -> &'static str {
    match error.raw_os_error() {
        Some(libc::EPERM | libc::EOPNOTSUPP | libc::ENOSYS) => {
            ": the file system does not support Unix sockets; put `node.data_dir` on a local file system"
        }
        _ => velo_files::disk::remedy(error),
    }
}

/// State shared by all connections.
pub(crate) struct Context {
    pub(crate) store: Store,
    pub(crate) sessions: Sessions,
    pub(crate) engine: EngineHandle,
    pub(crate) jobs: Jobs,
    store_service: Arc<StoreService>,
    zone_traffic: parking_lot::Mutex<zones::ZoneTraffic>,
    pub(crate) call_forwarder: CallForwarder,
    pub(crate) stopping: AtomicBool,
    pub(crate) counters: LocalCounters,
}

#[derive(Debug, Default)]
pub(crate) struct LocalCounters {
    pub(crate) connections: AtomicU64,
    pub(crate) denied: AtomicU64,
    pub(crate) requests: AtomicU64,
}

type OpenConnections = Mutex<HashMap<u64, UnixStream>>;

fn error(code: ErrorCode, message: impl Into<String>) -> Error {
    Error { code, message: message.into() }
}

/// The listening socket and its threads. Dropping it stops them.
pub struct LocalSocket {
    path: PathBuf,
    context: Arc<Context>,
    connections: Arc<OpenConnections>,
    acceptor: Option<JoinHandle<()>>,
}

impl fmt::Debug for LocalSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LocalSocket").field("path", &self.path).finish_non_exhaustive()
    }
}

impl LocalSocket {
    /// Listens at `path` (mode 0660). An existing socket is stale and is replaced, because the caller holds
    /// the lock of the data directory.
    ///
    /// # Errors
    /// [`LocalError`].
    pub fn start(
        path: &Path,
        store: Store,
        sessions: Sessions,
        engine: EngineHandle,
    ) -> Result<Self, LocalError> {
        let listener = listen(path)?;
        let io = |error| LocalError::Io { path: path.to_owned(), error };
        let group = std::fs::metadata(path).map_err(io)?.gid();
        let notified = engine.clone();
        let store_service =
            StoreService::new(store.clone(), move |blob, bytes| notified.notify_stored(blob, bytes));
        let context = Arc::new(Context {
            store,
            sessions,
            jobs: Jobs::new(engine.clone()),
            store_service,
            engine,
            zone_traffic: parking_lot::Mutex::default(),
            call_forwarder: CallForwarder::default(),
            stopping: AtomicBool::new(false),
            counters: LocalCounters::default(),
        });
        let connections = Arc::new(OpenConnections::default());
        let acceptor = {
            let context = context.clone();
            let connections = connections.clone();
            let accept = move || accept(&context, &connections, &listener, group);
            Builder::new().name("velod-local".to_owned()).spawn(accept).map_err(io)?
        };
        Ok(Self { path: path.to_owned(), context, connections, acceptor: Some(acceptor) })
    }

    /// Returns the socket's path.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

impl Drop for LocalSocket {
    fn drop(&mut self) {
        self.context.stopping.store(true, Ordering::Release);
        // This wakes the accepting thread.
        drop(UnixStream::connect(&self.path));
        let _ = std::fs::remove_file(&self.path);
        if let Some(acceptor) = self.acceptor.take() {
            let _ = acceptor.join();
        }
        self.context.call_forwarder.close(&self.context.sessions);
        // Stop reading, but let responses in progress finish.
        self.connections.lock().values().for_each(|stream| drop(stream.shutdown(Shutdown::Read)));
        let deadline = Instant::now() + STOP_TIMEOUT;
        while !self.connections.lock().is_empty() && Instant::now() < deadline {
            std::thread::sleep(Duration::from_millis(5));
        }
        self.connections.lock().values().for_each(|stream| drop(stream.shutdown(Shutdown::Both)));
    }
}

fn listen(path: &Path) -> Result<UnixListener, LocalError> {
    let io = |error| LocalError::Io { path: path.to_owned(), error };
    match std::fs::symlink_metadata(path) {
        Ok(metadata) if metadata.file_type().is_socket() => std::fs::remove_file(path).map_err(io)?,
        Ok(_) => return Err(LocalError::NotASocket(path.to_owned())),
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
        Err(error) => return Err(io(error)),
    }
    let listener = (|| {
        let socket = socket2::Socket::new(socket2::Domain::UNIX, socket2::Type::STREAM, None)?;
        socket.bind(&socket2::SockAddr::unix(path)?)?;
        // No client can connect before `listen`, so the initial mode is harmless.
        std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o660))?;
        socket.listen(128)?;
        socket.set_nonblocking(true)?;
        Ok(UnixListener::from(std::os::fd::OwnedFd::from(socket)))
    })();
    listener.map_err(io)
}

fn accept(context: &Arc<Context>, connections: &Arc<OpenConnections>, listener: &UnixListener, group: u32) {
    let _guard = crate::fatal::AbortOnPanic;
    let mut last_id = 0;
    while !context.stopping.load(Ordering::Acquire) {
        let mut poll_fds = [PollFd::from_borrowed_fd(listener.as_fd(), PollFlags::IN)];
        let _ = poll(&mut poll_fds, Some(&LEASE_POLL));
        context.jobs.expire_leases(Instant::now());
        let stream = match listener.accept() {
            Ok((stream, _)) => stream,
            Err(error) if error.kind() == std::io::ErrorKind::WouldBlock => continue,
            Err(error) => {
                tracing::warn!(%error, "the local socket cannot accept a connection");
                std::thread::sleep(Duration::from_millis(100));
                continue;
            }
        };
        let credentials = match peer::authorize(&stream, group) {
            Ok(credentials) => credentials,
            Err(reason) => {
                context.counters.denied.fetch_add(1, Ordering::Relaxed);
                tracing::warn!(%reason, "connection to the local socket denied");
                continue;
            }
        };
        let Ok(shutdown_handle) = stream.try_clone() else { continue };
        if stream.set_nonblocking(false).is_err() || connections.lock().len() >= MAX_CONNECTIONS {
            tracing::warn!(
                pid = credentials.pid,
                "local socket connection limit reached ({MAX_CONNECTIONS})"
            );
            continue;
        }
        last_id += 1;
        let id = last_id;
        connections.lock().insert(id, shutdown_handle);
        context.counters.connections.fetch_add(1, Ordering::Relaxed);
        let registered = ConnectionGuard { connections: connections.clone(), id };
        let context = context.clone();
        let spawned = Builder::new().name("velod-client".to_owned()).spawn(move || {
            let _registered = registered;
            connection::serve_client(&context, Connection::new(stream), credentials);
        });
        if let Err(error) = spawned {
            tracing::warn!(%error, "cannot start a thread for a connection to the local socket");
        }
    }
}

/// An entry in the table of open connections, removed on drop.
struct ConnectionGuard {
    connections: Arc<OpenConnections>,
    id: u64,
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        self.connections.lock().remove(&self.id);
    }
}

#[cfg(test)]
mod tests;
