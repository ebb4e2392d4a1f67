//! Running `git`: in an environment of its own, with bounded output, and with errors that say what it said.

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;
use std::time::Duration;

use crate::ObjectFormat;
use crate::flush::FSYNC;

/// Where programs are when nobody says so.
const USUAL_PATH: &str = "/usr/local/bin:/usr/bin:/bin";
/// The most that is read of what a command prints, in bytes: a million refs.
const MAX_OUTPUT_BYTES: u64 = 256 << 20;
/// How much of its complaints is kept.
const MAX_COMPLAINT_BYTES: usize = 4 << 10;
/// And how many lines of them, the last ones.
pub(crate) const COMPLAINTS: usize = 6;
/// What every command is told. No hook runs for what Velo does itself, and nothing is tidied up behind its back.
const SETTINGS: [&str; 4] =
    ["core.hooksPath=/dev/null", "gc.auto=0", "maintenance.auto=false", "advice.graftFileDeprecated=false"];

/// What stands in the files that keep new packs from being repacked before refs point into them, and for how long that may take.
pub(crate) const KEEP: &[u8] = b"velo\n";
const KEPT_FOR: Duration = Duration::from_secs(3600);

/// Why something could not be done in a repository.
#[derive(Debug, thiserror::Error)]
pub enum GitError {
    /// There is no such program.
    #[error("`git` is not installed: install the package `git` on this node")]
    Missing,
    /// Git said no.
    #[error("`git {command}` in {dir} failed: {said}", dir = dir.display())]
    Refused {
        /// What was asked.
        command: String,
        /// Where.
        dir: PathBuf,
        /// What it said.
        said: String,
    },
    /// A file could not be used.
    #[error("{path}: {source}", path = path.display())]
    Io {
        /// Which.
        path: PathBuf,
        /// Why.
        source: io::Error,
    },
    /// The repository is not what can be replicated, or answered something else than expected.
    #[error("{dir}: {why}", dir = dir.display())]
    Unfit {
        /// Which.
        dir: PathBuf,
        /// Why.
        why: String,
    },
}

/// Where `git` is. A process that has a path is started without a copy of this one's page tables, which takes longer than most of what git does here.
pub fn git_program() -> PathBuf {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    if let Some(found) = FOUND.get() {
        return found.clone();
    }
    let path = std::env::var_os("PATH").unwrap_or_else(|| USUAL_PATH.into());
    let found = std::env::split_paths(&path).map(|dir| dir.join("git")).find(|git| git.is_file());
    // Where there is none yet, it may be installed later.
    found.map_or_else(|| "git".into(), |found| FOUND.get_or_init(|| found).clone())
}

pub(crate) fn io_error(path: &Path) -> impl FnOnce(io::Error) -> GitError {
    let path = path.to_owned();
    move |source| GitError::Io { path, source }
}

/// What a command reads.
pub(crate) enum Input<'a> {
    Nothing,
    Bytes(&'a [u8]),
    /// A part of a file: where it begins, and its size.
    Part(&'a File, u64, u64),
}

/// Copies a part of a file, whatever position the descriptor has: it may be shared.
pub(crate) fn copy_part(file: &File, mut at: u64, size_bytes: u64, to: &mut impl Write) -> io::Result<()> {
    let end = at + size_bytes;
    let mut buffer = vec![0; 256 << 10];
    while at < end {
        let most = usize::try_from(end - at).unwrap_or(usize::MAX).min(buffer.len());
        match file.read_at(&mut buffer[..most], at)? {
            0 => return Err(io::ErrorKind::UnexpectedEof.into()),
            read => {
                to.write_all(&buffer[..read])?;
                at += read as u64;
            }
        }
    }
    Ok(())
}

/// A repository, as `git` works in it.
#[derive(Debug, Clone)]
pub struct Git {
    pub(crate) dir: PathBuf,
    /// Where new objects go instead of the repository.
    pub(crate) quarantine: Option<PathBuf>,
}

impl Git {
    /// The bare repository in this folder; nothing is looked at yet.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self { dir: dir.into(), quarantine: None }
    }

    /// Its folder.
    pub fn dir(&self) -> &Path {
        &self.dir
    }

    pub(crate) fn unfit(&self, reason: impl Into<String>) -> GitError {
        GitError::Unfit { dir: self.dir.clone(), why: reason.into() }
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(git_program());
        command.env_clear().current_dir(&self.dir).env("GIT_DIR", &self.dir);
        command.env("PATH", std::env::var_os("PATH").unwrap_or_else(|| USUAL_PATH.into()));
        let plain = [
            ("LC_ALL", "C"),
            ("HOME", "/nonexistent"),
            ("GIT_CONFIG_NOSYSTEM", "1"),
            ("GIT_CONFIG_GLOBAL", "/dev/null"),
            ("GIT_NO_REPLACE_OBJECTS", "1"),
            // Nothing that the repository's own configuration names is run for objects that are missing.
            ("GIT_NO_LAZY_FETCH", "1"),
            ("GIT_TERMINAL_PROMPT", "0"),
        ];
        command.envs(plain);
        if let Some(quarantine) = &self.quarantine {
            command.env("GIT_OBJECT_DIRECTORY", quarantine);
            command.env("GIT_ALTERNATE_OBJECT_DIRECTORIES", self.dir.join("objects"));
        }
        SETTINGS.iter().for_each(|setting| _ = command.args(["-c", setting]));
        command.arg("-c").arg(format!("core.fsync={FSYNC}")).args(arguments);
        command
    }

    /// Runs a command; what it printed.
    pub(crate) fn run(&self, arguments: &[&str], input: Input<'_>) -> Result<Vec<u8>, GitError> {
        self.run_into(arguments, input, None)
    }

    /// The same; what it prints may go into a file.
    pub(crate) fn run_into(
        &self,
        arguments: &[&str],
        input: Input<'_>,
        output: Option<&File>,
    ) -> Result<Vec<u8>, GitError> {
        let io = || io_error(&self.dir);
        let output = output.map(File::try_clone).transpose().map_err(io())?;
        let stdin = if matches!(input, Input::Nothing) { Stdio::null() } else { Stdio::piped() };
        let mut command = self.command(arguments);
        command.stdin(stdin).stdout(output.map_or_else(Stdio::piped, Stdio::from)).stderr(Stdio::piped());
        let mut child = command.spawn().map_err(|error| match error.kind() {
            io::ErrorKind::NotFound if self.dir.is_dir() => GitError::Missing,
            _ => io()(error),
        })?;
        let (stdin, stdout, stderr) = (child.stdin.take(), child.stdout.take(), child.stderr.take());
        let (printed, said) = std::thread::scope(|scope| {
            scope.spawn(move || {
                // Where git stops to read, its status says why.
                let Some(mut stdin) = stdin else { return };
                let _ = match input {
                    Input::Nothing => Ok(()),
                    Input::Bytes(bytes) => stdin.write_all(bytes),
                    Input::Part(file, at, size_bytes) => copy_part(file, at, size_bytes, &mut stdin),
                };
            });
            let said = scope.spawn(move || stderr.map(last_words).unwrap_or_default());
            let mut printed = Vec::new();
            let read =
                stdout.map_or(Ok(0), |stdout| stdout.take(MAX_OUTPUT_BYTES + 1).read_to_end(&mut printed));
            if read.is_err() || printed.len() as u64 > MAX_OUTPUT_BYTES {
                let _ = child.kill();
            }
            (read.map(|_| printed), said.join().unwrap_or_default())
        });
        let status = child.wait().map_err(io())?;
        let printed = printed.map_err(io())?;
        // A list of refs leaves out what is broken, says so and ends well; what is left out would be taken for deleted.
        let whole = said.is_empty() || arguments.first() != Some(&"for-each-ref");
        if status.success() && whole {
            return Ok(printed);
        }
        let said = if said.is_empty() { status.to_string() } else { said };
        let command = arguments.iter().take(3).copied().collect::<Vec<_>>().join(" ");
        Err(GitError::Refused { command, dir: self.dir.clone(), said })
    }

    /// Runs a command that prints one line.
    pub(crate) fn line(&self, arguments: &[&str]) -> Result<String, GitError> {
        let printed = self.run(arguments, Input::Nothing)?;
        Ok(String::from_utf8_lossy(&printed).trim_end().to_owned())
    }

    /// The hash that it uses.
    ///
    /// # Errors
    /// [`GitError`], also where this is no bare repository, or one that lacks a part of its history.
    pub fn format(&self) -> Result<ObjectFormat, GitError> {
        let said = self.line(&[
            "rev-parse",
            "--is-bare-repository",
            "--is-shallow-repository",
            "--show-object-format",
        ])?;
        if self.line(&["config", "--local", "--get-regexp", r"^remote\..*\.promisor$"]).is_ok() {
            return Err(self.unfit("it is a partial clone: some of its objects are stored elsewhere"));
        }
        match said.lines().collect::<Vec<_>>()[..] {
            ["true", "false", format] => format.parse().map_err(|_| self.unfit(format!("the object format {format} is not known"))),
            ["false", ..] => Err(self.unfit("it has a working tree: only bare repositories are replicated (`git clone --mirror` makes one)")),
            ["true", "true", ..] => Err(self.unfit("it is shallow: `git fetch --unshallow` fetches the rest of its history")),
            _ => Err(self.unfit("this version of git does not say which object format it has")),
        }
    }

    /// The branch that HEAD points to, also where there is none of that name yet; empty where HEAD is detached.
    pub fn head(&self) -> String {
        let printed = self.run(&["symbolic-ref", "--quiet", "HEAD"], Input::Nothing).unwrap_or_default();
        // A name that is not UTF-8 has no place in the log.
        String::from_utf8(printed).unwrap_or_default().trim_end().to_owned()
    }

    /// Makes sure that everything that its refs need is there; where it has a bitmap of what can be reached, that says so at once.
    ///
    /// # Errors
    /// [`GitError::Refused`] with what is missing.
    pub fn check_connected(&self) -> Result<(), GitError> {
        let command = ["rev-list", "--objects", "--all", "--count", "--use-bitmap-index"];
        self.run(&command, Input::Nothing).map(drop)
    }

    /// Joins small packs, which come with every update. Nothing is dropped.
    ///
    /// # Errors
    /// [`GitError`].
    pub fn tidy(&self) -> Result<(), GitError> {
        const MANY: usize = 50;
        let dir = self.dir.join("objects/pack");
        let files = std::fs::read_dir(&dir).map_err(io_error(&dir))?;
        let files: Vec<PathBuf> = files.flatten().map(|file| file.path()).collect();
        let of_kind = |kind: &'static str| {
            files.iter().filter(move |path| path.extension().is_some_and(|of| of == kind))
        };
        // What a crash has left of a quarantine would keep its packs apart for ever.
        for keep in of_kind("keep").filter(|keep| std::fs::read(keep).is_ok_and(|text| text == KEEP)) {
            let age = std::fs::metadata(keep)
                .and_then(|file| file.modified())
                .ok()
                .and_then(|at| at.elapsed().ok());
            if age.is_some_and(|age| age > KEPT_FOR) {
                let _ = std::fs::remove_file(keep);
            }
        }
        if of_kind("pack").count() > MANY {
            self.run(joining(&self.line(&["version"])?), Input::Nothing)?;
            self.run(&["pack-refs", "--all"], Input::Nothing)?;
        }
        Ok(())
    }
}

/// The command that joins packs in this version of Git (as `git version` names it). It drops nothing: objects that no ref needs may be on their way.
fn joining(version: &str) -> &'static [&'static str] {
    let number = version.trim_start_matches("git version ");
    let mut parts = number.split('.').map(|part| part.parse::<u32>().unwrap_or(0));
    match (parts.next(), parts.next()) {
        // Those do not know how to leave the large packs alone.
        (Some(major), Some(minor)) if (major, minor) < (2, 32) => {
            &["repack", "-a", "-d", "--keep-unreachable", "-q"]
        }
        _ => &["repack", "--geometric=2", "-d", "-q"],
    }
}

/// The end of what somebody says, without more memory than that.
pub(crate) fn last_words(mut from: impl Read) -> String {
    let (mut kept, mut buffer) = (Vec::new(), [0; 4096]);
    while let Ok(read @ 1..) = from.read(&mut buffer) {
        kept.extend_from_slice(&buffer[..read]);
        let excess = kept.len().saturating_sub(MAX_COMPLAINT_BYTES);
        kept.drain(..excess);
    }
    let said = String::from_utf8_lossy(&kept);
    // A symbolic ref whose target does not exist, or not yet, is no ref.
    let dangles = |line: &str| line.starts_with("warning: ignoring dangling symref ");
    let lines = said.lines().map(str::trim).filter(|line| !line.is_empty() && !dangles(line));
    let lines: Vec<&str> = lines.collect();
    lines[lines.len().saturating_sub(COMPLAINTS)..].join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn packs_are_joined_as_the_version_of_git_can() {
        for old in ["git version 2.31.8", "git version 2.25.1", "git version 1.8.3.1"] {
            assert!(joining(old).contains(&"-a"), "{old}");
        }
        for new in [
            "git version 2.32.0",
            "git version 2.47.3",
            "git version 3.0.0-rc1",
            "git version 2.39.5 (Apple Git-154)",
        ] {
            assert!(joining(new).contains(&"--geometric=2"), "{new}");
        }
    }
}
