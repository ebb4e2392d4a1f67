//! Reports the node's slow and failed transfers as events of its pod.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use serde_json::json;
use velo_api::{CauseKind, JobPhase, Transfer, TransferKind, routes};
use velo_context::node::Node;
use velo_context::output;

use super::api::Api;

/// The running time from which a transfer is reported.
const MIN_ELAPSED_MS: u64 = 30_000;
/// The pause between two events for the same content and reason.
const PAUSE: Duration = Duration::from_secs(300);
const MAX_EVENTS_PER_PAUSE: usize = 20;
const MAX_MESSAGE_CHARS: usize = 1000;

/// Returns the reason and the message of a transfer's event.
fn describe(transfer: &Transfer) -> Option<(&'static str, String)> {
    let Transfer { what, done_bytes, total_bytes, .. } = transfer;
    if let Some(error) = &transfer.error {
        return Some(("TransferFailed", format!("{what}: {error}")));
    }
    let cause = transfer
        .cause
        .as_ref()
        .filter(|_| transfer.state == JobPhase::Running && transfer.elapsed_ms >= MIN_ELAPSED_MS)?;
    let remedy =
        if cause.kind == CauseKind::Unknown { String::new() } else { format!(": {}", cause.kind.remedy()) };
    Some((
        "Transferring",
        format!(
            "{what}: {} of {}, limited by {}{remedy}",
            output::bytes(*done_bytes),
            output::bytes(*total_bytes),
            cause.text
        ),
    ))
}

/// The events that were sent lately.
#[derive(Default)]
pub(crate) struct Events(HashMap<(String, &'static str), Instant>);

impl Events {
    /// Creates the events that are due. Only the chart gives a pod its name.
    pub(crate) fn publish(&mut self, node: &Node, api: &Api) -> anyhow::Result<()> {
        let [Ok(pod), Ok(uid)] = ["EVENT_POD_NAME", "EVENT_POD_UID"].map(std::env::var) else {
            return Ok(());
        };
        self.0.retain(|_, at| at.elapsed() < PAUSE);
        let now = SystemTime::now();
        for transfer in node.control()?.send(routes::ListTransfers::request())? {
            let is_recent =
                SystemTime::UNIX_EPOCH + Duration::from_millis(transfer.job + transfer.elapsed_ms) + PAUSE
                    > now;
            let is_fetch = matches!(transfer.kind, TransferKind::Job | TransferKind::Import);
            let Some((reason, message)) = describe(&transfer).filter(|_| is_recent && is_fetch) else {
                continue;
            };
            let key = (transfer.what, reason);
            if self.0.len() >= MAX_EVENTS_PER_PAUSE || self.0.contains_key(&key) {
                continue;
            }
            self.0.insert(key, Instant::now());
            let time = humantime::format_rfc3339_seconds(now).to_string();
            let event = json!({
                "metadata": { "generateName": format!("{pod}-") },
                "involvedObject": { "apiVersion": "v1", "kind": "Pod", "namespace": api.namespace, "name": pod, "uid": uid },
                "type": if transfer.error.is_some() { "Warning" } else { "Normal" },
                "reason": reason,
                "message": message.chars().take(MAX_MESSAGE_CHARS).collect::<String>(),
                "source": { "component": "velo" },
                "firstTimestamp": time,
                "lastTimestamp": time,
                "count": 1,
            });
            api.create(&["namespaces", &api.namespace, "events"], &event)?;
        }
        Ok(())
    }
}
