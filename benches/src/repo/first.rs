//! Compares the initial replication of a large repository to four nodes with `git clone --mirror`.

use std::ffi::OsStr;
use std::io::{self, Read as _};
use std::net::{TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_tests::namespaces::Hub;
use velo_tests::repository::{Author, git, git_command, refs};
use velo_tests::{Cluster, Node, Settings};

use super::{TIMEOUT, check_all, pack_bytes, replica_path, text};
use crate::report::{Report, Thresholds};
use crate::timing::median;

const LOOPBACK: &str = "first copy to 4, loopback";
const LINK: &str = "first copy to 4 over a link of 100 Mbit/s: time / sending the packs once";
const LINKS: &str = "first copy to 4, each with a link of 100 Mbit/s: time / sending the packs once";
const DISK: &str = "first copy to 4, all five on one disk: time / one git clone --mirror";
const REPLICAS: usize = 4;
const ROUNDS: u64 = 5;
const MBIT: u32 = 100;

/// A `git daemon` that is killed on drop.
pub(super) struct Daemon(Child);

impl Daemon {
    /// Serves all repositories under `dir`, optionally in a network namespace.
    pub(super) fn start(namespace: Option<&str>, dir: &Path, port: u16) -> anyhow::Result<Self> {
        let mut command = match namespace {
            Some(name) => {
                let mut command = Command::new("ip");
                command.args(["netns", "exec", name, "git"]);
                command
            }
            None => Command::new("git"),
        };
        command.args(["daemon", "--reuseaddr", "--export-all", "--enable=receive-pack"]);
        command.arg(format!("--port={port}")).arg(format!("--base-path={}", dir.display())).arg(dir);
        command
            .env("GIT_CONFIG_COUNT", "1")
            .env("GIT_CONFIG_KEY_0", "safe.directory")
            .env("GIT_CONFIG_VALUE_0", "*");
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        std::thread::sleep(Duration::from_millis(300));
        Ok(Self(child))
    }
}

impl Drop for Daemon {
    fn drop(&mut self) {
        // The actual daemon is a child of the `git` process.
        let children = format!("/proc/{0}/task/{0}/children", self.0.id());
        let children = std::fs::read_to_string(children).unwrap_or_default();
        for pid in children
            .split_whitespace()
            .filter_map(|pid| pid.parse().ok())
            .filter_map(rustix::process::Pid::from_raw)
        {
            let _ = rustix::process::kill_process(pid, rustix::process::Signal::KILL);
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A repository to be copied.
struct Origin {
    path: PathBuf,
    objects: u64,
    pack_bytes: u64,
}

/// Result of one initial replication.
struct Round {
    /// Seconds until all replicas are complete.
    all_s: f64,
    clone_s: f64,
    /// Bytes sent by the source, as a multiple of the pack size.
    sent: f64,
}

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if ![LOOPBACK, LINK, LINKS, DISK].iter().any(|name| report.is_selected(name)) {
        return Ok(());
    }
    // Use a tmpfs, because one disk shared by five nodes would be the bottleneck.
    let memory = Path::new("/dev/shm");
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in(memory)?;
    // Each round needs a new repository, because nodes do not fetch content that they already have.
    let origins = (0..if quick { 1 } else { ROUNDS }).map(|round| {
        let path = scratch.path().join(format!("{round}.git"));
        let mut author = Author::new(&path, 9 + round);
        author.write("main", if quick { 500 } else { 6000 });
        author.write("side", 100);
        git(&path, &["gc", "--quiet"]);
        let objects = git(&path, &["rev-list", "--all", "--objects", "--count"]).parse::<u64>()?;
        ensure!(quick || objects >= 50_000, "the repository has {objects} objects: too few");
        Ok(Origin { pack_bytes: pack_bytes(&path)?, objects, path })
    });
    let origins: Vec<Origin> = origins.collect::<anyhow::Result<_>>()?;
    report.info("first copy: objects of the repository", origins[0].objects as f64, "");
    report.info("first copy: its packs", origins[0].pack_bytes as f64 / 1e6, "MB");

    if report.is_selected(LOOPBACK) {
        let (rounds, four_s) = loopback(memory, scratch.path(), &origins)?;
        let ratio = median_of(&rounds, |round| round.all_s / round.clone_s);
        report.at_most("first copy to 4, loopback: time / one git clone --mirror", ratio, "×", 0.3, 0.2);
        let all_s = median_of(&rounds, |round| round.all_s);
        report.info("the same: seconds", all_s, "s");
        report.info("one git clone --mirror over loopback", median_of(&rounds, |round| round.clone_s), "s");
        let sent = median_of(&rounds, |round| round.sent);
        report.at_most("first copy to 4: bytes that left the source / packs", sent, "×", 1.1, 1.05);
        report.ratio(
            LOOPBACK,
            (all_s, "s"),
            format!("git clone --mirror to each of four: {four_s:.2} s"),
            four_s / all_s,
            Thresholds::new(3.0, 10.0),
        );
    }
    // The replicas reach the source through one shared link.
    if report.is_selected(LINK)
        && let Some(ratio) = shaped(report, memory, &origins, 1)?
    {
        report.at_most(LINK, ratio, "×", 1.2, 1.1);
    }
    if report.is_selected(LINKS)
        && let Some(ratio) = shaped(report, memory, &origins, REPLICAS + 1)?
    {
        report.info(LINKS, ratio, "×");
    }
    if report.is_selected(DISK) {
        let disk = tempfile::Builder::new().prefix("velo-bench-").tempdir()?;
        let disk_dir = disk.path().join("all");
        let copied = Command::new("cp").arg("-r").arg(scratch.path()).arg(&disk_dir).status()?;
        ensure!(copied.success(), "cp");
        let copies =
            origins.iter().map(|origin| Origin { path: disk_dir.join(file_name(&origin.path)), ..*origin });
        let (rounds, _) = loopback(disk.path(), &disk_dir, &copies.collect::<Vec<_>>())?;
        report.info(DISK, median_of(&rounds, |round| round.all_s / round.clone_s), "×");
    }
    Ok(())
}

fn median_of(rounds: &[Round], metric: impl Fn(&Round) -> f64) -> f64 {
    median(rounds.iter().map(metric).collect())
}

/// Replicates each origin in `served` to four nodes over unshaped loopback, and times one
/// `git clone --mirror` of it. The nodes keep their data in `within`. Also returns the seconds of four
/// concurrent clones.
fn loopback(within: &Path, served: &Path, origins: &[Origin]) -> anyhow::Result<(Vec<Round>, f64)> {
    let daemon = Daemon::start(None, served, 9419)?;
    let clone = |origin: &Origin, to: &str| {
        let url = format!("git://127.0.0.1:9419/{}", file_name(&origin.path));
        let mut command = git_command(served);
        command.args(["clone", "--quiet", "--mirror", &url, to]);
        command.spawn()
    };
    // Nodes are long-running services, so their startup is not measured.
    let cluster = Cluster::start_with(REPLICAS + 1, &settings(within));
    let mut rounds = Vec::new();
    for origin in origins {
        let started = Instant::now();
        ensure!(clone(origin, "one.git")?.wait()?.success(), "git clone");
        let clone_s = started.elapsed().as_secs_f64();
        std::fs::remove_dir_all(served.join("one.git"))?;
        let before = cluster.nodes[0].counter("fabric_sent_bytes_total");
        let all_s = replicate(&cluster, &origin.path)?;
        let sent = cluster.nodes[0].counter("fabric_sent_bytes_total") - before;
        rounds.push(Round { all_s, clone_s, sent: sent as f64 / origin.pack_bytes as f64 });
    }
    let last = origins.last().context("no origin")?;
    check_all(&cluster.nodes, &last.path, file_stem(&last.path));
    let started = Instant::now();
    let clones = (0..REPLICAS).map(|at| clone(last, &format!("all-{at}.git")));
    for mut child in clones.collect::<Result<Vec<_>, _>>()? {
        ensure!(child.wait()?.success(), "git clone");
    }
    let four_s = started.elapsed().as_secs_f64();
    drop(daemon);
    (0..REPLICAS).try_for_each(|at| std::fs::remove_dir_all(served.join(format!("all-{at}.git"))))?;
    Ok((rounds, four_s))
}

fn settings(within: &Path) -> Settings {
    Settings { trusted: true, within: Some(within.to_owned()), ..Settings::default() }
}

fn file_name(path: &Path) -> &str {
    path.file_name().and_then(OsStr::to_str).unwrap_or_default()
}

fn file_stem(path: &Path) -> &str {
    file_name(path).trim_end_matches(".git")
}

/// Adds a repository on the first node, named after its directory. Returns the seconds until all nodes have
/// it.
fn replicate(cluster: &Cluster, origin: &Path) -> anyhow::Result<f64> {
    let name = file_stem(origin);
    let started = Instant::now();
    cluster.nodes[0].ok(&["repo", "add", text(origin)?, "--name", name]);
    // A replica's directory appears when it is complete. Running git would distort the time, so the refs are
    // checked afterwards.
    while !cluster.nodes.iter().all(|node| replica_path(node, name).is_dir()) {
        ensure!(started.elapsed() < TIMEOUT, "no replica after {TIMEOUT:?}: {}", cluster.nodes[1].log_tail());
        std::thread::sleep(Duration::from_millis(1));
    }
    let all_s = started.elapsed().as_secs_f64();
    let expected = refs(origin);
    let differs = cluster.nodes.iter().find(|node| refs(&replica_path(node, name)) != expected);
    ensure!(
        differs.is_none(),
        "a replica has other refs: {}",
        differs.map(Node::log_tail).unwrap_or_default()
    );
    Ok(all_s)
}

/// Sends `bytes` over plain TCP from the first namespace to the second, and returns the elapsed seconds.
fn send(hub: &Hub, bytes: u64) -> anyhow::Result<f64> {
    let listener = hub.ends[1].run(|| TcpListener::bind((hub.ends[1].v4, 0)))?;
    let address = listener.local_addr()?;
    let started = Instant::now();
    let sending = hub.ends[0].run(|| TcpStream::connect(address))?;
    let (mut receiving, _) = listener.accept()?;
    let received = std::thread::scope(|scope| {
        // Moving the socket closes it after the copy, so the receiver also sees EOF after an error.
        let sent = scope.spawn(|| io::copy(&mut io::repeat(0x5a).take(bytes), &mut { sending }));
        let received = io::copy(&mut receiving, &mut io::sink());
        sent.join().expect("it copies")?;
        received
    })?;
    ensure!(received == bytes, "{received} of {bytes} bytes arrived");
    Ok(started.elapsed().as_secs_f64())
}

/// Returns the replication time divided by the time to send the packs once. The first `limited` nodes have
/// links of 100 Mbit/s. Returns `None` if network namespaces are unavailable.
fn shaped(
    report: &mut Report,
    within: &Path,
    origins: &[Origin],
    limited: usize,
) -> anyhow::Result<Option<f64>> {
    let hub = match Hub::new(REPLICAS as u8 + 1) {
        Ok(hub) => hub,
        Err(error) => {
            report
                .note(format!("first copy over 100 Mbit/s: network namespaces cannot be made here: {error}"));
            return Ok(None);
        }
    };
    (0..limited).try_for_each(|at| hub.limit_rate(at, MBIT)).context("`tc … tbf`")?;
    let cluster = Cluster::within(&hub.ends, &settings(within));
    let mut ratios = Vec::new();
    for origin in origins {
        let once_s = send(&hub, origin.pack_bytes)?;
        ratios.push(replicate(&cluster, &origin.path)? / once_s);
    }
    let last = origins.last().context("no origin")?;
    check_all(&cluster.nodes, &last.path, file_stem(&last.path));
    Ok(Some(median(ratios)))
}
