//! Rate limits and priorities. The tests assert only minimum durations, so a slow machine cannot fail them.

use std::time::{Duration, Instant};

use velo_object::{BlobId, NodeId, ObjectId, ObjectKind};
use velo_socket::{JobId, JobState, Priority};
use velo_swarm::Rates;
use velod::UploadLimits;
use velod::engine::PullRequest;

use crate::MIB;
use crate::network::{Network, Node, content};

fn pull(node: &Node, blob: BlobId, source: NodeId, priority: Priority) -> JobId {
    let roots = vec![ObjectId { kind: ObjectKind::Blob, blob }];
    let request = PullRequest { roots, sources: vec![source], priority, ..PullRequest::default() };
    node.handle().pull(request).expect("a job")
}

/// A generous upper bound on the burst that a limit allows.
const MAX_BURST: usize = 6 * MIB;

#[test]
fn a_limit_of_one_priority_holds_and_leaves_the_others_alone() {
    let network = Network::default();
    let rate = 10 * MIB as u64;
    let a = Node::start(&network, 1);
    let b = Node::start_with(&network, 2, |options| {
        options.rates = Rates { total: 0, by_priority: [rate, 0, 0] };
    });
    let (slow, fast) = (content(1, 16 * MIB), content(2, 16 * MIB));
    let (slow, fast) = (a.put(&slow), a.put(&fast));
    let started = Instant::now();
    let background = pull(&b, slow, a.id, Priority::Background);
    b.complete(pull(&b, fast, a.id, Priority::Normal));
    b.complete(background);
    let min_duration = Duration::from_secs_f64((16 * MIB - MAX_BURST) as f64 / rate as f64);
    assert!(started.elapsed() >= min_duration, "16 MiB in {:?}", started.elapsed());
}

#[test]
fn an_interactive_job_overtakes_a_background_job() {
    let network = Network::default();
    let a = Node::start(&network, 1);
    let b = Node::start_with(&network, 2, |options| {
        options.rates = Rates { total: 16 * MIB as u64, by_priority: [0; 3] };
    });
    let (large, small) = (a.put(&content(3, 64 * MIB)), a.put(&content(4, 8 * MIB)));
    let background = pull(&b, large, a.id, Priority::Background);
    b.wait_for(background, |status| status.done_bytes > 0);
    let before = b.handle().status(background).expect("it runs").done_bytes;
    b.complete(pull(&b, small, a.id, Priority::Interactive));
    let status = b.handle().status(background).expect("it runs");
    assert_eq!(status.state, JobState::Running);
    // With equal shares both jobs would have received the same amount. Outstanding reads may still complete.
    let meanwhile = status.done_bytes - before;
    assert!(meanwhile <= 4 * MIB as u64, "{meanwhile} bytes came for the background");
    b.handle().cancel(background).expect("it runs");
}

#[test]
fn upload_limits_are_enforced() {
    let network = Network::default();
    let rate = 8 * MIB as u64;
    let a = Node::start_with(&network, 1, |options| {
        options.uploads = UploadLimits { total: 0, per_peer: rate, slots: 1 };
    });
    let (b, c) = (Node::start(&network, 2), Node::start(&network, 3));
    let (first, second) = (a.put(&content(5, 14 * MIB)), a.put(&content(6, 3 * MIB)));
    let started = Instant::now();
    let one = pull(&b, first, a.id, Priority::Normal);
    b.wait_for(one, |status| status.done_bytes > 0);
    // There is one slot, and it is taken.
    let other = pull(&c, second, a.id, Priority::Normal);
    b.complete(one);
    let min_duration = Duration::from_secs_f64((14 * MIB - MAX_BURST) as f64 / rate as f64);
    assert!(started.elapsed() >= min_duration, "14 MiB in {:?}", started.elapsed());
    assert_eq!(c.handle().status(other).expect("it runs").done_bytes, 0, "the slot was taken");
    c.complete(other);
    assert!(a.counter("serve_put_off_total") > 0);
    let put_off = b.counter("swarm_put_off_total") + c.counter("swarm_put_off_total");
    assert!(put_off > 0 && b.counter("reads_failed_total") + c.counter("reads_failed_total") == 0);
}

#[test]
fn compressible_pieces_are_compressed_unless_the_receiver_declines() {
    let network = Network::default();
    let (here, near, far) = (Node::start(&network, 1), Node::start(&network, 2), Node::start(&network, 100));
    let declining = Node::start_with(&network, 3, |options| options.compress = false);
    let noise = content(7, 3 * MIB + 5);
    let text: Vec<u8> = (0..MIB as u32 + 100).flat_map(|at| (at / 3).to_le_bytes()).collect();
    let blobs = [here.put(&text), here.put(&noise)];
    for (node, saves) in [(&declining, false), (&near, true), (&far, true)] {
        let before = here.counter("packed_saved_bytes_total");
        let skipped_before = here.counter("coding_skipped_total");
        for (blob, content) in blobs.iter().zip([&text, &noise]) {
            node.complete(pull(node, *blob, here.id, Priority::Normal));
            assert!(node.read(blob) == *content);
        }
        let saved = here.counter("packed_saved_bytes_total") - before;
        // A sender that has used up its processor budget sends plain pieces, and counts them.
        let skipped = here.counter("coding_skipped_total") - skipped_before;
        let is_expected = if saves { saved > MIB as u64 || skipped > 0 } else { saved + skipped == 0 };
        assert!(is_expected, "{saved} bytes saved, {skipped} pieces skipped");
        assert_eq!(node.counter("pieces_bad_total"), 0);
    }
    assert!(here.counter("packed_saved_bytes_total") > 0, "the budget always covers the first piece");
}
