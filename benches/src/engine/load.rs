//! One cold load by several processes at once.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context as _, ensure};
use tempfile::TempDir;
use velo_tests::{Cluster, Node, Settings};

use crate::certificates;
use crate::nodes::text;
use crate::timing::with_busy_percent;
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
/// The most memory that is warmed for one load, besides its tensors.
const MAX_WARM_BYTES: u64 = 6 << 30;
/// The model in the bucket.
pub const URL: &str = "s3://models/model/";
/// The same files at a hub, which states their SHA-256.
pub const HUB_URL: &str = "hf://org/model";

/// The model, and the interpreter that has the loaders.
pub struct Model {
    python: PathBuf,
    folder: TempDir,
    /// The size of its files.
    pub bytes: u64,
}

/// The way to a bucket.
#[derive(Clone, Copy)]
pub struct Link {
    /// The rate that all connections share. With 0 there is no limit.
    pub bytes_per_s: u64,
    /// Whether the bucket uses TLS.
    pub has_tls: bool,
}

impl Link {
    /// Plain HTTP without a limit.
    pub const UNLIMITED: Self = Self { bytes_per_s: 0, has_tls: false };
}

/// A bucket that serves the model.
pub struct Bucket<'a> {
    model: &'a Model,
    server: Server,
    scheme: &'static str,
    certificates: TempDir,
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
    /// The bytes that left the bucket, divided by those of the model.
    pub copies: f64,
    /// The load of all processors of this machine.
    pub busy_percent: f64,
}

impl Model {
    /// Writes a model with shards of 128 MiB into a tmpfs.
    pub fn make(python: &Path, shards: u64) -> anyhow::Result<Self> {
        let folder = tempfile::tempdir_in("/dev/shm")?;
        let model = Self { python: python.to_owned(), folder, bytes: shards << 27 };
        tools::run(&mut model.program(&[LOADER, "make", text(model.folder())?, &shards.to_string()]))?;
        Ok(model)
    }

    /// Returns the folder of its files.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    fn program(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(&self.python);
        command.env_clear().envs(std::env::var_os("PATH").map(|path| ("PATH", path))).envs(CREDENTIALS);
        command.args(arguments).env("PYTHONPATH", CLIENT).env("OMP_NUM_THREADS", "1");
        command
    }

    /// Starts a bucket.
    pub fn serve(&self, link: Link) -> anyhow::Result<Bucket<'_>> {
        let address = tools::free_address()?;
        let certificates = tempfile::tempdir()?;
        certificates::write(certificates.path())?;
        let rate = link.bytes_per_s.to_string();
        let mut command = self.program(&[BUCKET, &address.port().to_string(), text(self.folder())?, &rate]);
        command.args(link.has_tls.then_some(certificates.path()));
        let scheme = if link.has_tls { "https" } else { "http" };
        Ok(Bucket { model: self, server: Server::start(command, address)?, scheme, certificates })
    }
}

impl Bucket<'_> {
    fn url(&self) -> String {
        format!("{}://{}", self.scheme, self.server.address)
    }

    /// The hub's files are on another host, as those of the public one are.
    fn hub_url(&self) -> String {
        format!("{}://localhost:{}", self.scheme, self.server.address.port())
    }

    fn authority(&self) -> PathBuf {
        self.certificates.path().join("authority.pem")
    }

    /// Returns the variables with which clients trust the bucket.
    fn trust(&self) -> [(&'static str, String); 2] {
        ["SSL_CERT_FILE", "AWS_CA_BUNDLE"].map(|name| (name, self.authority().display().to_string()))
    }

    /// Turns the limit on or off, and returns the bytes that the bucket has sent since the last call.
    fn set_limit(&self, state: &str) -> anyhow::Result<f64> {
        let mut curl = Command::new("curl");
        curl.args(["-sSf", "--noproxy", "*", "--cacert"]).arg(self.authority());
        let output = curl.arg(format!("{}/limit/{state}", self.url())).stderr(Stdio::inherit()).output()?;
        String::from_utf8(output.stdout)?.parse().context("the bucket does not respond")
    }

    /// Returns the settings of a node that reads this bucket.
    pub fn settings(&self, memory: Option<&'static str>) -> Settings {
        let credentials = CREDENTIALS.map(|(name, value)| (name, value.to_owned()));
        Settings {
            memory,
            extra: format!("[origin]\nendpoint = '{}'\n[hub]\nupstream = '{}'\n", self.url(), self.hub_url()),
            environment: credentials.into_iter().chain(self.trust()).collect(),
            ..Settings::default()
        }
    }

    /// Loads the model from the bucket on a new node, with this number of processes.
    pub fn load_on_new_node(&self, way: &str, ranks: usize) -> anyhow::Result<Sample> {
        let cluster = Cluster::start_with(1, &self.settings(Some(super::TIER)));
        self.load([way, URL, ""], &vec![cluster.nodes.last(); ranks])
    }

    /// Runs one loader for each of `nodes`. The arguments are its way, the content and a setting.
    pub fn load(&self, [way, what, setting]: [&str; 3], nodes: &[Option<&Node>]) -> anyhow::Result<Sample> {
        let shared = tempfile::tempdir()?;
        let start = |(host, node): (usize, &Option<&Node>)| {
            let mut command = self.model.program(&[LOADER, way, text(self.model.folder())?, what, setting]);
            command
                .args([&host.to_string(), text(shared.path())?])
                .envs([("AWS_ENDPOINT_URL", self.url()), ("HF_ENDPOINT", self.hub_url())])
                .env("HOME", shared.path())
                .envs(self.trust())
                .envs(node.map(|node| ("VELO_DATA_DIR", node.dir.join("data"))));
            let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
            anyhow::Ok(Loader { output: BufReader::new(child.stdout.take().context("a pipe")?), child })
        };
        let mut loaders = nodes.iter().enumerate().map(start).collect::<anyhow::Result<Vec<_>>>()?;
        loaders.iter_mut().try_for_each(|loader| loader.numbers().map(drop))?;
        self.set_limit("on")?;
        let before = loopback_bytes()?;
        let run = || {
            loaders.iter_mut().try_for_each(Loader::proceed)?;
            loaders.iter_mut().map(Loader::numbers).collect::<anyhow::Result<Vec<_>>>()
        };
        let warm_bytes = MAX_WARM_BYTES.min(self.model.bytes * nodes.len() as u64);
        let (results, busy_percent) = with_warm_memory(warm_bytes, || with_busy_percent(run))??;
        let moved_bytes = loopback_bytes()? - before;
        let copies = self.set_limit("off")? / self.model.bytes as f64;
        for loader in &mut loaders {
            loader.proceed()?;
            ensure!(loader.child.wait()?.success(), "{way} has loaded wrong tensors");
        }
        let [first_seconds, seconds, bytes] =
            [0, 1, 2].map(|column| results.iter().map(|numbers| numbers[column]).fold(0.0, f64::max));
        Ok(Sample { first_seconds, seconds, traffic: moved_bytes / bytes, copies, busy_percent })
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
