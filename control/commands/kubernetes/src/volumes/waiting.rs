//! Waits for the content of a volume, and shows the progress in the events of its pod.

use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use serde::Deserialize as _;
use velo_api::{JobPhase, ReferenceQuery, redact_url, routes};
use velo_context::exit;
use velo_context::node::Node;
use velo_copy::get::naming::{is_url, source_file_name};
use velo_csi::{Code, Pod, Status};
use velo_pacing::Backoff;

use super::errors::status_of;
use super::policy::Source;
use super::records::Record;
use crate::api::{Api, if_found};
use crate::events::{self, Severity};
use crate::resource::{self, Key, Spec};

/// The pauses before the events of one call.
const EVENT_PAUSES: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));
const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// Time for which one call waits for a resource. Kubelet ends it after two minutes, and doubles its pause after each.
const MAX_WAIT: Duration = Duration::from_secs(90);

/// A pod that waits.
pub(super) struct Waiting<'a> {
    pub(super) node: &'a Node,
    pub(super) api: Option<&'a Api>,
    pub(super) pod: &'a Pod,
}

impl Waiting<'_> {
    /// Records the version of a source other than a URL. The mount's process would suggest the names of other teams.
    pub(super) fn for_version(&self, source: &Source, record: &mut Record) -> Result<(), Status> {
        let started = Instant::now();
        while !is_url(&source.content)
            && let Err(status) = self.resolve(source, record)
        {
            if source.resource.is_none() || started.elapsed() >= MAX_WAIT {
                return Err(status);
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }

    fn resolve(&self, source: &Source, record: &mut Record) -> Result<(), Status> {
        // The name may still be that of a deleted resource.
        let spec = source.resource.as_ref().map(|key| self.resolved_spec(key)).transpose();
        let spec = spec.map_err(|error| Status::new(Code::Unavailable, format!("{error:#}")))?;
        let resolved = self.node.control().and_then(|control| {
            control.send(routes::Resolve::request(&ReferenceQuery::new(&source.content)))
        });
        let id = resolved.map_err(|error| status_of(exit::status(&error), format!("{error:#}")))?.id;
        record.file_name = spec
            .filter(|_| id.starts_with("blob:"))
            .and_then(|spec| source_file_name(&spec.source).map(str::to_owned));
        record.id = Some(id);
        Ok(())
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
                    let state = source.resource.as_ref().and_then(|key| self.resolved_spec(key).err());
                    let message =
                        state.map_or_else(|| self.progress_of(&source.content), |state| format!("{state:#}"));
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

    /// Returns the declaration of a resource that has a version. The error is its state otherwise.
    fn resolved_spec(&self, key: &Key) -> anyhow::Result<Spec> {
        let name = &key.name;
        let api = self.api.context("the driver has no service account")?;
        let object = if_found(api.get(&key.collection(), name))
            .with_context(|| {
                format!("cannot read the Content `{name}`, which needs `contentResource` in the chart")
            })?
            .with_context(|| format!("the Content `{name}` does not exist in this namespace: create it"))?;
        let status = resource::Status::deserialize(&object["status"]).unwrap_or_default();
        match status.conditions.first() {
            _ if status.version.is_some() => Ok(Spec::deserialize(&object["spec"])?),
            Some(condition) => bail!("Content `{name}`: {}: {}", condition.reason, condition.message),
            None => {
                bail!("the Content `{name}` has no status yet: check that the pod of Velo's authority runs")
            }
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
