//! What nobody has keeps nothing else waiting.

use velo_object::{BlobId, ObjectId, ObjectKind};
use velo_socket::JobState;
use velod::engine::PullRequest;

use crate::hub::{Hub, Node, content};

/// More blobs than are received at the same time.
fn lost() -> impl Iterator<Item = ObjectId> {
    (0..300u32).map(|number| ObjectId {
        kind: ObjectKind::Blob,
        blob: BlobId::of(&[number.to_le_bytes(); 9].concat()),
    })
}

#[test]
fn a_job_that_waits_leaves_the_others_alone() {
    let hub = Hub::default();
    let (a, b) = (Node::start(&hub, 1), Node::start(&hub, 2));
    let waits = b.pull(&lost().collect::<Vec<_>>(), &[a.id]);
    b.wait_for(waits, |status| status.state == JobState::Waiting);
    for seed in 0..3 {
        let blob = a.put(&content(seed, 100_000));
        b.complete(b.pull_blob(blob, &[a.id]));
    }
    assert_eq!(b.handle().status(waits).expect("it runs").state, JobState::Waiting);
}

#[test]
fn what_somebody_has_comes_although_the_same_job_waits_for_more() {
    let hub = Hub::default();
    let (a, b) = (Node::start(&hub, 1), Node::start(&hub, 2));
    let bytes = content(7, 200_000);
    let last = ObjectId { kind: ObjectKind::Blob, blob: a.put(&bytes) };
    let roots = lost().chain([last]).collect();
    let job = b.handle().pull(PullRequest { roots, sources: vec![a.id], ..PullRequest::default() });
    b.wait_for(job.expect("a job"), |status| status.done_bytes == bytes.len() as u64);
    b.wait_for_gauge("blobs_missing", 300);
    assert_eq!(b.read(&last.blob), bytes);
}
