//! Creates events, and reports the node's slow and failed transfers and its hand-over as those of its pod.

use std::collections::HashMap;
use std::time::{Duration, Instant, SystemTime};

use serde_json::{Value, json};
use velo_api::{CauseKind, JobPhase, LeavingState, LeavingView, Transfer, TransferKind, routes};
use velo_context::node::Node;
use velo_context::output;

use super::api::{Api, collection};

/// The running time from which a transfer is reported.
const MIN_ELAPSED_MS: u64 = 30_000;
/// The pause between two events for the same content and reason.
const PAUSE: Duration = Duration::from_mins(5);
const MAX_EVENTS_PER_PAUSE: usize = 20;
const MAX_MESSAGE_CHARS: usize = 1000;

/// The type of an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize)]
pub(crate) enum Severity {
    Normal,
    Warning,
}

pub(crate) fn pod_reference(namespace: &str, name: &str, uid: &str) -> Value {
    json!({ "apiVersion": "v1", "kind": "Pod", "namespace": namespace, "name": name, "uid": uid })
}

/// Returns the present time in the format of Kubernetes.
pub(crate) fn timestamp() -> String {
    humantime::format_rfc3339_seconds(SystemTime::now()).to_string()
}

/// Creates an event about the object with this reference.
pub(crate) fn create(
    api: &Api,
    object: &Value,
    severity: Severity,
    reason: &str,
    message: &str,
) -> anyhow::Result<()> {
    let [namespace, name] = ["namespace", "name"].map(|key| object[key].as_str().unwrap_or_default());
    let event = json!({
        "metadata": { "generateName": format!("{name}-") },
        "involvedObject": object,
        "type": severity,
        "reason": reason,
        "message": message.chars().take(MAX_MESSAGE_CHARS).collect::<String>(),
        "source": { "component": "velo" },
        "firstTimestamp": timestamp(), "lastTimestamp": timestamp(), "count": 1,
    });
    api.create(&collection(namespace, "events"), &event)
}

/// Describes the progress of a download.
pub(crate) fn progress(done_bytes: u64, total_bytes: u64, delay: Option<&str>) -> String {
    let amount = match total_bytes {
        0 => "listing the files".to_owned(),
        _ => format!("{} of {}", output::bytes(done_bytes), output::bytes(total_bytes)),
    };
    delay.map_or(amount.clone(), |delay| format!("{amount}; {delay}"))
}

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

/// Returns the event of a hand-over that has not finished. It outlasts the host, which a drain removes after its time limit.
fn describe_hand_over(view: &LeavingView) -> Option<(Severity, &'static str, String)> {
    let first = view.remaining.first().filter(|_| view.state == LeavingState::Moving)?;
    let message = format!("{}; what is left is lost if the host is removed now", view.summary());
    Some(if first.blocked {
        (Severity::Warning, "HandOverBlocked", message)
    } else {
        (Severity::Normal, "HandingOver", message)
    })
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
        let pod = pod_reference(&api.namespace, &pod, &uid);
        let control = node.control()?;
        if let Some((severity, reason, message)) =
            describe_hand_over(&control.send(routes::GetLeaving::request())?)
            && !self.0.contains_key(&(String::new(), reason))
        {
            self.0.insert((String::new(), reason), Instant::now());
            create(api, &pod, severity, reason, &message)?;
        }
        let now = SystemTime::now();
        for transfer in control.send(routes::ListTransfers::request())? {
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
            let severity = if transfer.error.is_some() { Severity::Warning } else { Severity::Normal };
            create(api, &pod, severity, reason, &message)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use velo_api::Remainder;

    use super::*;

    #[test]
    fn only_a_blocked_hand_over_is_a_warning() {
        let event = |state, remaining| {
            let view = LeavingView { state, remaining, ..LeavingView::default() };
            describe_hand_over(&view).map(|(severity, reason, _)| (severity, reason))
        };
        let blocked = Remainder::blocked("models/a", "no node has room");
        let moving = Remainder::moving("models/b", "it is being copied");
        assert_eq!(
            event(LeavingState::Moving, vec![blocked.clone()]),
            Some((Severity::Warning, "HandOverBlocked"))
        );
        assert_eq!(
            event(LeavingState::Moving, vec![moving, blocked]),
            Some((Severity::Normal, "HandingOver"))
        );
        assert_eq!(event(LeavingState::Finished, Vec::new()), None);
    }
}
