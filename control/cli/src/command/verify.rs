//! `velo verify`: hashes everything in this node's store again.

use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde_json::json;
use velo_context::exit::INTEGRITY;
use velo_context::interrupt::Interrupt;
use velo_context::job;
use velo_context::node::Node;
use velo_context::output;
use velo_context::progress::Progress;
use velo_copy::get;
use velo_object::{BlobId, ObjectKind};
use velo_socket::Location;

use crate::locations;

/// Interval between checks for an interrupt.
const INTERRUPT_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Check all content on this node against its hashes, and quarantine damaged files
///
/// Exit status 5: something is damaged, or pinned content is missing.
#[derive(Debug, clap::Args)]
pub struct Verify {}

impl Verify {
    pub fn run(self, node: &Node) -> anyhow::Result<()> {
        let started = Instant::now();
        let interrupt = Interrupt::catch()?;
        let mut progress = Progress::begin(&node.output, "verifying", 0);
        let (blobs, bytes, damaged) = verify(node, &interrupt, &mut progress)?;
        drop(progress);
        let damaged: Vec<String> = damaged.iter().map(ToString::to_string).collect();
        let seconds = started.elapsed().as_secs_f64();
        let incomplete = incomplete_pins(node)?;
        let result = json!({
            "blobs": blobs, "bytes": bytes, "seconds": seconds, "damaged": damaged, "incomplete": incomplete,
        });
        let reason = match (damaged.len() as u64, incomplete.len() as u64) {
            (0, 0) => None,
            (0, items) => Some(format!("{} incomplete", output::count(items, "pinned item"))),
            (files, _) => Some(format!("{} damaged", output::count(files, "file"))),
        };
        node.output.result_with_status(&result, reason.map(|reason| (INTEGRITY, reason)), || {
            let blobs = output::count(blobs, "file");
            let bytes = output::bytes(bytes);
            let mut text = format!("Checked {blobs}, {bytes} in {}: ", output::seconds(seconds));
            if damaged.is_empty() {
                text.push_str("no damage.");
            } else {
                text.push_str("DAMAGED, and now in quarantine:\n");
                damaged.iter().for_each(|id| text.push_str(&format!("  {id}\n")));
                text.push_str("`velo get` fetches them again from other nodes.");
            }
            if !incomplete.is_empty() {
                text.push_str("\nPinned, but INCOMPLETE:\n");
                for Incomplete { id, unavailable } in &incomplete {
                    text.push_str(&format!("{id}\n{}", locations::format_lines(unavailable)));
                }
                text.push_str(
                    "If no other node has them, restore their files, or use `velo put` or `velo rm`.",
                );
            }
            text
        })
    }
}

/// A pinned root that has lost content.
#[derive(Serialize)]
struct Incomplete {
    id: String,
    unavailable: Vec<Location>,
}

fn incomplete_pins(node: &Node) -> anyhow::Result<Vec<Incomplete>> {
    let mut velod = node.velod()?;
    let roots = velod.incomplete_pins()?;
    let mut incomplete = Vec::new();
    for id in roots {
        let table = (id.kind == ObjectKind::Tree).then(|| get::table(&mut velod, id).ok()).flatten();
        let mut unavailable = locations::list(node, id, table.as_ref())?;
        unavailable.retain(|location| !location.available);
        incomplete.push(Incomplete { id: id.to_string(), unavailable });
    }
    Ok(incomplete)
}

/// Runs the verification on another thread, because velod reports progress only between files and an
/// interrupt must not wait for that. velod stops when this process exits and the connection closes.
fn verify(
    node: &Node,
    interrupt: &Interrupt,
    progress: &mut Progress,
) -> anyhow::Result<(u64, u64, Vec<BlobId>)> {
    let socket = node.paths().socket();
    let interrupted = interrupt.clone();
    let (sender, receiver) = channel();
    let verifying = std::thread::spawn(move || {
        job::verify(&socket, &interrupted, |bytes, total| {
            let _ = sender.send((bytes, total));
        })
    });
    loop {
        interrupt.check()?;
        match receiver.recv_timeout(INTERRUPT_POLL_INTERVAL) {
            Ok((bytes, total)) => {
                progress.total(total);
                progress.set(bytes, "");
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => break,
        }
    }
    verifying.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
