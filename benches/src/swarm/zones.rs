//! What crosses zones is compressed where that pays. Over a link that is faster than the compression it must do no harm.

use std::fs::File;
use std::io::{BufWriter, Write as _};
use std::path::Path;

use velo_tests::content::random_file;
use velo_tests::{Cluster, Settings};

use crate::nodes::{into_the_store, node_id, put};
use crate::report::{Bars, Report};
use crate::rounds::{gb_per_s, rounds};

/// Two nodes get the same from a third in another zone, over loopback: one has it compressed, the other does not.
pub(super) fn measure(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let name = |what: &str| format!("between zones, fast link, {what}: compressed / not");
    let mut kinds = vec!["noise", "text"];
    kinds.retain(|what| report.wants(&name(what)));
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
    let [holder, packs, plain] = &cluster.nodes[..] else { anyhow::bail!("three nodes") };
    let provider = node_id(holder)?;
    for what in kinds {
        let file = scratch.path().join(what);
        if what == "noise" {
            random_file(&file, 1, bytes)
        } else {
            log_lines(&file, bytes)?
        }
        let id = put(holder, &file, &[])?.blob;
        let medians = rounds(
            count,
            bytes,
            vec![
                ("compressed", Box::new(|| into_the_store(packs, id, provider, &[]))),
                ("not compressed", Box::new(|| into_the_store(plain, id, provider, &[]))),
            ],
        )?;
        let against = format!("not compressed: {:.2} GB/s", gb_per_s(bytes, medians[1]));
        let value = (gb_per_s(bytes, medians[0]), "GB/s");
        let ratio = medians[1].seconds / medians[0].seconds;
        report.ratio(&name(what), value, against, ratio, Bars::new(0.9, 1.0));
    }
    Ok(())
}

/// Lines as a server logs them: a third of it is left after compression.
fn log_lines(path: &Path, bytes: u64) -> anyhow::Result<()> {
    let mut file = BufWriter::new(File::create(path)?);
    let (mut written, mut random) = (0, 1u64);
    while written < bytes {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
        let (user, took_us) = (random >> 52, random >> 40 & 0xffff);
        let line = format!("{written:012} INFO served request of user-{user} in {took_us} us, status 200\n");
        written += line.len() as u64;
        file.write_all(line.as_bytes())?;
    }
    Ok(file.flush()?)
}
