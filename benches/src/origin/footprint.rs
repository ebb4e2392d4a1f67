//! What a first read of a large file costs the disks and the origin.
//!
//! These rows have runs of their own, because watching the disk takes processor time.

use std::collections::HashMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use super::download::Download;
use super::server::{Link, Origin};
use crate::nodes::pids;
use crate::report::Report;
use crate::timing::io_counter;

/// Interval between two measurements of the used disk space.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);
/// The bound and the goal of all rows, as multiples of the file.
const BOUNDS: [f64; 2] = [1.05, 1.0];

/// Measures all rows.
pub fn measure(report: &mut Report, origin: &Origin) -> anyhow::Result<()> {
    let bucket = Download::new(origin, &origin.content.large, Link::Unlimited);
    let hub = Download { is_from_hub: true, ..bucket };
    for (name, download, nodes, readers) in [
        ("1 node", bucket, 1, 1),
        ("1 node, from the hub", hub, 1, 1),
        ("1 of 4 nodes", bucket, 4, 1),
        ("4 nodes", bucket, 4, 4),
    ] {
        let written_row = format!("bytes written for each copy: {name}");
        let peak_row = format!("peak disk for each copy: {name}");
        let origin_row = format!("origin copies: {name}");
        if ![&written_row, &peak_row, &origin_row].iter().any(|row| report.is_selected(row)) {
            continue;
        }
        let Footprint { written_bytes, peak_bytes, origin_bytes } = Footprint::of(download, nodes, readers)?;
        let file_bytes = download.set.bytes();
        let mut rows = vec![(peak_row, peak_bytes, readers), (origin_row, origin_bytes, 1)];
        if written_bytes < file_bytes {
            report.note(format!(
                "{written_row}: the temporary directory counts no writes; set TMPDIR to a disk"
            ));
        } else {
            rows.insert(0, (written_row, written_bytes, readers));
        }
        for (row, bytes, copies) in rows {
            if report.is_selected(&row) {
                let [bar, goal] = BOUNDS;
                report.at_most(&row, bytes as f64 / (file_bytes * copies as u64) as f64, "×", bar, goal);
            }
        }
    }
    Ok(())
}

/// The totals of all nodes and commands.
struct Footprint {
    written_bytes: u64,
    peak_bytes: u64,
    origin_bytes: u64,
}

impl Footprint {
    fn of(download: Download<'_>, nodes: usize, readers: usize) -> anyhow::Result<Self> {
        let sent_before = download.origin.sent_bytes()?;
        let cluster = download.origin.cluster(download.link, nodes)?;
        let mut processes = pids(&cluster.nodes);
        // The counters of a command are added to those of its parent when it ends.
        processes.push(std::process::id() as i32);
        let written = || processes.iter().map(|&pid| io_counter(pid, "write_bytes")).sum::<u64>();
        let written_before = written();
        let peak_bytes = peak_growth(cluster.scratch.path(), || download.get(&cluster, readers))?;
        let written_bytes = written() - written_before;
        download.verify(&cluster, readers);
        drop(cluster);
        Ok(Self { written_bytes, peak_bytes, origin_bytes: download.origin.sent_bytes()? - sent_before })
    }
}

/// Returns the most space that `work` has added to `dir` at any sampled moment, or at its end.
fn peak_growth(dir: &Path, work: impl FnOnce() -> anyhow::Result<()>) -> anyhow::Result<u64> {
    let before = used_bytes(dir);
    let (running, ended) = mpsc::channel::<()>();
    std::thread::scope(|scope| {
        let sampler = scope.spawn(move || {
            let mut peak = 0;
            while ended.recv_timeout(SAMPLE_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                peak = peak.max(used_bytes(dir));
            }
            peak.max(used_bytes(dir))
        });
        let result = work();
        drop(running);
        let peak = sampler.join().expect("no panic");
        result.map(|()| peak.saturating_sub(before))
    })
}

/// Returns the allocated space of the files below `dir`. Hard links count once, and files may vanish
/// meanwhile.
fn used_bytes(dir: &Path) -> u64 {
    let mut blocks_by_inode = HashMap::new();
    let mut pending = vec![dir.to_owned()];
    while let Some(dir) = pending.pop() {
        for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
            match entry.metadata() {
                Ok(metadata) if metadata.is_dir() => pending.push(entry.path()),
                Ok(metadata) => _ = blocks_by_inode.insert(metadata.ino(), metadata.blocks()),
                Err(_) => {}
            }
        }
    }
    blocks_by_inode.values().sum::<u64>() * 512
}
