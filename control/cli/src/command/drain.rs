//! `velo drain`: lets a node finish its transfers before it is stopped.

use std::time::{Duration, Instant};

use serde_json::json;
use velo_api::{Drain as Request, JobPhase, LiveSnapshot};
use velo_client::exit::FAILED;
use velo_client::interrupt::Interrupt;
use velo_client::node::Node;
use velo_client::output;

/// Number of consecutive samples without traffic after which the node is idle. Samples are two seconds apart.
const IDLE_SAMPLES: u32 = 2;
/// Extra time for the last event to arrive after `--timeout`.
const GRACE: Duration = Duration::from_secs(10);

/// Finish the transfers of this node before it is stopped
///
/// A drained node starts no transfers, and other nodes use it only as a last resort.
#[derive(Debug, clap::Args)]
pub struct Drain {
    /// Longest time to wait; afterwards the node stays drained
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// Let the node fetch and serve content again
    #[arg(long, conflicts_with = "timeout")]
    undo: bool,
}

impl Drain {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        let _: Request = control.post("/v1/drain", &Request { drained: !self.undo })?;
        if self.undo {
            return node.output.result(&json!({ "ok": true, "drained": false }), || {
                "This node fetches and serves content again.".to_owned()
            });
        }
        let interrupt = Interrupt::catch()?;
        let (started, mut idle_samples, mut busy_reason) =
            (Instant::now(), 0, "the state of its transfers is not known yet".to_owned());
        let timeout = self.timeout.checked_add(GRACE);
        let result = control.follow("/v1/live", timeout, |event, data| {
            if event == "now" {
                let snapshot: LiveSnapshot = serde_json::from_str(data)?;
                let running =
                    snapshot.transfers.iter().filter(|transfer| transfer.state == JobPhase::Running).count()
                        as u64;
                let sent: u64 = snapshot.rates.sent.values().sum();
                idle_samples =
                    if snapshot.measured && running == 0 && sent == 0 { idle_samples + 1 } else { 0 };
                busy_reason = if snapshot.measured {
                    let transfers = output::count(running, "transfer");
                    format!("still busy: {transfers} here, {}/s to others", output::bytes(sent))
                } else {
                    "velod does not answer: `velo status` gives the reason".to_owned()
                };
            }
            Ok(idle_samples < IDLE_SAMPLES && started.elapsed() < self.timeout && !interrupt.is_set())
        });
        result?;
        interrupt.check()?;
        let is_idle = idle_samples >= IDLE_SAMPLES;
        let failed = (!is_idle).then(|| (FAILED, busy_reason.clone()));
        node.output.result_with_status(&json!({ "drained": true, "idle": is_idle }), failed, || {
            if is_idle {
                "All transfers have ended. The node can be stopped.".to_owned()
            } else {
                busy_reason
            }
        })
    }
}
