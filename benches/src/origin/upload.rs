//! The speed of uploads, compared with s5cmd. `velo put --origin` first writes the files into the store.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::path::Path;

use anyhow::ensure;
use velo_tests::{Cluster, Settings};

use super::content::UPLOADS;
use super::download::sync;
use super::server::{Link, Origin};
use crate::nodes::{pids, text};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::timing::{Timing, timed};
use crate::tools;

const ROW: &str = "upload: 8 shards";
/// The default options of s5cmd, and tuned ones.
const S5CMD_OPTIONS: [&str; 2] = ["-c 5 -p 50", "-c 16 -p 8"];

/// Measures each row as the median of `count` runs.
pub fn measure(report: &mut Report, origin: &Origin, count: usize) -> anyhow::Result<()> {
    if !report.is_selected(ROW) {
        return Ok(());
    }
    if tools::find("s5cmd").is_none() {
        report.note(format!("{ROW}: s5cmd is not installed"));
        return Ok(());
    }
    let mut contenders: Vec<Contender<'_>> =
        vec![("backup", Box::new(|| by_velo(origin, true))), ("put", Box::new(|| by_velo(origin, false)))];
    for options in S5CMD_OPTIONS {
        contenders.push(("s5cmd", Box::new(move || by_s5cmd(origin, options))));
    }
    let bytes = origin.content.shards.bytes();
    let mut speeds = Vec::from_iter(
        rounds(count, bytes, contenders)?.into_iter().map(|timing| gb_per_s(bytes, timing) * 1e3),
    );
    let own = Vec::from_iter(speeds.drain(..2));
    let against = Vec::from_iter(
        S5CMD_OPTIONS.iter().zip(&speeds).map(|(options, speed)| format!("s5cmd {options}: {speed:.1}")),
    );
    let best = speeds.into_iter().fold(0.0, f64::max);
    for (way, own) in ["backup of a name", "put --origin"].into_iter().zip(own) {
        report.ratio(
            &format!("{ROW}, {way}"),
            (own, "MB/s"),
            against.join("; "),
            own / best,
            Thresholds::new(0.9, 1.2),
        );
    }
    Ok(())
}

fn by_velo(origin: &Origin, is_stored: bool) -> anyhow::Result<Timing> {
    let extra = format!("[origin]\nendpoint = '{}'\nurl = 's3://{UPLOADS}'\n", Link::Unlimited.url());
    let cluster = Cluster::start_with(
        1,
        &Settings { extra, environment: origin.environment()?, ..Settings::default() },
    );
    let node = &cluster.nodes[0];
    let files = text(&origin.content.shards.dir)?;
    let command = if is_stored {
        node.ok(&["put", files, "--name", "model"]);
        node.command(&["backup", "wait", "model"])
    } else {
        node.command(&["put", files, "--origin"])
    };
    time(origin, &pids(&cluster.nodes), command)
}

fn by_s5cmd(origin: &Origin, options: &str) -> anyhow::Result<Timing> {
    let mut command = origin.client("s5cmd")?;
    command.args(["--log", "error", "--endpoint-url", &Link::Unlimited.url(), "cp"]);
    command.args(options.split(' ')).arg(origin.content.shards.dir.join("*")).arg(format!("s3://{UPLOADS}/"));
    time(origin, &[], command)
}

/// Times an upload, checks that the bucket has each shard, and empties it.
fn time(origin: &Origin, pids: &[i32], mut command: std::process::Command) -> anyhow::Result<Timing> {
    let bucket = origin.content.root.join(UPLOADS);
    sync(&origin.content.root)?;
    let timing = timed(pids, || tools::run(&mut command))?;
    ensure!(hashes(&origin.content.shards.dir)?.is_subset(&hashes(&bucket)?), "the bucket lacks a shard");
    fs::remove_dir_all(bucket)?;
    Ok(timing)
}

/// Returns the hashes of the objects at or below a path.
fn hashes(path: &Path) -> anyhow::Result<BTreeSet<[u8; 32]>> {
    let mut hasher = blake3::Hasher::new();
    if path.is_file() {
        hasher.update_reader(File::open(path)?)?;
    } else if path.extension().is_some_and(|extension| extension == "parts") {
        for number in 1..=fs::read_dir(path)?.count() {
            hasher.update_reader(File::open(path.join(number.to_string()))?)?;
        }
    } else {
        return fs::read_dir(path)?
            .try_fold(BTreeSet::new(), |all, entry| Ok(&all | &hashes(&entry?.path())?));
    }
    Ok([hasher.finalize().into()].into())
}
