//! Compares throughput and CPU time of one large transfer between two nodes with nginx and curl.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Instant;

use velo_object::BlobId;
use velo_tests::{Cluster, Node};

use super::{NAME, Run, clear, cluster, cp, get, timed_command};
use crate::nodes::{node_id, pids, put, timed_pull};
use crate::report::{Report, Thresholds};
use crate::rounds::{Contender, gb_per_s, rounds};
use crate::timing::{Timing, median, timed};
use crate::tools::{self, Isolated};
use crate::warm_memory::with_warm_memory;

/// A node configuration and its thresholds.
struct Setting {
    name: &'static str,
    /// `None` lets the node choose, which is the default.
    fabric: Option<&'static str>,
    trusted: bool,
    /// Thresholds for the throughput of `velo get` relative to nginx and curl. The next field is for CPU
    /// time.
    get: Thresholds,
    processor: Thresholds,
    /// Thresholds for UDP into the store, relative to `cp` on a trusted network and otherwise to nginx and
    /// curl.
    store: Option<Thresholds>,
}

const SETTINGS: [Setting; 4] = [
    Setting {
        name: "sealed (the default)",
        fabric: None,
        trusted: false,
        get: Thresholds::new(1.0, 2.0),
        processor: Thresholds::new(1.0 / 0.85, 1.5),
        store: Some(Thresholds::new(1.3, 2.0)),
    },
    Setting {
        name: "trusted",
        fabric: None,
        trusted: true,
        get: Thresholds::new(1.2, 2.0),
        processor: Thresholds::new(1.0 / 0.75, 1.5),
        store: Some(Thresholds::new(0.7, 1.0)),
    },
    Setting {
        name: "tcp TLS",
        fabric: Some("tcp"),
        trusted: false,
        get: Thresholds::new(1.0, 1.5),
        processor: Thresholds::NONE,
        store: None,
    },
    Setting {
        name: "tcp plain",
        fabric: Some("tcp"),
        trusted: true,
        get: Thresholds::new(1.0, 1.4),
        processor: Thresholds::new(1.0, 1.25),
        store: None,
    },
];

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    for setting in &SETTINGS {
        if report.is_selected(setting.name) {
            setting.rows(report, run)?;
        }
    }
    Ok(())
}

impl Setting {
    fn rows(&self, report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
        let name = self.name;
        let tls = !self.trusted;
        let server = match tools::nginx(run.scratch, run.source, tls) {
            Ok(server) => server,
            Err(missing) => {
                report.note(format!("{name} is not measured: {missing}"));
                return Ok(());
            }
        };
        let packets = self.store.map(|_| cluster(run.scratch, 2, Some("udp"), self.trusted));
        let cluster = cluster(run.scratch, 2, self.fabric, self.trusted);
        let provider = &cluster.nodes[0];
        let receiver = &cluster.nodes[1];
        let id = put(provider, run.big, &["--name", NAME])?;
        let pids = pids(&cluster.nodes);
        let dest = run.scratch.join("dest");
        let by_get = || {
            let timing = timed(&pids, || get(receiver, &dest));
            clear(receiver, &id.to_string(), &dest);
            timing
        };
        let mut work: Vec<Contender<'_>> = vec![
            ("velo get", Box::new(by_get)),
            (
                "curl",
                Box::new(|| timed_command(&mut tools::curl(&server, tls, "big", &dest), &server.pids, &dest)),
            ),
        ];
        if let Some(Cluster { nodes, .. }) = &packets {
            put(&nodes[0], run.big, &[])?;
            let provider = node_id(&nodes[0])?;
            work.push(("into the store", Box::new(move || timed_pull(&nodes[1], id.blob, provider, &[]))));
        }
        if self.store.is_some() && self.trusted {
            work.push(("cp", Box::new(|| timed_command(&mut cp(run.big, &dest), &[], &dest))));
        }
        let medians = rounds(run.rounds, run.big_bytes, work)?;
        packets.inspect(|packets| packets.assert_carried_by("udp"));
        if receiver.counter("calibration_prefers_tcp") == 1 {
            report.note(format!("{name}: the node chose TCP"));
        }
        // curl does not verify content, so the baseline's CPU time includes hashing the file.
        let hash = rounds(run.rounds, 0, vec![("BLAKE3", Box::new(|| timed(&[], || hash(run.big))))])?;

        let nginx = if tls { "nginx + curl with TLS" } else { "nginx + curl" };
        let mut rate = |label: &str, ours: Timing, (other, theirs): (&str, Timing), thresholds| {
            let [ours, theirs] = [ours, theirs].map(|timing| gb_per_s(run.big_bytes, timing));
            let against = format!("{other} {theirs:.2} GB/s");
            report.ratio(&format!("{name}, {label}"), (ours, "GB/s"), against, ours / theirs, thresholds);
        };
        rate("velo get", medians[0], (nginx, medians[1]), self.get);
        if let Some(thresholds) = self.store {
            let other = medians.get(3).map_or((nginx, medians[1]), |cp| ("cp", *cp));
            rate("udp into the store", medians[2], other, thresholds);
        }
        let per_gb = |cpu_seconds: f64| cpu_seconds * 1e9 / run.big_bytes as f64;
        let ours = per_gb(medians[0].cpu_seconds);
        let theirs = per_gb(medians[1].cpu_seconds + hash[0].cpu_seconds);
        report.ratio(
            &format!("{name}, processor time of both sides"),
            (ours, "s/GB"),
            format!("{nginx}, and BLAKE3 {theirs:.2} s/GB"),
            theirs / ours,
            self.processor,
        );
        if self.fabric.is_none() && tls {
            let opened =
                (0..20).map(|_| open_first_byte(provider, id.blob)).collect::<anyhow::Result<_>>()?;
            report.at_most(
                "opening a stored blob until its first byte",
                median(opened) * 1e3,
                "ms",
                5.0,
                1.0,
            );
            drop(cluster);
            self.compare_with_peer_to_peer(report, run, medians[0]);
        }
        Ok(())
    }

    /// Compares with the peer-to-peer tools, which are slow and therefore run only once.
    fn compare_with_peer_to_peer(&self, report: &mut Report, run: &Run<'_>, ours: Timing) {
        let others =
            [(Isolated::Sendme, Thresholds::new(5.0, 10.0)), (Isolated::Rqbit, Thresholds::new(3.0, 5.0))];
        for (tool, thresholds) in others.into_iter().filter(|_| !run.quick) {
            match with_warm_memory(run.big_bytes, || tool.receive(run.scratch, run.big)).flatten() {
                Ok(seconds) => report.ratio(
                    &format!("{}, velo get, beside {}", self.name, tool.program()),
                    (gb_per_s(run.big_bytes, ours), "GB/s"),
                    format!("{} {:.2} GB/s, one run", tool.version(), run.big_bytes as f64 / 1e9 / seconds),
                    seconds / ours.seconds,
                    thresholds,
                ),
                Err(missing) => report.note(format!("not compared with {}: {missing:#}", tool.program())),
            }
        }
    }
}

fn open_first_byte(node: &Node, blob: BlobId) -> anyhow::Result<f64> {
    let started = Instant::now();
    let (file, offset_bytes, ..) = node.socket().open(blob, false)?;
    File::from(file).read_exact_at(&mut [0], offset_bytes)?;
    Ok(started.elapsed().as_secs_f64())
}

fn hash(path: &Path) -> anyhow::Result<()> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(path)?)?;
    std::hint::black_box(hasher.finalize());
    Ok(())
}
