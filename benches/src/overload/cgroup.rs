//! A memory cgroup below that of this process.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::Context as _;

pub(super) struct Cgroup(PathBuf);

impl Cgroup {
    pub(super) fn with_limit(bytes: u64) -> anyhow::Result<Self> {
        let own = fs::read_to_string("/proc/self/cgroup")?;
        let versions = [(":memory:/", "memory", "memory.limit_in_bytes"), ("0::/", "", "memory.max")];
        let found = versions.iter().find_map(|(marker, hierarchy, file)| {
            let group = own.lines().find_map(|line| Some(line.split_once(marker)?.1))?;
            Some((Path::new("/sys/fs/cgroup").join(hierarchy).join(group), file))
        });
        let (parent, file) = found.context("this process is in no cgroup")?;
        let cgroup = Self(parent.join(format!("velo-overload-{}", std::process::id())));
        fs::create_dir(&cgroup.0)?;
        fs::write(cgroup.0.join(file), bytes.to_string())?;
        Ok(cgroup)
    }

    /// Returns the file through which a process enters.
    pub(super) fn processes(&self) -> PathBuf {
        self.0.join("cgroup.procs")
    }

    /// Returns the number of processes that the kernel has killed.
    pub(super) fn kills(&self) -> anyhow::Result<f64> {
        let events = fs::read_to_string(self.0.join("memory.events"))
            .or_else(|_| fs::read_to_string(self.0.join("memory.oom_control")))?;
        Ok(events
            .lines()
            .find_map(|line| line.strip_prefix("oom_kill "))
            .context("no count of kills")?
            .parse()?)
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}
