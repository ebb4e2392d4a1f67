//! Runs package managers and interpreters, and reads their files.

use std::io::ErrorKind;
use std::path::Path;
use std::process::{Command, Output, Stdio};

use anyhow::{Context, Result, ensure};

/// Runs a command. Its error contains the tool's own message.
pub fn run(command: &mut Command) -> Result<Output> {
    let program = command.get_program().display().to_string();
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("cannot run `{program}`: install it, and add it to PATH"))?;
    ensure!(output.status.success(), "{program} failed ({}):\n{}", output.status, messages(&output));
    Ok(output)
}

/// Returns all that a command has printed.
pub fn messages(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).trim().to_owned()
}

/// Runs a command, and returns its trimmed standard output.
pub fn text(command: &mut Command) -> Result<String> {
    Ok(String::from_utf8_lossy(&run(command)?.stdout).trim().to_owned())
}

/// Describes an interpreter on this host, such as `node-22-linux-x86_64-glibc-2.36`.
pub fn platform(interpreter: &str, variant: Option<&str>) -> String {
    let libc = text(Command::new("getconf").arg("GNU_LIBC_VERSION")).unwrap_or_else(|_| "musl".into());
    let parts = [interpreter, "linux", std::env::consts::ARCH, &libc.replace(' ', "-")].join("-");
    variant.map_or(parts.clone(), |variant| format!("{parts}+{variant}"))
}

/// Reads a text file that need not exist.
pub fn read_optional(path: &Path) -> Result<Option<String>> {
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some).with_context(|| format!("cannot read {}", path.display())),
    }
}
