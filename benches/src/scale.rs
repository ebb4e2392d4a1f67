//! The area `scale`: many files, many names, large sparse images, and the memory that a node keeps.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_tests::{Cluster, Node, Settings, content};

use crate::nodes::{pids, put, text};
use crate::report::{Report, Thresholds};
use crate::rounds::remove;
use crate::timing::{Timing, median, median_run, processor_seconds, timed};

const FILE_BYTES: usize = 100;

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in("/dev/shm")?;
    let (files, names, image_bytes, rounds) =
        if quick { (100_000, 2_000, 8 << 30, 1) } else { (1_000_000, 100_000, 100 << 30, 5) };
    if report.is_selected("small files") {
        small_files(report, scratch.path(), files, rounds, quick)?;
    }
    if report.is_selected("names") {
        many_names(report, names, rounds, quick)?;
    }
    if report.is_selected("sparse image") {
        sparse_image(report, image_bytes, rounds)?;
    }
    Ok(())
}

/// A field of `/proc/PID/status` in MB.
fn megabytes(pid: i32, field: &str) -> anyhow::Result<f64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix(field)).context("a running process")?;
    Ok(line.trim_matches([':', '\t', ' ', 'k', 'B']).parse::<f64>()? * 1024.0 / 1e6)
}

/// Measures `velo put` of small files from a tmpfs into a store on disk.
fn small_files(
    report: &mut Report,
    scratch: &Path,
    max_files: usize,
    rounds: usize,
    quick: bool,
) -> anyhow::Result<()> {
    let source = scratch.join("files");
    let mut per_file = Vec::new();
    let mut last = None;
    for count in [max_files / 10, max_files] {
        content::many_files(&source, 1, count, FILE_BYTES);
        let mut runs = Vec::new();
        for _ in 0..rounds {
            let cluster = last.insert(Cluster::start(1));
            let node = &cluster.nodes[0];
            runs.push(timed(&pids(&cluster.nodes), || put(node, &source, &["--name", "files"]).map(drop))?);
        }
        remove(&source);
        let Timing { seconds, cpu_seconds } = median_run(&runs);
        let name = format!("velo put, {count} small files");
        let rate = count as f64 / seconds;
        report.ratio(
            &name,
            (rate / 1e3, "1000/s"),
            "100,000 per second".into(),
            rate / 1e5,
            Thresholds::new(1.0, 2.0),
        );
        per_file.push(cpu_seconds / count as f64);
    }
    let growth = per_file[1] / per_file[0];
    report.at_most("ten times the small files: processor time per file", growth, "×", 1.25, 1.0);

    let cluster = last.context("at least one round")?;
    let node = &cluster.nodes[0];
    let put_at = Instant::now();
    let listed = listing_megabytes(node)? * 1e6 / max_files as f64;
    report.at_most("velo ls --json of the small files: memory per entry", listed, "B", 500.0, 200.0);
    if !quick {
        std::thread::sleep(Duration::from_secs(60).saturating_sub(put_at.elapsed()));
        let resident = megabytes(node.velod_pid(), "VmRSS")?;
        report.at_most("memory of velod a minute after the small files", resident, "MB", 30.0, 20.0);
    }
    Ok(())
}

/// Returns the peak memory of `velo ls --json`, sampled while its output is read.
fn listing_megabytes(node: &Node) -> anyhow::Result<f64> {
    let mut ls = node.command(&["--json", "ls", "files"]).stdout(Stdio::piped()).spawn()?;
    let mut output = ls.stdout.take().context("a pipe")?;
    let mut buffer = vec![0; 1 << 16];
    let mut peak = 0.0;
    while output.read(&mut buffer)? > 0 {
        peak = megabytes(ls.id() as i32, "VmHWM").unwrap_or(peak);
    }
    ensure!(ls.wait()?.success(), "velo ls failed");
    Ok(peak)
}

fn many_names(report: &mut Report, count: usize, rounds: usize, quick: bool) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1);
    let file = cluster.path("file");
    fs::write(&file, "content")?;
    let id = put(&cluster.nodes[0], &file, &[])?.to_string();
    let started = Instant::now();
    set_names(&cluster.nodes[0], count, &id)?;
    report.info(&format!("setting {count} names, 32 at a time"), started.elapsed().as_secs_f64(), "s");

    let has_all = |node: &Node| {
        while node.json(&["status"])["status"]["refs"].as_u64().context("a number of names")? < count as u64 {
            std::thread::sleep(Duration::from_millis(100));
        }
        Ok(())
    };
    let mut restarts = Vec::new();
    let mut joins = Vec::new();
    for _ in 0..rounds {
        let first = &mut cluster.nodes[0];
        first.stop();
        restarts.push(timed(&[], || {
            first.up(&[]);
            has_all(first)
        })?);
    }
    report.at_most(&format!("restart with {count} names"), median_run(&restarts).seconds, "s", 3.0, 1.0);
    for _ in 0..rounds {
        cluster.nodes.truncate(1);
        remove(&cluster.path("node1"));
        joins.push(timed(&[], || has_all(cluster.join(&Settings::default())))?);
    }
    report.at_most(&format!("a new member gets {count} names"), median_run(&joins).seconds, "s", 30.0, 10.0);

    let idle = Duration::from_secs(if quick { 5 } else { 30 });
    std::thread::sleep(idle / 3);
    let pids = pids(&cluster.nodes);
    let before = processor_seconds(&pids);
    std::thread::sleep(idle);
    let share = (processor_seconds(&pids) - before) / idle.as_secs_f64() / cluster.nodes.len() as f64;
    report.at_most(&format!("an idle node with {count} names"), share * 100.0, "% core", 1.0, 0.5);
    Ok(())
}

/// Sets names over HTTP, on several connections.
fn set_names(node: &Node, count: usize, id: &str) -> anyhow::Result<()> {
    const CONNECTIONS: usize = 32;
    let address = node.http().context("the node runs")?;
    let token = node.token();
    let body = format!(r#"{{"id":"{id}"}}"#);
    let head = format!(
        "HTTP/1.1\r\nHost: {address}\r\nAuthorization: Bearer {token}\r\nContent-Type: application/json\r\nContent-Length: {}",
        body.len()
    );
    let set = |first: usize| {
        let mut connection = BufReader::new(TcpStream::connect(address)?);
        for name in (first..count).step_by(CONNECTIONS) {
            connection
                .get_mut()
                .write_all(format!("PUT /v1/refs/m/{name:06} {head}\r\n\r\n{body}").as_bytes())?;
            let mut response = String::new();
            while !response.ends_with("\r\n\r\n") {
                ensure!(connection.read_line(&mut response)? > 0, "the node closed the connection");
            }
            ensure!(response.starts_with("HTTP/1.1 200"), "{response}");
            let length = response.lines().find_map(|line| line.strip_prefix("content-length: "));
            connection.read_exact(&mut vec![0; length.context("a length")?.parse()?])?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let threads: Vec<_> = (0..CONNECTIONS).map(|first| scope.spawn(move || set(first))).collect();
        threads.into_iter().try_for_each(|thread| thread.join().expect("no panic"))
    })
}

/// An image with 64 MiB of data: getting it from another node, getting it again, and `velo verify`.
fn sparse_image(report: &mut Report, size_bytes: u64, rounds: usize) -> anyhow::Result<()> {
    let cluster = Cluster::start(2);
    let image = cluster.path("image");
    let dest = cluster.path("dest");
    content::random_file(&image, 1, 16 << 20);
    let data = fs::read(&image)?;
    let file = fs::File::options().write(true).open(&image)?;
    file.set_len(size_bytes)?;
    (1..4).try_for_each(|part| file.write_all_at(&data, part * (size_bytes / 4)))?;
    drop(file);
    let id = put(&cluster.nodes[0], &image, &[])?.to_string();
    let receiver = &cluster.nodes[1];
    let dest_text = text(&dest)?;
    let seconds = |node: &Node, arguments: &[&str]| {
        let started = Instant::now();
        node.ok(arguments);
        started.elapsed().as_secs_f64()
    };
    let mut first = Vec::new();
    let mut again = Vec::new();
    let mut verify = Vec::new();
    for _ in 0..rounds {
        first.push(seconds(receiver, &["get", "--force", &id, dest_text]));
        again.push(seconds(receiver, &["get", &id, dest_text]));
        verify.push(seconds(receiver, &["verify"]));
        receiver.ok(&["rm", &id]);
        remove(&dest);
    }
    let first = median(first);
    let name = format!("sparse image of {} GiB", size_bytes >> 30);
    for (command, seconds) in [("velo get again", median(again)), ("velo verify", median(verify))] {
        let against = format!("the first velo get {first:.2} s");
        report.ratio(
            &format!("{name}, {command}"),
            (seconds, "s"),
            against,
            first / seconds,
            Thresholds::new(0.5, 1.0),
        );
    }
    Ok(())
}
