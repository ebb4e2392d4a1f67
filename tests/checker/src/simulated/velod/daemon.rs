//! The state of a simulated velod, and the requests that it answers at once.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::ops::ControlFlow;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use velo_socket::{Error, JobState, Request, Response, Status};
use velod::local::{StoreClient, StoreService};
use velod::store_error;

use super::drafts::{self, Draft};
use super::jobs::Jobs;
use super::sessions::Sessions;

/// The state of a connection.
struct Client {
    store: StoreClient,
    draft: Option<Draft>,
}

/// A running velod. Dropping it and stopping its tasks leaves the store as a crash does.
pub struct Daemon {
    pub sessions: Arc<Sessions>,
    pub(super) jobs: Arc<Jobs>,
    service: Arc<StoreService>,
    clients: Mutex<BTreeMap<u64, Client>>,
}

impl Daemon {
    pub fn new(sessions: Arc<Sessions>) -> Arc<Self> {
        let jobs = Jobs::new(Arc::clone(&sessions));
        let notified = Arc::clone(&jobs);
        let service =
            StoreService::new(sessions.store.clone(), move |_, _| notified.changed.notify_waiters());
        Arc::new(Self { sessions, jobs, service, clients: Mutex::default() })
    }

    pub(super) fn disconnect(&self, client: u64) {
        self.clients.lock().remove(&client);
    }

    pub(super) fn handle(
        &self,
        client: u64,
        request: Request,
        files: Vec<OwnedFd>,
    ) -> Result<(Response, Option<File>), Error> {
        let Self { sessions, jobs, service, .. } = self;
        let respond = |response| Ok((response, None));
        match request {
            Request::Pull { roots, tables_only, sources, sinks, .. } if sinks.is_empty() => {
                let id = jobs.defer(roots, tables_only)?;
                jobs.update(id, |job| job.start(sources))?;
                return respond(Response::Job(id));
            }
            Request::PullDeferred { roots, tables_only, sinks, .. } if sinks.is_empty() => {
                return respond(Response::Job(jobs.defer(roots, tables_only)?));
            }
            // The simulated job fetches all pieces.
            Request::PullOnDemand(blobs, sources) => {
                let roots = blobs
                    .into_iter()
                    .map(|(blob, _)| velo_object::ObjectId { kind: velo_object::ObjectKind::Blob, blob });
                let id = jobs.defer(roots.collect(), false)?;
                jobs.update(id, |job| job.start(sources))?;
                return respond(Response::Job(id));
            }
            Request::Want(..) => {}
            Request::Pull { .. } | Request::PullDeferred { .. } => {
                panic!("jobs with sinks are not simulated")
            }
            Request::Start { job, sources } => jobs.update(job, |job| job.start(sources))?,
            Request::AddSources { job, sources, .. } => jobs.update(job, |job| job.add_sources(sources))?,
            Request::ReportPreparation { job, .. } => jobs.update(job, |job| {
                job.renewed_at = Instant::now();
                job.add_sources(Vec::new());
            })?,
            Request::Withhold(job, blobs) => jobs.update(job, |job| {
                let blobs: BTreeSet<_> = blobs.into_iter().map(|(blob, _)| blob).collect();
                job.withheld = if job.is_deferred { blobs } else { &blobs & &job.withheld };
                job.renewed_at = Instant::now();
            })?,
            Request::Cancel { job } => jobs.update(job, |job| job.end(JobState::Cancelled))?,
            Request::FailJob(job, error) => jobs.update(job, |job| job.end(JobState::Failed(error)))?,
            Request::Jobs => return respond(Response::Jobs(jobs.list())),
            Request::SetMembers(members) => {
                sessions.settings.lock().members = members.iter().map(|member| member.node).collect();
            }
            Request::SetRevoked(nodes) => sessions.settings.lock().revoked = nodes,
            Request::SetDrained(is_drained) => sessions.settings.lock().is_drained = is_drained,
            Request::ReloadIdentity => {}
            Request::Identify(address) => return respond(Response::Node(sessions.identify(address)?)),
            Request::Status => {
                return respond(Response::Status(Box::new(Status {
                    sessions: sessions.status(),
                    ..service.status()
                })));
            }
            Request::VerifyBlobs(blobs) => {
                let result = sessions.store.verify_only(Some(&blobs), |_| ControlFlow::Continue(()));
                let velo_store::Verification { blobs, bytes, total_bytes, damaged } =
                    result.map_err(|error| store_error(&error))?;
                let damaged = damaged.iter().map(|damage| damage.blob).collect();
                return respond(Response::Verifying { blobs, bytes, total_bytes, damaged, last: true });
            }
            request => {
                let mut clients = self.clients.lock();
                let client =
                    clients.entry(client).or_insert_with(|| Client { store: service.connect(), draft: None });
                return match request {
                    Request::Draft(request) => drafts::handle(sessions, &mut client.draft, request)
                        .map_err(|error| store_error(&error)),
                    request => client.store.handle(request, files),
                };
            }
        }
        respond(Response::Done)
    }
}
