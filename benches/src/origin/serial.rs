//! The longest serial stage while two nodes download one file from the bucket, and read it from each other.

use velo_tests::{Cluster, Node, Settings};

use super::server::{Link, Origin};
use crate::nodes::text;
use crate::report::Report;
use crate::timing::median;
use crate::tools;
use crate::volume::{EXT4, Volume};
use crate::warm_memory::with_warm_memory;

/// The name of each destination, its settings, and whether it is the memory tier. A large host changes to direct I/O by
/// itself when the page cache limits it, which two cores never reach.
const DESTINATIONS: [(&str, &str, bool); 3] = [
    ("onto ext4, page cache", "[store]\ndirect_io = false\n", false),
    ("onto ext4, direct I/O", "[store]\ndirect_io = true\n", false),
    ("into the memory tier", "", true),
];

/// Measures the medians of `count` runs.
pub fn measure(report: &mut Report, origin: &Origin, count: usize) -> anyhow::Result<()> {
    let bytes = origin.content.large.bytes();
    for (number, (destination, extra, is_tier)) in DESTINATIONS.into_iter().enumerate() {
        let name = format!("serial stages of one shared file {destination}");
        if !report.is_selected(&name) {
            continue;
        }
        let volume = Volume::new(EXT4, 12 << 30)?;
        let usual = origin.settings(Link::Unlimited)?;
        let settings = Settings {
            extra: usual.extra + extra,
            memory: is_tier.then_some("2GiB"),
            within: Some(volume.path().to_owned()),
            ..usual
        };
        let mut runs = Vec::new();
        for _ in 0..count {
            let cluster = Cluster::start_with(2, &settings);
            with_warm_memory(2 * bytes, || fetch(&cluster, &origin.content.large.s3_url(), is_tier))??;
            runs.extend(cluster.nodes.iter().map(stage_microseconds));
        }
        for (at, stage) in ["lock of the file", "engine"].iter().enumerate() {
            let row = format!("{name}: {stage}");
            let cost = median(runs.iter().map(|run| run[at] as f64).collect()) * 1e3 / bytes as f64;
            if number == 0 {
                report.info(&row, cost, "s/GB")
            } else {
                report.at_most(&row, cost, "s/GB", 0.08, 0.02)
            }
        }
    }
    Ok(())
}

fn fetch(cluster: &Cluster, url: &str, is_tier: bool) -> anyhow::Result<()> {
    let fetch = |node: &Node| match is_tier {
        true => tools::run(&mut node.command(&["pin", url])),
        false => tools::run(&mut node.command(&["get", url, text(&node.dir.with_extension("copy"))?])),
    };
    std::thread::scope(|scope| {
        let runs: Vec<_> = cluster.nodes.iter().map(|node| scope.spawn(move || fetch(node))).collect();
        runs.into_iter().try_for_each(|run| run.join().expect("no panic"))
    })
}

/// Both daemons write to the file, so their times under its lock add up.
fn stage_microseconds(node: &Node) -> [u64; 2] {
    [
        node.counter("store_write_lock_microseconds_total")
            + (node.exact_metric("velo_control_origin_write_lock_seconds_total") * 1e6) as u64,
        node.counter("thread_cpu_microseconds_total{thread=\"engine\"}"),
    ]
}
