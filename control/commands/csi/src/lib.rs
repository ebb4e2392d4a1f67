//! A Container Storage Interface (version 1) driver, through which Kubernetes mounts content in pods. The
//! caller implements the mounting itself, as [`Volumes`].
//!
//! | module | purpose |
//! |---|---|
//! | `http2` | receives calls over a Unix socket |
//! | `grpc` | message framing and error statuses |
//! | `messages` | the protobuf messages that the driver uses |
//! | `driver` | handles the calls |
//! | `access` | limits the content that each namespace may mount |
//!
//! Volumes are inline or static: their attributes name the content, and nothing is created or deleted. So
//! there is no controller service.
#![forbid(unsafe_code)]

mod access;
mod driver;
mod grpc;
mod http2;
mod messages;

use std::collections::BTreeMap;
use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use access::AccessRule;
pub use driver::Driver;
pub use grpc::{Code, Status};

/// The name of the driver in the specification of a pod.
pub const NAME: &str = "csi.velo";
/// The name of the driver in a PersistentVolume. Kubernetes lets no upgrade change the kinds of volumes that
/// an installed name supports.
pub const PERSISTENT_NAME: &str = "pv.csi.velo";

/// A volume requested by a pod.
#[derive(Clone, Default)]
pub struct Volume {
    /// An id, a name or a URL, or else the name of a resource.
    pub content: String,
    /// Whether `content` names a resource in the pod's namespace.
    pub is_resource: bool,
    /// A pattern for the files to take from a URL.
    pub include: Option<String>,
    /// The data of the volume's Secret.
    pub secrets: BTreeMap<String, String>,
    /// Mount point.
    pub target: PathBuf,
    /// Fetches content only on demand.
    pub lazy: bool,
    /// Read timeout, unparsed.
    pub timeout: Option<String>,
    /// The pod's `fsGroup`.
    pub group: Option<u32>,
    /// The pod that mounts it.
    pub pod: Pod,
}

/// The identity of a pod. Kubelet sets it, and overrides attributes of the same names.
#[derive(Debug, Clone, Default)]
pub struct Pod {
    /// Its namespace.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// Its unique id.
    pub uid: String,
    /// The name of its service account.
    pub account: String,
}

/// Mounts volumes. Each call may take minutes.
pub trait Volumes: Send + Sync + 'static {
    /// Whether the node runs.
    fn is_ready(&self) -> bool;

    /// Mounts a volume. Nothing happens if it is mounted there already.
    ///
    /// # Errors
    /// [`Status`].
    fn publish(&self, volume: &Volume) -> Result<(), Status>;

    /// Cancels a [`Self::publish`] that is in progress for `target`, if any.
    fn cancel(&self, target: &Path);

    /// Removes the mount at `target` and the directory. Nothing happens if there is none.
    ///
    /// # Errors
    /// [`Status`].
    fn unpublish(&self, target: &Path) -> Result<(), Status>;
}

/// Serves `socket` on background threads until the process exits. Replaces a stale socket file.
///
/// # Errors
/// Fails if the socket or the thread cannot be created.
pub fn serve<V: Volumes>(driver: Arc<Driver<V>>, socket: &Path) -> io::Result<()> {
    if let Some(folder) = socket.parent() {
        std::fs::create_dir_all(folder)?;
    }
    match std::fs::remove_file(socket) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let listener = UnixListener::bind(socket)?;
    let accept = move || {
        loop {
            let driver = Arc::clone(&driver);
            let served = listener.accept().and_then(|(stream, _)| {
                std::thread::Builder::new().name("velo-csi".to_owned()).spawn(move || {
                    if let Err(error) = serve_connection(&driver, stream) {
                        tracing::debug!(%error, "connection failed");
                    }
                })
            });
            if let Err(error) = served {
                tracing::warn!(%error, "cannot accept a connection");
                std::thread::sleep(ACCEPT_BACKOFF);
            }
        }
    };
    std::thread::Builder::new().name("velo-csi-accept".to_owned()).spawn(accept)?;
    Ok(())
}

/// Serves one connection until it ends.
///
/// # Errors
/// Fails on an I/O error or a protocol violation.
pub fn serve_connection<V: Volumes>(driver: &Arc<Driver<V>>, stream: UnixStream) -> io::Result<()> {
    let driver = Arc::clone(driver);
    http2::serve(stream, move |path: &str, body: &[u8]| driver.handle(path, body))
}

const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
