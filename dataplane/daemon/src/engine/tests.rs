//! The engine with workers that a test plays.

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

/// Sessions that exist in what is asked of them.
#[derive(Clone, Default)]
struct Asked(Arc<Mutex<Recorded>>);

#[derive(Default)]
struct Recorded {
    blobs: Vec<BlobId>,
    streams: usize,
    /// The number of pieces in each have-map.
    pieces: Vec<u64>,
}

impl Peers for Asked {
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
struct Played {
    commands: Consumer<Command>,
    events: Producer<WorkerEvent>,
}

struct Bench {
    engine: Engine,
    handle: EngineHandle,
    workers: Vec<Played>,
    asked: Asked,
    _dir: TempDir,
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.engine.tasks.close();
    }
}

impl Bench {
    fn new(workers: usize) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let (store, _) = Store::open(StoreOptions::new(dir.path())).expect("opens");
        let sleeper = Sleeper::new().expect("descriptors");
        let me = NodeId::from_bytes([1; 32]);
        let shared = Arc::new(Shared::new(me, sleeper.waker(), Arc::new(Metrics::default())));
        let played = (0..workers).map(|_| {
            let own = Sleeper::new().expect("descriptors");
            let (commands, received) = ring(64, own.waker());
            let (events, heard) = ring(64, sleeper.waker());
            let port = WorkerPort { commands, late: VecDeque::new(), events: heard };
            (port, Played { commands: received, events })
        });
        let (ports, workers) = played.unzip();
        let asked = Asked::default();
        let engine = Engine::new(Parts {
            settings: Settings { streams_per_peer: 2, compress: false },
            sessions: Box::new(asked.clone()),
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
        Self { engine, handle: EngineHandle::new(shared), workers, asked, _dir: dir }
    }

    /// Reports a session with the peer.
    fn connect(&self) {
        let keying = PathKeying { secret: PathSecret([7; 32]), trusted: false };
        let address = "127.0.0.1:7440".parse().expect("an address");
        self.handle.session_event(SessionEvent::Up { node: PEER, address, incoming: false, keying });
    }

    /// Turns until something is so.
    fn until<T>(&mut self, what: &str, mut so: impl FnMut(&mut Self) -> Option<T>) -> T {
        let end = Instant::now() + Duration::from_secs(30);
        loop {
            assert!(self.engine.turn(), "it has ended");
            if let Some(found) = so(self) {
                return found;
            }
            assert!(Instant::now() < end, "never: {what}");
            std::thread::yield_now();
        }
    }

    /// The next read that a worker is given; what else it is told goes into the second.
    fn read(&mut self, worker: usize, others: &mut Vec<Command>) -> (PathId, u64) {
        self.until("a read", |bench| {
            while let Some(command) = bench.workers[worker].commands.pop() {
                match command {
                    Command::Read(path, read, _) => return Some((path, read.tag)),
                    other => others.push(other),
                }
            }
            None
        })
    }

    /// A path to the peer that carries already.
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

    /// Has a small blob asked for that the peer has.
    fn want(&mut self, content: &[u8]) {
        let (blob, size) = (BlobId::of(content), Some(content.len() as u64));
        let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
        let request = PullRequest { roots, sizes: vec![size], sources: vec![PEER], ..PullRequest::default() };
        self.handle.pull(request).expect("a job");
        self.until("the peer is asked", |bench| {
            bench.asked.0.lock().expect("no panic").blobs.contains(&blob).then_some(())
        });
        let message =
            PeerMessage::Have { blob, size_bytes: size, have: PieceSet::full(1), holes: PieceSet::new(1) };
        self.handle.session_event(SessionEvent::Message { node: PEER, message });
    }
}

#[test]
fn a_queue_pair_that_refuses_a_read_gets_no_more_and_the_peer_is_not_blamed() {
    let mut bench = Bench::new(3);
    bench.connect();
    bench.until("the session is up", |bench| bench.engine.peer(PEER).up.then_some(()));
    let (first, second, stream) = (101, 102, 103);
    bench.add_path(first, 1, Fabric::Rdma);
    bench.add_path(second, 2, Fabric::Rdma);

    let (mut told, mut others) = (Vec::new(), Vec::new());
    bench.want(b"one");
    let (path, tag) = bench.read(1, &mut told);
    assert_eq!(path, first);
    // Its queue pair has failed, and takes its time to be destroyed: `PathClosed` does not come.
    bench.refuse(1, path, tag);
    assert_eq!(bench.read(2, &mut others), (second, tag), "the same read goes over the other");
    bench.want(b"two");
    let (path, next) = bench.read(2, &mut others);
    assert_eq!(path, second, "with nothing outstanding the first would come first");
    bench.until("it is closed", |bench| {
        told.extend(std::iter::from_fn(|| bench.workers[1].commands.pop()));
        (!told.is_empty()).then_some(())
    });
    assert!(matches!(told[..], [Command::Close(101)]), "{told:?}");

    // The last one goes: streams are asked for at once, and carry both.
    bench.refuse(2, second, tag);
    bench.refuse(2, second, next);
    bench.until("streams", |bench| (bench.asked.0.lock().expect("no panic").streams == 2).then_some(()));
    bench.add_path(stream, 0, Fabric::Tcp);
    let mut tags = [bench.read(0, &mut others).1, bench.read(0, &mut others).1];
    tags.sort_unstable();
    assert_eq!(tags, [tag, next]);
    let counters = bench.engine.planner.counters();
    assert_eq!((counters.retries, counters.stalls), (0, 0), "the planner leaves a healthy peer alone");
}

#[test]
fn a_peer_hears_of_a_stored_blob_that_a_job_has_not_opened_yet() {
    let mut bench = Bench::new(1);
    bench.connect();
    let blob = bench.engine.store.ingest_sized(&mut &b"here"[..], 4).expect("room").blob;
    // The engine takes both in one turn, so the question comes before the store is asked.
    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
    bench.handle.pull(PullRequest { roots, ..PullRequest::default() }).expect("a job");
    let message = PeerMessage::Interest { blobs: vec![blob] };
    bench.handle.session_event(SessionEvent::Message { node: PEER, message });
    bench.until("the peer hears of its piece", |bench| {
        (bench.asked.0.lock().expect("no panic").pieces.last() == Some(&1)).then_some(())
    });
}

#[test]
fn what_nobody_has_is_looked_for_in_turns_and_keeps_nobody_waiting() {
    let mut bench = Bench::new(1);
    bench.connect();
    let blob = |number: u32| BlobId::of(&number.to_le_bytes());
    let roots = |of: std::ops::Range<u32>| {
        of.map(|number| ObjectId { kind: ObjectKind::Blob, blob: blob(number) }).collect()
    };
    // More than are looked for at a time.
    const LOST: u32 = 1_500;
    let request = |roots| PullRequest { roots, sources: vec![PEER], ..PullRequest::default() };
    bench.handle.pull(request(roots(0..LOST))).expect("a job");
    // The engine's time goes on faster than that of the test.
    let mut later_us = 0;
    let mut turns_until = |bench: &mut Bench, what: &str, asked: &dyn Fn(&[BlobId]) -> bool| {
        bench.until(what, |bench| {
            let now = bench.engine.now() + later_us;
            if !bench.engine.active.iter().any(|blob| bench.engine.wants[blob].stage == Stage::Opening) {
                later_us += 600_000;
                bench.engine.look_at_turns(now);
                bench.engine.activate(now);
            }
            asked(&bench.asked.0.lock().expect("no panic").blobs).then_some(())
        });
    };
    turns_until(&mut bench, "as many are looked for as may be", &|asked| asked.len() >= 1_024);
    // Another job comes: its first turn is the next one.
    bench.handle.pull(request(roots(LOST..LOST + 1))).expect("a job");
    let before = bench.asked.0.lock().expect("no panic").blobs.len();
    turns_until(&mut bench, "the other job's blob is asked for", &|asked| asked.contains(&blob(LOST)));
    let asked = bench.asked.0.lock().expect("no panic").blobs.len();
    assert!(asked <= before + 3 * 128, "{asked} blobs were asked for before it, {before} when it came");
    turns_until(&mut bench, "each has its turn", &|asked| {
        asked.iter().collect::<std::collections::HashSet<_>>().len() > LOST as usize
    });
}

#[test]
fn one_damaged_file_does_not_put_its_holder_out() {
    let mut bench = Bench::new(1);
    bench.connect();
    let damaged = |content: &[u8], index| Blame {
        node: PEER,
        blob: BlobId::of(content),
        accusation: Accusation::Piece { index },
    };
    let is_out = |bench: &Bench| bench.engine.quarantine.of(&PEER).is_some();
    bench.want(b"one");
    for index in 0..10 {
        bench.engine.blame(1, Some(damaged(b"one", index)));
    }
    assert!(!is_out(&bench));
    for content in [&b"two"[..], b"three"] {
        bench.want(content);
        bench.engine.blame(1, Some(damaged(content, 0)));
    }
    assert!(is_out(&bench), "three damaged files are too many");
}
