//! Sessions between members: messages, streams, calls and simultaneous dials.

use std::sync::Arc;
use std::time::{Duration, Instant};

use velo_object::{BlobId, Failure, PieceSet};
use velo_socket::{Caller, ErrorCode};

use super::authority::{Authority, key};
use super::{Node, TIMEOUT, connect_nodes, eventually};
use crate::session::{DataStream, PeerMessage, SessionEvent};

fn have(number: u8) -> PeerMessage {
    let mut have = PieceSet::new(7);
    have.insert(3);
    PeerMessage::Have {
        blob: BlobId::of(&[number]),
        size_bytes: Some(7 << 20),
        have,
        holes: PieceSet::new(7),
    }
}

fn next_stream(node: &Node) -> DataStream {
    node.wait(|event| match event {
        SessionEvent::Stream { stream, .. } => Some(stream),
        _ => None,
    })
}

fn next_message(node: &Node) -> PeerMessage {
    node.wait(|event| match event {
        SessionEvent::Message { message, .. } => Some(message),
        _ => None,
    })
}

#[test]
fn messages_go_both_ways_in_order() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    connect_nodes(&a, &b);
    for number in 0..100 {
        a.sessions.send(b.node, have(number));
        b.sessions.send(a.node, have(number));
    }
    for number in 0..100 {
        assert_eq!(next_message(&b), have(number));
        assert_eq!(next_message(&a), have(number));
    }
    a.sessions.connect(b.node);
    assert!(a.quiet_for(Duration::from_millis(100)), "connected already");
    let status = a.sessions.status();
    assert_eq!((status.len(), status[0].node, status[0].plain), (1, b.node, false));
    b.sessions.close(a.node, "enough");
    assert_eq!(b.wait_down(a.node), "enough");
    a.wait_down(b.node);
    assert!(!a.sessions.is_up(&b.node));
}

#[test]
fn data_streams_are_encrypted_unless_both_trust_the_network() {
    let authority = Authority::new();
    for (a_trusts, b_trusts) in [(false, false), (true, false), (false, true), (true, true)] {
        let trusting = |trusted| Node::with(&authority, key(), 3600, |options| options.trusted = trusted);
        let a = trusting(a_trusts);
        let b = trusting(b_trusts);
        connect_nodes(&a, &b);
        // The accepting side can open streams too, because the hello has the peer's addresses.
        for (opener, other) in [(&a, &b), (&b, &a)] {
            opener.sessions.open_streams(other.node, 3);
            for _ in 0..3 {
                let outgoing = next_stream(opener);
                let incoming = next_stream(other);
                assert_eq!(outgoing.tls.is_none(), a_trusts && b_trusts);
                assert_eq!(incoming.tls.is_none(), a_trusts && b_trusts);
            }
        }
    }
}

#[test]
fn an_unreachable_peer_opens_the_streams_itself() {
    let authority = Authority::new();
    let closed_port = "127.0.0.1:1".parse().expect("an address");
    let hidden = Node::with(&authority, key(), 3600, |options| options.advertise = vec![closed_port]);
    let open = Node::new(&authority);
    hidden.sessions.set_members(vec![open.member()]);
    hidden.sessions.connect(open.node);
    open.wait_up(hidden.node);
    open.sessions.open_streams(hidden.node, 2);
    for _ in 0..2 {
        next_stream(&open);
        next_stream(&hidden);
    }
}

#[test]
fn calls_are_answered_refused_or_time_out() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    a.sessions.set_members(vec![b.member()]);
    let caller_node = a.node;
    let unanswered = a.sessions.call(b.node, vec![1], TIMEOUT).expect_err("no call handler");
    assert_eq!(unanswered.code, ErrorCode::Denied, "{unanswered}");
    b.sessions.set_call_handler(Some(Arc::new(move |from, payload, reply| {
        assert_eq!(from, Caller::Member(caller_node));
        match payload.first() {
            Some(0) => drop(reply.send(Err(Failure::invalid("no")))),
            // Never answered.
            Some(1) => std::mem::forget(reply),
            _ => drop(reply.send(Ok(payload))),
        }
    })));
    let large: Vec<u8> = (0..4 << 20).map(|at| (at % 251) as u8 | 2).collect();
    assert_eq!(a.sessions.call(b.node, large.clone(), TIMEOUT).expect("a response"), large);
    let refused = a.sessions.call(b.node, vec![0], TIMEOUT).expect_err("refused");
    assert_eq!((refused.code, refused.refusal()), (ErrorCode::Denied, Some(Failure::invalid("no"))));
    let started = Instant::now();
    let timed_out = a.sessions.call(b.node, vec![1], Duration::from_millis(100)).expect_err("never answered");
    assert_eq!(timed_out.code, ErrorCode::TimedOut);
    assert!(started.elapsed() < TIMEOUT);
    let too_large = a.sessions.call(b.node, vec![2; 5 << 20], TIMEOUT).expect_err("too large");
    assert_eq!(too_large.code, ErrorCode::Invalid);
    assert!(a.sessions.is_up(&b.node), "the session must stay up");

    let unknown_node = super::authority::node_of(&key());
    assert_eq!(
        a.sessions.call(unknown_node, vec![], TIMEOUT).expect_err("unknown").code,
        ErrorCode::Unreachable
    );

    a.sessions.set_call_handler(Some(Arc::new(|_, payload, reply| drop(reply.send(Ok(payload))))));
    assert_eq!(a.sessions.call(a.node, vec![9], TIMEOUT).expect("to itself"), [9]);

    // An outstanding call fails when the session ends.
    std::thread::scope(|scope| {
        let sessions = &a.sessions;
        let node = b.node;
        let waiting = scope.spawn(move || sessions.call(node, vec![1], TIMEOUT));
        std::thread::sleep(Duration::from_millis(200));
        b.sessions.close(a.node, "test");
        let ended = waiting.join().expect("no panic").expect_err("ended");
        assert_eq!(ended.code, ErrorCode::Unreachable, "{ended}");
    });
}

#[test]
fn simultaneous_dials_result_in_one_session() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    let (small, large) = if a.node < b.node { (&a, &b) } else { (&b, &a) };
    small.sessions.set_members(vec![large.member()]);
    large.sessions.set_members(vec![small.member()]);
    for round in 0..20u8 {
        std::thread::scope(|scope| {
            let small = (&small.sessions, small.node);
            let large = (&large.sessions, large.node);
            scope.spawn(move || small.0.connect(large.1));
            scope.spawn(move || large.0.connect(small.1));
        });
        // In any order, both sides end up with the same single session.
        eventually("both up", || small.sessions.is_up(&large.node) && large.sessions.is_up(&small.node));
        eventually("the same connection", || {
            let ids = [small, large].map(|node| {
                node.sessions.shared.registry.all().first().map(|session| (session.id, session.dialled))
            });
            matches!(ids, [Some((x, true)), Some((y, false))] if x == y)
                || matches!(ids, [Some((x, false)), Some((y, true))] if x == y)
        });
        eventually("no dial is left", || {
            [small, large].iter().all(|node| node.sessions.shared.dialling.lock().is_empty())
        });
        small.sessions.send(large.node, have(round));
        large.sessions.send(small.node, have(round));
        assert_eq!((next_message(small), next_message(large)), (have(round), have(round)));
        small.sessions.close(large.node, "next round");
        eventually("both down", || !small.sessions.is_up(&large.node) && !large.sessions.is_up(&small.node));
        small.wait_down(large.node);
        large.wait_down(small.node);
    }
}

#[test]
fn a_hanging_dial_only_delays_an_incoming_connection() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    let (small, large) = if a.node < b.node { (&a, &b) } else { (&b, &a) };
    // The smaller id's dial hangs at addresses that accept but never respond. Only the last address works.
    let unresponsive = std::net::TcpListener::bind("127.0.0.1:0").expect("a listener");
    let mut member = large.member();
    for _ in 0..4 {
        member.addresses.insert(0, unresponsive.local_addr().expect("an address"));
    }
    small.sessions.set_members(vec![member]);
    large.sessions.set_members(vec![small.member()]);
    small.sessions.connect(large.node);
    unresponsive.accept().expect("the node with the smaller id dials");
    large.sessions.connect(small.node);
    assert!(!large.wait_up(small.node), "the session must be outgoing for the larger id");
    assert!(small.wait_up(large.node));
    eventually("no dial is left", || small.sessions.shared.dialling.lock().is_empty());
    small.sessions.send(large.node, have(1));
    assert_eq!(next_message(large), have(1), "the session must remain usable");
    assert!(small.quiet_for(Duration::from_millis(100)));
}

#[test]
fn a_restarted_peer_replaces_its_old_session() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    connect_nodes(&a, &b);
    let key = rcgen::KeyPair::from_pem(&b.key.serialize_pem()).expect("the same key");
    // The old process hangs: it neither answers nor closes.
    let restarted = Node::with(&authority, key, 3600, |_| {});
    restarted.sessions.set_members(vec![a.member()]);
    restarted.sessions.connect(a.node);
    restarted.wait_up(a.node);
    assert!(a.wait_up(b.node), "the restarted peer's session must be incoming");
    a.sessions.send(b.node, have(1));
    assert_eq!(next_message(&restarted), have(1));
    b.wait_down(a.node);
    assert!(a.sessions.is_up(&b.node));
}

#[test]
fn enforces_max_sessions() {
    let authority = Authority::new();
    let small = Node::with(&authority, key(), 3600, |options| options.max_sessions = 1);
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    for node in [&a, &b] {
        node.sessions.set_members(vec![small.member()]);
    }
    a.sessions.connect(small.node);
    a.wait_up(small.node);
    b.sessions.connect(small.node);
    assert!(b.wait_down(small.node).contains("max_sessions"));
    assert!(a.sessions.is_up(&small.node));
}

#[test]
fn a_failed_dial_reports_its_reason() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let mut stopped_member = Node::new(&authority).member();
    a.sessions.set_members(vec![stopped_member.clone()]);
    a.sessions.connect(stopped_member.node);
    assert!(a.wait_down(stopped_member.node).contains(&stopped_member.addresses[0].to_string()));
    stopped_member.addresses.clear();
    a.sessions.set_members(vec![stopped_member.clone()]);
    a.sessions.connect(stopped_member.node);
    assert!(a.wait_down(stopped_member.node).contains("address is unknown"));
    a.sessions.connect(a.node);
    assert!(a.wait_down(a.node).contains("itself"));
}

#[test]
fn listens_on_ipv4_and_ipv6_and_reports_a_busy_port() {
    let authority = Authority::new();
    let dual = Node::with(&authority, key(), 3600, |options| {
        options.listen = vec!["127.0.0.1:0".parse().expect("v4"), "[::1]:0".parse().expect("v6")];
    });
    let [v4, v6] = dual.sessions.listen_addresses()[..] else { panic!("two addresses") };
    for address in [v4, v6] {
        let node = Node::new(&authority);
        node.sessions.set_members(vec![velo_socket::Member { addresses: vec![address], ..dual.member() }]);
        node.sessions.connect(dual.node);
        node.wait_up(dual.node);
        node.sessions.open_streams(dual.node, 1);
        next_stream(&node);
    }
    let dir = tempfile::tempdir().expect("a directory");
    authority.write_identity(dir.path(), &key(), 3600);
    let taken = crate::session::SessionOptions { listen: vec![v4], ..super::options(&dir) };
    let error = crate::session::Sessions::start(taken, |_| {}).expect_err("port in use");
    assert!(error.to_string().contains("net.listen"), "{error}");
}

#[test]
fn new_and_connected_peers_learn_of_a_drain() {
    let authority = Authority::new();
    let a = Node::new(&authority);
    let b = Node::new(&authority);
    a.sessions.set_drained(true);
    connect_nodes(&a, &b);
    eventually("the new peer knows", || b.sessions.is_drained(&a.node));
    a.sessions.set_drained(false);
    eventually("the drain has ended", || !b.sessions.is_drained(&a.node));
}
