//! Coding on the wire: size and speed of the code, its gain on a narrow link, and its cost on a fast one.

use std::fs::File;
use std::io::Read as _;
use std::net::SocketAddr;
use std::path::Path;

use anyhow::{Context as _, ensure};
use rustix::time::{ClockId, clock_gettime};
use velo_object::PIECE_BYTES;
use velo_simd::{Effort, Kernels, Level, PieceCoder};
use velo_tests::content::{random_file, same_file};
use velo_tests::namespaces::Hub;
use velo_tests::{Cluster, Node, Settings};

use super::Run;
use super::models::{BERT, SMOL};
use crate::nodes::{put, text};
use crate::report::{Report, Thresholds};
use crate::rounds::{gb_per_s, remove, rounds};
use crate::timing::{Timing, timed};
use crate::tools;

const MBIT: u32 = 100;
/// A quick run sends only the start of the model over the narrow link.
const QUICK_BYTES: u64 = 48 << 20;

pub(super) fn rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    code_rows(report)?;
    narrow_link_rows(report, run)?;
    loopback_rows(report, run)
}

fn code_rows(report: &mut Report) -> anyhow::Result<()> {
    for (model, format, limit, goal) in [(SMOL, "bf16", 69.0, 67.0), (BERT, "fp32", 85.0, 83.0)] {
        let size_name = format!("coding: payload, {format} ({})", model.name());
        if report.is_selected(&size_name)
            && let Some(file) = model.weights(report)
        {
            report.at_most(&size_name, code_file(&file, velo_simd::kernels())?.0, "%", limit, goal);
        }
        for kernels in
            [Level::Avx512, Level::Avx2, Level::Neon, Level::Scalar].into_iter().flat_map(Kernels::at)
        {
            let names = ["encode", "decode"]
                .map(|step| format!("coding: one core, {step} {format}, {}", kernels.level()));
            if !names.iter().any(|name| report.is_selected(name)) {
                continue;
            }
            let Some(file) = model.weights(report) else { break };
            let thresholds =
                if kernels.level() == Level::Scalar { Thresholds::NONE } else { Thresholds::new(1.5, 3.0) };
            for (name, rate) in names.iter().zip(code_file(&file, kernels)?.1) {
                report.ratio(name, (rate, "GB/s"), "1 GB/s".to_owned(), rate, thresholds);
            }
        }
    }
    Ok(())
}

/// Codes each piece right after reading it, as a node does. Returns the size in per cent, and the plain GB
/// per second of processor time for encoding and for decoding.
fn code_file(path: &Path, kernels: Kernels) -> anyhow::Result<(f64, [f64; 2])> {
    let now_ns = || {
        let time = clock_gettime(ClockId::ThreadCPUTime);
        time.tv_sec * 1_000_000_000 + time.tv_nsec
    };
    let file = File::open(path)?;
    let mut encoder = PieceCoder::new(kernels);
    let mut decoder = PieceCoder::new(kernels);
    let mut piece = Vec::new();
    let mut restored = vec![0; PIECE_BYTES as usize];
    let mut plain_bytes = 0;
    let mut coded_bytes = 0;
    let mut spent_ns = [0; 2];
    while (&file).take(PIECE_BYTES).read_to_end(&mut piece)? > 0 {
        let started = now_ns();
        let coded = encoder.encode(&piece, Effort::Fast);
        let encoded = now_ns();
        spent_ns[0] += encoded - started;
        if let Some((_, coded)) = coded {
            decoder.decode(coded, &mut restored[..piece.len()])?;
            spent_ns[1] += now_ns() - encoded;
            ensure!(restored[..piece.len()] == piece, "the piece at {plain_bytes} has changed");
        }
        plain_bytes += piece.len();
        coded_bytes += coded.map_or(piece.len(), |(_, coded)| coded.len());
        piece.clear();
    }
    Ok((100.0 * coded_bytes as f64 / plain_bytes as f64, spent_ns.map(|ns| plain_bytes as f64 / ns as f64)))
}

/// Measures the first transfer of new nodes in one zone. The link sets the pace, so one run is enough.
fn narrow_link_rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    let name = |fabric: Option<&str>| {
        format!("coding: {MBIT} Mbit/s, {}, {}", SMOL.name(), fabric.unwrap_or("default"))
    };
    let mut fabrics = vec![None, Some("udp")];
    fabrics.retain(|fabric| report.is_selected(&name(*fabric)));
    let Some(model) = fabrics.first().and_then(|_| SMOL.weights(report)) else { return Ok(()) };
    let set_up = || -> anyhow::Result<_> {
        let hub = Hub::new(2).context("network namespaces need root and `ip`")?;
        hub.limit_rate(1, MBIT)?;
        let address = SocketAddr::from((hub.ends[0].v4, 8080));
        Ok((hub.ends[0].run(|| tools::nginx_at(address, run.scratch, run.scratch, false, ""))?, hub))
    };
    let Ok((server, hub)) =
        set_up().inspect_err(|error| report.note(format!("skipped: the narrow link: {error:#}")))
    else {
        return Ok(());
    };
    let source = run.scratch.join("model");
    let dest = run.scratch.join("dest");
    let max_bytes = if run.quick { QUICK_BYTES } else { u64::MAX };
    let bytes = std::io::copy(&mut File::open(model)?.take(max_bytes), &mut File::create(&source)?)?;
    let curl =
        hub.ends[1].run(|| timed(&[], || tools::run(&mut tools::curl(&server, false, "model", &dest))))?;
    remove(&dest);
    for fabric in fabrics {
        let cluster = Cluster::within(&hub.ends, &Settings { fabric, ..run.settings() });
        let id = put(&cluster.nodes[0], &source, &[])?.to_string();
        let seconds = timed_get(&cluster.nodes[1], &id, &source, &dest)?.seconds;
        let udp_bytes = cluster.nodes[1].counter("fabric_received_bytes_total{fabric=\"udp\"}");
        ensure!(fabric.is_none() || udp_bytes > bytes / 2, "only {udp_bytes} bytes came over UDP");
        let percent = 100.0 * cluster.nodes[1].counter("fabric_received_bytes_total") as f64 / bytes as f64;
        let against = format!("nginx + curl {:.1} s; Velo sent {percent:.1} %", curl.seconds);
        report.ratio(
            &name(fabric),
            (seconds, "s"),
            against,
            curl.seconds / seconds,
            Thresholds::new(1.3, 1.45),
        );
    }
    remove(&source);
    Ok(())
}

fn loopback_rows(report: &mut Report, run: &Run<'_>) -> anyhow::Result<()> {
    for content in ["random bytes", "weights"] {
        let name = format!("coding: loopback, {content}, on / off");
        if !report.is_selected(&name) {
            continue;
        }
        let source = run.scratch.join("source");
        let dest = run.scratch.join("dest");
        if content == "weights" {
            let Some(model) = SMOL.weights(report) else { continue };
            std::fs::copy(model, &source)?;
        } else {
            random_file(&source, 1, 256 << 20);
        }
        let bytes = source.metadata()?.len();
        let mut cluster = Cluster::start_with(2, &run.settings());
        cluster.join(&Settings {
            environment: vec![("VELO_NET_COMPRESS", "false".to_owned())],
            ..run.settings()
        });
        cluster.wait_for_members();
        let id = put(&cluster.nodes[0], &source, &[])?.to_string();
        let get = |node: usize| timed_get(&cluster.nodes[node], &id, &source, &dest);
        // The runs are short, so a difference of 5 % needs many of them.
        let count = if run.quick { run.rounds } else { 3 * run.rounds };
        let medians = rounds(count, bytes, vec![("on", Box::new(|| get(1))), ("off", Box::new(|| get(2)))])?;
        let [on, off] = [medians[0], medians[1]].map(|timing| gb_per_s(bytes, timing));
        let saved = 100.0 * cluster.nodes[0].counter("packed_saved_bytes_total") as f64
            / (count as u64 * bytes) as f64;
        let against = format!("off {off:.2} GB/s; coding saved {saved:.1} %");
        report.ratio(&name, (on, "GB/s"), against, on / off, Thresholds::new(0.95, 1.0));
        remove(&source);
    }
    Ok(())
}

/// Times `velo get`, compares the result with `source`, and removes it.
fn timed_get(node: &Node, id: &str, source: &Path, dest: &Path) -> anyhow::Result<Timing> {
    let timing = timed(&[], || tools::run(&mut node.command(&["get", id, text(dest)?])))?;
    ensure!(same_file(source, dest), "the copy differs");
    node.ok(&["rm", id]);
    remove(dest);
    Ok(timing)
}
