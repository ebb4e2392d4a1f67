//! Waits for the content of a volume, and shows the progress in the events of its pod.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use serde::Deserialize as _;
use velo_api::{JobPhase, ReferenceQuery, redact_url, routes};
use velo_context::exit;
use velo_context::node::Node;
use velo_copy::get::import::is_url;
use velo_csi::{Code, Pod, Status};
use velo_pacing::Backoff;

use super::policy::Source;
use crate::api::{Api, if_found};
use crate::events::{self, Severity};
use crate::resource::{self, Key};

/// The pauses before the events of one call.
const EVENT_PAUSES: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Time for which one call waits for a resource. Kubelet ends it after two minutes, and doubles its pause after each.
const MAX_WAIT: Duration = Duration::from_secs(90);

/// A pod that waits.
pub(super) struct Waiting<'a> {
    pub(super) node: &'a Node,
    pub(super) api: Option<&'a Api>,
    pub(super) pod: &'a Pod,
}

impl Waiting<'_> {
    /// Resolves a source other than a URL. The mount's process would suggest the names of other teams.
    pub(super) fn for_version(&self, source: &Source) -> Result<Option<String>, Status> {
        if is_url(&source.content) {
            return Ok(None);
        }
        let started = Instant::now();
        let resolve =
            || self.node.control()?.send(routes::Resolve::request(&ReferenceQuery::new(&source.content)));
        self.during(source, || {
            loop {
                let error = match resolve() {
                    Ok(resolved) => return Ok(Some(resolved.id)),
                    Err(error) => error,
                };
                match &source.resource {
                    Some(_) if started.elapsed() < MAX_WAIT => std::thread::sleep(POLL_INTERVAL),
                    Some(key) if exit::status(&error) == exit::NOT_FOUND => {
                        return Err(Status::new(Code::Unavailable, self.state_of(key)));
                    }
                    _ => return Err(Status::new(super::code_of(exit::status(&error)), format!("{error:#}"))),
                }
            }
        })
    }

    /// Runs `work`, and creates events while it lasts.
    pub(super) fn during<T>(&self, source: &Source, work: impl FnOnce() -> T) -> T {
        let Some(api) = self.api else { return work() };
        let pod = events::pod_reference(&self.pod.namespace, &self.pod.name, &self.pod.uid);
        std::thread::scope(|scope| {
            let (_running, end) = mpsc::channel::<()>();
            scope.spawn(move || {
                let mut pauses = EVENT_PAUSES;
                while end.recv_timeout(pauses.next_delay()) == Err(RecvTimeoutError::Timeout) {
                    let message = source
                        .resource
                        .as_ref()
                        .map_or_else(|| self.progress_of(&source.content), |key| self.state_of(key));
                    if let Err(error) =
                        events::create(api, &pod, Severity::Normal, "WaitingForContent", &message)
                    {
                        tracing::warn!(
                            error = format!("{error:#}"),
                            "cannot report the progress of a volume"
                        );
                    }
                }
            });
            work()
        })
    }

    fn state_of(&self, key: &Key) -> String {
        let name = &key.name;
        let status = match self.api.map(|api| if_found(api.get(&key.collection(), name))) {
            Some(Ok(Some(object))) => resource::Status::deserialize(&object["status"]).unwrap_or_default(),
            Some(Ok(None)) => {
                return format!("the Content `{name}` does not exist in this namespace: create it");
            }
            Some(Err(_)) | None => resource::Status::default(),
        };
        match status.conditions.iter().find(|condition| condition.status != "True") {
            Some(condition) => format!("Content `{name}`: {}: {}", condition.reason, condition.message),
            None => format!(
                "the version of the Content `{name}` has not reached this host: check that Velo's pods run"
            ),
        }
    }

    fn progress_of(&self, content: &str) -> String {
        let what = redact_url(content);
        let transfers =
            self.node.control().and_then(|control| control.send(routes::ListTransfers::request()));
        let running = transfers
            .into_iter()
            .flatten()
            .find(|transfer| transfer.what == what && transfer.state == JobPhase::Running);
        let Some(transfer) = running else { return format!("{what}: waiting for a source") };
        let limit = transfer.cause.map(|cause| format!("limited by {}", cause.text));
        format!("{what}: {}", events::progress(transfer.done_bytes, transfer.total_bytes, limit.as_deref()))
    }
}
