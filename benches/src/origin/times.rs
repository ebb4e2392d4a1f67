//! The speed and the processor time of first reads, compared with other tools.

use super::download::{Download, Rival};
use super::server::{Link, Origin};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::timing::Timing;
use crate::tools;

const S5CMD: Rival = Rival::S5cmd("");
const S5CMD_FOR_ONE_FILE: Rival = Rival::S5cmd("-c 64 -p 8");
const S5CMD_FOR_SHARDS: Rival = Rival::S5cmd("-c 16 -p 8");
/// aria2 allows 16 connections for a file.
const ARIA2: Rival = Rival::Aria2("-x16 -s16 -j8");

/// Measures all rows, each as the median of `count` runs.
pub fn measure(report: &mut Report, origin: &Origin, count: usize) -> anyhow::Result<()> {
    let content = &origin.content;
    let sets =
        [("one file", &content.large, S5CMD_FOR_ONE_FILE), ("8 shards", &content.shards, S5CMD_FOR_SHARDS)];
    for (name, set, tuned) in sets {
        let limited = Download::new(origin, set, Link::Limited);
        let row = format!("speed: {name}, 10 MB/s a connection");
        speed(report, &row, limited, &[tuned, ARIA2], Thresholds::new(0.9, 1.3), count)?;
        // Without a limit, fewer connections can be faster.
        let unlimited = Download { link: Link::Unlimited, ..limited };
        let row = format!("speed: {name}, no limit");
        speed(report, &row, unlimited, &[S5CMD, tuned, ARIA2], Thresholds::new(0.8, 1.2), count)?;
    }
    let small = Download::new(origin, &content.small, Link::Limited);
    let row = format!("speed: {} small files", content.small.count);
    speed(report, &row, small, &[S5CMD], Thresholds::new(0.7, 1.5), count)?;
    let http2 = Download { is_from_hub: true, ..Download::new(origin, &content.large, Link::Http2) };
    speed(report, "speed: a hub with HTTP/2", http2, &[ARIA2], Thresholds::new(0.8, 1.0), count)?;

    let large = Download::new(origin, &content.large, Link::Unlimited);
    for (name, nodes, bar, goal) in [("1 node", 1, 1.0, 0.6), ("4 nodes", 4, 1.3, 0.8)] {
        let row = format!("processor time for each copy: {name}");
        let rival = Rival::CurlAndB3sum;
        let Some((velo, others)) = compare(report, &row, large, nodes, &[rival], count)? else { continue };
        let seconds = velo.cpu_seconds / nodes as f64;
        let against = format!("{}: {:.2} s", rival.label(), others[0].cpu_seconds);
        let thresholds = Thresholds::new(1.0 / bar, 1.0 / goal);
        report.ratio(&row, (seconds, "s"), against, others[0].cpu_seconds / seconds, thresholds);
    }
    Ok(())
}

/// Adds a row that compares one node with the fastest of the rivals.
fn speed(
    report: &mut Report,
    row: &str,
    download: Download<'_>,
    rivals: &[Rival],
    thresholds: Thresholds,
    count: usize,
) -> anyhow::Result<()> {
    let Some((velo, others)) = compare(report, row, download, 1, rivals, count)? else { return Ok(()) };
    let mb_per_s = |timing| gb_per_s(download.set.bytes(), timing) * 1e3;
    let describe =
        |(rival, timing): (&Rival, &Timing)| format!("{}: {:.1}", rival.label(), mb_per_s(*timing));
    let against: Vec<_> = rivals.iter().zip(&others).map(describe).collect();
    let best_seconds = others.iter().map(|timing| timing.seconds).fold(f64::INFINITY, f64::min);
    report.ratio(row, (mb_per_s(velo), "MB/s"), against.join("; "), best_seconds / velo.seconds, thresholds);
    Ok(())
}

/// Returns the times of Velo and of each rival, or `None` if the row is not selected or a rival is missing.
fn compare(
    report: &mut Report,
    row: &str,
    download: Download<'_>,
    nodes: usize,
    rivals: &[Rival],
    count: usize,
) -> anyhow::Result<Option<(Timing, Vec<Timing>)>> {
    if !report.is_selected(row) {
        return Ok(None);
    }
    if let Some(missing) = rivals.iter().find(|rival| tools::find(rival.program()).is_none()) {
        report.note(format!("{row}: {} is not installed", missing.program()));
        return Ok(None);
    }
    let mut contenders: Vec<Contender<'_>> = vec![("velo", Box::new(move || download.time_velo(nodes)))];
    for &rival in rivals {
        contenders.push((rival.program(), Box::new(move || download.time_rival(rival))));
    }
    let mut timings = rounds(count, download.set.bytes() * nodes as u64, contenders)?;
    Ok(Some((timings.remove(0), timings)))
}
