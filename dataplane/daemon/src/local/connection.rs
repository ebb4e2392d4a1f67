//! Serves one connection: the handshake, then one request after another.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt as _;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use velo_object::plural;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind, Outboard, PIECE_BYTES};
use velo_socket::{
    Attribute, BlobStat, Connection, Error, ErrorCode, FrameError, InPlaceFile, JobId, JobState, Location,
    Owner, PROTOCOL_VERSION, Priority, Request, Response,
};
use velo_store::{Hold, OfferedFile, StageKind};

use super::drafts::{self, OwnedDraft};
use super::peer::Credentials;
use super::put::{Puts, to_protocol_ingested};
use super::roots::RootRequests;
use super::status::status;
use super::{Context, attributes, error, serve, stream};
use crate::engine::PullRequest;
use crate::error::store_error;

const HELLO_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of ids returned for a prefix.
const MAX_RESOLVED: usize = 16;
/// Maximum number of entries in a list or scan.
const MAX_LISTED: usize = 10_000;
/// Once a connection has this many jobs with sinks, the sinks of expired jobs are released.
const MAX_SINK_JOBS: usize = 256;
/// Maximum size of an accepted outboard, that of a 2 TiB blob.
const MAX_OUTBOARD_BYTES: u64 = 64 << 20;
/// Maximum number of ids in one stat request.
const MAX_STAT_IDS: usize = 100_000;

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
    let mut puts = Puts::default();
    let mut state = ClientState {
        context,
        jobs: Vec::new(),
        holds: HashMap::new(),
        soft_holds: Vec::new(),
        working_set: None,
        forced_fabric_peer: None,
        credentials,
        draft: None,
        roots: RootRequests::new(context.store.clone()),
        offered_sinks: Vec::new(),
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
        let sent = match request {
            Request::Serve => return serve::serve(context, connection),
            Request::Watch { job, every_ms } => stream::watch(context, &mut connection, job, every_ms),
            Request::Verify => stream::verify(context, &mut connection, None),
            Request::VerifyBlobs(blobs) => stream::verify(context, &mut connection, Some(&blobs)),
            request => {
                let result = handle(context, &connection, &mut puts, &mut state, request, fds);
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
    /// Blobs that the client protects from eviction.
    holds: HashMap<BlobId, Vec<Hold>>,
    soft_holds: Vec<velo_store::SoftHold>,
    working_set: Option<velo_store::WorkingSet>,
    /// The node whose reads are restricted to one fabric.
    forced_fabric_peer: Option<NodeId>,
    credentials: Credentials,
    draft: Option<OwnedDraft>,
    roots: RootRequests,
    offered_sinks: Vec<velo_store::OfferedSink>,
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
        // Cancelling a finished job fails harmlessly.
        for (job, blobs) in &self.jobs {
            drop(self.context.jobs.cancel(*job));
            self.context.store.release_received(blobs);
        }
        if let Some(node) = self.forced_fabric_peer {
            drop(self.context.engine.force_fabric(node, None, None));
        }
        self.holds.retain(|_, holds| !holds.is_empty());
        if !self.holds.is_empty() {
            self.context.store.expect_hold_renewal(self.holds.keys().copied());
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

/// Notifies the jobs and peers that wait for the content of a put.
fn announce_put(context: &Context, root: ObjectId) {
    if let Ok(Some(stat)) = context.store.stat(&root.blob) {
        context.engine.notify_stored(root.blob, stat.size_bytes);
    }
    if root.kind == ObjectKind::Tree
        && let Ok(tree) = context.store.tree(&root.blob)
    {
        for sized_blob in tree.packs().chain(tree.blobs()) {
            context.engine.notify_stored(sized_blob.blob, sized_blob.size_bytes);
        }
    }
}

type Reply = Result<(Response, Option<File>), Error>;

/// Handles a request with a single response. Unused descriptors are closed.
fn handle(
    context: &Context,
    connection: &Connection,
    puts: &mut Puts,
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
        Request::Open { blob, partial } => return opened(store.open_blob(&blob, partial)),
        Request::OpenRun { blob, offset_bytes, partial } => {
            return opened(store.open_run(&blob, offset_bytes, partial));
        }
        Request::IndexPack(pack) => match store.index_pack(&pack).map_err(|e| store_error(&e))? {
            true => Response::Done,
            false => return Err(store_error(&velo_store::StoreError::NotFound(pack))),
        },
        Request::Outboard { blob } => return open_outboard(context, blob),
        Request::Draft(request) => {
            return drafts::handle(context, state.credentials, &mut state.draft, request);
        }
        Request::OfferSink(key) => {
            for sink in fds {
                state.offered_sinks.push(store.offer_sink(key, sink.into()).map_err(|e| store_error(&e))?);
            }
            Response::Done
        }
        Request::MetadataPutMany(table, entries) => {
            store.metadata().put_many(&table, &entries).map_err(|e| store_error(&e))?;
            Response::Done
        }
        Request::Stat(blobs) => Response::Stats(stat_blobs(&blobs, |blob| store.stat(blob))?),
        Request::StatPresent(blobs) => Response::Stats(stat_blobs(&blobs, |blob| store.stat_present(blob))?),
        Request::IdleDrafts => Response::List(
            store.idle_drafts().into_iter().map(|(key, stat)| (key, blob_stat(stat))).collect(),
        ),
        Request::List { after, limit } => {
            let list =
                store.list(after.as_ref(), (limit as usize).min(MAX_LISTED)).map_err(|e| store_error(&e))?;
            Response::List(list.into_iter().map(|(blob, stat)| (blob, blob_stat(stat))).collect())
        }
        Request::Resolve(prefix) => {
            Response::Ids(store.resolve(&prefix, MAX_RESOLVED).map_err(|e| store_error(&e))?)
        }
        Request::PutBegin => Response::Put(puts.begin(store)?),
        Request::PutFiles { put, .. } => Response::Ingested(puts.add_files(put, fds)?),
        Request::PutInPlace { put, .. } => Response::Ingested(puts.add_files_in_place(put, fds)?),
        Request::RegisterInPlace { files, known_only } => {
            Response::Ids(register_in_place(context, &files, known_only, fds)?)
        }
        Request::PutSmall { put, contents } => Response::Ingested(puts.add_small(put, &contents)?),
        Request::PutPacks { put } => Response::Packs(puts.finish_packs(put)?),
        Request::PutCommit { put, root } => {
            // This comes first, because the pin of a chain does not protect a built image.
            attributes::set(store, Attribute::Built, root, None).map_err(|e| store_error(&e))?;
            puts.commit(put, root, state.roots.owner_for(root, Owner::Put(None)), fds.into_iter().next())?;
            announce_put(context, root);
            Response::Done
        }
        request @ (Request::Ingest { .. } | Request::IngestSized { .. } | Request::Adopt { .. }) => {
            let mut attached_files = fds.into_iter().map(File::from);
            let mut file = attached_files
                .next()
                .ok_or_else(|| error(ErrorCode::Invalid, "the request needs a descriptor"))?;
            let result = match request {
                Request::IngestSized { size_bytes } => store.ingest_sized(&mut file, size_bytes),
                Request::Adopt { size_bytes } => store.adopt(&file, size_bytes),
                Request::Ingest { expected } => store.ingest_expected(&mut file, expected),
                _ => return Err(error(ErrorCode::Invalid, "nothing to ingest")),
            };
            let result = result.map_err(|e| store_error(&e))?;
            context.engine.notify_stored(result.blob, result.size_bytes);
            Response::Ingested(vec![to_protocol_ingested(result)])
        }
        Request::SupplyOutboard { blob, size_bytes } => {
            import_outboard(context, blob, size_bytes, fds)?;
            Response::Done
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
        Request::Hold(blobs) => {
            if blobs.is_empty() {
                state.working_set.get_or_insert_with(|| store.working_set());
            }
            for blob in blobs {
                let mut hold = store.hold();
                hold.add(blob);
                state.holds.entry(blob).or_default().push(hold);
            }
            Response::Done
        }
        Request::SoftHold(roots) => {
            state.soft_holds.push(store.soft_hold(roots));
            Response::Done
        }
        Request::Touch(blobs) => {
            store.touch(&blobs).map_err(|e| store_error(&e))?;
            Response::Stats(stat_blobs(&blobs, |blob| store.stat(blob))?)
        }
        Request::ReleaseHold(blobs) => {
            blobs.iter().for_each(|blob| drop(state.holds.get_mut(blob).and_then(Vec::pop)));
            Response::Done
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
        Request::GetAttribute(attribute, id) => {
            Response::MetadataValue(attributes::get(store, attribute, id).map_err(|e| store_error(&e))?)
        }
        Request::SetAttribute(attribute, id, value) => {
            context.attribute_expiry.before_write(store, attribute).map_err(|e| store_error(&e))?;
            attributes::set(store, attribute, id, value.as_deref()).map_err(|e| store_error(&e))?;
            Response::Done
        }
        Request::ListAttribute(attribute, after) => {
            Response::MetadataEntries(attributes::list(store, attribute, after).map_err(|e| store_error(&e))?)
        }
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
        Request::Locations(blobs) => {
            let locations = blobs.iter().flat_map(|blob| store.locations(blob));
            Response::Locations(
                locations
                    .map(|location| Location {
                        path: location.path.display().to_string(),
                        available: location.available,
                    })
                    .collect(),
            )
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
        Request::MetadataGet { table, key } => {
            Response::MetadataValue(store.metadata().get(&table, &key).map_err(|e| store_error(&e))?)
        }
        Request::MetadataPut { table, key, value, expect } => {
            let expect = expect.as_ref().map(|expect| expect.as_deref());
            let put = store.metadata().put_if(&table, &key, value.as_deref(), expect);
            put.map_err(|e| store_error(&e))?;
            Response::Done
        }
        Request::MetadataScan { table, after, limit } => {
            let limit = (limit as usize).min(MAX_LISTED);
            let entries = store.metadata().scan(&table, after.as_deref(), limit);
            Response::MetadataEntries(entries.map_err(|e| store_error(&e))?)
        }
        Request::Respond { .. } => {
            return Err(error(ErrorCode::Invalid, "`Respond` is valid only after `Serve`"));
        }
        Request::Serve | Request::Watch { .. } | Request::Verify | Request::VerifyBlobs(_) => {
            return Err(error(ErrorCode::Invalid, "unexpected streaming request"));
        }
        request => state.roots.handle(request).map_err(|e| store_error(&e))?,
    };
    Ok((response, None))
}

/// Registers the client's files as locations, and notifies waiting jobs and peers.
fn register_in_place(
    context: &Context,
    files: &[InPlaceFile],
    known_only: bool,
    fds: Vec<OwnedFd>,
) -> Result<Vec<BlobId>, Error> {
    let offered = files.iter().zip(fds);
    let offered = offered.map(|(InPlaceFile { blob, mtime_ns }, file)| OfferedFile {
        file: file.into(),
        blob: *blob,
        mtime_ns: *mtime_ns,
    });
    let offered: Vec<OfferedFile> = offered.collect();
    if known_only {
        return Ok(context.store.find_in_place(&offered));
    }
    let in_place = context.store.register_in_place(offered).map_err(|e| store_error(&e))?;
    for InPlaceFile { blob, .. } in files {
        if let Ok(Some(stat)) = context.store.stat(blob) {
            context.engine.notify_stored(*blob, stat.size_bytes);
        }
    }
    Ok(in_place)
}

fn opened(result: Result<velo_store::BlobFile, velo_store::StoreError>) -> Reply {
    let opened = result.map_err(|e| store_error(&e))?;
    let response = Response::Opened {
        offset_bytes: opened.offset_bytes,
        size_bytes: opened.size_bytes,
        complete: opened.complete,
    };
    Ok((response, Some(opened.file)))
}

fn open_outboard(context: &Context, blob: BlobId) -> Reply {
    let Some(outboard) = context.store.outboard(&blob).map_err(|e| store_error(&e))? else {
        return Ok((Response::Done, None));
    };
    let bytes = outboard.encode();
    let file = velo_socket::memory_file("velo-outboard", &bytes).map_err(|failure| {
        error(ErrorCode::Io, format!("no memory for the outboard of {blob}: {failure}"))
    })?;
    let size_bytes = bytes.len() as u64;
    Ok((Response::Opened { offset_bytes: 0, size_bytes, complete: true }, Some(file)))
}

fn import_outboard(context: &Context, blob: BlobId, size_bytes: u64, fds: Vec<OwnedFd>) -> Result<(), Error> {
    let file = fds.into_iter().next().map(File::from);
    let file = file.ok_or_else(|| error(ErrorCode::Invalid, "the request needs a descriptor"))?;
    let bytes = Outboard::encoded_bytes(size_bytes);
    if !(1..=MAX_OUTBOARD_BYTES).contains(&bytes) {
        let message = format!("an outboard is not accepted for a blob of {size_bytes} bytes");
        return Err(error(ErrorCode::Limit, message));
    }
    let mut encoded = vec![0; bytes as usize];
    let read = file.read_exact_at(&mut encoded, 0);
    let outboard = read.ok().and_then(|()| Outboard::decode(blob, &encoded).ok());
    let size_matches = |outboard: &Outboard| outboard.size_bytes() == size_bytes;
    let Some(mut outboard) = outboard.filter(size_matches) else {
        return Err(error(ErrorCode::Mismatch, format!("the received data is not the outboard of {blob}")));
    };
    outboard.confirm();
    if !context.store.has(&blob).map_err(|e| store_error(&e))? {
        let staged = context.store.stage(blob, size_bytes, Some(outboard), None, StageKind::Blob);
        staged.map_err(|e| store_error(&e))?;
    }
    Ok(())
}

fn blob_stat(stat: velo_store::BlobStat) -> BlobStat {
    BlobStat {
        size_bytes: Some(stat.size_bytes),
        complete: stat.complete,
        have: stat.have,
        pinned: stat.pinned,
        stored_bytes: stat.stored_bytes,
    }
}

fn stat_blobs(
    blobs: &[BlobId],
    stat: impl Fn(&BlobId) -> Result<Option<velo_store::BlobStat>, velo_store::StoreError>,
) -> Result<Vec<Option<BlobStat>>, Error> {
    if blobs.len() > MAX_STAT_IDS {
        return Err(error(ErrorCode::Limit, format!("at most {MAX_STAT_IDS} ids at a time")));
    }
    let stat_blob = |blob| stat(blob).map(|stat| stat.map(blob_stat)).map_err(|e| store_error(&e));
    blobs.iter().map(stat_blob).collect()
}

fn pieces_of(bytes: &std::ops::Range<u64>) -> std::ops::Range<u64> {
    bytes.start / PIECE_BYTES..bytes.end.div_ceil(PIECE_BYTES)
}

fn pair_with_files(sinks: &[BlobId], fds: Vec<OwnedFd>) -> Vec<(BlobId, File)> {
    sinks.iter().copied().zip(fds.into_iter().map(File::from)).collect()
}
