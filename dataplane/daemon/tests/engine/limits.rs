//! How much is sent and read, and what goes first. Times are only ever too short, never too long: a slow machine breaks nothing.

use std::time::{Duration, Instant};

use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::{JobId, JobState, Priority};
use velo_swarm::Rates;
use velod::UploadLimits;
use velod::engine::PullRequest;

use crate::MIB;
use crate::hub::{Hub, Node, content};

fn pull(node: &Node, blob: BlobId, source: NodeId, priority: Priority) -> JobId {
    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
    let request = PullRequest { roots, sources: vec![source], priority, ..PullRequest::default() };
    node.handle().pull(request).expect("a job")
}

/// What a limit lets through at once, generously.
const AT_ONCE: usize = 6 * MIB;

#[test]
fn a_limit_of_one_priority_holds_and_leaves_the_others_alone() {
    let hub = Hub::default();
    let rate = 10 * MIB as u64;
    let a = Node::start(&hub, 1);
    let b = Node::start_with(&hub, 2, |options| {
        options.rates = Rates { all: 0, by_priority: [rate, 0, 0] };
    });
    let (slow, fast) = (content(1, 16 * MIB), content(2, 16 * MIB));
    let (slow, fast) = (a.put(&slow), a.put(&fast));
    let began = Instant::now();
    let background = pull(&b, slow, a.id, Priority::Background);
    b.complete(pull(&b, fast, a.id, Priority::Normal));
    b.complete(background);
    let least = Duration::from_secs_f64((16 * MIB - AT_ONCE) as f64 / rate as f64);
    assert!(began.elapsed() >= least, "16 MiB in {:?}", began.elapsed());
}

#[test]
fn what_is_urgent_overtakes_what_is_not() {
    let hub = Hub::default();
    let a = Node::start(&hub, 1);
    let b = Node::start_with(&hub, 2, |options| {
        options.rates = Rates { all: 16 * MIB as u64, by_priority: [0; 3] };
    });
    let (large, small) = (a.put(&content(3, 64 * MIB)), a.put(&content(4, 8 * MIB)));
    let background = pull(&b, large, a.id, Priority::Background);
    b.wait_for(background, |status| status.done_bytes > 0);
    let before = b.handle().status(background).expect("it runs").done_bytes;
    b.complete(pull(&b, small, a.id, Priority::Interactive));
    let status = b.handle().status(background).expect("it runs");
    assert_eq!(status.state, JobState::Running);
    // With equal shares it would have got as much as the other. What was on its way may still come.
    let meanwhile = status.done_bytes - before;
    assert!(meanwhile <= 4 * MIB as u64, "{meanwhile} bytes came for the background");
    b.handle().cancel(background).expect("it runs");
}

#[test]
fn no_more_is_sent_than_the_limits_say() {
    let hub = Hub::default();
    let rate = 8 * MIB as u64;
    let a = Node::start_with(&hub, 1, |options| {
        options.uploads = UploadLimits { all: 0, per_peer: rate, slots: 1 };
    });
    let (b, c) = (Node::start(&hub, 2), Node::start(&hub, 3));
    let (first, second) = (a.put(&content(5, 14 * MIB)), a.put(&content(6, 3 * MIB)));
    let began = Instant::now();
    let one = pull(&b, first, a.id, Priority::Normal);
    b.wait_for(one, |status| status.done_bytes > 0);
    // There is one slot, and it is taken.
    let other = pull(&c, second, a.id, Priority::Normal);
    b.complete(one);
    let least = Duration::from_secs_f64((14 * MIB - AT_ONCE) as f64 / rate as f64);
    assert!(began.elapsed() >= least, "14 MiB in {:?}", began.elapsed());
    assert_eq!(c.handle().status(other).expect("it runs").done_bytes, 0, "the slot was taken");
    c.complete(other);
    assert!(a.counter("serve_put_off_total") > 0);
    let put_off = b.counter("swarm_put_off_total") + c.counter("swarm_put_off_total");
    assert!(put_off > 0 && b.counter("reads_failed_total") + c.counter("reads_failed_total") == 0);
}

#[test]
fn what_crosses_zones_is_compressed_where_that_pays() {
    let hub = Hub::default();
    let (here, near, far) = (Node::start(&hub, 1), Node::start(&hub, 2), Node::start(&hub, 100));
    let noise = content(7, 3 * MIB + 5);
    let text: Vec<u8> = (0..MIB as u32 + 100).flat_map(|at| (at / 3).to_le_bytes()).collect();
    let blobs = [here.put(&noise), here.put(&text)];
    for (node, saves) in [(&near, false), (&far, true)] {
        let before = here.counter("packed_saved_bytes_total");
        for (blob, content) in blobs.iter().zip([&noise, &text]) {
            node.complete(pull(node, *blob, here.id, Priority::Normal));
            assert!(node.read(blob) == *content);
        }
        let saved = here.counter("packed_saved_bytes_total") - before;
        assert_eq!(saved > MIB as u64, saves, "{saved} bytes");
        assert_eq!(node.counter("pieces_bad_total"), 0);
    }
}
