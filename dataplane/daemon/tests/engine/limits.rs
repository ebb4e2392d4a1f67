//! Rate limits, priorities and compression. The tests control the sender's clocks, or assert only minimum
//! durations, so that the speed of the machine does not matter.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use velo_config::Fabric;
use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::{JobId, Priority};
use velo_swarm::Rates;
use velod::UploadLimits;
use velod::engine::{DataPlaneOptions, PullRequest};

use crate::MIB;
use crate::network::{Network, Node, content, eventually};

fn pull(node: &Node, blob: BlobId, source: NodeId, priority: Priority) -> JobId {
    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
    let request = PullRequest { roots, sources: vec![source], priority, ..PullRequest::default() };
    node.handle().pull(request).expect("a job")
}

/// A clock that only the test advances.
struct ManualClock(LazyLock<Mutex<Instant>>);

impl ManualClock {
    const fn new() -> Self {
        Self(LazyLock::new(|| Mutex::new(Instant::now())))
    }

    fn now(&self) -> Instant {
        *self.0.lock()
    }

    fn advance(&self, time: Duration) {
        *self.0.lock() += time;
    }
}

const PIECE: u64 = MIB as u64;
/// An upload rate, and the time of one piece at that rate.
const RATE: u64 = 8 * PIECE;
const PIECE_TIME: Duration = Duration::from_millis(125);
/// Number of buffers of a receiver, and so the most reads that it has outstanding.
const BUFFERS: u64 = 8;

/// Starts a node whose reads reach a sender in order, and do not time out.
fn receiver(network: &Network, number: u8, change: impl FnOnce(&mut DataPlaneOptions)) -> Node {
    Node::start_with(network, number, |options| {
        options.fabrics.order = vec![Fabric::Tcp];
        options.streams_per_peer = 1;
        options.adds_streams = false;
        options.memory_bytes = 2 * BUFFERS * PIECE;
        options.stall_timeout = Duration::from_mins(10);
        change(options);
    })
}

/// Returns the number of pieces of a blob in a node's store.
fn pieces(node: &Node, blob: BlobId) -> u64 {
    node.store.available_pieces(&blob).expect("an index").map_or(0, |pieces| pieces.have.count())
}

#[test]
fn a_limit_of_one_priority_holds() {
    // A generous upper bound on the burst that a limit allows.
    const MAX_BURST: usize = 6 * MIB;
    let network = Network::default();
    let rate = 10 * PIECE;
    let a = Node::start(&network, 1);
    let b = receiver(&network, 2, |options| options.rates = Rates { total: 0, by_priority: [rate, 0, 0] });
    let blob = a.put(&content(1, 16 * MIB));
    let started = Instant::now();
    b.complete(pull(&b, blob, a.id, Priority::Background));
    let min_duration = Duration::from_secs_f64((16 * MIB - MAX_BURST) as f64 / rate as f64);
    assert!(started.elapsed() >= min_duration, "16 MiB in {:?}", started.elapsed());
}

#[test]
fn a_limit_of_one_priority_leaves_the_others_alone() {
    let network = Network::default();
    let a = Node::start(&network, 1);
    // At one byte a second, nothing follows the first burst.
    let b = receiver(&network, 2, |options| options.rates = Rates { total: 0, by_priority: [1, 0, 0] });
    let slow = a.put(&content(1, 8 * MIB));
    b.wait_for(pull(&b, slow, a.id, Priority::Background), |status| status.done_bytes > 0);
    b.complete(pull(&b, a.put(&content(2, 16 * MIB)), a.id, Priority::Normal));
    assert!(pieces(&b, slow) <= 2, "{} pieces passed the limit", pieces(&b, slow));
}

#[test]
fn a_job_behind_another_transfer_of_its_blob_shows_that_progress() {
    static CLOCK: ManualClock = ManualClock::new();
    let network = Network::default();
    let a = Node::start_with(&network, 1, |options| {
        options.uploads = UploadLimits { total: RATE, ..UploadLimits::default() };
        options.upload_clock = || CLOCK.now();
    });
    let b = receiver(&network, 2, |_| {});
    let blob = a.put(&content(7, 8 * MIB));
    let first = pull(&b, blob, a.id, Priority::Normal);
    b.wait_for(first, |status| status.done_bytes > 0);
    let request = PullRequest {
        roots: vec![ObjectId { kind: ObjectKind::Blob, blob }],
        sources: vec![a.id],
        sinks: [(blob, tempfile::tempfile().expect("a file"))].into_iter().collect(),
        ..PullRequest::default()
    };
    let second = b.handle().pull(request).expect("a job");
    b.wait_for(second, |status| status.total_bytes == 8 * PIECE && status.done_bytes > 0);
    eventually("the first transfer ends", || {
        CLOCK.advance(PIECE_TIME);
        pieces(&b, blob) == 8
    });
    let status = b.complete(second);
    assert_eq!((status.done_bytes, status.total_bytes), (8 * PIECE, 8 * PIECE));
}

#[test]
fn an_interactive_job_overtakes_a_background_job() {
    static CLOCK: ManualClock = ManualClock::new();
    let network = Network::default();
    let a = Node::start_with(&network, 1, |options| {
        options.uploads = UploadLimits { total: RATE, ..UploadLimits::default() };
        options.upload_clock = || CLOCK.now();
    });
    let b = receiver(&network, 2, |options| options.rates.total = 16 * PIECE);
    let background = a.put(&content(3, 24 * MIB));
    // The last piece is read first. It is so short that the sender does not defer it.
    let interactive = a.put(&content(4, 24 * MIB + 1));
    for (blob, priority) in [(background, Priority::Background), (interactive, Priority::Interactive)] {
        b.wait_for(pull(&b, blob, a.id, priority), |status| status.done_bytes > 0);
    }
    let deferred = a.counter("serve_put_off_total");
    eventually("earlier reads have ended", || a.counter("serve_put_off_total") >= deferred + BUFFERS);
    for total in 3..=10 {
        CLOCK.advance(PIECE_TIME);
        eventually("a piece arrives", || pieces(&b, background) + pieces(&b, interactive) >= total);
        assert_eq!(pieces(&b, background), 1, "a piece came for the background");
    }
}

#[test]
fn upload_limits_are_enforced() {
    static CLOCK: ManualClock = ManualClock::new();
    let network = Network::default();
    let a = Node::start_with(&network, 1, |options| {
        options.uploads = UploadLimits { total: 0, per_peer: RATE, slots: 1 };
        options.upload_clock = || CLOCK.now();
    });
    let [b, c] = [2, 3].map(|number| receiver(&network, number, |_| {}));
    let first = a.put(&content(5, 8 * MIB));
    let second = a.put(&content(6, 2 * MIB));
    let one = pull(&b, first, a.id, Priority::Normal);
    b.wait_for(one, |status| status.done_bytes > 0);
    let other = pull(&c, second, a.id, Priority::Normal);
    eventually("the second peer is deferred", || c.counter("swarm_put_off_total") > 0);
    for allowed in 1..8 {
        eventually("a piece arrives", || pieces(&b, first) >= allowed);
        let deferred = b.counter("swarm_put_off_total");
        eventually("the next read is answered", || {
            b.counter("swarm_put_off_total") > deferred || pieces(&b, first) > allowed
        });
        assert_eq!(pieces(&b, first), allowed, "the rate was exceeded");
        CLOCK.advance(PIECE_TIME);
    }
    b.complete(one);
    assert_eq!(pieces(&c, second), 0, "the only slot was taken");
    // An idle peer loses its slot.
    eventually("the second peer is served", || {
        CLOCK.advance(PIECE_TIME);
        pieces(&c, second) == 2
    });
    c.complete(other);
    assert!(a.counter("serve_put_off_total") > 0);
    assert_eq!(b.counter("reads_failed_total") + c.counter("reads_failed_total"), 0);
}

#[test]
fn compressible_pieces_are_compressed_unless_the_receiver_declines() {
    let network = Network::default();
    // Coding takes no time on this clock, so the budget never runs out.
    let here = Node::start_with(&network, 1, |options| options.coding_clock = || Duration::ZERO);
    // A receiver declines by itself at a high rate.
    let [near, far] =
        [2, 100].map(|number| Node::start_with(&network, number, |options| options.rates.total = RATE));
    let declining = Node::start_with(&network, 3, |options| options.compress = false);
    let noise = content(7, 3 * MIB + 5);
    let text: Vec<u8> = (0..MIB as u32 + 100).flat_map(|at| (at / 3).to_le_bytes()).collect();
    let blobs = [here.put(&text), here.put(&noise)];
    for (node, saves) in [(&declining, false), (&near, true), (&far, true)] {
        let before = here.counter("packed_saved_bytes_total");
        for (blob, content) in blobs.iter().zip([&text, &noise]) {
            node.complete(pull(node, *blob, here.id, Priority::Normal));
            assert!(node.read(blob) == *content);
        }
        let saved = here.counter("packed_saved_bytes_total") - before;
        assert!(if saves { saved > PIECE } else { saved == 0 }, "{saved} bytes saved");
        assert_eq!(node.counter("pieces_bad_total"), 0);
    }
    assert_eq!(here.counter("coding_skipped_total"), 0);
}
