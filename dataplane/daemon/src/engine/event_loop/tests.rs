//! Unit tests of the engine with fake workers and sessions.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;
use velo_config::Fabric;
use velo_fabric::packet::protocol::seal::PathSecret;
use velo_fabric::pool::Pool;
use velo_fabric::ring::{Consumer, Producer, Sleeper, ring};
use velo_fabric::{PathId, ReadError};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind, PieceSet};
use velo_store::{Store, StoreOptions};
use velo_swarm::{Accusation, Blame, Limits, Planner};

use super::{Engine, Timers};
use crate::engine::calibration::Calibrator;
use crate::engine::channel::Channel;
use crate::engine::handle::{EngineHandle, Shared};
use crate::engine::inbox::Input;
use crate::engine::job::PullRequest;
use crate::engine::peers::Peers;
use crate::engine::store_tasks;
use crate::engine::swarm::Swarm;
use crate::engine::transfers::{Transfers, WAITING_AFTER_US};
use crate::engine::transport::{LocalFabrics, Transport, Workers};
use crate::engine::verifiers::Verifiers;
use crate::engine::wants::Stage;
use crate::metrics::Metrics;
use crate::session::{PathKeying, PeerMessage, SessionEvent};
use crate::worker::{Command, WorkerEvent};

const PEER: NodeId = NodeId::from_bytes([2; 32]);

/// Ranks: queue pairs come before streams.
const RDMA: u8 = 0;
const TCP: u8 = 1;

/// Fake sessions that record the engine's calls.
#[derive(Clone, Default)]
struct FakeSessions(Arc<Mutex<Recorded>>);

#[derive(Default)]
struct Recorded {
    blobs: Vec<BlobId>,
    streams: usize,
    /// The number of pieces in each have-map.
    pieces: Vec<u64>,
    /// The zones on the way to the peer. All have a limit.
    route: Vec<String>,
    credit_requests: Vec<String>,
    is_drained: bool,
}

impl Peers for FakeSessions {
    fn connect(&self, _: NodeId) {}

    fn send(&self, _: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Interest { blobs } => self.0.lock().blobs.extend(blobs),
            PeerMessage::Have { have, .. } => self.0.lock().pieces.push(have.count()),
            _ => {}
        }
    }

    fn open_streams(&self, _: NodeId, count: usize) {
        self.0.lock().streams += count;
    }

    fn zones_to(&self, _: &NodeId) -> Vec<String> {
        self.0.lock().route.clone()
    }

    fn members_version(&self) -> u64 {
        self.0.lock().route.len() as u64
    }

    fn is_drained(&self, _: &NodeId) -> bool {
        self.0.lock().is_drained
    }

    fn is_limited(&self, _: &str) -> bool {
        true
    }

    fn request_credit(&self, zone: String) {
        self.0.lock().credit_requests.push(zone);
    }
}

/// The worker's end of its rings.
struct FakeWorker {
    commands: Consumer<Command>,
    events: Producer<WorkerEvent>,
}

struct Fixture {
    engine: Engine,
    handle: EngineHandle,
    workers: Vec<FakeWorker>,
    recorded: FakeSessions,
    store: Store,
    _dir: TempDir,
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.engine.tasks.close();
    }
}

impl Fixture {
    fn new(workers: usize) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let (store, _) = Store::open(StoreOptions::new(dir.path())).expect("open the store");
        let sleeper = Sleeper::new().expect("descriptors");
        let local_node = NodeId::from_bytes([1; 32]);
        let shared = Arc::new(Shared::new(local_node, sleeper.waker(), Arc::new(Metrics::default())));
        let fakes = (0..workers).map(|_| {
            let worker_sleeper = Sleeper::new().expect("descriptors");
            let (commands, received) = ring(64, worker_sleeper.waker());
            let (events, consumer) = ring(64, sleeper.waker());
            let channel = Channel::new(commands, consumer);
            (channel, FakeWorker { commands: received, events })
        });
        let (channels, workers) = fakes.unzip();
        let recorded = FakeSessions::default();
        let sessions = Arc::new(recorded.clone());
        let send = {
            let shared = shared.clone();
            move |result| shared.inbox.push(Input::StoreResult(Box::new(result)))
        };
        let tasks = store_tasks::start(1, &store, send).expect("a thread");
        let planner = Planner::new(local_node, Limits::default(), 1);
        let engine = Engine {
            transfers: Transfers::new(
                store.clone(),
                tasks.clone(),
                crate::devices::Devices::new(1, None),
                shared.clone(),
            ),
            swarm: Swarm::new(planner, sessions.clone(), tasks.clone(), shared.clone()),
            transport: Transport::new(
                Workers::new(channels, 1, 8),
                LocalFabrics {
                    stall_timeout_us: 2_000_000,
                    packets: Vec::new(),
                    rdma: None,
                    tcp_rank: TCP,
                    streams_per_peer: 2,
                },
                Calibrator::disabled(),
                Pool::new(16 << 20).expect("memory"),
                sessions,
                shared.metrics.clone(),
            ),
            verifiers: Verifiers::new(Vec::new(), crate::verify::Written::new(sleeper.waker())),
            tasks,
            shared: shared.clone(),
            sleeper,
            coding: crate::coding::RequestPolicy::new(false, &[]),
            encoder: Arc::new(crate::coding::Encoder::new(0, &[], || Duration::ZERO, shared.metrics.clone())),
            timers: Timers::default(),
            max_streams_per_peer: 2,
        };
        Self { engine, handle: EngineHandle::new(shared), workers, recorded, store, _dir: dir }
    }

    /// Reports a session with the peer.
    fn connect(&self) {
        let keying = PathKeying { secret: PathSecret([7; 32]), trusted: false };
        let address = "127.0.0.1:7440".parse().expect("an address");
        self.handle.session_event(SessionEvent::Up { node: PEER, address, incoming: false, keying });
    }

    /// Steps the engine until `condition` returns a value.
    fn step_until<T>(&mut self, description: &str, mut condition: impl FnMut(&mut Self) -> Option<T>) -> T {
        let deadline = Instant::now() + Duration::from_secs(30);
        loop {
            assert!(self.engine.step(), "the engine stopped unexpectedly");
            if let Some(value) = condition(self) {
                return value;
            }
            assert!(Instant::now() < deadline, "timed out waiting for: {description}");
            std::thread::yield_now();
        }
    }

    /// Returns the next read sent to a worker. Other commands are appended to `other_commands`.
    fn next_read(&mut self, worker: usize, other_commands: &mut Vec<Command>) -> (PathId, u64) {
        self.step_until("a read", |fixture| {
            while let Some(command) = fixture.workers[worker].commands.pop() {
                match command {
                    Command::Read(path, read, _) => return Some((path, read.tag)),
                    other => other_commands.push(other),
                }
            }
            None
        })
    }

    /// Adds a usable path to the peer.
    fn add_path(&mut self, worker: usize, fabric: Fabric) -> PathId {
        let rank = if fabric == Fabric::Rdma { RDMA } else { TCP };
        self.engine.transport.add_fake_path(PEER, worker, fabric, rank)
    }

    fn fail_read(&mut self, worker: usize, path: PathId, tag: u64) {
        let event = WorkerEvent::Failed { path, tag, error: ReadError::PathClosed };
        self.workers[worker].events.push(event).expect("free space");
    }

    /// Starts a job for a small blob, and lets the peer announce it.
    fn start_pull(&mut self, content: &[u8]) {
        let blob = BlobId::of(content);
        let size = Some(content.len() as u64);
        let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
        let request = PullRequest { roots, sizes: vec![size], sources: vec![PEER], ..PullRequest::default() };
        self.handle.pull(request).expect("a job");
        self.step_until("the subscription is sent", |fixture| {
            fixture.recorded.0.lock().blobs.contains(&blob).then_some(())
        });
        let message =
            PeerMessage::Have { blob, size_bytes: size, have: PieceSet::full(1), holes: PieceSet::new(1) };
        self.handle.session_event(SessionEvent::Message { node: PEER, message });
    }
}

#[test]
fn queue_pair_failure_reroutes_reads_without_penalising_the_peer() {
    let mut fixture = Fixture::new(3);
    fixture.connect();
    fixture.step_until("the session is up", |fixture| fixture.engine.swarm.is_up(&PEER).then_some(()));
    let first = fixture.add_path(1, Fabric::Rdma);
    let second = fixture.add_path(2, Fabric::Rdma);

    let mut commands = Vec::new();
    let mut other_commands = Vec::new();
    fixture.start_pull(b"one");
    let (path, tag) = fixture.next_read(1, &mut commands);
    assert_eq!(path, first);
    // The queue pair has failed but is slow to be destroyed, so no `PathClosed` arrives.
    fixture.fail_read(1, path, tag);
    assert_eq!(
        fixture.next_read(2, &mut other_commands),
        (second, tag),
        "the read must be retried on the second path"
    );
    fixture.start_pull(b"two");
    let (path, next) = fixture.next_read(2, &mut other_commands);
    assert_eq!(path, second, "the broken path must be skipped although it is idle");
    fixture.step_until("the broken path is closed", |fixture| {
        commands.extend(std::iter::from_fn(|| fixture.workers[1].commands.pop()));
        (!commands.is_empty()).then_some(())
    });
    assert!(matches!(commands[..], [Command::Close(closed)] if closed == first), "{commands:?}");

    // The last queue pair fails. Streams are requested immediately and carry both reads.
    fixture.fail_read(2, second, tag);
    fixture.fail_read(2, second, next);
    fixture.step_until("streams", |fixture| (fixture.recorded.0.lock().streams == 2).then_some(()));
    fixture.add_path(0, Fabric::Tcp);
    let mut tags = [fixture.next_read(0, &mut other_commands).1, fixture.next_read(0, &mut other_commands).1];
    tags.sort_unstable();
    assert_eq!(tags, [tag, next]);
    let counters = fixture.engine.swarm.planner.counters();
    assert_eq!((counters.retries, counters.stalls), (0, 0), "the planner must not penalise the peer");
}

#[test]
fn a_stored_blob_is_announced_even_if_its_job_has_not_opened_it() {
    let mut fixture = Fixture::new(1);
    fixture.connect();
    let blob = fixture.store.ingest_sized(&mut &b"here"[..], 4).expect("free space").blob;
    // The engine handles both inputs in one iteration, so the interest arrives before the store lookup.
    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
    fixture.handle.pull(PullRequest { roots, ..PullRequest::default() }).expect("a job");
    let message = PeerMessage::Interest { blobs: vec![blob] };
    fixture.handle.session_event(SessionEvent::Message { node: PEER, message });
    fixture.step_until("the piece is announced", |fixture| {
        (fixture.recorded.0.lock().pieces.last() == Some(&1)).then_some(())
    });
}

#[test]
fn unavailable_blobs_rotate_and_do_not_block_other_jobs() {
    let mut fixture = Fixture::new(1);
    fixture.connect();
    let blob = |number: u32| BlobId::of(&number.to_le_bytes());
    let roots = |range: std::ops::Range<u32>| {
        range.map(|number| ObjectId { kind: ObjectKind::Blob, blob: blob(number) }).collect()
    };
    // More than the limit of blobs without a source.
    const UNAVAILABLE: u32 = 1_500;
    let request = |roots| PullRequest { roots, sources: vec![PEER], ..PullRequest::default() };
    fixture.handle.pull(request(roots(0..UNAVAILABLE))).expect("a job");
    // The engine's time runs faster than real time.
    let mut clock_offset_us = 0;
    let mut rotate_until = |fixture: &mut Fixture,
                            description: &str,
                            recorded: &dyn Fn(&[BlobId]) -> bool| {
        fixture.step_until(description, |fixture| {
            let now = fixture.engine.shared.clock.now() + clock_offset_us;
            let Engine { transfers, swarm, .. } = &mut fixture.engine;
            if !transfers.wants().admitted().any(|blob| transfers.wants().stage(blob) == Some(Stage::Opening))
            {
                clock_offset_us += 600_000;
                transfers.find_sourceless(now, swarm);
                transfers.admit_queued(now, swarm);
            }
            recorded(&fixture.recorded.0.lock().blobs).then_some(())
        });
    };
    rotate_until(&mut fixture, "the sourceless limit is reached", &|recorded| recorded.len() >= 1_024);
    // A new job is admitted in the next round.
    fixture.handle.pull(request(roots(UNAVAILABLE..UNAVAILABLE + 1))).expect("a job");
    let before = fixture.recorded.0.lock().blobs.len();
    rotate_until(&mut fixture, "the second job's blob is requested", &|recorded| {
        recorded.contains(&blob(UNAVAILABLE))
    });
    let recorded = fixture.recorded.0.lock().blobs.len();
    assert!(
        recorded <= before + 3 * 128,
        "second job admitted late: requested blobs grew from {before} to {recorded}"
    );
    rotate_until(&mut fixture, "every blob was admitted", &|recorded| {
        recorded.iter().collect::<std::collections::HashSet<_>>().len() > UNAVAILABLE as usize
    });
}

#[test]
fn one_damaged_file_does_not_quarantine_its_holder() {
    let mut fixture = Fixture::new(1);
    fixture.connect();
    let damaged = |content: &[u8], index| Blame {
        node: PEER,
        blob: BlobId::of(content),
        accusation: Accusation::Piece { index },
    };
    let is_quarantined = |fixture: &Fixture| fixture.engine.swarm.is_quarantined(&PEER);
    fixture.start_pull(b"one");
    for index in 0..10 {
        fixture.engine.transfers.blame(1, &mut fixture.engine.swarm, damaged(b"one", index));
    }
    assert!(!is_quarantined(&fixture));
    for content in [&b"two"[..], b"three"] {
        fixture.start_pull(content);
        fixture.engine.transfers.blame(1, &mut fixture.engine.swarm, damaged(content, 0));
    }
    assert!(is_quarantined(&fixture), "three damaged files are too many");
}

#[test]
fn a_source_is_limited_once_its_zone_is_known() {
    let mut fixture = Fixture::new(1);
    fixture.connect();
    fixture.step_until("the session is up", |fixture| fixture.engine.swarm.is_up(&PEER).then_some(()));
    fixture.add_path(0, Fabric::Tcp);
    fixture.start_pull(b"one");
    fixture.next_read(0, &mut Vec::new());

    fixture.recorded.0.lock().route.push("eu".to_owned());
    fixture.start_pull(b"two");
    let zone =
        fixture.step_until("credit is requested", |fixture| fixture.recorded.0.lock().credit_requests.pop());
    assert_eq!(zone, "eu");
}

#[test]
fn a_drained_peer_is_the_last_resort() {
    let mut fixture = Fixture::new(1);
    fixture.recorded.0.lock().is_drained = true;
    fixture.connect();
    let started_at = fixture.engine.shared.clock.now();
    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"only copy") }];
    fixture.handle.pull(PullRequest { roots, ..PullRequest::default() }).expect("a job");
    fixture.step_until("the peer is asked", |fixture| fixture.recorded.0.lock().blobs.pop());
    assert!(fixture.engine.shared.clock.now() >= started_at + WAITING_AFTER_US);
}
