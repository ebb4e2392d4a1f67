//! Temporary files, which hold content next to its final name until it is complete.
//!
//! | name | owner |
//! |---|---|
//! | `.velo-CONTENT-NAME-RUN.part` | one run; a copy from the store, which is not resumed |
//! | `.velo-CONTENT-NAME.part` | the run that has locked it; the next run resumes it |
//!
//! CONTENT is a prefix of the blob's id, and NAME a prefix of the hash of the final name. [`sweep`] removes
//! the leftovers of killed runs. Small copies are not locked, because locking thousands of files costs more
//! than rewriting one, so a run repeats a copy that was swept. An update protects all its staged copies with
//! one [`RunLock`].

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;
use std::sync::OnceLock;

use rustix::fs::{AtFlags, Dir, FileType, FlockOperation, Mode, OFlags, Stat};
use rustix::io::Errno;
use velo_object::BlobId;

const PREFIX: &str = ".velo-";
const SUFFIX: &str = ".part";
const CONTENT_DIGITS: usize = 24;
const NAME_DIGITS: usize = 8;

/// The name that is the same in every run.
pub fn shared_name(blob: &BlobId, name: &OsStr) -> OsString {
    format!("{PREFIX}{}-{}{SUFFIX}", content_digits(blob), name_hash_prefix(name)).into()
}

/// The name that only this run uses.
pub fn private_name(blob: &BlobId, name: &OsStr) -> OsString {
    name_of_run(blob, name, current_run_id())
}

fn current_run_id() -> &'static str {
    static RUN: OnceLock<String> = OnceLock::new();
    RUN.get_or_init(|| {
        let mut random = [0; 8];
        // Fall back to the process id and the time.
        if getrandom::fill(&mut random).is_err() {
            let now = std::time::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_nanos() as u64);
            random = (now ^ u64::from(std::process::id()) << 40).to_le_bytes();
        }
        hex::encode(random)
    })
}

/// The part of a temporary name that identifies the content.
pub fn content_digits(blob: &BlobId) -> String {
    blob.to_hex()[..CONTENT_DIGITS].to_owned()
}

/// Whether this is the name of a temporary file of `velo get`.
pub fn is_temporary(name: &[u8]) -> bool {
    str::from_utf8(name).is_ok_and(|name| Leftover::parse(name).is_some())
}

fn name_of_run(blob: &BlobId, name: &OsStr, run: &str) -> OsString {
    format!("{PREFIX}{}-{}-{run}{SUFFIX}", content_digits(blob), name_hash_prefix(name)).into()
}

fn name_hash_prefix(name: &OsStr) -> String {
    BlobId::of(name.as_bytes()).to_hex()[..NAME_DIGITS].to_owned()
}

/// Creates a file under a name of this run, and replaces the leftover of a failed attempt.
pub fn recreate<T>(
    dir: BorrowedFd<'_>,
    temporary: &OsStr,
    create: impl Fn() -> Result<T, Errno>,
) -> Result<T, Errno> {
    match create() {
        Err(Errno::EXIST) => {
            rustix::fs::unlinkat(dir, temporary, AtFlags::empty())?;
            create()
        }
        result => result,
    }
}

/// A lock file that protects this run's temporary files from [`sweep`], in its directory and below.
#[derive(Debug)]
pub struct RunLock {
    dir: OwnedFd,
    _file: OwnedFd,
}

impl RunLock {
    fn name(run: &str) -> OsString {
        name_of_run(&BlobId::of(b""), OsStr::new(""), run)
    }

    /// Creates the file in `dir`.
    pub fn acquire(dir: BorrowedFd<'_>) -> std::io::Result<Self> {
        let dir = dir.try_clone_to_owned()?;
        let name = Self::name(current_run_id());
        let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
        loop {
            let file = rustix::fs::openat(&dir, &name, flags, Mode::from_raw_mode(0o644))?;
            // Without support for locks, the existence of the file protects the run.
            let _ = rustix::fs::flock(&file, FlockOperation::LockExclusive);
            // Another run may have swept the file before it was locked.
            if rustix::fs::statat(&dir, &name, AtFlags::SYMLINK_NOFOLLOW).is_ok() {
                return Ok(Self { dir, _file: file });
            }
        }
    }

    /// Whether a run holds its lock in `dir` or above.
    fn is_held(dir: BorrowedFd<'_>, run: &str) -> bool {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        let mut ancestor = std::path::PathBuf::from(".");
        let mut previous = None;
        while let Ok(stat) = rustix::fs::statat(dir, &ancestor, AtFlags::empty())
            && previous.replace(stat).is_none_or(|below| !same_file(&below, &stat))
        {
            if let Ok(file) = rustix::fs::openat(dir, ancestor.join(Self::name(run)), flags, Mode::empty()) {
                return rustix::fs::flock(file, FlockOperation::NonBlockingLockShared).is_err();
            }
            ancestor.push("..");
        }
        false
    }
}

impl Drop for RunLock {
    fn drop(&mut self) {
        let _ = rustix::fs::unlinkat(&self.dir, Self::name(current_run_id()), AtFlags::empty());
    }
}

/// A file to receive into. Its lock has a separate descriptor, because velod may keep the file open after
/// this run ends.
#[derive(Debug)]
pub struct ReceiveFile {
    pub file: File,
    pub name: OsString,
    /// To be kept open for as long as the file is used.
    pub lock: OwnedFd,
}

/// Opens the resumable temporary file of a blob, or a private one if another run uses it.
pub fn receive(dir: BorrowedFd<'_>, blob: &BlobId, name: &OsStr, mode: Mode) -> Result<ReceiveFile, Errno> {
    let flags = OFlags::RDWR | OFlags::CREATE | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let shared = shared_name(blob, name);
    // Another user's file or a link is left alone.
    if let Ok(lock) = rustix::fs::openat(dir, &shared, flags, mode)
        && try_claim(dir, &shared, lock.as_fd()).unwrap_or(false)
        && let Ok(file) = rustix::fs::openat(dir, &shared, flags - OFlags::CREATE, Mode::empty())
        && same_file(&rustix::fs::fstat(&file)?, &rustix::fs::fstat(&lock)?)
    {
        return Ok(ReceiveFile { file: File::from(file), name: shared, lock });
    }
    let private_file_name = private_name(blob, name);
    loop {
        let lock = recreate(dir, &private_file_name, || {
            rustix::fs::openat(dir, &private_file_name, flags | OFlags::EXCL, mode)
        })?;
        // Another run can sweep the file until it is locked. A sweep holds the lock while it unlinks.
        let _ = rustix::fs::flock(&lock, FlockOperation::LockExclusive);
        match rustix::fs::openat(dir, &private_file_name, flags - OFlags::CREATE, Mode::empty()) {
            Err(Errno::NOENT) => {}
            file => return Ok(ReceiveFile { file: File::from(file?), name: private_file_name, lock }),
        }
    }
}

/// Returns the bytes already allocated to the resumable temporary file.
pub fn received_bytes(dir: BorrowedFd<'_>, name: &OsStr, blob: &BlobId) -> u64 {
    let stat = rustix::fs::statat(dir, shared_name(blob, name), AtFlags::SYMLINK_NOFOLLOW);
    stat.map_or(0, |stat| stat.st_blocks as u64 * 512)
}

/// Removes a temporary file into which nothing was received.
pub fn remove_if_empty(dir: BorrowedFd<'_>, name: &OsStr, file: BorrowedFd<'_>) {
    if let Ok(open_stat) = rustix::fs::fstat(file)
        && rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|path_stat| same_file(&path_stat, &open_stat))
        && (open_stat.st_blocks == 0 || super::pages::is_only_allocated(file))
    {
        let _ = rustix::fs::unlinkat(dir, name, AtFlags::empty());
    }
}

/// Marks a file as in use, if the file system supports locks.
pub fn lock_file(file: BorrowedFd<'_>) {
    let _ = rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive);
}

/// Locks a file. Returns whether it is a regular file of this user that no other run uses.
fn try_claim(dir: BorrowedFd<'_>, name: &OsStr, file: BorrowedFd<'_>) -> Result<bool, Errno> {
    let stat = rustix::fs::fstat(file)?;
    let plain = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_nlink == 1;
    if !plain || stat.st_uid != rustix::process::geteuid().as_raw() {
        return Ok(false);
    }
    lock_named(dir, name, file)
}

/// Locks a file, and returns whether it still has this name.
fn lock_named(dir: BorrowedFd<'_>, name: &OsStr, file: BorrowedFd<'_>) -> Result<bool, Errno> {
    rustix::fs::flock(file, FlockOperation::NonBlockingLockExclusive)?;
    // Another run may have renamed the file before it was locked.
    Ok(same_file(&rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?, &rustix::fs::fstat(file)?))
}

fn same_file(a: &Stat, b: &Stat) -> bool {
    (a.st_dev, a.st_ino) == (b.st_dev, b.st_ino)
}

/// A temporary file that was found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Leftover<'a> {
    /// See [`content_digits`].
    pub content: &'a str,
    run: Option<&'a str>,
    name: &'a str,
    /// Whether the next run can resume it.
    pub shared: bool,
}

impl<'a> Leftover<'a> {
    fn parse(file_name: &'a str) -> Option<Self> {
        let mut parts = file_name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split('-');
        let content = parts.next()?;
        let name = parts.next()?;
        let run = parts.next();
        let has_valid_shape =
            content.len() == CONTENT_DIGITS && name.len() == NAME_DIGITS && parts.next().is_none();
        let is_hex = [content, name, run.unwrap_or("")].concat().bytes().all(|byte| byte.is_ascii_hexdigit());
        (has_valid_shape && is_hex).then_some(Self { content, run, name, shared: run.is_none() })
    }

    /// Returns whether `name` is the file's final name.
    pub fn is_for(&self, name: &[u8]) -> bool {
        name_hash_prefix(OsStr::from_bytes(name)) == self.name
    }

    /// Returns whether the file was created for `blob`.
    pub fn holds(&self, blob: &BlobId) -> bool {
        blob.to_hex().starts_with(self.content)
    }
}

/// Removes the unused temporary files that the predicate selects. Fails only if the directory cannot be read.
pub fn sweep(dir: BorrowedFd<'_>, is_obsolete: impl Fn(&Leftover<'_>) -> bool) -> Result<(), Errno> {
    let mut live_runs = HashMap::new();
    for entry in Dir::read_from(dir)? {
        let entry = entry?;
        let Ok(name) = entry.file_name().to_str() else { continue };
        let Some(leftover) = Leftover::parse(name).filter(&is_obsolete) else { continue };
        let is_live =
            |run: &str| *live_runs.entry(run.to_owned()).or_insert_with(|| RunLock::is_held(dir, run));
        if !leftover.run.is_some_and(is_live) {
            let _ = remove_unused(dir, OsStr::new(name));
        }
    }
    Ok(())
}

fn remove_unused(dir: BorrowedFd<'_>, name: &OsStr) -> Result<(), Errno> {
    let flags = OFlags::RDWR | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let stat = rustix::fs::statat(dir, name, AtFlags::SYMLINK_NOFOLLOW)?;
    // A file that is just being removed has no links, and a new one may take its name.
    let is_copy = FileType::from_raw_mode(stat.st_mode) == FileType::RegularFile && stat.st_nlink <= 1;
    // Links are never locked.
    if is_copy {
        // A staged file already has the permissions and the owner of the file that it was to replace.
        let open = |flags| rustix::fs::openat(dir, name, flags, Mode::empty());
        let file = open(flags).or_else(|_| open(flags - OFlags::RDWR))?;
        let user = rustix::process::geteuid();
        if !(user.is_root() || user.as_raw() == stat.st_uid) || !lock_named(dir, name, file.as_fd())? {
            return Ok(());
        }
        return rustix::fs::unlinkat(dir, name, AtFlags::empty());
    }
    rustix::fs::unlinkat(dir, name, AtFlags::empty())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::{Read as _, Write as _};

    fn open(path: &std::path::Path) -> OwnedFd {
        rustix::fs::open(path, OFlags::RDONLY | OFlags::DIRECTORY, Mode::empty()).expect("a directory")
    }

    fn names(path: &std::path::Path) -> Vec<OsString> {
        let mut names: Vec<_> = std::fs::read_dir(path)
            .expect("a directory")
            .map(|entry| entry.expect("an entry").file_name())
            .collect();
        names.sort();
        names
    }

    #[test]
    fn concurrent_runs_use_separate_files_and_a_later_run_resumes() {
        let path = tempfile::tempdir().expect("a directory");
        let dir = open(path.path());
        let blob = BlobId::of(b"x");
        let name = OsStr::new("file");
        let mode = Mode::from_raw_mode(0o600);
        let mut first = receive(dir.as_fd(), &blob, name, mode).expect("a file");
        first.file.write_all(b"half").expect("written");
        let second = receive(dir.as_fd(), &blob, name, mode).expect("a file");
        assert_eq!(first.name, shared_name(&blob, name));
        assert_ne!(first.name, second.name);
        // Files of live runs are not swept.
        sweep(dir.as_fd(), |_| true).expect("swept");
        assert_eq!(names(path.path()).len(), 2);

        // velod may hold the file for longer than the run that was killed.
        let held = first.file.try_clone().expect("a descriptor");
        drop((first, second));
        let mut third = receive(dir.as_fd(), &blob, name, mode).expect("a file");
        let mut content = String::new();
        third.file.read_to_string(&mut content).expect("readable");
        assert_eq!(
            (third.name.as_os_str(), content.as_str()),
            (shared_name(&blob, name).as_os_str(), "half")
        );
        sweep(dir.as_fd(), |leftover| !leftover.shared).expect("swept");
        assert_eq!(names(path.path()), [shared_name(&blob, name)]);
        drop((third, held));
        sweep(dir.as_fd(), |leftover| leftover.is_for(b"other")).expect("swept");
        assert_eq!(names(path.path()).len(), 1, "temporary files of other names are kept");
        sweep(dir.as_fd(), |leftover| leftover.is_for(b"file") && leftover.holds(&blob)).expect("swept");
        assert!(names(path.path()).is_empty());
    }

    #[test]
    fn a_run_lock_protects_staged_files_in_subdirectories() {
        let top = tempfile::tempdir().expect("a directory");
        let below = top.path().join("a/b");
        std::fs::create_dir_all(&below).expect("directories");
        std::fs::write(below.join(private_name(&BlobId::of(b"x"), OsStr::new("x"))), b"x").expect("a file");
        let remaining = |path: &std::path::Path| {
            sweep(open(path).as_fd(), |_| true).expect("swept");
            names(path).len()
        };
        let lock = RunLock::acquire(open(top.path()).as_fd()).expect("locked");
        assert_eq!((remaining(top.path()), remaining(&below)), (2, 1));
        drop(lock);
        assert_eq!((names(top.path()).len(), remaining(&below)), (1, 0));
    }

    #[test]
    fn parses_only_valid_temporary_names() {
        let blob = BlobId::of(b"x");
        for name in [shared_name(&blob, OsStr::new("a")), private_name(&blob, OsStr::new("a"))] {
            assert!(Leftover::parse(name.to_str().expect("valid UTF-8")).is_some(), "{name:?}");
        }
        for name in [".velo-notes.part", "velo", ".velo-.part", ".velo-1-2-3-4.part"] {
            assert_eq!(Leftover::parse(name), None, "{name}");
        }
    }

    #[test]
    fn a_concurrent_sweep_never_takes_a_received_file() {
        let scratch = tempfile::tempdir().expect("a directory");
        let dir = File::open(scratch.path()).expect("readable");
        let open = || receive(dir.as_fd(), &BlobId::of(b"a"), OsStr::new("a"), Mode::RWXU).expect("created");
        let _shared = open();
        std::thread::scope(|scope| {
            let receiver = scope.spawn(|| {
                for _ in 0..2000 {
                    let private = open();
                    std::fs::remove_file(scratch.path().join(&private.name)).expect("it has its name");
                }
            });
            while !receiver.is_finished() {
                sweep(dir.as_fd(), |_| true).expect("readable");
            }
        });
    }
}
