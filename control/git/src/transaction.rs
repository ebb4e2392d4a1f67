//! A two-phase transaction of `git update-ref`.

use std::io::{self, BufRead as _, BufReader, BufWriter, Write as _};
use std::process::{Child, ChildStdin, ChildStdout, Command, Stdio};
use std::thread::JoinHandle;

use crate::git::stderr_tail;

/// A Git process that has locked all refs of a transaction. The transaction aborts if this value is dropped
/// or the parent process exits.
pub(crate) struct Transaction {
    child: Child,
    stdin: BufWriter<ChildStdin>,
    stdout: BufReader<ChildStdout>,
    stderr: JoinHandle<String>,
}

impl Transaction {
    /// Locks the refs of these `git update-ref --stdin` commands. Runs no hooks.
    ///
    /// # Errors
    /// Git's message, for example if a ref has an unexpected value.
    pub(crate) fn prepare(mut git: Command, commands: impl Iterator<Item = Vec<u8>>) -> Result<Self, String> {
        git.args(["-c", "core.hooksPath=/dev/null", "update-ref", "-m", "push", "--stdin"]);
        git.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = git.spawn().map_err(|error| format!("cannot run `git`: {error}"))?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let stdin = stdin.expect("a pipe");
        let stdout = stdout.expect("a pipe");
        let stderr = stderr.expect("a pipe");
        let message = std::thread::spawn(move || stderr_tail(stderr));
        let mut transaction =
            Self { child, stdin: BufWriter::new(stdin), stdout: BufReader::new(stdout), stderr: message };
        let written: io::Result<()> = std::iter::once(b"start\n".to_vec())
            .chain(commands)
            .try_for_each(|command| transaction.stdin.write_all(&command));
        // If Git has stopped reading, its stderr has the reason.
        if written.is_ok() && transaction.send("prepare") { Ok(transaction) } else { Err(transaction.end()) }
    }

    /// The process that holds the locks.
    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Changes the refs.
    ///
    /// # Errors
    /// Git's message. Some refs may have been changed.
    pub(crate) fn commit(mut self) -> Result<(), String> {
        let committed = self.send("commit");
        let message = self.end();
        if committed { Ok(()) } else { Err(message) }
    }

    /// Changes nothing, and releases the locks.
    pub(crate) fn abort(mut self) {
        self.send("abort");
        self.end();
    }

    /// Sends a command, and returns whether Git confirms it.
    fn send(&mut self, command: &str) -> bool {
        let written = writeln!(self.stdin, "{command}").and_then(|()| self.stdin.flush());
        let confirmation = format!("{command}: ok\n");
        let mut line = String::new();
        while written.is_ok() && self.stdout.read_line(&mut line).is_ok_and(|read| read > 0) {
            if line == confirmation {
                return true;
            }
            line.clear();
        }
        false
    }

    /// Ends the process, and returns its error message.
    fn end(self) -> String {
        let Self { mut child, stdin, stderr: message, .. } = self;
        // Do not flush: Git could mistake a partial command for a complete one.
        drop(stdin.into_parts());
        let status = child.wait().map_or_else(|error| error.to_string(), |status| status.to_string());
        let message = message.join().unwrap_or_default();
        if message.is_empty() { format!("`git update-ref` ended with {status}") } else { message }
    }
}
