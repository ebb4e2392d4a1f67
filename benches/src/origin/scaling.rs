//! The growth of the time and the disk writes of a first read when a prefix has ten times as many small objects.

use super::content::Set;
use super::download::{Download, sync};
use super::server::{Link, Origin};
use crate::nodes::pids;
use crate::report::Report;
use crate::timing::{io_counter, timed};

const OBJECT_BYTES: u64 = 1000;

/// Measures both rows for `objects` and ten times as many, with the medians of `count` runs.
pub fn measure(report: &mut Report, origin: &Origin, objects: u64, count: usize) -> anyhow::Result<()> {
    let rows = ["time", "bytes written"]
        .map(|cost| format!("growth from {objects} to {} objects: {cost}", 10 * objects));
    if !rows.iter().any(|row| report.is_selected(row)) {
        return Ok(());
    }
    let root = &origin.content.root;
    let sets = [
        Set::create(root, "few", objects, OBJECT_BYTES)?,
        Set::create(root, "many", 10 * objects, OBJECT_BYTES)?,
    ];
    let mut runs = [Vec::new(), Vec::new()];
    // The files of all runs stay, because ext4 creates files slowly after many deletions.
    let mut folders = Vec::new();
    for _ in 0..count {
        for (set, runs) in sets.iter().zip(&mut runs) {
            let mut cluster = origin.cluster(Link::Unlimited, 1)?;
            runs.push(costs(Download::new(origin, set, Link::Unlimited), &cluster)?);
            cluster.nodes[0].stop();
            folders.push(cluster);
        }
    }
    for (index, (row, unit)) in rows.iter().zip(["s", "MB"]).enumerate() {
        let [few, many] = runs.each_mut().map(|runs| {
            runs.sort_by(|a, b| a[index].total_cmp(&b[index]));
            runs[count / 2][index]
        });
        // A file system in memory counts no writes.
        if few > 0.0 {
            report.note(format!("{row}: from {few:.1} to {many:.1} {unit}"));
            report.at_most(row, many / few, "×", 13.0, 10.0);
        }
    }
    Ok(())
}

/// Returns the seconds of a read, and the megabytes that the node has written besides the destination.
fn costs(download: Download<'_>, cluster: &velo_tests::Cluster) -> anyhow::Result<[f64; 2]> {
    let daemons = pids(&cluster.nodes);
    let written = || daemons.iter().map(|&pid| io_counter(pid, "write_bytes")).sum::<u64>();
    sync(cluster.scratch.path())?;
    let before = written();
    let timing = timed(&daemons, || download.get(cluster, 1))?;
    download.verify(cluster, 1);
    Ok([timing.seconds, (written() - before) as f64 / 1e6])
}
