//! A standby process that takes over a mount if the serving process is killed.

use std::ffi::OsString;
use std::io::Write as _;
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Child, Command, Stdio};

use anyhow::Context;
use signal_hook::SigId;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::low_level::{pipe, unregister};
use velo_context::node::Node;
use velo_mount::{CLEAN_EXIT, HandoverState};

use super::background;

/// Handle of the standby process, which exits on drop.
#[derive(Debug)]
pub struct Standby {
    socket: UnixStream,
    /// Handlers that notify the standby of signals to this process.
    signals: Vec<SigId>,
    process: Child,
}

impl Standby {
    /// Starts the standby. `arguments` are those of `velo mount` without the directory. With `has_log`, it
    /// shares this process's standard error.
    pub fn start(
        node: &Node,
        dir: &Path,
        arguments: &[OsString],
        handover: &HandoverState,
        has_log: bool,
    ) -> anyhow::Result<Self> {
        let log = if has_log {
            Stdio::inherit()
        } else {
            background::open_log(node, &std::path::absolute(dir)?)
                .map_or(Stdio::null(), |(log, _)| log.into())
        };
        let (socket, standby_socket) = UnixStream::pair()?;
        // The executable of this process, also after an upgrade.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("velo").args(&node.flags).args(["--quiet", "mount", "--successor"]).args(arguments);
        // Resolve the path now: once this process is dead, a lookup in the mount would hang.
        command.arg(dir.canonicalize()?).current_dir("/");
        command.stdin(Stdio::from(OwnedFd::from(standby_socket))).stdout(Stdio::null()).stderr(log);
        // Send the state first, because this process may be killed at any moment. The socket buffers it.
        handover.send(&socket)?;
        let mut signals = Vec::new();
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signals.push(pipe::register(signal, socket.try_clone()?)?);
        }
        let process = command.spawn().context("cannot start the standby process")?;
        Ok(Self { socket, signals, process })
    }

    /// Returns whether the standby has exited.
    pub fn has_ended(&mut self) -> bool {
        self.process.try_wait().is_ok_and(|status| status.is_some())
    }
}

impl Drop for Standby {
    fn drop(&mut self) {
        // Tell the standby not to take over. It may have exited already.
        let _ = self.socket.write_all(&[CLEAN_EXIT]);
        let _ = self.process.wait();
        for signal in self.signals.drain(..) {
            unregister(signal);
        }
    }
}

/// Waits until the parent is killed, and returns its state. Returns `None` if the mount ends normally.
pub fn wait(dir: &Path) -> anyhow::Result<Option<HandoverState>> {
    background::detach_from_terminal()?;
    // The process was started as `exe`.
    rustix::thread::set_name(c"velo")?;
    let standby_socket = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    HandoverState::wait(standby_socket, dir).context("`--successor` is for `velo mount` only")
}
