//! Measures DPDK between a sender and a receiver that are connected by a memif. Both are child processes that
//! run this executable. The receiver measures the bare port loop and the packet fabric's throughput and
//! latency.

mod fabric;
mod raw;

use std::env;
use std::io::{self, Read as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use velo_fabric::packet::port::dpdk::{Dpdk, DpdkOptions, DpdkPort, HugePages};

use super::{median, median_ratio, pin};
use crate::report::{Report, Thresholds};

/// First argument that makes this executable run as sender or receiver.
pub const ROLE: &str = "memif-end";
/// Maximum time for the two processes to connect.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Unmeasured period in which caches and rings fill.
const WARM_UP: Duration = Duration::from_millis(200);
/// Workload of the two processes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Workload {
    /// Frames without a protocol, copied from one cold region into another.
    Raw,
    /// Reads of 1 MiB from region to region, not sealed.
    Trusted,
    /// The same, sealed with AES-128-GCM.
    Sealed,
    /// Sequential reads of 64 bytes.
    Latency,
}

/// Workloads and their command-line names.
const WORKLOADS: [(Workload, &str); 4] = [
    (Workload::Raw, "raw"),
    (Workload::Trusted, "trusted"),
    (Workload::Sealed, "sealed"),
    (Workload::Latency, "latency"),
];

impl Workload {
    fn name(self) -> &'static str {
        WORKLOADS.iter().find(|(work, _)| *work == self).map_or("", |(_, name)| name)
    }
}

/// Parameters of one measurement.
#[derive(Debug, Clone, Copy)]
struct Setup {
    work: Workload,
    /// Maximum frame size, including headers.
    frame_bytes: usize,
    /// Whether the client shares its buffers directly, which saves a copy on its side.
    zero_copy: bool,
    /// Duration of the measurement.
    time: Duration,
}

/// Result of one measurement.
#[derive(Debug, Clone, Copy, Default)]
struct Measurement {
    /// Bytes of frames (raw) or of content (fabric).
    bytes: u64,
    /// Number of frames, datagrams or reads.
    count: u64,
    seconds: f64,
    /// Median latency. Set only by the latency workload.
    median_ns: f64,
    /// 99th percentile of the latency. Set only by the latency workload.
    p99_ns: f64,
}

impl Measurement {
    fn gbit_per_s(&self) -> f64 {
        self.bytes as f64 * 8e-9 / self.seconds
    }
}

/// The fastest row of several.
#[derive(Clone)]
struct Best {
    rate: f64,
    ratio: f64,
    against: String,
}

impl Best {
    fn keep_if_faster(&self, other: &mut Option<Self>) {
        if other.as_ref().is_none_or(|other| self.rate > other.rate) {
            *other = Some(self.clone());
        }
    }
}

/// Builds the plugin and returns its path. Fails if DPDK is not installed.
fn plugin() -> anyhow::Result<std::path::PathBuf> {
    let found = Command::new("pkg-config").args(["--exists", "libdpdk >= 22.11"]).status();
    anyhow::ensure!(found.is_ok_and(|status| status.success()), "libdpdk-dev is not installed");
    let cargo = env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    build
        .args(["build", "--release", "--quiet", "-p", "velo-fabric-dpdk", "--features", "libdpdk"])
        .current_dir(env!("CARGO_MANIFEST_DIR"));
    anyhow::ensure!(build.status()?.success(), "the plugin for DPDK does not build");
    let plugin = env::current_exe()?.with_file_name("libvelo_fabric_dpdk.so");
    Dpdk::probe(Some(&plugin))?;
    Ok(plugin)
}

/// Compares throughput with the bare loop at each frame size, and measures the latency of a small read.
pub fn rows(report: &mut Report, rounds: usize, quick: bool) -> anyhow::Result<()> {
    if !report.is_selected("dpdk over memif") {
        return Ok(());
    }
    let plugin = match plugin() {
        Ok(plugin) => plugin,
        Err(missing) => {
            report.note(format!("dpdk over memif is not measured: {missing:#}"));
            return Ok(());
        }
    };
    let duration = Duration::from_millis(if quick { 300 } else { 1_000 });
    let mut best = None;
    let mut best_of_ethernet = None;
    for zero_copy in [false, true] {
        let kind = if zero_copy { "zero-copy" } else { "copying" };
        for frame_bytes in [1_514, 9_014, 64_000] {
            let mut rates: [Vec<f64>; 3] = Default::default();
            for _ in 0..rounds {
                for (at, work) in [Workload::Raw, Workload::Trusted, Workload::Sealed].into_iter().enumerate()
                {
                    let setup = Setup { work, frame_bytes, zero_copy, time: duration };
                    rates[at].push(measure(&plugin, setup)?.gbit_per_s());
                }
            }
            let [raw, trusted, sealed] = rates;
            let against =
                format!("the bare loop, cold data copied in and out, {:.1} Gbit/s", median(raw.clone()));
            for (mode, rates) in [("trusted", trusted), ("sealed", sealed)] {
                let ratio = median_ratio(&rates, &raw);
                let rate = median(rates);
                let name = format!("dpdk over memif, {kind}, frames of {frame_bytes}, {mode}");
                let none = Thresholds::NONE;
                report.ratio(&name, (rate, "Gbit/s"), against.clone(), ratio, none);
                let row =
                    Best { rate, ratio, against: format!("{against}, {kind}, frames of {frame_bytes}") };
                if mode == "trusted" {
                    row.keep_if_faster(&mut best);
                    if frame_bytes == 1_514 {
                        row.keep_if_faster(&mut best_of_ethernet);
                    }
                }
            }
        }
    }
    for (label, best, floor) in
        [("frames of 1514", best_of_ethernet, 0.6), ("best size of frames", best, 0.8)]
    {
        let Some(Best { rate, ratio, against }) = best else { continue };
        let thresholds = Thresholds { floor: Some(floor), goal: None };
        report.ratio(
            &format!("dpdk over memif, trusted, {label}"),
            (rate, "Gbit/s"),
            against,
            ratio,
            thresholds,
        );
    }
    let latency = Setup { work: Workload::Latency, frame_bytes: 1_514, zero_copy: false, time: duration };
    let measurements = (0..rounds).map(|_| measure(&plugin, latency)).collect::<io::Result<Vec<_>>>()?;
    for (name, ns) in [
        ("median", median(measurements.iter().map(|measurement| measurement.median_ns).collect())),
        ("p99", median(measurements.iter().map(|measurement| measurement.p99_ns).collect())),
    ] {
        report.info(&format!("dpdk over memif, a read of 64 bytes, {name}"), ns / 1e3, "µs");
    }
    Ok(())
}

/// Runs one measurement in two child processes.
///
/// # Errors
/// Fails if a process does not start, or if the receiver prints no result.
fn measure(plugin: &std::path::Path, setup: Setup) -> io::Result<Measurement> {
    let dir = tempfile::tempdir()?;
    let socket = dir.path().join("memif");
    let spawn = |receiver: bool| -> io::Result<ChildGuard> {
        let kind = match (receiver, setup.zero_copy) {
            (true, _) => "server",
            (false, false) => "client",
            (false, true) => "zero-copy",
        };
        let mut command = Command::new(env::current_exe()?);
        command.args([ROLE, if receiver { "take" } else { "supply" }, setup.work.name()]);
        command.arg(format!("memif:{kind}:{}", socket.display()));
        command.env("VELO_DPDK_PLUGIN", plugin);
        let numbers = [setup.frame_bytes, setup.time.as_millis() as usize];
        command.args(numbers.map(|number| number.to_string()));
        command.stdin(Stdio::null()).stdout(if receiver { Stdio::piped() } else { Stdio::null() });
        Ok(ChildGuard(command.spawn()?))
    };
    let mut receiver = spawn(true)?;
    let started = Instant::now();
    while !socket.exists() {
        if started.elapsed() > TIMEOUT || receiver.0.try_wait()?.is_some() {
            return Err(io::Error::other("the memif's server does not start"));
        }
        thread::sleep(Duration::from_millis(2));
    }
    let mut sender = spawn(false)?;
    // Read the result while the receiver still runs: a process that polls a memif may crash when its peer
    // exits.
    let mut text = String::new();
    let mut out = receiver.0.stdout.take().ok_or_else(|| io::Error::other("it has no output"))?;
    let mut byte = [0];
    let until = Instant::now() + TIMEOUT + 2 * setup.time;
    while Instant::now() < until && out.read(&mut byte)? == 1 && byte[0] != b'\n' {
        text.push(char::from(byte[0]));
    }
    let _ = sender.0.kill();
    let numbers: Vec<f64> = text.split(' ').filter_map(|word| word.parse().ok()).collect();
    let [bytes, count, seconds, median_ns, p99_ns] = numbers[..] else {
        return Err(io::Error::other(format!("{setup:?} gave no figures: {text:?}")));
    };
    Ok(Measurement { bytes: bytes as u64, count: count as u64, seconds, median_ns, p99_ns })
}

/// A child process that is killed on drop.
struct ChildGuard(Child);

impl Drop for ChildGuard {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Runs as sender or receiver, with the arguments after [`ROLE`]. The parent kills the process afterwards.
///
/// # Panics
/// Panics if the arguments are not those that [`measure`] passes, or if DPDK does not start.
pub fn run(arguments: &[String]) {
    let [end, work, device, numbers @ ..] = arguments else { panic!("{arguments:?}") };
    let numbers: Vec<usize> = numbers.iter().map(|number| number.parse().expect("a number")).collect();
    let [frame_bytes, ms] = numbers[..] else { panic!("{arguments:?}") };
    let (work, _) = WORKLOADS.into_iter().find(|(_, name)| name == work).expect("a known workload");
    let receiver = end == "take";
    let duration = Duration::from_millis(ms as u64);
    let mut options = DpdkOptions {
        frame_max_bytes: Some(frame_bytes.max(1_514)),
        huge_pages: HugePages::Auto,
        ..DpdkOptions::default()
    };
    options.devices.push(device.parse().expect("a device"));
    let port = Dpdk::start(options).and_then(|dpdk| dpdk.open(0));
    let port = port.unwrap_or_else(|error| panic!("{error}")).remove(0);
    pin(usize::from(receiver));
    wait_for_link(&port);
    let measurement = match (work, receiver) {
        (Workload::Raw, false) => raw::send(port, frame_bytes),
        (Workload::Raw, true) => raw::receive(port, duration),
        (_, false) => fabric::serve(port, work),
        (Workload::Latency, true) => fabric::latency(port, duration),
        (_, true) => fabric::receive(port, work, duration),
    };
    let Measurement { bytes, count, seconds, median_ns, p99_ns } = measurement;
    println!("{bytes} {count} {seconds} {median_ns} {p99_ns}");
    // Wait to be killed: see `measure`.
    thread::sleep(TIMEOUT);
}

fn wait_for_link(port: &DpdkPort) {
    let started = Instant::now();
    while !port.device().link().up {
        assert!(started.elapsed() < TIMEOUT, "no link");
        thread::sleep(Duration::from_millis(1));
    }
}

fn address(last: u8) -> SocketAddr {
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 77, 1, last)), 7_444)
}
