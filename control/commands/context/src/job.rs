//! Follows jobs and verifications on velod, and cancels them on an interrupt.

use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::bail;
use velo_api::{PeerState, PeerView, routes};
use velo_object::BlobId;
use velo_socket::{Client, Error, JobId, JobState, JobStatus, Priority, Response, SourceOutcome};

use crate::exit::Failure;
use crate::interrupt::Interrupt;
use crate::node::Node;

/// Returns the time between two statuses. Without a progress bar, they only have to notice an interrupt.
pub fn progress_interval(node: &Node) -> Duration {
    Duration::from_millis(if node.output.terminal { 100 } else { 400 })
}

/// Default time for which a job waits for a source.
pub const SOURCE_TIMEOUT: Duration = Duration::from_secs(30);

/// The priority of a job, and the conditions that cancel it.
#[derive(Debug, Clone, Copy)]
pub struct Limits<'a> {
    /// The priority of the transfer.
    pub priority: Priority,
    /// The signal to stop.
    pub interrupt: &'a Interrupt,
    /// Maximum wait for a source.
    pub timeout: Duration,
}

/// Follows a job to its end, and passes each status to `on_progress`. An interrupt or a timeout cancels the
/// job; received data is kept.
pub fn follow(
    node: &Node,
    job: JobId,
    limits: Limits<'_>,
    mut on_progress: impl FnMut(&JobStatus),
) -> anyhow::Result<JobStatus> {
    let Limits { interrupt, timeout, .. } = limits;
    let socket = &node.paths().socket();
    let mut client = Client::connect(socket)?;
    let mut last_running_at = Instant::now();
    for response in client.watch(job, progress_interval(node).min(timeout / 4))? {
        let Response::Progress(status) = response? else { continue };
        on_progress(&status);
        match status.state {
            JobState::Complete => return Ok(status),
            JobState::Failed(error) if status.tried.is_empty() => return Err(error.into()),
            JobState::Failed(Error { code, message }) => {
                return Err(Error { code, message: message + &format_outcomes(node, &status.tried) }.into());
            }
            JobState::Cancelled => {
                interrupt.check()?;
                bail!("another user cancelled this transfer (job {job})");
            }
            JobState::Running => last_running_at = Instant::now(),
            JobState::Waiting => {}
        }
        if last_running_at.elapsed() >= timeout {
            Client::connect(socket)?.cancel(job)?;
            let missing = status.missing.first().map_or_else(String::new, |blob| format!(" ({blob})"));
            return Err(Failure::unreachable(format!(
                "no reachable node has the missing content{missing}: try again, or use --wait to wait longer; received data is kept{}",
                format_outcomes(node, &status.tried)
            )));
        }
        if interrupt.is_set() {
            // The first connection is busy with the stream.
            Client::connect(socket)?.cancel(job)?;
            return Err(Failure::interrupted());
        }
    }
    Err(Failure::unreachable("velod stopped during the transfer: run the same command again to resume"))
}

/// Formats one line for each tried source, or else names the members that could not be asked.
fn format_outcomes(node: &Node, tried: &[SourceOutcome]) -> String {
    let peers: Vec<PeerView> =
        node.control().and_then(|control| control.send(routes::ListPeers::request())).unwrap_or_default();
    let is_stopped =
        |peer: &&PeerView| [PeerState::Down, PeerState::Left].contains(&peer.state) && !peer.ephemeral;
    let stopped: Vec<&str> = peers.iter().filter(is_stopped).map(|peer| peer.name.as_str()).collect();
    if tried.is_empty() && !stopped.is_empty() {
        return format!("\n  members that are not running: {}", crate::output::name_list(stopped));
    }
    let line = |SourceOutcome { node, outcome }: &SourceOutcome| {
        let id = node.to_hex();
        let name =
            peers.iter().find(|peer| peer.node == id).map_or_else(|| node.short(), crate::output::peer);
        format!("\n  node {name}: {outcome}")
    };
    tried.iter().map(line).collect()
}

/// Verifies the store. `on_progress` receives the done and total bytes. Returns the blob count, the byte
/// count and the damaged blobs.
pub fn verify(
    socket: &Path,
    interrupt: &Interrupt,
    mut on_progress: impl FnMut(u64, u64),
) -> anyhow::Result<(u64, u64, Vec<BlobId>)> {
    let mut client = Client::connect(socket)?;
    let mut all_damaged = Vec::new();
    for response in client.verify()? {
        let Response::Verifying { blobs, bytes, total_bytes, damaged, last } = response? else { continue };
        all_damaged.extend(damaged);
        on_progress(bytes, total_bytes);
        if last {
            return Ok((blobs, bytes, all_damaged));
        }
        interrupt.check()?;
    }
    Err(Failure::unreachable("velod stopped during the check: run `velo verify` again"))
}
