//! Removes the ref locks of killed processes. Git never removes them, and refuses to change a locked ref.

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::fs;
use std::os::unix::ffi::OsStringExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use rustix::io::Errno;

use crate::Git;
use crate::refs::decode_name;

/// Age at which a lock may be stale. Git holds locks only briefly.
const STALE_AGE: Duration = Duration::from_secs(10);
/// Replaces [`STALE_AGE`] if Git may run in another PID namespace or on another host.
const STALE_AGE_IF_HIDDEN: Duration = Duration::from_hours(1);
/// Maximum difference between file timestamps and the clock of process start times.
const TIMESTAMP_TOLERANCE: Duration = Duration::from_millis(100);
/// Polling interval for a possibly stale lock.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// The initial PID namespace, in which all processes are visible (`PROC_PID_INIT_INO` in the kernel).
const INITIAL_PID_NAMESPACE: &str = "pid:[4026531836]";
/// Maximum nesting depth of refs.
const MAX_DEPTH: u32 = 64;

fn modified(lock: &Path) -> Option<SystemTime> {
    fs::metadata(lock).and_then(|file| file.modified()).ok()
}

fn age(lock: &Path) -> Option<Duration> {
    modified(lock)?.elapsed().ok()
}

/// Returns whether a lock's timestamp is in the future because the clock was set back. Its age is then
/// unknown.
fn is_from_the_future(lock: &Path) -> bool {
    modified(lock)
        .is_some_and(|modified| modified.elapsed().is_err_and(|ahead| ahead.duration() >= STALE_AGE))
}

/// Collects the lock files below a directory.
fn collect_locks(dir: &Path, depth: u32, locks: &mut Vec<PathBuf>) {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    for entry in entries {
        let path = entry.path();
        if depth < MAX_DEPTH && entry.file_type().is_ok_and(|kind| kind.is_dir()) {
            collect_locks(&path, depth + 1, locks);
        } else if path.extension().is_some_and(|kind| kind == "lock") {
            locks.push(path);
        }
    }
}

/// Returns whether all processes that may use this directory are visible.
pub(crate) fn all_processes_visible(dir: &Path) -> bool {
    // If other users' processes are hidden, so is process 1.
    let in_host_namespace = Path::new("/proc/1").exists()
        && fs::read_link("/proc/self/ns/pid")
            .is_ok_and(|namespace| namespace == Path::new(INITIAL_PID_NAMESPACE));
    in_host_namespace && velo_files::disk::is_shared(dir).is_ok_and(|shared| !shared)
}

/// Long-running Git commands that change no refs.
const READ_ONLY_COMMANDS: [&str; 3] = ["upload-pack", "git-upload-pack", "pack-objects"];

/// Returns the start time of a process. A delay in this function makes it earlier, never later.
fn start_time(process: &Path) -> Option<SystemTime> {
    let stat = fs::read_to_string(process.join("stat")).ok()?;
    // The program name in parentheses may contain any character.
    let start: f64 = stat.rsplit_once(") ")?.1.split(' ').nth(19)?.parse().ok()?;
    let now = SystemTime::now();
    let uptime = rustix::time::clock_gettime(rustix::time::ClockId::Boottime);
    let start = Duration::from_secs_f64(start / rustix::param::clock_ticks_per_second() as f64);
    now.checked_sub(Duration::try_from(uptime).ok()?.saturating_sub(start))
}

/// Returns the start time of the oldest Git process that may be changing refs in a repository. It cannot hold
/// a lock older than itself.
fn oldest_git_start(dir: &Path) -> Option<SystemTime> {
    let inode = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino()));
    let repository_inode = inode(dir).ok();
    let may_hold_locks = |process: &Path| {
        let name = fs::read_to_string(process.join("comm")).unwrap_or_default();
        // `git daemon` leaves all work to child processes.
        if name.trim_end() != "git" && !name.starts_with("git-") || name.starts_with("git-daemon") {
            return false;
        }
        let arguments = fs::read(process.join("cmdline")).unwrap_or_default();
        if arguments
            .split(|byte| *byte == 0)
            .any(|word| READ_ONLY_COMMANDS.iter().any(|reader| reader.as_bytes() == word))
        {
            return false;
        }
        if String::from_utf8_lossy(&arguments).contains(&*dir.to_string_lossy()) {
            return true;
        }
        let cwd = process.join("cwd");
        match inode(&cwd) {
            // Compare inodes too, because the repository has a different path in another container.
            Ok(file) => {
                Some(file) == repository_inode || fs::read_link(cwd).is_ok_and(|cwd| cwd.starts_with(dir))
            }
            // An exiting process has no working directory.
            Err(error) => {
                error.kind() != std::io::ErrorKind::NotFound
                    && error.raw_os_error() != Some(Errno::SRCH.raw_os_error())
            }
        }
    };
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten().map(|process| process.path());
    let git_processes = processes.filter(|process| may_hold_locks(process));
    git_processes.map(|process| start_time(&process).unwrap_or(SystemTime::UNIX_EPOCH)).min()
}

/// The state of a lock file.
#[derive(Debug, PartialEq, Eq)]
enum LockState {
    /// It is gone, or a process may hold it.
    PossiblyHeld,
    /// No visible process can hold it, but it is too recent to remove.
    Recent,
    /// It is stale.
    Abandoned,
}

/// Classifies a lock, given the start time of the oldest Git process in the repository.
fn classify(lock: &Path, oldest_process: Option<SystemTime>, min_age: Duration) -> LockState {
    let Some(modified) = modified(lock) else { return LockState::PossiblyHeld };
    if oldest_process.is_some_and(|start| modified >= start - TIMESTAMP_TOLERANCE) {
        return LockState::PossiblyHeld;
    }
    match modified.elapsed().ok() {
        Some(age) if age >= min_age => LockState::Abandoned,
        Some(_) => LockState::Recent,
        None if oldest_process.is_none()
            && is_from_the_future(lock)
            && lock.parent().is_some_and(all_processes_visible) =>
        {
            LockState::Abandoned
        }
        None => LockState::PossiblyHeld,
    }
}

fn remove_abandoned_locks(dir: &Path, min_age: Duration) -> usize {
    let mut locks = vec![dir.join("HEAD.lock"), dir.join("packed-refs.lock")];
    collect_locks(&dir.join("refs"), 0, &mut locks);
    locks.retain(|lock| age(lock).is_some_and(|age| age >= min_age) || is_from_the_future(lock));
    if locks.is_empty() {
        return 0;
    }
    let oldest_process = oldest_git_start(dir);
    locks.retain(|lock| classify(lock, oldest_process, min_age) == LockState::Abandoned);
    locks.iter().filter(|lock| fs::remove_file(lock).is_ok()).count()
}

fn remove_when_stale(dir: &Path, mut locks: Vec<PathBuf>, wait: impl FnOnce()) {
    let start = Instant::now();
    let mut wait = Some(wait);
    loop {
        let oldest_process = oldest_git_start(dir);
        locks.retain(|lock| match classify(lock, oldest_process, STALE_AGE) {
            LockState::PossiblyHeld => false,
            LockState::Recent => true,
            LockState::Abandoned => {
                let _ = fs::remove_file(lock);
                false
            }
        });
        if locks.is_empty() || start.elapsed() > STALE_AGE {
            return;
        }
        wait.take().into_iter().for_each(|wait| wait());
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// The ref lock files of a repository.
#[derive(Debug)]
pub struct RefLocks<'a> {
    git: &'a Git,
}

impl<'a> RefLocks<'a> {
    /// Creates a handle without accessing the repository.
    pub fn new(git: &'a Git) -> Self {
        Self { git }
    }

    /// Removes old locks that no running Git process can hold. Returns their number.
    pub fn unlock_abandoned(&self) -> usize {
        let Ok(dir) = fs::canonicalize(self.git.dir()) else { return 0 };
        let min_age = if all_processes_visible(&dir) { STALE_AGE } else { STALE_AGE_IF_HIDDEN };
        remove_abandoned_locks(&dir, min_age)
    }

    /// Removes stale locks of refs that are about to change. If one is too recent, calls `wait` once and
    /// waits until it is old enough. A lock that may be held stays, and Git reports it.
    pub(crate) fn remove_stale(&self, refs: &BTreeSet<Vec<u8>>, wait: impl FnOnce()) {
        let Ok(dir) = fs::canonicalize(self.git.dir()) else { return };
        let locks = refs.iter().map(|name| {
            let lock = [name.as_slice(), b".lock"].concat();
            dir.join(OsString::from_vec(lock))
        });
        let locks: Vec<PathBuf> = locks.filter(|lock| lock.exists()).collect();
        if !locks.is_empty() && all_processes_visible(&dir) {
            remove_when_stale(&dir, locks, wait);
        }
    }

    /// Removes the locks of a dead process: those of these refs that are at least as old as its transaction.
    pub fn unlock_after_crash(&self, refs: &[&str], transaction_age: Duration) {
        let mut names: Vec<Vec<u8>> = refs.iter().map(|name| decode_name(name)).collect();
        // Git locks HEAD only if HEAD points to one of these refs. Otherwise another process owns
        // `HEAD.lock`.
        if names.contains(&self.git.head().into_bytes()) {
            names.push(b"HEAD".to_vec());
        }
        names.into_iter().for_each(|name| self.remove_lock_if_old(OsString::from_vec(name), transaction_age));
    }

    /// Removes a dead process's lock of `packed-refs`. Call it only if the transaction deletes a ref. Git
    /// does not take this lock for other changes, so it could belong to a running `git pack-refs`.
    pub fn unlock_packed_after_crash(&self, transaction_age: Duration) {
        self.remove_lock_if_old("packed-refs".into(), transaction_age);
    }

    /// Removes the lock of a file if the lock is at least `min_age` old.
    fn remove_lock_if_old(&self, mut name: OsString, min_age: Duration) {
        name.push(".lock");
        let lock = self.git.dir().join(name);
        if age(&lock).is_some_and(|age| age >= min_age) {
            let _ = fs::remove_file(lock);
        }
    }

    /// Removes the lock named in a Git error if it is at least `min_age` old. Returns whether it did.
    pub(crate) fn remove_reported_lock(&self, message: &str, min_age: Duration) -> bool {
        let lock =
            message.split('\'').find(|part| part.ends_with(".lock") && part.starts_with('/')).map(Path::new);
        let lock = lock.filter(|lock| lock.starts_with(self.git.dir()));
        lock.filter(|lock| age(lock).is_some_and(|age| age >= min_age))
            .is_some_and(|lock| fs::remove_file(lock).is_ok())
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::process::{Child, Command, Stdio};

    use super::*;

    /// A repository with locks of this age.
    fn locked(names: &[&str], seconds: u64) -> (tempfile::TempDir, Git) {
        let dir = tempfile::tempdir().expect("a folder");
        fs::create_dir_all(dir.path().join("refs/heads")).expect("created");
        for name in names {
            let lock = File::create(dir.path().join(format!("{name}.lock"))).expect("created");
            lock.set_modified(SystemTime::now() - Duration::from_secs(seconds)).expect("owned by the test");
        }
        let git = Git::new(dir.path());
        (dir, git)
    }

    #[test]
    fn a_lock_from_the_future_is_abandoned_only_if_no_git_can_hold_it() {
        let (dir, _) = locked(&[], 0);
        let lock = dir.path().join("HEAD.lock");
        File::create(&lock)
            .expect("created")
            .set_modified(SystemTime::now() + STALE_AGE_IF_HIDDEN)
            .expect("owned by the test");
        assert_eq!(classify(&lock, Some(SystemTime::now()), STALE_AGE), LockState::PossiblyHeld);
        assert_eq!(
            classify(&lock, None, STALE_AGE) == LockState::Abandoned,
            all_processes_visible(dir.path())
        );
    }

    /// A process with a Git-like name that runs in a directory.
    struct FakeGit(Child);

    impl FakeGit {
        fn new(dir: &Path, arguments: &[&str]) -> Self {
            let program = dir.join("git-held");
            // A copy cannot be executed while the child of another test has inherited its descriptor.
            std::os::unix::fs::symlink("/bin/sleep", &program).expect("a program");
            let child = Command::new(&program).args(arguments).current_dir(dir).stdin(Stdio::null()).spawn();
            let child = child.expect("the process is running");
            // The kernel updates the process name shortly after the spawn.
            let name = format!("/proc/{}/comm", child.id());
            while fs::read_to_string(&name).expect("the process is running").trim_end() != "git-held" {
                std::thread::yield_now();
            }
            Self(child)
        }
    }

    impl Drop for FakeGit {
        fn drop(&mut self) {
            self.0.kill().and_then(|()| self.0.wait()).expect("owned by the test");
        }
    }

    #[test]
    fn keeps_locks_that_a_running_process_may_hold() {
        let (dir, _) = locked(&["refs/heads/main", "packed-refs"], 60);
        assert_eq!(
            remove_abandoned_locks(dir.path(), STALE_AGE_IF_HIDDEN),
            0,
            "in another container it may be held"
        );
        let oldest_process = FakeGit::new(dir.path(), &["600"]);
        fs::write(dir.path().join("refs/heads/new.lock"), "").expect("created a recent lock");
        assert_eq!(remove_abandoned_locks(dir.path(), Duration::ZERO), 2, "these are older than the process");
        assert!(dir.path().join("refs/heads/new.lock").exists());
        drop(oldest_process);
        assert_eq!(remove_abandoned_locks(dir.path(), Duration::ZERO), 1);
    }

    #[test]
    fn locks_of_a_killed_push_are_removed() {
        let (dir, _) = locked(&["refs/heads/old"], 60);
        let lock = |name: &str| dir.path().join(format!("refs/heads/{name}.lock"));
        let young = File::create(lock("young")).expect("created");
        young
            .set_modified(SystemTime::now() - (STALE_AGE - Duration::from_secs(1)))
            .expect("owned by the test");
        let mut waited = false;
        remove_when_stale(dir.path(), vec![lock("old"), lock("young")], || waited = true);
        assert!(waited && !lock("old").exists() && !lock("young").exists());
        let _running_git = FakeGit::new(dir.path(), &["600"]);
        File::create(lock("held")).expect("created");
        remove_when_stale(dir.path(), vec![lock("held")], || panic!("must not wait for a held lock"));
        assert!(lock("held").exists());
    }

    #[test]
    fn recovery_removes_only_the_locks_of_its_transaction() {
        let (dir, git) = locked(&["refs/heads/a", "refs/heads/b", "HEAD", "packed-refs"], 60);
        // The minimum that Git accepts as a repository.
        fs::create_dir(dir.path().join("objects")).expect("created");
        fs::write(dir.path().join("HEAD"), "ref: refs/heads/a\n").expect("created");
        fs::write(dir.path().join("refs/heads/c.lock"), "").expect("created a recent lock");
        let existing = || {
            ["refs/heads/a", "refs/heads/b", "refs/heads/c", "HEAD", "packed-refs"]
                .map(|name| dir.path().join(format!("{name}.lock")).exists())
        };
        let min_age = Duration::from_secs(30);
        RefLocks::new(&git).unlock_after_crash(&["refs/heads/c"], min_age);
        assert_eq!(existing(), [true; 5], "HEAD points to another branch");
        RefLocks::new(&git).unlock_after_crash(&["refs/heads/a", "refs/heads/c"], min_age);
        assert_eq!(existing(), [false, true, true, false, true], "`git pack-refs` may be running");
        RefLocks::new(&git).unlock_packed_after_crash(min_age);
        assert_eq!(existing(), [false, true, true, false, false]);
    }
}
