//! `velo drain`: lets a node finish its transfers before it is stopped.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use serde_json::json;
use velo_api::{Drain as Request, IdQuery, JobPhase, LiveSnapshot, Reason, routes};
use velo_context::control::Control;
use velo_context::exit::FAILED;
use velo_context::interrupt::Interrupt;
use velo_context::node::Node;
use velo_context::output;

/// Number of consecutive samples without traffic after which the node is idle. Samples are two seconds apart.
const IDLE_SAMPLES: u32 = 2;
/// Extra time for the last event to arrive after `--timeout`.
const GRACE: Duration = Duration::from_secs(10);

/// Finish the transfers of this node before it is stopped
///
/// A drained node starts no transfers, and other nodes use it only as a last resort. The command lists
/// the names that no other node has.
#[derive(Debug, clap::Args)]
pub struct Drain {
    /// Longest time to wait; afterwards the node stays drained
    #[arg(long, value_name = "TIME", default_value = "10min", value_parser = humantime::parse_duration)]
    timeout: Duration,
    /// First have other nodes fetch and pin the names that only this node has
    #[arg(long = "move")]
    moves: bool,
    /// Let the node fetch and serve content again
    #[arg(long, conflicts_with_all = ["timeout", "moves"])]
    undo: bool,
}

impl Drain {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let control = node.control()?;
        if self.moves {
            move_last_copies(node, &control)?;
        }
        control.send(routes::SetDrained::request(&Request { drained: !self.undo }))?;
        if self.undo {
            return node.output.result(&json!({ "ok": true, "drained": false }), || {
                "This node fetches and serves content again.".to_owned()
            });
        }
        let interrupt = Interrupt::catch()?;
        let (started, mut idle_samples, mut busy_reason) =
            (Instant::now(), 0, "the state of its transfers is not known yet".to_owned());
        let timeout = self.timeout.checked_add(GRACE);
        let result = control.follow(routes::WatchLive::request(), timeout, |event, data| {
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
        let mut failed = (!is_idle).then(|| (FAILED, busy_reason.clone()));
        let last_copies =
            control.send(routes::ListLastCopies::request(&IdQuery::default())).unwrap_or_else(|error| {
                node.output.warn(format!("cannot check whether other nodes have all names: {error:#}"));
                if self.moves {
                    failed.get_or_insert((
                        FAILED,
                        "the move is not confirmed: run the command again".to_owned(),
                    ));
                }
                Vec::new()
            });
        if !last_copies.is_empty() {
            let names = output::name_list(last_copies.iter().filter_map(|item| item.name.as_deref()));
            if self.moves {
                let reason = format!(
                    "{names} changed on this node after the move: stop the writers, and run the command again"
                );
                failed.get_or_insert((FAILED, reason));
            }
            node.output.warn(format!(
                "this node has the only copy of {names}: if it leaves for good, run `velo drain --move` first"
            ));
        }
        let result = json!({ "drained": true, "idle": is_idle, "last_copies": last_copies });
        let text = failed
            .as_ref()
            .map_or("All transfers have ended. The node can be stopped.", |(_, reason)| reason)
            .to_owned();
        node.output.result_with_status(&result, failed, || text)
    }
}

/// Gives each name that only this node has a pinned copy on another node.
fn move_last_copies(node: &Node, control: &Control) -> anyhow::Result<()> {
    // Other nodes do not find the content of a drained node.
    control.send(routes::SetDrained::request(&Request { drained: false }))?;
    let mut failures = Vec::new();
    let uploads = control.send_long(routes::MoveUploads::request());
    for moved in uploads.context("the node is not drained, because its uploads cannot be moved")? {
        node.output.note(format!("node {} has taken over uploads", moved.node));
    }
    for item in control
        .send_long(routes::ListLastCopies::request(&IdQuery::default()))?
        .into_iter()
        .filter(|item| item.reason != Reason::Upload)
    {
        let name = item.name.unwrap_or_default();
        node.output.note(format!("moving {name} ({})", output::bytes(item.bytes)));
        match control.send_long(routes::MoveCopy::request(item.id)) {
            Ok(moved) => node.output.note(format!("node {} has pinned {name}", moved.node)),
            Err(error) => {
                node.output.warn(format!("cannot move {name}: {error:#}"));
                failures.push(name);
            }
        }
    }
    let names = output::name_list(failures.iter().map(String::as_str));
    anyhow::ensure!(
        failures.is_empty(),
        "the node is not drained, because it still has the only copy of {names}"
    );
    node.output.note("Earlier versions of names are not moved. To keep one, run `velo replicate NAME@VERSION --copies 2 --wait` before the drain.");
    Ok(())
}
