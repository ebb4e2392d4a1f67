//! Delays the end of a pod until the node of its host has left. Drains and autoscalers wait for evicted pods.

use std::time::{Duration, Instant};

use velo_context::interrupt::Interrupt;

use super::FailureLog;
use super::api::{Api, refusal};
use super::leaving::{BUSY_INTERVAL, IDLE_INTERVAL, Outlook, STATE_KEY, read_host};

/// Time for which a pod waits for the API server, unless it knows that its host goes away.
const API_TIMEOUT: Duration = Duration::from_secs(30);

/// The options of a waiting pod.
#[derive(Debug, clap::Args)]
pub struct Hold {
    /// Name of the host in Kubernetes
    #[arg(long, value_name = "NAME", env = "HOST_NAME")]
    host: String,
    /// Run as a guard pod: wait for SIGTERM first, and also hold a host that is only cordoned
    #[arg(long)]
    guard: bool,
    /// End without SIGTERM when the node has left, because a disruption budget forbids the eviction
    #[arg(long, requires = "guard")]
    budget: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// The host stays, or Velo is being uninstalled.
    Unneeded,
    Wait,
    Finished,
}

impl Hold {
    /// Returns when the pod may end.
    pub fn run(&self, api: &Api, interrupt: &Interrupt) {
        let mut failures = FailureLog::default();
        let mut check = || failures.check("read the state of the host", self.verdict(api));
        while self.guard && interrupt.sleep(IDLE_INTERVAL) {
            if self.budget && check() == Some(Verdict::Finished) {
                return;
            }
        }
        let started = Instant::now();
        let mut last = check();
        while last.map_or(started.elapsed() < API_TIMEOUT, |verdict| verdict == Verdict::Wait) {
            std::thread::sleep(BUSY_INTERVAL);
            last = check().or(last);
        }
    }

    fn verdict(&self, api: &Api) -> anyhow::Result<Verdict> {
        let host = match read_host(api, &self.host) {
            // An uninstallation removes the account and its rights.
            Err(error) if matches!(refusal(&error), Some(401 | 403)) => {
                return Ok(Verdict::Unneeded);
            }
            host => host?,
        };
        // A drain does not evict the node's own pod, so its end on a cordoned host is a restart.
        if Outlook::of(&host) < if self.guard { Outlook::Cordoned } else { Outlook::Removed } {
            return Ok(Verdict::Unneeded);
        }
        if host["metadata"]["labels"][STATE_KEY] == "finished" {
            return Ok(Verdict::Finished);
        }
        // A namespace that is being deleted keeps its accounts until its pods have ended.
        let is_deleted = api
            .get("/api/v1/namespaces", &api.namespace)
            .is_ok_and(|own| own["status"]["phase"] == "Terminating");
        Ok(if is_deleted { Verdict::Unneeded } else { Verdict::Wait })
    }
}
