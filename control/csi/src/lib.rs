//! A driver of the Container Storage Interface (version 1): Kubernetes asks it to mount content in pods.
//!
//! | module | what it does |
//! |---|---|
//! | `http2` | receives calls over a Unix socket |
//! | `grpc` | the frame around messages, and refusals |
//! | `messages` | the messages of the interface, as far as this driver uses them |
//! | `driver` | answers the calls |
//!
//! Only ephemeral inline volumes exist: a pod names its content itself, and nothing is created or deleted. So there is no controller service.
#![forbid(unsafe_code)]

mod driver;
mod grpc;
mod http2;
mod messages;

use std::io;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use driver::Driver;
pub use grpc::{Code, Refusal};

/// The name of the driver in the specification of a pod.
pub const NAME: &str = "csi.velo";

/// What a pod wants to have mounted.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Volume {
    /// An id, a name or a URL.
    pub content: String,
    /// Where.
    pub target: PathBuf,
    /// Only what is read is fetched.
    pub lazy: bool,
    /// How long a read waits for its content, as the pod writes it.
    pub timeout: Option<String>,
}

/// Mounts volumes. Each call may take minutes.
pub trait Volumes: Send + Sync + 'static {
    /// Whether the node runs.
    fn is_ready(&self) -> bool;

    /// Mounts a volume. Nothing happens if it is mounted there already.
    ///
    /// # Errors
    /// [`Refusal`].
    fn publish(&self, volume: &Volume) -> Result<(), Refusal>;

    /// Ends the work of [`Self::publish`] at `target` early, if it goes on.
    fn give_up(&self, target: &Path);

    /// Removes the mount at `target` and the directory. Nothing happens if there is none.
    ///
    /// # Errors
    /// [`Refusal`].
    fn unpublish(&self, target: &Path) -> Result<(), Refusal>;
}

/// Answers calls at a socket for as long as the process runs, in threads of its own. A socket that an earlier process has left is replaced.
///
/// # Errors
/// Nothing can listen there.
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
                    if let Err(error) = converse(&driver, stream) {
                        tracing::debug!(%error, "a connection has ended");
                    }
                })
            });
            if let Err(error) = served {
                tracing::warn!(%error, "cannot accept a connection");
                std::thread::sleep(PAUSE);
            }
        }
    };
    std::thread::Builder::new().name("velo-csi-accept".to_owned()).spawn(accept)?;
    Ok(())
}

/// Answers the calls of one connection until it ends.
///
/// # Errors
/// It breaks, or the other side does not keep to the protocol.
pub fn converse<V: Volumes>(driver: &Arc<Driver<V>>, stream: UnixStream) -> io::Result<()> {
    let driver = Arc::clone(driver);
    http2::serve(stream, move |path: &str, body: &[u8]| driver.answer(path, body))
}

/// The pause after a connection could not be accepted.
const PAUSE: Duration = Duration::from_millis(100);
