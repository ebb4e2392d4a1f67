//! Runs `git` in a clean environment, without hooks and with bounded output.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use crate::error::io_error;
use crate::flush::FSYNC;
use crate::{GitError, ObjectFormat};

/// Used if `PATH` is not set.
const DEFAULT_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// Maximum size of a command's stdout, enough for a million refs.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
/// Maximum size of the tail of stderr that is kept.
const MAX_STDERR_BYTES: usize = 4 << 10;
/// Maximum number of lines in that tail.
pub(crate) const MAX_STDERR_LINES: usize = 6;
/// Settings for every command: no hooks and no automatic maintenance.
const SETTINGS: [&str; 4] =
    ["core.hooksPath=/dev/null", "gc.auto=0", "maintenance.auto=false", "advice.graftFileDeprecated=false"];

/// The variables that select the configuration of the host and the user.
const ACCOUNT_VARIABLES: [&str; 7] = [
    "GIT_CONFIG_GLOBAL",
    "GIT_CONFIG_NOSYSTEM",
    "GIT_CONFIG_SYSTEM",
    "HOME",
    "LOGNAME",
    "USER",
    "XDG_CONFIG_HOME",
];

/// Options with which `git upload-pack` serves partial clones, and the objects that they fetch later.
pub const PARTIAL_CLONE_OPTIONS: [&str; 4] =
    ["-c", "uploadpack.allowFilter=true", "-c", "uploadpack.allowAnySHA1InWant=true"];

/// Content of Velo's `.keep` files, which protect new packs from repacking until refs point into them.
pub(crate) const KEEP_MARKER: &[u8] = b"velo\n";
const KEEP_LIFETIME: Duration = Duration::from_hours(1);

/// Returns the path of `git`. With a full path, spawning avoids copying the page tables, which takes longer
/// than most commands here.
pub fn git_program() -> PathBuf {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    if let Some(program) = FOUND.get() {
        return program.clone();
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into());
    let program = std::env::split_paths(&path).map(|dir| dir.join("git")).find(|git| git.is_file());
    // A failure is not cached, because Git may be installed later.
    program.map_or_else(|| "git".into(), |program| FOUND.get_or_init(|| program).clone())
}

/// The standard input of a command.
pub(crate) enum Input<'a> {
    Nothing,
    Bytes(&'a [u8]),
    /// A range of a file: offset and size.
    Range(&'a File, u64, u64),
}

/// Copies a range of a file without using the descriptor's position, which may be shared.
pub(crate) fn copy_range(
    file: &File,
    mut offset: u64,
    size_bytes: u64,
    to: &mut impl Write,
) -> io::Result<()> {
    let end = offset + size_bytes;
    let mut buffer = vec![0; 256 << 10];
    while offset < end {
        let max = usize::try_from(end - offset).unwrap_or(usize::MAX).min(buffer.len());
        match file.read_at(&mut buffer[..max], offset)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => {
                to.write_all(&buffer[..read])?;
                offset += read as u64;
            }
        }
    }
    Ok(())
}

/// Runs Git commands in one bare repository.
#[derive(Debug, Clone)]
pub struct Git {
    pub(crate) dir: PathBuf,
    /// A directory that receives new objects instead of the repository.
    pub(crate) quarantine: Option<PathBuf>,
}

impl Git {
    /// Creates a handle without accessing the directory.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), quarantine: None }
    }

    /// Returns the directory of the repository.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn unusable(&self, reason: impl Into<String>) -> GitError {
        GitError::Unusable { dir: self.dir.clone(), reason: reason.into() }
    }

    fn clean_command(&self) -> Command {
        let mut command = Command::new(git_program());
        command.env_clear().current_dir(&self.dir).env("GIT_DIR", &self.dir);
        command.env("PATH", std::env::var_os("PATH").unwrap_or_else(|| DEFAULT_PATH.into()));
        let environment = [
            ("LC_ALL", "C"),
            ("HOME", "/nonexistent"),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("GIT_CONFIG_GLOBAL", "/dev/null"),
            ("GIT_NO_REPLACE_OBJECTS", "1"),
            // A missing object must not start a program from the repository's configuration.
            ("GIT_NO_LAZY_FETCH", "1"),
            ("GIT_TERMINAL_PROMPT", "0"),
        ];
        command.envs(environment);
        if let Some(quarantine) = &self.quarantine {
            command.env("GIT_OBJECT_DIRECTORY", quarantine);
            command.env("GIT_ALTERNATE_OBJECT_DIRECTORIES", self.dir.join("objects"));
        }
        command
    }

    /// Builds a command that reads the system's configuration and that of this process's user, as over SSH.
    pub(crate) fn configured_command(&self) -> Command {
        let mut command = self.clean_command();
        for name in ACCOUNT_VARIABLES {
            match std::env::var_os(name) {
                Some(value) => command.env(name, value),
                None => command.env_remove(name),
            };
        }
        command
    }

    /// Builds `upload-pack` or `receive-pack`, to which the caller adds the path `.`. Hooks run, and clients
    /// may make partial clones. A mirror follows its forge, so the host's configuration does not apply to it.
    pub fn server_command(&self, service: &str, is_mirror: bool) -> Command {
        let mut command = if is_mirror { self.clean_command() } else { self.configured_command() };
        command
            .args(["-c", "safe.directory=*", "-c", "uploadpack.hideRefs=refs/velo/wanted"])
            .args(PARTIAL_CLONE_OPTIONS)
            .arg(service);
        command
    }

    /// Builds a command for callers that stream its input and output.
    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = self.clean_command();
        SETTINGS.iter().for_each(|setting| _ = command.args(["-c", setting]));
        command.arg("-c").arg(format!("core.fsync={FSYNC}")).args(arguments);
        command
    }

    /// Runs a command and returns its stdout.
    pub(crate) fn run(&self, arguments: &[&str], input: Input<'_>) -> Result<Vec<u8>, GitError> {
        self.run_into(arguments, input, None)
    }

    /// Runs a command, optionally with stdout redirected to a file.
    pub(crate) fn run_into(
        &self,
        arguments: &[&str],
        input: Input<'_>,
        target: Option<&File>,
    ) -> Result<Vec<u8>, GitError> {
        let io = || io_error(&self.dir);
        let target = target.map(File::try_clone).transpose().map_err(io())?;
        let stdin = if matches!(input, Input::Nothing) { Stdio::null() } else { Stdio::piped() };
        let mut command = self.command(arguments);
        command.stdin(stdin).stdout(target.map_or_else(Stdio::piped, Stdio::from)).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if self.dir.is_dir() => GitError::NotInstalled,
            _ => io()(error),
        })?;
        let stdin = child.stdin.take();
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let (captured, message) = std::thread::scope(|scope| {
            scope.spawn(move || {
                // If Git stops reading, its exit status reports the reason.
                let Some(mut stdin) = stdin else { return };
                let _ = match input {
                    Input::Nothing => Ok(()),
                    Input::Bytes(bytes) => stdin.write_all(bytes),
                    Input::Range(file, offset, size_bytes) => {
                        copy_range(file, offset, size_bytes, &mut stdin)
                    }
                };
            });
            let message = scope.spawn(move || stderr.map(stderr_tail).unwrap_or_default());
            let mut captured = Vec::new();
            let read =
                stdout.map_or(Ok(0), |stdout| stdout.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut captured));
            if read.is_err() || captured.len() as u64 > MAX_OUTPUT_BYTES {
                let _ = child.kill();
            }
            (read.map(|_| captured), message.join().unwrap_or_default())
        });
        let status = child.wait().map_err(io())?;
        let captured = captured.map_err(io())?;
        // `for-each-ref` skips broken refs with a warning and succeeds. They must not be mistaken for deleted
        // refs.
        let complete = message.is_empty() || arguments.first() != Some(&"for-each-ref");
        if status.success() && complete {
            return Ok(captured);
        }
        let message = if message.is_empty() { status.to_string() } else { message };
        let command = arguments.iter().take(3).copied().collect::<Vec<_>>().join(" ");
        Err(GitError::Failed { command, dir: self.dir.clone(), message })
    }

    /// Runs a command that prints one line.
    pub(crate) fn run_line(&self, arguments: &[&str]) -> Result<String, GitError> {
        let output = self.run(arguments, Input::Nothing)?;
        Ok(String::from_utf8_lossy(&output).trim_end().to_owned())
    }

    /// Returns the hash algorithm of the repository.
    ///
    /// # Errors
    /// [`GitError`], also if the repository is shallow, partial or not bare.
    pub fn object_format(&self) -> Result<ObjectFormat, GitError> {
        let output = self.run_line(&[
            "rev-parse",
            "--is-bare-repository",
            "--is-shallow-repository",
            "--show-object-format",
        ])?;
        if self.run_line(&["config", "--local", "--get-regexp", r"^remote\..*\.promisor$"]).is_ok() {
            return Err(self.unusable("it is a partial clone: some of its objects are stored elsewhere"));
        }
        match output.lines().collect::<Vec<_>>()[..] {
            ["true", "false", format] => format.parse().map_err(|_| self.unusable(format!("the object format {format} is not known"))),
            ["false", ..] => Err(self.unusable("it has a working tree: only bare repositories are replicated (`git clone --mirror` makes one)")),
            ["true", "true", ..] => Err(self.unusable("it is shallow: `git fetch --unshallow` fetches the rest of its history")),
            _ => Err(self.unusable("this version of git does not report the object format")),
        }
    }

    /// Returns the value of a boolean key for clients, if it is set.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn switch(&self, key: &str) -> Result<Option<bool>, GitError> {
        let value = self.read_config(&["--bool", "--get", key])?;
        Ok((!value.is_empty()).then(|| value.trim_ascii_end() == b"true"))
    }

    /// Runs `git config` as a server would. The output is empty if no key matches.
    pub(crate) fn read_config(&self, arguments: &[&str]) -> Result<Vec<u8>, GitError> {
        let mut command = self.configured_command();
        let output = command.arg("config").args(arguments).stdin(Stdio::null()).output();
        let output = output.map_err(io_error(&self.dir))?;
        if matches!(output.status.code(), Some(0 | 1)) {
            return Ok(output.stdout);
        }
        let message = stderr_tail(output.stderr.as_slice());
        Err(GitError::Failed { command: "config".to_owned(), dir: self.dir.clone(), message })
    }

    /// Returns the branch that HEAD points to, even if it is unborn. Empty if HEAD is detached.
    pub fn head(&self) -> String {
        let output = self.run(&["symbolic-ref", "--quiet", "HEAD"], Input::Nothing).unwrap_or_default();
        // The log cannot represent a HEAD that is not UTF-8.
        String::from_utf8(output).unwrap_or_default().trim_end().to_owned()
    }

    /// Checks that all objects reachable from refs exist. A reachability bitmap makes this fast.
    ///
    /// # Errors
    /// [`GitError::Failed`] if an object is missing.
    pub fn check_connected(&self) -> Result<(), GitError> {
        let command = ["rev-list", "--objects", "--all", "--count", "--use-bitmap-index"];
        self.run(&command, Input::Nothing).map(drop)
    }

    /// Merges the small packs that updates add. No object is dropped.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn repack_if_needed(&self) -> Result<(), GitError> {
        const MAX_PACKS: usize = 50;
        let dir = self.dir.join("objects/pack");
        let files = std::fs::read_dir(&dir).map_err(io_error(&dir))?;
        let files: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
        let with_extension = |kind: &'static str| {
            files.iter().filter(move |path| path.extension().is_some_and(|extension| extension == kind))
        };
        // A `.keep` file left by a crash would exclude its pack from repacking forever.
        for keep in
            with_extension("keep").filter(|keep| std::fs::read(keep).is_ok_and(|text| text == KEEP_MARKER))
        {
            let age = std::fs::metadata(keep)
                .and_then(|file| file.modified())
                .ok()
                .and_then(|modified| modified.elapsed().ok());
            if age.is_some_and(|age| age > KEEP_LIFETIME) {
                let _ = std::fs::remove_file(keep);
            }
        }
        if with_extension("pack").count() > MAX_PACKS {
            self.run(repack_command(&self.run_line(&["version"])?), Input::Nothing)?;
            self.run(&["pack-refs", "--all"], Input::Nothing)?;
        }
        Ok(())
    }

    /// Returns whether this Git is known not to flush its refs, so that a power failure can undo a push.
    pub fn lacks_fsync(&self) -> bool {
        self.run_line(&["version"]).is_ok_and(|version| is_before(&version, [2, 36]))
    }
}

/// Returns whether this output of `git version` names an earlier version.
fn is_before(version: &str, release: [u32; 2]) -> bool {
    let number = version.trim_start_matches("git version ");
    let mut parts = number.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    parts.next().zip(parts.next()).is_some_and(|(major, minor)| [major, minor] < release)
}

/// Returns the repack command for this output of `git version`. It keeps unreachable objects, whose refs may
/// be about to arrive.
fn repack_command(version: &str) -> &'static [&'static str] {
    // These versions lack geometric repacking.
    if is_before(version, [2, 32]) {
        &["repack", "-a", "-d", "--keep-unreachable", "-q"]
    } else {
        &["repack", "--geometric=2", "-d", "-q"]
    }
}

/// Returns the last lines of a stream, using bounded memory.
pub(crate) fn stderr_tail(mut from: impl Read) -> String {
    let mut tail = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        tail.extend_from_slice(&buffer[..read]);
        let excess = tail.len().saturating_sub(MAX_STDERR_BYTES);
        tail.drain(..excess);
    }
    let message = String::from_utf8_lossy(&tail);
    // Dangling symbolic refs are harmless.
    let dangles = |line: &str| line.starts_with("warning: ignoring dangling symref ");
    let lines = message.lines().map(str::trim).filter(|line| !line.is_empty() && !dangles(line));
    let lines: Vec<&str> = lines.collect();
    lines[lines.len().saturating_sub(MAX_STDERR_LINES)..].join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repack_command_depends_on_the_git_version() {
        for old in ["git version 2.31.8", "git version 2.25.1", "git version 1.8.3.1"] {
            assert!(repack_command(old).contains(&"-a"), "{old}");
        }
        for new in [
            "git version 2.32.0",
            "git version 2.47.3",
            "git version 3.0.0-rc1",
            "git version 2.39.5 (Apple Git-154)",
        ] {
            assert!(repack_command(new).contains(&"--geometric=2"), "{new}");
        }
    }
}
