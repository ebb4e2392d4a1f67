//! Measures the HTTP latency of a small blob that only one tier has, from the request to the last byte.

use std::time::{Duration, Instant};

use anyhow::ensure;
use rustix::process::{Pid, Signal, kill_process};
use velo_object::BlobId;
use velo_tests::content::random_file;
use velo_tests::services::{Service, http, nginx, redis, redis_command};
use velo_tests::{Cluster, Node, Settings};

use super::text;
use crate::report::Report;

const PASSWORD: &str = "measured";
const BLOB_BYTES: u64 = 4096;
/// Default timeout of the cache.
const CACHE_DEADLINE: Duration = Duration::from_millis(100);

/// Writes a new random file, and returns its id and content.
fn blob(cluster: &Cluster, seed: u64) -> (BlobId, Vec<u8>) {
    let path = cluster.path(&format!("blob-{seed}"));
    random_file(&path, seed, BLOB_BYTES);
    let content = std::fs::read(&path).expect("it has just been written");
    (BlobId::of(&content), content)
}

/// Returns the seconds to read this blob from a node.
fn get(node: &Node, id: BlobId) -> anyhow::Result<f64> {
    let url = format!("http://{}/v1/blobs/{}", node.http().expect("the node serves HTTP"), id.to_hex());
    let token = format!("Bearer {}", node.token());
    let started = Instant::now();
    let (status, _, body) = http("GET", &url, &[("Authorization", &token)], b"");
    let seconds = started.elapsed().as_secs_f64();
    ensure!(status == 200 && BlobId::of(&body) == id, "{url}: {status}, {} bytes", body.len());
    Ok(seconds)
}

/// Reports the median and the 99th percentile in milliseconds.
fn report_latency(report: &mut Report, tier: &str, mut seconds: Vec<f64>) {
    seconds.sort_by(f64::total_cmp);
    for (name, percentile) in [("median", 50), ("p99", 99)] {
        let name = format!("a blob of 4 KiB that only {tier} has, {name}");
        report.info(&name, seconds[(seconds.len() - 1) * percentile / 100] * 1e3, "ms");
    }
}

pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    if !report.is_selected("that only") && !report.is_selected("a cache that hangs") {
        return Ok(());
    }
    let rounds = if quick { 20 } else { 200 };
    let scratch = tempfile::tempdir()?;
    let folder = scratch.path().join("origin");
    std::fs::create_dir(&folder)?;
    let (Some(nginx), Some(redis)) = (nginx(&folder, scratch.path(), ""), redis(PASSWORD)) else {
        report.note("nginx or Redis is missing: tiers are not timed");
        return Ok(());
    };
    let origin = |url: &str| format!("[origin]\nurl = \"{url}\"\n");
    let cache = format!("[cache]\nurl = \"redis://:{PASSWORD}@{}\"\n", redis.address);
    let writing = Settings { extra: origin(&format!("file://{}", folder.display())), ..Settings::default() };
    let writer = Cluster::start_with(1, &writing);
    let settings = Settings { extra: origin(&nginx.url()) + &cache, ..Settings::default() };
    let cluster = Cluster::start_with(3, &settings);
    let [reader, holder] = [&cluster.nodes[1], &cluster.nodes[2]];

    let mut seed = 0;
    let mut times = |store: &dyn Fn(BlobId, &[u8], &str)| -> anyhow::Result<Vec<f64>> {
        let times = (0..rounds).map(|_| {
            seed += 1;
            let (id, content) = blob(&cluster, seed);
            store(id, &content, text(&cluster.path(&format!("blob-{seed}"))));
            get(reader, id)
        });
        times.collect()
    };
    let local = times(&|_, _, path| _ = reader.ok(&["put", path]))?;
    report_latency(report, "this host (L1)", local);
    let cached = times(&|id, content, _| put_into(&redis, id, content))?;
    report_latency(report, "the cache (L2)", cached);
    let peers = times(&|_, _, path| _ = holder.ok(&["put", path]))?;
    let healthy_max = peers.iter().copied().fold(0.0, f64::max);
    report_latency(report, "another member (L3)", peers);
    let from_origin = times(&|_, _, path| _ = writer.nodes[0].ok(&["put", path, "--origin"]))?;
    report_latency(report, "the origin (L4)", from_origin);

    // The worst failure of a tier: the cache accepts connections but never responds.
    let pid = Pid::from_raw(redis.pid()).expect("it runs");
    kill_process(pid, Signal::STOP)?;
    let slow = times(&|_, _, path| _ = holder.ok(&["put", path]));
    kill_process(pid, Signal::CONT)?;
    let slow = slow?;
    let first = slow[0];
    let rest = &slow[1..];
    let deadline = CACHE_DEADLINE.as_secs_f64();
    report.at_most(
        "a cache that hangs: what the first lookup takes, less the slowest before",
        (first - healthy_max).max(0.0) * 1e3,
        "ms",
        deadline * 1e3 * 1.5,
        deadline * 1e3,
    );
    let delayed = rest.iter().filter(|seconds| **seconds > healthy_max + deadline / 2.0).count();
    report.at_most("a cache that hangs: later lookups that waited for it", delayed as f64, "", 0.0, 0.0);
    Ok(())
}

/// Stores binary content in Redis under the key that nodes look up.
fn put_into(redis: &Service, id: BlobId, content: &[u8]) {
    let hex: String = content.iter().map(|byte| format!("{byte:02x}")).collect();
    let script = "return redis.call('SET', KEYS[1], (ARGV[1]:gsub('..', function(two) return string.char(tonumber(two, 16)) end)))";
    let response =
        redis_command(redis, PASSWORD, &["EVAL", script, "1", &format!("velo:1:{}", id.to_hex()), &hex]);
    assert_eq!(response, "OK");
}
