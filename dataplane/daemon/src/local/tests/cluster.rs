//! Tests with two nodes: jobs with waiting readers, calls and membership.

use std::io::Read;
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::time::{Duration, Instant};

use velo_object::{BlobId, Failure, ObjectId, ObjectKind, PIECE_BYTES};
use velo_socket::{Caller, Client, ErrorCode, JobState, JobStatus, Pull, Response};

use super::{TIMEOUT, Velod, error_code, file, noise};
use crate::session::tests::authority::Authority;
use crate::session::tests::eventually;

fn start_two_nodes(authority: &Authority) -> (Velod, Velod) {
    let a = Velod::new(authority);
    let b = Velod::new(authority);
    for velod in [&a, &b] {
        velod.client().set_members(vec![a.member(), b.member()]).expect("members");
    }
    (a, b)
}

fn put(velod: &Velod, content: &[u8]) -> ObjectId {
    let mut client = velod.client();
    let put = client.put_begin().expect("started");
    let blob = client.put_files(put, &[file(content).as_fd()]).expect("ingested")[0].blob;
    let root = ObjectId { kind: ObjectKind::Blob, blob };
    client.put_packs(put).expect("packs");
    client.put_commit(put, root, None).expect("committed");
    root
}

fn wait_for_end(client: &mut Client, job: u64) -> JobStatus {
    match client.watch(job, Duration::from_millis(20)).expect("a stream").last() {
        Some(Ok(Response::Progress(status))) => status,
        other => panic!("{other:?}"),
    }
}

#[test]
fn reader_blocks_until_the_pull_delivers() {
    let (a, b) = start_two_nodes(&Authority::new());
    let content = noise(5 * PIECE_BYTES as usize + 77, 3);
    let root = put(&a, &content);
    let mut client = b.client();
    // Without a source, the job and the reader wait.
    let pull = Pull { roots: vec![root], ..Pull::default() };
    let job = client.pull(pull).expect("a job");
    let waiting = {
        let mut waiter = b.client();
        std::thread::spawn(move || waiter.wait(root.blob, 0..10, TIMEOUT))
    };
    client.add_sources(job, vec![a.node]).expect("added");
    waiting.join().expect("no panic").expect("the range is readable");
    let mut reader = b.client().reader(root.blob, true).expect("a reader");
    let mut read = Vec::new();
    reader.read_to_end(&mut read).expect("read");
    assert!(read == content);
    let status = wait_for_end(&mut client, job);
    assert_eq!(status.state, JobState::Complete, "{status:?}");
    assert_eq!(status.received_bytes, content.len() as u64);
    let sessions = client.status().expect("a status").sessions;
    assert_eq!((sessions.len(), sessions[0].node), (1, a.node));
    // The session's byte count also includes the outboard.
    let received = sessions[0].received_bytes - content.len() as u64;
    assert!(received < 1000, "{received}");
    assert!(client.jobs().expect("jobs").iter().any(|status| status.job == job));
    assert!(
        !client.stat_one(root.blob).expect("a stat").expect("exists").pinned,
        "cached content must not be pinned"
    );
}

#[test]
fn a_put_completes_the_waiting_job_of_a_peer() {
    let (a, b) = start_two_nodes(&Authority::new());
    let content = noise(3 * PIECE_BYTES as usize, 8);
    let root = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(&content) };
    let mut client = b.client();
    let job =
        client.pull(Pull { roots: vec![root], sources: vec![a.node], ..Pull::default() }).expect("a job");
    // The source has responded that it lacks the blob.
    eventually("the job is waiting", || {
        let jobs = client.jobs().expect("jobs");
        jobs.iter().any(|status| status.job == job && status.state == JobState::Waiting)
    });
    assert_eq!(put(&a, &content), root);
    assert_eq!(wait_for_end(&mut client, job).state, JobState::Complete);
}

#[test]
fn pull_into_a_sink_bypasses_the_store() {
    let (a, b) = start_two_nodes(&Authority::new());
    let content = noise(2 * PIECE_BYTES as usize + 1, 4);
    let root = put(&a, &content);
    let sink = file(b"");
    let mut client = b.client();
    let pull = Pull {
        roots: vec![root],
        sources: vec![a.node],
        sinks: vec![(root.blob, sink.as_fd())],
        sizes: vec![Some(content.len() as u64)],
        ..Pull::default()
    };
    let job = client.pull(pull).expect("a job");
    assert_eq!(wait_for_end(&mut client, job).state, JobState::Complete);
    let mut received = vec![0; content.len()];
    sink.read_exact_at(&mut received, 0).expect("read");
    assert!(received == content);
    // Peers can read the sink until its owner disconnects or releases it.
    let evict = velo_socket::collector::Deletion::Cache(vec![root.blob]).into_request();
    let (response, _) = client.call(&evict, &[]).expect("a response");
    assert!(matches!(response, velo_socket::Response::Removed { blobs: 0, .. }), "the store had a copy");
    assert_eq!(error_code(client.open(root.blob, false)), ErrorCode::NotFound);
}

#[test]
fn client_disconnect_cancels_its_sink_jobs() {
    let (a, b) = start_two_nodes(&Authority::new());
    drop(a);
    let missing = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"nobody has it") };
    let sink = file(b"");
    let mut caller = b.client();
    let sinks = vec![(missing.blob, sink.as_fd())];
    let job = caller.pull(Pull { roots: vec![missing], sinks, ..Pull::default() }).expect("a job");
    let kept = caller.pull(Pull { roots: vec![missing], ..Pull::default() }).expect("a job");
    drop(caller);
    let mut client = b.client();
    assert_eq!(wait_for_end(&mut client, job).state, JobState::Cancelled);
    let kept = client.jobs().expect("jobs").into_iter().find(|status| status.job == kept).expect("exists");
    assert!(matches!(kept.state, JobState::Running | JobState::Waiting), "{kept:?}");
}

#[test]
fn waits_end_on_timeout_and_shutdown() {
    let (a, b) = start_two_nodes(&Authority::new());
    drop(a);
    let mut client = b.client();
    let missing = ObjectId { kind: ObjectKind::Blob, blob: BlobId::of(b"nobody has it") };
    let job = client.pull(Pull { roots: vec![missing], ..Pull::default() }).expect("a job");
    let started = Instant::now();
    client.wait(missing.blob, 0..1, Duration::from_millis(200)).expect_err("the wait times out");
    assert!(started.elapsed() >= Duration::from_millis(200));
    client.cancel(job).expect("cancelled");
    assert_eq!(wait_for_end(&mut client, job).state, JobState::Cancelled);

    client.pull(Pull { roots: vec![missing], ..Pull::default() }).expect("a job");
    let mut waiter = b.client();
    let waiting = std::thread::spawn(move || waiter.wait(missing.blob, 0..1, 10 * TIMEOUT));
    std::thread::sleep(Duration::from_millis(100));
    let started = Instant::now();
    drop(b);
    assert!(started.elapsed() < Duration::from_secs(10), "a waiting client must not block shutdown");
    waiting.join().expect("no panic").expect_err("velod has stopped");
}

#[test]
fn forwards_calls_between_control_services() {
    let (a, b) = start_two_nodes(&Authority::new());
    let mut caller = a.client();
    let error = caller.call_node(b.node, vec![1], TIMEOUT).expect_err("no call handler");
    assert_eq!(error.code(), Some(ErrorCode::Denied), "{error}");
    let (mut calls, responses) = b.client().serve().expect("serving");
    let serving = std::thread::spawn(move || {
        while let Ok(call) = calls.next_call() {
            let reply = match call.payload[..] {
                [0] => Err(Failure::invalid("no")),
                _ => Ok([&call.payload[..], &[9]].concat()),
            };
            if let Caller::Member(_) = call.from {
                responses.respond(call.call, reply).expect("answered");
            }
        }
    });
    eventually("the call handler is installed", || caller.call_node(b.node, vec![1], TIMEOUT).is_ok());
    assert_eq!(caller.call_node(b.node, vec![4], TIMEOUT).expect("a reply"), [4, 9]);
    let Err(velo_socket::ClientError::Velod(error)) = caller.call_node(b.node, vec![0], TIMEOUT) else {
        panic!("the call is not refused")
    };
    assert_eq!(error.refusal(), Some(Failure::invalid("no")));
    // A node's call to itself takes the same route.
    assert_eq!(b.client().call_node(b.node, vec![5], TIMEOUT).expect("a reply"), [5, 9]);
    // A second serving connection replaces the first.
    let (mut calls, responses) = b.client().serve().expect("serving");
    serving.join().expect("the first connection is closed");
    let second = std::thread::spawn(move || {
        let call = calls.next_call().expect("a call");
        responses.respond(call.call, Ok(vec![2])).expect("answered");
        // Disconnect without responding to the next call.
        calls.next_call().expect("another call");
    });
    assert_eq!(caller.call_node(b.node, vec![1], TIMEOUT).expect("a reply"), [2]);
    assert_eq!(error_code(caller.call_node(b.node, vec![1], TIMEOUT)), ErrorCode::Denied);
    second.join().expect("no panic");
}

#[test]
fn revocation_request_blocks_the_peer() {
    let (a, b) = start_two_nodes(&Authority::new());
    let root = put(&a, &noise(1000, 1));
    let mut client = b.client();
    let pull = |sources| Pull { roots: vec![root], sources, ..Pull::default() };
    a.client().set_revoked(vec![b.node]).expect("revocation list set");
    let job = client.pull(pull(vec![a.node])).expect("a job");
    std::thread::sleep(Duration::from_millis(300));
    assert!(client.status().expect("a status").sessions.is_empty());
    assert_eq!(client.stat_one(root.blob).expect("a stat"), None);
    a.client().set_revoked(Vec::new()).expect("revocation list set");
    assert_eq!(wait_for_end(&mut client, job).state, JobState::Complete, "the revocation was lifted");
    a.client().reload_identity().expect("reloaded");
}

#[test]
fn a_deferred_job_can_be_cancelled_and_starts_when_its_lease_expires() {
    let (a, b) = start_two_nodes(&Authority::new());
    let root = put(&a, &noise(300_000, 1));
    let mut client = b.client();
    let pull = Pull { roots: vec![root], ..Pull::default() };
    let [cancelled, job] = [(); 2].map(|()| client.pull_deferred(&pull).expect("a job"));
    let progress = velo_socket::Preparation { sources: [(a.node, 7)].into(), ..Default::default() };
    let report = |job| velo_socket::Request::ReportPreparation { job, progress: progress.clone() };
    client.cancel(cancelled).expect("cancelled");
    assert_eq!(wait_for_end(&mut client, cancelled).state, JobState::Cancelled);
    assert_eq!(error_code(client.call(&report(cancelled), &[])), ErrorCode::NotFound);

    client.call(&report(job), &[]).expect("reported");
    client.add_sources(job, vec![a.node]).expect("added");
    b.local.as_ref().expect("running").context.jobs.expire_leases(Instant::now() + crate::local::jobs::LEASE);
    let status = wait_for_end(&mut client, job);
    assert_eq!((status.state, status.sources), (JobState::Complete, vec![(a.node, 300_007)]));
}

#[test]
fn a_withheld_blob_is_fetched_when_its_lease_expires() {
    let (a, b) = start_two_nodes(&Authority::new());
    let [withheld, other] = [1, 2].map(|seed| put(&a, &noise(300_000, seed)));
    let mut client = b.client();
    let pull = Pull { roots: vec![withheld, other], ..Pull::default() };
    let job = client.pull_deferred(&pull).expect("a job");
    let jobs = &b.local.as_ref().expect("running").context.jobs;
    jobs.withhold(job, vec![(withheld.blob, velo_socket::Withholding::All)]).expect("withheld");
    jobs.start(job, vec![a.node]).expect("started");
    client.demand(other.blob, 0..1, std::time::Duration::from_secs(60)).expect("the other blob arrives");
    assert_eq!(client.stat_one(withheld.blob).expect("a response"), None);
    jobs.expire_leases(Instant::now() + crate::local::jobs::LEASE);
    let status = wait_for_end(&mut client, job);
    assert_eq!((status.state, status.received_bytes), (JobState::Complete, 600_000));
}
