//! Serves one connection: the handshake, then one request after another.

use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use velo_object::plural;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind, PIECE_BYTES};
use velo_socket::{
    Connection, Error, ErrorCode, FrameError, JobId, JobState, PROTOCOL_VERSION, Priority, Request, Response,
};

use super::drafts::{self, OwnedDraft};
use super::peer::Credentials;
use super::status::status;
use super::store_client::{Reply, StoreClient};
use super::{Context, error, serve, span, stream, supply};
use crate::engine::PullRequest;

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Once a connection has this many jobs with sinks, the sinks of expired jobs are released.
const MAX_SINK_JOBS: usize = 256;

/// Handles requests until the client disconnects or violates the protocol.
pub(super) fn serve_client(context: &Context, mut connection: Connection, credentials: Credentials) {
    let client = match connection.receive_request(Some(HELLO_TIMEOUT)) {
        Ok((Request::Hello { version, client }, _)) => {
            let hello = Response::Hello {
                version: PROTOCOL_VERSION,
                node: context.sessions.node(),
                pid: std::process::id(),
            };
            if connection.send_response(&hello, &[]).is_err() || version != PROTOCOL_VERSION {
                return;
            }
            client
        }
        Ok(_) => {
            let refusal = error(ErrorCode::Invalid, "the first request must be a hello");
            let _ = connection.send_response(&Response::Error(refusal), &[]);
            return;
        }
        Err(_) => return,
    };
    tracing::debug!(%client, pid = credentials.pid, uid = credentials.uid, "local connection");
    let mut state = ClientState {
        context,
        jobs: Vec::new(),
        store_client: context.store_service.connect(),
        forced_fabric_peer: None,
        credentials,
        draft: None,
    };
    loop {
        let (request, fds) = match connection.receive_request(None) {
            Ok(received) => received,
            Err(FrameError::Closed { .. }) => return,
            Err(failure) => {
                // Close the connection, because the start of the next frame is unknown.
                tracing::debug!(%client, error = %failure, "local connection ended");
                let refusal = error(ErrorCode::Invalid, failure.to_string());
                let _ = connection.send_response(&Response::Error(refusal), &[]);
                return;
            }
        };
        context.counters.requests.fetch_add(1, Ordering::Relaxed);
        let _entered = span::of(&request, &client).entered();
        let sent = match request {
            Request::Serve => return serve::serve(context, connection),
            Request::Watch { job, every_ms } => stream::watch(context, &mut connection, job, every_ms),
            Request::Verify => stream::verify(context, &mut connection, None),
            Request::VerifyBlobs(blobs) => stream::verify(context, &mut connection, Some(&blobs)),
            request => {
                let result = handle(context, &connection, &mut state, request, fds);
                let (response, file) = result.unwrap_or_else(|failure| (Response::Error(failure), None));
                send(&mut connection, &response, file.as_ref())
            }
        };
        if sent.is_err() {
            return;
        }
    }
}

/// State that is released when the connection ends.
struct ClientState<'a> {
    context: &'a Context,
    /// Jobs that write to the client's files. They end with the connection, because only the client can
    /// rename the files into place.
    jobs: Vec<(JobId, Vec<BlobId>)>,
    store_client: StoreClient,
    /// The node whose reads are restricted to one fabric.
    forced_fabric_peer: Option<NodeId>,
    credentials: Credentials,
    draft: Option<OwnedDraft>,
}

impl ClientState<'_> {
    fn track_sinks(&mut self, job: JobId, blobs: Vec<BlobId>) {
        if blobs.is_empty() {
            return;
        }
        if self.jobs.len() >= MAX_SINK_JOBS {
            let running = self.context.jobs.list();
            let ended = |(job, _): &mut (JobId, _)| !running.iter().any(|status| status.job == *job);
            self.jobs
                .extract_if(.., ended)
                .for_each(|(_, blobs)| self.context.store.release_received(&blobs));
        }
        self.jobs.push((job, blobs));
    }

    fn force_fabric(&mut self, node: NodeId, fabric: Option<&str>) -> Result<(), Error> {
        let (fabric, port) = fabric
            .and_then(|text| text.split_once('/'))
            .map_or((fabric, None), |(fabric, port)| (Some(fabric), Some(port)));
        let fabric =
            fabric.map(str::parse).transpose().map_err(|message| error(ErrorCode::Invalid, message))?;
        if let Some(previous_node) = self.forced_fabric_peer.take() {
            self.context.engine.force_fabric(previous_node, None, None)?;
        }
        self.context.engine.force_fabric(node, fabric, port)?;
        self.forced_fabric_peer = fabric.map(|_| node);
        Ok(())
    }
}

impl Drop for ClientState<'_> {
    fn drop(&mut self) {
        let is_stopping = self.context.stopping.load(Ordering::Acquire);
        let end = if is_stopping { JobState::Failed(stream::cancelled()) } else { JobState::Cancelled };
        // Ending a finished job fails harmlessly.
        for (job, blobs) in &self.jobs {
            drop(self.context.jobs.end(*job, end.clone()));
            self.context.store.release_received(blobs);
        }
        if let Some(node) = self.forced_fabric_peer {
            drop(self.context.engine.force_fabric(node, None, None));
        }
    }
}

fn send(connection: &mut Connection, response: &Response, file: Option<&File>) -> Result<(), FrameError> {
    let fd = file.map(AsFd::as_fd);
    match connection.send_response(response, fd.as_slice()) {
        Err(FrameError::TooLarge(bytes)) => {
            let message = format!("response too large ({bytes} bytes): request fewer items");
            connection.send_response(&Response::Error(error(ErrorCode::Limit, message)), &[])
        }
        sent => sent,
    }
}

/// Handles a request with a single response. Unused descriptors are closed.
fn handle(
    context: &Context,
    connection: &Connection,
    state: &mut ClientState<'_>,
    request: Request,
    fds: Vec<OwnedFd>,
) -> Reply {
    let store = &context.store;
    let expected_fds = match &request {
        Request::RegisterInPlace { files, .. } => files.len()..=files.len(),
        Request::PutFiles { count, .. } | Request::PutInPlace { count, .. } => {
            *count as usize..=*count as usize
        }
        Request::Pull { sinks, .. } | Request::PullDeferred { sinks, .. } => sinks.len()..=sinks.len(),
        Request::PutCommit { .. } => 0..=1,
        Request::Ingest { .. }
        | Request::IngestSized { .. }
        | Request::Adopt { .. }
        | Request::SupplyOutboard { .. }
        | Request::OfferSink(_)
        | Request::Profile { .. } => 1..=1,
        _ => 0..=0,
    };
    if !expected_fds.contains(&fds.len()) {
        let message = format!(
            "received {} with a request that takes {}",
            plural::count(fds.len() as u64, "descriptor"),
            expected_fds.end()
        );
        return Err(error(ErrorCode::Invalid, message));
    }
    let response = match request {
        Request::Hello { .. } => {
            return Err(error(ErrorCode::Invalid, "the handshake was already completed"));
        }
        Request::Draft(request) => {
            return drafts::handle(context, state.credentials, &mut state.draft, request);
        }
        Request::Wait { blob, range, timeout_ms } => {
            stream::wait(context, connection, blob, range, timeout_ms)?
        }
        Request::Demand { blob, range, timeout_ms } => {
            if store.wait(&blob, range.clone(), Instant::now()).is_ok() {
                return Ok((Response::Done, None));
            }
            if !range.is_empty() {
                if timeout_ms > 0 {
                    context.engine.demand(blob);
                }
                context.engine.prioritize(blob, pieces_of(&range));
            }
            stream::wait(context, connection, blob, range, timeout_ms)?
        }
        Request::Withhold(job, blobs) => context.jobs.withhold(job, blobs).map(|()| Response::Done)?,
        Request::FailJob(job, error) => {
            context.jobs.end(job, JobState::Failed(error)).map(|()| Response::Done)?
        }
        Request::Pull { roots, tables_only, sources, priority, sinks, sizes } => {
            let pull = PullRequest {
                roots,
                tables_only,
                sources,
                priority,
                sinks: pair_with_files(&sinks, fds),
                sizes,
                ..PullRequest::default()
            };
            let job = context.engine.pull(pull)?;
            state.track_sinks(job, sinks);
            Response::Job(job)
        }
        Request::PullDeferred { roots, tables_only, priority, sinks, sizes } => {
            let pull = PullRequest {
                roots,
                tables_only,
                sources: Vec::new(),
                priority,
                sinks: pair_with_files(&sinks, fds),
                sizes,
                ..PullRequest::default()
            };
            let job = context.jobs.defer(pull)?;
            state.track_sinks(job, sinks);
            Response::Job(job)
        }
        Request::PullOnDemand(blobs, sources) => {
            let (roots, sizes) = blobs
                .into_iter()
                .map(|(blob, size)| (ObjectId { kind: ObjectKind::Blob, blob }, size))
                .unzip();
            let priority = Priority::Interactive;
            let pull =
                PullRequest { roots, on_demand: true, sources, priority, sizes, ..PullRequest::default() };
            Response::Job(context.engine.pull(pull)?)
        }
        Request::Awaited => {
            context.engine.awaited().map(|(present, blobs)| Response::Awaited(present, blobs))?
        }
        Request::SupplyPiece(blob, index, bytes) => {
            supply::supply_piece(&context.engine, blob, index, &bytes).map(|()| Response::Done)?
        }
        Request::Want(blob, ranges) => {
            context
                .engine
                .want(blob, ranges.iter().filter(|range| !range.is_empty()).map(pieces_of).collect());
            Response::Done
        }
        Request::ReportPreparation { job, progress } => {
            context.jobs.record_preparation(job, progress).map(|()| Response::Done)?
        }
        Request::Start { job, sources } => context.jobs.start(job, sources).map(|()| Response::Done)?,
        Request::AddSources { job, sources, complete } => {
            context.jobs.add_sources(job, sources, complete)?;
            Response::Done
        }
        Request::Cancel { job } => {
            context.jobs.cancel(job)?;
            Response::Done
        }
        Request::Jobs => Response::Jobs(context.jobs.list()),
        Request::ForceFabric { node, fabric } => {
            state.force_fabric(node, fabric.as_deref())?;
            Response::Done
        }
        Request::Status => Response::Status(Box::new(status(context))),
        Request::Profile { seconds } => stream::profile(context, connection, seconds, fds)?,
        Request::SetMembers(members) => {
            context.sessions.set_members(members);
            Response::Done
        }
        Request::SetRevoked(nodes) => {
            context.sessions.set_revoked(nodes);
            Response::Done
        }
        Request::SetDrained(drained) => {
            context.sessions.set_drained(drained);
            Response::Done
        }
        Request::Identify(address) => Response::Node(context.sessions.identify(address)?),
        Request::ReloadIdentity => {
            let reloaded = context.sessions.reload_identity();
            reloaded.map_err(|failure| error(ErrorCode::Io, failure.to_string()))?;
            Response::Done
        }
        Request::Call { node, payload, timeout_ms } => {
            let timeout = Duration::from_millis(timeout_ms.min(3_600_000));
            Response::Reply(context.sessions.call(node, payload, timeout)?)
        }
        Request::Respond { .. } => {
            return Err(error(ErrorCode::Invalid, "`Respond` is valid only after `Serve`"));
        }
        Request::Serve | Request::Watch { .. } | Request::Verify | Request::VerifyBlobs(_) => {
            return Err(error(ErrorCode::Invalid, "unexpected streaming request"));
        }
        request => return state.store_client.handle(request, fds),
    };
    Ok((response, None))
}

fn pieces_of(bytes: &std::ops::Range<u64>) -> std::ops::Range<u64> {
    bytes.start / PIECE_BYTES..bytes.end.div_ceil(PIECE_BYTES)
}

fn pair_with_files(sinks: &[BlobId], fds: Vec<OwnedFd>) -> Vec<(BlobId, File)> {
    sinks.iter().copied().zip(fds.into_iter().map(File::from)).collect()
}
