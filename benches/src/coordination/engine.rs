//! One real engine, with its sessions and the rings of a large host, fetches a blob from 32 neighbours.

use std::collections::HashSet;
use std::fs;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, ensure};
use velo_object::{BlobId, ObjectId, ObjectKind, OutboardBuilder, PIECE_BYTES, Pieces};
use velo_store::{Store, StoreOptions};
use velod::engine::{DataPlane, DataPlaneOptions, PullRequest, Rehearsal};
use velod::session::Sessions;

use super::neighbours::{Authority, Neighbour};
use super::{BYTES_PER_S, SERIAL};
use crate::report::Report;
use crate::timing::median;

const NEIGHBOURS: u32 = 32;
/// The time between two announcements of a neighbour at this rate.
const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(20);
const TIMEOUT: Duration = Duration::from_mins(5);

pub(super) fn measure(report: &mut Report, bytes: u64, rounds: usize) -> anyhow::Result<()> {
    let name = format!("{NEIGHBOURS} neighbours, {} GB at 100 Gbit/s", bytes / 1_000_000_000);
    if report.is_selected(&name) {
        let runs = (0..rounds).map(|_| fetch(Pieces::new(bytes))).collect::<anyhow::Result<Vec<_>>>()?;
        let per_gb = |at: usize| median(runs.iter().map(|run| run[at]).collect()) * 1e9 / bytes as f64;
        report.at_most(&format!("{name}: engine"), per_gb(0), "s/GB", SERIAL[0], SERIAL[1]);
        report.at_most(&format!("{name}: both session threads"), per_gb(1), "s/GB", SERIAL[0], SERIAL[1]);
        report.info(&format!("{name}: rate reached"), 8.0 / per_gb(2), "Gbit/s");
    }
    Ok(())
}

fn threads() -> anyhow::Result<HashSet<PathBuf>> {
    fs::read_dir("/proc/self/task")?.map(|task| Ok(task?.path())).collect()
}

/// Returns the processor seconds of the threads with this name, except the `foreign` ones.
fn processor_seconds(name: &str, foreign: &HashSet<PathBuf>) -> anyhow::Result<f64> {
    let read = |task: &PathBuf, file: &str| fs::read_to_string(task.join(file)).unwrap_or_default();
    let all = threads()?;
    let named = all.difference(foreign).filter(|task| read(task, "comm").trim() == name);
    Ok(named.filter_map(|task| read(task, "schedstat").split(' ').next()?.parse::<f64>().ok()).sum::<f64>()
        / 1e9)
}

/// Returns the seconds of the engine, of the sessions, and of the transfer.
fn fetch(pieces: Pieces) -> anyhow::Result<[f64; 3]> {
    let scratch = tempfile::Builder::new().prefix("velo-bench-").tempdir_in("/dev/shm")?;
    let mut outboard = OutboardBuilder::new(pieces.size_bytes());
    (0..pieces.count()).for_each(|index| outboard.set(index, *BlobId::of(&index.to_le_bytes()).as_bytes()));
    let outboard = outboard.finish();
    let blob = outboard.id();

    let authority = Authority::new()?;
    let start = |number: u32| {
        Neighbour::start(
            authority.add_node(&scratch.path().join(number.to_string()))?.1,
            number.into(),
            pieces,
        )
    };
    let mut neighbours = (1..=NEIGHBOURS).map(start).collect::<anyhow::Result<Vec<_>>>()?;
    let foreign = threads()?;

    let (node, session_options) = authority.add_node(scratch.path())?;
    let mut config = velo_config::Config::default();
    config.net.fabrics = vec![velo_config::Fabric::Tcp];
    let options = DataPlaneOptions {
        workers: Some(16),
        verifiers: Some(64),
        memory_bytes: 1 << 30,
        rehearsal: Some(Rehearsal { outboard: outboard.encode(), bytes_per_s: BYTES_PER_S }),
        ..DataPlaneOptions::from_config(&config, node)
    };
    let plane = DataPlane::new(options, Store::open(StoreOptions::new(scratch.path().join("store")))?.0)?;
    let events = plane.handle();
    let sessions = Sessions::start(session_options, move |event| events.session_event(event))?;
    sessions.set_members(neighbours.iter().map(|neighbour| neighbour.member.clone()).collect());
    let plane = plane.start(Box::new(sessions.clone()))?;

    let started = Instant::now();
    let job = plane.handle().pull(PullRequest {
        roots: vec![ObjectId { kind: ObjectKind::Blob, blob }],
        sizes: vec![Some(pieces.size_bytes())],
        sources: neighbours.iter().map(|neighbour| neighbour.member.node).collect(),
        sinks: vec![(blob, tempfile::tempfile_in(scratch.path())?)],
        ..PullRequest::default()
    })?;
    neighbours.iter().try_for_each(|neighbour| neighbour.subscribe(node, blob, pieces))?;
    let count = (BYTES_PER_S * ANNOUNCE_INTERVAL.as_secs_f64() / PIECE_BYTES as f64).ceil() as usize;
    let mut due = Instant::now();
    loop {
        let status = plane.handle().status(job).context("the job")?;
        if status.done_bytes == pieces.size_bytes() {
            break;
        }
        ensure!(
            status.state.is_active() && started.elapsed() < TIMEOUT,
            "the job did not finish: {:?}",
            status.state
        );
        for neighbour in &mut neighbours {
            neighbour.announce(node, blob, count);
            due += ANNOUNCE_INTERVAL / NEIGHBOURS;
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
        }
    }
    let seconds = [
        processor_seconds("velod-engine", &foreign)?,
        processor_seconds("velod-session", &foreign)?,
        started.elapsed().as_secs_f64(),
    ];
    drop(plane);
    sessions.stop();
    Ok(seconds)
}
