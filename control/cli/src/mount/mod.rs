//! Support for `velo mount`: fetching, read profiles, logging, background processes and `mount.velo`.

pub mod background;
pub mod fstab;
mod profiles;
pub mod successor;

use std::time::{Duration, Instant};

use velo_api::{PullReply, PullRequest, SourcesReply, SourcesRequest};
use velo_mount::Control;
use velo_object::{Named, NodeId, ObjectId};
use velo_socket::{Client, ErrorCode, JobId, Priority};

use crate::exit::Failure;
use crate::interrupt::Interrupt;
use crate::job::PATIENCE;
use crate::node::Node;

/// Interval between checks whether a file's size is known.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// A mount's client of the control service. It looks up the address for each request, to survive restarts.
#[derive(Debug)]
pub struct Supplier(Node);

impl Supplier {
    /// Of this node.
    pub fn of(node: &Node) -> Self {
        Self(node.clone())
    }
}

impl Control for Supplier {
    fn fetch(&self, tree: ObjectId) -> Result<JobId, String> {
        let request =
            PullRequest { what: vec![tree.to_string()], tables_only: false, priority: Priority::Normal };
        let reply = self.0.control().and_then(|control| control.post::<PullReply>("/v1/pull", &request));
        reply.map(|reply| reply.job).map_err(|error| format!("{error:#}"))
    }

    fn feed(&self, job: JobId) -> Result<Vec<NodeId>, String> {
        let request = SourcesRequest { job };
        let reply =
            self.0.control().and_then(|control| control.post::<SourcesReply>("/v1/sources", &request));
        let reply = reply.map_err(|error| format!("{error:#}"))?;
        Ok(reply.sources.iter().filter_map(|node| node.parse().ok()).collect())
    }

    fn profile(&self, tree: ObjectId) -> Result<Option<Vec<u8>>, String> {
        profiles::read(&self.0, tree).map_err(|error| format!("{error:#}"))
    }

    fn publish_profile(&self, tree: ObjectId, profile: &[u8]) -> Result<(), String> {
        profiles::publish(&self.0, tree, profile).map_err(|error| format!("{error:#}"))
    }
}

/// Returns a blob with its verified size, and fetches it until that is known.
pub fn size_of(
    node: &Node,
    velod: &mut Client,
    id: ObjectId,
    interrupt: &Interrupt,
) -> anyhow::Result<Named> {
    let began = Instant::now();
    let mut job = None;
    let found = loop {
        match velod.open(id.blob, true) {
            Ok((_, _, size_bytes, _)) => break Ok(Named { blob: id.blob, size_bytes }),
            Err(error) if error.code() == Some(ErrorCode::NotFound) => {}
            Err(error) => break Err(error.into()),
        }
        if job.is_none() {
            job = Some(Supplier::of(node).fetch(id).map_err(Failure::unreachable)?);
        }
        if began.elapsed() >= PATIENCE {
            break Err(Failure::unreachable(format!("no reachable node has {id}: try again")));
        }
        if let Err(interrupted) = interrupt.check() {
            break Err(interrupted);
        }
        std::thread::sleep(LOOK_EVERY);
    };
    if let Some(job) = job {
        // The mount starts its own job, which resumes this one.
        let _ = velod.cancel(job);
    }
    found
}

/// Starts logging, without the per-request messages of the FUSE library.
pub fn begin_to_log(node: &Node) -> anyhow::Result<()> {
    let mut log = node.config.log.clone();
    log.level.push_str(",fuser=error");
    velo_config::logging::start("velo-mount", &log).map_err(anyhow::Error::msg)
}
