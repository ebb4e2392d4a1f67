//! Support for `velo mount`: fetching, read profiles, logging, background processes and `mount.velo`.

pub mod background;
pub mod fstab;
mod profiles;
pub mod standby;
pub mod url;

use std::collections::HashSet;
use std::sync::{OnceLock, mpsc};
use std::time::{Duration, Instant};

use velo_api::{PullRequest, SourcesQuery, SourcesRequest, routes};
use velo_context::exit::Failure;
use velo_context::interrupt::Interrupt;
use velo_context::job::SOURCE_TIMEOUT;
use velo_context::node::Node;
use velo_mount::Control;
use velo_object::{BlobId, ObjectKind};
use velo_object::{NodeId, ObjectId, SizedBlob};
use velo_socket::JobState;
use velo_socket::{Client, ErrorCode, JobId, Priority};

use crate::get;

/// Interval between checks whether a file's size is known.
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum delay of the first read by the request for a plan.
const PLAN_TIMEOUT: Duration = Duration::from_secs(2);

/// A mount's client of the control service. It looks up the address for each request, to survive restarts.
#[derive(Debug)]
pub struct ControlClient {
    node: Node,
    content: ObjectId,
    /// The blobs that the fetch service builds from deltas, requested at the first read of a missing blob.
    builds: OnceLock<HashSet<BlobId>>,
}

impl ControlClient {
    /// Creates the client for one mount.
    pub fn new(node: &Node, content: ObjectId) -> Self {
        Self { node: node.clone(), content, builds: OnceLock::new() }
    }

    fn start_job(&self, id: ObjectId, priority: Priority) -> Result<JobId, String> {
        let request = PullRequest { what: vec![id.to_string()], tables_only: false, priority };
        let reply = self.node.control().and_then(|control| control.send(routes::Pull::request(&request)));
        reply.map(|reply| reply.job).map_err(|error| format!("{error:#}"))
    }

    fn builds(&self) -> &HashSet<BlobId> {
        self.builds.get_or_init(|| {
            // Reads must not hang with the control service.
            let (sender, receiver) = mpsc::channel();
            let node = self.node.clone();
            let content = self.content;
            std::thread::spawn(move || {
                sender.send(get::blobs_built_from_deltas(&node, content, velo_api::PlanDetail::Local))
            });
            receiver.recv_timeout(PLAN_TIMEOUT).unwrap_or_default()
        })
    }
}

impl Control for ControlClient {
    fn fetch(&self, tree: ObjectId) -> Result<JobId, String> {
        self.start_job(tree, Priority::Normal)
    }

    fn build(&self, blob: BlobId) -> Option<JobId> {
        let id = ObjectId { kind: ObjectKind::Blob, blob };
        self.builds().contains(&blob).then(|| self.start_job(id, Priority::Interactive).ok())?
    }

    fn add_sources(&self, job: JobId) -> Result<Vec<NodeId>, String> {
        let request = SourcesRequest { job };
        let reply = self.node.control().and_then(|control| {
            control.send(routes::FindSources::request(&SourcesQuery::default(), &request))
        });
        let reply = reply.map_err(|error| format!("{error:#}"))?;
        Ok(reply.sources.iter().filter_map(|node| node.parse().ok()).collect())
    }

    fn profile(&self, tree: ObjectId) -> Result<Option<Vec<u8>>, String> {
        profiles::read(&self.node, tree).map_err(|error| format!("{error:#}"))
    }

    fn publish_profile(&self, tree: ObjectId, profile: &[u8]) -> Result<(), String> {
        profiles::publish(&self.node, tree, profile).map_err(|error| format!("{error:#}"))
    }
}

/// Returns a blob with its verified size, and fetches it until that is known.
pub fn fetch_sized_blob(
    node: &Node,
    velod: &mut Client,
    id: ObjectId,
    interrupt: &Interrupt,
) -> anyhow::Result<SizedBlob> {
    let mut started = Instant::now();
    let mut job = None;
    let result = loop {
        match velod.open(id.blob, true) {
            Ok((_, _, size_bytes, _)) => break Ok(SizedBlob { blob: id.blob, size_bytes }),
            Err(error) if error.code() == Some(ErrorCode::NotFound) => {}
            Err(error) => break Err(error.into()),
        }
        if job.is_none() {
            job = Some(ControlClient::new(node, id).fetch(id).map_err(Failure::unreachable)?);
        }
        if started.elapsed() >= SOURCE_TIMEOUT {
            // Building a large version can take longer.
            if velod.jobs()?.iter().any(|status| {
                Some(status.job) == job && status.state == JobState::Running && status.total_bytes > 0
            }) {
                started = Instant::now();
                continue;
            }
            break Err(Failure::unreachable(format!("no reachable node has {id}: try again")));
        }
        if let Err(interrupted) = interrupt.check() {
            break Err(interrupted);
        }
        // A waiting demand opens a large file before its build from deltas ends.
        let _ = velod.demand(id.blob, 0..1, Duration::from_millis(1));
        std::thread::sleep(POLL_INTERVAL);
    };
    if let Some(job) = job {
        // The mount starts its own job, which resumes this one.
        let _ = velod.cancel(job);
    }
    result
}

/// Returns all blobs of some content. The table of a tree must be on this node.
pub fn blobs_of(velod: &mut Client, id: ObjectId) -> anyhow::Result<Vec<BlobId>> {
    let mut blobs = vec![id.blob];
    if id.kind == ObjectKind::Tree {
        let tree = get::table(velod, id)?;
        blobs.extend(tree.packs().chain(tree.blobs()).map(|part| part.blob));
    }
    Ok(blobs)
}

/// Starts logging, without the per-request messages of the FUSE library.
pub fn start_logging(node: &Node) -> anyhow::Result<()> {
    let mut log = node.config.log.clone();
    log.level.push_str(",fuser=error");
    velo_config::logging::start("velo-mount", &log).map_err(anyhow::Error::msg)
}
