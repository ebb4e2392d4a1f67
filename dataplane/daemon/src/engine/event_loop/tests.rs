//! Unit tests of the engine with fake workers and sessions.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use velo_config::Fabric;
use velo_fabric::packet::protocol::seal::PathSecret;
use velo_fabric::pool::Pool;
use velo_fabric::ring::{Consumer, Producer, Sleeper, ring};
use velo_fabric::{PathId, ReadError};
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind, PieceSet};
use velo_store::{Store, StoreOptions};
use velo_swarm::{Accusation, Blame, Limits, Planner};

use super::core::{Engine, Parts, Settings, WorkerPort};
use super::handle::{EngineHandle, PullRequest, Shared};
use super::peers::{PathPlace, PathSet, PeerPath, Peers};
use super::task::TaskQueue;
use super::want::Stage;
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
}

impl Peers for FakeSessions {
    fn connect(&self, _: NodeId) {}

    fn send(&self, _: NodeId, message: PeerMessage) {
        match message {
            PeerMessage::Interest { blobs } => self.0.lock().expect("no panic").blobs.extend(blobs),
            PeerMessage::Have { have, .. } => self.0.lock().expect("no panic").pieces.push(have.count()),
            _ => {}
        }
    }

    fn open_streams(&self, _: NodeId, count: usize) {
        self.0.lock().expect("no panic").streams += count;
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
        let (store, _) = Store::open(StoreOptions::new(dir.path())).expect("opens");
        let sleeper = Sleeper::new().expect("descriptors");
        let me = NodeId::from_bytes([1; 32]);
        let shared = Arc::new(Shared::new(me, sleeper.waker(), Arc::new(Metrics::default())));
        let fakes = (0..workers).map(|_| {
            let own = Sleeper::new().expect("descriptors");
            let (commands, received) = ring(64, own.waker());
            let (events, consumer) = ring(64, sleeper.waker());
            let port = WorkerPort { commands, late: VecDeque::new(), events: consumer };
            (port, FakeWorker { commands: received, events })
        });
        let (ports, workers) = fakes.unzip();
        let recorded = FakeSessions::default();
        let engine = Engine::new(Parts {
            settings: Settings { streams_per_peer: 2, compress: false },
            sessions: Box::new(recorded.clone()),
            planner: Planner::new(me, Limits::default(), 1),
            pool: Pool::new(16 << 20).expect("memory"),
            tasks: TaskQueue::start(1, &store, &shared).expect("a thread"),
            copy_tasks: TaskQueue::start(0, &store, &shared).expect("no thread"),
            pair_tasks: TaskQueue::start(0, &store, &shared).expect("no thread"),
            workers: ports,
            tcp_workers: 1,
            packets: Vec::new(),
            rdma: None,
            tcp_rank: TCP,
            choice: super::choice::Choice::off(),
            verifiers: Vec::new(),
            packet_paths_max: 8,
            store,
            sleeper,
            shared: shared.clone(),
        });
        Self { engine, handle: EngineHandle::new(shared), workers, recorded, _dir: dir }
    }

    /// Reports a session with the peer.
    fn connect(&self) {
        let keying = PathKeying { secret: PathSecret([7; 32]), trusted: false };
        let address = "127.0.0.1:7440".parse().expect("an address");
        self.handle.session_event(SessionEvent::Up { node: PEER, address, incoming: false, keying });
    }

    /// Steps the engine until `condition` returns a value.
    fn until<T>(&mut self, description: &str, mut condition: impl FnMut(&mut Self) -> Option<T>) -> T {
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            assert!(self.engine.turn(), "it has ended");
            if let Some(found) = condition(self) {
                return found;
            }
            assert!(Instant::now() < end, "never: {description}");
            std::thread::yield_now();
        }
    }

    /// Returns the next read sent to a worker. Other commands are appended to `others`.
    fn read(&mut self, worker: usize, others: &mut Vec<Command>) -> (PathId, u64) {
        self.until("a read", |fixture| {
            while let Some(command) = fixture.workers[worker].commands.pop() {
                match command {
                    Command::Read(path, read, _) => return Some((path, read.tag)),
                    other => others.push(other),
                }
            }
            None
        })
    }

    /// Adds a usable path to the peer.
    fn add_path(&mut self, id: PathId, worker: usize, fabric: Fabric) {
        self.engine.paths.insert(id, PathPlace { worker, node: PEER, fabric });
        let rank = if fabric == Fabric::Rdma { RDMA } else { TCP };
        let peer = self.engine.peer(PEER);
        let (usable, refuses) = (true, false);
        peer.paths.push(PeerPath { id, reads: 0, most: 64, rank, usable, refuses, since: 0 });
        if fabric == Fabric::Rdma {
            peer.fabrics.sets.push(PathSet { fabric, rank, paths: vec![id], since: 0, proven: true });
        }
    }

    fn refuse(&mut self, worker: usize, path: PathId, tag: u64) {
        let event = WorkerEvent::Failed { path, tag, error: ReadError::PathClosed };
        self.workers[worker].events.push(event).expect("room");
    }

    /// Starts a job for a small blob, and lets the peer announce it.
    fn want(&mut self, content: &[u8]) {
        let (blob, size) = (BlobId::of(content), Some(content.len() as u64));
        let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
        let request = PullRequest { roots, sizes: vec![size], sources: vec![PEER], ..PullRequest::default() };
        self.handle.pull(request).expect("a job");
        self.until("the peer is asked", |fixture| {
            fixture.recorded.0.lock().expect("no panic").blobs.contains(&blob).then_some(())
        });
        let message =
            PeerMessage::Have { blob, size_bytes: size, have: PieceSet::full(1), holes: PieceSet::new(1) };
        self.handle.session_event(SessionEvent::Message { node: PEER, message });
    }
}

#[test]
fn a_queue_pair_that_refuses_a_read_gets_no_more_and_the_peer_is_not_blamed() {
    let mut fixture = Fixture::new(3);
    fixture.connect();
    fixture.until("the session is up", |fixture| fixture.engine.peer(PEER).up.then_some(()));
    let (first, second, stream) = (101, 102, 103);
    fixture.add_path(first, 1, Fabric::Rdma);
    fixture.add_path(second, 2, Fabric::Rdma);

    let (mut commands, mut others) = (Vec::new(), Vec::new());
    fixture.want(b"one");
    let (path, tag) = fixture.read(1, &mut commands);
    assert_eq!(path, first);
    // The queue pair has failed but is slow to be destroyed, so no `PathClosed` arrives.
    fixture.refuse(1, path, tag);
    assert_eq!(fixture.read(2, &mut others), (second, tag), "the same read goes over the other");
    fixture.want(b"two");
    let (path, next) = fixture.read(2, &mut others);
    assert_eq!(path, second, "with nothing outstanding the first would come first");
    fixture.until("it is closed", |fixture| {
        commands.extend(std::iter::from_fn(|| fixture.workers[1].commands.pop()));
        (!commands.is_empty()).then_some(())
    });
    assert!(matches!(commands[..], [Command::Close(101)]), "{commands:?}");

    // The last queue pair fails. Streams are requested immediately and carry both reads.
    fixture.refuse(2, second, tag);
    fixture.refuse(2, second, next);
    fixture.until("streams", |fixture| {
        (fixture.recorded.0.lock().expect("no panic").streams == 2).then_some(())
    });
    fixture.add_path(stream, 0, Fabric::Tcp);
    let mut tags = [fixture.read(0, &mut others).1, fixture.read(0, &mut others).1];
    tags.sort_unstable();
    assert_eq!(tags, [tag, next]);
    let counters = fixture.engine.planner.counters();
    assert_eq!((counters.retries, counters.stalls), (0, 0), "the planner leaves a healthy peer alone");
}

#[test]
fn a_stored_blob_is_announced_even_if_its_job_has_not_opened_it() {
    let mut fixture = Fixture::new(1);
    fixture.connect();
    let blob = fixture.engine.store.ingest_sized(&mut &b"here"[..], 4).expect("room").blob;
    // The engine handles both inputs in one iteration, so the interest arrives before the store lookup.
    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
    fixture.handle.pull(PullRequest { roots, ..PullRequest::default() }).expect("a job");
    let message = PeerMessage::Interest { blobs: vec![blob] };
    fixture.handle.session_event(SessionEvent::Message { node: PEER, message });
    fixture.until("the peer hears of its piece", |fixture| {
        (fixture.recorded.0.lock().expect("no panic").pieces.last() == Some(&1)).then_some(())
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
    let mut later_us = 0;
    let mut rotate_until = |fixture: &mut Fixture,
                            description: &str,
                            recorded: &dyn Fn(&[BlobId]) -> bool| {
        fixture.until(description, |fixture| {
            let now = fixture.engine.now() + later_us;
            if !fixture.engine.active.iter().any(|blob| fixture.engine.wants[blob].stage == Stage::Opening) {
                later_us += 600_000;
                fixture.engine.look_at_turns(now);
                fixture.engine.activate(now);
            }
            recorded(&fixture.recorded.0.lock().expect("no panic").blobs).then_some(())
        });
    };
    rotate_until(&mut fixture, "as many are looked for as may be", &|recorded| recorded.len() >= 1_024);
    // A new job is admitted in the next round.
    fixture.handle.pull(request(roots(UNAVAILABLE..UNAVAILABLE + 1))).expect("a job");
    let before = fixture.recorded.0.lock().expect("no panic").blobs.len();
    rotate_until(&mut fixture, "the other job's blob is asked for", &|recorded| {
        recorded.contains(&blob(UNAVAILABLE))
    });
    let recorded = fixture.recorded.0.lock().expect("no panic").blobs.len();
    assert!(recorded <= before + 3 * 128, "{recorded} blobs were asked for before it, {before} when it came");
    rotate_until(&mut fixture, "each has its turn", &|recorded| {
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
    let is_quarantined = |fixture: &Fixture| fixture.engine.quarantine.get(&PEER).is_some();
    fixture.want(b"one");
    for index in 0..10 {
        fixture.engine.blame(1, Some(damaged(b"one", index)));
    }
    assert!(!is_quarantined(&fixture));
    for content in [&b"two"[..], b"three"] {
        fixture.want(content);
        fixture.engine.blame(1, Some(damaged(content, 0)));
    }
    assert!(is_quarantined(&fixture), "three damaged files are too many");
}
