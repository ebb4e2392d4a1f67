//! The area `builds`: hits of the build cache beside nginx with WebDAV, and the memory for its entries.

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::ops::Range;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use velo_tests::{Cluster, Node, Settings, wait_until};

use crate::report::{Report, Thresholds};
use crate::timing::median;
use crate::tools;

/// The parallel jobs of a build.
const CONNECTIONS: usize = 8;
const ENTRY_BYTES: usize = 16 << 10;

/// Sends one request for each key, and returns the requests per second. Each response must have this class of status.
fn send(server: SocketAddr, method: &str, keys: Range<usize>, body_bytes: usize, class: u8) -> Result<f64> {
    let connection = |offset: usize| {
        let connect = || anyhow::Ok(BufReader::new(TcpStream::connect(server)?));
        let mut stream = connect()?;
        for key in keys.clone().skip(offset).step_by(CONNECTIONS) {
            let mut request = format!("{method} /cache/{:02x}/{key} HTTP/1.1\r\nHost: localhost\r\nContent-Length: {body_bytes}\r\n\r\n", key % 256).into_bytes();
            blake3::Hasher::new()
                .update(&key.to_le_bytes())
                .finalize_xof()
                .take(body_bytes as u64)
                .read_to_end(&mut request)?;
            stream.get_mut().write_all(&request)?;
            let mut head = String::new();
            while stream.read_line(&mut head)? > 2 {}
            head.make_ascii_lowercase();
            ensure!(head.as_bytes().get(9) == Some(&class), "{method} of entry {key}: {head}");
            let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
            std::io::copy(&mut stream.by_ref().take(length.unwrap_or(0)), &mut std::io::sink())?;
            if head.contains("connection: close") {
                stream = connect()?;
            }
        }
        Ok(())
    };
    let started = Instant::now();
    std::thread::scope(|scope| {
        let threads = Vec::from_iter((0..CONNECTIONS).map(|offset| scope.spawn(move || connection(offset))));
        threads
            .into_iter()
            .try_for_each(|thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })?;
    Ok(keys.len() as f64 / started.elapsed().as_secs_f64())
}

fn start(count: usize, within: Option<&str>) -> Cluster {
    let extra = "[builds]\nlisten = \"127.0.0.1:0\"\nanonymous = \"write\"\n".to_owned();
    Cluster::start_with(count, &Settings { extra, within: within.map(Into::into), ..Settings::default() })
}

fn port(node: &Node) -> Result<SocketAddr> {
    node.builds().context("the build cache is off")
}

pub fn measure(report: &mut Report, quick: bool) -> Result<()> {
    if report.is_selected("requests") {
        rates(report, if quick { 1 } else { 5 })?;
    }
    if report.is_selected("memory") {
        memory(report, if quick { &[10_000] } else { &[100_000, 1_000_000] })?;
    }
    Ok(())
}

fn rates(report: &mut Report, rounds: usize) -> Result<()> {
    const ENTRIES: usize = 2000;
    let cluster = start(3, None);
    std::fs::create_dir(cluster.path("dav"))?;
    let dav = "dav_methods PUT; create_full_put_path on;";
    let nginx = tools::nginx_with(cluster.scratch.path(), &cluster.path("dav"), false, dav)?;
    let first = port(&cluster.nodes[0])?;
    let second = port(&cluster.nodes[1])?;
    let rows = [
        ("writes", first, "PUT", b'2'),
        ("hits on the node that has the entry", first, "GET", b'2'),
        ("hits on another node", second, "GET", b'2'),
        ("misses", first, "GET", b'4'),
    ];
    let mut rates = rows.map(|_| [Vec::new(), Vec::new()]);
    for round in 0..rounds {
        for ((_, server, method, class), [ours, theirs]) in rows.into_iter().zip(&mut rates) {
            let start = (2 * round + usize::from(class == b'4')) * ENTRIES;
            let run = |server| {
                send(
                    server,
                    method,
                    start..start + ENTRIES,
                    if method == "PUT" { ENTRY_BYTES } else { 0 },
                    class,
                )
            };
            ours.push(run(server)?);
            // Announcements and the copies of readers end in the meantime.
            std::thread::sleep(Duration::from_secs(2));
            theirs.push(run(nginx.address)?);
        }
    }
    for ((name, ..), rates) in rows.into_iter().zip(rates) {
        let [ours, theirs] = rates.map(median);
        report.ratio(
            &format!("requests: {name}"),
            (ours, "/s"),
            format!("nginx with WebDAV {theirs:.0}/s"),
            ours / theirs,
            Thresholds::NONE,
        );
    }
    Ok(())
}

/// Returns the memory of a process, without the files that it maps.
fn anonymous_megabytes(pid: i32) -> Result<f64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let kib = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:")?.split_whitespace().next()?.parse::<f64>().ok());
    Ok(kib.context("the kernel reports no RssAnon")? * 1024.0 / 1e6)
}

fn memory(report: &mut Report, counts: &[usize]) -> Result<()> {
    let cluster = start(2, Some("/dev/shm"));
    let writer = &cluster.nodes[0];
    let other = &cluster.nodes[1];
    let mut written = 0;
    let processes = [
        ("velod", writer.velod_pid()),
        ("velo-control", writer.control_pid()),
        ("velo-control of an index holder", other.control_pid()),
    ];
    for &count in [0].iter().chain(counts) {
        send(port(writer)?, "PUT", written..count, 64, b'2')?;
        wait_until("the last entries are announced", || {
            port(other).and_then(|port| send(port, "GET", count.saturating_sub(100)..count, 0, b'2')).is_ok()
        });
        for (name, pid) in processes {
            report.info(&format!("memory with {count} entries: {name}"), anonymous_megabytes(pid)?, "MB");
        }
        written = count;
    }
    Ok(())
}
