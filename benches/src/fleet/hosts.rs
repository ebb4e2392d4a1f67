//! The network namespaces of a fleet, and the measurement of one distribution over their links.

use std::path::PathBuf;
use std::process::Command;
use std::time::Instant;

use velo_tests::content::random_file;
use velo_tests::namespaces::{End, Hub};

use crate::timing::with_busy_percent;

/// The size of a fleet, of its links and of its file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Setting {
    /// The number of nodes, including the seed.
    pub nodes: u8,
    /// The rate of each link in each direction.
    pub mbit: u32,
    /// The size of the file.
    pub mib: u64,
    /// The MTU of the links.
    pub mtu: u32,
}

impl Setting {
    /// The size of the file.
    pub fn bytes(self) -> u64 {
        self.mib << 20
    }

    /// The rate of a link.
    pub fn bytes_per_s(self) -> f64 {
        f64::from(self.mbit) * 1e6 / 8.0
    }

    /// The part of that rate that the headers of Ethernet, IP and TCP leave for content.
    pub fn payload_per_s(self) -> f64 {
        self.bytes_per_s() * f64::from(self.mtu - 52) / f64::from(self.mtu + 14)
    }

    /// The time in which the file passes one link.
    pub fn least_seconds(self) -> f64 {
        self.bytes() as f64 / self.bytes_per_s()
    }
}

/// One distribution of the file.
#[derive(Debug, Clone, Copy, Default)]
pub struct Run {
    /// The time of the last node.
    pub seconds: f64,
    /// The bytes that the source has sent, as a multiple of the file.
    pub copies: f64,
    /// The number of times that a node has logged a member as down.
    pub deaths: usize,
    /// The load of all processors of this machine.
    pub busy_percent: f64,
}

impl Run {
    /// Measures the time of `work`, and the load of the machine.
    pub fn of(work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<Self> {
        let started = Instant::now();
        let ((), busy_percent) = with_busy_percent(work)?;
        let seconds = started.elapsed().as_secs_f64();
        Ok(Self { seconds, busy_percent, ..Self::default() })
    }
}

/// One host for each node, and one for a web server. Their files are in memory.
pub struct Hosts {
    /// The sizes.
    pub setting: Setting,
    hub: Hub,
    scratch: tempfile::TempDir,
}

impl Hosts {
    /// Creates the hosts and limits their links.
    pub fn new(setting: Setting) -> anyhow::Result<Self> {
        let hub = Hub::new(setting.nodes + 1)?;
        hub.prepare_fleet(setting.mtu)?;
        (0..hub.ends.len()).try_for_each(|index| hub.limit_rate(index, setting.mbit))?;
        Ok(Self { setting, hub, scratch: Self::scratch()? })
    }

    /// Creates a directory in memory, so that the nodes do not share a disk.
    pub fn scratch() -> anyhow::Result<tempfile::TempDir> {
        Ok(tempfile::tempdir_in("/dev/shm")?)
    }

    /// The hosts of the nodes. The first is the seed.
    pub fn of_nodes(&self) -> &[End] {
        &self.hub.ends[..self.setting.nodes.into()]
    }

    /// The host of the web server.
    pub fn of_server(&self) -> &End {
        &self.hub.ends[usize::from(self.setting.nodes)]
    }

    /// Writes a file with new content.
    pub fn new_file(&self, name: &str, seed: u64) -> PathBuf {
        let path = self.scratch.path().join(name);
        random_file(&path, seed, self.setting.bytes());
        path
    }
}

/// Builds a command that runs on a host.
pub fn command_on(host: &End, program: &str) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", host.name(), program]);
    command
}
