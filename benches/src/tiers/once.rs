//! Measures read amplification at the origin when all nodes request a file concurrently, also if a reading
//! node is killed, and when 1,000 clients request it from one node.

use std::path::{Path, PathBuf};
use std::process::Child;
use std::time::{Duration, Instant};

use anyhow::ensure;
use velo_object::BlobId;
use velo_tests::content::{random_file, same_file};
use velo_tests::services::{S3_KEY, http, nginx, nginx_sent_bytes, s3_of_files};
use velo_tests::{Cluster, Settings};

use super::text;
use crate::report::Report;
use crate::tools;

const NODES: usize = 6;
const READERS: usize = 1000;
/// A transfer that takes longer has failed.
const TIMEOUT: Duration = Duration::from_mins(5);

/// An origin with one file, and a counter of the bytes that nodes have read from it.
struct Origin<'a> {
    name: &'a str,
    url: String,
    settings: Settings,
    read: &'a dyn Fn(&Cluster) -> u64,
}

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let bytes: u64 = if quick { 128 << 20 } else { 2 << 30 };
    let scratch = tempfile::tempdir()?;
    let folder = scratch.path().join("files");
    std::fs::create_dir(&folder)?;
    let file = folder.join("weights");
    let wants = |report: &Report, origin: &str| {
        report.is_selected(&format!("origin's bytes read for {NODES} nodes, {origin}"))
    };
    random_file(&file, 1, bytes);
    if wants(report, "a bucket of S3") {
        from_s3(report, &file, bytes)?;
    }
    if wants(report, "a web server") {
        for (ranges, directives) in [("with ranges", ""), ("without ranges", "max_ranges 0;")] {
            let scratch = scratch.path().join(ranges.replace(' ', "-"));
            let Some(nginx) = nginx(&folder, &scratch, directives) else {
                report.note("nginx is missing: web servers are not measured");
                break;
            };
            let name = format!("a web server {ranges}");
            let origin = Origin {
                name: &name,
                url: format!("{}/weights", nginx.url()),
                settings: Settings::default(),
                read: &|_| nginx_sent_bytes(&scratch),
            };
            compare(report, &origin, &file, bytes, ranges == "with ranges")?;
        }
    }
    std::fs::remove_file(&file)?;
    if report.is_selected("at once on one node") {
        herd(report, scratch.path())?;
    }
    Ok(())
}

fn from_s3(report: &mut Report, file: &Path, bytes: u64) -> anyhow::Result<()> {
    let root = file.with_file_name("buckets");
    std::fs::create_dir_all(root.join("models"))?;
    let Some(s3) = s3_of_files(&root) else {
        report.note("no server of S3 (s3s-fs, from crates.io)");
        return Ok(());
    };
    tools::upload(file, &format!("{}/models/weights", s3.url()))?;
    let extra = format!("[origin]\nendpoint = \"{}\"\nregion = \"us-east-1\"\n", s3.url());
    let environment = ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"].map(|name| (name, S3_KEY.to_owned()));
    let origin = Origin {
        name: "a bucket of S3",
        url: "s3://models/weights".to_owned(),
        settings: Settings { extra, environment: environment.into(), ..Settings::default() },
        read: &|cluster| {
            let nodes = cluster.nodes.iter().filter(|node| node.is_up());
            nodes.map(|node| node.metric("velo_control_origin_read_bytes_total")).sum()
        },
    };
    compare(report, &origin, file, bytes, true)?;
    Ok(std::fs::remove_dir_all(root)?)
}

/// Measures once without faults, and once with a reading node killed during the transfer.
fn compare(
    report: &mut Report,
    origin: &Origin<'_>,
    file: &Path,
    bytes: u64,
    ranges: bool,
) -> anyhow::Result<()> {
    for kill in [false, true] {
        let Read { amplification, seconds, before_kill } = fetch_on_all_nodes(origin, file, bytes, kill)?;
        let (fault, limit) = match (kill, ranges) {
            (false, _) => ("", 1.02),
            (true, true) => (", a reader killed", 1.1),
            // Without ranges, the node that takes over must start from the beginning.
            (true, false) => (", the reader killed", 1.02 + before_kill),
        };
        let name = format!("origin's bytes read for {NODES} nodes, {}{fault}", origin.name);
        report.at_most(&name, amplification, "×", limit, 1.0);
        let name = format!("{NODES} nodes have a file of {}{fault}", origin.name);
        report.info(&name, seconds, "s");
    }
    Ok(())
}

struct Read {
    amplification: f64,
    seconds: f64,
    /// Fraction of the file that had been read when the node was killed.
    before_kill: f64,
}

fn fetch_on_all_nodes(origin: &Origin<'_>, file: &Path, bytes: u64, kill: bool) -> anyhow::Result<Read> {
    let mut cluster = Cluster::start_with(NODES, &origin.settings);
    // Exclude the bytes of earlier runs.
    let earlier = (origin.read)(&cluster);
    let read = |cluster: &Cluster| (origin.read)(cluster).saturating_sub(earlier);
    let started = Instant::now();
    let mut gets: Vec<(Child, PathBuf)> = (0..NODES)
        .map(|at| {
            let dest = cluster.path(&format!("dest-{at}"));
            let get = cluster.nodes[at].command(&["--quiet", "get", &origin.url, text(&dest)]).spawn();
            Ok((get?, dest))
        })
        .collect::<anyhow::Result<_>>()?;
    let mut lost = 0;
    let mut before_kill = 0.0;
    if kill {
        // Use the nodes' metrics, because a web server logs a response only when it ends.
        let reads = |at: usize| cluster.nodes[at].metric("velo_control_origin_read_bytes_total");
        let all = || (0..NODES).map(reads).sum::<u64>();
        while all() < bytes / 3 {
            ensure!(started.elapsed() < TIMEOUT, "{}: nothing is read", origin.name);
            std::thread::sleep(Duration::from_millis(10));
        }
        before_kill = all() as f64 / bytes as f64;
        let victim = (0..NODES).max_by_key(|at| reads(*at)).expect("the cluster has nodes");
        let before = read(&cluster);
        cluster.nodes[victim].kill();
        // If the total comes from the nodes' metrics, the killed node's count is lost.
        lost = before.saturating_sub(read(&cluster));
        let (mut get, _) = gets.remove(victim);
        let _ = (get.kill(), get.wait());
    }
    // All destinations stay until the end, because the nodes serve their peers from them.
    for (get, _) in &mut gets {
        ensure!(
            get.wait()?.success(),
            "{}: a node did not get the file: {}",
            origin.name,
            cluster.nodes[0].log_tail()
        );
    }
    let seconds = started.elapsed().as_secs_f64();
    for (_, dest) in &gets {
        ensure!(same_file(file, dest), "{}: {} differs from the source", origin.name, dest.display());
    }
    let amplification = (read(&cluster) + lost) as f64 / bytes as f64;
    Ok(Read { amplification, seconds, before_kill })
}

/// Thundering herd: many clients request a blob from one node while only the origin has it.
fn herd(report: &mut Report, scratch: &Path) -> anyhow::Result<()> {
    let folder = scratch.join("stored");
    std::fs::create_dir(&folder)?;
    let Some(nginx) = nginx(&folder, &scratch.join("herd"), "") else { return Ok(()) };
    let with = |url: &str| Settings { extra: format!("[origin]\nurl = \"{url}\"\n"), ..Settings::default() };
    let writer = Cluster::start_with(1, &with(&format!("file://{}", folder.display())));
    let file = writer.path("file");
    let bytes = (8 << 20) + 1;
    random_file(&file, 7, bytes);
    let content = std::fs::read(&file)?;
    let id = BlobId::of(&content);
    writer.nodes[0].ok(&["put", text(&file), "--origin"]);
    let cluster = Cluster::start_with(1, &with(&nginx.url()));
    let url =
        format!("http://{}/v1/blobs/{}", cluster.nodes[0].http().expect("the node serves HTTP"), id.to_hex());
    let token = format!("Bearer {}", cluster.nodes[0].token());
    let before = nginx_sent_bytes(&scratch.join("herd"));
    let started = Instant::now();
    let correct = std::thread::scope(|scope| {
        let readers: Vec<_> = (0..READERS)
            .map(|_| scope.spawn(|| http("GET", &url, &[("Authorization", &token)], b"").2 == content))
            .collect();
        readers.into_iter().map(|reader| reader.join().unwrap_or(false)).filter(|correct| *correct).count()
    });
    let seconds = started.elapsed().as_secs_f64();
    ensure!(correct == READERS, "{correct} of {READERS} got the right bytes");
    let read = (nginx_sent_bytes(&scratch.join("herd")) - before) as f64 / bytes as f64;
    report.at_most(
        &format!("a file read from the origin, {READERS} want it at once on one node"),
        read,
        "×",
        1.02,
        1.0,
    );
    report.info(&format!("{READERS} readers at once on one node have a cold file"), seconds, "s");
    Ok(())
}
