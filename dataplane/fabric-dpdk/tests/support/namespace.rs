//! Network namespaces that last as long as the test process within them.

use std::env;
use std::io;
use std::os::unix::process::CommandExt;
use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use super::{Peer, TIMEOUT, skip, spawn_by};

/// Whether namespaces can be created. Reports a skip otherwise.
pub fn may_make_namespaces(subject: &str) -> bool {
    let mut command = Command::new("ip");
    command.args(["link", "show", "lo"]);
    let made = unshared(&mut command).output();
    let reason = match made {
        Ok(output) if output.status.success() => return true,
        Ok(output) => String::from_utf8_lossy(&output.stderr).into_owned(),
        Err(error) => error.to_string(),
    };
    skip(&format!("{subject}: a network namespace, or ip in it: {}", reason.trim()));
    false
}

fn unshared(command: &mut Command) -> &mut Command {
    // SAFETY: one system call, which may be made between fork and exec.
    unsafe {
        command.pre_exec(|| match libc::unshare(libc::CLONE_NEWNET) {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        })
    }
}

/// Runs `test` in a child process with a new network namespace.
pub fn in_namespace(test: &str, role: &[&str]) -> Peer {
    let mut command = Command::new(env::current_exe().expect("a test has a path"));
    unshared(&mut command);
    spawn_by(command, test, role)
}

/// Runs `ip` with these arguments.
pub fn ip(words: &[&str]) -> Result<(), String> {
    match Command::new("ip").args(words).output() {
        Ok(output) if output.status.success() => Ok(()),
        Ok(output) => Err(format!("ip {}: {}", words.join(" "), String::from_utf8_lossy(&output.stderr))),
        Err(error) => Err(format!("ip: {error}")),
    }
}

/// Moves an interface of this namespace into that of `peer`, which [`take`]s it.
pub fn give(interface: &str, peer: &Peer) {
    ip(&["link", "set", interface, "netns", &peer.0.id().to_string()])
        .unwrap_or_else(|error| panic!("{error}"));
}

/// Waits for an interface that is [given](give) to this namespace.
pub fn take(interface: &str) {
    let started = Instant::now();
    while let Err(error) = ip(&["link", "set", interface, "up"]) {
        assert!(started.elapsed() < TIMEOUT, "{error}");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Creates a veth pair.
pub fn veth(one: &str, other: &str, mtu: usize) {
    let made = ip(&["link", "add", one, "mtu", &mtu.to_string(), "type", "veth", "peer", "name", other])
        .and_then(|()| ip(&["link", "set", other, "mtu", &mtu.to_string()]))
        .and_then(|()| ip(&["link", "set", one, "up"]))
        .and_then(|()| ip(&["link", "set", other, "up"]));
    made.unwrap_or_else(|error| panic!("{error}"));
}
