//! Compares the RDMA fabric with perftest's `ib_read_bw`. A host without a device uses soft-RoCE in a guest.

use std::io::{BufRead as _, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, ensure};
use velo_fabric::pool::{Pool, PoolOptions};
use velo_fabric::rdma::device::{Address, Completions, Device, Plugin, PortOptions, Purpose, addresses};
use velo_fabric::rdma::table::ConnectionInfo;
use velo_fabric::rdma::{NewPath, Rdma, RdmaOptions};
use velo_fabric::source::{Sendable, ThreadedSource};
use velo_fabric::{Completion, Fabric as _, PathId};
use velo_object::NodeId;
use velo_tests::Cluster;
use velo_tests::content::random_file;

use super::region::{COLD, Region, Target, between_threads};
use crate::report::{Report, Thresholds};
use crate::tools;

pub(super) const PATH: PathId = 1;
pub(super) const PORT_OPTIONS: PortOptions =
    PortOptions { relaxed_ordering: true, traffic_class: 0, service_level: 0, partition: 0 };
const MIB: f64 = (1 << 20) as f64;
/// Timeout of the whole run in the guest.
const GUEST_SECONDS: u32 = 1_800;
const GUEST_MIN_BYTES: u64 = 5 << 30;
/// Memory left for other processes, the page cache and the other measurements.
const RESERVED_BYTES: u64 = 2 << 30;
/// Size of the pool that the server exposes for remote reads.
const SEND_POOL_BYTES: u64 = 48 << 20;
/// Maximum amount of memory to register.
const REGISTERED_MAX_BYTES: u64 = 64 << 30;

/// Required Debian packages, each with a file that shows that it is installed.
const REQUIRED_PACKAGES: [(&str, &str); 3] = [
    ("/usr/include/infiniband/verbs.h", "libibverbs-dev"),
    ("/usr/include/rdma/rdma_cma.h", "librdmacm-dev"),
    ("ib_read_bw", "perftest"),
];

/// Measures the whole area, in a guest if this host has no RDMA device.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let is_installed = |file: &str| {
        if file.starts_with('/') { Path::new(file).exists() } else { tools::find(file).is_some() }
    };
    let missing: Vec<_> = REQUIRED_PACKAGES
        .iter()
        .filter(|(file, _)| !is_installed(file))
        .map(|(_, package)| *package)
        .collect();
    if !missing.is_empty() {
        let reason =
            format!("nothing was measured: the Debian packages {} are not installed", missing.join(", "));
        velo_tests::skip(&format!("RDMA: {reason}"));
        report.note(reason);
        return Ok(());
    }
    if addresses().is_empty() || !next_to_executable("libvelo_fabric_rdma.so")?.exists() {
        build_plugin("rdma", "libibverbs")?;
    }
    match addresses().into_iter().next() {
        Some(address) => measure_here(report, quick, &address),
        None => measure_in_guest(report, quick),
    }
}

/// Builds a plugin into the directory of this executable.
pub(super) fn build_plugin(fabric: &str, feature: &str) -> anyhow::Result<()> {
    let mut build = crate::cargo();
    build.args([
        "build",
        "--release",
        "--quiet",
        "-p",
        &format!("velo-fabric-{fabric}"),
        "--features",
        feature,
    ]);
    let built = build.current_dir(env!("CARGO_MANIFEST_DIR")).status()?;
    ensure!(
        built.success(),
        "the plugin for {feature} does not build: docs/operation/fabrics.md lists its packages"
    );
    Ok(())
}

fn next_to_executable(name: &str) -> anyhow::Result<PathBuf> {
    let executable = std::env::current_exe()?;
    Ok(executable.parent().context("the executable has no parent directory")?.join(name))
}

/// Runs this executable in a guest with soft-RoCE, and collects its rows.
fn measure_in_guest(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("..");
    let mut guest = Command::new(root.join("tests/guest/rdma"));
    let available = crate::machine::available_bytes().saturating_sub(RESERVED_BYTES);
    let max_bytes = REGISTERED_MAX_BYTES + 2 * RESERVED_BYTES;
    // A quick run uses little memory, because page faults are slow in an emulated machine.
    let bytes = if quick { GUEST_MIN_BYTES } else { available.clamp(GUEST_MIN_BYTES, max_bytes) };
    let memory = format!("{}M", bytes >> 20);
    guest.args(["--memory", &memory, "--timeout", &GUEST_SECONDS.to_string(), "--"]);
    guest.arg(std::env::current_exe()?).args(["rdma", "--json", "--only", ""]);
    if quick {
        guest.arg("--quick");
    }
    let mut guest = guest.current_dir(&root).stdin(Stdio::null()).stdout(Stdio::piped()).spawn()?;
    let output = BufReader::new(guest.stdout.take().context("the guest's output is not piped")?);
    let mut rows = 0;
    for line in output.lines() {
        let line = line?;
        match serde_json::from_str(&line) {
            Ok(row) => {
                report.push(row);
                rows += 1;
            }
            Err(_) => eprintln!("guest: {line}"),
        }
    }
    let status = guest.wait()?;
    if status.code() == Some(77) {
        report.note("nothing was measured: no guest can be run here");
        return Ok(());
    }
    // Status 1 means a missed threshold, which the row already records.
    ensure!(rows > 0 && matches!(status.code(), Some(0 | 1)), "the guest ended with {status}");
    report.note(
        "This host has no RDMA device: everything was measured on soft-RoCE in an emulated machine. Only ratios mean anything.",
    );
    Ok(())
}

fn measure_here(report: &mut Report, quick: bool, address: &Address) -> anyhow::Result<()> {
    let plugin = &Plugin::open("", None)?;
    region_to_region(report, quick, plugin, address)?;
    registration(report, plugin, address)?;
    stored(report, quick)
}

/// Creates two fabrics on one device, with a proven path between them.
pub(super) fn pair(
    device: &Device,
    address: &Address,
    target: &Target,
) -> anyhow::Result<(Rdma<Completions>, Rdma<Completions>)> {
    device.register(target.pool(), Purpose::ReadTarget)?;
    let fabric = || -> anyhow::Result<_> {
        let send_pool = Pool::new(SEND_POOL_BYTES)?;
        device.register(&send_pool, Purpose::Leased)?;
        let supply = ThreadedSource::sending(Arc::new(Region::new(COLD)), send_pool, 1, &Sendable::Mapped)?;
        let options = RdmaOptions { stall_timeout: Duration::from_secs(10), ..RdmaOptions::default() };
        Ok(Rdma::new(device.create_completion_queue(2)?, Box::new(supply), options)?)
    };
    let mut serving = fabric()?;
    let mut reading = fabric()?;
    let ours = device.create_queue_pair(serving.verbs().queue(), 1)?;
    let theirs = device.create_queue_pair(reading.verbs().queue(), 2)?;
    let end = |end: &ConnectionInfo| ConnectionInfo { gid: address.gid, ..*end };
    ours.connect(address.gid_index, &end(theirs.connection_info()))?;
    theirs.connect(address.gid_index, &end(ours.connection_info()))?;
    for (fabric, prepared, begins) in [(&mut serving, ours, false), (&mut reading, theirs, true)] {
        let qp = fabric.verbs_mut().adopt(prepared).context("duplicate queue pair number")?;
        let path = NewPath { id: PATH, peer: NodeId::from_bytes([1; 32]), qp, is_initiator: begins };
        fabric.add_path(Instant::now(), path)?;
    }
    let mut done = Vec::new();
    let mut proven = 0;
    let started = Instant::now();
    while proven < 2 {
        serving.poll(Instant::now(), &mut done);
        reading.poll(Instant::now(), &mut done);
        proven += done.drain(..).filter(|done| matches!(done, Completion::PathValidated { .. })).count();
        ensure!(started.elapsed() < Duration::from_secs(10), "the path was not proven");
    }
    Ok((serving, reading))
}

/// The rate of perftest's READs of 1 MiB between two processes, in MiB/s.
fn perftest(address: &Address, mebibytes: u64) -> anyhow::Result<f64> {
    let program = tools::find("ib_read_bw").context("ib_read_bw is not installed (Debian: perftest)")?;
    let command = || {
        let mut command = Command::new(&program);
        command.args(["-F", "-s", "1048576", "-n", &mebibytes.to_string(), "-d", &address.port.device]);
        command.args(["-i", &address.port.number.to_string(), "-x", &address.gid_index.to_string()]);
        command.stdin(Stdio::null()).stderr(Stdio::null());
        command
    };
    let mut server = command().stdout(Stdio::null()).spawn()?;
    let started = Instant::now();
    let measured = loop {
        // Retry until the server listens.
        let client = command().arg(address.ip.to_string()).output()?;
        let output = String::from_utf8_lossy(&client.stdout).into_owned();
        let row = output.lines().map(str::split_whitespace).find_map(|mut words| {
            (words.next() == Some("1048576")).then(|| words.nth(2).and_then(|word| word.parse::<f64>().ok()))
        });
        if let Some(rate) = row.flatten() {
            break Ok(rate);
        }
        if started.elapsed() > Duration::from_secs(20) || server.try_wait()?.is_some() {
            break Err(anyhow!("ib_read_bw gave no rate: {output}"));
        }
        std::thread::sleep(Duration::from_millis(100));
    };
    let _ = server.kill();
    server.wait()?;
    measured
}

fn region_to_region(
    report: &mut Report,
    quick: bool,
    plugin: &Plugin,
    address: &Address,
) -> anyhow::Result<()> {
    let name = "reads of 1 MiB, region to region";
    if !report.is_selected(name) {
        return Ok(());
    }
    let (rounds, pieces) = if quick { (1, 32) } else { (5, 96) };
    let device = Device::open(plugin, &address.port, PORT_OPTIONS)?;
    let mut target = Target::new(COLD)?;
    let (mut serving, mut reading) = pair(&device, address, &target)?;
    let mut ours = Vec::new();
    let mut theirs = Vec::new();
    let mut ratios = Vec::new();
    for _ in 0..rounds {
        let baseline = perftest(address, pieces)?;
        let seconds = between_threads(&mut serving, &mut reading, &[PATH], pieces << 20, &mut target)?;
        let rate = pieces as f64 / seconds;
        ratios.push(rate / baseline);
        ours.push(rate);
        theirs.push(baseline);
    }
    let rate = super::median(ours);
    let baseline = super::median(theirs);
    let against = format!("ib_read_bw, messages of 1 MiB, {baseline:.1} MiB/s");
    report.ratio(
        name,
        (rate, "MiB/s"),
        against,
        super::median(ratios),
        Thresholds { floor: Some(0.8), goal: Some(1.0) },
    );
    if let Some(port) = device.rate_bytes_per_s() {
        report.info("what the port says of its rate", port as f64 / MIB, "MiB/s");
    }
    Ok(())
}

/// Measures the time to register the available memory.
fn registration(report: &mut Report, plugin: &Plugin, address: &Address) -> anyhow::Result<()> {
    let name = "registering 1 GiB for READs";
    if !report.is_selected(name) {
        return Ok(());
    }
    let available = crate::machine::available_bytes().saturating_sub(RESERVED_BYTES);
    let bytes = available.clamp(64 << 20, REGISTERED_MAX_BYTES) & !((2 << 20) - 1);
    // Reserve huge pages. This works only for root, for example in the guest.
    let pages = "/proc/sys/vm/nr_hugepages";
    let before = std::fs::read_to_string(pages).unwrap_or_default();
    let _ = std::fs::write(pages, (bytes >> 21).to_string());
    let measured = (|| -> anyhow::Result<()> {
        let pool = Pool::with(PoolOptions { bytes, huge_pages: true, populate: true })?;
        let device = Device::open(plugin, &address.port, PORT_OPTIONS)?;
        let registered = device.register(&pool, Purpose::ReadTarget)?;
        let gib = registered.bytes as f64 / (1u64 << 30) as f64;
        let page_kind = if pool.is_huge() { "on huge pages" } else { "on small pages" };
        let name = format!("{name}, {page_kind}: {gib:.1} GiB in {} slices side by side", registered.regions);
        report.info(&name, registered.duration.as_secs_f64() * 1e3 / gib, "ms");
        Ok(())
    })();
    let _ = std::fs::write(pages, before.trim());
    measured
}

/// Measures `velo get` between two nodes, including verification and storage.
fn stored(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let name = "two nodes, verified and stored";
    if !report.is_selected(name) {
        return Ok(());
    }
    let mebibytes: u64 = if quick { 32 } else { 128 };
    let cluster = Cluster::start_with(2, &velo_tests::rdma::settings(""));
    let get = |seed, bytes: u64| -> anyhow::Result<f64> {
        let source = cluster.path("source");
        random_file(&source, seed, bytes);
        let put = cluster.nodes[0].json(&["put", source.to_str().context("UTF-8")?]);
        let id = put["id"].as_str().context("an id")?.to_owned();
        let started = Instant::now();
        cluster.nodes[1].ok(&["get", &id, cluster.path("dest").to_str().context("UTF-8")?]);
        Ok(started.elapsed().as_secs_f64())
    };
    let by_rdma = || cluster.nodes[0].counter("fabric_sent_bytes_total{fabric=\"rdma\"}");
    let started = Instant::now();
    for seed in 100.. {
        // Transfers use TCP until the RDMA path is proven.
        get(seed, 4 << 20)?;
        if by_rdma() > 0 {
            break;
        }
        ensure!(
            started.elapsed() < Duration::from_secs(60),
            "RDMA carries nothing: {}",
            cluster.nodes[1].log_tail()
        );
    }
    let before = by_rdma();
    let seconds = get(1, mebibytes << 20)?;
    ensure!(by_rdma() - before >= mebibytes << 20, "not everything went by RDMA");
    report.info(name, mebibytes as f64 / seconds, "MiB/s");
    Ok(())
}
