//! The area `mount`: how soon programs can read mounted content that another node has, and how fast they read it, beside `velo get`, `rclone mount`
//! and the plain file. It also measures guests whose memory is still on another node.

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
use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, Settings, wait_until};

use crate::report::{Bars, Report};
use crate::timing::median;
use crate::tools;

const NAME: &str = "model";
const FILES: u64 = 8;
const MIB: u64 = 1 << 20;
/// Prints the seconds until a program has one byte of each page of a mapped file.
const TOUCH: &str = "
import mmap, sys, time
with open(sys.argv[1], 'rb') as file:
    began = time.monotonic()
    mapped = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    memoryview(mapped)[::4096].tobytes()
    print(time.monotonic() - began)
";

/// Something mounted, which is unmounted with this value.
struct Mounted {
    dir: PathBuf,
    /// The process that serves it. It protects the content until it ends.
    process: Option<PathBuf>,
}

impl Mounted {
    fn begin(node: &Node, dir: &Path, options: &[&str]) -> anyhow::Result<Self> {
        fs::create_dir_all(dir)?;
        let mut words = vec!["mount", "--background"];
        words.extend_from_slice(options);
        words.extend([NAME, dir.to_str().context("a path in UTF-8")?]);
        let process = PathBuf::from(format!("/proc/{}", node.json(&words)["pid"]));
        Ok(Self { dir: dir.to_owned(), process: Some(process) })
    }
}

impl Drop for Mounted {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.dir).status();
        wait_until("it is unmounted", || {
            !fs::read_to_string("/proc/mounts").is_ok_and(|all| all.contains(&*self.dir.to_string_lossy()))
                && !self.process.as_ref().is_some_and(|process| process.exists())
        });
    }
}

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !rustix::process::geteuid().is_root() || File::open("/dev/fuse").is_err() {
        report.note("mounting needs root and /dev/fuse");
        return Ok(());
    }
    if report.wants("mounted") {
        read_all(report, quick)?;
    }
    if report.wants("scattered") {
        scattered(report, quick)?;
    }
    if report.wants("guest") {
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

/// Has the second node forget the files, but not their profile.
fn forget(cluster: &Cluster) {
    let node = &cluster.nodes[1];
    let mut velod = node.socket();
    wait_until("the files have gone", || {
        let mut all = velod.list(None, u32::MAX).expect("velod answers");
        all.retain(|(_, stat)| stat.stored_bytes >= MIB);
        for (blob, stat) in &all {
            // What has arrived of an incomplete one goes as soon as no transfer needs it.
            let root = ObjectId { kind: ObjectKind::Blob, blob: *blob };
            let _ = if stat.complete { velod.forget(vec![*blob]) } else { velod.remove(root) };
        }
        all.is_empty()
    });
    // Nobody is to wait for what the run before has left to write.
    rustix::fs::sync();
}

/// Reads a file of `size` bytes to its end. Gives the seconds.
fn read_file(path: &Path, size: u64) -> anyhow::Result<f64> {
    let (began, mut buffer) = (Instant::now(), vec![0; MIB as usize]);
    let mut file = File::open(path)?;
    (0..size / MIB).try_for_each(|_| file.read_exact(&mut buffer))?;
    Ok(began.elapsed().as_secs_f64())
}

/// Reads one byte of a random file, and then all files. Gives the milliseconds from the first `open` to that byte.
fn read_files(dir: &Path, source: &Path, size: u64, seed: u64) -> anyhow::Result<f64> {
    let mut random = StdRng::seed_from_u64(seed);
    let (name, at) = (format!("part-{}", random.random_range(0..FILES)), random.random_range(0..size));
    let (began, mut byte, mut expected) = (Instant::now(), [0], [0]);
    File::open(dir.join(&name))?.read_exact_at(&mut byte, at)?;
    let first = began.elapsed().as_secs_f64() * 1e3;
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
    let (node, dir, copy) = (&cluster.nodes[1], cluster.path("mounted"), cluster.path("copy"));
    // rclone finds the files in nginx's listing.
    let nginx = tools::nginx_with(&cluster.path("tools"), &source, false, "autoindex on;").ok();
    let rclone = tools::find("rclone").filter(|_| tools::find("fusermount3").is_some()).zip(nginx);
    if rclone.is_none() {
        report.note("rclone, fusermount3 or nginx is not installed");
    }
    let (mut got, mut cold, mut first, mut other) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
    for round in 0..count {
        for mounts in [round % 2 == 1, round % 2 == 0] {
            forget(&cluster);
            let began = Instant::now();
            if mounts {
                let mounted = Mounted::begin(node, &dir, &["--no-profile"])?;
                first.push(read_files(&mounted.dir, &source, size, round)?);
                cold.push(began.elapsed().as_secs_f64());
            } else {
                node.ok(&["get", NAME, copy.to_str().context("a path in UTF-8")?]);
                got.push(began.elapsed().as_secs_f64());
                fs::remove_dir_all(&copy)?;
            }
        }
        if let Some((rclone, nginx)) = &rclone {
            rustix::fs::sync();
            let mounted = with_rclone(rclone, &format!("http://{}", nginx.address), &dir)?;
            let began = Instant::now();
            let first = read_files(&mounted.dir, &source, size, round)?;
            other.push((began.elapsed().as_secs_f64(), first));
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
    report.stated("the same: median", median(first), "ms");
    let (own, plain) = (median(cold), median(got));
    let bars = Bars::new(1.0 / 1.1, 1.0);
    let name = format!("{name} of another node, mounted: read everything");
    report.ratio(&name, (own, "s"), format!("velo get {plain:.2} s"), plain / own, bars);
    if !other.is_empty() {
        let (seconds, until_first): (Vec<f64>, Vec<f64>) = other.into_iter().unzip();
        let other = median(seconds);
        let against = format!("rclone mount of the same files behind nginx {other:.2} s");
        report.ratio("the same", (own, "s"), against, other / own, Bars::new(1.0, 1.5));
        report.stated("the same: first byte with rclone mount, median", median(until_first), "ms");
    }

    // The plain file is the one in the store: how fast a cached file is read depends on the size of its pages.
    let stored = node.socket().open(BlobId::of(&fs::read(source.join("part-0"))?), false)?.0;
    let plain = fs::read_link(format!("/proc/self/fd/{}", stored.as_raw_fd()))?;
    for (options, bars) in [(&[][..], Bars::new(0.95, 1.0)), (&["--no-passthrough"], Bars::NONE)] {
        let mounted = Mounted::begin(node, &dir, options)?;
        let name = [&["mounted, complete"], options].concat().join(", ");
        let taken = read_warm([&mounted.dir.join("part-0"), &plain], size, 4 * count)?;
        for (how, [own, plain]) in ["read", "mmap"].into_iter().zip(taken) {
            let against = format!("the plain file {:.1} ms", plain * 1e3);
            let name = format!("{name}: {how} a file of {} MiB", size / MIB);
            report.ratio(&name, (own * 1e3, "ms"), against, plain / own, bars);
        }
    }
    Ok(())
}

/// Median seconds by `read` and by `mmap` for each of two files, after a first round that brings them into the page cache.
fn read_warm(files: [&Path; 2], size: u64, rounds: u64) -> anyhow::Result<[[f64; 2]; 2]> {
    let (mut by_read, mut by_map) = ([Vec::new(), Vec::new()], [Vec::new(), Vec::new()]);
    for round in 0..=rounds as usize {
        for at in [round % 2, 1 - round % 2] {
            let (read, mapped) = (read_file(files[at], size)?, touch_pages(files[at])?);
            if round > 0 {
                by_read[at].push(read);
                by_map[at].push(mapped);
            }
        }
    }
    Ok([by_read.map(median), by_map.map(median)])
}

/// Mounts the files of a web server with rclone.
fn with_rclone(rclone: &Path, url: &str, dir: &Path) -> anyhow::Result<Mounted> {
    let status = Command::new(rclone)
        .args(["mount", "--daemon", "--read-only", "--config", "/dev/null", "--http-url", url, ":http:"])
        .arg(dir)
        .status()?;
    ensure!(status.success(), "rclone mount: {status}");
    Ok(Mounted { dir: dir.to_owned(), process: None })
}

/// A program that needs a twentieth of a large file, in an order of its own.
fn scattered(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let (size, name, count) = if quick { (1 << 30, "1 GiB", 1) } else { (10 << 30, "10 GiB", 5) };
    let (cluster, source) = cluster(1, size)?;
    fs::remove_dir_all(source)?;
    let (node, dir) = (&cluster.nodes[1], cluster.path("mounted"));
    let mut places: Vec<u64> = (0..size / MIB).collect();
    places.shuffle(&mut StdRng::seed_from_u64(1));
    places.truncate(places.len() / 20);
    let run = |options: &[&str]| -> anyhow::Result<f64> {
        forget(&cluster);
        let began = Instant::now();
        let mounted = Mounted::begin(node, &dir, options)?;
        let file = File::open(mounted.dir.join("part-0"))?;
        let mut buffer = vec![0; MIB as usize];
        places.iter().try_for_each(|place| file.read_exact_at(&mut buffer, place * MIB))?;
        Ok(began.elapsed().as_secs_f64())
    };
    // The first mount records what is read.
    run(&[])?;
    wait_until("there is a profile", || node.ok(&["ref", "ls", "profiles/"]).contains("profiles/"));
    let mut taken = [Vec::new(), Vec::new()];
    for _ in 0..count {
        taken[0].push(run(&[])?);
        taken[1].push(run(&["--no-profile"])?);
    }
    let [with, without] = taken.map(median);
    let name = format!("scattered reads of 5 % of {name} on another node, with a profile");
    let against = format!("without one {without:.2} s");
    report.ratio(&name, (with, "s"), against, without / with, Bars::new(2.0, 4.0));
    Ok(())
}
