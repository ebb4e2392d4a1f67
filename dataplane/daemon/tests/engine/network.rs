//! An in-process network without real sessions. Events and messages are delivered directly, and data streams
//! are plain TCP over loopback.

use std::collections::{HashMap, HashSet};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;
use velo_fabric::packet::protocol::seal::PathSecret;
use velo_object::{
    BlobId, EntryKind, NodeId, ObjectId, ObjectKind, PACKED_FILE_BYTES, SizedBlob, TreeBuilder,
};
use velo_socket::{JobId, JobState, JobStatus};
use velo_store::{Durability, Store, StoreOptions};
use velod::engine::{DataPlane, DataPlaneOptions, EngineHandle, Peers, PullRequest, RunningDataPlane};
use velod::session::{DataStream, PathKeying, PeerMessage, SessionEvent};

/// Receiver of a node's session events.
pub type Events = Arc<dyn Fn(SessionEvent) + Send + Sync>;

#[derive(Default)]
struct State {
    nodes: HashMap<NodeId, Events>,
    sessions: HashSet<(NodeId, NodeId)>,
}

/// All nodes.
#[derive(Clone, Default)]
pub struct Network {
    state: Arc<Mutex<State>>,
}

impl Network {
    pub fn join(&self, node: NodeId, events: Events) {
        self.state.lock().nodes.insert(node, events);
    }

    /// A node dies: all its sessions go down.
    pub fn leave(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.nodes.remove(&node);
        let peers: Vec<_> = state.sessions.iter().filter(|(a, _)| *a == node).map(|(_, b)| *b).collect();
        state.sessions.retain(|(a, b)| *a != node && *b != node);
        let events: Vec<_> = peers.iter().filter_map(|peer| state.nodes.get(peer).cloned()).collect();
        drop(state);
        for event in events {
            event(SessionEvent::Down { node, reason: "it is gone".into() });
        }
    }

    fn events(&self, node: &NodeId) -> Option<Events> {
        self.state.lock().nodes.get(node).cloned()
    }
}

fn address() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 7440))
}

/// One node's fake sessions.
pub struct FakeSessions {
    pub network: Network,
    pub node: NodeId,
}

impl Peers for FakeSessions {
    fn connect(&self, node: NodeId) {
        let network = self.network.clone();
        let me = self.node;
        std::thread::spawn(move || {
            let Some(own) = network.events(&me) else { return };
            let Some(other) = network.events(&node) else {
                return own(SessionEvent::Down { node, reason: "there is no such node".into() });
            };
            // The lock delays messages until both sides know that the session is up.
            let mut state = network.state.lock();
            if state.sessions.insert((node, me)) | state.sessions.insert((me, node)) {
                let keying = PathKeying { secret: PathSecret([7; 32]), trusted: false };
                let up = |node, incoming| SessionEvent::Up {
                    node,
                    address: address(),
                    incoming,
                    keying: keying.clone(),
                };
                own(up(node, false));
                other(up(me, true));
            }
        });
    }

    fn send(&self, node: NodeId, message: PeerMessage) {
        let state = self.network.state.lock();
        if !state.sessions.contains(&(self.node, node)) {
            return;
        }
        let Some(events) = state.nodes.get(&node).cloned() else { return };
        drop(state);
        events(SessionEvent::Message { node: self.node, message });
    }

    /// Nodes with numbers from 100 on are in another zone.
    fn distance(&self, node: &NodeId) -> u8 {
        let there = |node: &NodeId| node.as_bytes()[0] >= 100;
        if there(node) == there(&self.node) { 1 } else { 2 }
    }

    fn open_streams(&self, node: NodeId, count: usize) {
        let network = self.network.clone();
        let me = self.node;
        std::thread::spawn(move || {
            let (Some(own), Some(other)) = (network.events(&me), network.events(&node)) else { return };
            for _ in 0..count {
                let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
                let ours = TcpStream::connect(listener.local_addr().expect("bound")).expect("loopback");
                let (theirs, _) = listener.accept().expect("connected");
                other(SessionEvent::Stream { node: me, stream: DataStream { tcp: theirs, tls: None } });
                own(SessionEvent::Stream { node, stream: DataStream { tcp: ours, tls: None } });
            }
        });
    }
}

/// Capacity of each node's store.
pub const CAPACITY_BYTES: u64 = 2 << 30;

/// A complete data plane with fake sessions.
pub struct Node {
    pub id: NodeId,
    pub store: Store,
    pub network: Network,
    running: Option<RunningDataPlane>,
    dir: Arc<TempDir>,
}

pub fn node_id(number: u8) -> NodeId {
    NodeId::from_bytes([number; 32])
}

impl Node {
    pub fn start(network: &Network, number: u8) -> Self {
        Self::start_with(network, number, |_| {})
    }

    /// Starts a node with modified options.
    pub fn start_with(network: &Network, number: u8, change: impl FnOnce(&mut DataPlaneOptions)) -> Self {
        Self::start_in(network, number, Arc::new(TempDir::new().expect("a folder")), change)
    }

    fn start_in(
        network: &Network,
        number: u8,
        dir: Arc<TempDir>,
        change: impl FnOnce(&mut DataPlaneOptions),
    ) -> Self {
        let level = std::env::var("RUST_LOG").ok().and_then(|level| level.parse().ok());
        let lines = tracing_subscriber::fmt().with_max_level(level.unwrap_or(tracing::Level::ERROR));
        let _ = lines.with_test_writer().try_init();
        let id = node_id(number);
        let options = StoreOptions {
            durability: Durability::Process,
            capacity_bytes: Some(CAPACITY_BYTES),
            ..StoreOptions::new(dir.path())
        };
        let (store, _) = Store::open(options).expect("a store");
        let mut options = DataPlaneOptions::new(id);
        // Keep the configured order, in which UDP comes first.
        options.calibrate = false;
        options.memory_bytes = 64 << 20;
        // Short, but longer than a busy machine lets a thread wait.
        options.stall_timeout = Duration::from_secs(2);
        options.fabrics.settings.udp.listen = "127.0.0.1:0".parse().expect("an address");
        change(&mut options);
        let plane = DataPlane::new(options, store.clone()).expect("descriptors");
        let handle = plane.handle();
        network.join(id, Arc::new(move |event| handle.session_event(event)));
        let running =
            plane.start(Box::new(FakeSessions { network: network.clone(), node: id })).expect("threads");
        Self { id, store, network: network.clone(), running: Some(running), dir }
    }

    /// Stops and starts again on the same folder.
    pub fn restart(mut self) -> Self {
        self.network.leave(self.id);
        let network = self.network.clone();
        let number = self.id.as_bytes()[0];
        let dir = self.dir.clone();
        self.running = None;
        self.store.close().expect("closed");
        drop(self);
        Self::start_in(&network, number, dir, |_| {})
    }

    pub fn handle(&self) -> &EngineHandle {
        self.running.as_ref().expect("it runs").handle()
    }

    /// Stores one blob.
    pub fn put(&self, content: &[u8]) -> BlobId {
        let mut put = self.store.begin_put().expect("begun");
        let file = tempfile::tempfile().expect("a file");
        std::io::Write::write_all(&mut &file, content).expect("written");
        let blob = put.ingest_file(&file).expect("ingested").blob;
        put.finish_packs().expect("packs");
        put.commit(ObjectId { kind: ObjectKind::Blob, blob }, None).expect("committed");
        blob
    }

    /// Stores a directory. The paths must be in tree order.
    pub fn put_tree(&self, files: &[(String, Vec<u8>)]) -> ObjectId {
        let mut put = self.store.begin_put().expect("begun");
        let mut builder = TreeBuilder::new();
        for (path, content) in files {
            let named = if content.len() as u64 <= PACKED_FILE_BYTES {
                put.ingest_small(content).expect("ingested")
            } else {
                let file = tempfile::tempfile().expect("a file");
                std::io::Write::write_all(&mut &file, content).expect("written");
                put.ingest_file(&file).expect("ingested")
            };
            let named = SizedBlob { blob: named.blob, size_bytes: named.size_bytes };
            builder.content(path.as_bytes(), EntryKind::File, named, 0).expect("a good path");
        }
        let packs = put.finish_packs().expect("packs");
        let packs: Vec<_> =
            packs.iter().map(|pack| SizedBlob { blob: pack.blob, size_bytes: pack.size_bytes }).collect();
        let table = builder.finish(&packs).expect("a tree");
        let root = ObjectId { kind: ObjectKind::Tree, blob: table.id() };
        put.commit(root, Some(table.as_bytes())).expect("committed");
        root
    }

    pub fn pull(&self, roots: &[ObjectId], sources: &[NodeId]) -> JobId {
        let request =
            PullRequest { roots: roots.to_vec(), sources: sources.to_vec(), ..PullRequest::default() };
        self.handle().pull(request).expect("a job")
    }

    pub fn pull_blob(&self, blob: BlobId, sources: &[NodeId]) -> JobId {
        self.pull(&[ObjectId { kind: ObjectKind::Blob, blob }], sources)
    }

    /// Waits until the status satisfies `state`. Panics if the job ends first.
    pub fn wait_for(&self, job: JobId, state: impl Fn(&JobStatus) -> bool) -> JobStatus {
        let deadline = Instant::now() + Duration::from_secs(120);

        loop {
            let status = self.handle().wait_for_end(job, Duration::from_millis(5)).expect("a known job");
            if state(&status) {
                return status;
            }
            assert!(
                matches!(status.state, JobState::Running | JobState::Waiting) && Instant::now() < deadline,
                "{status:?} {:#?}",
                self.handle().report()
            );
        }
    }

    pub fn complete(&self, job: JobId) -> JobStatus {
        self.wait_for(job, |status| status.state == JobState::Complete)
    }

    /// Reads a stored blob.
    pub fn read(&self, blob: &BlobId) -> Vec<u8> {
        let open = self.store.open_blob(blob, false).expect("it is here");
        assert!(open.complete);
        let mut content = vec![0; open.size_bytes as usize];
        std::os::unix::fs::FileExt::read_exact_at(&open.file, &mut content, open.offset_bytes).expect("read");
        assert_eq!(BlobId::of(&content), *blob);
        content
    }

    pub fn counter(&self, name: &str) -> u64 {
        let report = self.handle().report();
        report.counters.iter().find(|(found, _)| found == name).map(|(_, value)| *value).expect("a counter")
    }

    /// Waits until a gauge has this value.
    pub fn wait_for_gauge(&self, name: &str, value: u64) {
        let end = Instant::now() + Duration::from_secs(60);
        loop {
            let report = self.handle().report();
            let found = report.gauges.iter().find(|(found, _)| found == name).expect("a gauge").1;
            if found == value {
                return;
            }
            assert!(Instant::now() < end, "{name} is {found} and not {value}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Returns the content bytes sent to all peers.
    pub fn sent(&self) -> u64 {
        self.handle().report().peers.iter().map(|(_, traffic)| traffic.sent_bytes).sum()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.network.leave(self.id);
    }
}

/// Waits until a condition holds.
pub fn eventually(description: &str, mut condition: impl FnMut() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(120), "{description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Bytes that do not repeat, different for each seed.
pub fn content(seed: u64, bytes: usize) -> Vec<u8> {
    let mut content = vec![0; bytes];
    // BLAKE3 is optimised in debug builds too.
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut content);
    content
}
