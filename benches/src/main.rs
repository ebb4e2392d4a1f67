//! Measures Velo: `velo-benches AREA [--quick] [--json]`.
//!
//! Every figure is a row, compared with something measured in the same run on the same machine. A full run writes
//! `benches/results/AREA.md`. The exit status is 1 if a row misses its bar.
#![deny(unsafe_code)]

mod chart;
mod fabrics;
mod hub;
mod kernels;
mod load;
mod machine;
mod mount;
mod nodes;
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
mod warm_memory;

use clap::{Parser, ValueEnum};

use report::Report;

#[derive(Clone, Copy, ValueEnum)]
enum Area {
    /// Nodes on loopback moving real files, beside cp, nginx + curl, rsync, sendme and rqbit.
    Transfer,
    /// A million files, 100,000 names, a sparse image of 100 GiB, and the memory of an idle node.
    Scale,
    /// XOR, scans and checksums, beside memcpy and the limits of memory.
    Kernels,
    /// The packet fabric over every port beside iperf3 and the bare loop of the port; rings and pools.
    Fabrics,
    /// The RDMA fabric beside perftest, in a guest with soft-RoCE where this host has no device.
    Rdma,
    /// Deltas between versions of an image, beside xdelta3, zstd --patch-from, rsync and qemu-img.
    Vm,
    /// Git repositories in several zones and their first copy, beside git push and git clone.
    Repo,
    /// Distribution to many nodes, membership, directory and replication in virtual time; eight real nodes beside nginx and aria2.
    Swarm,
    /// How long each tier takes to give something, and how often an origin is read for a whole cluster.
    Tiers,
    /// An object read through the S3 endpoint of a node, beside nginx and s3s-fs.
    S3,
    /// Weights in Python programs, from this host and from others, beside safetensors and huggingface_hub; new versions of them.
    Load,
    /// The client of the Hugging Face hub downloads a model from a node, beside the same client and nginx.
    Hub,
    /// Mounted content that another node has, beside velo get, rclone mount and the plain file.
    Mount,
}

/// Measures an area; `true`: small sizes and few repetitions.
type Measure = fn(&mut Report, bool) -> anyhow::Result<()>;

impl Area {
    /// The name of its results, whether it needs no `velo`, and what measures it.
    fn measure(self) -> (&'static str, bool, Measure) {
        match self {
            Self::Transfer => ("transfer", false, transfer::measure),
            Self::Scale => ("scale", false, scale::measure),
            Self::Kernels => ("kernels", true, kernels::measure),
            Self::Fabrics => ("fabrics", true, fabrics::measure),
            Self::Rdma => ("rdma", false, fabrics::rdma::measure),
            Self::Vm => ("vm", false, vm::measure),
            Self::Repo => ("repo", false, repo::measure),
            Self::Swarm => ("swarm", false, swarm::measure),
            Self::Tiers => ("tiers", false, tiers::measure),
            Self::S3 => ("s3", false, s3::measure),
            Self::Load => ("load", false, load::measure),
            Self::Hub => ("hub", false, hub::measure),
            Self::Mount => ("mount", false, mount::measure),
        }
    }
}

/// Measures one area of Velo and compares each figure with something measured beside it.
#[derive(Parser)]
struct Arguments {
    /// What to measure.
    area: Area,
    /// Small sizes and few repetitions: ends within 60 seconds, decides nothing, writes no file.
    #[arg(long)]
    quick: bool,
    /// One JSON object a row instead of a table.
    #[arg(long)]
    json: bool,
    /// Only rows whose name contains this; writes no file.
    #[arg(long)]
    only: Option<String>,
}

/// Cargo, without the variables that `cargo run` sets for this program. Build scripts that watch them would run again.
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

/// `cargo run -p velo-benches` builds only this program: the one that is measured must be as new.
fn build_velo() -> anyhow::Result<()> {
    // A guest takes what its host has built.
    if ["VELO_EXECUTABLE", "VELO_RDMA_REQUIRED"].iter().any(|name| std::env::var_os(name).is_some()) {
        return Ok(());
    }
    let mut build = cargo();
    // Not `-p velo`: that builds dependencies with fewer features, and then this program again.
    build
        .args(["build", "--release", "--quiet", "--bin", "velo"])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."));
    anyhow::ensure!(build.status()?.success(), "velo does not build");
    Ok(())
}

fn main() -> anyhow::Result<()> {
    // Half of a measurement between two processes: it begins this program again.
    let words: Vec<String> = std::env::args().skip(1).collect();
    if words.first().is_some_and(|first| first == fabrics::memif::ROLE) {
        fabrics::memif::run(&words[1..]);
        return Ok(());
    }
    let arguments = Arguments::parse();
    anyhow::ensure!(
        !cfg!(debug_assertions),
        "this is an unoptimised build: run `cargo run --release -p velo-benches -- …`"
    );
    let mut report = Report::new(arguments.json, arguments.only.clone(), arguments.quick);
    let (area, is_alone, measure) = arguments.area.measure();
    if !is_alone {
        build_velo()?;
    }
    measure(&mut report, arguments.quick)?;
    report.write(area)?;
    if !report.all_ok() {
        std::process::exit(1);
    }
    Ok(())
}
