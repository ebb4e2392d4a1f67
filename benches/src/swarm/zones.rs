//! Checks that compression between zones does not slow down a link that is faster than the compressor.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use velo_tests::content::random_file;
use velo_tests::{Cluster, Settings};

use crate::nodes::{node_id, put, timed_pull};
use crate::report::{Report, Thresholds};
use crate::rounds::{gb_per_s, rounds};

/// Two nodes fetch the same blob from a third in another zone over loopback, one with compression and one
/// without.
pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let name = |kind: &str| format!("between zones, fast link, {kind}: compressed / not");
    let mut kinds = vec!["noise", "text"];
    kinds.retain(|kind| report.is_selected(&name(kind)));
    if kinds.is_empty() {
        return Ok(());
    }
    let (bytes, count) = if quick { (256 << 20, 3) } else { (1 << 30, 7) };
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in("/dev/shm")?;
    let node = |zone: &str, compress: bool| Settings {
        trusted: true,
        extra: format!("[node]\nzone = \"{zone}\"\n"),
        environment: vec![("VELO_NET_COMPRESS", compress.to_string())],
        within: Some(scratch.path().to_owned()),
        ..Settings::default()
    };
    let mut cluster = Cluster::start_with(1, &node("here", true));
    cluster.join(&node("there", true));
    cluster.join(&node("there", false));
    cluster.wait_for_members();
    let [holder, compressing, plain] = &cluster.nodes[..] else { anyhow::bail!("three nodes") };
    let provider = node_id(holder)?;
    for kind in kinds {
        let file = scratch.path().join(kind);
        if kind == "noise" {
            random_file(&file, 1, bytes)
        } else {
            log_lines(&file, bytes)?
        }
        let id = put(holder, &file, &[])?.blob;
        let medians = rounds(
            count,
            bytes,
            vec![
                ("compressed", Box::new(|| timed_pull(compressing, id, provider, &[]))),
                ("not compressed", Box::new(|| timed_pull(plain, id, provider, &[]))),
            ],
        )?;
        let against = format!("not compressed: {:.2} GB/s", gb_per_s(bytes, medians[1]));
        let value = (gb_per_s(bytes, medians[0]), "GB/s");
        let ratio = medians[1].seconds / medians[0].seconds;
        report.ratio(&name(kind), value, against, ratio, Thresholds::new(0.9, 1.0));
    }
    Ok(())
}

/// Writes server log lines, which compress to about a third.
fn log_lines(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let mut written = 0;
    let mut random = 1u64;
    while written < bytes {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let user = random >> 52;
        let took_us = random >> 40 & 0xffff;
        let line = format!("{written:012} INFO served request of user-{user} in {took_us} us, status 200\n");
        written += line.len() as u64;
        file.write_all(line.as_bytes())?;
    }
    Ok(file.flush()?)
}
