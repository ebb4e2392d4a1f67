//! Nodes of release 0.16.0: one that is still running is refused, and a cluster is upgraded with all nodes stopped.

use std::time::{Duration, UNIX_EPOCH};

use rustix::process::{Pid, Signal, kill_process};
use velo_config::Paths;
use velo_object::{Failure, FailureCode, NodeId};
use velo_peers::membership::MemberRecord;
use velo_peers::messages::{self, MessageError, PeerRequest, PeerResponse, SignedRecord};
use velo_peers::signed::{Signed, Signer};
use velo_tests::content::random_file;
use velo_tests::{Cluster, Node, text, wait_until};

use crate::archive::unpack;
use crate::directory::assert_complete;
use crate::format_2;
use crate::released::WITHOUT_OWNERS as OUTDATED;

/// Number of the last request that 0.16.0 can decode, `PeerRequest::Build`.
const LAST_KNOWN_REQUEST: u8 = 42;
/// The metadata table of member records.
const MEMBERS: &str = "members";

/// Returns a successor of the record that `node` has stored of `member`, in which that runs the old release.
fn outdated_record(node: &Node, member: &Node) -> Signed {
    let key = std::fs::read(Paths::new(member.dir.join("data")).node_key()).expect("a key");
    let signer = Signer::from_pem(&key).expect("a valid key");
    let mut stored = None;
    wait_until("the record is stored", || {
        stored = node.socket().metadata_get(MEMBERS, signer.public().as_bytes()).expect("velod responds");
        stored.is_some()
    });
    let signed: Signed = postcard::from_bytes(&stored.expect("a value")).expect("a signed record");
    let record: MemberRecord = signed.open().expect("a record");
    let version = record.version.max(UNIX_EPOCH.elapsed().expect("after 1970").as_millis() as u64) + 1;
    signer.sign(&MemberRecord { software: OUTDATED.version.to_owned(), version, ..record })
}

/// Stores such a record, which `node` loads at its next start.
fn store_outdated_record(node: &Node, member: &Node) {
    let signed = outdated_record(node, member);
    let value = postcard::to_vec(&signed).expect("plain data");
    node.socket().metadata_put(MEMBERS, signed.signer.as_bytes(), Some(value), None).expect("stored");
}

/// Suspends a node's velo-control, and refuses in its place what 0.16.0 cannot decode. The sessions of both releases
/// are equal, so its velod stays.
fn respond_as_outdated(node: &Node) {
    kill_process(Pid::from_raw(node.control_pid()).expect("a process"), Signal::STOP).expect("suspended");
    let (mut calls, responder) = node.socket().serve().expect("velod responds");
    std::thread::spawn(move || {
        while let Ok(call) = calls.next_call() {
            let response = match call.payload[1] {
                ..=LAST_KNOWN_REQUEST => Ok(messages::encode(&PeerResponse::Done)),
                _ => Err(Failure::new(FailureCode::Unsupported, MessageError::Format)),
            };
            let _ = responder.respond(call.call, response);
        }
    });
}

/// Starts the second node again. The first one may have another port by now.
fn restart_second(cluster: &mut Cluster) {
    let address = cluster.nodes[0].listen().expect("it listens").to_string();
    cluster.nodes[1].up(&["--join", &address, "--token", "unused"]);
    cluster.wait_for_members();
}

fn assert_both_work(cluster: &Cluster) {
    let file = cluster.path("file");
    random_file(&file, 1, 1000);
    cluster.nodes[1].ok(&["put", text(&file), "--name", "later", "--copies", "2"]);
    for node in &cluster.nodes {
        wait_until("the new records have arrived", || !knows_outdated_member(node));
    }
}

fn knows_outdated_member(node: &Node) -> bool {
    node.json(&["peers"])["peers"]
        .as_array()
        .expect("a list")
        .iter()
        .any(|peer| peer["version"] == OUTDATED.version)
}

#[test]
fn a_running_node_is_refused_until_its_upgrade() {
    let mut cluster = Cluster::start(2);
    let [new, old] = &cluster.nodes[..] else { panic!("two nodes") };
    let callee = NodeId::from_hex(&new.id()).expect("an id");
    let call = |request| old.socket().call_node(callee, messages::encode(&request), Duration::from_secs(30));
    respond_as_outdated(old);
    call(PeerRequest::Push(vec![SignedRecord::Member(outdated_record(new, old))])).expect("delivered");

    let refusal = call(PeerRequest::Clock).expect_err("refused").to_string();
    assert!(
        refusal.contains("runs 0.16.0, which does not work") && refusal.contains("upgrade it"),
        "{refusal}"
    );
    let problems = new.json(&["status"])["status"]["problems"].to_string();
    // The suspended service does not gossip, so it soon counts as down.
    let peers = new.json(&["peers"]);
    let are_alive = peers["peers"].as_array().expect("a list").iter().all(|peer| peer["state"] == "alive");
    assert!(problems.contains("runs 0.16.0: stop or upgrade them") || !are_alive, "{problems}");

    cluster.nodes[1].kill();
    restart_second(&mut cluster);
    assert_both_work(&cluster);
}

#[test]
fn a_cluster_skips_a_release_with_all_nodes_stopped() {
    let scratch = tempfile::tempdir().expect("a directory");
    let mut first = unpack(&OUTDATED, scratch.path());
    let second = Node::new(&scratch.path().join("second"), &format_2::settings(scratch.path()));
    first.up(&[]);
    assert_complete(&OUTDATED, &first);
    let mut cluster = Cluster { nodes: vec![first], scratch };
    cluster.join_as(second);
    cluster.wait_for_members();

    // Each node stops with a record in which the other runs the old release.
    let [first, second] = &mut cluster.nodes[..] else { panic!("two nodes") };
    store_outdated_record(second, first);
    second.kill();
    store_outdated_record(first, second);
    first.kill();
    first.up(&[]);
    assert!(knows_outdated_member(first));

    restart_second(&mut cluster);
    cluster.nodes[1].ok(&["get", "models/test:1", text(&cluster.path("copy"))]);
    assert_both_work(&cluster);
    for node in &cluster.nodes {
        assert!(!node.log().contains("upgrade it"), "{}", node.log_tail());
    }
}
