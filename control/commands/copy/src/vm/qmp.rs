//! A minimal QMP client that pauses and resumes a guest.
//!
//! <https://www.qemu.org/docs/master/interop/qmp-spec.html>

use std::io::{BufRead, BufReader, Write};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use serde_json::{Value, json};

/// Generous, because pausing waits for the guest's disk I/O.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A connection to a QEMU.
pub struct Qmp {
    lines: BufReader<UnixStream>,
    /// The id of the last command. Ids keep a late response from being matched to the next command.
    last_command_id: u64,
}

impl Qmp {
    /// Connects to the socket of `-qmp unix:PATH,server=on,wait=off`.
    pub fn connect(path: &Path) -> anyhow::Result<Self> {
        Self::connect_within(path, TIMEOUT)
    }

    fn connect_within(path: &Path, timeout: Duration) -> anyhow::Result<Self> {
        let stream =
            UnixStream::connect(path).with_context(|| format!("no QEMU answers at {}", path.display()))?;
        stream.set_read_timeout(Some(timeout))?;
        let mut qmp = Self { lines: BufReader::new(stream), last_command_id: 0 };
        if qmp.read_message()?.get("QMP").is_none() {
            bail!("{} is not a QMP socket of QEMU", path.display());
        }
        qmp.call("qmp_capabilities")?;
        Ok(qmp)
    }

    /// Pauses the guest and runs `work`. The guest stays paused on success. On failure it is resumed, even if
    /// the pause took effect after its timeout.
    pub fn while_paused<T>(&mut self, work: impl FnOnce() -> anyhow::Result<T>) -> anyhow::Result<T> {
        let was_running = self.call("query-status")?["running"] != false;
        let result = self.call("stop").and_then(|_| work());
        let Err(error) = result else { return result };
        // QEMU runs commands in order, so `cont` follows even a slow `stop`.
        if !was_running {
            return Err(error);
        }
        match self.call("cont") {
            Ok(_) => Err(error),
            Err(resume_error) => Err(error.context(format!(
                "the guest may still be paused, because QEMU did not confirm the resume ({resume_error}): send `cont` to QEMU"
            ))),
        }
    }

    /// Runs a command and returns its result.
    fn call(&mut self, command: &str) -> anyhow::Result<Value> {
        self.last_command_id += 1;
        writeln!(self.lines.get_mut(), "{}", json!({ "execute": command, "id": self.last_command_id }))?;
        loop {
            let mut response = self.read_message()?;
            // Skip events, and responses to commands that timed out.
            if response["id"] != self.last_command_id {
                continue;
            }
            if let Some(error) = response.get("error") {
                bail!("QEMU refuses to {command}: {}", error["desc"].as_str().unwrap_or_default());
            }
            return Ok(response["return"].take());
        }
    }

    fn read_message(&mut self) -> anyhow::Result<Value> {
        let mut line = String::new();
        if self.lines.read_line(&mut line).context("QEMU does not answer")? == 0 {
            bail!("QEMU closed the QMP connection");
        }
        serde_json::from_str(&line).context("QEMU's response is not JSON")
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixListener;
    use std::sync::mpsc;

    use super::*;

    /// Starts a mock QEMU that reports its commands. If `slow`, it responds to `stop` only after the next
    /// command.
    fn qemu(path: &Path, running: bool, slow: bool) -> mpsc::Receiver<String> {
        let listener = UnixListener::bind(path).expect("a socket");
        let (sender, receiver) = mpsc::channel();
        std::thread::spawn(move || {
            let (stream, _) = listener.accept().expect("client connects");
            let mut lines = BufReader::new(stream);
            writeln!(lines.get_mut(), "{}", json!({ "QMP": {} })).expect("client is connected");
            let mut delayed_response = None;
            loop {
                let mut line = String::new();
                if lines.read_line(&mut line).unwrap_or(0) == 0 {
                    return;
                }
                let request: Value = serde_json::from_str(&line).expect("JSON");
                let command = request["execute"].as_str().expect("a command").to_owned();
                let response = json!({ "return": { "running": running }, "id": request["id"] });
                let event = json!({ "event": "STOP" });
                if slow && command == "stop" {
                    delayed_response = Some(response);
                } else {
                    for response in delayed_response.take().into_iter().chain([event, response]) {
                        writeln!(lines.get_mut(), "{response}").expect("client is connected");
                    }
                }
                let _ = sender.send(command);
            }
        });
        receiver
    }

    /// Returns the commands sent, and the result, for a given result of the work.
    fn commands(running: bool, slow: bool, work: anyhow::Result<()>) -> (Vec<String>, anyhow::Result<()>) {
        let dir = tempfile::tempdir().expect("a folder");
        let path = dir.path().join("qmp");
        let receiver = qemu(&path, running, slow);
        let timeout = if slow { Duration::from_millis(200) } else { TIMEOUT };
        let mut qmp = Qmp::connect_within(&path, timeout).expect("handshake succeeds");
        let result = qmp.while_paused(|| work);
        drop(qmp);
        (receiver.iter().skip(2).collect(), result)
    }

    #[test]
    fn resumes_a_running_guest_only_on_failure() {
        assert_eq!(commands(true, false, Ok(())).0, ["stop"]);
        let (sent, result) = commands(true, false, Err(anyhow::anyhow!("no room")));
        assert_eq!(
            (sent, result.expect_err("work fails").to_string()),
            (vec!["stop".into(), "cont".into()], "no room".into())
        );
        assert_eq!(
            commands(false, false, Err(anyhow::anyhow!("no room"))).0,
            ["stop"],
            "an already paused guest is not resumed"
        );
    }

    #[test]
    fn a_guest_that_pauses_too_late_is_resumed() {
        let (sent, result) = commands(true, true, Ok(()));
        assert_eq!(sent, ["stop", "cont"]);
        assert_eq!(result.expect_err("stop times out").to_string(), "QEMU does not answer");
    }
}
