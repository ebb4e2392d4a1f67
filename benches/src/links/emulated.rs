//! Two real nodes at the ends of an emulated link of 200 Mbit/s with a round trip of 80 ms.
//!
//! Each run has new nodes, so that it includes slow start. Headers leave 94 % of the link for content.

use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::{Duration, Instant};

use anyhow::ensure;
use velo_tests::{Cluster, Settings, content, wait_until};

use super::tcp_flow;
use crate::nodes::{put, text};
use crate::report::{Report, Thresholds};
use crate::timing::median;
use crate::wan::{Link, Wan};

const LINK: Link =
    Link { mbit: 200, delay: Duration::from_millis(40), queue: Duration::from_millis(40), loss: 0.0 };
const MBIT: f64 = LINK.mbit as f64;
const NAME: &str = "measured";
/// Time in which new nodes learn each other's zone and content.
const SETTLE: Duration = Duration::from_secs(2);
/// Time for which a transfer has the link to itself before TCP starts.
const HEAD_START: Duration = Duration::from_secs(3);

pub(super) fn rows(report: &mut Report, scratch: &Path, quick: bool) -> anyhow::Result<()> {
    if let Err(error) = Wan::new(2, LINK) {
        report.note(format!("long links: tun devices or namespaces cannot be made here: {error}"));
        return Ok(());
    }
    let run = Run { scratch, quick };
    run.goodput(report, "200 Mbit/s, 80 ms, no loss", 0.0, Thresholds::new(0.87, 0.92))?;
    run.goodput(report, "200 Mbit/s, 80 ms, 1 % loss", 0.01, Thresholds::new(0.8, 0.9))?;
    run.round_trips(report)?;
    run.sharing(report, "normal", Thresholds::new(0.25, 0.45))?;
    run.sharing(report, "background", Thresholds::new(0.6, 0.85))
}

struct Run<'a> {
    scratch: &'a Path,
    quick: bool,
}

impl Run<'_> {
    fn goodput(
        &self,
        report: &mut Report,
        name: &str,
        loss: f64,
        thresholds: Thresholds,
    ) -> anyhow::Result<()> {
        if !report.is_selected(name) {
            return Ok(());
        }
        let (bytes, thresholds) =
            if self.quick { (50_000_000, Thresholds::NONE) } else { (400_000_000, thresholds) };
        let wan = Wan::new(2, Link { loss, ..LINK })?;
        let source = self.source(bytes);
        let seconds = median(self.repeat(|| self.timed_get(&wan, &source))?);
        let against = match tcp_flow::goodput(&wan, "bbr", Duration::from_secs_f64(seconds)) {
            Ok(mbit) => format!("the link; TCP with BBR {:.2}, one run", mbit / MBIT),
            Err(error) => format!("the link; {error}"),
        };
        let mbit = bytes as f64 * 8e-6 / seconds;
        report.ratio(name, (mbit, "Mbit/s"), against, mbit / MBIT, thresholds);
        Ok(())
    }

    /// Measures the whole command, so local work counts as a part of a round trip.
    fn round_trips(&self, report: &mut Report) -> anyhow::Result<()> {
        let name = "first 100 kB from another zone";
        if report.is_selected(name) {
            let wan = Wan::new(2, LINK)?;
            let source = self.source(100_000);
            let seconds = median(self.repeat(|| self.timed_get(&wan, &source))?);
            report.at_most(name, seconds / (2 * LINK.delay).as_secs_f64(), "RTT", 5.0, 3.0);
        }
        Ok(())
    }

    /// Measures the first seconds of a CUBIC flow that starts while a transfer fills the link.
    fn sharing(&self, report: &mut Report, priority: &str, thresholds: Thresholds) -> anyhow::Result<()> {
        let name = format!("CUBIC beside a {priority} transfer");
        if !report.is_selected(&name) {
            return Ok(());
        }
        let (seconds, thresholds) = if self.quick { (3, Thresholds::NONE) } else { (20, thresholds) };
        let source = self.source((HEAD_START.as_secs() + seconds) * u64::from(LINK.mbit) * 125_000);
        let runs = self.repeat(|| {
            // A new namespace has no cached TCP metrics.
            let wan = Wan::new(2, LINK)?;
            let cluster = self.cluster(&wan, &source)?;
            let node = &cluster.nodes[1];
            let dest = cluster.path("dest");
            let mut get = node
                .command(&["get", "--priority", priority, NAME, text(&dest)?])
                .stderr(Stdio::null())
                .spawn()?;
            std::thread::sleep(HEAD_START);
            let before = node.counter("fabric_received_bytes_total");
            let tcp = tcp_flow::goodput(&wan, "cubic", Duration::from_secs(seconds));
            let received = node.counter("fabric_received_bytes_total") - before;
            ensure!(get.try_wait()?.is_none(), "the transfer ended early: {}", node.log_tail());
            get.kill()?;
            get.wait()?;
            Ok((tcp?, received as f64 * 8e-6 / seconds as f64))
        })?;
        let (tcp, velo) = runs.into_iter().unzip();
        let tcp = median(tcp);
        let against = format!("the link; Velo has {:.2}", median(velo) / MBIT);
        report.ratio(&name, (tcp, "Mbit/s"), against, tcp / MBIT, thresholds);
        Ok(())
    }

    fn repeat<T>(&self, run: impl FnMut() -> anyhow::Result<T>) -> anyhow::Result<Vec<T>> {
        std::iter::repeat_with(run).take(if self.quick { 1 } else { 5 }).collect()
    }

    fn source(&self, bytes: u64) -> PathBuf {
        let path = self.scratch.join("source");
        content::random_file(&path, 1, bytes);
        path
    }

    /// Starts a node in each zone. The first one has `source`.
    fn cluster(&self, wan: &Wan, source: &Path) -> anyhow::Result<Cluster> {
        let cluster = Cluster::within_zones(&wan.ends, |at| Settings {
            environment: vec![("VELO_NODE_ZONE", format!("zone{at}"))],
            within: Some(self.scratch.to_owned()),
            ..Settings::default()
        });
        put(&cluster.nodes[0], source, &["--name", NAME])?;
        std::thread::sleep(SETTLE);
        wait_until("the name has arrived", || cluster.nodes[1].ok(&["ref", "ls"]).contains(NAME));
        Ok(cluster)
    }

    /// Returns the seconds of the first `velo get` of a new node.
    fn timed_get(&self, wan: &Wan, source: &Path) -> anyhow::Result<f64> {
        let cluster = self.cluster(wan, source)?;
        let dest = cluster.path("dest");
        let started = Instant::now();
        cluster.nodes[1].ok(&["get", NAME, text(&dest)?]);
        let seconds = started.elapsed().as_secs_f64();
        ensure!(content::same_file(source, &dest), "the copy differs");
        Ok(seconds)
    }
}
