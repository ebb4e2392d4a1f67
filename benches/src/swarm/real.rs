//! Distributes a file from a seed to eight real nodes over rate-limited links, and compares with nginx and
//! BitTorrent. Each node has its own network namespace on a shared bridge.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpListener;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_tests::content::random_file;
use velo_tests::namespaces::{End, Hub};
use velo_tests::{Cluster, Settings};

use crate::report::{Report, Thresholds};
use crate::tools::find;

const PULLERS: usize = 8;
/// Rate of each link in each direction, low enough that the CPU is not the bottleneck.
const MBIT: u32 = 100;
/// Maximum duration of a download.
const TIMEOUT: Duration = Duration::from_mins(10);
const PORT: u16 = 8080;
const TRACKER_PORT: u16 = 6969;
const TORRENT_PORT: u16 = 6881;

/// Child processes that are killed on drop.
struct ChildGuards(Vec<Child>);

impl Drop for ChildGuards {
    fn drop(&mut self) {
        for child in &mut self.0 {
            let _ = child.kill();
            let _ = child.wait();
        }
    }
}

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !report.is_selected("8 real nodes") {
        return Ok(());
    }
    let hub = match Hub::new(PULLERS as u8 + 1) {
        Ok(hub) => hub,
        Err(error) => {
            report.note(format!("8 real nodes: network namespaces cannot be made here: {error}"));
            return Ok(());
        }
    };
    (0..=PULLERS).try_for_each(|at| hub.limit_rate(at, MBIT)).context("`tc … tbf`")?;
    let bytes: u64 = if quick { 128 << 20 } else { 1 << 30 };
    let bound_s = bytes as f64 * 8.0 / (f64::from(MBIT) * 1e6);
    let size = if quick { "128 MiB" } else { "1 GiB" };

    let velo_s = velo(report, &hub, bytes, bound_s, size)?;
    let scratch = tempfile::tempdir()?;
    let file = scratch.path().join("content");
    random_file(&file, 3, bytes);
    match from_nginx(scratch.path(), &hub, bytes / 32) {
        Ok(part_s) => {
            let against =
                format!("every node from nginx on the seed: {:.1} s (a part of it, times 32)", part_s * 32.0);
            let name = format!("8 real nodes, {size}, against nginx");
            report.ratio(&name, (velo_s, "s"), against, part_s * 32.0 / velo_s, Thresholds::new(2.0, 5.0));
        }
        Err(error) => report.note(format!("nginx: {error:#}")),
    }
    match by_bittorrent(scratch.path(), &hub, &file) {
        Ok(theirs_s) => {
            let name = format!("8 real nodes, {size}, against BitTorrent");
            let against = format!("aria2: {theirs_s:.1} s");
            report.ratio(&name, (velo_s, "s"), against, theirs_s / velo_s, Thresholds::new(1.0, 1.2));
        }
        Err(error) => report.note(format!("aria2: {error:#}")),
    }
    Ok(())
}

/// Fetches on all nodes concurrently, then repeats with one killed and one slow node. Returns the seconds of
/// the first run.
fn velo(report: &mut Report, hub: &Hub, bytes: u64, bound_s: f64, size: &str) -> anyhow::Result<f64> {
    let extra = "[store]\ndurability = \"process\"\n".to_owned();
    let settings = Settings { trusted: true, extra, ..Settings::default() };
    let mut cluster = Cluster::within(&hub.ends, &settings);
    let put = |cluster: &Cluster, seed: u64| -> anyhow::Result<String> {
        let source = cluster.path("source");
        random_file(&source, seed, bytes);
        let put = cluster.nodes[0].json(&["put", source.to_str().context("UTF-8")?]);
        fs::remove_file(&source)?;
        Ok(put["id"].as_str().context("an id")?.to_owned())
    };
    let pull = |cluster: &Cluster, id: &str| -> anyhow::Result<Vec<Child>> {
        let get = |at: usize| {
            // `pin` fetches into the store without writing a destination.
            let mut command = cluster.nodes[at].command(&["pin", id]);
            let stderr = fs::File::create(cluster.path(&format!("get-{at}")))?;
            command.stdout(Stdio::null()).stderr(stderr).spawn()
        };
        Ok((1..=PULLERS).map(get).collect::<Result<_, _>>()?)
    };
    // Collects the standard error of all commands.
    let stderr = |cluster: &Cluster| -> String {
        let outputs = (1..=PULLERS).map(|at| fs::read_to_string(cluster.path(&format!("get-{at}"))));
        outputs.filter_map(Result::ok).collect()
    };
    let id = put(&cluster, 1)?;
    let before = cluster.nodes[0].counter("fabric_sent_bytes_total");
    let started = Instant::now();
    let all_s = wait(started, pull(&cluster, &id)?, &[]).with_context(|| stderr(&cluster))?;
    let name = format!("8 real nodes, {size} over {MBIT} Mbit/s: time / bound");
    report.at_most(&name, all_s / bound_s, "×", 1.4, 1.15);
    let sent = cluster.nodes[0].counter("fabric_sent_bytes_total") - before;
    report.info("the same: copies that left the seed", sent as f64 / bytes as f64, "copies");
    cluster.nodes.iter().for_each(|node| drop(node.run(&["rm", &id])));

    let id = put(&cluster, 2)?;
    let victim = 3;
    let slow = 6;
    hub.limit_rate(slow, MBIT / 10)?;
    let started = Instant::now();
    let gets = pull(&cluster, &id)?;
    std::thread::sleep(Duration::from_secs_f64(bound_s / 3.0));
    cluster.nodes[victim].kill();
    let healthy_s = wait(started, gets, &[victim - 1, slow - 1]).with_context(|| stderr(&cluster))?;
    let name = format!("8 real nodes, {size}, one dies, one at a tenth: time / bound");
    report.at_most(&name, healthy_s / bound_s, "×", 1.4, 1.2);
    hub.limit_rate(slow, MBIT)?;
    Ok(all_s)
}

/// Waits until all children except the excluded ones have succeeded, and returns the elapsed seconds.
fn wait(started: Instant, children: Vec<Child>, excluded: &[usize]) -> anyhow::Result<f64> {
    let mut running = ChildGuards(children);
    for (at, child) in running.0.iter_mut().enumerate().filter(|(at, _)| !excluded.contains(at)) {
        let status = loop {
            match child.try_wait()? {
                Some(status) => break status,
                None => ensure!(started.elapsed() < TIMEOUT, "node {} did not finish in {TIMEOUT:?}", at + 1),
            }
            std::thread::sleep(Duration::from_millis(20));
        };
        ensure!(status.success(), "node {}: {status}", at + 1);
    }
    Ok(started.elapsed().as_secs_f64())
}

fn command_in(end: &End, program: &Path) -> Command {
    let mut command = Command::new("ip");
    command.args(["netns", "exec", end.name()]).arg(program);
    command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::null());
    command
}

/// Returns the seconds until all nodes have downloaded the first `bytes` from nginx on the seed.
fn from_nginx(scratch: &Path, hub: &Hub, bytes: u64) -> anyhow::Result<f64> {
    let nginx = find("nginx").context("nginx is missing")?;
    let curl = find("curl").context("curl is missing")?;
    let dir = scratch.display();
    let config = format!(
        "daemon off; user root; worker_processes 1; pid {dir}/pid; error_log {dir}/error.log;\nevents {{ }}\n\
         http {{ access_log off; sendfile on; client_body_temp_path {dir}/b; proxy_temp_path {dir}/p; fastcgi_temp_path {dir}/f; \
         uwsgi_temp_path {dir}/u; scgi_temp_path {dir}/s; server {{ listen {PORT}; root {dir}; }} }}\n"
    );
    let path = scratch.join("nginx.conf");
    fs::write(&path, config)?;
    let _server = ChildGuards(vec![
        command_in(&hub.ends[0], &nginx).arg("-p").arg(scratch).arg("-c").arg(path).spawn()?,
    ]);
    std::thread::sleep(Duration::from_secs(1));
    let url = format!("http://{}:{PORT}/content", hub.ends[0].v4);
    let range = format!("0-{}", bytes - 1);
    let started = Instant::now();
    let get = |end| command_in(end, &curl).args(["-sSf", "-r", &range, "-o", "/dev/null", &url]).spawn();
    wait(started, hub.ends[1..].iter().map(get).collect::<Result<_, _>>()?, &[])
}

/// Starts a tracker on the seed that always responds with all peers. It runs until this process exits.
fn tracker(hub: &Hub) -> anyhow::Result<()> {
    let address = (hub.ends[0].v4, TRACKER_PORT);
    let listener = hub.ends[0].run(|| TcpListener::bind(address))?;
    let compact_peer = |end: &End| [&end.v4.octets()[..], &TORRENT_PORT.to_be_bytes()].concat();
    let peers: Vec<u8> = hub.ends.iter().flat_map(compact_peer).collect();
    let mut response = format!("d8:intervali10e5:peers{}:", peers.len()).into_bytes();
    response.extend(peers);
    response.push(b'e');
    let head = format!("HTTP/1.0 200 OK\r\nContent-Length: {}\r\n\r\n", response.len());
    std::thread::spawn(move || {
        for mut stream in listener.incoming().flatten() {
            let _ = stream.read(&mut [0; 4096]);
            let _ = stream.write_all(&[head.as_bytes(), &response].concat());
        }
    });
    Ok(())
}

/// Returns the seconds until all nodes have downloaded the file with BitTorrent.
fn by_bittorrent(scratch: &Path, hub: &Hub, file: &Path) -> anyhow::Result<f64> {
    let aria2 = find("aria2c").context("aria2 is missing")?;
    let mktorrent = find("mktorrent").context("mktorrent is missing")?;
    let torrent = scratch.join("content.torrent");
    let mut make = Command::new(mktorrent);
    let announce = format!("http://{}:{TRACKER_PORT}/announce", hub.ends[0].v4);
    make.args(["-l", "20", "-a", &announce, "-o"]).arg(&torrent).arg(file);
    crate::tools::run(&mut make)?;
    let done = scratch.join("done");
    fs::write(&done, "#!/bin/sh\ntouch \"$(dirname \"$3\")/complete\"\n")?;
    fs::set_permissions(&done, fs::Permissions::from_mode(0o755))?;
    tracker(hub)?;
    let start = |end: &End, dir: &Path| -> anyhow::Result<Child> {
        let mut command = command_in(end, &aria2);
        command.args(["--no-conf", "--enable-dht=false", "--enable-dht6=false"]);
        command.args([
            "--seed-ratio=0.0",
            "--file-allocation=none",
            "--bt-max-peers=0",
            "--check-integrity=true",
        ]);
        command.arg(format!("--listen-port={TORRENT_PORT}"));
        command.arg(format!("--on-bt-download-complete={}", done.display()));
        Ok(command.arg("--dir").arg(dir).arg(&torrent).spawn()?)
    };
    let mut running = ChildGuards(vec![start(&hub.ends[0], scratch)?]);
    // Let the seed hash its file first.
    std::thread::sleep(Duration::from_secs(10));
    let started = Instant::now();
    let mut missing: Vec<PathBuf> = Vec::new();
    for (number, end) in hub.ends[1..].iter().enumerate() {
        let dir = scratch.join(format!("aria2-{number}"));
        fs::create_dir(&dir)?;
        running.0.push(start(end, &dir)?);
        missing.push(dir.join("complete"));
    }
    while !missing.is_empty() {
        missing.retain(|path| !path.exists());
        ensure!(started.elapsed() < TIMEOUT, "{} of {PULLERS} did not finish in {TIMEOUT:?}", missing.len());
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(started.elapsed().as_secs_f64())
}
