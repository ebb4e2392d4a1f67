//! Members whose records show release 0.16.0: those that still run it are refused, and upgraded ones are not.

use velo_core::peer_requests::handle_member_request;
use velo_core::peers::CALL_TIMEOUT;
use velo_core::velod::Velod;
use velo_object::compat::Release;
use velo_object::{Failure, FailureCode};
use velo_peers::membership::{Liveness, MemberRecord};
use velo_peers::messages::{self, PeerRequest, PeerResponse, SignedRecord};

use super::{Node, cluster};
use crate::observe::problems;

/// Number of the last request that 0.16.0 can decode, `PeerRequest::Build`.
const LAST_KNOWN_REQUEST: u8 = 42;

/// Gives `node` a record in which `member` runs 0.16.0.
async fn make_record_outdated(node: &Node, member: &Node) {
    let cluster = &member.services.cluster;
    let own: MemberRecord = cluster.own_record().expect("a record").open().expect("a valid record");
    let record = MemberRecord { software: "0.16.0".to_owned(), version: own.version + 1, ..own };
    let signed = cluster.identity.load().signer.sign(&record);
    assert_eq!(node.services.sync.apply_record(SignedRecord::Member(signed)).await, Ok(true));
    node.services.cluster.roster().set_liveness(member.id(), Liveness::Alive);
}

/// Replaces the control service by one that refuses what 0.16.0 cannot decode, and confirms everything else.
async fn respond_as_outdated(node: &mut Node) {
    node.crash();
    let mut calls = Velod::new(node.velod.clone()).serve().await.expect("the server starts");
    tokio::spawn(async move {
        while let Some(call) = calls.recv().await {
            let response = match call.payload[1] {
                ..=LAST_KNOWN_REQUEST => Ok(messages::encode(&PeerResponse::Done)),
                _ => Err(Failure::new(FailureCode::Unsupported, messages::MessageError::Format)),
            };
            call.respond(response).await;
        }
    });
}

#[tokio::test]
async fn a_member_of_0_16_is_refused_in_both_directions_with_the_remedy() {
    let (mut nodes, _net) = cluster(2, None).await;
    make_record_outdated(&nodes[0], &nodes[1]).await;
    respond_as_outdated(&mut nodes[1]).await;
    let services = &nodes[0].services;
    let old = nodes[1].id();
    let described = services.cluster.describe(&old);
    let remedy =
        format!("node {described} runs 0.16.0, which does not work with {}: upgrade it", Release::current());

    let sent = services.cluster.peers().request(old, &PeerRequest::Clock, CALL_TIMEOUT).await;
    assert_eq!(sent.expect_err("refused").to_string(), remedy);
    let received = handle_member_request(&**services, old, &messages::encode(&PeerRequest::Clock)).await;
    assert_eq!(received.expect_err("refused").message, remedy);

    let problems = problems::find(&services.cluster, &[], &[], &services.velod.status().await, None);
    let reported = format!("{described} runs 0.16.0: stop or upgrade them");
    assert!(problems.iter().any(|problem| problem.text.ends_with(&reported)), "{problems:?}");
}

#[tokio::test]
async fn upgraded_members_work_together_before_their_new_records_arrive() {
    let (nodes, _net) = cluster(2, None).await;
    make_record_outdated(&nodes[0], &nodes[1]).await;
    make_record_outdated(&nodes[1], &nodes[0]).await;
    let peers = nodes[0].services.cluster.peers();
    // Release 0.17.0 sends the last two requests to a member with such a record.
    for request in [
        PeerRequest::Clock,
        PeerRequest::Copies(Vec::new()),
        PeerRequest::Keep { keep: Vec::new(), release: Vec::new() },
    ] {
        peers.request(nodes[1].id(), &request, CALL_TIMEOUT).await.expect("served");
    }
}
