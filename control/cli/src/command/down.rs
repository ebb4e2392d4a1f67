//! `velo down`: stops this node, however it was started.

use std::fs::{self, File, TryLockError};
use std::os::fd::AsFd as _;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use nix::sys::socket::{getsockopt, sockopt};
use rustix::io::Errno;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;

use crate::service;
use crate::settings::Role;

/// `velo up` kills each of the two daemons that has not stopped after 20 seconds.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const NOTE_AFTER: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stop this node, and return when it has stopped
///
/// The node stays a member and keeps its content. Interrupted transfers resume when they are repeated. Run `velo drain`
/// first if other nodes may need content that only this node has. The exit status is also 0 if no node runs.
#[derive(Debug, clap::Args)]
pub struct Down {}

impl Down {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let interrupt = Interrupt::catch()?;
        let _lock = lock(node, &interrupt)?;
        let failed_handover = node.paths().failed_handover();
        let _ = fs::remove_file(&failed_handover);
        // velo-control is first, because it announces its departure through velod.
        let daemons = [find_daemon(node, Role::Control)?, find_daemon(node, Role::Data)?];
        let daemons: Vec<Pid> = daemons.into_iter().flatten().collect();
        if daemons.iter().any(|pid| service::is_service(*pid)) {
            service::stop()?;
        } else {
            // A supervisor would start its daemons again.
            let mut processes: Vec<Pid> =
                daemons.iter().map(|pid| find_supervisor(*pid).unwrap_or(*pid)).collect();
            processes.dedup();
            for pid in processes {
                terminate(node, pid, &interrupt)?;
            }
            // The daemons of a supervisor that was killed stop by themselves.
            daemons.iter().try_for_each(|pid| wait_for_exit(node, *pid, &interrupt))?;
        }
        if let Ok(reason) = fs::read_to_string(failed_handover) {
            node.output.warn(format!(
                "content may be left on this node only ({reason}): before its host ends, start it and run `velo drain --move`"
            ));
        }
        if let Some(error) = &node.config_error {
            node.output.warn(format!("correct the configuration before the next start: {error}"));
        }
        let dir = node.data_dir().display();
        node.output.result(&json!({ "ok": true, "was_running": !daemons.is_empty() }), || {
            match daemons.is_empty() {
                true => format!("No node runs in {dir}."),
                false => format!("The node in {dir} has stopped."),
            }
        })
    }
}

/// Waits for any other `velo down` of this node, because a second signal would cut an orderly stop short.
fn lock(node: &Node, interrupt: &Interrupt) -> anyhow::Result<Option<File>> {
    let Ok(run_dir) = File::open(node.paths().run_dir()) else { return Ok(None) };
    while matches!(run_dir.try_lock(), Err(TryLockError::WouldBlock)) {
        interrupt.check()?;
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(Some(run_dir))
}

/// Asks the kernel for the process behind a daemon's socket. A process id in a file may be stale, or belong to another
/// PID namespace.
fn find_daemon(node: &Node, role: Role) -> anyhow::Result<Option<Pid>> {
    use std::io::ErrorKind::{ConnectionRefused, NotFound};
    let socket = match role.connect(&node.paths()) {
        Err(error) if matches!(error.kind(), NotFound | ConnectionRefused) => return Ok(None),
        socket => socket.with_context(|| {
            format!(
                "cannot reach the node in {}: run this as its user, or as root",
                node.data_dir().display()
            )
        })?,
    };
    let peer = getsockopt(&socket.as_fd(), sockopt::PeerCredentials)
        .context("cannot identify the node's process")?;
    Pid::from_raw(peer.pid()).map(Some).context("the node runs in another container: stop it there")
}

/// Returns the `velo up` that has started a daemon, unless it has ended and another process has adopted the daemon.
fn find_supervisor(daemon: Pid) -> Option<Pid> {
    let arguments = fs::read(format!("/proc/{daemon}/cmdline")).ok()?;
    let arguments = String::from_utf8_lossy(&arguments);
    let starter = arguments.split('\0').skip_while(|argument| *argument != "--with-parent").nth(1)?;
    let parent = Pid::from_raw(read_status(daemon, "PPid")?.parse().ok()?)?;
    // The number in the arguments is that of the daemon's PID namespace, which is the last in the list.
    let numbers = read_status(parent, "NSpid").unwrap_or_else(|| parent.to_string());
    (numbers.split_whitespace().next_back()? == starter).then_some(parent)
}

/// Returns a field of `/proc/PID/status`.
fn read_status(pid: Pid, name: &str) -> Option<String> {
    let status = fs::read(format!("/proc/{pid}/status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    Some(status.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?.trim().to_owned())
}

/// An ended process stays a zombie until its parent waits for it. The main thread has that state earlier, while the
/// other threads still hold the locks and ports.
fn is_running(pid: Pid) -> bool {
    read_status(pid, "State").is_some_and(|state| !state.starts_with('Z'))
        || read_status(pid, "Threads").is_some_and(|threads| threads != "1")
}

/// Sends SIGTERM, and waits until the process has ended.
fn terminate(node: &Node, pid: Pid, interrupt: &Interrupt) -> anyhow::Result<()> {
    match kill_process(pid, Signal::TERM) {
        Ok(()) | Err(Errno::SRCH) => wait_for_exit(node, pid, interrupt),
        Err(error) => {
            bail!("cannot stop process {pid}: {error}; run this as the user of the node, or as root")
        }
    }
}

fn wait_for_exit(node: &Node, pid: Pid, interrupt: &Interrupt) -> anyhow::Result<()> {
    let started = Instant::now();
    let mut is_noted = false;
    while is_running(pid) {
        interrupt.check()?;
        if started.elapsed() > STOP_TIMEOUT {
            bail!(
                "process {pid} has not stopped within a minute: see its log, or end it with `kill -KILL {pid}`"
            );
        }
        if started.elapsed() > NOTE_AFTER && !std::mem::replace(&mut is_noted, true) {
            node.output.note(format!("Waiting for process {pid} to stop."));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn a_parent_that_has_only_adopted_a_daemon_is_not_its_supervisor() {
        let parent = rustix::process::getpid();
        for (starter, expected) in [(parent.as_raw_pid(), Some(parent)), (parent.as_raw_pid() + 1, None)] {
            let mut daemon = Command::new("sh")
                .args(["-c", "echo; read line", "--with-parent", &starter.to_string()])
                .stdin(Stdio::piped())
                .stdout(Stdio::piped())
                .spawn()
                .expect("a shell");
            daemon.stdout.as_mut().expect("a pipe").read_exact(&mut [0]).expect("it has started");
            assert_eq!(find_supervisor(Pid::from_child(&daemon)), expected);
            daemon.wait().expect("it ends with its input");
        }
    }
}
