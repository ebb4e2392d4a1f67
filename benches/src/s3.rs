//! The area `s3`: measures range reads of a stored object through a node's S3 endpoint. The baselines are
//! nginx and the upstream S3 server with the same file.
//!
//! The same client reads from all servers, and discards the data.

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use anyhow::{Context as _, ensure};
use velo_tests::Cluster;
use velo_tests::content::random_file;
use velo_tests::services::{S3_KEY, python, s3_endpoint, s3_of_files};

use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::timing::{Timing, processor_seconds};
use crate::tools;

/// Range size that clients such as boto3 request.
const RANGE_BYTES: u64 = 8 << 20;
const CONNECTIONS: usize = 8;
/// Size of one socket read.
const BUFFER_BYTES: usize = 256 << 10;
const NAME: &str = "a warm object, ranges of 8 MiB over 8 connections";
/// Access key and secret key of the node's endpoint.
const READER: &str = "reader";
/// Script that prints a presigned URL, valid for an hour. Arguments: server URL, credential, bucket and
/// object key.
const SIGN: &str = r#"
import sys, boto3
from botocore.config import Config
url, key, bucket, name = sys.argv[1:]
config = Config(signature_version="s3v4", s3={"addressing_style": "path"})
client = boto3.client("s3", endpoint_url=url, region_name="us-east-1", aws_access_key_id=key, aws_secret_access_key=key, config=config)
print(client.generate_presigned_url("get_object", Params={"Bucket": bucket, "Key": name}))
"#;

/// A file on an HTTP server.
struct HttpFile {
    address: SocketAddr,
    /// Request target: path and query.
    target: String,
    bytes: u64,
    /// The processes that serve it.
    pids: Vec<i32>,
}

/// Measures the whole area.
pub fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !report.is_selected(NAME) {
        return Ok(());
    }
    let (bytes, count) = if quick { (256 << 20, 3) } else { (4 << 30, 5) };
    let scratch = tempfile::tempdir()?;
    let root = scratch.path().join("buckets");
    std::fs::create_dir_all(root.join("models"))?;
    let (Some(bucket), Some(python)) = (s3_of_files(&root), python(&["boto3"])) else {
        report.note("no server of S3 (s3s-fs, from crates.io), or no boto3 (from PyPI)");
        return Ok(());
    };
    let source = scratch.path().join("source");
    random_file(&source, 1, bytes);
    tools::upload(&source, &format!("{}/models/weights", bucket.url()))?;
    std::fs::remove_file(&source)?;
    // nginx serves the file in which the bucket keeps the object.
    let file = root.join("models/weights");
    let nginx = tools::nginx(scratch.path(), &root, false)?;

    let keys = format!("access_key = \"{READER}\"\nsecret_key = \"{READER}\"\n");
    let cluster = Cluster::start_with(1, &s3_endpoint(&bucket, &keys));
    let node = &cluster.nodes[0];
    let endpoint = node.s3().context("the node has no S3 endpoint")?;

    let signed = |address: SocketAddr, key: &str, pids: Vec<i32>| {
        let target = sign(&python, address, key)?;
        anyhow::Ok(HttpFile { address, target, bytes, pids })
    };
    let through_node = signed(endpoint, READER, vec![node.velod_pid(), node.control_pid()])?;
    let from_bucket = signed(bucket.address, S3_KEY, vec![bucket.pid()])?;
    let by_nginx = HttpFile {
        address: nginx.address,
        target: "/models/weights".to_owned(),
        bytes,
        pids: nginx.pids.clone(),
    };
    let all = [("the node", &through_node), ("nginx", &by_nginx), ("s3s-fs", &from_bucket)];
    // Verify the content, which also warms the page cache.
    for (name, served) in all {
        served.read(Some(&File::open(&file)?)).context(name)?;
    }
    let work: Vec<Contender<'_>> = all
        .map(|(name, served)| {
            let run: Box<dyn FnMut() -> anyhow::Result<Timing>> = Box::new(|| served.read(None));
            (name, run)
        })
        .into();
    let [velo, nginx, s3s] = rounds(count, 0, work)?[..] else { return Ok(()) };
    let rate = |timing| gb_per_s(bytes, timing);
    report.ratio(
        NAME,
        (rate(velo), "GB/s"),
        format!("nginx {:.2} GB/s", rate(nginx)),
        nginx.seconds / velo.seconds,
        Thresholds::new(1.0, 1.1),
    );
    report.ratio(
        "the same: processor time of the server",
        (velo.cpu_seconds, "s"),
        format!("nginx {:.2} s", nginx.cpu_seconds),
        nginx.cpu_seconds / velo.cpu_seconds,
        Thresholds::new(1.0 / 1.2, 1.0),
    );
    report.ratio(
        "the same, beside the server of the bucket",
        (rate(velo), "GB/s"),
        format!("s3s-fs {:.2} GB/s", rate(s3s)),
        s3s.seconds / velo.seconds,
        Thresholds::new(2.0, 3.0),
    );
    Ok(())
}

/// The path and the query of a URL for the object, signed by boto3.
fn sign(python: &Path, address: SocketAddr, key: &str) -> anyhow::Result<String> {
    let url = format!("http://{address}");
    let signed = Command::new(python)
        .args(["-c", SIGN, &url, key, "models", "weights"])
        .env("AWS_EC2_METADATA_DISABLED", "true")
        .output()?;
    ensure!(signed.status.success(), "boto3: {}", String::from_utf8_lossy(&signed.stderr));
    let signed = String::from_utf8(signed.stdout)?;
    Ok(signed.trim().strip_prefix(&url).context("a URL of this server")?.to_owned())
}

impl HttpFile {
    /// Reads each range once, and compares it with the given file, if any. The CPU time covers only the
    /// server.
    fn read(&self, reference: Option<&File>) -> anyhow::Result<Timing> {
        let next = AtomicU64::new(0);
        let before = processor_seconds(&self.pids);
        let started = Instant::now();
        std::thread::scope(|scope| {
            let connections: Vec<_> =
                (0..CONNECTIONS).map(|_| scope.spawn(|| self.read_some(&next, reference))).collect();
            let ended = connections.into_iter().map(|connection| connection.join().expect("no panic"));
            ended.collect::<anyhow::Result<Vec<()>>>()
        })?;
        let seconds = started.elapsed().as_secs_f64();
        Ok(Timing { seconds, cpu_seconds: processor_seconds(&self.pids) - before })
    }

    /// Claims ranges from `next` and reads them over one connection.
    fn read_some(&self, next: &AtomicU64, reference: Option<&File>) -> anyhow::Result<()> {
        let mut connection = TcpStream::connect(self.address)?;
        let mut buffer = vec![0; BUFFER_BYTES];
        let mut expected = vec![0; BUFFER_BYTES];
        loop {
            let start = next.fetch_add(RANGE_BYTES, Ordering::Relaxed);
            if start >= self.bytes {
                return Ok(());
            }
            let end = self.bytes.min(start + RANGE_BYTES);
            let head = format!(
                "GET {} HTTP/1.1\r\nHost: {}\r\nRange: bytes={start}-{}\r\n\r\n",
                self.target,
                self.address,
                end - 1
            );
            connection.write_all(head.as_bytes())?;
            let mut filled = read_head(&mut connection, &mut buffer, end - start)?;
            let mut at = start;
            loop {
                if let Some(file) = reference {
                    file.read_exact_at(&mut expected[..filled], at)?;
                    ensure!(buffer[..filled] == expected[..filled], "wrong bytes at {at}");
                }
                at += filled as u64;
                if at >= end {
                    break;
                }
                filled = connection.read(&mut buffer)?;
                ensure!(filled > 0, "the connection ends at {at}");
            }
        }
    }
}

/// Reads a response header and checks that the body has `bytes` bytes. Moves the body bytes already received
/// to the start of `buffer`, and returns their number.
fn read_head(connection: &mut TcpStream, buffer: &mut [u8], bytes: u64) -> anyhow::Result<usize> {
    let mut filled = 0;
    let end = loop {
        let received = connection.read(&mut buffer[filled..])?;
        ensure!(received > 0, "no response");
        filled += received;
        if let Some(end) = buffer[..filled].windows(4).position(|four| four == b"\r\n\r\n") {
            break end + 4;
        }
    };
    let head = String::from_utf8_lossy(&buffer[..end]).to_ascii_lowercase();
    let has_length = head.lines().any(|line| line.trim_end() == format!("content-length: {bytes}"));
    ensure!(head.starts_with("http/1.1 206") && has_length, "unexpected response: {head}");
    buffer.copy_within(end..filled, 0);
    Ok(filled - end)
}
