//! Blobs without a source do not block other blobs.

use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::JobState;
use velod::engine::PullRequest;

use crate::network::{Network, Node, content};

/// Returns more unavailable blobs than the engine receives concurrently.
fn unavailable_blobs() -> impl Iterator<Item = ObjectId> {
    (0..300u32).map(|number| ObjectId {
        kind: ObjectKind::Blob,
        blob: BlobId::of(&[number.to_le_bytes(); 9].concat()),
    })
}

#[test]
fn a_waiting_job_does_not_block_others() {
    let network = Network::default();
    let a = Node::start(&network, 1);
    let b = Node::start(&network, 2);
    let waits = b.pull(&unavailable_blobs().collect::<Vec<_>>(), &[a.id]);
    b.wait_for(waits, |status| status.state == JobState::Waiting);
    for seed in 0..3 {
        let blob = a.put(&content(seed, 100_000));
        b.complete(b.pull_blob(blob, &[a.id]));
    }
    // A job with queued blobs counts as running while others progress.
    b.wait_for(waits, |status| status.state == JobState::Waiting);
}

#[test]
fn available_blobs_arrive_while_their_job_waits_for_others() {
    let network = Network::default();
    let a = Node::start(&network, 1);
    let b = Node::start(&network, 2);
    let bytes = content(7, 200_000);
    let last = ObjectId { kind: ObjectKind::Blob, blob: a.put(&bytes) };
    let roots = unavailable_blobs().chain([last]).collect();
    let job = b.handle().pull(PullRequest { roots, sources: vec![a.id], ..PullRequest::default() });
    b.wait_for(job.expect("a job"), |status| status.done_bytes == bytes.len() as u64);
    b.wait_for_gauge("blobs_missing", 300);
    assert_eq!(b.read(&last.blob), bytes);
}
