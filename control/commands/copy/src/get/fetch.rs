//! The client of the control daemon's fetch service: requests content, and follows the job on velod.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use velo_api::{PlanDetail, PlanRequest, PlanView, SourcesQuery, routes};
use velo_api::{PullRequest, SourcesRequest};
use velo_context::exit;
use velo_context::job::{self, Limits};
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_object::{BlobId, ObjectId, Tree};
use velo_socket::{Client, JobState, JobStatus, TransferCounter};

use crate::room;

/// Interval between keep-alive requests for a job.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_mins(5);

/// Network statistics of a command.
#[derive(Debug, Clone, Default, serde::Serialize)]
pub struct Traffic {
    /// Bytes that this node received.
    pub received_bytes: u64,
    /// Number of nodes that sent data.
    pub sources: u64,
    /// Pieces that failed verification.
    pub bad_pieces: u64,
    /// Pieces that were received twice.
    pub duplicate_pieces: u64,
    /// Number of velod jobs.
    #[serde(skip)]
    pub jobs: u64,
    /// Their total duration.
    #[serde(skip)]
    pub jobs_ms: u64,
}

impl Traffic {
    /// Adds the traffic of a job.
    pub fn add(&mut self, status: &JobStatus) {
        self.received_bytes += status.received_bytes;
        let sources = status.sources.iter().filter(|(_, bytes)| *bytes > 0).count() as u64;
        self.sources = self.sources.max(sources);
        self.bad_pieces += status.bad_pieces;
        self.duplicate_pieces += status.duplicate_pieces;
        self.jobs += 1;
        self.jobs_ms += status.elapsed_ms;
    }

    /// Adds the traffic of a batch.
    pub fn merge(&mut self, batch: &Self) {
        self.received_bytes += batch.received_bytes;
        self.sources = self.sources.max(batch.sources);
        self.bad_pieces += batch.bad_pieces;
        self.duplicate_pieces += batch.duplicate_pieces;
        self.jobs += batch.jobs;
        self.jobs_ms += batch.jobs_ms;
    }
}

/// The result of a job, which may have timed out waiting for a source.
#[derive(Debug)]
pub struct Outcome {
    pub traffic: Traffic,
    /// The error, if the job timed out waiting for a source.
    pub timeout_error: Option<anyhow::Error>,
    missing: Vec<BlobId>,
}

impl Outcome {
    /// Fails unless everything has arrived.
    pub fn require_complete(self) -> anyhow::Result<Traffic> {
        self.timeout_error.map_or(Ok(self.traffic), Err)
    }

    /// Returns whether a blob of the job is complete. Returns `None` if velod's list of missing blobs is
    /// empty or may be truncated; the caller must then hash the file.
    pub fn has_arrived(&self, blob: BlobId) -> Option<bool> {
        const MAX_LISTED: usize = 64;
        match self.timeout_error {
            None => Some(true),
            Some(_) if self.missing.contains(&blob) => Some(false),
            Some(_) => (1..MAX_LISTED).contains(&self.missing.len()).then_some(true),
        }
    }
}

/// Returns whether all blobs are complete on this node.
pub fn all_local(velod: &mut Client, blobs: impl IntoIterator<Item = BlobId>) -> anyhow::Result<bool> {
    let blobs: Vec<BlobId> = blobs.into_iter().collect();
    for batch in blobs.chunks(4096) {
        let stats = velod.stat(batch.to_vec())?;
        if !stats.iter().all(|stat| stat.as_ref().is_some_and(|stat| stat.complete)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Returns whether all parts of a tree are complete on this node.
pub fn tree_is_local(velod: &mut Client, tree: &Tree<Vec<u8>>) -> anyhow::Result<bool> {
    all_local(velod, tree.packs().chain(tree.blobs()).map(|sized_blob| sized_blob.blob))
}

/// Requests the plan for `id`. It is only advice, so a failure gives an empty plan; the fetch will report it.
pub fn plan(node: &Node, id: ObjectId, detail: PlanDetail) -> PlanView {
    let request = PlanRequest { what: id.to_string(), detail, ..PlanRequest::default() };
    node.control()
        .ok()
        .and_then(|control| control.send(routes::PlanFetch::request(&request)).ok())
        .unwrap_or_default()
}

/// Returns the blobs of `id` that the fetch service would build from deltas.
pub fn blobs_built_from_deltas(node: &Node, id: ObjectId, detail: PlanDetail) -> HashSet<BlobId> {
    plan(node, id, detail).builds.iter().filter_map(|id| Some(id.parse::<ObjectId>().ok()?.blob)).collect()
}

/// Fetches content into the store, and waits for it.
pub fn fetch(
    node: &Node,
    ids: &[ObjectId],
    tables_only: bool,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<Traffic> {
    fetch_available(node, ids, tables_only, limits, progress)?.require_complete()
}

/// Like [`fetch`], but content that no node has is not an error.
pub fn fetch_available(
    node: &Node,
    ids: &[ObjectId],
    tables_only: bool,
    limits: Limits<'_>,
    progress: &mut Progress,
) -> anyhow::Result<Outcome> {
    let ids = ids.iter().map(ToString::to_string).collect();
    let request = PullRequest { what: ids, tables_only, priority: limits.priority };
    let pull = |progress: &mut Progress| {
        let reply = node.control()?.send(routes::Pull::request(&request))?;
        watch(node, reply.job, limits, progress)
    };
    room::retry_if_full(node, progress, pull, |progress| progress.total_bytes())
}

/// Waits for a job.
pub fn watch(node: &Node, job: u64, limits: Limits<'_>, progress: &mut Progress) -> anyhow::Result<Outcome> {
    let mut waiting = None;
    let mut last_query = Instant::now();
    let mut transferred = TransferCounter::default();
    let result = job::follow(node, job, limits, |status| {
        waiting = (status.state == JobState::Waiting).then(|| status.clone());
        transferred.update(status);
        report_progress(progress, status, &transferred);
        // The control service cancels a waiting job that no client queries.
        if last_query.elapsed() >= KEEP_ALIVE_INTERVAL {
            last_query = Instant::now();
            let _ = node.control().and_then(|control| {
                control.send(routes::FindSources::request(&SourcesQuery::default(), &SourcesRequest { job }))
            });
        }
    });
    let (status, stall) = match (result, waiting) {
        (Ok(status), _) => (status, None),
        (Err(error), Some(status)) if exit::status(&error) == exit::UNREACHABLE => (status, Some(error)),
        (Err(error), _) => return Err(error),
    };
    let mut traffic = Traffic::default();
    traffic.add(&status);
    Ok(Outcome { traffic, timeout_error: stall, missing: status.missing })
}

fn report_progress(progress: &mut Progress, status: &JobStatus, transferred: &TransferCounter) {
    progress.total(transferred.total_bytes());
    let sources = status.sources.iter().filter(|(_, bytes)| *bytes > 0).count() as u64;
    let message = match status.state {
        JobState::Waiting => "waiting for a node that has it".to_owned(),
        _ if sources > 0 => format!("from {}", output::count(sources, "node")),
        _ => String::new(),
    };
    progress.set(transferred.done_bytes(), &message);
}
