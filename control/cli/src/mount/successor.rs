//! A process that waits beside the one that serves a mount, and takes over if that one is killed.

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
use velo_mount::{ENDED, Legacy};

use super::background;
use crate::node::Node;

/// Takes over when this process is killed, and ends with this value.
#[derive(Debug)]
pub struct Successor {
    to: UnixStream,
    /// What tells it of signals to this process.
    signals: Vec<SigId>,
    process: Child,
}

impl Successor {
    /// Starts it with the arguments of `velo mount` but the directory. `has_log`: what this process writes to its standard error is a log.
    pub fn start(
        node: &Node,
        dir: &Path,
        arguments: &[OsString],
        legacy: &Legacy,
        has_log: bool,
    ) -> anyhow::Result<Self> {
        let log = if has_log {
            Stdio::inherit()
        } else {
            background::log(node, &std::path::absolute(dir)?).map_or(Stdio::null(), |(log, _)| log.into())
        };
        let (to, from) = UnixStream::pair()?;
        // The executable of this process, also after an upgrade.
        let mut command = Command::new("/proc/self/exe");
        command.arg0("velo").args(&node.flags).args(["--quiet", "mount", "--successor"]).args(arguments);
        // The mount is served by now. Later nobody may look there.
        command.arg(dir.canonicalize()?).current_dir("/");
        command.stdin(Stdio::from(OwnedFd::from(from))).stdout(Stdio::null()).stderr(log);
        // Before the other process runs: this one may be killed, or ended by two signals, at any moment. The connection keeps what was sent.
        legacy.send(&to)?;
        let mut signals = Vec::new();
        for signal in [SIGHUP, SIGINT, SIGTERM] {
            signals.push(pipe::register(signal, to.try_clone()?)?);
        }
        let process = command.spawn().context("cannot start another process")?;
        Ok(Self { to, signals, process })
    }

    /// Whether it is there no more, although the mount is.
    pub fn has_ended(&mut self) -> bool {
        self.process.try_wait().is_ok_and(|status| status.is_some())
    }
}

impl Drop for Successor {
    fn drop(&mut self) {
        // Then the end of the connection means nothing. It may have ended before.
        let _ = self.to.write_all(&[ENDED]);
        let _ = self.process.wait();
        for signal in self.signals.drain(..) {
            unregister(signal);
        }
    }
}

/// Waits beside the process that has started this one. None where the mount has ended or is to end.
pub fn wait(dir: &Path) -> anyhow::Result<Option<Legacy>> {
    background::leave_terminal()?;
    // It was started by another name.
    rustix::thread::set_name(c"velo")?;
    let from = UnixStream::from(std::io::stdin().as_fd().try_clone_to_owned()?);
    Legacy::wait(from, dir).context("`--successor` is for `velo mount` only")
}
