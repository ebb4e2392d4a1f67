//! The first copy of a large repository on four nodes, beside `git clone --mirror`.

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

use super::{PATIENCE, check_all, copy, pack_bytes, text};
use crate::report::{Bars, Report};
use crate::timing::median;

const LOOPBACK: &str = "first copy to 4, loopback";
const LINK: &str = "first copy to 4 over a link of 100 Mbit/s: time / sending the packs once";
const LINKS: &str = "first copy to 4, each with a link of 100 Mbit/s: time / sending the packs once";
const DISK: &str = "first copy to 4, all five on one disk: time / one git clone --mirror";
const REPLICAS: usize = 4;
const ROUNDS: u64 = 5;
const MBIT: u32 = 100;

/// `git daemon`, which ends with the value.
pub(super) struct Daemon(Child);

impl Daemon {
    /// Serves everything below `dir`, in a network namespace or here.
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
        // The daemon proper is a child of git.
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

/// One first copy to all replicas.
struct Round {
    /// Seconds, of all replicas and of one `git clone --mirror`.
    all_s: f64,
    clone_s: f64,
    /// Bytes that left the source, as often as the packs.
    sent: f64,
}

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if ![LOOPBACK, LINK, LINKS, DISK].iter().any(|name| report.wants(name)) {
        return Ok(());
    }
    // In memory: five nodes that share one disk wait for nothing else.
    let memory = Path::new("/dev/shm");
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in(memory)?;
    // What nodes have is not sent again: each round has a repository of its own.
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
    report.stated("first copy: objects of the repository", origins[0].objects as f64, "");
    report.stated("first copy: its packs", origins[0].pack_bytes as f64 / 1e6, "MB");

    if report.wants(LOOPBACK) {
        let (rounds, four_s) = loopback(memory, scratch.path(), &origins)?;
        let ratio = median_of(&rounds, |round| round.all_s / round.clone_s);
        report.at_most("first copy to 4, loopback: time / one git clone --mirror", ratio, "×", 0.3, 0.2);
        let all_s = median_of(&rounds, |round| round.all_s);
        report.stated("the same: seconds", all_s, "s");
        report.stated("one git clone --mirror over loopback", median_of(&rounds, |round| round.clone_s), "s");
        let sent = median_of(&rounds, |round| round.sent);
        report.at_most("first copy to 4: bytes that left the source / packs", sent, "×", 1.1, 1.05);
        report.ratio(
            LOOPBACK,
            (all_s, "s"),
            format!("git clone --mirror to each of four: {four_s:.2} s"),
            four_s / all_s,
            Bars::new(3.0, 10.0),
        );
    }
    // The four are in another place than the source, and one link leads there.
    if report.wants(LINK)
        && let Some(ratio) = shaped(report, memory, &origins, 1)?
    {
        report.at_most(LINK, ratio, "×", 1.2, 1.1);
    }
    if report.wants(LINKS)
        && let Some(ratio) = shaped(report, memory, &origins, REPLICAS + 1)?
    {
        report.stated(LINKS, ratio, "×");
    }
    if report.wants(DISK) {
        let disk = tempfile::Builder::new().prefix("velo-bench-").tempdir()?;
        let there = disk.path().join("all");
        let copied = Command::new("cp").arg("-r").arg(scratch.path()).arg(&there).status()?;
        ensure!(copied.success(), "cp");
        let copies =
            origins.iter().map(|origin| Origin { path: there.join(file_name(&origin.path)), ..*origin });
        let (rounds, _) = loopback(disk.path(), &there, &copies.collect::<Vec<_>>())?;
        report.stated(DISK, median_of(&rounds, |round| round.all_s / round.clone_s), "×");
    }
    Ok(())
}

fn median_of(rounds: &[Round], figure: impl Fn(&Round) -> f64) -> f64 {
    median(rounds.iter().map(figure).collect())
}

/// Copies each of the origins, which lie in `served`, to four nodes, whose folders are `within`, over loopback, where nothing is shaped; beside each
/// copy `git clone --mirror`. How long four such clones at once take comes besides.
fn loopback(within: &Path, served: &Path, origins: &[Origin]) -> anyhow::Result<(Vec<Round>, f64)> {
    let daemon = Daemon::start(None, served, 9419)?;
    let clone = |origin: &Origin, to: &str| {
        let url = format!("git://127.0.0.1:9419/{}", file_name(&origin.path));
        let mut command = git_command(served);
        command.args(["clone", "--quiet", "--mirror", &url, to]);
        command.spawn()
    };
    // They are up all the time, as a service is.
    let cluster = Cluster::start_with(REPLICAS + 1, &settings(within));
    let mut rounds = Vec::new();
    for origin in origins {
        let began = Instant::now();
        ensure!(clone(origin, "one.git")?.wait()?.success(), "git clone");
        let clone_s = began.elapsed().as_secs_f64();
        std::fs::remove_dir_all(served.join("one.git"))?;
        let before = cluster.nodes[0].counter("fabric_sent_bytes_total");
        let all_s = replicate(&cluster, &origin.path)?;
        let sent = cluster.nodes[0].counter("fabric_sent_bytes_total") - before;
        rounds.push(Round { all_s, clone_s, sent: sent as f64 / origin.pack_bytes as f64 });
    }
    let last = origins.last().context("no origin")?;
    check_all(&cluster.nodes, &last.path, file_stem(&last.path));
    let began = Instant::now();
    let clones = (0..REPLICAS).map(|at| clone(last, &format!("all-{at}.git")));
    for mut child in clones.collect::<Result<Vec<_>, _>>()? {
        ensure!(child.wait()?.success(), "git clone");
    }
    let four_s = began.elapsed().as_secs_f64();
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

/// Adds a repository on the first node, under the name of its folder; seconds until all nodes have it.
fn replicate(cluster: &Cluster, origin: &Path) -> anyhow::Result<f64> {
    let (name, began) = (file_stem(origin), Instant::now());
    cluster.nodes[0].ok(&["repo", "add", text(origin)?, "--name", name]);
    // A replica appears when it is whole. To ask git takes much of the time that is measured; it is asked afterwards.
    while !cluster.nodes.iter().all(|node| copy(node, name).is_dir()) {
        ensure!(began.elapsed() < PATIENCE, "no replica after {PATIENCE:?}: {}", cluster.nodes[1].log_tail());
        std::thread::sleep(Duration::from_millis(1));
    }
    let all_s = began.elapsed().as_secs_f64();
    let wanted = refs(origin);
    let differs = cluster.nodes.iter().find(|node| refs(&copy(node, name)) != wanted);
    ensure!(
        differs.is_none(),
        "a replica has other refs: {}",
        differs.map(Node::log_tail).unwrap_or_default()
    );
    Ok(all_s)
}

/// Sends so many bytes by plain TCP from the first end to the second; seconds until all are there.
fn send(hub: &Hub, bytes: u64) -> anyhow::Result<f64> {
    let listener = hub.ends[1].run(|| TcpListener::bind((hub.ends[1].v4, 0)))?;
    let address = listener.local_addr()?;
    let began = Instant::now();
    let sending = hub.ends[0].run(|| TcpStream::connect(address))?;
    let (mut receiving, _) = listener.accept()?;
    let received = std::thread::scope(|scope| {
        // The end of the stream is its last byte, in an error as well.
        let sent = scope.spawn(|| io::copy(&mut io::repeat(0x5a).take(bytes), &mut { sending }));
        let received = io::copy(&mut receiving, &mut io::sink());
        sent.join().expect("it copies")?;
        received
    })?;
    ensure!(received == bytes, "{received} of {bytes} bytes came");
    Ok(began.elapsed().as_secs_f64())
}

/// The time of a first copy, as often as sending the packs takes, where the first few of five nodes each have a link of 100 Mbit/s; none where there are
/// no namespaces.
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
    (0..limited).try_for_each(|at| hub.limit(at, MBIT)).context("`tc … tbf`")?;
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
