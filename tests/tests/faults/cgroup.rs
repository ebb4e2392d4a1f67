//! A memory cgroup for the processes of one node. It is a child of the test's own cgroup, so the limits of
//! that one still apply.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use velo_tests::TIMEOUT;

/// The memory that a node under pressure may use beyond its anonymous memory. It is less than the workload
/// moves through the page cache.
const HEADROOM: u64 = 8 << 20;

pub struct Cgroup {
    dir: PathBuf,
    version_1: bool,
}

impl Cgroup {
    /// Moves these processes into a new cgroup.
    pub fn of(name: &str, processes: &[i32]) -> io::Result<Self> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let path = |marker: &str| own.lines().find_map(|line| Some(line.split_once(marker)?.1));
        let (parent, version_1) = match (path(":memory:/"), path("0::/")) {
            (Some(path), _) => (Path::new("/sys/fs/cgroup/memory").join(path), true),
            (None, Some(path)) => (Path::new("/sys/fs/cgroup").join(path), false),
            (None, None) => return Err(io::Error::other("the test is in no cgroup")),
        };
        fs::create_dir(parent.join(name))?;
        let cgroup = Self { dir: parent.join(name), version_1 };
        cgroup.release()?;
        if version_1 {
            // No process is killed at the limit.
            fs::write(cgroup.dir.join("memory.oom_control"), "1")?;
        }
        for process in processes {
            fs::write(cgroup.dir.join("cgroup.procs"), process.to_string())?;
        }
        Ok(cgroup)
    }

    fn limit(&self, value: &str) -> io::Result<()> {
        fs::write(self.dir.join(if self.version_1 { "memory.limit_in_bytes" } else { "memory.high" }), value)
    }

    /// Repeatedly reclaims the page cache for `duration`.
    ///
    /// The limit of version 1 is hard, so it is lifted each time. A process that needs more anonymous memory
    /// than it allows cannot go on: Rust aborts if the kernel has no memory for a new thread.
    pub fn press(&self, duration: Duration) -> io::Result<()> {
        let started_at = Instant::now();
        while started_at.elapsed() < duration {
            self.squeeze()?;
            if self.version_1 {
                self.release()?;
            }
            thread::sleep(Duration::from_millis(50));
        }
        Ok(())
    }

    /// Lowers the limit to the anonymous memory plus [`HEADROOM`], or as close to that as the kernel can
    /// reclaim.
    fn squeeze(&self) -> io::Result<()> {
        let anonymous = self.statistic(if self.version_1 { "rss" } else { "anon" })?;

        let mut headroom = HEADROOM;
        loop {
            match self.limit(&(anonymous + headroom).to_string()) {
                Err(error) if error.kind() == io::ErrorKind::ResourceBusy => headroom *= 2,
                result => return result,
            }
        }
    }

    /// Returns a value of `memory.stat`.
    pub fn statistic(&self, key: &str) -> io::Result<u64> {
        let statistics = fs::read_to_string(self.dir.join("memory.stat"))?;
        let value = statistics.lines().find_map(|line| line.strip_prefix(key)?.trim_start().parse().ok());
        value.ok_or_else(|| io::Error::other(format!("memory.stat has no {key}")))
    }

    /// Removes the limit.
    pub fn release(&self) -> io::Result<()> {
        self.limit(if self.version_1 { "-1" } else { "max" })
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        // Killed processes leave the cgroup a moment later.
        let started_at = Instant::now();
        while fs::remove_dir(&self.dir).is_err() && started_at.elapsed() < TIMEOUT {
            thread::sleep(Duration::from_millis(20));
        }
    }
}
