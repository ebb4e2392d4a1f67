//! Measures Velo: `velo-benches AREA [--quick] [--json]`.
//!
//! Each result is a row, compared with a baseline from the same run on the same machine. A full run writes
//! `benches/results/AREA.md`. The exit status is 1 if a row misses its threshold.
#![deny(unsafe_code)]

mod builds;
mod ceiling;
mod certificates;
mod chart;
mod compare;
mod containers;
mod coordination;
mod cost;
mod engine;
mod env;
mod fabrics;
mod fleet;
mod hub;
mod kernels;
mod links;
mod load;
mod machine;
mod memory;
mod mount;
mod nodes;
mod origin;
mod overload;
mod repo;
mod report;
mod rounds;
mod s3;
mod scale;
mod swarm;
mod tiers;
mod timing;
mod tools;
mod transfer;
mod vm;
mod volume;
mod wan;
mod warm_memory;
mod weights;

use std::path::PathBuf;

use clap::{Parser, ValueEnum};

use report::Report;

#[derive(Clone, Copy, ValueEnum)]
enum Area {
    /// File transfers between nodes on loopback, compared with cp, nginx + curl, rsync, sendme and rqbit.
    Transfer,
    /// Processor and lock time of each stage of a transfer, and the computed rate and cores of a large host.
    Ceiling,
    /// Processor seconds for each GB on each side of the main paths, compared with their floor.
    Cost,
    /// The engine and sessions at 100 Gbit/s with 32 neighbours, and a board with 500 nodes, without the payload.
    Coordination,
    /// A large file between memory tiers, compared with an earlier release and with Mooncake.
    Memory,
    /// A million files, 100,000 names, a sparse image of 100 GiB, and the memory of an idle node.
    Scale,
    /// XOR, scans and checksums, compared with memcpy and the memory bandwidth.
    Kernels,
    /// The packet fabric over every port, compared with iperf3 and the port's bare loop; rings and pools.
    Fabrics,
    /// Long links between zones: goodput, round trips and fairness, compared with TCP; the cost of UDP.
    Links,
    /// The RDMA fabric compared with perftest. Uses a guest with soft-RoCE if this host has no device.
    Rdma,
    /// The RDMA fabric over libfabric's providers tcp and shm, compared with a bare loop of fi_read.
    Libfabric,
    /// Deltas between versions of an image, compared with xdelta3, zstd --patch-from, rsync and qemu-img.
    Vm,
    /// Git pushes across zones and initial replication, compared with git push and git clone.
    Repo,
    /// Simulated distribution, membership, directory and replication; eight real nodes compared with nginx
    /// and aria2.
    Swarm,
    /// Dozens of real nodes on slow links that get one file, compared with libtorrent and the simulator.
    Fleet,
    /// Latency of each tier, and read amplification at the origin.
    Tiers,
    /// First reads from a bucket and a hub, compared with s5cmd, aria2 and curl.
    Origin,
    /// Reads through the S3 endpoint of a node, compared with nginx and s3s-fs.
    S3,
    /// Loading and updating weights in Python, compared with safetensors and huggingface_hub.
    Load,
    /// A cold model from a bucket into the tensors of an engine, compared with the Run:ai streamer and s5cmd.
    Engine,
    /// Model downloads from a node with the Hugging Face client, compared with nginx.
    Hub,
    /// First pulls of a container image on four nodes, compared with direct pulls and an nginx cache.
    Containers,
    /// Requests to the build cache, compared with nginx with WebDAV, and the memory for its entries.
    Builds,
    /// One team's download while another overloads a node with 512 MiB. It needs root.
    Overload,
    /// Mounted content of another node, compared with velo get, rclone mount and the plain file.
    Mount,
    /// Python and Node environments compared with uv, npm and pnpm, and the start of a tenant.
    Env,
    /// Real models: coding on the wire compared with curl, deltas of new versions, and publishing.
    Weights,
}

/// Measures an area. The flag selects a quick run.
type Measure = fn(&mut Report, bool) -> anyhow::Result<()>;

impl Area {
    /// Returns the name of the results file, whether the area runs without `velo`, and its function.
    fn measure(self) -> (&'static str, bool, Measure) {
        match self {
            Self::Transfer => ("transfer", false, transfer::measure),
            Self::Ceiling => ("ceiling", false, ceiling::measure),
            Self::Cost => ("cost", false, cost::measure),
            Self::Coordination => ("coordination", true, coordination::measure),
            Self::Memory => ("memory", false, memory::measure),
            Self::Scale => ("scale", false, scale::measure),
            Self::Kernels => ("kernels", true, kernels::measure),
            Self::Fabrics => ("fabrics", true, fabrics::measure),
            Self::Links => ("links", false, links::measure),
            Self::Rdma => ("rdma", false, fabrics::rdma::measure),
            Self::Libfabric => ("libfabric", true, fabrics::libfabric::measure),
            Self::Vm => ("vm", false, vm::measure),
            Self::Repo => ("repo", false, repo::measure),
            Self::Swarm => ("swarm", false, swarm::measure),
            Self::Fleet => ("fleet", false, fleet::measure),
            Self::Tiers => ("tiers", false, tiers::measure),
            Self::Origin => ("origin", false, origin::measure),
            Self::S3 => ("s3", false, s3::measure),
            Self::Load => ("load", false, load::measure),
            Self::Engine => ("engine", false, engine::measure),
            Self::Hub => ("hub", false, hub::measure),
            Self::Containers => ("containers", false, containers::measure),
            Self::Builds => ("builds", false, builds::measure),
            Self::Overload => ("overload", false, overload::measure),
            Self::Mount => ("mount", false, mount::measure),
            Self::Env => ("env", false, env::measure),
            Self::Weights => ("weights", false, weights::measure),
        }
    }
}

/// Measures one area of Velo and compares each result with a baseline from the same run.
#[derive(Parser)]
struct Arguments {
    /// The area to measure.
    area: Area,
    /// Use small sizes and few repetitions. Ends within a few minutes, is only indicative, and writes no file.
    #[arg(long)]
    quick: bool,
    /// Print one JSON object per row instead of a table.
    #[arg(long)]
    json: bool,
    /// Measure only rows whose name contains this text. Writes no file.
    #[arg(long)]
    only: Option<String>,
    /// Compare this build of velo with another executable, in alternating runs. Writes no file.
    #[arg(long, value_name = "EXECUTABLE")]
    compare: Option<PathBuf>,
    /// The number of runs of each build in a comparison.
    #[arg(long, default_value_t = 5, requires = "compare", value_parser = clap::value_parser!(u32).range(1..))]
    rounds: u32,
    /// One run of a comparison: write no file, and ignore the thresholds.
    #[arg(long, hide = true)]
    rows_only: bool,
}

impl Arguments {
    /// Returns the arguments that select the rows of `area`.
    fn selection(&self, area: &str) -> Vec<String> {
        let quick = self.quick.then(|| "--quick".to_owned());
        let only = self.only.as_ref().map(|only| format!("--only={only}"));
        [Some(area.to_owned()), quick, only].into_iter().flatten().collect()
    }
}

/// Returns whether this program was built with the profile `tuning`. Cargo names its folder after the profile.
fn is_tuning() -> bool {
    std::env::current_exe().is_ok_and(|own| own.parent().is_some_and(|folder| folder.ends_with("tuning")))
}

/// Cargo, without the variables that `cargo run` sets for this program. Build scripts that watch them would
/// run again.
fn cargo() -> std::process::Command {
    let mut cargo = std::process::Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("CARGO_PKG_") || text.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&name);
        }
    }
    cargo
}

/// Builds `velo`, which `cargo run -p velo-benches` would leave out of date.
fn build_velo() -> anyhow::Result<()> {
    // A guest uses the host's build.
    if ["VELO_EXECUTABLE", "VELO_RDMA_REQUIRED"].iter().any(|name| std::env::var_os(name).is_some()) {
        return Ok(());
    }
    let mut build = cargo();
    // Not `-p velo`: that builds dependencies with fewer features, and then this program again.
    build
        .args([
            "build",
            "--profile",
            if is_tuning() { "tuning" } else { "release" },
            "--quiet",
            "--bin",
            "velo",
        ])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    anyhow::ensure!(build.status()?.success(), "velo does not build");
    Ok(())
}

fn main() -> anyhow::Result<()> {
    // The memif benchmark runs this executable as its sender and receiver.
    let raw_arguments: Vec<String> = std::env::args().skip(1).collect();
    if raw_arguments.first().is_some_and(|first| first == fabrics::memif::ROLE) {
        fabrics::memif::run(&raw_arguments[1..]);
        return Ok(());
    }
    let arguments = Arguments::parse();
    // An unoptimised build may try rows out, but never writes results.
    let is_trial =
        std::env::var_os("VELO_EXECUTABLE").is_some() && (arguments.quick || arguments.only.is_some());
    anyhow::ensure!(
        is_trial || !cfg!(debug_assertions),
        "this is an unoptimised build: run `cargo run --release -p velo-benches -- …`"
    );
    let (area, is_standalone, measure) = arguments.area.measure();
    if !is_standalone {
        build_velo()?;
    }
    if let Some(other) = &arguments.compare {
        anyhow::ensure!(!is_standalone, "the area {area} does not run velo, so it cannot compare two builds");
        let executables = [&*velo_tests::velo_executable(), other];
        return compare::compare(executables, &arguments.selection(area), arguments.rounds, arguments.json);
    }
    // Published figures come from the profile `release`.
    let is_published = !(arguments.quick || arguments.only.is_some() || arguments.rows_only || is_tuning());
    let mut report = Report::new(arguments.json, arguments.only.clone(), is_published);
    measure(&mut report, arguments.quick)?;
    if arguments.rows_only {
        return Ok(());
    }
    report.write(area)?;
    if !report.all_ok() {
        std::process::exit(1);
    }
    Ok(())
}
