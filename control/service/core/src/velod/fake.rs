//! A velod for tests that keeps its state in maps, and a network of such velods.

mod drafts;

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::io::{Read as _, Write as _};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind, PIECE_BYTES, PieceSet, Pieces};
use velo_socket::{
    BlobStat, Caller, Error, ErrorCode, Ingested, JobId, JobState, JobStatus, Member, Priority, Request,
    Response, Status,
};

use self::drafts::Drafts;
use super::{Incoming, Link, Reply, VelodError};

/// Routes calls between fake nodes.
#[derive(Default)]
pub struct Net {
    serving: Mutex<HashMap<NodeId, mpsc::Sender<Incoming>>>,
    cut: Mutex<HashSet<NodeId>>,
    drafts: Drafts,
}

impl Net {
    /// Disconnects or reconnects a node.
    pub fn cut(&self, node: NodeId, off: bool) {
        let mut cut = self.cut.lock();
        if off {
            cut.insert(node)
        } else {
            cut.remove(&node)
        };
    }
}

/// The contents of a fake velod.
#[derive(Default)]
pub struct State {
    /// The metadata database, by table and key.
    pub metadata: BTreeMap<(String, Vec<u8>), Vec<u8>>,
    /// The store.
    pub blobs: BTreeMap<BlobId, Vec<u8>>,
    /// The blobs of which the store has only the first of two pieces.
    pub partial: BTreeSet<BlobId>,
    /// The pins of users.
    pub pins: BTreeSet<ObjectId>,
    /// The pins of policies.
    pub kept: BTreeSet<ObjectId>,
    /// The pins of uploads.
    pub upload_pins: BTreeSet<BlobId>,
    /// The blobs with a hold.
    pub held: BTreeSet<BlobId>,
    /// The jobs.
    pub jobs: BTreeMap<JobId, JobStatus>,
    /// The sources of each job.
    pub sources: BTreeMap<JobId, BTreeSet<NodeId>>,
    /// Number of `AddSources` requests for each job, including empty ones.
    pub add_sources_calls: BTreeMap<JobId, usize>,
    pub(crate) tables_only: BTreeSet<JobId>,
    /// The last pull's priority and sizes.
    pub last_pull: (Priority, Vec<Option<u64>>),
    pub(crate) members: Vec<Member>,
    /// The revoked nodes.
    pub revoked: Vec<NodeId>,
    /// With an expired certificate, the node calls as an unauthenticated peer.
    pub expired: bool,
    /// Members that this node cannot call.
    pub firewalled: Vec<NodeId>,
    /// The number of certificate reloads.
    pub reloads: usize,
    /// Whether the node is drained.
    pub drained: bool,
    /// The gauges of the status.
    pub gauges: Vec<(String, u64)>,
    /// Whether the store fails to look blobs up and to open them.
    pub fails_reads: bool,
}

/// A velod in memory.
#[derive(Clone)]
pub struct Fake {
    /// The node's id.
    pub node: NodeId,
    pub(crate) net: Arc<Net>,
    /// Its contents.
    pub state: Arc<Mutex<State>>,
    /// The draft of a dedicated connection.
    draft: Arc<Mutex<Option<drafts::Draft>>>,
}

fn refused(code: ErrorCode, message: &str) -> VelodError {
    VelodError::Refused(Error { code, message: message.to_owned() })
}

impl State {
    /// Stores a blob and updates the jobs that lack it. If it is a tree table, its absent parts are added to
    /// their missing blobs.
    pub fn store(&mut self, content: &[u8]) -> BlobId {
        let id = BlobId::of(content);
        self.blobs.insert(id, content.to_vec());
        for job in self.jobs.values_mut() {
            if !job.missing.contains(&id) {
                continue;
            }
            job.missing.retain(|blob| *blob != id);
            let tree = job.roots.iter().any(|root| root.blob == id && root.kind == ObjectKind::Tree);
            if tree && !self.tables_only.contains(&job.job) {
                let parts = crate::transfers::origin::parts(id, content.to_vec()).expect("a tree");
                job.missing.extend(parts.into_iter().filter(|part| !self.blobs.contains_key(part)));
            }
            if job.missing.is_empty() && job.state == JobState::Waiting {
                job.state = JobState::Complete;
            }
        }
        id
    }

    /// Takes the second disk out of use, or back into use.
    pub fn set_disk_failed(&mut self, has_failed: bool) {
        self.gauges = vec![("store_dir_failed{disk=\"2\"}".to_owned(), u64::from(has_failed))];
    }

    fn stat(&self, blob: &BlobId) -> Option<BlobStat> {
        if self.partial.contains(blob) {
            let mut have = PieceSet::new(2);
            have.insert(0);
            let size_bytes = Some(2 * PIECE_BYTES);
            return Some(BlobStat {
                size_bytes,
                complete: false,
                have,
                pinned: false,
                stored_bytes: PIECE_BYTES,
            });
        }
        let size = self.blobs.get(blob)?.len() as u64;
        Some(BlobStat {
            size_bytes: Some(size),
            complete: true,
            have: PieceSet::full(Pieces::new(size).count()),
            pinned: self.pins.iter().chain(&self.kept).any(|root| root.blob == *blob)
                || self.upload_pins.contains(blob),
            stored_bytes: size,
        })
    }
}

impl Fake {
    /// Creates an empty velod on this network.
    pub fn new(node: NodeId, net: &Arc<Net>) -> Self {
        Self { node, net: Arc::clone(net), state: Arc::default(), draft: Arc::default() }
    }

    async fn call(&self, node: NodeId, payload: Vec<u8>, timeout_ms: u64) -> Result<Response, VelodError> {
        let unreachable = || refused(ErrorCode::Unreachable, "not there");
        if self.net.cut.lock().contains(&node) || self.net.cut.lock().contains(&self.node) {
            return Err(unreachable());
        }
        if self.state.lock().firewalled.contains(&node) {
            return Err(unreachable());
        }
        let serving = self.net.serving.lock().get(&node).cloned().ok_or_else(unreachable)?;
        let (responses, mut replies) = mpsc::channel(1);
        let unauthenticated = Caller::Unauthenticated(([127, 0, 0, 1], 9).into());
        let from = if self.state.lock().expired { unauthenticated } else { Caller::Member(self.node) };
        let call = Incoming::new(from, payload, 7, responses);
        serving.send(call).await.map_err(|_| unreachable())?;
        let waiting = tokio::time::timeout(std::time::Duration::from_millis(timeout_ms), replies.recv());
        match waiting.await {
            Ok(Some((7, Ok(reply)))) => Ok(Response::Reply(reply)),
            Ok(Some((_, Err(refusal)))) => Err(Error::from_refusal(&refusal).into()),
            _ => Err(refused(ErrorCode::TimedOut, "no answer")),
        }
    }

    fn handle(&self, request: Request, descriptors: Vec<OwnedFd>) -> Result<Reply, VelodError> {
        let mut state = self.state.lock();
        let response = match request {
            Request::Draft(request) => {
                return Ok(self.net.drafts.handle(&mut self.draft.lock(), &mut state, request));
            }
            Request::MetadataPutMany(table, entries) => {
                state.metadata.extend(entries.into_iter().map(|(key, value)| ((table.clone(), key), value)));
                Response::Done
            }
            Request::IdleDrafts => Response::List(Vec::new()),
            Request::Stat(_) | Request::Open { .. } if state.fails_reads => {
                return Err(refused(ErrorCode::Io, "the read has failed"));
            }
            Request::Stat(blobs) | Request::StatPresent(blobs) | Request::Touch(blobs) => {
                Response::Stats(blobs.iter().map(|blob| state.stat(blob)).collect())
            }
            Request::List { after, limit } => {
                let ids = state.blobs.keys().filter(|id| after.is_none_or(|after| **id > after));
                let list = ids.filter_map(|id| Some((*id, state.stat(id)?)));
                Response::List(list.take(limit as usize).collect())
            }
            Request::Resolve(prefix) => {
                Response::Ids(state.blobs.keys().filter(|id| prefix.matches(id)).copied().collect())
            }
            Request::Open { blob, .. } => {
                let content =
                    state.blobs.get(&blob).ok_or_else(|| refused(ErrorCode::NotFound, "no such blob"))?;
                let mut file = tempfile::tempfile().expect("a file");
                file.write_all(b"before").and_then(|()| file.write_all(content)).expect("written");
                let size_bytes = content.len() as u64;
                let opened = Response::Opened { offset_bytes: 6, size_bytes, complete: true };
                return Ok((opened, vec![file.into()]));
            }
            Request::Demand { blob, .. } => match state.blobs.contains_key(&blob) {
                true => Response::Done,
                false => return Err(refused(ErrorCode::TimedOut, "it has not come yet")),
            },
            Request::Outboard { blob } => {
                return Ok(drafts::outboard(state.blobs.get(&blob).map_or(&[], |content| content)));
            }
            Request::IndexPack(_) | Request::EvictLast(_) => Response::Done,
            Request::Ingest { expected } => {
                let mut content = Vec::new();
                let descriptor = descriptors.into_iter().next().expect("a descriptor");
                drop(state);
                std::fs::File::from(descriptor).read_to_end(&mut content).expect("read");
                if BlobId::of(&content) != expected {
                    return Err(refused(ErrorCode::Mismatch, "another hash"));
                }
                let blob = self.state.lock().store(&content);
                Response::Ingested(vec![Ingested { blob, size_bytes: content.len() as u64 }])
            }
            Request::IngestSized { size_bytes } | Request::Adopt { size_bytes } => {
                let mut content = Vec::new();
                let descriptor = descriptors.into_iter().next().expect("a descriptor");
                drop(state);
                std::fs::File::from(descriptor).read_to_end(&mut content).expect("read");
                if content.len() as u64 != size_bytes {
                    return Err(refused(ErrorCode::Conflict, "another length"));
                }
                let blob = self.state.lock().store(&content);
                Response::Ingested(vec![Ingested { blob, size_bytes }])
            }
            Request::Pull { roots, sources, tables_only, priority, sizes, .. } => {
                let job = 100 + state.jobs.len() as u64;
                if tables_only {
                    state.tables_only.insert(job);
                }
                state.last_pull = (priority, sizes);
                let missing: Vec<BlobId> = roots
                    .iter()
                    .map(|root| root.blob)
                    .filter(|blob| !state.blobs.contains_key(blob))
                    .collect();
                let initial = if missing.is_empty() { JobState::Complete } else { JobState::Waiting };
                let status = JobStatus::new(job, roots, initial, missing);
                state.jobs.insert(job, status);
                state.sources.insert(job, sources.into_iter().collect());
                Response::Job(job)
            }
            Request::AddSources { job, sources, .. } => {
                state.sources.entry(job).or_default().extend(sources);
                *state.add_sources_calls.entry(job).or_default() += 1;
                Response::Done
            }
            Request::Cancel { job } => match state.jobs.get_mut(&job) {
                Some(status) => {
                    status.state = JobState::Cancelled;
                    Response::Done
                }
                None => return Err(refused(ErrorCode::NotFound, "no such job")),
            },
            Request::Jobs => Response::Jobs(state.jobs.values().cloned().collect()),
            Request::Pin { root, pinned } => {
                if pinned {
                    state.pins.insert(root)
                } else {
                    state.pins.remove(&root)
                };
                Response::Done
            }
            Request::SetPolicyPin { root, kept } => {
                if kept {
                    state.kept.insert(root)
                } else {
                    state.kept.remove(&root)
                };
                Response::Done
            }
            Request::PolicyPins => Response::Pins(state.kept.iter().copied().collect()),
            Request::SetUploadPins { blobs, pinned } => {
                state.upload_pins.retain(|blob| !blobs.contains(blob));
                state.upload_pins.extend(blobs.into_iter().filter(|_| pinned));
                Response::Done
            }
            Request::UploadPins { .. } => Response::Ids(state.upload_pins.iter().copied().collect()),
            Request::Held(blobs) => {
                Response::Ids(blobs.into_iter().filter(|blob| state.held.contains(blob)).collect())
            }
            Request::AddOwner(root, _) => {
                state.pins.insert(root);
                Response::Done
            }
            Request::ReleaseOwner(root, _) => {
                state.pins.remove(&root);
                Response::Done
            }
            Request::OwnersOf(_) | Request::OwnedRoots(_) | Request::RetiredRoots(_) => {
                Response::Owned(Vec::new())
            }
            Request::Locate(blobs) => {
                let locate = |file| {
                    state.blobs.contains_key(&file).then_some(velo_socket::StoredFile { file, used_ms: None })
                };
                Response::Files(blobs.into_iter().map(locate).collect())
            }
            Request::BeginTemporaryRoot => Response::Done,
            Request::Evict { blobs, .. } | Request::ReleaseAdded(blobs) => {
                let State { blobs: stored, upload_pins, .. } = &mut *state;
                stored.retain(|blob, _| !blobs.contains(blob) || upload_pins.contains(blob));
                Response::Removed { blobs: 0, bytes: 0, kept: 0 }
            }
            Request::Pins => Response::Pins(state.pins.iter().copied().collect()),
            Request::Status => Response::Status(Box::new(Status {
                counters: ["blobs_total", "store_committed_total"]
                    .map(|name| (name.to_owned(), state.blobs.len() as u64))
                    .into(),
                gauges: state.gauges.clone(),
                ..Status::default()
            })),
            Request::CountContent => Response::Counts(vec![state.blobs.len() as u64]),
            Request::SetMembers(members) => {
                state.members = members;
                Response::Done
            }
            Request::SetRevoked(nodes) => {
                state.revoked = nodes;
                Response::Done
            }
            Request::SetDrained(drained) => {
                state.drained = drained;
                Response::Done
            }
            Request::ReloadIdentity => {
                state.reloads += 1;
                Response::Done
            }
            Request::SetAttribute(attribute, id, Some(value)) => {
                state.metadata.insert((attribute.table().into(), id.to_string().into()), value.into());
                Response::Done
            }
            Request::MetadataGet { table, key } => {
                Response::MetadataValue(state.metadata.get(&(table, key)).cloned())
            }
            Request::MetadataPut { table, key, value, .. } => {
                match value {
                    Some(value) => state.metadata.insert((table, key), value),
                    None => state.metadata.remove(&(table, key)),
                };
                Response::Done
            }
            Request::MetadataScan { table, after, limit } => {
                let entries = state
                    .metadata
                    .iter()
                    .filter(|((of, key), _)| *of == table && after.as_ref().is_none_or(|after| key > after));
                let page = entries.map(|((_, key), value)| (key.clone(), value.clone()));
                Response::MetadataEntries(page.take(limit as usize).collect())
            }
            Request::Hold(blobs) if blobs.is_empty() => Response::Done,
            Request::Awaited => Response::Awaited(0, Vec::new()),
            other => panic!("the tests' velod does not know {other:?}"),
        };
        Ok((response, Vec::new()))
    }
}

impl Link for Fake {
    fn dedicated(&self) -> Arc<dyn Link> {
        Arc::new(Self { draft: Arc::default(), ..self.clone() })
    }

    fn request(
        &self,
        request: Request,
        descriptors: Vec<OwnedFd>,
    ) -> BoxFuture<'_, Result<Reply, VelodError>> {
        Box::pin(async move {
            match request {
                Request::Call { node, payload, timeout_ms } => {
                    self.call(node, payload, timeout_ms).await.map(|response| (response, Vec::new()))
                }
                request => {
                    let velod = self.clone();
                    let pending = velo_runtime::spawn_blocking(move || velod.handle(request, descriptors));
                    pending.await.expect("no panic")
                }
            }
        })
    }

    fn watch(&self, job: JobId, _: u32) -> BoxFuture<'_, Result<mpsc::Receiver<JobStatus>, VelodError>> {
        Box::pin(async move {
            let status = self.state.lock().jobs.get(&job).cloned();
            let status = status.ok_or_else(|| refused(ErrorCode::NotFound, "no such job"))?;
            let (statuses, receiver) = mpsc::channel(2);
            let done = JobStatus { state: JobState::Complete, ..status.clone() };
            statuses.send(status).await.expect("room");
            statuses.send(done).await.expect("room");
            Ok(receiver)
        })
    }

    fn serve(&self) -> BoxFuture<'_, Result<mpsc::Receiver<Incoming>, VelodError>> {
        Box::pin(async move {
            let (calls, receiver) = mpsc::channel(64);
            self.net.serving.lock().insert(self.node, calls);
            Ok(receiver)
        })
    }
}
