//! Asks questions and reads secrets at the terminal.

use std::io::{BufRead as _, IsTerminal as _, Read as _, Write as _};

use rustix::termios::{LocalModes, OptionalActions, tcgetattr, tcsetattr};

/// Programs that run their arguments as a command, and wait for it.
const WRAPPERS: [&str; 6] = ["sudo", "doas", "su", "runuser", "time", "timeout"];
/// The flag of a process that has forked but not called `exec`, from `linux/sched.h`.
const PF_FORKNOEXEC: u32 = 0x40;

/// Whether a question can be shown and answered.
pub fn has_terminal() -> bool {
    std::io::stdin().is_terminal() && std::io::stderr().is_terminal()
}

/// Whether this command is known to be a step of a script or of another program.
///
/// An interactive shell gives each command a process group of its own. The commands of a script stay in the
/// script's group.
pub fn is_scripted() -> bool {
    let Some(mut command) = Process::read("self") else { return false };
    while let Some(parent) = Process::read(&command.parent) {
        if !parent.is_subshell && !WRAPPERS.contains(&parent.name.as_str()) {
            // `timeout` makes a new group, but leaves the terminal to the script.
            return parent.group == command.group || (command.name == "timeout" && parent.is_in_foreground);
        }
        command = parent;
    }
    false
}

/// Some fields of `/proc/PID/stat`.
struct Process {
    name: String,
    parent: String,
    group: String,
    is_in_foreground: bool,
    /// Whether it still runs the program of its parent.
    is_subshell: bool,
}

impl Process {
    fn read(pid: &str) -> Option<Self> {
        let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
        let (name, rest) = stat.split_once('(')?.1.rsplit_once(") ")?;
        let fields: Vec<&str> = rest.split(' ').collect();
        let [_state, parent, group, _session, _terminal, foreground, flags, ..] = fields[..] else {
            return None;
        };
        Some(Self {
            name: name.into(),
            parent: parent.into(),
            group: group.into(),
            is_in_foreground: group == foreground,
            is_subshell: flags.parse::<u32>().ok()? & PF_FORKNOEXEC != 0,
        })
    }
}

/// Asks a question whose default answer is no.
pub fn confirm(question: &str) -> anyhow::Result<bool> {
    write!(std::io::stderr(), "{question} [y/N] ")?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(["y", "yes"].contains(&answer.trim().to_lowercase().as_str()))
}

/// Reads a line from the terminal without echo.
pub fn secret(label: &str) -> anyhow::Result<String> {
    let stdin = std::io::stdin();
    eprint!("{label}");
    let original = tcgetattr(&stdin)?;
    let mut no_echo = original.clone();
    no_echo.local_modes -= LocalModes::ECHO;
    tcsetattr(&stdin, OptionalActions::Flush, &no_echo)?;
    let mut line = String::new();
    let read = stdin.lock().read_line(&mut line);
    tcsetattr(&stdin, OptionalActions::Flush, &original)?;
    eprintln!();
    read?;
    Ok(line.trim_end_matches(['\n', '\r']).to_owned())
}

/// Reads the text with an access token from the terminal, from standard input, or else from the environment.
pub fn access_token() -> anyhow::Result<String> {
    const MAX_INPUT_BYTES: u64 = 64 << 10;
    if std::io::stdin().is_terminal() {
        return secret("access token: ");
    }
    let mut input = Vec::new();
    std::io::stdin().take(MAX_INPUT_BYTES).read_to_end(&mut input)?;
    let text = String::from_utf8_lossy(&input).into_owned();
    Ok(velo_context::login::variable("VELO_ACCESS_TOKEN").filter(|_| input.is_empty()).unwrap_or(text))
}
