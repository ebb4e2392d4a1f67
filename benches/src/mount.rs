//! The area `mount`: compares latency and throughput of mounted remote content with `velo get`,
//! `rclone mount` and the plain file. Also measures guests whose memory is still on another node.

mod memory;

use std::fs::{self, File};
use std::io::Read as _;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Instant;

use anyhow::{Context as _, ensure};
use rand::rngs::StdRng;
use rand::seq::SliceRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use velo_object::{BlobId, ObjectId, ObjectKind, PageBuffer};
use velo_tests::content::random_file;
use velo_tests::eviction::Evict as _;
use velo_tests::{Cluster, Node, Settings, wait_until};

use crate::report::{Report, Thresholds};
use crate::timing::{median, processor_seconds};
use crate::tools;
use crate::warm_memory::with_warm_memory;

const NAME: &str = "model";
const FILES: u64 = 8;
const MIB: u64 = 1 << 20;
/// Script that prints the seconds to read one byte of each page of a mapped file.
const TOUCH: &str = "
import mmap, sys, time
with open(sys.argv[1], 'rb') as file:
    began = time.monotonic()
    mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    memoryview(mapped)[::4096].tobytes()
    print(time.monotonic() - began)
";

/// A mount that is unmounted on drop.
pub struct MountGuard {
    dir: PathBuf,
    /// The serving process, which protects the content from eviction until it exits.
    process: Option<i32>,
}

impl MountGuard {
    fn begin(node: &Node, dir: &Path, options: &[&str]) -> anyhow::Result<Self> {
        Self::of(node, NAME, dir, options)
    }

    /// Mounts a name or a URL.
    pub fn of(node: &Node, source: &str, dir: &Path, options: &[&str]) -> anyhow::Result<Self> {
        fs::create_dir_all(dir)?;
        let mut arguments = vec!["mount", "--background"];
        arguments.extend_from_slice(options);
        arguments.extend([source, dir.to_str().context("a path in UTF-8")?]);
        let process = node.json(&arguments)["pid"].as_i64().context("a process")?.try_into()?;
        Ok(Self { dir: dir.to_owned(), process: Some(process) })
    }

    /// Returns the processor seconds of the serving process.
    pub fn processor_seconds(&self) -> f64 {
        processor_seconds(self.process.as_slice())
    }
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.dir).status();
        wait_until("it is unmounted", || {
            !fs::read_to_string("/proc/mounts").is_ok_and(|all| all.contains(&*self.dir.to_string_lossy()))
                && !self.process.is_some_and(|process| Path::new(&format!("/proc/{process}")).exists())
        });
    }
}

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() || File::open("/dev/fuse").is_err() {
        report.note("mounting needs root and /dev/fuse");
        return Ok(());
    }
    if report.is_selected("mounted") {
        read_all(report, quick)?;
    }
    if report.is_selected("scattered") {
        scattered(report, quick)?;
    }
    if report.is_selected("guest") {
        memory::measure(report, quick)?;
    }
    Ok(())
}

/// A cluster whose first node has `count` files of `bytes` each, in a directory that is called [`NAME`].
fn cluster(count: u64, bytes: u64) -> anyhow::Result<(Cluster, PathBuf)> {
    let cluster = Cluster::start_with(2, &Settings { trusted: true, ..Settings::default() });
    let source = cluster.path("source");
    fs::create_dir(&source)?;
    (0..count).for_each(|number| random_file(&source.join(format!("part-{number}")), number, bytes));
    cluster.nodes[0].ok(&["put", source.to_str().context("a path in UTF-8")?, "--name", NAME]);
    wait_until("the name is known", || cluster.nodes[1].run(&["stat", NAME]).status.success());
    Ok((cluster, source))
}

/// Removes the files from the second node, but keeps their profile.
fn evict_files(cluster: &Cluster) {
    let node = &cluster.nodes[1];
    let mut velod = node.socket();
    wait_until("the files have gone", || {
        let mut all = velod.list(None, u32::MAX).expect("velod responds");
        all.retain(|(_, stat)| stat.stored_bytes >= MIB);
        for (blob, stat) in &all {
            // An incomplete blob is removed as soon as no transfer needs it.
            let root = ObjectId { kind: ObjectKind::Blob, blob: *blob };
            let _ = if stat.complete {
                velod.evict(vec![*blob])
            } else {
                velo_socket::collector::remove(&mut velod, root)
            };
        }
        all.is_empty()
    });
    // Keep the previous run's writeback from delaying the next run.
    rustix::fs::sync();
}

/// Reads a file of `size` bytes and returns the elapsed seconds.
fn read_file(path: &Path, size: u64) -> anyhow::Result<f64> {
    let started = Instant::now();
    // It is aligned like that of `cat`. Some processors copy several times slower to an address just past a page boundary.
    let mut buffer = PageBuffer::new(MIB as usize);
    let mut file = File::open(path)?;
    (0..size / MIB).try_for_each(|_| file.read_exact(&mut buffer))?;
    Ok(started.elapsed().as_secs_f64())
}

/// Reads one byte of a random file, and then all files. Returns the milliseconds from the first `open` to
/// that byte.
fn read_files(dir: &Path, source: &Path, size: u64, seed: u64) -> anyhow::Result<f64> {
    let mut random = StdRng::seed_from_u64(seed);
    let name = format!("part-{}", random.random_range(0..FILES));
    let at = random.random_range(0..size);
    let started = Instant::now();
    let mut byte = [0];
    let mut expected = [0];
    File::open(dir.join(&name))?.read_exact_at(&mut byte, at)?;
    let first = started.elapsed().as_secs_f64() * 1e3;
    for number in 0..FILES {
        read_file(&dir.join(format!("part-{number}")), size)?;
    }
    File::open(source.join(&name))?.read_exact_at(&mut expected, at)?;
    ensure!(byte == expected, "{name} has another byte at {at}");
    Ok(first)
}

fn touch_pages(file: &Path) -> anyhow::Result<f64> {
    let output = Command::new("python3").args(["-c", TOUCH]).arg(file).output()?;
    ensure!(output.status.success(), "python3: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8_lossy(&output.stdout).trim().parse()?)
}

fn read_all(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let (size, name, count) = if quick { (64 * MIB, "512 MiB", 1) } else { (512 * MIB, "4 GiB", 5) };
    let (cluster, source) = cluster(FILES, size)?;
    let node = &cluster.nodes[1];
    let dir = cluster.path("mounted");
    let copy = cluster.path("copy");
    // rclone finds the files in nginx's listing.
    let nginx = tools::nginx_with(&cluster.path("tools"), &source, false, "autoindex on;").ok();
    let rclone = tools::find("rclone").filter(|_| tools::find("fusermount3").is_some()).zip(nginx);
    if rclone.is_none() {
        report.note("rclone, fusermount3 or nginx is not installed");
    }
    let mut get_times = Vec::new();
    let mut cold = Vec::new();
    let mut first = Vec::new();
    let mut other = Vec::new();
    let mut get_and_read_times = Vec::new();
    for round in 0..count {
        for mounts in [round % 2 == 1, round % 2 == 0] {
            evict_files(&cluster);
            with_warm_memory(FILES * size, || {
                let started = Instant::now();
                if mounts {
                    let mounted = MountGuard::begin(node, &dir, &["--no-profile"])?;
                    first.push(read_files(&mounted.dir, &source, size, round)?);
                    cold.push(started.elapsed().as_secs_f64());
                } else {
                    node.ok(&["get", NAME, copy.to_str().context("a path in UTF-8")?]);
                    get_times.push(started.elapsed().as_secs_f64());
                    read_files(&copy, &source, size, round)?;
                    get_and_read_times.push(started.elapsed().as_secs_f64());
                    fs::remove_dir_all(&copy)?;
                }
                anyhow::Ok(())
            })??;
        }
        if let Some((rclone, nginx)) = &rclone {
            rustix::fs::sync();
            let mounted = with_rclone(rclone, &format!("http://{}", nginx.address), &dir)?;
            other.push(with_warm_memory(FILES * size, || {
                let started = Instant::now();
                let first = read_files(&mounted.dir, &source, size, round)?;
                anyhow::Ok((started.elapsed().as_secs_f64(), first))
            })??);
        }
    }
    let slowest = first.iter().copied().fold(0.0, f64::max);
    report.at_most(
        &format!("{name} of another node, mounted: first byte, slowest"),
        slowest,
        "ms",
        50.0,
        20.0,
    );
    report.info("the same: median", median(first), "ms");
    let own = median(cold);
    let plain = median(get_times);
    let name = format!("{name} of another node, mounted: read everything");
    report.ratio(&name, (own, "s"), format!("velo get {plain:.2} s"), plain / own, Thresholds::NONE);
    let get_and_read = median(get_and_read_times);
    let against = format!("velo get and the same reads {get_and_read:.2} s");
    report.ratio("the same", (own, "s"), against, get_and_read / own, Thresholds::new(0.9, 1.2));
    if !other.is_empty() {
        let (seconds, until_first): (Vec<f64>, Vec<f64>) = other.into_iter().unzip();
        let other = median(seconds);
        let against = format!("rclone mount of the same files behind nginx {other:.2} s");
        report.ratio("the same", (own, "s"), against, other / own, Thresholds::new(1.2, 2.0));
        report.info("the same: first byte with rclone mount, median", median(until_first), "ms");
    }

    // The baseline is the file in the store, because the read speed of a cached file depends on the size of
    // its pages.
    let stored = node.socket().open(BlobId::of(&fs::read(source.join("part-0"))?), false)?.0;
    let plain = fs::read_link(format!("/proc/self/fd/{}", stored.as_raw_fd()))?;
    for (options, thresholds) in
        [(&[][..], Thresholds::new(0.95, 1.0)), (&["--no-passthrough"], Thresholds::NONE)]
    {
        let mounted = MountGuard::begin(node, &dir, options)?;
        let name = [&["mounted, complete"], options].concat().join(", ");
        let samples = read_warm([&mounted.dir.join("part-0"), &plain], size, 4 * count)?;
        for (method, [own, plain]) in ["read", "mmap"].into_iter().zip(samples) {
            let against = format!("the plain file {:.1} ms", plain * 1e3);
            let name = format!("{name}: {method} a file of {} MiB", size / MIB);
            report.ratio(&name, (own * 1e3, "ms"), against, plain / own, thresholds);
        }
    }
    Ok(())
}

/// Returns the median seconds with `read` and with `mmap` for both files. An unmeasured first round fills the
/// page cache.
fn read_warm(files: [&Path; 2], size: u64, rounds: u64) -> anyhow::Result<[[f64; 2]; 2]> {
    let mut by_read = [Vec::new(), Vec::new()];
    let mut by_map = [Vec::new(), Vec::new()];
    for round in 0..=rounds as usize {
        for at in [round % 2, 1 - round % 2] {
            let read = read_file(files[at], size)?;
            let mapped = touch_pages(files[at])?;
            if round > 0 {
                by_read[at].push(read);
                by_map[at].push(mapped);
            }
        }
    }
    Ok([by_read.map(median), by_map.map(median)])
}

/// Mounts the files of a web server with rclone.
fn with_rclone(rclone: &Path, url: &str, dir: &Path) -> anyhow::Result<MountGuard> {
    let status = Command::new(rclone)
        .args(["mount", "--daemon", "--read-only", "--config", "/dev/null", "--http-url", url, ":http:"])
        .arg(dir)
        .status()?;
    ensure!(status.success(), "rclone mount: {status}");
    Ok(MountGuard { dir: dir.to_owned(), process: None })
}

/// Measures reading 5 % of a large file in random order, with and without a profile.
fn scattered(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let (size, name, count) = if quick { (1 << 30, "1 GiB", 1) } else { (10 << 30, "10 GiB", 5) };
    let (cluster, source) = cluster(1, size)?;
    fs::remove_dir_all(source)?;
    let node = &cluster.nodes[1];
    let dir = cluster.path("mounted");
    let mut blocks: Vec<u64> = (0..size / MIB).collect();
    blocks.shuffle(&mut StdRng::seed_from_u64(1));
    blocks.truncate(blocks.len() / 20);
    let run = |options: &[&str]| -> anyhow::Result<f64> {
        evict_files(&cluster);
        let started = Instant::now();
        let mounted = MountGuard::begin(node, &dir, options)?;
        let file = File::open(mounted.dir.join("part-0"))?;
        let mut buffer = vec![0; MIB as usize];
        blocks.iter().try_for_each(|block| file.read_exact_at(&mut buffer, block * MIB))?;
        Ok(started.elapsed().as_secs_f64())
    };
    // The first mount records the profile.
    run(&[])?;
    wait_until("there is a profile", || node.ok(&["ref", "ls", "profiles/"]).contains("profiles/"));
    let mut samples = [Vec::new(), Vec::new()];
    for _ in 0..count {
        samples[0].push(run(&[])?);
        samples[1].push(run(&["--no-profile"])?);
    }
    let [with, without] = samples.map(median);
    let name = format!("scattered reads of 5 % of {name} on another node, with a profile");
    let against = format!("without one {without:.2} s");
    report.ratio(&name, (with, "s"), against, without / with, Thresholds::new(2.0, 4.0));
    Ok(())
}
