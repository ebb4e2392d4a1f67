//! Neighbour selection among thousands of nodes that hold or fetch the same content.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tempfile::TempDir;
use velo_fabric::packet::protocol::seal::PathSecret;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_store::{Store, StoreOptions};
use velod::engine::{DataPlane, DataPlaneOptions, Peers, PullRequest};
use velod::session::{PathKeying, PeerMessage, SessionEvent};

/// Records the nodes that were dialled and the nodes that were sent an `Interest`.
#[derive(Clone, Default)]
struct Dialled(Arc<Mutex<(BTreeSet<NodeId>, BTreeSet<NodeId>)>>);

impl Peers for Dialled {
    fn connect(&self, node: NodeId) {
        self.0.lock().0.insert(node);
    }

    fn send(&self, node: NodeId, message: PeerMessage) {
        if matches!(message, PeerMessage::Interest { .. }) {
            self.0.lock().1.insert(node);
        }
    }

    fn open_streams(&self, _: NodeId, _: usize) {}
}

fn member(number: u32) -> NodeId {
    NodeId::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
}

fn until(description: &str, mut condition: impl FnMut() -> bool) {
    let end = Instant::now() + Duration::from_secs(60);
    while !condition() {
        assert!(Instant::now() < end, "{description}");
        std::thread::sleep(Duration::from_millis(10));
    }
}

#[test]
fn a_job_dials_few_of_two_thousand_nodes_and_replaces_unreachable_ones() {
    let dir = TempDir::new().expect("a folder");
    let (store, _) = Store::open(StoreOptions::new(dir.path())).expect("a store");
    let mut options = DataPlaneOptions::new(member(u32::MAX));
    options.memory_bytes = 64 << 20;
    options.fabrics.settings.udp.listen = "127.0.0.1:0".parse().expect("an address");
    let plane = DataPlane::new(options, store).expect("descriptors");
    let handle = plane.handle();
    let dialled = Dialled::default();
    let running = plane.start(Box::new(dialled.clone())).expect("threads");

    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"wanted by all") }];
    let job = handle.pull(PullRequest { roots, ..PullRequest::default() }).expect("a job");
    handle.add_holders(job, (0..20).map(member).collect()).expect("it runs");
    handle.add_sources(job, (20..2000).map(member).collect()).expect("it runs");
    let known = || dialled.0.lock().clone();
    until("somebody is dialled", || known().0.len() > 16);
    // Allow time for further dials.
    std::thread::sleep(Duration::from_millis(300));
    let first = known().0;
    assert!(first.len() <= 80, "{} of 2000 were dialled", first.len());

    // Half of the nodes connect. The others are unreachable.
    let gone: Vec<NodeId> = first.iter().copied().step_by(2).collect();
    let keying = PathKeying { secret: PathSecret([7; 32]), trusted: false };
    let address = "127.0.0.1:7440".parse().expect("an address");
    for node in first.iter().filter(|node| !gone.contains(node)) {
        let keying = keying.clone();
        handle.session_event(SessionEvent::Up { node: *node, address, incoming: false, keying });
    }
    until("others take the places of those that are gone", || {
        for node in &gone {
            handle.session_event(SessionEvent::Down { node: *node, reason: "no route".into() });
        }
        known().0.len() >= first.len() + gone.len() / 2
    });
    let (all, requested) = known();
    assert!(all.len() <= 3 * first.len(), "{} of 2000 were dialled", all.len());
    assert!(
        requested.is_subset(&first) && requested.len() >= first.len() / 2 - 1,
        "{} were asked",
        requested.len()
    );
    drop(running);
}
