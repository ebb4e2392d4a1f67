//! Creates the caller of each request, and completes its response.

use std::sync::{Arc, OnceLock};

use axum::Router;
use axum::body::HttpBody as _;
use axum::extract::{ConnectInfo, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use parking_lot::Mutex;
use tracing::{Instrument as _, Span};
use velo_core::access::JobError;
use velo_core::audit::Kind;
use velo_runtime::now_ms;

use super::body::{Direction, guard};
use super::credentials::Credential;
use super::{Caller, Notes, Visit, span};
use crate::connection::InUse;
use crate::error::{ApiError, RETRY_AFTER};
use crate::gate::{Gate, REQUEST_BYTES};
use crate::peer::UnixPeer;

const MAX_FORWARDED_CHARS: usize = 128;

/// The properties of a port.
#[derive(Clone, Copy)]
pub struct Port {
    /// The name in the audit log.
    pub name: &'static str,
    /// The paths that ignore tokens.
    pub public_paths: &'static [&'static str],
    /// Whether the handlers call [`Caller::admit`] themselves. Such a port passes no credentials on to other servers.
    pub admits_callers: bool,
    /// Formats a refusal for the port's clients.
    pub format_error: fn(ApiError) -> Response,
}

/// Writes a request's line when it is dropped, so that a client cannot hide a change by disconnecting.
struct PendingLine {
    caller: Caller,
    status: Option<StatusCode>,
}

impl Drop for PendingLine {
    fn drop(&mut self) {
        self.caller.write_line(self.status);
    }
}

/// Gives the handlers of a port their [`Caller`] and a span, and logs its requests.
pub fn identify(router: Router, gate: &Arc<Gate>, port: Port) -> Router {
    router.layer(from_fn_with_state((Arc::clone(gate), port), handle))
}

fn new_caller(gate: Arc<Gate>, port: Port, request: &Request, authorization: Option<HeaderValue>) -> Caller {
    let extensions = request.extensions();
    Caller(Arc::new(Visit {
        gate,
        connection: extensions.get().cloned().map(InUse::new),
        body_bytes: request
            .body()
            .size_hint()
            .exact()
            .or_else(|| request.headers().get(header::CONTENT_LENGTH)?.to_str().ok()?.parse().ok()),
        memory: Mutex::default(),
        space: Mutex::default(),
        flow: OnceLock::new(),
        port: port.name,
        addresses: extensions.get().copied(),
        unix_user: extensions.get::<ConnectInfo<UnixPeer>>().and_then(|peer| peer.0.0),
        forwarded_for: request.headers().get("x-forwarded-for").map(|value| {
            String::from_utf8_lossy(value.as_bytes()).chars().take(MAX_FORWARDED_CHARS).collect()
        }),
        authorization,
        identity: OnceLock::new(),
        user: extensions.get().cloned().unwrap_or_default(),
        notes: Mutex::new(Notes {
            kind: Kind::Read,
            key: None,
            detail: None,
            request: format!("{} {}", request.method(), request.uri().path()),
            is_unauthenticated: false,
            is_throttled: false,
            target: None,
            subject: None,
        }),
        span: Span::current(),
    }))
}

fn handle(
    State((gate, port)): State<(Arc<Gate>, Port)>,
    request: Request,
    next: Next,
) -> impl Future<Output = Response> {
    let span = span::of(&request);
    serve(gate, port, request, next).instrument(span)
}

async fn serve(gate: Arc<Gate>, port: Port, mut request: Request, next: Next) -> Response {
    let is_public = port.public_paths.contains(&request.uri().path());
    let (secret, job) = match Credential::find(request.headers()).filter(|_| !is_public) {
        Some(Credential::Secret(secret)) => (Some(secret), None),
        Some(Credential::Job(jwt)) => (None, Some(gate.access.jobs.identify(&jwt).await)),
        None => (None, None),
    };
    // The tokens of registries have the same format.
    let job = job.filter(|job| port.admits_callers || !matches!(job, Err(JobError::Foreign(..))));
    let authorization =
        (secret.is_some() || job.is_some()).then(|| request.headers_mut().remove(header::AUTHORIZATION));
    let caller = new_caller(gate, port, &request, authorization.flatten());
    let mut line = PendingLine { caller: caller.clone(), status: None };
    let respond = async {
        let authenticated = match (secret, job) {
            (Some(secret), _) => caller.prove(secret.id(), |verifier| verifier.accepts(&secret)).await,
            (None, Some(job)) => caller.accept_job(job).await,
            (None, None) => Ok(()),
        };
        authenticated.inspect_err(|_| caller.0.gate.refused.inc())?;
        if !port.admits_callers && !is_public {
            caller.admit(0).await?;
        }
        request.extensions_mut().insert(caller.clone());
        Ok(next.run(request.map(|body| guard(body, &caller, Direction::Request, caller.body_bytes()))).await)
    };
    let response = respond.await.unwrap_or_else(port.format_error);
    line.status = Some(response.status());
    tracing::debug!(port = port.name, status = response.status().as_u16(), "answering a request");
    complete(&caller, response)
}

fn complete(caller: &Caller, mut response: Response) -> Response {
    if caller.0.notes.lock().is_throttled {
        response.headers_mut().insert(header::RETRY_AFTER, RETRY_AFTER);
        response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    if !response.status().is_success() {
        return response;
    }
    if let Some(token) =
        caller.token().filter(|token| caller.has_previous_secret() || token.is_expiring(now_ms()))
    {
        response
            .headers_mut()
            .insert(velo_api::EXPIRY_HEADER, (token.expires_ms.saturating_sub(now_ms()) / 1000).into());
    }
    // A body that knows its size is in memory already.
    let buffered_bytes = response.body().size_hint().lower();
    caller
        .0
        .memory
        .lock()
        .iter()
        .for_each(|lease| lease.resize(|bytes| bytes.max(REQUEST_BYTES + buffered_bytes)));
    let size_bytes =
        response.headers().get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok());
    response.map(|body| guard(body, caller, Direction::Response, size_bytes.filter(|_| buffered_bytes == 0)))
}
