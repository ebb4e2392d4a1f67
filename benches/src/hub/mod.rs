//! The area `hub`: the Hugging Face client downloads a model from a node, by plain HTTP and by Xet. The
//! baseline is the same client with nginx.
//!
//! All sources and destinations are in one tmpfs. Times exclude the startup of Python.

mod files;

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_tests::content::same_file;
use velo_tests::services::python;
use velo_tests::{Cluster, Node, Settings};

pub use self::files::hashes;
use self::files::{COMMIT, MODEL, ModelFile};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, rounds};
use crate::timing::{Timing, median, timed};
use crate::warm_memory::with_warm_memory;

/// Script that prints the duration and the path of the download.
const DOWNLOAD: &str = "
import sys, time
from huggingface_hub import snapshot_download
began = time.perf_counter()
path = snapshot_download(sys.argv[1])
print(time.perf_counter() - began, path)
";
/// Maximum wait for a file.
const TIMEOUT: Duration = Duration::from_secs(60);

/// Protocol with which the client fetches large files.
#[derive(Clone, Copy, PartialEq)]
enum Protocol {
    Http,
    Xet,
}

struct Client {
    python: PathBuf,
    home: PathBuf,
}

impl Client {
    /// Downloads the model into an empty cache, and calls `check` on the result before deleting it.
    fn download(
        &self,
        server: SocketAddr,
        protocol: Protocol,
        pids: &[i32],
        check: impl FnOnce(&Path) -> anyhow::Result<()>,
    ) -> anyhow::Result<Timing> {
        let mut stdout = String::new();
        let timing = timed(pids, || {
            let mut client = Command::new(&self.python);
            client.args(["-c", DOWNLOAD, MODEL]).env("HF_HOME", &self.home).env_remove("HF_TOKEN");
            client.env("HF_ENDPOINT", format!("http://{server}")).env("HF_HUB_DISABLE_PROGRESS_BARS", "1");
            client.env("HF_HUB_DISABLE_TELEMETRY", "1").env("HF_HUB_DISABLE_UPDATE_CHECK", "1");
            client.env("HF_HUB_DISABLE_XET", if protocol == Protocol::Http { "1" } else { "0" });
            let output = client.env_remove("HF_HUB_ETAG_TIMEOUT").output()?;
            ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
            stdout = String::from_utf8(output.stdout)?;
            Ok(())
        })?;
        let (seconds, path) = stdout.trim().split_once(' ').context("the client printed no path")?;
        check(Path::new(path))?;
        fs::remove_dir_all(&self.home)?;
        Ok(Timing { seconds: seconds.parse()?, ..timing })
    }
}

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let (count, bytes, repetitions) = if quick { (2, 100_000_000, 1) } else { (4, 500_000_000, 5) };
    let Some(python) = python(&["huggingface_hub", "hf_xet"]) else {
        report.note("huggingface_hub cannot be installed: nothing is measured");
        return Ok(());
    };
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in("/dev/shm")?;
    let root = scratch.path().join("files");
    let files = files::make(&root, count, bytes)?;
    let nginx = files::serve(scratch.path(), &root, &files)?;
    let extra = format!("[hub]\nlisten = \"127.0.0.1:0\"\nupstream = \"http://{}\"\n", nginx.address);
    let within = Some(scratch.path().to_owned());
    let settings = Settings { extra, within, trusted: true, ..Settings::default() };
    let client = Client { python, home: scratch.path().join("home") };

    // The second node joins after the first one has imported the model.
    let mut cluster = Cluster::start_with(1, &settings);
    let verify = |path: &Path| {
        let same = files.iter().all(|file| same_file(&file.path, &path.join(&file.name)));
        ensure!(same, "the download differs from the hub's files");
        Ok(())
    };
    client.download(hub(&cluster.nodes[0])?, Protocol::Http, &[], verify)?;
    cluster.join(&settings);
    cluster.wait_for_members();
    client.download(hub(&cluster.nodes[1])?, Protocol::Http, &[], verify)?;
    client.download(hub(&cluster.nodes[1])?, Protocol::Xet, &[], verify)?;

    downloads(report, &cluster, &files, &nginx, &client, repetitions)?;
    first_bytes(report, &cluster.nodes[1], &files[0], if quick { 3 } else { 20 })
}

fn hub(node: &Node) -> anyhow::Result<SocketAddr> {
    node.hub().context("the node has no hub endpoint")
}

/// Measures downloads from the second node, with and without a local copy there.
fn downloads(
    report: &mut Report,
    cluster: &Cluster,
    files: &[ModelFile],
    nginx: &crate::tools::Server,
    client: &Client,
    repetitions: usize,
) -> anyhow::Result<()> {
    let bytes: u64 =
        files.iter().map(|file| fs::metadata(&file.path).map_or(0, |metadata| metadata.len())).sum();
    let node = &cluster.nodes[1];
    let address = hub(node)?;
    let pids: Vec<i32> =
        cluster.nodes.iter().flat_map(|node| [node.velod_pid(), node.control_pid()]).collect();
    let from_node = |protocol, is_local: bool| {
        if !is_local {
            remove(node, files)?;
        }
        // Warm the memory after `remove`, because freed memory goes cold.
        let copies = if is_local { 1 } else { 2 };
        with_warm_memory(copies * bytes, || client.download(address, protocol, &pids, |_| Ok(())))?
    };
    let from_nginx = || {
        with_warm_memory(bytes, || client.download(nginx.address, Protocol::Http, &nginx.pids, |_| Ok(())))?
    };
    let cases = [
        ("the node has it, plain HTTP", Protocol::Http, true),
        ("the node has it, Xet", Protocol::Xet, true),
        ("another node has it, plain HTTP", Protocol::Http, false),
        ("another node has it, Xet", Protocol::Xet, false),
    ];
    let name = |case: &str| {
        format!("{} files of {} MB, {case}", files.len(), bytes / files.len() as u64 / 1_000_000)
    };
    let cases: Vec<_> = cases.into_iter().filter(|(case, ..)| report.is_selected(&name(case))).collect();
    if cases.is_empty() {
        return Ok(());
    }
    let mut work: Vec<Contender<'_>> = vec![("nginx", Box::new(from_nginx))];
    for &(case, protocol, is_local) in &cases {
        let from_node = &from_node;
        work.push((case, Box::new(move || from_node(protocol, is_local))));
    }
    let medians = rounds(repetitions, 0, work)?;
    let theirs = medians[0];
    for ((case, ..), timing) in cases.into_iter().zip(&medians[1..]) {
        report.ratio(
            &name(case),
            (timing.seconds, "s"),
            format!(
                "nginx {:.2} s; processor time {:.1} s, nginx {:.1} s",
                theirs.seconds, timing.cpu_seconds, theirs.cpu_seconds
            ),
            theirs.seconds / timing.seconds,
            Thresholds::new(1.0, 1.2),
        );
    }
    Ok(())
}

/// Removes the files from a node. The other node still has them.
fn remove(node: &Node, files: &[ModelFile]) -> anyhow::Result<()> {
    for file in files {
        wait_for(node, file)?;
        node.ok(&["rm", &file.blob.to_string()]);
    }
    Ok(())
}

/// Waits until a file whose transfer has started is complete on the node.
fn wait_for(node: &Node, file: &ModelFile) -> anyhow::Result<()> {
    let started = Instant::now();
    while !has_all(node, file)? {
        ensure!(started.elapsed() < TIMEOUT, "{} does not arrive", file.name);
        std::thread::sleep(Duration::from_millis(5));
    }
    Ok(())
}

fn has_all(node: &Node, file: &ModelFile) -> anyhow::Result<bool> {
    let (.., is_complete) = node.socket().open(file.blob, true)?;
    Ok(is_complete)
}

/// Measures the time to the first byte of a file on another node: for the request that starts the transfer,
/// and for the next one.
fn first_bytes(report: &mut Report, node: &Node, file: &ModelFile, repetitions: usize) -> anyhow::Result<()> {
    let rows = ["first byte, the request begins the transfer", "first byte, during the transfer"];
    if !rows.iter().any(|row| report.is_selected(row)) {
        return Ok(());
    }
    let mut waits = [Vec::new(), Vec::new()];
    for _ in 0..repetitions {
        remove(node, std::slice::from_ref(file))?;
        let readers = [first_byte(hub(node)?, file)?, first_byte(hub(node)?, file)?];
        ensure!(!has_all(node, file)?, "all of {} came before its first byte was read", file.name);
        for (waits, (seconds, _)) in waits.iter_mut().zip(&readers) {
            waits.push(seconds * 1e3);
        }
    }
    for (row, waits) in rows.into_iter().zip(waits) {
        let slowest = waits.iter().copied().fold(0.0, f64::max);
        report.info(&format!("{row}, median"), median(waits), "ms");
        report.at_most(&format!("{row}, slowest"), slowest, "ms", 100.0, 20.0);
    }
    Ok(())
}

/// Returns the seconds until the first byte of a file, and the open connection.
fn first_byte(server: SocketAddr, file: &ModelFile) -> anyhow::Result<(f64, TcpStream)> {
    let started = Instant::now();
    let mut stream = TcpStream::connect(server)?;
    stream.set_read_timeout(Some(TIMEOUT))?;
    write!(stream, "GET /{MODEL}/resolve/{COMMIT}/{} HTTP/1.1\r\nHost: {server}\r\n\r\n", file.name)?;
    let mut response = Vec::new();
    loop {
        let mut part = [0; 4096];
        let read = stream.read(&mut part)?;
        ensure!(read > 0, "the node ends the connection: {}", String::from_utf8_lossy(&response));
        response.extend_from_slice(&part[..read]);
        ensure!(response.starts_with(b"HTTP/1.1 200"), "{}", String::from_utf8_lossy(&response));
        if response
            .windows(4)
            .position(|four| four == b"\r\n\r\n")
            .is_some_and(|end| end + 4 < response.len())
        {
            return Ok((started.elapsed().as_secs_f64(), stream));
        }
    }
}
