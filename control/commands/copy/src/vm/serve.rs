//! `velo vm serve`: the memory of a guest that runs before its memory has arrived.

use std::fs;
use std::os::unix::fs::FileTypeExt as _;
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context;
use serde::Serialize;
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_mount::{FetchOptions, Handshake, Memory, MemoryError};
use velo_object::{ObjectId, ObjectKind};

use super::resolve_image;
use crate::mount::{ControlClient, fetch_sized_blob, start_logging};

/// Interval between checks for Firecracker's connection and for the end of the guest.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Time after which a missing page is logged. The guest continues to wait.
const PAGE_TIMEOUT: Duration = Duration::from_secs(60);

/// One `velo vm serve`.
pub struct Serve<'a> {
    /// The local node.
    pub node: &'a Node,
    /// The signal to stop.
    pub interrupt: Interrupt,
    /// The progress display.
    pub progress: Progress,
    /// Only touched pages are filled.
    pub lazy: bool,
}

/// The command's result.
#[derive(Debug, Serialize)]
struct Served {
    ok: bool,
    /// The id of the memory file.
    id: String,
    /// Bytes of the guest's memory.
    bytes: u64,
    /// Bytes that were filled.
    filled_bytes: u64,
    /// Number of resolved page faults.
    faults: u64,
    /// Since Firecracker connected.
    seconds: f64,
}

/// A listening socket, deleted on drop.
struct Socket {
    listener: UnixListener,
    path: PathBuf,
}

impl Serve<'_> {
    /// Serves `what` to the guest that connects to `socket`.
    pub fn run(mut self, what: &str, socket: &Path) -> anyhow::Result<()> {
        let id = ObjectId { kind: ObjectKind::Blob, blob: resolve_image(self.node, what)? };
        let content = fetch_sized_blob(self.node, &mut self.node.velod()?, id, &self.interrupt)?;
        let listening = Socket::bind(socket)?;
        self.progress.pause();
        start_logging(self.node)?;
        self.node.output.note(format!("waiting for Firecracker at {}", socket.display()));
        let guest = loop {
            match Handshake::accept(&listening.listener) {
                Ok(Some(guest)) => break guest,
                Ok(None) => {}
                // Another process may only have probed the socket. Keep waiting for the guest.
                Err(error @ MemoryError::Handshake(_)) => self.node.output.warn(error),
                Err(error) => return Err(error.into()),
            }
            self.interrupt.check()?;
            std::thread::sleep(POLL_INTERVAL);
        };
        let started = Instant::now();
        let pid = guest.pid;
        let fetch_options = FetchOptions { lazy: self.lazy, profile: true, timeout: PAGE_TIMEOUT };
        let control = Arc::new(ControlClient::new(self.node, id));
        let memory = Memory::serve(guest, content, &self.node.paths().socket(), control, fetch_options)?;
        let bytes = output::bytes(memory.progress().bytes);
        self.node.output.note(format!("serving {bytes} of memory to process {pid}"));
        let mut notified = false;
        while !memory.has_ended().context("stop the guest and resume it again, because it lacks memory")? {
            if self.interrupt.is_set() && !std::mem::replace(&mut notified, true) {
                self.node.output.warn(
                    "copying the remaining memory first, because the guest would hang without it; press Ctrl-C again to exit immediately",
                );
                memory.start_full_fill();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let totals = memory.progress();
        let served = Served {
            ok: true,
            id: id.to_string(),
            bytes: totals.bytes,
            filled_bytes: totals.filled_bytes,
            faults: totals.faults,
            seconds: started.elapsed().as_secs_f64(),
        };
        drop(memory);
        self.node.output.result(&served, || {
            let filled = output::bytes(served.filled_bytes);
            let seconds = output::seconds(served.seconds);
            let faults = output::count(served.faults, "page fault");
            if served.filled_bytes == served.bytes {
                format!("The guest has all of its memory: {filled} in {seconds}, {faults}.")
            } else {
                format!("The guest has ended after {seconds}: {filled} were needed, {faults}.")
            }
        })
    }
}

impl Socket {
    /// Binds the socket, and replaces a stale one.
    fn bind(path: &Path) -> anyhow::Result<Self> {
        let is_stale = fs::symlink_metadata(path).is_ok_and(|metadata| metadata.file_type().is_socket())
            && UnixStream::connect(path).is_err();
        if is_stale {
            fs::remove_file(path).with_context(|| format!("cannot replace {}", path.display()))?;
        }
        let listener = UnixListener::bind(path).map_err(|error| {
            Failure::usage(format!("cannot create the socket {}: {error}", path.display()))
        })?;
        listener.set_nonblocking(true)?;
        Ok(Self { listener, path: path.to_owned() })
    }
}

impl Drop for Socket {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}
