//! Tests a worker that is descheduled between reading its clock and polling its device.

use std::collections::VecDeque;

use velo_fabric::pool::Pool;
use velo_fabric::rdma::message::{Grant, Message};
use velo_fabric::rdma::verbs::{Event, LeaseMode, Verbs as _};
use velo_fabric::rdma::{NewPath, Rdma, RdmaOptions};
use velo_fabric::{Completion, Fabric as _, Read, ReadKind};
use velo_object::{BlobId, NodeId};
use velo_simulation::rdma::{Faults, Network};

use super::node::{SharedState, TestSource};
use super::random::Random;

const MS: u64 = 1_000_000;

#[test]
fn a_read_that_completes_after_its_lease_is_discarded_despite_a_stale_poll_time() {
    let network = Network::new(1, MS);
    let device = || network.device(LeaseMode::Windows, Faults::default());
    let ours = device();
    let mut server = device();
    let (qp, to_us) = network.connect(&ours, &server);
    let pool = Pool::new(4 << 20).expect("memory");
    let source = TestSource {
        pool: pool.clone(),
        network: network.clone(),
        shared: SharedState::default().into(),
        waiting: VecDeque::new(),
        load_ns: 0,
        refuse_one_in: 0,
        random: Random(1),
    };
    let mut fabric = Rdma::new(ours, Box::new(source), RdmaOptions::default()).expect("descriptors");
    let path = NewPath { id: 1, peer: NodeId::from_bytes([2; 32]), qp, is_initiator: true };
    fabric.add_path(fabric.verbs().clock(), path).expect("the first");
    let buffer = pool.take().expect("a buffer");
    let blob = BlobId::from_bytes([7; 32]);
    let read_kind = ReadKind::Blob;
    assert!(
        fabric.post_read(1, Read { tag: 9, blob, read_kind, offset_bytes: 0, len: 4096, buffer }).is_ok()
    );
    for message in [Message::Hello, Message::Welcome] {
        assert!(server.send(to_us, message.encode().as_ref()));
    }
    let memory = pool.take().expect("a buffer");
    let mut done = Vec::new();
    let mut at = 0;
    let mut requested = None;
    while requested.is_none() {
        assert!(at < 100 * MS, "it asks for nothing");
        at += 2 * MS;
        network.advance(at);
        fabric.poll(fabric.verbs().clock(), &mut done);
        server.poll(&mut |_, event| {
            if let Event::Received { bytes, .. } = event
                && let Ok(Message::Request(request)) = Message::decode(bytes)
            {
                requested = Some(request);
            }
        });
    }
    let Some(request) = requested else { unreachable!("the loop ends with one") };
    let span = server.grant_lease(to_us, 0, &memory, request.len).expect("there is room");
    let grant = Grant { slot: request.slot, read: request.read, span, lease_ms: 600, held_us: 0, epoch: 1 };
    assert!(server.send(to_us, Message::Grant(grant).encode().as_ref()));
    // The grant comes, and the READ is posted.
    network.advance(at + 2 * MS);
    fabric.poll(fabric.verbs().clock(), &mut done);
    let before = fabric.verbs().clock();
    network.advance(at + 1_000 * MS);
    fabric.poll(before, &mut done);
    assert!(!done.iter().any(|done| matches!(done, Completion::Read { .. })), "{done:?}");
    assert_eq!(fabric.rdma_counters().leases_ran_out, 1);
}
