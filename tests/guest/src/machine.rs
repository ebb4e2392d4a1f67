//! A guest whose power can be cut. `tests/guest/run` boots it from the host's root, and this process serves
//! its disk.

use std::fs::{File, OpenOptions};
use std::io::{self, BufRead, BufReader};
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use rand::RngExt;
use rustix::process::{Pid, Signal, kill_process};

use crate::disk::{PowerCut, VolatileDisk};
use crate::nbd::Server;

/// Maximum run time of a guest, in seconds.
const TIMEOUT_S: u64 = 600;

/// The state that outlasts a boot: the disk and the scratch directory.
#[derive(Debug)]
pub struct Machine {
    run: PathBuf,
    scratch: PathBuf,
    disk: Arc<Mutex<VolatileDisk>>,
}

impl Machine {
    /// Creates a machine with a blank disk in `scratch`. The script `run` boots it.
    pub fn new(run: &Path, scratch: &Path, disk_bytes: u64) -> io::Result<Self> {
        let image = File::options().read(true).write(true).create_new(true).open(scratch.join("image"))?;
        image.set_len(disk_bytes)?;
        std::fs::create_dir_all(scratch.join("out"))?;
        let disk = Arc::new(Mutex::new(VolatileDisk::new(image)?));
        Ok(Self { run: run.to_owned(), scratch: scratch.to_owned(), disk })
    }

    /// The directory that the guest sees as `$OUT`.
    pub fn out(&self) -> PathBuf {
        self.scratch.join("out")
    }

    /// Boots the guest, mounts its ext4 with the options `mount`, and runs `command`.
    pub fn boot(&mut self, mount: &str, command: &[&str]) -> io::Result<RunningGuest<'_>> {
        let socket = self.scratch.join("nbd");
        let pid = self.scratch.join("pid");
        for stale in [&socket, &pid] {
            match std::fs::remove_file(stale) {
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                _ => {}
            }
        }
        let server = Server::start(&socket, Arc::clone(&self.disk))?;
        let log = OpenOptions::new().create(true).append(true).open(self.scratch.join("log"))?;
        let mut child = Command::new(&self.run)
            .arg("--disk")
            .arg(format!("nbd+unix:///?socket={}", socket.display()))
            .args(["--mount", mount, "--timeout", &TIMEOUT_S.to_string(), "--out"])
            .arg(self.out())
            .arg("--pid")
            .arg(&pid)
            .arg("--")
            .args(command)
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()?;
        let (sender, lines) = channel();
        if let Some(stdout) = child.stdout.take() {
            std::thread::spawn(move || {
                for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                    if sender.send(line).is_err() {
                        break;
                    }
                }
            });
        }
        Ok(RunningGuest { machine: self, child: Some(child), server: Some(server), lines, pid })
    }
}

/// Result of waiting for a guest's output.
#[derive(Debug)]
pub enum GuestOutput {
    /// A line of its output.
    Line(String),
    /// No line arrived before the deadline.
    Nothing,
    /// The guest has exited.
    End,
}

/// A running guest, from its boot to a power cut or its exit.
#[derive(Debug)]
pub struct RunningGuest<'machine> {
    machine: &'machine mut Machine,
    child: Option<Child>,
    server: Option<Server>,
    lines: Receiver<String>,
    pid: PathBuf,
}

impl RunningGuest<'_> {
    /// Waits for the next line until `deadline`, or by default until the guest exits.
    pub fn next_line(&self, deadline: Option<Instant>) -> GuestOutput {
        let wait = deadline
            .map_or(Duration::from_secs(2 * TIMEOUT_S), |at| at.saturating_duration_since(Instant::now()));
        match self.lines.recv_timeout(wait) {
            Ok(line) => GuestOutput::Line(line),
            Err(RecvTimeoutError::Timeout) => GuestOutput::Nothing,
            Err(RecvTimeoutError::Disconnected) => GuestOutput::End,
        }
    }

    /// Waits until the disk has unflushed blocks. Returns false after `timeout`.
    pub fn wait_for_unflushed(&self, timeout: Duration) -> bool {
        let until = Instant::now() + timeout;
        loop {
            if self.machine.disk.lock().unflushed_blocks() > 0 {
                return true;
            }
            if Instant::now() > until {
                return false;
            }
            std::thread::sleep(Duration::from_micros(200));
        }
    }

    /// Kills the guest. Each unflushed block survives with the probability `keep`. Returns the effect on the
    /// disk and the remaining output.
    pub fn cut_power(mut self, keep: f64, random: &mut impl RngExt) -> io::Result<(PowerCut, Vec<String>)> {
        self.kill()?;
        self.wait_for_exit()?;
        let lines = self.lines.iter().collect();
        let mut disk = self.machine.disk.lock();
        Ok((disk.cut_power(keep, random)?, lines))
    }

    /// Waits for the guest to exit, and drops the disk's cache.
    pub fn end(self) -> io::Result<(ExitStatus, Vec<String>)> {
        self.end_keeping(0.0, &mut rand::rng())
    }

    /// Waits for the guest to exit. Each unflushed block survives with the probability `keep`.
    pub fn end_keeping(
        mut self,
        keep: f64,
        random: &mut impl RngExt,
    ) -> io::Result<(ExitStatus, Vec<String>)> {
        let lines = self.lines.iter().collect();
        let status = self.wait_for_exit()?;
        let mut disk = self.machine.disk.lock();
        disk.cut_power(keep, random)?;
        Ok((status, lines))
    }

    /// Kills QEMU. The script that started it cleans up.
    fn kill(&mut self) -> io::Result<()> {
        let pid = std::fs::read_to_string(&self.pid)?;
        let pid = pid.trim().parse().ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, "no process id of QEMU"))?;
        Ok(kill_process(pid, Signal::KILL)?)
    }

    /// Waits until QEMU and the NBD server have exited.
    fn wait_for_exit(&mut self) -> io::Result<ExitStatus> {
        let status = match self.child.take() {
            Some(mut child) => child.wait()?,
            None => return Err(io::Error::other("the guest has already ended")),
        };
        if let Some(server) = self.server.take() {
            // Unblocks the server's `accept` if QEMU never connected.
            drop(UnixStream::connect(self.machine.scratch.join("nbd")));
            server.join()?;
        }
        Ok(status)
    }
}

impl Drop for RunningGuest<'_> {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = self.kill();
            let _ = child.wait();
        }
    }
}
