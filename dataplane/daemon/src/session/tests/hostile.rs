//! Members that violate the protocol are disconnected and use only bounded resources.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use rustls::{ClientConnection, StreamOwned};
use velo_object::{Failure, FailureCode, NodeId};

use super::Node;
use super::authority::{Authority, key, node_of};
use super::unauthenticated::{client, dial};
use crate::identity::{OUTDATED_SESSION_ALPNS, SESSION_ALPN, server_name};
use crate::session::paths::{PathMessage, PathOffer};
use crate::session::wire::{Frame, Hello, MAX_FRAME_BYTES, Refusal, VERSION};
use crate::session::{DataStream, PeerMessage, SessionEvent};

type Tls = StreamOwned<ClientConnection, TcpStream>;

/// Opens a session on which the test writes raw frames.
fn raw_session(authority: &Authority, target: &Node) -> (NodeId, Tls) {
    raw_session_advertising(authority, target, Vec::new())
}

/// Opens a raw session that advertises these addresses.
fn raw_session_advertising(authority: &Authority, target: &Node, listen: Vec<SocketAddr>) -> (NodeId, Tls) {
    let key = key();
    let node = node_of(&key);
    let config = client(SESSION_ALPN, Some((authority, &key, 60, 3600)));
    let tls = ClientConnection::new(config, server_name(&target.node)).expect("a client");
    let mut stream = StreamOwned::new(tls, dial(target.address()));
    let hello =
        Hello { version: VERSION, cluster: authority.cluster(), node, boot: 1, listen, trusted: false };
    stream.write_all(&Frame::Hello(hello).encode().expect("encode")).expect("sent");
    assert!(matches!(read(&mut stream), Frame::Hello(hello) if hello.node == target.node));
    assert!(target.wait_up(node));
    (node, stream)
}

/// Reads the next frame, except for the routes that a node announces at any time.
fn read(stream: &mut Tls) -> Frame {
    let mut len = [0; 4];
    stream.read_exact(&mut len).expect("a frame");
    let mut bytes = vec![0; u32::from_le_bytes(len) as usize];
    stream.read_exact(&mut bytes).expect("a frame");
    match postcard::from_bytes(&bytes).expect("a frame") {
        Frame::Routes(_) => read(stream),
        frame => frame,
    }
}

#[test]
fn bad_frames_end_the_session() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    let too_large = (MAX_FRAME_BYTES as u32 + 1).to_le_bytes().to_vec();
    let unknown = [&2u32.to_le_bytes()[..], &[99, 0]].concat();
    let trailing = [&2u32.to_le_bytes()[..], &postcard::to_vec(&Frame::Ping).expect("encode"), &[0]].concat();
    let late_refusal = Frame::Refuse(Refusal::Full).encode().expect("encode");
    let paths = |message| Frame::Message(PeerMessage::Paths(message)).encode().expect("encode");
    let no_paths = paths(PathMessage::Offer(PathOffer { offer: 1, fabrics: Vec::new() }));
    for bad in [too_large, unknown, trailing, late_refusal, no_paths, vec![0; 4]] {
        let (node, mut stream) = raw_session(&authority, &target);
        stream.write_all(&bad).expect("sent");
        target.wait_down(node);
        let end = stream.read_to_end(&mut Vec::new());
        assert!(!end.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock), "it stays open");
    }
}

#[test]
fn both_nodes_learn_that_a_release_is_too_old() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    for alpn in OUTDATED_SESSION_ALPNS {
        let key = key();
        let node = node_of(&key);
        let config = client(alpn, Some((&authority, &key, 60, 3600)));
        let tls = ClientConnection::new(config, server_name(&target.node)).expect("a client");
        let mut stream = StreamOwned::new(tls, dial(target.address()));
        let hello = Hello {
            version: VERSION,
            cluster: authority.cluster(),
            node,
            boot: 1,
            listen: Vec::new(),
            trusted: false,
        };
        stream.write_all(&Frame::Hello(hello).encode().expect("encode")).expect("sent");
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received);
        assert_eq!(received, Frame::Refuse(Refusal::Version).encode().expect("encode"));
        let SessionEvent::VersionMismatch { message } = target.next() else {
            panic!("expected a VersionMismatch event")
        };
        assert!(message.contains(&node.short()) && message.ends_with("upgrade it"), "{message}");
    }
    assert!(target.sessions.status().is_empty());
}

#[test]
fn rejects_invalid_hellos() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    let client_key = key();
    let other = node_of(&key());
    let good = Hello {
        version: VERSION,
        cluster: authority.cluster(),
        node: node_of(&client_key),
        boot: 1,
        listen: Vec::new(),
        trusted: false,
    };
    target.sessions.set_members(vec![velo_socket::Member { node: good.node, ..target.member() }]);
    let described = format!("node test ({} at {})", good.node.short(), target.address());
    let bad = [
        Hello { node: other, ..good.clone() },
        Hello { cluster: [0; 32], ..good.clone() },
        Hello { version: VERSION + 1, ..good.clone() },
        Hello { version: VERSION - 1, ..good.clone() },
        Hello { listen: vec!["127.0.0.1:1".parse().expect("an address"); 2000], ..good },
    ];
    for hello in bad {
        let config = client(SESSION_ALPN, Some((&authority, &client_key, 60, 3600)));
        let tls = ClientConnection::new(config, server_name(&target.node)).expect("a client");
        let mut stream = StreamOwned::new(tls, dial(target.address()));
        stream.write_all(&Frame::Hello(hello.clone()).encode().expect("encode")).expect("sent");
        let mut received = Vec::new();
        let _ = stream.read_to_end(&mut received);
        // Only a version mismatch gets a response.
        assert_eq!(received.is_empty(), hello.version == VERSION);
        if hello.version != VERSION {
            let SessionEvent::VersionMismatch { message } = target.next() else {
                panic!("expected a VersionMismatch event")
            };
            assert!(message.contains(&described), "{message}");
            let versions = [hello.version, VERSION].map(|version| format!("version {version}"));
            assert!(versions.iter().all(|version| message.contains(version)), "{message}");
            let frame: Frame = postcard::from_bytes(&received[4..]).expect("a frame");
            assert!(
                matches!(frame, Frame::Hello(response) if response.version == VERSION),
                "the response must carry the server's version"
            );
        }
    }
    assert!(target.quiet_for(Duration::from_millis(50)));
    assert!(target.sessions.status().is_empty());
}

#[test]
fn limits_streams_requested_by_a_peer() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    listener.set_nonblocking(true).expect("set nonblocking");
    let (_, mut stream) =
        raw_session_advertising(&authority, &target, vec![listener.local_addr().expect("bound")]);
    for _ in 0..50 {
        stream.write_all(&Frame::OpenStreams(16).encode().expect("encode")).expect("sent");
    }
    // The listener never completes a handshake, so all attempts stay pending.
    let started = std::time::Instant::now();
    let mut first = None;
    let mut connections = Vec::new();
    // Wait as long as needed for the first connection. Excess connections would follow shortly.
    while first.map_or(started.elapsed() < Duration::from_secs(60), |at: std::time::Instant| {
        at.elapsed() < Duration::from_millis(500)
    }) {
        connections.extend(listener.accept().ok());
        if !connections.is_empty() && first.is_none() {
            first = Some(std::time::Instant::now());
        }
        std::thread::sleep(Duration::from_millis(1));
    }
    assert!((1..=16).contains(&connections.len()), "{} connections for one peer", connections.len());
}

#[test]
fn a_peer_that_does_not_read_is_dropped() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    let (node, _stream) = raw_session(&authority, &target);
    let session = target.sessions.shared.registry.get(&node).expect("a session");
    // postcard copies a string in one step. The queue must overflow before the idle timeout.
    let reply = Frame::Reply { seq: 0, reply: Err(Failure::other("x".repeat(1 << 20))) };
    let sent = (0..).take_while(|_| session.send(&reply).is_ok()).count();
    assert!((32..200).contains(&sent), "{sent} MiB queued for a peer that reads nothing");
    session.close("second reason, which is ignored".to_owned());
    assert!(target.wait_down(node).contains("does not read"));
}

#[test]
fn pings_are_answered_and_stray_replies_ignored() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    let (node, mut stream) = raw_session(&authority, &target);
    stream.write_all(&Frame::Reply { seq: 77, reply: Ok(vec![1]) }.encode().expect("encode")).expect("sent");
    stream.write_all(&Frame::Ping.encode().expect("encode")).expect("sent");
    assert_eq!(read(&mut stream), Frame::Pong);
    // Exceed the limit of concurrent calls. Each gets a reply, and handlers block until one call is refused.
    let gate = std::sync::Arc::new(std::sync::RwLock::new(()));
    let mut gate_guard = Some(gate.write().expect("a lock"));
    let handler_gate = gate.clone();
    target.sessions.set_call_handler(Some(std::sync::Arc::new(move |_, _, reply| {
        let handler_gate = handler_gate.clone();
        std::thread::spawn(move || {
            drop(handler_gate.read());
            let _ = reply.send(Ok(Vec::new()));
        });
    })));
    for seq in 0..200 {
        stream.write_all(&Frame::Call { seq, payload: vec![] }.encode().expect("encode")).expect("sent");
    }
    let mut served = 0;
    let mut refused = 0;
    while served + refused < 200 {
        match read(&mut stream) {
            Frame::Reply { reply: Ok(_), .. } => served += 1,
            Frame::Reply { reply: Err(refusal), .. } => {
                assert_eq!(refusal.code, FailureCode::Busy);
                refused += 1;
                drop(gate_guard.take());
            }
            Frame::Ping => {}
            other => panic!("{other:?}"),
        }
    }
    assert!(served >= 64 && refused > 0, "{served} served, {refused} refused");
    drop(stream);
    assert!(matches!(target.next(), SessionEvent::Down { node: down, .. } if down == node));
}

#[test]
fn drops_data_streams_of_an_ended_session() {
    let authority = Authority::new();
    let target = Node::new(&authority);
    let (node, stream) = raw_session(&authority, &target);
    let shared = &target.sessions.shared;
    let session = shared.registry.get(&node).expect("a session");
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let pair = || {
        let remote = TcpStream::connect(listener.local_addr().expect("bound")).expect("loopback");
        (DataStream { tcp: listener.accept().expect("connected").0, tls: None }, remote)
    };
    let (local, _remote) = pair();
    shared.deliver_stream(&session, local).expect("its session is up");
    let stream_peer = target.wait(|event| match event {
        SessionEvent::Stream { node, .. } => Some(node),
        _ => None,
    });
    assert_eq!(stream_peer, node);
    drop(stream);
    target.wait_down(node);
    let (local, mut remote) = pair();
    shared.deliver_stream(&session, local).expect_err("its session has ended");
    assert_eq!(remote.read(&mut [0; 1]).expect("closed"), 0);
    assert!(target.quiet_for(Duration::from_millis(50)));
}
