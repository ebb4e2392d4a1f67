//! Runs each end of a test in a child process, because a process can start EAL only once.
#![allow(dead_code, reason = "each test uses a part of it")]

use std::env;
use std::fs;
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use parking_lot::{Mutex, MutexGuard};
use velo_fabric::packet::port::dpdk::{Device, Dpdk, DpdkError, DpdkOptions, DpdkPort, HugePages};
pub use velo_skip::skip;

pub mod echo;
pub mod namespace;
pub mod transfer;

/// Timeout of every wait. It only determines how soon a failure is reported.
pub const TIMEOUT: Duration = Duration::from_secs(120);

/// Exit code of a child that has reported a skip.
pub const EXIT_SKIPPED: i32 = 75;

const ROLE: &str = "VELO_DPDK_TEST_ROLE";

/// Whether the plugin can be loaded. Reports a skip otherwise.
pub fn dpdk_available(subject: &str) -> bool {
    match Dpdk::probe(None) {
        Ok(_) => true,
        Err(error) => {
            skip(&format!("{subject}: {error}"));
            false
        }
    }
}

/// Returns the role and arguments of this process, if [`spawn`] started it.
pub fn role() -> Option<Vec<String>> {
    env::var(ROLE).ok().map(|words| words.split('\u{1f}').map(String::from).collect())
}

/// Runs `test` in a child process with the given role.
pub fn spawn(test: &str, role: &[&str]) -> Peer {
    spawn_by(Command::new(env::current_exe().expect("a test has a path")), test, role)
}

/// As [`spawn`], started by `command`, to which the test's arguments are added.
pub fn spawn_by(mut command: Command, test: &str, role: &[&str]) -> Peer {
    let child = command
        .args(["--exact", test, "--nocapture", "--test-threads=1"])
        .env(ROLE, role.join("\u{1f}"))
        .stdin(Stdio::null())
        .spawn();
    Peer(child.unwrap_or_else(|error| panic!("{command:?}: {error}")))
}

/// A child process, which is killed on drop.
pub struct Peer(pub Child);

impl Peer {
    /// Waits for the process to exit.
    pub fn ended(&mut self) -> ExitStatus {
        let started = Instant::now();
        loop {
            if let Some(status) = self.0.try_wait().expect("a child can be waited for") {
                return status;
            }
            assert!(started.elapsed() < TIMEOUT, "process {} does not end", self.0.id());
            thread::sleep(Duration::from_millis(10));
        }
    }

    /// Waits for a successful exit. Returns false if the child skipped the test.
    pub fn wait_success(&mut self) -> bool {
        let status = self.ended();
        let skipped = status.code() == Some(EXIT_SKIPPED);
        assert!(status.success() || skipped, "process {} ended with {status}", self.0.id());
        !skipped
    }

    /// Waits for the exit, and asserts that the process was killed by [`end`].
    pub fn wait_killed(&mut self) {
        let status = self.ended();
        assert_eq!(status.signal(), Some(libc::SIGKILL), "process {} ended with {status}", self.0.id());
    }

    /// Returns the process id.
    pub fn number(&self) -> String {
        self.0.id().to_string()
    }
}

/// Kills the process at the other end of a device, and closes this end. Call this after the last poll.
///
/// DPDK's memif driver handles the loss of its peer on another thread, and crashes if the port is polled or closed
/// meanwhile. So that peer is frozen while this end closes.
pub fn end<P>(number: &str, device: &str, ports: P) {
    if device.starts_with("memif") {
        signal_and_wait(number, libc::SIGSTOP, &[") T ", ") t "]);
        drop(ports);
    }
    signal_and_wait(number, libc::SIGKILL, &[") Z "]);
}

/// Signals a process, and waits until each of its threads has ended or is in one of `states`.
fn signal_and_wait(number: &str, signal: libc::c_int, states: &[&str]) {
    // SAFETY: sends a signal, to a process of this test that its parent has not waited for yet.
    unsafe { libc::kill(number.parse().expect("a process's number"), signal) };
    let started = Instant::now();
    let has_arrived = |thread: fs::DirEntry| {
        let stat = fs::read_to_string(thread.path().join("stat"));
        stat.map_or(true, |stat| states.iter().any(|state| stat.contains(state)))
    };
    while !fs::read_dir(format!("/proc/{number}/task")).into_iter().flatten().flatten().all(has_arrived) {
        assert!(started.elapsed() < TIMEOUT, "process {number} ignores signal {signal}");
        thread::sleep(Duration::from_millis(1));
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Waits for `condition`, which `maker` must make true. Returns false if that process skips the test.
pub fn wait_until(subject: &str, maker: &mut Peer, mut condition: impl FnMut() -> bool) -> bool {
    let started = Instant::now();
    loop {
        if condition() {
            return true;
        }
        if let Some(ended) = maker.0.try_wait().expect("a child can be waited for") {
            assert_eq!(ended.code(), Some(EXIT_SKIPPED), "{subject}: its maker has ended");
            return false;
        }
        assert!(started.elapsed() < TIMEOUT, "{subject}: in vain");
        thread::sleep(Duration::from_millis(5));
    }
}

/// Waits for a file that a process makes.
pub fn wait_for(path: &Path, maker: &mut Peer) -> bool {
    wait_until(&path.display().to_string(), maker, || path.exists())
}

/// Reserves additional huge pages until it is dropped.
pub struct HugePageReservation {
    taken: u64,
    _alone: MutexGuard<'static, ()>,
}

impl HugePageReservation {
    const FILE: &str = "/proc/sys/vm/nr_hugepages";

    /// Pages of 2 MiB for `mb` megabytes; an error where they cannot be had.
    pub fn new(mb: u64) -> io::Result<Self> {
        static ALONE: Mutex<()> = Mutex::new(());
        let held = Self { taken: mb / 2, _alone: ALONE.lock() };
        let before = Self::pages()?;
        fs::write(Self::FILE, (before + held.taken).to_string())?;
        if Self::pages()? < before + held.taken {
            return Err(io::ErrorKind::OutOfMemory.into());
        }
        Ok(held)
    }

    fn pages() -> io::Result<u64> {
        fs::read_to_string(Self::FILE)?.trim().parse().map_err(io::Error::other)
    }
}

impl Drop for HugePageReservation {
    fn drop(&mut self) {
        if let Ok(pages) = Self::pages() {
            let _ = fs::write(Self::FILE, pages.saturating_sub(self.taken).to_string());
        }
    }
}

/// Opens a device with one queue. Exits with a skip if there are not enough huge pages.
pub fn port(device: &str, frame_max_bytes: usize, huge_pages: HugePages) -> DpdkPort {
    ports(device, 1, frame_max_bytes, huge_pages).remove(0)
}

/// Like [`port`], but with `queues` queues.
pub fn ports(device: &str, queues: usize, frame_max_bytes: usize, huge_pages: HugePages) -> Vec<DpdkPort> {
    let parsed: Device = device.parse().unwrap_or_else(|error| panic!("{error}"));
    let options = DpdkOptions {
        queues,
        frame_max_bytes: Some(frame_max_bytes),
        huge_pages,
        ..DpdkOptions::device(parsed)
    };
    match Dpdk::start(options).and_then(|dpdk| dpdk.open(0)) {
        Ok(ports) => ports,
        Err(error @ DpdkError::NoHugePages { .. }) => {
            skip(&format!("{device}: {error}"));
            std::process::exit(EXIT_SKIPPED);
        }
        Err(error) => panic!("{error}"),
    }
}

/// Waits for the device's link.
pub fn wait_for_link(port: &DpdkPort) {
    let started = Instant::now();
    while !port.device().link().up {
        assert!(started.elapsed() < TIMEOUT, "{} has no link", port.device().device());
        thread::sleep(Duration::from_millis(2));
    }
}
