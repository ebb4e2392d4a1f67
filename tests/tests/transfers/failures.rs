//! Transfers complete with correct bytes although processes die or a source is corrupt.

use std::path::Path;
use std::process::Stdio;

use rustix::process::{Pid, Signal, kill_process};
use velo_object::{BlobId, NodeId, ObjectId};
use velo_socket::JobState;
use velo_tests::content::{random_file, same_file};
use velo_tests::damage::damage_silently;
use velo_tests::local::{finish, have, job as job_status, pull};
use velo_tests::{Cluster, Node, Settings, full, text, wait_until};

velo_tests::over_each_fabric!(
    a_killed_receiver_resumes,
    a_killed_provider_is_replaced_by_another,
    a_stalled_provider_is_replaced_by_another,
    velod_continues_without_control,
    a_killed_velod_is_restarted,
    a_damaged_piece_is_refused_and_its_sender_named,
);

fn put(node: &Node, path: &Path) -> ObjectId {
    node.json(&["put", text(path)])["id"].as_str().expect("an id").parse().expect("an id")
}

fn node_id(node: &Node) -> NodeId {
    node.id().parse().expect("a node id")
}

/// The size of a transfer that a fault interrupts.
fn long_bytes() -> u64 {
    if full() { 384 << 20 } else { 48 << 20 }
}

/// Starts nodes that take seconds for [`long_bytes`]. Only the full run transfers at full speed.
fn slow_cluster(fabric: &'static str, count: usize) -> Cluster {
    let extra = if full() { "" } else { "[net.limits]\nupload = \"96Mbit/s\"\n" }.to_owned();
    Cluster::start_with(count, &Settings { fabric: Some(fabric), extra, ..Settings::default() })
}

/// Waits until some, but not all, pieces have arrived.
fn wait_for_the_middle(node: &Node, blob: BlobId) {
    let mut socket = node.socket();
    wait_until("the transfer begins", || have(&mut socket, blob).is_some_and(|have| have.count() >= 8));
}

fn kill_velod(node: &Node) {
    let pid = Pid::from_raw(node.velod_pid()).expect("a process id");
    kill_process(pid, Signal::KILL).expect("velod runs");
}

fn a_killed_receiver_resumes(fabric: &'static str) {
    let mut cluster = slow_cluster(fabric, 2);
    let source = cluster.path("source");
    random_file(&source, 1, long_bytes());
    let id = put(&cluster.nodes[0], &source);
    let provider = node_id(&cluster.nodes[0]);

    pull(&mut cluster.nodes[1].socket(), id, vec![provider]).expect("a job");
    wait_for_the_middle(&cluster.nodes[1], id.blob);
    cluster.nodes[1].kill();
    cluster.nodes[1].up(&[]);

    let kept =
        have(&mut cluster.nodes[1].socket(), id.blob).expect("what had arrived is still there").count();
    assert!(kept >= 8, "{kept} pieces survived");
    let dest = cluster.path("dest");
    cluster.nodes[1].ok(&["get", &id.to_string(), text(&dest)]);
    assert!(same_file(&source, &dest));
    let pieces = long_bytes() >> 20;
    assert_eq!(cluster.nodes[1].counter("pieces_refetched_total"), 0, "no verified piece is fetched twice");
    let verified = cluster.nodes[1].counter("pieces_verified_total");
    assert!(verified <= pieces - kept, "{verified} fetched after the restart, {kept} of {pieces} were there");
    cluster.assert_carried_by(fabric);
}

fn a_killed_provider_is_replaced_by_another(fabric: &'static str) {
    let mut cluster = slow_cluster(fabric, 3);
    let source = cluster.path("source");
    random_file(&source, 2, long_bytes());
    let id = put(&cluster.nodes[0], &source);
    put(&cluster.nodes[1], &source);

    let job = {
        let mut socket = cluster.nodes[2].socket();
        let sources = vec![node_id(&cluster.nodes[0]), node_id(&cluster.nodes[1])];
        pull(&mut socket, id, sources).expect("a job")
    };
    wait_for_the_middle(&cluster.nodes[2], id.blob);
    cluster.nodes[0].kill();
    let status = finish(&mut cluster.nodes[2].socket(), job).expect("velod responds");
    assert_eq!(status.state, JobState::Complete);
    assert_eq!(status.duplicate_pieces, 0);
    let dest = cluster.path("dest");
    cluster.nodes[2].ok(&["get", &id.to_string(), text(&dest)]);
    assert!(same_file(&source, &dest));
}

fn a_stalled_provider_is_replaced_by_another(fabric: &'static str) {
    let mut cluster = slow_cluster(fabric, 3);
    let source = cluster.path("source");
    random_file(&source, 3, long_bytes());
    let id = put(&cluster.nodes[0], &source);
    put(&cluster.nodes[1], &source);
    let job = {
        let sources = vec![node_id(&cluster.nodes[0]), node_id(&cluster.nodes[1])];
        pull(&mut cluster.nodes[2].socket(), id, sources).expect("a job")
    };
    wait_for_the_middle(&cluster.nodes[2], id.blob);
    // The stopped process keeps its connections open, but sends nothing.
    let pid = Pid::from_raw(cluster.nodes[0].velod_pid()).expect("a process id");
    kill_process(pid, Signal::STOP).expect("velod runs");
    let status = finish(&mut cluster.nodes[2].socket(), job).expect("velod responds");
    kill_process(pid, Signal::CONT).expect("velod runs");
    assert_eq!(status.state, JobState::Complete);
    cluster.nodes[0].kill();
}

fn velod_continues_without_control(fabric: &'static str) {
    let cluster = slow_cluster(fabric, 2);
    let source = cluster.path("source");
    random_file(&source, 4, long_bytes());
    let id = put(&cluster.nodes[0], &source);
    let job = pull(&mut cluster.nodes[1].socket(), id, vec![node_id(&cluster.nodes[0])]).expect("a job");
    for node in &cluster.nodes {
        let pid = Pid::from_raw(node.control_pid()).expect("a process id");
        kill_process(pid, Signal::KILL).expect("velo-control is there");
    }
    let status = finish(&mut cluster.nodes[1].socket(), job).expect("velod responds");
    assert_eq!(status.state, JobState::Complete);
    cluster.assert_carried_by(fabric);
}

#[test]
fn a_get_says_that_its_node_has_stopped() {
    let settings =
        Settings { extra: "[net.limits]\nupload = \"8Mbit/s\"\n".to_owned(), ..Settings::default() };
    let mut cluster = Cluster::start_with(2, &settings);
    let source = cluster.path("source");
    random_file(&source, 6, 64 << 20);
    let id = put(&cluster.nodes[0], &source).to_string();
    let mut get = cluster.nodes[1].command(&["get", &id, text(&cluster.path("dest"))]);
    let get = get.stderr(Stdio::piped()).spawn().expect("velo starts");
    wait_until("pieces arrive", || cluster.nodes[1].counter("pieces_verified_total") > 0);

    cluster.nodes[1].stop();
    let output = get.wait_with_output().expect("its output");
    let message = String::from_utf8_lossy(&output.stderr);
    // The connection may end before the last status arrives.
    assert!(["is stopping", "closed the connection"].iter().any(|text| message.contains(text)), "{message}");
    assert!(!output.status.success());
}

fn a_killed_velod_is_restarted(fabric: &'static str) {
    let cluster = Cluster::over(fabric, 2);
    let source = cluster.path("source");
    random_file(&source, 5, 8 << 20);
    let id = put(&cluster.nodes[0], &source);
    kill_velod(&cluster.nodes[1]);
    let dest = cluster.path("dest");
    wait_until("velo up starts velod again and a get succeeds", || {
        cluster.nodes[1].run(&["get", &id.to_string(), text(&dest)]).status.success()
    });
    assert!(same_file(&source, &dest));
}

fn a_damaged_piece_is_refused_and_its_sender_named(fabric: &'static str) {
    let mut cluster = Cluster::over(fabric, 3);
    let source = cluster.path("source");
    random_file(&source, 6, 64 << 20);
    let id = put(&cluster.nodes[0], &source);
    cluster.nodes[1].ok(&["get", &id.to_string(), text(&cluster.path("second-copy"))]);
    damage_silently(&cluster.nodes[0], id.blob, (17 << 20) + 12_345);
    let liar = node_id(&cluster.nodes[0]);
    let honest = node_id(&cluster.nodes[1]);

    // The honest node is stopped, because a job also uses other nodes with an open session. The damaged piece
    // is rejected, and the job waits for another source.
    cluster.nodes[1].stop();
    let mut socket = cluster.nodes[2].socket();
    let job = pull(&mut socket, id, vec![liar]).expect("a job");
    wait_until("the damaged piece is noticed", || job_status(&mut socket, job).bad_pieces > 0);
    assert!(
        !have(&mut socket, id.blob).is_some_and(|have| have.contains(17)),
        "the damaged piece was stored"
    );
    cluster.nodes[1].up(&[]);
    socket.add_sources(job, vec![honest]).expect("another source");
    let status = finish(&mut socket, job).expect("velod responds");
    assert_eq!(status.state, JobState::Complete);

    assert!(cluster.nodes[2].counter("pieces_bad_total") >= 1);
    let log = cluster.nodes[2].log();
    assert!(log.contains(&liar.short()), "the log names the peer:\n{log}");
    let dest = cluster.path("dest");
    cluster.nodes[2].ok(&["get", &id.to_string(), text(&dest)]);
    assert!(same_file(&source, &dest));

    let output = cluster.nodes[0].run(&["--json", "verify"]);
    let message = String::from_utf8_lossy(&output.stdout);
    assert!(message.contains(&id.blob.to_hex()), "verify names the damaged blob: {message}");
    assert_eq!(output.status.code(), Some(5), "{output:?}");
    let stat = cluster.nodes[0].socket().stat_one(id.blob).expect("velod responds");
    assert!(stat.is_none_or(|stat| !stat.complete), "the damaged blob is quarantined");
    cluster.nodes[0].ok(&["get", &id.to_string(), text(&cluster.path("repaired"))]);
    assert!(same_file(&source, &cluster.path("repaired")), "it comes back from the others");

    // One bad piece may be disk damage. A peer that sends them repeatedly is quarantined, with a visible
    // reason.
    cluster.nodes[1].stop();
    for seed in 70.. {
        let small = cluster.path(&format!("small-{seed}"));
        random_file(&small, seed, 300_000);
        let id = put(&cluster.nodes[0], &small);
        damage_silently(&cluster.nodes[0], id.blob, 12_345);
        let job = pull(&mut socket, id, vec![liar]).expect("a job");
        wait_until("it is noticed", || job_status(&mut socket, job).bad_pieces > 0);
        let quarantined = socket.status().expect("velod responds").quarantined;
        if let [out] = &quarantined[..] {
            assert!(out.node == liar && out.reason.contains(&id.blob.to_hex()), "{out:?}");
            break;
        }
        assert!(quarantined.is_empty() && seed < 73, "{quarantined:?}");
    }
    let peers = cluster.nodes[2].json(&["peers"]);
    let out = peers["peers"].as_array().into_iter().flatten().find(|peer| peer["quarantine"].is_object());
    assert_eq!(out.expect("it is shown")["node"], liar.to_string());
    assert!(cluster.nodes[2].ok(&["peers"]).contains("nothing is read from"));
}
