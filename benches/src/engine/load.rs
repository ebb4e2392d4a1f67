//! One cold load by several processes at once.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context as _, ensure};
use velo_tests::services::http;
use velo_tests::{Cluster, Node, Settings};

use crate::nodes::text;
use crate::tools::{self, Server};
use crate::warm_memory::with_warm_memory;

const LOADER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/engine/loader.py");
const BUCKET: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/src/engine/bucket.py");
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../control/python");
const CREDENTIALS: [(&str, &str); 4] = [
    ("AWS_ACCESS_KEY_ID", "benchmark"),
    ("AWS_SECRET_ACCESS_KEY", "benchmark"),
    ("AWS_REGION", "us-east-1"),
    ("AWS_EC2_METADATA_DISABLED", "true"),
];
/// The most copies of the model that one load makes, besides its tensors.
const MAX_HOSTS: usize = 3;
/// The model in the bucket.
pub const URL: &str = "s3://models/model/";

/// The model, and the interpreter that has the loaders.
pub struct Model {
    python: PathBuf,
    /// Its files.
    pub folder: PathBuf,
    /// Their size.
    pub bytes: u64,
}

/// A bucket that serves the model.
pub struct Bucket<'a> {
    model: &'a Model,
    server: Server,
}

/// The result of the slowest process.
#[derive(Clone, Copy)]
pub struct Sample {
    /// The time until the first tensor.
    pub first_seconds: f64,
    /// The time of the load.
    pub seconds: f64,
    /// The bytes that passed the loopback interface, divided by those of one process's tensors.
    pub traffic: f64,
}

impl Model {
    /// Writes a model with shards of 128 MiB.
    pub fn make(python: PathBuf, folder: &Path, shards: u64) -> anyhow::Result<Self> {
        let model = Self { python, folder: folder.to_owned(), bytes: shards << 27 };
        tools::run(&mut model.program(&[LOADER, "make", text(folder)?, &shards.to_string()]))?;
        Ok(model)
    }

    fn program(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.python);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).envs(CREDENTIALS);
        command.arg("-B").args(arguments).env("PYTHONPATH", CLIENT).env("OMP_NUM_THREADS", "1");
        command
    }

    /// Starts a bucket whose connections share this rate. With 0 it has no limit.
    pub fn serve(&self, bytes_per_s: u64) -> anyhow::Result<Bucket<'_>> {
        let address = tools::free_address()?;
        let command = self.program(&[
            BUCKET,
            &address.port().to_string(),
            text(&self.folder)?,
            &bytes_per_s.to_string(),
        ]);
        let bucket = Bucket { model: self, server: Server::start(command, address)? };
        ensure!(
            http("GET", &format!("{}/models", bucket.url()), &[], b"").0 == 200,
            "the bucket lists nothing"
        );
        Ok(bucket)
    }
}

impl Bucket<'_> {
    fn url(&self) -> String {
        format!("http://{}", self.server.address)
    }

    /// Returns the settings of a node that reads this bucket.
    pub fn settings(&self, memory: Option<&'static str>) -> Settings {
        let environment = CREDENTIALS.map(|(name, value)| (name, value.to_owned())).into();
        Settings {
            memory,
            extra: format!("[origin]\nendpoint = '{}'\n", self.url()),
            environment,
            ..Settings::default()
        }
    }

    /// Loads the model from the bucket on each of some new nodes, with this number of processes on each.
    pub fn load_on_new_nodes(&self, way: &str, (hosts, ranks): (usize, usize)) -> anyhow::Result<Sample> {
        let cluster = Cluster::start_with(hosts, &self.settings(Some(super::TIER)));
        self.load([way, URL, ""], &Vec::from_iter(cluster.nodes.iter().map(Some).cycle().take(hosts * ranks)))
    }

    /// Runs one loader for each of `nodes`. The arguments are its way, the content and a setting.
    pub fn load(&self, [way, what, setting]: [&str; 3], nodes: &[Option<&Node>]) -> anyhow::Result<Sample> {
        let start = |node: &Option<&Node>| {
            let mut command = self.model.program(&[LOADER, way, text(&self.model.folder)?, what, setting]);
            command
                .env("AWS_ENDPOINT_URL", self.url())
                .envs(node.map(|node| ("VELO_DATA_DIR", node.dir.join("data"))));
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            anyhow::Ok(Loader { output: BufReader::new(child.stdout.take().context("a pipe")?), child })
        };
        let mut loaders = nodes.iter().map(start).collect::<anyhow::Result<Vec<_>>>()?;
        loaders.iter_mut().try_for_each(|loader| loader.numbers().map(drop))?;
        let before = loopback_bytes()?;
        let results = with_warm_memory(self.model.bytes * nodes.len().min(MAX_HOSTS) as u64, || {
            loaders.iter_mut().try_for_each(Loader::proceed)?;
            loaders.iter_mut().map(Loader::numbers).collect::<anyhow::Result<Vec<_>>>()
        })??;
        let moved_bytes = loopback_bytes()? - before;
        for loader in &mut loaders {
            loader.proceed()?;
            ensure!(loader.child.wait()?.success(), "{way} has loaded wrong tensors");
        }
        let [first_seconds, seconds, bytes] =
            [0, 1, 2].map(|column| results.iter().map(|numbers| numbers[column]).fold(0.0, f64::max));
        Ok(Sample { first_seconds, seconds, traffic: moved_bytes / bytes })
    }
}

struct Loader {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Loader {
    fn proceed(&mut self) -> anyhow::Result<()> {
        Ok(self.child.stdin.as_mut().context("a pipe")?.write_all(b"\n")?)
    }

    fn numbers(&mut self) -> anyhow::Result<Vec<f64>> {
        let mut line = String::new();
        ensure!(self.output.read_line(&mut line)? > 0, "a loader has ended");
        Ok(line.split_whitespace().map(str::parse).collect::<Result<_, _>>()?)
    }
}

/// Returns the bytes that the loopback interface of this thread's namespace has received.
fn loopback_bytes() -> anyhow::Result<f64> {
    let devices = std::fs::read_to_string("/proc/thread-self/net/dev")?;
    let counters = devices.lines().find_map(|line| line.trim().strip_prefix("lo:")).context("no loopback")?;
    Ok(counters.split_whitespace().next().context("no counter")?.parse()?)
}
