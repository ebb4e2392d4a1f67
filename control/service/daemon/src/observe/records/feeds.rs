//! Describes velod's jobs, the imports of URLs and the flows of HTTP clients in one form.

use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use velo_api::{JobPhase, Transfer, TransferKind, redact_url, redact_urls_in};
use velo_http_server::flows::Flow;
use velo_object::{NodeId, ObjectId};
use velo_runtime::now_ms;
use velo_socket::{ErrorCode, JobState, JobStatus};
use velo_upstream::imports::Import;

/// The present state of a transfer.
#[derive(Default)]
pub(crate) struct Observation {
    /// Its number among those of its kind.
    pub(super) number: u64,
    pub(super) view: Transfer,
    pub(super) content: Option<ObjectId>,
    pub(super) is_full: bool,
    pub(super) sources: Vec<(NodeId, u64)>,
    /// The server of a URL, and whether its requests pause.
    pub(super) server: Option<String>,
    pub(super) waits_for_origin: bool,
    /// Whether it runs only while a reader asks for more.
    pub(super) is_on_demand: bool,
    pub(super) clients: HashSet<SocketAddr>,
}

impl From<&JobStatus> for Observation {
    fn from(job: &JobStatus) -> Self {
        let error = if let JobState::Failed(error) = &job.state { Some(error) } else { None };
        let view = Transfer {
            job: job.job,
            state: (&job.state).into(),
            error: error.map(|error| error.message.clone()),
            total_bytes: job.total_bytes,
            done_bytes: job.done_bytes,
            elapsed_ms: job.elapsed_ms,
            received_bytes: job.received_bytes,
            retries: job.bad_pieces,
            ..Transfer::default()
        };
        Self {
            number: job.job,
            view,
            content: job.roots.first().copied(),
            is_full: error.is_some_and(|error| error.code == ErrorCode::Full),
            sources: job.sources.clone(),
            ..Self::default()
        }
    }
}

impl From<&Import> for Observation {
    fn from(import: &Import) -> Self {
        let (result, elapsed) = import.observe();
        let is_on_demand = import.listed.get().is_some();
        let error = result.as_ref().and_then(|result| result.as_ref().err());
        let state = match error.map(|error| error.code()) {
            None if result.is_none() => JobPhase::Running,
            None => JobPhase::Complete,
            Some(ErrorCode::Cancelled) if is_on_demand => JobPhase::Complete,
            Some(ErrorCode::Cancelled) => JobPhase::Cancelled,
            Some(_) => JobPhase::Failed,
        };
        let view = Transfer {
            job: import.started_ms,
            kind: TransferKind::Import,
            what: redact_url(&import.url),
            caller: import.caller.get().cloned(),
            state,
            error: error
                .filter(|_| state == JobPhase::Failed)
                .map(|error| redact_urls_in(&error.to_string())),
            total_bytes: import.total_bytes.load(Ordering::Relaxed),
            done_bytes: import.done_bytes(),
            elapsed_ms: elapsed.as_millis() as u64,
            ..Transfer::default()
        };
        Self {
            number: import.number,
            view,
            is_full: error.is_some_and(|error| error.code() == ErrorCode::Full),
            content: result.and_then(Result::ok),
            server: Some(import.server.clone()),
            waits_for_origin: import.retry_status().is_some(),
            is_on_demand,
            ..Self::default()
        }
    }
}

impl From<Flow> for Observation {
    fn from(flow: Flow) -> Self {
        let age = flow.started.elapsed();
        let view = Transfer {
            job: now_ms().saturating_sub(age.as_millis() as u64),
            kind: if flow.is_upload { TransferKind::Upload } else { TransferKind::Download },
            what: flow.subject,
            caller: Some(flow.who),
            state: match flow.ended {
                None => JobPhase::Running,
                Some(_) if flow.done_bytes < flow.total_bytes => JobPhase::Cancelled,
                Some(_) => JobPhase::Complete,
            },
            total_bytes: flow.total_bytes,
            done_bytes: flow.done_bytes,
            received_bytes: flow.done_bytes,
            elapsed_ms: flow.ended.map_or(age, |at| at - flow.started).as_millis() as u64,
            ..Transfer::default()
        };
        Self { number: flow.number, view, clients: flow.peers, ..Self::default() }
    }
}
