//! One download of a set by Velo or by another tool. Every run compares all bytes afterwards.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::Command;

use velo_tests::Cluster;
use velo_tests::content::assert_same;

use super::content::{REPOSITORY, Set, file_name};
use super::server::{Link, Origin};
use crate::nodes::{pids, text};
use crate::timing::{Timing, timed};
use crate::tools;

/// Another tool, with its options.
#[derive(Clone, Copy)]
pub enum Rival {
    /// `s5cmd cp`.
    S5cmd(&'static str),
    /// `aria2c` with a list of URLs.
    Aria2(&'static str),
    /// curl and b3sum for one file: the least work that gives a hashed copy.
    CurlAndB3sum,
}

impl Rival {
    /// The program that may be missing.
    pub fn program(self) -> &'static str {
        match self {
            Self::S5cmd(_) => "s5cmd",
            Self::Aria2(_) => "aria2c",
            Self::CurlAndB3sum => "b3sum",
        }
    }

    /// The name in a row.
    pub fn label(self) -> String {
        match self {
            Self::S5cmd(options) | Self::Aria2(options) => {
                format!("{} {options}", self.program()).trim_end().to_owned()
            }
            Self::CurlAndB3sum => "curl, b3sum and sync".to_owned(),
        }
    }
}

/// A set, and the way to it.
#[derive(Clone, Copy)]
pub struct Download<'a> {
    /// The server.
    pub origin: &'a Origin,
    /// The files.
    pub set: &'a Set,
    /// The port of the server.
    pub link: Link,
    /// Whether Velo reads the set from the hub, which has only the large file.
    pub is_from_hub: bool,
}

impl<'a> Download<'a> {
    /// A download from the bucket.
    pub fn new(origin: &'a Origin, set: &'a Set, link: Link) -> Self {
        Self { origin, set, link, is_from_hub: false }
    }

    /// Times `velo get` on all nodes of a new cluster.
    pub fn time_velo(self, nodes: usize) -> anyhow::Result<Timing> {
        let cluster = self.origin.cluster(self.link, nodes)?;
        sync(cluster.scratch.path())?;
        let timing = timed(&pids(&cluster.nodes), || self.get(&cluster, nodes))?;
        self.verify(&cluster, nodes);
        Ok(timing)
    }

    /// Runs `velo get` on the first `readers` nodes at once.
    pub fn get(self, cluster: &Cluster, readers: usize) -> anyhow::Result<()> {
        let url = if self.is_from_hub { format!("hf://{REPOSITORY}") } else { self.set.s3_url() };
        let get = |index: usize| {
            tools::run(&mut cluster.nodes[index].command(&["get", &url, text(&destination(cluster, index))?]))
        };
        std::thread::scope(|scope| {
            let runs: Vec<_> = (0..readers).map(|index| scope.spawn(move || get(index))).collect();
            runs.into_iter().try_for_each(|run| run.join().expect("no panic"))
        })
    }

    /// Panics unless each destination of [`Self::get`] equals the set.
    pub fn verify(self, cluster: &Cluster, readers: usize) {
        for index in 0..readers {
            assert_same(&self.set.dir, &destination(cluster, index));
        }
    }

    /// Times another tool, and the flush of its files.
    pub fn time_rival(self, rival: Rival) -> anyhow::Result<Timing> {
        let scratch = tempfile::tempdir()?;
        let dir = scratch.path().join("copy");
        fs::create_dir(&dir)?;
        let mut commands = self.commands(rival, scratch.path(), &dir)?;
        sync(&dir)?;
        let timing = timed(&[], || {
            commands.iter_mut().try_for_each(tools::run)?;
            sync(&dir)
        })?;
        assert_same(&self.set.dir, &dir);
        Ok(timing)
    }

    fn commands(self, rival: Rival, scratch: &Path, dir: &Path) -> anyhow::Result<Vec<Command>> {
        let server = self.link.url();
        let mut command = self.origin.client(rival.program())?;
        match rival {
            Rival::S5cmd(options) => {
                command.args(["--log", "error", "--endpoint-url", &server, "cp"]);
                command
                    .args(options.split_whitespace())
                    .arg(format!("{}*", self.set.s3_url()))
                    .arg(dir.join(""));
            }
            Rival::Aria2(options) => {
                let list = scratch.join("urls");
                let urls: Vec<_> =
                    (0..self.set.count).map(|index| server.clone() + &self.set.url_path(index)).collect();
                fs::write(&list, urls.join("\n"))?;
                command.args(["--quiet", "--file-allocation=none", "--min-split-size=1M"]);
                command.args(options.split_whitespace()).arg("--ca-certificate").arg(&self.origin.authority);
                command.arg("--dir").arg(dir).arg("--input-file").arg(list);
            }
            Rival::CurlAndB3sum => {
                let file = dir.join(file_name(0));
                let mut curl = self.origin.client("curl")?;
                curl.args(["-sSf", "-o"]).arg(&file).arg(server + &self.set.url_path(0));
                command.args(["--num-threads", "1"]).arg(file);
                return Ok(vec![curl, command]);
            }
        }
        Ok(vec![command])
    }
}

fn destination(cluster: &Cluster, index: usize) -> PathBuf {
    cluster.path(&format!("copy{index}"))
}

/// Flushes the file system of `dir`. Before a run, this keeps earlier writes out of its time.
pub fn sync(dir: &Path) -> anyhow::Result<()> {
    Ok(rustix::fs::syncfs(File::open(dir)?)?)
}
