//! The time of a load against the number of hosts, from a bucket with TLS whose rate is the limit.
//!
//! The rate is low, so that one machine has processor time to spare for all hosts.

use std::path::Path;

use velo_tests::Cluster;

use super::load::{Bucket, Link, Model, Sample, URL};
use super::median_of;
use crate::chart::{self, Curve, Scale};
use crate::report::{Report, Thresholds};

const NAME: &str = "a bucket of 20 MB/s";
const LINK: Link = Link { bytes_per_s: 20_000_000, has_tls: true };
const HOSTS: [usize; 5] = [1, 2, 4, 8, 16];
const TIER: &str = "512MiB";
/// Above this load the hosts wait for the processor that they share, and their time says little about Velo.
const MAX_BUSY_PERCENT: f64 = 70.0;
/// The way of the loader, its setting, and its label.
const RIVALS: [[&str; 3]; 3] = [
    ["runai", "8", "Run:ai streamer"],
    ["s5cmd", "-c 8 -p 16", "s5cmd"],
    ["torrent", "-c 8 -p 16", "s5cmd + libtorrent"],
];

pub(super) fn measure(report: &mut Report, python: &Path, rounds: usize) -> anyhow::Result<()> {
    if !report.is_selected(NAME) {
        return Ok(());
    }
    let counts = &HOSTS[..if rounds == 1 { 2 } else { HOSTS.len() }];
    let model = Model::make(python, 1)?;
    let bucket = model.serve(LINK)?;
    let labels = ["Velo"].into_iter().chain(RIVALS.map(|[.., label]| label));
    let mut curves = Vec::from_iter(labels.map(|name| Curve { name: name.to_owned(), values: Vec::new() }));
    let mut loads = Vec::new();
    for &hosts in counts {
        let samples = (0..rounds).map(|_| load(&bucket, hosts)).collect::<anyhow::Result<Vec<_>>>()?;
        let seconds = median_of(&samples, |sample| sample.seconds);
        curves[0].values.push(seconds);
        let mut against = Vec::new();
        let mut best = f64::MAX;
        // The bucket's rate decides their time, so one run suffices.
        for ([way, setting, label], curve) in RIVALS.into_iter().zip(&mut curves[1..]) {
            let theirs = bucket.load([way, URL, setting], &vec![None; hosts])?.seconds;
            against.push(format!("{label} {theirs:.1} s"));
            curve.values.push(theirs);
            best = best.min(theirs);
        }
        let name = format!("{NAME}, {hosts} host{}", if hosts == 1 { "" } else { "s" });
        report.ratio(&name, (seconds, "s"), against.join("; "), best / seconds, Thresholds::NONE);
        let busy = median_of(&samples, |sample| sample.busy_percent);
        report.at_most(
            &format!("{name}, load of the machine"),
            busy,
            "%",
            MAX_BUSY_PERCENT,
            MAX_BUSY_PERCENT,
        );
        loads.push(busy);
        if Some(&hosts) == counts.last() {
            report.at_most(&format!("{name} / one host"), seconds / curves[0].values[0], "×", 1.4, 1.1);
            let copies = median_of(&samples, |sample| sample.copies);
            report.at_most(&format!("{name}, copies from the bucket"), copies, "× the model", 1.1, 1.02);
        }
    }
    let plotted = loads.iter().take_while(|&&busy| busy <= MAX_BUSY_PERCENT).count();
    if report.is_published() && plotted > 1 {
        let points = Vec::from_iter(counts[..plotted].iter().map(usize::to_string));
        for curve in &mut curves {
            curve.values.truncate(plotted);
        }
        let title = "Seconds until all hosts have loaded 128 MiB from a bucket of 20 MB/s";
        chart::write("engine", title, "hosts", Scale::Decades(0, 3), &points, &curves)?;
    }
    Ok(())
}

fn load(bucket: &Bucket<'_>, hosts: usize) -> anyhow::Result<Sample> {
    let cluster = Cluster::start_with(hosts, &bucket.settings(Some(TIER)));
    bucket.load(["velo", URL, ""], &Vec::from_iter(cluster.nodes.iter().map(Some)))
}
