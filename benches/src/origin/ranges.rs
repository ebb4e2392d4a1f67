//! What the origin sends when a client reads only the start of a large file that no node has.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, ensure};
use velo_tests::Cluster;

use super::content::{REPOSITORY, file_name};
use super::server::{Link, Origin};
use crate::mount::MountGuard;
use crate::report::Report;

const RANGE_BYTES: usize = 64 << 10;

/// Reads the range from the first node, and waits for all that the read has started.
type Reader = fn(&Origin, &Cluster) -> anyhow::Result<Vec<u8>>;

/// Measures all rows.
pub fn measure(report: &mut Report, origin: &Origin) -> anyhow::Result<()> {
    let mut readers: Vec<(&str, Reader)> = vec![("S3", by_s3), ("hub", by_hub)];
    if File::open("/dev/fuse").is_ok() {
        readers.push(("lazy mount", by_mount));
    } else {
        report.note("mounting needs /dev/fuse");
    }
    let expected = read_start(&origin.content.large.dir)?;
    for (name, read) in readers {
        let row = format!("origin bytes for a cold range of 64 KiB: {name}");
        if !report.is_selected(&row) {
            continue;
        }
        let sent_before = origin.sent_bytes()?;
        let cluster = origin.cluster(Link::Limited, 1)?;
        ensure!(read(origin, &cluster).context(name)? == expected, "{name}: wrong bytes");
        drop(cluster);
        let sent_bytes = origin.sent_bytes()? - sent_before;
        report.at_most(&row, sent_bytes as f64 / f64::from(1 << 20), "MiB", 16.0, 2.0);
    }
    Ok(())
}

fn by_s3(origin: &Origin, cluster: &Cluster) -> anyhow::Result<Vec<u8>> {
    let endpoint = cluster.nodes[0].s3().context("the node has no S3 endpoint")?;
    request(origin, &format!("http://{endpoint}{}", origin.content.large.url_path(0)))
}

fn by_hub(origin: &Origin, cluster: &Cluster) -> anyhow::Result<Vec<u8>> {
    let endpoint = cluster.nodes[0].hub().context("the node has no hub endpoint")?;
    request(origin, &format!("http://{endpoint}/{REPOSITORY}/resolve/main/{}", file_name(0)))
}

fn by_mount(origin: &Origin, cluster: &Cluster) -> anyhow::Result<Vec<u8>> {
    let dir = cluster.path("mounted");
    let _mounted =
        MountGuard::of(&cluster.nodes[0], &origin.content.large.s3_url(), &dir, &["--lazy", "--no-id"])?;
    let bytes = read_start(&dir)?;
    origin.wait_until_idle();
    Ok(bytes)
}

fn request(origin: &Origin, url: &str) -> anyhow::Result<Vec<u8>> {
    let range = format!("0-{}", RANGE_BYTES - 1);
    let output = origin.client("curl")?.args(["-sSfL", "--range", &range, url]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    origin.wait_until_idle();
    Ok(output.stdout)
}

fn read_start(dir: &Path) -> anyhow::Result<Vec<u8>> {
    let mut bytes = vec![0; RANGE_BYTES];
    File::open(dir.join(file_name(0)))?.read_exact_at(&mut bytes, 0)?;
    Ok(bytes)
}
