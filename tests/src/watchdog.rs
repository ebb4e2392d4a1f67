//! Cleans up the server processes of a test or benchmark that is killed.

use std::os::unix::process::CommandExt as _;
use std::process::{Child, Command, Stdio};

/// Kills a process group if this process ends before the value is dropped.
pub struct Watchdog(Child);

impl Watchdog {
    /// Watches the group that `leader` leads.
    pub fn of(leader: &Child) -> Self {
        let mut shell = Command::new("sh");
        // The pipe closes when this process ends. In a group of its own, the shell survives Ctrl-C.
        shell.args(["-c", &format!("read -r _; kill -9 -{}", leader.id())]).process_group(0);
        Self(
            shell
                .stdin(Stdio::piped())
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()
                .expect("sh starts"),
        )
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;

    use super::*;

    #[test]
    fn the_group_is_killed_when_the_pipe_closes() {
        let mut server = Command::new("sleep").arg("60").process_group(0).spawn().expect("sleep starts");
        let mut watchdog = Watchdog::of(&server);
        drop(watchdog.0.stdin.take());
        assert_eq!(server.wait().expect("it ends").signal(), Some(9));
    }
}
